"""Python functions as reward sources: ``package.module:function`` or ``path/to/file.py:function``.

A function is called with the keyword arguments that it names, or with all of them if it has ``**columns``:

    def reward(prompts, responses, **columns) -> list[float]: ...

`prompts` are lists of messages and `responses` are strings; then there are `finish_reasons`, `prompt_tails`,
`response_tokens`, `thoughts`, `final_answers` and every other column of the prompts (None for rows without it).
Functions written for TRL and verl work unchanged: see ``trl_arguments`` and ``verl_functions``. A function may be
async. It returns a number for each response, or None for a response that it cannot judge.
"""

import asyncio
import inspect
import math
import re
import weakref
from collections.abc import Callable, Coroutine, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy
from typing import Any

from raft.core.errors import UserError, brief
from raft.core.terminal import note, warn_once
from raft.data.files import in_memory
from raft.data.messages import assistant
from raft.rewards.batches import Scores, score_in_batches
from raft.rewards.functions import trl_arguments as trl
from raft.rewards.functions.loading import describe, one_line, source_code
from raft.rewards.functions.verl_functions import adapted, is_of_verl, lacks_prompt, marker_in
from raft.rewards.scores import Scale, has_raised, raised
from raft.rewards.source import MIN_FAILED, Candidate, NoScore, RewardSource, of_environment, signature_of
from raft.rewards.spec import RewardSpec
from raft.runs.resume_policy import digest_of_code

PARTS = ("thoughts", "final_answers")  # arguments that hold one part of each response
REST = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)  # *args and **kwargs
FAILURES = (Exception, SystemExit, asyncio.CancelledError)
"""Exceptions of a function that do not end the run, including exit and a cancelled task."""


