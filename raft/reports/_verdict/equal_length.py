"""Find how much of a learned score's gain comes only from longer or shorter responses."""

from __future__ import annotations

from dataclasses import dataclass

from raft.functional._outcome import BETTER
from raft.reports._verdict.measured import Measured
from raft.reports._verdict.measures import AT_EQUAL_LENGTH, Measure

_OTHER_LENGTH = 0.1  # fraction of the initial length


@dataclass(frozen=True)
class LearnedGain:
    """The gain by a reward model or an LLM judge.

    Attributes:
        key: of its row in the comparison.
        remaining: the fraction that remains at equal length.
        bounds: of that fraction; None if they allow both none and all of the gain.
    """

    key: str
    remaining: float
    bounds: tuple[float, float] | None

    @property
    def is_mostly_length(self) -> bool:
        """Whether less than half of it remains at equal length, and measurably less than all."""
        if self.bounds is None:
            return False
        _, most = self.bounds
        return self.remaining < 0.5 and most < 1

    @property
    def name(self) -> str:
        """Its name in a sentence."""
        source = self.key.partition("/")[2]
        return f"the gain in {source}" if source else "the gain"

    @property
    def note(self) -> str:
        """A sentence about the part that remains."""
        if self.bounds is None:
            return f"These prompts cannot tell how much of {self.name} remains at equal length."
        sentence = f"At equal length, {_in_words(self.remaining)} of {self.name} remains"
        low, high = (f"{min(max(bound, 0), 1):.0%}" for bound in self.bounds)
        if low == high:
            return f"{sentence}."
        return f"{sentence} (95% interval {low} to {high})."


def learned_gain(measured: Measured) -> LearnedGain | None:
    """Find the first reward model or LLM judge whose score has improved."""
    for equal in measured.measures:
        overall = measured.get(equal.key)
        if equal.part == AT_EQUAL_LENGTH and overall.direction == BETTER:
            return LearnedGain(equal.key, equal.difference / overall.difference, _telling_bounds(equal, overall))
    return None


def has_other_length(length: Measure) -> bool:
    """Whether the responses have grown or shrunk measurably, and enough for a reader to notice."""
    is_measurable = length.rose or length.fell
    return is_measurable and abs(length.difference) >= _OTHER_LENGTH * length.initial


def growth(length: Measure) -> str:
    """Say how the length went, as in ``grew from 20 to 30 tokens``."""
    verb = "grew" if length.rose else "shrank"
    unit = length.label.split()[0]
    return f"{verb} from {length.initial:.0f} to {length.final:.0f} {unit}"


def _telling_bounds(equal: Measure, overall: Measure) -> tuple[float, float] | None:
    if equal.bounds is None:
        return None
    low, high = sorted(bound / overall.difference for bound in equal.bounds)
    if low > 0 or high < 1:
        return low, high
    return None


def _in_words(fraction: float) -> str:
    if fraction <= 0:
        return "none"
    if fraction >= 1:
        return "all"
    return f"{fraction:.0%}"
