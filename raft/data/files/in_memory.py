"""Turn any collection of rows from the Python API into plain values, as a file would give them.

Collections are recognised by their methods, so that no library is imported for them. They are not converted to a
``datasets.Dataset``, which gives each column one type: it would turn the answer 4 into 4.0 next to 2.5, and drop a
column that the first row lacks.

Tensors and NumPy values become numbers and lists, or a rule would compare an answer with the text "tensor(2)". If a
user's function fails because it expects arrays, :func:`with_arrays` converts the values back.

:func:`register_rows` stores a collection under a *pseudo-path*, ``python:NAME``, which commands accept in place of a
file's path. The registries ``in_memory`` and ``splits_in_memory`` belong to ``raft.data.files.raw_rows``. A collection
with a length becomes a ``_Table``. Any other, such as a generator or an ``IterableDataset``, becomes a ``_Stream``.
"""

import os
import re
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from itertools import islice
from numbers import Real
from typing import Any

from raft.core import memory
from raft.core.errors import UserError
from raft.core.terminal import warn_once
from raft.data.files.locations import split_of
from raft.data.files.raw_rows import ColumnTypes, column_types_of, in_memory, splits_in_memory, with_column_types
from raft.data.split import ROWS_THAT_SUFFICE

PREFIX = "python:"
LONG_ROWS, LONG_SECONDS = 50_000, 10.0  # after either, a stream gets a warning that it may be endless
MIN_FREE_FRACTION = 0.05  # of the host's memory, below which a stream is refused
ARRAYS_REMEDY = "Tensors and NumPy values in rows become numbers and lists: use x for x.item(), or torch.as_tensor(x)"
_ARRAY_CLASSES = {"torch": "Tensor", "numpy": "ndarray"}

array_libraries: dict[str, str] = {}
"""Column -> "torch" or "numpy", if its original values were arrays of that library."""


def is_collection(value: object) -> bool:
    """Whether a value can hold rows. A map-style Dataset of torch has no ``__iter__``."""
    return not isinstance(value, str | bytes | os.PathLike) and (
        isinstance(value, Iterable) or hasattr(value, "__getitem__")
    )


def register_rows(name: str, rows: Any) -> str:
    """Register the rows of the API argument ``name``. Return the pseudo-path ``python:NAME`` that commands load."""
    path = PREFIX + name
    earlier_split_paths = splits_in_memory.pop(path, [])  # from an earlier call with this name
    for split_path in earlier_split_paths:
        del in_memory[split_path]
    if _has_splits(rows):
        in_memory[path] = ()  # like a directory, the path exists, and only its splits have rows
        splits_in_memory[path] = [register_rows(f"{name}/{split}", part) for split, part in rows.items()]
    else:
        original = rows
        if hasattr(rows, "collect_schema") and hasattr(rows, "collect"):  # a LazyFrame of polars
            rows = rows.collect()
        in_memory[path] = stored = _rows_of(name, rows)
        stored.types, stored.original = column_types_of(rows), original
    return path


def start_streams(path: str, num_rows: int | None, *, takes_num_rows: bool) -> None:
    """Prepare the streams at a pseudo-path for a command: tell them its row limit, and run a generator in advance.

    A generator may use global random numbers, so it must run now, before the command seeds them. The stream stores the
    generated rows, and the command later reads those.

    Args:
        num_rows: the number of rows that the command will use; None: all.
        takes_num_rows: whether the command has the flag ``num_rows``, which a warning can then recommend.
    """
    for rows in rows_by_path(path).values():
        if not isinstance(rows, _Stream):
            continue
        rows.num_rows, rows.takes_num_rows = num_rows, takes_num_rows
        is_generator = isinstance(rows.source, Iterator)
        is_one_of_several_splits = path in splits_in_memory  # the command may never read this split
        if is_generator and not is_one_of_several_splits:
            # Even with a lower limit, the loader reads up to ROWS_THAT_SUFFICE rows to decide how many to hold out.
            num_to_generate = max(num_rows, ROWS_THAT_SUFFICE) if num_rows else num_rows
            rows.generate_in_advance(num_to_generate)


def rows_by_path(path: str) -> dict[str, _Rows]:
    """Map a pseudo-path to its rows, or the path of each split, such as ``python:data/train``; {} for a file."""
    candidates = {name: in_memory.get(name) for name in splits_in_memory.get(path, [path])}
    return {name: rows for name, rows in candidates.items() if isinstance(rows, _Rows)}


