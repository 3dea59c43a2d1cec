"""Keep small weight updates in 16-bit arithmetic, where rounding to nearest would erase them.

The *grid* of a format is the set of numbers that it can represent, and a *step* is the gap between two of them.
Published weights lie on the grid of a 16-bit format, and fine-tuning moves most of them by less than half a step.
:func:`narrow` therefore rounds stochastically (arXiv 2010.06192). With uniform noise of one grid step added first, a
weight that has moved by a tenth of a step moves by a full step with probability 0.1: the update survives in every sum
over weights. :func:`frozen_linear` does the same job for a LoRA update, which it adds before the output is rounded.

The noise is a hash of a seed and the weight's index, so it is the same on every rank and device, however the weights
are sharded. A bf16 number is the upper 16 bits of an fp32 number; fp16 has three more bits of precision.
"""

import math
from collections.abc import Callable
from typing import Any

import torch
from torch.nn.functional import linear

BF16_STEP, FP16_STEP = 1 << 16, 1 << 13  # the step of each format, counted in steps of fp32
NUM_LANDMARKS = 16
"""Number of *landmarks* per tensor: evenly spaced values by which a model is recognised in any dtype.

``raft.models.loading.fingerprint`` hashes the landmarks, so they always round to nearest, without noise. They also seed
the noise of the other values.
"""
_MULTIPLIERS = (0x2C1B3C6D, 0x297A2D39, 0x61C88647)  # odd, so each permutes the 32-bit integers
_MAX_SAMPLE = 1 << 16  # weights that has_small_update examines


def evenly_spaced(weights: torch.Tensor, count: int) -> torch.Tensor:
    """Return up to ``count`` indices into the flattened weights, from the first to the last."""
    count = min(count, weights.numel())
    return torch.arange(count, device=weights.device) * (weights.numel() - 1) // max(1, count - 1)


def dither(weights: torch.Tensor, seed: int, *, start: int = 0) -> torch.Tensor:
    """Copy weights to fp32, and add uniform noise of less than half a bf16 step in either direction.

    Values on the bf16 grid round back to themselves. Zeros and values that are not finite get no noise.

    Args:
        start: index of the first value, if the weights are a shard of a flattened tensor.
    """
    noisy = weights.detach().to(torch.float32, copy=True, memory_format=torch.contiguous_format)
    limits = torch.finfo(torch.bfloat16)
    chunk_size = 1 << 18 if noisy.is_cpu else 1 << 24  # fits a CPU's cache, or fills a GPU
    for chunk in torch.split(noisy.view(-1), chunk_size):
        noise = _hashed_noise(seed, start, len(chunk), chunk.device)
        magnitude = chunk.abs()
        is_normal = magnitude.clamp(limits.tiny, limits.max) == magnitude  # not 0, subnormal, inf or NaN
        chunk.view(torch.int32).add_(noise * is_normal)  # adding to the bits scales the noise to each value's step
        start += len(chunk)
    return noisy


