"""Carry a judge's reasons past ``score`` and ``score_batch``, which users call and override, and expect floats from."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextvars import ContextVar

from raft.rewards.candidate import Candidate
from raft.rewards.scores import Judged, NoScore, Scores

# By the id of a plain number. The entry holds that number, so that no other object gets its id.
_originals: ContextVar[dict[int, tuple[float, Judged]]] = ContextVar("originals")


def plain(score: float | NoScore) -> float | NoScore:
    """Turn a rating into a plain float. A score with verdicts on criteria keeps them."""
    if not isinstance(score, Judged) or score.verdicts:
        return score
    number = float(score)
    _originals.get({})[id(number)] = number, score
    return number


def explained(score: Callable[[Sequence[Candidate]], Scores], candidates: Sequence[Candidate]) -> Scores:
    """Call ``score``, and undo :func:`plain` for the ratings that it returns unchanged."""
    originals: dict[int, tuple[float, Judged]] = {}
    token = _originals.set(originals)
    try:
        return [originals[id(result)][1] if id(result) in originals else result for result in score(candidates)]
    finally:
        _originals.reset(token)
