"""The readers of a task's columns, besides the model."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import Enum

Reads = Callable[[str], bool]


class Role(Enum):
    """The use of a column, which decides how ``raft.data._cells`` decodes it."""

    SHOWN = "a part of the prompt"
    RESPONSE = "the text to train on"
    RESPONSES = "one recorded response, or a list of them"
    ANSWER = "one correct answer"
    ANSWERS = "a correct text, or a list of accepted ones"
    INDEX = "the number of the correct choice"
    JSON = "a correct object"
    STRUCTURE = "a list or an object, such as choices or tests"
    VALUE = "any other reference, whose rule also takes it as text"
    NUMBER = "a number"
    SETTING = "flags for the loss, or settings for the chat template"
    STORED = "a list or an object of a sample that raft has written"


@dataclass(frozen=True)
class Readers:
    """Answers the loader's questions about a column.

    Attributes:
        reads: whether anything reads it. Such a column is not noted as unused.
        names: whether a reward asks for it by its name, perhaps as the answer.
        is_own: whether the user's own code reads it.
        roles: of the columns that built-in rules and samplers read.
        has_rewards: False if only a later command can score the responses.
    """

    reads: Reads = lambda name: False
    names: Reads = lambda name: False
    is_own: Reads = lambda name: False
    roles: Mapping[str, Role] = field(default_factory=dict)
    has_rewards: bool = True


NO_READERS = Readers()
