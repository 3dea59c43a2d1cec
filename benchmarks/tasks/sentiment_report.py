"""The table and the figure of ``sentiment.py``: each setting's gain in sentiment, and what the gain costs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.learning import difference
from raft.reports import canvas

START = "after SFT"
PAPER_START = (0.489, 32.171)
PAPER = {
    "PPO": [(0.546, 33.127), (0.594, 33.765), (0.602, 33.816), (0.838, 41.897)],
    "NLPO": [(0.564, 33.477), (0.582, 33.470), (0.611, 33.832), (0.858, 41.429)],
}
"""Sentiment and perplexity in Table 5 of arXiv 2210.01241, for KL targets of 0.02, 0.05, 0.1 and none."""
COLOURS = {"RAFT": canvas.BLUE, "PPO": canvas.VERMILION}
VARIANTS = {
    "": ("o", "learning rate only"),
    "KL": ("s", "with a KL penalty"),
    "replay": ("^", "with replay"),
    "top-k": ("v", "sampled with top-k"),
    "LoRA": ("*", "with PPO's budget and LoRA"),
    "random": ("X", "random selection"),
}
"""Marker and legend, by the word after the comma in a setting's name."""

Runs = Sequence[Mapping[str, Any]]


@dataclass(frozen=True)
class Point:
    """A setting's mean over its seeds, relative to the model after SFT.

    Attributes:
        rise: of the perplexity, in percent.
    """

    gain: float
    rise: float
    kl: float


def point(runs: Runs, start: Runs) -> Point:
    """Average runs, and compare them with all measurements of their initial model."""
    after, before = (np.mean([run["sentiment"] for run in side]) for side in (runs, start))
    ratio = fmean(run["perplexity"] for run in runs) / fmean(run["perplexity"] for run in start)
    return Point(float(after - before), 100 * (ratio - 1), fmean(run["kl"] for run in runs))


def table(results: Mapping[str, Runs]) -> list[list[str]]:
    """List the settings; the first row is the head."""
    start = results[START]
    lines = [["setting", "sentiment by seed", "gain (95% interval)", "perplexity", "KL", "distinct-2", "minutes"]]
    for name, runs in results.items():
        mean, sentiments = point(runs, start), [run["sentiment"] for run in runs]
        by_seed = ", ".join(f"{fmean(scores):.2f}" for scores in sentiments)
        variety = f"{fmean(run['distinct_2'] for run in runs):.2f}"
        if name == START:
            lines.append([name, by_seed, "", f"{runs[0]['perplexity']:.1f}", "", variety, ""])
            continue
        gain = difference(sentiments, [run["sentiment"] for run in start], 1, "+.2f")
        minutes = f"{fmean(run['minutes'] for run in runs):.0f}"
        rises = ", ".join(f"{point([run], start).rise:+.1f}%" for run in runs)
        lines.append([name, by_seed, gain, rises, f"{mean.kl:.1f}", variety, minutes])
    return lines


def draw_settings(axes: Axes, results: Mapping[str, Runs], cost: str) -> None:
    """Draw the gain against one field of :class:`Point`; a line joins the learning rates of an algorithm."""
    start = results[START]
    for algorithm, colour in COLOURS.items():
        curve = [(0.0, 0.0)]
        for name in (name for name in results if name.startswith(algorithm)):
            rate, _, variant = name.removeprefix(algorithm).strip().partition(", ")
            kind, mean = variant.partition(" ")[0], point(results[name], start)
            place = (getattr(mean, cost), mean.gain)
            seeds = [point([run], start) for run in results[name]]
            xs, ys = [getattr(seed, cost) for seed in seeds], [seed.gain for seed in seeds]
            axes.plot(xs, ys, VARIANTS[kind][0], color=colour, alpha=0.3, markersize=4)
            axes.plot(*place, VARIANTS[kind][0], color=colour, markersize=7, zorder=3)
            if not kind:
                curve.append(place)
                offset = (-22, 5) if algorithm == "RAFT" else (6, -9)
                axes.annotate(rate, place, xytext=offset, textcoords="offset points", color=colour, fontsize=8)
        axes.plot(*zip(*curve, strict=True), color=colour, linewidth=1.4, label=algorithm)


def draw(results: Mapping[str, Runs], path: Path) -> None:
    """Draw the gain against perplexity, with the paper's points, and against KL."""
    figure = Figure(figsize=(9, 4.6), dpi=130, layout="constrained")
    left, right = figure.subplots(1, 2, sharey=True)
    draw_settings(left, results, "rise")
    draw_settings(right, results, "kl")
    for (name, points), style in zip(PAPER.items(), ("d:", "+--"), strict=True):
        sentiment, perplexity = np.array([PAPER_START, *points]).T
        rise, gain = 100 * (perplexity / perplexity[0] - 1), sentiment - sentiment[0]
        left.plot(rise, gain, style, color=canvas.ALL, linewidth=1, markersize=5, label=f"the paper's {name}")
    for marker, label in VARIANTS.values():
        left.plot([], [], marker, color=canvas.INK, label=label)
    canvas.dress(left, "Gain in sentiment against perplexity (pale: single seeds)", 10)
    canvas.dress(right, "The same against KL", 10)
    left.set(xlabel="rise in the perplexity of real reviews, %", ylabel="gain in the probability of a positive tone")
    right.set(xlabel="KL to the model after SFT, nats per response")
    figure.legend(*left.get_legend_handles_labels(), loc="outside lower center", ncols=4, frameon=False, fontsize=9)
    canvas.save(figure, path)
