"""Parse the tool calls that a row expects, check calls against their tools, and convert tools to JSON Schema.

Expected calls are the reference answer of a tool-use row. They may be in the format of OpenAI, or of these data sets:

* xLAM lists a tool's arguments directly, not as a JSON Schema, with types such as ``List[int], optional``.
* BFCL (the Berkeley Function Calling Leaderboard) lists the accepted values of each argument, as in
  ``{"tide": {"port": ["Ayr", "AYR"], "unit": ["m", ""]}}``. Its schemas have types such as ``dict`` and ``any``.

``resolved(schema)`` looks through a schema's references and unions, and ``narrowed(value)`` picks the member of each
union that fits a value. Arrow (Parquet, the hub) gives every object the keys of all others, as *added nulls*.
"""

import json
import re
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from raft.core.errors import brief
from raft.core.text_files import MAX_DEPTH
from raft.data.chat.json_schema import (
    InvalidSchemaError,
    ResolvedSchema,
    map_subschemas,
    parse_argument,
    resolved,
    validation_fault,
)
from raft.data.chat.tool_calls import CALL_OPENER, Call, Schema, split_calls
from raft.data.messages import check_encodable, raise_field_error
from raft.data.nested_values import parse_nested

CALLS_COLUMN = "expected_calls"
"""The column from which rewards read the expected calls as JSON text, whichever column had them in the file."""
OMITTED = ""
"""In BFCL's list of accepted values, this marks an optional argument."""
ARGUMENT_KEYS = ("arguments", "parameters", "args", "input")
_CALL_KEYS = {"name", "id", "type", "call_id", *ARGUMENT_KEYS}
NOT_OFFERED = "call of a tool that the row does not offer"
WRONG_VALUE = "call with a value that its tool does not allow"
_JSON_TYPES = ("string", "integer", "number", "boolean", "array", "object", "null")
_TYPES = {
    **{name: name for name in _JSON_TYPES},
    **dict.fromkeys(("str", "char"), "string"),
    **dict.fromkeys(("int", "long"), "integer"),
    **dict.fromkeys(("float", "double"), "number"),
    **dict.fromkeys(("list", "tuple", "set", "arraylist"), "array"),
    **dict.fromkeys(("dict", "hashmap"), "object"),
    "bool": "boolean",
}
_ANNOTATION = re.compile(r"\s*(\w*)\s*(?:\[(.*)\])?", re.DOTALL)  # List[int] -> List, int
# The value in a type such as "str, default='m'": quoted, in brackets, or up to the next comma; but not None.
_DEFAULT = re.compile(r"""(?i)\bdefault\s*=(?!\s*None\b)\s*('[^']*'|"[^"]*"|[\[({].*[\])}]|[^,]+)""")
_OPTIONAL = re.compile(r"optional|default", re.IGNORECASE)


@dataclass(frozen=True)
class Expected:
    """One expected tool call.

    Attributes:
        has_choices: whether each argument, also within an object, has a list of accepted values, as in BFCL.
    """

    name: str
    arguments: dict[str, Any] | str
    has_choices: bool = False

    def example(self) -> Call:
        """Return a correct call, with the first accepted value of each argument."""
        return Call(self.name, _first_choice(self.arguments) if self.has_choices else self.arguments)

    def as_json(self) -> dict[str, Any]:
        """Return the form that :func:`expected_in` reads."""
        return {self.name: self.arguments} if self.has_choices else {"name": self.name, "arguments": self.arguments}


def expected_in(cell: Any, tools: Collection[str]) -> list[Expected] | None:
    """Read a call, a list of calls, or an answer with calls, also as text. Return None for any other value.

    Args:
        tools: the names of the row's tools, which tell an ambiguous call from an ordinary object.
    """
    value = parse_nested(cell)
    if isinstance(value, str):
        calls = split_calls(value)[1] if CALL_OPENER.search(value) else []
        return expecting(calls) or None
    expected: list[Expected] = []
    for item in map(parse_nested, value if isinstance(value, list) else [value]):
        if not isinstance(item, dict):
            return None
        if "tool_calls" in item:
            item_calls = expected_in(item["tool_calls"], tools)
        else:
            item_calls = _parse_call(item["function"] if isinstance(item.get("function"), dict) else item, tools)
        if item_calls is None:
            return None
        expected += item_calls
    return expected


def expecting(calls: Iterable[Call]) -> list[Expected]:
    """Expect exactly these calls."""
    return [Expected(call.name, call.arguments) for call in calls]


