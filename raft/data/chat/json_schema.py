"""Apply the JSON Schemas of tools: look through their references, validate a value, and parse an argument's text.

Pydantic writes most types with ``$ref``, ``anyOf``, ``oneOf`` and ``allOf``. For example, ``limit: int | None`` becomes
``{"anyOf": [{"type": "integer"}, {"type": "null"}]}``. :class:`ResolvedSchema` looks through all of these, so its
``types`` are ``{"integer", "null"}``. It follows references lazily, so a schema may be recursive. It ignores invalid
parts of a schema.

The *parts* of a schema are the schema itself and all that it includes by these keywords. The module has three sections:
:class:`ResolvedSchema`, :func:`parse_argument`, and :func:`validation_fault`. The last replaces some of the jsonschema
library's *keywords*, the functions that each check one key of a schema, such as ``pattern``.
"""

import ast
import json
import math
import re
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from contextlib import suppress
from contextvars import ContextVar
from functools import cache, cached_property
from itertools import product
from typing import Any
from urllib.parse import unquote

from raft.core.errors import brief
from raft.core.text_files import MAX_DEPTH

TYPE_NAMES = {
    str: "string",
    bool: "boolean",
    int: "integer",
    float: "number",
    list: "array",
    dict: "object",
    type(None): "null",
}
_NON_STRING_TYPES = {*TYPE_NAMES.values()} - {"string"}
PARSE_ERRORS = (ValueError, SyntaxError, TypeError, RecursionError, MemoryError)
"""The errors that parsing a model's text as JSON or Python can raise."""
_XML_OPENING_TAG = re.compile(r"\s*<([\w.-]+)>")
_REFERENCES = ("$ref", "$dynamicRef", "$recursiveRef")
_PATTERN_SECONDS = 1.0  # a pattern such as (a+)+ can backtrack for hours

_Part = Mapping[str, Any]  # a schema as written, without following its references
_Keyword = Callable[[Any, Any, Any, Any], Iterable[Any]]  # jsonschema's (validator, setting, value, schema) -> errors
_reference_faults: ContextVar[dict[Hashable, str | None]] = ContextVar("reference faults")
"""The result of each ``$ref`` for each value in the current validation: "" if valid, and None while it is checked."""


class _Declarations(list[Any]):
    """The schemas that several parts declare for one key or item, stored as the members of an ``anyOf``.

    Unlike in a real union, a member without a type only adds a constraint, and does not allow every type.
    """


