"""The missing score of a function that has raised an exception.

Journals and remote scorers pass on only its reason, so the start of that reason is a part of their formats.
"""

from __future__ import annotations

from typing import TypeGuard

from raft.rewards.scores import NoScore

_CODE = "raised"


def raised(error: BaseException, detail: str) -> NoScore:
    return NoScore(f"{_CODE} {type(error).__name__}", detail)


def has_raised(score: float | NoScore) -> TypeGuard[NoScore]:
    """Whether a score comes from :func:`raised`."""
    return isinstance(score, NoScore) and score.reason.startswith(_CODE)
