"""Inspect the reward flags without loading any model.

The sections find the reference columns (which hold the correct answers), how to parse those columns, the rows whose
references contradict each other, and the rewards that are learned (scored by a model).
"""

import json
import os
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import combinations
from typing import Any

from raft.core.config import require
from raft.core.config_files import with_callers_paths
from raft.core.errors import UserError
from raft.core.terminal import trial, warn_once
from raft.data.cells import Role
from raft.data.nested_values import AS_JSON, field_at
from raft.data.rows import Row
from raft.rewards.builtin_rules import RULES, DeclaredRule, RuleRow, declared, load_rule
from raft.rewards.kinds import kind_of
from raft.rewards.source import Candidate, as_number
from raft.rewards.spec import KINDS, WITHOUT_PREFIX, RewardSpec, parse_specs

# ----------------------------------------------------------------------------------------------------------------------
# Reference columns: the columns that responses are checked against.

SAMPLERS = ("candidates", "models", "model_name_or_path")
"""Flags that take ``column:NAME``."""


def reference_columns(values: Mapping[str, Any]) -> list[str]:
    """List the columns that the flag ``values`` name: references of rules, rubrics, and stored responses."""
    specs = [*_specs(values, "reward"), *_specs(values, "judge")]
    specs.sort(key=lambda spec: spec.kind == "llm")  # stored settings list the columns of rubrics last
    columns = [column for spec in specs for column in kind_of(spec).reference_columns()]
    columns += [column + AS_JSON for column, row in _checked(values) if row.takes_json]
    return [*dict.fromkeys([*columns, *stored_response_columns(values)])]


def stored_response_columns(values: Mapping[str, Any]) -> list[str]:
    """List the columns of stored responses, which a flag names as ``column:NAME`` in place of a model."""
    columns = []
    for flag in SAMPLERS:
        for text in flag_strings(values.get(flag)):
            before, _, column = text.partition("column:")
            if column and (not before or before.endswith("=")):
                columns.append(column)
    return columns


def answer_column(values: Mapping[str, Any]) -> str | None:
    """Find the column with the answers, if the rules of the reward agree on one."""
    columns = {column for column, row in _checked(values) if row.takes_responses}
    return columns.pop() if len(columns) == 1 else None


def checks_results(values: Mapping[str, Any]) -> bool:
    """Whether a reward rule accepts a bare result as its reference, such as a number or the rows of a query."""
    return any(row.takes_results for _, row in _checked(values))


def sources_with_columns(values: Mapping[str, Any]) -> list[RewardSpec]:
    """List the rewards and judges that can read columns, for a command that does not score. This imports functions."""
    sources = []
    for flag in ("reward", "judge"):
        for spec in parse_specs([*map(with_callers_paths, flag_strings(values.get(flag)))], f"--{flag}"):
            if spec.kind not in ("function", "llm", "rule"):
                continue
            try:
                if file := spec.options.get("prompt"):
                    require(os.path.isfile(file), f"{spec.flag}: file not found: {file}.")
                kind_of(spec).names("prompt")  # imports the function, and raises if that fails
            except UserError as error:
                warn_once(f"{error} If it checks against a column, name that column in --reference_columns.")
            else:
                sources.append(spec)
    return sources


def flag_strings(value: object) -> list[str]:
    """Return a flag's value as a list of strings. Other types, as in an unvalidated config file, are ignored."""
    return [item for item in (value if isinstance(value, list) else [value]) if isinstance(item, str)]


def _specs(values: Mapping[str, Any], flag: str) -> list[RewardSpec]:
    """Parse only the sources that have a prefix, such as ``rule:``. The others name no columns in their flags."""
    prefixes = [f"{kind}:" for kind in KINDS if kind not in WITHOUT_PREFIX]
    texts = [text for text in flag_strings(values.get(flag)) if any(prefix in text for prefix in prefixes)]
    return parse_specs(texts, f"--{flag}")


def _checked(values: Mapping[str, Any]) -> list[tuple[str, RuleRow]]:
    """List (reference column, row of ``RULES``) for each rule in ``--reward`` that has a reference column."""
    specs = [spec for spec in _specs(values, "reward") if spec.kind == "rule" and spec.target in RULES]
    rules = [(spec.options, RULES[spec.target]) for spec in specs]
    return [(column, row) for options, row in rules if (column := options.get("column", row.default_column))]


def all_reference_columns(flags: Mapping[str, Any]) -> list[str]:
    """List the columns of ``--reference_columns``, and then the others that the rewards check against."""
    return [*dict.fromkeys([*flags.get("reference_columns", ()), *reference_columns(flags)])]


# ----------------------------------------------------------------------------------------------------------------------
# Roles: how the data loader must parse each reference column.


def column_roles(specs: Iterable[RewardSpec]) -> dict[str, Role]:
    """Return the role of each reference column. If two rules disagree, it is ``Role.VALUE`` and each rule parses it."""
    roles: dict[str, Role] = {}
    for spec in specs:
        if spec.kind != "rule" or spec.target not in RULES:
            continue
        column, _, field = spec.options.get("column", RULES[spec.target].default_column).partition(".")
        role = Role.INDEX if spec.options.get("index_from") else RULES[spec.target].role
        if field and role is not Role.JSON:
            role = Role.STRUCTURE
        if column:
            roles[column] = role if roles.get(column, role) is role else Role.VALUE
    return roles


