"""Runs on a quantised base model: reward model, alignment on the same base, resuming, merging, scoring, planning."""

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from raft.cli.main import main
from raft.runs.files import read_jsonl
from tests.algorithms.loop.test_align import command_line, samples_of
from tests.conftest import skip_reports

Flags = list[str]


@pytest.fixture(scope="module", params=[4, 8])
def bits(request: pytest.FixtureRequest) -> str:
    if request.param == 4:
        pytest.importorskip("bitsandbytes", reason="bitsandbytes is not installed")
    return f"--load_in_{request.param}bit"


@pytest.fixture(scope="module")
def reward(bits: str, tiny_model: str, preferences: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A reward model that was trained on the quantised base."""
    run = tmp_path_factory.mktemp("reward") / "run"
    flags = command_line(
        model_name_or_path=tiny_model, dataset_path=preferences, max_steps=2, lora_r=4, output_dir=run, dtype="fp32"
    )
    assert main(["reward", bits, *flags, "--score_head_init", "small", "--skip", "checks", "report"]) == 0
    return run / "final"


@pytest.fixture(scope="module")
def align(bits: str, reward: Path, tiny_model: str, prompts: str) -> Callable[..., Path]:
    flags = command_line(
        model_name_or_path=tiny_model, reward_model_or_path=reward, use_lora=True, lora_r=4, dataset_path=prompts,
        eval_dataset_path="none", validation_split_percentage=25, num_raft_iteration=2, raft_batch_size=2,
        num_samples_per_prompt=2, output_max_length=4, learning_rate=1e-2, lr_scheduler_type="constant",
        kl_coefficient=0.1, dtype="fp32", kl_num_responses=2, skip="report",
    )  # fmt: skip

    def run(directory: Path, *more: str) -> Path:
        with pytest.MonkeyPatch.context() as patch:
            skip_reports(patch)
            assert main(["align", bits, *flags, *more, "--output_dir", str(directory)]) == 0
        return directory

    return run


def test_a_run_on_one_quantised_base(
    align: Callable[..., Path], reward: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run = align(tmp_path / "run")
    assert f"{reward} shares the policy's base model" in capsys.readouterr().out
    first = next(row for row in read_jsonl(run / "metrics.jsonl") if "held_out/kl" in row)
    assert first["held_out/kl"] == 0, "the reference policy is on the same quantised base"
    resumed = align(tmp_path / "resumed", "--num_raft_iteration", "1")
    align(resumed, "--num_raft_iteration", "2", "--resume")
    assert samples_of(resumed, 2) == samples_of(run, 2)

    assert main(["merge", "--adapter", str(run / "final"), "--output_dir", str(tmp_path / "merged")]) == 0
    assert (tmp_path / "merged/model.safetensors").is_file()


def test_its_reward_model_scores_on_the_plain_base(reward: Path, preferences: str, tmp_path: Path) -> None:
    record = json.loads((reward / "raft_adapter.json").read_text())
    assert record["base_model_bits"] in (4, 8)
    flags = command_line(dataset_path=preferences, reward_model_or_path=reward, output_file=tmp_path / "scores.jsonl")
    assert main(["score", *flags, "--num_rows", "2"]) == 0
    assert len(read_jsonl(tmp_path / "scores.jsonl")) >= 2


@pytest.mark.parametrize(
    ("command", "flags", "message"),
    [
        ("sft", "--load_in_8bit", "--load_in_8bit requires --use_lora: quantised weights cannot be trained"),
        ("sft", "--use_lora --load_in_8bit --load_in_4bit", "--load_in_4bit cannot be combined with --load_in_8bit"),
        ("sft", "--use_lora --load_in_8bit --deepspeed scripts/deepspeed/zero3.json", "use ZeRO-2"),
        (
            "align",
            "--use_lora --init_lora_weights pissa --reward rule:eos",
            "raft align compares with the reference policy",
        ),
    ],
)
def test_refusals(command: str, flags: str, message: str, prompts: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([command, *flags.split(), "--dataset_path", prompts]) == 2
    assert message in capsys.readouterr().err


def test_bitsandbytes_is_named_if_it_is_missing(
    monkeypatch: pytest.MonkeyPatch, prompts: str, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("raft.stages.start.find_spec", lambda name: None)
    assert main(["sft", "--use_lora", "--load_in_4bit", "--dataset_path", prompts]) == 2
    assert "pip install 'bitsandbytes>=" in capsys.readouterr().err


def test_the_plan_has_the_smaller_weights(
    tiny_model: str, prompts: str, capsys: pytest.CaptureFixture[str], conversations: str
) -> None:
    def weights(*flags: str) -> int:
        shared = command_line(model_name_or_path=tiny_model, dataset_path=conversations, dtype="fp32")
        assert main(["plan", "sft", "--use_lora", *flags, *shared, "--json"]) == 0
        return int(json.loads(capsys.readouterr().out)["held"]["policy: weights"])

    quantised_numbers = 2 * 32 * 32 + 2 * 32 * 16 + 3 * 32 * 64  # q and o, k and v, the MLP
    assert weights() - weights("--load_in_8bit") == 3 * quantised_numbers
