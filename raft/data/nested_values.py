"""Read lists and objects in a row's columns: parse them if they are stored as text, and reach a field by its path.

Tables store a list as the text that JSON, Python or NumPy printed for it: ``["a", "b"]``, ``['a', 'b']`` or
``['a' 'b']``. A path such as ``reward_model.ground_truth`` or ``tests.0`` names a field inside a column.

Stored runs depend on the inputs that :func:`parse_nested` accepts, so it must not become more lenient. Only
``raft.data.cells`` uses the more lenient :func:`parse_printed`.

The parsers return the very same object if they cannot parse it, so ``parse_nested(text) is text`` means failure.
"""

import ast
import json
import re
import warnings
from collections.abc import Collection, Mapping
from contextlib import suppress
from datetime import date, datetime, time
from decimal import Decimal
from typing import Any, NoReturn

from raft.core import text_files
from raft.core.errors import UserError, brief
from raft.data.messages import quote
from raft.data.rows import plain_name

AS_JSON = ":json"
"""Suffix in ``reference_columns``, as in ``answer:json``: the column holds JSON values, never messages."""
MAX_NAMED = 20  # columns or fields that one message lists

_STRING = r"""'(?:[^'\\]|\\.)*'?|"(?:[^"\\]|\\.)*"?"""  # also matches unclosed strings, to avoid quadratic time
# NumPy prints no commas. In these two patterns, group 1 ends an item, and group 2 is the space before the next item.
_STRING_END = re.compile(rf"""({_STRING}|\}})(\s+(?=['"{{]))?""")  # only between strings and objects
_ITEM_END = re.compile(rf"""({_STRING}|[\w.\])}}])(\s+(?=[\w.'"\[{{]|-\d))?""")  # between any items
# Items without a comma between them, a call such as array(, nan, or a float such as 1. or 1.e+20.
_NUMPY_SYNTAX = re.compile(r"[\w'.\])}]\s+[-\w'\[{]|\w\(|nan|\d\.[e\]]")
# Dots between items, as in [0 1 ... 8 9], or the shape that NumPy adds to a shortened array.
_NUMPY_ELLIPSIS = re.compile(r"[^,\s]\s+\.\.\.\s+([^,\s\]]+\s|[\[{]|\w+\()|shape=\(\d")
_WRAPPERS = re.compile(r"array|list|np\.(str_|u?int\d+|float\d+)")  # calls that only wrap a value, as np.int64(3) does


def parse_nested(value: Any) -> Any:
    """Parse a list or object from a string in JSON, Python or NumPy syntax. Return any other value unchanged."""
    return _parsed(value, _STRING_END, _WithoutArrays())


def parse_printed(text: str) -> Any:
    """Parse as :func:`parse_nested` does, and also ``[12 30]``, ``nan``, dates and NumPy's scalars."""
    return _parsed(text, _ITEM_END, _AsLiterals())


def as_python_literal(text: str) -> str:
    """Rewrite a string that only :func:`parse_printed` can parse, so that ``[12 30]`` becomes ``[12, 30]``."""
    if parse_nested(text) is not text:
        return text
    value = parse_printed(text)
    return text if value is text else repr(value)


def is_printed(text: str) -> bool:
    """Whether a text is exactly what pandas or NumPy would print for a list or an object of JSON values."""
    value = parse_printed(text)
    try:
        if value is text or json.loads(json.dumps(value)) != value:
            return False
    except TypeError, ValueError, RecursionError:
        return False
    if repr(value) == text:  # pandas prints Python's repr
        return True
    # Like Python, NumPy uses double quotes only for a string that contains a single quote.
    has_python_quotes = all(string[0] == "'" or "'" in string for string in re.findall(_STRING, text))
    without_strings = re.sub(_STRING, "''", text)
    looks_like_numpy = _NUMPY_SYNTAX.search(without_strings)
    return has_python_quotes and bool(looks_like_numpy) and text.endswith(("]", "}"))