class ResolvedSchema(dict[str, Any]):
    """A schema or subschema as written, with properties that look through its references and unions.

    Args:
        root: the whole schema, to which ``$ref`` points. By default, it is ``schema``.
    """

    def __init__(self, schema: Any, root: Any = None) -> None:
        super().__init__(schema if isinstance(schema, dict) else {})
        self._root: Any = schema if root is None else root

    @cached_property
    def types(self) -> set[str]:
        """The JSON types that a value may have, such as ``{"integer", "null"}``.

        If any type is allowed, as for ``{}`` or a union with ``{}``, the set is empty, or ``{"null"}`` if the schema
        mentions null.
        """
        types = {name for part in self._parts for name in _types_of(part)}
        if types and self._allows_any_type:  # the listed types restrict nothing, so report only whether null is listed
            types &= {"null"}
        if types and any(part.get("nullable") for part in self._parts):
            types.add("null")
        return types

    @cached_property
    def constants(self) -> list[Any]:
        """The values of ``enum`` and ``const``."""
        return [value for part in self._parts for value in _constants_of(part)]

    @cached_property
    def properties(self) -> dict[str, ResolvedSchema]:
        """The declared keys of an object, in their order."""
        declarations: dict[str, list[Any]] = {}
        for part in self._parts:
            for name, inner in _field(part, "properties", dict).items():
                declarations.setdefault(name, []).append(inner)
        return {name: self._combined(schemas) for name, schemas in declarations.items()}

    @cached_property
    def required(self) -> list[str]:
        """The keys that an object must have. For a union, call :meth:`narrowed` first."""
        return [str(name) for part in self._parts for name in _field(part, "required", list)]

    @cached_property
    def default(self) -> Any:
        """The value of an omitted key; None if there is none."""
        return self.keyword("default")

    @property
    def has_own_null(self) -> bool:
        """Whether null differs from an omitted key, as for ``limit: int | None = 10``."""
        return self.default is not None and "null" in self.types

    def keyword(self, name: str) -> Any:
        """Return the first value of a keyword; None if no part has it."""
        return next((part[name] for part in self._parts if name in part), None)

    def at_key(self, name: str) -> ResolvedSchema:
        """Return the schema of a value in an object."""
        return self.properties.get(name, self._other_keys)

    def at_index(self, index: int) -> ResolvedSchema:
        """Return the schema of an item in a list or a tuple."""
        return self._first_items[index] if index < len(self._first_items) else self._other_items

    def narrowed(self, value: Any) -> ResolvedSchema:
        """Reduce each union to the member that best fits ``value``, judged by the value's outermost level.

        For example, the schema of ``int | list[int]`` is narrowed to that of ``list[int]`` by the value ``[1]``.
        """
        if not any(map(_union_members, self._parts)):
            return self

        def best_member(members: list[Any]) -> list[Any]:
            return [max(members, key=lambda member: ResolvedSchema(member, self._root)._fit(value))]

        narrowed = ResolvedSchema(self, self._root)
        narrowed._parts = [*self._walk(best_member)]
        return narrowed

    @cached_property
    def _parts(self) -> list[_Part]:
        """This schema, and all schemas that it includes by references and unions."""
        return [*self._walk(choose_members=list)]  # follow all members

    def _walk(self, choose_members: Callable[[list[Any]], list[Any]]) -> Iterator[_Part]:
        """Yield this schema and each included one, once. ``choose_members`` picks the members of a union to follow."""
        stack, seen = list[Any]([self]), set[int]()
        while stack:
            part = stack.pop()
            if isinstance(part, dict) and id(part) not in seen:
                seen.add(id(part))
                yield part
                members = _union_members(part)
                stack += reversed(self._required_parts(part) + (choose_members(members) if members else []))

    def _required_parts(self, part: _Part) -> list[Any]:
        """List the schemas that a value must also match: the target of ``$ref`` (or None), and those of ``allOf``."""
        return [self._target(part.get("$ref")), *_field(part, "allOf", list)]

    def _target(self, reference: Any) -> Any:
        """Follow a JSON pointer such as ``#/$defs/Point``; None if it leads nowhere, or to another document."""
        if not isinstance(reference, str) or reference.partition("/")[0] != "#":
            return None
        target = self._root
        for step in reference.split("/")[1:]:
            if isinstance(target, list):
                target = {str(i): item for i, item in enumerate(target)}
            name = unquote(step).replace("~1", "/").replace("~0", "~")
            target = target.get(name) if isinstance(target, dict) else None
        return target

    @cached_property
    def _allows_any_type(self) -> bool:
        """Whether a value may have any type, as for ``{}`` or for a union with such a member."""
        results: dict[int, bool] = {}

        def allows_any(part: Any) -> bool:
            if not isinstance(part, dict):
                return part is not False
            if id(part) not in results:
                results[id(part)] = False  # ends the recursion of a schema that refers to itself
                members = _union_members(part)
                # One untyped member opens a real union to any type. In _Declarations, all members must be untyped.
                combine = all if isinstance(part.get("anyOf"), _Declarations) else any
                results[id(part)] = (
                    not _types_of(part)
                    and all(map(allows_any, self._required_parts(part)))
                    and (not members or combine(map(allows_any, members)))
                )
            return results[id(part)]

        return allows_any(self)

    @cached_property
    def _other_keys(self) -> ResolvedSchema:
        """The schema of the keys that ``properties`` does not declare."""
        patterns = (inner for part in self._parts for inner in _field(part, "patternProperties", dict).values())
        return self._combined([*patterns, *(part.get("additionalProperties") for part in self._parts)])

    @cached_property
    def _first_items(self) -> list[ResolvedSchema]:
        """The schemas of a tuple's items, by position."""
        listed = (_field(part, "prefixItems", list) or _field(part, "items", list) for part in self._parts)
        return [ResolvedSchema(inner, self._root) for inner in next(filter(None, listed), [])]

    @cached_property
    def _other_items(self) -> ResolvedSchema:
        """The schema of the items after :attr:`_first_items`."""
        return self._combined([part.get("items") for part in self._parts])

    def _combined(self, schemas: list[Any]) -> ResolvedSchema:
        """Combine the schemas that the parts declare for the same key or item."""
        schemas = [schema for schema in schemas if isinstance(schema, dict)]
        if len(schemas) > 1:
            return ResolvedSchema({"anyOf": _Declarations(schemas)}, self._root)
        schema = schemas[0] if schemas else {}
        return schema if isinstance(schema, ResolvedSchema) else ResolvedSchema(schema, self._root)

    def _fit(self, value: Any) -> tuple[bool, ...]:
        """Return a sort key for how well this union member fits a value. The greatest key is the best fit.

        The type counts most, then the *tags*, and then the keys. A tag is a key whose allowed values the schema lists,
        such as ``"op": "and"``.
        """
        has_type = self._allows_any_type or _has_type(value, self.types)
        if not isinstance(value, dict):
            return has_type, not self.constants or value in self.constants
        tags = ((value[key], inner) for key, inner in self.properties.items() if key in value and inner.constants)
        has_tags = all(tag is None or tag in inner.constants for tag, inner in tags)
        has_only_declared_keys = all(key in self.properties for key, item in value.items() if item is not None)
        return has_type, has_tags, value.keys() >= {*self.required}, has_only_declared_keys


