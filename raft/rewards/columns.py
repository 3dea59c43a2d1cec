"""Finds out which columns of the prompts a reward source reads, before it is loaded."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from raft.core.text_file import decode
from raft.rewards.builtin_rules import load_rule
from raft.rewards.code.rule import COLUMNS, Code
from raft.rewards.code.tests import SETUP_COLUMNS
from raft.rewards.config import RewardConfig
from raft.rewards.functions.registered import load_function
from raft.rewards.functions.trl_arguments import source_text
from raft.rewards.functions.verl_functions import TRUTHS, is_of_verl
from raft.rewards.spec import RewardSpec


def reward_reads(config: RewardConfig, column: str) -> bool:
    """Whether a source of the reward, or its gate, reads a column."""
    return any(one.name == column for one in config.combination().conditions) or sources_read(config.specs(), column)


def sources_name(specs: Iterable[RewardSpec], column: str) -> bool:
    """Whether one of the sources asks for a column by its name."""
    return sources_read([spec for spec in specs if spec.kind != "remote"], column)


def reward_names(config: RewardConfig, column: str) -> bool:
    """The same for the sources of a reward."""
    return sources_name(config.specs(), column)


def sources_read(specs: Iterable[RewardSpec], column: str) -> bool:
    """Whether one of the sources reads a column. A remote scorer gets all columns, so it may."""
    return any(_source_reads(spec, column) for spec in specs)


def _source_reads(spec: RewardSpec, column: str) -> bool:
    if spec.kind == "rule":
        return rule_reads(load_rule(spec.target, spec.options, spec.flag), column)
    if spec.kind == "function":
        return function_reads(load_function(spec.target, spec.flag), column)
    if spec.kind == "llm" and column in (rubric := spec.options.get("rubric", ""), rubric.partition(".")[0]):
        return True
    if spec.kind == "llm" and (file := Path(spec.options.get("prompt", ""))).is_file():
        return f"{{{column}}}" in decode(file.read_bytes())
    return spec.kind == "remote"


def rule_reads(rule: object, column: str) -> bool:
    """Whether a built-in rule reads a column, or a field in it."""
    names = [*getattr(rule, "needs", ())]
    if isinstance(rule, Code):
        names += [*([rule.column] if rule.column else COLUMNS), *SETUP_COLUMNS, "entry_point"]
    return any(column in (name, name.partition(".")[0]) for name in names)


def function_reads(function: Callable[..., Any], column: str) -> bool:
    """Whether a function has a column as a parameter, or takes all columns and its file has the name in quotes."""
    try:
        parameters = inspect.signature(function).parameters
    except ValueError:  # a built-in function, which loading refuses
        return False
    if column in parameters or (is_of_verl(parameters) and column in ("reward_model", *TRUTHS)):
        return True
    takes_all = any(one.kind is one.VAR_KEYWORD for one in parameters.values())
    return takes_all and bool(
        re.search(rf"""["']{re.escape(column)}["']""", source_text(function) + _enclosed(function))
    )


def _enclosed(function: Callable[..., Any]) -> str:
    """Write the texts and collections that a function got from the function that made it."""
    try:
        values = inspect.getclosurevars(function).nonlocals.values()
    except (TypeError, ValueError):
        return ""
    return repr([value for value in values if isinstance(value, str | list | tuple | dict | set)])
