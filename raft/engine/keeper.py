"""Write and restore the checkpoints and ``best/`` of every command that trains.

``best/`` is the saved model with the best held-out result, and ``final/`` is the model at the end of training. A
*default checkpoint* is one that no flag has asked for. A write is *optional* if the run can do without it, as for
``best/`` and default checkpoints. The run skips such a write if ``final/`` needs the disk space or the time.

Resuming depends on the order of the writes. All of them go through the run directory's write queue, the *backlog*,
which keeps that order. The backlog *defers* the writes if a thread runs them in the background.

An optional write runs inside ``Extra.attempt()``, which turns an error into a warning and records it in ``cause``.
"""

import shutil
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from raft.core import distributed
from raft.core.distributed import from_rank_0
from raft.core.optional_work import Extra, extra, failing_together
from raft.core.terminal import warn_once
from raft.engine import retention
from raft.engine.checkpoint import load_latest, save_checkpoint
from raft.engine.engine import Engine
from raft.engine.export import export_again
from raft.engine.progress import RunProgress, TimeLimit
from raft.runs.run_directory import RunDirectory

BYTES_PER_SECOND = 200e6  # assumed write speed, that of a slow network disk
MAX_OPTIONAL_FRACTION = 0.2  # no time is reserved for an optional write that takes more of the time limit than this


@dataclass(frozen=True)
class SavePolicy:
    """The files that a run saves while it trains, and their sizes.

    Attributes:
        num_checkpoints: the value of ``--save_total_limit``.
        is_asked: whether the user has asked for checkpoints. If not, they are *default checkpoints*.
        must_succeed: whether a checkpoint that is due must be written. If not, the write is optional.
        minutes: the age of the last checkpoint at which the next one is due; None if its age does not matter.
        keeps_best: whether the run writes ``best/``.
        deletes_outdated_best: whether to delete ``best/`` if a better model cannot replace it.
        export_bytes: the size of ``final/``, and of ``best/``.
    """

    num_checkpoints: int
    is_asked: bool
    must_succeed: bool
    minutes: float | None
    keeps_best: bool
    deletes_outdated_best: bool
    checkpoint_bytes: int
    export_bytes: int

    @property
    def has_checkpoints(self) -> bool:
        """Whether the run writes checkpoints without being interrupted."""
        return self.is_asked or self.minutes is not None


