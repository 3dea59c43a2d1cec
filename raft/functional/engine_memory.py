"""Memory of a DeepSpeed engine, in bytes of one process, without activations.

The coefficients are those of DeepSpeed 0.19 with torch's AdamW. ZeRO stage 1 shards the optimizer state over the
processes, stage 2 also the gradients, and stage 3 also the weights. To *reduce* gradients is to average them over the
processes, which copies them into a buffer.
"""

import math
from dataclasses import dataclass

BUCKET = 500_000_000
"""Gradient elements that ZeRO reduces together: default of ``reduce_bucket_size``."""
UNSHARDED_BUCKET = 25_000_000
"""Gradient elements that are reduced together without ZeRO. A single gradient tensor may be larger."""
MAX_LIVE_PARAMETERS = 1_000_000_000
"""Parameters that ZeRO-3 gathers in training: default of ``stage3_max_live_parameters``."""
_FP32 = 4  # bytes


@dataclass(frozen=True)
class EngineBytes:
    """Memory of one process in bytes. ``weights`` and ``optimizer`` are always held; the other fields are temporary.

    Attributes:
        weights: in the compute dtype.
        optimizer: Adam's moments, and fp32 master weights under ZeRO or in bf16; gradient buffers of ZeRO-3.
        step: extra memory after the backward pass, for gradients and their copies.
        backward: extra memory during the backward pass, for fp32 sums of gradients, gradients that ZeRO-2 reduces, or
            weights that ZeRO-3 gathers.
        gathered: extra memory during sampling, when ZeRO-3 gathers all weights.
        layer: extra memory in other inference passes, for the layer that ZeRO-3 gathers or for offloaded weights.
    """

    weights: int
    optimizer: int
    step: int = 0
    backward: int = 0
    gathered: int = 0
    layer: int = 0


def can_gather_weights(held: int, gathered: int, memory: int) -> bool:
    """Whether a process can gather all weights for sampling and keep a quarter of its memory for the KV cache.

    Args:
        held: bytes in use before gathering.
        gathered: bytes of the weight shards that other processes hold.
        memory: bytes available to the process in total.
    """
    return held + gathered <= memory * 3 // 4


def engine_bytes(
    num_parameters: int,
    num_trained: int,
    *,
    width: int = 4,
    stage: int = 0,
    num_processes: int = 1,
    bucket: int = BUCKET,
    offloads: bool = False,
    fp32_sums: bool = False,
) -> EngineBytes:
    """Compute the memory of an engine at a ZeRO stage.

    Args:
        num_parameters: frozen ones included.
        width: bytes per parameter, 4 in fp32 and 2 in bf16.
        bucket: DeepSpeed's ``reduce_bucket_size``.
        offloads: whether the optimizer state is in host memory.
        fp32_sums: whether bf16 gradients are added up in fp32 over micro-batches.
    """
    is_bf16 = width < _FP32
    shard = math.ceil(num_trained / num_processes) if stage else num_trained  # parameters that this process updates
    weights = width * num_parameters
    fp32_gradients = _FP32 * shard if is_bf16 else 0
    num_states = 3 if stage or is_bf16 else 2  # Adam's two moments, and the master weights
    optimizer = 0 if offloads else num_states * _FP32 * shard
    reduce_buffer = width * min(num_trained, bucket if stage else UNSHARDED_BUCKET)
    gradient_sums = 0
    if fp32_sums and is_bf16:
        gradient_sums = _FP32 * (num_trained if stage < 2 else shard)

    # Without ZeRO, a step holds all gradients, plus either the buffer or their fp32 copy.
    if stage == 0:
        step = width * num_trained + max(reduce_buffer, fp32_gradients)
        return EngineBytes(weights, optimizer, step, backward=gradient_sums)

    # Under ZeRO, a step first reduces the gradients, and then updates the shard. The larger of the two is the peak.
    reducing = reduce_buffer + max(reduce_buffer, width * shard)
    updating = 0 if offloads else 2 * width * shard + fp32_gradients
    step = max(reducing, updating)
    if stage == 1:
        return EngineBytes(weights, optimizer, step, backward=gradient_sums)
    if stage == 2:
        return EngineBytes(weights, optimizer, step, backward=gradient_sums + reduce_buffer)

    # Stage 3 holds a shard of the weights, and gathers the remote ones while it needs them.
    local_weights = width * math.ceil(num_parameters / num_processes)
    remote_weights = weights - local_weights
    # The shard's gradients are always held: as fp32 sums if there are any, and otherwise in the compute dtype.
    gradient_buffers = (gradient_sums or width * shard) + reduce_buffer
    live_weights = min(remote_weights, width * MAX_LIVE_PARAMETERS)
    return EngineBytes(
        local_weights, optimizer + gradient_buffers, step, backward=live_weights, gathered=remote_weights
    )
