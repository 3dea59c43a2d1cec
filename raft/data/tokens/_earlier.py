"""Batch the rows of a run as the release that started it did."""

from __future__ import annotations

from raft.core.versions import Since


def shares_beginnings() -> bool:
    """Whether batches are formed by what their rows share. Up to format 10, every row counted in full."""
    return Since.SHARED_BEGINNINGS.applies()
