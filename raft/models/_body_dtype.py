"""Gives the body of a reward model its compute dtype, while its head stays exact."""

from __future__ import annotations

from typing import Any

import torch

from raft.core.config import LoraConfig, ModelConfig
from raft.models._on_disk import is_on_demand
from raft.models.loading import cast
from raft.models.scoring import has_own_forward, has_score_head


def loads_narrow(model: ModelConfig, lora: LoraConfig) -> bool:
    """Whether training can start from a body in bf16. DoRA, PiSSA and OLoRA compute their start from it in fp32."""
    return model.dtype == "bf16" and not (lora.use_lora and (lora.use_dora or lora.changes_base))


def cast_body(classifier: Any, dtype: torch.dtype) -> None:
    """Cast a classifier in place. If it was loaded with ``on_disk``, its body is never in fp32 all at once.

    An encoder stays in fp32, because its head is more than a linear layer. A model's own code expects one dtype.
    """
    if has_own_forward(classifier):
        cast(classifier, dtype)
    elif has_score_head(classifier):
        for part in classifier.children():
            cast(part, torch.float32 if part is classifier.score else dtype)
    if is_on_demand(classifier):
        others = [weight for weight in classifier.parameters() if weight.dtype == torch.float32]
        cast(torch.nn.ParameterList(others), torch.float32)
