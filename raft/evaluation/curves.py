"""Draw a run's metrics.jsonl as PNG files, such as plots/reward.png and plots/loss.png.

``FIGURES`` has a function for each file. It returns a matplotlib figure, or None if the run has no data for it.
A figure is a stack of *panels*, each with curves of (label, colour, key in metrics.jsonl). Its x axis, ``axis``, is
"iterations" or "steps" (of the optimizer).

A *judge* scores the held-out responses in addition to the reward. A *gain* is a score's change since iteration 0, in
standard deviations. ``reward_is_verdict`` is true if the reward only says whether a response is correct.
"""

import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from raft.algorithms.loop.metrics import reward_is_verdict
from raft.evaluation.charts import ACCURACY, GAIN_TITLE, REWARD, Panel, PanelCurve, panels_of, timed_phases
from raft.evaluation.metrics_log import Metrics, has_number, number, read_metrics
from raft.evaluation.plots import (
    ALL,
    HELD_OUT,
    PHASE_COLOURS,
    draw_curves,
    dress,
    label_ends,
    new_figure,
    save,
    scientific,
    set_ticks,
)
from raft.rollout.samples import read_samples

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

PANEL_HEIGHT, SMALL_PANEL_HEIGHT = 3.6, 2.6  # inches


def draw_align_curves(run_dir: str | Path, *, only_reward: bool = False) -> list[Path]:
    """Draw the plots of a run of ``raft align`` or ``raft ppo``, and return their files."""
    return _draw(Path(run_dir), ["reward"] if only_reward else FIGURES)


def draw_training_curves(run_dir: str | Path) -> list[Path]:
    """Draw the plots of a run of ``raft sft``, ``raft reward`` or ``raft dpo``, and return their files."""
    return _draw(Path(run_dir), ["loss", "preferences"])


def _draw(run_dir: Path, names: Iterable[str]) -> list[Path]:
    metrics = read_metrics(run_dir / "metrics.jsonl")
    if "held_out/accuracy" in metrics.keys("iterations"):
        files = sorted(run_dir.glob("held_out/*.jsonl"))
        first_and_last = [sample for file in {*files[:1], *files[-1:]} for sample in read_samples(file)]
        metrics.reward_is_verdict = reward_is_verdict(first_and_last)
    written = []
    for name in names:
        figure = FIGURES[name](metrics)
        if figure is not None:
            path = run_dir / "plots" / f"{name}.png"
            save(figure, path)
            written.append(path)
    return written


def reward_figure(metrics: Metrics) -> Figure | None:
    """Plot the mean reward of all, selected and held-out samples, with held-out judges in a second panel.

    If the reward only says whether a response is correct, the figure shows the accuracy instead.
    """
    title, curves, interval_key = "Mean reward", REWARD, "held_out/reward_ci95"
    if metrics.reward_is_verdict:
        title, curves, interval_key = "Fraction of correct answers", ACCURACY, "held_out/accuracy_ci95"
    intervals = _intervals(metrics, interval_key)
    if intervals:
        title += ", held-out with 95% interval"

    def draw_background(axes: Axes) -> None:
        """Mark where the run switched to its second algorithm, if it did, and shade the held-out intervals."""
        logged_iterations, has_switched = metrics.series("iterations", "algorithm/switched")
        if 1 in has_switched:  # 0 in the iterations of the first algorithm, 1 in those of the second
            x = logged_iterations[has_switched.index(1)] - 0.5
            axes.axvline(x, color="grey", linestyle=":", linewidth=1)
            axes.text(x, 0.02, " second algorithm", color="grey", transform=axes.get_xaxis_transform())
        if intervals:
            iterations, lows, highs = zip(*intervals, strict=True)
            axes.fill_between(iterations, lows, highs, color=HELD_OUT, alpha=0.13, linewidth=0, zorder=1)
            axes.vlines(iterations, lows, highs, color=HELD_OUT, linewidth=1.2, alpha=0.75, zorder=2)

    panels = [Panel(title, curves, PANEL_HEIGHT), Panel(GAIN_TITLE, _gain_curves(metrics), SMALL_PANEL_HEIGHT)]
    return _panel_figure(metrics, "iterations", panels, draw_background)


