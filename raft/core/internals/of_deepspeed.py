"""Import DeepSpeed, and reach into the non-public parts of its engine. Importing this module does not import DeepSpeed.

The ``optimizer`` that ``deepspeed.initialize`` returns is one of four kinds, which differ in their attributes:

    fp32 without ZeRO   torch's own optimizer, which checks nothing
    bf16 without ZeRO   a wrapper with ``overflow_checker``
    ZeRO 1 and 2        a wrapper with ``scaled_global_norm`` and ``has_overflow``
    ZeRO 3              a wrapper with ``_get_norm_groups`` and ``has_overflow``

DeepSpeed calls a gradient with NaN or infinite values an *overflow*. The *master weights* are the fp32 copies that the
optimizer updates, and copies to the model after each step. Under ZeRO-3, a parameter is *partitioned*: it is an empty
tensor most of the time, and each rank holds one flat shard of its values in the ``ds_*`` attributes.
"""

import io
import logging
import math
import os
import sys
import warnings
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, redirect_stdout, suppress
from functools import partial
from typing import Any

import torch
from torch import nn

from raft.core import distributed
from raft.core.errors import UserError
from raft.core.internals.patching import patched
from raft.functional.engine_memory import UNSHARDED_BUCKET


def import_deepspeed() -> Any:
    """Import DeepSpeed for training, and join its process group."""
    if torch.cuda.is_available() and os.environ.get("DS_ACCELERATOR") == "cpu":
        raise UserError("DS_ACCELERATOR is cpu, but torch uses a GPU. Unset it, or set CUDA_VISIBLE_DEVICES= too.")
    deepspeed = import_silently()

    # Disable the shared-memory all-reduce for CPUs, whose compilation takes a minute and needs a compiler.
    # Reading DeepSpeed's table of ops prints a warning for every optional op that this machine cannot compile.
    with ignore_warnings(), _silenced():
        deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
    import_muon_uncompiled()

    distributed.initialize()
    deepspeed.init_distributed(dist_backend=distributed.process_group_backend(), verbose=False)
    # The groups that DeepSpeed creates would get torch's default timeout: 30 minutes with gloo, 10 with NCCL.
    deepspeed.comm.comm.cdb.new_group = partial(torch.distributed.new_group, timeout=distributed.timeout())
    return deepspeed


def import_silently() -> Any:
    """Import DeepSpeed for the device that torch finds, without its warnings and log lines.

    Call this before ``save_pretrained``, which would otherwise import DeepSpeed and let it print them.
    """
    if not torch.cuda.is_available():
        os.environ.setdefault("DS_ACCELERATOR", "cpu")
    with ignore_warnings(), _silenced():
        import deepspeed
    return deepspeed


def import_muon_uncompiled() -> None:
    """Import DeepSpeed's Muon optimizer with ``torch.compile`` disabled.

    The toolkit does not use Muon, but the first step under ZeRO imports it. Its ``torch.compile`` decorator would then
    import the entire compiler, which takes 3 s of CPU time, or 40 s on a cold disk.
    """
    from deepspeed.runtime import compiler

    original = compiler.compile
    compiler.compile = lambda: lambda function: function  # makes @compile() leave a function as it is
    try:
        with suppress(ImportError):
            import deepspeed.runtime.zero.muon.muon_optimizer  # noqa: F401
    finally:
        compiler.compile = original


