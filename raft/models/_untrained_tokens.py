"""Tokens that a model has never learned, and whether their embeddings can be trained beside LoRA."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from importlib.metadata import version
from typing import Any

import torch
from torch.nn.functional import normalize

from raft.core.config import LoraConfig
from raft.functional.rounding import evenly_spaced
from raft.models.sharding import full_weights

MIN_DISTANCE = 0.1
"""Least distance from a trained token's row to any other, relative to the median distance from the mean row.

<|im_end|> has 0.02 in SmolLM2-135M and 0.2 in its instruction-tuned version; ordinary tokens have about 0.5 or more.
"""
MIN_LIKENESS, MAX_COSINE = 0.4, 0.8
"""Limits for a learned row's highest cosine with another: relative to that of the median token, and absolute.

In SmolLM2, Granite 4.0 and DistilGPT2, random rows reach 0.35 of the median, and noisy copies a cosine of 0.9 or more.
"""
NUM_ORDINARY = 32
WAY_OUT = "For vLLM, merge the adapter with raft merge, or keep it plain with --skip embeddings."


def is_frozen(model: Any, layer: Any, lora: LoraConfig) -> bool:
    """Whether a run changes neither this layer nor one that is tied to it."""
    names = [name for name, module in model.named_modules() if getattr(module, "weight", None) is layer.weight]
    is_target = any(f".{name}".endswith(f".{target}") for name in names for target in lora.lora_target_modules)
    return lora.use_lora and not is_target


def remedy_for_frozen_rows(model: Any) -> str | None:
    """Say what to use if peft could not run an adapter with trained rows: 0.21 drops the output layer's bias."""
    has_bias = getattr(model.get_output_embeddings(), "bias", None) is not None
    return "peft 0.22 or full fine-tuning" if has_bias and version("peft").startswith("0.21.") else None


@torch.no_grad()
def untrained(layer: Any, tokens: Iterable[int | None]) -> list[int]:
    """List the tokens whose row of an embedding or output layer is nearly that of another token, or the mean of all."""
    with full_weights([weight := layer.weight]):
        known = [token for token in tokens if token is not None and token < len(weight)]
        if not (known and weight.is_floating_point()):
            return []
        parts, ids = weight.split(4096), torch.tensor(known, device=weight.device)  # all in fp32 would take gigabytes
        mean = _mean_row(weight)
        from_mean = torch.cat([(part - mean).norm(dim=1) for part in parts])
        rows, nearest = weight[ids] - mean, from_mean[ids]
        for part, others in zip(parts, torch.arange(len(weight), device=ids.device).split(4096), strict=True):
            distances = torch.cdist(rows, part - mean).masked_fill(ids[:, None] == others, torch.inf)
            nearest = nearest.minimum(distances.amin(1))
    return ids[nearest < MIN_DISTANCE * from_mean.median()].tolist()


@torch.no_grad()
def look_learned(head: Any, tokens: Collection[int]) -> bool:
    """Whether all these rows of an output layer look like those of ordinary tokens, and not newly initialised.

    A mean of other rows never has the highest logit, a copy resembles one row closely, and noise resembles none.
    """
    with full_weights([weight := head.weight]):
        if not (tokens and weight.is_floating_point()):
            return True
        ids = torch.cat([torch.tensor([*tokens], device=weight.device), evenly_spaced(weight[:, 0], NUM_ORDINARY)])
        mean = _mean_row(weight)
        lengths = (weight[ids] - mean).norm(dim=1)
        lead = lengths - _highest_projection(weight, ids, lambda rows: rows - mean)
        cosine = _highest_projection(weight, ids, normalize)
        centred = _highest_projection(weight, ids, lambda rows: normalize(rows - mean))
    own, ordinary = slice(len(tokens)), slice(len(tokens), None)
    can_lead = lead[own].min() > MIN_DISTANCE * lengths[ordinary].median()
    has_copy = centred[own].max() > MAX_COSINE
    has_noise = any(one[own].min() < MIN_LIKENESS * one[ordinary].median() for one in (cosine, centred))
    return bool(can_lead and not has_copy and not has_noise)


def _mean_row(weight: torch.Tensor) -> torch.Tensor:
    return torch.stack([part.float().sum(0) for part in weight.split(4096)]).sum(0) / len(weight)


def _highest_projection(
    weight: torch.Tensor, ids: torch.Tensor, prepare: Callable[[torch.Tensor], torch.Tensor]
) -> torch.Tensor:
    """Find how far any other row reaches in the direction of each of these. All rows pass through ``prepare``."""
    directions, highest = normalize(prepare(weight[ids].float())), []
    for others in torch.arange(len(weight), device=ids.device).split(4096):
        projections = directions @ prepare(weight[others].float()).T
        highest.append(projections.masked_fill(ids[:, None] == others, -torch.inf).amax(1))
    return torch.stack(highest).amax(0)
