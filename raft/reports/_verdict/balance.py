"""Weigh the gain of a later model against its costs, and state the result."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property
from typing import Any

from raft.functional._outcome import UNKNOWN, WORSE, outcome_of
from raft.reports._verdict.costs import Cost, find_costs
from raft.reports._verdict.equal_length import growth, has_other_length, learned_gain
from raft.reports._verdict.measure_table import course
from raft.reports._verdict.measured import Measured


class Balance(Measured):
    """The measurements of two models, and the outcome that follows from them."""

    @property
    def outcome(self) -> str:
        """One of ``BETTER``, ``UNCHANGED``, ``WORSE`` and ``UNKNOWN``."""
        if self.main.fell:
            return WORSE
        # A reward is a proxy, so a cost can overrule it. Nothing overrules a rise in correct answers.
        if self._has_severe_cost and not self.more_correct:
            return WORSE
        if self.num_lost:
            return UNKNOWN
        return outcome_of(self.main.bounds)

    @cached_property
    def costs(self) -> list[Cost]:
        """The costs, the gravest first."""
        return find_costs(self)

    def has_cost_in(self, *keys: str) -> bool:
        """Whether one of these rows shows a cost."""
        return any(cost.measure.key in keys for cost in self.costs)

    @property
    def fallen_judges(self) -> list[str]:
        """The names of the held-out judges that have got worse."""
        keys = (cost.measure.key for cost in self.costs)
        return [key.removeprefix("judge/") for key in keys if key.startswith("judge/")]

    @property
    def _has_severe_cost(self) -> bool:
        return any(cost.is_severe for cost in self.costs)

    # ------------------------------------------------------------ the wording

    @property
    def finding(self) -> str:
        """The gain and its costs in one sentence; empty if nothing has a score."""
        if not self.main.num_prompts:
            return ""
        sentence = f"The held-out {self.main.key} {course(self.main)}"
        if self.has_checker and self.main.key == "reward":
            sentence += f" while the accuracy {course(self.get('accuracy'))}"
        elif self.trades_accuracy:
            sentence += f" while the reward {course(self.get('reward'))}"
        return f"{sentence}{self.joined_costs}."

    @property
    def joined_costs(self) -> str:
        """The end of a sentence about :attr:`main`, such as ``, but X, and Y``; empty without costs."""
        if not self.costs:
            return ""
        clauses = joined([cost.text for cost in self.costs])
        if self.main.rose:
            return f", but {clauses}"
        if len(self.costs) == 1:
            return f", and {clauses}"
        return f", {clauses}"

    @property
    def notes(self) -> list[str]:
        """Sentences that qualify the finding."""
        if not self.main.rose:
            return []
        if self._has_severe_cost:
            return ["The policy may be exploiting the reward."]
        length, gain = self.get("length"), learned_gain(self)
        if gain is None or self.has_cost_in("length"):
            return self._if_learned()
        if has_other_length(length):
            return [f"Responses {growth(length)}.", gain.note]
        return [gain.note]

    def _if_learned(self) -> list[str]:
        """Name what would make the model worse, if a function or a server that scores like a model said so."""
        undeclared = [source for source in self.open_ended_rewards if source.may_declare]
        if not undeclared:
            return []
        as_learned = {source.name: replace(source, learned=True) for source in undeclared}
        declared = replace(self, sources=replace(self.sources, rewards={**self.sources.rewards, **as_learned}))
        if declared.outcome != WORSE:
            return []
        condition = f"If {' or '.join(as_learned)} gets its scores from a model"
        return [f"{condition}, this policy is worse: {declared.costs[0].text}. Declare that with ,learned=true."]

    # ------------------------------------------------------------ the records

    def as_json(self) -> list[dict[str, Any]]:
        """Return the rows of the comparison."""
        of_costs = [cost.measure for cost in self.costs if cost.measure.key == "same_answer"]
        return [measure.as_json() for measure in (*self.measures, *of_costs)]

    def as_entry(self) -> dict[str, Any]:
        """Return the keys that `raft evaluate` and `raft compare` store of each model after the first."""
        costs = [cost.as_json() for cost in self.costs]
        return {"comparison": self.as_json(), "costs": costs, "notes": self.notes}


def joined(clauses: Sequence[str]) -> str:
    """Join clauses as in ``A, B, and C``."""
    *others, last = clauses
    if not others:
        return last
    return f"{', '.join(others)}, and {last}"
