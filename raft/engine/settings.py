"""Configuration, optimizer and schedule for ``deepspeed.initialize``, from the flags and a user's DeepSpeed JSON."""

import json
from pathlib import Path
from typing import Any

import torch

from raft.core import text_files
from raft.core.config import TrainingConfig
from raft.core.errors import UserError
from raft.core.terminal import warn_once

# Keys that flags or the engine control; a JSON written for transformers has "auto" for them.
MANAGED_KEYS = {
    "train_batch_size": "--per_device_train_batch_size",
    "train_micro_batch_size_per_gpu": "--per_device_train_batch_size",
    "gradient_accumulation_steps": "--gradient_accumulation_steps",
    "gradient_clipping": "--max_grad_norm",
    "optimizer": "--learning_rate, --weight_decay and --adam_...",
    "scheduler": "--lr_scheduler_type and --warmup_ratio",
    "bf16": "--dtype",
    "fp16": "--dtype",
}
# The value of --lr_scheduler_type for each of DeepSpeed's schedules.
SCHEDULERS = {"WarmupLR": "constant_with_warmup", "WarmupDecayLR": "linear", "WarmupCosineLR": "cosine"}
# Parameters of DeepSpeed's optimizer and schedule that a file may set, and that are ignored.
IMPLEMENTATION_KEYS = {"torch_adam", "adam_w_mode", "last_batch_iteration", "warmup_type"}

MAX_BF16_TERMS = 16
"""The most micro-batches whose gradients are summed in bf16. A sum of 128 is 1% too small, and one of 512 is 7%."""


def sums_in_fp32(training: TrainingConfig, num_micro_batches: int | None = None) -> bool:
    """Whether to accumulate bf16 gradients in fp32. The DeepSpeed file decides, or else the number of micro-batches.

    Args:
        num_micro_batches: see :func:`most_micro_batches`.
    """
    config = _without_auto(_read(training.deepspeed))
    if chosen := config.get("data_types", {}).get("grad_accum_dtype"):
        return chosen in ("fp32", "float32", "float", "torch.float32")
    return most_micro_batches(training, num_micro_batches) > MAX_BF16_TERMS


def most_micro_batches(training: TrainingConfig, num_micro_batches: int | None = None) -> int:
    """Return the most micro-batches per step on one rank. With ``--micro_batch_tokens``, each row may need its own.

    Args:
        num_micro_batches: the count without that limit. None stands for ``gradient_accumulation_steps``.
    """
    count = num_micro_batches or training.gradient_accumulation_steps
    if training.micro_batch_tokens:
        return count * training.per_device_train_batch_size
    return count


def deepspeed_config(training: TrainingConfig, *, bf16: bool, fp32_sums: bool = False) -> dict[str, Any]:
    """Merge the JSON file of ``--deepspeed`` with the flags.

    DeepSpeed always gets ``gradient_accumulation_steps`` 1: the engine sets the boundary itself and normalises the loss
    over the entire step, where DeepSpeed would average the averages of micro-batches.

    Raises:
        UserError: if the file is missing, not a JSON object, or sets a key that a flag controls.
    """
    file_config = _read(training.deepspeed)
    config = _without_auto({key: value for key, value in file_config.items() if not _follows_flags(key, value)})
    if "scheduler" not in config:
        _warn_of_other_schedule(file_config.get("scheduler"), training)
    _refuse_managed_keys(config, training)

    zero = config.setdefault("zero_optimization", {"stage": 0})
    # Below ZeRO-2, the engine sums gradients in fp32 itself. Remove grad_accum_dtype there, because DeepSpeed would
    # reject that key or change its checkpoints.
    if zero.get("stage", 0) < 2:
        config.get("data_types", {}).pop("grad_accum_dtype", None)
    elif fp32_sums:
        config.setdefault("data_types", {})["grad_accum_dtype"] = "fp32"
    if "offload_optimizer" in zero:
        # Use torch's AdamW on the CPU: DeepSpeed's own must be compiled first.
        config.setdefault("zero_force_ds_cpu_optimizer", False)
    return config | {
        "train_micro_batch_size_per_gpu": training.per_device_train_batch_size,
        "gradient_accumulation_steps": 1,
        "gradient_clipping": training.max_grad_norm,
        "zero_allow_untested_optimizer": True,
        "steps_per_print": 10**9,  # never
        "bf16": {"enabled": bf16},
    }


