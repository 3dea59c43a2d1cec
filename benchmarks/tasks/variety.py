"""Twenty iterations against a reward model: what each loss gains, and how much variety it costs.

    python benchmarks/tasks/variety.py --data DIRECTORY --reward_model MODEL [--tasks dialogues] [--settings default]

benchmarks/variety.md describes the method. The same command continues after an interruption.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path
from random import Random
from statistics import fmean
from typing import Any

if (root := str(Path(__file__).resolve().parents[2])) not in sys.path:  # run as a script
    sys.path.insert(0, root)

from benchmarks.learning import difference, print_table
from benchmarks.tasks.trial import EIGHT_RESPONSES, raft
from raft.data.files.values import iter_values
from raft.functional.diversity import diversity_report
from raft.reports._verdict.measures import repeats_itself
from raft.runs.files import read_jsonl, write_json, write_jsonl

CLASSIFIER = "distilbert/distilbert-base-uncased-finetuned-sst-2-english,label=POSITIVE"
BEFORE, NUM_ITERATIONS = "before", 20
SETTINGS = {
    "model-0.85": "--temperature 0.85 --loss_distribution model",
    "temperature-0.85": "--temperature 0.85",
    "default": "",
}
"""The flags of each run."""
TASKS = {
    "dialogues": ("--output_max_length 96", "--use_lora --raft_batch_size 8 --no_discard_unfinished"),
    "reviews": ("--output_max_length 32 --template raw", "--model_name_or_path distilbert/distilgpt2"),
}
"""The flags of each task, and those of only its training."""


def write_prompts(task: str, data: Path, folder: Path) -> None:
    """Write the first questions of dialogues or the first words of reviews, and hold some out."""
    name = "hh_rlhf/helpful-base.jsonl" if task == "dialogues" else "imdb/train.jsonl"
    rows: list[Any] = [row for _, row in iter_values(str(next(data.glob(f"{name}*"), data / name)))]
    if task == "dialogues":
        texts = [row["chosen"].split("\n\nAssistant:")[0].replace("\n\nHuman:", "").strip() for row in rows]
    else:
        texts = [" ".join(row["text"].replace("<br />", " ").split()[:6]) for row in rows]
    prompts = [{"prompt": text} for text in dict.fromkeys(texts) if len(text) < 200]
    Random(0).shuffle(prompts)
    num_held_out = 100 if task == "dialogues" else 200
    write_jsonl(folder / "validation.jsonl", prompts[:num_held_out])
    write_jsonl(folder / "train.jsonl", prompts[num_held_out:])


def train(folder: Path, setting: str, flags: Sequence[str]) -> None:
    """Run ``raft align`` with a setting, on one thread."""
    length = [f"--num_raft_iteration={NUM_ITERATIONS}", "--eval_every_n_iterations=0", "--kl_loss_coefficient=0"]
    places = ["--dataset_path=train.jsonl", f"--output_dir={setting}", "--resume=auto"]
    steps = ["--num_train_epochs=2", "--per_device_train_batch_size=8"]
    raft(folder, "align", *EIGHT_RESPONSES, *steps, *flags, *SETTINGS[setting].split(), *length, *places)


def final_responses(folder: Path, setting: str, flags: Sequence[str]) -> list[dict[str, Any]]:
    """Return the held-out responses of the exported model with bf16 weights."""
    if not (folder / setting / "final/adapter_config.json").is_file():  # the run has evaluated those weights
        return read_jsonl(folder / setting / f"held_out/{NUM_ITERATIONS:04d}.jsonl")
    if not (file := folder / f"evaluation-{setting}/responses.jsonl").is_file():
        merging = [f"--adapter={setting}/final", "--output_dir=merged", "--dtype=bf16", "--overwrite_output_dir"]
        raft(folder, "merge", *merging)
        raft(folder, "evaluate", "merged", *flags, f"--output_dir={file.parent}")
    return read_jsonl(file)


def described(rows: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Measure held-out responses."""
    texts = [row["response"] for row in rows]
    return {
        "rewards": " ".join(f"{row['reward']:.3f}" for row in rows),
        "distinct-2": round(diversity_report(texts)["distinct-2"], 3),
        "repeating": sum(map(repeats_itself, texts)),
    }


def measure(task: str, folder: Path, settings: Sequence[str], reward: str) -> dict[str, dict[str, Any]]:
    """Make the runs of these settings, and describe the initial model and that of every finished run."""
    of_task, of_training = (text.split() for text in TASKS[task])
    flags = [*of_task, f"--reward={reward}", "--eval_dataset_path=validation.jsonl", "--dtype=fp32"]
    results = {}
    for setting in SETTINGS:
        if not (folder / setting / "summary.json").is_file():
            if setting not in settings:
                continue
            train(folder, setting, [*flags, *of_training])
        results[BEFORE] = described(read_jsonl(folder / setting / "held_out/0000.jsonl"))
        iterations = [row for row in read_jsonl(folder / setting / "metrics.jsonl") if "entropy/policy" in row]
        curves = ("reward/all_mean", "diversity/distinct-2", "entropy/policy", "kl/per_response")
        results[setting] = described(final_responses(folder, setting, flags))
        results[setting] |= {name: " ".join(f"{row[name]:.2f}" for row in iterations) for name in curves}
    return results


def print_results(results: dict[str, dict[str, Any]]) -> None:
    """Print the table of a task."""
    rewards = {name: [*map(float, result["rewards"].split())] for name, result in results.items()}
    lines = []
    for name, result in results.items():
        gain = difference(rewards[name], rewards[BEFORE], scale=1, form="+.2f") if name != BEFORE else ""
        lines.append((name, f"{fmean(rewards[name]):.2f}", gain, result["distinct-2"], result["repeating"]))
    print_table(("setting", "reward", "gain", "distinct-2", "responses that repeat themselves"), *lines)


def main(arguments: Sequence[str] | None = None) -> None:
    """Measure the tasks, and print their tables."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--data", type=Path, required=True)
    parser.add_argument("--reward_model", type=Path, required=True, help="for the dialogues")
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=[*TASKS])
    parser.add_argument("--settings", nargs="+", choices=SETTINGS, default=[*SETTINGS])
    parser.add_argument("--runs_dir", type=Path, default=Path("output_models/variety"))
    parser.add_argument("--results_dir", type=Path, default=Path("benchmarks/results"))
    options = parser.parse_args(arguments)
    for task in options.tasks:
        folder = (options.runs_dir / task).resolve()
        write_prompts(task, options.data, folder)
        reward = str(options.reward_model.resolve()) if task == "dialogues" else CLASSIFIER
        results = measure(task, folder, options.settings, reward)
        write_json(options.results_dir / f"variety-{task}.json", results)
        print(f"\n{task}\n")
        print_results(results)


if __name__ == "__main__":
    main()
