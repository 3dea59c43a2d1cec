"""Memory budget of sampling: how many responses are decoded together, and how much of a GPU vLLM gets.

A run measures the memory in use, and ``raft plan`` estimates it. Both then apply the rules below. A *slot* is the
place of one response in the decoding batch. With continuous batching, a slot starts a new response when its response
ends. Otherwise, responses are sampled in fixed batches, called *chunks*. *Width* counts tokens of prompt plus response.
"""

from copy import replace
from dataclasses import dataclass
from math import ceil
from typing import Any

import torch

from raft.core import distributed
from raft.core.internals.of_deepspeed import full_shape
from raft.core.memory import device_memory, free_memory
from raft.models.kv_cache import cache_bytes, measured_cache_bytes
from raft.rollout.decoding.backend_config import BackendConfig
from raft.rollout.decoding.slots import may_take_slots
from raft.rollout.decoding.stream import NUM_GROUPS

MAX_FILLED_FRACTION = 0.8  # of a GPU, while sampling; the rest is for fragmentation and errors of the estimate
MAX_SLOTS = 1024
ROWS_STEP = 32  # a GPU multiplies matrices in tiles, so the slots are rounded down to a multiple of N
MAX_SLOTS_ON_CPU = 256
BYTES_PER_LOGIT = 40  # a token is drawn from several copies of the logits in fp32, which top-p also sorts
VLLM_MIN_CACHE_FRACTION = 0.1  # minimum fraction of a GPU that vLLM gets in addition to its weights
VLLM_MAX_FRACTION = 0.9
HOST_FRACTION = 0.3  # fraction of host memory for vLLM's CPU build


