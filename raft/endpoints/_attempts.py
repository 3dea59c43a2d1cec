"""Tells the sender of a request about each attempt that fails.

This is no argument of ``HttpClient.request``, because users' clients override that method.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

_listener: ContextVar[Callable[[Any], None] | None] = ContextVar("listener", default=None)


@contextmanager
def reporting_failures_to(listener: Callable[[Any], None]) -> Iterator[None]:
    """Call ``listener`` with the error of each attempt that fails in this thread."""
    token = _listener.set(listener)
    try:
        yield
    finally:
        _listener.reset(token)


def report_failure(error: Exception) -> None:
    """Pass the error of an attempt to the listener, if there is one."""
    if listener := _listener.get():
        listener(error)
