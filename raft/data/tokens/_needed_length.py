"""The ``--max_length`` that a data set needs, judged by its longest rows."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

from raft.data.rows import Row

OUTLIERS = 0.01  # of the rows; a few huge ones must not slow down all steps
NUM_MEASURED = 64  # of the longest other rows
UNIT, LONGEST = 256, 32768  # tokens


def rows_to_measure(rows: Sequence[Row], usual: int) -> list[Row]:
    """Choose the rows that decide; none if the usual limit serves, as it does for plain texts, which are split."""
    if any(row.kind == "text" for row in rows):
        return []
    longest = sorted(rows, key=_num_bytes, reverse=True)[int(OUTLIERS * len(rows)) :][:NUM_MEASURED]
    return longest if longest and _num_bytes(longest[0]) > usual // 2 else []  # the other half is for the template


def needed_length(lengths: Iterable[int], context: int) -> int:
    """Round the tokens of the longest row up."""
    return min(UNIT * math.ceil(max(lengths) / UNIT), context, LONGEST)


def _num_bytes(row: Row) -> int:
    prompt = sum(len(str(message).encode(errors="replace")) for message in row.messages)
    return prompt + max(len((text or "").encode(errors="replace")) for text in (row.chosen, row.rejected))
