"""Keep small updates from being lost to bf16: in the master weights, in gradient sums, and in exports.

bf16 has only 8 significant bits, so rounding to nearest undoes an update below about 0.2% of a weight. Stochastic
rounding (``narrow``) keeps such updates on average. ``local_weights`` returns this rank's shard and its offset.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn

from raft.core import distributed
from raft.core.internals.of_deepspeed import full_shape, set_master_weights
from raft.functional.rounding import dither, evenly_spaced, has_small_update, narrow
from raft.models.sharding import full_weights, local_weights

MIN_FRACTION_AT_RISK = 0.05
"""An export rounds stochastically only if at least this fraction of the weights would otherwise lose their update."""


def dither_master_weights(optimizer: Any, parameters: Sequence[nn.Parameter], seed: int) -> None:
    """Move each fp32 master weight to a random place among the numbers that round to its bf16 weight.

    The bf16 model does not change. After each step, DeepSpeed rounds the master weights to the nearest bf16 value. With
    this noise, a weight that has moved by a tenth of the distance to the next value reaches it with probability 0.1,
    instead of never. The noise costs nothing per step, and checkpoints store it as a part of the master weights.
    """

    def dithered() -> Iterator[torch.Tensor]:
        for number, parameter in enumerate(parameters):
            weights, start = local_weights(parameter)
            yield dither(weights, seed + number, start=start)

    set_master_weights(optimizer, parameters, dithered())


class GradientSums:
    """The gradients of a step's micro-batches so far, added up in fp32.

    In bf16, adding a small term to a large sum leaves the sum unchanged, so later micro-batches would count less.
    """

    def __init__(self, parameters: Sequence[nn.Parameter]) -> None:
        self.parameters = parameters
        self.sums: dict[nn.Parameter, torch.Tensor] = {}

    def collect(self) -> None:
        """Add the parameters' gradients to the sums, and clear them."""
        for parameter in self.parameters:
            if parameter.grad is None:
                continue
            if parameter in self.sums:
                self.sums[parameter].add_(parameter.grad)
            else:
                self.sums[parameter] = parameter.grad.float()
            parameter.grad = None

    def restore_gradients(self) -> None:
        """Make the sums the parameters' gradients again.

        Call this before the step's last backward pass, in which DeepSpeed averages the gradients over the ranks.
        """
        while self.sums:
            parameter, total = self.sums.popitem()
            parameter.grad = total.to(parameter.dtype)


def at_risk_in_bf16(parameters: Iterable[nn.Parameter]) -> list[nn.Parameter]:
    """List the fp32 parameters whose update would be erased by rounding them to the nearest bf16 value.

    The list is empty if they are a negligible part of the model, such as a few normalisation layers.
    """
    at_risk = []
    num_at_risk = 0
    num_weights = 0
    for parameter in parameters:
        num_weights += full_shape(parameter).numel()
        if parameter.dtype != torch.float32:
            continue
        with full_weights([parameter]):
            if has_small_update(parameter):
                at_risk.append(parameter)
                num_at_risk += parameter.numel()
    if num_at_risk < MIN_FRACTION_AT_RISK * num_weights:
        return []
    return at_risk


@contextmanager
def on_bf16_grid(parameters: Sequence[nn.Parameter]) -> Iterator[None]:
    """Round fp32 parameters stochastically to values that bf16 can store, inside the ``with`` block.

    The exact values are kept in host memory, and restored afterwards. All ranks must enter the block together.
    """
    exact = [local_weights(parameter)[0].to("cpu", copy=True) for parameter in parameters]
    try:
        for parameter in parameters:
            with full_weights([parameter], changed=True):
                parameter.data.copy_(narrow(parameter.data))
        yield
    finally:
        for parameter, weights in zip(parameters, exact, strict=True):
            local_weights(parameter)[0].copy_(weights)


def sample_weights(parameters: Iterable[nn.Parameter]) -> torch.Tensor:
    """Copy one in 256 of this rank's weights to the host in bf16, to measure later how many have changed."""
    samples = []
    for parameter in parameters:
        weights = local_weights(parameter)[0].reshape(-1)
        indices = evenly_spaced(weights, math.ceil(len(weights) / 256))
        samples.append(weights[indices].bfloat16().cpu())
    return torch.cat(samples)


def changed_fraction(before: torch.Tensor, after: torch.Tensor) -> float:
    """Compute the fraction of weights that differ between two results of :func:`sample_weights`, over all ranks."""
    counts = torch.tensor([int((before != after).sum()), len(before)], device=distributed.device())
    num_changed, total = distributed.reduce_sum(counts).tolist()
    return float(num_changed / total)