def kl_figure(metrics: Metrics) -> Figure | None:
    """Plot mean reward against KL to the reference policy, one point per iteration, with judges in a second panel."""
    name, samples_key, held_out_key = "Mean reward", "reward/all_mean", "held_out/reward_mean"
    if metrics.reward_is_verdict:
        name, samples_key, held_out_key = "Fraction of correct answers", "samples/accuracy", "held_out/accuracy"
    rewards = [
        ("all samples", ALL, _points(metrics, "kl/per_token", samples_key)),
        ("held-out", HELD_OUT, _points(metrics, "held_out/kl", held_out_key)),
    ]
    gains = [(label, colour, _points(metrics, "held_out/kl", key)) for label, colour, key in _gain_curves(metrics)]
    panels = {f"{name} over KL to the reference policy, by iteration": rewards, GAIN_TITLE: gains}
    panels = {title: curves for title, curves in panels.items() if any(points for _, _, points in curves)}
    if not panels:
        return None
    figure, all_axes = new_figure([PANEL_HEIGHT] * len(panels))
    for axes, (title, curves) in zip(all_axes, panels.items(), strict=True):
        for label, colour, points in curves:
            if points:
                iterations, kls, values = zip(*points, strict=True)
                axes.plot(kls, values, color=colour, label=label, linewidth=1.4, marker="o", markersize=4, zorder=3)
                _number_points(axes, iterations, kls, values, colour)
        dress(axes, title)
        axes.locator_params("x", nbins=8)
        axes.margins(0.06, 0.12)
        label_ends(axes, PANEL_HEIGHT)
    all_axes[-1].set_xlabel("KL to the reference policy, in nats per token")
    return figure


def _gain_curves(metrics: Metrics) -> tuple[PanelCurve, ...]:
    """List the curves of the standardised change in the reward and in each judge. Without judges there are none."""
    keys = [key for key in metrics.keys("iterations") if key.startswith("gain/")]
    colours = cycle([HELD_OUT, *(colour for colour in PHASE_COLOURS if colour != HELD_OUT)])
    return tuple((key.removeprefix("gain/"), next(colours), key) for key in keys)


def _time_figure(metrics: Metrics) -> Figure | None:
    """Plot the wall time of every iteration, stacked by phase."""
    seconds_by_phase = {}
    for phase in timed_phases(metrics.keys("iterations")):
        series = zip(*metrics.series("iterations", f"seconds/{phase}"), strict=True)
        if seconds := {iteration: value for iteration, value in series if math.isfinite(value)}:
            seconds_by_phase[phase.replace("_", " ")] = seconds
    if not seconds_by_phase:
        return None
    iterations = sorted({iteration for seconds in seconds_by_phase.values() for iteration in seconds})
    figure, (axes,) = new_figure([PANEL_HEIGHT])
    below = np.zeros(len(iterations))
    for (phase, seconds), colour in zip(seconds_by_phase.items(), cycle(PHASE_COLOURS)):
        heights = np.array([seconds.get(iteration, 0.0) for iteration in iterations])
        axes.bar(iterations, heights, 0.72, bottom=below, color=colour, edgecolor="white", linewidth=0.6, label=phase)
        below += heights
    dress(axes, "Wall time per iteration, in seconds")
    set_ticks(axes, iterations)
    axes.set_xlabel("iteration")
    axes.grid(False, axis="x")
    axes.legend(loc="center left", bbox_to_anchor=(1.01, 0.5), frameon=False, reverse=True)
    return figure


def _listed_figure(name: str, axis: str, metrics: Metrics, *, key_prefix: str = "") -> Figure | None:
    """Draw the panels that ``charts.PANELS`` lists for a figure, if any logged key starts with ``key_prefix``."""
    if not any(key.startswith(key_prefix) for key in metrics.keys(axis)):
        return None
    return _panel_figure(metrics, axis, panels_of(name))


def _figure_with_main_panel(name: str, axis: str, metrics: Metrics) -> Figure | None:
    """Draw the listed panels only if the first has data. A learning rate without a loss is not worth a file."""
    panels = panels_of(name)
    return _panel_figure(metrics, axis, panels) if _has_data(metrics, axis, panels[0]) else None


def _regex_figure(patterns: Mapping[str, str], metrics: Metrics) -> Figure | None:
    """Draw one panel per title, with the metrics that match its regex. The first capture group labels each curve.

    For example, "candidates/(.*)_reward" draws the metric "candidates/policy_reward" with the label "policy".
    """
    panels = []
    for title, pattern in patterns.items():
        matches = filter(None, (re.fullmatch(pattern, key) for key in metrics.keys("iterations")))
        colours = cycle(PHASE_COLOURS)
        curves = tuple((match[1].replace("_", " "), next(colours), match[0]) for match in matches)
        panels.append(Panel(title, curves, SMALL_PANEL_HEIGHT))
    return _panel_figure(metrics, "iterations", panels)


