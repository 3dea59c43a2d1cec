"""Batches for a model with LongRoPE, which rotates all rows of a batch by the factors of the longest one."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from raft.data.tokens.batching import Batching
from raft.data.tokens.encoding import TokenRow
from raft.models.kv_cache import rope_switch


def split_at_rope_switch(batching: Batching, model: Any) -> Batching:
    """Keep token rows beyond a model's original context out of the batches of shorter rows."""
    switch = rope_switch(model.config)
    if switch is None:
        return batching

    def is_long(row: TokenRow) -> bool:
        return len(row.tokens) > switch and (row.positions is None or max(row.positions) >= switch)

    return replace(batching, is_long=is_long)