def are_one_object(first: str, second: str) -> bool:
    """Whether the caller passed the same Python object for both paths."""
    object_ids = [[id(rows.original) for rows in rows_by_path(path).values()] for path in (first, second)]
    return bool(object_ids[0]) and object_ids[0] == object_ids[1]


def _has_splits(rows: Any) -> bool:
    """True for splits, ``{"train": [...], "test": [...]}``. False for columns, ``{"prompt": [...], "test": [...]}``."""
    if not (isinstance(rows, Mapping) and rows and all(map(is_collection, rows.values()))):
        return False
    are_tables = all(hasattr(part, "column_names") or hasattr(part, "columns") for part in rows.values())
    are_rows = all(isinstance(part, list) and part and isinstance(part[0], Mapping) for part in rows.values())
    return are_tables or all(split_of(str(name)) for name in rows) or (are_rows and "train" in rows)


def _rows_of(name: str, rows: Any) -> _Rows:
    """Wrap a collection as a table or a stream, depending on its library."""
    if not is_collection(rows):
        raise UserError(f"{name}: got {type(rows).__name__}, expected rows, such as a list of dicts or a Dataset.")
    if hasattr(rows, "to_dicts"):  # polars
        return _Table([_without_nans(row) for row in rows.to_dicts()], has_one_schema=True)
    if hasattr(rows, "to_pylist"):  # pyarrow
        return _Table(rows.to_pylist(), has_one_schema=True)
    if hasattr(rows, "to_dict") and hasattr(rows, "columns"):  # pandas
        return _Table([_with_lists(_without_nans(row)) for row in rows.to_dict("records")])
    if isinstance(rows, Mapping):
        return _Table(_transposed(name, rows))
    has_one_schema = hasattr(rows, "features")  # a Hugging Face Dataset
    if isinstance(rows, Sized) and not isinstance(rows, Iterator):
        return _Table(rows, has_one_schema=has_one_schema)
    return _Stream(name, rows, has_one_schema=has_one_schema)


def _without_nans(row: Mapping[str, Any]) -> dict[str, Any]:
    """Drop NaN from the row of a table, where it marks a missing value. Only NaN differs from itself."""
    return {column: value for column, value in row.items() if not (isinstance(value, Real) and value != value)}


