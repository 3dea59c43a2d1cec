"""Random combinations of the loop's features. Each is refused before it samples, or runs and resumes exactly.

A few run with every test. All of them: ``pytest -m long tests/algorithms/loop/test_feature_combinations.py``.
"""

import json
import random
import signal
from contextlib import suppress
from itertools import combinations
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

import raft
from benchmarks.same_run import differences
from raft.cli.main import main
from raft.core.errors import UserError
from raft.runs.files import write_jsonl
from tests.interruptions import interrupted

NUM_ALWAYS, NUM_ALL, ITERATIONS = 4, 48, 3
CODE = """
import zlib
def mixed(responses):
    return [zlib.crc32(text.encode()) % 3 / 2 for text in responses]
def again(messages):
    return "Again" if len(messages) < 3 else None
class Parity:
    def reset(self, answer):
        self.odd = int(answer) % 2
        return " Now." * self.odd
    def get_reward(self):
        return self.odd / 4
"""
FEATURES = {
    "update": [
        *({"algorithm": name} for name in ("raft", "raft", "raft++", "grpo", "reinforce-rej", "online-dpo")),
        {"algorithm": "raft,rloo", "switch_when": "1"},
        {"algorithm": "raft++,grpo", "switch_when": "entropy:1"},
        {"algorithm": "raft,online-dpo", "switch_when": "solved:1", "discard_below": 0.5},
        {"command": "ppo"},
    ],
    "ranking": [{"collection_strategy": "top"}, {"keep_per_prompt": "2"}, {"keep_per_prompt": "all"}],
    "others": [{"candidates": ["column:answer"]}, {"candidates": ["teacher=model"], "candidates_per_prompt": 2}],
    "help": [{"sampling_system": "Be short."}, {"sampling_examples": "chats.jsonl"}],
    "pool": [{"pool_iterations": 2}, {"restart_from_initial": True}],
    "agent": [{"tools": ["raft.examples.calculator"]}, {"environment": ["own.py:Parity"]}, {"reply": "own.py:again"}],
    "rounds": [{"sampling_strategy": "dynamic"}, {"sampling_strategy": "adaptive", "max_samples_per_prompt": 8}],
    "skills": [{"eval_samples_per_prompt": 2}, {"benchmark": ["held.jsonl"]}, {"export_every_n_iterations": 1}],
    "penalty": [{"kl_coefficient": 0.1}, {"discard_below": 0.5}, {"stop": ["e"]}],
    "slots": [{"inference_batch_size_per_device": 5}],
    "writing": [{"write_in_background": True}],
    "weights": [{"use_lora": True}, {"dtype": "bf16"}, {"use_lora": True, "dtype": "bf16"}],
    "zero": [{"deepspeed": f"raft:{name}"} for name in ("zero1", "zero2", "zero3", "zero2_offload")],
    "replay": [{"replay_dataset_path": "chats.jsonl"}],
    "stopping": [{"early_stopping": "level", "early_stopping_patience": 2, "eval_every_n_iterations": 1}],
}
STOPS = [("step", 2, signal.SIGTERM), ("record", 2, InterruptedError), ("checkpoint", 1, signal.SIGTERM)]
BASE = {
    "model_name_or_path": "model", "dataset_path": "train.jsonl", "eval_dataset_path": "held.jsonl", "dtype": "fp32",
    "reward": ["own.py:mixed"], "num_raft_iteration": ITERATIONS, "raft_batch_size": 3, "num_samples_per_prompt": 4,
    "output_max_length": 6, "prompt_max_length": 400, "learning_rate": 1e-3, "per_device_train_batch_size": 2,
    "num_train_epochs": 1, "num_eval_prompts": 2, "kl_num_responses": 2,
}  # fmt: skip


def is_documented(flags):
    """Whether the manual allows a combination."""
    first = flags.get("command") or flags["algorithm"].split(",")[0]
    is_top = "collection_strategy" in flags
    return not (
        (first != "raft" and flags.keys() & {"pool_iterations", "restart_from_initial"})
        or (
            first not in ("raft", "online-dpo")
            and flags.keys() & {"candidates", "sampling_system", "sampling_examples"}
        )
        or (first not in ("raft", "raft++") and flags.keys() & {"keep_per_prompt", "collection_strategy"})
        or (is_top and ("switch_when" in flags or flags.get("sampling_strategy") == "dynamic"))
    )


def drawn(count, seed=0):
    """Choose combinations that cover many new pairs of settings; every eighth one ignores the manual."""
    generator, covered, chosen = random.Random(seed), set(), []

    def one(is_free):
        flags = generator.choice(FEATURES["update"])
        for choices in generator.sample([*FEATURES.values()][1:], 9):
            more = flags | generator.choice(choices)
            flags = more if is_free or is_documented(more) else flags
        return flags

    def pairs(flags):
        return {*combinations(sorted(map(str, flags.items())), 2)}

    for number in range(count):
        chosen.append(max((one(number % 8 == 7) for _ in range(30)), key=lambda flags: len(pairs(flags) - covered)))
        covered |= pairs(chosen[-1])
    return chosen


@pytest.fixture(autouse=True)
def work(talkative_model, tmp_path, monkeypatch, no_reports):
    monkeypatch.chdir(tmp_path)
    Path("model").symlink_to(talkative_model)
    Path("own.py").write_text(CODE)
    sums = [{"prompt": f"{i} + 2", "answer": str(i + 2)} for i in range(16)]
    write_jsonl(Path("train.jsonl"), sums[:12])
    write_jsonl(Path("held.jsonl"), sums[12:])
    write_jsonl(Path("chats.jsonl"), ({"prompt": row["prompt"], "response": row["answer"]} for row in sums[:2]))


def start(flags, output_dir, **more):
    settings = BASE | flags | more
    if "reply" in flags:  # room for a second turn
        settings["output_max_length"] = 40
    return getattr(raft, settings.pop("command", "align"))(**settings, output_dir=output_dir)


@pytest.mark.parametrize(
    ("number", "flags"),
    [
        pytest.param(number, flags, id=str(number), marks=() if number < NUM_ALWAYS else pytest.mark.long)
        for number, flags in enumerate(drawn(NUM_ALL))
    ],
)
def test_a_combination_is_refused_or_resumes_exactly(number, flags):
    print(json.dumps(flags))
    if not is_documented(flags):
        with pytest.raises(UserError):
            start(flags, "whole")
        assert not Path("whole").exists()
        return
    summary = start(flags, "whole").summary
    assert summary["num_iterations"] == ITERATIONS or summary["stopped"]
    with interrupted(*STOPS[number % len(STOPS)]) as seen, suppress(SystemExit, InterruptedError):
        start(flags, "resumed")
    assert seen
    start(flags, "resumed", resume=True)
    assert [str(one) for one in differences(Path("whole"), Path("resumed"))] == []
    assert main(["export", "whole", "--output_dir", "exported"]) == 0
    (file,) = Path("exported").glob("*.safetensors")
    torch.testing.assert_close(load_file(file), load_file(Path("whole/final", file.name)), atol=0, rtol=0)