def uses_zero3(training: TrainingConfig) -> bool:
    """Whether ``--deepspeed`` shards the weights over the ranks."""
    return bool(deepspeed_config(training, bf16=False)["zero_optimization"].get("stage") == 3)


def _warn_of_other_schedule(scheduler: Any, training: TrainingConfig) -> None:
    """Warn if the file's ``scheduler`` section, which is ignored, names another schedule than the flags do."""
    if not isinstance(scheduler, dict):
        return
    equivalent = SCHEDULERS.get(str(scheduler.get("type")), training.lr_scheduler_type)
    if equivalent != training.lr_scheduler_type:
        warn_once(
            f"--deepspeed {training.deepspeed}: the schedule is {training.lr_scheduler_type}, as the flags say; "
            f"for its {scheduler['type']}, pass --lr_scheduler_type {equivalent}"
        )


def _refuse_managed_keys(config: dict[str, Any], training: TrainingConfig) -> None:
    """Raise UserError if the file sets a key that a flag controls."""
    for key, value in config.items():
        is_disabled = isinstance(value, dict) and value.get("enabled") is False
        if key in MANAGED_KEYS and not is_disabled:
            raise UserError(
                f'--deepspeed {training.deepspeed}: key "{key}" is set by {MANAGED_KEYS[key]}; remove it from the file.'
            )


def _follows_flags(key: str, section: Any) -> bool:
    """Whether a section can be ignored because its settings are "auto", as in files for transformers' Trainer.

    "bf16": {"enabled": "auto"} is ignored. An optimizer with "lr": 1e-5 is not, and is refused later.
    """
    if key not in MANAGED_KEYS or not isinstance(section, dict):
        return False
    if key in ("fp16", "bf16"):  # such as "bf16": {"enabled": "auto"}
        return section.get("enabled") == "auto"

    # An optimizer or a scheduler, such as "optimizer": {"type": "AdamW", "params": {"lr": "auto"}}.
    kind, params = str(section.get("type")), section.get("params")
    is_known = kind.lower() in ("adam", "adamw") if key == "optimizer" else kind in SCHEDULERS
    if not is_known or not isinstance(params, dict):
        return False
    return all(name in IMPLEMENTATION_KEYS for name in _without_auto(params))


def make_optimizer(parameters: Any, training: TrainingConfig) -> torch.optim.Optimizer:
    """Create AdamW for parameters or parameter groups, which may have settings of their own."""
    return torch.optim.AdamW(
        parameters,
        lr=training.learning_rate,
        betas=(training.adam_beta1, training.adam_beta2),
        eps=training.adam_epsilon,
        weight_decay=training.weight_decay,
        fused=True,
    )


def make_scheduler(optimizer: torch.optim.Optimizer, training: TrainingConfig, total_steps: int) -> Any:
    """Create the learning-rate schedule for all steps. Raise UserError if transformers rejects its settings."""
    from transformers import get_scheduler

    num_warmup = round(training.warmup_ratio * total_steps)
    try:
        return get_scheduler(training.lr_scheduler_type, optimizer, num_warmup, total_steps)
    except ValueError as error:
        raise UserError(f"--lr_scheduler_type: {error}") from error


def _read(path: str | None) -> dict[str, Any]:
    """Read and check the file of ``--deepspeed``; {} without that flag."""
    if not path:
        return {}
    if not Path(path).exists():
        raise UserError(f"--deepspeed: file not found: {path}.")
    config = text_files.read_json_object(Path(path), "--deepspeed")
    for key in ("zero_optimization", "data_types"):
        if not isinstance(config.get(key, {}), dict):
            raise UserError(f'--deepspeed {path}: "{key}": got {json.dumps(config[key])}, expected a JSON object.')
    stage = config.get("zero_optimization", {}).get("stage", 0)
    if stage != "auto" and (type(stage) is not int or stage not in range(4)):
        raise UserError(
            f'--deepspeed {path}: "stage" of "zero_optimization": got {json.dumps(stage)}, expected 0, 1, 2 or 3.'
        )
    return config


def _without_auto(config: dict[str, Any]) -> dict[str, Any]:
    """Remove all ``"auto"`` values, and the objects that are empty without them."""
    explicit = {}
    for key, value in config.items():
        if isinstance(value, dict):
            value = _without_auto(value) or "auto"  # an empty object is dropped like "auto"
        if value != "auto":
            explicit[key] = value
    return explicit
