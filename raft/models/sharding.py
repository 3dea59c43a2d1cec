"""Run a model layer by layer, if one device does not hold all its weights: they are sharded, or in host memory.

ZeRO-3 *shards* the weights over the ranks. A rank never holds more than its shard and one full layer. Ranks may run
different numbers of passes, and even different models. Before each layer, every rank announces the layer that it needs,
and all ranks gather the layer with the highest number. The ranks that need that layer continue, and the others only
contribute their shards. A rank that waits in a collective operation needs no layer, but still contributes
(``raft.core.distributed.before_each_collective``).

A frozen model in host memory is *streamed*: each layer is copied to the device only while it runs.
"""

import ctypes
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import nn

from raft.core import distributed
from raft.core.internals.of_deepspeed import full_shape, gather, is_partitioned, release, shard_of
from raft.core.internals.of_peft import has_patched_tokens
from raft.core.internals.of_transformers import (
    deepspeed_settings,
)

_M_MMAP_THRESHOLD = -3  # a parameter of glibc's mallopt(3)
_layers: list[list[nn.Parameter]] = []  # of all running sharded models; layer number N is at index N - 1


@contextmanager
def sharded_loading(settings: Mapping[str, Any] | None) -> Iterator[None]:
    """Divide the weights of every model that transformers loads in this block over the ranks.

    Args:
        settings: for DeepSpeed, with ZeRO-3; None: load full models.
    """
    if settings is None:
        yield
        return
    zero = settings["zero_optimization"] | {"memory_efficient_linear": False}  # True would patch torch's linear
    _return_large_blocks()
    with deepspeed_settings({**settings, "zero_optimization": zero}):
        yield


def _return_large_blocks() -> None:
    """Make glibc return freed blocks of 1 MiB or more to the system immediately; its default is up to 32 MiB.

    Otherwise a process on a CPU keeps much of every full weight that it ever had.
    """
    if mallopt := getattr(ctypes.CDLL(None), "mallopt", None):
        mallopt(_M_MMAP_THRESHOLD, 1 << 20)


def is_sharded(model: nn.Module) -> bool:
    """Whether the weights of a model are divided over the ranks."""
    return any(is_partitioned(parameter) for parameter in model.parameters())


def local_weights(parameter: nn.Parameter) -> tuple[torch.Tensor, int]:
    """Return this rank's values of a parameter, and their offset in the flattened parameter."""
    shard = shard_of(parameter)
    return (parameter.data, 0) if shard is None else (shard.data, distributed.rank() * shard.numel())


@contextmanager
def full_weights(parameters: Iterable[torch.Tensor], *, changed: bool = False) -> Iterator[None]:
    """Gather sharded parameters on every rank in this block. Unsharded parameters are ignored.

    Args:
        changed: write rank 0's changes back to the shards.
    """
    sharded = [parameter for parameter in parameters if is_partitioned(parameter)]
    if not sharded:
        yield
        return
    import deepspeed

    with deepspeed.zero.GatheredParameters(sharded, modifier_rank=0 if changed else None):
        yield


@contextmanager
def layer_by_layer(model: nn.Module | None) -> Iterator[None]:
    """Gather each layer of a sharded model while it runs; enter it on all ranks together, without gradients.

    It does nothing for a full model, or None.
    """
    if model is None or not is_sharded(model):
        yield
        return
    start = len(_layers)
    with ExitStack() as stack:
        for module in _gathered_together(model):
            parameters = [parameter for parameter in module.parameters() if is_partitioned(parameter)]
            if not parameters:
                continue
            _layers.append(parameters)
            release(parameters)  # DeepSpeed keeps small ones after a training step
            before, after = _hooks(len(_layers))  # the number of the layer just added
            stack.enter_context(module.register_forward_pre_hook(before))
            stack.enter_context(module.register_forward_hook(after, always_call=True))
        stack.enter_context(distributed.before_each_collective(_contribute_shards))
        stack.callback(_layers.__delitem__, slice(start, None))  # forget this model's layers
        yield
        distributed.barrier()  # other ranks may still need this rank's shards


def _gathered_together(module: nn.Module) -> Iterator[nn.Module]:
    """Yield the parts that are gathered as one: each member of a ModuleList, and other modules that own parameters."""
    containers = [child for child in module.children() if isinstance(child, nn.ParameterList | nn.ParameterDict)]
    has_parameters = any(next(part.parameters(recurse=False), None) is not None for part in (module, *containers))
    # peft's wrapper for trainable tokens reads the weights of its children directly, so it is gathered as a whole too.
    if has_parameters or has_patched_tokens(module):
        yield module
        return
    for child in module.children():
        if isinstance(module, nn.ModuleList):
            yield child
        else:
            yield from _gathered_together(child)


