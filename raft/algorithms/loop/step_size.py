"""RAFT's step size: measure how far an iteration moves the policy, and adjust the learning rate.

A run records the policy's predictions on a few rows before an iteration's training, and compares them afterwards. The
KL between the two is the *step size*. If it exceeds ``--target_step`` times the KL that the selection justifies, the
learning rate falls. The *peak* is the learning rate before the schedule lowers it. A step is *hidden* if its KL
is so small that bf16 rounding alone could explain it.

:class:`StepSize` measures, and its subclass :class:`RateSearch` decides how the peak changes.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Any, cast

from raft.algorithms.loop.config import AlignConfig
from raft.algorithms.loop.defaults import TARGET_STEP, highest_rate, rate_scale
from raft.algorithms.loop.progress import Progress
from raft.core import distributed
from raft.data.tokens.batching import Batching
from raft.data.tokens.token_rows import TokenRow
from raft.engine.engine import Engine
from raft.models.forward import Predictions, kl_since, record_predictions, rounding_kl

_STATE_KEY = "step_size"  # the key of the state in the run's progress

_FIRST_MEASURED = 2  # the first N iterations are all measured
_MEASURE_EVERY = 3  # afterwards, every N-th iteration is measured
_FAR_TOO_LARGE = 8.0  # a fixed learning rate gets a warning above this multiple of the justified KL


@dataclass(frozen=True)
class Evidence:
    """The quantities that decide how much KL an iteration's training data justifies, as means over its rows.

    Attributes:
        selection_kl: see ``raft.functional.selection.selection_kl``.
        own_tokens: the response tokens that the policy sampled for the same prompt that it is trained on.
        other_tokens: the response tokens from a teacher, or from the policy with examples or guidance in its prompt.
    """

    selection_kl: float
    own_tokens: float
    other_tokens: float

    @property
    def num_tokens(self) -> float:
        """The length of a response."""
        return self.own_tokens + self.other_tokens


class StepSize(ABC):
    """The step-size control for one iteration's training. All ranks must call its methods together.

    Args:
        config: the settings of the current phase.
        rows: the rows that the iteration trains on, in ``num_steps`` optimizer steps.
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
        self._state = StepState(**progress.memory.get(_STATE_KEY, {}))

    def start(self) -> None:
        """Record the policy's predictions before training, in the first two iterations and then in every third."""
        state = self._state
        if self._progress.steps_taken:  # the run has resumed inside this iteration
            return
        state.num_iterations += 1
        is_due = self._iteration_number == 1 or (self._iteration_number - _FIRST_MEASURED) % _MEASURE_EVERY == 0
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
        metrics = {"step_size/justified": self._justified_kl(1.0) * self._iterations_covered}
        if state.rates:
            metrics["step_size/learning_rate"] = fmean(state.rates)
        if self._adapts and any(state.peaks):
            metrics["step_size/target"] = self._target
        kl = self._measure()
        if self._adapts:
            self._after_iteration(kl)
        warning = ""
        if kl is not None:
            metrics["step_size/kl"] = kl
            warning = self._warning(kl)
        state.record = None
        state.rates = state.peaks = ()
        self._save()
        return metrics, warning

    # ------------------------------------------------------------ the decisions

    @abstractmethod
    def _after_iteration(self, kl: float | None) -> None:
        """Set the next iteration's peak. ``kl`` is this iteration's KL per response, or None if not measured."""

    @abstractmethod
    def _correct_rate(self, kl: float | None) -> None:
        """Adjust the peak. ``kl`` is the KL per response of the iteration's steps so far."""

    def _without_schedule(self, kl: float) -> float:
        """Return the KL that the steps so far would have reached at the peak of the schedule."""
        state = self._state
        return kl * min(sum_of_squares(state.peaks) / sum_of_squares(state.rates), MAX_EXTRAPOLATION)

    def _lower_peak(self, kl: float) -> None:
        """Lower the peak, starting from the RMS peak of the measured steps, since it may have changed between them."""
        state = self._state
        rms_peak = math.sqrt(sum_of_squares(state.peaks) / len(state.peaks))
        state.peak = min(self.peak, rms_peak * math.sqrt(self._max_kl / kl))

    @property
    def _is_warming_up(self) -> bool:
        state = self._state
        factors = [round(rate / peak, 9) for rate, peak in zip(state.rates, state.peaks, strict=True) if peak]
        return factors[-1] > factors[0]

    def _warning(self, kl: float) -> str:
        """Warn once if the user's learning rate moves the policy much further than the selection justifies."""
        if self._adapts or self._state.has_warned:
            return ""
        justified = self._justified_kl(1.0) * self._iterations_covered
        if kl <= _FAR_TOO_LARGE * max(justified, 0.5):
            return ""
        self._state.has_warned = True
        return (
            f"warning: --learning_rate {self._config.training.learning_rate:g} moved the model by {kl:.1f} nats per "
            f"response in this iteration, and the selected responses justify about {justified:.1f}. Such steps can "
            "make a model worse. Remove learning_rate from the command and from any --config file, and start again "
            f"with --target_step {TARGET_STEP:g}. The run then finds its own rate."
        )

    def _is_below_rounding(self, kl: float) -> bool:
        """Whether a measured KL is so small that bf16 rounding alone could explain it."""
        return kl <= min(self._rounding_per_response, self._max_kl)

    @property
    def _is_early_check_due(self) -> bool:
        """Whether the first iteration has taken 1, 4, 16, ... steps, and enough remain to profit from a new rate."""
        if self._iteration_number != 1:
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
    def _iteration_number(self) -> int:
        """The number of this iteration among those that have trained."""
        return self._state.num_iterations

    # ------------------------------------------------------------ the limit

    @property
    def _rounding_per_response(self) -> float:
        """The KL per response that bf16 causes without any step."""
        return (self._state.rounding_kl or 0.0) * self._evidence.num_tokens

    @property
    def _min_target_kl(self) -> float:
        """The smallest KL to aim at. With the default ``--target_step``, rounding would hide a smaller one."""
        return self._rounding_per_response * self._config.step.target_step / TARGET_STEP

    @property
    def _max_kl(self) -> float:
        """The KL per response that an iteration may reach at the peak of the schedule."""
        return max(self._justified_kl(self._config.step.target_step) * self._iterations_covered, self._min_target_kl)

    @property
    def _target(self) -> float:
        """The KL per response that this iteration may reach."""
        return self._max_kl

    @property
    def _iterations_covered(self) -> int:
        """The number of iterations whose progress this one must make: 1, or all so far with a restart from scratch."""
        return self._progress.iteration if self._config.pool.restart_from_initial else 1

    def _justified_kl(self, factor: float) -> float:
        """Return ``factor`` times the justified KL per response: that of the selection plus that of teacher tokens."""
        evidence = self._evidence
        return factor * (max(evidence.selection_kl, MIN_JUSTIFIED_KL) + evidence.other_tokens * KL_PER_TEACHER_TOKEN)

    # ------------------------------------------------------------ the measurement

    def _record(self) -> None:
        """Record the policy's predictions, and measure how much rounding changes them."""
        self._state.record = self._with_policy(lambda policy: record_predictions(policy, self._probes, self._batching))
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

    def _compare(self, kl_of: Callable[[Predictions, Any, Sequence[TokenRow], Batching], float]) -> float:
        record = self._state.record
        assert record is not None
        return self._with_policy(lambda policy: kl_of(record, policy, self._probes, self._batching))

    def _with_policy[T](self, compute: Callable[[Any], T]) -> T:
        """Compute on rank 0, since so few rows would not keep several ranks busy, and return the result on all."""
        with self._progress.timed("measuring"), self._engine.generating(by_layer=True) as policy:
            return cast(T, distributed.broadcast(compute(policy) if distributed.is_main() else None))

    def _save(self) -> None:
        self._progress.memory[_STATE_KEY] = dict(vars(self._state))


