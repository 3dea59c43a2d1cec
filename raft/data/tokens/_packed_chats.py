"""Pack conversations into rows, as TRL's ``packing`` does."""

from __future__ import annotations

from collections.abc import Sequence

from raft.data.tokens._bins import filled_bins
from raft.data.tokens.compact import compacted
from raft.data.tokens.encoding import TokenRow


def packed_chats(rows: Sequence[TokenRow], max_length: int) -> list[TokenRow]:
    """Join rows with their loss masks and values."""
    bins = filled_bins([len(row.tokens) for row in rows], max_length)
    return [_joined([rows[i] for i in contents]) for contents in bins]


def _joined(rows: Sequence[TokenRow]) -> TokenRow:
    tokens, loss_mask, positions = list[int](), list[bool](), list[int]()
    for row in rows:
        tokens += row.tokens
        loss_mask += row.loss_mask
        positions += row.positions or range(len(row.tokens))
    values = {name: [value for row in rows for value in row.values[name]] for name in rows[0].values}
    return compacted(TokenRow(tokens, loss_mask, positions, values=values))
