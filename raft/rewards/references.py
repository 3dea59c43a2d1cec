"""The columns that flags name as what a response is checked against. No model is loaded to find them."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

from raft.core.config import require
from raft.core.errors import UserError
from raft.core.shared_files import with_callers_paths
from raft.core.terminal import warn_once
from raft.data._json_values import AS_JSON
from raft.rewards.builtin_rules import RULES, RuleRow
from raft.rewards.kinds import kind_of
from raft.rewards.spec import KINDS, WITHOUT_PREFIX, RewardSpec, parse_specs

SAMPLERS = ("candidates", "models", "model_name_or_path")
"""Flags that take ``column:NAME``."""


def reference_columns(values: Mapping[str, Any]) -> list[str]:
    """List the columns that these flags name: of rules, of rubrics, and with responses."""
    specs = [*_specs(values, "reward"), *_specs(values, "judge")]
    specs.sort(key=lambda spec: spec.kind == "llm")  # stored settings list the columns of rubrics last
    columns = [column for spec in specs for column in kind_of(spec).reference_columns()]
    columns += [column + AS_JSON for column, row in _checked(values) if row.takes_json]
    return [*dict.fromkeys([*columns, *_response_columns(values)])]


def _response_columns(values: Mapping[str, Any]) -> list[str]:
    """List the columns that flags name as a sampler, with ``column:NAME``."""
    columns = []
    for flag in SAMPLERS:
        for text in texts_of(values.get(flag)):
            before, _, column = text.partition("column:")
            if column and (not before or before.endswith("=")):
                columns.append(column)
    return columns


def answer_column(values: Mapping[str, Any]) -> str | None:
    """Find the column with the answers, if the rules of the reward agree on one."""
    columns = {column for column, row in _checked(values) if row.takes_responses}
    return columns.pop() if len(columns) == 1 else None


def checks_results(values: Mapping[str, Any]) -> bool:
    """Whether a rule of the reward also takes a mere result as its reference: a number, or the rows of a query."""
    return any(row.takes_results for _, row in _checked(values))


def _sources_with_columns(values: Mapping[str, Any]) -> list[RewardSpec]:
    """List the rewards and judges that can read columns, for a command that does not score. This imports functions."""
    sources = []
    for flag in ("reward", "judge"):
        for spec in parse_specs([*map(with_callers_paths, texts_of(values.get(flag)))], f"--{flag}"):
            if spec.kind not in ("function", "llm", "rule"):
                continue
            try:
                if file := spec.options.get("prompt"):
                    require(os.path.isfile(file), f"{spec.flag}: file not found: {file}.")
                kind_of(spec).names("prompt")
            except UserError as error:
                warn_once(f"{error} If it checks against a column, name that column in --reference_columns.")
            else:
                sources.append(spec)
    return sources


def texts_of(value: object) -> list[str]:
    """Read a flag that has one text or several, also from a file that has not been checked yet."""
    return [one for one in (value if isinstance(value, list) else [value]) if isinstance(one, str)]


def _specs(values: Mapping[str, Any], flag: str) -> list[RewardSpec]:
    """Parse only the sources that have a prefix, such as ``rule:``. The others name no columns in their flags."""
    prefixes = [f"{kind}:" for kind in KINDS if kind not in WITHOUT_PREFIX]
    texts = [text for text in texts_of(values.get(flag)) if any(prefix in text for prefix in prefixes)]
    return parse_specs(texts, f"--{flag}")


def _checked(values: Mapping[str, Any]) -> list[tuple[str, RuleRow]]:
    """List the columns that the rules of the reward check against, each with its rule's row in the table of rules."""
    specs = [spec for spec in _specs(values, "reward") if spec.kind == "rule" and spec.target in RULES]
    rules = [(spec.options, RULES[spec.target]) for spec in specs]
    return [(column, row) for options, row in rules if (column := options.get("column", row.default_column))]


def with_references(flags: Mapping[str, Any]) -> list[str]:
    """List the columns of ``--reference_columns``, and then the others that the rewards check against."""
    return [*dict.fromkeys([*flags.get("reference_columns", ()), *reference_columns(flags)])]
