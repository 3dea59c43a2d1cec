"""Measure how far an iteration of RAFT moves the policy.

A run records the policy's predictions on a few rows before an iteration's training, and compares them afterwards. If
the KL between them exceeds ``--target_step`` times what the selection justifies, the rate falls.

The subclass in ``rate_search`` decides how the rate changes.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Any, TypeVar, cast

from raft.core import distributed
from raft.data.tokens.batching import Batching
from raft.data.tokens.encoding import TokenRow
from raft.engine.engine import Engine
from raft.models.movement import Record, kl_since, record_of, rounding_kl
from raft.onpolicy._records.progress import Progress
from raft.onpolicy._settings.defaults import TARGET_STEP
from raft.onpolicy._training.step_state import (
    LEAST_JUSTIFIED,
    MOST_EXTRAPOLATION,
    TEACHER_PER_TOKEN,
    StepState,
    sum_of_squares,
)
from raft.onpolicy.config import AlignConfig

T = TypeVar("T")
_MEMORY = "step_size"  # the key of the state in the run's progress

_FIRST_MEASURED = 2  # iterations
_MEASURE_EVERY = 3  # iterations, after those
_FAR_TOO_LARGE = 8.0  # times the justified KL


@dataclass(frozen=True)
class Evidence:
    """The reasons for an iteration's step, as means over its rows.

    Attributes:
        selection_kl: see ``raft.functional.step_size.selection_kl``.
        own_tokens: that the policy has sampled from the prompt that it is trained on.
        other_tokens: that a teacher has written, or the policy with the help of another prompt.
    """

    selection_kl: float
    own_tokens: float
    other_tokens: float

    @property
    def num_tokens(self) -> float:
        """The length of a response."""
        return self.own_tokens + self.other_tokens


class StepSize(ABC):
    """The control of one iteration's training. All ranks must call its methods together.

    Args:
        config: the settings of the current phase.
        rows: that the iteration trains on, in ``num_steps`` steps.
    """

    def __init__(
        self,
        config: AlignConfig,
        engine: Engine,
        batching: Batching,
        progress: Progress,
        rows: Sequence[TokenRow],
        evidence: Evidence,
        num_steps: int,
    ) -> None:
        self._config, self._engine, self._batching, self._progress = config, engine, batching, progress
        self._evidence, self._num_steps = evidence, num_steps
        num_probes = min(len(rows), max(4, min(8, len(rows) // 8)))
        self._probes = [rows[i * len(rows) // num_probes] for i in range(num_probes)]
        self._num_tokens = max(1, sum(row.num_targets for row in self._probes))
        self._state = StepState(**progress.memory.get(_MEMORY, {}))

    def start(self) -> None:
        """Record the policy before its first step, in the first two iterations and then in every third."""
        state = self._state
        if self._progress.steps_taken:  # the run has resumed inside this iteration
            return
        state.num_iterations += 1
        is_due = self._age == 1 or (self._age - _FIRST_MEASURED) % _MEASURE_EVERY == 0
        if is_due:
            self._record()
        self._save()

    @property
    def peak(self) -> float:
        """The learning rate of the next step, before the schedule lowers it."""
        if self._adapts and self._state.peak is not None:
            return self._state.peak
        return self._config.training.learning_rate

    def count_step(self, rate: float) -> None:
        """Note a step. In the first iteration, also measure after 1, 4, 16, ... steps."""
        state = self._state
        state.rates = [*state.rates, rate]
        state.peaks = [*state.peaks, self.peak]
        if self._adapts and self._is_early_check_due:
            self._correct_rate(self._measure())
        self._save()

    def end(self) -> tuple[dict[str, float], str]:
        """Measure the whole iteration if that is due. Return its metrics, and a warning or ""."""
        state = self._state
        metrics = {"step_size/justified": self._justified(1.0) * self._num_repeated}
        if state.rates:
            metrics["step_size/learning_rate"] = fmean(state.rates)
        if self._adapts and any(state.peaks):
            metrics["step_size/target"] = self._target
        moved = self._measure()
        if self._adapts:
            self._after_iteration(moved)
        warning = ""
        if moved is not None:
            metrics["step_size/kl"] = moved
            warning = self._warning(moved)
        state.record = None
        state.rates = state.peaks = ()
        self._save()
        return metrics, warning

    # ------------------------------------------------------------ the decisions

    @abstractmethod
    def _after_iteration(self, moved: float | None) -> None:
        """Decide the next iteration's peak by the KL of this one, if it was measured."""

    @abstractmethod
    def _correct_rate(self, moved: float | None) -> None:
        """Change the peak by the KL of the steps so far."""

    def _without_schedule(self, moved: float) -> float:
        """Return the KL that the steps so far would have reached at the peak of the schedule."""
        state = self._state
        return moved * min(sum_of_squares(state.peaks) / sum_of_squares(state.rates), MOST_EXTRAPOLATION)

    def _lower_peak(self, moved: float) -> None:
        """Start from the peaks of the steps, since an earlier measurement may have lowered the peak for them."""
        state = self._state
        mean_peak = math.sqrt(sum_of_squares(state.peaks) / len(state.peaks))
        state.peak = min(self.peak, mean_peak * math.sqrt(self._largest / moved))

    @property
    def _is_warming_up(self) -> bool:
        state = self._state
        factors = [round(rate / peak, 9) for rate, peak in zip(state.rates, state.peaks, strict=True) if peak]
        return factors[-1] > factors[0]

    def _warning(self, moved: float) -> str:
        """Warn once if the user's learning rate moves the policy much further than the selection justifies."""
        if self._adapts or self._state.has_warned:
            return ""
        justified = self._justified(1.0) * self._num_repeated
        if moved <= _FAR_TOO_LARGE * max(justified, 0.5):
            return ""
        self._state.has_warned = True
        return (
            f"warning: --learning_rate {self._config.training.learning_rate:g} moved the model by {moved:.1f} nats per "
            f"response in this iteration, and the selected responses justify about {justified:.1f}. Such steps can "
            "make a model worse. Remove learning_rate from the command and from any --config file, and start again "
            f"with --target_step {TARGET_STEP:g}. The run then finds its own rate."
        )

    def _is_hidden(self, moved: float) -> bool:
        """Whether a measured step could be nothing but rounding."""
        return moved <= min(self._rounding, self._largest)

    @property
    def _is_early_check_due(self) -> bool:
        """Whether the first iteration has taken 1, 4, 16, ... steps, and enough remain to profit from a new rate."""
        if self._age != 1:
            return False
        num_taken = len(self._state.rates)
        if num_taken == 1:
            return self._num_steps > 1
        is_power_of_four = math.log2(num_taken) % 2 == 0
        return is_power_of_four and num_taken < self._num_steps / 2

    @property
    def _adapts(self) -> bool:
        return self._config.step.target_step > 0

    @property
    def _age(self) -> int:
        """The number of this iteration among those that have trained."""
        return self._state.num_iterations

    # ------------------------------------------------------------ the limit

    @property
    def _rounding(self) -> float:
        """The KL per response that bf16 causes without any step."""
        return (self._state.rounding_kl or 0.0) * self._evidence.num_tokens

    @property
    def _least_target(self) -> float:
        """The smallest KL to aim at. With the default ``--target_step``, rounding would hide a smaller one."""
        return self._rounding * self._config.step.target_step / TARGET_STEP

    @property
    def _largest(self) -> float:
        """The KL per response that an iteration may reach at the peak of the schedule."""
        return max(self._justified(self._config.step.target_step) * self._num_repeated, self._least_target)

    @property
    def _target(self) -> float:
        """The KL per response that this iteration may reach."""
        return self._largest

    @property
    def _num_repeated(self) -> int:
        """The iterations whose steps this one must take: all so far, if it restarts from the first weights."""
        return self._progress.iteration if self._config.pool.restart_from_initial else 1

    def _justified(self, factor: float) -> float:
        """Add the KL per response of the selection to that of a teacher's tokens, and multiply it by a factor."""
        evidence = self._evidence
        return factor * (max(evidence.selection_kl, LEAST_JUSTIFIED) + evidence.other_tokens * TEACHER_PER_TOKEN)

    # ------------------------------------------------------------ the measurement

    def _record(self) -> None:
        """Record the policy's predictions, and measure how much rounding changes them."""
        self._state.record = self._with_policy(lambda policy: record_of(policy, self._probes, self._batching))
        if self._config.model.dtype == "bf16":
            self._state.rounding_kl = self._compare(rounding_kl) / self._num_tokens

    def _measure(self) -> float | None:
        """Return the KL per response since the record, or None if nothing can be measured."""
        state = self._state
        if state.record is None or not any(state.rates):
            return None
        measured = self._compare(kl_since) / self._num_tokens
        if not math.isfinite(measured):
            return None
        # The rounding is only an estimate, so a step that it hides is reported as small, and not as 0.
        per_token = max(measured - (state.rounding_kl or 0.0), measured / 10, 1e-12)
        return per_token * self._evidence.num_tokens

    def _compare(self, kl_of: Callable[[Record, Any, Sequence[TokenRow], Batching], float]) -> float:
        record = self._state.record
        assert record is not None
        return self._with_policy(lambda policy: kl_of(record, policy, self._probes, self._batching))

    def _with_policy(self, compute: Callable[[Any], T]) -> T:
        """Compute on rank 0, since so few rows would not keep several ranks busy, and return the result on all."""
        with self._progress.timed("measuring"), self._engine.generating(by_layer=True) as policy:
            return cast(T, distributed.broadcast(compute(policy) if distributed.is_main() else None))

    def _save(self) -> None:
        self._progress.memory[_MEMORY] = dict(vars(self._state))
