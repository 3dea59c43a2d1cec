"""Run the user's code for episodes: each has its own thread, and its calls have a time limit."""

from __future__ import annotations

import inspect
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, wait
from contextlib import contextmanager, suppress
from contextvars import copy_context
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any

from raft.core.errors import UserError
from raft.core.terminal import warn_once
from raft.core.workers import Late, Worker, completed, needs_main_thread, run_here, settle
from raft.data.chat._malformed import NOT_AN_OBJECT
from raft.data.chat.tool_calls import UNREADABLE, Call
from raft.environments.config import Tools
from raft.rewards.functions.registered import describe
from raft.rollout.samples import Turn

MAX_RESULT = 100_000  # characters
MAX_BLOCKED = 60.0  # seconds
CALLS_AT_ONCE = 64
ERROR = "Error: "


class StartAgain(Exception):
    """The running episodes must be played again, with new environments in the main thread."""


class InvalidCall(Exception):
    """A call that no tool has answered; its text goes back to the model."""


@dataclass
class Session:
    """The tools of one episode, with its own instance of the environment, and the thread that serves it."""

    tools: Tools
    worker: Worker | None  # None: the main thread
    environment: Any = None
    num_failed_calls: int = 0

    def close(self) -> None:
        """End the thread."""
        if self.worker:
            self.worker.close()


class Sessions:
    """Runs the code of all episodes of a command.

    Args:
        timeout: limits each call of a tool, in seconds.
    """

    def __init__(self, timeout: float) -> None:
        self.timeout = timeout
        self.in_main_thread = False  # once the user's code has failed in another one
        self._has_main_thread, self._last_result = True, 0.0

    def open(self, tools: Tools) -> Session:
        """Start the session of an episode."""
        return Session(tools, None if self.in_main_thread else Worker())

    @contextmanager
    def answering(self) -> Iterator[Callable[[Callable[[], Any]], Future[Any]]]:
        """Yield a function that starts a job that waits for an episode's code, in one of ``CALLS_AT_ONCE`` threads."""
        self._has_main_thread = threading.current_thread() is threading.main_thread()
        jobs, num_threads = SimpleQueue[Callable[[], None] | None](), 0

        def serve() -> None:
            while job := jobs.get():
                job()

        def submit(job: Callable[[], Any]) -> Future[Any]:
            nonlocal num_threads
            if is_here:
                return run_here(job)
            if num_threads < CALLS_AT_ONCE:
                num_threads += 1
                threading.Thread(target=serve, daemon=True).start()
            future: Future[Any] = Future()
            jobs.put(partial(copy_context().run, settle, future, job))
            return future

        is_here = self.in_main_thread
        try:
            yield submit
        finally:
            with suppress(Empty):
                while True:
                    jobs.get_nowait()
            for _ in range(num_threads):
                jobs.put(None)

    def results(self, session: Session, calls: Sequence[Call]) -> list[Turn]:
        """Run the calls of a turn in their order."""
        results = []
        for call in calls:
            future = _submit(session, partial(self._call, session, call))
            self._wait(future, is_async=inspect.iscoroutinefunction(session.tools.get(call.name)))
            results.append(Turn(self._result(session, future), role="tool"))
        return results

    def run(self, session: Session, job: Callable[[], Any]) -> Any:
        """Run a job of an episode without a time limit, and return its result."""
        return self._outcome(session, _submit(session, job)).result()

    def as_text(self, value: Any) -> str:
        """Convert what the user's code has returned. As in TRL, a list of text blocks may stand for its texts."""
        if _is_text_blocks(value):
            return "".join(str(block.get("text")) for block in value)
        return str(value)

    def _outcome(self, session: Session, future: Future[Any]) -> Future[Any]:
        """Wait for a job; raise StartAgain if it has failed because it needs the main thread."""
        if why := needs_main_thread(future.exception()):
            self.use_main_thread(session, why)
        return future

    def use_main_thread(self, session: Session, why: str) -> None:
        """Raise StartAgain, unless the episode already has the main thread, or cannot get it."""
        if session.worker and not session.worker.has_moved and self._has_main_thread:
            warn_once(
                f"your code for tools needs the main thread, because {why}. The running episodes start again there, "
                "with one call at a time and without --tool_timeout"
            )
            self.in_main_thread = True
            raise StartAgain

    def _wait(self, future: Future[str], *, is_async: bool) -> None:
        """Wait for a call until its time is up. An ``async`` tool that blocks does not use up the others' time."""
        wait([future], self.timeout)
        while is_async and not wait([future], limit := max(self.timeout, MAX_BLOCKED)).done:
            if time.monotonic() - self._last_result >= limit:
                raise UserError(
                    f"an async tool has blocked all others for {limit:g} seconds. Declare it without async."
                )
        self._last_result = time.monotonic() if is_async else self._last_result

    def _call(self, session: Session, call: Call) -> str:
        if call.name == UNREADABLE:
            raise InvalidCall("SyntaxError (the call cannot be read)")
        if call.name not in session.tools:
            raise InvalidCall(f"LookupError (no tool {call.name}; available: {', '.join(session.tools)})")
        if not isinstance(call.arguments, dict):
            raise InvalidCall(NOT_AN_OBJECT)
        return self.as_text(completed(session.tools[call.name](**deepcopy(call.arguments)), self.timeout))

    def _result(self, session: Session, future: Future[str]) -> str:
        """Return the text of a call's result; an error is one, too."""
        error = self._outcome(session, future).exception() if future.done() else Late()
        if not error and len(future.result()) < 200 and (why := needs_main_thread(future.result())):
            self.use_main_thread(session, why)  # the tool has caught its error, and returned the message
        if isinstance(error, Late):
            error = InvalidCall(f"no result within {self.timeout:g} seconds")
        session.num_failed_calls += error is not None
        text = f"{ERROR}{error if isinstance(error, InvalidCall) else describe(error)}" if error else future.result()
        return text[:MAX_RESULT].encode(errors="replace").decode()


def _submit(session: Session, job: Callable[[], Any]) -> Future[Any]:
    return session.worker.submit(job) if session.worker else run_here(job)


def _is_text_blocks(value: Any) -> bool:
    if not isinstance(value, list) or not value:
        return False
    return all(isinstance(block, dict) and block.get("type") == "text" for block in value)
