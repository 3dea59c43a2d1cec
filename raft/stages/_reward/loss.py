"""The loss of `raft reward`."""

from __future__ import annotations

from typing import Any

import torch

from raft.data.tokens.batching import Batch
from raft.engine._by_row import ItemisedSums
from raft.engine.sums import LossFn, LossSums
from raft.functional.losses import bradley_terry_loss
from raft.models.forward import row_scores
from raft.stages.reward_config import PreferenceConfig


def preference_loss(config: PreferenceConfig, *, sign: int = 1) -> LossFn:
    """The Bradley-Terry loss, with accuracy, margin and scores as metrics; ``sign`` is that of the contract.

    Spoiled responses add to the gradient, but to no metric, so that training and held-out metrics stay comparable.
    """

    def of_pairs(chosen: torch.Tensor, rejected: torch.Tensor, margins: torch.Tensor) -> torch.Tensor:
        return bradley_terry_loss(
            chosen,
            rejected,
            margin=config.margin_weight * margins,
            label_smoothing=config.label_smoothing,
            centering=config.centering,
        )

    def loss_fn(model: Any, batch: Batch) -> LossSums:
        scores, margins = row_scores(model, batch), batch.of_pairs["margin"]
        scores, spoiled = (sign * scores).tensor_split([2 * len(margins)])
        chosen, rejected = scores.chunk(2)
        loss = of_pairs(chosen, rejected, margins)
        sums = {
            "accuracy": (chosen > rejected).sum(),  # ties are wrong
            "margin": (chosen - rejected).sum(),
            "score": scores.sum() / 2,
            "score_squared": scores.square().sum() / 2,
        }
        if len(spoiled):
            sums["loss"] = loss
            loss = loss + bradley_terry_loss(chosen[batch.of_pairs["spoiled"]], spoiled)

        def terms() -> dict[str, torch.Tensor]:
            losses = torch.stack([*map(of_pairs, chosen, rejected, margins)])
            return {"loss": losses, "weight": torch.ones_like(losses), "margin": chosen - rejected}

        return ItemisedSums(loss, sums, terms=terms)

    return loss_fn
