"""Run the user's tools, environments and reply function: everything that responds to the model in an episode.

:class:`Agent` loads that code, :class:`Sessions` runs it in threads, and :func:`check_calls` detects a broken tool.

An *episode* is a conversation in which that code answers the model's turns. An *environment* is an instance of the
user's class, one per episode: ``reset`` starts it, ``get_reward`` scores it, and its other public methods are tools.
A *session* holds one episode's environment, tools and thread.

Some code works only in the main thread, for example with a SQLite connection that was opened there. After such an
error, :class:`StartAgain` restarts the running episodes, and all of the user's code then runs in the main thread.
"""

import inspect
import re
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, wait
from contextlib import contextmanager, suppress
from contextvars import copy_context
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from itertools import takewhile
from queue import Empty, SimpleQueue
from typing import Any

from raft.core.concurrency import (
    CallTimedOut,
    Worker,
    await_if_coroutine,
    needs_main_thread,
    on_this_gpu,
    run_here,
    run_into_future,
)
from raft.core.errors import UserError
from raft.core.terminal import visible, warn_once
from raft.data.chat.sampled_responses import NOT_AN_OBJECT
from raft.data.chat.tool_calls import UNREADABLE, Call, structured, with_tools
from raft.data.messages import PROMPT_PLACEHOLDER, Message
from raft.rewards.functions.function import FunctionSource
from raft.rewards.functions.loading import call_user_code, describe_error, load_function
from raft.rewards.kinds import declared_correct_score, function_reads
from raft.rewards.rewards import NamedSource, Rewards
from raft.rewards.source import MIN_FAILED, Candidate, of_environment
from raft.rollout.discards import describe_aborted
from raft.rollout.episodes.config import ENVIRONMENT_REWARD, ActingConfig, Tools, methods_of, schemas_for
from raft.rollout.prompts import Prompt
from raft.rollout.samplers.interface import Draw
from raft.rollout.samples import Sample, Turn
from raft.runs.journal import discard_units

MAX_RESULT_LENGTH = 100_000  # characters
MAX_BLOCKED_SECONDS = 60.0  # how long one async tool may block the event loop that all async tools share
CALLS_AT_ONCE = 64
ERROR = "Error: "  # the start of a failed call's result
_MAX_ERROR_LENGTH = 200  # characters; only a shorter result can be an error that the tool has caught and returned
_NEARLY_ALL = 0.9  # the fraction of failed calls or aborted episodes at which check_calls stops a command
_VARYING_ID = re.compile(r"0x[0-9a-f]+|[0-9a-f][0-9a-f-]{11,}")  # memory addresses and session IDs, which vary
# How the error of a call starts if the call cannot be parsed, names no tool, or has arguments that are not an object.
_INVALID_CALL_ERRORS = ("SyntaxError (the call", "LookupError (no tool", "TypeError (the arguments")


