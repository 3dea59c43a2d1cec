"""``rule:json``: check that a response is JSON, or compare its JSON with a reference, by value and field by field."""

import json
import re
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, ClassVar

from raft.core import text_files
from raft.core.errors import UserError, brief
from raft.core.text_files import MAX_DEPTH
from raft.data.chat.json_schema import InvalidSchemaError, ResolvedSchema, fault_under, resolved
from raft.data.nested_values import json_value, parse_json, without_nulls
from raft.functional.words import composed
from raft.rewards.code.programs import fenced_blocks
from raft.rewards.source import Candidate, NoScore, Wrong

ITEMS = "(items)"
"""The field name given to the items of a top-level list of plain values."""
MAX_NAMED = 5  # wrong fields in the detail of a failure
_MAX_REREAD = 10**6  # limit on characters rescanned, since each unclosed bracket costs a scan to the end
_OPENING = re.compile(r"[\[{]")
_STRING_OR_BRACKET = re.compile(r'"[^"\\\n]*(?:\\.[^"\\\n]*)*"?|[\[\]{}]')  # an open string matches, to stay linear


@dataclass(frozen=True)
class Field:
    """The values of one field in the reference and in the response: one, none, or one for each item of a list.

    Attributes:
        credit: the number of values that match, divided by the length of the longer side.
    """

    expected: Sequence[Any]
    given: Sequence[Any]
    credit: float


@dataclass(frozen=True)
class Json:
    """-1 unless the response is JSON and nothing else, and valid under the JSON Schema in the file ``schema``."""

    schema: str = ""
    correct_score: ClassVar[float] = 0.0

    def __post_init__(self) -> None:
        _ = self.definition

    @cached_property
    def definition(self) -> dict[str, Any]:
        """The content of the schema's file; empty without one."""
        import regex
        from jsonschema import FormatChecker
        from jsonschema.exceptions import SchemaError
        from jsonschema.validators import validator_for

        if not self.schema:
            return {}
        schema = text_files.read_json_object(Path(self.schema))
        validator, formats = validator_for(schema), FormatChecker(())
        # Python's re would refuse valid patterns.
        formats.checks("regex", regex.error)(lambda text: not isinstance(text, str) or bool(regex.compile(text)))
        try:
            validator.check_schema(schema, format_checker=formats)
        except SchemaError as error:
            raise ValueError(f"{self.schema} is not a JSON Schema: {error.message}") from error
        if not schema.keys() & validator.VALIDATORS:
            keys = ", ".join(schema) or "no key"
            raise ValueError(f"{self.schema} accepts any JSON: found {keys}, expected type or properties at its top")
        return schema

    def allows(self, value: Any) -> bool:
        """Whether a value is valid under the schema."""
        try:
            return not (self.schema and fault_under(self.definition, value, checks_formats=True))
        except InvalidSchemaError as error:
            raise UserError(f"{self.schema} is not a complete JSON Schema: {error}. Correct the file.") from error

    def __call__(self, candidate: Candidate) -> float:
        try:
            value = text_files.parse_json(candidate.reading.answer or "", "")
            json.dumps(value, allow_nan=False)  # Python also reads NaN and Infinity
        except ValueError:  # UserError is a ValueError
            return -1.0
        return 0.0 if self.allows(value) else -1.0


