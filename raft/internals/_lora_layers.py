"""Tell peft's LoRA layers from its other layers, such as those that train the embeddings of single tokens."""

from __future__ import annotations

from typing import Any

from torch import nn


def lora_layers(model: nn.Module) -> dict[str, Any]:
    """Return the layers that have a scaling and a dropout for each adapter, by name."""
    from peft.tuners.lora import LoraLayer

    return {name: layer for name, layer in model.named_modules() if isinstance(layer, LoraLayer)}
