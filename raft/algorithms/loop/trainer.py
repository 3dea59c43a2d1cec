"""Take the optimizer steps of an iteration. Algorithms reach this code through ``OnPolicyRun.train``."""

import math
import sys
from collections.abc import Callable, Mapping, Sequence
from copy import replace
from dataclasses import dataclass
from statistics import fmean
from typing import Any

from raft.algorithms.loop.algorithm import Plan
from raft.algorithms.loop.checkpoints import Checkpoints
from raft.algorithms.loop.config import AlignConfig, OnPolicyConfig
from raft.algorithms.loop.progress import Progress
from raft.algorithms.loop.reporter import say, with_group
from raft.algorithms.loop.step_size import Evidence, RateSearch
from raft.core import distributed
from raft.core.config import TrainingConfig
from raft.core.progress import tqdm
from raft.core.terminal import warn_once
from raft.data.tokens.batching import Batching
from raft.data.tokens.token_rows import TokenRow
from raft.engine.engine import Engine
from raft.engine.loop import NonfiniteHandler, Replay, rows_per_step, train_steps
from raft.engine.progress import place_on_schedule
from raft.engine.sums import LossFn, Sums
from raft.runs.run_directory import RunDirectory


@dataclass
class Trainer:
    """The part of a run that takes and logs optimizer steps. After a resume, it skips the steps already taken.

    Attributes:
        batching: turns token rows into batches, unless an algorithm passes a batching for another kind of row.
        replay: supervised rows to mix into each step, or None.
        schedule: sets the learning rate of each step.
    """

    directory: RunDirectory
    progress: Progress
    engines: Mapping[str, Engine]
    batching: Batching
    replay: Replay | None
    schedule: Schedule
    checkpoints: Checkpoints

    def train(
        self,
        config: OnPolicyConfig,
        rows: Sequence[Any],
        losses: Mapping[str, LossFn],
        batching: Batching | None,
        steps_per_epoch: int | None,
        complete: Callable[[Sums], Sums],
        evidence: Evidence | None = None,
    ) -> dict[str, float | None]:
        """Train on ``rows``, and return the means of the steps' metrics.

        :meth:`raft.algorithms.loop.run.OnPolicyRun.train` describes the other arguments.

        Args:
            config: the settings of the current phase.
            losses: the loss of each engine to train, by the engine's name. It always includes ``"policy"``.
        """
        training = config.training
        progress = self.progress
        policy = self.engines["policy"]
        if not rows:
            say(self.directory, f"iteration {progress.iteration}: no sample is left to train on; skipping training")
            return {"train/loss": None}
        # A run that resumed during this training had to find all earlier work of the iteration in the journal, its
        # on-disk cache. From here on, it may compute new results again.
        self.checkpoints.journal.complete = False

        # Epochs are numbered through the whole run, so that each one shuffles its rows differently.
        first_epoch = (progress.iteration - 1) * training.num_train_epochs
        epochs = range(first_epoch, first_epoch + training.num_train_epochs)
        num_steps = len(epochs) * _steps_in_epoch(len(rows), training, steps_per_epoch)
        partners = {name: (self.engines[name], loss) for name, loss in losses.items() if name != "policy"}
        steps = train_steps(
            policy,
            rows,
            losses["policy"],
            batching or self.batching,
            epochs=epochs,
            seed=config.run.seed,
            save=self.checkpoints.within_iteration,
            replay=self.replay,
            nonfinite=NonfiniteHandler(self.directory, self.checkpoints.tokenizer),
            save_steps=config.raft.save_steps,
            skip_steps=progress.steps_taken,
            steps_per_epoch=steps_per_epoch,
            partners=partners,
        )

        step_size = None
        if isinstance(config, AlignConfig) and config.step.target_step and not evidence:
            evidence = _assumed_evidence(config, rows)
        if evidence and isinstance(config, AlignConfig):
            step_size = RateSearch(config, policy, self.batching, progress, rows, evidence, num_steps)
            step_size.start()

        def set_next_learning_rate() -> None:
            position = self.schedule.position(progress.iteration, progress.steps_taken, num_steps)
            self.schedule.set_rates(position, step_size.peak if step_size else training.learning_rate)

        num_done = progress.steps_taken
        num_left_in_run = policy.total_steps - policy.num_steps
        total = min(num_steps, num_done + num_left_in_run)
        hides_bar = not distributed.is_main()
        with progress.timed("training"):
            set_next_learning_rate()
            for reported in tqdm(
                steps, "training", total, initial=num_done, unit="step", leave=False, disable=hides_bar
            ):
                metrics = complete(dict(reported))
                if policy.num_steps % training.logging_steps == 0:
                    self.directory.log({"step": policy.num_steps} | with_group(metrics))
                progress.count_step(metrics)
                if step_size:
                    step_size.count_step(metrics["learning_rate"] if metrics["weight"] else 0.0)
                set_next_learning_rate()
        step_metrics, warning = step_size.end() if step_size else ({}, "")
        if warning:
            say(self.directory, warning)
        return with_group(progress.end_training()) | step_metrics


