"""The model that a run's name stands for, and the card that a longer run replaces."""

import json
import shutil
from pathlib import Path

import pytest
import torch
import yaml

import raft
from raft.cli.main import main
from raft.core.errors import UserError
from raft.engine.keeper import Keeper

QUICK = "--skip checks report --save_steps 1 --per_device_train_batch_size 2"


def command(line: str) -> int:
    return main(line.split())


def set_verdict(outcome: str, use: str) -> None:
    summary = json.loads(Path("run/summary.json").read_text())
    summary["verdict"] |= {"outcome": outcome, "use": use}
    Path("run/summary.json").write_text(json.dumps(summary))


@pytest.fixture(autouse=True)
def run(tiny_model, conversations, tmp_path, monkeypatch):
    """Train a run whose best/ is its initial model."""
    monkeypatch.chdir(tmp_path)
    line = f"sft --model_name_or_path {tiny_model} --dataset_path {conversations} {QUICK} --learning_rate 0.1"
    assert command(f"{line} --max_steps 1 --output_dir run") == 0
    shutil.rmtree("run/best", ignore_errors=True)
    shutil.copytree(tiny_model, "run/best")


def test_a_harmed_run_is_measured_but_not_passed_on(tiny_model, conversations, prompts, capsys):
    set_verdict("worse", "initial")
    for line in (
        f"sft --model_name_or_path run --dataset_path {conversations} --output_dir next",
        f"sft --model_name_or_path run --dataset_path {conversations} --dry_run",
        f"align --model_name_or_path {tiny_model} --candidates run --reward rule:length,max=9 --output_dir next",
        f"sample --model_name_or_path run --dataset_path {prompts} --output_file out.jsonl",
        f"convert run --model_name_or_path {tiny_model} --output_dir next",
        "chat run",
        "export run --output_dir next",
        "push run me/model",
    ):
        assert command(line) == 2, line
        assert "the verdict of run calls its last model worse" in capsys.readouterr().err, line
    with pytest.raises(UserError, match="worse"):
        raft.Run("run").load()
    assert raft.Run("run").load("final")
    assert command(f"compare {tiny_model} run --dataset_path {prompts} --max_new_tokens 2") == 0


@pytest.mark.parametrize("lora", ["", "--use_lora"])
def test_a_run_stands_for_its_recommended_model_and_a_resumed_run_keeps_its_start(conversations, lora):
    set_verdict("worse", "best")
    loaded, best = (raft.Run("run").load(name)[0].lm_head.weight for name in (None, "best"))
    assert torch.equal(loaded, best)
    line = f"sft --model_name_or_path run --dataset_path {conversations} {QUICK} {lora} --output_dir next"
    assert command(f"{line} --max_steps 1") == 0
    set_verdict("worse", "initial")
    assert command(f"{line} --max_steps 2 --resume") == 0
    assert yaml.safe_load(Path("next/config.yaml").read_text())["model"]["model_name_or_path"] == "run/best"


def test_a_longer_run_keeps_the_edits_of_its_card():
    card = Path("run/final/README.md")
    card.write_text("My title\n" + card.read_text() + "Only for research.\n")
    assert command("sft --output_dir run --resume --max_steps 2") == 0
    assert card.read_text().endswith("Only for research.\n")
    (copy,) = card.parent.glob("README.earlier-*.md")
    assert copy.read_text().startswith("My title")


def test_an_interrupted_resume_still_refuses_the_worse_model(tiny_model, conversations, monkeypatch):
    line = f"sft --model_name_or_path {tiny_model} --dataset_path {conversations} {QUICK} --output_dir run"
    line += " --validation_split_percentage 25 --eval_steps 1 --learning_rate 0.001 --lr_scheduler_type constant"
    assert command(f"{line} --max_steps 2 --overwrite_output_dir") == 0
    set_verdict("worse", "best")

    def interrupt(self, export):
        keep_best(self, export)
        if self.best > 2:
            raise UserError("interrupted")

    keep_best = Keeper.keep_best
    monkeypatch.setattr(Keeper, "keep_best", interrupt)
    assert command(f"{line} --resume --max_steps 5") == 2
    with pytest.raises(UserError, match="worse"):
        raft.Run("run").load()


def test_a_longer_run_keeps_added_files_and_the_edits_of_a_deleted_best():
    for name in ("final/LICENSE", "final/q4.gguf", "best/LICENSE", "best/README.md"):
        Path("run", name).write_text(f"my {name}")
    assert command("sft --output_dir run --resume --max_steps 2") == 0
    assert Path("run/final/LICENSE").read_text() == "my final/LICENSE"
    assert [*Path("run").glob("*/q4.gguf")] == [Path("run/converted_from_final_1/q4.gguf")]
    assert {file.read_text() for file in Path("run/kept_from_best_1").iterdir()} == {
        "my best/LICENSE",
        "my best/README.md",
    }


def test_export_takes_the_checkpoint_of_the_recommended_model(tiny_model, conversations, capsys):
    line = f"sft --model_name_or_path {tiny_model} --dataset_path {conversations} {QUICK} --output_dir run"
    assert command(f"{line} --max_steps 2 --save_total_limit 2 --overwrite_output_dir") == 0
    shutil.copytree(tiny_model, "run/best", dirs_exist_ok=True)
    summary = Path("run/summary.json")
    summary.write_text(json.dumps(json.loads(summary.read_text()) | {"best_step": 1}))
    set_verdict("better", "best")
    assert command("export run --output_dir first") == 0
    assert "from run/checkpoints/000001" in capsys.readouterr().out
    shutil.rmtree("run/checkpoints/000001")
    assert command("export run --output_dir second") == 2
    error = capsys.readouterr().err
    assert "recommends run/best" in error
    assert "--checkpoint 000002" in error
    assert command("export run --output_dir second --checkpoint 2") == 0
