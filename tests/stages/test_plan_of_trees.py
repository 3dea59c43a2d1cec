"""Attention on a GPU copies the keys of a long beginning for each segment. The plan counts the real batches' copies."""

import json
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from raft.cli.arguments import parse
from raft.data.tokens.batching import PACKED, batching_for_pairs, plan_epoch
from raft.data.tokens.prefix_tree import paths_of
from raft.data.tokens.token_rows import PreferencePair, TokenRow
from raft.engine.losses import micro_batches
from raft.rollout.prompts import Prompt
from raft.stages.align import AlignConfig
from raft.stages.offline_config import DPOConfig
from raft.stages.planning.estimate import count_pass
from raft.stages.planning.plans import describe_run
from raft.stages.sft_config import SFTConfig
from tests.algorithms.loop.test_rejection_sampling import ALIGN, work  # noqa: F401
from tests.stages.test_shared_beginnings import GPU, planned

BEGINNING = [5] * 1000


def answered(question, response):
    return TokenRow([*BEGINNING, *question, *response], [False] * (1000 + len(question)) + [True] * len(response))


def requests(number):
    """Make requests whose first phrases repeat, as real ones do. One in eight has a long response."""
    random = Random(0)
    questions = ([token for _ in range(4) for token in [random.randint(6, 7)] * 5] for _ in range(number))
    return [answered([*one, 10 + i, 9], [8] * (4 if i % 8 else 80)) for i, one in enumerate(questions)]


def copied(batch):
    return sum(map(len, paths_of(batch.tree)))


def real_batches(rows, batching, limit):
    steps = [step for epoch in range(3) for step in plan_epoch(len(rows), rows_per_step=16, seed=7, epoch=epoch)]
    return [one for step in steps for one in micro_batches(rows, step, batching, micro_batch_size=8, max_tokens=limit)]


@pytest.mark.parametrize("limit", [0, 1300])
@pytest.mark.parametrize("kind", [SFTConfig, DPOConfig])
def test_the_plan_bounds_the_real_batches_closely(kind, limit):
    rows, batching = requests(64), PACKED
    if kind is DPOConfig:
        rows = [PreferencePair(row, replace(row, tokens=[*row.tokens[:-1], 7]), (0.0, 0.0)) for row in rows]
        batching = batching_for_pairs(PACKED)
    parts = planned(
        kind, rows, f"--micro_batch_tokens {limit} --gradient_accumulation_steps 2 --gradient_checkpointing false"
    )
    training, model = max(parts.passes, key=lambda one: copied(one.batch)), parts.models[0]
    real = max(real_batches(rows, batching, limit), key=copied)
    assert copied(real) <= copied(training.batch) < 1.15 * copied(real)
    needed = count_pass(replace(training, batch=real), model, on_gpu=True).peak
    assert 0.98 * needed <= max(count_pass(one, model, on_gpu=True).peak for one in parts.passes) < 2 * needed


@pytest.mark.parametrize(("limit", "is_common"), [(0, True), (2000, True), (2100, False)])
def test_rows_that_branch_only_once_are_not_planned_with_more_segments(limit, is_common):
    random = Random(0)
    rows = [answered([10 + i, 9], [8] * random.randint(5, 400)) for i in range(64)]
    if not is_common:  # only the two longest begin alike
        rows.sort(key=lambda row: -len(row.tokens))
        rows[2:] = [replace(row, tokens=[10 + i, *row.tokens[1:]]) for i, row in enumerate(rows[2:])]
    passes = planned(SFTConfig, rows, f"--micro_batch_tokens {limit} --gradient_accumulation_steps 2").passes
    real = max(map(copied, real_batches(rows, PACKED, limit)))
    assert real <= max(copied(one.batch) for one in passes) < (1.2 if is_common else 2) * real


def test_the_plan_of_raft_has_as_many_rows_as_short_responses_allow():
    settings = json.loads(Path("tiny/config.json").read_text())
    Path("tiny/config.json").write_text(json.dumps(settings | {"max_position_embeddings": 2048}))
    line = f"{ALIGN.partition(' ')[2]} --dtype bf16 --output_max_length 80 --micro_batch_tokens 1300"
    line += " --per_device_train_batch_size 8 --gradient_accumulation_steps 2 --raft_batch_size 64"
    config, rows = parse(AlignConfig, line.split(), prog=""), requests(64)
    real = max(map(copied, real_batches(rows, PACKED, 1300)))
    prompts = [Prompt("", (), row.tokens[:1022], {}) for row in rows]
    passes = describe_run(config, GPU, prompts, only_training=True).passes
    assert max(copied(one.batch) for one in passes) == pytest.approx(real, rel=0.05)


def test_the_backward_pass_has_the_gradients_of_the_copies_for_every_head():
    parts = planned(SFTConfig, requests(64), "--gradient_checkpointing false")
    training, model = parts.passes[0], parts.models[0]
    config, (root, *others) = model.module.config, training.batch.tree
    assert config.num_key_value_heads < config.num_attention_heads
    more = replace(
        training.batch, tree=(replace(root, length=900), *others, *[replace(root, length=1, parent=0)] * 100)
    )
    peaks = [count_pass(replace(training, batch=batch), model, on_gpu=True).peak for batch in (training.batch, more)]
    num_heads = (config.num_hidden_layers + 1) * config.num_key_value_heads + config.num_attention_heads
    per_key = 2 * num_heads * config.head_dim * model.bytes_per_weight
    assert peaks[1] - peaks[0] == pytest.approx(per_key * (copied(more) - copied(training.batch)), rel=0.15)
