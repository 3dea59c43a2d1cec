"""The user's tools, environments and replies: everything that answers a model within an episode."""

from __future__ import annotations

import re
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, wait
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from raft.core.errors import UserError
from raft.core.terminal import visible, warn_once
from raft.core.workers import Worker, completed, needs_main_thread, run_here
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
_OF_THE_MODEL = re.compile(ERROR + r"(SyntaxError \(the call|LookupError \(no tool|TypeError \(.*argument)")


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
        if (
            session.worker
            and self.scorers
            and any(map(_is_connection, getattr(session.environment, "__dict__", {}).values()))
        ):
            self._use_main_thread(session, "reward functions read its SQLite connection")
            text = begin()
        if not text and prompt.messages[-1]["content"] == OWN_PROMPT:
            raise UserError(
                "--environment: reset returned no text, expected the prompt. Return it, or pass --dataset_path."
            )
        session.tools = self.functions | methods_of(session.environment)
        return session, str(text or "")

    def results(self, turns: Sequence[tuple[Session, Sequence[Call]]]) -> list[list[Turn]]:
        """Run the calls of several episodes side by side, and those of one turn in their order."""
        results: list[list[Turn]] = [[] for _ in turns]
        for number in range(max((len(calls) for _, calls in turns), default=0)):
            waiting = [(i, session, calls[number]) for i, (session, calls) in enumerate(turns) if number < len(calls)]
            for at in range(0, len(waiting), CALLS_AT_ONCE):
                jobs = [(i, one, partial(self._call, one, call)) for i, one, call in waiting[at : at + CALLS_AT_ONCE]]
                futures = [_submit(session, job) for _, session, job in jobs]
                deadline = time.monotonic() + self.config.tool_timeout
                for (i, session, job), future in zip(jobs, futures, strict=True):
                    results[i].append(Turn(self._result(session, job, future, deadline), role="tool"))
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
            texts += [self._outcome(*job, future).result() for job, future in zip(jobs, futures, strict=True)]
        return [[] if text is None else [Turn(str(text), role="user")] for text in texts]

    def reward(self, session: Session) -> float | None:
        """Ask the environment for its reward; one without ``get_reward`` gives 0 if others have it."""
        if not hasattr(session.environment, "get_reward"):
            return 0.0 if self.has_reward else None
        reward = self._run(session, partial(call_own_code, "--environment", session.environment.get_reward))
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
        return self._outcome(session, job, _submit(session, job)).result()

    def _outcome(self, session: Session, job: Callable[[], Any], future: Future[Any]) -> Future[Any]:
        """Wait for a job, and repeat it in the main thread if it failed because it needs that."""
        if (
            not needs_main_thread(error := future.exception())
            or threading.current_thread() is not threading.main_thread()
        ):
            return future
        self._use_main_thread(
            session, "it uses signal" if "main thread" in str(error) else "it shares an SQLite connection"
        )
        return run_here(job)

    def _use_main_thread(self, session: Session, why: str) -> None:
        warn_once(f"your code for tools runs in the main thread, one call at a time and without --tool_timeout: {why}")
        session.close()
        session.worker, self.in_main_thread = None, True

    def _call(self, session: Session, call: Call) -> str:
        if call.name == UNREADABLE:
            raise InvalidCall("SyntaxError (the call cannot be read)")
        if call.name not in session.tools:
            raise InvalidCall(f"LookupError (no tool {call.name}; available: {', '.join(session.tools)})")
        if not isinstance(call.arguments, dict):
            raise InvalidCall("TypeError (the arguments are not a JSON object)")
        return str(completed(session.tools[call.name](**deepcopy(call.arguments)), self.config.tool_timeout + 1))

    def _result(self, session: Session, job: Callable[[], str], future: Future[str], deadline: float) -> str:
        """Return the text of a call's result; an error is one, too."""
        error: BaseException | None = None
        if not wait([future], max(0.0, deadline - time.monotonic())).done:
            session.close()  # Python cannot stop the thread, so the episode gets another one
            error = InvalidCall(f"no result within {self.config.tool_timeout:g} seconds")
        else:
            error = (future := self._outcome(session, job, future)).exception()
        session.num_failed_calls += error is not None
        text = f"{ERROR}{error if isinstance(error, InvalidCall) else describe(error)}" if error else future.result()
        return text[:MAX_RESULT].encode(errors="replace").decode()


class InvalidCall(Exception):
    """A call that no tool has answered; its text goes back to the model."""


def _submit(session: Session, job: Callable[[], Any]) -> Future[Any]:
    return session.worker.submit(job) if session.worker else run_here(job)


def _is_connection(value: object) -> bool:
    return type(value).__module__ == "sqlite3"


def check_calls(samples: Sequence[Sample]) -> None:
    """Raise UserError if nearly all calls failed with the same error, and not through the model's own mistakes."""
    results = [turn.content for sample in samples for turn in sample.turns if turn.role == "tool"]
    errors = Counter(text for text in results if text.startswith(ERROR) and not _OF_THE_MODEL.match(text))
    for text, count in errors.most_common(1):
        if count >= max(MIN_FAILED, 0.9 * len(results)) and any(
            one.episode and one.episode.num_failed_calls for one in samples
        ):
            raise UserError(f"{count} of {len(results)} tool calls failed alike: {visible(text[:300])}. Mend the tool.")


def load_agent(config: ActingConfig) -> Agent | None:
    """Load the code that the flags name; None if they name none."""
    return Agent(config) if config.acts else None


def with_schemas(rows: Sequence[Row], agent: Agent | None) -> list[Row]:
    """Give the prompts of rows the schemas of their tools."""
    return [replace(row, messages=agent.equipped(row.messages, row.extra)) if agent else row for row in rows]
