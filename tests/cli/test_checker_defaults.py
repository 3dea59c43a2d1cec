"""RAFT has one recipe for every reward."""

from pathlib import Path

import pytest

from raft.algorithms.loop.algorithm_config import RaftConfig
from raft.algorithms.loop.config import AlignConfig
from raft.cli import main as cli
from raft.cli.api import _checked_config
from raft.cli.arguments import parse
from raft.commands.probe import write_settings
from raft.commands.step_configs import SampleConfig
from raft.commands.task_configs import ProbeConfig
from raft.core.config_files import flattened
from raft.core.settings import to_dict
from raft.rewards.config import RewardConfig

RECIPE, OTHER = (32, 4, 1, 4), (16, 8, 2, 8)
REWARDS = """
print("imported")

def right(responses):
    return [1] * len(responses)

right.correct_score = 1

def graded(responses):
    return [0.5] * len(responses)
"""


@pytest.fixture(autouse=True)
def _files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("checked.py").write_text(REWARDS)


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("--reward rule:math", RECIPE),
        ("--reward checked.py:right rule:json", RECIPE),
        ("--reward checked.py:graded,correct=1", RECIPE),
        ("--reward checked.py:graded", RECIPE),
        ("--reward raft:helpful rule:json", RECIPE),
        ("--reward rule:math --algorithm grpo", OTHER),
        ("--reward rule:math --top_reward_percentage 0.5 --gradient_accumulation_steps 2", (32, 2, 1, 8)),
        ("--reward raft:helpful --keep_per_prompt 4", (32, 8, 1, 4)),
        ("--reward rule:math --keep_per_prompt all", RECIPE),
        ("--reward rule:math --raft_batch_size 5", (5, 4, 1, 4)),
    ],
)
def test_the_recipe_follows_the_algorithm_and_the_flags(flags, expected):
    config = parse(AlignConfig, ["--use_lora", *flags.split()], prog="raft align")
    raft, training = config.raft, config.training
    batches = (training.num_train_epochs, training.per_device_train_batch_size)
    assert (raft.raft_batch_size, raft.k, *batches) == expected


def changed_settings(reward, other, flags):
    before, after = (
        flattened(to_dict(parse(AlignConfig, ["--reward", *one.split(), *flags.split()], prog="")))
        for one in (reward, other)
    )
    return {name for name in before if before[name] != after[name]} - {"reward", "reference_columns"}


@pytest.mark.parametrize("flags", ["", "--use_lora", "--target_step 0", "--use_lora --target_step 0"])
def test_the_kind_of_reward_decides_only_the_anchor_the_loss_and_how_much_is_measured(flags):
    for reward in ("checked.py:right", "checked.py:graded", "raft:helpful"):
        assert not changed_settings(reward, f"{reward} rule:repetition", flags)
    assert changed_settings("checked.py:graded", "raft:helpful", flags) == {"kl_loss_coefficient", "kl_budget"}
    of_checker = {"loss_distribution", "kl_num_responses", "eval_every_n_iterations"}
    assert changed_settings("checked.py:graded", "checked.py:right", flags) == of_checker


def test_the_demo_keeps_its_own_settings():
    config = parse(AlignConfig, [], prog="")
    assert (config.sampling.temperature, config.training.num_train_epochs) == (1.0, 2)


@pytest.mark.parametrize(
    ("task", "expected"),
    [
        ("reward: [rule:math]", (4, 0.85)),
        ("reward: [rule:math]\nnum_samples_per_prompt: 2", (2, 0.85)),
        ("reward: [rule:math]\ntemperature: 1.2", (4, 1.2)),
        ("reward: [checked.py:graded]", (4, 0.85)),
    ],
)
def test_raft_sample_takes_the_k_and_the_temperature_of_the_run(task, expected):
    Path("task.yaml").write_text(f"dataset_path: raft:sums\n{task}\n")
    config = parse(SampleConfig, ["--config", "task.yaml", "--output_file", "out.jsonl"], prog="raft sample")
    run = parse(AlignConfig, ["--config", "task.yaml"], prog="raft align")
    assert (config.step.num_samples_per_prompt, config.sampling.temperature) == expected
    assert (run.raft.k, run.sampling.temperature) == expected


def test_raft_sample_does_not_give_the_recipe_to_a_task_of_ppo():
    Path("ppo.yaml").write_text("dataset_path: raft:sums\nreward: [raft:helpful]\ncritic_learning_rate: 1.0e-5\n")
    config = parse(SampleConfig, ["--config", "ppo.yaml", "--output_file", "out.jsonl"], prog="raft sample")
    assert config.sampling.temperature == 1.0


def test_a_config_object_gets_them_for_the_flags_that_it_was_not_given():
    config = AlignConfig(raft=RaftConfig(raft_batch_size=16), reward=RewardConfig(reward=["rule:math"]))
    checked = _checked_config("align", config, {"use_lora": True})
    assert (checked.raft.raft_batch_size, checked.raft.k, checked.measuring.kl_num_responses) == (16, 4, 4)
    Path("run").mkdir()
    Path("run/config.yaml").write_text("raft: {num_samples_per_prompt: 8}")
    assert _checked_config("align", config, {"output_dir": "run", "resume": True}).raft.k == 8
    assert _checked_config("align", None, {"reward": "rule:math"}).raft.raft_batch_size == 32


def test_the_file_of_a_reward_is_imported_once(capsys):
    assert cli.main(["align", "--reward", "checked.py:right", "--dataset_path", "missing.jsonl"]) == 2
    assert capsys.readouterr().out.count("imported") == 1


@pytest.mark.parametrize(
    ("added", "rate"), [("", 2e-6), ("--use_lora", 1e-4), ("--algorithm online-dpo", 5e-7), ("--algorithm grpo", 1e-5)]
)
def test_the_settings_that_a_probe_writes_follow_further_flags(added, rate):
    probed = parse(ProbeConfig, ["--dataset_path", "raft:sums", "--reward", "rule:math"], prog="raft probe")
    write_settings(Path("align.yaml"), probed)
    assert parse(AlignConfig, ["--config", "align.yaml", *added.split()], prog="").training.learning_rate == rate
