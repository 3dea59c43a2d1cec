"""Adapters and embeddings: resize the base model to an adapter's vocabulary, untie shared embeddings before merging."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open
from torch import nn
from transformers import PreTrainedModel

from raft.core.errors import UserError
from raft.internals.of_peft import innermost, splits_tied
from raft.internals.of_transformers import without_downloaded_kernels
from raft.models.adapter_settings import ADAPTER_WEIGHTS, PREFIX, read_settings
from raft.models.classes import model_class
from raft.models.weights import shapes

LAYER = re.compile(r"\.\d+\.")  # in the names of tensors that belong to a numbered layer


def fit_vocabulary(model: PreTrainedModel, adapter: str) -> None:
    """Resize a base model's embeddings in place to the vocabulary that an adapter was trained with."""
    size = adapter_vocab_size(model, adapter)
    if size != model.get_input_embeddings().num_embeddings:
        model.resize_token_embeddings(size, mean_resizing=False)


def fit_config(config: Any, adapter: str, auto_class: Any, *, trust_remote_code: bool = False) -> None:
    """Change a base model's configuration in place as :func:`fit_vocabulary` changes the model."""
    if (Path(adapter) / ADAPTER_WEIGHTS).is_file() and outside_layers(adapter):
        with torch.device("meta"), without_downloaded_kernels():
            model = model_class(auto_class, config).from_config(config, trust_remote_code=trust_remote_code)
        config.get_text_config().vocab_size = adapter_vocab_size(model, adapter)


def check_tying(model: PreTrainedModel, adapter: str) -> None:
    """Raise UserError if the base model ties its embeddings, but the adapter was trained on a model that does not."""
    inner, outer = model.get_input_embeddings(), model.get_output_embeddings()
    if outer is None or outer.weight is not inner.weight:
        return
    first, second = (name for name, module in model.named_modules() if module in (inner, outer))
    keys = {f"{PREFIX}{first}.weight", f"{PREFIX}{second}.weight"}
    copied = {name.rpartition(".")[2] for name in read_settings(adapter).get("modules_to_save") or []}
    if {first.rpartition(".")[2], second.rpartition(".")[2]} & copied or not keys <= set(_shapes(adapter)):
        return
    with safe_open(Path(adapter) / ADAPTER_WEIGHTS, framework="pt") as file:
        equal = torch.equal(*(file.get_tensor(key) for key in sorted(keys)))
    if not equal:
        raise UserError(
            f"{adapter}: {ADAPTER_WEIGHTS} has different weights for {first} and {second}, but the base model ties "
            "them. Use the untied base model that the adapter was trained on."
        )


def _shapes(adapter: str) -> dict[str, list[int]]:
    return shapes(Path(adapter) / ADAPTER_WEIGHTS)


def outside_layers(adapter: str) -> str | None:
    """Name a tensor in an adapter's file that is outside the numbered layers, such as an embedding; or None."""
    return min((key for key in _shapes(adapter) if not LAYER.search(key)), default=None)


def adapter_vocab_size(model: PreTrainedModel, adapter: str) -> int:
    """Vocabulary size that an adapter of ``model`` was trained with, from the shapes in its file.

    Raises:
        UserError: if the adapter has more tokens than its base model, but not their embeddings or its tokenizer.
    """
    inner: Any
    outer: Any
    inner, outer = model.get_input_embeddings(), model.get_output_embeddings()
    names = {module: name for name, module in model.named_modules()}
    layers = [layer for layer in (inner, outer) if layer is not None]
    saved = {layer: _saved_tensors(adapter, names[layer]) for layer in layers}
    base_size: int = inner.num_embeddings
    size = max([_num_rows(key, shape) for layer in layers for key, shape in saved[layer].items()], default=0)
    size = size or base_size
    if size > base_size:
        problem = f"{adapter}: the adapter was trained with {size} tokens, its base model has {base_size}"
        tied = outer is not None and outer.weight is inner.weight
        groups = [[inner, outer]] if tied else [[layer] for layer in layers]
        missing = [names[group[0]] for group in groups if not any(_is_complete(saved[layer], layer) for layer in group)]
        if missing:
            raise UserError(
                f"{problem}, and {ADAPTER_WEIGHTS} lacks the weights of {missing[0]}. Save the adapter with peft's "
                "save_pretrained(..., save_embedding_layers=True)."
            )
        if not (Path(adapter) / "tokenizer_config.json").is_file():
            raise UserError(f"{problem}, and its tokenizer is missing. Save the tokenizer in the same directory.")
    indices = read_settings(adapter).get("trainable_token_indices") or []
    lists = indices.values() if isinstance(indices, dict) else [indices]
    highest = max((token for tokens in lists for token in tokens), default=-1)
    if highest >= size:
        raise UserError(
            f"{adapter}: trainable_token_indices: got {highest}, expected token IDs below {size}, the base model's "
            "vocabulary size. Save the adapter with peft's save_pretrained(..., save_embedding_layers=True)."
        )
    return size


def _saved_tensors(adapter: str, module: str) -> dict[str, list[int]]:
    """Shapes of the tensors in an adapter's file that belong to a module, by their names within the module."""
    start = f"{PREFIX}{module}."
    return {key.removeprefix(start): shape for key, shape in _shapes(adapter).items() if key.startswith(start)}


def _num_rows(key: str, shape: list[int]) -> int:
    """Vocabulary size according to a tensor of an embedding or output layer; 0 if its shape does not show it."""
    if len(shape) != 2 or "trainable_tokens" in key or "lora_A" in key or "lora_embedding_B" in key:
        return 0
    return shape[1] if "lora_embedding_A" in key else shape[0]


def _is_complete(saved: dict[str, list[int]], layer: nn.Module) -> bool:
    """Whether an adapter's file has all of a layer's own parameters, not only LoRA matrices for it."""
    own = {key.rpartition(".")[2] for key in saved if "lora_" not in key}
    return own >= {name for name, _ in layer.named_parameters(recurse=False)}


def untie(adapted: Any, adapter: str) -> None:
    """Give the output layer its own weights if merging would otherwise change the tied embeddings too.

    When peft merges them, it sets ``tie_word_embeddings`` to False, so both are saved and loaded.

    Raises:
        UserError: if peft cannot merge the layers' adapters.
    """
    if not splits_tied(adapted):
        return
    layer = innermost(adapted.get_base_model().get_output_embeddings())
    if layer is None:
        raise UserError(
            f"{adapter}: LoRA matrices and trainable_token_indices apply to the same layer, because the base model "
            "ties its embeddings; peft cannot merge both. Train only one of them."
        )
    layer.weight = nn.Parameter(layer.weight.detach().clone(), requires_grad=layer.weight.requires_grad)
