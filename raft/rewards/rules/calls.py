"""``rule:calls``: compare the tool calls of a response with those of the reference, or only with their schemas.

The *reference* is the list of expected calls in a column of the prompt. The rule returns 0 for a correct response,
``Wrong`` (-1, with a reason) for a wrong one, and ``NoScore`` if the reference is unusable. In the code, ``given`` and
``call`` come from the response, and ``wanted`` and ``expected`` from the reference.

A reference in the layout of BFCL, the Berkeley Function Calling Leaderboard, *has choices*: each argument is a list of
accepted values, and texts are compared as leniently as that benchmark does. In ``{"unit": ["km", ""]}``, the empty
string (``OMITTED``) allows a call to omit the argument.

A ``ResolvedSchema`` is a JSON Schema that follows its ``$ref``. ``narrowed(value)`` picks the member of a union that
fits a value, and ``at_key`` and ``at_index`` give the schema of a part.
"""

import json
import re
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar

from raft.core.errors import UserError, brief
from raft.core.text_files import MAX_DEPTH
from raft.data.chat.json_schema import InvalidSchemaError, ResolvedSchema, cast_to_declared_type, resolved
from raft.data.chat.sampled_responses import called_in_text
from raft.data.chat.tool_calls import UNREADABLE, Call, Schema, calls_in, schemas_of
from raft.data.expected_calls import CALLS_COLUMN, NOT_OFFERED, OMITTED, Expected, choices_in, expected_in, misfit_of
from raft.functional.words import composed, folded, words_of
from raft.rewards.source import Candidate, NoScore, Wrong

MALFORMED, MISSING, NEEDLESS = "malformed call", "missing call", "needless call"
WRONG_TOOL, WRONG_ARGUMENT = "wrong tool", "wrong argument"
_ABSENT: Any = object()  # the value of a key that an object lacks
_IGNORED_BY_BFCL = re.compile(r"[ ,./_*^-]")  # "New York, NY" equals NewYorkNY


