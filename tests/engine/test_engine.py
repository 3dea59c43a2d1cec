"""The trajectory is that of a plain torch loop, whatever the ZeRO stage, accumulation and number of processes."""

import json
import math
import zlib
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import torch

from raft.core.config import TrainingConfig
from raft.core.errors import UserError
from raft.data.tokens.batching import plan_epoch
from raft.engine.settings import make_scheduler
from raft.functional.rounding import dither
from raft.models.loading import fingerprint
from tests.engine.cases import (
    BF16,
    FULL,
    GENERATING,
    LORA,
    OFFLOAD,
    POISONED,
    SCHEDULES,
    SHIPPED,
    STOPPING,
    UNCLIPPED,
    Results,
    on_both,
)
from tests.engine.scenarios import (
    LEARNING_RATE,
    MAX_GRAD_NORM,
    NUM_STEPS,
    PROBE,
    WEIGHT_DECAY,
    Case,
    rounds,
    run_directory,
)

# In fp32 only the order of additions differs between the cases: 1e-7 of a value. Four steps of Adam, which normalises
# gradients, amplify that about tenfold; the maximum measured is 5e-7.
RELATIVE = 2e-6
# A weight moves by about one learning rate (2e-3) per step, so this is 5e-4 of a step.
WEIGHTS = 1e-6
# bfloat16 has 8 bits: a rounded product is off by up to 1/256.
RELATIVE_BF16 = 1e-2


def next_token_loss_of_a_row(model: Any, row: Any) -> torch.Tensor:
    """Summed loss of one row without padding, from plain transformers and torch."""
    tokens, loss_mask = torch.tensor(row.tokens), torch.tensor(row.loss_mask)
    logits = model(input_ids=tokens[None]).logits[0, :-1].float()
    return torch.nn.functional.cross_entropy(logits[loss_mask[1:]], tokens[1:][loss_mask[1:]], reduction="sum")


def plain_loop(
    model: Any, masters: dict[str, torch.Tensor], max_grad_norm: float = MAX_GRAD_NORM, take: Sequence[int] = range(4)
) -> dict[str, Any]:
    """Train the four steps in plain torch.

    Args:
        masters: fp32 weights by name: the model's own, or copies.
        take: steps that the optimizer takes; the others are only computed.
    """
    named = {name: p for name, p in model.named_parameters() if p.requires_grad}
    optimizer = torch.optim.AdamW(masters.values(), lr=LEARNING_RATE, betas=(0.9, 0.999), weight_decay=WEIGHT_DECAY)
    metrics = []
    for rows in rounds():
        for step in plan_epoch(len(rows), rows_per_step=8, seed=3, epoch=0):
            num_targets = sum(sum(rows[i].loss_mask[1:]) for i in step)
            gradients = {name: torch.zeros_like(master) for name, master in masters.items()}
            total = 0.0
            for i in step:
                loss = next_token_loss_of_a_row(model, rows[i])
                total += loss.item()
                for name, gradient in zip(named, torch.autograd.grad(loss, list(named.values())), strict=True):
                    gradients[name] += gradient.float() / num_targets
            norm = torch.cat([gradient.flatten() for gradient in gradients.values()]).norm().item()
            scale = min(1.0, max_grad_norm / norm) if max_grad_norm else 1.0
            learning_rate = LEARNING_RATE * (1 - len(metrics) / NUM_STEPS)
            for name, master in masters.items():
                master.grad = gradients[name] * scale
            optimizer.param_groups[0]["lr"] = learning_rate
            if len(metrics) in take:
                optimizer.step()
            with torch.no_grad():
                for name, p in named.items():
                    p.copy_(masters[name])
            metrics.append(
                {
                    "loss": total / num_targets,
                    "grad_norm": norm,
                    "learning_rate": learning_rate,
                    "weight": float(num_targets),
                }
            )
    return {"metrics": metrics, "weights": {name: master.detach().clone() for name, master in masters.items()}}


def dithered_masters(model):
    """The fp32 master weights that an engine starts with."""
    numbered = enumerate(model.named_parameters(), zlib.crc32(fingerprint(model).encode()))
    return {name: dither(weights, seed).requires_grad_() for seed, (name, weights) in numbered}


