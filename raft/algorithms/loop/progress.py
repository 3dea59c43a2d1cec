"""Track a run's progress between iterations.

:class:`Progress` is the state that every checkpoint saves.
"""

import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from statistics import fmean
from typing import Any

from raft.algorithms.loop.stopping import EvaluationDecision, StoppingConfig, decide, read_history
from raft.functional.statistics import mean_interval, plausible_range, value_per_cluster
from raft.functional.stopping import HeldOutResult
from raft.rewards.rewards import Scale
from raft.rollout.prompts import Prompt
from raft.rollout.samples import Sample, observation_key
from raft.runs.resume_policy import digest

OnIteration = Callable[[int, dict[str, Any]], object]
"""Called on rank 0 with an iteration's number and metrics; the run stops if it returns true."""
ON_ITERATION = "on_iteration"  # the rule of a run that its callback stopped
UNAVERAGED_METRICS = ("loss", "weight", "learning_rate", "grad_norm", "skipped_steps")
"""Metrics of a step that are not averaged over the iteration with the others."""


@dataclass
class Progress:
    """Everything besides the engines' state that a resumed run needs; its fields are the keys in checkpoints."""

    iteration: int = 0
    cursor: int = 0  # prompts used before the current iteration
    asked: int = 0  # the last iteration for which on_iteration was called
    best_iteration: int = 0
    best_rewards: list[float | None] = field(default_factory=list)  # the best policy's held-out reward per prompt
    best_prompts: list[str] = field(default_factory=list)  # the digests of those prompts
    evaluations: list[HeldOutResult] = field(default_factory=list)
    training_reward: float | None = None  # the mean reward of the last iteration's samples
    stopped: dict[str, str] | None = None  # rule and reason of an early stop
    scales: dict[str, Scale] = field(default_factory=dict)  # mean and std of the first held-out scores, by source
    # Steps taken in the current iteration, and sums of their metrics; 0 except during training.
    steps_taken: int = 0
    loss_sum: float = 0.0
    loss_weight: float = 0.0
    metric_sums: dict[str, float] = field(default_factory=dict)
    metric_weights: dict[str, float] = field(default_factory=dict)  # total weight of the steps with each metric
    extremes: dict[str, float] = field(default_factory=dict)
    memory: dict[str, Any] = field(default_factory=dict)  # what the algorithm keeps between iterations
    seconds: dict[str, float] = field(default_factory=dict)  # by phase, over the whole run
    seconds_told: dict[str, float] = field(default_factory=dict)  # the seconds already logged in metrics.jsonl
    excluded: list[tuple[int, str]] = field(default_factory=list)  # (iteration, reason) of policies barred from best/

    @property
    def at_the_start(self) -> bool:
        """Whether no step was taken yet."""
        return not self.iteration and not self.steps_taken

    @property
    def stopped_by_callback(self) -> dict[str, str] | None:
        """``stopped``, if ``on_iteration`` stopped the run."""
        return self.stopped if (self.stopped or {}).get("rule") == ON_ITERATION else None

    def restore(self, state: Mapping[str, Any], config: StoppingConfig) -> None:
        """Restore a checkpoint's state, and decide again whether the run stops: the flags may have changed.

        A run that its callback stopped stays stopped.
        """
        saved = {key: state[key] for key in vars(self) if key in state}
        self.__dict__.update(saved | {"evaluations": read_history(saved.get("evaluations", []))})
        rule_stop = decide(config, self.evaluations, self.excluded).stopped if self.evaluations else None
        self.stopped = self.stopped_by_callback or rule_stop

    def evaluated(
        self,
        metrics: Mapping[str, Any],
        samples: Sequence[Sample],
        config: StoppingConfig,
        asked: Sequence[Prompt] = (),
        why_worse: str | None = None,
    ) -> EvaluationDecision:
        """Add a held-out evaluation; decide whether its policy is the best so far, and whether the run stops.

        Args:
            asked: the original prompts. Those in ``samples`` may differ each time, because an environment adds text.
            why_worse: the reason why this policy is worse than the initial one, which keeps it out of ``best/``.
        """
        rewards, training_reward = [sample.reward for sample in samples], self.training_reward
        prompts = [digest([prompt.messages]) for prompt in asked or (sample.prompt for sample in samples)]
        best_rewards = self.best_rewards
        if self.best_prompts not in ([], prompts):  # resumed on other data, with --changed_inputs accept
            best_rewards = [*map(dict(zip(self.best_prompts, best_rewards, strict=True)).get, prompts)]
        rows = zip(map(observation_key, samples), rewards, best_rewards, strict=False)
        changes = value_per_cluster(
            (unit, now - best) for unit, now, best in rows if now is not None and best is not None
        )
        result = HeldOutResult(
            iteration=self.iteration,
            reward=metrics["held_out/reward_mean"],
            training_reward=None if training_reward is None or math.isnan(training_reward) else training_reward,
            distinct_2=metrics.get("held_out/distinct-2", math.nan),
            length=metrics.get("held_out/length_mean", math.nan),
            kl=metrics.get("held_out/kl"),
            change=plausible_range(mean_interval(changes), fmean(changes or [0.0]), len(changes)),
            num_scored=sum(reward is not None for reward in rewards),
        )
        if why_worse:
            self.excluded.append((self.iteration, why_worse))
        self.evaluations.append(result)
        decision = decide(config, self.evaluations, self.excluded)
        self.best_iteration, self.stopped = decision.best_iteration, self.stopped_by_callback or decision.stopped
        if self.best_iteration == self.iteration:
            self.best_rewards, self.best_prompts = rewards, prompts
        return decision

    def count_step(self, metrics: Mapping[str, float]) -> None:
        """Add an optimizer step's metrics, which are means; a skipped step has weight 0."""
        self.steps_taken += 1
        if not (weight := metrics["weight"]):
            return
        self.loss_sum += metrics["loss"] * weight
        self.loss_weight += weight
        for name, value in metrics.items():
            if name.endswith(("_max", "_min")):
                choose = max if name.endswith("_max") else min
                self.extremes[name] = choose(self.extremes.get(name, value), value)
            elif name not in UNAVERAGED_METRICS:
                self.metric_sums[name] = self.metric_sums.get(name, 0.0) + value * weight
                self.metric_weights[name] = self.metric_weights.get(name, 0.0) + weight

    def end_training(self) -> dict[str, float | None]:
        """Return the mean metrics of the iteration's steps, and reset them; the loss is None without a step."""
        weight = self.loss_weight
        metrics: dict[str, float | None] = {"loss": self.loss_sum / weight if weight else None}
        metrics |= {name: value / self.metric_weights[name] for name, value in self.metric_sums.items()} | self.extremes
        self.steps_taken, self.loss_sum, self.loss_weight = 0, 0.0, 0.0
        self.metric_sums, self.metric_weights, self.extremes = {}, {}, {}
        return metrics

    @contextmanager
    def timed(self, phase: str) -> Iterator[None]:
        """Add the time of the ``with`` block to ``phase``, excluding the time of nested ``timed`` blocks."""
        start, total_before = time.perf_counter(), sum(self.seconds.values())
        yield
        nested_seconds = sum(self.seconds.values()) - total_before
        self.seconds[phase] = self.seconds.get(phase, 0.0) + time.perf_counter() - start - nested_seconds

    def new_seconds(self, *phases: str) -> dict[str, float]:
        """Return the seconds of these phases (default: all but loading) since they were last returned for logging."""
        totals = {phase: self.seconds[phase] for phase in phases or self.seconds if phase != "loading"}
        increments = {f"seconds/{phase}": value - self.seconds_told.get(phase, 0.0) for phase, value in totals.items()}
        self.seconds_told |= totals
        return {name: value for name, value in increments.items() if value > 0}
