"""Write data/calls: requests to an office assistant, each with its four tools and the calls that it needs."""

import json
import random
from pathlib import Path
from typing import Any

FOLDER = Path(__file__).parents[1] / "data/calls"
NUM_TRAINING, NUM_HELD_OUT = 192, 64
TEXT, INTEGER = {"type": "string"}, {"type": "integer"}
DAYS = ["Monday", "Tuesday", "Wednesday", "Thursday", "Friday"]
DAY, HOUR = TEXT | {"enum": DAYS}, INTEGER | {"description": "0 to 23"}


def tool(name: str, description: str, required: dict[str, Any], **optional: Any) -> dict[str, Any]:
    """Describe a tool as a client of OpenAI's API does."""
    parameters = {"type": "object", "properties": required | optional, "required": [*required]}
    return {"type": "function", "function": {"name": name, "description": description, "parameters": parameters}}


TOOLS = [
    tool("book_room", "Book a meeting room.", {"day": DAY, "hour": HOUR}, people=INTEGER),
    tool("order", "Order office supplies.", {"item": TEXT}, quantity=INTEGER | {"default": 1}),
    tool("set_timer", "Start a timer.", {"minutes": INTEGER}),
    tool("report_fault", "Report a broken device.", {"device": TEXT, "floor": INTEGER}),
]
HOURS = {f"{hour} am": hour for hour in (8, 9, 10, 11)} | {f"{hour} pm": hour + 12 for hour in (1, 2, 3, 4, 5)}
DURATIONS = {f"{n} minutes": n for n in range(5, 60, 5)} | {"half an hour": 30, "an hour": 60, "two hours": 120}
FLOORS = {"first": 1, "second": 2, "third": 3, "fourth": 4, "fifth": 5, "sixth": 6}
ITEMS = ("toner", "printer paper", "coffee", "tape", "hand soap", "glue", "tea", "chalk", "string", "label paper")
DEVICES = ("printer", "projector", "dishwasher", "scanner", "coffee machine", "router", "heater", "fridge")
# The last wording of each kind occurs only in the held-out requests.
WORDINGS = {
    "book_room": (
        "Book a room for {day} at {time}.",
        "We need a room for {people} people on {day} at {time}.",
        "Can I have a meeting room at {time} on {day}?",
        "{people} of us meet on {day} at {time}. Find us a room.",
    ),
    "order": ("Please order {item}.", "Get {quantity} packs of {item}.", "We are out of {item}.", "Buy {item} for us."),
    "set_timer": ("Set a timer for {duration}.", "Let me know in {duration}.", "Count down {duration}."),
    "report_fault": (
        "The {device} on the {floor} floor is broken.",
        "Our {device} does not start. We are on the {floor} floor.",
        "Someone should repair the {floor} floor's {device}.",
    ),
    "": (
        "Book me a flight for {day} at {time}.",
        "How much does {item} cost?",
        "Who bought the {device} on the {floor} floor?",
        "Will it rain on {day} at {time}?",
        "Order a taxi for {people} people on {day}.",
    ),
}


def request(draw: random.Random, *, may_be_new: bool) -> dict[str, Any]:
    """Draw a request with its calls."""
    name = draw.choice([*WORDINGS])
    wording = draw.choice(WORDINGS[name] if may_be_new else WORDINGS[name][:-1])
    choices = {"day": DAYS, "time": [*HOURS], "duration": [*DURATIONS], "floor": [*FLOORS], "item": ITEMS}
    words: dict[str, Any] = {key: draw.choice(values) for key, values in choices.items()}
    words |= {"device": draw.choice(DEVICES), "people": draw.randint(3, 12), "quantity": draw.randint(2, 9)}
    values = {
        "day": ("day", words["day"]),
        "time": ("hour", HOURS[words["time"]]),
        "people": ("people", words["people"]),
        "item": ("item", words["item"]),
        "quantity": ("quantity", words["quantity"]),
        "duration": ("minutes", DURATIONS[words["duration"]]),
        "device": ("device", words["device"]),
        "floor": ("floor", FLOORS[words["floor"]]),
    }
    arguments = dict(argument for key, argument in values.items() if f"{{{key}}}" in wording)
    answers = [{"name": name, "arguments": arguments}] if name else []
    return {"query": wording.format(**words), "answers": answers, "tools": TOOLS}


def main() -> None:
    """Write the two files, in which no request occurs twice."""
    draw, seen = random.Random(0), set()
    FOLDER.mkdir(exist_ok=True)
    for part, count in (("held_out", NUM_HELD_OUT), ("train", NUM_TRAINING)):
        lines: list[str] = []
        while len(lines) < count:
            row = request(draw, may_be_new=part == "held_out")
            if row["query"] not in seen:
                seen.add(row["query"])
                lines.append(json.dumps(row) + "\n")
        (FOLDER / f"{part}.jsonl").write_text("".join(lines))


if __name__ == "__main__":
    main()
