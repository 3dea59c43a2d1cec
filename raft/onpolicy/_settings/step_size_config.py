"""The flag of RAFT's step size, and what a run says about it. Does not import torch."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from raft.core.argument import argument
from raft.core.config import require
from raft.core.origins import Origin, origin_of
from raft.onpolicy._settings.defaults import FIRST_RATE, HIGHEST_RATE, TARGET_STEP
from raft.onpolicy._settings.like_raft import starts_like_raft


@dataclass(frozen=True)
class StepSizeConfig:
    """Step size"""

    target_step: float = argument(
        0.0,
        "How far an iteration may move the model. RAFT adapts its learning rate to this (docs/rejection_sampling.md). "
        "Start again with 2 if the model gets worse, and with 8 if it learns too slowly. 0: a fixed rate. "
        "--learning_rate alone also fixes the rate, and with this flag it sets the first rate.",
        on_resume="next_iteration",
    )

    def __post_init__(self) -> None:
        require(
            0 <= self.target_step < math.inf, f"--target_step: got {self.target_step}, expected a finite number >= 0."
        )


def overruled_in_files(given: Mapping[str, Any]) -> set[str]:
    """Name the settings of a file that give way to another rate, algorithm or kind of training.

    A run's config.yaml without ``origins`` does not say whether its target and its rate were defaults.
    """
    if origin_of(given, "target_step") != "file":
        return set()
    if origin_of(given, "learning_rate") == "user":
        return {"target_step"}
    is_raft = starts_like_raft(given.get("algorithm", "raft"))
    is_of_run = all(origin_of(given, name) == "file" for name in ("adam_epsilon", "changed_inputs"))
    is_first_rate = (
        is_of_run and given["target_step"] == TARGET_STEP and given.get("learning_rate") in FIRST_RATE.values()
    )
    if origin_of(given, "algorithm") == "user" and not is_raft:
        return {"target_step", "learning_rate"} if given["target_step"] else set()
    is_other_training = not is_raft or origin_of(given, "use_lora") == "user"
    return {"target_step", "learning_rate"} if is_first_rate and is_other_training else set()


def describe_step_size(
    target_step: float, first_rate: float, origin: Origin, origin_of_target: Origin, of_lora: float = 1.0
) -> str:
    """Say that a run adapts its learning rate, with a warning if the user may believe that it is fixed."""
    target = f"--target_step {target_step:g}"
    is_own = any(
        math.isclose(first_rate, rate * scale * of_lora)
        for rate in FIRST_RATE.values()
        for scale in (1, target_step / TARGET_STEP)
    )
    is_edited = origin == "file" and not is_own  # a run's config.yaml has both settings
    if origin_of_target != "user" and (origin == "user" or is_edited):
        rate = f"--learning_rate {first_rate:g}"
        return f"warning: with {target}, {rate} is only the first rate. For a fixed rate, pass --target_step 0"
    return f"learning rate: starts at {first_rate:g}, and then follows the measured steps ({target})"


def highest_rate(first_rate: float, *, use_lora: bool, scale: float = 1.0) -> float:
    """Return the rate that the control never exceeds, even if the policy hardly moves."""
    return max(first_rate, scale * HIGHEST_RATE["lora" if use_lora else "full"])
