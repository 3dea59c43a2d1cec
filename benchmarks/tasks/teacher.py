"""Measure what a teacher is worth on the SQL example: a small student learns from its own queries, or a teacher's.

    python benchmarks/tasks/teacher.py --trained_teacher output_models/sql_teacher

Each way costs 240 questions with four samples each. A teacher's samples are drawn once; the seeds vary the training.
transformers alone lets the merged students answer, in bf16.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

if (root := str(Path(__file__).resolve().parents[2])) not in sys.path:  # run as a script
    sys.path.insert(0, root)

from benchmarks.common import run_raft
from benchmarks.learning import MODEL, bits, difference, once, print_table
from benchmarks.tasks.sql import CONFIG, QUESTIONS, exported, solved
from raft.runs.files import read_jsonl, write_json

SAMPLING = ("dataset_path", "eval_dataset_path", "system", "num_samples_per_prompt", "output_max_length", "temperature")
TRAINING = ("use_lora", "num_train_epochs", "per_device_train_batch_size", "learning_rate")
REWARDS = {"checked": CONFIG["reward"][0], "unchecked": "rule:length,max=1000"}  # the second lets every answer tie
OWN = "own samples"


def flags_of(names: Sequence[str]) -> list[str]:
    """Write settings of the SQL example as flags."""
    return [f"--{name}={CONFIG[name]}" for name in names]


def lessons(teacher: str, folder: Path, num_prompts: int) -> dict[str, dict[str, int]]:
    """Write the teacher's checked and unchecked answers to a folder; count the rows, and the correct ones."""
    sampled, counts = folder / "sampled.jsonl", {}
    asking = [f"--model_name_or_path={teacher}", f"--raft_batch_size={num_prompts}", *flags_of(SAMPLING)]
    run_raft("sample", *asking, f"--output_file={sampled}")
    for way, reward in REWARDS.items():
        scored, kept = folder / f"{way}-scored.jsonl", folder / f"{way}.jsonl"
        run_raft("score", f"--dataset_path={sampled}", f"--reward={reward}", f"--output_file={scored}")
        run_raft(
            "select", f"--dataset_path={scored}", "--discard_unfinished", "--discard_below=0", f"--output_file={kept}"
        )
        verdicts = {row["sample_id"]: row.get("verdict") for row in read_jsonl(folder / "checked-scored.jsonl")}
        rows = read_jsonl(kept)
        counts[way] = {"rows": len(rows), "correct": sum(verdicts[row["sample_id"]] == "correct" for row in rows)}
    return counts


def student(command: str, run: Path, flags: Sequence[str], limit: int | None) -> dict[str, str]:
    """Train a student, and let it answer the questions."""
    run_raft(command, f"--output_dir={run}", "--overwrite_output_dir", *flags)
    return exported(run, limit)


def main(arguments: Sequence[str] | None = None) -> None:
    """Train, measure, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--trained_teacher", required=True, help="the run of raft align --config raft:sql")
    parser.add_argument("--untrained_teacher", default=CONFIG["model_name_or_path"])
    parser.add_argument("--student", default=MODEL)
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--raft_batch_size", type=int, default=CONFIG["raft_batch_size"])
    parser.add_argument("--num_raft_iteration", type=int, default=CONFIG["num_raft_iteration"])
    parser.add_argument("--num_questions", type=int, help="of each set; default: all")
    parser.add_argument("--runs_dir", type=Path, default=Path("output_models"))
    parser.add_argument("--results_dir", type=Path, default=Path("benchmarks/results"))
    options = parser.parse_args(arguments)
    runs, limit = options.runs_dir / "teacher", options.num_questions
    size = [f"--raft_batch_size={options.raft_batch_size}", f"--num_raft_iteration={options.num_raft_iteration}"]
    examples = ["--sampling_examples=raft:sql_examples", "--second_try=false"]
    ways = {OWN: ["align", "--config=raft:sql", *examples, "--num_eval_prompts=8", *size]}
    rows = {}
    for kind in ("trained", "untrained"):
        teacher, num_prompts = getattr(options, f"{kind}_teacher"), options.raft_batch_size * options.num_raft_iteration
        for way, counts in once(runs / f"{kind}.json", lessons, teacher, runs / kind, num_prompts).items():
            title, data = f"{kind} teacher, {way}", f"--dataset_path={runs / kind / way}.jsonl"
            ways[title], rows[title] = ["sft", data, "--validation_split_percentage=0", *flags_of(TRAINING)], counts
    table = {"no training": [once(runs / "none.json", solved, options.student, (CONFIG["system"],), limit)]}
    for seed in options.seeds:
        for title, (command, *flags) in ways.items():
            run, flags = runs / f"{title} {seed}".replace(",", "").replace(" ", "-"), [*flags, f"--seed={seed}"]
            flags.append(f"--model_name_or_path={options.student}")
            table.setdefault(title, []).append(once(run.with_suffix(".json"), student, command, run, flags, limit))
    write_json(options.results_dir / "teacher.json", {"student": options.student, "rows": rows, "solved": table})
    held_out = {title: bits([one[next(iter(QUESTIONS))] for one in found]) for title, found in table.items()}
    print_table(
        ("", "rows", "held-out", "points above own samples"),
        *(
            (title, rows.get(title, ""), ", ".join(f"{x:.1%}" for x in its.mean(1)), difference(its, held_out[OWN]))
            for title, its in held_out.items()
        ),
    )


if __name__ == "__main__":
    main()