def resolved(schema: Any) -> ResolvedSchema:
    """Resolve a whole schema. A part that is resolved already keeps its root."""
    return schema if isinstance(schema, ResolvedSchema) else ResolvedSchema(schema)


def properties_of(tools: Iterable[Mapping[str, Any]], name: str) -> dict[str, ResolvedSchema]:
    """Return the schema of each argument of the tool ``name``.

    The tool's ``parameters`` are usually ``{"properties": {"x": {...}}}``, but only ``{"x": {...}}`` in xLAM's data.
    """
    schema = parameters_of(tools, name)
    if schema.properties or schema.keyword("properties") is not None:
        return schema.properties
    return {key: resolved(value) for key, value in schema.items() if isinstance(value, dict)}


def parameters_of(tools: Iterable[Mapping[str, Any]], name: str) -> ResolvedSchema:
    """Return the ``parameters`` of the tool ``name``; an empty schema if there is no such tool."""
    return resolved(next((tool.get("parameters") for tool in tools if tool["name"] == name), None))


def map_subschemas(schema: _Part, convert: Callable[[Any], Any]) -> dict[str, Any]:
    """Convert each schema that stands directly within a schema."""
    converted = dict(schema)
    for name, inner in schema.items():
        if name in ("properties", "patternProperties", "$defs", "definitions") and isinstance(inner, dict):
            converted[name] = {key: convert(subschema) for key, subschema in inner.items()}
        elif name in ("items", "prefixItems", "additionalProperties", "anyOf", "oneOf", "allOf"):
            converted[name] = [*map(convert, inner)] if isinstance(inner, list) else convert(inner)
    return converted


def _field(part: _Part, name: str, kind: type) -> Any:
    """Return a keyword's value if it has the expected type, and otherwise an empty value of that type."""
    value = part.get(name)
    return value if isinstance(value, kind) else kind()


def _union_members(part: _Part) -> list[Any]:
    return [*_field(part, "anyOf", list), *_field(part, "oneOf", list)]


def _constants_of(part: _Part) -> list[Any]:
    return [part["const"]] if "const" in part else _field(part, "enum", list)


def _types_of(part: _Part) -> list[str]:
    if declared := part.get("type"):
        return [*map(str, declared if isinstance(declared, list) else [declared])]
    return [TYPE_NAMES.get(type(value), "string") for value in _constants_of(part)]


def _has_type(value: Any, types: set[str]) -> bool:
    name = TYPE_NAMES.get(type(value))
    return name in types or (name == "integer" and "number" in types)


def parse_argument(text: str, schema: Mapping[str, Any], _depth: int = 0) -> Any:
    """Parse an argument that a model wrote as text, such as the 3 of ``<parameter=limit>3</parameter>``.

    The text may be JSON, a Python literal or nested XML elements. It stays text if the schema requires a string.
    """
    if cdata := re.fullmatch(r"(?s)\s*<!\[CDATA\[(.*)\]\]>\s*", text):
        text = cdata[1]
    schema = resolved(schema)
    types = schema.types
    if types == {"string"}:
        return text
    if "string" in types and is_only_python(text):  # "None" for the type str | None
        return text

    for parse in (json.loads, ast.literal_eval):
        try:
            value = json.loads(json.dumps(parse(text.strip())))  # turns tuples into lists, and rejects sets
        except PARSE_ERRORS:
            continue
        if "string" not in types:
            return value
        # For the type str | int, "3" becomes a number, and "[3]" stays text.
        return value if not isinstance(value, str) and _has_type(value, types) else text
    return _parse_by_declared_type(text, schema, _depth)


