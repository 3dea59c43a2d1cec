"""The record of an iteration: its metrics in the run's files, and whatever describes them on the screen."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from raft.core import distributed
from raft.core.progress import tqdm
from raft.onpolicy._collecting.rounds import round_metrics
from raft.onpolicy._measuring.metrics import episode_metrics, iteration_metrics, source_metrics
from raft.onpolicy._records import unsolved
from raft.onpolicy._records.progress import Progress
from raft.onpolicy.config import OnPolicyConfig
from raft.rollout.samples import POLICY, Sample
from raft.runs.files import read_jsonl
from raft.runs.run_directory import RunDirectory


class Reporter(Protocol):
    """Describes a run on the screen, in plots and in text files."""

    @property
    def plots_due(self) -> bool:
        """Whether to redraw the curves now."""

    def iteration(self, iteration: int, metrics: Mapping[str, Any]) -> tuple[Mapping[str, float], str]:
        """Additional metrics of an iteration whose samples are on disk, and a text for the screen."""

    def draw(self) -> None:
        """Draw the curves of all metrics so far."""

    def finish(self, progress: Mapping[str, Any]) -> None:
        """Write the summary of a finished run."""


def report_iteration(
    reporter: Reporter,
    directory: RunDirectory,
    config: OnPolicyConfig,
    clock: Progress,
    samples: Sequence[Sample],
    known: Mapping[str, Any],
    result: dict[str, Any],
) -> None:
    """Complete the ``known`` metrics of ``clock.iteration``, add them to ``result``, and log, print and draw them."""
    with clock.timed("metrics"):
        own = [sample for sample in samples if sample.source == POLICY]
        metrics = iteration_metrics(samples) | source_metrics(own) | episode_metrics(own)
        metrics |= round_metrics(config, own) | dict(known)
    with clock.timed("drift"):
        further, text = reporter.iteration(clock.iteration, metrics)
    metrics |= dict(further) | clock.new_seconds()
    result |= metrics
    directory.log({"iteration": clock.iteration, **metrics})
    directory.write_json(f"{directory.iteration(clock.iteration)}/metrics.json", metrics)
    if record := unsolved.record_of(clock.iteration, samples):
        directory.write_json(f"{directory.iteration(clock.iteration)}/{unsolved.FILE}", record)
    tqdm.write(text)
    if reporter.plots_due and clock.iteration != config.raft.num_raft_iteration:  # the end of the run draws too
        with clock.timed("plots"):
            reporter.draw()


def say(directory: RunDirectory, text: str) -> None:
    """Print a line on rank 0, above the progress bars and after the lines that the backlog still holds."""
    if distributed.is_main():
        directory.backlog.add(tqdm.write, text)


def read_metrics_of(directory: RunDirectory, iteration: int) -> dict[str, Any]:
    """Read an iteration's metrics, also of its evaluation, from metrics.jsonl, where null stands for NaN."""
    rows = read_jsonl(directory.path / "metrics.jsonl") if distributed.is_main() else []
    found = {name: value for row in rows if row.get("iteration") == iteration for name, value in row.items()}
    found = {name: value for name, value in found.items() if name not in ("iteration", "time")}
    return {name: math.nan if value is None else value for name, value in found.items()}


def with_group(metrics: Mapping[str, Any]) -> dict[str, Any]:
    """Metrics of a step as ``group/name``: the policy's are ``train/``, other engines' have their group already."""
    return {name if "/" in name else f"train/{name}": value for name, value in metrics.items()}
