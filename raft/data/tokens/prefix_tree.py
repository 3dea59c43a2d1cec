"""Prefix sharing: arrange token sequences as a tree, so that a forward pass encodes each shared prefix only once.

Rows of a batch often start alike: with the system message, and with the prompt if they answer the same one. So
``1 2 3 4``, ``1 2 3 7 8`` and ``1 2 3 7 9`` become the segments ``1 2 3``, ``4``, ``7``, ``8`` and ``9``.

:func:`prefix_tree` builds that tree for a *packed* batch, which joins all rows into one without padding.
:func:`plan_batches` is for padded batches, in which only the prefix of a whole group of rows is shared.
"""

from collections import defaultdict
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from itertools import batched, groupby
from typing import Any

MIN_SHARED = 4
"""Minimum tokens of a shared prefix. Shorter ones are repeated, since each segment adds an attention call per layer."""
MAX_COST_FRACTION = 0.9  # share prefixes only if that needs at most this fraction of the unshared positions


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
    """A segment with its content: the tokens ``rows[row][start:end]``. ``parent`` is as in :class:`Segment`."""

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
        The pieces, depth first. Each row ends with an unshared piece, and these leaves are in the order of the rows.
    """
    pieces: list[Piece] = []

    def add_subtree(indices: Sequence[int], start: int, parent: int | None) -> None:
        """Add the tokens of the rows ``indices``, from position ``start`` on."""
        first = indices[0]
        if len(indices) == 1:
            pieces.append(Piece(first, start, len(rows[first]), parent))
            return
        prefix_end = common_prefix_length([rows[i][: shareable[i]] for i in indices])
        if prefix_end - start >= MIN_SHARED:
            pieces.append(Piece(first, start, prefix_end, parent))
            start, parent = prefix_end, len(pieces) - 1

        def next_token(i: int) -> int:
            # A row that cannot share this token gets a unique negative key, and so its own branch.
            return rows[i][prefix_end] if prefix_end < shareable[i] else -1 - i

        for _, branch in groupby(indices, key=next_token):
            add_subtree([*branch], start, parent)

    if rows:
        add_subtree(range(len(rows)), 0, None)
    return pieces


def paths_of(tree: Sequence[Segment]) -> list[list[int]]:
    """List the columns of the packed row that lead to the end of each segment.

    A root of 3 tokens with two children of 1 token each gives [[0, 1, 2], [0, 1, 2, 3], [0, 1, 2, 4]].
    """
    paths, start = list[list[int]](), 0
    for segment in tree:
        before = paths[segment.parent] if segment.parent is not None else []
        paths.append([*before, *range(start, start + segment.length)])
        start += segment.length
    return paths


def plan_batches(
    rows: Sequence[Sequence[int]], groups: Sequence[Hashable], *, batch_size: int, sharing: bool = True
) -> list[list[int]]:
    """Divide row indices into padded batches: by length, or by group if sharing a group's prefix saves enough work.

    Args:
        groups: one label per row. Rows of a group should share a prefix, as responses to the same prompt do.
        sharing: whether prefixes may be shared.
    """
    longest_first = sorted(range(len(rows)), key=lambda i: (-len(rows[i]), i))
    by_length = [[*batch] for batch in batched(longest_first, batch_size, strict=False)]
    if not sharing or len(set(groups)) == len(rows):
        return by_length

    # The alternative plan keeps each group together, the longest prefixes first.
    members: dict[Hashable, list[int]] = defaultdict(list)
    for i, group in enumerate(groups):
        members[group].append(i)
    # The last token of a row is never shared.
    prefix_length = {group: common_prefix_length([rows[i][:-1] for i in members[group]]) for group in members}
    if 0 in prefix_length.values():
        return by_length
    order = [
        i
        for group in sorted(members, key=lambda group: -prefix_length[group])
        for i in sorted(members[group], key=lambda i: -len(rows[i]))
    ]
    by_group = [[*batch] for batch in batched(order, batch_size, strict=False)]

    def num_positions_with_sharing(batch: list[int]) -> int:
        """Count the positions of two padded passes: one over the distinct prefixes, and one over the rest."""
        prefixes = [prefix_length[group] for group in {groups[i] for i in batch}]
        suffixes = [len(rows[i]) - prefix_length[groups[i]] for i in batch]
        return len(prefixes) * max(prefixes) + len(suffixes) * max(suffixes)

    shared_cost = sum(map(num_positions_with_sharing, by_group))
    unshared_cost = sum(len(batch) * max(len(rows[i]) for i in batch) for batch in by_length)
    return by_group if shared_cost <= MAX_COST_FRACTION * unshared_cost else by_length


def common_prefix_length(sequences: Sequence[Any]) -> int:
    """Return the length of the common prefix of texts or lists."""
    first, last = min(sequences), max(sequences)  # the lexicographic extremes share the shortest prefix
    return next((i for i, (a, b) in enumerate(zip(first, last, strict=False)) if a != b), len(first))