class Agent:
    """The tools, environments and replies of a command.

    Attributes:
        functions: the tools of ``--tools``, by name.
        factories: the environment classes, by name. A single environment without a name has the name "".
        schemas: the descriptions of the tools, by the name of the environment; under "" if there is no environment.
        has_reward: whether an environment has ``get_reward``.
        correct_score: the reward of a correct episode, if the environments declare it.
        scorers: reward functions that read the live environments, by key. They run when a chunk's episodes have ended.
    """

    def __init__(self, config: ActingConfig) -> None:
        self.config, self.functions, self.factories = config, config.functions(), config.factories()
        self.reply = load_function(config.reply, "--reply") if config.reply else None
        # Create one throwaway instance of each environment, to check it and to read its tools.
        instances = {name: call_user_code("--environment", factory) for name, factory in self.factories.items()}
        if not all(hasattr(env, "reset") for env in instances.values()):
            raise UserError("--environment: got a class without reset, expected a method reset(self, **row).")
        # These functions get the columns of a prompt's row as keyword arguments.
        self._row_readers = [*(env.reset for env in instances.values()), *filter(None, [self.reply])]
        self.has_reward = any(hasattr(env, "get_reward") for env in instances.values())
        declared = {declared_correct_score(env, "--environment") for env in instances.values()}
        if len(declared) > 1:
            raise UserError(
                "--environment: got different values of correct_score, expected the same in all or in none."
            )
        self.correct_score = next(iter(declared), None)
        # Without environments, the only entry is "", with the tools of --tools alone.
        self.schemas = {name: schemas_for(self._tools_of(env)) for name, env in (instances or {"": None}).items()}
        self.sessions = Sessions(config.tool_timeout)
        self.scorers: dict[str, Callable[[Sequence[Candidate], list[Any]], list[Any]]] = {}

    def reads(self, column: str) -> bool:
        """Whether a column of the prompts chooses the environment, or ``reset`` or ``--reply`` reads it."""
        has_named_environments = "" not in self.schemas
        chooses_environment = column == "environment" and has_named_environments
        return chooses_environment or any(function_reads(reader, column) for reader in self._row_readers)

    def _tools_of(self, environment: object) -> Tools:
        """Return the functions of ``--tools`` and the methods of an environment, by name."""
        return self.functions | methods_of(environment)

    def _environment_name(self, columns: Mapping[str, Any]) -> str:
        """Return the name of the environment that a prompt's columns choose."""
        name = "" if "" in self.schemas else str(columns.get("environment"))
        if name not in self.schemas:
            raise UserError(f'column "environment": got {name}, expected one of {", ".join(self.schemas)}.')
        return name

    def equipped(self, messages: Sequence[Message], columns: Mapping[str, Any]) -> tuple[Message, ...]:
        """Add to a prompt's messages the schemas of the tools that its environment offers."""
        schemas = self.schemas[self._environment_name(columns)]
        return tuple(with_tools(messages, schemas) if schemas else messages)

    def start(self, prompt: Prompt) -> tuple[Session, str]:
        """Create the environment of an episode; also return the text of its ``reset``."""
        session = self.sessions.open(self.functions)
        if not self.factories:
            return session, ""
        factory, row = self.factories[self._environment_name(prompt.extra)], deepcopy(prompt.extra)
        # reset gets the messages in the format of transformers, without the placeholder of a row that has no prompt.
        row["prompt"] = structured(
            [message | {"content": message["content"].replace(PROMPT_PLACEHOLDER, "")} for message in prompt.messages]
        )

        def begin() -> Any:
            session.environment = call_user_code("--environment", factory)
            return call_user_code("--environment", session.environment.reset, **row)

        text = self.sessions.run(session, begin)
        # An SQLite connection works only in the thread that opened it, and scorers do not run in the session's thread.
        if self.scorers and any(map(_is_connection, getattr(session.environment, "__dict__", {}).values())):
            self.sessions.use_main_thread(session, "reward functions read its SQLite connection")
        if not text and prompt.messages[-1]["content"] == PROMPT_PLACEHOLDER:
            raise UserError(
                "--environment: reset returned no text, expected the prompt. Return it, or pass --dataset_path."
            )
        session.tools = self._tools_of(session.environment)
        return session, self.sessions.as_text(text or "")

    def replies(self, session: Session, messages: Sequence[Message], row: Mapping[str, Any]) -> list[Turn]:
        """Call ``--reply`` for the user's next message. An empty list ends the episode."""
        if not self.reply:
            return []
        text = self.sessions.run(
            session, partial(call_user_code, "--reply", self.reply, structured(messages), **deepcopy(row))
        )
        return [] if text is None else [Turn(str(text), role="user")]

    def reward(self, session: Session) -> float | None:
        """Return the result of the environment's ``get_reward``.

        An environment without that method gets 0 if another environment has the method, and otherwise None.
        """
        if not hasattr(session.environment, "get_reward"):
            return 0.0 if self.has_reward else None
        get_reward = partial(call_user_code, "--environment", session.environment.get_reward)
        try:
            reward = self.sessions.run(session, get_reward)
        except UserError as error:
            if session.worker and session.worker.has_moved and needs_main_thread(error):
                return None  # a call that timed out still occupies the thread that owns the SQLite connection
            raise
        return None if reward is None else float(reward)

    def connect(self, rewards: Rewards, *others: Rewards) -> Rewards:
        """Let reward functions see the environments, and return ``rewards`` with ``get_reward`` as one of its sources.

        The functions of ``others``, such as judges, also see the environments, but do not get that source.
        """
        # Register the reward functions that read environments, so that they run before the environments are closed.
        for i, group in enumerate((rewards, *others)):
            for entry in group.sources:
                if self.factories and isinstance(entry.source, FunctionSource) and entry.source.reads_environments:
                    key = f"{i}/{entry.name}"  # the same on all nodes; a reward and a judge may share a name
                    entry.source.episode_key = key  # under which the source later finds its scores in an episode
                    self.scorers[key] = entry.source.score_finished_episodes
        if not self.has_reward:
            return rewards

        # Make get_reward a reward source. of_environment returns the value that an episode has stored.
        sources = [*rewards.sources]
        for i, entry in enumerate(sources):
            if entry.flag.endswith(ENVIRONMENT_REWARD):  # --reward lists it already
                sources[i] = replace(entry, correct_score=self.correct_score)
                break
        else:
            source = FunctionSource(of_environment, flag="--environment", batch_size=1024)
            sources.append(NamedSource("environment", source, flag=source.flag, correct_score=self.correct_score))
        return Rewards(sources, rewards.combination)


