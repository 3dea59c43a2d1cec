"""The user's tools, environments and replies: everything that answers a model within an episode."""

from __future__ import annotations

import inspect
import re
import threading
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from itertools import takewhile
from typing import Any

from raft.core.errors import UserError
from raft.core.terminal import visible, warn_once
from raft.core.versions import Since
from raft.core.workers import Late, Worker, abandon_event_loop, completed, needs_main_thread, run_here
from raft.data.dialogues import OWN_PROMPT, Message
from raft.data.rows import Row
from raft.data.tool_calls import UNREADABLE, Call, structured, with_tools
from raft.environments.config import ENVIRONMENT_REWARD, ActingConfig, Tools, methods_of, schemas_for
from raft.rewards.function import FunctionSource
from raft.rewards.registered import call_own_code, describe, load_function
from raft.rewards.rewards import NamedSource, Rewards
from raft.rewards.source import MIN_FAILED, Candidate, of_environment
from raft.rollout.prompts import Prompt
from raft.rollout.samples import Sample, Turn

MAX_RESULT = 100_000  # characters
CALLS_AT_ONCE = 64
ERROR = "Error: "
_OF_THE_MODEL = ERROR + r"(SyntaxError \(the call|LookupError \(no tool|TypeError \((the arguments|\S*\b(%s)\(\)))"
_ADDRESS = re.compile(r"0x[0-9a-f]+|[0-9a-f][0-9a-f-]{11,}")  # of an object or a session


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


class Agent:
    """The tools, environments and replies of a command.

    Attributes:
        has_reward: whether an environment has ``get_reward``.
        scorers: by flag, reward functions that need the living environments; called when a chunk's episodes have ended.
    """

    def __init__(self, config: ActingConfig) -> None:
        self.config, self.functions, self.factories = config, config.functions(), config.factories()
        self.reply = load_function(config.reply, "--reply") if config.reply else None
        examples = {name: call_own_code("--environment", make) for name, make in self.factories.items()}
        if not all(hasattr(one, "reset") for one in examples.values()):
            raise UserError("--environment: got a class without reset, expected a method reset(self, **row).")
        self.has_reward = any(hasattr(one, "get_reward") for one in examples.values())
        self.schemas = {
            name: schemas_for(self.functions | methods_of(one)) for name, one in (examples or {"": None}).items()
        }
        self.in_main_thread = False  # once the user's code has failed in another one
        self.scorers: dict[str, Callable[[Sequence[Candidate], list[Any]], list[Any]]] = {}

    def _kind(self, columns: Mapping[str, Any]) -> str:
        name = "" if "" in self.schemas else str(columns.get("environment"))
        if name not in self.schemas:
            raise UserError(f'column "environment": got {name}, expected one of {", ".join(self.schemas)}.')
        return name

    def equipped(self, messages: Sequence[Message], columns: Mapping[str, Any]) -> tuple[Message, ...]:
        """Give a prompt the schemas of its tools."""
        schemas = self.schemas[self._kind(columns)]
        return tuple(with_tools(messages, schemas) if schemas else messages)

    def start(self, prompt: Prompt) -> tuple[Session, str]:
        """Create the environment of an episode; also return the text of its ``reset``."""
        session = Session(self.functions, None if self.in_main_thread else Worker())
        if not self.factories:
            return session, ""
        make, row = self.factories[self._kind(prompt.extra)], deepcopy(prompt.extra)
        row["prompt"] = structured(
            [one | {"content": one["content"].replace(OWN_PROMPT, "")} for one in prompt.messages]
        )

        def begin() -> Any:
            session.environment = call_own_code("--environment", make)
            return call_own_code("--environment", session.environment.reset, **row)

        text = self._run(session, begin)
        if self.scorers and any(map(_is_connection, getattr(session.environment, "__dict__", {}).values())):
            self._use_main_thread(session, "reward functions read its SQLite connection")
        if not text and prompt.messages[-1]["content"] == OWN_PROMPT:
            raise UserError(
                "--environment: reset returned no text, expected the prompt. Return it, or pass --dataset_path."
            )
        session.tools = self.functions | methods_of(session.environment)
        return session, _as_text(text or "")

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

    def replies(self, turns: Sequence[tuple[Session, Sequence[Message], Mapping[str, Any]]]) -> list[list[Turn]]:
        """Ask for the user's replies to the answers of several episodes; nothing ends an episode."""
        if not self.reply:
            return [[] for _ in turns]
        ask, texts = partial(call_own_code, "--reply", self.reply), []
        for at in range(0, len(turns), CALLS_AT_ONCE):
            jobs = [
                (one, partial(ask, structured(said), **deepcopy(row)))
                for one, said, row in turns[at : at + CALLS_AT_ONCE]
            ]
            futures = [_submit(*job) for job in jobs]
            texts += [self._outcome(job[0], future).result() for job, future in zip(jobs, futures, strict=True)]
        return [[] if text is None else [Turn(str(text), role="user")] for text in texts]

    def reward(self, session: Session) -> float | None:
        """Ask the environment for its reward; one without ``get_reward`` gives 0 if others have it."""
        if not hasattr(session.environment, "get_reward"):
            return 0.0 if self.has_reward else None
        future = _submit(session, partial(call_own_code, "--environment", session.environment.get_reward))
        if session.worker and session.worker.has_moved and needs_main_thread(future.exception()):
            return None  # its SQLite connection is in the thread of a call that has not ended
        reward = self._outcome(session, future).result()
        return None if reward is None else float(reward)

    def connect(self, rewards: Rewards, *others: Rewards) -> Rewards:
        """Let all reward functions see the environments, and return ``rewards`` with ``get_reward`` among them."""
        functions = [one.source for its in (rewards, *others) for one in its.sources]
        for source in functions if self.factories else ():
            if isinstance(source, FunctionSource) and source.reads_environments:
                self.scorers[source.flag] = source.score_ending
        if not self.has_reward or any(one.flag.endswith(ENVIRONMENT_REWARD) for one in rewards.sources):
            return rewards
        own = FunctionSource(of_environment, flag="--environment", batch_size=1024)
        return Rewards([*rewards.sources, NamedSource("environment", own, flag=own.flag)], rewards.combination)

    def _run(self, session: Session, job: Callable[[], Any]) -> Any:
        return self._outcome(session, _submit(session, job)).result()

    def _outcome(self, session: Session, future: Future[Any]) -> Future[Any]:
        """Wait for a job; raise StartAgain if it has failed because it needs the main thread."""
        if why := needs_main_thread(future.exception() or future.result()):
            self._use_main_thread(session, why)
        return future

    def _use_main_thread(self, session: Session, why: str) -> None:
        if session.worker and not session.worker.has_moved and threading.current_thread() is threading.main_thread():
            warn_once(
                f"your code for tools needs the main thread, because {why}. The running episodes start again there, "
                "with one call at a time and without --tool_timeout"
            )
            self.in_main_thread = True
            raise StartAgain

    def _wait(self, futures: Sequence[Future[str]], are_async: Sequence[bool]) -> None:
        """Wait for calls until their time is up. An ``async`` tool that blocks does not use up the others' time."""
        wait(futures, self.config.tool_timeout)
        waiting = {future for future, is_async in zip(futures, are_async, strict=True) if is_async}
        while waiting := {future for future in waiting if not future.done()}:
            if not wait(waiting, self.config.tool_timeout, FIRST_COMPLETED).done:
                warn_once("an async tool blocks the event loop; declare it without async")
                abandon_event_loop()
                break

    def _call(self, session: Session, call: Call) -> str:
        if call.name == UNREADABLE:
            raise InvalidCall("SyntaxError (the call cannot be read)")
        if call.name not in session.tools:
            raise InvalidCall(f"LookupError (no tool {call.name}; available: {', '.join(session.tools)})")
        if not isinstance(call.arguments, dict):
            raise InvalidCall("TypeError (the arguments are not a JSON object)")
        return _as_text(completed(session.tools[call.name](**deepcopy(call.arguments)), self.config.tool_timeout))

    def _result(self, session: Session, future: Future[str]) -> str:
        """Return the text of a call's result; an error is one, too."""
        error = self._outcome(session, future).exception() if future.done() else Late()
        if isinstance(error, Late):
            error = InvalidCall(f"no result within {self.config.tool_timeout:g} seconds")
        session.num_failed_calls += error is not None
        text = f"{ERROR}{error if isinstance(error, InvalidCall) else describe(error)}" if error else future.result()
        return text[:MAX_RESULT].encode(errors="replace").decode()


