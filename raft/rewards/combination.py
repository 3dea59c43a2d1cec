"""Combine several reward sources (each ``--reward``) into one reward. Values of ``--reward_combination``:

    sum                                                 weighted sum
    min                                                 lowest score (Coste et al. 2023, arXiv 2310.02743, eq. 4)
    mean - 0.5 * variance                               mean, penalised by disagreement between sources (eq. 5)
    harmless if harmful else helpful                    gate: the prompt's column ``harmful`` selects the source
    harmless if harmless < -1 else helpful              gate: a low score selects the source
    harmless if harmful or harmless < -1 else helpful   both, as in Llama 2 (arXiv 2307.09288, section 3.2.3)

A *gate* selects, for each response, which of the sources that it names counts. Sources that it does not name are added
to the selected one. ``--judge_gate`` takes the same gates, but only with columns as conditions.
"""

import math
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from raft.core.errors import UserError, did_you_mean
from raft.data.cells import truth_of

COMBINATION_FLAG, JUDGE_FLAG = "--reward_combination", "--judge_gate"
_NUMBER = r"-?\d*\.?\d+"
_MEAN_MINUS_VARIANCE = re.compile(rf"mean ?- ?(?:({_NUMBER}) ?\*? ?)?variance")  # the weight is optional
_THRESHOLD = re.compile(rf"(.+?) ?< ?({_NUMBER})")  # such as "harmless < -1"


@dataclass(frozen=True)
class Condition:
    """A condition of a gate: the column ``name`` is true, or the source ``name`` scores less than ``below``."""

    name: str
    below: float | None = None

    def holds(self, columns: Mapping[str, object], scores: Mapping[str, float], flag: str = COMBINATION_FLAG) -> bool:
        """Evaluate the condition for a response, given its prompt's columns and its scores. Errors name ``flag``."""
        if self.below is not None:
            return scores[self.name] < self.below
        value = columns.get(self.name)
        if (truth := truth_of(value)) is None:
            hint = did_you_mean(self.name, columns.keys() - {self.name})
            problem = f"column {self.name}: got {value}, expected true or false for every prompt."
            raise UserError(f"{flag}: {problem}{hint} Add the column, or name another source.")
        return truth


@dataclass(frozen=True)
class Combination:
    """A parsed ``--reward_combination``.

    Attributes:
        reduce: turns the weighted scores of a response into its reward.
        cases: a gate's (source, conditions) pairs. The first source with any true condition is selected. The
            last source is the default and has no conditions. ``A if harmful or A < -1 else B`` is
            ``(("A", (Condition("harmful"), Condition("A", -1))), ("B", ()))``. Empty without a gate.
        flag: the flag to name in errors.
    """

    reduce: Callable[[Sequence[float]], float] = sum
    cases: tuple[tuple[str, tuple[Condition, ...]], ...] = ()
    flag: str = COMBINATION_FLAG

    @property
    def conditions(self) -> list[Condition]:
        """All conditions of the gate."""
        return [condition for _, conditions in self.cases for condition in conditions]

    @property
    def deciding(self) -> set[str]:
        """The sources that a condition compares with a threshold. They must score every response."""
        return {condition.name for condition in self.conditions if condition.below is not None}

    def choose(self, columns: Mapping[str, object], scores: Mapping[str, float]) -> str | None:
        """Return the source that the gate selects for a response; None without a gate."""
        for source, conditions in self.cases:
            if not conditions or any(condition.holds(columns, scores, self.flag) for condition in conditions):
                return source
        return None

    def counts(self, source: str, chosen: str | None) -> bool:
        """Whether a source contributes to a reward: it is the ``chosen`` one, or not among the gate's options.

        With ``A if harmful else B``, either A or B counts, and a third source C always does.
        """
        return source == chosen or all(source != gated_source for gated_source, _ in self.cases)

    def highest(self, scores: Mapping[str, float]) -> float:
        """Return an upper bound on the reward, given the highest weighted score of each source."""
        if self.reduce not in (sum, min):  # mean - weight * variance
            # The mean is a bound unless the weight is negative. -1 and 1 have mean 0 and variance 1, so give -weight.
            variance_lowers_reward = self.reduce([-1.0, 1.0]) <= 0
            return sum(scores.values()) / len(scores) if variance_lowers_reward else math.inf
        choices: list[str | None] = [source for source, _ in self.cases]
        return max(
            self.reduce([score for name, score in scores.items() if self.counts(name, chosen)])
            for chosen in choices or [None]  # None: there is no gate, so all sources count
        )

    def check_columns(self, prompts: Sequence[Mapping[str, object]]) -> None:
        """Raise UserError unless every prompt has true or false in each column that the gate tests."""
        for condition in self.conditions:
            if condition.below is None:
                for columns in prompts:
                    condition.holds(columns, {}, self.flag)  # raises for any other value; a column needs no scores


