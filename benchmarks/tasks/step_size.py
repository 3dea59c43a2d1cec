"""The learning rate that a run finds by itself, against fixed rates and other ways to take smaller steps.

    python benchmarks/tasks/step_size.py --data DIRECTORY [--cases wikisql-granite] [--settings default 1e-4]

benchmarks/step_size.md describes the method. The same command continues after an interruption.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

if (root := str(Path(__file__).resolve().parents[2])) not in sys.path:  # run as a script
    sys.path.insert(0, root)

from benchmarks.learning import bits, difference, print_table
from benchmarks.tasks.trial import CONFIGS, GRANITE, ONLY_TRAINING, Rows, raft, rows_of
from raft.runs.files import read_jsonl, write_json, write_jsonl

OLMO, SMOL_360M = "allenai/OLMo-2-0425-1B-Instruct", "HuggingFaceTB/SmolLM2-360M-Instruct"
BEFORE, DEFAULT = "before", "default"
SETTINGS = {
    DEFAULT: "",
    **{rate: f"--learning_rate {rate}" for rate in ("5e-6", "1e-5", "2e-5", "5e-5", "1e-4", "5e-4")},
    "warm-up": "--learning_rate 5e-4 --warmup_ratio 0.3",
    "16-rows": "--learning_rate 5e-4 --per_device_train_batch_size 16",
    "teacher": "--candidates column:answer",
}
"""The flags of a run, by name."""


@dataclass(frozen=True)
class Case:
    """A model on a task.

    Attributes:
        num_prompts: that a run trains on.
        num_rows: to validate on.
        flags: of every run.
        batch_size: prompts per iteration; 32 is the default with a checker.
    """

    task: str
    model: str
    num_prompts: int
    num_rows: int
    flags: str = "--use_lora"
    batch_size: int = 32


CASES = {
    "wikisql-granite-long": Case("wikisql", GRANITE, 1024, 300, "--use_lora --seed 3"),
    "wikisql-granite-64": Case("wikisql", GRANITE, 1024, 300, "--use_lora --seed 3", batch_size=64),
    "wikisql-granite": Case("wikisql", GRANITE, 128, 150),
    "wikisql-smol": Case("wikisql", SMOL_360M, 128, 150),
    "words-granite": Case("word_problems", GRANITE, 128, 120),
    "words-smol": Case("word_problems", SMOL_360M, 128, 120),
    "sql-smol": Case("sql", SMOL_360M, 192, 96),
    "sql-granite": Case("sql", GRANITE, 192, 96),
    "banking77-smol": Case("banking77", SMOL_360M, 192, 160),
    "banking77-granite": Case("banking77", GRANITE, 192, 160),
    "banking77-granite-full": Case("banking77", GRANITE, 192, 160, ""),
    "banking77-olmo": Case("banking77", OLMO, 128, 96),
}
SQL_SYSTEM = (
    "The database has the tables products(name, category, price, stock) and stores(name, city, staff, revenue). "
    "Answer with one SQL query only."
)
WORDS_SYSTEM = (
    "Answer like this.\n\nA shelf holds 14 books and 6 maps. 5 books are taken. How many books are left?\nThere are "
    "14 books, and 5 are taken. The maps do not matter. 14 - 5 = 9. The answer is 9.\n\nAfter spending 8 dollars, a "
    "girl has 15. How many did she have at first?\nAt first she had the 15 dollars and the 8 that she spent. "
    "15 + 8 = 23. The answer is 23."
)
TASK_FLAGS = {
    "wikisql": [f"--config={CONFIGS}/wikisql.yaml"],
    "word_problems": [
        f"--config={CONFIGS}/word_problems.yaml",
        "--output_max_length=96",
        f"--system={WORDS_SYSTEM}",
    ],
    "sql": ["--reward=rule:sql,database=raft:shop", f"--system={SQL_SYSTEM}", "--output_max_length=26"],
    "banking77": [f"--config={CONFIGS}/banking77.yaml"],
}


def split(case: Case, data: Path) -> tuple[Rows, Rows]:
    """Return the rows to train on and those to validate on. No test row is among them."""
    if case.task == "wikisql":
        train, validation = (rows_of(data, f"wikisql/{name}.jsonl") for name in ("train", "validation"))
        for row in (*train, *validation):
            del row["sql"], row["gold_query"]
        return train, validation[: case.num_rows]
    files = {"word_problems": "word_problems/train.jsonl", "sql": "raft:sql_rows", "banking77": "banking77/train.csv"}
    rows = rows_of(data, files[case.task])
    return rows[case.num_rows :], rows[: case.num_rows]


def solved(case: Case, folder: Path, model: str, name: str) -> str:
    """Answer the validation rows greedily; return a 0 or 1 for each."""
    output = folder / f"evaluation-{name}"
    flags = ["--eval_dataset_path=validation.jsonl", "--eval_temperature=0", "--dtype=fp32", f"--output_dir={output}"]
    raft(folder, "evaluate", model, *TASK_FLAGS[case.task], "--dataset_path=train.jsonl", *flags)
    rows = read_jsonl(output / "responses.jsonl")[-case.num_rows :]  # for a run's model, the initial one comes first
    return "".join(str(int(row.get("verdict") == "correct")) for row in rows)


def measure(case: Case, folder: Path, setting: str) -> dict[str, Any]:
    """Train with a setting, and validate the exported model with bf16 weights."""
    if setting == BEFORE:
        return {"right": solved(case, folder, case.model, setting)}
    run = folder / setting
    flags = f"{case.flags} {SETTINGS[setting]} {ONLY_TRAINING} --discard_unfinished --second_try false".split()
    flags += [f"--num_raft_iteration={case.num_prompts // case.batch_size}", f"--raft_batch_size={case.batch_size}"]
    flags += [f"--model_name_or_path={case.model}"]
    flags += ["--dataset_path=train.jsonl", "--eval_dataset_path=validation.jsonl", "--dtype=fp32"]
    raft(folder, "align", *TASK_FLAGS[case.task], *flags, f"--output_dir={run}", "--resume=auto")
    model = run / "final"  # full fine-tuning exports weights that bf16 can store, if rounding would matter
    if "--use_lora" in case.flags:
        model = folder / "merged"
        flags = [f"--adapter={run}/final", f"--output_dir={model}", "--dtype=bf16", "--overwrite_output_dir"]
        raft(folder, "merge", *flags)
    iterations = [row for row in read_jsonl(run / "metrics.jsonl") if "samples/accuracy" in row]
    curves = ("samples/accuracy", "step_size/kl", "step_size/justified", "step_size/learning_rate")
    return {
        "right": solved(case, folder, str(model), setting),
        "seconds": json.loads((run / "summary.json").read_text(encoding="utf-8"))["seconds"],
        **{name: [_rounded(row.get(name)) for row in iterations] for name in curves},
    }


def _rounded(value: float | None) -> float | None:
    return None if value is None else float(f"{value:.3g}")


def print_results(results: dict[str, dict[str, Any]]) -> None:
    """Print each run's accuracy, and its difference to the untrained model and to the default."""
    lines = []
    for name, runs in results.items():
        before = bits([runs[BEFORE]["right"]])
        for setting, run in runs.items():
            right = bits([run["right"]])
            to_default = difference(right, bits([runs[DEFAULT]["right"]])) if DEFAULT in runs else ""
            lines.append((name, setting, f"{right.mean():.1%}", difference(right, before), to_default))
    print_table(("case", "setting", "accuracy", "points above the start", "points above the default"), *lines)


