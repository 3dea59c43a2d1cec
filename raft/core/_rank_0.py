"""Work that only the first rank does, and whose result all ranks need."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from raft.core import distributed
from raft.core.errors import UserError

T = TypeVar("T")


def from_rank_0(work: Callable[[], T]) -> T:
    """Do work on rank 0 only, such as reading its files. All ranks return its result, or raise its UserError."""
    if distributed.world_size() == 1:
        return work()
    outcome: Any = None
    if distributed.is_main():
        try:
            with distributed.alone():
                outcome = work()
        except UserError as error:
            outcome = error
    outcome = distributed.broadcast(outcome)
    if isinstance(outcome, UserError):
        raise outcome
    return outcome
