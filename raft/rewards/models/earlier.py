"""Translate the format of a stored run into the assumptions about its reward models."""

from __future__ import annotations

from raft.core.versions import Since


def assumes_bos(version: int | None = None) -> bool:
    """Whether a reward model without a contract gets the BOS that only its tokenizer adds."""
    return Since.BOS_OF_TOKENIZER.applies(version)