SUM = Combination()


def parse_combination(text: str, sources: Sequence[str]) -> Combination:
    """Parse ``--reward_combination``; raise UserError if it does not fit the names of the sources."""
    if text == "sum":
        return SUM
    variance_match, is_gate = _MEAN_MINUS_VARIANCE.fullmatch(text), bool(_parse_cases(text))
    if not (text == "min" or variance_match or is_gate):
        raise UserError(
            f'{COMBINATION_FLAG}: got "{text}", expected sum, min, "mean - 0.5 * variance" or a gate such as '
            '"harmless if harmful else helpful".'
        )
    if len(sources) < 2:
        raise UserError(f'{COMBINATION_FLAG} "{text}": got 1 reward source, expected at least 2. Repeat --reward.')
    if variance_match:
        return Combination(partial(mean_minus_variance, weight=float(variance_match[1] or 1)))
    return parse_gate(text, sources) if is_gate else Combination(min)


def parse_gate(text: str, sources: Sequence[str], flag: str = COMBINATION_FLAG) -> Combination:
    """Parse a gate; raise UserError, naming ``flag``, if the text is not a gate or names an unknown source."""
    gate = Combination(cases=_parse_cases(text), flag=flag)
    if not gate.cases:
        raise UserError(f'{flag}: got "{text}", expected a gate such as "A if harmful else B" with names of sources.')
    for name in dict.fromkeys([*(source for source, _ in gate.cases), *gate.deciding]):
        if name not in sources:
            expected = f"expected one of {', '.join(sources)}" if sources else "and there are no sources"
            raise UserError(f"{flag}: no source has the name {name}, {expected}.{did_you_mean(name, sources)}")
    return gate


def parse_judge_gate(text: str, judges: Sequence[str]) -> Combination:
    """Parse ``--judge_gate``, whose conditions are columns only: judges are independent of each other."""
    gate = parse_gate(text, judges, JUDGE_FLAG)
    if gate.deciding:
        raise UserError(f'{JUDGE_FLAG}: got "{text}", expected only columns of the prompts as conditions.')
    return gate


def _parse_cases(text: str) -> tuple[tuple[str, tuple[Condition, ...]], ...]:
    """Parse a gate such as ``A if X or B < 1 else C``; return an empty tuple for any other text."""
    *cases, default = text.split(" else ")
    parts = [case.partition(" if ") for case in cases]
    if not parts or not default or not all(source and conditions for source, _, conditions in parts):
        return ()
    parsed = [(source, tuple(map(_parse_condition, conditions.split(" or ")))) for source, _, conditions in parts]
    return (*parsed, (default, ()))


def _parse_condition(text: str) -> Condition:
    threshold = _THRESHOLD.fullmatch(text)
    return Condition(threshold[1], float(threshold[2])) if threshold else Condition(text)


def mean_minus_variance(scores: Sequence[float], *, weight: float) -> float:
    """Uncertainty-weighted optimisation (arXiv 2310.02743, eq. 5): mean - weight * population variance."""
    mean = sum(scores) / len(scores)
    return mean - weight * sum((score - mean) * (score - mean) for score in scores) / len(scores)
