"""Write raft/cli/api_keywords.py, from which editors and type checkers learn the keywords of the Python API.

    python scripts/write_keywords.py

Run it after you add, remove or retype a flag. A test fails until you do.
"""

import json
import textwrap
from pathlib import Path
from typing import get_args

from raft.cli.api import FUNCTIONS
from raft.cli.commands import COMMANDS
from raft.cli.schema import schema_of
from raft.core.flags import Flag

FILE = Path(__file__).resolve().parents[1] / "raft" / "cli" / "api_keywords.py"
IN_THE_API = ("sft", "reward", "dpo", "align", "ppo", "probe", "evaluate", "merge", "score")
HEAD = '''"""The keywords of the Python API, for editors and type checkers. Written by scripts/write_keywords.py."""

# ruff: noqa: E501
from collections.abc import Callable, Iterable, Mapping, Sequence
from os import PathLike
from typing import Any, Literal, TypedDict

type Text = str | PathLike[str]
type Data = Text | Iterable[Any]
type Function = Text | Callable[..., Any] | Mapping[str, Any]
'''


def type_of_value(flag: Flag) -> str:
    """Name what the API takes as one value of a flag."""
    if flag.name in FUNCTIONS:
        return "Function"
    if flag.choices:
        words = f"Literal[{', '.join(map(json.dumps, get_args(flag.kind)))}]"
        return f"{words} | bool" if "true" in flag.choices else words
    if flag.kind is not str:
        return flag.kind.__name__
    if flag.options.reads == "data":
        return "Data"
    placeholder = str(flag.options.metavar).split("|")[0]
    return {"JSON": "str | Mapping[str, Any]", "N": "int | str"}.get(placeholder, "Text")


def annotation(flag: Flag) -> str:
    """Write the type of a keyword. A list may also be given as its only value."""
    value = type_of_value(flag)
    if flag.is_list:
        value = f"{value} | Sequence[{value}]"
    return f"{value} | None" if flag.optional else value


def declarations(command: str) -> dict[str, list[str]]:
    """Write a line for each keyword of a command, by its group of flags."""
    schema = schema_of(COMMANDS[command].load(())[0])
    return {
        group: [f"    {name}: {annotation(flag)}\n" for name, flag in schema.flags.items() if flag.group == group]
        for group in schema.groups
    }


def source() -> str:
    """Return the text of the file: a class for each group of flags, for what a command adds, and for each command."""
    declared = {command: declarations(command) for command in IN_THE_API}
    groups: dict[str, str] = {}  # the name of a class by its body, so that commands share equal groups
    commands = []
    for command in IN_THE_API:
        bases = []
        for group, lines in declared[command].items():
            variants = [other[group] for other in declared.values() if group in other]
            common = [line for line in lines if all(line in variant for variant in variants)]
            own = [line for line in lines if line not in common]
            title = group.title().replace("_", "")
            parts = {f"_{title}": common, f"_{command.title()}{title}": own}
            bases += [groups.setdefault("".join(part), name) for name, part in parts.items() if part]
        names = textwrap.indent(textwrap.fill(", ".join(bases) + ",", 116), "    ")
        commands.append(f'class {command.title()}Keywords(\n{names}\n):\n    """The flags of ``raft {command}``."""\n')
    classes = [f"class {name}(TypedDict, total=False):\n{body}" for body, name in groups.items()]
    return "\n\n".join([HEAD, *classes, *commands])


if __name__ == "__main__":
    FILE.write_text(source(), encoding="utf-8")
