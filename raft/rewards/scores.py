"""The results of a reward source: a number, which may carry its reason, or why a response has none."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

Verdicts = list[dict[str, Any]]  # each with criterion, weight and met
Scale = tuple[float, float]  # the mean and the standard deviation of scores


@dataclass(frozen=True)
class NoScore:
    """The reason why a source returned no score.

    Attributes:
        reason: a few words, the same for equal failures, which are counted by it: ``raised ValueError``.
        detail: what this failure reported, for the screen.
    """

    reason: str
    detail: str = ""


class Wrong(float):
    """The score of a wrong response, -1 unless the checker gives partial credit, with the reason why.

    Attributes:
        reason: a few words, the same for equal failures, which are counted by it: ``timeout``.
        detail: what this response did, for samples.jsonl.
    """

    reason: str
    detail: str

    def __new__(cls, reason: str, detail: str = "", value: float = -1.0) -> Wrong:
        score = super().__new__(cls, value)
        score.reason, score.detail = reason, detail
        return score

    def __reduce__(self) -> tuple[Any, ...]:
        return Wrong, (self.reason, self.detail, float(self))

    @property
    def text(self) -> str:
        """The reason, and the detail after a colon."""
        return f"{self.reason}: {self.detail}" if self.detail else self.reason


class Judged(float):
    """The score of an LLM judge, with the verdicts that it follows from, and the judge's own words."""

    verdicts: Verdicts
    explanation: str
    out_of: float  # the end of the scale that the judge has named, or 0

    def __new__(cls, score: float, verdicts: Verdicts, explanation: str = "", out_of: float = 0.0) -> Judged:
        judged = super().__new__(cls, score)
        judged.verdicts, judged.explanation, judged.out_of = verdicts, explanation, out_of
        return judged

    def __reduce__(self) -> tuple[Any, ...]:
        return Judged, (float(self), self.verdicts, self.explanation, self.out_of)


Scores = Sequence[float | NoScore]


def score_as_json(score: float | NoScore) -> float | list[Any]:
    """Convert a score to its value in the journal."""
    if isinstance(score, Judged):
        words = [score.explanation, score.out_of] if score.explanation or score.out_of else []
        return [float(score), score.verdicts, *words]
    if isinstance(score, Wrong):
        return [score.reason, score.detail, float(score)]
    if isinstance(score, NoScore):
        return [score.reason, score.detail]
    return score


def score_from_json(value: float | list[Any]) -> float | NoScore:
    """Undo :func:`score_as_json`."""
    if not isinstance(value, list):
        return value
    if isinstance(value[0], str):
        return Wrong(*value) if len(value) > 2 else NoScore(*value)
    return Judged(*value)
