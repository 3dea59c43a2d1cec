"""Run the three stages of the film-review example with several seeds, next to a control that selects at random.

    python benchmarks/tasks/reviews.py

transformers alone measures the exports, in bf16. Blind sheets are written next to the runs; repeat the command to count
their verdicts. Other flags go to `raft align`.
"""

from __future__ import annotations

import argparse
import json
import shutil
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, pipeline

if (root := str(Path(__file__).resolve().parents[2])) not in sys.path:  # run as a script
    sys.path.insert(0, root)

from benchmarks.common import run_raft
from benchmarks.learning import conversation, difference, once, print_table
from benchmarks.tasks.precision import bf16_products
from benchmarks.tasks.summaries import wins
from raft.core.resources import located
from raft.functional.diversity import distinct_n
from raft.models.pretrained import silence_libraries
from raft.reports import blind
from raft.runs.files import read_jsonl, write_json

JUDGE = "distilbert/distilbert-base-uncased-finetuned-sst-2-english"
MODELS = {"sft": "after SFT", "raft": "RAFT", "random": "random selection"}
FLAGS = {
    "sft": "--model_name_or_path=HuggingFaceTB/SmolLM2-135M "
    "--dataset_path=raft:reviews --validation_split_percentage=20 --kl_loss_coefficient=0",
    "reward": "--dataset_path=raft:review_pairs",
    "align": "--dataset_path=raft:openings --output_max_length=24",
}
NUM_PAIRS = 40
Rows = Sequence[dict[str, Any]]


def train(runs: Path, name: str, seed: int, further: Sequence[str]) -> dict[str, Any]:
    """Run a stage of the README, but SFT without its anchor. Return its summary with its CPU minutes."""
    command = name if name in ("sft", "reward") else "align"
    flags = [*FLAGS[command].split(), f"--seed={seed}", f"--output_dir={runs / name}"]
    flags += [f"--model_name_or_path={runs}/sft/final"] * (name != "sft")
    flags += [f"--reward={runs}/reward/final", *further] * (command == "align")
    run_raft(command, *flags, *["--collection_strategy=random"] * (name == "random"), "--overwrite_output_dir")
    for folder in ("best", "checkpoints", "final/exact"):
        shutil.rmtree(runs / name / folder, ignore_errors=True)
    return json.loads((runs / name / "summary.json").read_text()) | {"minutes": time.process_time() / 60}


def completed(model: Path, openings: Sequence[str], seed: int) -> Rows:
    """Sample an ending for each opening in bf16, and let the judge score the sentences."""
    silence_libraries()
    tokenizer = AutoTokenizer.from_pretrained(model, padding_side="left")
    chats = [conversation(None, opening) for opening in openings]
    inputs = tokenizer.apply_chat_template(chats, add_generation_prompt=True, padding=True, return_tensors="pt")
    policy = AutoModelForCausalLM.from_pretrained(model, dtype=torch.bfloat16)
    torch.manual_seed(seed)
    with bf16_products():
        tokens = policy.generate(**inputs, do_sample=True, temperature=0.8, top_k=40, max_new_tokens=24)
    endings = tokenizer.batch_decode(tokens[:, inputs["input_ids"].shape[1] :], skip_special_tokens=True)
    judge = pipeline("text-classification", JUDGE, device="cpu", top_k=None)
    sentences = [f"{opening} {ending.strip()}" for opening, ending in zip(openings, endings, strict=True)]
    verdicts = judge(sentences, batch_size=32)
    scores = [next(one["score"] for one in labels if one["label"] == "POSITIVE") for labels in verdicts]
    return [
        {"prompt_id": i, "prompt": chat, "response": ending.strip(), "judge": score}
        for i, (chat, ending, score) in enumerate(zip(chats, endings, scores, strict=True))
    ]


def reading(sheet: Path, sides: dict[str, Rows], seed: int) -> list[str]:
    """Write a blind sheet unless it exists, and count its verdicts."""
    if not sheet.exists():
        drawn = blind.draw(range(len(sides["sft"])), NUM_PAIRS, seed)
        blind.write_sheet(sheet, {name: [rows[i] for i in drawn] for name, rows in sides.items()}, seed)
    print(f"{sheet}\n{(counts := blind.count_verdicts(sheet, ''))}")
    return counts.splitlines()


def table(found: dict[str, list[Rows]]) -> list[list[str]]:
    """Compare the judge's scores and the diversity of each kind of model, one per seed, with those after SFT."""
    scores = {name: np.array([[row["judge"] for row in rows] for rows in seeds]) for name, seeds in found.items()}
    lines = [["", "judge, by seed", "change (95% interval)", "distinct-2"]]
    for name, title in MODELS.items():
        texts = ([row["response"].lower().split() for row in rows] for rows in found[name])
        change = "" if name == "sft" else difference(scores[name], scores["sft"], 1, "+.2f")
        means = ", ".join(f"{mean:.2f}" for mean in scores[name].mean(1))
        lines.append([title, means, change, f"{np.mean([distinct_n(words, 2) for words in texts]):.2f}"])
    return lines


def main(arguments: Sequence[str] | None = None) -> None:
    """Train, measure, and print the table and the verdicts."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--runs_dir", type=Path, default=Path("output_models"))
    parser.add_argument("--results_dir", type=Path, default=Path("benchmarks/results"))
    options, further = parser.parse_known_args(arguments)
    openings = [row["prompt"] for row in read_jsonl(Path(located("raft:held_out_openings")))]
    found, stages, readings = {name: list[Rows]() for name in MODELS}, [], []
    for seed in options.seeds:
        runs = options.runs_dir / "reviews" / str(seed)
        names = ("sft", "reward", "raft", "random")
        done = {name: once(runs / f"{name}.json", train, runs, name, seed, further) for name in names}
        minutes = {name: summary["minutes"] for name, summary in done.items()}
        stages.append({"seed": seed, "reward model accuracy": done["reward"]["accuracy"], "minutes": minutes})
        for name in MODELS:
            found[name].append(once(runs / f"{name}-endings.json", completed, runs / name / "final", openings, seed))
        readings.append(reading(runs / "blind.csv", {name: found[name][-1] for name in ("sft", "raft")}, seed))
    print_table(*(lines := table(found)))
    print(f"fluency of RAFT against SFT: {(verdicts := wins(readings))}")
    results = {"stages": stages, "table": lines, "readings": readings, "fluency": verdicts}
    write_json(options.results_dir / "reviews.json", results)


if __name__ == "__main__":
    main()