def load_plain(tiny_model: str, dtype: torch.dtype = torch.float32) -> Any:
    """Load the tiny model with transformers only."""
    from transformers import AutoModelForCausalLM

    return AutoModelForCausalLM.from_pretrained(tiny_model, dtype=dtype)


@pytest.fixture(scope="module")
def reference(tiny_model: str) -> dict[str, Any]:
    """The trajectory of the plain loop in fp32."""
    model = load_plain(tiny_model)
    return plain_loop(model, dict(model.named_parameters()))


@pytest.fixture(scope="module")
def reference_bf16(tiny_model: str) -> dict[str, Any]:
    """The trajectory of the plain loop in bf16 with fp32 masters."""
    model = load_plain(tiny_model, torch.bfloat16)
    return plain_loop(model, dithered_masters(model))


def assert_same_metrics(actual: dict[str, Any], expected: dict[str, Any], relative: float) -> None:
    """Loss, gradient norm, learning rate and weight agree step by step."""
    assert len(actual["metrics"]) == len(expected["metrics"])
    for step, (mine, other) in enumerate(zip(actual["metrics"], expected["metrics"], strict=True)):
        for name in ("loss", "grad_norm"):
            assert mine[name] == pytest.approx(other[name], rel=relative), f"{name} of step {step + 1}"
        assert mine["learning_rate"] == pytest.approx(other["learning_rate"], rel=1e-12)
        assert mine["weight"] == other["weight"]


def assert_same_weights(actual: dict[str, Any], expected: dict[str, Any], absolute: float = WEIGHTS) -> None:
    """All trained weights agree after the last step."""
    assert actual["weights"].keys() == expected["weights"].keys()
    for name, weight in actual["weights"].items():
        torch.testing.assert_close(weight, expected["weights"][name], rtol=0, atol=absolute, msg=name)


def assert_similar_weights(actual: dict[str, Any], expected: dict[str, Any]) -> None:
    """Compare means: in bf16, rounding may flip the sign of a tiny gradient, and the weight moves the other way."""
    for name, weight in actual["weights"].items():
        difference = (weight - expected["weights"][name]).abs().mean().item()
        assert difference < 0.05 * LEARNING_RATE, name


def test_the_rows_can_detect_an_average_of_averages(reference: dict[str, Any]) -> None:
    """The data has rows with different numbers of targets, a step with an odd number of rows, and clipping."""
    for rows in rounds():
        assert len({sum(row.loss_mask[1:]) for row in rows}) > 2
    norms = [metrics["grad_norm"] for metrics in reference["metrics"]]
    assert min(norms) < MAX_GRAD_NORM < max(norms)
    assert [metrics["weight"] for metrics in reference["metrics"]] == [57, 8, 57, 1]


@pytest.mark.parametrize(("world_size", "name"), on_both([*FULL, *OFFLOAD]))
def test_the_trajectory_equals_a_plain_loop(
    results: Results, reference: dict[str, Any], world_size: int, name: str
) -> None:
    assert_same_metrics(results[world_size][name], reference, RELATIVE)
    assert_same_weights(results[world_size][name], reference)


@pytest.mark.parametrize("name", [case.name for case in SHIPPED])
def test_every_shipped_settings_file_trains(results: Results, reference: dict[str, Any], name: str) -> None:
    assert_same_metrics(results[1][name], reference, RELATIVE)
    assert_same_weights(results[1][name], reference)


@pytest.mark.parametrize(("world_size", "name"), on_both(BF16))
def test_the_trajectory_in_bf16_equals_a_plain_loop_with_fp32_masters(
    results: Results, reference_bf16: dict[str, Any], world_size: int, name: str
) -> None:
    mine = results[world_size][name]
    assert_same_metrics(mine, reference_bf16, RELATIVE_BF16)
    assert_similar_weights(mine, reference_bf16)


