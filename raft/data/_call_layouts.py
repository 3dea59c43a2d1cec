"""Rows with tools: bring the public layouts into one form, and find the calls that each prompt expects."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from raft.data import _hermes
from raft.data._cells import CANDIDATES, DIALOGUES, role_of
from raft.data._expected_calls import COLUMN, Expected, as_cell, expected_in, of_calls
from raft.data._printed import structured
from raft.data._tool_schemas import as_json_schema
from raft.data.chat.tool_calls import OPENER, Call, Schema, objects_in, schemas_of, split_calls, with_calls, with_tools
from raft.data.chat.tool_syntax import properties_of
from raft.data.columns import REPLIES, plain_name
from raft.data.dialogues import FLAG_COLUMNS, ROLES, Message, assistant, is_blank, raise_field_error
from raft.data.rows import Row
from raft.data.tally import Tally, listed

Columns = dict[str, Any]
REFERENCES = (COLUMN, "answers", "ground_truth", "tool_calls", "answer")
"""The columns that can have the expected calls, the likeliest first."""
DECLINE = "None of my tools can do that."
DECLINED = f'row that expects no call, and has no response: trained on "{DECLINE}"'
AS_JSON = "calls read as plain JSON, and not in the template's form, because --reference_columns marks their column"

# ---------------------------------------------------------------- before a row is parsed


def in_one_layout(row: Columns, source: str) -> Columns:
    """Give a row of BFCL or Hermes its messages and the column ``tools``. Other rows stay as they are."""
    if "function" in row and "question" in row and is_blank(row.get("tools")):
        row = _of_bfcl(row, source)
    for name in (*DIALOGUES, "prompt"):
        turns = row.get(name)
        if "<tool" in str(turns[:1] if isinstance(turns, list) and "tools" not in row else turns):
            row = _of_hermes(row, name)
    return row


def _of_bfcl(row: Columns, source: str) -> Columns:
    turns, tools = structured(row["question"]), structured(row["function"])
    if not (isinstance(turns, list) and turns and isinstance(tools, list | dict)):
        return row
    if isinstance(turns[0], list) and len(turns) > 1:
        expected = "one. BFCL's tasks of several turns need tools that run: see docs/tools.md"
        raise_field_error(source, "question", f"{len(turns)} turns", expected)
    others = {name: value for name, value in row.items() if name not in ("question", "function")}
    if "irrelevance" in str(row.get("id")) and is_blank(row.get("ground_truth")):  # these have no file of answers
        others["ground_truth"] = []
    return others | {"prompt": turns[0] if isinstance(turns[0], list) else turns, "tools": tools}


def _of_hermes(row: Columns, name: str) -> Columns:
    turns = structured(row[name])
    if not (isinstance(turns, list) and all(isinstance(turn, dict) for turn in turns)):
        return row
    roles = [ROLES.get(str(turn.get("role") or turn.get("from")).lower(), "tool") for turn in turns]
    keys = ["value" if isinstance(turn.get("value"), str) else "content" for turn in turns]
    system = turns[0].get(keys[0]) if roles[0] == "system" else None
    in_system = _hermes.tools_in_system(system) if isinstance(system, str) else []
    tools = tools_of(row) or in_system
    has_flags = any(isinstance(row.get(flags), list) for flags in FLAG_COLUMNS)  # one for each message
    if not tools or has_flags:
        return row
    names, converted = [tool["name"] for tool in tools], list[Columns]()
    for turn, role, key in zip(turns, roles, keys, strict=True):
        converted += _hermes.untagged(turn, role, key, names) if isinstance(turn.get(key), str) else [turn]
    if in_system:
        rest = _hermes.without_tools(str(system))
        converted[:1] = [turns[0] | {keys[0]: rest}] if rest else []
    return row | {name: converted} | ({} if tools_of(row) else {"tools": tools})


def tools_of(row: Columns) -> list[Schema]:
    """List the tools in a row's columns. The parser reports invalid ones."""
    for name in ("tools", "functions"):
        if name in row:
            with suppress(ValueError, RecursionError):
                return objects_in(structured(row[name]))
    return []


@dataclass(frozen=True)
class Reference:
    """The column of a row that lists the expected calls, and has nothing else."""

    column: str
    expected: list[Expected]

    @classmethod
    def find(cls, row: Columns, names: Sequence[str]) -> Reference | None:
        """Take the first of these columns that has calls, in a row with tools."""
        if not (tools := [tool["name"] for tool in tools_of(row)]):
            return None
        columns = {plain_name(str(name)): name for name in row}
        for name in (columns[name] for name in names if name in columns):
            is_turn = plain_name(name) in (*REPLIES, *CANDIDATES) and _has_words(row[name])
            if not is_turn and (expected := expected_in(row[name], tools)) is not None:
                return cls(name, expected)
        return None

    @property
    def reply(self) -> Message:
        """The response that it stands for."""
        return assistant(response_for(self.expected))


def response_for(expected: Sequence[Expected]) -> str:
    """Write a response that makes the expected calls."""
    return with_calls("", [one.example() for one in expected]) or DECLINE


