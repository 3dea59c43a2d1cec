"""Run the user's code for episodes: each has its own thread, and its calls have a time limit."""

from __future__ import annotations

import inspect
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from typing import Any

from raft.core.errors import UserError
from raft.core.terminal import warn_once
from raft.core.versions import Since
from raft.core.workers import Late, Worker, completed, needs_main_thread, run_here
from raft.data.tool_calls import UNREADABLE, Call
from raft.environments.config import Tools
from raft.rewards.registered import describe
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
    """Runs the code of all episodes of a command; ``timeout`` limits each call of a tool, in seconds."""

    def __init__(self, timeout: float) -> None:
        self.timeout = timeout
        self.in_main_thread = False  # once the user's code has failed in another one

    def open(self, tools: Tools) -> Session:
        """Start the session of an episode."""
        return Session(tools, None if self.in_main_thread else Worker())

    def results(self, turns: Sequence[tuple[Session, Sequence[Call]]]) -> list[list[Turn]]:
        """Run the calls of several episodes side by side, and those of one turn in their order."""
        results: list[list[Turn]] = [[] for _ in turns]
        for number in range(max((len(calls) for _, calls in turns), default=0)):
            waiting = [(i, session, calls[number]) for i, (session, calls) in enumerate(turns) if number < len(calls)]
            for at in range(0, len(waiting), CALLS_AT_ONCE):
                batch = waiting[at : at + CALLS_AT_ONCE]
                futures = [_submit(session, partial(self._call, session, call)) for _, session, call in batch]
                self._wait(futures, [inspect.iscoroutinefunction(one.tools.get(call.name)) for _, one, call in batch])
                for (i, session, _), future in zip(batch, futures, strict=True):
                    results[i].append(Turn(self._result(session, future), role="tool"))
        return results

    def run(self, jobs: Sequence[tuple[Session, Callable[[], Any]]]) -> list[Any]:
        """Run jobs of several episodes side by side, without a time limit, and return their results."""
        results = []
        for at in range(0, len(jobs), CALLS_AT_ONCE):
            futures = [(session, _submit(session, job)) for session, job in jobs[at : at + CALLS_AT_ONCE]]
            results += [self._outcome(session, future).result() for session, future in futures]
        return results

    def _outcome(self, session: Session, future: Future[Any]) -> Future[Any]:
        """Wait for a job; raise StartAgain if it has failed because it needs the main thread."""
        if why := needs_main_thread(future.exception()):
            self.use_main_thread(session, why)
        return future

    def use_main_thread(self, session: Session, why: str) -> None:
        """Raise StartAgain, unless the episode already has the main thread, or cannot get it."""
        if session.worker and not session.worker.has_moved and threading.current_thread() is threading.main_thread():
            warn_once(
                f"your code for tools needs the main thread, because {why}. The running episodes start again there, "
                "with one call at a time and without --tool_timeout"
            )
            self.in_main_thread = True
            raise StartAgain

    def _wait(self, futures: Sequence[Future[str]], are_async: Sequence[bool]) -> None:
        """Wait for calls until their time is up. An ``async`` tool that blocks does not use up the others' time."""
        wait(futures, self.timeout)
        waiting = {future for future, is_async in zip(futures, are_async, strict=True) if is_async}
        while waiting := {future for future in waiting if not future.done()}:
            if not wait(waiting, limit := max(self.timeout, MAX_BLOCKED), FIRST_COMPLETED).done:
                raise UserError(
                    f"an async tool has blocked all others for {limit:g} seconds. Declare it without async."
                )

    def _call(self, session: Session, call: Call) -> str:
        if call.name == UNREADABLE:
            raise InvalidCall("SyntaxError (the call cannot be read)")
        if call.name not in session.tools:
            raise InvalidCall(f"LookupError (no tool {call.name}; available: {', '.join(session.tools)})")
        if not isinstance(call.arguments, dict):
            raise InvalidCall("TypeError (the arguments are not a JSON object)")
        return as_text(completed(session.tools[call.name](**deepcopy(call.arguments)), self.timeout))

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


def as_text(value: Any) -> str:
    """Convert what the user's code has returned; TRL also takes a list of text blocks."""
    is_listed = isinstance(value, list) and value and Since.ENVIRONMENTS_OF_TRL.applies()
    if is_listed and all(isinstance(part, dict) and part.get("type") == "text" for part in value):
        return "".join(str(part.get("text")) for part in value)
    return str(value)