@dataclass(frozen=True)
class CallsRule:
    """-1 unless the response makes the expected calls, in any order. docs/calls.md has the details.

    Attributes:
        column: the column with the reference calls. By default, the data loader finds it.
        match_case: whether string arguments are compared case-sensitively.
        form_only: accept any calls that fit their schemas, and read no reference.
    """

    column: str = ""
    match_case: bool = False
    form_only: bool = False
    correct_score: ClassVar[float] = 0.0
    is_checked_as_discard_rule: ClassVar[bool] = True
    optional_columns: ClassVar[tuple[str, ...]] = (CALLS_COLUMN,)

    def __post_init__(self) -> None:
        if self.form_only and (self.column or self.match_case):
            raise ValueError("form_only reads no reference. Remove it, or column and match_case")

    @property
    def needs(self) -> dict[str, str]:
        """The required column, with a hint for when it is missing."""
        return {self.column: "column=NAME names the one with the calls"} if self.column else {}

    def has_responses_as_references(self, prompts: Sequence[Candidate]) -> bool:
        """Return False, because reference calls are not a text that a model could write."""
        return False

    def check_prompts(self, prompts: Sequence[Candidate]) -> None:
        """Raise UserError if there is nothing to check."""
        if prompts and not any(schemas_of(prompt.messages) for prompt in prompts):
            raise UserError("no prompt has tools, expected their schemas in a column tools: see docs/calls.md")
        references = [*map(self._reference, prompts)]
        invalid = [reference for reference in references if isinstance(reference, NoScore)]
        if invalid and len(invalid) == len(prompts):
            raise UserError(f"for every prompt, it {invalid[0].reason}: {invalid[0].detail}")

    def __call__(self, candidate: Candidate) -> float | NoScore:
        expected, tools = self._reference(candidate), schemas_of(candidate.messages)
        if isinstance(expected, NoScore):
            return expected
        calls = _calls_of(candidate)
        if failure := _format_failure(candidate, calls, tools):
            return failure
        if expected is None:  # form_only: the response needs at least one call, and each must fit its schema
            failures = (_schema_failure(call, tools) for call in calls)
            return next(filter(None, failures), 0.0) if calls else Wrong(MISSING)
        return self._compare_with_reference(calls, expected, tools) or 0.0  # None means no mismatch

    def _reference(self, candidate: Candidate) -> list[Expected] | NoScore | None:
        """Return the expected calls, None with ``form_only``, or why they cannot be used."""
        if self.form_only:
            return None
        column, tool_names = self.column or CALLS_COLUMN, [tool["name"] for tool in schemas_of(candidate.messages)]
        cell = candidate.column(column)
        if cell is None or cell == "":
            if not tool_names:  # without tools, the correct response makes no call
                return []
            remedy = f"put the right calls into the column {self.column or 'answers'}, with [] where no call is right"
            if not self.column:
                remedy += ", or add form_only=true to accept any call that fits its schema"
            return NoScore(f"was given no {self.column or 'reference'}", remedy)
        expected = expected_in(cell, tool_names)
        # Arguments that could not be parsed remain a string.
        if expected is None or any(isinstance(call.arguments, str) for call in expected):
            bad_value = next((call.arguments for call in expected or () if isinstance(call.arguments, str)), cell)
            return NoScore("was given a reference that is not a list of calls", f"found {brief(bad_value)}")
        if unknown := [call.name for call in expected if call.name not in tool_names]:
            return NoScore("was given a reference to a tool that it does not offer", f"found {brief(unknown[0])}")
        return expected

    def _compare_with_reference(
        self, calls: Sequence[Call], expected: Sequence[Expected], tools: Sequence[Schema]
    ) -> Wrong | None:
        """Pair the calls with the expected calls, and explain the first mismatch; None if all are paired."""
        schemas = {tool["name"]: resolved(tool.get("parameters")) for tool in tools}
        tools_with_choices = {wanted.name for wanted in expected if wanted.has_choices}

        def difference(call: Call, wanted: Expected) -> str:
            comparer = _ArgumentComparer(wanted.has_choices, self.match_case)
            return comparer.difference(_arguments(call), _arguments(wanted), schemas[wanted.name])

        def group_of(call: Call | Expected) -> Hashable:
            """Give calls that could be equal the same key, so that few of many parallel calls are compared.

            The key is the tool's name and the values of its arguments. With choices, different values may still match,
            so the key is only the name.
            """
            if call.name in tools_with_choices or call.name not in schemas:
                return call.name
            return call.name, frozenset(_leaves(_arguments(call), schemas[call.name], isinstance(call, Expected)))

        matching = _Matching(calls, expected, group_of, fits=lambda call, wanted: not difference(call, wanted))
        missing = matching.pair_expected_calls()
        extra = matching.unpaired_calls()
        # If a tool has both an extra and a missing call, the response has called it with a wrong argument.
        first_missing = {wanted.name: wanted for wanted in reversed(missing)}
        for call in extra:
            if wanted := first_missing.get(call.name):
                return Wrong(WRONG_ARGUMENT, f"{call.name}: {difference(call, wanted)}")
        if extra and missing:
            return Wrong(WRONG_TOOL, f"{brief(extra[0].name)}, expected {missing[0].name}")
        if extra:
            return Wrong(NEEDLESS, brief(extra[0].name))
        return Wrong(MISSING, missing[0].name) if missing else None