@dataclass(frozen=True)
class GpuMemory:
    """The memory of a GPU, in bytes.

    Attributes:
        held: in use while the policy samples, such as weights and optimizer state.
    """

    total: int
    held: int

    @classmethod
    def measured(cls) -> GpuMemory:
        """Measure this rank's GPU. Memory that other programs use counts as held."""
        gpu, num_processes = distributed.device(), distributed.world_size()
        total = device_memory(gpu, num_processes)
        return cls(total, total - free_memory(gpu, num_processes))

    def holding(self, more: int) -> GpuMemory:
        """Return a copy in which ``more`` additional bytes are held."""
        return replace(self, held=self.held + more)

    @property
    def spare(self) -> int:
        """The bytes that sampling may take: enough to reach ``MAX_FILLED_FRACTION``, or half of those free if more.

        Of 80 GB, 44 are spare if 20 are held, and 5 are spare if 70 are held.
        """
        return max(0, int(MAX_FILLED_FRACTION * self.total) - self.held, (self.total - self.held) // 2)

    def tightest(self) -> GpuMemory:
        """Return the memory of the rank that has the least to spare. All ranks must call this together."""
        return min(distributed.all_gather(self), key=lambda room: room.spare)


def slot_bytes(model: Any, width: int, prompt_length: int) -> int:
    """Estimate the bytes that one more slot needs. ``width`` is the maximum tokens of prompt and response."""
    config = model.config.get_text_config()
    row_cache = measured_cache_bytes(model, width)
    prompt_cache = row_cache * prompt_length // width
    mlp_size = getattr(config, "intermediate_size", None)
    if not isinstance(mlp_size, int):
        mlp_size = 4 * config.hidden_size
    activations = prompt_length * (3 * mlp_size + 4 * config.hidden_size) * model.dtype.itemsize  # of one layer
    prefill = prompt_cache + activations
    peak = max(
        row_cache + prefill // NUM_GROUPS,  # continuous batching prefills 1/NUM_GROUPS of the slots while others decode
        prefill,  # a fixed batch first prefills all rows,
        row_cache + prompt_cache,  # and then copies each prompt's KV cache into a full-width one
    )
    return int(peak + BYTES_PER_LOGIT * config.vocab_size)


def num_slots(model: Any, room: GpuMemory, bytes_per_slot: int, *, num_samples: int, num_processes: int) -> int:
    """Choose how many responses a GPU decodes together, if each needs ``bytes_per_slot``.

    Args:
        num_samples: the responses of a rollout, which are distributed over the processes.
    """
    limit = min(MAX_SLOTS, max(1, room.spare // bytes_per_slot))
    if limit > ROWS_STEP:
        limit -= limit % ROWS_STEP
    if num_processes == 1:
        return limit
    per_rank = ceil(num_samples / num_processes)
    if may_take_slots(model.config):
        return min(limit, per_rank)
    # Other models sample in chunks of equal size: 300 responses per rank with a limit of 256 give 2 chunks of 150.
    num_batches = ceil(per_rank / limit)
    return ceil(per_rank / num_batches)


def vllm_weights(backend: BackendConfig, model: Any, dtype: torch.dtype) -> int:
    """Count the bytes of vLLM's copy of a model on one GPU. vLLM receives 4-bit weights dequantised."""
    # A uint8 element holds two 4-bit weights.
    sizes = (full_shape(weight).numel() * (2 if weight.dtype == torch.uint8 else 1) for weight in model.parameters())
    return int(sum(sizes)) * dtype.itemsize // backend.vllm_tensor_parallel_size


def with_vllm_memory(backend: BackendConfig, room: GpuMemory, model: Any, dtype: torch.dtype) -> BackendConfig:
    """Set ``--vllm_gpu_memory_utilization`` if it is unset: the spare memory, or more if vLLM's weights need it."""
    if backend.vllm_gpu_memory_utilization:
        return backend
    fraction = max(room.spare / room.total, vllm_weights(backend, model, dtype) / room.total + VLLM_MIN_CACHE_FRACTION)
    return replace(backend, vllm_gpu_memory_utilization=round(min(fraction, VLLM_MAX_FRACTION), 2))


def default_rollout_batch_size(
    model_config: Any,
    width: int,
    dtype: torch.dtype,
    *,
    num_samples: int,
    num_processes: int | None = None,
    memory: int | None = None,
    row_bytes: int | None = None,
) -> int:
    """Choose the responses per batch from total memory, not free memory: at most 256 on a CPU and 1,024 on a GPU.

    The KV cache gets a quarter of the process's memory; the rest is for weights, optimizer and logits. Several ranks
    use a smaller batch, so that all get the same number of chunks. A policy on a GPU uses :func:`num_slots` instead.

    Args:
        width: maximum tokens of prompt and response.
        num_samples: responses to distribute over the ranks.
        num_processes: number of ranks; None: those of this run.
        memory: bytes per process; None: measured on this machine.
        row_bytes: cache size of one response; None: computed from ``model_config``.
    """
    num_processes = num_processes or distributed.world_size()
    device = distributed.device()
    cache_budget = (memory or device_memory(device, num_processes)) // 4
    rows = max(1, cache_budget // (row_bytes or cache_bytes(model_config, width, dtype)))
    power_of_two = 2 ** (rows.bit_length() - 1)  # rounded down
    limit = min(power_of_two, MAX_SLOTS if device.type == "cuda" else MAX_SLOTS_ON_CPU)
    if num_processes == 1:
        return limit
    # With 600 samples, 2 ranks and a limit of 256, this gives 4 chunks of 150, so 2 for each rank.
    num_chunks = num_processes * ceil(num_samples / (num_processes * limit))
    return ceil(num_samples / num_chunks)


def fitting_batch_size(model: Any, width: int, num_samples: int | None = None) -> int:
    """Call :func:`default_rollout_batch_size` with a loaded model's measured cache size. All ranks get one result.

    Args:
        num_samples: responses to distribute over the ranks; None: choose as for one process.
    """
    options: dict[str, Any] = {"num_samples": num_samples or 1, "num_processes": None if num_samples else 1}
    row_bytes = measured_cache_bytes(model, width)
    return distributed.broadcast(
        default_rollout_batch_size(model.config, width, model.dtype, row_bytes=row_bytes, **options)
    )
