"""The questions that a verdict asks of an on-policy run's logged metrics."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from statistics import fmean
from typing import Any

from raft.functional.stopping import HeldOutResult, Limits, violated_limit
from raft.reports.changes import NEARLY_ALL
from raft.reports.decline import training_warning
from raft.reports.metrics_log import number

# At its budget, a run swings around it for several iterations: see benchmarks/checks.md.
_HELD_BACK, _NUM_RECENT = 0.1, 8  # fraction of the trained tokens beyond --kl_budget, in the last N iterations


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
        """Whether the run has used up its budget of KL, so that more iterations would gain little."""
        return self.beyond_budget >= _HELD_BACK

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
