"""Quantise weights to NF4 with 8-bit scales, to exactly the codes that bitsandbytes gives them on a CPU.

Its own search for the codes is slow there, and its GPU kernels need not round alike. An adapter needs the same base on
every device, so the search here uses only operations that have one correct result.
"""

from __future__ import annotations

from typing import Any

import torch

from raft.core import distributed

BLOCK_SIZE = 64


def to_nf4(weight: torch.Tensor) -> tuple[torch.Tensor, Any]:
    """Return the packed codes and the ``QuantState`` of a matrix of full blocks, on the CPU."""
    from bitsandbytes.functional import QuantState, get_4bit_type, quantize_blockwise

    levels = get_4bit_type("nf4", device="cpu")
    bounds = ((levels[:-1] + levels[1:]) / 2).tolist()
    codes, largest = _encode(weight.detach().reshape(-1, BLOCK_SIZE), bounds)
    offset = largest.mean()
    scales, of_scales = quantize_blockwise(largest - offset, blocksize=256)
    layout: dict[str, Any] = {"shape": weight.shape, "dtype": weight.dtype, "blocksize": BLOCK_SIZE}
    return codes.view(-1, 1), QuantState(
        scales, code=levels, quant_type="nf4", offset=offset, state2=of_scales, **layout
    )


def quantizing_device() -> torch.device:
    """Return the GPU if the command already uses it. raft merge leaves it to other programs."""
    return distributed.device() if torch.cuda.is_initialized() else torch.device("cpu")


def _encode(blocks: torch.Tensor, bounds: list[float]) -> tuple[torch.Tensor, torch.Tensor]:
    """Count the bounds below each scaled weight. Return two counts per byte, and each block's largest magnitude."""
    device = quantizing_device()
    uses_gpu = device.type != "cpu"
    packed, magnitudes = [], []
    for part in blocks.split(1 << 16 if uses_gpu else 1024 * torch.get_num_threads()):  # fills a GPU, or fits the cache
        values = part.to(device).float()
        largest = values.abs().amax(1)
        scaled = values * largest.clamp(min=1e-38).reciprocal()[:, None]
        codes, above = torch.zeros_like(scaled), torch.empty_like(scaled)  # CPUs are slower with booleans
        for bound in bounds:
            codes += torch.gt(scaled, bound, out=above)
        packed.append(codes[:, 1::2].add(codes[:, ::2], alpha=16).int().to(torch.uint8).cpu())
        magnitudes.append(largest.cpu())
    return torch.cat(packed), torch.cat(magnitudes)
