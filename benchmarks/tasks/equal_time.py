"""Accuracy on WikiSQL over minutes: RAFT with its defaults against TRL's GRPOTrainer with a searched learning rate.

    .venv-benchmarks/bin/python benchmarks/tasks/equal_time.py --data DIRECTORY

benchmarks/equal_time.md describes the method. The same command continues after an interruption.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import numpy as np

if (root := str(Path(__file__).resolve().parents[2])) not in sys.path:  # run as a script
    sys.path.insert(0, root)

from benchmarks.learning import bits, difference, print_table
from benchmarks.tasks import published
from benchmarks.tasks.timed_runs import MARKS, Clock, timed, train_with_trl
from benchmarks.tasks.trial import TASKS, Result, Trial
from raft.reports import canvas
from raft.runs.files import write_json

TRL, RAFT = "trl", published.RAFT
NAMES = {TRL: "TRL's GRPO", RAFT: "RAFT"}
RATES = (1e-5, 3e-5, 1e-4)
Curves = dict[str, list[list[Result]]]  # by method, seed and mark


def trained_with_trl(trial: Trial, rate: float, seed: int) -> str:
    """Run TRL, unless that run exists; return its name."""
    name = f"{TRL}-{rate}-{seed}"
    trial.once(f"training-{name}", partial(timed, train_with_trl, trial, Clock(MARKS, trial.folder / name), rate, seed))
    return name


def at_mark(trial: Trial, name: str, mark: int, part: str = "test") -> Result:
    """Let the last adapter of a run before a mark answer, and add the time and the prompts that it took."""
    result = f"mark-{part}-{name}-{mark}"
    answer = partial(trial.served, result, trial.folder / name / str(mark), part)
    return trial.once(result, answer) | trial.results()[f"training-{name}"]["marks"][str(mark)]


def best_rate(trial: Trial) -> float:
    """Make a whole run of TRL at each rate, and compare their ends on the validation rows."""
    ends = {rate: at_mark(trial, trained_with_trl(trial, rate, 0), len(MARKS) - 1, "validation") for rate in RATES}
    return max(ends, key=lambda rate: ends[rate]["right"].count("1"))


def curve(trial: Trial, method: str, seed: int) -> list[Result]:
    """Train, and test RAFT at both marks and TRL at its end."""
    if method == TRL:
        return [at_mark(trial, trained_with_trl(trial, best_rate(trial), seed), len(MARKS) - 1)]
    published.measure(trial, RAFT, [seed])
    return [at_mark(trial, f"{RAFT}-{seed}", mark) for mark in range(len(MARKS))]


def report(curves: Curves) -> None:
    """Print each method's accuracy at its marks, and the difference to the first method's at its end."""
    goal, lines = bits([run[-1]["right"] for run in next(iter(curves.values()))]), []
    for method, runs in curves.items():
        for marks in zip(*runs, strict=True):
            right = bits([mark["right"] for mark in marks])
            minutes, prompts = (np.mean([mark[name] for mark in marks]) for name in ("minutes", "prompts"))
            by_seed = ", ".join(f"{accuracy:.1%}" for accuracy in right.mean(1))
            lines.append((NAMES[method], f"{minutes:.1f}", f"{prompts:.0f}", by_seed, difference(right, goal)))
    print_table(("", "minutes", "prompts", "accuracy by seed", "points above the first row"), *lines)


def draw(curves: Curves, before: Result, path: Path) -> None:
    """Draw the mean accuracy over time, and each seed's."""
    figure, (axes,) = canvas.new_figure([3.2])
    for method, runs in curves.items():
        colour = canvas.VERMILION if method == TRL else canvas.BLUE
        x = np.array([[0, *(mark["minutes"] for mark in run)] for run in runs])
        y = np.array([100 * bits([mark["right"] for mark in (before, *run)]).mean(1) for run in runs])
        axes.plot(x.T, y.T, color=colour, alpha=0.25, linewidth=0.9)
        axes.plot(x.mean(0), y.mean(0), "o-", color=colour, label=NAMES[method])
    canvas.dress(axes, "WikiSQL: test rows solved, % (pale: single seeds)")
    axes.set(xlabel="minutes on one CPU thread, loading included")
    axes.legend(frameon=False, ncols=2, loc="lower right", fontsize=9)
    canvas.save(figure, path)


def main(arguments: Sequence[str] | None = None) -> None:
    """Run, draw, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--data", type=Path, required=True)
    parser.add_argument("--methods", nargs="+", choices=NAMES, default=[*NAMES])
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1])
    parser.add_argument("--runs_dir", type=Path, default=Path("output_models"))
    parser.add_argument("--results_dir", type=Path, default=Path("benchmarks/results"))
    options = parser.parse_args(arguments)
    trial = Trial.prepared(TASKS["wikisql"], options.data, options.runs_dir / "equal_time")  # in fp32, as TRL
    curves = {method: [curve(trial, method, seed) for seed in options.seeds] for method in options.methods}
    before = published.untrained(trial)
    write_json(options.results_dir / "equal_time-wikisql.json", trial.results())
    draw(curves, before, options.results_dir / "equal_time.png")
    report(curves)


if __name__ == "__main__":
    main()