def main(arguments: Sequence[str] | None = None) -> None:
    """Make the runs that have no result yet, and print all results."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--data", type=Path, required=True)
    parser.add_argument("--cases", nargs="*", choices=CASES, default=[*CASES])
    parser.add_argument("--settings", nargs="*", choices=SETTINGS, default=[DEFAULT, "2e-5", "1e-4", "5e-4"])
    parser.add_argument("--runs_dir", type=Path, default=Path("output_models/step_size"))
    parser.add_argument("--results_dir", type=Path, default=Path("benchmarks/results"))
    options = parser.parse_args(arguments)
    for name in options.cases:
        folder = (options.runs_dir / name).resolve()
        folder.mkdir(parents=True, exist_ok=True)
        for part, rows in zip(("train", "validation"), split(CASES[name], options.data), strict=True):
            write_jsonl(folder / f"{part}.jsonl", rows)
        for setting in (BEFORE, *options.settings):
            if not (folder / f"{setting}.json").is_file():
                write_json(folder / f"{setting}.json", measure(CASES[name], folder, setting))

    results: dict[str, dict[str, Any]] = {}
    for name in CASES:
        for setting in (BEFORE, *SETTINGS):
            if (file := options.runs_dir / name / f"{setting}.json").is_file():
                results.setdefault(name, {})[setting] = json.loads(file.read_text(encoding="utf-8"))
    write_json(options.results_dir / "step_size.json", results)
    print_results(results)


if __name__ == "__main__":
    main()