@dataclass
class Keeper:
    """The checkpoints and ``best/`` of one run. All ranks call its methods together.

    Attributes:
        engines: the models in training, by name. The first one counts the optimizer steps.
        progress: the loop's state, which every checkpoint stores.
        sample_bytes: returns the disk space that the run's remaining samples need.
        best: the iteration or step of the model in ``best/``; 0 if there is none.
        saved_steps: the number of optimizer steps in the last checkpoint.
        attempts: the latest optional write of each file, by "checkpoint" or the name of an export.
    """

    run: RunDirectory
    engines: Mapping[str, Engine]
    progress: RunProgress
    policy: SavePolicy
    time_limit: TimeLimit
    sample_bytes: Callable[[], int] = lambda: 0
    best: int = 0
    saved_steps: int = 0
    attempts: dict[str, Extra] = field(default_factory=dict)
    _saved_at: float = field(init=False)  # the time of the last checkpoint, by ``time.monotonic``

    def __post_init__(self) -> None:
        self._saved_at = time.monotonic()

    @property
    def has_unsaved_steps(self) -> bool:
        """Whether the model has been trained since the last checkpoint."""
        return self._num_steps != self.saved_steps

    @property
    def _num_steps(self) -> int:
        return next(iter(self.engines.values())).num_steps

    def has_failed(self, name: str) -> bool:
        """Wait for the latest optional write of ``name``, and say whether it failed."""
        if name not in self.attempts:
            return False
        self.run.backlog.wait()
        return distributed.broadcast(bool(self.attempts[name].cause))

    # ---------------------------------------------------------------- checkpoints

    def resume(self) -> dict[str, Any]:
        """Restore the last checkpoint's engines and progress, and the ``best/`` of that time.

        Returns:
            The checkpoint's state, or {} if there is no checkpoint.
        """
        state = load_latest(self.engines, self.run, keep=self.policy.num_checkpoints)
        self.best = state.get("best_iteration", 0)
        self.saved_steps = self._num_steps
        if distributed.is_main():
            retention.restore_best(self.run.path, self.best)
            retention.delete_earlier_best(self.run.path, self.best)
        self.progress.restore(state)
        return state

    def is_overdue(self) -> bool:
        """Whether the last checkpoint is old enough for the next one, by the clock of rank 0."""
        minutes = self.policy.minutes
        return minutes is not None and distributed.broadcast(time.monotonic() - self._saved_at >= 60 * minutes)

    def save(
        self, position: int, *, is_default: bool = False, within: bool = False, needs: Sequence[Path] = ()
    ) -> None:
        """Write the checkpoint after iteration or step ``position``.

        Args:
            is_default: marks a default checkpoint. With ``--save_total_limit 1``, it may be deleted for ``final/``.
            within: the checkpoint includes some optimizer steps of the next iteration.
            needs: the files that a resume from it needs: see :func:`raft.engine.checkpoint.save_checkpoint`.
        """
        keep, backlog = self.policy.num_checkpoints, self.run.backlog
        may_be_deleted = is_default and keep == 1
        # "precaution" marks the checkpoints that retention.delete_default_checkpoints may delete on a full disk.
        state = self.progress.as_state(position) | {"precaution": may_be_deleted}
        write = partial(save_checkpoint, self.engines, self.run, position, state, keep=keep, within=within, needs=needs)
        # On a full disk, a default checkpoint simply fails, and so does a background write, whose error comes too late
        # for a retry. Any other checkpoint deletes best/, and tries again.
        if is_default or backlog.defers:
            write()
        else:
            retention.write_evicting_best(self.run.path, write, "a checkpoint", self.policy.checkpoint_bytes)
        with failing_together():
            if distributed.is_main():
                # Delete the old copies of best/ that no checkpoint needs any more.
                backlog.add(retention.delete_earlier_best, self.run.path, self.best)
                backlog.mark()
        self.saved_steps = self._num_steps
        if not within:  # only a checkpoint between iterations restarts the clock of is_overdue
            self._saved_at = time.monotonic()

    def save_if_due(self, save: Callable[..., None], *, ignores_age: bool) -> None:
        """Write a checkpoint if the last one is old enough.

        Args:
            save: the loop's function that writes a checkpoint with :meth:`save`. It takes the keyword ``is_default``.
            ignores_age: the checkpoint is due anyway, as at the end of a run, unless checkpoints are disabled.
        """
        policy = self.policy
        is_due = policy.has_checkpoints if ignores_age else self.is_overdue()
        if not is_due:
            return
        if policy.must_succeed or self._may_write_checkpoint():
            attempt = Extra("a default checkpoint", is_joint=True, is_asked=policy.must_succeed)
            self.attempts["checkpoint"] = attempt
            with attempt.attempt():
                save(is_default=not policy.is_asked)
        self._saved_at = time.monotonic()

    # ---------------------------------------------------------------- best/

    @property
    def is_at_best(self) -> bool:
        """Whether the current model has been trained, and has the best held-out result so far."""
        return 0 < self.progress.position == self.progress.best_position

    def keep_best(self, export: Callable[[], object]) -> None:
        """If the current model is the best so far, call ``export``, which saves the model to ``best/``."""
        if not self.is_at_best:
            return
        position = self.progress.position
        attempt = Extra("best/", is_joint=True, clean_up=self._delete_outdated_best)
        with attempt.attempt():
            if self._may_write_best():
                self._write_best(export, position)
            elif position != self.best:  # the best model cannot be written, so best/ is outdated
                self._give_up_best()
        self.attempts["best"] = attempt
        if self.policy.deletes_outdated_best:  # best/ now has this model or is deleted, so it is never an earlier one
            self.best = position

    def _write_best(self, export: Callable[[], object], position: int) -> None:
        """Save the model at ``position`` to ``best/``."""
        replaces_earlier_model = self.best not in (0, position)
        if replaces_earlier_model:
            self._back_up_best()
        export()
        self.best = position

    def _give_up_best(self) -> None:
        """Delete ``best/`` if the save policy says so, because a better model exists and cannot be written."""
        if self.best and self.policy.deletes_outdated_best:
            self._back_up_best()
        self.run.backlog.add(self._delete_outdated_best)

    def _back_up_best(self) -> None:
        """Copy the old ``best/`` into ``checkpoints/`` if a checkpoint needs it, because a resume restores both."""
        with failing_together():
            if distributed.is_main():
                self.run.backlog.add(retention.set_best_aside, self.run.path, self.best)
                self.run.backlog.mark()

    def _delete_outdated_best(self) -> None:
        if self.policy.deletes_outdated_best and distributed.is_main() and retention.delete_best(self.run.path):
            warn_once("deleted best/, because a later policy is the best, and was not saved there")

    # ---------------------------------------------------------------- the space and the time that final/ needs

    def ending_seconds(self, *, with_best: bool) -> float:
        """Estimate the seconds that the run's last writes need. ``with_best`` includes one more ``best/``."""
        policy = self.policy
        optional_sizes = []
        if with_best and policy.keeps_best:
            optional_sizes.append(policy.export_bytes)
        if policy.minutes is not None and not policy.is_asked:
            optional_sizes.append(policy.checkpoint_bytes)
        max_optional_size = MAX_OPTIONAL_FRACTION * 60 * (self.time_limit.minutes or 0.0) * BYTES_PER_SECOND
        optional_bytes = sum(size for size in optional_sizes if size <= max_optional_size)
        return (policy.export_bytes + self._asked_bytes + optional_bytes) / BYTES_PER_SECOND

    @property
    def _asked_bytes(self) -> int:
        """The size of a checkpoint if the user has asked for checkpoints, and otherwise 0."""
        return self.policy.checkpoint_bytes if self.policy.is_asked else 0

    @property
    def _reserved_bytes(self) -> int:
        """The disk space for ``final/``, which briefly exists twice, and for the remaining samples."""
        return 2 * self.policy.export_bytes + self.sample_bytes()

    def _may_write_checkpoint(self) -> bool:
        size = self.policy.checkpoint_bytes
        has_space = self._has_space("checkpoint", size + self._reserved_bytes)
        return has_space and (self.policy.is_asked or self._has_time("checkpoint", size))

    def _may_write_best(self) -> bool:
        if not self.policy.keeps_best:
            return False
        # A model that replaces another one needs its space only briefly, so it may use the reserved space.
        replaces_best = distributed.broadcast((self.run.path / "best").is_dir())
        reserved = 0 if replaces_best else self._reserved_bytes + self._asked_bytes
        size = self.policy.export_bytes
        return self._has_space("best/", size + reserved) and self._has_time("best/", size)

    def _has_space(self, name: str, num_bytes: int) -> bool:
        has_space = from_rank_0(lambda: shutil.disk_usage(self.run.path).free) >= num_bytes
        if not has_space:
            warn_once(f"no new {name} is written, because --output_dir needs its free space for final/")
        return has_space

    def _has_time(self, name: str, num_bytes: int) -> bool:
        final_seconds = self.policy.export_bytes / BYTES_PER_SECOND
        has_time = self.time_limit.allows(num_bytes / BYTES_PER_SECOND, reserved=final_seconds)
        if not has_time:
            warn_once(f"no new {name} is written, because --max_minutes leaves only the time for final/")
        return has_time


def share_final_with_best(run: Path) -> None:
    """Make ``best/`` share the weight files of ``final/``, because both are the same model. Call this on rank 0."""
    with extra("sharing the weights of final/ with best/"):
        export_again(run / "final", run / "best")
