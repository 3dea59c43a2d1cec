"""Work on a run's files that need not hold up the device: one thread does it, in the order in which it was added.

The order is what keeps the files consistent: a checkpoint is complete only after all that was written before it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from typing import Any

from raft.core._extras import run_job

SWITCH_SECONDS = 1e-4
"""Each call of torch gives up the GIL; by default, the loop would wait 5 ms to get it back from a job."""
_is_job = ContextVar("is_job", default=False)


class Backlog:
    """Runs jobs at once, or in a thread within :meth:`in_background`; after an error it runs no further job."""

    def __init__(self) -> None:
        self._pool: ThreadPoolExecutor | None = None
        self._last: Future[None] | None = None
        self._marked: Future[None] | None = None
        self._error: BaseException | None = None

    @property
    def defers(self) -> bool:
        """Whether a job that is added now runs later, and so needs copies of what may change."""
        return self._pool is not None and not _is_job.get()

    def add(self, job: Callable[..., object], *arguments: Any) -> None:
        """Run a job after all earlier ones; raises the error of an earlier one."""
        if self._pool is None or _is_job.get():
            job(*arguments)
            return
        self._raise()
        self._last = self._pool.submit(copy_context().run, self._run, job, *arguments)

    def mark(self) -> None:
        """Note that the jobs so far must end before the next checkpoint: they hold weights, or change its files."""
        self._marked = self._last

    def wait(self, *, until_mark: bool = False) -> None:
        """Wait for the jobs so far, and raise their error."""
        if job := self._marked if until_mark else self._last:
            job.result()
        self._raise()

    @contextmanager
    def in_background(self) -> Iterator[None]:
        """Defer jobs within this context, which ends with the last of them, also after an exception."""
        interval = sys.getswitchinterval()
        sys.setswitchinterval(SWITCH_SECONDS)
        try:
            with ThreadPoolExecutor(1, "raft-backlog") as self._pool:
                yield
        finally:
            self._pool = None
            sys.setswitchinterval(interval)
            self._raise()  # also in place of a stop, which would claim that all is saved

    def _run(self, job: Callable[..., object], *arguments: Any) -> None:
        _is_job.set(True)
        try:
            if self._error is None:
                run_job(job, *arguments)
        except BaseException as error:
            self._error = error

    def _raise(self) -> None:
        if self._error is not None:
            raise self._error
