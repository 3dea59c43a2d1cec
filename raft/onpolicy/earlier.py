"""The parts of the loop as the release that started a run had them, so that the resumed run continues as it began."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from statistics import median

from raft.core.versions import Since
from raft.functional._resemblance import CommonText, WordIndex, Wording, boilerplate, distinct_words
from raft.models.movement import record_of, rounding_kl
from raft.onpolicy._collecting.collector import Collector
from raft.onpolicy._collecting.rounds import NO_SIGNAL
from raft.onpolicy._collecting.second_try import SecondTry
from raft.onpolicy._collecting.solutions import setting_of, text_in
from raft.onpolicy._measuring.metrics import MAX_CHARACTERS
from raft.onpolicy._settings.algorithm_config import UNTIL_CORRECT, RoundsConfig
from raft.onpolicy._settings.refusals import (
    check_discarding,
    check_first_rewards,
    check_has_checker,
    check_sampling,
    check_signal,
)
from raft.onpolicy._training.rate_search import RateSearch
from raft.onpolicy._training.schedule import Schedule
from raft.onpolicy._training.step_size import StepSize
from raft.onpolicy.config import OnPolicyConfig
from raft.onpolicy.phases import Phase, Phases, Plan, parts_of
from raft.rewards.rewards import Rewards
from raft.rollout.samples import Sample


@dataclass(frozen=True)
class Parts:
    """The classes and functions that a run is built from. The defaults are today's.

    Attributes:
        sized: lists the algorithms whose steps decide how many micro-batches the engine must expect.
        may_stream: whether responses stream through slots, and are not sampled in chunks.
        max_characters: of the held-out responses whose diversity is measured, which ``best/`` may depend on.
        compares_best: whether a model that the comparison calls worse is kept out of ``best/``.
        records_learned: whether the run records which of its sources are learned.
        common: finds the text that the second try ignores when it compares prompts.
        tries_again: whether the run may have a second try, by the name of its algorithm.
    """

    schedule: type[Schedule] = Schedule
    phases: type[Phases] = Phases
    collector: type[Collector] = Collector
    sized: Callable[[Plan, OnPolicyConfig], Sequence[tuple[Plan, OnPolicyConfig]]] = parts_of
    check_signal: Callable[..., None] = check_signal
    check_discarding: Callable[..., None] = check_discarding
    check_first_rewards: Callable[..., None] = check_first_rewards
    may_stream: bool = True
    max_characters: float = MAX_CHARACTERS
    step_size: type[StepSize] = RateSearch
    compares_best: bool = True
    records_learned: bool = True
    common: type[CommonText] = CommonText
    tries_again: Callable[[str], bool] = field(default=lambda name: True)
    second_try: type[SecondTry] = SecondTry


def _spaces_evaluations() -> bool:
    return Since.RARE_EVALUATIONS.applies()


def _step_control() -> type[StepSize]:
    if Since.PATIENT_SEARCH.applies():
        return RateSearch
    return _Format10Search if Since.BOUNDED_STEPS.applies() else _Format6StepSize


def _collector() -> type[Collector]:
    if Since.WRITTEN_FIRST.applies():
        return Collector
    return _Format10Collector if Since.RANKED_CUT_OFF.applies() else _Format6Collector


def parts() -> Parts:
    """Translate the format of the run."""
    latest = Parts(
        step_size=_step_control(),
        collector=_collector(),
        compares_best=Since.USABLE_BEST.applies(),
        records_learned=Since.DECLARED_REWARDS.applies(),
        common=CommonText if Since.COMMON_TEXT.applies() else _Format10CommonText,
        tries_again=lambda name: Since.DECLARED_ALGORITHMS.applies() or name.split(",")[0] == "raft",
        second_try=SecondTry if Since.UNLIKE_PROMPTS.applies() else _Format10SecondTry,
    )
    if Since.BOUNDED_DIVERSITY.applies():
        return latest
    format_4 = replace(latest, max_characters=math.inf)
    if Since.TODAYS_LOOP.applies():
        return format_4
    format_3 = replace(
        format_4,
        schedule=_ScheduleBySteps,
        phases=_PhasesFromTheStart,
        collector=_Format3Collector,
        sized=lambda plan, config: [(plan, config)],
        check_signal=check_sampling,
        check_discarding=check_has_checker,
        check_first_rewards=lambda config, samples: None,
    )
    return format_3 if Since.SLOTS.applies() else replace(format_3, may_stream=False)


class _ScheduleBySteps(Schedule):
    """A schedule that counts steps, even if their number is not known in advance."""

    def follows_iterations(self) -> bool:
        return False


class _PhasesFromTheStart(Phases):
    """Phases whose second algorithm counts its iterations from the start of the run."""

    @property
    def num_done(self) -> int:
        return self.progress.iteration - 1


class _Format10Collector(Collector):
    """Treats the responses that the user has written like any other candidates."""

    def _mark_as_written(self, responses: Sequence[Sample]) -> None:
        pass


class _Format6Collector(_Format10Collector):
    """Never takes back the discarding of a response that was cut off."""

    def collect(self, phase: Phase) -> list[Sample]:
        if self.progress.steps_taken and self.progress.iteration in self.progress.memory.get(UNTIL_CORRECT, ()):
            # With auto, format 5 chose rounds for this iteration, and the journal has only their responses.
            phase = replace(phase, config=replace(phase.config, rounds=RoundsConfig("until_correct")))
        return super().collect(phase)

    def settle_cut_off(self, config: OnPolicyConfig, samples: Sequence[Sample]) -> None:
        pass


class _Format10CommonText(CommonText):
    """Ignores the words that nearly all prompts have, wherever they occur."""

    def __init__(self, texts: Sequence[str]) -> None:
        self._ignored = boilerplate([*map(distinct_words, texts)])

    def wording(self, text: str) -> Wording:
        return Wording(distinct_words(text) - self._ignored)


class _Format10SecondTry(SecondTry):
    """Is off unless a typical prompt shares half of its words with another that has its system message and tools."""

    def reason_against(self, rewards: Rewards) -> str | None:
        if (reason := super().reason_against(rewards)) or self._is_forced:
            return reason
        pairs = ((setting_of(one), self._common.wording(text_in(one.messages)).own) for one in self._compared)
        texts = [frozenset(f"{setting} {word}" for word in words) for setting, words in pairs]
        index = WordIndex(texts)
        if len(texts) > 1 and median(sorted(index.resemblances(words))[-2] for words in texts) >= 0.5:
            return None
        return "this run began with 1.4.0, which had none for prompts that are unlike each other"


class _Format10Search(RateSearch):
    """Can end after the first step, if the whole iteration would be large enough at that pace."""

    _is_limited_by_anchor = False

    @property
    def _may_end_search(self) -> bool:
        return True


class _Format6StepSize(RateSearch):
    """Counts the sharpening by a low temperature as justified, and takes each measurement at its face value."""

    _is_limited_by_anchor = False

    def _record(self) -> None:
        state, sampling = self._state, self._config.sampling
        settings = (sampling.temperature, sampling.top_p, sampling.top_k)
        record = self._with_policy(lambda policy: record_of(policy, self._probes, self._batching, settings))
        state.record, state.sampling_kl = record, record["sampling_kl"] / self._num_tokens
        if state.rounding_kl is None and self._config.model.dtype == "bf16":
            state.rounding_kl = self._compare(rounding_kl) / self._num_tokens

    def _justified(self, factor: float) -> float:
        return super()._justified(factor) + self._evidence.own_tokens * min(self._state.sampling_kl, 0.05)

    def _prolong_search(self, moved: float | None) -> None:
        pass

    def _correct_rate(self, moved: float | None) -> None:
        if moved is None:
            return
        state, peak, first_rate = self._state, self.peak, self._config.training.learning_rate
        if state.ceiling is None and state.num_iterations > 2:
            state.ceiling = max(peak, first_rate)
        of_peaks, of_rates = (math.fsum(rate**2 for rate in rates) for rates in (state.peaks, state.rates))
        so_far = moved * of_peaks / of_rates
        at_the_end = so_far * self._num_steps * peak**2 / of_peaks
        if moved <= self._rounding and moved <= self._largest < so_far:
            return
        if so_far > self._largest:
            state.peak = min(peak, math.sqrt(of_peaks / len(state.peaks)) * math.sqrt(self._largest / so_far))
        elif at_the_end < self._smallest and state.ceiling is not None:
            state.peak = min(2 * peak, state.ceiling)
        elif at_the_end < self._smallest:
            state.peak = min(peak * min(math.sqrt(4 * self._smallest / at_the_end), 10.0), self._highest_rate)
            return
        if state.ceiling is None and self._smallest > 0:
            state.ceiling = max(self.peak, first_rate)


class _Format3Collector(_Format6Collector):
    """Forgets the rewards of the prompts that dynamic sampling drops, and lets an environment's reward always pass."""

    @property
    def checkers(self) -> dict[str, float]:
        return {"environment": -math.inf} | super().checkers

    def score(self, phase: Phase, samples: Sequence[Sample]) -> None:
        super().score(phase, samples)
        for sample in samples:
            if sample.discarded == NO_SIGNAL:
                sample.low_reward = None
