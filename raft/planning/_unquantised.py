"""Say before a mixture of experts is loaded that quantisation leaves most of its weights as they are."""

from __future__ import annotations

import math
from typing import Any

import torch
from transformers import AutoModel

from raft.core.precision import resolve_dtype
from raft.core.terminal import warn_once
from raft.internals._experts import routed_experts
from raft.internals.of_transformers import without_downloaded_kernels
from raft.models.loading import DTYPES
from raft.models.lora import load_merged_config
from raft.models.quantization import BYTES, is_published_quantised, quantizable_layers

_GIB = 2**30


def _body_with_experts(config: Any) -> Any:
    """Return the shapes of a run's model, if it has fused experts that are not quantised in its files; else None."""
    name, trust = config.model.model_name_or_path, config.model.trust_remote_code
    auto: Any = AutoModel
    try:
        shape = load_merged_config(name, auto, trust_remote_code=trust)
        with torch.device("meta"), without_downloaded_kernels():
            body = auto.from_config(shape, trust_remote_code=trust).requires_grad_(False)
    except Exception:  # a model's own code raises any type; loading reports what matters
        return None
    return body if routed_experts(body) and not is_published_quantised(body) else None


def gains_from_quantising(config: Any) -> bool:
    """Whether ``--load_in_4bit`` would reach most weights of a run's model."""
    return _body_with_experts(config) is None


def warn_of_unquantised_experts(config: Any) -> None:
    """Warn if the flag for quantisation cannot do what the user expects, and name what saves that memory."""
    bits = config.lora.bits
    if not bits or (body := _body_with_experts(config)) is None:
        return
    dtype = resolve_dtype(config.model.dtype)
    width, total = DTYPES[dtype].itemsize, sum(weight.numel() for weight in body.parameters())
    experts = sum(weight.numel() for weight in routed_experts(body).values())
    saved = (width - BYTES[bits]) * sum(layer.weight.numel() for _, layer in quantizable_layers(body))
    warn_once(
        f"--load_in_{bits}bit quantises only linear layers. The experts, {experts / total:.0%} of this model's "
        f"weights, stay in {dtype}: the weights take {(width * total - saved) / _GIB:.1f} GiB, and "
        f"{width * total / _GIB:.1f} GiB without the flag. To get as little as {bits} bits would give, replace the "
        f"flag with --deepspeed raft:zero3 on {math.ceil(width / BYTES[bits])} GPUs, or choose a model without experts."
    )
