"""Let reward functions that were written for TRL or verl run unchanged.

TRL's GRPOTrainer calls ``reward(prompts, completions, trainer_state, log_extra, log_metric, **columns)``. It passes
prompts and completions as strings or as lists of messages, depending on the format of the data. Here every prompt is a
list of messages, so ``MessageUsage`` watches the first call to learn which of the two types the function expects.

verl calls ``compute_score(data_source, solution_str, ground_truth, extra_info)`` for each response.
``wrap_verl_function`` turns such a function into one that scores a batch.
"""

import inspect
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from numbers import Real
from typing import Any

from raft.core.concurrency import await_if_coroutine
from raft.core.errors import UserError
from raft.core.terminal import is_trial, warn_once
from raft.data.messages import Message
from raft.data.nested_values import parse_nested
from raft.rewards.functions.loading import signature_of, source_text, takes_kwargs

CONVERSATION_ARGUMENTS = ("prompts", "completions")
TRAINER_ARGUMENTS = ("trainer_state", "log_extra", "log_metric")
Logs = dict[str, dict[str, Any]]
"""The logged values of one response: ``{"extra": {column: value}, "metrics": {name: [values]}}``."""

VERL_RESPONSE_PARAMETERS = ("solution_str", "solution_strs", "predict_str", "model_output")
"""The names under which verl functions take the response."""
GROUND_TRUTH_COLUMNS = ("reward_model", "ground_truth", "answer")
"""The columns from which a verl function's ``ground_truth`` comes. In ``reward_model``, it is a field."""
_CHAT_MARKER = re.compile(r"Assistant:|ASSISTANT:|<\|im_start\|>assistant|\[/INST\]|<start_of_turn>model|<.Assistant.>")
"""Markers that end a prompt. A function that contains one probably expects the prompt before the response."""
# Warn if a verl function gives its first 64 responses the same score of at most 0, since it may be looking for the
# prompt. If its file has a chat marker, 8 responses suffice.
_NUM_EQUAL, _NUM_EQUAL_WITH_MARKER = 64, 8


@dataclass
class TrainingContext:
    """The values that a run and its reward functions exchange.

    Attributes:
        trainer_state: fields of ``transformers.TrainerState``, such as ``global_step``.
        logs: the values that the functions have logged, by ``id(candidate)``.
    """

    trainer_state: dict[str, Any]
    logs: dict[int, Logs] = field(default_factory=dict)


training_context: ContextVar[TrainingContext | None] = ContextVar("training", default=None)


@contextmanager
def trainer_state_context(**trainer_state: Any) -> Iterator[dict[int, Logs]]:
    """Make these fields of ``transformers.TrainerState`` available to reward functions, and yield their logs."""
    context = TrainingContext(trainer_state)
    with training_context.set(context):
        yield context.logs


def trainer_arguments(logs: Sequence[Logs]) -> dict[str, Any]:
    """Build ``trainer_state``, ``log_extra`` and ``log_metric`` for one call. ``logs`` has one entry per response."""
    from transformers import TrainerState

    def log_extra(column: str, values: Any) -> None:
        if hasattr(values, "tolist"):  # numpy, torch
            values = values.tolist()
        for response_logs, value in zip(logs, values, strict=True):
            json_value = value if isinstance(value, int | float | None) else str(value)
            response_logs.setdefault("extra", {})[column] = json_value

    def log_metric(name: str, value: float) -> None:
        for response_logs in logs:
            response_logs.setdefault("metrics", {}).setdefault(name, []).append(float(value))

    context = training_context.get()
    state = TrainerState(**context.trainer_state) if context else TrainerState(max_steps=1)
    return {"trainer_state": state, "log_extra": log_extra, "log_metric": log_metric}


def conversation_text(messages: Sequence[Message]) -> str:
    """Return the text of a conversation without its system message."""
    return "\n\n".join(message["content"] for message in messages if message["role"] != "system")


