"""Learn from the reward flags what the data must provide, without loading any model.

A *reference* is the correct answer in a column of the prompts, which a rule such as ``rule:math`` compares responses
with. A source is *learned* if a model gives its scores. Some functions run before the config exists, so they take
``flags``: the unvalidated values by flag name, such as ``{"reward": ["rule:math,column=solution"]}``.

A *spec* is one parsed ``--reward`` or ``--judge``. A *checker* tells correct from wrong responses; a learned source
that does not is a *rater*. A column's ``Role`` tells the data loader how to parse its cells.
"""

import json
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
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

SAMPLER_FLAGS = ("candidates", "models", "model_name_or_path")
"""Flags that take ``column:NAME`` in place of a model, to read stored responses from that column."""
CONTRADICTION = "prompt with contradicting references"
RATER, CHECKER = "rater", "checker"  # a learned source counts as a checker if it declares a correct score
_SINGLE_ANSWER_ROLES = (Role.ANSWER, Role.ANSWERS, Role.JSON)
_MAX_COMPARED = 20  # distinct references of one prompt that are compared pairwise


def flag_strings(value: object) -> list[str]:
    """Return a flag's value as a list of strings. Other types, as in an unvalidated config file, are ignored."""
    items = value if isinstance(value, list) else [value]
    return [item for item in items if isinstance(item, str)]


def valid_specs(flags: Mapping[str, Any], flag: str) -> list[RewardSpec]:
    """Parse ``reward`` or ``judge``. Return an empty list for an invalid value, which the command reports itself."""
    with suppress(UserError):
        return _all_specs(flags, flag)
    return []


def _all_specs(flags: Mapping[str, Any], flag: str) -> list[RewardSpec]:
    """Parse ``reward`` or ``judge``; raise UserError for an invalid value."""
    return parse_specs([with_callers_paths(text) for text in flag_strings(flags.get(flag))], f"--{flag}")


def _prefixed_specs(flags: Mapping[str, Any], flag: str) -> list[RewardSpec]:
    """Parse only the sources that have a prefix, such as ``rule:``. The others name no columns in their flags."""
    prefixes = [f"{kind}:" for kind in KINDS if kind not in WITHOUT_PREFIX]
    texts = [text for text in flag_strings(flags.get(flag)) if any(prefix in text for prefix in prefixes)]
    return parse_specs(texts, f"--{flag}")


def _rules_in(specs: Iterable[RewardSpec]) -> list[tuple[RewardSpec, RuleRow]]:
    """Pair each source that is a known rule with its row of ``RULES``."""
    return [(spec, RULES[spec.target]) for spec in specs if spec.kind == "rule" and spec.target in RULES]


def _rules_by_column(flags: Mapping[str, Any]) -> Iterator[tuple[str, RuleRow]]:
    """Yield (reference column, row of ``RULES``) for each rule in ``--reward`` that has a reference column."""
    for spec, rule in _rules_in(_prefixed_specs(flags, "reward")):
        if column := spec.options.get("column", rule.default_column):
            yield column, rule


def reference_columns(flags: Mapping[str, Any]) -> list[str]:
    """List the columns that rules, judges' rubrics and ``column:NAME`` read.

    ``--reward rule:math,column=solution`` gives ["solution"]. Plain ``rule:math`` gives []: its default column,
    ``answer``, never becomes part of a prompt, and so need not be listed.
    """
    specs = [*_prefixed_specs(flags, "reward"), *_prefixed_specs(flags, "judge")]
    specs.sort(key=lambda spec: spec.kind == "llm")  # LLM judges last, to match the order in stored settings
    columns = [column for spec in specs for column in kind_of(spec).reference_columns()]
    # The suffix AS_JSON tells the data loader that a column holds JSON.
    columns += [column + AS_JSON for column, rule in _rules_by_column(flags) if rule.takes_json]
    return list(dict.fromkeys([*columns, *stored_response_columns(flags)]))


def all_reference_columns(flags: Mapping[str, Any]) -> list[str]:
    """List the columns of the flag ``--reference_columns``, and then those from :func:`reference_columns`."""
    return list(dict.fromkeys([*flags.get("reference_columns", ()), *reference_columns(flags)]))


def stored_response_columns(flags: Mapping[str, Any]) -> list[str]:
    """List the columns that a flag names in place of a model, as ``column:NAME`` or ``LABEL=column:NAME``."""
    columns = []
    for flag in SAMPLER_FLAGS:
        for text in flag_strings(flags.get(flag)):
            label, _, column = text.partition("column:")  # "old=column:reply" gives "old=" and "reply"
            if column and (not label or label.endswith("=")):
                columns.append(column)
    return columns


def answer_column(flags: Mapping[str, Any]) -> str | None:
    """Find the column whose references can serve as responses, as for SFT; None unless rules name exactly one."""
    columns = {column for column, rule in _rules_by_column(flags) if rule.takes_responses}
    return columns.pop() if len(columns) == 1 else None


def checks_results(flags: Mapping[str, Any]) -> bool:
    """Whether a reward rule accepts a bare result as its reference, such as a number or the rows of a query."""
    return any(rule.takes_results for _, rule in _rules_by_column(flags))


def sources_with_columns(flags: Mapping[str, Any]) -> list[RewardSpec]:
    """List the functions, rules and LLM judges, for a command that does not score but must know their columns.

    This imports the user's functions. A source that cannot be loaded is omitted, with a warning.
    """
    sources = []
    for flag in ("reward", "judge"):
        for spec in _all_specs(flags, flag):
            if spec.kind not in ("function", "llm", "rule"):
                continue
            try:
                if file := spec.options.get("prompt"):
                    require(os.path.isfile(file), f"{spec.flag}: file not found: {file}.")
                # Only test that the source loads. Asking whether it names a column, any column, makes it load.
                kind_of(spec).names("prompt")
            except UserError as error:
                warn_once(f"{error} If it checks against a column, name that column in --reference_columns.")
            else:
                sources.append(spec)
    return sources