class FunctionSource(RewardSource):
    """Calls a function with batches of candidates.

    Args:
        function: see the module docstring.
        flag: the flag to name in errors.
        batch_size: maximum responses per call. Batches are consecutive, so responses to one prompt stay together.
    """

    may_be_checker = True

    def __init__(self, function: Callable[..., Any], *, flag: str, batch_size: int) -> None:
        self.function, self.flag, self.batch_size = function, flag, batch_size
        self.is_independent = getattr(function, "independent", False) is True
        self.is_paid = self.is_independent or inspect.iscoroutinefunction(function)  # such functions call services
        self.is_environment_reward = function is of_environment
        try:
            self.parameters = signature_of(function).parameters
        except ValueError:
            raise UserError(f"{flag}: cannot inspect the signature (built-in function?); wrap it in a def.") from None
        is_adapted = is_of_verl(self.parameters)
        if self.is_independent:
            self.patience = self._patience(function, is_adapted=is_adapted)
        self._missing_prompt_hint = f" {lacks_prompt(function)}" if is_adapted and marker_in(function) else ""
        if is_adapted:
            self.function = function = adapted(function, flag)
            self.parameters = signature_of(function).parameters
        required = [
            name for name, param in self.parameters.items() if param.default is param.empty and param.kind not in REST
        ]
        provided = {*available_arguments([]), *trl.SERVICES, *PARTS, "environments"}
        self.needs = {name: "an argument of the function" for name in required if name not in provided}
        # "Services" are TRL's arguments trainer_state, log_extra and log_metric.
        self._services, self._parts = trl.mentioned_services(function), trl.mentioned_services(function, PARTS)
        accepts_environments = any(
            name == "environments" or param.kind is param.VAR_KEYWORD for name, param in self.parameters.items()
        )
        self.reads_environments = accepts_environments and bool(trl.mentioned_services(function, ("environments",)))
        self._environments: dict[int, Any] = {}
        self._episode_key = flag  # the key in Candidate.scores; an agent may set another
        self._takes_strings: dict[str, bool] = {}
        self._logs: dict[int, trl.Logs] = {}
        self._loop: asyncio.AbstractEventLoop | None = None

    def _patience(self, function: Callable[..., Any], *, is_adapted: bool) -> tuple[int, int] | None:
        """Validate an independent function, and return the (batch size, threads) for scoring during sampling.

        Return None if the function must run in the main thread. An *independent* function declares that a response's
        score does not depend on the rest of its batch.
        """
        parameters = signature_of(function).parameters
        takes_all = any(param.kind is param.VAR_KEYWORD for param in parameters.values()) and not is_adapted
        for name in trl.mentioned_services(function, (*trl.SERVICES, "environments")):
            if takes_all or name in parameters:
                raise UserError(f"{self.flag}: got independent = True and a use of {name}, expected only one of them.")
        # Signals work only in the main thread. A function that catches that error would score every response as wrong.
        uses_signals = re.search(r"\b(math_verify|import signal|from signal)\b", trl.source_text(function))
        return None if uses_signals else (self.batch_size, 1)

    def score(
        self, candidates: Sequence[Candidate], *, name: str, progress: str | None = "scoring"
    ) -> list[float | NoScore]:
        """Score candidates, or return the scores that :meth:`score_ending` gave at the end of their episodes."""
        keys = {self._episode_key, self.flag}
        episode_scores = [candidate.scores[key] for candidate in candidates for key in keys if key in candidate.scores]
        if episode_scores:
            return [NoScore(*score) if isinstance(score, list) else score for score in episode_scores]
        logs = self._logs if self._services else None
        scores = score_in_batches(
            candidates, self.score_batch, name=name, batch_size=self.batch_size, progress=progress, logs=logs
        )
        if training := trl.current.get():
            for key, response_logs in self._logs.items():
                for kind, values in response_logs.items():
                    training.logs.setdefault(key, {}).setdefault(kind, {}).update(values)
        self._logs.clear()
        return scores

    def identify(self, spec: RewardSpec, scale: Scale | None) -> str | None:
        """Digest the function's file, but not what that file imports."""
        if spec.target.startswith(("raft.rewards.", "raft.examples.")):
            return None  # the toolkit's own code changes with an upgrade, like that of its rules
        return digest_of_code(source_code(spec.target))

    def score_ending(self, candidates: Sequence[Candidate], environments: list[Any]) -> list[Any]:
        """Score episodes on this rank while their environments exist; :meth:`score` reads the results later."""
        self._environments = dict(zip(map(id, candidates), environments, strict=True))
        scores = self.score_batch(candidates)
        self._environments = {}
        return [[score.reason, score.detail] if isinstance(score, NoScore) else score for score in scores]

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The event loop for all batches, since a client that the function keeps is bound to the first loop it uses."""
        if self._loop is None:
            self._loop = asyncio.new_event_loop()
            weakref.finalize(self, self._loop.close)
        return self._loop

    def score_batch(self, batch: Sequence[Candidate]) -> Scores:
        """Score one batch. If the function raises, retry each response separately, to exclude only the failures.

        Raises UserError if the result is invalid, or if every response fails in a batch of 8 or more. Responses with
        ``is_retry`` do not count towards the 8, since they may all belong to prompts that cannot be scored.
        """
        self._logs.clear()
        try:
            return self._call(batch)
        except UserError:
            raise
        except FAILURES as error:
            scores = [self._score_separately(candidate) for candidate in batch]
            if sum(not candidate.is_retry for candidate in batch) >= MIN_FAILED and all(map(has_raised, scores)):
                message = (
                    f"{self.flag}: raised {describe(error)} for every response of a batch.{self._missing_prompt_hint}"
                )
                raise UserError(message) from error
            return scores

    def _score_separately(self, candidate: Candidate) -> float | NoScore:
        try:
            return self._call([candidate])[0]
        except UserError:
            raise
        except FAILURES as error:
            return raised(error, one_line(error))

    def _call(self, batch: Sequence[Candidate]) -> Scores:
        """Call the function with lists of messages. If it treats them as strings, call it again with strings."""
        undecided = [name for name in trl.CONVERSATIONS if name not in self._takes_strings]
        uses = {name: trl.Use(is_single=name == "completions" and not batch[0].turns) for name in undecided}
        try:
            scores = self._call_with(batch, self._takes_strings, uses)
            if not any(use.expects_text and not use.reads_messages for use in uses.values()):
                return scores
        except (TypeError, AttributeError) as error:
            if any(self._takes_strings.values()) and re.match("string indices|'str' object .* 'get'", str(error)):
                self._takes_strings = dict.fromkeys(trl.CONVERSATIONS, False)  # it does read messages after all
                return self._call_with(batch, {}, {})
            if not re.search("_Message|list", str(error)) or all(use.reads_messages for use in uses.values()):
                raise
        finally:
            self._takes_strings |= {name: False for name, use in uses.items() if use.reads_messages}
        return self._call_with_strings(batch)

    def _call_with_strings(self, batch: Sequence[Candidate]) -> Scores:
        takes_strings = dict.fromkeys(trl.CONVERSATIONS, True) | self._takes_strings
        scores = self._call_with(batch, takes_strings, {})
        self._takes_strings = takes_strings
        names = [name for name in trl.CONVERSATIONS if takes_strings[name]]
        note(f"{self.flag}: the function expects text, so it gets {' and '.join(names)} as strings")
        return scores

    def _call_with(
        self,
        batch: Sequence[Candidate],
        takes_strings: Mapping[str, bool],
        uses: Mapping[str, trl.Use],
        as_arrays: bool = False,
    ) -> Scores:
        logs: list[trl.Logs] = [{} for _ in batch]
        arguments = self._arguments(batch, logs)
        for name in arguments.keys() & trl.CONVERSATIONS:
            if takes_strings.get(name):
                arguments[name] = [*map(trl.as_string, arguments[name])]
            elif name in uses:
                arguments[name] = uses[name].watched(arguments[name])
        try:
            result = self.function(**(in_memory.with_arrays(arguments) if as_arrays else arguments))
            if inspect.isawaitable(result):
                result = self._complete(_await(result))
        except (AttributeError, TypeError) as error:
            if as_arrays or not in_memory.misses_arrays(error):
                raise
            warn_once(
                f"{self.flag}: the function expects arrays, so it is called again with them. {in_memory.ARRAYS_REMEDY}"
            )
            return self._call_with(batch, takes_strings, uses, as_arrays=True)
        self._logs |= {
            id(candidate): response_logs for candidate, response_logs in zip(batch, logs, strict=True) if response_logs
        }
        return as_scores(result, len(batch), self.flag)

    def _complete(self, work: Coroutine[Any, Any, Any]) -> Any:
        """Run a coroutine to its end on this source's event loop."""
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            return self.loop.run_until_complete(work)
        with ThreadPoolExecutor(1) as thread:  # a notebook already runs an event loop in this thread
            return thread.submit(self.loop.run_until_complete, work).result()

    def _arguments(self, batch: Sequence[Candidate], logs: Sequence[trl.Logs]) -> dict[str, Any]:
        available: dict[str, Any] = available_arguments(batch)
        if "prompt_tails" not in self.parameters:  # a function that takes prompt_tails prepends <think> itself
            available["completions"] = [[assistant(candidate.opening + candidate.completion)] for candidate in batch]
        for i, candidate in enumerate(batch):
            if candidate.turns:
                available["completions"][i] = deepcopy([*candidate.turns])
            elif candidate._called:
                available["completions"][i][0]["tool_calls"] = deepcopy(candidate._called.tool_calls)
        for name in self._parts:  # a column of the same name takes precedence
            available.setdefault(
                name, [(item.reading.thoughts if name == PARTS[0] else item.reading.answer) or "" for item in batch]
            )
        if self._environments:
            available["environments"] = [self._environments[id(candidate)] for candidate in batch]
        if self._services:
            available = {
                name: value for name, value in trl.services(logs).items() if name in self._services
            } | available
        var_keyword = [name for name, parameter in self.parameters.items() if parameter.kind is parameter.VAR_KEYWORD]
        for name, parameter in self.parameters.items():
            if parameter.default is parameter.empty and name not in (*available, *var_keyword):
                raise UserError(f"{self.flag}: unknown argument {name}; available: {', '.join(available)}.")
        if var_keyword:
            return available
        return {name: value for name, value in available.items() if name in self.parameters}