@dataclass
class MessageUsage:
    """A record of how a function treats an argument that holds lists of messages.

    Attributes:
        is_single: whether each list has one message, as a completion does. ``len(completion)`` would always be 1, so a
            function that uses ``len``, a slice or ``str`` on such a list expects text.
        reads_messages: whether the function has used a message as a dictionary, as in ``completion[0]["content"]``.
        expects_text: whether it has used a list as a string, as in ``completion.strip()``.
    """

    is_single: bool
    reads_messages: bool = False
    expects_text: bool = False

    def watch(self, conversations: Sequence[Sequence[Message]]) -> list[Any]:
        """Copy conversations to lists and dictionaries that report to this record."""
        return [_Messages(self, [_Message(self, message) for message in messages]) for messages in conversations]


class _Message(dict[str, str]):
    """A message that records in its ``MessageUsage`` whether the function reads it as a dictionary or as text."""

    def __init__(self, usage: MessageUsage, message: Message) -> None:
        super().__init__(message)
        self._usage = usage

    def __getattribute__(self, name: str) -> Any:
        if name in ("get", "items", "keys", "values", "copy", "pop", "__reduce_ex__"):
            self._usage.reads_messages = True
        return super().__getattribute__(name)

    def __getitem__(self, key: str) -> str:
        self._usage.reads_messages = True
        return super().__getitem__(key)

    def __iter__(self) -> Iterator[str]:  # without it, dict(message) and ** would bypass __getitem__
        return super().__iter__()

    def __eq__(self, other: object) -> bool:
        self._usage.expects_text |= isinstance(other, str)  # also for `"word" in completion` and `count`
        self._usage.reads_messages |= isinstance(other, dict)
        return super().__eq__(other)

    def __reduce__(self) -> Any:
        return dict, (self.copy(),)  # copies and pickles are plain dictionaries


