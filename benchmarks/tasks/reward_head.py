"""Reward models before and after the fit of their head, and what each kind of spoiled response costs.

    python benchmarks/tasks/reward_head.py --data DIRECTORY "harmless smol --seed=0" ...

A run is a task, a model, and flags of `raft reward`.
benchmarks/reward_models.md describes the method. The same command continues after an interruption.
"""

from __future__ import annotations

import math
import sys
import time
import zlib
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file, save_file
from transformers import AutoTokenizer

if (root := str(Path(__file__).resolve().parents[2])) not in sys.path:  # run as a script
    sys.path.insert(0, root)

from benchmarks.common import run_raft
from benchmarks.learning import once
from benchmarks.tasks.named_runs import MODELS, measure_runs
from benchmarks.tasks.precision import bf16_products
from benchmarks.tasks.spoiled import DAMAGE, dialogue, is_usable, pairs_of
from benchmarks.tasks.trial import SMOL_135M, Result, Rows, rows_of
from raft.core.config import Dtype
from raft.data.files.values import iter_values
from raft.functional._spoiling import KINDS
from raft.internals.of_deepspeed import read_trained_weights
from raft.models.scoring import output_layer
from raft.rewards.models.reward_model import load_reward_model
from raft.runs.files import write_jsonl
from raft.stages._reward.fitted_head import fitted
from raft.stages.reward_config import PreferenceConfig

NUM_TRAIN, NUM_TEST, NUM_DOUBLED, MAX_TOKENS = 400, 500, 30, 170


def short_dialogues(part: str, data: Path) -> tuple[Rows, Rows]:
    """Divide the short pairs of a part of HH-RLHF by their opening question."""
    tokenizer = AutoTokenizer.from_pretrained(SMOL_135M)
    rows: list[Any] = [row for _, row in iter_values(str(next(data.glob(f"hh_rlhf/{part}-base.jsonl*"))))]
    short = (row for row in rows if max(map(len, tokenizer([row["chosen"], row["rejected"]]).input_ids)) <= MAX_TOKENS)
    pairs = [pair for pair in map(dialogue, short) if is_usable(pair, 10**6)]
    pairs.sort(key=lambda pair: zlib.crc32(pair["prompt"][0]["content"].strip().encode()))
    test = [pair for pair in pairs[NUM_TRAIN:] if pair["prompt"][0] != pairs[NUM_TRAIN - 1]["prompt"][0]]
    return pairs[:NUM_TRAIN], test[:NUM_TEST]


def last_turns(data: Path) -> tuple[Rows, Rows]:
    """Take most harmless pairs, with only the last question as their prompt."""
    pairs = map(dialogue, rows_of(data, "hh_rlhf/harmless-base.jsonl"))
    short = [one for pair in pairs if is_usable(one := pair | {"prompt": pair["prompt"][-1:]}, 800)]
    return short[NUM_TRAIN:], short[:NUM_TRAIN]


def split(task: str, data: Path) -> tuple[Rows, Rows]:
    """Return the training and the test pairs."""
    if task == "many":
        return last_turns(data)
    return short_dialogues(task, data) if task in ("helpful", "harmless") else pairs_of(task, data)


def differences(model: Path, test: Rows, dtype: Dtype) -> dict[str, torch.Tensor]:
    """Read the test pairs. Return the head, and how its input for a chosen response differs from others."""
    scorer = load_reward_model(str(model), base=None, dtype=dtype, batch_size=3, test=False)
    head, states = output_layer(scorer.model.classifier)[1], list[torch.Tensor]()
    head.register_forward_pre_hook(lambda _, inputs: states.append(inputs[0].flatten(0, -2).float()))
    with bf16_products():
        for i, pair in enumerate(test):
            texts = [pair["chosen"], pair["rejected"], *[DAMAGE["twice"](pair["chosen"], "")] * (i < NUM_DOUBLED)]
            scorer.score_rows([scorer.reader.encode(pair["prompt"], text) for text in texts])
    rejected, twice = ([one[0] - one[side] for one in states[-len(test) :] if side < len(one)] for side in (1, 2))
    return {"head": head.weight.detach().float(), "rejected": torch.stack(rejected), "twice": torch.stack(twice)}


def judged(head: torch.Tensor, found: dict[str, torch.Tensor]) -> Result:
    """Measure a head's accuracy and loss, and count the doubled responses that win or tie."""
    leads, twice = found["rejected"] @ head[0], found["twice"] @ head[0]
    accuracy, loss = (leads > 0).float().mean().item(), torch.nn.functional.softplus(-leads).mean().item()
    return {"accuracy": round(100 * accuracy, 1), "loss": round(loss, 3), "twice": int((twice <= 0).sum())}


def measured(name: str, data: Path, folder: Path) -> Result:
    """Train and test."""
    task, model, *flags = name.split()
    train, test = split(task, data)
    write_jsonl(folder / "train.jsonl", train)
    flags += [f"--model_name_or_path={MODELS.get(model, model)}", f"--dataset_path={folder}/train.jsonl"]
    flags += ["--validation_split_percentage=0", f"--save_steps={math.ceil(len(train) / 8)}"]
    run_raft("reward", *flags, f"--output_dir={folder}/run", "--overwrite_output_dir")
    result: Result = {"pairs": f"{len(train)}, {len(test)}", "minutes": round(time.process_time() / 60, 1)}
    found = differences(folder / "run/final", test, "fp32" if model == "pythia" else "bf16")
    save_file(found, folder / "test.safetensors")
    result |= judged(found["head"], found)
    file = next(folder.glob("run/checkpoints/*/model/snapshot.safetensors"), None)
    return result | (other_heads(file, found) if file else {})


def other_heads(file: Path, found: dict[str, torch.Tensor]) -> Result:
    """Measure the head before its fit, and fit it with none, one or all of the kinds of spoiled response."""
    records, weights = load_file(file), read_trained_weights(file.with_name("engine"))
    trained = next(weight for name, weight in weights.items() if ".score." in name)
    results = {"not fitted": judged(trained, found)}
    for name, kinds in {"none": [], **{kind: [kind] for kind in KINDS}, "all": [*KINDS]}.items():
        results[name] = judged(fitted(trained, records, PreferenceConfig(), kinds), found)
    return results


def result_of(name: str, data: Path, folder: Path) -> Result:
    """Measure a run unless ``folder`` has its result."""
    folder /= name.replace("/", "-").replace(" ", "_")
    result: Result = once(folder / "result.json", measured, name, data, folder)
    return result


if __name__ == "__main__":
    measure_runs("reward_head", __doc__, result_of, ("pairs", "accuracy", "loss", "twice", "minutes"))
