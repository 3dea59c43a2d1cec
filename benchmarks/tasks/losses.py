"""Runs with a checker that sample at 0.85: should the loss have that temperature too, or 1 as in the paper?

    python benchmarks/tasks/losses.py --data DIRECTORY [--tasks svamp sql] [--seeds 0 1 2]

benchmarks/published.md lists the files of SVAMP. The same command continues after an interruption.
"""

from __future__ import annotations

import argparse
import shutil
import sys
from collections.abc import Sequence
from functools import partial
from itertools import product
from pathlib import Path

if (root := str(Path(__file__).resolve().parents[2])) not in sys.path:  # run as a script
    sys.path.insert(0, root)

from benchmarks.learning import bits, difference, print_table
from benchmarks.tasks.trial import ONLY_TRAINING, SEARCHED_RATE, TASKS, Result, Task, Trial, raft, rows_of
from raft.runs.files import write_json, write_jsonl

LOSSES = ("model", "sampling")
SQL = Task("sql", "HuggingFaceTB/SmolLM2-360M-Instruct", ("raft:sql_rows",) * 3, ("prompt", "answer"), None, "")
NUM_VALIDATION = {"svamp": 200, "sql": 120}


class _ReadmeTrial(Trial):
    @property
    def flags(self) -> list[str]:
        return ["--config=raft:sql_from_rows", "--dataset_path=train.jsonl", "--dtype=fp32"]


def prepared(name: str, data: Path, runs: Path) -> Trial:
    """Divide the task's training rows into rows to train on and rows to validate."""
    folder, size = (runs / name).resolve(), NUM_VALIDATION[name]
    trial = _ReadmeTrial(SQL, folder) if name == "sql" else Trial(TASKS[name], folder)
    rows = [{column: row[column] for column in trial.task.columns} for row in rows_of(data, trial.task.files[0])]
    validation, train = rows[:size], rows[size:]
    if name == "sql":  # each query has several wordings
        train = [row for row in train if all(row["answer"] != other["answer"] for other in validation)]
    write_jsonl(folder / "validation.jsonl", validation)
    write_jsonl(folder / "train.jsonl", train[:1024])
    return trial


def measured(trial: Trial, loss: str, seed: int) -> Result:
    """Train for eight iterations, and let the model answer the validation rows with bf16 weights."""
    name = f"{loss}-{seed}"
    flags = [*trial.flags, *ONLY_TRAINING.split(), f"--model_name_or_path={trial.task.model}", "--use_lora"]
    flags += ["--num_raft_iteration=8", f"--loss_distribution={loss}", f"--seed={seed}", *SEARCHED_RATE.split()]
    flags += ["--eval_dataset_path=validation.jsonl", f"--output_dir={name}", "--overwrite_output_dir"]
    minutes = raft(trial.folder, "align", *flags)
    result = trial.served(name, trial.folder / name / "final", "validation")
    shutil.rmtree(trial.folder / "merged" / name)
    return result | {"minutes": round(minutes, 1)}


def main(arguments: Sequence[str] | None = None) -> None:
    """Measure the tasks, and print their table."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--data", type=Path, required=True)
    parser.add_argument("--tasks", nargs="+", choices=NUM_VALIDATION, default=[*NUM_VALIDATION])
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    parser.add_argument("--runs_dir", type=Path, default=Path("output_models/losses"))
    parser.add_argument("--results_dir", type=Path, default=Path("benchmarks/results"))
    options = parser.parse_args(arguments)
    lines = []
    for name in options.tasks:
        trial = prepared(name, options.data, options.runs_dir)
        for seed, loss in product(options.seeds, LOSSES):
            trial.once(f"{loss}-{seed}", partial(measured, trial, loss, seed))
        write_json(options.results_dir / f"losses-{name}.json", results := trial.results())
        model, sampling = (bits([results[f"{loss}-{seed}"]["right"] for seed in options.seeds]) for loss in LOSSES)
        by_seed = (", ".join(f"{row.mean():.1%}" for row in right) for right in (model, sampling))
        lines.append((name, *by_seed, difference(sampling, model)))
    print_table(("task", *LOSSES, "points that sampling leads by"), *lines)


if __name__ == "__main__":
    main()
