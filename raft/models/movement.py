"""Measure how far a model has moved since an earlier moment, without keeping its earlier weights.

A *record* has the most likely next tokens at each response token of a few rows, with their log-probabilities.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, TypedDict

import torch

from raft.data.tokens._token_limit import measuring_groups
from raft.data.tokens.batching import Batching
from raft.data.tokens.encoding import TokenRow
from raft.functional.step_size import top_k_kl
from raft.models.forward import target_logits
from raft.models.logprobs import TARGETS_AT_ONCE

_NUM_RECORDED = 8  # tokens per position


class Record(TypedDict):
    """The predictions of a model on some rows, as JSON values.

    Attributes:
        tokens, logprobs: one list for each response token.
    """

    tokens: list[list[int]]
    logprobs: list[list[float]]


def record_of(model: Any, rows: Sequence[TokenRow], batching: Batching) -> Record:
    """Record the predictions of a model in eval mode."""
    record = Record(tokens=[], logprobs=[])
    for logits in _response_logits(model, rows, batching):
        logprobs, tokens = torch.log_softmax(logits.float(), -1).topk(min(_NUM_RECORDED, logits.shape[-1]))
        record["tokens"] += tokens.tolist()
        record["logprobs"] += logprobs.clamp(min=-1e4).tolist()  # JSON has no -inf
    return record


def kl_since(record: Record, model: Any, rows: Sequence[TokenRow], batching: Batching) -> float:
    """Sum the KL from a model to its earlier record of the same rows over their response tokens, in nats."""
    total = 0.0
    start = 0
    for logits in _response_logits(model, rows, batching):
        part = slice(start, start + len(logits))
        tokens = torch.tensor(record["tokens"][part], device=logits.device)
        logprobs = torch.tensor(record["logprobs"][part], device=logits.device)
        total += float(top_k_kl(logits, tokens, logprobs).sum())
        start = part.stop
    return total


def rounding_kl(record: Record, model: Any, rows: Sequence[TokenRow], batching: Batching) -> float:
    """Measure the KL that rounding alone adds to :func:`kl_since`, for a model that has not changed since its record.

    In bf16, any change of the weights makes later layers round differently. A change of the embeddings in their last
    bit has that effect too, and almost no other.
    """

    def change_last_bit(module: Any, inputs: Any, embeddings: torch.Tensor) -> torch.Tensor:
        return embeddings * (1 + torch.finfo(embeddings.dtype).eps)

    with model.get_input_embeddings().register_forward_hook(change_last_bit):
        return kl_since(record, model, rows, batching)


def _response_logits(model: Any, rows: Sequence[TokenRow], batching: Batching) -> Iterator[torch.Tensor]:
    """Yield the logits (tokens, vocabulary) that predict the response tokens, in slices and always in one order."""
    device = next(model.parameters()).device
    for group in measuring_groups(rows, batching, len(rows)):
        batch = batching.collate([rows[i] for i in group]).to(device)
        logits, labels = target_logits(model, batch)
        targets = (labels >= 0).flatten().nonzero()[:, 0]
        for positions in targets.split(TARGETS_AT_ONCE):
            yield logits.flatten(0, 1)[positions]
