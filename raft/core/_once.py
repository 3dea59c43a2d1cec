"""The scope of a warning that is given only once: one command, and the user's own texts."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from typing import Any, TypeVar, cast

F = TypeVar("F", bound=Callable[..., Any])

_caches: list[Any] = []
_is_trial = ContextVar("is_trial", default=False)


def once_per_command(function: F) -> F:
    """Cache a function that prints something, until the next command starts. A notebook runs many in one process."""
    return cast(F, until_next_command(cache(function)))


def until_next_command(cached: F) -> F:
    """Clear a function's cache when a command starts, because the user's files and folder may have changed."""
    _caches.append(cached)
    return cached


def start_command() -> None:
    """Forget what earlier commands have printed and read."""
    for cached in _caches:
        cached.cache_clear()


@contextmanager
def python_warnings_once() -> Iterator[None]:
    """Show each of Python's warnings once, such as those of a reward function.

    Python forgets what it has shown whenever a library changes the filters, and for each new import of a file.
    """
    show, shown = warnings.showwarning, set[tuple[str, str, int]]()

    def show_once(message: Any, category: Any, filename: str, lineno: int, file: Any = None, line: Any = None) -> None:
        if (key := (str(message), filename, lineno)) not in shown:
            shown.add(key)
            show(message, category, filename, lineno, file, line)

    warnings.showwarning = show_once
    try:
        yield
    finally:
        if warnings.showwarning is show_once:  # the user's code may have installed its own
            warnings.showwarning = show


@contextmanager
def trial() -> Iterator[None]:
    """Score texts that are not the user's responses, such as decoys. They neither cause a warning nor use one up."""
    token = _is_trial.set(True)
    try:
        yield
    finally:
        _is_trial.reset(token)


def is_trial() -> bool:
    """Whether the caller works within :func:`trial`."""
    return _is_trial.get()
