"""Decide which documents share a row."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Sequence


def filled_bins(lengths: Sequence[int], max_length: int) -> list[list[int]]:
    """Return the indices in each row: see :func:`raft.data.tokens.encoding.pack`."""
    bins: list[list[int]] = []
    free: list[tuple[int, int]] = []  # tokens left and index of the rows that are not full, sorted
    for document, length in sorted(enumerate(lengths), key=lambda item: -item[1]):
        place = bisect_left(free, (length, -1))  # the document fits into this row and all later ones
        if place == len(free):
            num_free, index = max_length, len(bins)
            bins.append([])
        else:
            num_free, index = free.pop(place)
        bins[index].append(document)
        if num_free > length:
            insort(free, (num_free - length, index))
    return bins