# ----------------------------------------------------------------------------------------------------------------------
# The learning-rate search, which can raise the rate as well as lower it.
#
# Every run of RAFT searches, unless its rate is fixed. ``raft.stages.start`` chooses the first rate, and
# benchmarks/decisions.md has the evidence.
#
#     above --target_step times the justified KL    the rate falls
#     below a quarter of that                       the rate rises
#
# A policy that has learned most of its task moves little at any rate, and a higher one would only add noise. So only
# the start of a run can raise the rate above its first value.
#
# A measurement may cover little of an iteration: one step of 256, or the small steps of a warm-up. In bf16, rounding
# hides such a step. So a measurement gives a lower and an upper bound on the KL. The rate rises only if the upper bound
# is too small. Only the lower bound can reduce the rate or end the search.

_HIGHEST_WITH_ANCHOR = 2e-5  # with a KL term (anchor); higher rates make responses alike, even within --kl_budget
_KL_RANGE = 4.0  # the largest acceptable step, divided by the smallest
_ENOUGH_PROMPTS = 32  # a smaller batch is weaker evidence, and needs only that fraction of the smallest step
_SEARCH_ITERATIONS = 2  # the length of the search, in iterations whose step was measurable
_MAX_HIDDEN_ITERATIONS = 3  # the most iterations that rounding can add to the search
_MAX_GROWTH = 10.0  # the largest factor by which one measurement can raise the rate
_ROUNDING_ERROR = 0.25  # fraction by which two measurements of the rounding differ, on 128 tokens of real models


