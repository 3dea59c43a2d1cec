"""Fused experts and their adapters, which depend on non-public parts of peft.

* ``ParamWrapper._activate_lora`` adds an adapter to the experts. Sampling calls it once, and not for every token.
* ``all-linear`` is resolved by two functions that peft calls only if that name stands alone.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import nn

from raft.internals.of_deepspeed import full_shape
from raft.internals.of_peft import adapted_layers
from raft.internals.patching import patched


def routed_experts(model: Any) -> dict[str, Any]:
    """Return the weights that hold one matrix for each expert of a layer, by their names without peft's wrappers."""
    return {
        f"{path}.{name}".replace(".base_layer", ""): weight
        for path, module in model.named_modules()
        if "expert" in f"{path} {type(module).__name__}".lower()
        for name, weight in module.named_parameters(recurse=False)
        if len(full_shape(weight)) == 3
    }


@contextmanager
def merged_experts(model: nn.Module) -> Iterator[None]:
    """Add the adapter to copies of the experts once. peft computes the same sum in every forward pass."""
    with ExitStack() as stack, torch.no_grad():
        sums = [(layer, _sum_of(layer)) for layer in wrapped_parameters(model)]
        for layer, weight in sums:
            stack.enter_context(patched(layer.get_base_layer(), {layer.parameter_name: weight}))
            stack.enter_context(patched(layer, {"forward": layer.base_layer}))
        yield


def _sum_of(layer: Any) -> torch.Tensor:
    with layer._activate_lora(layer.active_adapters):
        weight: torch.Tensor = getattr(layer.get_base_layer(), layer.parameter_name)
    return weight


def wrapped_parameters(model: nn.Module) -> list[Any]:
    """List the wrappers of weights that are not those of linear layers: fused experts, and routers."""
    return [layer for layer in model.modules() if type(layer).__name__ == "ParamWrapper"]


def merged_expert_bytes(model: nn.Module) -> int:
    """Count the memory that :func:`merged_experts` takes."""
    return sum(layer.get_param().nbytes for layer in wrapped_parameters(model))


def experts_fit_on_cpu(num_bytes: int, memory: int) -> bool:
    """Whether a process has room for a merged copy of the experts. Each training step makes one too."""
    return 3 * num_bytes <= memory


def adapted_weights(model: nn.Module) -> set[Any]:
    """Return the parameters of the base model that have an adapter."""
    names = {layer: getattr(layer, "parameter_name", "weight") for layer in adapted_layers(model).values()}
    return {dict(layer.get_base_layer().named_parameters()).get(name) for layer, name in names.items()}


def spell_out_all_linear(settings: Any, model: nn.Module) -> None:
    """Replace ``all-linear`` in a ``peft.LoraConfig`` by the modules and parameters that it means for a model."""
    from peft.tuners.tuners_utils import _maybe_include_all_linear_layers
    from peft.utils.transformers_weight_conversion import convert_peft_config_for_transformers

    convert_peft_config_for_transformers(settings, model=model, conversions=None)
    _maybe_include_all_linear_layers(settings, model)
