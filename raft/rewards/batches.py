"""The one loop of all reward sources: batches, distributed over ranks and kept in the journal; rules as sources."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from raft.core import distributed
from raft.core.progress import tqdm
from raft.rewards.builtin_rules import Rule
from raft.rewards.source import Candidate, Judged, NoScore, Wrong
from raft.runs.journal import map_units

Scores = Sequence[float | NoScore]
Batch = TypeVar("Batch", bound=Sequence[Any])


def map_batches(
    name: str,
    batches: Sequence[Batch],
    work: Callable[[Batch], Any],
    *,
    key: Callable[[Batch], Any],
    progress: str | None,
    num_threads: int = 1,
) -> list[Any]:
    """Process batches of texts on all ranks together, with a progress bar unless ``progress``, its label, is None.

    See :func:`raft.runs.journal.map_units`.
    """
    hidden = progress is None or not distributed.is_main()
    with tqdm(total=sum(map(len, batches)), desc=progress, unit="text", leave=False, disable=hidden) as bar:
        return map_units(
            name,
            len(batches),
            lambda number: work(batches[number]),
            key=lambda number: key(batches[number]),
            on_done=lambda number: bar.update(len(batches[number])),
            num_threads=num_threads,
        )


def score_in_batches(
    candidates: Sequence[Candidate],
    score_batch: Callable[[Sequence[Candidate]], Scores],
    *,
    name: str,
    batch_size: int,
    num_threads: int = 1,
    progress: str | None = None,
    logs: dict[int, Any] | None = None,
) -> list[float | NoScore]:
    """Score consecutive batches of up to ``batch_size`` candidates, ``num_threads`` at a time on each rank.

    Args:
        logs: JSON values by the ``id`` of a candidate, which ``score_batch`` writes; afterwards those of all ranks.
    """

    def work(batch: Sequence[Candidate]) -> list[Any]:
        scored = zip(map(id, batch), map(score_as_json, score_batch(batch)), strict=True)
        return [{"score": score, "logs": logs[key]} if logs and key in logs else score for key, score in scored]

    batches = [candidates[start : start + batch_size] for start in range(0, len(candidates), batch_size)]
    results = map_batches(
        name,
        batches,
        work,
        key=lambda batch: [candidate.key() for candidate in batch],
        progress=progress,
        num_threads=num_threads,
    )
    values = [value for batch in results for value in batch]
    for i, value in enumerate(values):
        if isinstance(value, dict) and logs is not None:
            values[i], logs[id(candidates[i])] = value["score"], value["logs"]
    return [*map(score_from_json, values)]


def score_as_json(score: float | NoScore) -> float | list[Any]:
    """Convert a score to its value in the journal."""
    if isinstance(score, Judged):
        return [float(score), score.verdicts]
    if isinstance(score, Wrong):
        return [score.reason, score.detail, float(score)]
    return [score.reason, score.detail] if isinstance(score, NoScore) else score


def score_from_json(value: float | list[Any]) -> float | NoScore:
    """Undo :func:`score_as_json`."""
    if not isinstance(value, list):
        return value
    kind: Any = Wrong if value[2:] else NoScore if isinstance(value[0], str) else Judged
    score: float | NoScore = kind(*value)
    return score


BATCH_SIZE = 32
"""Responses that a rank takes at a time from those of a slow rule."""


class RuleSource:
    """A rule as a reward source. Each rank scores all candidates; only those of a slow rule are distributed."""

    def __init__(self, rule: Rule) -> None:
        self.rule = rule
        self.needs: dict[str, str] = getattr(rule, "needs", {})
        self.is_independent = hasattr(type(rule), "num_threads") or getattr(rule, "is_slow", False)  # see rewards.early

    @property
    def patience(self) -> tuple[int, int] | None:
        """See :mod:`raft.rewards.early`."""
        return (1, num_threads) if (num_threads := getattr(self.rule, "num_threads", 0)) else None

    def score(
        self, candidates: Sequence[Candidate], *, name: str, progress: str | None = "scoring"
    ) -> list[float | NoScore]:
        """Score candidates: see :class:`raft.rewards.source.RewardSource`."""
        if num_threads := getattr(self.rule, "num_threads", 0):  # each response waits for a process
            options: dict[str, Any] = {"batch_size": 1, "num_threads": num_threads, "progress": progress}
            return score_in_batches(candidates, self.score_batch, name=name, **options)
        if getattr(self.rule, "is_slow", False):
            return score_in_batches(candidates, self.score_batch, name=name, batch_size=BATCH_SIZE, progress=progress)
        return self.score_batch(candidates)

    def score_batch(self, batch: Sequence[Candidate]) -> list[float | NoScore]:
        """Score candidates on this rank."""
        return [self.rule(candidate) for candidate in batch]
