"""Run peft's trainable tokens without a copy of the embeddings, also under ZeRO-3. Saved adapters stay the same.

peft's wrapper writes the trained rows into a copy of the whole matrix at every call, and at every use of ``weight``.
Here the frozen layer runs as it is, and only the outputs of the trained tokens are replaced.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import torch
from torch import nn

from raft.internals.of_deepspeed import full_shape, is_partitioned
from raft.internals.patching import patched


def without_gathering() -> AbstractContextManager[None]:
    """Let peft copy the initial rows from weights that the caller has gathered. Its own gathering needs CUDA."""
    from peft.tuners.trainable_tokens import layer

    return patched(layer, {"check_deepspeed_zero3_enabled": lambda: False})


def keep_rows_apart(adapted: Any) -> None:
    """Replace the forward pass of each layer with trained rows. Its ``weight`` is then the frozen matrix."""
    from peft.utils.other import TrainableTokensWrapper

    name = adapted.active_adapter
    wrappers: list[Any] = [module for module in adapted.modules() if isinstance(module, TrainableTokensWrapper)]
    for wrapper in wrappers:
        weight = wrapper.original_module.weight
        tokens = torch.tensor(wrapper.token_adapter.token_indices[name])
        row_of_token = torch.full(full_shape(weight)[:1], -1).index_copy(0, tokens, torch.arange(len(tokens)))
        wrapper.register_buffer("raft_tokens", tokens.to(weight.device), persistent=False)
        wrapper.register_buffer("raft_row_of_token", row_of_token.to(weight.device), persistent=False)
        vars(wrapper).update(weight=weight, forward=partial(_forward, wrapper, name))
        if is_partitioned(weight):
            import deepspeed

            for parameter in wrapper.parameters():
                deepspeed.zero.register_external_parameter(wrapper, parameter)


def has_rows_apart(module: nn.Module) -> bool:
    """Whether :func:`keep_rows_apart` has changed this layer. It then uses all its weights without calling a module."""
    return "raft_tokens" in module._buffers


def _forward(wrapper: Any, name: str, inputs: torch.Tensor) -> torch.Tensor:
    adapter, frozen, tokens = wrapper.token_adapter, wrapper.original_module, wrapper.raft_tokens
    outputs: torch.Tensor = frozen.forward(inputs)
    if adapter.disable_adapters or name not in adapter.active_adapters:
        return outputs
    rows = adapter.trainable_tokens_delta[name].to(outputs.dtype)
    if isinstance(frozen, nn.Linear):
        bias = None if frozen.bias is None else frozen.bias[tokens]
        return outputs.index_copy_(-1, tokens, nn.functional.linear(inputs, rows, bias))
    if (scale := adapter._get_embed_scale()) is not None:  # as in Gemma
        rows = rows * scale.to(rows.dtype)
    numbers = wrapper.raft_row_of_token[inputs]
    return torch.where(numbers[..., None] < 0, outputs, nn.functional.embedding(numbers.clamp(min=0), rows))
