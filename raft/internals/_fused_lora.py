"""Train LoRA in fp32 with fewer passes over memory. It depends on the attributes of peft's ``lora.Linear``.

peft writes an adapter's wide output, scales it, and adds it to that of the base layer. Here one product does all three.
"""

from __future__ import annotations

from types import MethodType
from typing import Any

import torch
from torch import nn


def fuse_adapters(model: nn.Module) -> None:
    """Change the plain LoRA layers of a model whose weights are not sharded. Inference stays peft's."""
    if not any(hasattr(module, "peft_config") for module in model.modules()):
        return
    from peft.tuners.lora import Linear

    layers: list[Any] = [layer for layer in model.modules() if type(layer) is Linear]
    for layer in layers:
        if type(layer.base_layer) is nn.Linear and "forward" not in vars(layer):
            layer.forward = MethodType(_fused_forward, layer)


def _fused_forward(layer: Any, inputs: torch.Tensor, *arguments: Any, **options: Any) -> Any:
    is_plain = not (layer.lora_variant or any(layer.lora_bias.values()) or arguments or options)
    is_plain &= inputs.dtype == torch.float32 and not torch.is_autocast_enabled(inputs.device.type)
    if not (is_plain and torch.is_grad_enabled()) or layer.disable_adapters or layer.merged:
        return type(layer).forward(layer, inputs, *arguments, **options)
    rows = inputs.reshape(-1, inputs.shape[-1])
    outputs = layer.base_layer(rows)
    for name in layer.active_adapters:
        if name in layer.lora_A:
            narrow = layer.lora_A[name](layer.lora_dropout[name](rows)) * layer.scaling[name]
            outputs.addmm_(narrow, layer.lora_B[name].weight.T)
    return outputs.view(*inputs.shape[:-1], outputs.shape[-1])
