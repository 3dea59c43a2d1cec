"""Run a model's RMSNorm layers as one kernel of torch on a GPU. transformers spells each out as eight operators.

The families' classes look alike, but some add 1 to the weight, or normalise in groups. So a layer is fused only if
torch's function gives the result of its own code.
"""

from copy import copy
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.nn.functional import rms_norm

from raft.core.internals.of_deepspeed import full_shape

_EPSILON_NAMES = ("variance_epsilon", "eps")


def fuse_norms(model: nn.Module) -> None:
    """Fuse the plain RMSNorm layers of a model, for inputs on a GPU."""
    is_plain: dict[tuple[type, torch.Size, float], bool] = {}
    for layer in model.modules():
        weights = dict(layer.named_parameters()) if type(layer).__name__.endswith("RMSNorm") else {}
        epsilon = next((vars(layer)[name] for name in _EPSILON_NAMES if name in vars(layer)), None)
        if [*weights] != ["weight"] or not isinstance(epsilon, float) or "forward" in vars(layer):
            continue
        kind = type(layer), full_shape(weights["weight"]), epsilon
        if kind not in is_plain:
            is_plain[kind] = _equals_rms_norm(layer, kind[1], epsilon)
        if is_plain[kind]:
            layer.forward = partial(_forward, layer, epsilon)


def _equals_rms_norm(layer: nn.Module, shape: torch.Size, epsilon: float) -> bool:
    """Compare a layer with torch's function on arbitrary weights and inputs, some so small that epsilon counts."""
    values = torch.arange(3 * shape.numel(), dtype=torch.float32, device="cpu").cos().view(3, *shape)
    weight, inputs = values[0], torch.stack([values[1] + 1, values[2] * epsilon**0.5])[None] * (values[0] + 2)
    stand_in = copy(layer)
    vars(stand_in)["weight"] = weight
    try:
        outputs = stand_in.forward(inputs)
        return torch.allclose(outputs, rms_norm(inputs, shape[-1:], weight, epsilon), atol=1e-5)
    except RuntimeError, TypeError, ValueError:  # it needs more arguments, or has another weight for each head
        return False


def _forward(layer: Any, epsilon: float, inputs: torch.Tensor, *arguments: Any, **options: Any) -> Any:
    weight = layer.weight
    if inputs.is_cuda and inputs.dtype == weight.dtype and not (arguments or options):
        return rms_norm(inputs, weight.shape, weight, epsilon)
    return type(layer).forward(layer, inputs, *arguments, **options)
