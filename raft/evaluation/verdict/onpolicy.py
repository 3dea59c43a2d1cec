"""The verdict of an on-policy run: whether training helped, at what cost, which model to use, and what to do next.

``summary.json`` stores the verdict. It contains no path, so that a run can be moved and its card can be published.
``raft.evaluation.verdict.text`` formats it for each reader. A cost is a regression, such as more repetition.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

from raft.evaluation.changes import causes_of_no_change, paired
from raft.evaluation.drift import drift_summary
from raft.evaluation.metrics_log import number, read_metrics
from raft.evaluation.verdict import history as findings
from raft.evaluation.verdict.costs import Balance
from raft.evaluation.verdict.history import History
from raft.evaluation.verdict.measures import Alarms, change_of
from raft.evaluation.verdict.sources import Sources
from raft.functional.drift import FILLED
from raft.functional.statistics import BETTER, UNKNOWN, WORSE, mean_interval, outcome_of, plausible_range
from raft.rollout.samples import Sample, Score, differences_per_prompt, read_samples
from raft.runs.stored_run import settings_and_sources

Verdict = dict[str, Any]
"""docs/run_directory.md lists the keys."""
_Metrics = Mapping[int, Mapping[str, Any]]

_TEXT_KEYS = ("outcome", "use", "next_step", "finding")


def decide_verdict(
    initial: Sequence[Sample],
    final: Sequence[Sample],
    best: Sequence[Sample],
    metrics: _Metrics,
    stopped_by: str | None = None,
    *,
    settings: Mapping[str, Any] | None = None,
    alarms: Sequence[Mapping[str, Any]] = (),
    prompts: Mapping[str, int] | None = None,
    best_iteration: int | None = None,
) -> Verdict:
    """Decide the verdict of a run from its records.

    Args:
        initial, final: the held-out responses before and after training.
        best: the held-out responses of ``best/``; empty unless that is an earlier model than ``final/``.
        metrics: by iteration, up to the last one.
        stopped_by: the rule that ended the run early, if any.
        settings: the run's flags, which name its rewards, its judges and its limits.
        alarms: the drift alarms at the end of the run.
        prompts: how many training prompts the run used (``num_drawn``) and had (``num_available``).
        best_iteration: the iteration of ``best/``, whose metrics give that model's KL and perplexity.
    """
    return OnPolicyResults(
        initial_samples=initial,
        final_samples=final,
        best_samples=best,
        best_iteration=best_iteration or 0,
        history=History(metrics, settings or {}),
        stopped_by=stopped_by,
        alarms=alarms,
        prompts=prompts or {},
    ).verdict()


def verdict_of_run(run: Path, summary: Mapping[str, Any]) -> Verdict | None:
    """Return the verdict in a run's summary, or decide it from the run's files.

    A stored summary may lack a verdict, or have a verdict without ``costs``. Returns None for a run with neither a
    verdict nor held-out responses before and after training.
    """
    stored = _stored_verdict(summary)
    has_weighed_costs = stored is not None and isinstance(stored.get("costs"), list)
    if has_weighed_costs:
        return stored
    return _verdict_from_files(run, summary) or stored


def _stored_verdict(summary: Mapping[str, Any]) -> Verdict | None:
    stored = summary.get("verdict")
    if not isinstance(stored, dict):
        return None
    has_texts = all(isinstance(stored.get(key), str) for key in _TEXT_KEYS)
    is_complete = has_texts and isinstance(stored.get("notes"), list)
    return dict(stored) if is_complete else None


def _verdict_from_files(run: Path, summary: Mapping[str, Any]) -> Verdict | None:
    initial, final = _responses(run, 0), _responses(run, summary.get("num_iterations"))
    if not initial or not final:
        return None
    last, best, stopped = summary["num_iterations"], summary.get("best_iteration"), summary.get("stopped")
    logged = read_metrics(run / "metrics.jsonl").iterations
    return decide_verdict(
        initial,
        final,
        best=[] if best in (0, last) else _responses(run, best),
        metrics={iteration: row for iteration, row in logged.items() if iteration <= last},
        stopped_by=stopped.get("rule") if isinstance(stopped, dict) else None,
        alarms=_recent_alarms(run, last),
        settings=settings_and_sources(run),
        prompts=summary.get("prompts"),
        best_iteration=best,
    )


def _responses(run: Path, iteration: object) -> list[Sample]:
    if not isinstance(iteration, int):
        return []
    file = run / f"held_out/{iteration:04d}.jsonl"
    return list(read_samples(file)) if file.is_file() else []


def _recent_alarms(run: Path, last_iteration: int) -> Sequence[Mapping[str, Any]]:
    drift = drift_summary(run, last_iteration)
    is_recent = drift["iterations"] and drift["iterations"][-1] >= last_iteration - 1
    return drift["alarms"] if is_recent else []


# ----------------------------------------------------------------------------------------------------------------------
# Decide the outcome, the model to use, and the next step.


class _Step(NamedTuple):
    """A verdict's ``next_step``, and the sentences that justify it."""

    name: str
    reasons: Sequence[str] = ()