def _parsed(value: Any, item_end: re.Pattern[str], transformer: ast.NodeTransformer) -> Any:
    """Parse a string as JSON, or else as a Python literal; return ``value`` itself if both fail.

    Args:
        item_end: finds the places where NumPy has omitted a comma.
        transformer: replaces calls such as ``array([...])`` by plain literals.
    """
    if not isinstance(value, str) or not value.lstrip().startswith(("[", "{")):
        return value
    with suppress(ValueError, RecursionError):
        return json.loads(value)
    with (
        suppress(ValueError, SyntaxError, TypeError, OverflowError, RecursionError, MemoryError),
        warnings.catch_warnings(),
    ):
        warnings.simplefilter("ignore")
        # Insert the commas that NumPy omits, or Python would concatenate adjacent strings.
        code = item_end.sub(lambda match: match[1] + ("," if match[2] else ""), value.strip())
        return ast.literal_eval(transformer.visit(ast.parse(code, mode="eval")))
    return value


def is_abridged(text: str) -> bool:
    """Whether NumPy has replaced the middle of an array by dots, as it does beyond 1,000 items."""
    if "..." not in text or not text.startswith(("[", "{")):
        return False
    has_dots = _NUMPY_ELLIPSIS.search(re.sub(_STRING, "''", text))
    return bool(has_dots) and parse_printed(text) is not text


def date_text(value: date | time, separator: str = "T") -> str:
    """Write a date or a time as in ISO 8601. Midnight is omitted, because Arrow adds it to the text 2026-01-31."""
    return value.isoformat().removesuffix("T00:00:00").replace("T", separator)


class _WithoutArrays(ast.NodeTransformer):
    """Replaces ``array([...], dtype=object)``, as NumPy prints an inner list, by that list."""

    def visit_Call(self, node: ast.Call) -> Any:
        return self.visit(node.args[0]) if ast.unparse(node.func) == "array" and len(node.args) == 1 else node


class _AsLiterals(ast.NodeTransformer):
    """Replaces what libraries print for a value, such as ``array([...], dtype=object)``, by that value."""

    def visit_Call(self, node: ast.Call) -> Any:
        name = ast.unparse(node.func)
        if name in ("datetime.datetime", "datetime.date") and not node.keywords:
            return ast.Constant(date_text(datetime(*map(ast.literal_eval, node.args))))
        if len(node.args) != 1:
            return node
        if name == "Timestamp":
            return ast.Constant(date_text(datetime.fromisoformat(ast.literal_eval(node.args[0]))))
        return self.visit(node.args[0]) if _WRAPPERS.fullmatch(name) else node

    def visit_Name(self, node: ast.Name) -> ast.AST:
        return ast.Constant(None) if node.id == "nan" else node


def field_at(value: Any, path: str) -> Any:
    """Return a field of a row or an object; None if it is missing.

    A key that contains a dot takes precedence over a path. Objects that a table stores as strings are parsed. In a
    list, ``tests.0`` picks the first item, and ``tests.input`` picks that field of every item.
    """
    value = parse_nested(value)
    if isinstance(value, list):
        index, _, rest = path.partition(".")
        if not index.isdecimal():
            fields = (field_at(item, path) for item in value)
            return [field for field in fields if field is not None] or None
        item = value[int(index)] if int(index) < len(value) else None
        return field_at(item, rest) if rest else item
    if not isinstance(value, Mapping):
        return None
    if value.get(path) is not None:
        return value[path]
    fields = (field_at(value[name], path.removeprefix(f"{name}.")) for name in _prefixes(path) if name in value)
    return next((field for field in fields if field is not None), None)


def describe_missing(row: Mapping[str, Any], path: str) -> tuple[str, list[str]] | None:
    """Explain a missing field: describe its deepest existing parent, and list the valid paths in that parent.

    For ``{"meta": {"id": 1}}`` and the path ``meta.answer``, the result is ("meta has the fields id", ["meta.id"]).
    It is None if the row lacks even the column.
    """
    for name in _prefixes(path):
        if (value := parse_nested(field_at(row, name))) is None:
            continue
        inner = value[0] if isinstance(value, list) and value and isinstance(value[0], Mapping) else value
        if isinstance(inner, Mapping) and inner:
            keys = [*inner][:MAX_NAMED]
            fields = ", ".join(f"{key} (null)" if inner[key] is None else f"{key}" for key in keys)
            return f"{name} has the fields {fields}", [f"{name}.{key}" for key in keys if inner[key] is not None]
        return f"{name} is {brief(value)}, not an object with that field", []
    return None


