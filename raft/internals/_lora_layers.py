"""Find peft's LoRA layers, which exclude those that train the embeddings of single tokens, and add adapters."""

from __future__ import annotations

from copy import copy
from typing import Any

import torch
from torch import nn

from raft.internals.patching import patched


def lora_layers(model: nn.Module) -> dict[str, Any]:
    """Return the layers that have a scaling and a dropout for each adapter, by name."""
    from peft.tuners.lora import LoraLayer

    return {name: layer for name, layer in model.named_modules() if isinstance(layer, LoraLayer)}


def add_adapter(adapted: Any, name: str, settings: Any) -> None:
    """Add a further adapter to a PEFT model, whose base may be quantised.

    peft casts orthogonal initial values to the dtype of the base's weights, which fails for the uint8 of 4-bit layers.
    """
    is_packed = any(weight.dtype == torch.uint8 for weight in adapted.parameters())
    if settings.init_lora_weights != "orthogonal" or not is_packed:
        adapted.add_adapter(name, settings)
        return
    plain = copy(settings)
    plain.init_lora_weights = True
    adapted.add_adapter(name, plain)
    for layer in lora_layers(adapted).values():
        if name in layer.lora_A:
            _initialize_orthogonally(layer, name)


def _initialize_orthogonally(layer: Any, name: str) -> None:
    down, up = layer.lora_A[name], layer.lora_B[name]
    device = down.weight.device
    with patched(layer, {"get_base_layer": lambda: down}):  # peft reads only its dtype
        layer.orthogonal_init(name)
    down.to(device)
    up.to(device)
