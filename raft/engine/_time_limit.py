"""``--max_minutes`` in all commands that train: how much more work fits, and a schedule that ends with it."""

from __future__ import annotations

import math

from raft.engine.engine import Engine

USABLE = 0.98  # of the time; the rest is for the export
REPORT_SECONDS = 8.0


def num_that_fit(minutes: float, *, taken: float, each: float) -> int:
    """Count the further steps or iterations of ``each`` seconds that fit beside the seconds that are ``taken``."""
    return max(0, math.floor((USABLE * 60 * minutes - taken - REPORT_SECONDS) / max(each, 1e-3)))


def place_on_schedule(engine: Engine, position: float, peak: float | None = None) -> None:
    """Give the next step the rate of this position on the engine's schedule, with its own peak or another."""
    scheduler = engine.scheduler
    parts = zip(scheduler.optimizer.param_groups, scheduler.base_lrs, scheduler.lr_lambdas, strict=True)
    for group, base, factor in parts:
        group["lr"] = (base if peak is None else peak) * factor(position)