def _parse_by_declared_type(text: str, schema: ResolvedSchema, depth: int) -> Any:
    """Parse an argument that is neither JSON nor Python. Return the text itself if it does not fit the type."""
    types = schema.types - {"null"}
    if types == {"integer"} and re.fullmatch(r"\s*-?\d{1,99}\s*", text):  # "007"
        return int(text)
    if types == {"array"} and not text.strip():
        return []
    if types == {"object"} and not text.strip():
        return {}
    if types.isdisjoint({"array", "object"}) or depth >= MAX_DEPTH:
        return text

    elements = _xml_elements(text)  # "<x>1</x><y>2</y>"
    if not elements:
        return text
    if "array" in types:
        return [parse_argument(inner, schema.at_index(i), depth + 1) for i, (_, inner) in enumerate(elements)]
    schema = schema.narrowed(dict(elements))
    return {key: parse_argument(inner, schema.at_key(key), depth + 1) for key, inner in elements}


def is_only_python(text: str) -> bool:
    """Whether a text is a Python literal but not JSON, such as ``None`` or ``['a']``, which parsers leave as a string.

    Numbers, ``True`` and ``False`` do not count, because servers' parsers do read them.
    """
    with suppress(*PARSE_ERRORS):
        json.loads(text)
        return False
    with suppress(*PARSE_ERRORS):
        return not isinstance(ast.literal_eval(text.strip()), int | float)
    return False


def cast_to_declared_type(value: Any, schema: Mapping[str, Any]) -> Any:
    """Parse a string if the schema does not allow strings, such as "3" for an integer. Other values are unchanged."""
    types = resolved(schema).types - {"null"}
    return parse_argument(value, schema) if isinstance(value, str) and types and types <= _NON_STRING_TYPES else value


def _xml_elements(text: str) -> list[tuple[str, str]]:
    """Split ``<a>1</a><b>2</b>`` into names and contents; [] if the text has anything else."""
    elements, text, start = [], text.strip(), 0
    while opened := _XML_OPENING_TAG.match(text, start):
        depth = 0  # find the matching closing tag, since an element may contain others of the same name
        for tag in re.compile(rf"<(/?){re.escape(opened[1])}>").finditer(text, opened.start(1) - 1):
            depth += -1 if tag[1] else 1
            if not depth:
                elements.append((opened[1], text[opened.end() : tag.start()]))
                start = tag.end()
                break
        else:
            return []
    return elements if start == len(text) else []


class InvalidSchemaError(ValueError):
    """A schema cannot be applied."""


def validation_fault(schema: Mapping[str, Any], value: Any, *, checks_formats: bool = False) -> str:
    """Describe a fault of a value; "" if it is valid. Raise InvalidSchemaError for a fault of the schema."""
    from jsonschema import Draft202012Validator
    from jsonschema.exceptions import best_match
    from jsonschema.validators import validator_for
    from referencing import Registry

    token = _reference_faults.set({})
    try:
        draft = validator_for(schema, Draft202012Validator)
        validator = _linear_time_validator(draft)(
            {key: part for key, part in schema.items() if key != "$schema"},  # it would select the plain validator
            registry=Registry(),  # an empty registry never fetches a remote $ref
            format_checker=draft.FORMAT_CHECKER if checks_formats else None,
        )
        error = best_match(validator.iter_errors(value))
    except RecursionError:
        return "nested too deeply"
    except Exception as cause:  # an invalid schema can raise anything
        raise InvalidSchemaError(f"{cause!s:.80}") from cause
    finally:
        _reference_faults.reset(token)
    return str(error.message) if error else ""


@cache
def _linear_time_validator(draft: Any) -> Any:
    """Extend a draft's validator, so that neither a schema nor a model's value can make the validation take hours.

    Plain jsonschema checks a value once per path through the schema, which is exponential for a recursive union. Its
    regex searches have no timeout, and it can compare all pairs of items for ``uniqueItems``.
    """
    from jsonschema.validators import extend

    keywords = dict(draft.VALIDATORS) | {"pattern": _check_pattern, "uniqueItems": _check_unique_items}
    keywords["patternProperties"] = _check_pattern_properties
    keywords["additionalProperties"] = _for_other_keys(keywords["additionalProperties"])
    keywords |= {name: _memoized(keywords[name]) for name in _REFERENCES if name in keywords}
    return extend(draft, {name: _unless_harmless(name, keyword) for name, keyword in keywords.items()})


