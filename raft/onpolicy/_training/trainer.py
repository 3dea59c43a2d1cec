"""Take the optimizer steps of an iteration. Algorithms reach this code through ``OnPolicyRun.train``."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Any

from raft.core import distributed
from raft.core.config import TrainingConfig
from raft.core.progress import tqdm
from raft.core.terminal import warn_once
from raft.data.tokens.batching import Batching
from raft.data.tokens.encoding import TokenRow
from raft.engine.engine import Engine
from raft.engine.loop import rows_per_step, train_steps
from raft.engine.nonfinite import NonfiniteHandler
from raft.engine.replay import Replay
from raft.engine.sums import LossFn, Sums
from raft.onpolicy._records.checkpoints import Checkpoints
from raft.onpolicy._records.progress import Progress
from raft.onpolicy._records.reporter import say, with_group
from raft.onpolicy._training.rate_search import RateSearch
from raft.onpolicy._training.schedule import Schedule
from raft.onpolicy._training.step_size import Evidence
from raft.onpolicy.config import AlignConfig, OnPolicyConfig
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

        :meth:`raft.onpolicy.run.OnPolicyRun.train` describes the other arguments.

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
        # A run that resumed during this training had to find all earlier work of the iteration in the journal.
        # From here on, it may compute new results again.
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
        hidden = not distributed.is_main()
        with progress.timed("training"):
            set_next_learning_rate()
            for reported in tqdm(steps, "training", total, initial=num_done, unit="step", leave=False, disable=hidden):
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
    """Treat the rows of a user's own update, which runs with RAFT's settings, as the best of k responses."""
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
