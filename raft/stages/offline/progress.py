"""Track the evaluations and the time of SFT, reward modelling and DPO."""

import math
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from raft.core.config import require
from raft.core.settings import is_choice
from raft.core.terminal import warn_once
from raft.engine.engine import Engine
from raft.engine.loop import rows_per_step
from raft.engine.sums import Sums
from raft.engine.time_limit import TimeLimit, place_on_schedule
from raft.functional.stopping import best_step, reasons_to_stop
from raft.stages.offline_config import OfflineStoppingConfig

MAX_EVALUATIONS = 10  # the most evaluations that a run schedules by itself
# The checks after training are assumed to take as long as training on 80 rows. Reserve at most 10% of the time limit.
CHECK_COST_IN_ROWS, MAX_CHECK_FRACTION = 80, 0.1


@dataclass
class Progress:
    """The evaluations of a run, which its checkpoints keep.

    Attributes:
        evaluations: the held-out metrics, by step.
        exported_best: the step of the model in ``best/``; 0 if there is none.
        stopped: the ``rule`` and the ``reason``, if the run stopped before its last step.
        by_row: the results of each held-out row, at the steps that the verdict may compare.
    """

    evaluations: dict[int, Sums] = field(default_factory=dict)
    exported_best: int = 0
    stopped: dict[str, str] | None = None
    by_row: dict[int, dict[str, list[float]]] = field(default_factory=dict)

    @property
    def losses(self) -> dict[int, float]:
        """The held-out losses, by step. A subclass of the trainer may measure none."""
        return {step: metrics["loss"] for step, metrics in self.evaluations.items() if "loss" in metrics}

    @property
    def best_step(self) -> int:
        """The step with the lowest held-out loss."""
        return best_step(self.losses)

    @property
    def latest(self) -> Sums:
        """The metrics of the last evaluation; {} without any."""
        return next(reversed(self.evaluations.values()), {})

    def add_rows(self, step: int, columns: dict[str, list[float]]) -> None:
        """Record an evaluation's per-row results. Of earlier steps, keep only step 0 and the best steps."""
        kept_steps = {0, self.best_step, self.exported_best}
        self.by_row = {
            earlier_step: results for earlier_step, results in self.by_row.items() if earlier_step in kept_steps
        } | {step: columns}

    def as_state(self) -> dict[str, Any]:
        """Return the entries of a checkpoint. ``raft export`` reads the last evaluation."""
        last = {"held_out": self.latest, "evaluated_step": max(self.evaluations, default=None)}
        history = {"evaluations": [*self.evaluations.items()], "by_row": [*self.by_row.items()]}
        return {**last, **history, "best_iteration": self.exported_best}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Undo :meth:`as_state`."""
        self.by_row = dict(state.get("by_row", ()))
        self.exported_best = state.get("best_iteration", 0)
        self.evaluations = {
            step: {name: math.nan if value is None else value for name, value in metrics.items()}
            for step, metrics in state.get("evaluations", ())
        }

    def consider_stopping(self, flags: OfflineStoppingConfig) -> None:
        """Apply ``--early_stopping`` to the evaluations so far."""
        if flags.early_stopping != "none" and not self.losses:
            warn_once("--early_stopping has no effect, because the trainer's evaluate() returns no loss")
        patience, min_gain = flags.early_stopping_patience, flags.early_stopping_min_gain
        for rule, reason in reasons_to_stop(self.losses, patience=patience, min_gain=min_gain).items():
            if flags.early_stopping in (rule, "both"):
                self.stopped = {"rule": rule, "reason": reason}


def stopping_flags(config: Any) -> OfflineStoppingConfig:
    """Return a config's flags for stopping. A caller's own config class may lack them."""
    flags = getattr(config, "stopping", None)
    return flags if isinstance(flags, OfflineStoppingConfig) else OfflineStoppingConfig()


@dataclass(frozen=True)
class Interval:
    """The schedule of evaluations during training.

    Attributes:
        steps: steps between evaluations. 0 disables them.
        is_given: whether the user set ``--eval_steps``. If not, some evaluations are skipped, so that a run has at most
            about ``MAX_EVALUATIONS``.
    """

    steps: int
    is_given: bool = False

    @classmethod
    def of(cls, config: Any, num_rows: int, num_held_out: int) -> Interval:
        """Follow ``--eval_steps``. By default, evaluate between epochs, where a model starts to overfit.

        Raises:
            UserError: if ``--early_stopping`` is set, but the run would never evaluate.
        """
        training, flags = config.training, stopping_flags(config)
        stops_early = flags.early_stopping != "none"
        remedy = "set --validation_split_percentage or --eval_dataset_path"
        require(num_held_out > 0 or not stops_early, f"--early_stopping needs held-out rows, but found none: {remedy}.")
        for name in ("early_stopping_patience", "early_stopping_min_gain"):
            if is_choice(config, name) and not is_choice(config, "early_stopping"):
                warn_once(f"--{name} has no effect without --early_stopping level")
        if training.eval_steps or is_choice(config, "eval_steps"):
            require(training.eval_steps > 0 or not stops_early, "--early_stopping requires --eval_steps > 0.")
            return cls(training.eval_steps, is_given=True)
        if stops_early:
            return cls(1)
        return cls(math.ceil(num_rows / rows_per_step(training)) if 2 * num_held_out <= num_rows else 0)

    def is_due(self, engine: Engine, progress: Progress) -> bool:
        """Whether to evaluate after the engine's last step."""
        if engine.evaluates_now():
            return True
        if self.is_given or not self.steps or engine.num_steps % self.steps:
            return False
        steps_since_evaluation = engine.num_steps - max(progress.evaluations, default=0)
        return steps_since_evaluation * MAX_EVALUATIONS >= engine.total_steps