def as_spelled_in(columns: Collection[str], path: str) -> str:
    """Write a path as the data has it: with a column "Test Cases", ``test_cases[0]`` becomes ``Test Cases.0``."""
    if path in columns:
        return path
    path = re.sub(r"\[(\d+)\]", r".\1", path)
    for start in (path, *_prefixes(path)):
        if start in columns:
            return path
        for column in map(str, columns):
            if plain_name(column) == plain_name(start):
                return column + path.removeprefix(start)
    return path


def is_null(row: Mapping[str, Any], path: str) -> bool:
    """Whether :func:`field_at` returned None because the path has a null, rather than an unknown name.

    For the path ``a.b``: true for ``{"a": None}`` and ``{"a": {"b": None}}``, but false for ``{"a": {"c": 1}}``.
    """
    if path in row:
        return True
    parent, _, name = path.rpartition(".")
    if not parent:
        return False
    value = parse_nested(field_at(row, parent))
    return is_null(row, parent) if value is None else isinstance(value, Mapping) and name in value


def _prefixes(path: str) -> list[str]:
    """List ``a.b`` and ``a`` for ``a.b.c``."""
    return [path[:end] for end in reversed(range(len(path))) if path[end] == "."]


def parse_json(text: str) -> Any:
    """Parse JSON by the standard; raise ValueError also for NaN, Infinity and a key that occurs twice in an object."""
    return _STRICT_DECODER.decode(text)


def json_value(cell: object) -> dict[str, Any] | list[Any]:
    """Convert a cell to an object or a list of plain JSON values; raise ValueError with what was found instead.

    A string may be in a code fence, or use Python's syntax. NaN becomes null, and a date becomes an ISO 8601 string.
    """
    try:
        value = _parse_leniently(cell) if isinstance(cell, str) else cell
        # A round trip through JSON leaves only plain values.
        value = json.loads(json.dumps(value, default=_from_library_type), parse_constant=_null_for_nan)
        text_files.parse_json(json.dumps(value, ensure_ascii=False).encode(), "")  # checks the Unicode and the depth
    except (RecursionError, UnicodeError, TypeError, UserError) as error:
        raise ValueError("JSON with invalid Unicode or keys, or too deep a nesting") from error
    if not isinstance(value, dict | list):
        raise ValueError(text_files.type_name(value))
    return value


def json_text(cell: object) -> str:
    """Write a cell as the response that a model should give, on one line; raise as :func:`json_value` does."""
    return json.dumps(json_value(cell), ensure_ascii=False)


def without_nulls(value: Any, keep: tuple[str, ...] = ()) -> Any:
    """Remove the keys whose value is null, at any depth, except those in ``keep``."""
    if isinstance(value, dict):
        return {key: without_nulls(item, keep) for key, item in value.items() if item is not None or key in keep}
    return [without_nulls(item, keep) for item in value] if isinstance(value, list) else value


def _parse_leniently(text: str) -> Any:
    """Parse JSON, perhaps in a code fence, or else a Python literal; raise ValueError if it is neither."""
    text = text.strip().removeprefix("```json").strip("`")
    try:
        return json.loads(text, object_pairs_hook=_with_unique_keys)
    except json.JSONDecodeError as error:
        if (value := parse_nested(text)) is text:
            raise ValueError(f"invalid JSON ({error.msg} at character {error.pos + 1})") from None
        return value


def _from_library_type(value: Any) -> Any:
    """Convert a value of Arrow or NumPy."""
    if isinstance(value, date | time):
        return date_text(value)
    if isinstance(value, Decimal):
        return int(value) if value == value.to_integral_value() else float(value)
    if hasattr(value, "tolist"):
        return value.tolist()
    raise ValueError(f"a value of the type {type(value).__name__}")


def _with_unique_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    for key, value in pairs:
        if key in fields:
            raise ValueError(f"the key {quote(key)} twice")
        fields[key] = value
    return fields


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"the number {name}")


def _null_for_nan(name: str) -> None:
    """Read NaN, which pandas writes for a missing value, as null. Refuse Infinity."""
    if name != "NaN":
        _refuse_constant(name)


_STRICT_DECODER = json.JSONDecoder(object_pairs_hook=_with_unique_keys, parse_constant=_refuse_constant)
