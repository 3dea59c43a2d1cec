"""Rows that begin alike share a batch, whose limit counts their beginning once. That changes only the rounding."""

import json
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from random import Random
from unittest.mock import patch

import pytest
import torch
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM

from raft.cli.arguments import parse
from raft.data.tokens.batching import (
    PACKED,
    SoftLimit,
    batching_for_pairs,
    measuring_groups,
    measuring_limit,
    num_tokens,
    padded,
    shard_rows,
)
from raft.data.tokens.token_rows import PreferencePair, TokenRow
from raft.engine.engine import Engine
from raft.engine.loop import train_steps
from raft.engine.losses import micro_batches, next_token_loss
from raft.models import forward
from raft.models.forward import kl_since, record_predictions
from raft.stages import fitting
from raft.stages.align import AlignConfig
from raft.stages.offline_config import DPOConfig
from raft.stages.planning.estimate import count_pass
from raft.stages.planning.machine import Machine
from raft.stages.planning.plans import describe_run
from raft.stages.sft_config import SFTConfig
from tests.algorithms.loop.test_rejection_sampling import ALIGN, raft, read_jsonl, work, write_jsonl  # noqa: F401
from tests.engine.test_out_of_memory import limit_memory, start

pytestmark = pytest.mark.usefixtures("no_reports")
GPU = Machine(2**40, on_gpu=True)


def row(number, *, tools=5, beginning=200, response=6):
    """Make a row with a beginning, a question of 10 tokens and a response."""
    prompt = [tools] * beginning + [20 + number] * 10
    return TokenRow([*prompt, *range(100, 100 + response)], [False] * len(prompt) + [True] * response)


def pair(number, **options):
    return PreferencePair(row(number, **options), row(number, response=4, **options))


ROWS = [*map(row, range(8))]  # of 216 tokens


def shards(rows, limit, batching=PACKED, world_size=1):
    limits = {"micro_batch_size": 8, "max_tokens": limit, "world_size": world_size}
    return [shard_rows(rows, range(len(rows)), batching, rank=rank, **limits) for rank in range(world_size)]


def sizes(rows, limit, batching=PACKED):
    batches = micro_batches(rows, range(len(rows)), batching, micro_batch_size=8, max_tokens=limit)
    return [batch.input_ids.numel() for batch in batches]


def test_a_limit_counts_the_beginning_once():
    assert sizes(ROWS, 350) == [200 + 8 * 16]
    assert sizes(ROWS, 280) == [200 + 4 * 16] * 2
    assert sizes(ROWS, 100) == [216] * 8


def test_a_soft_limit_omits_only_a_long_beginning_of_all_rows():
    assert sizes(ROWS, SoftLimit(80)) == [200 + 4 * 16] * 2
    assert sizes([row(i, beginning=50) for i in range(8)], SoftLimit(80)) == [66] * 8
    assert sizes([row(i, tools=i) for i in range(8)], SoftLimit(300)) == [216] * 8


def test_pairs_count_their_prompt_once_too():
    """Each response has the question's last token, which predicts it: a pair adds 9 + 7 + 5 tokens."""
    pairs = [*map(pair, range(8))]
    assert sizes(pairs, 310, batching_for_pairs(PACKED)) == [200 + 4 * 21] * 2
    assert sizes([pair(i, tools=i) for i in range(8)], SoftLimit(300), batching_for_pairs(PACKED)) == [221] * 8


def test_nothing_counts_once_that_is_not_shared():
    assert sizes(ROWS, SoftLimit(450), padded(0)) == [2 * 216] * 4
    texts = [replace(one, loss_mask=[True] * 216) for one in ROWS]  # each token has a loss
    assert sizes(texts, SoftLimit(450)) == [2 * 216] * 4


def test_rows_with_the_same_tools_stay_together():
    rows = [row(i, tools=5 + i % 2) for i in range(8)]
    assert shards(rows, 520) == [[[0, 2, 4, 6], [1, 3, 5, 7]]], "although two more would fit into the first"


def test_all_ranks_get_equally_many_micro_batches_and_none_is_idle():
    assert shards(ROWS, 350, world_size=2) == [[[0, 1, 2, 3]], [[4, 5, 6, 7]]]
    assert [len(of_rank) for of_rank in shards(ROWS, 250, world_size=3)] == [2, 2, 2]


