"""Peaks of a run from its parts, by hand: models of one linear layer."""

from dataclasses import replace

import pytest
import torch
from torch import nn

from raft.core.config import TrainingConfig
from raft.data.tokens.batching import Batch, collate
from raft.data.tokens.token_rows import TokenRow
from raft.engine.sums import LossSums
from raft.stages.planning.estimate import Model, Pass, ResourcePlan, RunParts, estimate
from raft.stages.planning.machine import Machine

MACHINE = Machine(memory=100, on_gpu=True)


def model(role: str, *, trains: bool, shares_base: bool = False) -> Model:
    """100 weights of 4 bytes."""
    module = nn.Linear(10, 10, bias=False, device="meta").requires_grad_(trains)
    return Model(role, module, TrainingConfig() if trains else None, shares_base)


def batch_of(num_rows: int) -> Batch:
    """A batch with 10 inputs for each row."""
    return replace(collate([TokenRow([1], [False], weight=num_rows)], 0), values={"inputs": torch.zeros(num_rows, 10)})


def forward(module: nn.Module, batch: Batch) -> LossSums:
    """An output of 10 x 10 numbers, their sum, and in training its gradient."""
    return LossSums(module(batch.values["inputs"]).sum())


def test_a_run_with_policy_critic_and_frozen_models() -> None:
    """As PPO has them: another model is another item of a list."""
    batch = batch_of(10)
    models = [model("policy", trains=True), model("critic", trains=True), model("reference policy", trains=False)]
    models.append(model("reward model", trains=False, shares_base=True))
    passes = [Pass("scoring", "reward model", batch, forward)]
    passes += [Pass("training", role, batch, forward, trains=True) for role in ("policy", "critic")]
    plan = estimate(RunParts(models, passes, {}), MACHINE)
    assert plan.held == {
        **{"policy: weights": 400, "policy: optimizer state": 800},
        **{"critic: weights": 400, "critic: optimizer state": 800, "reference policy: weights": 400},
    }
    assert plan.peaks["scoring"] == 2800 + 400 + 4
    assert plan.peaks["training"] == 2800 + 400 + 400, "gradients of one model, and all of them joined"


def test_on_a_cpu_a_phase_has_the_small_blocks_of_the_others() -> None:
    small, large = batch_of(1), batch_of(50)
    passes = [Pass("sampling", "policy", small, forward), Pass("scoring", "policy", large, forward)]
    parts = RunParts([model("policy", trains=False)], passes, {})
    assert estimate(parts, MACHINE).peaks == {"sampling": 400 + 44, "scoring": 400 + 2004}
    assert estimate(parts, Machine(memory=100, libraries=7)).peaks == {"sampling": 2411, "scoring": 2411}


@pytest.mark.parametrize(("peak", "expected"), [(85, "fits"), (86, "tight"), (100, "tight"), (101, "does not fit")])
def test_verdict(peak: int, expected: str) -> None:
    assert ResourcePlan({}, {"training": peak, "sampling": 1}, {}).verdict(MACHINE) == expected