def largest_layer(model: nn.Module) -> int:
    """Count the most parameters that :func:`layer_by_layer` gathers at a time."""
    layers = (module.parameters() for module in _gathered_together(model))
    return max(sum(full_shape(parameter).numel() for parameter in layer) for layer in layers)


def _hooks(layer_number: int) -> tuple[Any, Any]:
    """Make the hooks that gather a layer before it runs, and release it afterwards."""

    def before(*_: Any) -> None:
        while _gather_next(layer_number) != layer_number:  # help with other ranks' layers until this one is gathered
            pass

    def after(*_: Any) -> None:
        release(_layers[layer_number - 1])

    return before, after


def _contribute_shards() -> None:
    """Contribute to the layers that other ranks need, until no rank needs one."""
    while _gather_next(needed=0):
        pass


def _gather_next(needed: int) -> int:
    """Gather the layer with the highest number that any rank needs, and return its number; 0 if no rank needs one.

    ``needed`` is the number of the layer that this rank needs, or 0 for none. If two ranks need the layers 3 and 5,
    both gather layer 5. The first rank releases it at once, and asks for layer 3 again.
    """
    layer_number = distributed.max_without_callback(needed)
    if layer_number:
        parameters = _layers[layer_number - 1]
        gather(parameters)
        if layer_number != needed:
            release(parameters)
    return layer_number


@contextmanager
def moved_to(model: nn.Module, device: torch.device) -> Iterator[None]:
    """Move a frozen model to a device in this block. Afterwards it uses its original tensors, with no copy back."""
    weights = [(parameter, parameter.data) for parameter in model.parameters()]
    original_device = weights[0][1].device
    model.to(device)
    try:
        yield
    finally:
        for parameter, data in weights:
            parameter.data = data
        model.to(original_device)  # the buffers


@contextmanager
def streamed_to(model: nn.Module, device: torch.device) -> Iterator[Any]:
    """In this block, keep each layer on the device only while it runs, whereas ``moved_to`` moves the whole model.

    Embeddings and head stay on the device, because a model's code may read its device from them.
    """
    if is_sharded(model) or next(model.parameters()).device == device:  # no streaming is needed
        with moved_to(model, device):
            yield model
        return
    with ExitStack() as stack:
        for layer in _transformer_layers(model):
            _move_while_running(layer, device, stack)
        stack.enter_context(moved_to(nn.ParameterList(_outside_layers(model)), device))
        for module in model.modules():  # all buffers stay on the device until the block ends
            for name, buffer in module.named_buffers(recurse=False, remove_duplicate=False):
                setattr(module, name, buffer.to(device))
                stack.callback(_move_buffer, module, name, buffer.device)
        yield model


def num_streamed(model: nn.Module) -> int:
    """Count the peak number of parameters that :func:`streamed_to` keeps on the device."""
    return _num_weights(_outside_layers(model)) + max(
        (_num_weights(layer.parameters()) for layer in _transformer_layers(model)), default=0
    )


def _move_while_running(layer: nn.Module, device: torch.device, hooks: ExitStack) -> None:
    """Add hooks that move a layer to the device for each call. Closing ``hooks`` removes them."""
    on_device = hooks.enter_context(ExitStack())  # holds the ``moved_to`` block from one hook to the other
    weights = nn.ParameterList(layer.parameters())

    def before(*_: Any) -> None:
        on_device.enter_context(moved_to(weights, device))

    def after(*_: Any) -> None:
        on_device.close()

    hooks.enter_context(layer.register_forward_pre_hook(before))
    hooks.enter_context(layer.register_forward_hook(after))


def _move_buffer(module: nn.Module, name: str, device: torch.device) -> None:
    """Move a buffer by its name, because dynamic RoPE replaces the tensor during a forward pass."""
    setattr(module, name, module.get_buffer(name).to(device))


def _transformer_layers(module: nn.Module) -> Iterator[nn.Module]:
    """Yield the members of module lists that have parameters. These are the layers that are streamed."""
    for child in module.children():
        if isinstance(module, nn.ModuleList) and not isinstance(child, nn.ModuleList) and [*child.parameters()]:
            yield child
        else:
            yield from _transformer_layers(child)


def _outside_layers(model: nn.Module) -> list[nn.Parameter]:
    inside = {weight for layer in _transformer_layers(model) for weight in layer.parameters()}
    return [weight for weight in model.parameters() if weight not in inside]


def _num_weights(weights: Iterable[nn.Parameter]) -> int:
    return sum(weight.numel() for weight in weights)
