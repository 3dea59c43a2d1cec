"""Prefix sharing: pack sequences into one row as a tree, and form batches whose shared prefixes count once.

Rows of a batch often start alike: with the system message, and with the prompt if they answer the same one. So
``1 2 3 4``, ``1 2 3 7 8`` and ``1 2 3 7 9`` become the segments ``1 2 3``, ``4``, ``7``, ``8`` and ``9``.
"""

from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Any

MIN_SHARED = 4
"""Minimum tokens of a shared prefix. Shorter ones are repeated, since each segment adds an attention call per layer."""


@dataclass(frozen=True)
class Segment:
    """Consecutive tokens of a packed row.

    Attributes:
        length: number of tokens.
        parent: index of the segment that this one continues; None if it starts a sequence.
    """

    length: int
    parent: int | None = None


@dataclass(frozen=True)
class Piece:
    """Tokens ``start`` to ``end`` of a sequence, as the segment of a tree; ``parent`` as in :class:`Segment`."""

    row: int
    start: int
    end: int
    parent: int | None

    @property
    def segment(self) -> Segment:
        """The segment, without its content."""
        return Segment(self.end - self.start, self.parent)


def prefix_tree(rows: Sequence[Sequence[int]], shareable: Sequence[int]) -> list[Piece]:
    """Arrange sequences as a tree, depth first. Sequences with a common prefix must be adjacent, so sort them first.

    Args:
        rows: token IDs.
        shareable: the number of leading tokens of each row that may be shared; must be less than the row's length.

    Returns:
        The pieces, depth first. Each row ends with a piece of its own; these are in the order of the rows.
    """
    pieces: list[Piece] = []

    def add(part: Sequence[int], start: int, parent: int | None) -> None:
        if len(part) == 1:
            pieces.append(Piece(part[0], start, len(rows[part[0]]), parent))
            return
        common = common_prefix_length([rows[i][: shareable[i]] for i in part])
        if common - start >= MIN_SHARED:
            pieces.append(Piece(part[0], start, common, parent))
            start, parent = common, len(pieces) - 1
        for branch in _branches(part, common):
            add(branch, start, parent)

    def _branches(part: Sequence[int], common: int) -> Iterator[list[int]]:
        """Group the adjacent rows that also share the token at position ``common``."""
        for _, branch in groupby(part, key=lambda i: rows[i][common] if common < shareable[i] else -1 - i):
            yield [*branch]

    if rows:
        add(range(len(rows)), 0, None)
    return pieces


def paths_of(tree: Sequence[Segment]) -> list[list[int]]:
    """List the columns of the packed row that lead to the end of each segment."""
    paths, start = list[list[int]](), 0
    for segment in tree:
        before = paths[segment.parent] if segment.parent is not None else []
        paths.append([*before, *range(start, start + segment.length)])
        start += segment.length
    return paths


MAX_COST_FRACTION = 0.9  # share prefixes only if that needs at most this fraction of the unshared positions


def plan_batches(
    rows: Sequence[Sequence[int]], groups: Sequence[Hashable], *, batch_size: int, sharing: bool = True
) -> list[list[int]]:
    """Divide rows into batches with little padding; keep each group together if sharing its prefix saves enough work.

    Args:
        groups: one label per row. Rows of a group should share a prefix, as responses to the same prompt do.
        sharing: whether prefixes may be shared.
    """
    by_length = _by_length(rows, batch_size)
    if not sharing or len(set(groups)) == len(rows):
        return by_length
    members: dict[Hashable, list[int]] = {}
    for row, group in enumerate(groups):
        members.setdefault(group, []).append(row)
    num_shared = [0] * len(rows)
    for group_rows in members.values():
        length = common_prefix_length([rows[row][:-1] for row in group_rows])  # each row keeps a token of its own
        for row in group_rows:
            num_shared[row] = length
    if min(num_shared) == 0:
        return by_length
    num_unshared = [len(row) - length for row, length in zip(rows, num_shared, strict=True)]
    order = sorted(members.values(), key=lambda group: (-num_shared[group[0]], group[0]))
    ordered = [row for group in order for row in sorted(group, key=lambda row: (-num_unshared[row], row))]
    shared_batches = [ordered[at : at + batch_size] for at in range(0, len(ordered), batch_size)]
    num_positions = sum(
        len({groups[row] for row in batch}) * max(num_shared[row] for row in batch)
        + len(batch) * max(num_unshared[row] for row in batch)
        for batch in shared_batches
    )
    saves_enough = num_positions <= MAX_COST_FRACTION * sum(
        len(batch) * max(len(rows[row]) for row in batch) for batch in by_length
    )
    return shared_batches if saves_enough else by_length


def common_prefix_length(sequences: Sequence[Any]) -> int:
    """Length of the common prefix of texts or lists."""
    first, last = min(sequences), max(sequences)  # the lexicographic extremes share the shortest prefix
    return next((i for i, (a, b) in enumerate(zip(first, last, strict=False)) if a != b), len(first))


def _by_length(rows: Sequence[Sequence[int]], batch_size: int) -> list[list[int]]:
    order = sorted(range(len(rows)), key=lambda i: (-len(rows[i]), i))
    return [order[at : at + batch_size] for at in range(0, len(order), batch_size)]