def _is_connection(value: object) -> bool:
    return type(value).__module__ == "sqlite3"


def load_agent(config: ActingConfig) -> Agent | None:
    """Load the tools, environments and reply function that the flags name; None if the flags name no such code."""
    return Agent(config) if config.acts else None


class StartAgain(Exception):
    """The running episodes must be played again, with new environments in the main thread."""


class InvalidCall(Exception):
    """A tool call that is malformed. The error message goes back to the model."""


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
    """A runner of the user's code for all episodes. Each episode has its own thread, and each tool call a time limit.

    Args:
        timeout: limits each call of a tool, in seconds.
    """

    def __init__(self, timeout: float) -> None:
        self.timeout = timeout
        self.in_main_thread = False  # set once the user's code has failed in a worker thread
        self._has_main_thread = True  # whether the episodes are scheduled from the main thread, so code can move there
        self._last_async_result_time = 0.0

    def open(self, tools: Tools) -> Session:
        """Start the session of an episode."""
        return Session(tools, None if self.in_main_thread else Worker())

    @contextmanager
    def answering(self) -> Iterator[Callable[[Callable[[], Any]], Future[Any]]]:
        """Yield a function ``submit(job)``, which runs a job in a pool of up to ``CALLS_AT_ONCE`` threads.

        A job gets the reply to one turn: it hands the user's code to the episode's own thread, and waits for the
        result. Once the user's code needs the main thread, ``submit`` runs each job at once, without the pool.
        """
        self._has_main_thread = threading.current_thread() is threading.main_thread()
        jobs = SimpleQueue[Callable[[], None] | None]()  # None tells a thread to end
        num_threads = 0
        runs_inline = self.in_main_thread

        def serve() -> None:
            while job := jobs.get():
                job()

        def submit(job: Callable[[], Any]) -> Future[Any]:
            nonlocal num_threads
            if runs_inline:
                return run_here(job)
            if num_threads < CALLS_AT_ONCE:
                num_threads += 1
                threading.Thread(target=on_this_gpu(serve), daemon=True).start()
            future: Future[Any] = Future()
            jobs.put(partial(copy_context().run, run_into_future, future, job))
            return future

        try:
            yield submit
        finally:
            with suppress(Empty):  # drop the jobs that have not started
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
        future = _submit(session, job)
        self._restart_if_main_thread_needed(session, future)
        return future.result()

    def as_text(self, value: Any) -> str:
        """Convert a result of the user's code to text. As in TRL, a list of text blocks is concatenated."""
        if _is_text_blocks(value):
            return "".join(str(block.get("text")) for block in value)
        return str(value)

    def _restart_if_main_thread_needed(self, session: Session, future: Future[Any]) -> None:
        """Wait for a job; raise StartAgain if it has failed because it needs the main thread."""
        if why := needs_main_thread(future.exception()):
            self.use_main_thread(session, why)

    def use_main_thread(self, session: Session, why: str) -> None:
        """Move the user's code to the main thread and raise StartAgain; do nothing if it is there or cannot move."""
        # ``has_moved``: a call has timed out, and the worker has switched to a new thread. That switch can itself cause
        # an error about threads, which is then no reason to start again.
        if session.worker and not session.worker.has_moved and self._has_main_thread:
            warn_once(
                f"your code for tools needs the main thread, because {why}. The running episodes start again there, "
                "with one call at a time and without --tool_timeout"
            )
            self.in_main_thread = True
            raise StartAgain

    def _wait(self, future: Future[str], *, is_async: bool) -> None:
        """Wait for a call, up to the timeout.

        An ``async`` call enforces its own timeout, but may be queued behind other calls in a shared event loop. The
        wait for it therefore continues as long as any ``async`` calls keep finishing.
        """
        wait([future], self.timeout)
        if not is_async:
            return
        limit = max(self.timeout, MAX_BLOCKED_SECONDS)
        while not wait([future], limit).done:
            if time.monotonic() - self._last_async_result_time >= limit:
                raise UserError(
                    f"an async tool has blocked all others for {limit:g} seconds. Declare it without async."
                )
        self._last_async_result_time = time.monotonic()

    def _call(self, session: Session, call: Call) -> str:
        if call.name == UNREADABLE:
            raise InvalidCall("SyntaxError (the call cannot be read)")
        if call.name not in session.tools:
            raise InvalidCall(f"LookupError (no tool {call.name}; available: {', '.join(session.tools)})")
        if not isinstance(call.arguments, dict):
            raise InvalidCall(NOT_AN_OBJECT)
        return self.as_text(await_if_coroutine(session.tools[call.name](**deepcopy(call.arguments)), self.timeout))

    def _result(self, session: Session, future: Future[str]) -> str:
        """Return a call's result as text. For a failed call, return the error message."""
        error: BaseException | None = CallTimedOut()  # unless the call has ended
        if future.done():
            self._restart_if_main_thread_needed(session, future)
            error = future.exception()
        if error:
            session.num_failed_calls += 1
            text = ERROR + self._describe_failure(error)
        else:
            text = future.result()
            # The tool may have caught an error about its thread, and returned the message as its result.
            if len(text) < _MAX_ERROR_LENGTH and (why := needs_main_thread(text)):
                self.use_main_thread(session, why)
        return text[:MAX_RESULT_LENGTH].encode(errors="replace").decode()  # a lone surrogate becomes "?"

    def _describe_failure(self, error: BaseException) -> str:
        if isinstance(error, CallTimedOut):
            return f"no result within {self.timeout:g} seconds"
        if isinstance(error, InvalidCall):
            return str(error)
        return describe_error(error)


