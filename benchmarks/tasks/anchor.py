"""Runs against a reward model: what each setting gains, and what it costs in perplexity, variety and time.

    python benchmarks/tasks/anchor.py --data DIRECTORY --reward_model MODEL [--task dialogues] [RUN ...]

A RUN is SETTING:ITERATIONS:SEED, such as default:64:1. benchmarks/anchor.md describes the method. The same command
continues after an interruption.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from peft import PeftModel
from transformers import AutoModelForCausalLM, AutoTokenizer

if (root := str(Path(__file__).resolve().parents[2])) not in sys.path:  # run as a script
    sys.path.insert(0, root)

from benchmarks.common import run_raft
from benchmarks.learning import difference, once, print_table
from benchmarks.tasks.trial import EIGHT_RESPONSES, SMOL_135M, Result, raft, rows_of
from raft.functional.diversity import diversity_report
from raft.reports._verdict.measures import repeats_itself
from raft.runs.files import read_jsonl, write_json, write_jsonl

CLASSIFIER = "distilbert/distilbert-base-uncased-finetuned-sst-2-english,label=POSITIVE"
UNTRAINED, NUM_TEXTS = "untrained:0:0", 64
SETTINGS = {
    "default": "",
    "no-anchor": "--kl_loss_coefficient 0 --num_train_epochs 2 --per_device_train_batch_size 8",
    "k4": "--num_samples_per_prompt 4",
    "k4-two-epochs": "--num_samples_per_prompt 4 --num_train_epochs 2",
    "k4-top": "--num_samples_per_prompt 4 --collection_strategy top",
    "k4-random": "--num_samples_per_prompt 4 --collection_strategy random",
}
MODELS = {"reviews": "distilbert/distilgpt2", "dialogues": SMOL_135M}
FLAGS = {"reviews": "--output_max_length 24 --template raw", "dialogues": "--output_max_length 80"}
VALIDATION = {"reviews": (160, 0.7, 32), "dialogues": (100, 0.5, 1)}
"""The prompts that the exported model answers, its temperature, and how many of them the run itself evaluates."""


def write_rows(task: str, data: Path, folder: Path) -> None:
    """Write the first six words of reviews or the first questions of dialogues, and what follows them in the data."""
    if task == "reviews":
        texts = [row["text"].replace("<br />", " ").split() for row in rows_of(data, "imdb/train.jsonl")]
        responses = {" ".join(words[:6]): " " + " ".join(words[6:26]) for words in texts}
    else:
        turns = [row["chosen"].split("\n\nHuman:")[1] for row in rows_of(data, "hh_rlhf/helpful-base.jsonl")]
        responses = {q.strip(): a.strip() for q, _, a in (turn.partition("\n\nAssistant:") for turn in turns)}
    prompts, size = [{"prompt": text} for text in responses if len(text) < 200], VALIDATION[task][0]
    write_jsonl(folder / "validation.jsonl", prompts[:size])
    write_jsonl(folder / "train.jsonl", prompts[size:])
    write_jsonl(folder / "texts.jsonl", [row | {"response": responses[row["prompt"]]} for row in prompts[:NUM_TEXTS]])


@torch.no_grad()
def perplexity(model: Any, tokenizer: Any, rows: Sequence[dict[str, str]]) -> float:
    """Measure the data's own responses, with transformers alone."""
    losses = []
    for row in rows:
        text, chat = row["prompt"], [{"role": "user", "content": row["prompt"]}]
        if tokenizer.chat_template:
            text = tokenizer.apply_chat_template(chat, add_generation_prompt=True, tokenize=False)
        prompt, response = tokenizer.encode(text), tokenizer.encode(row["response"])[:80]
        logits = model(torch.tensor([prompt + response]), logits_to_keep=len(response) + 1).logits[0, :-1]
        losses.append(torch.nn.functional.cross_entropy(logits, torch.tensor(response), reduction="none"))
    return float(torch.cat(losses).mean().exp())


