"""Find the changes that save memory by planning the run with each, so that the advice holds for this run."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import redirect_stderr, redirect_stdout, suppress
from dataclasses import replace
from io import StringIO
from typing import Any

from raft.core.argument import with_flags
from raft.core.errors import UserError
from raft.planning.estimate import TIGHT, ResourcePlan
from raft.planning.machine import Machine, format_bytes

_WORTHWHILE = 0.1  # the least fraction of the missing memory that a change must save
_FEWEST_TOKENS = 32
_BUILT_IN = {
    "rollout_backend": "native",
    "vllm_tensor_parallel_size": 1,
    "vllm_options": [],
    "vllm_adapter_only": False,
}
# The changes that can lower the peak of one phase. Each stage has only some of these flags.
_OF_PHASE: dict[str, dict[str, Any]] = {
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
        config: without the flags that the run chooses.
        planner: plans a run, and raises UserError if the run would refuse its flags.
    """
    phase = max((name for name in plan.peaks if name != "checks"), key=plan.peaks.__getitem__)
    if "checks" in plan.peaks and plan.peaks[phase] <= TIGHT * machine.free:
        phase = "checks"  # they matter only if all else fits
    highest = plan.peaks[phase] - _WORTHWHILE * (plan.peaks[phase] - TIGHT * machine.free)
    helpful = []
    for text, flags, other in _changes(config, machine, phase):
        with suppress(UserError), redirect_stdout(StringIO()), redirect_stderr(StringIO()):
            changed = planner(with_flags(config, flags), other)
            if changed.peaks.get(phase, 0) <= highest and changed.peak <= plan.peak:
                helpful.append((changed.peak, f"{text} ({changed.verdict(other)}: {format_bytes(changed.peak)})"))
    sufficient = [(peak, text) for peak, text in helpful if peak <= machine.free]
    return [text for _, text in sorted(sufficient or helpful)]


def _changes(config: Any, machine: Machine, phase: str) -> Iterator[tuple[str, dict[str, Any], Machine]]:
    """Yield the text, the flags and the machine of each change that may help in a phase."""
    values = {name: value for group in vars(config).values() for name, value in vars(group).items()}
    changes = _OF_PHASE[phase] | {"use_lora": True, "load_in_4bit": True}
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
        yield "--rollout_backend native", _BUILT_IN, machine
        changes["vllm_gpu_memory_utilization"] = None
        if machine.num_processes % (size := 2 * values["vllm_tensor_parallel_size"]) == 0:
            changes["vllm_tensor_parallel_size"] = size
    length_flag = "max_length" if "max_length" in values else "output_max_length"
    changes[length_flag] = min(values[length_flag], max(_FEWEST_TOKENS, values[length_flag] // 4))

    for name, value in changes.items():
        if values.get(name, value) != value:
            text = f"--{name}" if value is True else f"--{name} {str(value).lower()}"
            yield text, {name: value} | ({"load_in_8bit": False} if name == "load_in_4bit" else {}), machine
    if machine.on_gpu:
        yield f"{2 * machine.num_processes} GPUs", {}, replace(machine, num_processes=2 * machine.num_processes)
