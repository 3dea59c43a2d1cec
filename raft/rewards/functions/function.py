"""Python functions as reward sources: ``package.module:function`` or ``path/to/file.py:function``.

A function is called with the keyword arguments that it names, or with all of them if it has ``**columns``:

    def reward(prompts, responses, **columns) -> list[float]: ...

`prompts` are lists of messages and `responses` are strings; then there are `finish_reasons`, `prompt_tails`,
`response_tokens`, `thoughts`, `final_answers` and every other column of the prompts (None for rows without it).
Functions written for TRL and verl work unchanged: see ``trl_and_verl``. A function may be async. It returns a number
for each response, or None for a response that it cannot judge.

``OPTIONAL_ARGUMENTS`` are passed only if their names occur in the function's source file. ``prompts`` and TRL's
``completions`` are lists of messages, but become strings if the function turns out to treat them as strings.
"""

import asyncio
import inspect
import math
import re
import weakref
from collections.abc import Awaitable, Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy
from functools import cached_property
from typing import Any

from raft.core.concurrency import on_this_gpu
from raft.core.errors import UserError, brief
from raft.core.terminal import is_trial, note, warn_once
from raft.data.files import in_memory
from raft.data.messages import assistant
from raft.rewards.batches import score_in_batches
from raft.rewards.functions.loading import (
    describe_error,
    short_message,
    signature_of,
    source_code,
    source_text,
    takes_kwargs,
)
from raft.rewards.functions.trl_and_verl import (
    CONVERSATION_ARGUMENTS,
    TRAINER_ARGUMENTS,
    Logs,
    MessageUsage,
    chat_marker_in,
    conversation_text,
    is_verl_function,
    missing_prompt_hint,
    trainer_arguments,
    training_context,
    wrap_verl_function,
)
from raft.rewards.source import (
    MIN_FAILED,
    Candidate,
    EarlyScoring,
    NoScore,
    RewardSource,
    Scale,
    Scores,
    has_raised,
    of_environment,
    raised,
    score_as_json,
    score_from_json,
)
from raft.rewards.spec import RewardSpec
from raft.runs.provenance import digest_of_code

OPTIONAL_ARGUMENTS = (*TRAINER_ARGUMENTS, "thoughts", "final_answers", "environments")
"""Arguments that a function gets only if its file mentions them. They could break a loop over ``**columns``."""
FUNCTION_ERRORS = (Exception, SystemExit, asyncio.CancelledError)
"""Exceptions of a function that do not end the run, including exit and a cancelled task."""


