"""Estimate a run's memory, compare it with the machine's, and advise on how to make the run fit."""

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, redirect_stderr, redirect_stdout, suppress
from dataclasses import dataclass, field, replace
from io import StringIO
from typing import Any

import torch
from transformers import AutoModel

from raft.core.devices import resolve_dtype
from raft.core.errors import UserError
from raft.core.internals.of_peft import routed_experts
from raft.core.internals.of_transformers import attention_name, without_downloaded_kernels
from raft.core.settings import with_flags
from raft.core.terminal import warn_once
from raft.data.tokens.batching import Batch
from raft.engine.settings import most_micro_batches
from raft.models.adapter_loading import load_merged_config
from raft.models.loading import DTYPES
from raft.models.quantization import BYTES_PER_WEIGHT, is_published_quantised, quantizable_layers
from raft.stages.planning.activations import LiveBytes, counting
from raft.stages.planning.cache import remembered, stored
from raft.stages.planning.machine import Machine, format_bytes
from raft.stages.planning.parts import Model, Pass, RunParts

TIGHT = 0.85
"""A run that needs more than this fraction of the memory may not fit, because estimates are off by up to 15%."""


@dataclass(frozen=True)
class ResourcePlan:
    """Bytes that a run needs.

    Attributes:
        held: the memory that one process holds throughout the run, by content.
        peaks: the peak memory of one process in each phase, including ``held``.
        disk: the disk space, by kind of file.
        host: the host memory of one process that has a GPU.
    """

    held: Mapping[str, int]
    peaks: Mapping[str, int]
    disk: Mapping[str, int]
    host: Mapping[str, int] = field(default_factory=dict)

    @property
    def peak(self) -> int:
        """Memory of one process at the peak of the run."""
        return max(self.peaks.values())

    def verdict(self, machine: Machine) -> str:
        """Whether a process has enough memory."""
        return _verdict(self.peak, machine.free)

    @property
    def host_peak(self) -> int:
        """Host memory of one process with a GPU, at the peak of the run."""
        return max(self.host.values(), default=0)

    def host_verdict(self, machine: Machine) -> str | None:
        """Whether a process with a GPU has enough host memory; None if that is unknown."""
        return _verdict(self.host_peak, machine.host_memory) if machine.host_memory else None


def _verdict(needed: int, free: int) -> str:
    if needed > free:
        return "does not fit"
    return "tight" if needed > TIGHT * free else "fits"


def estimate(parts: RunParts, machine: Machine) -> ResourcePlan:
    """Estimate each phase's peak: the memory that all models hold, plus the phase's largest pass."""
    models = {model.role: model for model in parts.models}
    engines = {role: model.memory(machine) for role, model in models.items()}
    held = {"libraries": machine.libraries}
    for role, engine in engines.items():
        held |= {f"{role}: weights": engine.weights, f"{role}: optimizer state": engine.optimizer}
    held["checkpoint being written"] = parts.unwritten
    held["sampler's copy of the weights"] = parts.kept_copy
    held["the anchor's predictions"] = 0 if machine.on_gpu else parts.sketches
    counted_passes = []
    for model_pass in parts.passes:
        live = count(model_pass, models[model_pass.role], on_gpu=machine.on_gpu)
        free = TIGHT * machine.free - sum(held.values()) - engines[model_pass.role].layer
        while machine.on_gpu and model_pass.halved and 0 < free < live.peak:  # on a CPU, an OOM kills the run instead
            model_pass = model_pass.halved()
            live = count(model_pass, models[model_pass.role], on_gpu=True)
        counted_passes.append((model_pass, live))
    # Small blocks that the allocator keeps after one pass count in every phase.
    allocator_kept, peaks = max(live.kept for _, live in counted_passes), dict[str, int]()
    for model_pass, live in counted_passes:
        engine, needed = engines[model_pass.role], live.peak - live.kept + allocator_kept
        if model_pass.trains:
            needed = max(needed + engine.backward, allocator_kept + engine.step)
        else:
            needed += engine.gathered if model_pass.gathers else engine.layer
        peaks[model_pass.phase] = max(peaks.get(model_pass.phase, 0), sum(held.values()) + needed)
    return ResourcePlan(
        {name: size for name, size in held.items() if size}, peaks, parts.disk, host_bytes(parts, machine)
    )


