"""Compare two steps of an SFT, reward or DPO run row by row, with the significance rules of on-policy verdicts."""

import math
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean

from raft.evaluation.changes import Change
from raft.functional.statistics import (
    BETTER,
    UNCHANGED,
    UNKNOWN,
    WORSE,
    difference_per_prompt,
    mean_interval,
    outcome_of,
    plausible_range,
)

Columns = Mapping[str, Sequence[float]]
"""One value per held-out row in each column: the summed ``loss``, its ``weight``, and for pairs the ``margin``."""
_ROUNDING = 1e-6  # tolerance for a loss or a margin, which depend slightly on their batch


@dataclass(frozen=True)
class HeldOutRows:
    """The held-out rows of a run, and their results.

    Attributes:
        prompts: a key for each row's prompt; None if the model was trained on the prompt, which excludes the row.
        by_step: the results before training, at the end, and at the lowest loss.
        extra_lengths: for pairs, the chosen response's length minus the rejected response's, in characters.
        starts_at_chance: whether the initial model ranks at chance by construction, as with a new head or in DPO.
    """

    prompts: Sequence[Hashable | None]
    by_step: Mapping[int, Columns]
    extra_lengths: Sequence[int] = ()
    starts_at_chance: bool = False

    @property
    def are_pairs(self) -> bool:
        """Whether the rows are preference pairs, and so have an accuracy."""
        return bool(self.extra_lengths)

    @property
    def num_prompts(self) -> int:
        """The number of distinct prompts that the model was not trained on."""
        return len({*self.prompts} - {None})

    @property
    def num_rows(self) -> int:
        """The number of rows whose prompts the model was not trained on."""
        return sum(prompt is not None for prompt in self.prompts)

    def has_steps(self, *steps: int) -> bool:
        """Whether the result of each row is known at all these steps."""
        return all(step in self.by_step for step in steps)

    def outcome(self, earlier: int, later: int, num_candidates: int = 1) -> str:
        """Return the outcome of step ``later`` against step ``earlier``. ``later`` was the best of ``num_candidates``.

        As in on-policy runs, the accuracy decides. The loss decides only if the accuracy has not changed measurably.
        """
        if not self.has_steps(earlier, later):
            return UNKNOWN
        if not self.are_pairs:
            return outcome_of_loss(self.loss(earlier, later, num_candidates))
        is_against_chance = earlier == 0 and self.starts_at_chance
        if not is_against_chance:
            num_candidates *= 2  # correct for two tests: accuracy or loss can show an improvement
        by_accuracy = outcome_of_score(self.accuracy(earlier, later, num_candidates))
        if by_accuracy != UNCHANGED:
            return by_accuracy
        by_loss = outcome_of_loss(self.loss(earlier, later, num_candidates))
        if is_against_chance and by_loss == BETTER:  # a random head lowers its loss just by becoming less sure
            return UNCHANGED
        return by_loss

    def outcome_against_chance(self, step: int) -> str:
        """Return the outcome of a step's ranking of the pairs against a random ranking."""
        return outcome_of_score(self.accuracy(None, step))

    def loss(self, earlier: int, later: int, num_candidates: int = 1) -> Change:
        """Compare the loss per token, or per pair."""
        weight = fmean(self._on_unseen_rows(self.by_step[later]["weight"]) or [1])
        before, after = ([loss / weight for loss in self.by_step[step]["loss"]] for step in (earlier, later))
        return self._change(before, after, num_candidates)

    def share_worse(self, earlier: int, later: int) -> float:
        """Compute the fraction of the rows whose loss has risen."""
        before, after = (self._on_unseen_rows(self.by_step[step]["loss"]) for step in (earlier, later))
        return fmean(new > old for old, new in zip(before, after, strict=True))

    def accuracy(self, earlier: int | None, later: int, num_candidates: int = 1) -> Change:
        """Compare the fraction of pairs that are ranked correctly. If ``earlier`` is None, compare with chance."""
        return self._change(self._correct(earlier), self._correct(later), num_candidates)

    def lead_over_length(self, step: int) -> tuple[str, Change]:
        """Compare the accuracy with that of always choosing the ``longer`` response, or the ``shorter`` one."""
        by_longer = [*map(_ranking_credit, self.extra_lengths)]
        if fmean(self._on_unseen_rows(by_longer)) >= 0.5:
            return "longer", self._change(by_longer, self._correct(step))
        return "shorter", self._change([1 - credit for credit in by_longer], self._correct(step))

    @property
    def length_tells(self) -> bool:
        """Whether length alone ranks the pairs measurably better than chance."""
        by_longer = [*map(_ranking_credit, self.extra_lengths)]
        return outcome_of_score(self._change(self._correct(None), by_longer)) in (BETTER, WORSE)

    def _correct(self, step: int | None) -> list[float]:
        has_no_ranking = step == 0 and self.starts_at_chance
        if step is None or has_no_ranking:
            return [0.5] * len(self.prompts)
        return [*map(_ranking_credit, self.by_step[step]["margin"])]

    def _on_unseen_rows(self, values: Sequence[float]) -> list[float]:
        """Keep the values of the rows whose prompts the model was not trained on."""
        return [value for prompt, value in zip(self.prompts, values, strict=True) if prompt is not None]

    def _change(self, before: Sequence[float], after: Sequence[float], num_candidates: int = 1) -> Change:
        rows = (row for row in zip(self.prompts, before, after, strict=True) if row[0] is not None)
        differences = difference_per_prompt((prompt, _zero_if_tiny(new - old)) for prompt, old, new in rows)
        initial, final = (fmean(self._on_unseen_rows(values) or [math.nan]) for values in (before, after))
        return {
            "initial": initial,
            "final": final,
            "difference": fmean(differences or [math.nan]),
            "ci95": mean_interval(differences, num_candidates=num_candidates),
            "num_prompts": len(differences),
        }


def outcome_of_score(change: Change) -> str:
    """Classify a change as better, worse, unchanged or unknown, where higher is better."""
    return outcome_of(plausible_range(change["ci95"], change["difference"], change["num_prompts"]))


def outcome_of_loss(change: Change) -> str:
    """Classify a change like :func:`outcome_of_score`, but where lower is better."""
    outcome = outcome_of_score(change)
    return {BETTER: WORSE, WORSE: BETTER}.get(outcome, outcome)


def _ranking_credit(margin: float) -> float:
    """Return 1 for a correct ranking, 0 for a wrong ranking, and 0.5 for a tie."""
    if abs(margin) <= _ROUNDING:
        return 0.5
    return 1.0 if margin > 0 else 0.0


def _zero_if_tiny(difference: float) -> float:
    return 0.0 if abs(difference) <= _ROUNDING else difference