class FunctionSource(RewardSource):
    """A reward source that calls a function with batches of candidates.

    A function with the attribute ``independent = True`` declares that a response's score does not depend on the rest
    of its batch. It can then start to score while the policy is still sampling.

    Args:
        flag: the flag to name in errors.
        batch_size: maximum responses per call. Batches are consecutive, so responses to one prompt stay together.

    Attributes:
        reads_environments: whether the function takes ``environments``. An environment exists only during its episode,
            so the agent calls :meth:`score_finished_episodes`, and stores each result in ``Candidate.scores``.
        episode_key: the key of that result in ``Candidate.scores``.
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

        # Search the function's file for the optional arguments, and for code that cannot run in a background thread.
        code = source_text(function)
        self._mentioned = [name for name in OPTIONAL_ARGUMENTS if name in code]
        if self.is_independent:
            self._check_independent()
            # Score in a background thread, unless the file uses signals, as math_verify does for its timeouts. Signals
            # raise an error outside the main thread, and a function that catches it would score everything as wrong.
            if not re.search(r"\b(math_verify|import signal|from signal)\b", code):
                self.early_scoring = EarlyScoring(batch_size, num_threads=1)

        # Adapt a function that was written for verl.
        self._error_hint = ""
        if is_verl_function(self.parameters):
            self.function = wrap_verl_function(function, flag)
            self.parameters, self._mentioned = signature_of(self.function).parameters, ["log_extra"]
            if chat_marker_in(function):  # it looks for a marker such as "Assistant:", and so expects the prompt too
                self._error_hint = f" {missing_prompt_hint(function)}"

        # Every required parameter that the toolkit does not provide must be a column of the prompts.
        provided = {*_standard_arguments([]), *OPTIONAL_ARGUMENTS}  # an empty batch gives just the built-in names
        self.needs = {
            name: "an argument of the function"
            for name, parameter in self.parameters.items()
            if _is_required(parameter) and name not in provided
        }
        accepts_environments = "environments" in self.parameters or takes_kwargs(self.parameters)
        self.reads_environments = accepts_environments and "environments" in self._mentioned
        self.episode_key = flag
        self._environments: dict[int, Any] = {}  # by id(candidate)
        self._logs: dict[int, Logs] = {}  # by id(candidate)
        self._takes_strings: dict[str, bool] = {}  # for "prompts" and "completions", once a call has revealed it

    def _check_independent(self) -> None:
        """Raise UserError if the function uses an argument that is not available while the policy is sampling."""
        accepts_all = takes_kwargs(self.parameters) and not is_verl_function(self.parameters)
        for name in (*TRAINER_ARGUMENTS, "environments"):
            if name in self._mentioned and (accepts_all or name in self.parameters):
                raise UserError(f"{self.flag}: got independent = True and a use of {name}, expected only one of them.")

    def identify(self, spec: RewardSpec, scale: Scale | None) -> str | None:
        """Digest the function's file, but not what that file imports."""
        if spec.target.startswith(("raft.rewards.", "raft.examples.")):
            return None  # the toolkit's own code changes with an upgrade, like that of its rules
        return digest_of_code(source_code(spec.target))

    def score(self, candidates: Sequence[Candidate], *, name: str, progress: str | None = "scoring") -> Scores:
        """Score candidates. Multi-turn episodes with tools may have been scored when they ended; reuse those scores."""
        keys = {self.episode_key, self.flag}
        episode_scores = [candidate.scores[key] for candidate in candidates for key in keys if key in candidate.scores]
        if episode_scores:
            return [score_from_json(score) for score in episode_scores]
        scores = score_in_batches(
            candidates, self.score_batch, name=name, batch_size=self.batch_size, progress=progress, logs=self._logs
        )
        if context := training_context.get():  # hand what the function has logged to the training run
            for candidate_id, response_logs in self._logs.items():
                for kind, values in response_logs.items():
                    context.logs.setdefault(candidate_id, {}).setdefault(kind, {}).update(values)
        self._logs.clear()
        return scores

    def score_finished_episodes(self, candidates: Sequence[Candidate], environments: list[Any]) -> list[Any]:
        """Score episodes on this rank while their environments exist, and return the scores as JSON."""
        self._environments = dict(zip(map(id, candidates), environments, strict=True))
        scores = self.score_batch(candidates)
        self._environments = {}
        return [score_as_json(score) for score in scores]

    def score_batch(self, batch: Sequence[Candidate]) -> Scores:
        """Score one batch. If the function raises, retry each response separately, to exclude only the failures.

        Raises UserError if the result is invalid, or if every response fails in a batch of ``MIN_FAILED`` or more.
        Responses with ``is_retry`` do not count towards that size: earlier responses to their prompts have failed, so
        the fault may lie with those prompts.
        """
        self._logs.clear()
        try:
            return self._call_with_expected_types(batch)
        except UserError:
            raise
        except FUNCTION_ERRORS as error:
            scores = [self._score_separately(candidate) for candidate in batch]
            num_first_tries = sum(not candidate.is_retry for candidate in batch)
            if num_first_tries >= MIN_FAILED and all(map(has_raised, scores)):
                raise UserError(
                    f"{self.flag}: raised {describe_error(error)} for every response of a batch.{self._error_hint}"
                ) from error
            return scores

    def _score_separately(self, candidate: Candidate) -> float | NoScore:
        try:
            return self._call_with_expected_types([candidate])[0]
        except UserError:
            raise
        except FUNCTION_ERRORS as error:
            return raised(error, short_message(error))

    def _call_with_expected_types(self, batch: Sequence[Candidate]) -> Scores:
        """Call the function with lists of messages. If it treats them as strings, call it again with strings.

        ``completion[0]["content"]`` shows that a function expects messages, and ``completion.strip()`` that it expects
        strings. ``_takes_strings`` keeps the answer for later batches.
        """
        # Each MessageUsage watches an argument whose expected type is still unknown.
        usages = {
            name: MessageUsage(is_single=name == "completions" and not batch[0].turns)
            for name in CONVERSATION_ARGUMENTS
            if name not in self._takes_strings
        }
        try:
            scores = self._call(batch, self._takes_strings, usages)
            wants_strings = any(usage.expects_text and not usage.reads_messages for usage in usages.values())
            if not wants_strings:
                return scores
        except (TypeError, AttributeError) as error:
            # Python's errors for "text"["content"] and "text".get("content").
            used_string_as_message = re.match("string indices|'str' object .* 'get'", str(error))
            if used_string_as_message and any(self._takes_strings.values()):  # strings were the wrong guess
                self._takes_strings = dict.fromkeys(CONVERSATION_ARGUMENTS, False)
                return self._call(batch, takes_strings={}, usages={})
            # Try strings only if the error names a type that MessageUsage passes, as "'list' object has no attribute
            # 'strip'" does, and some argument was not read as messages. Any other error is the function's own.
            is_about_messages = re.search("_Message|list", str(error))
            if not is_about_messages or all(usage.reads_messages for usage in usages.values()):
                raise
        finally:  # remember the arguments that the function has read as messages
            self._takes_strings |= {name: False for name, usage in usages.items() if usage.reads_messages}

        # The function expects text. Pass strings for each argument that it has not read as messages. If this call
        # succeeds, later batches get the same types.
        takes_strings = dict.fromkeys(CONVERSATION_ARGUMENTS, True) | self._takes_strings
        scores = self._call(batch, takes_strings, usages={})
        self._takes_strings = takes_strings
        names = [name for name in CONVERSATION_ARGUMENTS if takes_strings[name]]
        if not is_trial():
            note(f"{self.flag}: the function expects text, so it gets {' and '.join(names)} as strings")
        return scores

    def _call(
        self,
        batch: Sequence[Candidate],
        takes_strings: Mapping[str, bool],
        usages: Mapping[str, MessageUsage],
        as_arrays: bool = False,
    ) -> Scores:
        """Call the function once, collect what it logs, and validate its scores.

        Args:
            takes_strings: whether to pass ``prompts`` and ``completions`` as strings, by name.
            usages: the watchers that record how the function treats those two arguments.
            as_arrays: pass columns that were arrays in the user's data as arrays again, instead of lists. The call is
                repeated with this option if it fails for lack of arrays.
        """
        logs: list[Logs] = [{} for _ in batch]
        arguments = self._arguments(batch, logs)
        for name in arguments.keys() & CONVERSATION_ARGUMENTS:
            if takes_strings.get(name):
                arguments[name] = [conversation_text(messages) for messages in arguments[name]]
            elif name in usages:
                arguments[name] = usages[name].watch(arguments[name])
        try:
            result = self.function(**(in_memory.with_arrays(arguments) if as_arrays else arguments))
            if inspect.isawaitable(result):
                result = self._wait_for(result)
        except (AttributeError, TypeError) as error:
            if as_arrays or not in_memory.misses_arrays(error):
                raise
            warn_once(
                f"{self.flag}: the function expects arrays, so it is called again with them. {in_memory.ARRAYS_REMEDY}"
            )
            return self._call(batch, takes_strings, usages, as_arrays=True)
        for candidate, response_logs in zip(batch, logs, strict=True):
            if response_logs:
                self._logs[id(candidate)] = response_logs
        return as_scores(result, len(batch), self.flag)

    @cached_property
    def _loop(self) -> asyncio.AbstractEventLoop:
        """The event loop for all batches, since a client that the function keeps is bound to the first loop it uses."""
        loop = asyncio.new_event_loop()
        weakref.finalize(self, loop.close)
        return loop

    def _wait_for(self, result: Awaitable[Any]) -> Any:
        """Run an async function to its end on this source's event loop."""

        async def wait() -> Any:
            return await result

        try:
            asyncio.get_running_loop()
        except RuntimeError:
            return self._loop.run_until_complete(wait())
        with ThreadPoolExecutor(1) as thread:  # a notebook already runs an event loop in this thread
            return thread.submit(on_this_gpu(self._loop.run_until_complete), wait()).result()

    def _arguments(self, batch: Sequence[Candidate], logs: Sequence[Logs]) -> dict[str, Any]:
        """Return the keyword arguments that the function accepts; raise UserError if it requires an unknown one."""
        # A completion starts with any <think> that the chat template wrote, unless the function takes prompt_tails, in
        # which it finds that tag itself.
        available: dict[str, Any] = _standard_arguments(batch, with_opening="prompt_tails" not in self.parameters)
        if "thoughts" in self._mentioned:  # a column of the same name takes precedence
            available.setdefault("thoughts", [candidate.reading.thoughts or "" for candidate in batch])
        if "final_answers" in self._mentioned:
            available.setdefault("final_answers", [candidate.reading.answer or "" for candidate in batch])
        if self._environments:
            available["environments"] = [self._environments[id(candidate)] for candidate in batch]
        if any(name in self._mentioned for name in TRAINER_ARGUMENTS):
            from_trainer = {name: value for name, value in trainer_arguments(logs).items() if name in self._mentioned}
            available = from_trainer | available
        for name, parameter in self.parameters.items():
            needs_value = parameter.default is parameter.empty and parameter.kind is not parameter.VAR_KEYWORD
            if needs_value and name not in available:
                raise UserError(f"{self.flag}: unknown argument {name}; available: {', '.join(available)}.")
        if takes_kwargs(self.parameters):
            return available
        return {name: value for name, value in available.items() if name in self.parameters}


