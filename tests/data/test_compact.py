"""Rows whose tokens are in arrays read like those with lists."""

import pickle
import tracemalloc
from dataclasses import asdict

from raft.data.tokens.token_rows import pack


def test_compact_rows_are_equal_and_small():
    sizes, rows = {}, {}
    for compact in (True, False):
        tracemalloc.start()
        rows[compact] = pack([range(1000, 2000)] * 20, 2000, compact=compact)
        sizes[compact] = tracemalloc.get_traced_memory()[0] / 20_000
        tracemalloc.stop()
    assert sizes[True] < 11 < 70 < sizes[False]  # bytes per token, with its mask and position
    assert pickle.loads(pickle.dumps(rows[True])) == rows[False]
    assert repr(asdict(rows[True][0])) == repr(asdict(rows[False][0]))