def checks_calls(specs: Iterable[RewardSpec]) -> bool:
    """Whether any rule compares tool calls with the reference calls in the data."""
    return any(spec.kind == "rule" and spec.target in RULES and RULES[spec.target].takes_calls for spec in specs)


def has_reference(spec: RewardSpec) -> bool | None:
    """Return ``RuleRow.has_reference`` for a rule, or False with ``form_only=true``; None for any other source."""
    if spec.kind == "rule" and spec.options.get("form_only", "").lower() == "true":
        return False
    return RULES[spec.target].has_reference if spec.kind == "rule" and spec.target in RULES else None


# ----------------------------------------------------------------------------------------------------------------------
# Contradictions: rows with the same prompt but incompatible references.

CONTRADICTION = "prompt with contradicting references"
_SINGLE_ANSWER_ROLES = (Role.ANSWER, Role.ANSWERS, Role.JSON)
_MAX_COMPARED = 20  # the limit on distinct references of one prompt


def contradicting_rows(rows: Sequence[Row], specs: Iterable[RewardSpec]) -> set[int]:
    """Return the indices of the rows whose prompt has two references that a checker tells apart.

    The checker decides, so 1/2 and 0.5 agree. Case and spacing count in the prompt, because they can decide the answer.
    """
    rules = [
        declared(load_rule(spec.target, spec.options, spec.flag))
        for spec in specs
        if spec.kind == "rule" and spec.target in RULES and RULES[spec.target].role in _SINGLE_ANSWER_ROLES
    ]
    groups = _groups_by_prompt(rows) if rules else ()
    with trial():
        return {
            i for group in groups if any(_disagree([rows[i] for i in group], rule) for rule in rules) for i in group
        }


def _groups_by_prompt(rows: Sequence[Row]) -> Iterator[list[int]]:
    groups: dict[Hashable, list[int]] = {}
    for i, row in enumerate(rows):
        prompt_messages = row.messages[:-1] if row.kind == "conversation" else row.messages
        groups.setdefault(tuple(message["content"].strip() for message in prompt_messages), []).append(i)
    return (group for prompt, group in groups.items() if prompt and len(group) > 1)


def _disagree(rows: Sequence[Row], rule: DeclaredRule) -> bool:
    """Whether two rows accept their own reference as a response, but not each other's."""
    by_reference = {
        repr(reference): (row, reference) for row in rows if (reference := _reference(row, rule)) is not None
    }
    if len(by_reference) < 2 or rule.index_from:  # different indices always mean different choices
        return len({str(reference) for _, reference in by_reference.values()}) > 1

    def accepts(row: Row, reference: object, other: object) -> bool:
        extra = {rule.column: reference, **row.extra}
        texts = [other if isinstance(other, str) else json.dumps(other, ensure_ascii=False, default=str)]
        texts += map(str, other) if isinstance(other, list) else ()  # any item of a list may be the answer
        scores = (rule.score(Candidate(row.as_prompt().messages, text, extra=extra)) for text in texts)
        return any(as_number(score) == rule.correct_score for score in scores)

    valid = [(row, ref) for row, ref in [*by_reference.values()][:_MAX_COMPARED] if accepts(row, ref, ref)]
    return any(not accepts(*left, right[1]) and not accepts(*right, left[1]) for left, right in combinations(valid, 2))


def _reference(row: Row, rule: DeclaredRule) -> object:
    """Return a row's reference column or, if SFT has turned it into the response, the last message."""
    reference = field_at(row.extra, rule.column)
    return row.messages[-1]["content"] if reference is None and row.kind == "conversation" else reference


# ----------------------------------------------------------------------------------------------------------------------
# Learned sources, whose scores come from a model. Defaults and reports both use this list.

RATER, CHECKER = "rater", "checker"  # a learned source counts as a checker if it declares a correct score


def valid_specs(flags: Mapping[str, Any], flag: str) -> list[RewardSpec]:
    """Parse ``reward`` or ``judge``. Return an empty list for an invalid value, which the command reports itself."""
    with suppress(UserError):
        return parse_specs([*map(with_callers_paths, flag_strings(flags.get(flag)))], f"--{flag}")
    return []


def has_checker(flags: Mapping[str, Any]) -> bool:
    """Whether any reward source declares a correct score. This imports the reward functions."""
    with suppress(UserError):
        return any(kind_of(spec).correct_score is not None for spec in valid_specs(flags, "reward"))
    return False


def learned_sources_by_name(flags: Mapping[str, Any], flag: str) -> dict[str, str]:
    """Map the name of each learned source of a flag to ``RATER`` or ``CHECKER``. This imports its functions."""
    if flag == "reward" and not flag_strings(flags.get(flag)):
        return {"reward_model": RATER}
    learned = {}
    for spec in valid_specs(flags, flag):
        with suppress(UserError):
            if (kind := kind_of(spec)).is_learned:
                learned[spec.name] = RATER if kind.correct_score is None else CHECKER
    return learned


def learned_sources(flags: Mapping[str, Any]) -> dict[str, dict[str, str]]:
    """List the learned rewards and judges. A run records this, so that reports need not import the user's code."""
    return {flag: learned_sources_by_name(flags, flag) for flag in ("reward", "judge")}
