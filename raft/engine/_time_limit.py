"""``--max_minutes`` in all commands that train: how much more work fits, and a schedule that ends with it."""

from __future__ import annotations

import math
from collections.abc import Iterable

from raft.core import distributed
from raft.engine.engine import Engine

USABLE = 0.98  # of the time; the rest is for errors of the estimate
REPORT_SECONDS = 8.0
BYTES_PER_SECOND = 200e6  # assumed for writing, as to a slow network disk
EXTRA_SHARE = 0.2  # of the time: training does not make room for an unasked file that takes longer


def seconds_to_write(minutes: float, needed: int, extras: Iterable[int]) -> float:
    """Estimate the time to reserve for the bytes that a run's end must write, and for the sizes of its extras."""
    largest = EXTRA_SHARE * 60 * minutes * BYTES_PER_SECOND
    return (needed + sum(size for size in extras if size <= largest)) / BYTES_PER_SECOND


def has_time(minutes: float | None, *, taken: float, seconds: float) -> bool:
    """Whether an extra still fits, by the clock of rank 0. A brief one always does. All ranks must ask together."""
    return minutes is None or distributed.broadcast(seconds < REPORT_SECONDS or taken + seconds <= 60 * minutes)


def num_that_fit(minutes: float, *, taken: float, each: float) -> int:
    """Count the further steps or iterations of ``each`` seconds that fit beside the seconds that are ``taken``."""
    return max(0, math.floor((USABLE * 60 * minutes - taken - REPORT_SECONDS) / max(each, 1e-3)))


def place_on_schedule(engine: Engine, position: float, peak: float | None = None) -> None:
    """Give the next step the rate of this position on the engine's schedule, with its own peak or another."""
    scheduler = engine.scheduler
    parts = zip(scheduler.optimizer.param_groups, scheduler.base_lrs, scheduler.lr_lambdas, strict=True)
    for group, base, factor in parts:
        group["lr"] = (base if peak is None else peak) * factor(position)
