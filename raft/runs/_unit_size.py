"""The size of a task's work units, which gives every rank a share and stays the same after a restart."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Any

from raft.core import distributed

JOURNAL: ContextVar[Any] = ContextVar("journal", default=None)
"""The ``raft.runs.journal.Journal`` in use, or None."""


def unit_size(name: str, num_items: int, limit: int) -> int:
    """Choose up to ``limit`` items per unit, on all ranks together. A unit's result must be a list of its items.

    A task that the journal knows keeps its size, so that another number of ranks can use the completed units.
    """
    size = -(-num_items // distributed.world_size())
    if journal := JOURNAL.get():
        units = journal.units_of(name) if distributed.is_main() else ()
        size = distributed.broadcast(next((len(result) for number, _, result in units if number == 0), size))
    return max(1, min(size, limit))