@pytest.mark.parametrize("are_pairs", [False, True])
def test_no_batch_of_several_rows_exceeds_a_limit(are_pairs):
    random, batching = Random(0), batching_for_pairs(PACKED) if are_pairs else PACKED

    def draw():
        prompt = [5] * random.choice([1, 3, 20]) + random.choices([6, 7], k=8)
        both = ([*prompt, *random.choices([6, 7], k=random.randint(1, 4))] for _ in range(2))
        sides = [TokenRow(tokens, [i >= len(prompt) for i in range(len(tokens))]) for tokens in both]
        return PreferencePair(*sides) if are_pairs else sides[0]

    for limit in range(40, 140):
        rows = [draw() for _ in range(16)]
        for shard in shards(rows, limit, batching)[0]:
            some = [rows[i] for i in shard]
            assert batching.collate(some).input_ids.numel() <= num_tokens(some, batching)
            assert num_tokens(some, batching) <= limit or len(some) == 1


def test_a_measurement_counts_a_shared_beginning_once():
    assert measuring_groups(ROWS, PACKED, measuring_limit()) == [[*range(8)]]


@pytest.fixture
def passes(monkeypatch):
    """Record the tokens of each forward pass over a batch."""
    recorded, original = [], forward.attention_along

    def attention_along(model, tree):
        recorded.append(sum(segment.length for segment in tree or ()))
        return original(model, tree)

    monkeypatch.setattr(forward, "attention_along", attention_along)
    return recorded


def test_loss_and_gradient_equal_those_of_padded_rows(tiny_model):
    model = AutoModelForCausalLM.from_pretrained(tiny_model)
    rows = [row(i, tools=5 + i % 2, response=2 + i) for i in range(8)]

    def gradient(batching, limit):
        batches = micro_batches(rows, range(8), batching, micro_batch_size=8, max_tokens=limit)
        loss = sum(next_token_loss(model, batch).loss for batch in batches)
        return [loss, *torch.autograd.grad(loss, [*model.parameters()])]

    torch.testing.assert_close(gradient(PACKED, SoftLimit(80)), gradient(padded(0), 1), rtol=1e-4, atol=1e-4)


@torch.no_grad()
def test_a_step_is_measured_in_one_pass(tiny_model, passes):
    model, moved = (AutoModelForCausalLM.from_pretrained(tiny_model) for _ in range(2))
    moved.model.norm.weight.mul_(1.5)
    rows = [row(-i, beginning=400, response=2 + i) for i in range(8)]
    kl = kl_since(record_predictions(model, rows, PACKED), moved, rows, PACKED)
    assert passes == [400 + 8 * 10 + sum(range(2, 10))] * 2
    unshared = replace(PACKED, beginnings=None)
    assert kl_since(record_predictions(model, rows, unshared), moved, rows, unshared) == pytest.approx(kl, rel=1e-3)
    assert len(passes) == 2 + 2 * 4


def test_a_step_is_repeated_after_an_oom_above_a_soft_limit(tiny_model, tmp_path):
    engine = start(tiny_model, tmp_path, {"stage": 0}, micro_batch_tokens=SoftLimit(80))
    limit_memory(engine, 220, in_backward=False)
    options = {"epochs": range(1), "seed": 0, "save": None, "nonfinite": None}
    assert len([*train_steps(engine, ROWS, next_token_loss, PACKED, **options)]) == 2
    assert engine.batch_limits["max_tokens"] == (200 + 4 * 16) // 2


def chats(count, systems=("z",)):
    """Make prompts whose system message has 200 tokens."""
    return [
        [{"role": "system", "content": systems[i % len(systems)] * 200}, {"role": "user", "content": f"Say {i}"}]
        for i in range(count)
    ]


@pytest.mark.parametrize(
    ("command", "answers"),
    [
        ("sft", {"completion": "It is so."}),
        ("reward --score_head_init small --spoiled_pairs false", {"chosen": "It is so.", "rejected": "No."}),
        ("dpo --output_max_length 2", {"chosen": "It is so.", "rejected": "No."}),
    ],
)
def test_a_run_on_a_cpu_reads_a_system_message_once_per_step(command, answers, passes, monkeypatch):
    monkeypatch.setattr(fitting, "_CPU_BUSY_TOKENS", 128)
    monkeypatch.setattr(fitting, "_ACTIVATION_BYTES", 1)
    write_jsonl(Path("rows.jsonl"), ({"prompt": prompt} | answers for prompt in chats(8)))

    def losses(run, flags=""):
        passes.clear()
        raft(
            f"{command} --model_name_or_path tiny --dtype fp32 --dataset_path rows.jsonl --max_length 300 "
            "--validation_split_percentage 0 --learning_rate 1e-3 --num_train_epochs 1 --per_device_train_batch_size 4 "
            f"--gradient_accumulation_steps 1 --save_steps 1 --skip checks report --output_dir {run} {flags}"
        )
        return [row["train/loss"] for row in read_jsonl(Path(run, "metrics.jsonl")) if "train/loss" in row]

    single, num_passes = losses("single", "--micro_batch_tokens 1"), len(passes)
    together = losses("run")
    assert together == pytest.approx(single, rel=1e-4)
    assert len(passes) == num_passes - 8 + 2
    assert json.loads(Path("run/environment.json").read_text())["chosen"] == {"micro_batch_tokens": 128}

    original = Engine.train_step

    def stop_in_the_second_step(engine, *arguments, **options):
        if engine.num_steps == 1:
            raise InterruptedError
        return original(engine, *arguments, **options)

    with patch.object(Engine, "train_step", stop_in_the_second_step), suppress(InterruptedError, AssertionError):
        losses("stopped")
    assert not Path("stopped/final").exists()
    assert losses("stopped", "--resume") == together
    weights = (load_file(next(Path(run, "final").glob("*model.safetensors"))) for run in ("run", "stopped"))
    torch.testing.assert_close(*weights, rtol=0, atol=0)


