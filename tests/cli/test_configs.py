"""The configuration files that come with the scripts are valid; those for PPO are also run."""

import re
from dataclasses import FrozenInstanceError
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
from pydantic import ValidationError

from raft.algorithms.loop.config import AlignConfig
from raft.cli import main as cli
from raft.cli.arguments import parse
from raft.cli.main import COMMANDS, Command
from raft.runs.files import read_jsonl
from tests.algorithms.loop.test_align import samples_of
from tests.conftest import skip_reports

PAPER = Path(__file__).parents[2] / "scripts" / "configs" / "paper_hh_llama7b.yaml"
CONFIGS = sorted((Path(__file__).parents[2] / "scripts" / "configs").glob("*.yaml"))


PPO = [path for path in CONFIGS if "run_ppo.sh" in path.read_text(encoding="utf-8")]
PPO.remove(PAPER.parent / "verl_gsm8k.yaml")  # it has a checker, and runs in tests/stages/test_recipes.py


def config_class(command: Command) -> Any:
    return getattr(import_module(command.flags or command.module), command.config_class_name)


@pytest.mark.parametrize("path", CONFIGS, ids=lambda path: path.name)
def test_config_is_valid(path: Path) -> None:
    """For the command of the script that its first lines name."""
    (script,) = set(re.findall(r"run_(\w+)\.sh", path.read_text(encoding="utf-8")))
    command = COMMANDS[script.removeprefix("raft_")]
    parse(config_class(command), ["--config", str(path)], prog=f"raft {command.name}")


@pytest.mark.parametrize("path", PPO, ids=lambda path: path.name)
def test_a_ppo_recipe_runs(
    path: Path, tiny_model: str, tiny_reward_model: str, prompts: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With tiny models and sizes; everything else is as in the file."""
    skip_reports(monkeypatch)
    settings = {
        "model_name_or_path": tiny_model, "reward_model_or_path": tiny_reward_model, "dataset_path": prompts,
        "output_dir": tmp_path / "run", "raft_batch_size": 4, "num_raft_iteration": 1, "num_train_epochs": 1,
        "per_device_train_batch_size": 2, "gradient_accumulation_steps": 1, "output_max_length": 8,
        "prompt_max_length": 256, "validation_split_percentage": 25, "kl_num_responses": 0, "logging_steps": 1,
    }  # fmt: skip
    if "output_max_length_from" in path.read_text(encoding="utf-8"):
        settings["output_max_length_from"] = 4
    flags = [text for flag, value in settings.items() for text in (f"--{flag}", str(value))]
    assert cli.main(["ppo", "--config", str(path), *flags]) == 0
    steps = [row for row in read_jsonl(tmp_path / "run/metrics.jsonl") if "step" in row]
    assert steps or any(sample["discarded"] for sample in samples_of(tmp_path / "run", 1))
    assert (tmp_path / "run/final").is_dir()


@pytest.mark.parametrize("directory", ["hh_rlhf", "hh_rlhf/small", "reviews"])
def test_configs_of_three_stages_are_valid(directory: str) -> None:
    for name, command in {"sft": "sft", "reward": "reward", "raft": "align"}.items():
        config_class = getattr(import_module(COMMANDS[command].flags), COMMANDS[command].config_class_name)
        parse(
            config_class, ["--config", str(PAPER.parent / directory / f"{name}.yaml"), "--dataset_path", "x"], prog=""
        )


@pytest.mark.parametrize("command", COMMANDS.values(), ids=lambda command: command.name)
def test_configs_are_immutable(command: Command) -> None:
    config = config_class(command)()
    for part in (config, *vars(config).values()):
        with pytest.raises((FrozenInstanceError, ValidationError), match=r"cannot assign|frozen"):
            setattr(part, next(iter(vars(part))), None)


def test_the_papers_settings() -> None:
    """arXiv 2304.06767: b=2048, K=32, temperature 1, two epochs, lr 2e-5, 256 and 128 tokens."""
    config = parse(AlignConfig, ["--config", str(PAPER)], prog="raft align")
    assert (config.raft.raft_batch_size, config.raft.k, config.sampling.temperature) == (2048, 32, 1.0)
    assert (config.training.num_train_epochs, config.training.learning_rate) == (2, 2e-5)
    assert (config.sampling.prompt_max_length, config.sampling.output_max_length) == (256, 128)