def highest_with_anchor(config: AlignConfig) -> float:
    """Return the highest learning rate for full fine-tuning with the anchor; infinity for any other run."""
    if config.lora.use_lora or not config.is_anchored:
        return math.inf
    return max(config.training.learning_rate, _HIGHEST_WITH_ANCHOR * config.step.target_step / TARGET_STEP)


class RateSearch(StepSize):
    """The step-size control that keeps an iteration's KL within a range.

    While the search lasts, the rate can rise above its first value. Afterwards it stays below a ceiling.
    """

    def _after_iteration(self, kl: float | None) -> None:
        peak = self.peak
        self._correct_rate(kl)
        if kl is not None and self.peak > peak:
            self._state.kl_before_raise = self._lower_bound(kl)
        self._prolong_search(kl)

    def _correct_rate(self, kl: float | None) -> None:
        """Change the peak if the steps so far have gone too far, or if the whole iteration would not go far enough."""
        if kl is None:
            return
        if self._is_searching and self._iteration_number > _SEARCH_ITERATIONS:
            self._end_search()

        kl_at_peak = self._without_schedule(self._lower_bound(kl))
        if kl_at_peak > self._max_kl:
            self._lower_peak(kl_at_peak)
            self._accept_rate()
        elif self._is_too_small(kl):
            if self._is_searching and self._final_upper_bound(kl) < self._state.kl_before_raise / _KL_RANGE:
                self._end_search()  # a far smaller step at a higher rate shows that the policy has learned the task
            self._raise_peak(kl)
        elif self._may_end_search and self._is_large_enough(kl):  # otherwise the bounds do not tell yet
            self._accept_rate()

    def _raise_peak(self, kl: float) -> None:
        growth = math.sqrt(self._goal_kl / self._final_upper_bound(kl))
        ceiling = self._state.ceiling
        if ceiling is None:
            self._state.peak = min(self.peak * min(growth, _MAX_GROWTH), self._highest_rate)
        else:
            self._state.peak = min(self.peak * min(growth, math.sqrt(_KL_RANGE)), ceiling)

    def _accept_rate(self) -> None:
        has_evidence = self._min_kl > 0  # responses that all tie say nothing about the rate
        if self._is_searching and has_evidence:
            self._end_search()

    def _end_search(self) -> None:
        self._state.ceiling = max(self.peak, self._config.training.learning_rate)

    def _prolong_search(self, kl: float | None) -> None:
        """Do not count this iteration towards the search if no step so far was large enough to measure."""
        state = self._state
        can_rise = self._is_searching and self.peak < self._highest_rate
        if self._iteration_number > 1 or not can_rise:
            return
        had_tiny_rates = sum_of_squares(state.peaks) > MAX_EXTRAPOLATION * sum_of_squares(state.rates)
        if had_tiny_rates:
            state.num_warming_up += 1
            return
        was_hidden = kl is not None and self._is_below_rounding(kl)
        if not was_hidden or self._min_kl <= 0:
            return
        if self._is_warming_up:
            state.num_warming_up += 1
        else:
            state.num_hidden = min(state.num_hidden + 1, _MAX_HIDDEN_ITERATIONS)

    # ------------------------------------------------------------ the conditions

    @property
    def _is_searching(self) -> bool:
        return self._state.ceiling is None

    @property
    def _may_end_search(self) -> bool:
        """Whether the whole iteration is measured. Adam's first steps are the largest, so they overstate the rest."""
        return len(self._state.rates) >= self._num_steps

    def _is_too_small(self, kl: float) -> bool:
        if self._is_below_rounding(kl):  # an unmeasurable step grows until its upper bound reaches the aim
            return self._final_upper_bound(kl) < self._goal_kl
        return self._final_upper_bound(kl) < self._min_kl

    def _is_large_enough(self, kl: float) -> bool:
        return self._lower_bound(kl) * min(self._extrapolation_factor, MAX_EXTRAPOLATION) >= self._min_kl

    @property
    def _iteration_number(self) -> int:
        """The number of this iteration, counted from the first iteration whose step was measurable."""
        state = self._state
        return state.num_iterations - state.num_warming_up - state.num_hidden

    # ------------------------------------------------------------ the bounds of a measurement

    def _lower_bound(self, kl: float) -> float:
        return 0.0 if self._is_below_rounding(kl) else kl

    def _final_upper_bound(self, kl: float) -> float:
        """Return the upper bound of the whole iteration's KL."""
        return (kl + _ROUNDING_ERROR * self._rounding_per_response) * self._extrapolation_factor

    @property
    def _extrapolation_factor(self) -> float:
        """The KL of a whole iteration at the peak, divided by that of the steps so far.

        The KL is taken to grow with the square of the rate, and in proportion to the number of steps.
        """
        return self._num_steps * self.peak**2 / sum_of_squares(self._state.rates)

    # ------------------------------------------------------------ the range

    @property
    def _min_kl(self) -> float:
        """The KL per response below which the rate rises. During the search, it is 0 if the data justify no step."""
        if not self._is_searching:
            return self._max_kl / _KL_RANGE
        justified = self._evidence.selection_kl + self._evidence.other_tokens * KL_PER_TEACHER_TOKEN
        weight = min(1.0, self._config.raft.raft_batch_size / _ENOUGH_PROMPTS)
        return self._config.step.target_step / _KL_RANGE * justified * weight * self._iterations_covered

    @property
    def _goal_kl(self) -> float:
        """The KL per response towards which the rate rises."""
        top_of_range = self._min_kl * _KL_RANGE
        has_learned = self._evidence.selection_kl < MIN_JUSTIFIED_KL
        if has_learned:  # so its step need not outgrow the rounding
            return top_of_range
        return max(top_of_range, self._min_target_kl)

    @property
    def _target(self) -> float:
        """The KL per response that this iteration may reach, reduced as far as the schedule reduces the rate."""
        return self._max_kl * sum_of_squares(self._state.rates) / sum_of_squares(self._state.peaks)

    @property
    def _highest_rate(self) -> float:
        lora, first_rate = self._config.lora, self._config.training.learning_rate
        highest = highest_rate(first_rate, use_lora=lora.use_lora, scale=rate_scale(vars(lora)))
        return min(highest, highest_with_anchor(self._config))


