"""The state and the constants that RAFT's step control shares with the search for a rate."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from raft.models.movement import Record

LEAST_JUSTIFIED = 0.2  # nats per response; a policy that is sure of its answers still learns from the right ones
TEACHER_PER_TOKEN = 0.05  # nats that a teacher's token justifies
MOST_EXTRAPOLATION = 8.0  # of a measured step, because the first steps of Adam move further than later ones


@dataclass
class StepState:
    """The part of the control that checkpoints save. KL is in nats.

    Attributes:
        peak: the learning rate before the schedule lowers it; None until a measurement has set it.
        ceiling: the highest peak that a search may still set; None while it looks for a large enough step.
        rounding_kl: per token, from bf16.
        num_warming_up, num_hidden: iterations that do not count for the search, because they were part of a warm-up,
            or because rounding hid their steps.
        record: the predictions before this iteration's first step, if it is measured.
        rates, peaks: the learning rates of this iteration's steps so far, with and without the schedule.
    """

    peak: float | None = None
    ceiling: float | None = None
    rounding_kl: float | None = None
    has_warned: bool = False
    num_iterations: int = 0
    record: Record | None = None
    rates: Sequence[float] = ()
    peaks: Sequence[float] = ()
    num_warming_up: int = 0
    num_hidden: int = 0


def sum_of_squares(rates: Sequence[float]) -> float:
    """Sum the squares of learning rates, to which the KL of their steps is taken to be proportional."""
    return math.fsum(rate**2 for rate in rates)
