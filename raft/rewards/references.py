"""The columns that flags name as what a response is checked against. No model is loaded to find them."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Any

from raft.core.config import require
from raft.core.errors import UserError
from raft.core.shared_files import with_callers_paths
from raft.core.terminal import note
from raft.rewards.spec import RewardSpec, parse_specs

SAMPLERS = ("candidates", "models", "model_name_or_path")
"""Flags that take ``column:NAME``."""
OF_RESPONSES = ("exact", "math", "sql")
"""Rules whose reference can be a correct response."""


def reference_columns(values: Mapping[str, Any]) -> list[str]:
    """List the columns that these flags name: of rules, of rubrics, and with responses."""
    options = [spec.options for flag in ("reward", "judge") for spec in _specs(values, flag)]
    rubrics = (one["rubric"] for one in options if "rubric" in one and not os.path.isfile(one["rubric"]))
    samplers = (text.partition("column:") for flag in SAMPLERS for text in texts_of(values.get(flag)))
    responses = (name for before, _, name in samplers if name and before[-1:] in ("", "="))
    return [*dict.fromkeys([*(one["column"] for one in options if one.get("column")), *rubrics, *responses])]


def answer_column(values: Mapping[str, Any]) -> str | None:
    """Find the column with the answers, if the rules of the reward agree on one."""
    named = {spec.options.get("column", "answer") for spec in _specs(values, "reward") if spec.target in OF_RESPONSES}
    return named.pop() if len(named) == 1 else None


def checks_results(values: Mapping[str, Any]) -> bool:
    """Whether a rule of the reward also takes a mere result as its reference: a number, or the rows of a query."""
    return any(spec.target in ("math", "sql") for spec in _specs(values, "reward"))


def named_columns(values: Mapping[str, Any], columns: Sequence[str]) -> list[str]:
    """Keep the columns that a reward function or a judge's prompt asks for by name. This imports the function."""
    from raft.rewards.columns import sources_name  # imports every rule

    named: list[str] = []
    for flag in ("reward", "judge"):
        for spec in parse_specs([*map(with_callers_paths, texts_of(values.get(flag)))], f"--{flag}"):
            if spec.kind not in ("function", "llm"):
                continue
            try:
                if file := spec.options.get("prompt"):
                    require(os.path.isfile(file), f"{spec.flag}: file not found: {file}.")
                named += [column for column in columns if sources_name([spec], column)]
            except UserError as error:
                note(f"warning: {error} If it checks against a column, name that column in --reference_columns.")
    return named


def texts_of(value: object) -> list[str]:
    """Read a flag that has one text or several, also from a file that has not been checked yet."""
    return [one for one in (value if isinstance(value, list) else [value]) if isinstance(one, str)]


def _specs(values: Mapping[str, Any], flag: str) -> list[RewardSpec]:
    return parse_specs([one for one in texts_of(values.get(flag)) if "rule:" in one or "llm:" in one], f"--{flag}")
