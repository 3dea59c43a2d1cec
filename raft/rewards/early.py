"""Scores equal responses once, and starts slow sources while the policy still samples.

A source allows the first by ``RewardSource.is_independent``, and the second by ``RewardSource.patience``.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from raft.core import distributed
from raft.rewards._explained import explained
from raft.rewards._raised import has_raised
from raft.rewards.candidate import Candidate
from raft.rewards.sandboxes.jobs import TIMEOUT
from raft.rewards.scores import NoScore, Scores, Wrong, score_as_json, score_from_json
from raft.rewards.source import RewardSource
from raft.runs.ahead import Ahead
from raft.runs.provenance import digest


def keys_of(candidates: Sequence[Candidate], *, in_groups: bool = False) -> Iterator[str]:
    """Yield a digest of each candidate; equal ones have equal scores. ``in_groups``: only within one group."""
    of_columns: dict[int, str] = {}  # they may be large, and all responses to a prompt share them
    for candidate in candidates:
        columns = candidate.extra
        if id(columns) not in of_columns:
            of_columns[id(columns)] = digest([{name: value for name, value in columns.items() if value is not None}])
        texts = [
            candidate.messages,
            candidate.response,
            candidate.as_sampled,
            candidate.finish_reason,
            candidate.prompt_tail,
            candidate.turns,
        ]
        tokens = candidate.response_tokens and [*candidate.response_tokens]
        group = candidate.group if in_groups else 0
        yield digest([of_columns[id(columns)], texts, tokens, candidate.scores, group])


class EarlyScores:
    """Starts the slow sources on responses as they end.

    Args:
        sources: by name.
        task: the name with which :meth:`raft.rewards.rewards.Rewards.score` will be called.
        group_size: the number of responses to a prompt, which a judge that compares waits for. None if other
            responses will join the groups later, so that such a judge cannot start early.
    """

    def __init__(self, sources: Mapping[str, RewardSource], task: str, group_size: int | None) -> None:
        self.sources, self.group_size = sources, group_size
        self._groups = defaultdict[int, list[Candidate]](list)
        self.work: dict[str, Ahead] = {}
        for name, source in sources.items():
            if source.patience and (group_size or not source.compares):
                batch_size, num_threads = source.patience
                score = partial(_score_early, source, batch_size)
                self.work[name] = Ahead(f"{task}/{name}", score, batch_size, num_threads)

    def add(self, candidate: Candidate, names: Sequence[str]) -> None:
        """Start these sources on a response."""
        group = self._groups[candidate.group]
        if any(source.compares for source in self.sources.values()):
            group.append(candidate)
        for name in self.work.keys() & names:
            if not self.sources[name].compares:
                self.work[name].add([(next(keys_of([candidate])), candidate)])
            elif len(group) == self.group_size and all(other.messages == candidate.messages for other in group):
                self.work[name].add([*zip(keys_of(group, in_groups=True), group, strict=True)], together=True)

    def results(self, name: str, progress: str | None) -> dict[str, float | NoScore]:
        """Wait for a source, on all ranks together, and return its scores by the keys of their candidates."""
        if name not in self.work:
            return {}
        return {key: score_from_json(value) for key, value in self.work[name].results(progress).items()}

    def close(self) -> None:
        """Start nothing more."""
        for work in self.work.values():
            work.close()


def _score_early(source: RewardSource, batch_size: int, batch: Sequence[Candidate]) -> list[Any]:
    """Return the scores as the journal stores them, with None for those that must be computed again."""
    scores = explained(source.score_batch, batch)
    return [None if _is_doubtful(score, batch_size) else score_as_json(score) for score in scores]


def _is_doubtful(score: float | NoScore, batch_size: int) -> bool:
    """Whether to score again: only a full batch shows an outage, and on a CPU the sampler may have caused a timeout."""
    if isinstance(score, NoScore):
        return batch_size > 1 or has_raised(score)
    return isinstance(score, Wrong) and score.reason == TIMEOUT and distributed.device().type == "cpu"


def score_once(
    source: RewardSource,
    candidates: Sequence[Candidate],
    known: Mapping[str, float | NoScore],
    name: str,
    progress: str | None,
) -> Scores:
    """Ask a source for the scores that are not ``known``; for equal candidates once, if it is independent."""
    if not known and not source.is_independent:
        return source.score(candidates, name=name, progress=progress)
    keys = [*keys_of(candidates, in_groups=source.compares)]
    missing: dict[str, Candidate] = {}
    for key, candidate in zip(keys, candidates, strict=True):
        if key not in known:
            missing.setdefault(key, candidate)
    scores = dict(known)
    if missing:
        scores.update(zip(missing, source.score([*missing.values()], name=name, progress=progress), strict=True))
    return [scores[key] for key in keys]