def _has_words(cell: Any) -> bool:
    """Whether a cell is a text or a message, and not only calls."""
    value = structured(cell)
    items = map(structured, value if isinstance(value, list) else [value])
    return any(not isinstance(item, dict) or "role" in item or "from" in item for item in items)


# ---------------------------------------------------------------- after it is parsed


def with_json_schemas(row: Row, tools: Sequence[Schema]) -> Row:
    """Give a row these tools, rewritten if they are in a dialect."""
    converted = [*map(as_json_schema, tools)]
    if converted == schemas_of(row.messages):
        return row
    others = (message | {"tools": "[]"} if "tools" in message else message for message in row.messages)
    return replace(row, messages=tuple(with_tools([*others], converted)))


def with_expected(row: Row, expected: Sequence[Expected]) -> Row:
    """Give rewards the reference."""
    return replace(row, extra={**row.extra, COLUMN: as_cell(expected)})


def as_prompt(row: Row, columns: Columns) -> Row:
    """Cut a row with tools before the answer that the model must give, and make that answer its reference.

    That is the answer after the column of the prompt. In a whole conversation, it is the last one with calls after the
    user's last turn, or else the first one after that turn. ``columns`` are those that the row was parsed from.
    """
    if row.kind in ("prompt", "text"):
        return row.as_prompt()
    whole = row.as_chosen() if row.kind == "preference" else row
    messages, prompt = whole.messages, row.as_prompt()
    num_given = _num_given(row, columns)
    answers = [i for i in range(max(len(prompt.messages), num_given), len(messages)) if _is_answer(messages[i])]
    calling = [] if num_given else [i for i in answers if _calls_of(messages[i])]
    end = max(calling) if calling else answers[0]
    if end > len(prompt.messages) and messages[end - 1]["role"] == "tool":
        prompt = replace(prompt, messages=messages[:end])
    is_final_answer = row.columns[-1:] == ("answer",) and not _calls_of(messages[end])  # such as 42, after calls
    if COLUMN in row.extra or is_final_answer:
        return prompt
    earlier = [] if num_given else [i for i in range(1, end) if _is_step(messages, i) and i not in row.no_loss]
    prompt = replace(prompt, _steps=tuple(i - len(prompt.messages) for i in earlier))
    return with_expected(prompt, of_calls(_calls_of(messages[end])))


def _num_given(row: Row, columns: Columns) -> int:
    """Count the messages that the file has as the prompt; 0 if it has one whole conversation."""
    if row.kind == "preference":
        return len(row.messages)
    reply = columns.get(row.columns[-1])
    turns = reply if isinstance(reply, list) else [reply]
    is_whole = row.is_dialogue or any(role_of(turn) == "user" for turn in turns)
    return 0 if is_whole else max(1, len(row.messages) - len(turns))


def steps_of(prompt: Row) -> Iterator[Row]:
    """Yield a prompt for each earlier answer of a conversation that SFT would train on, and then the prompt itself."""
    name = prompt.extra.get("prompt_id", prompt.source)
    for number, place in enumerate(prompt._steps, 1):
        extra = {**prompt.extra, "prompt_id": f"{name}#{number}"}
        step = replace(prompt, messages=prompt.messages[:place], extra=extra, _steps=())
        yield with_expected(step, of_calls(_calls_of(prompt.messages[place])))
    yield replace(prompt, _steps=()) if prompt._steps else prompt


def _is_answer(message: Message) -> bool:
    return message["role"] == "assistant"


def _is_step(messages: Sequence[Message], i: int) -> bool:
    """Whether a turn decides about calls. Words about a result do not, and no checker of calls could judge them."""
    before = messages[i - 1]["role"]
    return _is_answer(messages[i]) and (before == "user" or (before == "tool" and bool(_calls_of(messages[i]))))


def _calls_of(message: Message) -> list[Call]:
    """List the calls of an answer. Markup that is left over stands for a call whose arguments cannot be read."""
    text, calls = split_calls(message["content"])
    unread = OPENER.search(text.rpartition("</think>")[2])
    return [*calls, Call("", text[unread.start() :])] if unread else calls


# ---------------------------------------------------------------- broken calls


def describe_broken(rows: Collection[Row]) -> str:
    """Count the rows whose calls no model should learn; "" if there are none."""
    counts = Tally()
    for row in rows:
        if tools := schemas_of(row.messages):
            answers = filter(_is_answer, (row.as_chosen() if row.kind == "preference" else row).messages)
            calls = [call for message in answers for call in _calls_of(message)]
            names = [tool["name"] for tool in tools]
            calls += [one.example() for one in expected_in(row.extra.get(COLUMN), names) or ()]
            for fault in dict.fromkeys(filter(None, (_fault_of(call, tools) for call in calls))):
                counts.add(fault, row.source)
    if not counts:
        return ""
    return f"warning: rows with broken calls: {listed(counts)}. The first is {next(iter(counts.first.values()))}"


def _fault_of(call: Call, tools: Sequence[Schema]) -> str:
    if isinstance(call.arguments, str):
        return "arguments that are not a JSON object"
    tool = next((tool for tool in tools if tool["name"] == call.name), None)
    if tool is None:
        return "a tool that the row does not offer"
    known = properties_of(tools, call.name)
    return "an argument that the tool lacks" if known and call.arguments.keys() - known.keys() else ""
