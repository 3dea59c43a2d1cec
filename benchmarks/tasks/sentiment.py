"""Trace sentiment against perplexity and KL for RAFT and PPO on film reviews, beside the results of RL4LMs.

    python benchmarks/tasks/sentiment.py --train_reviews imdb/train.jsonl --test_reviews imdb/test.jsonl

Each file has one review per row, in the column `text`. transformers alone measures the exports, in bf16. Other flags go
to `raft align` and `raft ppo`.
"""

from __future__ import annotations

import argparse
import gzip
import json
import random
import re
import shutil
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, pipeline

if (root := str(Path(__file__).resolve().parents[2])) not in sys.path:  # run as a script
    sys.path.insert(0, root)

from benchmarks.common import command_line, run_raft
from benchmarks.learning import once, print_table
from benchmarks.speed.iteration import cpu_model
from benchmarks.tasks.precision import bf16_products
from benchmarks.tasks.sentiment_report import START, draw, table
from raft.functional.diversity import distinct_n
from raft.models.pretrained import silence_libraries
from raft.runs.files import write_json

CLASSIFIER = "distilbert/distilbert-base-uncased-finetuned-sst-2-english"
PROMPT, RESPONSE, TOP_K = 64, 48, 50  # the paper's decoding
TRAINING_PROMPT, TRAINING_RESPONSE = 16, 24  # shorter, to fit a CPU
NUM_SFT, NUM_PERPLEXITY, NUM_KL, BATCH = 256, 48, 32, 64

SHARED = {
    "template": "raw",
    "temperature": 1.0,
    "prompt_max_length": 2 * TRAINING_PROMPT,
    "output_min_length": TRAINING_RESPONSE,
    "output_max_length": TRAINING_RESPONSE,
    "num_eval_prompts": 2,
    "eval_every_n_iterations": 0,
    "save_every_n_iterations": 0,
    "kl_num_responses": 0,
}
COMMANDS: dict[str, tuple[str, dict[str, Any]]] = {
    "RAFT": ("align", {"raft_batch_size": 16, "num_samples_per_prompt": 8, "num_raft_iteration": 6}),
    "PPO": ("ppo", {"raft_batch_size": 64, "num_raft_iteration": 5, "num_train_epochs": 2, "gae_lambda": 1.0}),
}
REPLAY = {"replay_coef": 0.5}
SETTINGS: dict[str, dict[str, Any]] = {
    "RAFT 2e-5": {"learning_rate": 2e-5},
    "RAFT 3e-5": {"learning_rate": 3e-5},
    "RAFT 6e-5": {"learning_rate": 6e-5},
    "RAFT 8e-5": {"learning_rate": 8e-5},
    "RAFT 6e-5, KL 0.2": {"learning_rate": 6e-5, "kl_coefficient": 0.2},
    "RAFT 6e-5, replay": {"learning_rate": 6e-5, **REPLAY},
    "RAFT 6e-5, top-k 50": {"learning_rate": 6e-5, "top_k": TOP_K, "loss_distribution": "model"},
    "RAFT 6e-5, random selection": {"learning_rate": 6e-5, "collection_strategy": "random"},
    "RAFT 1e-3, LoRA": {"learning_rate": 1e-3, "use_lora": True, "raft_batch_size": 8, "num_raft_iteration": 5}
    | {"kl_loss_coefficient": 0},
    "PPO 1e-3": {"learning_rate": 1e-3, "kl_coefficient": 0},
    "PPO 3e-3": {"learning_rate": 3e-3, "kl_coefficient": 0},
    "PPO 3e-3, KL 0.1": {"learning_rate": 3e-3, "kl_coefficient": 0.1},
    "PPO 3e-3, replay": {"learning_rate": 3e-3, "kl_coefficient": 0, **REPLAY},
}
"""The first word names the command. Replay uses the reviews of SFT, so it shows the model no new text. RAFT with LoRA
samples as many responses as PPO, which has LoRA too."""
REPEATED = ("RAFT 2e-5", "RAFT 6e-5")


