"""The flags of ``raft align`` for time and early stopping, as the stages with a fixed data set have them."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Literal

from raft.core.argument import argument
from raft.core.config import check_at_least, require


@dataclass(frozen=True)
class OfflineStoppingConfig:
    """Time and early stopping"""

    max_minutes: float | None = argument(
        None,
        "End within this time, with loading and evaluations, even if steps are left. The learning rate's schedule "
        "ends with it.",
        on_resume="next_iteration",
    )
    save_every_minutes: float | None = argument(
        None,
        "Write a checkpoint if the last one is this old; 0: never. Without this flag and --save_steps: every 5 to 30 "
        "minutes, by its size.",
        on_resume="free",
    )
    early_stopping: Literal["none", "level", "falling", "both"] = argument(
        "none",
        "level: stop after early_stopping_patience evaluations without improvement. falling: stop when the held-out "
        "loss is clearly above its lowest value.",
        on_resume="free",
    )
    early_stopping_patience: int = argument(
        3, "Evaluations without improvement after which the held-out loss has plateaued.", on_resume="free"
    )
    early_stopping_min_gain: float = argument(
        0.0, "An improvement is a held-out loss that is lower by more than this.", on_resume="free"
    )
    save_total_limit: int = argument(
        1, "Checkpoints to keep; older ones are deleted. With more than 1, they outlast the run.", on_resume="free"
    )

    def __post_init__(self) -> None:
        minutes = self.max_minutes
        require(
            minutes is None or 0 < minutes < math.inf, f"--max_minutes: got {minutes}, expected a finite number > 0."
        )
        check_at_least(0, self, "save_every_minutes", "early_stopping_min_gain")
        check_at_least(1, self, "early_stopping_patience", "save_total_limit")
