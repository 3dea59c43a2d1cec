"""The peak of private host memory while a reward model of 1B random weights loads in bf16. Needs Linux.

    python benchmarks/speed/reward_loading.py

Mapped files do not count, because all ranks share them. For another release, put its checkout on PYTHONPATH.
"""

from __future__ import annotations

import argparse
import gc
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from transformers import AutoConfig, AutoModelForSequenceClassification, AutoTokenizer

from raft.cli.arguments import parse
from raft.rewards.models.reward_model import load_reward_model
from raft.stages.reward_config import RewardModelingConfig
from raft.stages.reward_setup import load_model, trainable

SHAPE: dict[str, Any] = {"vocab_size": 49152, "hidden_size": 2048, "intermediate_size": 8192, "num_hidden_layers": 14}


def private_gib() -> float:
    """Read this process's anonymous memory."""
    return int(Path("/proc/self/status").read_text(encoding="utf-8").split("RssAnon:")[1].split()[0]) / 2**20


def print_peak(name: str, load: Callable[[], object]) -> None:
    """Watch the memory while a model loads."""
    gc.collect()
    sizes = [private_gib()]
    with ThreadPoolExecutor(1) as pool:
        loading = pool.submit(load)
        while wait([loading], timeout=0.02).not_done:
            sizes.append(private_gib())
    loading.result()
    print(f"{name}: {max(*sizes, private_gib()) - sizes[0]:.2f} GiB")


def main() -> None:
    """Save the model, and load it in three ways."""
    argparse.ArgumentParser(description=__doc__, allow_abbrev=False).parse_args()
    tokenizer = AutoTokenizer.from_pretrained("HuggingFaceTB/SmolLM2-135M-Instruct")
    classifier: Any = AutoModelForSequenceClassification
    with TemporaryDirectory() as path:
        shape = AutoConfig.for_model("llama", num_labels=1, **SHAPE)
        classifier.from_config(shape, dtype=torch.bfloat16).save_pretrained(path)
        tokenizer.save_pretrained(path)
        flags = [f"--model_name_or_path={path}", "--dtype=bf16", "--dataset_path=raft:review_pairs"]
        config = parse(RewardModelingConfig, flags, prog="raft reward")
        print_peak("transformers", lambda: classifier.from_pretrained(path))
        print_peak("scoring", lambda: load_reward_model(path, base=None, dtype="bf16", batch_size=2, test=False))
        print_peak("raft reward", lambda: trainable(config, load_model(config, tokenizer)))


if __name__ == "__main__":
    main()
