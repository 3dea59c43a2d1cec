"""Micro-batches under a limit on tokens, and steps that are repeated after an OOM."""

import itertools
import json
from pathlib import Path
from typing import Any

import pytest
import torch

from raft.core.config import LoraConfig, ModelConfig, TrainingConfig
from raft.data.tokens.batching import PACKED, padded, shard_rows
from raft.data.tokens.token_rows import TokenRow
from raft.engine.build import build_policy
from raft.engine.engine import Engine
from raft.engine.loop import Replay, train_steps
from raft.engine.losses import next_token_loss
from raft.models.forward import policy_statistics


def row(first: int, num_prompt: int, num_response: int) -> TokenRow:
    return TokenRow([*range(first, first + num_prompt + num_response)], [False] * num_prompt + [True] * num_response)


ROWS = [row(10 + i, 2, 8) for i in range(8)]


def test_micro_batches_are_filled_up_to_both_limits() -> None:
    rows = [row(10 + i, 1, length - 1) for i, length in enumerate((4, 6, 30, 2, 2, 2, 2))]

    def of_ranks(world_size: int) -> list[list[list[int]]]:
        limits = {"micro_batch_size": 3, "max_tokens": 10, "world_size": world_size}
        return [shard_rows(rows, range(7), PACKED, rank=rank, **limits) for rank in range(world_size)]

    assert of_ranks(1) == [[[2], [0, 1], [3, 4, 5], [6]]]
    assert of_ranks(3) == [[[2], [4, 5]], [[1], [6]], [[0], [3]]], "two are halved, so that no rank is idle"
    assert of_ranks(8)[-1] == [[]]


@pytest.mark.parametrize(("max_tokens", "expected"), [(31, [[0], [1]]), (32, [[0, 1]])])
def test_padding_counts(max_tokens: int, expected: list[list[int]]) -> None:
    rows = [row(10, 8, 2), row(10, 2, 8)]  # aligned at their responses: 2 x (8 + 8) tokens
    limits = {"micro_batch_size": 8, "max_tokens": max_tokens}
    assert shard_rows(rows, range(2), padded(0), rank=0, world_size=1, **limits) == expected


def start(model: str, folder: Path, zero: dict[str, Any], dtype: str = "fp32", **settings: Any) -> Engine:
    file = folder / "zero.json"
    file.write_text(json.dumps({"zero_optimization": zero | {"reduce_bucket_size": 3000}}))  # several per pass
    training = TrainingConfig(4, learning_rate=1e-3, deepspeed=str(file), **settings)
    return build_policy(ModelConfig(model, dtype=dtype), LoraConfig(), training, seed=0, total_steps=4)


def train(engine: Engine, num_epochs: int = 1) -> list[dict[str, float]]:
    """Take two steps in each epoch."""
    replay = Replay([row(40, 2, 3)], 0.5, 0, padded(0))  # its gradient is there before the OOM
    options: dict[str, Any] = {"seed": 0, "save": None, "nonfinite": None, "replay": replay}
    return list(train_steps(engine, ROWS, next_token_loss, padded(0), epochs=range(num_epochs), **options))


def exhaust(*_: object) -> None:
    raise torch.OutOfMemoryError("CUDA out of memory")


def limit_memory(engine: Engine, max_tokens: int, *, in_backward: bool, from_pass: int = 0) -> None:
    """Fail in the middle of the model, for batches above ``max_tokens``."""
    numbers = itertools.count()

    def check(module: Any, inputs: Any, output: torch.Tensor) -> None:
        if next(numbers) < from_pass or output.shape[:2].numel() <= max_tokens:
            return
        if not in_backward:
            exhaust()
        output.register_hook(exhaust)

    engine.module.model.layers[0].post_attention_layernorm.register_forward_hook(check)


OFFLOAD = {"offload_optimizer": {"device": "cpu"}}


@pytest.mark.parametrize(
    ("zero", "dtype"),
    [
        ({"stage": 0}, "bf16"),
        ({"stage": 2}, "fp32"),
        ({"stage": 2, **OFFLOAD}, "bf16"),
        ({"stage": 3, "stage3_param_persistence_threshold": 0}, "fp32"),
    ],
)
def test_a_repeated_step_equals_one_with_small_micro_batches(
    zero: dict[str, Any], dtype: str, tiny_model: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    expected = train(start(tiny_model, tmp_path, zero, dtype, micro_batch_tokens=10))
    engine = start(tiny_model, tmp_path, zero, dtype)
    limit_memory(engine, 30, in_backward=False)
    limit_memory(engine, 15, in_backward=True)
    assert train(engine) == expected
    assert [line.split()[-1] for line in capsys.readouterr().err.splitlines() if "memory" in line] == ["20", "10"]


def test_a_limit_changes_only_rounding_also_from_a_later_step_on(tiny_model: str, tmp_path: Path) -> None:
    engine = start(tiny_model, tmp_path, {"stage": 0})
    limit_memory(engine, 25, in_backward=True, from_pass=4)
    expected = train(start(tiny_model, tmp_path, {"stage": 0}), num_epochs=2)
    torch.testing.assert_close(train(engine, num_epochs=2), expected, rtol=1e-5, atol=0)
    assert engine.batch_limits["max_tokens"] == 20


def test_a_row_that_does_not_fit_ends_the_run(
    tiny_model: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    engine = start(tiny_model, tmp_path, {"stage": 0})
    limit_memory(engine, 9, in_backward=False)
    with pytest.raises(torch.OutOfMemoryError):
        train(engine)
    assert "with 10 tokens per micro-batch. Continue with --resume" in capsys.readouterr().err


def test_measuring_the_kl_halves_its_batches(tiny_model: str, tmp_path: Path) -> None:
    engine, reference = (start(tiny_model, tmp_path, {"stage": 0}) for _ in range(2))
    train(engine)
    with engine.generating() as policy:
        expected = policy_statistics(policy, reference.module, ROWS, batching=padded(0), batch_size=5)
        limit_memory(engine, 25, in_backward=False)
        halved = policy_statistics(policy, reference.module, ROWS, batching=padded(0), batch_size=5)
    assert halved == pytest.approx(expected, rel=1e-4)
