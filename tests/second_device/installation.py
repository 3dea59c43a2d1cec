"""Patch torch so that this process has the device."""

import os
import threading
from contextlib import ExitStack, nullcontext

import torch.distributed as dist
from torch.utils import checkpoint

from tests.second_device.appearance import Appearance
from tests.second_device.attention import efficient_attention, varlen_attn
from tests.second_device.graphs import DEFAULT_STREAM, Graph, Stream, capturing, set_stream
from tests.second_device.places import (
    GPU,
    HOST,
    card,
    device,
    refuse,
    settle,
    state,
    waits,
)
from tests.second_device.rules import Rules


def _wrap(owner, name: str, wrapper) -> None:
    original = getattr(owner, name)
    setattr(owner, name, lambda *arguments, **options: wrapper(original, *arguments, **options))


def _within(*modes):
    def run(function, *arguments, **options):
        with ExitStack() as stack:
            for mode in modes:
                stack.enter_context(mode())
            return function(*arguments, **options)

    return run


def _backward(original, *arguments, **options):
    if state.stream is not DEFAULT_STREAM:
        refuse("training has left the default stream, and ZeRO-3 lets only that one wait")
    if state.memory_fraction < 1:
        refuse("training has only a part of the GPU's memory")
    return original(*arguments, **options)


def _init_group(original, backend=None, *arguments, **options):
    original("gloo", *arguments, **options)
    state.backends[dist.group.WORLD.group_name] = backend
    if backend == "nccl":
        state.nccl_only.add(dist.group.WORLD.group_name)


def _new_group(original, ranks=None, timeout=None, backend=None, **options):
    group = original(ranks, timeout, "gloo")
    if isinstance(group, dist.ProcessGroup):
        state.backends[group.group_name] = backend or state.backends.get(dist.group.WORLD.group_name)
    inherits = backend is None and dist.group.WORLD.group_name in state.nccl_only
    if (backend == "nccl" or inherits) and isinstance(group, dist.ProcessGroup):
        state.nccl_only.add(group.group_name)
    return group


def _backend(original, group=None):
    """Report the backend that was asked for. For gloo, DeepSpeed 0.20 copies tensors to the host and back."""
    return state.backends.get((group or dist.group.WORLD).group_name) or original(group)


class _Nccl:
    """A group of one process that is built without ``init_process_group``."""

    Options = object

    def __init__(self, store, rank: int, size: int, options) -> None:
        self.allreduce = dist.ProcessGroupGloo(store, rank, size).allreduce


def install() -> None:
    """Give this process a GPU, until it ends. ``places.card`` says which."""
    import torch.nn.attention.varlen

    from raft.core.internals.of_peft import import_bitsandbytes

    import_bitsandbytes()  # later it would load its CUDA kernels
    answers = {
        "is_available": lambda: True,
        "is_initialized": lambda: True,
        "is_bf16_supported": lambda: True,  # torch counts emulation
        "device_count": lambda: int(os.environ.get("LOCAL_WORLD_SIZE", "1")),
        "current_device": lambda: device().index,
        "get_device_name": lambda: card.name,
        "get_device_capability": lambda: (card.major, card.minor),
        "get_device_properties": lambda: card,
        "mem_get_info": lambda: (card.total_memory - state.allocated, card.total_memory),
        "memory_stats": dict,
        "get_rng_state": state.generator.get_state,
        "is_current_stream_capturing": lambda: state.capture is not None,
        "synchronize": lambda: waits("synchronize()"),
        "graph_pool_handle": object,
        **dict.fromkeys(("memory_allocated", "memory_reserved"), lambda: state.allocated),
        **dict.fromkeys(("max_memory_allocated", "max_memory_reserved"), lambda: state.peak),
        "current_stream": lambda: state.stream,
        "default_stream": lambda: DEFAULT_STREAM,
        "get_per_process_memory_fraction": lambda: state.memory_fraction,
        **dict.fromkeys(("stream", "set_device", "empty_cache"), nullcontext),
        "reset_peak_memory_stats": lambda: setattr(state, "peak", state.allocated),
    }
    for name, answer in answers.items():
        setattr(torch.cuda, name, lambda *arguments, answer=answer, **options: answer())
    torch.cuda.manual_seed = torch.cuda.manual_seed_all = state.generator.manual_seed
    torch.cuda.set_rng_state = lambda new_state, device=None: state.generator.set_state(new_state)
    torch.accelerator.current_accelerator = lambda check_available=False: None  # or a CUDA build asks its real driver
    torch.cuda.Stream = torch.cuda.Event = Stream
    torch.cuda.set_stream = set_stream
    torch.cuda.set_per_process_memory_fraction = lambda value, device=None: setattr(state, "memory_fraction", value)
    torch._C._accelerator_getAllocatorSettings = lambda: state.allocator_settings
    torch._C._accelerator_setAllocatorSettings = lambda text: setattr(state, "allocator_settings", text)
    torch.cuda.CUDAGraph, torch.cuda.graph = Graph, capturing
    torch.cuda.nvtx.range_push = torch.cuda.nvtx.range_pop = lambda *arguments: None
    torch.nn.attention.varlen.varlen_attn = varlen_attn
    torch.ops.aten._efficient_attention_forward = efficient_attention
    torch.cuda.nccl.version = lambda: (0, 0, 0)
    dist.ProcessGroupNCCL = _Nccl
    torch.serialization.register_package(
        0,
        lambda storage: str(device()) if getattr(storage, "place", HOST) == GPU else None,
        lambda storage, location: settle(storage, GPU) if location.startswith("cuda") else None,
    )
    # The forward pass saves tensors within an operator, where all look like CPU tensors.
    checkpoint._allowed_determinism_checks_to_fns["default"] = lambda one: {"shape": one.shape, "dtype": one.dtype}
    _wrap(dist, "init_process_group", _init_group)
    _wrap(dist, "new_group", _new_group)
    _wrap(dist, "get_backend", _backend)
    _wrap(torch.autograd, "_engine_run_backward", _within(Appearance))  # for hooks and recomputation
    _wrap(torch.autograd, "_engine_run_backward", _backward)
    _wrap(threading.Thread, "_bootstrap_inner", _within(Appearance, Rules))  # modes belong to a thread
    Appearance().__enter__()
    Rules().__enter__()
