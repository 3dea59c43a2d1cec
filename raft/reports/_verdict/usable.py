"""The comparison during a run, which keeps a model that the verdict would call worse out of ``best/``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from raft.functional._outcome import WORSE
from raft.reports._verdict.balance import Balance
from raft.reports._verdict.sources import Sources
from raft.reports.changes import paired
from raft.reports.metrics_log import read_metrics
from raft.rollout.samples import Sample, read_samples
from raft.runs._stored_run import settings_and_sources
from raft.runs.files import json_safe


class WhyWorse:
    """Compares each evaluation of a run with its first, without the held-out judges, which never influence a run."""

    def __init__(self, run: Path) -> None:
        self._run = run
        self._first: tuple[list[Sample], Mapping[str, Any]] | None = None

    def __call__(self, iteration: int, samples: Sequence[Sample], metrics: Mapping[str, Any]) -> str | None:
        """Say why the evaluated model is worse than the initial one, or return None."""
        # The verdict and a resumed run see the samples as their file has them.
        stored = [Sample.from_json(json_safe(sample.as_json())) for sample in samples]
        if iteration == 0:
            self._first = stored, dict(metrics)
            return None
        if self._first is None:
            logged = read_metrics(self._run / "metrics.jsonl").iterations
            self._first = [*read_samples(self._run / "held_out/0000.jsonl")], logged.get(0, {})
        initial, initial_metrics = self._first
        pairs = paired(*([replace(sample, judges={}) for sample in side] for side in (initial, stored)))
        sources = Sources.of(settings_and_sources(self._run))
        balance = Balance(pairs, sources, metrics=(initial_metrics, metrics))
        if balance.outcome != WORSE:
            return None
        return f"it is worse than the initial model. {balance.finding}".rstrip(". ")
