"""Quantise the frozen base model of a LoRA adapter (QLoRA, arXiv 2305.14314): 4 bits with bitsandbytes, or 8 bits.

The linear layers are replaced after the adapter is attached, so peft needs no support for them. The output head, the
embeddings and the adapter itself keep their precision. Training, sampling and scoring use the same weights.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn

from raft.core.errors import UserError
from raft.core.terminal import warn_once
from raft.functional.frozen_linear import frozen_linear
from raft.internals.of_transformers import forget_conversions
from raft.models.classes import text_trainable

BLOCK_SIZE = 64
BYTES = {4: 0.516, 8: 1.0}
"""Bytes per weight; with 4 bits, every 64 weights share a scale of 8 bits."""
_KEPT = {"lm_head", "score", "classifier", "original_module", "modules_to_save"}


def quantize(model: Any, bits: int) -> None:
    """Replace the frozen linear layers of a model by quantised ones, in place.

    Args:
        model: a PEFT model on the CPU.
        bits: 4 or 8.

    Raises:
        UserError: if it has no such layers, as GPT-2.
    """
    layers = dict(quantizable_layers(model))
    if not layers:
        raise UserError(f"--load_in_{bits}bit: got a model without linear layers to quantise; remove the flag.")
    convert = _to_4bit if bits == 4 else Linear8bit
    for name in list(layers):
        owner, _, child = name.rpartition(".")
        setattr(model.get_submodule(owner), child, convert(_widened(layers.pop(name))))  # frees one after another
    for layer in model.modules():  # such as an output head with another name
        _widened(layer)


@contextmanager
def linear_layers_in(dtype: torch.dtype | None) -> Iterator[None]:
    """Load the linear layers of an fp32 model in the 16-bit dtype of its files, until :func:`quantize` widens each.

    transformers loads a weight in the dtype of its placeholder on the meta device. None changes nothing.
    """

    def narrow(owner: nn.Module, name: str, layer: Any) -> None:
        if dtype and type(layer) is nn.Linear and layer.weight.is_meta and name not in _KEPT:
            layer.weight = nn.Parameter(layer.weight.to(dtype))
            layer.raft_is_narrow = True  # type: ignore[assignment]

    with nn.modules.module.register_module_module_registration_hook(narrow):
        yield


@contextmanager
def shown_in_fp32(model: nn.Module) -> Iterator[None]:
    """Give the layers of :func:`linear_layers_in` fp32 stand-ins for weights, since peft rounds adapters to theirs."""
    if (head := getattr(model, "get_output_embeddings", lambda: None)()) is not None:
        _widened(head)  # peft copies the rows of trained tokens from it
    layers: list[Any] = [layer for layer in model.modules() if getattr(layer, "raft_is_narrow", False)]
    weights = {layer.weight: layer.weight.data for layer in layers if layer.weight.dtype != torch.float32}
    for parameter in weights:
        parameter.data = torch.zeros(()).expand(parameter.shape)
    try:
        yield
    finally:
        for parameter, data in weights.items():
            parameter.data = data


def _widened(layer: Any) -> Any:
    """Undo :func:`linear_layers_in` for one layer, in place."""
    if vars(layer).pop("raft_is_narrow", False):
        layer.weight.data = layer.weight.data.float()
    return layer


def quantizable_layers(model: Any) -> Iterator[tuple[str, nn.Linear]]:
    """Yield the frozen linear layers of a model except its output head, by name."""
    for name, layer in model.named_modules():
        is_frozen = type(layer) is nn.Linear and not layer.weight.requires_grad
        if is_frozen and not _KEPT & set(name.split(".")) and layer is not model.get_output_embeddings():
            yield name, layer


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
    quantized.weight = bitsandbytes.nn.Params4bit(
        layer.weight.detach(), requires_grad=False, quant_type="nf4", module=quantized
    ).to("cpu")
    quantized.bias = layer.bias
    keep_4bit_layout(quantized)
    return quantized


def keep_4bit_layout(model: Any) -> None:
    """Stop bitsandbytes from repacking weights in eval mode on CPUs with AVX512-BF16: gradients would be 78% off."""
    for layer in model.modules():
        if hasattr(layer, "support_avx512bf16_for_cpu"):
            layer.support_avx512bf16_for_cpu = False


def is_published_quantised(model: Any) -> bool:
    """Whether a model's files have quantised weights."""
    return bool(getattr(model.config, "quantization_config", None))


def dequantized(model: Any) -> Any:
    """Restore published quantised weights in place, to train or merge into them; UserError if transformers cannot."""
    if not is_published_quantised(model):
        return model
    name = model.name_or_path
    try:
        model.dequantize(model.get_input_embeddings().weight.dtype)
    except (RuntimeError, ValueError) as error:
        raise UserError(
            f"{name} has quantised weights that transformers cannot restore. Train with --use_lora, and merge into the "
            "original with `raft merge --model_name_or_path ORIGINAL`."
        ) from error
    forget_conversions(model)
    warn_once(f"{name} has quantised weights: using them dequantised, which is less exact than its original")
    return text_trainable(model.requires_grad_(True))


class Linear8bit(nn.Module):
    """A frozen linear layer with 8-bit weights and a scale per output; the input keeps its precision.

    bitsandbytes also rounds the input, on a CPU only in eval mode: there, log-probabilities from sampling and training
    would differ.
    """

    def __init__(self, layer: nn.Linear) -> None:
        super().__init__()
        self.in_features, self.out_features, self.bias = layer.in_features, layer.out_features, layer.bias
        weight = layer.weight.detach()
        largest = weight.float().abs().amax(1, keepdim=True).clamp(min=1e-30)
        scale = (largest / 126).bfloat16()  # 126: the rounded scale still covers the largest weight
        self.values = nn.Parameter((weight / scale.float()).round().to(torch.int8), requires_grad=False)
        self.scale = nn.Parameter(scale.to(weight.dtype), requires_grad=False)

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
        from bitsandbytes.functional import quantize_4bit

        super().__init__()
        self.in_features, self.out_features, self.bias = layer.in_features, layer.out_features, layer.bias
        flat = layer.weight.detach().flatten()
        blocks = nn.functional.pad(flat, (0, -len(flat) % BLOCK_SIZE)).view(-1, BLOCK_SIZE)
        values, self.scales = quantize_4bit(blocks, blocksize=BLOCK_SIZE, compress_statistics=True, quant_type="nf4")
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
