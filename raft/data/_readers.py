"""The readers of a task's columns, besides the model."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

Reads = Callable[[str], bool]


@dataclass(frozen=True)
class Readers:
    """Answers the loader's questions about a column.

    Attributes:
        reads: whether anything reads it. Such a column is not noted as unused.
        names: whether a reward asks for it by its name, perhaps as the answer.
    """

    reads: Reads = lambda name: False
    names: Reads = lambda name: False


NO_READERS = Readers()