@dataclass(frozen=True)
class JsonRule:
    """-1 unless the JSON in the response equals the prompt's ``column``. Without a column, it is :class:`Json`.

    Attributes:
        schema: a file with a JSON Schema, under which the response must be valid.
        partial: a wrong response gets credit for each correct field.
        ordered: whether the order of the items in lists counts.
    """

    schema: str = ""
    column: str = ""
    partial: bool = False
    ordered: bool = True
    correct_score: ClassVar[float] = 0.0

    def __post_init__(self) -> None:
        if not self.column and (self.partial or not self.ordered):
            raise ValueError("partial and ordered need a reference to compare with. Add column=answer")
        _ = self._form  # report an invalid schema now

    @cached_property
    def _form(self) -> Json:
        return Json(self.schema)

    @property
    def needs(self) -> dict[str, str]:
        """The required column, with a hint for when it is missing."""
        return {self.column: "column=NAME names the one with the JSON"} if self.column else {}

    def check_prompts(self, prompts: Sequence[Candidate]) -> None:
        """Raise UserError if no prompt has a valid reference."""
        if self.column and prompts and all(isinstance(self.reference(prompt), NoScore) for prompt in prompts):
            fault = self.reference(prompts[0]).detail
            raise UserError(f"no row has a JSON object or list in {self.column}. The first one: {fault}")

    def __call__(self, candidate: Candidate) -> float | NoScore:
        if not self.column:
            return self._form(candidate)
        expected = self.reference(candidate)
        if isinstance(expected, NoScore):
            return expected
        given = self._value_in(candidate, expected)
        if isinstance(given, Wrong):
            return given
        if not self._form.allows(given):
            return Wrong("invalid under the schema")
        expected, completed = self._with_defaults(expected), self._with_defaults(given)
        if _canonical(completed, self.ordered) == _canonical(expected, self.ordered):
            return 0.0
        return self._failure(expected, completed, written=given)

    def reference(self, candidate: Candidate) -> Any:
        """Return the object or the list in the prompt's column, or a NoScore that says why there is none."""
        cell = candidate.column(self.column)
        if cell is None or (isinstance(cell, str) and not cell.strip()):
            return NoScore(f"was given no {self.column}", "write {} or [] if there is nothing to extract")
        try:
            return json_value(cell)
        except ValueError as error:
            return NoScore(f"was given no JSON object or list in {self.column}", f"found {error} in {brief(cell)}")

    def fields(self, candidate: Candidate) -> dict[str, Field]:
        """Compare a scored response field by field. Without a single valid JSON value, all its fields are missing."""
        expected = self.reference(candidate)
        given = self._value_in(candidate, expected)
        given = {} if isinstance(given, Wrong) else self._with_defaults(given)
        return self._compare(self._with_defaults(expected), given)

    def _with_defaults(self, value: Any) -> Any:
        return _with_defaults(value, resolved(self._form.definition)) if self.schema else value

    def _value_in(self, candidate: Candidate, expected: Any) -> Any:
        """Find the one value of the reference's type in the answer, or return a Wrong that says why there is none."""
        answer = candidate.reading.answer or ""
        for texts in ([answer], fenced_blocks(answer, ["json"])):  # the whole answer first: a string may hold a fence
            first_parts = ((text.strip(), next(_bracketed(text), ("", 0))) for text in texts)
            whole_parts = (part for text, part in first_parts if part[0] == text)
            value = self._only_value(whole_parts, expected)
            if not isinstance(value, Wrong):
                return value
        return self._only_value(_bracketed(answer), expected)

    def _only_value(self, parts: Iterable[tuple[str, int]], expected: Any) -> Any:
        """Parse the (text, depth) parts of the reference's type, object or list. Return a Wrong unless they agree."""
        opening, kind = ("{", "object") if isinstance(expected, dict) else ("[", "list")
        values: dict[Hashable, Any] = {}
        failure = Wrong(f"no JSON {kind}")
        for text, depth in dict.fromkeys(parts):
            if not text.startswith(opening):
                continue
            try:
                if depth > MAX_DEPTH:
                    raise ValueError("nested too deeply")
                value = parse_json(text)
            except ValueError as error:  # it may be prose, such as {name}
                failure = Wrong("invalid JSON", f"{error!s:.80}")
                continue
            values[_canonical(value, self.ordered)] = value
            if len(values) > 1:
                return Wrong(f"several JSON {kind}s")
        return next(iter(values.values()), failure)

    def _compare(self, expected: Any, given: Any) -> dict[str, Field]:
        def counted(leaves: Sequence[_Leaf]) -> Counter[Hashable]:
            return Counter(
                (indices if self.ordered else len(indices), _canonical(value, True)) for indices, value in leaves
            )

        expected_leaves, given_leaves, fields = leaves_of(expected), leaves_of(given), {}
        for name in expected_leaves | given_leaves:
            left, right = expected_leaves.get(name, []), given_leaves.get(name, [])
            credit = (counted(left) & counted(right)).total() / max(len(left), len(right))
            fields[name] = Field([value for _, value in left], [value for _, value in right], credit)
        return fields

    def _failure(self, expected: Any, given: Any, written: Any) -> Wrong:
        """Explain why two values differ, with any partial credit. ``written`` is ``given`` without schema defaults."""
        fields = self._compare(expected, given)
        wrong = [name for name, field in fields.items() if field.credit < 1]
        # Correct values in the wrong items count as one more wrong field, so that only a correct response gets 0.
        credit = sum(field.credit for field in fields.values()) / (len(fields) + (not wrong))
        score = credit - 1 if self.partial else -1.0
        if self.ordered and _canonical(given, False) == _canonical(expected, False):
            return Wrong("other order", "ordered=false accepts it", score)
        if not wrong:
            return Wrong("other structure", "the values are correct, but belong to other items", score)
        found, wanted = (leaves_of(value, keeps_nulls=True).get(wrong[0], []) for value in (written, expected))
        is_list = max(len(found), len(wanted)) > 1
        difference = (
            f"is {_format_leaves(found, is_list) or 'missing'}, expected {_format_leaves(wanted, is_list) or 'absent'}"
        )
        details = [f"{brief(wrong[0])} {difference}"]
        details += [f"also {brief(name)}" for name in wrong[1:MAX_NAMED]]
        return Wrong("wrong field", ", ".join(details), score)