def host_bytes(parts: RunParts, machine: Machine) -> dict[str, int]:
    """Bound the host memory of a process with a GPU: all that is offloaded, and a model while it loads."""
    loading = offloaded = 0
    for model in parts.models if machine.on_gpu else ():
        num_shards = machine.num_processes if model.is_sharded or model.zero_stage == 3 else 1
        loading = max(loading, offloaded + model.loading_bytes // num_shards)
        if model.is_offloaded and not model.is_sharded:
            offloaded += model.width * model.num_parameters
        if (model.zero.get("offload_optimizer") or {}).get("device") == "cpu":
            offloaded += 16 * model.num_trained // machine.num_processes  # weights, gradients, two moments
    sizes = {"loading, at most": loading, "offloaded": offloaded}
    if machine.on_gpu and parts.sketches:
        sizes["training with the anchor"] = offloaded + parts.sketches
    return {name: size for name, size in sizes.items() if size}


def count(part: Pass, model: Model, *, on_gpu: bool = False) -> LiveBytes:
    """Run a pass on the meta device and count its tensors, gradients included."""
    if not (part.trains and model.training):
        return _count(part, model, num_passes=1, on_gpu=on_gpu)
    # With accumulation, count two passes, because the second one starts with the first one's gradients in memory.
    num_passes = min(2, most_micro_batches(model.training, model.num_micro_batches))
    size = (part.batch.input_ids.shape, part.batch.weight, getattr(part.batch, "tree", None))
    loss = getattr(part.forward, "__code__", part.forward)  # every plan makes its own closure of a loss
    key = (model.module, loss, size, num_passes, model.zero_stage >= 2, on_gpu)
    is_toolkit_code = isinstance(part.batch, Batch) and getattr(part.forward, "__module__", "").startswith("raft.")
    counter = _stored_count if is_toolkit_code else _count  # the cache cannot notice changes in other code
    return remembered(key, lambda: counter(part, model, num_passes=num_passes, on_gpu=on_gpu))


def _stored_count(part: Pass, model: Model, *, num_passes: int, on_gpu: bool) -> LiveBytes:
    """Count a training pass, or read the result from the disk cache. It does not depend on the free memory."""

    def sizes() -> list[int]:
        counted = _count(part, model, num_passes=num_passes, on_gpu=on_gpu)
        return [counted.peak, counted.kept]

    loss: Any = part.forward
    loss_settings = [cell.cell_contents for cell in getattr(loss, "__closure__", None) or ()]
    batch = (part.batch.input_ids.shape, len(part.batch.columns), part.batch.tree)
    device = (on_gpu, torch.cuda.is_available() and torch.cuda.get_device_capability())
    description = (getattr(loss, "__qualname__", loss), loss_settings, batch, num_passes, model.zero_stage >= 2, device)
    live = LiveBytes()
    live.peak, live.kept = stored(repr((description, _structure(model.module))), sizes)
    return live


def _structure(module: Any) -> list[Any]:
    """Describe everything about a model that decides which tensors its passes create."""
    config = getattr(module, "classifier", module).config
    settings = config.to_dict() | {"_name_or_path": "", "attention": attention_name(config)}
    layers = [(type(layer), getattr(layer, "gradient_checkpointing", None)) for layer in module.modules()]
    weights = [(name, weight.shape, weight.dtype, weight.requires_grad) for name, weight in module.named_parameters()]
    return [settings, layers, weights]


def _count(part: Pass, model: Model, *, num_passes: int, on_gpu: bool) -> LiveBytes:
    module, batch = model.module.train(part.trains), part.batch.to(torch.device("meta"))
    module.to("meta")  # some models create a few parameters on the CPU in any case
    module.zero_grad()
    with ExitStack() as hooks, counting(on_gpu=on_gpu) as live, torch.set_grad_enabled(part.trains):
        if model.zero_stage >= 2:  # reduces and frees each gradient during the backward pass
            for parameter in module.parameters():
                if parameter.requires_grad:
                    hooks.enter_context(parameter.register_post_accumulate_grad_hook(_free_gradient))
        for _ in range(num_passes):
            try:
                output = part.forward(module, batch)
            except NotImplementedError as error:
                raise UserError(
                    f"the {model.role} cannot be planned: the sizes of its tensors depend on its weights, as when it "
                    "routes tokens to experts in Python. It can still be trained."
                ) from error
            if part.trains:
                output.loss.backward()
    return live


def _free_gradient(parameter: torch.Tensor) -> None:
    parameter.grad = None


# ----------------------------------------------------------------------------------------------------------------------
# Suggest changes that save memory. Each change is planned first, so that the advice is true for this run.

_MIN_SAVING_FRACTION = 0.1  # the least fraction of the missing memory that a change must save
_MIN_SUGGESTED_LENGTH = 32
_NATIVE_SAMPLER_FLAGS = {
    "rollout_backend": "native",
    "vllm_tensor_parallel_size": 1,
    "vllm_options": [],
    "vllm_adapter_only": False,
}
# The changes that can lower the peak of one phase. Each stage has only some of these flags.
_CHANGES_BY_PHASE: dict[str, dict[str, Any]] = {
    "sampling": {"inference_batch_size_per_device": 1, "sampling_weights": "layers", "merge_for_sampling": "false"},
    "scoring": {"reward_batch_size": 1},
    "measuring": {"kl_num_responses": 0, "kl_loss_coefficient": 0},
    "training": {"micro_batch_tokens": 1, "gradient_checkpointing": True},
    "checks": {},
}


def tried_remedies(
    config: Any, machine: Machine, plan: ResourcePlan, planner: Callable[[Any, Machine], ResourcePlan]
) -> list[str]:
    """List the changes that lower the peak of a plan, each with the run's verdict and peak after it, lowest first.

    Changes after which the run still does not fit are listed only if no change suffices.

    Args:
        config: the run's config, before ``raft.stages.fitting`` has chosen any flags.
        planner: plans a run, and raises UserError if the run would refuse its flags.
    """
    phase = max((name for name in plan.peaks if name != "checks"), key=plan.peaks.__getitem__)
    if "checks" in plan.peaks and plan.peaks[phase] <= TIGHT * machine.free:
        phase = "checks"  # the checks matter only if all other phases fit
    max_useful_peak = plan.peaks[phase] - _MIN_SAVING_FRACTION * (plan.peaks[phase] - TIGHT * machine.free)
    helpful = []
    for text, flags, new_machine in _changes(config, machine, phase):
        with suppress(UserError), redirect_stdout(StringIO()), redirect_stderr(StringIO()):
            new_plan = planner(with_flags(config, flags), new_machine)
            if new_plan.peaks.get(phase, 0) <= max_useful_peak and new_plan.peak <= plan.peak:
                helpful.append(
                    (new_plan.peak, f"{text} ({new_plan.verdict(new_machine)}: {format_bytes(new_plan.peak)})")
                )
    sufficient = [(peak, text) for peak, text in helpful if peak <= machine.free]
    return [text for _, text in sorted(sufficient or helpful)]


def _changes(config: Any, machine: Machine, phase: str) -> Iterator[tuple[str, dict[str, Any], Machine]]:
    """Yield the text, the flags and the machine of each change that may help in a phase."""
    values = {name: value for group in vars(config).values() for name, value in vars(group).items()}
    changes = _CHANGES_BY_PHASE[phase] | {"use_lora": True, "load_in_4bit": True}
    if machine.on_gpu:
        changes |= {"offload_reward_model": True, "offload_reference_model": True}
    if machine.num_processes > 1:
        changes["deepspeed"] = "raft:zero3"
    if machine.on_gpu and phase == "training":  # the run has tried all values of the flags that it may choose
        changes |= dict.fromkeys(("micro_batch_tokens", "gradient_checkpointing", "deepspeed"))
    if phase == "checks":
        skipped = [*values["skip"], "checks"]
        yield f"--skip {' '.join(skipped)}", {"skip": skipped}, machine
    if phase == "sampling" and values["rollout_backend"] == "vllm":
        yield "--rollout_backend native", _NATIVE_SAMPLER_FLAGS, machine
        changes["vllm_gpu_memory_utilization"] = None
        if machine.num_processes % (size := 2 * values["vllm_tensor_parallel_size"]) == 0:
            changes["vllm_tensor_parallel_size"] = size
    length_flag = "max_length" if "max_length" in values else "output_max_length"
    changes[length_flag] = min(values[length_flag], max(_MIN_SUGGESTED_LENGTH, values[length_flag] // 4))

    for name, value in changes.items():
        if values.get(name, value) != value:
            text = f"--{name}" if value is True else f"--{name} {str(value).lower()}"
            yield text, {name: value} | ({"load_in_8bit": False} if name == "load_in_4bit" else {}), machine
    if machine.on_gpu:
        yield f"{2 * machine.num_processes} GPUs", {}, replace(machine, num_processes=2 * machine.num_processes)


# ----------------------------------------------------------------------------------------------------------------------
# Warn before loading a mixture of experts that quantisation skips the experts, which are most of its weights.

_GIB = 2**30


def _body_with_experts(config: Any) -> Any:
    """Build the run's model on the meta device if it has fused experts that are not stored quantised; else None."""
    name, trust = config.model.model_name_or_path, config.model.trust_remote_code
    auto: Any = AutoModel
    try:
        model_config = load_merged_config(name, auto, trust_remote_code=trust)
        with torch.device("meta"), without_downloaded_kernels():
            body = auto.from_config(model_config, trust_remote_code=trust).requires_grad_(False)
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
    # ``width`` is the bytes per weight. ``total`` and ``experts`` count weights, and ``saved`` counts bytes.
    width, total = DTYPES[dtype].itemsize, sum(weight.numel() for weight in body.parameters())
    experts = sum(weight.numel() for weight in routed_experts(body).values())
    saved = (width - BYTES_PER_WEIGHT[bits]) * sum(layer.weight.numel() for _, layer in quantizable_layers(body))
    warn_once(
        f"--load_in_{bits}bit quantises only linear layers. The experts, {experts / total:.0%} of this model's "
        f"weights, stay in {dtype}: the weights take {(width * total - saved) / _GIB:.1f} GiB, and "
        f"{width * total / _GIB:.1f} GiB without the flag. To get as little as {bits} bits would give, replace the "
        f"flag with --deepspeed raft:zero3 on {math.ceil(width / BYTES_PER_WEIGHT[bits])} GPUs, or choose a model "
        "without experts."
    )
