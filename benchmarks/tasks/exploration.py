"""Runs with a checker at equal time: how many responses, and which prompts, teach a model most?

    python benchmarks/tasks/exploration.py --data DIRECTORY [--tasks svamp] [--settings model] [--seeds 0] [--test]

benchmarks/exploration.md describes the method. The same command continues after an interruption.
"""

from __future__ import annotations

import argparse
import sys
from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from itertools import product
from pathlib import Path

if (root := str(Path(__file__).resolve().parents[2])) not in sys.path:  # run as a script
    sys.path.insert(0, root)

from benchmarks.learning import bits, difference, print_table
from benchmarks.tasks.trial import NUM_TEST, ONLY_TRAINING, SEARCHED_RATE, TASKS, Result, Trial, raft, rows_of
from raft.runs.files import read_jsonl, write_json, write_jsonl

BASELINE = "sampling"
SKIPPING = "--sampling_strategy dynamic --num_samples_per_prompt {0} --max_samples_per_prompt {0}"
SETTINGS = {
    BASELINE: "--loss_distribution sampling",
    "model": "--loss_distribution model",
    "temperature-1": "--temperature 1",
    "8-skipping": f"{SKIPPING.format(8)} --temperature 1",
    "sampling+sampling": "--loss_distribution sampling",
    "sampling+16-skipping": f"{SKIPPING.format(16)} --temperature 1.2 --loss_distribution sampling",
}
"""The flags of each run. ``A+B`` is a second run, which starts from the model of ``A``."""
SIZES = {"svamp": (14, 400), "wikisql": (15, 300)}
"""The minutes of a run, and the number of validation rows."""
CURVES = ("samples/accuracy", "ranking/rewards_differ_share", "step_size/learning_rate")


def prepared(name: str, data: Path, runs: Path) -> Trial:
    """Write the rows of each part."""
    task, num_rows = TASKS[name], SIZES[name][1]
    train, validation, test = (rows_of(data, file) for file in task.files)
    train = train[num_rows if task.files[0] == task.files[1] else 0 :][:1024]
    trial = Trial(task, (runs / name).resolve())
    for part, rows in {"train": train, "validation": validation[:num_rows], "test": test[:NUM_TEST]}.items():
        write_jsonl(trial.folder / f"{part}.jsonl", [{column: row[column] for column in task.columns} for row in rows])
    return trial


def trained(trial: Trial, setting: str, seed: int) -> Result:
    """Train for the task's minutes."""
    own, run = f"{SETTINGS[setting]} {SEARCHED_RATE}", trial.folder / f"{setting}-{seed}"
    flags = [*trial.flags, *own.split(), *ONLY_TRAINING.split(), f"--max_minutes={SIZES[trial.task.name][0]}"]
    model = trial.task.model
    if "+" in setting:  # another seed draws other prompts
        model, seed = str(trial.folder / f"merged/validation-{setting.partition('+')[0]}-{seed}"), seed + 100
    flags += [f"--model_name_or_path={model}", "--use_lora", "--eval_dataset_path=validation.jsonl"]
    flags += [f"--seed={seed}", f"--output_dir={run}", "--overwrite_output_dir"]
    minutes = raft(trial.folder, "align", *flags)
    rows = [row for row in read_jsonl(run / "metrics.jsonl") if CURVES[0] in row]
    curves = {name: " ".join("-" if row.get(name) is None else f"{row[name]:.2g}" for row in rows) for name in CURVES}
    return {"minutes": round(minutes, 1), "iterations": len(rows), "mixed": num_mixed(run), **curves}


def num_mixed(run: Path) -> int:
    """Count the prompts of the last three iterations that got both a right and a wrong response."""
    verdicts = defaultdict(set)
    for file in sorted(run.glob("iterations/*/samples.jsonl"))[-3:]:
        for row in read_jsonl(file):
            verdicts[file, row["prompt_id"]].add(row.get("verdict") == "correct")
    return sum(len(found) == 2 for found in verdicts.values())


def print_results(results: dict[str, Result], part: str) -> None:
    """Print the table of a task."""
    right, lines = {}, []
    for setting in SETTINGS:
        names = [name for name in results if name.rpartition("-")[0] == f"{part}-{setting}"]
        if not names:
            continue
        right[setting] = bits([results[name]["right"] for name in names])
        runs = [results[name.replace(part, "training", 1)] for name in names]
        sizes = (", ".join(str(run[key]) for run in runs) for key in ("minutes", "iterations", "mixed"))
        gain = difference(right[setting], right[BASELINE]) if BASELINE in right and setting != BASELINE else ""
        lines.append((setting, *sizes, ", ".join(f"{row.mean():.1%}" for row in right[setting]), gain))
    head = ("setting", "CPU minutes", "iterations", "mixed prompts", f"{part} rows by seed", f"above {BASELINE}")
    print_table(head, *lines)


def main(arguments: Sequence[str] | None = None) -> None:
    """Measure the tasks, and print their tables."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--data", type=Path, required=True)
    parser.add_argument("--tasks", nargs="+", choices=SIZES, default=[*SIZES])
    parser.add_argument("--settings", nargs="+", choices=SETTINGS, default=[*SETTINGS])
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1])
    parser.add_argument("--test", action="store_true", help="answer the test rows, not those of validation")
    parser.add_argument("--runs_dir", type=Path, default=Path("output_models/exploration"))
    parser.add_argument("--results_dir", type=Path, default=Path("benchmarks/results"))
    options = parser.parse_args(arguments)
    part = "test" if options.test else "validation"
    for name in options.tasks:
        trial = prepared(name, options.data, options.runs_dir)
        for seed, setting in product(options.seeds, options.settings):
            run = f"{setting}-{seed}"
            trial.once(f"training-{run}", partial(trained, trial, setting, seed))
            trial.once(f"{part}-{run}", partial(trial.served, f"{part}-{run}", trial.folder / run / "final", part))
        write_json(options.results_dir / f"exploration-{name}.json", trial.results())
        print(f"\n{name}\n")
        print_results(trial.results(), part)


if __name__ == "__main__":
    main()