class StartAgain(Exception):
    """The running episodes must be played again, with new environments in the main thread."""


class InvalidCall(Exception):
    """A call that no tool has answered; its text goes back to the model."""


def _submit(session: Session, job: Callable[[], Any]) -> Future[Any]:
    return session.worker.submit(job) if session.worker else run_here(job)


def _is_connection(value: object) -> bool:
    return type(value).__module__ == "sqlite3"


def _as_text(value: Any) -> str:
    """Convert what the user's code has returned; TRL also takes a list of text blocks."""
    is_listed = isinstance(value, list) and value and Since.ENVIRONMENTS_OF_TRL.applies()
    if is_listed and all(isinstance(part, dict) and part.get("type") == "text" for part in value):
        return "".join(str(part.get("text")) for part in value)
    return str(value)


def check_calls(samples: Sequence[Sample]) -> None:
    """Raise UserError if nearly all calls failed with the same error, and not through the model's own mistakes.

    Errors after a call that has worked do not count: a game raises one once it is over.
    """
    errors, total = Counter[str](), 0
    for sample in samples:
        results = [turn.content for turn in sample.turns if turn.role == "tool"]
        names = "|".join(re.escape(call.name) for turn in sample.turns for call in turn.calls)
        failed = takewhile(lambda text: text.startswith(ERROR), results)
        total += len(results)
        if sample.episode and sample.episode.num_failed_calls:
            errors.update(_ADDRESS.sub("...", text) for text in failed if not re.match(_OF_THE_MODEL % names, text))
    for text, count in errors.most_common(1):
        if count >= max(MIN_FAILED, 0.9 * total):
            raise UserError(f"{count} of {total} tool calls failed alike: {visible(text[:300])}. Mend the tool.")


def load_agent(config: ActingConfig) -> Agent | None:
    """Load the code that the flags name; None if they name none."""
    return Agent(config) if config.acts else None


def with_schemas(rows: Sequence[Row], agent: Agent | None) -> list[Row]:
    """Give the prompts of rows the schemas of their tools."""
    return [replace(row, messages=agent.equipped(row.messages, row.extra)) if agent else row for row in rows]
