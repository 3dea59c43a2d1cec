"""Group rows into batches under a limit on tokens, which counts a beginning that they share once.

Training, measurements and memory plans all count here. A row can also be a pair, or several packed documents.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import pairwise
from typing import Any, Protocol

from raft.data.tokens.prefix_tree import MIN_SHARED, common_prefix_length

LONG_BEGINNING = 128
"""Tokens. A list of tools has more, and a chat template's header has fewer."""


class SoftLimit(int):
    """A limit that is only a guess at an efficient size, so it omits a long beginning that all rows of a batch share.

    Such a beginning would otherwise fill the limit, and leave each row a batch of its own. A batch then has at most
    the limit's tokens more than one of its rows. A limit that protects a device's memory is a plain ``int``.
    """


MEASURING_LIMIT = SoftLimit(1024)


class Batcher(Protocol):
    """The part of ``raft.data.tokens.batching.Batching`` that counts tokens."""

    @property
    def beginnings(self) -> Callable[[Any], list[list[int]]] | None:
        """Lists the tokens that each sequence of a row can share; None if the batches share nothing."""

    def size(self, rows: Sequence[Any]) -> int:
        """Count the tokens of a batch without sharing."""

    def arranged(self, rows: Sequence[Any], indices: Iterable[int]) -> list[int]:
        """Sort the indices of rows so that neighbours are best batched together."""

    def sides(self, rows: Sequence[Any], indices: Sequence[int]) -> list[Sequence[int]]:
        """Separate the indices of rows that must not share a batch."""


class Neighbours:
    """Rows in the order of their batches, and the sizes of the batches ``rows[start:stop]``.

    Attributes:
        with_previous: for each row, the tokens that it shares with the row before it.
    """

    def __init__(self, rows: Sequence[Any], batching: Batcher) -> None:
        self._rows, self._batching = rows, batching
        self.with_previous: list[int] = []
        self._within: list[list[int]] = []  # what each row's own sequences share, such as the prompt of a pair
        beginnings = batching.beginnings
        last: list[int] = []
        for row in rows:
            own = sorted(beginnings(row)) if beginnings else [[]]
            self.with_previous.append(common_prefix_length([last, own[0]]))
            self._within.append([*map(common_prefix_length, pairwise(own))])
            last = own[-1]

    def num_tokens(self, start: int, stop: int) -> int:
        """Bound the tokens of a batch. A tree encodes a very short segment again, so the bound allows for one."""
        saved = sum(max(0, length - (MIN_SHARED - 1)) for length in self._shared(start, stop))
        return self._batching.size(self._rows[start:stop]) - saved

    def excess(self, start: int, stop: int, limit: int) -> int:
        """Count the tokens by which a batch exceeds a limit; negative if it has room."""
        common = min(self._shared(start, stop), default=0)
        omitted = common if isinstance(limit, SoftLimit) and common >= LONG_BEGINNING else 0
        return self.num_tokens(start, stop) - omitted - limit

    def _shared(self, start: int, stop: int) -> list[int]:
        return [*self.with_previous[start + 1 : stop], *(length for row in self._within[start:stop] for length in row)]


def num_tokens(rows: Sequence[Any], batching: Batcher) -> int:
    """Bound the tokens of a batch, including padding."""
    return _as_batch(rows, batching).num_tokens(0, len(rows))


def fills(rows: Sequence[Any], batching: Batcher, limit: int) -> bool:
    """Whether a batch has no room left under a limit."""
    return _as_batch(rows, batching).excess(0, len(rows), limit) >= 0


def _as_batch(rows: Sequence[Any], batching: Batcher) -> Neighbours:
    return Neighbours([rows[i] for i in batching.arranged(rows, range(len(rows)))], batching)


def fill_to_limits(
    rows: Sequence[Any], indices: Sequence[int], batching: Batcher, max_rows: int, max_tokens: int
) -> list[list[int]]:
    """Group neighbouring rows into batches within both limits. A longer row gets one of its own."""
    order = batching.arranged(rows, indices)
    neighbours = Neighbours([rows[i] for i in order], batching)
    shared = neighbours.with_previous

    def fits(start: int, stop: int) -> bool:
        return stop - start <= max_rows and neighbours.excess(start, stop, max_tokens) <= 0

    starts = [0]
    for row in range(1, len(order)):
        if fits(starts[-1], row + 1):
            continue
        # The next batch takes along the rows that share much more with this row than with those before them.
        cut = min(range(row, starts[-1], -1), key=shared.__getitem__)
        saves_much = shared[row] - shared[cut] >= LONG_BEGINNING
        starts.append(cut if saves_much and fits(cut, row + 1) else row)
    return [order[start:stop] for start, stop in pairwise([*starts, len(order)])]


def measuring_groups(rows: Sequence[Any], batching: Batcher, max_rows: int) -> list[list[int]]:
    """Divide the indices of all rows into the batches of a measurement, which is not bound by the flags of training."""
    sides = batching.sides(rows, range(len(rows)))
    return [group for side in sides for group in fill_to_limits(rows, side, batching, max_rows, MEASURING_LIMIT)]
