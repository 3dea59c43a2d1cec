"""Tell whether a run will pack its rows. Padded rows need an attention mask, which grows with their length squared."""

from __future__ import annotations

from typing import Any

import torch

from raft.models.packed_attention import may_pack
from raft.planning.machine import Machine


def will_pack(module: Any, machine: Machine, length: int | None = None) -> bool:
    """Whether the run packs the rows of a model, if that passes its probe.

    Args:
        length: the most tokens of a row, where the run knows that; a longer window then does no harm.
    """
    if machine.on_gpu and (module.get_input_embeddings().weight.dtype == torch.float32 or is_before_ampere()):
        return False  # FlashAttention has no such kernel
    return may_pack(module.config, length)


def is_before_ampere() -> bool:
    """Whether this machine has a GPU without fused kernels for bf16."""
    return torch.cuda.is_available() and torch.cuda.get_device_capability() < (8, 0)
