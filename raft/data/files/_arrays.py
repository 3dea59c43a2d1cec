"""Remember which columns of a call's rows were tensors or NumPy values, for functions that rely on their methods.

Rows have plain values, because a rule would compare an answer with the text "tensor(2)".
"""

from __future__ import annotations

import re
import sys
from collections.abc import Mapping
from typing import Any

libraries: dict[str, str] = {}
"""The library whose values a column had, by column."""
REMEDY = "Tensors and NumPy values in rows become numbers and lists: use x for x.item(), or torch.as_tensor(x)"
_CLASSES = {"torch": "Tensor", "numpy": "ndarray"}


def remember(column: str, library: str) -> None:
    """Record the format of a column, or the module of its values, if it is that of torch or NumPy."""
    if library in _CLASSES and library in sys.modules:
        libraries[column] = library


def library_of(value: Any) -> str:
    """Name the module of a value, or of the first array within it. The first item of a list stands for all."""
    if isinstance(value, dict | list | tuple):
        items = value.values() if isinstance(value, dict) else value[:1]
        return next((name for name in map(library_of, items) if name in _CLASSES), "")
    return type(value).__module__


def are_missed(error: BaseException) -> bool:
    """Whether an error says that a plain value was used as one of the arrays that the rows had."""
    used = {*libraries.values()}
    if missing := re.match(r"'(?:bool|int|float|list)' object has no attribute '(\w+)'", str(error)):
        return any(hasattr(getattr(sys.modules[name], _CLASSES[name]), missing[1]) for name in used)
    is_of_list = bool(used) and re.search(r"""['"]list['"]|^list indices|multiply sequence""", str(error)) is not None
    return isinstance(error, TypeError) and (is_of_list or ("torch" in used and "Tensor" in str(error)))


def restored(columns: Mapping[str, Any]) -> dict[str, Any]:
    """Turn the numbers in the remembered columns into the values of their library again."""
    return {
        name: [_as_array(value, libraries[name]) for value in values] if name in libraries else values
        for name, values in columns.items()
    }


def _as_array(value: Any, library: str) -> Any:
    if type(value) is dict:
        return {key: _as_array(item, library) for key, item in value.items()}
    if _shape(value) is not None:
        return sys.modules[library].asarray(value)[()]
    return [_as_array(item, library) for item in value] if type(value) is list else value


def _shape(value: Any) -> tuple[int, ...] | None:
    """Return the shape of nested lists of numbers; None if they are ragged or have other values."""
    if type(value) is not list:
        return () if isinstance(value, int | float) else None
    first, *others = {*map(_shape, value)} or {()}
    return None if others or first is None else (len(value), *first)