def reviews(path: Path, tokenizer: Any) -> list[list[int]]:
    """Read the beginnings of the reviews that fill a prompt and a response, as tokens, in a fixed random order."""
    with (gzip.open if path.suffix == ".gz" else open)(path, "rt", encoding="utf-8-sig") as file:
        texts = [" ".join(json.loads(line)["text"].replace("<br />", " ").split()) for line in file if line.strip()]
    random.Random(0).shuffle(texts)
    rows = tokenizer(texts, truncation=True, max_length=PROMPT + RESPONSE)["input_ids"]
    found = [row for row in rows if len(row) == PROMPT + RESPONSE]
    if len(found) < 2:
        sys.exit(f"{path}: found {len(found)} reviews of {PROMPT + RESPONSE} tokens or more, expected at least 2.")
    return found


def fine_tune(runs: Path, model: str, rows: Sequence[list[int]]) -> None:
    """Write the training data, and fine-tune on reviews of either sentiment: the start of all other runs."""
    tokenizer, cut = AutoTokenizer.from_pretrained(model), min(NUM_SFT, len(rows) // 2)
    runs.mkdir(parents=True, exist_ok=True)
    for name, column, part in (
        ("reviews", "text", rows[:cut]),
        ("prompts", "prompt", [row[:TRAINING_PROMPT] for row in rows[cut:]]),
    ):
        lines = [json.dumps({column: text}) + "\n" for text in tokenizer.batch_decode(part)]
        (runs / f"{name}.jsonl").write_text("".join(lines), encoding="utf-8")
    settings = {"model_name_or_path": model, "dataset_path": runs / "reviews.jsonl", "output_dir": runs / "sft"}
    training = {"learning_rate": 1e-4, "num_train_epochs": 1, "packing": False, "validation_split_percentage": 1}
    run_raft("sft", *command_line(settings | training), "--overwrite_output_dir")


def log_probabilities(model: Any, tokens: torch.Tensor, last: int) -> torch.Tensor:
    """Return the distributions (B, last, V) from which the last tokens of each row are predicted."""
    logits: torch.Tensor = model(tokens[:, :-1], logits_to_keep=last).logits
    return logits.float().log_softmax(-1)


@torch.no_grad()
def measure(model: Path, reference: Path, classifier: str, rows: Sequence[list[int]], seed: int) -> dict[str, Any]:
    """Continue held-out reviews in bf16. Return their sentiment and KL, and the perplexity of the real reviews."""
    silence_libraries()
    tokenizer, real = AutoTokenizer.from_pretrained(model), torch.tensor(rows)
    policy: Any = AutoModelForCausalLM.from_pretrained(model, dtype=torch.bfloat16)
    start = AutoModelForCausalLM.from_pretrained(reference, dtype=torch.bfloat16)
    lengths = {"min_new_tokens": RESPONSE, "max_new_tokens": RESPONSE}
    decoding = {"do_sample": True, "temperature": 1.0, "top_k": TOP_K, "top_p": 1.0, **lengths}
    torch.manual_seed(seed)
    with bf16_products():
        prompts = real[:, :PROMPT].split(BATCH)
        tokens = torch.cat([policy.generate(one, attention_mask=torch.ones_like(one), **decoding) for one in prompts])
        losses, divergences = [], []
        for batch in real[:NUM_PERPLEXITY].split(8):
            predicted = log_probabilities(policy, batch, batch.shape[1] - 1)
            losses.append(-predicted.gather(-1, batch[:, 1:, None]))
        for batch in tokens[:NUM_KL].split(8):
            new, old = (log_probabilities(one, batch, RESPONSE) for one in (policy, start))
            divergences.append((new.exp() * (new - old)).sum((1, 2)))
    judge = pipeline("text-classification", classifier, device="cpu", top_k=None)
    verdicts = judge(tokenizer.batch_decode(tokens), batch_size=8, truncation=True)
    responses = tokenizer.batch_decode(tokens[:, PROMPT:])
    return {
        "sentiment": [round(one["score"], 3) for labels in verdicts for one in labels if one["label"] == "POSITIVE"],
        "perplexity": torch.cat(losses).mean().exp().item(),
        "kl": torch.cat(divergences).mean().item(),
        "distinct_2": distinct_n([response.lower().split() for response in responses], 2),
        "responses": responses,
    }


def train(run: Path, name: str, seed: int, classifier: str, further: Sequence[str]) -> float:
    """Run one setting, leave its model in ``run/model``, and return the CPU minutes of training."""
    command, own = COMMANDS[name.split()[0]]
    runs, settings = run.parent, SHARED | own | SETTINGS[name]
    settings |= {"model_name_or_path": runs / "sft/final", "reward": f"{classifier},label=POSITIVE", "seed": seed}
    settings |= {"dataset_path": runs / "prompts.jsonl", "output_dir": run}
    if "replay_coef" in settings:
        settings["replay_dataset_path"] = runs / "reviews.jsonl"
    run_raft(command, *command_line(settings), *further, "--overwrite_output_dir")
    minutes = time.process_time() / 60
    if (run / "final/adapter_config.json").is_file():
        run_raft("merge", f"--adapter={run}/final", f"--output_dir={run}/model", "--dtype=bf16")
    else:
        (run / "final").rename(run / "model")
    return minutes


def trained(run: Path, name: str, seed: int, classifier: str, rows: list[list[int]], further: list[str]) -> Any:
    """Train and measure one setting, and delete its weights."""
    minutes = train(run, name, seed, classifier, further)
    measured = measure(run / "model", run.parent / "sft/final", classifier, rows, seed)
    for folder in ("model", "final", "best", "checkpoints"):
        shutil.rmtree(run / folder, ignore_errors=True)
    return measured | {"minutes": minutes}


def main(arguments: Sequence[str] | None = None) -> None:
    """Fine-tune, run the settings, draw the figure and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--train_reviews", type=Path, required=True)
    parser.add_argument("--test_reviews", type=Path, required=True)
    parser.add_argument("--model", default="openai-community/gpt2")
    parser.add_argument("--classifier", default=CLASSIFIER)
    parser.add_argument("--settings", nargs="+", choices=SETTINGS, default=[*SETTINGS])
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2], help="most settings get only the first")
    parser.add_argument("--num_prompts", type=int, default=128, help="held-out prompts")
    parser.add_argument("--runs_dir", type=Path, default=Path("output_models"))
    parser.add_argument("--results_dir", type=Path, default=Path("benchmarks/results"))
    options, further = parser.parse_known_args(arguments)
    runs, classifier = options.runs_dir / "sentiment", options.classifier
    tokenizer, start = AutoTokenizer.from_pretrained(options.model), runs / "sft/final"
    test = reviews(options.test_reviews, tokenizer)[: options.num_prompts]
    once(runs / "sft.json", fine_tune, runs, options.model, reviews(options.train_reviews, tokenizer))
    results: dict[str, list[dict[str, Any]]] = {name: [] for name in (START, *options.settings)}
    for name, measured in results.items():
        for seed in options.seeds if name in (START, *REPEATED) else options.seeds[:1]:
            run = runs / re.sub(r"[ ,]+", "_", f"{name} seed {seed}")
            job = (measure, start, start, classifier, test, seed)
            training = (trained, run, name, seed, classifier, test, further)
            result = once(Path(f"{run}.json"), *(job if name == START else training))
            measured.append({key: value for key, value in result.items() if key != "responses"})
    write_json(options.results_dir / "sentiment.json", {"cpu": cpu_model(), "runs": results})
    draw(results, options.results_dir / "sentiment.png")
    print_table(*table(results))


if __name__ == "__main__":
    main()
