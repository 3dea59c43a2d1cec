"""Loss functions for the engine: a forward pass, then a pure function from ``raft.functional``."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch.utils.checkpoint import checkpoint

from raft.data.tokens._sampled import PLAIN
from raft.data.tokens.batching import Batch
from raft.engine.sums import LossSums
from raft.functional._as_sampled import as_sampled
from raft.functional.losses import sft_loss
from raft.internals._token_rows import has_rows_apart
from raft.internals.of_deepspeed import full_shape, is_partitioned
from raft.internals.patching import patched
from raft.models.forward import head_inputs, read, target_logits

_Head = Callable[[torch.Tensor], torch.Tensor]
MAX_LOGITS = 1 << 26
"""The most logits to compute together. They take 256 MiB in fp32, and the backward pass needs several times as much."""


def next_token_loss(model: Any, batch: Batch) -> LossSums:
    """Compute the loss of supervised fine-tuning: see ``raft.functional.losses.sft_loss``.

    Rows that carry sampling settings are fitted under them: see ``raft.data.tokens._sampled``.

    With a large batch and a large vocabulary, the logits would take more memory than everything else together. They are
    then computed for one chunk of positions at a time, if the model allows it.
    """
    settings = {name: batch.at_targets(name) for name in PLAIN if name in batch.values}
    positions_per_chunk = _positions_per_chunk(model)
    if len(batch.input_ids) * len(batch.columns) > positions_per_chunk:
        in_chunks = partial(
            _loss_in_chunks, targets=batch.targets, settings=settings, positions_per_chunk=positions_per_chunk
        )
        if (loss := _in_place_of_head(model, batch, in_chunks)) is not None:
            return LossSums(loss.sum())

    logits, targets = target_logits(model, batch)
    return LossSums(sft_loss(as_sampled(logits, targets, **settings, limits=None), targets))


def read_in_chunks(model: Any, batch: Batch, reader: Callable[[torch.Tensor, Batch], torch.Tensor]) -> torch.Tensor:
    """Do what ``raft.models.forward.read`` does, but keep no logits in fp32 for the backward pass of a large batch.

    Args:
        reader: maps the logits (B, K, V) at some columns to a few values for each, (B, K, N).
    """
    num_columns = max(1, _positions_per_chunk(model) // len(batch.input_ids))
    if len(batch.columns) <= num_columns:
        return read(model, batch, reader)

    def in_chunks(head: _Head, inputs: torch.Tensor) -> torch.Tensor:
        def values(chunk: torch.Tensor, columns: torch.Tensor) -> torch.Tensor:
            return reader(head(chunk), replace(batch, columns=columns))

        chunks = zip(inputs.split(num_columns, 1), batch.columns.split(num_columns), strict=True)
        return torch.cat([checkpoint(values, *chunk, use_reentrant=False) for chunk in chunks], 1)

    found = _in_place_of_head(model, batch, in_chunks)
    return in_chunks(lambda logits: logits, target_logits(model, batch)[0]) if found is None else found


def _positions_per_chunk(model: Any) -> int:
    vocabulary_size = full_shape(model.get_output_embeddings().weight)[0]
    return max(1, MAX_LOGITS // vocabulary_size)


def _in_place_of_head(
    model: Any, batch: Batch, compute: Callable[[_Head, torch.Tensor], torch.Tensor]
) -> torch.Tensor | None:
    """Call ``compute`` with the output head and its inputs; None if the model must compute its logits itself."""
    head = model.get_output_embeddings()
    # models.forward sets this attribute. It is false if the model changes the head's output, as Gemma 2 does.
    head_gives_logits = getattr(head, "raft_gives_logits", False)
    calls_no_module = type(head) is torch.nn.Linear or has_rows_apart(head)
    if is_partitioned(head.weight) and calls_no_module and head_gives_logits:
        # ZeRO-3 gathers the head's weights at each call, which hangs if the ranks have different numbers of chunks.
        # The chunks therefore run inside one call of the head, which returns their result in place of the logits.
        with patched(head, {"forward": partial(compute, head.forward)}):
            return target_logits(model, batch)[0]
    hidden_states = head_inputs(model, batch)
    return None if hidden_states is None else compute(head, hidden_states)


def _loss_in_chunks(
    head: _Head,
    hidden_states: torch.Tensor,
    *,
    targets: torch.Tensor,
    settings: Mapping[str, torch.Tensor],
    positions_per_chunk: int,
) -> torch.Tensor:
    """Sum the loss over chunks of positions. The backward pass recomputes each chunk's logits instead of storing them.

    Args:
        hidden_states: the inputs of the head, (batch, positions, hidden size).
        targets: (batch, positions).
        settings: the sampling settings of the targets by name, each (batch, positions).

    Returns:
        The loss in the shape (1, 1, 1), so that it can pass through the model as if it were logits.
    """

    def loss_of(limits: list[Any], hidden: torch.Tensor, labels: torch.Tensor, *values: torch.Tensor) -> torch.Tensor:
        logits = as_sampled(head(hidden), labels, **dict(zip(settings, values, strict=True)), limits=limits)
        return sft_loss(logits, labels)

    chunks = (part.flatten(0, 1).split(positions_per_chunk) for part in (hidden_states, targets, *settings.values()))
    losses = [checkpoint(partial(loss_of, []), *chunk, use_reentrant=False) for chunk in zip(*chunks, strict=True)]
    return torch.stack(losses).sum().view(1, 1, 1)