def column_roles(specs: Iterable[RewardSpec]) -> dict[str, Role]:
    """Choose how the data loader parses each reference column. If two rules disagree, it keeps the raw value."""
    roles: dict[str, Role] = {}
    for spec, rule in _rules_in(specs):
        column, _, field = spec.options.get("column", rule.default_column).partition(".")
        role = Role.INDEX if spec.options.get("index_from") else rule.role
        if field and role is not Role.JSON:  # with column=NAME.FIELD, the column holds objects
            role = Role.STRUCTURE
        if column:
            roles[column] = role if roles.get(column, role) is role else Role.VALUE  # VALUE if two rules disagree
    return roles


def checks_calls(specs: Iterable[RewardSpec]) -> bool:
    """Whether any rule compares tool calls with the reference calls in the data."""
    return any(rule.takes_calls for _, rule in _rules_in(specs))


def has_reference(spec: RewardSpec) -> bool | None:
    """Whether a rule checks against a correct answer, and not only the form. None if that is unknown."""
    if spec.kind != "rule":
        return None
    if spec.options.get("form_only", "").lower() == "true":
        return False
    return RULES[spec.target].has_reference if spec.target in RULES else None


def contradicting_rows(rows: Sequence[Row], specs: Iterable[RewardSpec]) -> set[int]:
    """Return the indices of the rows whose prompt has two references that a checker tells apart.

    The checker decides, so 1/2 and 0.5 agree. Case and spacing count in the prompt, because they can decide the answer.
    """
    rules = [
        declared(load_rule(spec.target, spec.options, spec.flag))
        for spec, rule in _rules_in(specs)
        if rule.role in _SINGLE_ANSWER_ROLES
    ]
    if not rules:
        return set()
    contradicting: set[int] = set()
    with trial():  # silences warnings about the scored texts
        for indices in _repeated_prompts(rows):
            if any(_disagree([rows[i] for i in indices], rule) for rule in rules):
                contradicting.update(indices)
    return contradicting


def _repeated_prompts(rows: Sequence[Row]) -> list[list[int]]:
    """List the row indices of each prompt that occurs more than once."""
    indices_by_prompt: dict[tuple[str, ...], list[int]] = {}
    for i, row in enumerate(rows):
        messages = row.messages[:-1] if row.kind == "conversation" else row.messages
        indices_by_prompt.setdefault(tuple(message["content"].strip() for message in messages), []).append(i)
    return [indices for prompt, indices in indices_by_prompt.items() if prompt and len(indices) > 1]


def _disagree(rows: Sequence[Row], rule: DeclaredRule) -> bool:
    """Whether two rows with the same prompt contradict each other.

    They do if the rule accepts each row's reference as a response to that row, but not to the other row. For
    ``rule:math``, the references "4" and "5" contradict each other, while "1/2" and "0.5" do not.
    """
    row_by_reference = {repr(_reference(row, rule)): row for row in rows if _reference(row, rule) is not None}
    if len(row_by_reference) < 2:
        return False
    if rule.index_from:  # references are numbers of choices, so different numbers always contradict each other
        return len({str(_reference(row, rule)) for row in row_by_reference.values()}) > 1

    def accepts(row: Row, answering_row: Row) -> bool:
        """Whether the reference of ``answering_row`` is a correct response to ``row``."""
        answer = _reference(answering_row, rule)
        texts = [answer if isinstance(answer, str) else json.dumps(answer, ensure_ascii=False, default=str)]
        if isinstance(answer, list):  # any item of a list may be the answer
            texts += map(str, answer)
        columns = {rule.column: _reference(row, rule), **row.extra}
        scores = (rule.score(Candidate(row.as_prompt().messages, text, extra=columns)) for text in texts)
        return any(as_number(score) == rule.correct_score for score in scores)

    checkable_rows = [row for row in list(row_by_reference.values())[:_MAX_COMPARED] if accepts(row, row)]
    pairs = combinations(checkable_rows, 2)
    return any(not accepts(first, second) and not accepts(second, first) for first, second in pairs)


def _reference(row: Row, rule: DeclaredRule) -> object:
    """Return a row's reference column or, if SFT has turned it into the response, the last message."""
    reference = field_at(row.extra, rule.column)
    return row.messages[-1]["content"] if reference is None and row.kind == "conversation" else reference


def has_checker(flags: Mapping[str, Any]) -> bool:
    """Whether any reward source declares a correct score. This imports the reward functions."""
    with suppress(UserError):
        return any(kind_of(spec).correct_score is not None for spec in valid_specs(flags, "reward"))
    return False


def learned_sources_by_name(flags: Mapping[str, Any], flag: str) -> dict[str, str]:
    """Map the name of each learned source of a flag to ``RATER`` or ``CHECKER``. This imports its functions."""
    if flag == "reward" and not flag_strings(flags.get(flag)):
        return {"reward_model": RATER}  # without --reward, a run uses a reward model
    learned = {}
    for spec in valid_specs(flags, flag):
        with suppress(UserError):
            kind = kind_of(spec)
            if kind.is_learned:
                learned[spec.name] = RATER if kind.correct_score is None else CHECKER
    return learned


def learned_sources(flags: Mapping[str, Any]) -> dict[str, dict[str, str]]:
    """List the learned rewards and judges. A run records this, so that reports need not import the user's code.

    Example: {"reward": {"helpful": "rater"}, "judge": {}}.
    """
    return {flag: learned_sources_by_name(flags, flag) for flag in ("reward", "judge")}
