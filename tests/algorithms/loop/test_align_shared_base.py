"""``raft align --use_lora`` with a shared base model equals the run with separate models."""

import io
import json
from collections.abc import Callable
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any

import pytest

from raft.cli import main as cli
from raft.runs.files import read_jsonl
from tests.adapters import build_adapter
from tests.algorithms.loop.test_align import RANKS, assert_same_files, assert_same_run, command_line, samples_of
from tests.conftest import run_ranks, skip_reports
from tests.stages.runs import copied_after

Run = Callable[..., Path]
ZERO2 = ["--deepspeed", "scripts/deepspeed/zero2.json"]
ZERO3 = ["--deepspeed", "scripts/deepspeed/zero3.json"]


@pytest.fixture(scope="module")
def flags(tiny_model: str, prompts: str, tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """b=4, k=3, two iterations; policy, reward model and reference share the tiny model."""
    reward = build_adapter(tiny_model, tmp_path_factory.mktemp("adapters") / "reward", reward=True, seed=5)
    return command_line(
        model_name_or_path=tiny_model,
        reward_model_or_path=reward,
        use_lora=True,
        dataset_path=prompts,
        eval_dataset_path="none",
        validation_split_percentage=25,
        num_raft_iteration=2,
        raft_batch_size=4,
        num_samples_per_prompt=3,
        output_max_length=4,
        num_train_epochs=1,
        learning_rate=3e-2,
        lr_scheduler_type="constant",
        eval_every_n_iterations=0,
        kl_coefficient=0.1,
        dtype="fp32",
    )


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("runs")


@pytest.fixture(scope="module")
def align(flags: list[str], directory: Path) -> Run:
    """Run ``raft align`` in this process; returns the run directory."""

    def run(name: str, *more: str, code: int = 0) -> Path:
        with pytest.MonkeyPatch.context() as patch:
            skip_reports(patch)
            size = command_line(per_device_train_batch_size=4)
            assert cli.main(["align", *flags, *size, *more, "--output_dir", str(directory / name)]) == code
        return directory / name

    return run


@pytest.fixture(scope="module")
def shared(align: Run, directory: Path) -> Path:
    with copied_after(1, directory / "half-shared"):
        return align("shared")


@pytest.fixture(scope="module")
def separate(align: Run, directory: Path) -> Path:
    with copied_after(1, directory / "half-separate"), redirect_stdout(io.StringIO()) as printed:
        run = align("separate", "--no_share_base_model")
    assert "share" not in printed.getvalue()
    return run


def assert_same_choices(one: Path, other: Path) -> None:
    """Compare responses and selection exactly, scores and log-ratios up to rounding."""
    for iteration in (1, 2):
        for a, b in zip(samples_of(one, iteration), samples_of(other, iteration), strict=True):
            assert {key: a[key] for key in ("response_tokens", "selected")} == {
                key: b[key] for key in ("response_tokens", "selected")
            }
            assert a["scores"] == pytest.approx(b["scores"], abs=1e-4)
            assert a["reward"] == pytest.approx(b["reward"], abs=1e-4)


def test_sharing_changes_nothing(shared: Path, separate: Path) -> None:
    assert_same_choices(shared, separate)
    assert_same_files(shared / "final", separate / "final")
    ratios = [row["scores"]["log_ratio"] for row in samples_of(shared, 2)]
    assert max(map(abs, ratios)) > 0.1, "the policy has moved, or this would show nothing"
    rows: list[Any] = [read_jsonl(run / "held_out/0002.jsonl") for run in (shared, separate)]
    assert [row["reward"] for row in rows[0]] == pytest.approx([row["reward"] for row in rows[1]], abs=1e-4)


def test_only_the_policys_adapter_is_exported(shared: Path) -> None:
    assert not [path for path in (shared / "final").rglob("*") if path.is_dir()]
    settings = json.loads((shared / "final/adapter_config.json").read_text())
    assert settings["task_type"] == "CAUSAL_LM"
    assert not settings["modules_to_save"]


@pytest.mark.parametrize("first", ["half-shared", "half-separate"])
@pytest.mark.usefixtures("separate")
def test_resuming_equals_no_interruption(align: Run, shared: Path, first: str) -> None:
    """Checkpoints do not contain the reward model, so the flag may change."""
    resumed = align(first, "--resume", "--share_base_model")
    assert_same_choices(resumed, shared)
    assert samples_of(resumed, 2) == samples_of(shared, 2)
    assert_same_files(resumed / "final", shared / "final")


def test_zero_2_and_two_ranks(shared: Path, flags: list[str], tmp_path: Path) -> None:
    """Ranks score different batches at different times, and each switches its own adapters."""
    small = command_line(per_device_train_batch_size=2, reward_batch_size=3)
    arguments = {
        name: [*flags, *small, *zero, "--share_base_model", "--output_dir", str(tmp_path / name)]
        for name, zero in {"ranks": [], "ranks-zero2": ZERO2}.items()
    }
    run_ranks(RANKS, 2, json.dumps(arguments))
    for name in arguments:
        assert_same_choices(shared, tmp_path / name)


def test_zero_3_shards_the_base(align: Run, shared: Path, capsys: pytest.CaptureFixture[str]) -> None:
    align("refused", *ZERO3, "--share_base_model", code=2)
    assert "--share_base_model: under ZeRO-3 no rank has the full base model." in capsys.readouterr().err
    automatic = align("zero3", *ZERO3)
    assert "loading reward models separately: under ZeRO-3" in capsys.readouterr().out
    assert_same_choices(shared, automatic)


def test_full_fine_tuning_has_no_base_to_share(align: Run, capsys: pytest.CaptureFixture[str]) -> None:
    align("whole", "--no_use_lora", "--share_base_model", code=2)
    assert "--share_base_model: full fine-tuning" in capsys.readouterr().err


def test_bf16_shares_too(align: Run, capsys: pytest.CaptureFixture[str]) -> None:
    """Also with recomputation and dropout: two runs are equal bit for bit."""
    more = ["--dtype", "bf16", "--gradient_checkpointing", "--lora_dropout", "0.1", "--num_raft_iteration", "1"]
    more += ["--per_device_train_batch_size", "2"]
    runs = [align(name, *more) for name in ("bf16", "bf16-again")]
    assert capsys.readouterr().out.count("shares the policy's base model") == 2
    assert_same_run(*runs)