@contextmanager
def ignore_warnings() -> Iterator[None]:
    """Ignore all Python warnings inside the ``with`` block."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        yield


@contextmanager
def _silenced() -> Iterator[None]:
    """Hide what DeepSpeed prints and logs inside the ``with`` block. Afterwards, DeepSpeed logs only errors."""
    logger = logging.getLogger("DeepSpeed")
    disabled_level = logging.root.manager.disable
    logging.disable(max(disabled_level, logging.WARNING))
    try:
        with redirect_stdout(io.StringIO()) as hidden:
            yield
    finally:
        logging.disable(disabled_level)
        logger.setLevel(logging.ERROR)
        # A handler that DeepSpeed created inside the block would keep writing to the hidden stream.
        for handler in logger.handlers:
            if isinstance(handler, logging.StreamHandler) and handler.stream is hidden:
                handler.setStream(sys.stdout)


def reduce_in_small_buckets(engine: Any, num_elements: int = UNSHARDED_BUCKET) -> None:
    """Make an engine without ZeRO average its gradients over the ranks in buckets of ``num_elements`` values.

    A bucket is a copy of the gradients in it. DeepSpeed's default of 500 million values would therefore duplicate all
    gradients of a small model. A gradient that is larger than ``num_elements`` gets a bucket of its own.
    """
    engine.allreduce_gradients = partial(engine.allreduce_gradients, bucket_size=num_elements)
    if engine.world_size > 1:
        return
    # One process has nothing to average, but DeepSpeed would still copy the gradients to the buckets and back.
    trained = [weight for weight in engine.module.parameters() if weight.requires_grad]

    def fill_missing_gradients() -> None:
        for weight in trained:
            if weight.grad is None:  # as with several ranks, so that Adam treats an unused weight alike
                weight.grad = torch.zeros_like(weight)

    engine.allreduce_gradients = fill_missing_gradients


def enable_overflow_check(optimizer: Any) -> None:
    """Make ZeRO 1 and 2 skip a step whose gradient is not finite. In fp32, they do not check this by default."""
    if hasattr(optimizer, "check_grad_overflow"):
        optimizer.check_grad_overflow = True


def step_all_weights_together(optimizer: Any) -> None:
    """Make the bf16 optimizer without ZeRO check, clip and copy all gradients in a few kernels, with one host sync.

    DeepSpeed loops over the parameters five times, and waits for the GPU at each of them. The arithmetic is the same.
    """
    if not hasattr(optimizer, "overflow_checker"):
        return

    @torch.no_grad()
    def step() -> None:
        (weights,), (masters,) = optimizer.fp16_groups, optimizer.fp32_groups
        gradients = [torch.empty_like(master) for master in masters]
        torch._foreach_copy_(gradients, [weight.grad for weight in weights])
        norm = float(torch.nn.utils.get_total_norm(gradients))  # the same on all ranks, which have averaged them
        if not math.isfinite(norm):
            optimizer._skip_invalid_grad_norm()
            return
        optimizer.overflow, optimizer._global_grad_norm = False, norm
        if 0 < optimizer.clip_grad < norm + 1e-6:
            torch._foreach_mul_(gradients, optimizer.clip_grad / (norm + 1e-6))
        for master, gradient in zip(masters, gradients, strict=True):
            master.grad = gradient
        optimizer.optimizer.step()
        optimizer.optimizer.zero_grad()
        torch._foreach_copy_(weights, masters)

    optimizer.step = step


def has_finite_gradient(optimizer: Any) -> bool:
    """Whether the accumulated gradient is finite on all ranks.

    This is always true for torch's own optimizer, which has no check. The caller then checks the gradient's norm.
    """
    if hasattr(optimizer, "overflow_checker"):  # bf16 without ZeRO
        return not optimizer.overflow_checker.check()
    if hasattr(optimizer, "has_overflow"):  # ZeRO
        return not optimizer.has_overflow()
    return True


def reduced_norm(optimizer: Any) -> torch.Tensor | None:
    """Compute the norm of the gradient that ZeRO has averaged over the ranks. Return None without ZeRO."""
    if hasattr(optimizer, "scaled_global_norm"):  # ZeRO 1 and 2
        return torch.as_tensor(optimizer.scaled_global_norm())
    if hasattr(optimizer, "_get_norm_groups"):  # ZeRO 3
        return torch.stack(optimizer._get_norm_groups()).norm()
    return None


@contextmanager
def force_overflow(optimizer: Any) -> Iterator[None]:
    """Make the optimizer report an overflow, so that a step inside the ``with`` block only discards the gradient.

    Each ZeRO stage keeps gradients in buffers of its own, and DeepSpeed's code for an overflow clears them all. An
    overflow has no other effect here, because fp32 and bf16 have no loss scale.
    """
    if hasattr(optimizer, "overflow_checker"):  # bf16 without ZeRO
        patch = patched(optimizer, {"step": optimizer._skip_invalid_grad_norm})
    elif hasattr(optimizer, "_get_norm_groups"):  # ZeRO 3 detects an overflow by the norm
        patch = patched(optimizer, {"_get_norm_groups": lambda: [math.inf]})
    else:  # ZeRO 1 and 2
        patch = patched(optimizer, {"has_overflow": lambda *args, **options: True})
    with patch:
        yield


def clear_offloaded_sums(optimizer: Any) -> None:
    """Clear the fp32 gradient sums of ZeRO-2 with offload, after a step was dropped.

    DeepSpeed keeps these sums, and would add them to the gradient of the next step.
    """
    if getattr(optimizer, "cpu_offload", False):
        optimizer.averaged_gradients = dict.fromkeys(optimizer.averaged_gradients)  # sets every sum to None


def abandon_backward(optimizer: Any) -> None:
    """Reset what ZeRO keeps during a forward and backward pass, after an error has interrupted one.

    Dropping the step does not do this. The next pass would find half-filled buckets, and gradients marked as reduced.
    """
    if not hasattr(optimizer, "ipg_buckets"):  # without ZeRO, which collects gradients in these buckets to reduce them
        return
    optimizer._backward_hook_state.backward_active_depth = 0
    optimizer.clear_backward_seen_flag()
    if hasattr(optimizer, "parameter_offload"):  # ZeRO 3, whose step empties the buckets
        for module in optimizer.module.modules():
            module.applied_pre_backward_ref_cnt = 0
        for parameter in optimizer.module.parameters():
            parameter.grad = None  # DeepSpeed's own clearing fails on a CPU
        optimizer.parameter_offload.release_backward_leftovers()
        optimizer.parameter_offload.empty_partition_cache()
        return
    # ZeRO 1 and 2.
    for bucket in optimizer.ipg_buckets.values():
        bucket.clear()
    optimizer.params_already_reduced = [False] * len(optimizer.params_already_reduced)
    optimizer.extra_large_param_to_reduce.clear()
    optimizer.all_grad_tensors.clear()
    optimizer._release_ipg_buffers()


@contextmanager
def without_zero3_hooks(engine: Any) -> Iterator[None]:
    """Remove the hooks with which ZeRO-3 gathers a layer's weights before its use, and partitions them afterwards."""
    offload = engine.optimizer.parameter_offload
    for parameter in engine.module.parameters():
        parameter.ds_active_sub_modules.clear()
    for hook in [offload.fwd_pre_hook, *offload.forward_hooks, *offload.backward_hooks]:
        hook.remove()
    offload.forward_hooks = []
    offload.backward_hooks = []

    def reset_step(module: nn.Module, *args: Any) -> None:
        offload.get_param_coordinator().reset_step()

    try:
        yield
    finally:
        # Register the hooks again. DeepSpeed's setup_zero_stage3_hooks would also grow a global stack at every call.
        offload.fwd_pre_hook = offload.module.register_forward_pre_hook(reset_step)
        offload._register_deepspeed_module(offload.module)