def test_the_measurements_of_dpo_read_trees(passes):
    write_jsonl(Path("rows.jsonl"), ({"prompt": prompt, "chosen": "Yes.", "rejected": "No."} for prompt in chats(8)))

    def kl(run, flags=""):
        passes.clear()
        raft(
            "dpo --model_name_or_path tiny --dtype fp32 --dataset_path rows.jsonl --max_length 300 --learning_rate 1e-2"
            f" --validation_split_percentage 50 --output_max_length 3 --skip report --output_dir {run} {flags}"
        )
        return json.loads(Path(run, "summary.json").read_text())["kl"]

    expected = kl("padded", "--no_share_prompts")
    assert kl("tree") == pytest.approx(expected, rel=0.01)
    assert min(passes) > 0


def test_a_reward_model_scores_rows_with_the_same_system_message_together(tiny_reward_model, passes, capsys):
    write_jsonl(Path("rows.jsonl"), ({"prompt": prompt, "response": "Yes."} for prompt in chats(8, "zq")))

    def scores(batch_size):
        capsys.readouterr()
        flags = f"--reward_dtype fp32 --reward_batch_size {batch_size}"
        raft(f"score --dataset_path rows.jsonl --reward_model_or_path {tiny_reward_model} {flags}")
        return [json.loads(line)["score"] for line in capsys.readouterr().out.splitlines()]

    assert scores(1) == pytest.approx(scores(4), abs=1e-4)
    assert 200 < max(passes) < 400


def planned(kind, data, flags=""):
    line = f"--model_name_or_path tiny --dataset_path none.jsonl --dtype bf16 --per_device_train_batch_size 8 {flags}"
    return describe_run(parse(kind, line.split(), prog=""), GPU, data, only_training=True)


def test_a_plan_counts_once_what_all_rows_share():
    def tokens(kind, rows):
        return planned(kind, rows).passes[0].batch.input_ids.numel()

    other = {"tools": 6, "beginning": 20}  # a step may have such rows, although the longest ones begin alike
    assert tokens(SFTConfig, ROWS) == 200 + 8 * 16
    assert tokens(SFTConfig, [*ROWS, row(9, **other)]) == 8 * 216
    pairs = [*map(pair, range(8))]
    assert tokens(DPOConfig, pairs) == 200 + 8 * 21
    assert tokens(DPOConfig, [*pairs, pair(9, **other)]) == 8 * 221


@pytest.mark.parametrize("limit", [280, 432, 600])
def test_no_micro_batch_needs_more_memory_than_the_plan(limit):
    rows = [row(i, tools=5 + i // 8) for i in range(16)]
    parts = planned(SFTConfig, rows, f"--micro_batch_tokens {limit}")
    training, (model,) = parts.passes[0], parts.models
    steps = range(8), range(1, 9), range(4, 12)
    batches = [one for step in steps for one in micro_batches(rows, step, PACKED, micro_batch_size=8, max_tokens=limit)]
    needed = max(count_pass(replace(training, batch=batch), model, on_gpu=True).peak for batch in batches)
    assert needed <= max(count_pass(one, model, on_gpu=True).peak for one in parts.passes) < 1.5 * needed


def test_the_plan_of_raft_has_a_batch_of_rows_that_share_their_prompt():
    line = f"{ALIGN.partition(' ')[2]} --dtype bf16 --output_max_length 10 --micro_batch_tokens 240"
    config = parse(AlignConfig, f"{line} --per_device_train_batch_size 4".split(), prog="")
    batches = [one.batch for one in describe_run(config, GPU, 200, only_training=True).passes]
    assert [batch.ends.shape[1] for batch in (batches[0], batches[-1])] == [2, 4]