def _is_required(parameter: inspect.Parameter) -> bool:
    is_variadic = parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
    return parameter.default is parameter.empty and not is_variadic


def _standard_arguments(batch: Sequence[Candidate], *, with_opening: bool = True) -> dict[str, list[Any]]:
    """Return the arguments that every function can take; built-in names take precedence over columns.

    All values are copies, so a function may modify them.

    Args:
        with_opening: start each of ``completions`` with the ``<think>`` that the chat template wrote, if any.
    """
    columns = dict.fromkeys(key for candidate in batch for key in candidate.extra)
    return {column: [deepcopy(candidate.extra.get(column)) for candidate in batch] for column in columns} | {
        "prompts": [[dict(message) for message in candidate.messages] for candidate in batch],
        "responses": [candidate.response for candidate in batch],
        "completions": [_completion_messages(candidate, with_opening=with_opening) for candidate in batch],
        "finish_reasons": [candidate.finish_reason for candidate in batch],
        "prompt_tails": [candidate.prompt_tail for candidate in batch],
        "response_tokens": [_copy_tokens(candidate.response_tokens) for candidate in batch],
        "completion_ids": [_copy_tokens(candidate.response_tokens) for candidate in batch],
    }


def _completion_messages(candidate: Candidate, *, with_opening: bool) -> list[Mapping[str, Any]]:
    """Return a response as TRL passes it: all turns of an episode, or else one message with any tool calls."""
    if candidate.turns:
        return deepcopy(list(candidate.turns))
    opening = candidate.opening if with_opening else ""
    message: dict[str, Any] = assistant(opening + candidate.completion)
    if candidate.called:  # the parsed tool calls
        message["tool_calls"] = deepcopy(candidate.called.tool_calls)
    return [message]


def _copy_tokens(tokens: Sequence[int] | None) -> list[int] | None:
    return None if tokens is None else list(tokens)


def as_scores(result: Any, count: int, flag: str) -> Scores:
    """Convert what a function returned to ``count`` scores; raise UserError if it is anything else."""
    if hasattr(result, "tolist"):  # numpy, torch
        result = result.tolist()
    if not isinstance(result, list | tuple):
        raise UserError(f"{flag}: returned {type(result).__name__}, expected a list with one number per response.")
    if len(result) != count:
        raise UserError(f"{flag}: returned {len(result)} scores for {count} responses.")
    return [_as_score(value, flag) for value in result]


def _as_score(value: Any, flag: str) -> float | NoScore:
    """Convert one score to a float; None, NaN and infinity to NoScore."""
    if value is None:
        return NoScore("returned None")
    try:
        if isinstance(value, str | bytes):  # float() would accept "0.5"
            raise TypeError
        number = float(value)
    except TypeError, ValueError, OverflowError:
        raise UserError(f"{flag}: returned {brief(value)} as a score, expected a number or None.") from None
    return number if math.isfinite(number) else NoScore(f"returned {number}")
