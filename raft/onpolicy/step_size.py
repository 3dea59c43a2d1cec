"""Measure how far an iteration of RAFT moves the policy, and choose the learning rate that moves it far enough.

The same rate moves one model much further than another, so no constant suits them all. A run therefore records
the policy's predictions on a few rows before training, and compares them afterwards. It assumes that

    KL per response = sensitivity * (the KL that the selection justifies) * (sum of the steps' squared learning rates)

because a policy with less to learn moves less, and solves this for the rate whose KL is the target. The schedule then
applies to that rate as to any other peak.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Any, TypeVar, cast

from raft.core import distributed
from raft.data.tokens.batching import Batching
from raft.data.tokens.encoding import TokenRow
from raft.engine.engine import Engine
from raft.models.movement import Record, kl_since, record_of, rounding_kl
from raft.onpolicy.config import AlignConfig
from raft.onpolicy.progress import Progress
from raft.onpolicy.step_size_config import TARGET_STEP, highest_rate

T = TypeVar("T")
_MEMORY = "step_size"  # the key of the state in the run's progress

_ENOUGH_ROWS = 32  # fewer rows are weaker evidence, and get that fraction of the target
_LEAST_JUSTIFIED = 0.2  # nats per response; a policy that is sure of its answers still learns from the right ones
_MOST_PER_TOKEN = 0.05  # nats that a teacher's token justifies, and at most a low temperature
# The most that a measurement raises the rate. Later it is less, because easy rows can hide a step.
_FIRST_GROWTH, _LATER_GROWTH = 10.0, 3.0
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


@dataclass
class _State:
    """The part of the control that checkpoints save. KL is in nats.

    Attributes:
        sensitivity: see the module's docstring; None before the first measurement.
        allowed: the highest peak rate until the next measurement.
        sampling_kl, rounding_kl: per token, from the sampling parameters and from bf16.
        record: the predictions before this iteration's first step, if it is measured.
        rates, peaks: the learning rates of this iteration's steps so far, with and without the schedule.
    """

    sensitivity: float | None = None
    allowed: float = 0.0
    sampling_kl: float = 0.0
    rounding_kl: float | None = None
    has_warned: bool = False
    num_iterations: int = 0
    record: Record | None = None
    rates: Sequence[float] = ()
    peaks: Sequence[float] = ()


class StepSize:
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
        self._weight_of_evidence = min(1.0, len(rows) / _ENOUGH_ROWS)
        num_probes = min(len(rows), max(4, min(8, len(rows) // 8)))
        self._probes = [rows[i * len(rows) // num_probes] for i in range(num_probes)]
        self._num_tokens = max(1, sum(row.num_targets for row in self._probes))
        self._state = _State(**progress.memory.get(_MEMORY, {}))

    def start(self) -> None:
        """Record the policy before its first step, in the first three iterations and then in every other one."""
        state = self._state
        if self._progress.steps_taken:  # the run has resumed inside this iteration
            return
        state.num_iterations += 1
        if state.num_iterations == 2 or state.num_iterations % 2 == 1:
            sampling = self._config.sampling
            parameters = (sampling.temperature, sampling.top_p, sampling.top_k)
            record = self._with_policy(lambda policy: record_of(policy, self._probes, self._batching, parameters))
            state.record = record
            state.sampling_kl = record["sampling_kl"] / self._num_tokens
            if state.rounding_kl is None and self._config.model.dtype == "bf16":
                state.rounding_kl = self._compare(rounding_kl) / self._num_tokens
        self._save()

    @property
    def peak(self) -> float:
        """The learning rate of the next step, before the schedule lowers it."""
        first_rate, state = self._config.training.learning_rate, self._state
        if not self._adapts or state.sensitivity is None:
            return first_rate
        on_target = math.sqrt(self._target / (state.sensitivity * self._justified(1.0) * self._num_steps))
        highest = highest_rate(first_rate, use_lora=self._config.lora.use_lora)
        return min(on_target, state.allowed, highest)

    def count_step(self, rate: float) -> None:
        """Note a step. The first iteration is also measured after 1, 4, 16, ... steps, to correct its rate early."""
        state = self._state
        state.rates = [*state.rates, rate]
        state.peaks = [*state.peaks, self.peak]
        num_taken = len(state.rates)
        is_power_of_four = math.log2(num_taken) % 2 == 0
        is_early = num_taken == 1 < self._num_steps or num_taken < self._num_steps / 2
        if self._adapts and state.num_iterations == 1 and is_power_of_four and is_early:
            self._measure()
        self._save()

    def end(self) -> tuple[dict[str, float], str]:
        """Measure the whole iteration if that is due. Return its metrics, and a warning or ""."""
        state = self._state
        metrics = {"step_size/justified": self._justified(1.0) * self._num_repeated}
        if state.rates:
            metrics["step_size/learning_rate"] = fmean(state.rates)
        if self._adapts and any(state.peaks):  # the schedule lowers the target with the rate
            metrics["step_size/target"] = self._target * _sum_of_squares(state.rates) / _sum_of_squares(state.peaks)
        warning = ""
        if (moved := self._measure()) is not None:
            metrics["step_size/kl"] = moved
            warning = self._warning(moved)
        state.record = None
        state.rates = state.peaks = ()
        self._save()
        return metrics, warning

    @property
    def _adapts(self) -> bool:
        return self._config.step.target_step > 0

    @property
    def _target(self) -> float:
        """The KL per response that the iteration should reach at the peak of the schedule.

        With the default ``--target_step``, it is at least the KL of bf16's rounding, which would hide a smaller step.
        """
        factor = self._config.step.target_step
        justified = self._weight_of_evidence * self._justified(factor) * self._num_repeated
        of_rounding = (self._state.rounding_kl or 0.0) * self._evidence.num_tokens
        return max(justified, of_rounding * factor / TARGET_STEP)

    @property
    def _num_repeated(self) -> int:
        """The iterations whose steps this one must take: all so far, if it restarts from the first weights."""
        return self._progress.iteration if self._config.pool.restart_from_initial else 1

    def _justified(self, factor: float) -> float:
        """Add the KL per response that comes from the selection, times a factor, to that which comes with each token.

        Training on samples of a low temperature sharpens the policy at every token, also without any selection.
        """
        evidence = self._evidence
        of_selection = max(evidence.selection_kl, _LEAST_JUSTIFIED)
        of_own_tokens = evidence.own_tokens * min(self._state.sampling_kl, _MOST_PER_TOKEN)
        of_other_tokens = evidence.other_tokens * _MOST_PER_TOKEN
        return factor * (of_selection + of_other_tokens) + of_own_tokens

    def _measure(self) -> float | None:
        """Return the KL per response since the record, and update the sensitivity. None if nothing can be measured."""
        state = self._state
        squared_rates = _sum_of_squares(state.rates)
        if state.record is None or not squared_rates:
            return None
        measured = self._compare(kl_since) / self._num_tokens
        if not math.isfinite(measured):
            return None
        # The rounding is only an estimate, so a part of the measured KL always counts.
        per_token = max(measured - (state.rounding_kl or 0.0), measured / 10, 1e-12)
        moved = per_token * self._evidence.num_tokens

        sensitivity = moved / (self._justified(1.0) * squared_rates)
        # Adam's first steps are its largest. Later the sensitivity changes slowly, and a mean lowers the noise.
        # Most of the KL comes from a few rows, so a measurement near 0 proves little. It only halves the mean.
        if state.sensitivity is not None and state.num_iterations > 3:
            sensitivity = (sensitivity + state.sensitivity) / 2
        state.sensitivity = sensitivity
        state.allowed = state.peaks[-1] * (_FIRST_GROWTH if state.num_iterations == 1 else _LATER_GROWTH)
        return moved

    def _warning(self, moved: float) -> str:
        """Warn once if the user's learning rate moves the policy much further than the selection justifies."""
        justified = self._justified(1.0) * self._num_repeated
        if self._adapts or self._state.has_warned or moved <= _FAR_TOO_LARGE * max(justified, 0.5):
            return ""
        self._state.has_warned = True
        return (
            f"warning: --learning_rate {self._config.training.learning_rate:g} moved the model by {moved:.1f} nats per "
            f"response in this iteration, and the selected responses justify about {justified:.1f}. Such steps can "
            "make a model worse. Remove the flag, and the run finds its own rate."
        )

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


def _sum_of_squares(rates: Sequence[float]) -> float:
    return math.fsum(rate**2 for rate in rates)
