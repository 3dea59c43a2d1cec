"""Two engines take every optimizer step together, or none of them does."""

import json
from typing import Any

import pytest

from tests.conftest import run_ranks

SCRIPT = """
import json, sys
import torch
from raft.core import distributed
from raft.core.config import TrainingConfig
from raft.data.tokens.batching import collate
from raft.data.tokens.token_rows import TokenRow
from raft.engine.engine import Engine
from raft.engine.sums import LossSums, NonfiniteStep
from raft.engine.loop import train_step_jointly

distributed.initialize()
batch = collate([TokenRow([1, 2], [False, True])], 0)

def loss_fn(poison):
    def compute(model, batch):
        loss = model(torch.ones(1, 4, dtype=next(model.parameters()).dtype)).float().square().sum()
        if distributed.rank() == distributed.world_size() - 1:
            if poison == "loss":
                loss = loss * float("nan")
            if poison == "gradient":
                loss.register_hook(lambda gradient: gradient * float("inf"))
        return LossSums(loss, {"error": loss.detach()})
    return compute

def weights(engine):
    with engine.gathered() as module:
        return module.weight.detach().float().flatten().tolist()

results = {}
for stage in (0, 2, 3):
    for bf16 in (False, True):
        torch.manual_seed(0)
        training = TrainingConfig(deepspeed=f"scripts/deepspeed/zero{stage}.json", learning_rate=0.1)
        options = {"total_steps": 9, "bf16": bf16}
        policy, critic = (Engine(torch.nn.Linear(4, 4), training, **options) for _ in range(2))
        for poison in (None, "loss", "gradient"):
            for at in ("policy", "critic") if poison else ("none",):
                before = weights(policy), weights(critic)
                losses = {name: loss_fn(poison if name == at else None) for name in ("policy", "critic")}
                error = ""
                try:
                    metrics = train_step_jointly(
                        {"policy": (policy, losses["policy"]), "critic": (critic, losses["critic"])}, [batch]
                    )
                except NonfiniteStep as caught:
                    error, metrics = str(caught), caught.metrics
                    {"policy": policy, "critic": critic}[caught.model].skip_step()
                moved = [weights(engine) != old for engine, old in zip((policy, critic), before)]
                results[f"zero{stage}-{'bf16' if bf16 else 'fp32'}-{poison}-{at}"] = {
                    "moved": moved, "steps": [policy.num_steps, critic.num_steps], "error": error,
                    "skipped": [policy.num_skipped_steps, critic.num_skipped_steps], "metrics": sorted(metrics),
                }

def weighted(factor):
    def compute(model, batch):
        return LossSums(factor * model(torch.ones(1, 4)).square().sum())
    return compute

for stage in (0, 2, 3):
    moved = []
    for losses in ([1.0, 2.0], [3.0]):  # two losses in a step, or their sum
        torch.manual_seed(0)
        training = TrainingConfig(deepspeed=f"scripts/deepspeed/zero{stage}.json", adam_epsilon=1.0, max_grad_norm=0.0)
        engine = Engine(torch.nn.Linear(4, 4), training, total_steps=9, bf16=False)
        for factor in losses[:-1]:
            engine.backward([batch], weighted(factor))
        engine.take_step(engine.accumulate([batch], weighted(losses[-1])))
        moved.append(weights(engine))
    results[f"sum-zero{stage}"] = moved
if distributed.is_main():
    print(json.dumps(results))
distributed.shutdown()
"""


@pytest.fixture(scope="module", params=[1, 2], ids=["one rank", "two ranks"])
def results(request: pytest.FixtureRequest) -> Any:
    return json.loads(run_ranks(SCRIPT, request.param).splitlines()[-1])


def test_a_step_that_is_not_finite_in_either_is_taken_by_neither(results: dict[str, Any]) -> None:
    steps = {name: found for name, found in results.items() if not name.startswith("sum")}
    assert len(steps) == 3 * 2 * 5
    for name, found in steps.items():
        poison, at = name.split("-")[2:]
        if poison == "None":
            assert found["moved"] == [True, True], name
            assert (found["steps"], found["skipped"], found["error"]) == ([1, 1], [0, 0], ""), name
        else:
            assert found["moved"] == [False, False], name
            assert f"the {at}'s {poison} is not finite" in found["error"], name
            assert found["steps"][0] == found["steps"][1] == 1 + found["skipped"][0], name
        assert {"loss", "error", "weight", "critic/loss", "critic/error", "critic/learning_rate"} <= {*found["metrics"]}


def test_two_losses_in_a_step_are_their_sum(results: dict[str, Any]) -> None:
    for stage in (0, 2, 3):
        separate, summed = results[f"sum-zero{stage}"]
        assert separate == pytest.approx(summed, abs=1e-7)
