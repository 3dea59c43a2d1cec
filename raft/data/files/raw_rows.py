"""Read the raw rows of a data file in any format, of rows in memory, or of a reasoning-gym task.

A *raw row* is a value as the file has it, usually a dict of columns. It comes with its *source*, the location that
errors name: ``rows.jsonl:12`` for a line, counted from 1, or ``rows.parquet[11]`` for an item, counted from 0.
``raft.data.files.tables`` has the readers of CSV and Excel.
"""

import json
import os
import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, NoReturn

from raft.core.errors import UserError
from raft.core.resources import GYM
from raft.data.files.gym_tasks import gym_rows
from raft.data.files.streams import (
    COMPRESSIONS,
    TextFile,
    check_expansion,
    compression_of,
    is_quick_to_unpack,
    open_bytes,
    refuse_unsupported_format,
)
from raft.data.files.tables import csv_rows, excel_rows, find_header
from raft.data.messages import quote
from raft.data.rows import KNOWN_COLUMNS

FORMATS = (".json", ".jsonl", ".ndjson", ".parquet", ".arrow", ".csv", ".tsv", ".xlsx", ".txt")
SUFFIXES = tuple(suffix + compression for suffix in FORMATS for compression in ("", *COMPRESSIONS))
MAX_DOCUMENT = 1_000_000  # characters of a text file without a blank line, after which a new document starts
_JSON_START = re.compile(r'[\s\[]*\{\s*"[^"\n]+"\s*:')  # an object with its first key, possibly in an array
# JSON that is not one row per line: an array, an indented object, or the single long object of an LMFlow file.
_JSON_DOCUMENT_START = re.compile(r'\[|\{\s*\n|\{\s*("type"\s*:\s*"\w+"\s*,\s*)?"instances"[^\n]{900}')

in_memory: dict[str, Iterable[object]] = {}
"""Rows passed to the Python API, by the pseudo-path (``python:NAME``) that names them in flags and records."""
splits_in_memory: dict[str, list[str]] = {}
"""The pseudo-path of a dict of splits -> the pseudo-paths of its splits, which are chosen like a directory's files."""
ColumnTypes = dict[str, Any]
"""The types that Python's values do not show, by column or field.

A type is "float16", "float32", the list of a ``ClassLabel``'s names, or the ``ColumnTypes`` of an object's fields. A
list has the type of its items. Example: ``{"score": "float32", "label": ["negative", "positive"]}``.
"""


class TypedRow(dict[str, Any]):
    """A raw row that knows the types of its table."""

    types: ColumnTypes


def is_local(path: str) -> bool:
    """Whether a file, a directory, rows in memory or generated rows have this name."""
    return path in in_memory or path.startswith(GYM) or os.path.exists(path)


def suffix_of(path: str) -> str:
    """Return the suffix that names a file's format, without that of its compression."""
    return os.path.splitext(os.path.splitext(path)[0] if compression_of(path) else path)[1].lower()


def has_one_schema(path: str) -> bool:
    """Whether the rows come from Arrow, which gives every object the keys of all others, as null."""
    if path in in_memory:
        return getattr(in_memory[path], "has_one_schema", False)
    return suffix_of(path) in (".parquet", ".arrow") or not is_local(path)


def iter_values(
    path: str,
    *,
    encoding: str | None = None,
    names: Collection[str] = KNOWN_COLUMNS,
    documents: bool = False,
) -> Iterator[tuple[str, object]]:
    """Yield (source, raw value) of every row ``in_memory``, or in a file that ends with one of ``SUFFIXES``.

    An unreadable row of a table is yielded as a UserError, not raised, so that the later rows can still be read.

    Args:
        encoding: the encoding of a text file that is not UTF-8.
        names: column names by which the header of a table is found.
        documents: split a ``.txt`` file at blank lines, instead of one row per line.
    """
    with _errors_naming(path):
        if path in in_memory:
            yield from _with_sources(path, in_memory[path])
        elif path.startswith(GYM):
            yield from _with_sources(path, gym_rows(path))
        elif suffix_of(path) in (".parquet", ".arrow"):
            yield from _with_sources(path, _arrow_rows(path, suffix_of(path)[1:]))
        elif suffix_of(path) == ".xlsx":
            yield from excel_rows(path, names)
        else:
            yield from _text_rows(TextFile.at(path, encoding), names, documents)


def _with_sources(path: str, rows: Iterable[object]) -> Iterator[tuple[str, object]]:
    return ((f"{path}[{i}]", row) for i, row in enumerate(rows))


def effective_suffix(path: str, *, encoding: str | None, names: Collection[str]) -> str:
    """Return the suffix of the format in which :func:`iter_values` reads a local path."""
    if suffix_of(path) != ".txt" or path in in_memory:
        return suffix_of(path)
    with _errors_naming(path):
        return _format_of_txt(TextFile.at(path, encoding), names)


