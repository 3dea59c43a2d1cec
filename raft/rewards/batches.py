"""The one loop of all reward sources: batches, distributed over ranks and kept in the journal; rules as sources."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from raft.core import distributed
from raft.core.progress import tqdm
from raft.rewards.candidate import Candidate
from raft.rewards.rule import Rule, declared
from raft.rewards.scores import NoScore, Scores, score_as_json, score_from_json
from raft.rewards.source import Reference, RewardSource
from raft.runs.journal import map_units
from raft.runs.provenance import digest, digest_of_file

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


BATCH_SIZE = 32
"""Responses that a rank takes at a time from those of a slow rule."""


class RuleSource(RewardSource):
    """A rule as a reward source. Each rank scores all candidates; only those of a slow rule are distributed."""

    def __init__(self, rule: Rule) -> None:
        self.rule, self.declared = rule, declared(rule)
        self.needs = self.declared.needs
        self.is_penalty = self.declared.score_range[1] == 0
        self.is_independent = self.declared.is_slow or self.declared.num_threads > 0
        if self.declared.num_threads:
            self.patience = 1, self.declared.num_threads

    def score(self, candidates: Sequence[Candidate], *, name: str, progress: str | None = "scoring") -> Scores:
        self.declared.check_responses(candidates)
        if num_threads := self.declared.num_threads:  # each response waits for a process
            return score_in_batches(
                candidates, self.score_batch, name=name, batch_size=1, num_threads=num_threads, progress=progress
            )
        if self.declared.is_slow:
            return score_in_batches(candidates, self.score_batch, name=name, batch_size=BATCH_SIZE, progress=progress)
        return self.score_batch(candidates)

    def score_batch(self, batch: Sequence[Candidate]) -> Scores:
        return [self.rule(candidate) for candidate in batch]

    @property
    def checks_prompts(self) -> bool:
        return self.declared.check_prompts is not None

    def check_prompts(self, prompts: Sequence[Candidate]) -> None:
        if self.declared.check_prompts:
            self.declared.check_prompts(prompts)

    def reference(self, prompts: Sequence[Candidate]) -> Reference | None:
        rule = self.declared
        if rule.column not in rule.needs:
            return None
        return Reference(rule.column, rule.index_from, rule.has_responses_as_references(prompts))

    def digests_of_options(self) -> dict[str, str]:
        return {option: digest(map(digest_of_file, files)) for option, files in self.declared.files.items()}
