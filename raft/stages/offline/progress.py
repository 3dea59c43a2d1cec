"""Track the evaluations and the time of SFT, reward modelling and DPO, and decide when they evaluate and stop.

An *evaluation* measures the loss on the held-out rows. The *checks* are further tests of the model before and after
training: see ``raft.stages.offline.checks``. The *verdict* is the run's conclusion, which compares the held-out rows
before and after training. ``best/`` is the saved model with the lowest held-out loss.
"""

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
from raft.engine.progress import Stop, TimeLimit, early_stop, place_on_schedule
from raft.engine.sums import Sums
from raft.functional.stopping import best_step, reasons_to_stop
from raft.stages.offline_config import OfflineStoppingConfig

MAX_EVALUATIONS = 10  # the most evaluations that a run schedules by itself
CHECK_COST_IN_ROWS = 80  # the checks after training are assumed to take as long as training on this many rows
MAX_CHECK_FRACTION = 0.1  # the largest fraction of the time limit that is reserved for those checks


@dataclass
class HeldOutHistory:
    """The evaluations of a run on its held-out rows, and their consequences.

    Attributes:
        evaluations: the held-out metrics, by step.
        exported_best: the step of the model in ``best/``; 0 if there is none.
        stopped: why the run stopped before its last step, or None.
        by_row: maps a step to the results of each held-out row, such as ``{0: {"loss": [2.1, 1.7]}}``. It has only the
            steps that the verdict may compare.
    """

    evaluations: dict[int, Sums] = field(default_factory=dict)
    exported_best: int = 0
    stopped: Stop | None = None
    by_row: dict[int, dict[str, list[float]]] = field(default_factory=dict)

    @property
    def losses(self) -> dict[int, float]:
        """The held-out losses, by step."""
        return {step: metrics["loss"] for step, metrics in self.evaluations.items() if "loss" in metrics}

    @property
    def best_step(self) -> int:
        """The step with the lowest held-out loss. It may differ from ``exported_best``, if its model was not saved."""
        return best_step(self.losses)

    @property
    def latest(self) -> Sums:
        """The metrics of the last evaluation; {} without any."""
        return next(reversed(self.evaluations.values()), {})

    def add_rows(self, step: int, columns: dict[str, list[float]]) -> None:
        """Record an evaluation's per-row results. Of earlier steps, keep only 0, ``best_step`` and ``best/``'s."""
        steps_to_keep = {0, self.best_step, self.exported_best}
        self.by_row = {earlier: results for earlier, results in self.by_row.items() if earlier in steps_to_keep}
        self.by_row[step] = columns

    def as_state(self) -> dict[str, Any]:
        """Return the entries of a checkpoint. ``raft export`` reads the last evaluation from ``held_out``."""
        return {
            "held_out": self.latest,
            "evaluated_step": max(self.evaluations, default=None),
            "evaluations": [*self.evaluations.items()],  # pairs, because JSON has no integer keys
            "by_row": [*self.by_row.items()],
            "best_iteration": self.exported_best,  # a step; both training loops use this key
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        """Undo :meth:`as_state`. JSON stores NaN as null."""
        self.by_row = dict(state.get("by_row", ()))
        self.exported_best = state.get("best_iteration", 0)
        self.evaluations = {
            step: {name: math.nan if value is None else value for name, value in metrics.items()}
            for step, metrics in state.get("evaluations", ())
        }

    def consider_stopping(self, flags: OfflineStoppingConfig) -> None:
        """Apply ``--early_stopping`` to the evaluations so far."""
        patience, min_gain = flags.early_stopping_patience, flags.early_stopping_min_gain
        reasons = reasons_to_stop(self.losses, patience=patience, min_gain=min_gain)
        self.stopped = early_stop(flags.early_stopping, reasons) or self.stopped


@dataclass(frozen=True)
class EvaluationSchedule:
    """The schedule of evaluations during training.

    Attributes:
        steps: steps between evaluations. 0 disables them.
        is_given: whether the user set ``--eval_steps``. If not, some evaluations are skipped, so that a run has at most
            about ``MAX_EVALUATIONS``.
    """

    steps: int
    is_given: bool = False

    @classmethod
    def from_flags(cls, config: Any, num_rows: int, num_held_out: int) -> EvaluationSchedule:
        """Follow ``--eval_steps``. By default, evaluate between epochs, where a model starts to overfit.

        Raises:
            UserError: if ``--early_stopping`` is set, but the run would never evaluate.
        """
        training = config.training
        stops_early = config.stopping.early_stopping != "none"
        remedy = "set --validation_split_percentage or --eval_dataset_path"
        require(num_held_out > 0 or not stops_early, f"--early_stopping needs held-out rows, but found none: {remedy}.")
        for name in ("early_stopping_patience", "early_stopping_min_gain"):
            if is_choice(config, name) and not is_choice(config, "early_stopping"):
                warn_once(f"--{name} has no effect without --early_stopping level")

        if training.eval_steps or is_choice(config, "eval_steps"):
            require(training.eval_steps > 0 or not stops_early, "--early_stopping requires --eval_steps > 0.")
            return cls(training.eval_steps, is_given=True)
        if stops_early:
            return cls(steps=1)  # is_due thins these out to about MAX_EVALUATIONS
        if 2 * num_held_out > num_rows:  # evaluations would take too much of the run's time
            return cls(steps=0)
        steps_per_epoch = math.ceil(num_rows / rows_per_step(training))
        return cls(steps=steps_per_epoch)

    def is_due(self, engine: Engine, history: HeldOutHistory) -> bool:
        """Whether to evaluate after the engine's last step."""
        if engine.evaluates_now():  # by --eval_steps, or after the last step
            return True
        if self.is_given or not self.steps or engine.num_steps % self.steps:  # no default evaluation falls on this step
            return False
        # Wait for a tenth of the run: with 1,000 steps in epochs of 40, evaluate at steps 120, 240, 360 and so on.
        steps_since_evaluation = engine.num_steps - max(history.evaluations, default=0)
        return steps_since_evaluation * MAX_EVALUATIONS >= engine.total_steps


@dataclass
class OfflineProgress:
    """The evaluations of a run, its elapsed time, and the steps that fit into ``--max_minutes``.

    It implements ``raft.engine.progress.RunProgress``. All ranks call its methods together.

    Attributes:
        held_out_digest: identifies the held-out rows, to which the evaluations belong.
        planned_steps: the number of steps without a time limit. The engine's schedule spans them.
        started_at: when the run would have started if nothing had interrupted it, by ``time.monotonic``.
        finishing_seconds: the extra time that the final evaluation needs, as for fitting a reward model's head.
        evaluation_seconds: the time that the latest evaluation took.
        first_check_seconds: the time that the checks before training took; None if checks are disabled.
    """

    engine: Engine
    history: HeldOutHistory
    held_out_digest: str
    num_held_out: int
    max_minutes: float | None
    planned_steps: int
    started_at: float
    finishing_seconds: float = 0.0
    evaluation_seconds: float = 0.0
    first_check_seconds: float | None = 0.0
    _last_check_seconds: float = 0.0  # the estimated time of the checks after training
    _timed_since: tuple[int, float] | None = None  # (steps, seconds) after this process's first step, which is slow

    @property
    def position(self) -> int:
        """The number of optimizer steps so far."""
        return self.engine.num_steps

    @property
    def best_position(self) -> int:
        """The history's ``best_step``, under the name that ``RunProgress`` requires."""
        return self.history.best_step

    @property
    def seconds(self) -> float:
        """The time so far, including that before an interruption."""
        return time.monotonic() - self.started_at

    @property
    def time_limit(self) -> TimeLimit:
        """The limit of ``--max_minutes`` on :attr:`seconds`."""
        return TimeLimit(self.max_minutes, lambda: self.seconds)

    def fit_into_time_limit(self, writing_seconds: float) -> None:
        """After a step, let the run and its schedule end with the last step that fits into ``--max_minutes``.

        Args:
            writing_seconds: the time that the run needs to write its last files.
        """
        if self.max_minutes is None:
            return

        # Measure the time per step. The first step of a process is slow, so timing starts after it.
        num_steps, seconds = self.engine.num_steps, self.seconds
        self._timed_since = self._timed_since or (num_steps, seconds)
        steps_before, seconds_before = self._timed_since
        seconds_per_step = (seconds - seconds_before) / max(1, num_steps - steps_before)

        # Reserve time for everything that follows the last step.
        max_check_seconds = MAX_CHECK_FRACTION * 60 * self.max_minutes
        if self.first_check_seconds is not None:  # the checks are on, and take at least as long as before training
            estimate = CHECK_COST_IN_ROWS / rows_per_step(self.engine.training) * seconds_per_step
            self._last_check_seconds = max(min(estimate, max_check_seconds), self.first_check_seconds)
        check_seconds = min(self._last_check_seconds, max_check_seconds)
        reserved = self.evaluation_seconds + self.finishing_seconds + check_seconds + writing_seconds
        self._end_at(num_steps + self.time_limit.num_that_fit(seconds_per_step, reserved=reserved))

    def has_time_for_checks(self) -> bool:
        """Whether the checks after training still fit into the time limit."""
        return self.time_limit.allows(self._last_check_seconds)

    @property
    def stopped_by_time(self) -> Stop | None:
        """The rule and the reason, if the time limit has ended the run before its planned steps."""
        num_steps = self.engine.num_steps
        # The time limit lowers ``engine.total_steps``, say to 60 of 100 planned steps. It has ended the run at step 60.
        if not self.engine.total_steps <= num_steps < self.planned_steps:
            return None
        reason = f"--max_minutes {self.max_minutes:g} was enough for {num_steps} of {self.planned_steps} steps"
        return {"rule": "max_minutes", "reason": reason}

    def as_state(self, position: int) -> dict[str, Any]:
        """Return the entries of a checkpoint."""
        state = self.history.as_state()
        state["seconds"] = {"total": self.seconds, "evaluation": self.evaluation_seconds}
        if self.engine.total_steps < self.planned_steps:
            state |= {"max_minutes": self.max_minutes, "last_step": self.engine.total_steps}
        return state | {"held_out_digest": self.held_out_digest, "num_held_out": self.num_held_out}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Undo :meth:`as_state`. Resuming with the same ``--max_minutes`` does not extend training."""
        self.history.restore(state)
        if state.get("held_out_digest", self.held_out_digest) != self.held_out_digest:  # the held-out rows have changed
            self.history.evaluations.clear()
            self.history.by_row.clear()
        if seconds := state.get("seconds"):
            self.started_at -= seconds["total"]
            self.evaluation_seconds = seconds["evaluation"]
        # The stored limit had shortened the run. Unless the user has raised it, end at the same step.
        if self.max_minutes is not None and self.max_minutes <= (state.get("max_minutes") or 0):
            self._end_at(state["last_step"])

    def _end_at(self, step: int) -> None:
        """Shorten the run, and compress its schedule into the remaining steps."""
        engine = self.engine
        engine.total_steps = min(step, self.planned_steps)
        # If only 50 of 100 planned steps fit, the run after 20 steps gets the rate that was planned after 40.
        place_on_schedule(engine, engine.num_steps * self.planned_steps / max(1, engine.total_steps))
