"""Where the user's code runs: one thread for each episode, and one event loop for all that is ``async``."""

from __future__ import annotations

import asyncio
import inspect
import os
import re
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import copy_context
from functools import cache
from queue import SimpleQueue
from typing import Any

_STARTING = threading.Lock()
_THREAD_BOUND = re.compile("only works in main thread|can only be used in that same thread")


def needs_main_thread(error: BaseException | None) -> bool:
    """Whether code failed because it uses ``signal``, or an SQLite connection that another thread has opened."""
    return error is not None and (bool(_THREAD_BOUND.search(str(error))) or needs_main_thread(error.__cause__))


@cache
def _event_loop(process: int) -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name="raft-tools", daemon=True).start()
    return loop


def completed(result: Any, timeout: float | None = None) -> Any:
    """Return the result of a call, also of an ``async`` function: its clients and locks belong to one event loop."""
    if not inspect.iscoroutine(result):
        return result

    async def guarded() -> tuple[Any, BaseException | None]:
        try:
            return await asyncio.wait_for(result, timeout), None
        except SystemExit as error:  # it would end the loop
            return None, error

    with _STARTING:  # or the first calls of several threads would each start a loop
        loop = _event_loop(os.getpid())
    value, error = asyncio.run_coroutine_threadsafe(guarded(), loop).result()
    if error:
        raise error
    return value


def run_here(job: Callable[[], Any]) -> Future[Any]:
    """Run a job in this thread, and return its outcome."""
    future: Future[Any] = Future()
    _settle(future, job)
    return future


def _settle(future: Future[Any], job: Callable[[], Any]) -> None:
    try:
        future.set_result(job())
    except (Exception, SystemExit, asyncio.CancelledError) as error:
        future.set_exception(error)


class Worker:
    """A thread that runs jobs in their order. It starts with the first one, and never holds up the exit."""

    def __init__(self) -> None:
        self._jobs: SimpleQueue[Callable[[], None] | None] | None = None

    def submit(self, job: Callable[[], Any]) -> Future[Any]:
        """Queue a job."""
        if self._jobs is None:
            self._jobs = SimpleQueue()
            threading.Thread(target=self._serve, args=(self._jobs,), daemon=True).start()
        future: Future[Any] = Future()
        context = copy_context()
        self._jobs.put(lambda: context.run(_settle, future, job))
        return future

    def close(self) -> None:
        """End the thread after its current job; a later job gets a new one."""
        if self._jobs is not None:
            self._jobs.put(None)
        self._jobs = None

    @staticmethod
    def _serve(jobs: SimpleQueue[Callable[[], None] | None]) -> None:
        while job := jobs.get():
            job()
