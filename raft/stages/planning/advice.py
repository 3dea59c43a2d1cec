"""Advise the user on flags that save memory.

``raft plan`` uses :func:`tried_remedies`, which plans the run with each change, and so lists only changes that help. A
run that is refused at its start must answer quickly, so :func:`remedies_on_gpus` and :func:`remedies_on_cpus` judge by
the flags only.

A plan has a peak of memory for each *phase* of a run, such as sampling or training. "measuring" is the phase that
computes the KL, and "checks" tests the model before and after offline training. A phase should stay below the fraction
``TIGHT`` of the free memory.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import redirect_stderr, redirect_stdout, suppress
from dataclasses import replace
from io import StringIO
from typing import Any

import torch
from transformers import AutoModel

from raft.algorithms.loop.config import OnPolicyConfig
from raft.core.config import StageConfig
from raft.core.devices import resolve_dtype
from raft.core.errors import UserError
from raft.core.internals.of_peft import routed_experts
from raft.core.internals.of_transformers import without_downloaded_kernels
from raft.core.settings import flat_settings, is_given, with_flags
from raft.core.terminal import warn_once
from raft.engine.settings import uses_zero3
from raft.models.adapter_loading import load_merged_config
from raft.models.loading import DTYPES
from raft.models.quantization import BYTES_PER_WEIGHT, is_published_quantised, quantizable_layers
from raft.stages.planning.estimate import (
    TIGHT,
    ResourcePlan,
)
from raft.stages.planning.machine import Machine, format_bytes

KL_FLAG = "kl_num_responses"
_GIB = 2**30
_MIN_SAVING_FRACTION = 0.1  # the least fraction of the missing memory that a change must save
_MIN_SUGGESTED_LENGTH = 32  # never suggest a length limit of fewer tokens

_NATIVE_SAMPLER_FLAGS = {
    "rollout_backend": "native",
    "vllm_tensor_parallel_size": 1,
    "vllm_options": [],
    "vllm_adapter_only": False,
}


# The changes that can lower the peak of one phase. Each command has only some of these flags.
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
    """List the changes that lower the peak of a plan, lowest new peak first, such as "--use_lora (fits: 9.50 GiB)".

    Changes after which the run still does not fit are listed only if no change suffices.

    Args:
        config: the run's config, before ``raft.stages.fitting`` has chosen any flags.
        planner: plans a run, and raises UserError if the run would refuse its flags.
    """
    # Choose the phase to improve: the one with the highest peak.
    phase = max((name for name in plan.peaks if name != "checks"), key=plan.peaks.__getitem__)
    if "checks" in plan.peaks and plan.peaks[phase] <= TIGHT * machine.free:
        phase = "checks"  # the checks matter only if all other phases fit
    # With a peak of 30 GiB and room for 20, 10 GiB are missing. A change is useful if it gives a peak of 29 or less.
    missing_bytes = plan.peaks[phase] - TIGHT * machine.free
    max_useful_peak = plan.peaks[phase] - _MIN_SAVING_FRACTION * missing_bytes
    helpful = []  # (new peak, text) for each change that lowers this phase's peak without raising that of the run
    for text, flags, new_machine in _changes(config, machine, phase):
        with suppress(UserError), redirect_stdout(StringIO()), redirect_stderr(StringIO()):
            new_plan = planner(with_flags(config, flags), new_machine)
            if new_plan.peaks.get(phase, 0) <= max_useful_peak and new_plan.peak <= plan.peak:
                outcome = f"{new_plan.verdict(new_machine)}: {format_bytes(new_plan.peak)}"
                helpful.append((new_plan.peak, f"{text} ({outcome})"))
    sufficient = [(peak, text) for peak, text in helpful if peak <= machine.free]
    return [text for _, text in sorted(sufficient or helpful)]


def _changes(config: Any, machine: Machine, phase: str) -> Iterator[tuple[str, dict[str, Any], Machine]]:
    """Yield each change that may help in a phase: its text for the user, its flags, and the machine to plan it on."""
    values = flat_settings(config)
    if phase == "checks":
        skipped = [*values["skip"], "checks"]
        yield f"--skip {' '.join(skipped)}", {"skip": skipped}, machine
    if phase == "sampling" and values["rollout_backend"] == "vllm":
        yield "--rollout_backend native", _NATIVE_SAMPLER_FLAGS, machine
    for name, value in _values_to_try(config, machine, phase).items():
        if name not in values or values[name] == value:  # the command lacks this flag, or has this value already
            continue
        text = f"--{name}" if value is True else f"--{name} {str(value).lower()}"
        flags = {name: value}
        if name == "load_in_4bit":
            flags["load_in_8bit"] = False
        yield text, flags, machine
    if machine.on_gpu:
        yield f"{2 * machine.num_processes} GPUs", {}, replace(machine, num_processes=2 * machine.num_processes)


def _values_to_try(config: Any, machine: Machine, phase: str) -> dict[str, Any]:
    """Return a new value for each flag that may help in a phase by itself. None lets the run choose the value."""
    current = flat_settings(config)
    values = _CHANGES_BY_PHASE[phase] | {"use_lora": True, "load_in_4bit": True}
    if machine.on_gpu:
        values |= {"offload_reward_model": True, "offload_reference_model": True}
    if machine.num_processes > 1:
        values["deepspeed"] = "raft:zero3"
    if machine.on_gpu and phase == "training":  # unset these flags, so that the run chooses them
        values |= {"micro_batch_tokens": None, "gradient_checkpointing": None, "deepspeed": None}
    if phase == "sampling" and current["rollout_backend"] == "vllm":
        values["vllm_gpu_memory_utilization"] = None
        doubled = 2 * current["vllm_tensor_parallel_size"]
        if machine.num_processes % doubled == 0:
            values["vllm_tensor_parallel_size"] = doubled
    length_flag = _length_flag(config)
    # Try a quarter of the length: 1,024 becomes 256, 100 becomes 32, and 20 stays 20.
    values[length_flag] = min(current[length_flag], max(_MIN_SUGGESTED_LENGTH, current[length_flag] // 4))
    return values


def remedies_on_gpus(config: StageConfig) -> list[str]:
    """List the ways to save GPU memory in training, except for those that the run chooses by itself."""
    lora = config.lora
    is_fixed_by_user = {
        "--micro_batch_tokens": config.training.micro_batch_tokens is not None,
        "--gradient_checkpointing": config.model.gradient_checkpointing is False,
        "--deepspeed": config.training.deepspeed is not None,
    }
    advice = [f"{flag} none (the run chooses)" for flag, is_set in is_fixed_by_user.items() if is_set]
    if isinstance(config, OnPolicyConfig) and not lora.use_lora:
        if not config.sharing.offload_reward_model and any(spec.kind == "model" for spec in config.reward.specs()):
            advice.append("--offload_reward_model")
        if config.is_anchored:  # the run has a KL loss, which needs a copy of the reference policy
            advice.append("--kl_loss_coefficient 0")
        elif config.measuring.kl_num_responses and is_given(config, KL_FLAG):
            advice.append(f"--{KL_FLAG} 0")
    if not lora.use_lora:
        advice.append("--use_lora")
    elif _gains_from_4bit(config):
        advice.append("--load_in_4bit")
    return [*advice, f"a smaller --{_length_flag(config)}", "a larger GPU" if lora.bits else "more GPUs"]


def remedies_on_cpus(config: Any) -> list[str]:
    """Like :func:`remedies_on_gpus`, for a machine without GPUs."""
    lora = config.lora
    may_help = {
        "--use_lora": not lora.use_lora,
        "--gradient_checkpointing": config.model.gradient_checkpointing is False,
        "a smaller --micro_batch_tokens": config.training.micro_batch_tokens not in (None, 1),
        "--load_in_4bit": lora.use_lora and _gains_from_4bit(config),
        "--deepspeed raft:zero3 on several GPUs": not lora.bits and not uses_zero3(config.training),
    }
    return [*(flag for flag in may_help if may_help[flag]), f"a smaller --{_length_flag(config)}"]


def _length_flag(config: Any) -> str:
    return "output_max_length" if isinstance(config, OnPolicyConfig) else "max_length"


def _gains_from_4bit(config: Any) -> bool:
    """Whether a LoRA run can add ``--load_in_4bit``, and that flag would quantise most weights of its model."""
    return not config.lora.bits and not uses_zero3(config.training) and _body_with_experts(config) is None


def warn_of_unquantised_experts(config: Any) -> None:
    """Warn that quantisation skips the experts of a mixture, which are most of its weights, and suggest ZeRO-3."""
    bits = config.lora.bits
    if not bits or (body := _body_with_experts(config)) is None:
        return
    dtype = resolve_dtype(config.model.dtype)
    bytes_per_weight = DTYPES[dtype].itemsize
    num_weights = sum(weight.numel() for weight in body.parameters())
    num_in_experts = sum(weight.numel() for weight in routed_experts(body).values())
    num_quantised = sum(layer.weight.numel() for _, layer in quantizable_layers(body))
    full_bytes = bytes_per_weight * num_weights
    saved_bytes = (bytes_per_weight - BYTES_PER_WEIGHT[bits]) * num_quantised
    # Sharding over this many GPUs saves as much on each of them as quantising all weights would.
    num_gpus = math.ceil(bytes_per_weight / BYTES_PER_WEIGHT[bits])
    warn_once(
        f"--load_in_{bits}bit quantises only linear layers. The experts, {num_in_experts / num_weights:.0%} of this "
        f"model's weights, stay in {dtype}: the weights take {(full_bytes - saved_bytes) / _GIB:.1f} GiB, and "
        f"{full_bytes / _GIB:.1f} GiB without the flag. To get as little as {bits} bits would give, replace the "
        f"flag with --deepspeed raft:zero3 on {num_gpus} GPUs, or choose a model without experts."
    )


def _body_with_experts(config: Any) -> Any:
    """Build the run's model on the meta device, without its head. Return None unless it has unquantised experts."""
    name, trust = config.model.model_name_or_path, config.model.trust_remote_code
    auto: Any = AutoModel
    try:
        model_config = load_merged_config(name, auto, trust_remote_code=trust)
        with torch.device("meta"), without_downloaded_kernels():
            body = auto.from_config(model_config, trust_remote_code=trust).requires_grad_(False)
    except Exception:  # a model's own code raises any type; loading reports what matters
        return None
    return body if routed_experts(body) and not is_published_quantised(body) else None