class _Messages(list[Any]):
    """A conversation that records in its ``MessageUsage`` whether the function treats it as text."""

    def __init__(self, usage: MessageUsage, messages: Sequence[Any]) -> None:
        super().__init__(messages)
        self._usage = usage

    def __getattr__(self, name: str) -> Any:
        # Lists lack this attribute. Record a method of str, such as strip, now, since the function may catch the error.
        self._usage.expects_text |= hasattr("", name) and not name.startswith("_")
        raise AttributeError(f"'list' object has no attribute {name!r}")

    def __eq__(self, other: object) -> bool:
        self._usage.expects_text |= isinstance(other, str)
        return super().__eq__(other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __add__(self, other: Any) -> Any:
        self._usage.expects_text |= isinstance(other, str)
        return super().__add__(other)

    def __radd__(self, other: Any) -> Any:
        self._usage.expects_text |= isinstance(other, str)
        return NotImplemented

    def __len__(self) -> int:
        self._usage.expects_text |= self._usage.is_single
        return super().__len__()

    def __getitem__(self, index: Any) -> Any:
        self._usage.expects_text |= self._usage.is_single and isinstance(index, slice)
        return super().__getitem__(index)

    def __str__(self) -> str:
        self._usage.expects_text |= self._usage.is_single
        return repr(self)

    def __bool__(self) -> bool:
        return super().__len__() > 0  # bypasses __len__ above, since a truth test does not show that text is expected

    def __reduce__(self) -> Any:
        return list, (self.copy(),)


def is_verl_function(parameters: Mapping[str, inspect.Parameter]) -> bool:
    """Whether a function with these parameters expects verl's arguments."""
    native_names = parameters.keys() & {"responses", "completions", "prompts", "final_answers", "response_tokens"}
    return not native_names and any(name in parameters for name in VERL_RESPONSE_PARAMETERS)


def wrap_verl_function(function: Callable[..., Any], flag: str) -> Callable[..., list[Any]]:
    """Wrap a verl function, per response or batched (``solution_strs``), as a function that TRL could call."""
    signature = signature_of(function)
    is_batched = "solution_strs" in signature.parameters  # all its parameters are then lists, with names in the plural
    accepted_names = {*signature.parameters}
    if takes_kwargs(signature.parameters):
        plural = "s" if is_batched else ""
        accepted_names |= {name + plural for name in ("data_source", "ground_truth", "extra_info")}
    first_scores: list[Real | None] = []
    num_before_warning = _NUM_EQUAL_WITH_MARKER if chat_marker_in(function) else _NUM_EQUAL
    hint = missing_prompt_hint(function)

    def call(arguments: Mapping[str, Any]) -> Any:
        """Call the verl function with those arguments that it accepts."""
        accepted = {name: value for name, value in arguments.items() if name in accepted_names}
        try:
            signature.bind(**accepted)
        except TypeError as error:
            raise UserError(f"{flag}: {error}; available: {', '.join(arguments)}.") from None
        return await_if_coroutine(function(**accepted))

    def log_other_keys(results: Sequence[Any], log_extra: Callable[..., None]) -> None:
        """Record the other keys of results such as ``{"score": 1.0, "acc": True}``."""
        dicts = [result if isinstance(result, Mapping) else {} for result in results]
        for key in dict.fromkeys(key for result in dicts for key in result if key != "score"):
            if getattr(function, "independent", False) is True:
                warn_once(f"{flag}: {key} is not recorded, because an independent function gives only its score")
            else:
                log_extra(key, [result.get(key) for result in dicts])

    def warn_if_constant(scores: Sequence[Any]) -> None:
        """Warn if the first responses of a command all get the same score, and that score is at most 0."""
        if is_trial() or len(first_scores) >= num_before_warning:  # a trial scores the toolkit's own test texts
            return
        first_scores.extend(score if isinstance(score, Real) else None for score in scores)
        if len(first_scores) < num_before_warning or len(set(first_scores)) > 1:
            return
        score = first_scores[0]
        if score is not None and score <= 0:
            warn_once(f"{flag}: the first {len(first_scores)} responses all got {float(score):g}. {hint}")

    def reward(completions: Sequence[Any], log_extra: Callable[..., None], **columns: Any) -> list[Any]:
        """Score a batch in TRL's convention, by calling the verl function."""
        calls = []  # verl's keyword arguments for each response
        for i, messages in enumerate(completions):
            text = "".join(message.get("content") or "" for message in messages)
            row = {name: values[i] for name, values in columns.items()}
            calls.append(_verl_arguments(text, row, signature.parameters, flag))
        if is_batched:
            plural_arguments = {f"{name}s": [arguments[name] for arguments in calls] for name in calls[0]}
            results = list(call(plural_arguments))
        else:
            results = [call(arguments) for arguments in calls]
        log_other_keys(results, log_extra)
        scores = [_verl_score(result) for result in results]
        warn_if_constant(scores)
        return scores

    return reward


def chat_marker_in(function: Callable[..., Any]) -> str | None:
    """Return the first chat marker, such as "Assistant:", in a function's file; None if there is none."""
    match = _CHAT_MARKER.search(source_text(function))
    return match[0] if match else None


def missing_prompt_hint(function: Callable[..., Any]) -> str:
    """Return the hint for a verl function that expects the prompt before the response."""
    name = _response_parameter(signature_of(function).parameters)
    marker = chat_marker_in(function)
    sought = f'"{marker}"' if marker else "a part of the prompt"
    return f"{name} holds only the response, without the prompt. If the function looks for {sought}, remove that step."


def _response_parameter(parameters: Collection[str]) -> str:
    return next(name for name in VERL_RESPONSE_PARAMETERS if name in parameters)


def _verl_arguments(text: str, row: Mapping[str, Any], parameters: Collection[str], flag: str) -> dict[str, Any]:
    """Build verl's keyword arguments for one response, from its text and its prompt's columns."""
    needs_ground_truth = any(name.startswith("ground_truth") for name in parameters)
    if needs_ground_truth and row.keys().isdisjoint(GROUND_TRUTH_COLUMNS):
        raise UserError(
            f"{flag}: no prompt has a ground truth, expected the column reward_model, ground_truth or answer."
        )
    reward_model = parse_nested(row.get("reward_model"))
    nested_truth = reward_model.get("ground_truth") if isinstance(reward_model, Mapping) else None
    truths = (nested_truth, row.get("ground_truth"), row.get("answer"))
    return {
        # The singular, such as solution_str. For a batched function, the caller adds an "s" to every key.
        _response_parameter(parameters).removesuffix("s"): text,
        "ground_truth": next((truth for truth in truths if truth is not None), None),
        "data_source": row.get("data_source"),
        "extra_info": parse_nested(row.get("extra_info")) or {},
    }


def _verl_score(result: Any) -> Any:
    """Extract the score from a verl result: a dictionary with ``score``, a tuple, or a number."""
    if isinstance(result, Mapping) and "score" in result:
        return result["score"]
    return result[0] if isinstance(result, tuple | list) and result else result
