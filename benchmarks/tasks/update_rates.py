"""DPO and PPO at their usual learning rate and at others, after the SFT of the README's film reviews.

    python benchmarks/tasks/update_rates.py --data DIRECTORY "dpo distilgpt2 --learning_rate=3e-6 --seed=0" ...

A run is a command, a model, and flags. benchmarks/rates.md describes the method. The same command continues after an
interruption.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, pipeline

if (root := str(Path(__file__).resolve().parents[2])) not in sys.path:  # run as a script
    sys.path.insert(0, root)

from benchmarks.common import run_raft
from benchmarks.learning import conversation, once
from benchmarks.tasks.named_runs import MODELS, measure_runs
from benchmarks.tasks.precision import bf16_products
from benchmarks.tasks.rates import losses
from benchmarks.tasks.trial import Result, Rows
from raft.core.resources import located
from raft.functional.diversity import distinct_n
from raft.models.pretrained import silence_libraries
from raft.runs.files import read_jsonl

JUDGE = "distilbert/distilbert-base-uncased-finetuned-sst-2-english"
NUM_OPENINGS = 128
FLAGS = {
    "sft": "--model_name_or_path=HuggingFaceTB/SmolLM2-135M "
    "--dataset_path=raft:reviews --validation_split_percentage=20 --kl_loss_coefficient=0",
    "reward": "--dataset_path=raft:review_pairs",
    "align": "--dataset_path=raft:openings --output_max_length=24",
}
OF_COMMAND = {
    "dpo": f"{FLAGS['reward']} --validation_split_percentage=20 --kl_num_responses=0",
    "ppo": f"{FLAGS['align']} --num_eval_prompts=8 --eval_every_n_iterations=0",
}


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


def judged(model: Path, data: Path) -> Result:
    """Let the classifier judge an export in bf16, and measure what else has changed."""
    openings = [row["prompt"] for row in read_jsonl(Path(located("raft:held_out_openings")))][:NUM_OPENINGS]
    rows = completed(model, openings, 0)
    return losses(model, data, []) | {
        "judge": round(fmean(row["judge"] for row in rows), 3),
        "distinct-2": round(distinct_n([row["response"].lower().split() for row in rows], 2), 3),
        "endings": [row["response"] for row in rows[:3]],
    }


def first_stages(model: str, data: Path, folder: Path) -> Result:
    """Run the README's SFT and reward modelling, and judge the SFT model."""
    for command, start in {"sft": model, "reward": folder / "sft/final"}.items():
        if not (folder / command / "summary.json").exists():
            flags = [f"--model_name_or_path={start}", f"--output_dir={folder / command}", "--overwrite_output_dir"]
            run_raft(command, *FLAGS[command].split(), *flags)
    return judged(folder / "sft/final", data)


def measured(command: str, flags: Sequence[str], data: Path, first: Path) -> Result:
    """Train from the models of the first stages. DPO also reports its loss on held-out pairs."""
    with TemporaryDirectory() as run:
        models = [f"--model_name_or_path={first}/sft/final", *[f"--reward={first}/reward/final"] * (command == "ppo")]
        run_raft(command, *models, *OF_COMMAND[command].split(), *flags, f"--output_dir={run}")
        summary = json.loads(Path(run, "summary.json").read_bytes())
        return judged(Path(run, "final"), data) | ({"loss": round(summary["loss"], 3)} if command == "dpo" else {})


def result_of(name: str, data: Path, folder: Path) -> Result:
    """Measure a run unless ``folder`` has its result. Forgetting is the factor on the SFT model's perplexity."""
    command, model, *flags = name.split()
    first = folder / model.replace("/", "-")
    before: Result = once(first / "sft.json", first_stages, MODELS.get(model, model), data, first)
    if command == "sft":
        return before
    result: Result = once(folder / f"{name}.json".replace("/", "-"), measured, command, flags, data, first)
    return result | {"forgetting": round(result["perplexity"] / before["perplexity"], 2)}


if __name__ == "__main__":
    measure_runs("update_rates", __doc__, result_of, ("judge", "loss", "distinct-2", "forgetting"))