def _memoized(follow: _Keyword) -> _Keyword:
    """Wrap a ``$ref`` keyword, so that it checks each value only once against the reference's target."""
    from jsonschema.exceptions import ValidationError, best_match

    def check(validator: Any, reference: Any, value: Any, schema: Any) -> list[Any]:
        faults, key = _reference_faults.get(), (id(schema), reference, id(value))
        if key not in faults:
            faults[key] = None  # in progress: meeting this None again means a cycle
            errors = [*follow(validator, reference, value, schema)]
            faults[key] = best_match(errors).message if errors else ""
        if (fault := faults[key]) is None:
            raise ValueError(f"the reference {reference} leads only to itself")
        return [ValidationError(fault)] if fault else []

    return check


def _unless_harmless(name: str, keyword: _Keyword) -> _Keyword:
    """Wrap a keyword, so that it is skipped where :func:`_is_harmless` says that its error would be spurious."""

    def check(validator: Any, setting: Any, value: Any, schema: Any) -> Iterable[Any]:
        return () if _is_harmless(name, setting, value, schema) else keyword(validator, setting, value, schema)

    return check


def _is_harmless(name: str, setting: Any, value: Any, schema: Any) -> bool:
    """Whether a keyword could fail only from rounding, or from the way in which OpenAPI 3.0 writes schemas."""
    if value is None:  # OpenAPI allows null by "nullable": true
        return bool(schema.get("nullable"))
    # 0.3 is a multiple of 0.1, although 0.3 / 0.1 gives 2.9999999999999996.
    if name == "multipleOf" and isinstance(setting, float) and isinstance(value, int | float) and abs(value) < 1e100:
        return math.isclose(value / setting, round(value / setting), rel_tol=1e-14)
    # OpenAPI writes "above 0" as {"minimum": 0, "exclusiveMinimum": true}. This keyword then rejects only 0 itself.
    if name in ("exclusiveMinimum", "exclusiveMaximum") and isinstance(setting, bool):
        return not setting or value != schema.get(name.removeprefix("exclusive").lower())
    return False


def _matches(pattern: str, text: str) -> bool | None:
    r"""Search with the library regex, which knows ``\p{L}`` as Pydantic does; None if that takes too long."""
    import regex

    try:
        return bool(regex.search(pattern, text, timeout=_PATTERN_SECONDS))
    except TimeoutError:
        return None


def _check_pattern(validator: Any, pattern: Any, value: Any, schema: Any) -> Iterator[Any]:
    if isinstance(value, str) and not (matches := _matches(pattern, value)):
        yield _mismatch(pattern, value, is_slow=matches is None)


def _check_pattern_properties(validator: Any, schemas: Any, value: Any, schema: Any) -> Iterator[Any]:
    for pattern, key in product(schemas, value if isinstance(value, dict) else ()):
        if matches := _matches(pattern, key):
            yield from validator.descend(value[key], schemas[pattern], path=key, schema_path=pattern)
        elif matches is None:
            yield _mismatch(pattern, key, is_slow=True)
            return


def _for_other_keys(keyword: _Keyword) -> _Keyword:
    """Hide ``patternProperties`` and the keys that match them from ``keyword``, whose ``re`` search has no timeout."""

    def check(validator: Any, setting: Any, value: Any, schema: Any) -> Iterable[Any]:
        if isinstance(value, dict) and (patterns := schema.get("patternProperties")):
            value = {
                key: item for key, item in value.items() if not any(_matches(pattern, key) for pattern in patterns)
            }
            schema = {name: part for name, part in schema.items() if name != "patternProperties"}
        return keyword(validator, setting, value, schema)

    return check


def _mismatch(pattern: str, text: str, *, is_slow: bool) -> Any:
    from jsonschema.exceptions import ValidationError

    return ValidationError(f"{brief(text)} {'takes too long to' if is_slow else 'does not'} match {pattern!r}")


def _check_unique_items(validator: Any, must_be_unique: Any, value: Any, schema: Any) -> Iterator[Any]:
    from jsonschema.exceptions import ValidationError

    if must_be_unique and isinstance(value, list) and len({*map(_hashable, value)}) < len(value):
        yield ValidationError(f"{brief(value)} has non-unique elements")


def _hashable(value: Any) -> Hashable:
    if isinstance(value, dict):
        return frozenset((key, _hashable(item)) for key, item in value.items())
    if isinstance(value, list):
        return (list, *map(_hashable, value))
    return isinstance(value, bool), value  # in JSON, true differs from 1