def _with_lists(row: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a pandas row's arrays to lists. Floats keep all their digits, since run digests include them."""
    return {column: value.tolist() if hasattr(value, "tolist") else value for column, value in row.items()}


def _copied(value: Any, depth: int = 8) -> Any:
    """Copy nested dicts and lists down to a depth, since they may contain themselves."""
    if depth and type(value) is dict:
        return {key: _copied(item, depth - 1) for key, item in value.items()}
    return [_copied(item, depth - 1) for item in value] if depth and type(value) is list else value


def _transposed(name: str, columns: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Turn a dict of columns, such as ``dataset[:100]``, into rows."""
    for column, values in columns.items():
        if not is_collection(values) or isinstance(values, Mapping) or not isinstance(values, Sized):
            raise UserError(
                f"{name}: got a dict whose {column} is {type(values).__name__}, expected a list for each column. "
                "Put a single row into a list, and pass a data frame as it is."
            )
    if len({*map(len, columns.values())}) > 1:
        lengths = ", ".join(f"{column}: {len(values)}" for column, values in columns.items())
        raise UserError(f"{name}: got columns of different lengths ({lengths}), expected one value per row.")
    return [_without_nans(dict(zip(columns, values, strict=True))) for values in zip(*columns.values(), strict=True)]


class _Rows:
    """Rows that can be read several times, and whose values are converted while they are read.

    Attributes:
        source: the collection of rows.
        has_one_schema: whether the rows come from Arrow, which gives every object the keys of all others, as null.
        has_converted: whether any value so far was an array or a scalar of a library.
        num_read: the most rows that one iteration has reached.
    """

    def __init__(self, source: Any, *, has_one_schema: bool = False) -> None:
        self.source, self.has_one_schema = source, has_one_schema
        self.has_converted = False
        self.num_read = 0
        self._format = ""  # the format that a Hugging Face Dataset had, such as "torch"
        self.types: ColumnTypes = {}  # types that plain values do not show, such as float32 or class names
        self.original: object = None  # the object that the caller has passed

    def __iter__(self) -> Iterator[object]:
        for number, row in enumerate(self.raw(), 1):
            self.num_read = max(self.num_read, number)
            try:
                plain = self._plain(dict(row) if isinstance(row, Mapping) else row)
                if self.has_converted and isinstance(row, Mapping):
                    for column, value in row.items():
                        _remember_arrays(column, self._format or _library_of(value))
            except RecursionError:  # nested too deeply: the row reader rejects it and reports its location
                plain = row
            yield with_column_types(plain, self.types)

    def raw(self) -> Iterator[object]:
        """Iterate over the rows before their values are converted."""
        rows = self._unformatted()
        # A map-style Dataset of torch is read by index, since iter() would never end if no index raises IndexError.
        if isinstance(rows, Sized) and not isinstance(rows, Iterable):
            return map(self.source.__getitem__, range(len(rows)))
        return iter(rows)

    def _unformatted(self) -> Any:
        """Return the collection, and undo ``with_format("torch")`` and the like if it is a Hugging Face data set.

        Such a format rounds floats or yields tables. The user's own transform, the format "custom", is kept.
        """
        rows = self.source
        if not hasattr(rows, "with_format"):
            return rows
        if isinstance(form := getattr(rows, "format", None), dict) and form["type"] not in (None, "custom"):
            self.has_converted, self._format = True, form["type"]
            return rows.with_format(None, columns=form["columns"], output_all_columns=form["output_all_columns"])
        if name := getattr(getattr(rows, "_formatting", None), "format_type", None):  # an IterableDataset
            self.has_converted, self._format = True, name
            return rows.with_format(None)
        return rows

    def _plain(self, value: Any) -> Any:
        """Convert the arrays and library scalars in a value, at any depth."""
        kind = type(value)
        if kind is str or isinstance(value, type):
            return value
        if isinstance(value, dict):
            plain = {key: self._plain(item) for key, item in value.items()}
            # A Counter or another subclass of dict keeps its class, unless one of its values was converted.
            is_unchanged_subclass = kind is not dict and all(plain[key] is value[key] for key in value)
            return value if is_unchanged_subclass else plain
        if kind in (list, tuple):
            return kind(map(self._plain, value))
        if kind.__name__ in ("NAType", "NaTType"):  # the missing values of pandas
            self.has_converted = True
            return None
        if convert := _converter(value):
            self.has_converted = True
            return self._plain(convert())
        return value


def _converter(value: Any) -> Callable[[], Any] | None:
    """Find the method that turns an array or a scalar of a library into Python's values."""
    dtype = str(getattr(value, "dtype", ""))
    if dtype in ("torch.float16", "torch.float32"):
        value, dtype = value.detach().cpu().numpy(), dtype.removeprefix("torch.")
    if hasattr(value, "astype") and dtype in ("float16", "float32"):
        value = value.astype(str).astype(float)  # the answer 0.1 must not become 0.10000000149
    elif hasattr(value, "astype") and dtype in ("datetime64[ns]", "timedelta64[ns]"):
        value = value.astype(dtype.replace("ns", "us"))  # nanoseconds would become an integer
    return next((getattr(value, name) for name in ("tolist", "to_list", "as_py") if hasattr(value, name)), None)


class _Table(_Rows):
    """Rows whose number is known."""

    def __len__(self) -> int:
        return len(self.source)


class _Stream(_Rows):
    """Rows that may never end. An endless stream looks like a long one, so only low memory stops the reading."""

    def __init__(self, name: str, source: Any, *, has_one_schema: bool) -> None:
        super().__init__(source, has_one_schema=has_one_schema)
        self.name = name
        self.num_rows: int | None = None  # the command's limit on rows; None: it reads all
        self.takes_num_rows = False  # whether the command has the flag num_rows
        self._generated: list[object] = []  # the rows that a generator has yielded so far

    def generate_in_advance(self, limit: int | None) -> None:
        """Run the generator for up to ``limit`` rows, or to its end for None. :meth:`raw` stores the rows."""
        for _ in islice(self.raw(), limit):
            pass

    def raw(self) -> Iterator[object]:
        """Iterate over the rows. A generator runs only once, so its rows are stored for later iterations."""
        if not isinstance(self.source, Iterator):
            yield from self._monitored(super().raw(), 0)
            return
        yield from islice(self._generated, len(self._generated))  # the rows that are stored so far
        for row in self._monitored(self.source, len(self._generated)):
            self._generated.append(_copied(row))  # the generator may mutate and yield the same object again
            yield row

    def _monitored(self, rows: Iterator[object], num_before: int) -> Iterator[object]:
        """Yield the rows. For a long stream, show progress, say how to limit it, and refuse to fill the memory.

        Args:
            num_before: the number of rows that were read before these, from which the count continues.
        """
        from raft.core.progress import tqdm

        started, memory_at_start = time.monotonic(), memory.resident_memory()
        bar = None
        try:
            for number, row in enumerate(rows, num_before + 1):
                if bar is None and (number - num_before >= LONG_ROWS or time.monotonic() - started > LONG_SECONDS):
                    if self.num_rows is None:
                        warn_once(f"{self.name} is a long stream, and is read to its end first. {self._remedy()}")
                    is_quiet = os.environ.get("RANK", "0") != "0"
                    bar = tqdm(desc=f"reading {self.name}", unit=" rows", initial=number - 1, disable=is_quiet)
                if bar is not None:
                    bar.update()
                if number % 1000 == 0:
                    self._check_memory(number, memory.resident_memory() - memory_at_start)
                yield row
        finally:
            if bar is not None:
                bar.close()

    def _check_memory(self, num_rows: int, num_bytes: int) -> None:
        """Raise UserError if free host memory is low, and less than the stream has already used."""
        if num_bytes > 0 and memory.free_host_memory() < min(num_bytes, MIN_FREE_FRACTION * memory.host_memory()):
            self._generated.clear()
            raise UserError(f"{self.name}: the stream fills the memory after {num_rows:,} rows. {self._remedy()}")

    def _remedy(self) -> str:
        limited = "stream.take(N)" if hasattr(self.source, "take") else "itertools.islice(stream, N)"
        options = f"num_rows=N or {limited}" if self.takes_num_rows else limited
        return f"If it is endless or too long, pass {options}."


def _remember_arrays(column: str, library: str) -> None:
    """Record that a column had the arrays of ``library``, if that is torch or NumPy."""
    if library in _ARRAY_CLASSES and library in sys.modules:
        array_libraries[column] = library


def _library_of(value: Any) -> str:
    """Name the module of a value, or of the first array within it. The first item of a list stands for all."""
    if isinstance(value, dict | list | tuple):
        items = value.values() if isinstance(value, dict) else value[:1]
        return next((name for name in map(_library_of, items) if name in _ARRAY_CLASSES), "")
    return type(value).__module__


def misses_arrays(error: BaseException) -> bool:
    """Whether an error suggests that user code expected a tensor or an array, but got the converted plain value."""
    libraries, message = {*array_libraries.values()}, str(error)
    # Such as "'int' object has no attribute 'item'", where a tensor or an array has that attribute.
    if missing := re.match(r"'(?:bool|int|float|list)' object has no attribute '(\w+)'", message):
        array_classes = (getattr(sys.modules[name], _ARRAY_CLASSES[name]) for name in libraries)
        return any(hasattr(array_class, missing[1]) for array_class in array_classes)
    if not (libraries and isinstance(error, TypeError)):
        return False
    # Such as "unsupported operand type(s) for -: 'list' and 'int'", or "must be Tensor, not int".
    mentions_list = re.search(r"""['"]list['"]|^list indices|multiply sequence""", message) is not None
    return mentions_list or ("torch" in libraries and "Tensor" in message)


def with_arrays(columns: Mapping[str, Any]) -> dict[str, Any]:
    """Convert the columns in ``array_libraries`` back to arrays. Each column is a list with one value per row."""
    return {
        name: [_as_array(value, array_libraries[name]) for value in values] if name in array_libraries else values
        for name, values in columns.items()
    }


def _as_array(value: Any, library: str) -> Any:
    """Convert the numbers and the rectangular lists of numbers in a value to arrays of ``library``."""
    if type(value) is dict:
        return {key: _as_array(item, library) for key, item in value.items()}
    if _shape(value) is not None:
        return sys.modules[library].asarray(value)[()]  # [()] turns a NumPy array without dimensions into a scalar
    return [_as_array(item, library) for item in value] if type(value) is list else value


def _shape(value: Any) -> tuple[int, ...] | None:
    """Return the shape of nested lists of numbers; None if they are ragged or have other values."""
    if type(value) is not list:
        return () if isinstance(value, int | float) else None
    item_shapes = {*map(_shape, value)} or {()}  # an empty list has the shape (0,)
    item_shape, *other_shapes = item_shapes
    return None if other_shapes or item_shape is None else (len(value), *item_shape)
