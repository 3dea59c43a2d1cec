"""The optimizer steps of an iteration."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from raft.core import distributed
from raft.core.progress import tqdm
from raft.data.tokens.batching import Batching
from raft.engine.engine import Engine
from raft.engine.loop import rows_per_step, train_steps
from raft.engine.nonfinite import NonfiniteHandler
from raft.engine.replay import Replay
from raft.engine.sums import LossFn, Sums
from raft.onpolicy.checkpoints import Checkpoints
from raft.onpolicy.config import OnPolicyConfig
from raft.onpolicy.progress import Progress
from raft.onpolicy.reporter import say, with_group
from raft.onpolicy.schedule import Schedule
from raft.runs.run_directory import RunDirectory


@dataclass
class Trainer:
    """Takes steps, logs them, and continues after those that a resumed run has taken.

    Attributes:
        batching: of token rows.
        replay: supervised rows to mix into each step.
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
    ) -> dict[str, float | None]:
        """See :meth:`raft.onpolicy.run.OnPolicyRun.train`; ``config`` is the phase's, and ``losses`` are by engine."""
        training, progress, policy = config.training, self.progress, self.engines["policy"]
        if not rows:
            say(self.directory, f"iteration {progress.iteration}: no sample is left to train on; skipping training")
            return {"train/loss": None}
        self.checkpoints.journal.complete = False
        epochs = range(
            (progress.iteration - 1) * training.num_train_epochs, progress.iteration * training.num_train_epochs
        )
        per_epoch = min(steps_per_epoch, len(rows)) if steps_per_epoch else -(-len(rows) // rows_per_step(training))
        num_steps = per_epoch * len(epochs)

        def set_rates() -> None:
            position = self.schedule.position(progress.iteration, progress.steps_taken, num_steps)
            self.schedule.set_rates(position, training.learning_rate)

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
            partners={name: (self.engines[name], loss) for name, loss in losses.items() if name != "policy"},
        )
        done, hidden = progress.steps_taken, not distributed.is_main()
        total = min(num_steps, done + policy.total_steps - policy.num_steps)
        with progress.timed("training"):
            set_rates()
            for reported in tqdm(steps, "training", total, initial=done, unit="step", leave=False, disable=hidden):
                metrics = complete(dict(reported))
                if policy.num_steps % training.logging_steps == 0:
                    self.directory.log({"step": policy.num_steps} | with_group(metrics))
                progress.count_step(metrics)
                set_rates()
        return with_group(progress.end_training())