def _assumed_evidence(config: AlignConfig, rows: Sequence[Any]) -> Evidence | None:
    """Assume that the rows are the best of k responses, for a user's own update that passes no ``evidence``."""
    if not isinstance(rows[0], TokenRow):
        rate = config.training.learning_rate
        warn_once(f"a step on these rows cannot be measured, so the rate stays at {rate:g}. Set --learning_rate")
        return None
    return Evidence(math.log(config.raft.k), own_tokens=fmean(row.num_targets for row in rows), other_tokens=0.0)


def _steps_in_epoch(num_rows: int, training: TrainingConfig, steps_per_epoch: int | None) -> int:
    """Count the optimizer steps of one pass over the rows."""
    if steps_per_epoch:
        return min(steps_per_epoch, num_rows)  # every step needs a row
    return math.ceil(num_rows / rows_per_step(training))


# ----------------------------------------------------------------------------------------------------------------------
# The learning rate of each step, also where the number of steps is not known in advance.


def has_unknown_steps(config: OnPolicyConfig) -> bool:
    """Whether the planned number of steps is only an upper bound, which can be several times too high."""
    is_adaptive = config.rounds.sampling_strategy == "adaptive"
    trains_on_all = any(not (needs.selects or needs.pairs) for needs in config.needs_of_phases)
    flags = config.algorithm if isinstance(config, AlignConfig) else None
    switches_on_stall = bool(flags and flags.switch_when and flags.switch_rule[0] != "iterations")
    # Prompts without signal.
    skips_prompts = any(needs.own_steps and not needs.selects for needs in config.needs_of_phases)
    return skips_prompts or config.raft.num_kept > 1 or (is_adaptive and trains_on_all) or switches_on_stall


class Schedule:
    """The mapping from a run's optimizer steps to positions on its engines' learning-rate schedule.

    Each iteration has a *share* of the schedule: the steps that the algorithm plans for it. If the plan is only an
    upper bound, the iteration's actual steps are spread over its share. Otherwise each step advances the schedule by
    one, so an iteration with many discarded samples leaves its unused part to later iterations. A run that adapts its
    learning rate catches up with the schedule towards the end, because the noise of its last steps stays in the model.

    Attributes:
        length: the length of the schedule, in planned steps.
        limit: the value of ``--max_steps``; negative without a limit.
        fits: whether each iteration gets a fixed share of the schedule, because its number of steps is unknown.
        last_iteration: the iteration at which the schedule ends. ``--max_minutes`` can lower it during the run.
    """

    def __init__(self, config: OnPolicyConfig, plan: Plan, engines: Mapping[str, Engine]) -> None:
        self.config, self.plan, self.engines, policy = config, plan, engines, engines["policy"]
        self.length, self.limit = policy.total_steps, config.training.max_steps
        self.last_iteration = config.raft.num_raft_iteration
        self.fits = has_unknown_steps(config) and all(needs.trains_once for needs in config.needs_of_phases)
        if self.fits:  # only --max_steps ends a run before its last iteration
            policy.total_steps = sys.maxsize if self.limit < 0 else self.limit

    def position(self, iteration: int, step: int, num_steps: int) -> float:
        """Return the position on the schedule of ``step`` (from 0) in an iteration that has ``num_steps`` steps."""
        progress = min(1.0, (iteration - 1 + step / num_steps) / self.last_iteration)
        by_steps = (
            self._position_in_share(iteration, step, num_steps) if self.fits else self.engines["policy"].num_steps
        )
        return max(by_steps, self._min_schedule_fraction(progress) * self.length)

    def _min_schedule_fraction(self, progress: float) -> float:
        """Return the fraction of the schedule that must have passed at this fraction of the run."""
        if self.last_iteration < self.config.raft.num_raft_iteration:  # --max_minutes ends the run early
            return progress
        # Discarded samples save steps, so a run that finds its own rate would otherwise end at a high one.
        return progress**2 if self._adapts else 0.0

    def _position_in_share(self, iteration: int, step: int, num_steps: int) -> float:
        """Spread the steps of an iteration over its share of the schedule."""
        start, end = self._planned(iteration - 1), self._planned(iteration)
        position = start + (end - start) * step / num_steps
        if self.limit <= 0:
            return position
        # With --max_steps, either the iterations or the steps can run out first.
        total_planned, taken = self._planned(self.config.raft.num_raft_iteration), self.engines["policy"].num_steps
        return max(position * self.length / total_planned, taken * self.length / self.limit)

    @property
    def _adapts(self) -> bool:
        return isinstance(self.config, AlignConfig) and self.config.step.target_step > 0

    def set_rates(self, position: float, peak: float) -> None:
        """Set every engine's learning rate for the next step. ``peak`` is the policy's peak learning rate."""
        is_plain = not (self.fits or self._adapts or self.config.raft.max_minutes)
        if is_plain and peak == self.config.training.learning_rate:  # the engines' schedulers have set it
            return
        for name, engine in self.engines.items():
            place_on_schedule(engine, position, peak if name == "policy" else None)

    def _planned(self, num_iterations: int) -> int:
        """Count the steps that the algorithm plans for the first ``num_iterations``, ignoring ``--max_steps``."""
        training = replace(self.config.training, max_steps=-1)
        return self.plan.num_steps(training, num_iterations=num_iterations) if num_iterations else 0
