"""Find out how much of its training another tool's file shows, without running it or downloading anything."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from raft.cli.command_line import read_text
from raft.core import json_file
from raft.core.errors import UserError

_MORE_ARGUMENTS = re.compile(r"""\$\{?[@*]|(\.py|\btrain)[\s\\]+["']?(\$|[^\s-]\S*\.(ya?ml|json)\b)""")


@dataclass(frozen=True)
class Recipe:
    """A file of another tool.

    Attributes:
        flags: the settings that were read from it.
        unread: other names that it may set, as in ``args.packing = True``.
        is_incomplete: whether it may take any setting from elsewhere, as with ``**settings`` or ``"$@"``.
        calls: names of the functions and classes that a Python script calls.
    """

    flags: Mapping[str, Any]
    directory: Path
    num_ranks: int
    unread: set[str] = field(default_factory=set)
    is_incomplete: bool = False
    calls: set[str] = field(default_factory=set)


def read_recipe(path: Path, flags: Mapping[str, Any], *, is_script: bool, num_ranks: int) -> Recipe:
    """Look for what a file may set in addition to ``flags``."""
    recipe = Recipe(flags, path.parent, num_ranks)
    if not is_script:
        return recipe
    if path.suffix.lower() == ".py":
        nodes = [*ast.walk(ast.parse(read_text(path)))]
        calls = [(ast.unparse(node.func).rpartition(".")[2], node) for node in nodes if isinstance(node, ast.Call)]
        is_incomplete = "**" in flags or any(_may_set_anything(name, call) for name, call in calls)
        unread = {*_names_set(nodes)} - flags.keys()
        return replace(recipe, unread=unread, is_incomplete=is_incomplete, calls={name for name, _ in calls})
    text = re.sub(r"(?m)(^|\s)#.*", "", read_text(path))
    unread = {name.replace("-", "_") for name in re.findall(r"--([\w-]+)", text)} - flags.keys()
    later_words = (str(word) for value in flags.values() if isinstance(value, list) for word in value[1:])
    has_more = _MORE_ARGUMENTS.search(text) or any(word.startswith("$") for word in later_words)
    return replace(recipe, unread=unread, is_incomplete="config" in flags or bool(has_more))


def _may_set_anything(name: str, call: ast.Call) -> bool:
    return name == "setattr" or (name == "replace" and any(keyword.arg is None for keyword in call.keywords))


def _names_set(nodes: list[ast.AST]) -> Iterator[str]:
    for node in nodes:
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
            yield node.attr
        elif isinstance(node, ast.Call) and re.search(r"(replace|update|Config|\.set_\w+)$", ast.unparse(node.func)):
            yield from (keyword.arg for keyword in node.keywords if keyword.arg)


def first_row(dataset_path: str | None, directory: Path) -> dict[str, Any]:
    """Read the first row of a local data file; return {} for any other data set."""
    from raft.data.files.values import iter_values

    name = (dataset_path or "").partition(",")[0]
    for path in (Path(name), directory / name):
        with suppress(UserError, OSError):
            if path.is_file():
                _, row = next(iter(iter_values(str(path))), ("", None))
                return row if isinstance(row, dict) else {}
    return {}


def model_config(name: str) -> dict[str, Any]:
    """Read the config of a local model. For any other, the last part of its name stands for its ``model_type``."""
    config = {"model_type": Path(name).name.lower()}
    with suppress(UserError, OSError):
        if name:
            config |= json_file.read_object(Path(name, "config.json"))
    return config