def available_arguments(batch: Sequence[Candidate]) -> dict[str, list[Any]]:
    """Collect everything known about a batch by argument name; built-in names take precedence over columns.

    All values are copies, so a function may modify them.
    """
    columns = dict.fromkeys(key for candidate in batch for key in candidate.extra)
    return {column: [deepcopy(candidate.extra.get(column)) for candidate in batch] for column in columns} | {
        "prompts": [[dict(message) for message in candidate.messages] for candidate in batch],
        "responses": [candidate.response for candidate in batch],
        "completions": [[{"role": "assistant", "content": candidate.completion}] for candidate in batch],
        "finish_reasons": [candidate.finish_reason for candidate in batch],
        "prompt_tails": [candidate.prompt_tail for candidate in batch],
        "response_tokens": [_copy(candidate.response_tokens) for candidate in batch],
        "completion_ids": [_copy(candidate.response_tokens) for candidate in batch],
    }


def _copy(tokens: Sequence[int] | None) -> list[int] | None:
    return None if tokens is None else list(tokens)


def as_scores(result: Any, count: int, flag: str) -> Scores:
    """Convert what a function returned to ``count`` scores; raise UserError if it is anything else."""
    if hasattr(result, "tolist"):  # numpy, torch
        result = result.tolist()
    if not isinstance(result, list | tuple):
        raise UserError(f"{flag}: returned {type(result).__name__}, expected a list with one number per response.")
    if len(result) != count:
        raise UserError(f"{flag}: returned {len(result)} scores for {count} responses.")
    return [as_score(value, flag) for value in result]


def as_score(value: Any, flag: str) -> float | NoScore:
    """Convert one score to a float; None, NaN and infinity to NoScore."""
    if value is None:
        return NoScore("returned None")
    try:
        if isinstance(value, str | bytes):
            raise TypeError
        number = float(value)
    except TypeError, ValueError, OverflowError:
        raise UserError(f"{flag}: returned {brief(value)} as a score, expected a number or None.") from None
    return number if math.isfinite(number) else NoScore(f"returned {number}")


async def _await(awaitable: Any) -> Any:
    return await awaitable