def _submit(session: Session, job: Callable[[], Any]) -> Future[Any]:
    return session.worker.submit(job) if session.worker else run_here(job)


def _is_text_blocks(value: Any) -> bool:
    """Whether a value is a list such as [{"type": "text", "text": "42"}]."""
    if not isinstance(value, list) or not value:
        return False
    return all(isinstance(block, dict) and block.get("type") == "text" for block in value)


def check_calls(samples: Sequence[Sample], *draws: Draw) -> None:
    """Stop a command whose tool or chat template is broken, before it trains on episodes without any result.

    ``draws`` are the sampling calls that produced the samples. Before the error, their episodes are removed from the
    journal (the run's record of finished work), so that a resumed run plays them again.

    Raises:
        UserError: if there is a :func:`common_failure`.
    """
    if failure := common_failure(samples):
        for draw in draws:
            discard_units(draw.name)
        blames_template = _are_nearly_all_aborted(samples)
        remedy = "Use a chat template that accepts these turns" if blames_template else "Mend the tool"
        raise UserError(f"{failure}. {remedy}.")


def _are_nearly_all_aborted(samples: Sequence[Sample]) -> bool:
    num_aborted = sum(bool(sample.episode and sample.aborted) for sample in samples)
    return num_aborted >= max(MIN_FAILED, _NEARLY_ALL * len(samples))


def common_failure(samples: Sequence[Sample]) -> str | None:
    """Describe the error if nearly all episodes were aborted, or nearly all tool calls failed with the same error."""
    if _are_nearly_all_aborted(samples):
        return describe_aborted(samples)
    errors = Counter(error for sample in samples for error in _errors_of_tools(sample))
    if not errors:
        return None
    commonest_error, count = errors.most_common(1)[0]
    num_calls = sum(turn.role == "tool" for sample in samples for turn in sample.turns)
    if count < max(MIN_FAILED, _NEARLY_ALL * num_calls):
        return None
    return f"{count} of {num_calls} tool calls failed alike: {visible(commonest_error[:300])}"


def _errors_of_tools(sample: Sample) -> list[str]:
    """List the errors in an episode that suggest a broken tool, with varying IDs replaced by "...".

    The model's own mistakes do not count. Nor do errors after a successful call: a game raises errors once it is over.
    """
    if not (sample.episode and sample.episode.num_failed_calls):
        return []
    results = [turn.content for turn in sample.turns if turn.role == "tool"]
    tool_names = [call.name for turn in sample.turns for call in turn.calls]
    first_errors = takewhile(lambda text: text.startswith(ERROR), results)
    return [_VARYING_ID.sub("...", text) for text in first_errors if not _is_model_mistake(text, tool_names)]


def _is_model_mistake(result: str, tool_names: Sequence[str]) -> bool:
    """Whether the result of a failed call says that the model wrote an invalid call."""
    error = result.removeprefix(ERROR)
    if error.startswith(_INVALID_CALL_ERRORS):
        return True
    # Python reports wrong arguments with the tool's name: "TypeError (Game.move() missing 1 required ...)".
    any_name = "|".join(map(re.escape, tool_names))
    return bool(re.match(rf"TypeError \(\S*\b({any_name})\(\)", error))
