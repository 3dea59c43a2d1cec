"""Short cuts for the most common input, which a large file has a million times."""

from __future__ import annotations

from typing import Any, TypeGuard, TypeVar

T = TypeVar("T")


def is_plain_message(value: object) -> TypeGuard[dict[str, str]]:
    """Whether a value has a standard role, a text, and nothing else."""
    if type(value) is not dict or len(value) != 2:
        return False
    return type(value.get("content")) is str and value.get("role") in ("user", "assistant", "system")


def changed(row: T, **fields: Any) -> T:
    """Do the work of ``dataclasses.replace`` several times faster, for a class whose constructor only stores."""
    new = object.__new__(type(row))
    vars(new).update(vars(row), **fields)
    return new
