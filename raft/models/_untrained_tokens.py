"""Tokens that a model has never learned, and whether their embeddings can be trained beside LoRA."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch

from raft.core.config import LoraConfig
from raft.models.sharding import full_weights, is_sharded

MIN_DISTANCE = 0.1
"""Least distance from a trained token's row to any other, relative to the median distance from the mean row.

<|im_end|> has 0.02 in SmolLM2-135M and 0.2 in its instruction-tuned version; ordinary tokens have about 0.5 or more.
"""


def is_frozen(model: Any, layer: Any, lora: LoraConfig) -> bool:
    """Whether a run changes neither this layer nor one that is tied to it."""
    names = [name for name, module in model.named_modules() if getattr(module, "weight", None) is layer.weight]
    is_target = any(f".{name}".endswith(f".{target}") for name in names for target in lora.lora_target_modules)
    return lora.use_lora and not is_target


def remedy_for_frozen_rows(model: Any) -> str | None:
    """Say what to use if peft cannot train single rows: it drops the output layer's bias, and does not gather."""
    if getattr(model.get_output_embeddings(), "bias", None) is not None:
        return "full fine-tuning"
    return "ZeRO-2, full fine-tuning" if is_sharded(model) else None


@torch.no_grad()
def untrained(layer: Any, tokens: Iterable[int | None]) -> list[int]:
    """List the tokens whose row of an embedding or output layer is nearly that of another token, or the mean of all."""
    with full_weights([weight := layer.weight]):
        known = [token for token in tokens if token is not None and token < len(weight)]
        if not (known and weight.is_floating_point()):
            return []
        parts, ids = weight.split(4096), torch.tensor(known, device=weight.device)  # all in fp32 would take gigabytes
        mean = torch.stack([part.float().sum(0) for part in parts]).sum(0) / len(weight)
        from_mean = torch.cat([(part - mean).norm(dim=1) for part in parts])
        rows, nearest = weight[ids] - mean, from_mean[ids]
        for part, others in zip(parts, torch.arange(len(weight), device=ids.device).split(4096), strict=True):
            distances = torch.cdist(rows, part - mean).masked_fill(ids[:, None] == others, torch.inf)
            nearest = nearest.minimum(distances.amin(1))
    return ids[nearest < MIN_DISTANCE * from_mean.median()].tolist()
