"""Notice a judge that goes by the order in which it sees responses. That order is random, so no place should gain."""

from __future__ import annotations

import math
from collections.abc import Sequence

LEAST_RANKINGS = 16
DEVIATIONS = 4.0  # high, because a run looks again after every ranking
LEAST_EXCESS = 1 / 3  # fraction of the rankings that the position decides


class PositionWatch:
    """Counts how often the first and the last response win, in rankings with a single winner."""

    def __init__(self) -> None:
        self._wins = {"first": 0, "last": 0}
        self._count, self._expected, self._variance = 0, 0.0, 0.0

    def add(self, scores: Sequence[float]) -> None:
        """Count a ranking, whose scores are in the order in which the judge saw the responses."""
        if max(scores) == 1:
            chance = 1 / len(scores)
            self._wins["first"] += scores[0] == 1
            self._wins["last"] += scores[-1] == 1
            self._count += 1
            self._expected += chance
            self._variance += chance * (1 - chance)

    @property
    def doubt(self) -> str:
        """The end of a sentence about the judge; empty unless it clearly favours a position."""
        place, wins = max(self._wins.items(), key=lambda item: item[1])
        least = max(DEVIATIONS * math.sqrt(self._variance), LEAST_EXCESS * (self._count - self._expected))
        if self._count < LEAST_RANKINGS or wins - self._expected < least:
            return ""
        counted = f"won {wins} of {self._count} rankings, where chance gives {self._expected:.0f}"
        return f"goes by position: the response shown {place} {counted}"
