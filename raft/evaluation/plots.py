"""The style of all matplotlib plots: colours, axes, and labels at the ends of curves."""

import math
import os
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from raft.evaluation.metrics_log import has_number

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure


# The colour-blind safe palette of Okabe and Ito. Each series, such as HELD_OUT, has the same colour in every plot.
BLUE, ORANGE, GREEN, VERMILION = "#0072B2", "#E69F00", "#009E73", "#D55E00"
SKY, PURPLE, YELLOW, INK, GRID = "#56B4E9", "#CC79A7", "#F0E442", "#333333", "#E3E3E3"
PHASE_COLOURS = (BLUE, ORANGE, GREEN, PURPLE, SKY, VERMILION, YELLOW, "#7A7A7A")
SELECTED, HELD_OUT, ALL, TRAIN = ORANGE, BLUE, "#7A7A7A", GREEN

SMOOTHED_FROM = 40  # minimum number of points to smooth a noisy curve
LABEL_HEIGHT = 0.29  # inches

Curve = tuple[str, str, list[int], list[float]]  # label, colour, x, y


def new_figure(heights: Sequence[float]) -> tuple[Figure, list[Axes]]:
    """Create a figure of stacked panels with a common x axis, heights in inches, without pyplot's global state."""
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7.2, 0.8 + sum(heights)), dpi=150, layout="constrained")
    FigureCanvasAgg(figure)  # attaches itself to the figure
    rows = figure.subplots(len(heights), 1, sharex=True, squeeze=False, height_ratios=list(heights))
    return figure, [row[0] for row in rows]


def draw_curves(
    axes: Axes, title: str, curves: Sequence[Curve], *, height: float, labelled: bool = True, smooth: bool = False
) -> None:
    """Draw the curves that have a finite value. With ``smooth``, a long curve is pale under its moving average.

    Args:
        height: the panel's height in inches, to space the curve labels.
    """
    drawn_x = []
    for label, colour, x, y in curves:
        if not has_number(y):
            continue
        drawn_x += x
        is_long = len(y) >= SMOOTHED_FROM
        style: dict[str, Any] = {"color": colour, "marker": "" if is_long else "o", "markersize": 4}
        if is_long and smooth:
            axes.plot(x, y, label=label, alpha=0.3, linewidth=0.9, zorder=2, **style)
            axes.plot(x, _smoothed(y), label=f"_{label}, smoothed", linewidth=1.8, zorder=3, **style)
        else:
            axes.plot(x, y, label=label, linewidth=1.8, zorder=3, **style)
    dress(axes, title)
    set_ticks(axes, drawn_x)
    if labelled:
        label_ends(axes, height)


def dress(axes: Axes, title: str, size: float = 11) -> None:
    """Set the title and style the grid and the axes; ``size`` is the font size of the title."""
    axes.set_title(title, loc="left", fontsize=size, color=INK, pad=10)
    axes.spines[["top", "right"]].set_visible(False)
    axes.spines[["left", "bottom"]].set_color("#999999")
    axes.tick_params(colors=INK, labelsize=size - 2, length=3)
    axes.xaxis.label.set_color(INK)
    axes.yaxis.label.set_color(INK)
    axes.grid(True, color=GRID, linewidth=0.7)
    axes.set_axisbelow(True)


def set_ticks(axes: Axes, x: Sequence[float]) -> None:
    """Restrict the ticks to integers, such as iterations, for curves over ``x``."""
    from matplotlib.ticker import MaxNLocator

    axes.xaxis.set_major_locator(MaxNLocator(nbins=12, integer=True, min_n_ticks=1))
    if len(set(x)) == 1:
        axes.set_xlim(x[0] - 0.8, x[0] + 0.8)


def label_ends(axes: Axes, height: float) -> None:
    """Label the curves in the right margin at the height of their last value, without overlap.

    The smoothed version of a curve replaces the raw one. ``height`` is the panel's height in inches.
    """
    # `draw_curves` names a smoothed line "_LABEL, smoothed" and draws it last, so it overwrites LABEL in this dict.
    curves = {str(line.get_label()).strip("_").removesuffix(", smoothed"): line for line in axes.get_lines()}
    low, high = axes.get_ylim()
    ends = []  # (position from 0 at the bottom to 1 at the top, text, colour)
    for label, line in curves.items():
        values = np.asarray(line.get_ydata(), dtype=np.float64)
        value = float(values[np.isfinite(values)][-1])
        text = f"{label}  {short(value)}".replace(" -", " \N{MINUS SIGN}")
        ends.append(((value - low) / (high - low), text, line.get_color()))
    ends.sort()
    positions = spread([position for position, _, _ in ends], gap=LABEL_HEIGHT / height)
    for (_, text, colour), y in zip(ends, positions, strict=True):
        axes.text(1.02, y, text, color=colour, transform=axes.transAxes, va="center", fontsize=9.5, weight="bold")


def spread(heights: Sequence[float], gap: float) -> list[float]:
    """Move ascending heights so that neighbours are at least ``gap`` apart: [5, 5, 20], gap 2 -> [4, 6, 20]."""
    groups: list[list[float]] = []  # overlapping neighbours form a group, which is centred on their mean

    def bottom(group: Sequence[float]) -> float:
        """Return the new height of a group's lowest member."""
        return sum(group) / len(group) - gap * (len(group) - 1) / 2

    for height in heights:
        groups.append([height])
        # Merge the last two groups for as long as they overlap.
        while len(groups) > 1 and bottom(groups[-2]) + gap * len(groups[-2]) > bottom(groups[-1]):
            last = groups.pop()
            groups[-1] += last
    return [bottom(group) + gap * i for group in groups for i in range(len(group))]


def short(value: float) -> str:
    """Format a number with two decimals, or two significant digits if it is small."""
    return f"{value:.2f}" if value == 0 or abs(value) >= 0.095 else f"{value:.2g}"


def scientific(value: float, _: object = None) -> str:
    """Format a tick as 2e-5; matplotlib would print the exponent into the title."""
    return np.format_float_scientific(float(f"{value:.3g}"), trim="-", exp_digits=1) if value else "0"


def _smoothed(values: Sequence[float]) -> list[float]:
    """Compute a centred moving average over a twentieth of the points, ignoring NaN."""
    half = max(2, len(values) // 40)
    means = []
    for i in range(len(values)):
        window = [value for value in values[max(0, i - half) : i + half + 1] if math.isfinite(value)]
        means.append(sum(window) / len(window) if window else math.nan)
    return means


def save(figure: Figure, path: Path) -> None:
    """Save a PNG atomically, so that viewers never see a partial file."""
    path.parent.mkdir(parents=True, exist_ok=True)
    partial = path.with_name(path.name + ".part")
    try:
        figure.savefig(partial, format="png")
        os.replace(partial, path)
    finally:
        partial.unlink(missing_ok=True)
