"""The search for a learning rate, which can also raise it.

A rule for the size of the weights takes its place only with LoRA and checkers. Elsewhere that rule was too cautious:
see benchmarks/step_size.md. Runs of formats 7 to 9 search too, as do those that are given a first rate together with
``--target_step``.

    above --target_step times the justified KL    the rate falls
    below a quarter of that                       the rate rises

A policy that has learned most of its task moves little at any rate, and a higher one would only add noise. So only
the start of a run can raise the rate above its first value.

A measurement may cover little of an iteration: one step of 256, or the small steps of a warm-up. In bf16, rounding
hides such a step. So a measurement has two bounds. Only the upper one raises the rate, and only the lower one lowers
it or ends the search.
"""

from __future__ import annotations

import math

from raft.core.origins import given_settings
from raft.onpolicy._defaults import rate_scale
from raft.onpolicy._step_state import LEAST_JUSTIFIED, MOST_EXTRAPOLATION, TEACHER_PER_TOKEN, sum_of_squares
from raft.onpolicy.config import AlignConfig
from raft.onpolicy.step_size import StepSize
from raft.onpolicy.step_size_config import highest_rate
from raft.rewards.references import has_only_checkers

_RANGE = 4.0  # the largest acceptable step, divided by the smallest
_ENOUGH_PROMPTS = 32  # a smaller batch is weaker evidence, and needs only that fraction of the smallest step
_SEARCH_ITERATIONS = 2  # of those whose step could be seen
_HIDDEN_ITERATIONS = 3  # by which rounding can prolong the search
_MOST_GROWTH = 10.0  # of the rate, by one measurement
_ROUNDING_ERROR = 0.25  # fraction by which two measurements of the rounding differ, on 128 tokens of real models


def searches_its_rate(config: AlignConfig) -> bool:
    """Whether a new run searches from its first rate, in place of fitting that rate to the model's weights."""
    is_stated = given_settings(config).is_choice("learning_rate")
    has_rule = config.lora.use_lora and has_only_checkers(vars(config.reward))
    return config.step.target_step > 0 and (is_stated or not has_rule)


class RateSearch(StepSize):
    """The control of one iteration's training, which keeps the step within a range."""

    @property
    def _age(self) -> int:
        """The number of this iteration, counted from the first one whose step could be seen."""
        state = self._state
        return state.num_iterations - state.num_warming_up - state.num_hidden

    @property
    def _target(self) -> float:
        """The schedule lowers the target with the rate."""
        return self._largest * sum_of_squares(self._state.rates) / sum_of_squares(self._state.peaks)

    @property
    def _highest_rate(self) -> float:
        lora = self._config.lora
        return highest_rate(self._config.training.learning_rate, use_lora=lora.use_lora, scale=rate_scale(vars(lora)))

    @property
    def _smallest(self) -> float:
        """The KL per response below which the rate rises. Only a real selection can raise it above its first value."""
        if self._state.ceiling is not None:
            return self._largest / _RANGE
        found = self._evidence.selection_kl + self._evidence.other_tokens * TEACHER_PER_TOKEN
        weight = min(1.0, self._config.raft.raft_batch_size / _ENOUGH_PROMPTS)
        return self._config.step.target_step / _RANGE * found * weight * self._num_repeated

    def _after_iteration(self, moved: float | None) -> None:
        self._correct_rate(moved)
        self._prolong_search(moved)

    def _extrapolation(self, peak: float) -> float:
        """Return the KL of a whole iteration at this rate, divided by that of the steps so far.

        The KL is taken to grow with the square of the rate, and in proportion to the number of steps.
        """
        return self._num_steps * peak**2 / sum_of_squares(self._state.rates)

    def _prolong_search(self, moved: float | None) -> None:
        """Do not count this iteration for the search if neither its step nor an earlier one could be seen."""
        state = self._state
        if self._age > 1 or state.ceiling is not None or self.peak >= self._highest_rate:
            return
        is_hidden = moved is not None and self._is_hidden(moved) and self._smallest > 0
        is_slight = sum_of_squares(state.peaks) > MOST_EXTRAPOLATION * sum_of_squares(state.rates)
        factors = [round(rate / peak, 9) for rate, peak in zip(state.rates, state.peaks, strict=True) if peak]
        if is_slight or (is_hidden and factors[-1] > factors[0]):  # of the schedule
            state.num_warming_up += 1
        elif is_hidden:
            state.num_hidden = min(state.num_hidden + 1, _HIDDEN_ITERATIONS)

    def _correct_rate(self, moved: float | None) -> None:
        """Change the peak if the steps so far have gone too far, or if the whole iteration would not go far enough."""
        if moved is None:
            return
        state, peak, first_rate = self._state, self.peak, self._config.training.learning_rate
        if state.ceiling is None and self._age > _SEARCH_ITERATIONS:
            state.ceiling = max(peak, first_rate)
        is_hidden, to_the_end = self._is_hidden(moved), self._extrapolation(peak)
        lower, upper = 0.0 if is_hidden else moved, moved + _ROUNDING_ERROR * self._rounding
        # A hidden step cannot show that it is large enough, so it grows as far as its upper bound allows.
        target = self._smallest * _RANGE
        if self._evidence.selection_kl >= LEAST_JUSTIFIED:  # a policy that has learned need not outgrow the rounding
            target = max(target, self._least_target)
        is_too_small = upper * to_the_end < (target if is_hidden else self._smallest)
        without_schedule = sum_of_squares(state.peaks) / sum_of_squares(state.rates)
        so_far = lower * min(without_schedule, MOST_EXTRAPOLATION)

        if so_far > self._largest:  # an earlier measurement may have lowered the peak for the same steps already
            mean_peak = math.sqrt(sum_of_squares(state.peaks) / len(state.peaks))
            state.peak = min(peak, mean_peak * math.sqrt(self._largest / so_far))
        elif is_too_small:
            growth = math.sqrt(target / (upper * to_the_end))
            if state.ceiling is None:
                state.peak = min(peak * min(growth, _MOST_GROWTH), self._highest_rate)
            else:
                state.peak = min(peak * min(growth, math.sqrt(_RANGE)), state.ceiling)
            return
        elif lower * min(to_the_end, MOST_EXTRAPOLATION) < self._smallest:
            return  # the bounds do not tell yet
        if state.ceiling is None and self._smallest > 0:  # responses that all tie say nothing about the rate
            state.ceiling = max(self.peak, first_rate)
