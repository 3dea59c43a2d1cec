"""Train as the release that started a run did, so that the resumed run takes the same steps."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from raft.core import distributed
from raft.core.versions import Since
from raft.data.tokens.batching import Batching, row_length
from raft.engine.router_loss import with_router_loss
from raft.engine.sums import LossFn


def trained_tokens(current: Callable[[Any], Sequence[int]]) -> Callable[[Any], Sequence[int]]:
    """Return the function that lists the tokens whose embeddings LoRA trains too. Up to format 3, there are none."""
    if Since.TRAINED_END_TOKEN.applies():
        return current
    return lambda model: ()


def loss_completion() -> Callable[[LossFn, Any], LossFn]:
    """Return the function that adds a model's own terms to a loss. Format 2 trains without the router's loss."""
    if Since.ROUTER_LOSS.applies():
        return with_router_loss
    return lambda loss_fn, module: loss_fn


def row_batching(current: Batching, *, recomputes: bool) -> Batching:
    """Return the batching of packed rows. Where format 2 padded them, its journal has batches of similar length."""
    if _was_padded(recomputes):
        return replace(current, order=None)
    return current


def pair_batching(current: Batching, *, recomputes: bool) -> Batching:
    """Return the batching of packed pairs, as :func:`row_batching` does for rows."""
    if _was_padded(recomputes):
        return Batching(lambda pair: sum(map(row_length, pair.rows)) - pair.prompt_length, current.collate)
    return current


def _fuses_adapters() -> bool:
    """Whether LoRA in fp32 adds its output within a product, which rounds otherwise than peft."""
    return Since.FUSED_ADAPTERS.applies()


def _was_padded(recomputes: bool) -> bool:
    """Format 2 packed rows only on CPUs, and without gradient checkpointing."""
    return not Since.TREES_ON_GPUS.applies() and (recomputes or distributed.device().type != "cpu")
