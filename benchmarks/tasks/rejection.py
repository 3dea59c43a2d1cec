"""Measure the variants of rejection sampling on the default run's sums, and the calculator example.

python benchmarks/tasks/rejection.py
python benchmarks/tasks/rejection.py --keep_all
python benchmarks/tasks/rejection.py --calculator
"""

from __future__ import annotations

import argparse
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

if (root := str(Path(__file__).resolve().parents[2])) not in sys.path:  # run as a script
    sys.path.insert(0, root)

from benchmarks.common import in_own_process
from benchmarks.tasks.precision import align
from raft.functional.statistics import mean_interval
from raft.runs.files import read_jsonl, write_json

SUMS = "--dtype fp32 --num_raft_iteration 3 --kl_num_responses 0"
CALCULATOR = "--config raft:calculator --loss_distribution sampling"
VARIANTS = {
    "one answer per prompt": SUMS,
    "reference answers as candidates": f"{SUMS} --candidates column:answer",
    "a trained policy as candidate": f"{SUMS} --candidates teacher=FIRST/final",
    "pool of 3": f"{SUMS} --pool_iterations 3",
    "pool of 3, restarted": f"{SUMS} --pool_iterations 3 --restart_from_initial",
}
"""Flags by name. FIRST is the run of the first variant with the same seed."""
KEEP_ALL = {
    "one answer per prompt": f"{SUMS} --lr_scheduler_type constant",
    "all correct answers": f"{SUMS} --lr_scheduler_type constant --keep_per_prompt all",
}
"""At a constant rate, since the two take different numbers of steps."""
WITH_CALCULATOR = {
    "fp32": f"{CALCULATOR} --dtype fp32 --benchmark raft:held_out_calculations",
    "bf16": f"{CALCULATOR} --dtype bf16",
}


def measure(flags: Sequence[str], run: Path, *, keeps_model: bool) -> dict[str, Any]:
    """Train, unless that was done; return the rewards per held-out prompt, and the accuracy without tools."""
    if not (run / "summary.json").is_file():
        in_own_process(align, *flags, f"--output_dir={run}", "--resume=auto", "--save_every_n_iterations=0")
        for name in ("best", "final/exact" if keeps_model else "final"):
            shutil.rmtree(run / name, ignore_errors=True)
    files, metrics = sorted(run.glob("held_out/*.jsonl")), read_jsonl(run / "metrics.jsonl")
    before, after = ("".join(str(int(row["reward"] == 1)) for row in read_jsonl(files[i])) for i in (0, -1))
    unaided = [value for row in metrics for key, value in row.items() if key.startswith("skills/")]
    return {"before": before, "after": after, "without_tools": unaided}


def main(arguments: Sequence[str] | None = None) -> None:
    """Run every variant with every seed, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--calculator", action="store_true")
    parser.add_argument("--keep_all", action="store_true")
    parser.add_argument("--runs_dir", type=Path, default=Path("output_models"))
    parser.add_argument("--results_dir", type=Path, default=Path("benchmarks/results"))
    options, further = parser.parse_known_args(arguments)
    title, variants = ("calculator", WITH_CALCULATOR) if options.calculator else ("rejection", VARIANTS)
    title, variants = ("keep_all", KEEP_ALL) if options.keep_all else (title, variants)
    results: dict[str, list[dict[str, Any]]] = {name: [] for name in variants}
    for seed in options.seeds:
        runs = [options.runs_dir / title / f"{number}-{seed}" for number in range(len(variants))]
        for run, (name, text) in zip(runs, variants.items(), strict=True):
            if name == "bf16" and results[name]:  # one seed shows whether the precision matters
                continue
            flags = [*(word.replace("FIRST", str(runs[0])) for word in text.split()), f"--seed={seed}", *further]
            results[name].append(measure(flags, run, keeps_model=run == runs[0]))
    write_json(options.results_dir / f"{title}.json", {"seeds": options.seeds, "flags": variants, "runs": results})
    right = {name: np.array([[*map(int, run["after"])] for run in found]) for name, found in results.items()}
    print("| variant | accuracy by seed | mean | points above the first (95% interval) |\n|---|---|---|---|")
    for name, table in right.items():
        change = 100 * (table - next(iter(right.values()))).mean(0)
        interval = " to ".join(f"{end:+.1f}" for end in mean_interval(change.tolist()) or ())
        by_seed = ", ".join(f"{value:.1%}" for value in table.mean(1))
        print(f"| {name} | {by_seed} | {table.mean():.1%} | {change.mean():+.1f} ({interval}) |")


if __name__ == "__main__":
    main()
