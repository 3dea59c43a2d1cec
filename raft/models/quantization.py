"""Quantise the frozen base model of a LoRA adapter (QLoRA, arXiv 2305.14314): 4 bits with bitsandbytes, or 8 bits.

The linear layers are replaced after the adapter is attached, so peft needs no support for them. The output head, the
embeddings and the adapter itself keep their precision. Training, sampling and scoring use the same weights.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn

from raft.core.errors import UserError
from raft.core.terminal import warn_once
from raft.internals.of_transformers import forget_conversions
from raft.models._merged_update import layer_name, read_update
from raft.models._quantized_layer import quantized_layer
from raft.models.classes import text_trainable

BYTES = {4: 0.516, 8: 1.0}
"""Bytes per weight; with 4 bits, every 64 weights share a scale of 8 bits."""
_KEPT = {"lm_head", "score", "classifier", "original_module", "modules_to_save", "token_adapter"}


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
    update = read_update(model)
    for name in list(layers):
        owner, _, child = name.rpartition(".")
        quantized = quantized_layer(_widened(layers.pop(name)), bits, update.get(layer_name(name)))
        setattr(model.get_submodule(owner), child, quantized)  # frees one after another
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