def as_cell(expected: Iterable[Expected]) -> str:
    """Serialise expected calls as the JSON text that is stored under ``CALLS_COLUMN``."""
    return json.dumps([call.as_json() for call in expected], ensure_ascii=False, default=str)


def _parse_call(item: dict[str, Any], tools: Collection[str]) -> list[Expected] | None:
    """Parse ``{"name": ..., "arguments": ...}`` or BFCL's ``{name: arguments}`` as a list of one; else return None."""
    item = {key: value for key, value in item.items() if value is not None}  # Arrow adds missing keys as null

    # OpenAI's form. A call without arguments, {"name": "now"}, counts only if the row offers that tool.
    name, key = item.get("name"), next((key for key in ARGUMENT_KEYS if key in item), None)
    if isinstance(name, str) and (key or (name in tools and item.keys() <= _CALL_KEYS)):
        arguments = parse_nested(item[key] or {}) if key else {}
        return [Expected(name, arguments if isinstance(arguments, dict) else str(arguments))]

    # The tool's name is the only key.
    if len(item) != 1:
        return None
    [(name, arguments)] = item.items()
    if not isinstance(arguments, dict):
        return None
    accepted = {key: values for key, values in arguments.items() if values is not None}
    if accepted and all(isinstance(values, list) for values in accepted.values()):
        return [Expected(name, accepted, has_choices=True)]  # {"tide": {"port": ["Ayr", "AYR"]}}
    # {"tide": {"port": "Ayr"}} and {"tide": {}} count only if the row offers that tool.
    return [Expected(name, arguments, has_choices=not arguments)] if name in tools else None


def choices_in(values: Any) -> list[Any]:
    """Return the accepted values of one key. Within objects, BFCL sometimes has a single value without its list."""
    return values if isinstance(values, list) else [values]


def _first_choice(value: Any) -> Any:
    """Pick BFCL's first accepted values: ``{"port": ["Ayr", "AYR"], "unit": ["", "m"]}`` -> ``{"port": "Ayr"}``."""
    if isinstance(value, list):
        return [*map(_first_choice, value)]
    if not isinstance(value, dict):
        return value
    firsts = {key: next(iter(choices_in(values)), OMITTED) for key, values in value.items()}
    return {key: _first_choice(first) for key, first in firsts.items() if first not in (OMITTED, None)}


class Misfit(NamedTuple):
    """A mismatch between a call and its tool. Skipped rows are counted by ``kind``."""

    kind: str
    detail: str


def misfit_of(call: Call, tools: Sequence[Schema], *, is_data: bool = False) -> Misfit | None:
    """Find why a call does not fit its tool's schema; None if it fits. An optional argument may be null.

    Args:
        is_data: be lenient, because the call is from a data set and not from the model. A tool that declares no
            arguments then accepts any, and nulls that Arrow may have added are ignored.
    """
    tool = next((tool for tool in tools if tool["name"] == call.name), None)
    if tool is None:
        return Misfit(NOT_OFFERED, f"{brief(call.name)} is not offered")
    arguments = call.arguments if isinstance(call.arguments, dict) else {}
    schema = resolved(tool.get("parameters")).narrowed(arguments)
    passed = {name: value for name, value in arguments.items() if value is not None or name in schema.required}
    declared = schema.properties
    allows_undeclared = schema.keyword("additionalProperties") not in (None, False) or (is_data and not declared)
    if not allows_undeclared and (unknown := passed.keys() - declared.keys()):
        return Misfit("call with an argument that the tool lacks", f"{call.name} has no argument {brief(min(unknown))}")
    if missing := [name for name in schema.required if name not in passed]:
        return Misfit("call without a required argument", f"{call.name}: {missing[0]!r} is a required property")
    error = _validation_error(passed, schema, call.name)
    if error and is_data:
        error = _validation_error(without_added_nulls(passed, schema), schema, call.name)
    return Misfit(WRONG_VALUE, f"{call.name}: {error:.200}") if error else None


def without_added_nulls(value: Any, schema: ResolvedSchema, *, keeps_overrides: bool = False) -> Any:
    """Remove the null keys that Arrow may have added, at any depth. Keep the keys that are required and nullable.

    Args:
        keeps_overrides: also keep a null that overrides a default, as for ``limit: int | None = 10``.
    """
    if not isinstance(value, dict | list):
        return value
    schema = schema.narrowed(value)
    if isinstance(value, list):
        return [
            without_added_nulls(item, schema.at_index(i), keeps_overrides=keeps_overrides)
            for i, item in enumerate(value)
        ]

    def keeps_null(key: str, inner: ResolvedSchema) -> bool:
        return (key in schema.required and "null" in inner.types) or (keeps_overrides and inner.has_own_null)

    return {
        key: without_added_nulls(item, schema.at_key(key), keeps_overrides=keeps_overrides)
        for key, item in value.items()
        if item is not None or keeps_null(key, schema.at_key(key))
    }


