"""Run a model on a few rows, to compare it with a merged or a repaired copy."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch.nn.utils.rnn import pad_sequence

from raft.models.scoring import ScoringModel


@torch.no_grad()
def outputs(model: Any, rows: Sequence[Sequence[int]], label: int | None) -> torch.Tensor:
    """Run a model on rows of token IDs, in one batch.

    Args:
        label: output of a reward model that is its score; None for a language model.

    Returns:
        Scores (num_rows,), or logits (num_tokens, vocabulary) of all rows.
    """
    ids = pad_sequence([torch.tensor(row) for row in rows], batch_first=True)
    mask = torch.arange(ids.shape[1]) < torch.tensor([[len(row)] for row in rows])
    if label is not None:
        scores: torch.Tensor = ScoringModel(model, label)(input_ids=ids, attention_mask=mask.long())
        return scores
    logits: torch.Tensor = model(input_ids=ids, use_cache=False).logits  # the padding follows the tokens
    return logits[mask].float()
