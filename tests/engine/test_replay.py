"""Supervised replay adds its own mean loss to a step's, whatever the ZeRO stage and number of ranks."""

import json
from typing import Any

import pytest

from tests.conftest import run_ranks

SCRIPT = """
import json, sys
import torch
from transformers import AutoModelForCausalLM
from raft.core import distributed
from raft.core.config import TrainingConfig
from raft.data.tokens.batching import Batching, collate
from raft.data.tokens.token_rows import TokenRow
from raft.engine.engine import Engine
from raft.engine.losses import next_token_loss
from raft.engine.losses import micro_batches
from raft.engine.loop import Replay

def row(*tokens):
    return TokenRow([5, *tokens], [False] + [True] * len(tokens))

distributed.initialize()
responses, supervised = [row(9, 40, 41), row(50), row(51, 52)], [row(60, 61, 62, 63, 64), row(70), row(71, 72)]
batching = Batching(lambda row: len(row.tokens), lambda rows: collate(rows, 0))

def load():
    return AutoModelForCausalLM.from_pretrained(sys.argv[1], dtype=torch.float32)

def gradient(model, *terms):  # plain torch: the sum of mean losses, each with its factor
    model.zero_grad()
    for rows, factor in terms:
        batch = collate(rows, 0)
        (next_token_loss(model, batch).loss * factor / batch.weight).backward()
    return float(torch.nn.utils.get_total_norm([p.grad for p in model.parameters()]))

steps = {}
for stage in sys.argv[2:]:
    zero = f"scripts/deepspeed/zero{stage}.json" if stage.isdigit() else None
    training = TrainingConfig(deepspeed=zero, per_device_train_batch_size=1)
    engine = Engine(load(), training, total_steps=1, bf16=stage == "bf16")
    replay = Replay(supervised, 0.75 if stage == "convex" else 3.0, 0, batching, stage == "convex")
    replayed = replay.backward(engine, num_rows=3)
    batches = micro_batches(responses, range(3), batching, micro_batch_size=1)
    metrics = engine.train_step(batches, next_token_loss, factor=replay.policy_factor)
    steps[stage] = metrics | replayed.metrics(metrics["grad_norm"])
if distributed.is_main():
    plain = {"both": gradient(load(), (responses, 1), (supervised, 3)), "replay": gradient(load(), (supervised, 3))}
    print(json.dumps([steps, plain]))
distributed.shutdown()
"""


@pytest.mark.parametrize(
    ("num_processes", "stages"),
    [(1, ["none", "bf16", "convex"]), (2, ["none", "bf16", "2", "3"])],
    ids=["1 process", "2 processes"],
)
def test_the_gradient_is_that_of_the_sum_of_both_means(tiny_model: str, num_processes: int, stages: list[str]) -> None:
    steps: dict[str, dict[str, Any]]
    steps, plain = json.loads(run_ranks(SCRIPT, num_processes, tiny_model, *stages).splitlines()[-1])
    assert [*steps] == stages
    for stage, metrics in steps.items():
        tolerance, scale = 0.03 if stage == "bf16" else 1e-4, 0.25 if stage == "convex" else 1  # 1 : 3 = 0.25 : 0.75
        assert metrics["grad_norm"] == pytest.approx(scale * plain["both"], rel=tolerance)
        assert metrics["loss"] == pytest.approx(steps["none"]["loss"], rel=tolerance), "not scaled"
        assert metrics["weight"] == 6  # the tokens of the responses only
        assert metrics["replay_loss"] > 0
        assert metrics["replay_grad_fraction"] == pytest.approx(plain["replay"] / plain["both"], rel=tolerance)
