"""The checkpoints and ``best/`` of a run on fixed rows."""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from raft.core import distributed
from raft.core.origins import given_settings
from raft.core.terminal import warn_once
from raft.engine import _keeping
from raft.engine.checkpoint import latest_states, load_latest, save_checkpoint
from raft.engine.engine import Engine
from raft.planning.disk import checkpoint_bytes, training_disk
from raft.planning.machine import format_bytes, free_disk
from raft.planning.parts import Model
from raft.runs.run_directory import RunDirectory
from raft.stages._offline.progress import Clock, Progress, stopping_flags

LEAST_MINUTES = 5  # between two checkpoints that nobody asked for


@dataclass
class Checkpoints:
    """The part of a run that saves and restores it. All ranks call its methods together.

    What the user has not asked for is written only if the disk then still has room for ``final/``.

    Attributes:
        saved_step, saved_at: those of the last checkpoint, the latter by ``time.monotonic``.
    """

    run: RunDirectory
    config: Any
    engine: Engine
    progress: Progress
    clock: Clock
    num_held_out: int
    held_out_digest: str
    after_save: Callable[[], None]
    saved_step: int = 0
    saved_at: float = field(init=False)

    def __post_init__(self) -> None:
        self.saved_at = time.monotonic()
        model = Model("", self.engine.module, self.config.training)
        self._checkpoint_bytes = checkpoint_bytes(model)
        self._export_bytes = training_disk(self.config, self.engine.module)["models"]
        self._asked_minutes = stopping_flags(self.config).save_every_minutes
        is_open = self._asked_minutes is None and not given_settings(self.config).is_choice("save_steps")
        self._usual_minutes = max(LEAST_MINUTES, _keeping.usual_minutes(model.num_trained)) if is_open else None

    def lack_first_rows(self) -> bool:
        """Whether a checkpoint does not say how the initial model did on each of today's held-out rows."""
        states = latest_states(self.run.path) if distributed.is_main() else []
        have_rows = (state.get("by_row") and state["held_out_digest"] == self.held_out_digest for state in states)
        return distributed.broadcast(not all(have_rows))

    def resume(self) -> None:
        """Restore the last checkpoint, and the best model of that time."""
        state = load_latest({"model": self.engine}, self.run)
        self.progress.restore(state)
        self.clock.restore(state)
        if state.get("held_out_digest", self.held_out_digest) != self.held_out_digest:  # losses of other rows
            self.progress.evaluations.clear()
            self.progress.by_row.clear()
        if distributed.is_main() and ("best_iteration" in state or not state):
            _keeping.restore_best(self.run.path, self.progress.exported_best)

    def save(self, *, is_precaution: bool = False) -> None:
        """Write a checkpoint, unless this step has one. One that is only a precaution ends with the run."""
        if (step := self.engine.num_steps) == self.saved_step:
            return
        state = self.progress.as_state() | self.clock.as_state() | {"held_out_digest": self.held_out_digest}
        state |= {"num_held_out": self.num_held_out, "precaution": is_precaution}
        save_checkpoint({"model": self.engine}, self.run, step, state)
        if distributed.is_main():
            _keeping.delete_earlier_best(self.run.path, self.progress.exported_best)
        self.after_save()
        self.saved_step, self.saved_at = step, time.monotonic()

    def save_if_due(self) -> None:
        """Write a checkpoint by the time, or so that a run that ends here can be continued."""
        if self.progress.stopped or self.engine.is_done:
            if self._asked_minutes or (self.progress.stopped and self._has_room("checkpoint", self._checkpoint_bytes)):
                self.save(is_precaution=not (self._asked_minutes or self.config.data.save_steps))
        elif _keeping.is_overdue(self.saved_at, self._asked_minutes or self._usual_minutes):
            self.saved_at = time.monotonic()
            if self._asked_minutes or self._has_room("checkpoint", self._checkpoint_bytes):
                self.save(is_precaution=not self._asked_minutes)

    def keep_best(self, export: Callable[[Path], object]) -> None:
        """Save the model to ``best/`` if it has been trained, and is the best so far."""
        step = self.engine.num_steps
        if not 0 < step == self.progress.best_step != self.progress.exported_best:
            return
        if self._has_room("best/", self._export_bytes):
            if distributed.is_main():
                (self.run.path / "summary.json").unlink(missing_ok=True)  # of an earlier end, with its best_step
                _keeping.set_best_aside(self.run.path, self.progress.exported_best)
            export(self.run.path / "best")
            self.progress.exported_best = step

    def _has_room(self, name: str, size: int) -> bool:
        needed = size + 2 * self._export_bytes
        free = distributed.broadcast(free_disk(self.run.path) if distributed.is_main() else 0)
        if free < needed:
            warn_once(f"no new {name} is written, because --output_dir has less than {format_bytes(needed)} free")
        return free >= needed


def delete_precaution(run: Path) -> None:
    """Delete the checkpoint of a run that has taken all its steps, if nobody asked for it; on rank 0."""
    if (states := latest_states(run)) and all(state.get("precaution") for state in states):
        shutil.rmtree((run / "checkpoints").rename(run / "checkpoints.part"))