@dataclass
class Clock:
    """The elapsed time of a run, including earlier starts, and the steps that fit into ``--max_minutes``.

    Attributes:
        planned: the steps without a time limit, which the engine's schedule spans.
        start: when the run would have started if nothing had interrupted it, by ``time.monotonic``.
        per_evaluation: the seconds that the latest evaluation took.
        finishing: the extra seconds that the final evaluation needs.
        of_first_checks: the seconds that the checks before training took; None if checks are disabled.
    """

    engine: Engine
    minutes: float | None
    planned: int
    start: float
    per_evaluation: float = 0.0
    finishing: float = 0.0
    of_first_checks: float | None = 0.0
    _of_last_checks: float = 0.0  # the estimated seconds of the checks after training
    _first: tuple[int, float] | None = None  # the steps and the seconds after this process's first step

    @property
    def seconds(self) -> float:
        """The time so far."""
        return time.monotonic() - self.start

    @property
    def limit(self) -> TimeLimit:
        """The time limit, measured by this clock."""
        return TimeLimit(self.minutes, lambda: self.seconds)

    def replan(self, writing_seconds: float) -> None:
        """After a step, let the engine and its schedule end with the last step that fits; on all ranks together.

        Args:
            writing_seconds: the time that the run needs to write its last files.
        """
        engine, seconds = self.engine, self.seconds
        if self.minutes is None:
            return
        # Do not time this process's first step, which is slow.
        self._first = steps_before, seconds_before = self._first or (engine.num_steps, seconds)
        per_step = (seconds - seconds_before) / max(1, engine.num_steps - steps_before)
        if self.of_first_checks is not None:
            estimated_checks = min(
                CHECK_COST_IN_ROWS / rows_per_step(engine.training) * per_step, MAX_CHECK_FRACTION * 60 * self.minutes
            )
            self._of_last_checks = max(estimated_checks, self.of_first_checks)
        checks_seconds = min(self._of_last_checks, MAX_CHECK_FRACTION * 60 * self.minutes)
        ending = self.per_evaluation + self.finishing + checks_seconds + writing_seconds
        self.end_at(engine.num_steps + self.limit.num_that_fit(per_step, reserved=ending))

    def has_time_for_checks(self) -> bool:
        """Whether the checks after training still fit; on all ranks together."""
        return self.limit.allows(self._of_last_checks)

    def end_at(self, step: int) -> None:
        """Shorten the run and its schedule."""
        engine = self.engine
        engine.total_steps = min(step, self.planned)
        place_on_schedule(engine, engine.num_steps * self.planned / max(1, engine.total_steps))

    def as_state(self) -> dict[str, Any]:
        """Return the entries of a checkpoint."""
        limit = {"max_minutes": self.minutes, "last_step": self.engine.total_steps}
        is_short = self.engine.total_steps < self.planned
        return {"seconds": {"total": self.seconds, "evaluation": self.per_evaluation}} | (limit if is_short else {})

    def restore(self, state: Mapping[str, Any]) -> None:
        """Undo :meth:`as_state`. Resuming with the same ``--max_minutes`` does not extend training."""
        if seconds := state.get("seconds"):
            self.start, self.per_evaluation = self.start - seconds["total"], seconds["evaluation"]
        if self.minutes is not None and self.minutes <= (state.get("max_minutes") or 0):
            self.end_at(state["last_step"])

    @property
    def stopped(self) -> dict[str, str] | None:
        """The rule and the reason, if the time has ended the run."""
        if not self.engine.total_steps <= self.engine.num_steps < self.planned:
            return None
        reason = f"--max_minutes {self.minutes:g} was enough for {self.engine.num_steps} of {self.planned} steps"
        return {"rule": "max_minutes", "reason": reason}
