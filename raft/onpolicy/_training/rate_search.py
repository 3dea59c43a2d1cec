"""The search for a learning rate, which can also raise it.

Every run of RAFT searches, unless its rate is fixed. ``raft.stages._learning_rate`` chooses the first rate, and
benchmarks/decisions.md has the evidence.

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

from raft.onpolicy._settings.defaults import TARGET_STEP
from raft.onpolicy._settings.rate_rule import rate_scale
from raft.onpolicy._settings.step_size_config import highest_rate
from raft.onpolicy._training.step_size import StepSize
from raft.onpolicy._training.step_state import LEAST_JUSTIFIED, MOST_EXTRAPOLATION, TEACHER_PER_TOKEN, sum_of_squares
from raft.onpolicy.config import AlignConfig

_HIGHEST_WITH_ANCHOR = 2e-5  # the noise of larger steps makes the wording alike, well within the anchor's budget
_RANGE = 4.0  # the largest acceptable step, divided by the smallest
_ENOUGH_PROMPTS = 32  # a smaller batch is weaker evidence, and needs only that fraction of the smallest step
_SEARCH_ITERATIONS = 2  # of those whose step could be seen
_HIDDEN_ITERATIONS = 3  # by which rounding can prolong the search
_MOST_GROWTH = 10.0  # of the rate, by one measurement
_ROUNDING_ERROR = 0.25  # fraction by which two measurements of the rounding differ, on 128 tokens of real models


def highest_with_anchor(config: AlignConfig) -> float:
    """Return the highest rate of an anchored run of all weights; infinity for any other run."""
    if config.lora.use_lora or not config.is_anchored:
        return math.inf
    return max(config.training.learning_rate, _HIGHEST_WITH_ANCHOR * config.step.target_step / TARGET_STEP)


class RateSearch(StepSize):
    """The control of one iteration's training, which keeps the step within a range.

    While the search lasts, the rate can rise above its first value. Afterwards it stays below a ceiling.
    """

    def _after_iteration(self, moved: float | None) -> None:
        self._correct_rate(moved)
        self._prolong_search(moved)

    def _correct_rate(self, moved: float | None) -> None:
        """Change the peak if the steps so far have gone too far, or if the whole iteration would not go far enough."""
        if moved is None:
            return
        if self._is_searching and self._age > _SEARCH_ITERATIONS:
            self._end_search()

        so_far = self._without_schedule(self._lower_bound(moved))
        if so_far > self._largest:
            self._lower_peak(so_far)
            self._accept_rate()
        elif self._is_too_small(moved):
            self._raise_peak(moved)
        elif self._may_end_search and self._is_large_enough(moved):  # otherwise the bounds do not tell yet
            self._accept_rate()

    def _raise_peak(self, moved: float) -> None:
        growth = math.sqrt(self._aim / self._most_by_the_end(moved))
        ceiling = self._state.ceiling
        if ceiling is None:
            self._state.peak = min(self.peak * min(growth, _MOST_GROWTH), self._highest_rate)
        else:
            self._state.peak = min(self.peak * min(growth, math.sqrt(_RANGE)), ceiling)

    def _accept_rate(self) -> None:
        has_evidence = self._smallest > 0  # responses that all tie say nothing about the rate
        if self._is_searching and has_evidence:
            self._end_search()

    def _end_search(self) -> None:
        self._state.ceiling = max(self.peak, self._config.training.learning_rate)

    def _prolong_search(self, moved: float | None) -> None:
        """Do not count this iteration for the search if neither its step nor an earlier one could be seen."""
        state = self._state
        can_rise = self._is_searching and self.peak < self._highest_rate
        if self._age > 1 or not can_rise:
            return
        is_slight = sum_of_squares(state.peaks) > MOST_EXTRAPOLATION * sum_of_squares(state.rates)
        if is_slight:
            state.num_warming_up += 1
            return
        was_hidden = moved is not None and self._is_hidden(moved)
        if not was_hidden or self._smallest <= 0:
            return
        if self._is_warming_up:
            state.num_warming_up += 1
        else:
            state.num_hidden = min(state.num_hidden + 1, _HIDDEN_ITERATIONS)

    # ------------------------------------------------------------ the conditions

    @property
    def _is_searching(self) -> bool:
        return self._state.ceiling is None

    @property
    def _may_end_search(self) -> bool:
        """Whether the whole iteration is measured. Adam's first steps go furthest, so they overstate the others."""
        return len(self._state.rates) >= self._num_steps

    def _is_too_small(self, moved: float) -> bool:
        if self._is_hidden(moved):  # it cannot show that it is large enough, so it grows as far as its bound allows
            return self._most_by_the_end(moved) < self._aim
        return self._most_by_the_end(moved) < self._smallest

    def _is_large_enough(self, moved: float) -> bool:
        return self._lower_bound(moved) * min(self._to_the_end, MOST_EXTRAPOLATION) >= self._smallest

    @property
    def _age(self) -> int:
        """The number of this iteration, counted from the first one whose step could be seen."""
        state = self._state
        return state.num_iterations - state.num_warming_up - state.num_hidden

    # ------------------------------------------------------------ the bounds of a measurement

    def _lower_bound(self, moved: float) -> float:
        return 0.0 if self._is_hidden(moved) else moved

    def _most_by_the_end(self, moved: float) -> float:
        """Return the upper bound of the whole iteration's KL."""
        return (moved + _ROUNDING_ERROR * self._rounding) * self._to_the_end

    @property
    def _to_the_end(self) -> float:
        """The KL of a whole iteration at the peak, divided by that of the steps so far.

        The KL is taken to grow with the square of the rate, and in proportion to the number of steps.
        """
        return self._num_steps * self.peak**2 / sum_of_squares(self._state.rates)

    # ------------------------------------------------------------ the range

    @property
    def _smallest(self) -> float:
        """The KL per response below which the rate rises. Only a real selection can raise it above its first value."""
        if not self._is_searching:
            return self._largest / _RANGE
        found = self._evidence.selection_kl + self._evidence.other_tokens * TEACHER_PER_TOKEN
        weight = min(1.0, self._config.raft.raft_batch_size / _ENOUGH_PROMPTS)
        return self._config.step.target_step / _RANGE * found * weight * self._num_repeated

    @property
    def _aim(self) -> float:
        """The KL per response towards which the rate rises."""
        top_of_range = self._smallest * _RANGE
        has_learned = self._evidence.selection_kl < LEAST_JUSTIFIED
        if has_learned:  # so its step need not outgrow the rounding
            return top_of_range
        return max(top_of_range, self._least_target)

    @property
    def _target(self) -> float:
        """The schedule lowers the target with the rate."""
        return self._largest * sum_of_squares(self._state.rates) / sum_of_squares(self._state.peaks)

    @property
    def _highest_rate(self) -> float:
        lora, first_rate = self._config.lora, self._config.training.learning_rate
        highest = highest_rate(first_rate, use_lora=lora.use_lora, scale=rate_scale(vars(lora)))
        return min(highest, highest_with_anchor(self._config))
