"""The verdict of `raft align` and `raft ppo`: the outcome, the model to use, and the next step."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from statistics import fmean
from typing import Any, NamedTuple

from raft.functional._outcome import BETTER, UNKNOWN, WORSE, outcome_of
from raft.functional.statistics import mean_interval, plausible_range
from raft.functional.text_features import FILLED
from raft.reports._verdict import onpolicy_findings as findings
from raft.reports._verdict.balance import Balance
from raft.reports._verdict.doubts import doubts_about_gain
from raft.reports._verdict.history import History
from raft.reports._verdict.loops import Alarms
from raft.reports._verdict.measure_table import change_of
from raft.reports._verdict.sources import Sources
from raft.reports.changes import causes_of_no_change, paired
from raft.reports.metrics_log import number
from raft.rollout._evidence import Score, differences_per_prompt
from raft.rollout.samples import Sample


class _Step(NamedTuple):
    """A verdict's ``next_step``, and the sentences that speak for it."""

    name: str
    reasons: Sequence[str] = ()


@dataclass(frozen=True)
class OnPolicyResults:
    """The records of a finished run, which ``raft.reports.verdict.decide_verdict`` describes."""

    initial_samples: Sequence[Sample]
    final_samples: Sequence[Sample]
    best_samples: Sequence[Sample]
    best_iteration: int
    history: History
    stopped_by: str | None
    alarms: Alarms
    prompts: Mapping[str, int]

    def verdict(self) -> dict[str, Any]:
        """Decide. The outcome, the change and the costs are those of ``final/``, whichever model is recommended."""
        final, step = self._final, self._next_step()
        return {
            "outcome": self._outcome,
            "use": self._model_to_use,
            "next_step": step.name,
            "metric": final.main.key,
            "change": change_of(final.main),
            "smallest_gain": findings.smallest_gain(final.main),
            "fallen_judges": final.fallen_judges,
            "costs": [cost.as_json() for cost in final.costs],
            "finding": final.finding,
            "notes": [*self._notes(), *step.reasons],
            "warning": self._warning(),
        }

    @property
    def _outcome(self) -> str:
        if self._doubts:
            return UNKNOWN
        return self._final.outcome

    @cached_property
    def _model_to_use(self) -> str:
        if self._recommends_best:
            return "best"
        if self._final_seems_good and not self._broken_limit:
            return "final"
        return "initial"

    def _next_step(self) -> _Step:
        if self._gain_has_costs:
            return _Step("counter_costs", self._unexplained_habit)
        if self._model_to_use == "best":
            return _Step("chat")
        step = self._step_after_gain() if self._model_to_use == "final" else self._step_without_gain()
        trains_more = step.name in ("longer", "larger_steps")
        if trains_more and self.history.weak_reward:  # more training cannot mend the reward
            step = _Step("drift")
        only_inspects = step.name in ("drift", "chat")
        if only_inspects and self._final.outcome != BETTER and self.history.had_no_correct_sample:
            return _Step("probe", [*step.reasons, findings.NONE_CORRECT])
        return step

    # ------------------------------------------------------------ the conditions of the model to use

    @property
    def _recommends_best(self) -> bool:
        """Whether best/ is an earlier model that beats the initial one. If final/ is good, it must beat that too."""
        if not self.best_samples or not self._best_beats_initial:
            return False
        is_final_proven = self._outcome == BETTER and not self._broken_limit
        if is_final_proven:
            return self._best_beats_final
        return True

    @property
    def _best_beats_initial(self) -> bool:
        best = self._best
        if best.outcome != BETTER:
            return False
        if best.fallen_judges or self._doubts_about(best):
            return False
        initial = [before for before, _ in best.pairs]
        return _beats(_responses(best), initial, best.score, self.history.num_candidates)

    @property
    def _best_beats_final(self) -> bool:
        """Between two good models, correct answers count most, then costs, and then the score."""
        best, final = self._best, self._final
        is_final_more_correct = _beats(_responses(final), _responses(best), lambda sample: sample.correct)
        if is_final_more_correct:
            return False
        if len(best.costs) != len(final.costs):
            return len(best.costs) < len(final.costs)
        return _beats(_responses(best), _responses(final), final.score, self.history.num_candidates)

    @property
    def _final_seems_good(self) -> bool:
        if self._outcome != UNKNOWN:
            return self._outcome == BETTER
        # Without a verdict, the plain difference is the only evidence.
        has_lower_mean = self._final.main.difference < 0
        return not has_lower_mean and not self._final.num_lost

    @cached_property
    def _broken_limit(self) -> str | None:
        """The user's limit that rules out a final/ that is otherwise good."""
        return self.history.broken_limit() if self._final_seems_good else None

    # ------------------------------------------------------------ the conditions of the next step

    @property
    def _gain_has_costs(self) -> bool:
        best_avoids_them = self._model_to_use == "best" and not self._best.costs
        if best_avoids_them:
            return False
        return self._final.main.rose and bool(self._final.costs)

    def _step_after_gain(self) -> _Step:
        if self._unexplained_habit:
            return _Step("drift", self._unexplained_habit)
        if self._can_gain_more:
            return _Step("longer", [findings.of_unused_prompts(self.prompts)])
        return _Step("chat")

    @property
    def _can_gain_more(self) -> bool:
        if self._outcome != BETTER:
            return False
        has_passed_its_peak = self.best_samples or self.stopped_by
        if has_passed_its_peak:
            return False
        has_most_prompts_left = self.prompts and 2 * self.prompts["num_drawn"] < self.prompts["num_available"]
        if not has_most_prompts_left:
            return False
        return self.history.was_still_improving(self._final.main.key) and not self.history.is_held_back

    def _step_without_gain(self) -> _Step:
        final = self._final
        if final.trades_accuracy:
            return _Step("drift", [findings.FAVOURS_WRONG])
        if final.outcome == BETTER:  # but beyond the user's limit
            return _Step("smaller_steps")
        if final.outcome == WORSE:
            has_overshot = self._has_moved and final.main.fell
            return _Step("smaller_steps" if has_overshot else "drift")
        if final.outcome == UNKNOWN:
            return _Step("smaller_steps" if self._has_harmed_samples else "drift")
        return self._step_after_no_change()

    def _step_after_no_change(self) -> _Step:
        if self._final.costs:
            return _Step("drift")
        if self._has_harmed_samples:
            return _Step("smaller_steps", [findings.WORSE_SAMPLES])
        if self._causes_of_no_change:
            steps, reasons = zip(*self._causes_of_no_change, strict=True)
            return _Step(steps[-1], reasons)
        if self.stopped_by == "falling":
            return _Step("smaller_steps")
        if self.stopped_by == "level":
            return _Step("probe")
        return _Step("longer")

    @cached_property
    def _causes_of_no_change(self) -> list[tuple[str, str]]:
        return [*causes_of_no_change([*self.history.metrics.values()])]

    @property
    def _has_moved(self) -> bool:
        """Whether the steps were large enough to change the model. Otherwise a fall is chance."""
        return all(step != "larger_steps" for step, _ in self._causes_of_no_change)

    @property
    def _has_harmed_samples(self) -> bool:
        return self._has_moved and self.history.samples_got_worse

    @cached_property
    def _unexplained_habit(self) -> list[str]:
        """A sentence about a habit of a recommended final/, unless one of its costs accounts for habits."""
        if self._model_to_use != "final":
            return []
        if self._final.has_cost_in("repeating", "distinct_2", "same_answer"):
            return []
        return [*findings.of_first_habit(self.alarms)]

    # ------------------------------------------------------------ the choice of sentences

    def _notes(self) -> Iterator[str]:
        final = self._final
        yield from findings.of_weak_reward(self.history)
        yield from findings.of_seen_prompts(self.history, len(self.initial_samples), final.main.key)
        yield from self._doubts
        yield from final.notes
        yield from findings.of_evidence(final)
        if self._broken_limit:
            yield f"final/ breaks your limit: {self._broken_limit}."
        if self._model_to_use == "best":
            yield findings.of_best(self._best, final)
        if self._model_to_use == "initial" and self.best_samples:
            yield "best/ is not clearly better than the initial model."
        if not self._unexplained_habit:
            yield from findings.of_first_habit([alarm for alarm in self.alarms if alarm.get("feature") == FILLED])
        if self._outcome == BETTER and self.history.is_held_back:
            yield findings.of_anchor(self.history, has_costs=bool(final.costs or self._broken_limit))

    def _warning(self) -> str | None:
        final = self._final
        if final.outcome == WORSE or final.costs:
            return findings.warning_of_loss(final, self._model_to_use)
        if self._broken_limit:
            return f"Training made the model break your limit: {self._broken_limit}."
        if self._model_to_use == "initial" and self._seems_worse:
            return findings.warning_of_suspected_loss(final.main)
        return None

    @property
    def _seems_worse(self) -> bool:
        """Whether too few held-out prompts show a loss, and the training samples show it too."""
        if self._final.outcome != UNKNOWN:
            return False
        return self._final.main.difference < 0 and self.history.samples_got_worse

    # ------------------------------------------------------------ the comparisons with the initial model

    @cached_property
    def _final(self) -> Balance:
        return self._against_initial(self.final_samples, self.history.last_iteration)

    @cached_property
    def _best(self) -> Balance:
        return self._against_initial(self.best_samples, self.best_iteration)

    def _against_initial(self, samples: Sequence[Sample], iteration: int) -> Balance:
        return Balance(
            paired(self.initial_samples, samples),
            Sources.of(self.history.settings),
            metrics=(self.history.at(0), self.history.at(iteration)),
            alarms=[alarm for alarm in self.alarms if not _is_of_later_model(alarm, iteration)],
        )

    @cached_property
    def _doubts(self) -> list[str]:
        return self._doubts_about(self._final)

    def _doubts_about(self, model: Balance) -> list[str]:
        return [*doubts_about_gain(model, self.final_samples, self.history.last)]


def _beats(model: Sequence[Sample], other: Sequence[Sample], score: Score, num_candidates: int = 1) -> bool:
    """Whether a model beats another by more than its selection from ``num_candidates`` explains.

    The highest of N evaluations of equally good models is high by chance, so the interval is widened (Bonferroni).
    """
    differences = differences_per_prompt(paired(other, model), score)
    if not differences:
        return False
    interval = mean_interval(differences, num_candidates=num_candidates)
    return outcome_of(plausible_range(interval, fmean(differences), len(differences))) == BETTER


def _responses(model: Balance) -> list[Sample]:
    return [after for _, after in model.pairs]


def _is_of_later_model(alarm: Mapping[str, Any], iteration: int) -> bool:
    """A model's own samples are those of the next iteration."""
    return number(alarm.get("first_iteration")) > iteration + 1
