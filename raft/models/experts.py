"""LoRA for mixtures of experts, whose experts were modules in transformers 4 and are one parameter in version 5."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file

from raft.functional.rounding import narrow
from raft.models.adapter_settings import ADAPTER_WEIGHTS, PREFIX, beyond_plain, read_settings
from raft.models.sharding import full_weights

FUSED = dict.fromkeys(("gate_proj", "up_proj", "w1", "w3"), "experts.gate_up_proj")
FUSED |= dict.fromkeys(("down_proj", "w2"), "experts.down_proj") | {"gate": "gate.weight"}
"""Parameters by the names of their former modules."""


def has_fused_experts(model: Any) -> bool:
    """Whether the experts of a layer are one parameter."""
    return any(name.endswith(".experts.down_proj") for name, _ in model.named_parameters())


def fused_targets(model: Any, names: Sequence[str]) -> list[str] | None:
    """Return peft's ``target_parameters`` for a list of modules; peft itself translates only a family's own names."""
    found = {FUSED[name] for name in names if name in FUSED and name != "gate"}
    return sorted(found) if found and has_fused_experts(model) else None


@torch.no_grad()
def add_dense_matrices(model: Any, adapter: str, unexpected: Sequence[str]) -> list[str]:
    """Merge the matrices of dense layers and shared experts, which peft drops when it converts an older adapter.

    Args:
        unexpected: keys that peft has not loaded.

    Returns:
        Those that remain unused.
    """
    settings, layers = read_settings(adapter), dict(model.named_modules())
    if not unexpected or beyond_plain(settings) or settings.get("alpha_pattern"):
        return [*unexpected]
    tensors, remaining = load_file(Path(adapter) / ADAPTER_WEIGHTS), []
    for key in unexpected:
        stem = key.partition(".lora_")[0]
        layer = layers.get(stem.removeprefix(PREFIX))
        down, up = (tensors.get(f"{stem}.lora_{side}.weight") for side in "AB")
        if not isinstance(layer, torch.nn.Linear) or down is None or up is None:
            remaining.append(key)
        elif ".lora_A." in key:
            scale = settings["lora_alpha"] / len(down) ** (0.5 if settings.get("use_rslora") else 1)
            with full_weights([layer.weight], changed=True):
                merged = layer.weight.float().cpu() + scale * up.float() @ down.float()
                layer.weight.copy_(narrow(merged, layer.weight.dtype))
    return remaining