# The title and the regex of each panel, for :func:`_regex_figure`.
# "skills/pass@4" goes into the first panel, and every other "skills/NAME" into the second.
_SKILLS = {"pass@k on held-out prompts": "skills/(pass@.*)", "Benchmarks": "skills/(?!pass@)(.*)"}
_EPISODES = {
    "Per episode": "episodes/(turns|.*calls)",
    "Share of episodes calling, and of calls failed": "episodes/(.*)_share",
}
_CANDIDATES = {"Selected samples": "candidates/(.*)_selected", "Mean reward": "candidates/(.*)_reward"}
# The file's name without .png -> its function. The two strings in a partial are that name and the x axis.
FIGURES: dict[str, Callable[[Metrics], Figure | None]] = {
    "reward": reward_figure,
    "ranking": partial(_listed_figure, "ranking", "iterations", key_prefix="ranking/"),
    "kl": kl_figure,
    "step_size": partial(_listed_figure, "step_size", "iterations"),
    "diversity": partial(_listed_figure, "diversity", "iterations"),
    "length": partial(_listed_figure, "length", "iterations"),
    "entropy": partial(_listed_figure, "entropy", "iterations"),
    "loss": partial(_figure_with_main_panel, "loss", "steps"),
    "preferences": partial(_figure_with_main_panel, "preferences", "steps"),
    "update": partial(_listed_figure, "update", "steps", key_prefix="train/ratio"),
    "critic": partial(_figure_with_main_panel, "critic", "iterations"),
    "skills": partial(_regex_figure, _SKILLS),
    "episodes": partial(_regex_figure, _EPISODES),
    "candidates": partial(_regex_figure, _CANDIDATES),
    "time": _time_figure,
}


def _panel_figure(
    metrics: Metrics, axis: str, panels: Sequence[Panel], draw_background: Callable[[Axes], None] = lambda axes: None
) -> Figure | None:
    """Draw the panels that have data, or return None.

    Args:
        axis: "iterations" or "steps".
        draw_background: draws beneath the curves of the first panel, before their labels are placed.
    """
    panels = [panel for panel in panels if _has_data(metrics, axis, panel)]
    if not panels:
        return None
    figure, all_axes = new_figure([panel.height for panel in panels])
    draw_background(all_axes[0])
    starts_at_zero = False
    for axes, panel in zip(all_axes, panels, strict=True):
        curves = [(label, colour, *metrics.series(axis, key)) for label, colour, key in panel.curves]
        starts_at_zero |= any(0 in x for _, _, x, _ in curves)
        is_learning_rate = panel.title.startswith("Learning rate")
        draw_curves(axes, panel.title, curves, height=panel.height, labelled=not is_learning_rate, smooth=panel.smooth)
        if is_learning_rate:
            axes.yaxis.set_major_formatter(scientific)
    if axis == "steps":
        all_axes[-1].set_xlabel("optimizer step")
    else:
        all_axes[-1].set_xlabel("iteration (0: before training)" if starts_at_zero else "iteration")
    return figure


def _has_data(metrics: Metrics, axis: str, panel: Panel) -> bool:
    return any(has_number(metrics.series(axis, key)[1]) for _, _, key in panel.curves)


def _intervals(metrics: Metrics, key: str) -> list[tuple[int, float, float]]:
    """Return (iteration, low, high) for each of a metric's 95% intervals that has finite bounds."""
    intervals = []
    for iteration, record in metrics.iterations.items():
        bounds = record.get(key)
        if isinstance(bounds, list) and len(bounds) == 2 and all(map(math.isfinite, map(number, bounds))):
            intervals.append((iteration, float(bounds[0]), float(bounds[1])))
    return intervals


def _points(metrics: Metrics, x_key: str, y_key: str) -> list[tuple[int, float, float]]:
    """Return (iteration, x, y) for each iteration that has both metrics."""
    points = [(i, number(record.get(x_key)), number(record.get(y_key))) for i, record in metrics.iterations.items()]
    return [point for point in points if all(map(math.isfinite, point))]


def _number_points(
    axes: Axes, iterations: Sequence[int], xs: Sequence[float], ys: Sequence[float], colour: str
) -> None:
    """Annotate about six points, including the first and the last, with their iteration."""
    stride = math.ceil(len(iterations) / 5)
    last = len(iterations) - 1
    style: dict[str, Any] = {"textcoords": "offset points", "ha": "center", "fontsize": 8, "color": colour}
    regular = [i for i in range(0, last, stride) if last - i >= stride / 2]  # leaves space for the last label
    for i in [*regular, last]:
        axes.annotate(str(iterations[i]), (xs[i], ys[i]), xytext=(0, 5), **style)
