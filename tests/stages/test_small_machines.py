"""Defaults that are too large for the model's context, or for the memory of a machine without GPUs."""

import re
from pathlib import Path

import pytest

from raft.core.config_files import load_yaml
from raft.runs.files import write_jsonl
from raft.stages import fitting
from raft.stages.planning.machine import Machine
from tests.algorithms.loop.test_rejection_sampling import MODEL, assert_same, work  # noqa: F401
from tests.stages.test_fitting import LOOP, raft

pytestmark = pytest.mark.usefixtures("no_reports")


@pytest.fixture(scope="module")
def num_layers():
    return 2  # recomputing a single layer saves no memory


@pytest.mark.parametrize("stage", ["sft", "reward", "dpo", "align"])
def test_a_run_chooses_what_fits_and_is_refused_if_nothing_does(stage, preferences, monkeypatch, capsys):
    line = f"{stage} {MODEL} --dataset_path {preferences} --max_steps 1 --skip best checks"
    line += {"reward": " --score_head_init transformers", "dpo": " --output_max_length 2"}.get(stage, "")
    if stage == "align":
        line = f"{LOOP} --num_raft_iteration 1"
    with monkeypatch.context() as patch:
        patch.setattr(fitting, "describe_run", lambda *_, **__: pytest.fail("a small run made a plan"))
        assert raft(f"{line} --output_dir plain") == 0
    assert "memory:" not in capsys.readouterr().err

    peaks, estimate = [], fitting.estimate

    def recording(*arguments):
        peaks.append((plan := estimate(*arguments)).peak)
        return plan

    monkeypatch.setattr(fitting, "estimate", recording)
    monkeypatch.setattr(fitting, "this_machine", lambda *_: Machine(1000))
    assert raft(f"{line} --output_dir run") == 2
    assert "--no_check_memory starts anyway" in capsys.readouterr().err
    assert not Path("run").exists()

    plain, recomputing, *_ = peaks
    assert recomputing < plain
    monkeypatch.setattr(fitting, "_rough_bytes", lambda *_: plain)
    monkeypatch.setattr(fitting, "this_machine", lambda *_: Machine(recomputing))
    assert raft(f"{line} --output_dir run") == 0
    (said,) = (text for text in capsys.readouterr().err.splitlines() if "memory:" in text)
    assert said.endswith("memory: chose --gradient_checkpointing true")
    assert_same("plain/final", "run/final")


def test_a_resumed_run_keeps_the_micro_batches_that_it_had_to_choose(monkeypatch, capsys):
    with monkeypatch.context() as patch:
        patch.setattr(fitting, "this_machine", lambda *_: Machine(1000))
        assert raft(f"{LOOP} --num_raft_iteration 1 --no_check_memory --output_dir run") == 0
    (chosen,) = re.findall(r"even with (.*?)\. To save", capsys.readouterr().err)
    assert raft("align --resume --num_raft_iteration 2 --output_dir run") == 0
    assert f"memory: chose {chosen}" in capsys.readouterr().err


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