def _format_of_txt(file: TextFile, names: Collection[str]) -> str:
    """Return the suffix that fits the contents of a .txt file.

    Editors append .txt to a name such as rows.jsonl, and Excel saves a table with tabs under that suffix.
    """
    start = file.peek(1000).lstrip()
    if _JSON_START.match(start):
        return ".jsonl"
    first_cells = re.split("[\t,;]", start.partition("\n")[0])
    has_table_header = find_header([first_cells], names).num_known > 1  # several known column names
    return ".csv" if has_table_header else ".txt"


@contextmanager
def _errors_naming(path: str) -> Iterator[None]:
    """Turn the errors of reading a file into UserErrors."""
    try:
        yield
    except UnicodeError as error:
        raise UserError(f"{path}: cannot be decoded ({error}). Check --encoding, and that it is complete.") from error
    except MemoryError:
        raise UserError(f"{path}: does not fit into memory. Save it as JSONL, which is read row by row.") from None
    except OSError as error:
        reason = error.strerror or " ".join(str(error).split())[:200]
        raise UserError(f"{path}: cannot be read ({reason})") from error


def _text_rows(file: TextFile, names: Collection[str], documents: bool) -> Iterator[tuple[str, object]]:
    """Choose the reader of a text file."""
    suffix = _format_of_txt(file, names) if suffix_of(file.path) == ".txt" else suffix_of(file.path)
    if suffix == ".txt":
        return _plain_texts(file, documents)
    if suffix in (".csv", ".tsv"):
        return csv_rows(file, names)
    if suffix == ".json" or _JSON_DOCUMENT_START.match(file.peek(1000).lstrip()):
        return _json_document(file)
    return _json_lines(file)


def _plain_texts(file: TextFile, documents: bool) -> Iterator[tuple[str, object]]:
    """Yield a ``text`` row for each line, or with ``documents`` for each run of lines between blank ones."""
    text, first_line = "", 1
    for number, line in enumerate(file.lines(), 1):
        continues_document = documents and line.strip() and len(text) < MAX_DOCUMENT
        if text and not continues_document:
            yield f"{file.path}:{first_line}", {"text": text.rstrip()}
            text = ""
        if line.strip():
            first_line = first_line if text else number
            text += line
    if text:
        yield f"{file.path}:{first_line}", {"text": text.rstrip()}


def _json_lines(file: TextFile) -> Iterator[tuple[str, object]]:
    """Yield the value of each line that is not blank."""
    for number, line in enumerate(file.lines(), 1):
        text = line.rstrip("\n")  # with the line break, an error at the end would name the next line
        start = _skip_space(text, 0)
        if start < len(text):
            value, end = _parse(text, start, file.path, number)
            _expect_end(text, end, file.path, number)
            yield f"{file.path}:{number}", value


def _json_document(file: TextFile) -> Iterator[tuple[str, object]]:
    """Yield the items of an array, the rows of a data frame, one object, or several objects in a row."""
    text, path = file.read(), file.path
    start = _skip_space(text, 0)
    if text[start : start + 1] == "[":
        yield from _array_items(text, start, path)
    elif start < len(text):
        yield from _consecutive_objects(text, start, path)


def _array_items(text: str, start: int, path: str) -> Iterator[tuple[str, object]]:
    """Yield the items of the array that opens at ``start``.

    Each item is parsed separately, because ``json.loads`` gives no line for a repeated key or too deep a nesting.
    """
    position, index = _skip_space(text, start + 1), 0
    while not text.startswith("]", position):
        value, end = _parse(text, position, path)
        yield f"{path}[{index}]", value
        index += 1
        position = delimiter = _skip_space(text, end)
        if text.startswith(",", delimiter):
            position = _skip_space(text, delimiter + 1)
            if text.startswith("]", position):
                _fail_json(json.JSONDecodeError("Illegal trailing comma before end of array", text, delimiter), path)
        elif not text.startswith("]", delimiter):
            _fail_json(json.JSONDecodeError("Expecting ',' or ']'", text, delimiter), path)
    _expect_end(text, position + 1, path)


def _consecutive_objects(text: str, start: int, path: str) -> Iterator[tuple[str, object]]:
    """Yield the JSON values that follow each other in a text, each located by its first line.

    If there is only one, its source is the bare path. If that one is a pandas data frame, its rows are yielded instead.
    """
    position, line, counted_up_to = start, 1, 0
    while position < len(text):
        value, end = _parse(text, position, path)
        line += text.count("\n", counted_up_to, position)
        counted_up_to = position
        next_start = _skip_space(text, end)
        is_only_one = position == start and next_start == len(text)
        if is_only_one and (rows := _frame_rows(value)) is not None:
            yield from _with_sources(path, rows)
        else:
            yield path if is_only_one else f"{path}:{line}", value
        position = next_start


