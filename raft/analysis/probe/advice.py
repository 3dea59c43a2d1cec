"""The settings that a probe recommends. A flag keeps the user's value unless a finding speaks against it."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Any

from raft.analysis.probe.findings import FEW_CUT_OFF, Findings
from raft.analysis.probe.verdict import Verdict
from raft.onpolicy.config import AlignConfig

ENOUGH_ROWS = 100  # the included examples train on 100 to 350 responses
MOST_ITERATIONS = 20


@dataclass
class Advice:
    """Values of flags, and the reason for each that differs from the user's."""

    flags: dict[str, Any]
    reasons: dict[str, str] = field(default_factory=dict)

    def change(self, flag: str, value: Any, reason: str) -> None:
        """Recommend a value."""
        if self.flags.get(flag) != value:
            self.flags[flag], self.reasons[flag] = value, reason


def advise(found: Findings, config: AlignConfig) -> Advice:
    """Choose k, temperature, length and iterations for a run."""
    advice = Advice(
        {
            "num_samples_per_prompt": config.raft.k,
            "temperature": config.sampling.temperature,
            "output_max_length": config.sampling.output_max_length,
            "num_raft_iteration": config.raft.num_raft_iteration,
        }
    )
    if config.raft.collection_strategy != "top":
        _choose_k(advice, found, config.raft.k)
    other = found.settings.get("other_temperature")
    if other and other.temperature and other.versus_main and other.versus_main.low > 0:
        advice.change("temperature", other.temperature, "its best responses were measurably better")
    _choose_length(advice, found, config)
    if not config.needs.selects:
        return advice
    if found.solving and found.solving.is_inferred:
        reason = "the reward seems to check answers; without this flag, RAFT also trains on wrong ones"
        advice.change("discard_below", found.solving.threshold, reason)
    point = found.main.at(advice.flags["num_samples_per_prompt"])
    usable = point.solved.mean if point.solved and "discard_below" in advice.flags else point.usable
    per_iteration = max(
        1.0, config.raft.raft_batch_size * usable, (found.num_selected or 0) * (config.raft.num_kept > 1)
    )
    needed = min(MOST_ITERATIONS, math.ceil(ENOUGH_ROWS / per_iteration))
    if needed > 1.5 * config.raft.num_raft_iteration:
        reason = f"at first, an iteration has only about {per_iteration:.0f} responses to train on"
        advice.change("num_raft_iteration", needed, reason)
    return advice


def for_next_probe(verdict: Verdict, found: Findings, config: AlignConfig) -> Advice:
    """Choose the flag that removes the obstacle of a verdict."""
    if verdict.kind == "cut_off":
        return Advice({"output_max_length": found.lengths.sufficient or found.lengths.tried})
    if verdict.kind == "harmful_help":
        return Advice({flag: None for flag, value in vars(config.guidance).items() if value})
    return Advice({"temperature": found.settings["other_temperature"].temperature})


def _choose_k(advice: Advice, found: Findings, k: int) -> None:
    main, flag = found.main, "num_samples_per_prompt"
    if k > main.num_per_prompt:
        return
    gains = {point.k: found.headline(point).mean - found.headline(main.curve[0]).mean for point in main.curve}
    now, most = main.at(k), main.curve[-1]
    if k == 1:
        advice.change(flag, most.k, "one response per prompt leaves nothing to select")
    elif now.usable < 0.5 and most.usable > 1.25 * now.usable:
        advice.change(
            flag, most.k, f"{most.usable:.0%} of the prompts then have a response to train on, not {now.usable:.0%}"
        )
    elif found.is_binary and gains[k] > 0:
        enough = next(size for size, gain in gains.items() if size > 1 and gain >= 0.95 * gains[k])
        advice.change(flag, enough, f"more than {enough} responses per prompt add almost nothing")
    for name, judged in found.judges.items():
        if not judged.is_rate and 1 < (judged.exploited_above or 0) < advice.flags[flag]:
            advice.change(flag, judged.exploited_above, f"above it, the score of the judge {name} falls")


def _choose_length(advice: Advice, found: Findings, config: AlignConfig) -> None:
    cut_off, sufficient = found.main.cut_off, found.lengths.sufficient
    has_price = config.discard.discard_unfinished or config.raft.missing_eos_penalty > 0
    if cut_off <= FEW_CUT_OFF or (has_price and cut_off <= 0.5):  # then the user wants short responses
        return
    if sufficient:
        advice.change("output_max_length", sufficient, f"{cut_off:.0%} of the responses are cut off now")
    elif not has_price and config.needs.selects and cut_off <= 0.75:
        advice.change(
            "discard_unfinished", True, "training on responses that are cut off teaches the model not to stop"
        )