@dataclass(frozen=True)
class OnPolicyResults:
    """The records of a finished run, which :func:`decide_verdict` describes."""

    initial_samples: Sequence[Sample]
    final_samples: Sequence[Sample]
    best_samples: Sequence[Sample]
    best_iteration: int
    history: History
    stopped_by: str | None
    alarms: Alarms
    prompts: Mapping[str, int]

    def verdict(self) -> dict[str, Any]:
        """Build the verdict. Its outcome, change and costs describe ``final/``, whichever model it recommends."""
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
        """Whether best/ is an earlier model that beats the initial model, and also beats final/ if final/ is good."""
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
        return _beats(_later_responses(best), initial, best.score, self.history.num_candidates)

    @property
    def _best_beats_final(self) -> bool:
        """Between two good models, correct answers count most, then costs, and then the score."""
        best, final = self._best, self._final
        is_final_more_correct = _beats(_later_responses(final), _later_responses(best), lambda sample: sample.correct)
        if is_final_more_correct:
            return False
        if len(best.costs) != len(final.costs):
            return len(best.costs) < len(final.costs)
        return _beats(_later_responses(best), _later_responses(final), final.score, self.history.num_candidates)

    @property
    def _final_seems_good(self) -> bool:
        if self._outcome != UNKNOWN:
            return self._outcome == BETTER
        # With an unknown outcome, the mean difference is the only evidence.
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
        """A sentence about a drift alarm of a recommended final/; [] if a cost in repetition or variety covers it."""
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
        """Whether the held-out score fell, on too few prompts for a verdict, and the training samples got worse too."""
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
            alarms=[alarm for alarm in self.alarms if not _concerns_later_model(alarm, iteration)],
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


def _later_responses(model: Balance) -> list[Sample]:
    return [after for _, after in model.pairs]


def _concerns_later_model(alarm: Mapping[str, Any], iteration: int) -> bool:
    """Whether an alarm concerns a later model. The model saved at iteration N generates the samples of N + 1."""
    return number(alarm.get("first_iteration")) > iteration + 1


# ----------------------------------------------------------------------------------------------------------------------
# Find the reasons to doubt a measured improvement: a reward model at chance level, or prompts seen in training.


def doubts_about_gain(result: Balance, final: Sequence[Sample], last: Mapping[str, Any]) -> Iterator[str]:
    """Yield a sentence for each reason. ``final`` and ``last`` are the samples and metrics of the last evaluation."""
    if result.outcome != BETTER:
        return
    rewards_at_chance = str(last.get("held_out/rewards_at_chance") or "").splitlines()
    if rewards_at_chance and _rests_on_rewards(result, rewards_at_chance):
        yield "Nothing else shows a gain."
    indices = {*str(last.get("held_out/seen_prompts") or "").split()}
    seen_prompts = {repr(sample.prompt.messages) for i, sample in enumerate(final) if str(i) in indices}
    if seen_prompts and _rests_on_prompts(result, seen_prompts):
        yield "Without those prompts, no gain is measurable."


def _rests_on_rewards(result: Balance, rewards: list[str]) -> bool:
    """Whether only the given ``rewards`` and the total reward have improved, and no checker, judge or other reward."""
    doubted = {"reward", *(f"reward/{name}" for name in rewards)}
    overall_measures = (measure for measure in result.measures if not measure.part)
    improved = {measure.key for measure in overall_measures if measure.direction == BETTER}
    return improved <= doubted


def _rests_on_prompts(result: Balance, prompts: set[str]) -> bool:
    """Whether the improvement is no longer measurable once ``prompts`` are excluded."""
    unseen_pairs = [(before, after) for before, after in result.pairs if repr(after.prompt.messages) not in prompts]
    return not unseen_pairs or not replace(result, pairs=unseen_pairs).main.rose
