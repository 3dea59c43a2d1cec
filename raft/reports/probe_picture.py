"""The picture of a probe: the selected response's reward and judges against k, for each setting."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from raft.analysis.probe.findings import Findings, Point
from raft.functional.best_of_n import Estimate
from raft.reports import canvas
from raft.reports.probe_text import judge_label, solved_label, title_of

COLOURS = {"main": canvas.BLUE, "other_temperature": canvas.ORANGE, "unaided": canvas.ALL}
HEIGHT = 2.6


def draw(found: Findings, path: Path) -> None:
    """Draw one panel for each figure, with the 95% interval of the run's settings as a band."""
    from matplotlib.ticker import PercentFormatter

    solved = f"Selected responses: {solved_label(found)}"
    panels: dict[str, Callable[[Point], Estimate | None]] = {}
    panels |= {} if found.is_binary else {"Reward of the selected response": lambda point: point.reward}
    panels |= {solved: lambda point: point.solved} if found.solving else {}
    panels |= {
        f"Selected responses: {judge_label(name, found)}".replace("$", r"\$"): _judge(name) for name in found.judges
    }
    figure, all_axes = canvas.new_figure([HEIGHT] * len(panels))
    for axes, (title, read) in zip(all_axes, panels.items(), strict=True):
        for name, setting in found.settings.items():
            points = {point.k: estimate for point in setting.curve if (estimate := read(point))}
            means, lows, highs = ([getattr(one, part) for one in points.values()] for part in ("mean", "low", "high"))
            axes.plot([*points], means, color=COLOURS[name], marker="o", markersize=4, label=title_of(name, found))
            if name == "main":
                axes.fill_between([*points], lows, highs, color=COLOURS[name], alpha=0.12, linewidth=0)
        canvas.dress(axes, title)
        if title == solved:
            axes.set_ylim(-0.03, 1.03)
            axes.yaxis.set_major_formatter(PercentFormatter(1))
    ks = [point.k for point in found.main.curve]
    all_axes[0].legend(frameon=False, fontsize=9)
    all_axes[-1].set_xscale("log", base=2)
    all_axes[-1].set_xticks(ks, [*map(str, ks)])
    all_axes[-1].minorticks_off()
    all_axes[-1].set_xlabel("k, responses to select from")
    canvas.save(figure, path)


def _judge(name: str) -> Callable[[Point], Estimate | None]:
    return lambda point: point.judges.get(name)
