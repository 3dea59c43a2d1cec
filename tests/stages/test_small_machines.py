"""Defaults that are too large for the model's context, or for the memory of a machine without GPUs."""

from pathlib import Path

import pytest

from raft.core.yaml_file import load_yaml
from raft.planning.machine import Machine
from raft.runs.files import write_jsonl
from raft.stages import _cpu_memory, fitting
from tests.stages.test_fitting import LOOP, raft
from tests.stages.test_rejection_sampling import MODEL, assert_same, work  # noqa: F401

pytestmark = pytest.mark.usefixtures("no_reports")


@pytest.mark.parametrize("stage", ["sft", "reward", "dpo", "align"])
def test_a_run_that_does_not_fit_warns_and_trains_the_same_model(stage, preferences, monkeypatch, capsys):
    line = f"{stage} {MODEL} --dataset_path {preferences} --max_steps 1 --skip best checks"
    line += {"reward": " --score_head_init transformers", "dpo": " --output_max_length 2"}.get(stage, "")
    if stage == "align":
        line = f"{LOOP} --num_raft_iteration 1"
    with monkeypatch.context() as patch:
        patch.setattr(_cpu_memory, "parts_of", lambda *_, **__: pytest.fail("a small run made a plan"))
        assert raft(f"{line} --output_dir plain") == 0
    assert "memory:" not in capsys.readouterr().err

    monkeypatch.setattr(fitting, "this_machine", lambda *_: Machine(1000))
    assert raft(f"{line} --output_dir run") == 0
    (warning,) = (text for text in capsys.readouterr().err.splitlines() if "memory:" in text)
    assert "so the system may kill the run" in warning
    assert "--gradient_checkpointing" in warning
    assert_same("plain/final", "run/final")


@pytest.mark.parametrize("stage", ["sft", "dpo"])
def test_the_default_length_follows_a_short_context(stage, capsys):
    write_jsonl(Path("long.jsonl"), [{"prompt": "Hi", "chosen": "x z " * 600, "rejected": "no"}])
    line = f"{stage} {MODEL} --dataset_path long.jsonl --validation_split_percentage 0"
    assert raft(f"{line} --max_length 1024 --output_dir given") == 2
    assert "the model's context is 512" in capsys.readouterr().err
    assert raft(f"{line} --skip checks --output_dir run") == 0
    assert "--max_length: lowered from 1024 to 512" in capsys.readouterr().out
    assert load_yaml(Path("run/config.yaml"))["data"]["max_length"] == 512


@pytest.mark.parametrize("stage", ["sft", "dpo"])
def test_preview_and_plan_follow_a_short_context_too(stage, capsys):
    write_jsonl(Path("long.jsonl"), [{"prompt": "Hi", "chosen": "x z " * 600, "rejected": "no"}])
    assert raft(f"preview --stage {stage} --model_name_or_path tiny --dataset_path long.jsonl") == 0
    assert "--max_length 512," in capsys.readouterr().out
    assert raft(f"{stage} --dry_run {MODEL} --dataset_path long.jsonl --validation_split_percentage 0") == 0
    assert "--max_length: lowered from 1024 to 512" in capsys.readouterr().out
