"""The progress of a training run, and the rules that end it early: ``--max_minutes`` and ``--early_stopping``.

Both training loops use this module. The on-policy loop counts iterations, and the loop on fixed rows counts steps.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Protocol

from raft.core import distributed
from raft.engine.engine import Engine

USABLE_FRACTION = 0.98  # fraction of the time limit to plan with; the rest is a margin for estimation errors
REPORT_SECONDS = 8.0  # reserved for the report at the end of a run

Stop = dict[str, str]
"""The ``rule`` that ended a run early, and the ``reason`` as a sentence. summary.json stores both."""


class RunProgress(Protocol):
    """The state of a training loop, which ``raft.engine.keeper`` saves with the weights and restores."""

    @property
    def position(self) -> int:
        """The number of iterations or optimizer steps that the run has reached."""

    @property
    def best_position(self) -> int:
        """The position of the model with the best held-out result; 0 for the initial model."""

    def as_state(self, position: int) -> dict[str, Any]:
        """Return the JSON entries of the checkpoint at ``position``. The entry ``best_iteration`` names ``best/``."""

    def restore(self, state: Mapping[str, Any]) -> None:
        """Undo :meth:`as_state`. The state is empty if the run has no checkpoint."""


def early_stop(early_stopping: str, reasons: Mapping[str, str]) -> Stop | None:
    """Return the stop that ``--early_stopping`` asks for, or None to continue.

    Args:
        reasons: an explanation for each rule whose condition is met. The rule ``level`` means that the held-out result
            has plateaued, and ``falling`` that it is getting worse.
    """
    for rule in ("level", "falling"):
        if rule in reasons and early_stopping in (rule, "both"):
            return {"rule": rule, "reason": reasons[rule]}
    return None


@dataclass(frozen=True)
class TimeLimit:
    """The time limit of a run. All ranks call its methods together, and follow the clock of rank 0.

    Attributes:
        minutes: the value of ``--max_minutes``; None if the run has no limit.
        elapsed: returns the seconds that the run has used, including those before an interruption.
    """

    minutes: float | None
    elapsed: Callable[[], float]

    def allows(self, seconds: float, *, reserved: float = 0.0) -> bool:
        """Whether optional work of ``seconds`` ends at least ``reserved`` seconds before the limit.

        Short work, of less than ``REPORT_SECONDS``, is always allowed, even after the limit.
        """
        if self.minutes is None:
            return True
        fits = self.elapsed() + reserved + seconds <= 60 * self.minutes
        return distributed.broadcast(seconds < REPORT_SECONDS or fits)

    def num_that_fit(self, seconds: float, *, reserved: float) -> int:
        """Count the further steps or iterations of ``seconds`` each that end ``reserved`` seconds before the limit."""
        assert self.minutes is not None
        available = USABLE_FRACTION * 60 * self.minutes - self.elapsed() - reserved - REPORT_SECONDS
        return distributed.broadcast(max(0, math.floor(available / max(seconds, 1e-3))))


def place_on_schedule(engine: Engine, position: float, peak: float | None = None) -> None:
    """Set the next step's learning rate to the schedule's value at step ``position``, which may be a fraction.

    A run with a time limit moves through its schedule faster, so that it still ends at a low rate.

    Args:
        peak: replaces the schedule's peak learning rate.
    """
    scheduler = engine.scheduler
    # The scheduler is a LambdaLR: each group's rate is its base rate times a function of the step.
    groups = zip(scheduler.optimizer.param_groups, scheduler.base_lrs, scheduler.lr_lambdas, strict=True)
    for group, base_rate, factor_at in groups:
        group["lr"] = (base_rate if peak is None else peak) * factor_at(position)