@contextmanager
def without_timer_hooks(module: nn.Module) -> Iterator[None]:
    """Remove the hooks with which DeepSpeed times the forward pass.

    They synchronise with the GPU at every call. That slows down decode steps, and a CUDA graph does not allow it.
    """
    removed = []
    for hooks in (module._forward_pre_hooks, module._forward_hooks):
        for key, hook in list(hooks.items()):
            if hook.__module__ == "deepspeed.runtime.engine":
                del hooks[key]
                removed.append((hooks, key, hook))
    try:
        yield
    finally:
        for hooks, key, hook in removed:
            hooks[key] = hook


def set_master_weights(optimizer: Any, parameters: Sequence[nn.Parameter], values: Iterable[torch.Tensor]) -> None:
    """Replace the master weights of all trained parameters.

    Args:
        values: a tensor for each parameter. Under ZeRO-3 it is this rank's shard, and otherwise the full tensor.
    """
    from deepspeed.utils import safe_set_full_fp32_param, safe_set_local_fp32_param

    for index, (parameter, value) in enumerate(zip(parameters, values, strict=True)):
        if hasattr(optimizer, "fp32_groups"):  # bf16 without ZeRO, where DeepSpeed's public functions do nothing
            optimizer.fp32_groups[0][index].data.copy_(value)
        elif is_partitioned(parameter):
            safe_set_local_fp32_param(parameter, value)
        else:
            safe_set_full_fp32_param(parameter, value)


def reset_adam_step(optimizer: Any) -> None:
    """Undo the step that DeepSpeed takes when it builds a bf16 optimizer without ZeRO.

    DeepSpeed takes that step with zero gradients, only to allocate Adam's moments. The step decays the master weights.
    It also counts in Adam's bias correction, which would make the first real steps 25% too small.
    """
    from deepspeed.runtime.fp16.unfused_optimizer import FP16_UnfusedOptimizer

    if not isinstance(optimizer, FP16_UnfusedOptimizer):
        return
    optimizer.optimizer.state.clear()
    for masters, weights in zip(optimizer.fp32_groups, optimizer.fp16_groups, strict=True):
        for master, weight in zip(masters, weights, strict=True):
            master.data.copy_(weight.data)


def is_partitioned(parameter: torch.Tensor) -> bool:
    """Whether ZeRO-3 divides a parameter over the ranks."""
    return hasattr(parameter, "ds_id")


def full_shape(parameter: nn.Parameter) -> torch.Size:
    """Return the shape of the full parameter, whether or not it is partitioned."""
    shape: torch.Size = getattr(parameter, "ds_shape", parameter.shape)
    return shape


def shard_of(parameter: nn.Parameter) -> torch.Tensor | None:
    """Return this rank's part of the flattened parameter, or None if the parameter is not partitioned."""
    return getattr(parameter, "ds_tensor", None)


def gather(parameters: list[Any]) -> None:
    """Give partitioned parameters their full weights. All ranks must call this together."""
    parameters[0].all_gather(param_list=parameters)


def release(parameters: list[Any]) -> None:
    """Free the full weights of partitioned parameters on this rank."""
    parameters[0].partition(param_list=parameters, has_been_updated=False)