@dataclass(frozen=True)
class _ArgumentComparer:
    """A comparer for the arguments of one expected call. With ``has_choices``, each has a list of accepted values."""

    has_choices: bool
    match_case: bool

    def difference(
        self, given: Mapping[str, Any], wanted: Mapping[str, Any], schema: ResolvedSchema, depth: int = 0
    ) -> str:
        """Describe the first key in which two objects differ, such as "days is 2, expected 3"; "" if there is none."""
        # Under a union of types, the two objects may belong to different members, and so have different defaults.
        given_schema = schema.narrowed(given)
        wanted_schema = given_schema if self.has_choices else schema.narrowed(wanted)
        for name in {**wanted, **given}:
            key_schema = given_schema.at_key(name)
            value, accepted = given.get(name, _ABSENT), self._accepted(wanted.get(name, _ABSENT))
            # The reference may allow omitting the key: explicitly, or by a null where the schema has no null type.
            may_omit = _ABSENT in accepted or (None in accepted and "null" not in key_schema.types)
            if value is _ABSENT and name in given_schema.required and not may_omit:
                return f"{name} is missing"
            received = _effective_value(value, name, given_schema)
            options = (_effective_value(choice, name, wanted_schema) for choice in accepted)
            if not any(self._equal(received, option, key_schema, depth) for option in options):
                expected = " or ".join(_format_expected(choice, key_schema) for choice in accepted)
                return f"{name} is {_format_given(value)}, expected {expected}"
        return ""

    def _accepted(self, wanted: Any) -> list[Any]:
        """List the accepted values of a key: "km" gives ["km"]. With choices, ["km", ""] gives ["km", "", _ABSENT]."""
        if not self.has_choices or wanted is None:
            return [wanted]
        choices = choices_in(wanted) or [wanted]
        return [*choices, _ABSENT] if OMITTED in choices else choices

    def _equal(self, given: Any, wanted: Any, schema: ResolvedSchema, depth: int) -> bool:
        """Compare two values recursively, after converting the reference's value to the schema's type."""
        if depth > MAX_DEPTH:  # the default of a recursive schema may never end
            return False
        if not (self.has_choices and isinstance(wanted, str)):  # convert every value except a text among choices
            wanted = _with_declared_type(wanted, schema)
        if isinstance(given, dict) and isinstance(wanted, dict):
            is_same = given is wanted or (self.has_choices and given == wanted)
            return is_same or not self.difference(given, wanted, schema, depth + 1)
        if isinstance(given, list) and isinstance(wanted, list):
            schema = schema.narrowed(given)
            return len(given) == len(wanted) and all(
                self._equal(given[i], wanted[i], schema.at_index(i), depth + 1) for i in range(len(given))
            )
        if isinstance(given, str) and isinstance(wanted, str):
            if not self.has_choices and wanted in schema.constants:  # a value of an enum must match exactly
                return given == wanted
            return self._comparable_text(given) == self._comparable_text(wanted)
        return isinstance(given, bool) == isinstance(wanted, bool) and bool(given == wanted)  # in Python, True == 1

    def _comparable_text(self, text: str) -> str:
        if self.has_choices:
            text = _IGNORED_BY_BFCL.sub("", text).replace("'", '"')
        return composed(text.strip()) if self.match_case else folded(text.strip())


def _effective_value(value: Any, name: str, object_schema: ResolvedSchema) -> Any:
    """Return the value that the tool gets for a key: its default if it is omitted.

    Null counts as omitted, so for ``limit: int = 10`` it becomes 10. Null stays if the key is required, or if its
    schema tells null from its default, as for ``limit: int | None = 10``.
    """
    schema = object_schema.at_key(name)
    keeps_null = name in object_schema.required or schema.has_own_null
    is_omitted = value is _ABSENT or (value is None and not keeps_null)
    return _with_declared_type(schema.default, schema) if is_omitted else value


def _with_declared_type(value: Any, schema: ResolvedSchema) -> Any:
    """Give a reference or a default the schema's type: 5 becomes "5" for a string, and "5" becomes 5 for a number."""
    if schema.types - {"null"} == {"string"} and type(value) in (int, float):
        return json.dumps(value)
    return cast_to_declared_type(value, schema)


def _leaves(value: Any, schema: ResolvedSchema, is_reference: bool) -> Iterator[Hashable]:
    """Yield the leaf values that equal calls must share. Skip nulls, and keys that a default could fill.

    Each value comes with its path: {"cities": ["Rome"]} yields ("cities", (0, "rome")).
    """
    value = _with_declared_type(value, schema) if is_reference else value
    schema = schema.narrowed(value)
    if isinstance(value, dict):
        for name, item in value.items():
            if schema.at_key(name).default is None:
                yield from ((name, leaf) for leaf in _leaves(item, schema.at_key(name), is_reference))
    elif isinstance(value, list):
        for i, item in enumerate(value):
            yield from ((i, leaf) for leaf in _leaves(item, schema.at_index(i), is_reference))
    elif value is not None:
        yield folded(value.strip()) if isinstance(value, str) else value


def _calls_of(candidate: Candidate) -> list[Call]:
    """List the calls of a response, or of all turns of an episode."""
    if candidate.turns:
        return [call for turn in candidate.turns for call in calls_in(turn.get("tool_calls") or [])]
    has_tools = schemas_of(candidate.messages)
    # ``called`` has the parsed calls, but only if the prompt offers tools. Otherwise search the text for any call.
    called = candidate.called if has_tools else called_in_text(candidate.reading.answer or "", [])
    return [*called.calls] if called else []