_Leaf = tuple[tuple[int, ...], Any]  # the indices in the lists around a value, and that value


def leaves_of(value: Any, *, keeps_nulls: bool = False) -> dict[str, list[_Leaf]]:
    """Collect the innermost values by field, such as ``customer.name``. The items of a list share its name."""
    leaves: dict[str, list[_Leaf]] = defaultdict(list)

    def visit(item: Any, keys: tuple[str, ...], place: tuple[int, ...]) -> None:
        if item and isinstance(item, dict):
            for key, inner in item.items():
                visit(inner, (*keys, composed(key)), place)
        elif item and isinstance(item, list):
            for i, inner in enumerate(item):
                visit(inner, keys, (*place, i))
        elif keys or place:
            leaves[".".join(keys) if keys else ITEMS].append((place, item))

    visit(value if keeps_nulls else without_nulls(value), (), ())
    return dict(leaves)


def _with_defaults(value: Any, schema: ResolvedSchema) -> Any:
    """Fill in the default of each omitted nullable key, since an explicit null then differs from omission."""
    if not isinstance(value, dict | list):
        return value
    schema = schema.narrowed(value)
    if isinstance(value, list):
        return [_with_defaults(item, schema.at_index(i)) for i, item in enumerate(value)]
    defaults = {key: inner.default for key, inner in schema.properties.items() if inner.has_own_null}
    return defaults | {key: _with_defaults(item, schema.at_key(key)) for key, item in value.items()}


def _canonical(value: Any, ordered: bool) -> Hashable:
    """Convert a value so that ``==`` compares it as the rule does."""
    if isinstance(value, dict):
        pairs = ((composed(key), _canonical(item, ordered)) for key, item in value.items() if item is not None)
        return dict, frozenset(pairs)
    if isinstance(value, list):
        items = [_canonical(item, ordered) for item in value]
        return list, tuple(items) if ordered else frozenset(Counter(items).items())
    if isinstance(value, bool):  # in Python, True == 1
        return bool, value
    return composed(value) if isinstance(value, str) else value


def _bracketed(answer: str) -> Iterator[tuple[str, int]]:
    """Yield each outermost bracketed part with its depth. After an unclosed part, resume where its JSON ends."""
    end = num_reread = 0
    while opening := _OPENING.search(answer, end):
        depth, deepest, end = 0, 0, len(answer)
        for token in _STRING_OR_BRACKET.finditer(answer, opening.start()):
            depth += (token[0] in ("[", "{")) - (token[0] in ("]", "}"))
            deepest = max(deepest, depth)
            if not depth:
                end = token.end()
                break
        part = answer[opening.start() : end]
        yield part, deepest
        if depth and (num_reread := num_reread + len(part)) <= _MAX_REREAD:
            end = opening.start() + _json_length(part)


def _json_length(text: str) -> int:
    """Return the length of the prefix that parses as JSON: the whole text if truncated, a few characters if prose."""
    try:
        json.loads(text)
    except (ValueError, RecursionError) as error:
        return getattr(error, "pos", len(text))
    return len(text)


def _format_leaves(leaves: Sequence[_Leaf], is_list: bool) -> str:
    if not (values := [value for _, value in leaves]):
        return ""
    return brief(values) if is_list else "null" if values[0] is None else brief(values[0])