# ----------------------------------------------------------------------------------------------------------------------
# The state and the constants that ``StepSize`` and ``RateSearch`` share.

MIN_JUSTIFIED_KL = 0.2  # nats per response; a policy that is sure of its answers still learns from the right ones
KL_PER_TEACHER_TOKEN = 0.05  # nats that a teacher's token justifies
MAX_EXTRAPOLATION = 8.0  # the largest factor on a measured KL, as Adam's first steps move further than later ones


@dataclass
class StepState:
    """The part of the control that checkpoints save. KL is in nats.

    Attributes:
        peak: the learning rate before the schedule lowers it; None until a measurement has set it.
        ceiling: the highest peak that a search may still set; None while it looks for a large enough step.
        rounding_kl: the KL per token that bf16 rounding causes without any step.
        num_warming_up, num_hidden: iterations that do not count for the search, because they were part of a warm-up,
            or because rounding hid their steps.
        kl_before_raise: the KL per response of the last iteration after which the rate rose.
        record: the predictions before this iteration's first step, if it is measured.
        rates, peaks: the learning rates of this iteration's steps so far, with and without the schedule.
    """

    peak: float | None = None
    ceiling: float | None = None
    rounding_kl: float | None = None
    has_warned: bool = False
    num_iterations: int = 0
    record: Predictions | None = None
    rates: Sequence[float] = ()
    peaks: Sequence[float] = ()
    num_warming_up: int = 0
    num_hidden: int = 0
    kl_before_raise: float = 0.0


def sum_of_squares(rates: Sequence[float]) -> float:
    """Sum the squares of learning rates, to which the KL of their steps is taken to be proportional."""
    return math.fsum(rate**2 for rate in rates)
