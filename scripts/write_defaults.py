"""Write the table in docs/defaults.md from the main rows in defaults.py of algorithms/loop and stages/offline.

    python scripts/write_defaults.py

Run it after you change a row. A test fails until you do.
"""

import re
from collections.abc import Iterator
from pathlib import Path

from raft.algorithms.loop.defaults import ON_POLICY
from raft.cli.commands import COMMANDS
from raft.cli.help import default_cases
from raft.cli.schema import schema_of

FILE = Path(__file__).resolve().parents[1] / "docs" / "defaults.md"
MARK = "<!-- scripts/write_defaults.py writes the rest of this page. -->\n"
TRAINERS = ("sft", "reward", "align", "ppo", "dpo")
SHOWN_FLAGS = {  # --help_all has the defaults of the others
    *("learning_rate", "critic_learning_rate", "num_train_epochs", "per_device_train_batch_size"),
    *("raft_batch_size", "num_samples_per_prompt", "temperature", "validation_split_percentage"),
    *("max_length", "prompt_max_length", "output_max_length"),
}


def marked_up(text: str) -> str:
    """Set flags as code, and link to benchmarks."""
    text = re.sub(r"--\w+( 0| none| truncate)?", r"`\g<0>`", text)
    return re.sub(r"benchmarks/\w+\.md", r"[benchmark](../\g<0>)", text)


def table(command: str) -> Iterator[str]:
    """Yield the lines of a command's table."""
    config_class = COMMANDS[command].load(())[0]
    rows = [row for row in config_class.defaults if command == "align" or row not in ON_POLICY]
    yield from (f"### `raft {command}`", "")
    yield from ("The rows of `raft align` for data and lengths also apply.", "") * (command == "ppo")
    yield from ("| flag | default | with | why |", "|---|---|---|---|")
    for name in dict.fromkeys(row.flag for row in rows if row.flag in SHOWN_FLAGS):
        *cases, last = default_cases(schema_of(config_class).flags[name], rows)
        is_plain = not any(last[1:])  # neither a condition nor a reason
        flag = f"`--{name}`" + f" ({last[0]})" * is_plain
        for value, when, why in cases if is_plain else [*cases, last]:
            yield f"| {flag} | {marked_up(f'{value} | {when} | {why}')} |"
            flag = ""


def text() -> str:
    """Return the whole page."""
    written = FILE.read_text(encoding="utf-8").partition(MARK)[0]
    return written + MARK + "".join("\n" + "\n".join(table(command)) + "\n" for command in TRAINERS)


if __name__ == "__main__":
    FILE.write_text(text(), encoding="utf-8")
