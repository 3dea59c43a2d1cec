"""Call reward functions that were written for TRL.

TRL's GRPOTrainer passes strings or messages, the trainer's state, and logging functions.

TRL chooses between strings and lists of messages by the format of the data. Here every prompt is a conversation, so
the first call passes instrumented lists (see ``Use``), which reveal the type that the function expects.
"""

import inspect
import linecache
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

from raft.data.messages import Message
from raft.rewards.source import signature_of

CONVERSATIONS = ("prompts", "completions")
SERVICES = ("trainer_state", "log_extra", "log_metric")  # the extra arguments that TRL offers to a function
Logs = dict[str, dict[str, Any]]  # "extra" and "metrics" -> name -> value for one response


@dataclass
class Training:
    """The ``TrainerState`` fields of the current run, and the values that functions log, by ``id(candidate)``."""

    position: dict[str, Any] = field(default_factory=dict)
    logs: dict[int, Logs] = field(default_factory=dict)


current: ContextVar[Training | None] = ContextVar("training", default=None)


@contextmanager
def scoring_at(**position: Any) -> Iterator[dict[int, Logs]]:
    """Make these fields of ``transformers.TrainerState`` available to reward functions, and yield their logs."""
    training = Training(position)
    token = current.set(training)
    try:
        yield training.logs
    finally:
        current.reset(token)


def services(logs: Sequence[Logs]) -> dict[str, Any]:
    """Build ``trainer_state``, ``log_extra`` and ``log_metric`` for one call. ``logs`` has one entry per response."""
    from transformers import TrainerState

    def log_extra(column: str, values: Sequence[Any]) -> None:
        for response_logs, value in zip(logs, values.tolist() if hasattr(values, "tolist") else values, strict=True):
            response_logs.setdefault("extra", {})[column] = (
                value if isinstance(value, int | float | None) else str(value)
            )

    def log_metric(name: str, value: float) -> None:
        for response_logs in logs:
            response_logs.setdefault("metrics", {}).setdefault(name, []).append(float(value))

    state = TrainerState(**(current.get() or Training({"max_steps": 1})).position)
    return {"trainer_state": state, "log_extra": log_extra, "log_metric": log_metric}


def mentioned_services(function: Callable[..., Any], names: Sequence[str] = SERVICES) -> list[str]:
    """List the ``names`` that a function or its file mentions. Passing others could break a loop over ``**columns``."""
    text = source_text(function)
    return [name for name in names if name in text]


def source_text(function: Callable[..., Any]) -> str:
    """Return the signature and constants of a function, and the text of its file."""
    inner = inspect.unwrap(getattr(function, "func", function))
    code = getattr(inner, "__code__", None) or getattr(type(inner).__call__, "__code__", None)
    text = f"{signature_of(function)} {code and code.co_consts}"
    if code:  # inspect.findsource would first look at every imported module
        linecache.checkcache(code.co_filename)
        text += "".join(linecache.getlines(code.co_filename, getattr(inner, "__globals__", None)))
    return text


def as_string(messages: Sequence[Message]) -> str:
    """Return the text of a conversation without its system message."""
    return "\n\n".join(message["content"] for message in messages if message["role"] != "system")


class Use:
    """A record of how a function treats lists of messages.

    Args:
        is_single: whether each list has one message. ``len``, slicing or ``str`` then shows that text was expected.
    """

    def __init__(self, *, is_single: bool) -> None:
        self.is_single, self.reads_messages, self.expects_text = is_single, False, False

    def watched(self, conversations: Sequence[Sequence[Message]]) -> list[Any]:
        """Copy conversations to lists and dictionaries that report to this record."""
        return [_Messages(self, [_Message(self, message) for message in messages]) for messages in conversations]


class _Message(dict[str, str]):
    """A message that records in its ``Use`` whether the function reads it as a dictionary or as text."""

    def __init__(self, use: Use, message: Message) -> None:
        super().__init__(message)
        self._use = use

    def __getattribute__(self, name: str) -> Any:
        if name in ("get", "items", "keys", "values", "copy", "pop", "__reduce_ex__"):
            self._use.reads_messages = True
        return super().__getattribute__(name)

    def __getitem__(self, key: str) -> str:
        self._use.reads_messages = True
        return super().__getitem__(key)

    def __iter__(self) -> Iterator[str]:  # overridden so that dict(message) and ** use the methods above
        return super().__iter__()

    def __eq__(self, other: object) -> bool:
        self._use.expects_text |= isinstance(other, str)  # also for `"word" in completion` and `count`
        self._use.reads_messages |= isinstance(other, dict)
        return super().__eq__(other)

    def __reduce__(self) -> Any:
        return dict, (self.copy(),)


class _Messages(list[Any]):
    """A conversation that records in its ``Use`` whether the function treats it as text."""

    def __init__(self, use: Use, messages: Sequence[Any]) -> None:
        super().__init__(messages)
        self._use = use

    def __getattr__(self, name: str) -> Any:
        self._use.expects_text |= hasattr("", name) and not name.startswith("_")  # the function may catch the error
        raise AttributeError(f"'list' object has no attribute {name!r}")

    def __eq__(self, other: object) -> bool:
        self._use.expects_text |= isinstance(other, str)
        return super().__eq__(other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __add__(self, other: Any) -> Any:
        self._use.expects_text |= isinstance(other, str)
        return super().__add__(other)

    def __radd__(self, other: Any) -> Any:
        self._use.expects_text |= isinstance(other, str)
        return NotImplemented

    def __len__(self) -> int:
        self._use.expects_text |= self._use.is_single
        return super().__len__()

    def __getitem__(self, index: Any) -> Any:
        self._use.expects_text |= self._use.is_single and isinstance(index, slice)
        return super().__getitem__(index)

    def __str__(self) -> str:
        self._use.expects_text |= self._use.is_single
        return repr(self)

    def __bool__(self) -> bool:
        return super().__len__() > 0

    def __reduce__(self) -> Any:
        return list, (self.copy(),)