def trained(task: str, run: Path, flags: Sequence[str]) -> Result:
    """Train an adapter on one thread."""
    setting, num_iterations, seed = run.name.rsplit("-", 2)
    own = [*EIGHT_RESPONSES, *SETTINGS[setting].split()]
    own += [f"--num_raft_iteration={num_iterations}", f"--seed={seed}", "--use_lora"]
    own += [f"--model_name_or_path={MODELS[task]}", "--dataset_path=train.jsonl", "--no_discard_unfinished"]
    own += [f"--num_eval_prompts={VALIDATION[task][2]}", "--eval_every_n_iterations=0"]
    minutes = raft(run.parent, "align", *flags, *own, f"--output_dir={run}", "--overwrite_output_dir")
    verdict = json.loads((run / "summary.json").read_text(encoding="utf-8"))["verdict"]
    rows = [row for row in read_jsonl(run / "metrics.jsonl") if "kl/per_response" in row]
    curves = {name: " ".join(f"{row[name]:.1f}" for row in rows) for name in ("reward/all_mean", "kl/per_response")}
    return {"minutes": round(minutes, 1), "verdict": verdict["outcome"], "finding": verdict["finding"], **curves}


def measured(task: str, run: Path, flags: Sequence[str]) -> Result:
    """Train, merge the adapter into bf16 weights, and measure that model on the validation rows."""
    result = {} if run.name.startswith("untrained") else trained(task, run, flags)
    tokenizer = AutoTokenizer.from_pretrained(MODELS[task])
    model: Any = AutoModelForCausalLM.from_pretrained(MODELS[task], dtype=torch.float32)
    if result:
        model = PeftModel.from_pretrained(model, run / "final").merge_and_unload()
    for part in (model.bfloat16(), tokenizer):
        part.save_pretrained(run / "merged")
    sampling = [f"--eval_temperature={VALIDATION[task][1]}", f"--output_dir={run}/evaluation"]
    run_raft("evaluate", str(run / "merged"), *flags, *sampling)
    rows = read_jsonl(run / "evaluation/responses.jsonl")
    texts = [row["response"] for row in rows]
    model = AutoModelForCausalLM.from_pretrained(run / "merged", dtype=torch.float32)
    return result | {
        "perplexity": round(perplexity(model, tokenizer, read_jsonl(run.parent / "texts.jsonl")), 2),
        "distinct-2": round(diversity_report(texts)["distinct-2"], 3),
        "repeating": sum(map(repeats_itself, texts)),
        "rewards": " ".join(f"{row['reward']:.2f}" for row in rows),
    }


def print_results(results: dict[str, Result]) -> None:
    """Print the table of a task."""
    rewards = {name: [*map(float, result["rewards"].split())] for name, result in results.items()}
    columns, lines = ("perplexity", "distinct-2", "repeating", "minutes", "verdict"), []
    for name, result in results.items():
        gain = difference(rewards[name], rewards[UNTRAINED], scale=1, form="+.2f") if name != UNTRAINED else ""
        lines.append((name, f"{fmean(rewards[name]):.2f}", gain, *(result.get(key, "") for key in columns)))
    print_table(("run", "reward", "gain", *columns), *lines)


def main(arguments: Sequence[str] | None = None) -> None:
    """Measure the runs of a task, and print their table."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("runs", nargs="*", help="default: the recorded ones")
    parser.add_argument("--data", type=Path, required=True)
    parser.add_argument("--task", choices=MODELS, default="reviews")
    parser.add_argument("--reward_model", type=Path, help="for the dialogues")
    parser.add_argument("--runs_dir", type=Path, default=Path("output_models/anchor"))
    parser.add_argument("--results_dir", type=Path, default=Path("output_models/anchor"))
    options = parser.parse_args(arguments)
    task, folder = options.task, (options.runs_dir / options.task).resolve()
    if task == "dialogues" and not options.reward_model:
        parser.error("--task dialogues needs --reward_model")
    reward = options.reward_model.resolve() if task == "dialogues" else CLASSIFIER
    flags = [*FLAGS[task].split(), f"--reward={reward}", f"--eval_dataset_path={folder}/validation.jsonl"]
    write_rows(task, options.data, folder)
    results, file = {}, f"anchor-{task}.json"
    for name in (UNTRAINED, *(options.runs or json.loads(Path(root, "benchmarks/results", file).read_bytes()))):
        run = folder / name.replace(":", "-")
        results[name] = once(folder / f"{run.name}.json", measured, task, run, [*flags, "--dtype=fp32"])
    write_json(options.results_dir / file, results)
    print_results(results)


if __name__ == "__main__":
    main()
