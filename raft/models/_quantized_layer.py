"""Frozen linear layers with weights in 4 or 8 bits."""

from __future__ import annotations

import logging
from typing import Any

import torch
from torch import nn

from raft.functional.frozen_linear import frozen_linear
from raft.models._merged_update import Factors
from raft.models._nf4 import BLOCK_SIZE, quantizing_device, to_nf4


def quantized_layer(layer: nn.Linear, bits: int, update: Factors | None = None) -> nn.Module:
    """Quantise a layer, except for an ``update`` that its weights contain."""
    if update and (len(update[0]), update[1].shape[1]) == layer.weight.shape:
        return QuantizedWithUpdate(layer, bits, *update)
    return _to_4bit(layer) if bits == 4 else Linear8bit(layer)


def _to_4bit(layer: nn.Linear) -> nn.Module:
    """Quantise a layer to NF4, with 8-bit scales."""
    logging.getLogger("bitsandbytes").setLevel(logging.ERROR)  # it recommends further packages
    import bitsandbytes

    if layer.in_features % BLOCK_SIZE:
        return Ragged4bit(layer)
    dtype = layer.weight.dtype
    quantized = bitsandbytes.nn.Linear4bit(
        layer.in_features, layer.out_features, bias=False, compute_dtype=dtype, quant_type="nf4", device="meta"
    )
    codes, scales = to_nf4(layer.weight)
    quantized.weight = bitsandbytes.nn.Params4bit(
        codes, requires_grad=False, quant_state=scales, quant_type="nf4", module=quantized, bnb_quantized=True
    )
    quantized.quant_state = scales
    quantized.bias = layer.bias
    keep_4bit_layout(quantized)
    return quantized


def keep_4bit_layout(model: Any) -> None:
    """Stop bitsandbytes from repacking weights in eval mode on CPUs with AVX512-BF16: gradients would be 78% off."""
    for layer in model.modules():
        if hasattr(layer, "support_avx512bf16_for_cpu"):
            layer.support_avx512bf16_for_cpu = False


class Linear8bit(nn.Module):
    """A frozen linear layer with 8-bit weights and a scale per output; the input keeps its precision.

    bitsandbytes also rounds the input, on a CPU only in eval mode: there, log-probabilities from sampling and training
    would differ.
    """

    def __init__(self, layer: nn.Linear) -> None:
        super().__init__()
        self.in_features, self.out_features, self.bias = layer.in_features, layer.out_features, layer.bias
        home = layer.weight.device
        weight = layer.weight.detach().to(quantizing_device() if layer.weight.is_cpu else home)
        largest = weight.float().abs().amax(1, keepdim=True).clamp(min=1e-30)
        # With 126, the rounded scale still covers the largest weight. GPUs divide by a plain number less exactly.
        scale = (largest / torch.full_like(largest, 126)).bfloat16()
        self.values = nn.Parameter((weight / scale.float()).round().to(torch.int8).to(home), requires_grad=False)
        self.scale = nn.Parameter(scale.to(home, weight.dtype), requires_grad=False)

    @property
    def weight(self) -> torch.Tensor:
        """The weights as numbers, (out_features, in_features); DoRA reads them."""
        return self.values * self.scale

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        """Compute the layer for inputs (..., in_features)."""
        return frozen_linear(inputs, lambda: self.weight, self.bias)


class Ragged4bit(nn.Module):
    """A frozen NF4 layer whose rows are not a multiple of the block size.

    On CPUs with AVX-512, bitsandbytes 0.50 restores such rows wrongly, by 28 to 40%. Here it gets one block per row.
    """

    def __init__(self, layer: nn.Linear) -> None:
        super().__init__()
        self.in_features, self.out_features, self.bias = layer.in_features, layer.out_features, layer.bias
        flat = layer.weight.detach().flatten()
        blocks = nn.functional.pad(flat, (0, -len(flat) % BLOCK_SIZE)).view(-1, BLOCK_SIZE)
        values, self.scales = to_nf4(blocks)
        self.values = nn.Parameter(values, requires_grad=False)

    @property
    def weight(self) -> torch.Tensor:
        """The weights as numbers, (out_features, in_features)."""
        from bitsandbytes.functional import dequantize_4bit

        self.scales.to(self.values.device)
        flat: torch.Tensor = dequantize_4bit(self.values.data, self.scales).flatten()
        return flat[: self.out_features * self.in_features].view(self.out_features, self.in_features)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        """Compute the layer for inputs (..., in_features)."""
        return frozen_linear(inputs, lambda: self.weight, self.bias)


class QuantizedWithUpdate(nn.Module):
    """A frozen layer whose weights are a quantised matrix plus ``up @ down``: see ``raft.models._merged_update``."""

    def __init__(self, layer: nn.Linear, bits: int, up: torch.Tensor, down: torch.Tensor) -> None:
        super().__init__()
        self.in_features, self.out_features, self.bias = layer.in_features, layer.out_features, layer.bias
        rest = nn.Linear(layer.in_features, layer.out_features, bias=False, device="meta")
        rest.weight = nn.Parameter(layer.weight.detach().float() - up @ down, requires_grad=False)
        self.rest = Ragged4bit(rest) if bits == 4 else Linear8bit(rest)
        self.up, self.down = (nn.Parameter(one.to(layer.weight.dtype), requires_grad=False) for one in (up, down))

    @property
    def weight(self) -> torch.Tensor:
        """The weights as numbers. The sum is in fp32, because a matrix in bf16 would absorb a small update."""
        rest = self.rest.values * self.rest.scale.float() if isinstance(self.rest, Linear8bit) else self.rest.weight
        return (rest + self.up @ self.down).to(self.up.dtype)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        """Compute the layer for inputs (..., in_features)."""
        return frozen_linear(inputs, lambda: self.weight, self.bias)
