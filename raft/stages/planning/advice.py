"""Advise the user on flags that save memory, for a run that does not fit."""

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
from raft.core.settings import is_given, with_flags
from raft.core.terminal import warn_once
from raft.engine.settings import deepspeed_config
from raft.models.adapter_loading import load_merged_config
from raft.models.loading import DTYPES
from raft.models.quantization import BYTES_PER_WEIGHT, is_published_quantised, quantizable_layers
from raft.stages.planning.estimate import (
    TIGHT,
    ResourcePlan,
)
from raft.stages.planning.machine import Machine, format_bytes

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


KL_FLAG = "kl_num_responses"


def remedies_on_gpus(config: StageConfig) -> list[str]:
    """List the ways to save GPU memory in training that the user must choose, for error messages."""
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
        if config.is_anchored:
            advice.append("--kl_loss_coefficient 0")
        elif config.measuring.kl_num_responses and is_given(config, KL_FLAG):
            advice.append(f"--{KL_FLAG} 0")
    if not lora.use_lora:
        advice.append("--use_lora")
    elif not lora.bits and deepspeed_config(config.training, bf16=False)["zero_optimization"].get("stage") != 3:
        advice += ["--load_in_4bit"] if gains_from_quantising(config) else []
    length_flag = "--output_max_length" if isinstance(config, OnPolicyConfig) else "--max_length"
    return [*advice, f"a smaller {length_flag}", "a larger GPU" if lora.bits else "more GPUs"]


def remedies_on_cpus(config: Any) -> list[str]:
    """List the memory-saving flags to suggest. Skip flags that are already set, chosen automatically or unsupported."""
    lora = config.lora
    is_sharded = deepspeed_config(config.training, bf16=False)["zero_optimization"].get("stage") == 3
    may_help = {
        "--use_lora": not lora.use_lora,
        "--gradient_checkpointing": config.model.gradient_checkpointing is False,
        "a smaller --micro_batch_tokens": config.training.micro_batch_tokens not in (None, 1),
        "--load_in_4bit": lora.use_lora and not lora.bits and not is_sharded and gains_from_quantising(config),
        "--deepspeed raft:zero3 on several GPUs": not lora.bits and not is_sharded,
    }
    length_flag = "--output_max_length" if isinstance(config, OnPolicyConfig) else "--max_length"
    return [*(flag for flag in may_help if may_help[flag]), f"a smaller {length_flag}"]
