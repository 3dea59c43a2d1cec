"""Read an on-policy run's logged metrics for its verdict, and put the findings into sentences."""

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from statistics import fmean
from typing import Any

from raft.evaluation.changes import NEARLY_ALL, describe_difference
from raft.evaluation.drift_alarms import printable
from raft.evaluation.metrics_log import number
from raft.evaluation.run_warnings import training_warning
from raft.evaluation.verdict.costs import Balance
from raft.evaluation.verdict.measures import Alarms, Measure, change_of, course, number_format
from raft.functional.drift import FILLED
from raft.functional.statistics import MIN_PAIRS, UNCHANGED, WORSE
from raft.functional.stopping import HeldOutResult, Limits, violated_limit

# A run that has reached its KL budget oscillates around it for several iterations: see benchmarks/checks.md.
_MIN_OVER_BUDGET, _NUM_RECENT = 0.1, 8  # fraction of trained tokens beyond --kl_budget; iterations to average


@dataclass(frozen=True)
class History:
    """The metrics of a run by iteration, and its flags."""

    metrics: Mapping[int, Mapping[str, Any]]
    settings: Mapping[str, Any]

    def was_still_improving(self, metric: str) -> bool:
        """Whether a run that has improved was still improving in its second half, and has something left to learn."""
        key = "held_out/accuracy" if metric == "accuracy" else "held_out/reward_mean"
        scores = {iteration: number(row[key]) for iteration, row in self.metrics.items() if key in row}
        last = max(scores)
        if metric == "accuracy" and scores[last] >= NEARLY_ALL:
            return False
        second_half = [score for iteration, score in scores.items() if last / 2 <= iteration < last]
        if not second_half:
            return self._were_samples_improving()
        return scores[last] > max(second_half)

    def _were_samples_improving(self) -> bool:
        """Compare the last third of the iterations with the third before it."""
        logged = (number(row.get("prompts/score_mean")) for row in self.metrics.values())
        scores = [score for score in logged if not math.isnan(score)]
        third = len(scores) // 3
        if third == 0:  # too short to have plateaued
            return True
        return fmean(scores[-third:]) > fmean(scores[-2 * third : -third])

    @property
    def samples_got_worse(self) -> bool:
        """Whether the scores of the training samples have fallen measurably."""
        return bool(training_warning(self.metrics))

    @property
    def had_no_correct_sample(self) -> bool:
        """Whether a checker called every training sample wrong, and the run had no other responses to learn from."""
        rows = self.metrics.values()
        accuracies = [row["samples/accuracy"] for row in rows if row.get("samples/accuracy") is not None]
        had_help = self.settings.get("candidates") or any(row.get("second_try/num_solved") for row in rows)
        return bool(accuracies) and not any(accuracies) and not had_help

    @property
    def is_held_back(self) -> bool:
        """Whether the run has used up its KL budget, so that more iterations would improve little."""
        return self.beyond_budget >= _MIN_OVER_BUDGET

    @property
    def beyond_budget(self) -> float:
        """The fraction of the recently trained tokens that were beyond the current ``--kl_budget``."""
        budget = self.settings.get("kl_budget")
        fractions: list[float] = []
        for iteration in sorted(self.metrics)[-_NUM_RECENT:]:
            row = self.metrics[iteration]
            fraction = number(row.get("train/over_kl_budget"))
            had_another_budget = row.get("held_out/kl_budget", budget) != budget
            if had_another_budget:
                fractions.clear()
            elif not math.isnan(fraction):
                fractions.append(fraction)
        return fmean(fractions) if fractions else 0.0

    def broken_limit(self) -> str | None:
        """Describe the first of the user's limits for ``best/`` that the last model breaks."""
        if not self.metrics:
            return None
        limits = Limits(
            _optional_number(self.settings.get("best_min_distinct_2")),
            _optional_number(self.settings.get("best_max_kl")),
            _optional_number(self.settings.get("best_max_length_ratio")),
        )
        first = self.at(min(self.metrics))
        return self.last.get("stopping/refused") or violated_limit(_evaluation(self.last), _evaluation(first), limits)

    @property
    def weak_reward(self) -> str | None:
        """A sentence about a reward model that has learned too little for its scores to mean much."""
        return self.last.get("held_out/weak_reward")

    @property
    def num_candidates(self) -> int:
        """The number of trained models from which ``best/`` was selected."""
        evaluations = [row for row in self.metrics.values() if "held_out/reward_mean" in row]
        return max(1, len(evaluations) - 1)

    @property
    def last_iteration(self) -> int:
        """The iteration of ``final/``."""
        return max(self.metrics, default=0)

    @property
    def last(self) -> Mapping[str, Any]:
        """The metrics of ``final/``."""
        return self.at(self.last_iteration)

    def at(self, iteration: int) -> Mapping[str, Any]:
        """Return the metrics of an iteration; none if it was not logged."""
        return self.metrics.get(iteration, {})


def _evaluation(row: Mapping[str, Any]) -> HeldOutResult:
    distinct_2, length = number(row.get("held_out/distinct-2")), number(row.get("held_out/length_mean"))
    return HeldOutResult(0, math.nan, None, distinct_2, length, _optional_number(row.get("held_out/kl")))


def _optional_number(value: Any) -> float | None:
    return None if math.isnan(number(value)) else number(value)


# ----------------------------------------------------------------------------------------------------------------------
# The sentences of the verdict of `raft align` and `raft ppo`. Each ``of_X`` function describes X.

