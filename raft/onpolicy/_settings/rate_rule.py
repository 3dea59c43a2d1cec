"""The arithmetic of default learning rates, for the table in ``defaults.py``. Does not import torch.

Adam moves each weight by about the rate, however large the weight is. The usual rates come from models whose weights
are near 0.02, so they hardly change a model whose weights are ten times that. benchmarks/trainers.md measures that.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from raft.core._deciding import Facts, Flags
from raft.core.config import LoraConfig

USUAL_SIZE, LARGEST_USUAL_SIZE = 0.02, 0.06


def rate_scale(flags: Mapping[str, Any]) -> float:
    """Return the factor by which a rate takes the same steps with these LoRA flags as with the default ones.

    A step of Adam changes the merged weights in proportion to alpha, whatever the rank. rsLoRA adds sqrt(rank).
    """
    alpha, rank = flags.get("lora_alpha", LoraConfig.lora_alpha), flags.get("lora_r", LoraConfig.lora_r)
    if not flags.get("use_lora"):
        return 1.0
    is_valid = 0 < alpha < math.inf and rank > 0
    if not is_valid:  # LoraConfig reports it
        return 1.0
    scale = float(LoraConfig.lora_alpha / alpha)
    return scale / math.sqrt(rank) if flags.get("use_rslora") else scale


def has_large_weights(flags: Flags) -> bool:
    """Whether the model's files show weights for which the usual rates are too low."""
    return bool((flags.facts["weight_size"] or 0) > LARGEST_USUAL_SIZE)


def scaled_rate(flags: Flags, highest_factor: float) -> float:
    """Scale the usual rate with the size of the weights."""
    factor = min(flags.facts["weight_size"] / USUAL_SIZE, highest_factor)
    return float(f"{flags.facts['usual_rate'] * factor:.2g}")


def why_scaled(flags: Flags, rate: float) -> str:
    """Give the reason for a rate of :func:`scaled_rate`."""
    factor, size = rate / flags.facts["usual_rate"], flags.facts["weight_size"]
    because = f"the model's weights are large (RMS {size:.2g}, usually {USUAL_SIZE})"
    return f"{factor:.2g} times {_usual(flags['use_lora'])}, because {because}"


def why_usual(facts: Facts, *, use_lora: bool) -> str:
    """Give the reason for a rate that no row has scaled."""
    if not facts.is_taken("weight_size"):
        return _usual(use_lora)
    if (size := facts["weight_size"]) is None:
        return f"{_usual(use_lora)}, because the model's files do not show how large its weights are"
    return f"{_usual(use_lora)}, because the model's weights are not unusually large (RMS {size:.2g})"


def _usual(use_lora: bool) -> str:
    return f"the usual rate {'with' if use_lora else 'without'} LoRA"