def _format_failure(candidate: Candidate, calls: Sequence[Call], tools: Sequence[Schema]) -> Wrong | None:
    """Return a failure that needs no reference: a truncated or empty response, or a malformed call."""
    if candidate.finish_reason == "length":
        return Wrong("cut off")
    if candidate.called and candidate.called.fault:  # the server that sampled it could not parse its calls
        return Wrong(MALFORMED, candidate.called.fault)
    for call in calls:
        if call.name == UNREADABLE or isinstance(call.arguments, str):
            return Wrong(MALFORMED, f"cannot read {brief(call.arguments)}")
    return None if calls or words_of(candidate.reading.answer or "") else Wrong("empty response")


def _schema_failure(call: Call, tools: Sequence[Schema]) -> Wrong | NoScore | None:
    try:
        misfit = misfit_of(call, tools)
    except InvalidSchemaError as error:
        return NoScore("was given an invalid schema", str(error))
    return Wrong(WRONG_TOOL if misfit.kind == NOT_OFFERED else WRONG_ARGUMENT, misfit.detail) if misfit else None


@dataclass(eq=False)
class _Copies:
    """A set of identical calls in a response, so that they are compared only once.

    Attributes:
        indices: the positions of these calls in the response.
        partners: the indices of the expected calls that they are paired with so far.
    """

    indices: list[int] = field(default_factory=list)
    partners: list[int] = field(default_factory=list)

    @property
    def unpaired(self) -> list[int]:
        """The positions of the copies that have no partner yet."""
        return self.indices[len(self.partners) :]


class _Matching:
    """A pairing of as many calls as possible with expected calls.

    One call may fit several expected calls, so this is a maximum bipartite matching, by Kuhn's algorithm.

    Args:
        group_of: gives a key. Only calls with the same key are compared.
        fits: tells whether a call is correct for an expected call.
    """

    def __init__(
        self,
        calls: Sequence[Call],
        expected: Sequence[Expected],
        group_of: Callable[[Call | Expected], Hashable],
        fits: Callable[[Call, Expected], bool],
    ) -> None:
        self._calls, self._expected, self._group_of, self._fits = calls, expected, group_of, fits
        # The response's calls, by their key from ``group_of``, and then by their repr.
        self._groups: dict[Hashable, dict[str, _Copies]] = defaultdict(lambda: defaultdict(_Copies))
        for index, call in enumerate(calls):
            self._groups[group_of(call)][repr(call)].indices.append(index)
        self._fitting_cache: dict[int, list[_Copies]] = {}
        self._tried: set[_Copies] = set()  # the calls visited since the last successful pairing

    def pair_expected_calls(self) -> list[Expected]:
        """Find a call for each expected call. Return the expected calls that get none."""
        missing = []
        for index, wanted in enumerate(self._expected):
            if self._pair(index):
                self._tried.clear()
            else:  # keep the tried calls, since they would fail again
                missing.append(wanted)
        return missing

    def unpaired_calls(self) -> list[Call]:
        """List the response's calls that have no partner, in their order."""
        all_copies = [copies for group in self._groups.values() for copies in group.values()]
        return [self._calls[index] for index in sorted(index for copies in all_copies for index in copies.unpaired)]

    def _pair(self, expected_index: int) -> bool:
        """Pair an expected call with a free call, or with a call whose partner can move to another call."""
        free_first = sorted(self._fitting(expected_index), key=lambda copies: not copies.unpaired)
        for copies in free_first:
            if copies in self._tried:
                continue
            self._tried.add(copies)
            if copies.unpaired:
                copies.partners.append(expected_index)
                return True
            for slot, partner in enumerate(copies.partners):
                if self._pair(partner):  # the partner has moved, so take its place
                    copies.partners[slot] = expected_index
                    return True
        return False

    def _fitting(self, expected_index: int) -> list[_Copies]:
        """List the calls that fit an expected call."""
        if expected_index not in self._fitting_cache:
            wanted = self._expected[expected_index]
            group = self._groups[self._group_of(wanted)].values()
            fitting = [copies for copies in group if self._fits(self._calls[copies.indices[0]], wanted)]
            self._fitting_cache[expected_index] = fitting
        return self._fitting_cache[expected_index]


def _arguments(call: Call | Expected) -> dict[str, Any]:
    return call.arguments if isinstance(call.arguments, dict) else {}


def _format_given(value: Any) -> str:
    if value is _ABSENT:
        return "missing"
    return "null" if value is None else brief(value)


def _format_expected(value: Any, schema: ResolvedSchema) -> str:
    if value is None and "null" in schema.types:
        return "null"
    return "none" if value is None or value is _ABSENT else brief(value)