FAVOURS_WRONG = "The reward may favour wrong responses. Check its parts, and their --reward_weights."
NONE_CORRECT = "No training sample was correct."
WORSE_SAMPLES = "The training samples got worse during the run."
_MODEL_ADVICE = {"initial": " Use the model that the run started from.", "best": " Use the run's best/.", "final": ""}
_MIN_NEWLY_CORRECT = 4  # prompts that must become correct, even if none becomes wrong, for an interval above zero
_UNMEASURED_SHAPES = ("empty", FILLED)  # "shape" drift alarms that have no row in the comparison table


def of_weak_reward(history: History) -> Iterator[str]:
    """Say if a reward model has learned too little for its scores to mean much."""
    if history.weak_reward:
        yield f"{history.weak_reward} A higher reward may not mean better responses, so read them."


def of_seen_prompts(history: History, num_prompts: int, metric: str) -> Iterator[str]:
    """Say if the model has seen held-out prompts, or may have."""
    num_seen = number(history.last.get("held_out/num_seen"))
    if num_seen > 0:
        seen = f"{num_seen:.0f} of the {num_prompts} held-out prompts were in the model's training data"
        yield f"{seen}, so the {metric} on new prompts may be lower."
    elif str(history.at(0).get("held_out/unknown_training")).startswith("warning: "):
        yield "The initial model stems from training that left no record, and may have seen these prompts."


def of_evidence(final: Balance) -> Iterator[str]:
    """Explain the limits of the held-out evidence: missing scores, too few prompts, or the smallest detectable gain."""
    count = final.main.num_prompts
    if final.num_lost:
        yield f"{final.num_lost} of {count + final.num_lost} held-out responses have no score after training."
    elif count < MIN_PAIRS:
        needed = f"A verdict needs {MIN_PAIRS} held-out prompts with scores"
        yield f"{needed}, and this run has {count}: see --validation_split_percentage and --eval_dataset_path."
    elif final.outcome == UNCHANGED:
        yield _smallest_gain_sentence(final.main)


def _smallest_gain_sentence(main: Measure) -> str:
    gain = smallest_gain(main)
    if gain is None:
        return f"None of the {main.num_prompts} held-out prompts changed its reward."
    size = f"{100 * gain:.1f} points" if main.key == "accuracy" else f"{gain:.2g}"
    return f"These {main.num_prompts} prompts can only show gains of more than about {size}."


def smallest_gain(main: Measure) -> float | None:
    """Estimate the smallest detectable improvement, whose 95% interval would start at zero; None if unknown."""
    if main.num_prompts < MIN_PAIRS:
        return None
    margin = main.difference - main.ci95[0] if main.ci95 else None
    if main.key == "accuracy":
        return max(margin or 0.0, _MIN_NEWLY_CORRECT / main.num_prompts)
    return margin


def of_best(best: Balance, final: Balance) -> str:
    """Give the score and the costs of a recommended ``best/``."""
    sentence = f"best/ has a held-out {best.main.key} of {best.main.final:{number_format(vars(best.main))}}"
    if best.costs:
        sentence += best.joined_costs
    elif final.costs:
        sentence += " without that cost"
    return f"{sentence}. That is optimistic, because these prompts also selected it."


def of_first_habit(alarms: Alarms) -> Iterator[str]:
    """Describe the first alarm of the drift watch that neither a checker nor the comparison accounts for."""
    for alarm in alarms:
        start, now = number(alarm.get("share_start")), number(alarm.get("share_now"))
        if now > start and not _is_accounted_for(alarm):
            habit = f"the {alarm.get('kind')} '{printable(str(alarm.get('feature')))}'"
            yield f"A habit has spread from {start:.0%} to {now:.0%} of the training samples: {habit}."
            return


def _is_accounted_for(alarm: Mapping[str, Any]) -> bool:
    if alarm.get("by_checker"):
        return True
    return alarm.get("kind") == "shape" and alarm.get("feature") not in _UNMEASURED_SHAPES


def of_anchor(history: History, *, has_costs: bool) -> str:
    """Say that the run has used up its KL budget, so that the KL loss (the anchor) limits the improvement."""
    beyond = f"Lately, {history.beyond_budget:.0%} of the trained text was beyond --kl_budget"
    limit = f"{beyond}, so the anchor probably limits the gain."
    if has_costs:
        return f"{limit} It has not prevented the costs."
    return f"{limit} A higher budget may allow more reward, at the price of less fluent and less varied text."


def of_unused_prompts(prompts: Mapping[str, int]) -> str:
    """Give the reason to continue training."""
    used = f"{prompts['num_drawn']:,} of {prompts['num_available']:,} prompts"
    return f"It was still improving, and has used only {used}."


def warning_of_loss(final: Balance, use: str) -> str:
    """Describe a regression in sentences that need no context, for the model card, `raft merge` and `raft push`."""
    main = final.main
    worse = "worse" if final.outcome == WORSE else "worse in some respects"
    evidence = f"The held-out {main.key} {course(main)}"
    if main.fell:
        evidence += f" ({describe_difference(change_of(main), in_points=main.is_fraction)})"
    return f"Training made the model {worse}. {evidence}{final.joined_costs}.{_MODEL_ADVICE[use]}"


def warning_of_suspected_loss(main: Measure) -> str:
    """Describe a regression that the training samples show, but that the held-out prompts are too few to confirm."""
    return (
        f"Training made the model worse, it seems. Its training samples got worse, and the held-out {main.key} "
        f"{course(main)} on {main.num_prompts} prompts.{_MODEL_ADVICE['initial']}"
    )
