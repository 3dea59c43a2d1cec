"""The table of built-in rules, and how a text such as ``rule:repetition,n=3,max=0.2`` becomes a rule.

A rule scores 0 if a response passes, and down to -1 if it fails. As ``--reward``, a rule is a weighted penalty. As
``--discard_rule``, it discards responses with a negative score. ``raft.rewards.rules.rule`` lists the attributes that a
rule can declare.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import MISSING, dataclass, fields
from typing import Any

from raft.core.errors import UserError, did_you_mean
from raft.data.rows import Role
from raft.rewards.answers.rules import Exact, Math
from raft.rewards.code.rule import Code
from raft.rewards.rules.calls import CallsRule
from raft.rewards.rules.instructions import Instructions
from raft.rewards.rules.json_fields import JsonRule
from raft.rewards.rules.penalties import EOS, Characters, Echo, Language, Length, Overlong, Refusal, Regex, Repetition
from raft.rewards.rules.reasoning_gym import ReasoningGym
from raft.rewards.rules.rule import Rule
from raft.rewards.sql.rule import Sql


@dataclass(frozen=True)
class RuleRow:
    """A row of ``RULES``: what commands know about a rule without building it.

    Attributes:
        rule_class: a dataclass whose fields are the rule's options. Its field ``column`` names the reference column.
        takes_responses: whether a reference can be a correct response, so that ``raft sft --config`` trains on it.
        takes_results: whether a reference may also be only a result, such as a number, which SFT should not train on.
        takes_json: whether a reference is a JSON value, so that it is never read as messages.
        takes_calls: whether each assistant turn of a conversation is a reference, and so yields its own prompt.
        has_reference: whether the rule checks against a correct answer or tests, rather than only the constraints in
            the prompt. None: the run infers this from the columns, as it does for a function.
        role: how the cells of the reference column are parsed.
    """

    rule_class: Callable[..., Rule]
    takes_responses: bool = False
    takes_results: bool = False
    takes_json: bool = False
    takes_calls: bool = False
    has_reference: bool | None = None
    role: Role = Role.VALUE

    @property
    def default_column(self) -> str:
        """The default of the option ``column``; empty if there is none."""
        return getattr(self.rule_class, "column", "")


RULES = {
    "regex": RuleRow(Regex),
    "characters": RuleRow(Characters),
    "repetition": RuleRow(Repetition),
    "echo": RuleRow(Echo),
    "length": RuleRow(Length),
    "overlong": RuleRow(Overlong),
    "eos": RuleRow(EOS),
    "language": RuleRow(Language),
    "refusal": RuleRow(Refusal),
    "math": RuleRow(Math, takes_responses=True, takes_results=True, has_reference=True, role=Role.ANSWER),
    "exact": RuleRow(Exact, takes_responses=True, has_reference=True, role=Role.ANSWERS),
    "json": RuleRow(JsonRule, takes_responses=True, takes_json=True, has_reference=True, role=Role.JSON),
    "calls": RuleRow(CallsRule, takes_responses=True, takes_calls=True, has_reference=True),
    "code": RuleRow(Code, has_reference=True, role=Role.STRUCTURE),
    "sql": RuleRow(Sql, takes_responses=True, takes_results=True, has_reference=True, role=Role.STRUCTURE),
    "instructions": RuleRow(Instructions, has_reference=False),
    "reasoning_gym": RuleRow(ReasoningGym, has_reference=True),
}


def load_rule(name: str, options: Mapping[str, str], flag: str) -> Rule:
    """Build a rule from its options as strings; raise UserError if its name or an option is invalid."""
    if name not in RULES:
        raise UserError(f"{flag}: unknown rule {name}, expected one of {', '.join(RULES)}.{did_you_mean(name, RULES)}")
    return from_options(RULES[name].rule_class, f"rule:{name}", options, flag)


def from_options[R](kind: Callable[..., R], name: str, options: Mapping[str, str], flag: str) -> R:
    """Build a dataclass from string options; raise UserError, starting with ``flag``, for an invalid option."""
    fields_by_name = {field.name: field for field in fields(kind)}  # type: ignore[arg-type]
    for option in options:
        if option not in fields_by_name:
            expected = ", ".join(fields_by_name) or "none"
            raise UserError(
                f"{flag}: unknown option {option}, expected {expected}.{did_you_mean(option, fields_by_name)}"
            )
    for option, field in fields_by_name.items():
        if field.default is MISSING and not options.get(option):
            raise UserError(f"{flag}: missing option {option}; write {name},{option}=...")
    values = {
        option: _parse_option(fields_by_name[option].type, text, f"{flag}: {option}")
        for option, text in options.items()
    }
    try:
        return kind(**values)
    except ValueError as error:
        raise UserError(f"{flag}: {str(error).rstrip('.')}.") from error


def _parse_option(annotation: Any, text: str, error_prefix: str) -> Any:
    """Convert an option to the type of its field: str, bool, float, or else an integer."""
    if annotation in ("str", str):
        return text
    if annotation in ("bool", bool):
        if text.lower() not in ("true", "false"):
            raise UserError(f"{error_prefix}: got {text!r}, expected true or false.")
        return text.lower() == "true"
    is_float = annotation in ("float", float)
    try:
        number = float(text) if is_float else int(text)
    except ValueError:
        number = math.nan
    if not 0 <= number < math.inf:
        expected = "a number >= 0" if is_float else "an integer >= 0"
        raise UserError(f"{error_prefix}: got {text!r}, expected {expected}.")
    return number
