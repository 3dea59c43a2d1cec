"""Held-out accuracy over minutes on public tasks: RAFT against TRL's GRPOTrainer, and RAFT's settings.

    .venv-benchmarks/bin/python benchmarks/tasks/equal_time.py --data DIRECTORY

benchmarks/equal_time.md describes the method. The same command continues after an interruption.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

if (root := str(Path(__file__).resolve().parents[2])) not in sys.path:  # run as a script
    sys.path.insert(0, root)

from benchmarks.learning import SEARCH_SEED, bits, difference, once, print_table
from benchmarks.speed.iteration import cpu_model, version
from benchmarks.tasks.timed_runs import COURSES, RAFT, SETTINGS, TRL, Course, baselines, prepare, race, solved
from raft.reports import canvas
from raft.runs.files import write_json

Run = dict[str, Any]
COSTS = ("minutes", "tokens", "steps")
WHOLE_RUN = 10**6  # minutes


def search(course: Course, method: str, rates: Sequence[float], folder: Path) -> list[Run]:
    """Try each learning rate for a part of the method's time, with a seed of its own, on the validation rows."""
    marks = [course.search_minutes / (1 if method == TRL else 2)]
    arguments = [(course, method, rate, SEARCH_SEED, marks, "validation") for rate in rates]
    return [once(folder / f"{method}-rate-{one[2]}.json", race, *one) for one in arguments]


def against_trl(course: Course, options: argparse.Namespace) -> dict[str, Any]:
    """Search and run each method on one task."""
    folder = course.folder / "results"
    results: dict[str, Any] = {"trl": version("trl"), "search": {}, "runs": {}}
    results["before"] = once(folder / "before.json", solved, course, course.model, "test")
    if course.warm_up_rows:  # the data has whole responses
        results["baselines"] = once(folder / "baselines.json", baselines, course)
    for method in options.methods:
        tried = results["search"][method] = search(course, method, options.rates, folder)
        rate = max(tried, key=lambda run: "".join(run["right"]).count("1"))["rate"]
        name, marks = f"{method}-{rate}", course.marks(method)
        results["runs"][method] = [
            once(folder / f"{name}-{seed}.json", race, course, method, rate, seed, marks, "test")
            for seed in options.seeds
        ]
    return results


def print_race(results: dict[str, Any]) -> None:
    """Print each method's accuracy at its marks, and the difference to the first method's at its last."""
    runs, lines = results["runs"], []
    goal = bits([run["right"][-1] for run in next(iter(runs.values()))])
    for method, found in runs.items():
        for number in range(len(found[0]["marks"])):
            right, counts = bits([run["right"][number] for run in found]), [run["counts"][number] for run in found]
            minutes, steps = (np.mean([one[name] for one in counts]) for name in ("minutes", "steps"))
            by_seed = ", ".join(f"{accuracy:.1%}" for accuracy in right.mean(1))
            cells = (f"{minutes:.1f}", f"{steps:.0f}", by_seed, f"{right.mean():.1%}", difference(right, goal))
            lines.append((method, found[0]["rate"], *cells))
    print(f"before training: {bits([results['before']]).mean():.1%}")
    for name, solved_rows in results.get("baselines", {}).items():
        print(f"{name}: {bits([solved_rows]).mean():.1%}")
    print_table(
        ("", "learning rate", "minutes", "steps", "by seed", "mean", "points above the first method's end"), *lines
    )


def draw(by_task: dict[str, dict[str, Any]], path: Path) -> None:
    """Draw the mean accuracy over time, and each seed's."""
    figure, panels = canvas.new_figure([2.8] * len(by_task))
    for axes, (task, results) in zip(panels, by_task.items(), strict=True):
        before = 100 * bits([results["before"]]).mean()
        for method, runs in results["runs"].items():
            colour = canvas.VERMILION if method == TRL else canvas.BLUE
            x = np.array([[0, *(counts["minutes"] for counts in run["counts"])] for run in runs])
            y = np.array([[before, *100 * bits(run["right"]).mean(1)] for run in runs])
            axes.plot(x.T, y.T, color=colour, alpha=0.25, linewidth=0.9)
            axes.plot(x.mean(0), y.mean(0), "o-", color=colour, label=method)
        canvas.dress(axes, f"{task}: test rows solved, % (pale: single seeds)")
        axes.set(xlabel="minutes on one CPU thread, loading included", ylim=(0, None))
        axes.legend(frameon=False, ncols=2, loc="lower right", fontsize=9)
    canvas.save(figure, path)


def of_settings(course: Course, names: Sequence[str], seeds: Sequence[int]) -> dict[str, Any]:
    """Make a whole run with each setting, and test its model on the validation rows, since defaults are chosen here."""
    folder = course.folder / "results"
    runs = {
        name: [
            once(folder / f"{name}-{seed}.json", race, course, name, 0, seed, [WHOLE_RUN], "validation")
            for seed in seeds
        ]
        for name in names
    }
    return {"before": once(folder / "before-validation.json", solved, course, course.model, "validation"), "runs": runs}


def print_settings(results: dict[str, Any]) -> None:
    """Print the costs and the accuracy of each setting."""
    lines = []
    first = bits([run["right"][0] for run in next(iter(results["runs"].values()))])
    for name, runs in results["runs"].items():
        minutes, tokens, steps = (np.mean([run["counts"][0][key] for run in runs]) for key in COSTS)
        right = bits([run["right"][0] for run in runs])
        costs = (f"{minutes:.1f}", f"{tokens:,.0f}", f"{steps:.0f}")
        lines.append((name, *costs, f"{right.mean():.1%}", difference(right, first)))
    print(f"before training: {bits([results['before']]).mean():.1%}")
    print_table(("", "minutes", "sampled tokens", "steps", "accuracy", "points above the first"), *lines)


def main(arguments: Sequence[str] | None = None) -> None:
    """Run, draw, and print the tables."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--data", type=Path, required=True)
    parser.add_argument("--tasks", nargs="+", choices=COURSES, default=["banking77", "ifeval"])
    parser.add_argument("--methods", nargs="+", choices=(TRL, RAFT), default=[TRL, RAFT])
    parser.add_argument(
        "--settings", nargs="*", choices=SETTINGS, help="compare these, or all, in place of the methods"
    )
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--rates", type=float, nargs="+", default=[1e-4, 3e-4, 1e-3])
    parser.add_argument("--runs_dir", type=Path, default=Path("output_models"))
    parser.add_argument("--results_dir", type=Path, default=Path("benchmarks/results"))
    options, by_task = parser.parse_args(arguments), {}
    for task in options.tasks:
        course = prepare(COURSES[task], options.data, (options.runs_dir / "equal_time" / task).resolve())
        if options.settings is None:
            results = by_task[task] = against_trl(course, options)
            print_race(results)
        else:
            results = of_settings(course, options.settings or [*SETTINGS], options.seeds)
            print_settings(results)
        name = "equal_time" if options.settings is None else "settings"
        write_json(options.results_dir / f"{name}-{task}.json", {"cpu": cpu_model(), **results})
    if by_task:
        draw(by_task, options.results_dir / "equal_time.png")


if __name__ == "__main__":
    main()
