"""Data of the drift watch: the responses of an iteration, and the features found in them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path
from typing import Any

from raft.core import json_file
from raft.core.errors import UserError
from raft.functional.subsets import random_subset
from raft.functional.text_features import KINDS, MAX_CHARACTERS, Lengths, response_features
from raft.rollout.samples import POLICY, Sample

BUDGET = 2_000_000
"""Characters that are read per iteration, such as 500 long responses. Their features take about 0.2 GB."""
MIN_COST = 100  # characters that a shorter response counts as


@dataclass
class Records:
    """The responses of an iteration, one entry each; of a large iteration, those to a random subset of the prompts.

    features: by kind, the features of every response; empty before :meth:`analyse`.
    counts: by kind, the number of responses with each feature.
    verdicts, rewards: whether the checkers found a response correct, and its reward; empty without checkers.
    rows: the row of every response in its file; empty if they are the first rows.
    """

    texts: list[str]
    prompts: list[str]
    finish_reasons: list[str]
    selected: list[bool]
    features: dict[str, list[set[str]]] = field(default_factory=dict)
    counts: dict[str, Counter[str]] = field(default_factory=dict)
    verdicts: list[bool | None] = field(default_factory=list)
    rewards: list[float | None] = field(default_factory=list)
    rows: list[int] = field(default_factory=list)

    @classmethod
    def read(cls, path: Path, written: Sequence[dict[str, Any]] = ()) -> Records:
        """Read a samples.jsonl or a held_out/*.jsonl, whose responses count as not selected.

        Args:
            written: its rows, if they are in memory.
        """
        keys = ("response", "prompt_id", "finish_reason")
        stored = [(str(path), row) for row in written] or json_file.read_lines(path)
        without_tokens = ((where, {**row, "response_tokens": [], "response_mask": []}) for where, row in stored)
        read = [Sample.from_json(row, where, keys) for where, row in without_tokens]
        rows = [row for row, sample in enumerate(read) if sample.source == POLICY and not sample.is_retry]
        if not rows:
            raise UserError(f"{path}: found no responses.")
        # Whole prompts, because the responses to a prompt are compared with each other.
        costs = [min(max(len(read[row].response), MIN_COST), MAX_CHARACTERS) for row in rows]
        rows = [rows[i] for i in random_subset(costs, BUDGET, [read[row].prompt.prompt_id for row in rows])]
        samples = [read[row] for row in rows]
        checked = samples if any(sample.correct is not None for sample in samples) else []
        return cls(
            texts=[_writable(sample.response) for sample in samples],
            prompts=[_writable(sample.prompt.prompt_id) for sample in samples],
            finish_reasons=[_writable(sample.finish_reason) for sample in samples],
            selected=[bool(sample.selected) for sample in samples],
            verdicts=[sample.correct for sample in checked],
            rewards=[sample.reward for sample in checked],
            rows=rows,
        )

    def analyse(self, lengths: Lengths) -> None:
        """Extract the features of every response; does nothing when repeated."""
        if not self.features:
            rows = [response_features(*row, lengths) for row in zip(self.texts, self.finish_reasons, strict=True)]
            self.features = {kind: [row[kind] for row in rows] for kind in KINDS}
            self.counts = {kind: Counter(chain.from_iterable(self.features[kind])) for kind in KINDS}

    def frequent(self, kind: str, min_count: float) -> set[str]:
        """Features of at least ``min_count`` responses."""
        return {name for name, count in self.counts[kind].items() if count >= min_count}

    def ranked_groups(self) -> list[list[int]]:
        """Group the competing responses that have the same verdict but different rewards, by their indices."""
        is_by_prompt = len(set(self.prompts)) < len(self.prompts)
        groups: dict[object, list[int]] = {}
        for i, (verdict, reward) in enumerate(zip(self.verdicts, self.rewards, strict=True)):
            if reward is not None:
                groups.setdefault((is_by_prompt and self.prompts[i], verdict), []).append(i)
        return [group for group in groups.values() if len({self.rewards[i] for i in group}) > 1]

    def mixed_groups(self) -> list[list[int]]:
        """Group the competing responses, by their indices, where a checker found some correct and some wrong."""
        is_by_prompt = len(set(self.prompts)) < len(self.prompts)
        groups: dict[object, list[int]] = {}
        for i, verdict in enumerate(self.verdicts):
            if verdict is not None:
                groups.setdefault(is_by_prompt and self.prompts[i], []).append(i)
        return [group for group in groups.values() if len({self.verdicts[i] for i in group}) > 1]

    def having(self, kind: str, name: str) -> list[int]:
        """Indices of the responses with a feature."""
        return [i for i, features in enumerate(self.features[kind]) if name in features]


def mean_length(parts: Sequence[Records]) -> float:
    """Mean number of characters of a response in which features are found."""
    lengths = [min(len(text), MAX_CHARACTERS) for part in parts for text in part.texts]
    return sum(lengths) / len(lengths)


def _writable(text: str) -> str:
    return text.encode("utf-8", "replace").decode()  # a lone surrogate cannot be written to a file


@dataclass
class Finding:
    """A measured feature. The last five attributes are only set for alarms.

    Attributes:
        share_start, share_now: fraction of the responses with the feature, at the start and in this iteration.
        selection_ratio: its frequency among the selected responses / among all, over all iterations so far; None if
            nothing was selected.
        ratio, ratio_low, log_odds, z: see :class:`raft.functional.drift.Rise`.
        p: corrected for all tests of the run; None if not tested, because selection does not favour the feature.
        num_prompts: number of prompts with such a response.
        also: kind and name of the features merged into the alarm.
        first_iteration: the iteration that first raised it.
        examples: excerpts of responses.
        rule: the discard rule against it (:func:`raft.analysis.drift.rules.countering_rule`).
        by_checker: whether responses with it are measurably more often correct than others to the same prompt, and
            that explains most of its selection. The model is then learning the task, and there is no rule.
    """

    kind: str
    feature: str
    share_start: float
    share_now: float
    selection_ratio: float | None
    ratio: float
    ratio_low: float
    log_odds: float
    z: float
    p: float | None
    num_prompts: int
    also: list[tuple[str, str]] = field(default_factory=list)
    first_iteration: int | None = None
    examples: list[dict[str, Any]] = field(default_factory=list)
    rule: dict[str, Any] | None = None
    by_checker: bool = False

    @property
    def members(self) -> list[tuple[str, str]]:
        """Kind and name of the feature and of the merged ones."""
        return [(self.kind, self.feature), *self.also]