def _validation_error(arguments: dict[str, Any], schema: Schema, name: str) -> str:
    """Describe how the arguments violate the schema of the tool ``name``; "" if they are valid."""
    try:
        json.dumps(arguments, allow_nan=False, default=str)
    except ValueError:
        return "JSON has no NaN or Infinity"
    try:
        return validation_fault(schema, arguments)
    except InvalidSchemaError as error:
        raise InvalidSchemaError(f"{name}: {error}") from error


class _DeepTypeError(Exception):
    """A type annotation exceeds the limit on nesting."""


def as_json_schema(tool: Schema, source: str) -> Schema:
    """Return a tool whose parameters are a JSON Schema; raise UserError if it is nested too deeply.

    A tool whose parameters already are a JSON Schema is returned unchanged.
    """
    check_encodable({"tools": tool}, source)
    try:
        converted = _converted(tool)
    except _DeepTypeError:
        raise_field_error(source, "tools", f"a type more than {MAX_DEPTH} deep", "fewer levels")
    if converted != tool:
        check_encodable({"tools": converted}, source)
    return converted


def _converted(tool: Schema) -> Schema:
    """Convert a tool's ``parameters`` to JSON Schema: translate the type names, and wrap xLAM's list of arguments.

    For example, ``{"n": {"type": "int"}}`` becomes
    ``{"type": "object", "properties": {"n": {"type": "integer"}}, "required": ["n"]}``.
    """
    parameters = tool.get("parameters")
    if not (isinstance(parameters, dict) and parameters):
        return tool
    if not _lists_arguments(parameters):
        return tool | {"parameters": with_json_types(parameters)}
    required = [name for name, argument in parameters.items() if _is_required(argument)]
    properties = {name: with_json_types(_without_required_flag(argument)) for name, argument in parameters.items()}
    return tool | {"parameters": {"type": "object", "properties": properties, "required": required}}


def _lists_arguments(parameters: dict[str, Any]) -> bool:
    """Whether ``parameters`` maps names directly to arguments, as in xLAM, instead of being a JSON Schema.

    The values decide and not the keys, because an argument may itself be named ``type`` or ``properties``.
    """
    specs = parameters.values()
    return all(isinstance(spec, dict) and isinstance(spec.get("type", spec.get("description")), str) for spec in specs)


def _is_required(argument: dict[str, Any]) -> bool:
    if isinstance(argument.get("required"), bool):
        return bool(argument["required"])
    return "default" not in argument and not _OPTIONAL.search(argument.get("type", ""))


def _without_required_flag(argument: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in argument.items() if not (key == "required" and isinstance(value, bool))}


def with_json_types(schema: Any) -> Any:
    """Translate the names of types at any depth of a schema."""
    if not isinstance(schema, dict):
        return schema
    converted = map_subschemas(schema, with_json_types)
    if isinstance(schema.get("type"), list):
        converted["type"] = [*dict.fromkeys(_TYPES.get(str(name).lower(), str(name)) for name in schema["type"])]
    elif isinstance(schema.get("type"), str) and schema["type"] not in _JSON_TYPES:
        translated = _annotation_to_schema(schema["type"])
        if default := _DEFAULT.search(schema["type"]):
            translated["default"] = parse_argument(default[1].strip(" '\""), translated)
        converted = translated | {key: value for key, value in converted.items() if key != "type"}
    return converted


def _annotation_to_schema(text: str, depth: int = 0) -> dict[str, Any]:
    """Translate a Python or Java type: "List[int]" gives ``{"type": "array", "items": {"type": "integer"}}``.

    Types that JSON lacks, such as ``Union[int, str]`` or ``any``, give {}, which allows anything.
    """
    if depth > MAX_DEPTH:
        raise _DeepTypeError
    match = _ANNOTATION.match(text)
    assert match
    name, inner = match[1].lower(), match[2]
    if name == "optional" and inner:
        return _annotation_to_schema(inner, depth + 1)
    if name not in _TYPES:
        return {}
    items = _annotation_to_schema(inner, depth + 1) if name in ("list", "set") and inner else {}
    return {"type": _TYPES[name]} | ({"items": items} if items else {})
