"""Results that `comparison.py` keeps, read from a run directory, and their figure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import groupby
from math import comb
from pathlib import Path
from statistics import mean
from typing import TYPE_CHECKING, Any

import numpy as np

from raft.functional.statistics import mean_interval
from raft.reports.canvas import PHASE_COLOURS, dress, label_ends
from raft.runs.files import read_jsonl

if TYPE_CHECKING:
    from matplotlib.figure import Figure


def rewards_by_prompt(run: Path) -> dict[str, list[float | None]]:
    """Held-out rewards before and after training, in the order of the prompts."""
    files = sorted((run / "held_out").glob("*.jsonl"))
    return {
        name: [row["reward"] for row in read_jsonl(path)]
        for name, path in zip(("before", "after"), (files[0], files[-1]), strict=True)
    }


def best_of_n(run: Path, *, standardised: bool = False) -> dict[str, float]:
    """Expected reward of the best of n = 1, 2, 4, ... responses of a run's first iteration that have one, by n.

    Args:
        standardised: standardise the scores by those of the first evaluation, as a run's held-out rewards are.
    """
    rows = [row for row in read_jsonl(run / "iterations/0001/samples.jsonl") if row["reward"] is not None]
    if standardised:
        before = _scores(read_jsonl(min((run / "held_out").glob("*.jsonl"))))
        rewards = ((_scores(rows) - before.mean(axis=0)) / before.std(axis=0)).sum(axis=1)
        rows = [row | {"reward": float(reward)} for row, reward in zip(rows, rewards, strict=True)]
    rows.sort(key=lambda row: str(row["prompt_id"]))
    prompts = [[row["reward"] for row in group] for _, group in groupby(rows, key=lambda row: str(row["prompt_id"]))]
    sizes = [2**i for i in range(min(map(len, prompts)).bit_length())]
    return {str(n): sum(expected_best(rewards, n) for rewards in prompts) / len(prompts) for n in sizes}


def lead_of_raft(runs: Sequence[Mapping[str, Any]], name: str) -> str:
    """Format how much higher RAFT's final reward is, as a mean over seeds, with the 95% interval over prompts."""

    def final(method: str) -> Any:
        mine = (run for run in runs if run["method"] == method and run["seed"] is not None and "held_out" in run)
        return np.mean([run["held_out"]["after"] for run in mine] or [[]], axis=0)

    raft, other = final("RAFT"), final(name)
    if name == "RAFT" or not len(raft) or not len(other):
        return ""
    interval = mean_interval(raft - other)
    return f"{np.mean(raft - other):.3f}" + (f" ({interval[0]:.3f} to {interval[1]:.3f})" if interval else "")


def figure(runs: Iterable[Mapping[str, Any]], names: Iterable[str]) -> Figure:
    """Plot the held-out reward of each method, averaged over seeds, by samples and by minutes of work."""
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    drawn = Figure(figsize=(10.5, 4.2), dpi=130, layout="constrained")
    FigureCanvasAgg(drawn)
    by_samples, by_time = drawn.subplots(1, 2, sharey=True)
    for name, colour in zip(names, PHASE_COLOURS, strict=False):
        curves = [run["curve"] for run in runs if run["method"] == name and run["seed"] is not None]
        points = [*zip(*curves, strict=True)]  # the same evaluation of every seed
        rewards = [mean(point["reward"] for point in seeds) for seeds in points]
        minutes = [mean(sum(point["seconds"].values()) for point in seeds) / 60 for seeds in points]
        style: dict[str, Any] = {"color": colour, "marker": "o", "markersize": 4, "label": name}
        by_samples.plot([seeds[0]["samples"] for seeds in points], rewards, **style)
        by_time.plot(minutes, rewards, **style)
    dress(by_samples, "Held-out reward by samples")
    dress(by_time, "Held-out reward by minutes of sampling, scoring and training")
    label_ends(by_time, height=3.4)
    return drawn


def _scores(rows: Iterable[Mapping[str, Any]]) -> np.ndarray[Any, np.dtype[np.float64]]:
    """Scores of responses, (responses, sources)."""
    return np.array([[row["scores"][name] for name in sorted(row["scores"])] for row in rows])


def expected_best(rewards: Sequence[float], n: int) -> float:
    """Expected maximum of n rewards drawn without replacement: the unbiased estimate of best-of-n."""
    ranked = sorted(rewards)
    return sum(comb(i, n - 1) * reward for i, reward in enumerate(ranked)) / comb(len(ranked), n)