def test_bf16_without_accumulation_does_not_depend_on_the_zero_stage(results: Results) -> None:
    first = results[1]["bf16-zero0-accumulation1"]
    for stage in (1, 2, 3):
        other = results[1][f"bf16-zero{stage}-accumulation1"]
        for mine, theirs in zip(other["metrics"], first["metrics"], strict=True):
            assert mine["loss"] == pytest.approx(theirs["loss"], rel=1e-3)
            assert mine["grad_norm"] == pytest.approx(theirs["grad_norm"], rel=5e-3)


@pytest.mark.parametrize(("world_size", "name"), on_both(LORA))
def test_lora_does_not_depend_on_stage_accumulation_and_ranks(results: Results, world_size: int, name: str) -> None:
    mine, expected = results[world_size][name], results[1]["lora-zero0"]
    assert_same_metrics(mine, expected, RELATIVE)
    assert_same_weights(mine, expected)
    assert all("lora_" in weight for weight in mine["weights"])
    assert all(weight.abs().max() > LEARNING_RATE for weight in mine["weights"].values())  # B starts at 0


@pytest.mark.parametrize(("world_size", "name"), on_both(GENERATING))
def test_gradient_checkpointing_and_generating_change_nothing(results: Results, world_size: int, name: str) -> None:
    expected = results[1]["lora-zero0" if "lora" in name else "zero0-accumulation1"]
    assert_same_metrics(results[world_size][name], expected, RELATIVE)
    assert_same_weights(results[world_size][name], expected)


@pytest.mark.parametrize(("world_size", "name"), on_both(GENERATING))
def test_generating_provides_a_plain_module_and_restores_all_state(
    results: Results, world_size: int, name: str
) -> None:
    generated = results[world_size][name]["generated"]
    before, inside, after = generated["before"], generated["inside"], generated["after"]
    for key in ("training", "grad", "checkpointing"):
        assert before[key] is True
        assert inside[key] is False
    assert before["outer_hooks"] > 0
    assert inside["outer_hooks"] == 0  # they synchronise with the GPU, which a CUDA graph does not allow
    num_weights = sum(weight.numel() for weight in results[1]["zero0-accumulation1"]["weights"].values())
    assert inside["num_values"] >= num_weights
    assert (before["num_values"] == 0) == ("zero3" in name)  # ZeRO-3 partitions the weights between phases
    assert generated["caught"]
    assert after == before  # also after an exception, and without additional hooks


@pytest.mark.parametrize(("world_size", "name"), on_both(GENERATING))
def test_generating_supports_a_kv_cache(results: Results, world_size: int, name: str) -> None:
    generated = results[world_size][name]["generated"]
    torch.testing.assert_close(generated["cached_logits"][:, 0], generated["logits"][:, -1], rtol=1e-4, atol=1e-4)
    same = "generating-zero0-lora" if "lora" in name else "generating-zero0"
    assert generated["tokens"].shape == (1, PROBE.shape[1] + 6)
    assert torch.equal(generated["tokens"], results[1][same]["generated"]["tokens"])
    torch.testing.assert_close(generated["logits"], results[1][same]["generated"]["logits"], rtol=1e-4, atol=1e-4)


@cache
def poisoned_loop(tiny_model: str, dtype: str, max_grad_norm: float, take: tuple[int, ...]) -> dict[str, Any]:
    """The plain loop, taking only some of the steps."""
    model = load_plain(tiny_model, torch.bfloat16 if dtype == "bf16" else torch.float32)
    masters: dict[str, Any] = dict(model.named_parameters())
    if dtype == "bf16":
        masters = dithered_masters(model)
    return plain_loop(model, masters, max_grad_norm, take)


@pytest.mark.parametrize(("world_size", "name"), on_both(POISONED))
def test_a_nonfinite_step_is_skipped_on_all_ranks(
    results: Results, tiny_model: str, world_size: int, name: str
) -> None:
    """The other steps equal those of a loop that computes the step, but does not take it."""
    (case,) = [case for case in POISONED if case.name == name]
    mine, expected = results[world_size][name], poisoned_loop(tiny_model, case.dtype, case.max_grad_norm, (0, 2, 3))
    skipped = mine["metrics"].pop(1)
    expected = expected | {"metrics": [expected["metrics"][step] for step in (0, 2, 3)]}
    assert math.isnan(skipped["loss"])
    assert (skipped["weight"], skipped["skipped_steps"]) == (0.0, 1)
    assert [metrics.pop("skipped_steps", 0) for metrics in mine["metrics"]] == [0, 1, 1]
    assert_same_metrics(mine, expected, RELATIVE_BF16 if case.dtype == "bf16" else RELATIVE)
    (assert_similar_weights if case.dtype == "bf16" else assert_same_weights)(mine, expected)