def _parse(text: str, start: int, path: str, first_line: int = 1) -> tuple[object, int]:
    """Parse the JSON value at ``start``; return it and the index after it. ``first_line`` is the text's line number."""
    try:
        return _DECODER.raw_decode(text, start)
    except json.JSONDecodeError as error:
        _fail_json(error, path, first_line)
    except UserError as error:  # from the decoder's hooks, which do not know the location
        problem = str(error)
    except ValueError:
        problem = "found an integer with thousands of digits, expected a plain row"
    except RecursionError:
        problem = "found JSON nested too deeply, expected a plain row"
    line = first_line + text.count("\n", 0, start)
    raise UserError(f"{path}:{line}: {problem}")


def _expect_end(text: str, end: int, path: str, first_line: int = 1) -> None:
    """Raise UserError if anything but white space follows the index ``end``."""
    end = _skip_space(text, end)
    if end != len(text):
        _fail_json(json.JSONDecodeError("Extra data", text, end), path, first_line)


def _fail_json(error: json.JSONDecodeError, path: str, first_line: int = 1) -> NoReturn:
    """Raise UserError with the parser's message, and the text at which it stopped, such as a comment or ``True``."""
    line = first_line + error.lineno - 1
    rest_of_line = error.doc[error.pos : error.pos + 40].partition("\n")[0]
    excerpt = f" at {quote(rest_of_line)}" if rest_of_line else ""
    problem = f"found invalid JSON ({error.msg.removesuffix(' at')}{excerpt})"
    raise UserError(f"{path}:{line}: column {error.colno}: {problem}") from error


def _frame_rows(value: Any) -> list[Any] | None:
    """Read the rows of an object that pandas wrote with ``to_json``, in any ``orient``; None for other values."""
    if not isinstance(value, dict) or not value:
        return None
    if isinstance(data := value.get("data"), list) and value.keys() <= {"data", "columns", "index", "schema"}:
        names = value.get("columns")
        if isinstance(names, list) and all(isinstance(row, list) and len(row) == len(names) for row in data):
            # orient="split": {"columns": ["prompt"], "data": [["Hi"]]}
            return [dict(zip(map(str, names), row, strict=True)) for row in data]
        return data  # orient="table": {"schema": ..., "data": [{"prompt": "Hi"}]}
    if not all(isinstance(inner, dict) and inner for inner in value.values()):
        return None
    if all(map(str.isdecimal, value)):  # orient="index": {"0": {"prompt": ...}}
        return list(value.values())
    index = dict.fromkeys(key for column in value.values() for key in column)
    if all(map(str.isdecimal, index)):  # orient="columns": {"prompt": {"0": ...}}
        return [{name: value[name].get(i) for name in value} for i in index]
    return None


def _skip_space(text: str, start: int) -> int:
    """Return the index of the first character from ``start`` on that is not JSON's whitespace."""
    while start < len(text) and text[start] in " \t\r\n":
        start += 1
    return start


