"""Resolve a run's learning rate from the table of defaults, and print the rate with its reason."""

from typing import Any

from raft.algorithms.loop.config import AlignConfig
from raft.algorithms.loop.config_groups import describe_step_size
from raft.algorithms.loop.defaults import HIGHEST_RATE, rate_scale, why_usual
from raft.algorithms.loop.step_size import highest_with_anchor
from raft.core import distributed, text_files
from raft.core.config import StageConfig
from raft.core.default_rules import Decision, Facts, decisions_for, derive, unconditional_defaults, with_decisions
from raft.core.settings import is_open, origin_of
from raft.models.weight_size import weight_size
from raft.runs.run_directory import RunDirectory
from raft.runs.upgrade import ENVIRONMENT

RATE = "learning_rate"


def with_learning_rate[C: StageConfig](config: C, run: RunDirectory, **facts: int) -> C:
    """Resolve the learning rate, print it with its reason, and record the reason in ``run``. Call on all ranks."""
    if run.resumes:
        reason = _stored_reason(run) or "as at the run's first start"
    elif is_open(config, RATE):
        default = _default_rate(config, usual_rate(config), facts)
        config, reason = with_decisions(config, {RATE: default}), default.reason
    elif origin_of(config, RATE) != "inherited":
        reason = "as given"
    else:
        reason = "as its config shows"
        if (rate := _default_rate(config, usual_rate(config), facts).value) != config.training.learning_rate:
            reason += f". The default for this model is {rate:g}"
    _announce(config, run, reason)
    return config


def with_raft_rate(config: AlignConfig, run: RunDirectory) -> AlignConfig:
    """Resolve and print the initial learning rate if ``--target_step`` makes RAFT search for the rate."""
    target, rate, reason = config.step.target_step, config.training.learning_rate, ""
    if not target:
        return config
    if config.lora.use_lora and is_open(config, RATE) and not run.resumes:
        default = _default_rate(config, rate, {})
        config, reason = with_decisions(config, {RATE: default}), f"\n  That is {default.reason}"
    origins = origin_of(config, RATE), origin_of(config, "target_step")
    _say(describe_step_size(target, config.training.learning_rate, *origins, rate_scale(vars(config.lora))) + reason)
    return config


def say_highest_rate(config: AlignConfig, run: RunDirectory) -> None:
    """Print the upper limit of a new run's rate search. Call this after loading, which decides on the KL loss."""
    highest = highest_with_anchor(config)
    if config.step.target_step and not run.resumes and highest < HIGHEST_RATE["full"]:
        _say(f"with the anchor, the rate rises at most to {highest:g}. That keeps more variety, but may gain less")


def usual_rate(config: Any) -> float:
    """Return the rate of SFT, reward modelling, DPO or PPO before it is scaled to the magnitude of the weights."""
    rows = [row for row in config.defaults if row.flag == RATE]
    return float((unconditional_defaults(rows) | derive(rows, vars(config.lora)))[RATE])


def _default_rate(config: StageConfig, base_rate: float, measured: dict[str, int]) -> Decision:
    name = config.model.model_name_or_path
    facts = Facts(measured, usual_rate=base_rate, weight_size=lambda: distributed.broadcast(weight_size(name)))
    scaled = decisions_for(config, facts, as_if_open=[RATE]).get(RATE)
    return scaled or Decision(base_rate, why_usual(facts, use_lora=config.lora.use_lora))


def _announce(config: StageConfig, run: RunDirectory, reason: str) -> None:
    run.learning_rate_reason = reason
    _say(f"learning rate: {config.training.learning_rate:g}, {reason}")


def _say(line: str) -> None:
    if distributed.is_main():
        print(line)


def _stored_reason(run: RunDirectory) -> str:
    file = run.path / ENVIRONMENT
    stored = text_files.read_json_object(file).get("learning_rate_reason") if file.exists() else None
    return str(distributed.broadcast(stored) or "")
