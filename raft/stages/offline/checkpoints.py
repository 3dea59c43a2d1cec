"""When SFT, reward modelling and DPO save a checkpoint or ``best/``, and what their checkpoints record.

``raft.engine.keeper`` writes the files.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from raft.core import distributed
from raft.engine.checkpoint import latest_states
from raft.engine.engine import Engine
from raft.engine.keeper import Keeper, SavePolicy
from raft.engine.retention import usual_minutes
from raft.stages.offline.progress import Clock, Progress, stopping_flags
from raft.stages.planning.estimate import Model, checkpoint_bytes, has_default_checkpoints, training_disk

MIN_CHECKPOINT_MINUTES = 5  # minimum time between default checkpoints


def save_policy(config: Any, engine: Engine, *, evaluates_midway: bool) -> SavePolicy:
    """Read from the flags what a run saves. Without an evaluation during training, ``best/`` would equal ``final/``."""
    flags, model = stopping_flags(config), Model("", engine.module, config.training)
    minutes = flags.save_every_minutes or None
    if has_default_checkpoints(config):
        minutes = max(MIN_CHECKPOINT_MINUTES, usual_minutes(model.num_trained))
    return SavePolicy(
        num_checkpoints=flags.save_total_limit,
        is_asked=bool(flags.save_every_minutes or config.data.save_steps),
        minutes=minutes,
        keeps_best=evaluates_midway and "best" not in config.run.skip,
        deletes_outdated_best=False,  # the summary names the step that best/ holds
        checkpoint_bytes=checkpoint_bytes(model),
        export_bytes=training_disk(config, engine.module)["models"],
    )


@dataclass(frozen=True)
class Checkpoints:
    """The part of a run that saves and restores its model, its evaluations and its clock.

    All ranks call its methods together.

    Attributes:
        held_out_digest: identifies the held-out rows, to which the saved evaluations belong.
    """

    keeper: Keeper
    progress: Progress
    clock: Clock
    num_held_out: int
    held_out_digest: str
    before_save: Callable[[], None]
    after_save: Callable[[], None]

    def lacks_initial_results(self) -> bool:
        """Whether any checkpoint lacks the initial model's per-row results for the current held-out rows."""
        states = latest_states(self.keeper.run.path) if distributed.is_main() else []
        have_rows = (state.get("by_row") and state["held_out_digest"] == self.held_out_digest for state in states)
        return distributed.broadcast(not all(have_rows))

    def resume(self) -> None:
        """Restore the last checkpoint, and the best model of that time."""
        state = self.keeper.resume()
        self.progress.restore(state)
        self.clock.restore(state)
        if state.get("held_out_digest", self.held_out_digest) != self.held_out_digest:  # the held-out rows have changed
            self.progress.evaluations.clear()
            self.progress.by_row.clear()

    def save(self, *, is_default: bool = False) -> None:
        """Write a checkpoint, unless this step already has one."""
        if not self.keeper.has_unsaved_steps:
            return
        held_out = {"held_out_digest": self.held_out_digest, "num_held_out": self.num_held_out}
        state = self.progress.as_state() | self.clock.as_state() | held_out
        self.before_save()
        self.keeper.save(self.clock.engine.num_steps, state, is_default=is_default)
        self.after_save()

    def save_if_due(self) -> None:
        """Write a checkpoint if enough time has passed, or if the run ends here and should be resumable."""
        if self._is_due():
            save = partial(self.save, is_default=not self.keeper.policy.is_asked)
            self.keeper.try_checkpoint(save, is_required=self._has_asked_for_minutes)

    @property
    def _has_asked_for_minutes(self) -> bool:
        """Whether the user has set ``--save_every_minutes``."""
        return self.keeper.policy.is_asked and self.keeper.policy.minutes is not None

    def _is_due(self) -> bool:
        if self.progress.stopped:
            return self.keeper.policy.is_asked or self.keeper.policy.minutes is not None
        if self.clock.engine.is_done:
            return self._has_asked_for_minutes
        return self.keeper.is_overdue()

    def keep_best(self, export: Callable[[Path], object]) -> None:
        """Save the model to ``best/`` if it has been trained, and is the best so far."""
        step = self.clock.engine.num_steps
        if 0 < step == self.progress.best_step != self.keeper.best:
            self.keeper.replace_best(step, partial(export, self.keeper.run.path / "best"))
            self.progress.exported_best = self.keeper.best
