"""How many CPU seconds does an iteration of the paper's size need in addition to the models' work?

    python benchmarks/speed/overhead.py --dialogues helpful-base.jsonl.gz

This runs `raft align` for one iteration with a real tokenizer, and with stubs for decoding and for the reward model's
layers. A tiny policy takes one step. To measure another version, put its checkout into PYTHONPATH: equal digests mean
that the reward model got the same tokens. Other flags go to `raft align`.
"""

from __future__ import annotations

import argparse
import json
import resource
import sys
import time
import zlib
from array import array
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import redirect_stdout
from itertools import cycle, islice
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import torch
from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM, LlamaForSequenceClassification

from raft.cli import main as cli
from raft.core.environment import lasting_objects
from raft.data.loading import load_rows
from raft.onpolicy.run import OnPolicyRun
from raft.rewards.models import reward_model
from raft.rollout.decoding.backend import NativeBackend
from raft.rollout.parameters import GeneratedResponse

FLAGS = (
    "--num_raft_iteration 1 --num_samples_per_prompt 32 --prompt_max_length 256 --output_max_length 128 "
    "--temperature 1 --inference_batch_size_per_device 1 --reward_batch_size 256 --no_reward_self_test --dtype fp32 "
    "--num_train_epochs 1 --learning_rate 2e-5 --kl_loss_coefficient 0 --kl_num_responses 0 --perplexity_num_texts 0"
)
NUM_SPANS, SPAN_TOKENS = 5, 20  # a response consists of passages of the data


def write_inputs(folder: Path, tokenizer: Any, dialogues: str, num_prompts: int) -> list[int]:
    """Write two tiny models, and distinct prompts for training and evaluation. Return the tokens of all messages."""
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    config = LlamaConfig(vocab_size=len(tokenizer), eos_token_id=tokenizer.eos_token_id, num_labels=1, **sizes)
    for name, build in (("policy", LlamaForCausalLM), ("reward", LlamaForSequenceClassification)):
        build(config).save_pretrained(folder / name)
        tokenizer.save_pretrained(folder / name)
    prompts = [[*row.messages] for row in load_rows(dialogues, kinds={"preference", "prompt"}).rows]
    short = [prompt for prompt in prompts if len(tokenizer.apply_chat_template(prompt).input_ids) < 240]
    rows = (
        json.dumps({"prompt": [first | {"content": f"{number}. {first['content']}"}, *others]})
        for number, (first, *others) in enumerate(cycle(short))
    )
    for name in ("train", "test"):
        (folder / f"{name}.jsonl").write_text("\n".join(islice(rows, num_prompts)))
    texts = [f" {message['content']}" for prompt in prompts for message in prompt]
    return [token for row in tokenizer(texts, add_special_tokens=False).input_ids for token in row]


def measure(flags: Sequence[str], corpus: list[int], eos: int) -> dict[str, float]:
    """Run the command with the stubs."""
    totals: dict[str, float] = defaultdict(int)
    random = Random(0)
    model, score_rows, train = reward_model.RewardModel, reward_model.RewardModel.score_rows, OnPolicyRun.train

    def timed(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            start = time.process_time()
            result = function(*arguments, **options)
            totals[name] += time.process_time() - start
            return result

        return call

    def respond(_: Any) -> GeneratedResponse:
        starts = random.choices(range(len(corpus) - SPAN_TOKENS), k=NUM_SPANS)
        return GeneratedResponse([*(token for at in starts for token in corpus[at : at + SPAN_TOKENS]), eos], "eos")

    def stream(_: Any, prompts: Any, keys: Sequence[Any], *others: Any) -> Iterator[Any]:
        yield timed("stubs", lambda: dict(enumerate(map(respond, keys))))()

    def score(self: Any, rows: Sequence[Sequence[int]]) -> list[float]:
        score_rows(self, rows)  # it lays out the batch
        digests = timed("stubs", lambda: [zlib.crc32(array("i", row)) for row in rows])()
        totals["digest of the tokens"] += sum(digests)
        return [digest / 2**32 for digest in digests]

    step = timed("stubs", lambda run, rows, loss, **options: train(run, rows[:2], loss))
    with (
        patch.object(NativeBackend, "stream", stream),
        patch.object(OnPolicyRun, "train", step),
        patch.object(reward_model, "row_scores", lambda *_: torch.zeros(1)),
        patch.multiple(model, score_rows=score, _encode=timed("of these, encoding", model._encode)),
        patch("raft.onpolicy.decoys.find_holes", lambda *_, **__: []),  # few texts, which differ between versions
        redirect_stdout(sys.stderr),
    ):
        if timed("command", cli.main)(["align", *FLAGS.split(), *flags]):
            raise SystemExit(1)
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / (2**20 if sys.platform == "darwin" else 2**10)
    return {"CPU seconds": totals.pop("command") - totals.pop("stubs"), **totals, "peak MiB": peak}


def main(arguments: Sequence[str] | None = None) -> None:
    """Measure one run, and print its figures."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--dialogues", required=True, help="prompts or preference pairs")
    parser.add_argument("--tokenizer", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--num_prompts", type=int, default=2048, help="for training, and as many held out")
    options, further = parser.parse_known_args(arguments)
    with TemporaryDirectory() as folder:
        with lasting_objects():  # as the command does with its imports
            tokenizer = AutoTokenizer.from_pretrained(options.tokenizer)
            corpus = write_inputs(Path(folder), tokenizer, options.dialogues, options.num_prompts)
        paths = {"model_name_or_path": "policy", "reward": "reward", "output_dir": "run"}
        paths |= {"dataset_path": "train.jsonl", "eval_dataset_path": "test.jsonl"}
        flags = [f"--{flag}={folder}/{name}" for flag, name in paths.items()]
        flags += [f"--{flag}={options.num_prompts}" for flag in ("raft_batch_size", "num_eval_prompts")]
        for name, value in measure([*flags, *further], corpus, tokenizer.eos_token_id).items():
            print(f"{name:<24}{round(value, 1)}")


if __name__ == "__main__":
    main()
