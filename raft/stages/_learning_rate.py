"""Scale the usual learning rate to the model.

Adam moves each weight by about the rate, however large the weight is. The usual rates come from models whose weights
are near 0.02, so they hardly change a model whose weights are ten times that. benchmarks/rates.md has the measurements.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any, TypeVar

from raft.core import distributed, json_file
from raft.core._open_defaults import is_open
from raft.core.config import StageConfig
from raft.core.origins import Given, given_settings, with_derived, with_origins
from raft.models._weight_size import weight_size
from raft.onpolicy._defaults import derive, first_raft_rate, usual
from raft.onpolicy._rate_search import had_rule, searches_its_rate
from raft.onpolicy.config import AlignConfig
from raft.runs.formats import ENVIRONMENT
from raft.runs.run_directory import RunDirectory

C = TypeVar("C", bound=StageConfig)
USUAL_SIZE, LARGEST_USUAL_SIZE = 0.02, 0.06
MANY_PAIRS, MANY_STEPS = 1000, 150
HIGHEST_FACTOR = 6.0
_REPEATED = "as in the run that this one repeats"


def with_learning_rate(config: C, run: RunDirectory, *, num_pairs: int = 0, num_steps: int = 0) -> C:
    """Settle a run's learning rate, print it with its reason, and have the run store that reason; on all ranks."""
    rate, reason = distributed.broadcast(_choose(config, run, num_pairs, num_steps))
    run.learning_rate_reason = reason
    _say(f"learning rate: {rate:g}, {reason}")
    return with_derived(config, learning_rate=rate)


def with_raft_rate(config: AlignConfig, run: RunDirectory) -> AlignConfig:
    """Settle the rate from which RAFT searches. A run of 1.4.0 that only lowered its rate continues to do so."""
    if reason := distributed.broadcast(_reason_of_fitted_rate(config, run)):
        run.learning_rate_reason = reason
        _say(f"learning rate: {config.training.learning_rate:g}, {reason}")
        if target := config.step.target_step:
            _say(f"--target_step {target:g}: the rate falls if an iteration moves the model too far")
        return config
    if scales_first_rate(config) and not run.resumes:
        first_rate, reason = distributed.broadcast(_by_rule(config, run, 0, 0))
        config = with_derived(config, learning_rate=first_rate)
        flag = f"--target_step {config.step.target_step:g}"
        _say(f"learning rate: starts at {first_rate:g}, and then follows the measured steps ({flag})")
        _say(f"  That is {reason}")
    elif config.step.target_step > 0 and not searches_its_rate(config):  # its settings look like those of 1.4.0
        _say(f"learning rate: starts at {config.training.learning_rate:g}, and then follows the measured steps")
    return _marked_as_searched(config)


def scales_first_rate(config: AlignConfig) -> bool:
    """Whether the search starts at the rate that suits the weights. Without LoRA, it starts far below any such rate."""
    return config.step.target_step > 0 and config.lora.use_lora and is_open(config, "learning_rate")


def _marked_as_searched(config: AlignConfig) -> AlignConfig:
    """Record the search in config.yaml, where a repeat would otherwise take the run for one of 1.4.0."""
    if not had_rule(config) or given_settings(config).is_choice("learning_rate"):
        return config
    rate = Given({"learning_rate": config.training.learning_rate}, "searched")
    return replace(config, training=with_origins(config.training, rate))


def _reason_of_fitted_rate(config: AlignConfig, run: RunDirectory) -> str:
    if run.resumes:
        return _stored_reason(run)
    return _REPEATED if had_rule(config) and not searches_its_rate(config) else ""


def _say(line: str) -> None:
    if distributed.is_main():
        print(line)


def _stored_reason(run: RunDirectory) -> str:
    file = run.path / ENVIRONMENT
    if not file.exists():
        return ""
    return str(json_file.read_object(file).get("learning_rate_reason") or "")


def usual_rate(config: Any) -> float:
    """Return the rate of a stage for weights of the usual size."""
    if isinstance(config, AlignConfig):
        return first_raft_rate(vars(config.lora) | vars(config.step))
    rows = [row for row in config.defaults if row.flag == "learning_rate"]
    return float((usual(rows) | derive(rows, vars(config.lora)))["learning_rate"])


def _highest_factor(command: str, *, use_lora: bool, num_pairs: int, num_steps: int) -> float:
    """Bound the factor on a command's usual rate."""
    if not use_lora:
        return 1.0 if command == "ppo" else HIGHEST_FACTOR  # PPO without LoRA was not measured
    if command == "reward":
        return 3.0 if num_pairs > MANY_PAIRS else 1.0  # a few pairs are better left to the fitted head
    is_short_sft = command == "sft" and 0 < num_steps < MANY_STEPS
    if is_short_sft:  # it has little time to forget
        return min(15.0, HIGHEST_FACTOR * math.sqrt(MANY_STEPS / num_steps))
    return HIGHEST_FACTOR


def _choose(config: Any, run: RunDirectory, num_pairs: int, num_steps: int) -> tuple[float, str]:
    rate = config.training.learning_rate
    if run.resumes:
        return rate, _stored_reason(run) or "as at the run's first start"
    given = given_settings(config)
    if rate is None or is_open(config, "learning_rate"):
        return _by_rule(config, run, num_pairs, num_steps)
    if given.is_inherited("learning_rate"):
        reason = _REPEATED
    elif "learning_rate" in given:
        return rate, "as given"
    else:
        reason = "as the config object shows"
    default, _ = _by_rule(config, run, num_pairs, num_steps)
    if default == rate:
        return rate, reason
    return rate, f"{reason}. The default for this model is {default:g}"


def _by_rule(config: Any, run: RunDirectory, num_pairs: int, num_steps: int) -> tuple[float, str]:
    rate = usual_rate(config)
    reason = f"the usual rate {'with' if config.lora.use_lora else 'without'} LoRA"
    highest = _highest_factor(run.command, use_lora=config.lora.use_lora, num_pairs=num_pairs, num_steps=num_steps)
    if highest == 1:
        return rate, reason
    size = weight_size(config.model.model_name_or_path)
    if size is None:
        return rate, f"{reason}, because the model's files do not show how large its weights are"
    if size <= LARGEST_USUAL_SIZE:
        return rate, f"{reason}, because the model's weights are not unusually large (RMS {size:.2g})"
    factor = min(size / USUAL_SIZE, highest)
    because = f"the model's weights are large (RMS {size:.2g}, usually {USUAL_SIZE})"
    return float(f"{rate * factor:.2g}"), f"{factor:.2g} times {reason}, because {because}"
