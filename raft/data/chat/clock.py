"""The time that chat templates see: the run's first start, so that a resumed run renders the same text.

Templates call ``strftime_now``, which transformers defines by ``datetime.now()``. It cannot be overridden through
``apply_chat_template``, because transformers converts every argument that is not plain data to text.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import datetime, tzinfo
from functools import cache
from typing import Any

from raft.internals.of_transformers import set_template_clock


class _Clock:
    fixed: datetime | None = None


@cache
def _process_start() -> datetime:
    return datetime.now().replace(microsecond=0)


def run_time() -> datetime:
    """The time that ``strftime_now`` formats; constant within a process."""
    return _Clock.fixed or _process_start()


def fix_run_time(iso: str | None) -> None:
    """Set the run's time, as ``datetime.isoformat`` writes it; None restores the start of this process."""
    _Clock.fixed = datetime.fromisoformat(iso) if iso else None


_time_override: ContextVar[datetime | None] = ContextVar("time override", default=None)


class _TemplateTime(datetime):
    """Replaces ``datetime`` in the transformers module that renders chat templates."""

    @classmethod
    def now(cls, tz: tzinfo | None = None) -> Any:
        return _time_override.get() or run_time()


@contextmanager
def seen_by_templates(time: datetime | None = None) -> Iterator[None]:
    """Let chat templates in this thread see ``time``, by default :func:`run_time`, within this context."""
    set_template_clock(_TemplateTime)
    token = _time_override.set(time)
    try:
        yield
    finally:
        _time_override.reset(token)
