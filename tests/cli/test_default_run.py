"""The settings that apply if neither prompts nor a reward are given."""

import sys
from copy import replace

import pytest

import raft
from raft.algorithms.loop.config import AlignConfig
from raft.algorithms.ppo import Ppo
from raft.algorithms.ppo_config import PpoRunConfig
from raft.cli.arguments import from_dict, parse
from raft.core.errors import UserError
from raft.core.settings import to_dict

REWARDS = ["raft.rewards.arithmetic:correct"]


def align(*flags: str) -> AlignConfig:
    return parse(AlignConfig, flags, prog="raft align")


def test_other_algorithms_share_its_task_and_learn_from_wrong_answers() -> None:
    default, grpo, online_dpo = align(), align("--algorithm", "grpo"), align("--algorithm", "online-dpo")
    ppo = parse(PpoRunConfig, [], prog="raft ppo")
    assert [config.reward.reward for config in (default, grpo, online_dpo, ppo)] == [REWARDS] * 4
    assert [config.discard.discard_below for config in (default, grpo, online_dpo, ppo)] == [1.0, None, None, None]
    assert [config.training.learning_rate for config in (default, grpo, online_dpo, ppo)] == [3e-6, 1e-5, 5e-7, None]


def test_own_prompts_or_rewards_replace_it_and_flags_and_records_override_it() -> None:
    for flags in (["--dataset_path", "x.jsonl"], ["--reward", "rule:eos"], ["--reward_model_or_path", "x"]):
        assert align(*flags).discard.discard_below is None
    assert align("--learning_rate", "3e-5").training.learning_rate == 3e-5
    assert align("--top_reward_percentage", "0.1").raft.k == 10
    assert align("--algorithm", "raft++").discard.discard_below == 1
    recorded = to_dict(align("--discard_below", "0.5"))
    assert to_dict(from_dict(AlignConfig, recorded)) == recorded


def test_a_config_object_passes_only_what_it_changes(monkeypatch) -> None:
    """Its other settings must not override the defaults that depend on the flags."""
    config = AlignConfig()
    monkeypatch.setattr("raft.stages.align.main", lambda config, **options: sys.exit(config))
    with pytest.raises(SystemExit) as started:
        raft.align(replace(config, run=replace(config.run, seed=3)), use_lora=True)
    assert started.value.code == align("--seed", "3", "--use_lora")
    assert started.value.code.training.learning_rate != config.training.learning_rate


@pytest.mark.parametrize("config_class", [AlignConfig, PpoRunConfig])
def test_early_stopping_needs_evaluations(config_class: type) -> None:
    with pytest.raises(UserError, match=r"--early_stopping requires --eval_every_n_iterations > 0"):
        parse(config_class, ["--early_stopping", "both", "--eval_every_n_iterations", "0"], prog="")
    parse(config_class, ["--early_stopping", "both", "--eval_every_n_iterations", "1"], prog="")


def test_the_schedule_of_ppo_covers_all_rounds_of_adaptive_sampling() -> None:
    config = parse(PpoRunConfig, ["--sampling_strategy", "adaptive", "--num_samples_per_prompt", "2"], prog="")
    assert Ppo(config).num_rows == 64 * 4 * 2  # at most 4 k responses to a prompt