@pytest.mark.parametrize(("world_size", "name"), on_both(STOPPING))
def test_a_nonfinite_step_stops_all_ranks_and_changes_nothing(
    results: Results, tiny_model: str, engine_directory: Path, world_size: int, name: str
) -> None:
    (case,) = [case for case in STOPPING if case.name == name]
    mine, expected = results[world_size][name], poisoned_loop(tiny_model, case.dtype, case.max_grad_norm, (0,))
    assert len(mine["metrics"]) == 1
    (assert_similar_weights if case.dtype == "bf16" else assert_same_weights)(mine, expected)
    file = run_directory(engine_directory, name, world_size) / "nonfinite/step-000002.json"
    start = f"step 2: the {case.poison} is not finite (loss {'nan' if case.poison == 'loss' else ''}"
    assert mine["stopped"].startswith(start)
    assert f": step skipped, rows written to {file}. Continue from the last checkpoint with --resume" in mine["stopped"]
    written, (rows, _) = json.loads(file.read_text()), rounds()
    assert (written["step"], str(written["loss"]) == "nan") == (2, case.poison == "loss")
    assert str(written["grad_norm"]) != "nan" or case.poison == "gradient"
    step = plan_epoch(11, rows_per_step=8, seed=3, epoch=0)[1]
    assert sorted(row["row"] for row in written["rows"]) == sorted(step)
    assert {row["rank"] for row in written["rows"]} == set(range(world_size))
    for row in written["rows"]:
        assert (row["tokens"], row["loss_mask"]) == (rows[row["row"]].tokens, rows[row["row"]].loss_mask)
        assert row["tokens_text"] == " ".join(map(str, row["tokens"]))
    counts = [rows[row["row"]].num_targets for row in written["rows"]]
    mean = sum(row["loss"] * n for row, n in zip(written["rows"], counts, strict=True)) / sum(counts)
    relative = RELATIVE_BF16 if case.dtype == "bf16" else RELATIVE
    assert mean == pytest.approx(expected["metrics"][1]["loss"], rel=relative)


def test_a_max_grad_norm_of_0_does_not_clip_and_the_norm_is_still_reported(results: Results, tiny_model: str) -> None:
    model = load_plain(tiny_model)
    expected = plain_loop(model, dict(model.named_parameters()), max_grad_norm=0.0)
    for case in UNCLIPPED:
        assert_same_metrics(results[1][case.name], expected, RELATIVE)
        assert_same_weights(results[1][case.name], expected)


@pytest.mark.parametrize("case", SCHEDULES, ids=lambda case: case.name)
def test_learning_rates_are_those_of_transformers(results: Results, case: Case) -> None:
    from transformers import get_scheduler

    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], lr=LEARNING_RATE)
    num_warmup = {0.0: 0, 0.25: 1, 0.5: 2}[case.warmup_ratio]
    scheduler = get_scheduler(case.schedule, optimizer, num_warmup, NUM_STEPS)
    expected = []
    for _ in range(NUM_STEPS):
        expected.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        scheduler.step()
    assert [metrics["learning_rate"] for metrics in results[1][case.name]["metrics"]] == expected
    assert num_warmup == 0 or expected[0] == 0.0


def test_a_schedule_that_rejects_the_learning_rate_names_its_flag() -> None:
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], lr=1e-8)
    training = TrainingConfig(lr_scheduler_type="polynomial")  # it ends at 1e-7
    with pytest.raises(UserError, match=r"--lr_scheduler_type.*1e-08"):
        make_scheduler(optimizer, training, total_steps=4)
