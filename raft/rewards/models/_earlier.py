"""Translate the format of a stored run into the assumptions about its reward models."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from raft.core.versions import Since


def assumes_bos(version: int | None = None) -> bool:
    """Whether a reward model without a contract gets the BOS that only its tokenizer adds."""
    return Since.BOS_OF_TOKENIZER.applies(version)


def pairs_empty_prompts(version: int) -> bool:
    """Whether a contract of this format reads a text without a prompt as a pair, whose first text is empty."""
    return not Since.SCORES_OF_CARDS.applies(version)


def records_head() -> bool:
    """Whether a run writes ``head_weights`` into its contracts."""
    return Since.RECORDED_HEAD.applies()


def as_digested(contract: Mapping[str, Any]) -> dict[str, Any]:
    """Remove the fields that a contract is older than, so that it keeps its digest."""
    is_absent = {"time": contract["time"] is None, "format": contract["format"] < 3, "bias": not contract["bias"]}
    return {name: value for name, value in contract.items() if not is_absent.get(name)}
