"""Token IDs of whole data sets in arrays: 4 bytes each, where a list of Python integers takes 40.

A compacted row still reads like any other: each access to such a field gives a new list.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any, TypeVar, cast

import numpy as np

T = TypeVar("T")


class _ArrayField:
    """Reads a field that :func:`compacted` has moved; Python asks it only if the row has no list of that name."""

    def __init__(self, name: str, dtype: str) -> None:
        self.key, self.dtype = f"_{name}", dtype

    def __get__(self, row: Any, owner: type) -> Any:
        return None if row is None else vars(row)[self.key].tolist()


def array_fields(**dtypes: str) -> Callable[[type[T]], type[T]]:
    """Declare the lists of a dataclass that :func:`compacted` moves to arrays."""

    def declare(kind: type[T]) -> type[T]:
        for name, dtype in dtypes.items():
            setattr(kind, name, _ArrayField(name, dtype))
        return kind

    return declare


def compacted(row: T, wanted: bool = True) -> T:
    """Move the declared lists of a row to arrays, in place."""
    values, kind = vars(row), type(row)
    for name, field in _declared(cast(type, kind)) if wanted else ():
        if values.get(name):
            values[field.key] = np.array(values.pop(name), dtype=field.dtype)
    return row


@cache
def _declared(kind: type) -> list[tuple[str, _ArrayField]]:
    return [(name, field) for name, field in vars(kind).items() if isinstance(field, _ArrayField)]
