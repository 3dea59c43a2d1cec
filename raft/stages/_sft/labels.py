"""Tell labels from free text."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import compress

from raft.data.tokens.encoding import TokenRow

LONGEST_LABEL = 32  # tokens
SHORT, REPEATED = 0.9, 0.5  # least fractions of the rows


def are_labels(rows: Sequence[TokenRow]) -> bool:
    """Whether nearly all responses are short, and most answer several prompts. Copies of a row count once."""
    distinct = {tuple(row.tokens): row.loss_mask for row in rows}
    counts = Counter(tuple(compress(tokens, loss_mask)) for tokens, loss_mask in distinct.items())
    short = [count for response, count in counts.items() if len(response) <= LONGEST_LABEL]
    repeated = [count for count in short if count > 1]
    are_short = sum(short) >= SHORT * len(distinct)
    are_repeated = len(repeated) > 1 and sum(repeated) >= REPEATED * len(distinct)
    return are_short and are_repeated
