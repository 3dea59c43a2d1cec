"""The learning rate of each step, also where the number of steps is not known in advance."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from dataclasses import replace

from raft.engine._time_limit import place_on_schedule
from raft.engine.engine import Engine
from raft.onpolicy.config import AlignConfig, OnPolicyConfig
from raft.onpolicy.phases import Plan


def has_unknown_steps(config: OnPolicyConfig) -> bool:
    """Whether the steps that a run plans are only a bound, which can be several times too high."""
    is_adaptive = config.rounds.sampling_strategy == "adaptive"
    trains_on_all = any(not (needs.selects or needs.pairs) for needs in config.needs_of_phases)
    flags = config.algorithm if isinstance(config, AlignConfig) else None
    stalls = bool(flags and flags.switch_when and flags.switch_rule[0] != "iterations")
    skips = any(needs.own_steps and not needs.selects for needs in config.needs_of_phases)  # prompts without signal
    return skips or config.raft.num_kept > 1 or (is_adaptive and trains_on_all) or stalls


class Schedule:
    """Places the steps of a run on the schedule that its engines were built with.

    That schedule has a share for each iteration, as long as the steps that the algorithm plans for it. If they are
    unknown, the steps that are really taken are spread over the share. Otherwise the schedule counts steps, so that
    an iteration with many discarded samples leaves its learning rate to later ones. A run that finds its own rate
    catches up towards its end, because the noise of its last steps stays in the model.

    Attributes:
        length: of the schedule, in planned steps.
        fits: whether each iteration gets a fixed share of the schedule, because its number of steps is unknown.
        last_iteration: the schedule ends with it. ``--max_minutes`` can lower it during the run.
    """

    def __init__(self, config: OnPolicyConfig, plan: Plan, engines: Mapping[str, Engine]) -> None:
        self.config, self.plan, self.engines, policy = config, plan, engines, engines["policy"]
        self.length, self.limit = policy.total_steps, config.training.max_steps
        self.last_iteration = config.raft.num_raft_iteration
        self.fits = has_unknown_steps(config) and all(needs.trains_once for needs in config.needs_of_phases)
        if self.fits:  # only --max_steps ends a run before its last iteration
            policy.total_steps = sys.maxsize if self.limit < 0 else self.limit

    def position(self, iteration: int, step: int, num_steps: int) -> float:
        """Return the place of an iteration's step, counted from 0, of ``num_steps``."""
        progress = min(1.0, (iteration - 1 + step / num_steps) / self.last_iteration)
        own = self._place_in_share(iteration, step, num_steps) if self.fits else self.engines["policy"].num_steps
        return max(own, self._least_progress(progress) * self.length)

    def _least_progress(self, progress: float) -> float:
        """Return the fraction of the schedule that must have passed at this fraction of the run."""
        if self.last_iteration < self.config.raft.num_raft_iteration:  # --max_minutes ends the run early
            return progress
        # Discarded samples save steps, so a run that finds its own rate would otherwise end at a high one.
        return progress**2 if self._adapts else 0.0

    def _place_in_share(self, iteration: int, step: int, num_steps: int) -> float:
        """Spread the steps of an iteration over its share of the schedule."""
        start, end = self._planned(iteration - 1), self._planned(iteration)
        place = start + (end - start) * step / num_steps
        if self.limit <= 0:
            return place
        # With --max_steps, either the iterations or the steps can run out first.
        whole, taken = self._planned(self.config.raft.num_raft_iteration), self.engines["policy"].num_steps
        return max(place * self.length / whole, taken * self.length / self.limit)

    @property
    def _adapts(self) -> bool:
        return isinstance(self.config, AlignConfig) and self.config.step.target_step > 0

    def set_rates(self, position: float, peak: float) -> None:
        """Set the learning rates of the next step; the policy's has this ``peak``."""
        is_plain = not (self.fits or self._adapts or self.config.raft.max_minutes)
        if is_plain and peak == self.config.training.learning_rate:  # the engines' schedulers have set it
            return
        for name, engine in self.engines.items():
            place_on_schedule(engine, position, peak if name == "policy" else None)

    def _planned(self, num_iterations: int) -> int:
        training = replace(self.config.training, max_steps=-1)
        return self.plan.num_steps(training, num_iterations=num_iterations) if num_iterations else 0