def _unique_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Build an object. Refuse a repeated key, of which the parser would silently keep only the last value."""
    row = dict(pairs)
    if len(row) != len(pairs):
        [(duplicate, _)] = Counter(key for key, _ in pairs).most_common(1)
        raise UserError(f"found the key {quote(duplicate)} twice in one object, expected each key once")
    return row


def _parse_constant(name: str) -> None:
    """Read ``NaN``, which pandas writes for a missing value, as null. Refuse ``Infinity``."""
    if name != "NaN":
        raise UserError(f"found {name}, expected a JSON number or null")


_DECODER = json.JSONDecoder(object_pairs_hook=_unique_keys, parse_constant=_parse_constant)


def _arrow_rows(path: str, kind: str) -> Iterator[Any]:
    """Yield the rows of a file of the ``kind`` parquet or arrow."""
    if is_quick_to_unpack(path):
        # A first pass over a small file only checks its unpacked size, to refuse it before the slow conversion of rows.
        for _ in _size_checked_batches(path, kind, batch_size=16):
            pass
    for batch in _size_checked_batches(path, kind, batch_size=1024):
        json_fields = [field for field in batch.schema if "arrow.json" in str(field.type)]
        types = column_types_of(batch)
        for row in batch.to_pylist():
            parsed_json = {field.name: _decoded(row[field.name], field.type) for field in json_fields}
            yield with_column_types(row | parsed_json, types)


def _size_checked_batches(path: str, kind: str, *, batch_size: int) -> Iterator[Any]:
    """Yield a file's batches, and raise UserError once they add up to too many times the file's size.

    The bytes are counted here, because Parquet's metadata counts a repeated value only once.
    """
    size = 0
    for batch in _record_batches(path, kind, batch_size):
        size += sum(map(_num_bytes, batch.columns))
        check_expansion(path, size, kind)
        yield batch


def _num_bytes(array: Any) -> int:
    """Count the bytes of the values; a categorical column refers to its whole dictionary in every batch."""
    import pyarrow

    if isinstance(array, pyarrow.DictionaryArray):
        return _num_bytes(array.dictionary_decode())
    if isinstance(array, pyarrow.StructArray):
        return sum(map(_num_bytes, array.flatten()))
    is_list = pyarrow.types.is_list(array.type) or pyarrow.types.is_large_list(array.type)
    return _num_bytes(array.flatten()) if is_list else int(array.nbytes)


def _record_batches(path: str, kind: str, batch_size: int) -> Iterator[Any]:
    """Yield the batches of a file as pyarrow reads them."""
    import pyarrow
    import pyarrow.parquet

    with open_bytes(path) as stream:
        start = stream.peek(64)
        if not (kind == "parquet" and start.startswith(b"PAR1")):
            refuse_unsupported_format(path, start)
        source = pyarrow.BufferReader(stream.read()) if compression_of(path) else pyarrow.OSFile(path)
    try:
        if kind == "parquet":
            yield from pyarrow.parquet.ParquetFile(source).iter_batches(batch_size=batch_size)
        elif start.startswith(b"ARROW1"):  # the signature of Arrow's file format; its stream format has none
            file = pyarrow.ipc.open_file(source)
            yield from map(file.get_batch, range(file.num_record_batches))
        else:
            yield from pyarrow.ipc.open_stream(source)
    except pyarrow.ArrowException as error:
        raise UserError(f"{path}: found an invalid {kind} file ({str(error).splitlines()[0]})") from error
    finally:
        source.close()


def _decoded(value: Any, arrow_type: Any) -> Any:
    """Parse the parts of a value that have Arrow's JSON type, as ``datasets`` stores columns of mixed types."""
    if isinstance(value, str) and getattr(arrow_type, "extension_name", None) == "arrow.json":
        with suppress(ValueError, RecursionError):  # invalid JSON stays a string
            return json.loads(value)
    if isinstance(value, list) and hasattr(arrow_type, "value_type"):
        return [_decoded(item, arrow_type.value_type) for item in value]
    if isinstance(value, dict) and hasattr(arrow_type, "field"):
        return {name: _decoded(item, arrow_type.field(name).type) for name, item in value.items()}
    return value


def with_column_types(row: Any, types: ColumnTypes) -> Any:
    """Attach types to a row, if there are any."""
    if types and isinstance(row, dict):
        row = TypedRow(row)
        row.types = types
    return row


def column_types_of(table: Any) -> ColumnTypes:
    """Read the types of a Dataset, a data frame, or a table or batch of pyarrow; {} for other collections."""
    schema: Any = getattr(getattr(table, "features", None), "arrow_schema", None) or getattr(table, "schema", None)
    if hasattr(schema, "field") and hasattr(schema, "metadata"):  # a schema of Arrow
        features = {}
        with suppress(LookupError, TypeError, ValueError):  # only Hugging Face datasets writes this metadata
            features = json.loads(schema.metadata[b"huggingface"])["info"]["features"]
        return _types_of_fields(schema, features)
    # A data frame of pandas or polars, whose dtypes print as "float32" or "List(Float32)".
    if hasattr(table, "dtypes") and hasattr(table, "columns"):
        floats = (re.fullmatch(r"(?:list\()*(float(?:16|32))\)*", str(dtype).lower()) for dtype in table.dtypes)
        return {name: match[1] for name, match in zip(table.columns, floats, strict=True) if match}
    return {}


def _types_of_fields(fields: Any, features: Any) -> ColumnTypes:
    """Read the types of Arrow's ``fields``. ``features`` is their description by Hugging Face datasets, if any."""
    features = features if isinstance(features, dict) else {}
    types = {field.name: _type_entry(field.type, features.get(field.name)) for field in fields}
    return {name: entry for name, entry in types.items() if entry}


def _type_entry(arrow_type: Any, feature: Any) -> Any:
    """Return one field's entry in ``ColumnTypes``; None if Python's values show its type anyway."""
    feature = feature if isinstance(feature, dict) else {}
    if hasattr(arrow_type, "value_type"):  # a list has the type of its items
        return _type_entry(arrow_type.value_type, feature.get("feature"))
    if feature.get("_type") == "ClassLabel" and isinstance(feature.get("names"), list):
        return feature["names"]
    if str(arrow_type).startswith("struct"):
        return _types_of_fields(arrow_type, feature)
    return {"float": "float32", "halffloat": "float16"}.get(str(arrow_type))
