"""Loss functions for the engine: a forward pass, then a pure function from ``raft.functional``."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch.utils.checkpoint import checkpoint

from raft.data.tokens.batching import Batch
from raft.engine.sums import LossSums
from raft.functional.losses import sft_loss
from raft.internals.of_deepspeed import full_shape, is_partitioned, patched
from raft.models.forward import head_inputs, target_logits

MAX_LOGITS = 1 << 26
"""Logits that are in memory together: 256 MiB in fp32, and the backward pass needs several times as much."""


def next_token_loss(model: Any, batch: Batch) -> LossSums:
    """Supervised fine-tuning loss: see ``raft.functional.losses.sft_loss``.

    Large batches and vocabularies have more logits than everything else together. They are then computed in chunks, and
    again in the backward pass.
    """
    head = model.get_output_embeddings()
    num_positions = len(batch.input_ids) * len(batch.columns)
    vocabulary = full_shape(head.weight)[0]
    rows_per_chunk = max(1, MAX_LOGITS // vocabulary)

    def in_chunks(logits_of: Callable[[torch.Tensor], torch.Tensor], inputs: torch.Tensor) -> torch.Tensor:
        parts = (tensor.flatten(0, 1).split(rows_per_chunk) for tensor in (inputs, batch.targets))
        losses = [
            checkpoint(lambda part, labels: sft_loss(logits_of(part), labels), *chunk, use_reentrant=False)
            for chunk in zip(*parts, strict=True)
        ]
        return torch.stack(losses).sum().view(1, 1, 1)

    if num_positions > rows_per_chunk:
        if is_partitioned(head.weight) and type(head) is torch.nn.Linear and getattr(head, "raft_gives_logits", False):
            # ZeRO-3 gathers the head at each call, and ranks have different numbers of chunks: all are one call.
            with patched(head, {"forward": partial(in_chunks, head.forward)}):
                return LossSums(target_logits(model, batch)[0].sum())
        if (inputs := head_inputs(model, batch)) is not None:
            return LossSums(in_chunks(head, inputs).sum())
    return LossSums(sft_loss(*target_logits(model, batch)))
