"""When a checkpoint is due by time, and how ``best/`` survives a resume. All commands that train share this.

A new best model replaces ``best/`` without waiting for a checkpoint. A run that resumes from a checkpoint expects the
best model of that time, so ``checkpoints/NUMBER.best`` keeps it while a run may resume from there. The number is the
checkpoint's ``best_iteration``, which counts steps in the stages that have no iterations.
"""

from __future__ import annotations

import shutil
import time
from pathlib import Path

from raft.core import distributed
from raft.engine.checkpoint import latest_states
from raft.engine.export import export_again

SAVED_PER_WEIGHT = 14  # bytes of a trained weight in a checkpoint: itself in bf16 and in fp32, and Adam's moments
MAX_MINUTES = 30


def usual_minutes(num_trained: int) -> int:
    """Return the default time between two checkpoints: one minute per full GiB."""
    return min(SAVED_PER_WEIGHT * num_trained // 2**30, MAX_MINUTES)


def is_overdue(saved_at: float, minutes: float | None) -> bool:
    """Whether the last checkpoint is that old, by ``time.monotonic`` of rank 0. All ranks must ask together."""
    return minutes is not None and distributed.broadcast(time.monotonic() - saved_at >= 60 * minutes)


def _earlier_best(run: Path, iteration: int) -> Path:
    return run / "checkpoints" / f"{iteration:06d}.best"


def _expected_bests(run: Path) -> set[int]:
    return {state.get("best_iteration", 0) for state in latest_states(run)}


def set_best_aside(run: Path, iteration: int) -> None:
    """Keep ``best/``, which is about to be replaced, if a checkpoint expects it."""
    if iteration in _expected_bests(run) and (run / "best").is_dir() and not _earlier_best(run, iteration).exists():
        export_again(run / "best", _earlier_best(run, iteration), keeps_card=True)


def restore_best(run: Path, iteration: int) -> None:
    """Make ``best/`` the policy of this iteration again, if a later one has replaced it; 0 means that none was best."""
    if _earlier_best(run, iteration).exists():
        export_again(_earlier_best(run, iteration), run / "best", keeps_card=True)
    elif iteration == 0 and (run / "best").is_dir():
        shutil.rmtree(run / "best")


def delete_earlier_best(run: Path, exported: int) -> None:
    """Delete the models that were set aside, once no checkpoint expects them; ``exported`` is in ``best/``."""
    expected = {_earlier_best(run, iteration) for iteration in _expected_bests(run) - {exported}}
    for path in set(run.glob("checkpoints/*.best")) - expected:
        shutil.rmtree(path.rename(path.with_name(f"{path.name}.part")))  # a half-deleted one must not be restored