def _hashed_noise(seed: int, start: int, count: int, device: torch.device) -> torch.Tensor:
    """Hash ``count`` indices from ``start`` on to uniform integers whose magnitude is below ``BF16_STEP`` / 2."""
    hashes = torch.arange(count, dtype=torch.int32, device=device)
    # Offset the indices by the seed, wrapped into the range of int32.
    hashes += (seed * _MULTIPLIERS[-1] + start) % 2**32 - 2**31
    for multiplier in _MULTIPLIERS:  # xorshift and multiply; the mask makes the shift unsigned
        hashes ^= (hashes >> 15) & 0x1FFFF
        hashes *= multiplier
    return (hashes >> 16).clamp_(min=1 - BF16_STEP // 2)


def has_small_update(weights: torch.Tensor) -> bool:
    """Test whether fp32 weights cluster around the points of a 16-bit grid, so that rounding to nearest is biased.

    Weights that are spread evenly between the grid points, as after long training in fp32, need no added noise.
    """
    if weights.dtype != torch.float32 or weights.is_meta:
        return False
    bits = weights.detach().reshape(-1).view(torch.int32)
    uses_low_bits = any((chunk & (FP16_STEP - 1)).any() for chunk in torch.split(bits, 1 << 20))
    if not uses_low_bits:
        return False  # a 16-bit checkpoint, unchanged
    sample = bits[evenly_spaced(bits, _MAX_SAMPLE)] if len(bits) > _MAX_SAMPLE else bits
    # Treat each weight's position between two grid points as an angle. The mean cosine is 1 for weights on the grid.
    # For N evenly spread weights it is 0, with variance 1 / 2N.
    cosines = (((sample & (step - 1)) * (2 * math.pi / step)).cos().mean() for step in (BF16_STEP, FP16_STEP))
    five_sigma = 5 / math.sqrt(2 * len(sample))
    return any(cosine > five_sigma for cosine in cosines)


def narrow(weights: torch.Tensor, dtype: torch.dtype = torch.bfloat16) -> torch.Tensor:
    """Convert weights to a dtype without bias; the same weights always give the same result.

    Rounding is stochastic only where that is needed: rounding to nearest has half the variance.
    """
    if dtype not in (torch.bfloat16, torch.float16) or not has_small_update(weights):
        return weights.to(dtype)
    indices = evenly_spaced(weights, NUM_LANDMARKS)
    landmarks = weights.detach().reshape(-1)[indices].to(dtype)
    noisy = dither(weights, seed=int(landmarks.view(torch.int16).sum()))
    if dtype == torch.float16:  # scale the noise to fp16's step; below 6e-5 that step is fixed, so some bias remains
        bits = weights.detach().view(torch.int32)
        # In place, on the bit patterns: noisy = weights + (noisy - weights) / 8.
        noisy.view(torch.int32).sub_(bits).div_(BF16_STEP // FP16_STEP, rounding_mode="trunc").add_(bits)
    rounded = noisy.to(dtype)
    rounded.view(-1)[indices] = landmarks
    return rounded


def frozen_linear(
    inputs: torch.Tensor,
    weights: Callable[[], torch.Tensor],
    bias: torch.Tensor | None,
    addend: torch.Tensor | None = None,
) -> torch.Tensor:
    """Compute ``inputs @ weights().T + addend + bias`` for frozen weights, which may be quantised or sharded.

    Args:
        inputs: (..., in_features).
        weights: returns (out_features, in_features). The backward pass calls it again, so no copy stays in memory.
        addend: (..., out_features), such as a LoRA update. Added in fp32, before rounding to the dtype of ``inputs``.
    """
    rows = inputs.reshape(-1, inputs.shape[-1])
    addend = None if addend is None else addend.reshape(-1, addend.shape[-1])
    product = _FrozenProduct.apply(rows, weights, addend)
    outputs: torch.Tensor = product.view(*inputs.shape[:-1], product.shape[-1])
    return outputs if bias is None else outputs + bias


class _FrozenProduct(torch.autograd.Function):
    """A matrix product that fetches its weights again for the backward pass, instead of saving them."""

    @staticmethod
    def forward(
        ctx: Any, rows: torch.Tensor, weights: Callable[[], torch.Tensor], addend: torch.Tensor | None
    ) -> torch.Tensor:
        ctx.weights, matrix = weights, weights().to(rows.dtype).T
        return rows @ matrix if addend is None else torch.addmm(addend, rows, matrix)

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> tuple[torch.Tensor | None, None, torch.Tensor | None]:
        rows_need_grad, _, addend_needs_grad = ctx.needs_input_grad
        rows_gradient = gradient @ ctx.weights().to(gradient.dtype) if rows_need_grad else None
        return rows_gradient, None, gradient if addend_needs_grad else None


def lora_linear(
    inputs: torch.Tensor,
    weight: torch.Tensor,
    down: torch.Tensor,
    up: torch.Tensor,
    scaling: float,
    bias: torch.Tensor | None,
) -> torch.Tensor:
    """Compute :func:`frozen_linear` with the addend ``scaling * inputs @ down.T @ up.T``, as one node of autograd.

    A GPU finishes a small batch faster than the host can launch it, and separate nodes take twice as many operators.
    """
    outputs: torch.Tensor = _LoraProduct.apply(inputs, weight, down, up, scaling)
    return outputs if bias is None else outputs + bias


class _LoraProduct(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, inputs: torch.Tensor, weight: torch.Tensor, down: torch.Tensor, up: torch.Tensor, scaling: float
    ) -> torch.Tensor:
        rows = inputs.reshape(-1, inputs.shape[-1])
        low_rank = linear(rows, down).mul_(scaling)
        ctx.save_for_backward(rows, low_rank, weight, down, up)
        ctx.scaling = scaling
        outputs = inputs.new_empty(*inputs.shape[:-1], len(weight))  # not a view, so that a caller may change it
        torch.mm(low_rank, up.T, out=outputs.view(len(rows), len(weight))).addmm_(rows, weight.T)
        return outputs

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        rows, low_rank, weight, down, up = ctx.saved_tensors
        flat, inputs_gradient = gradient.reshape(len(rows), len(weight)), None
        low_gradient = flat.mm(up).mul_(ctx.scaling)
        if ctx.needs_input_grad[0]:
            inputs_gradient = low_gradient.mm(down).addmm_(flat, weight).view(*gradient.shape[:-1], rows.shape[1])
        return inputs_gradient, None, low_gradient.T.mm(rows), flat.T.mm(low_rank), None
