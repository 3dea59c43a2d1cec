"""Dynamic and adaptive sampling, de-duplication and supervised replay: decisions by hand, then in tiny runs."""

import math
from collections import defaultdict
from copy import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from benchmarks.same_run import differences
from raft.algorithms.loop.algorithm_config import RaftConfig, RoundsConfig
from raft.algorithms.loop.config import AlignConfig
from raft.algorithms.loop.rounds import (
    drop_prompts_without_signal,
    max_samples,
    max_trained,
    next_prompts,
    round_metrics,
)
from raft.algorithms.loop.scoring import apply_discard_rules
from raft.algorithms.loop.signal_checks import check_rounds
from raft.cli import main as cli
from raft.core.errors import UserError
from raft.data.split import spread
from raft.functional.selection import reward_above
from raft.rewards.discard_rules import DiscardConfig
from raft.rewards.rewards import Scored
from raft.rollout.decoding.native_backend import NativeBackend
from raft.rollout.prompts import Prompt, draw_prompts
from raft.rollout.samples import Sample
from raft.runs.files import read_jsonl
from tests.algorithms.test_policy_gradient import LEAN, flags, rows_of, undrawn, weights  # noqa: F401
from tests.conftest import run_raft
from tests.interruptions import interrupted

PROMPT = Prompt("p", (), [1], {})
REWARD = """
def vowels(prompts, responses, prompt_id, **columns):
    counts = [sum(map(response.count, "aeiou")) / (1 + len(response)) for response in responses]
    return [0.5 if int(name[1:]) % 3 == 0 else count for name, count in zip(prompt_id, counts)]
"""


@pytest.fixture(scope="module")
def reward(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Every third prompt has no signal."""
    path = tmp_path_factory.mktemp("reward") / "rewards.py"
    path.write_text(REWARD)
    return path


def samples_of(*rewards: list[float | None]) -> list[Sample]:
    """Two samples per list; each list is a prompt, in order."""
    pairs = [(prompt, reward) for prompt, group in enumerate(rewards) for reward in group]
    return [Sample(i, prompt, PROMPT, "", [2], "eos", reward=reward) for i, (prompt, reward) in enumerate(pairs)]


def config(strategy: str, budget: int | None = None) -> AlignConfig:
    """Three prompts with two responses each per round."""
    rounds = RoundsConfig(strategy, budget, 0.5 if strategy == "adaptive" else 0.75)  # type: ignore[arg-type]
    return AlignConfig(raft=RaftConfig(raft_batch_size=3, num_samples_per_prompt=2), rounds=rounds)


# ---------------------------------------------------------------- decisions by hand


def test_without_a_strategy_there_is_one_round() -> None:
    assert next_prompts(config("fixed"), []) == [0, 1, 2]
    assert next_prompts(config("fixed"), samples_of([1, 1], [1, 1], [1, 1])) == []
    assert max_samples(config("fixed")) == 6


def test_dynamic_sampling_replaces_prompts_without_signal() -> None:
    samples = samples_of([0.9, 0.8], [0, 1], [None, 1])
    drop_prompts_without_signal(samples, [1, 1, 0, 1, math.nan, 1])  # a KL penalty makes 1 and 1 differ
    assert [sample.reward for sample in samples] == [None, None, 0, 1, None, None]
    assert samples[0].discarded == "no signal: equal rewards"
    assert next_prompts(config("dynamic"), samples) == [3, 4]  # two others, in place of 0 and 2
    samples = samples_of([None, None], [0, 1], [None, None], [0, 1], [None, None])
    assert next_prompts(config("dynamic"), samples) == [5]
    assert next_prompts(config("dynamic"), [*samples, *samples_of([0, 1], [0, 1])[2:]]) == [5]
    assert round_metrics(config("dynamic"), samples) == {"samples/incomplete_fraction": pytest.approx(1 / 3)}


def test_a_missing_eos_penalty_is_a_signal() -> None:
    samples = samples_of([0.5, 0.5], [0.5, 0.5])
    samples[1].finish_reason = "length"
    scored = Scored({}, [0.5] * 4, [None] * 4)
    settings = config("dynamic")
    settings = replace(settings, raft=replace(settings.raft, missing_eos_penalty=1.0))
    apply_discard_rules(samples, [sample.as_candidate() for sample in samples], scored, settings, "discard")
    assert [bool(sample.discarded) for sample in samples] == [False, False, True, True]


def test_a_rule_that_leaves_only_correct_answers_does_not_hide_the_signal() -> None:
    samples = samples_of([0, 1], [1, 1], [0, 0])
    scored = Scored({}, [sample.reward or 0.0 for sample in samples], [None] * 6)
    rules = replace(config("dynamic"), discard=DiscardConfig(discard_below=1))
    apply_discard_rules(samples, [sample.as_candidate() for sample in samples], scored, rules, "discard")
    assert [sample.reward for sample in samples] == [None, 1, None, None, None, None]
    assert next_prompts(rules, samples) == [3, 4]


def test_dynamic_sampling_stops_at_its_budget() -> None:
    samples = samples_of([None, None], [None, None], [None, None])  # 6 of 3 * 3 = 9: one prompt more, not two
    assert next_prompts(config("dynamic", budget=3), samples) == [3]
    assert next_prompts(config("dynamic", budget=2), samples) == []
    assert max_samples(config("dynamic")) == 3 * 8
    assert max_trained(config("dynamic")) == 3 * 2, "prompts without signal are replaced, not added"


def test_adaptive_sampling_repeats_prompts_below_the_target() -> None:
    # The better half of the first round is 4, 5 and 6; the target is 4.
    samples = samples_of([1, 4], [2, 3], [5, 6])
    assert next_prompts(config("adaptive"), samples) == [1]
    later = [Sample(6 + i, 1, PROMPT, "", [2], "eos", reward=reward) for i, reward in enumerate([0.0, 3.5])]
    assert next_prompts(config("adaptive"), samples + later) == [1]  # later rounds do not lower the target
    assert next_prompts(config("adaptive", budget=5), samples + later) == []  # 2 more would be 6
    later[0].reward = 4.0
    assert next_prompts(config("adaptive"), samples + later) == []
    assert round_metrics(config("adaptive"), samples + later) == {"samples/incomplete_fraction": 0}
    assert next_prompts(config("adaptive"), samples_of([None, None], [1, 2], [3, 4])) == [0, 1]


def test_one_response_per_prompt_has_no_signal() -> None:
    with pytest.raises(UserError, match="--sampling_strategy dynamic: got 1 response"):
        check_rounds(AlignConfig(raft=RaftConfig(collection_strategy="top"), rounds=RoundsConfig("dynamic")))


# ---------------------------------------------------------------- runs


def by_prompt(run: Path, iteration: int) -> dict[str, list[dict[str, Any]]]:
    """Samples by prompt, in the order in which the prompts were taken."""
    samples = list(read_jsonl(run / f"iterations/{iteration:04d}/samples.jsonl"))
    assert [sample["sample_id"] for sample in samples] == list(range(len(samples)))
    groups = defaultdict(list)
    for sample in samples:
        groups[sample["prompt_id"]].append(sample)
    return groups


def test_dynamic_sampling_fills_the_batch(tiny_model: str, prompts: str, reward: Path, tmp_path: Path) -> None:
    command = flags(tiny_model, prompts, reward, tmp_path / "run", sampling_strategy="dynamic")
    assert cli.main([*command, "--no_discard_wrong"]) == 0
    taken: list[str] = []
    for iteration in (1, 2):
        groups = by_prompt(tmp_path / "run", iteration)
        taken += groups
        for name, group in groups.items():
            assert len(group) == 4
            assert all(sample["scores"] for sample in group)
            dropped = int(name[1:]) % 3 == 0
            assert {sample["discarded"] for sample in group} == {"no signal: equal rewards" if dropped else None}
            assert sum(sample["selected"] for sample in group) == (not dropped)
        assert sum(sample["selected"] for group in groups.values() for sample in group) == 3
    assert len(taken) > 6
    training = [f"p{i}" for i in range(12) if i not in spread(range(12), 3)]
    assert taken == [training[i] for i in draw_prompts(9, seed=0, cursor=0, count=len(taken))]
    assert [row["samples/incomplete_fraction"] for row in rows_of(tmp_path / "run", "reward/all_mean")] == [0, 0]


@pytest.mark.usefixtures("in_chunks")
def test_rounds_and_replay_resume_exactly_and_do_not_depend_on_ranks(
    tiny_model: str, prompts: str, conversations: str, reward: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Interrupted in the second round of sampling, and after the first optimizer step of the second iteration."""
    command: dict[str, Any] = {
        "sampling_strategy": "adaptive", "target_quantile": 0.95, "max_samples_per_prompt": 12,
        "deduplicate_responses": "true", "replay_dataset_path": conversations, "replay_coef": 0.5,
        "inference_batch_size_per_device": 4, "per_device_train_batch_size": 2, "lean": "",
        "output_max_length": 10, "discard_unfinished": "false", "discard_wrong": "false",
    }  # fmt: skip
    whole, resumed, ranks = (tmp_path / name / "run" for name in ("whole", "resumed", "ranks"))
    generate, calls = NativeBackend.generate, []

    def count(self: NativeBackend, *arguments: Any) -> Any:
        calls.append("generate")
        if calls.count("generate") == stop_at:
            raise KeyboardInterrupt
        return generate(self, *arguments)

    stop_at = 0
    monkeypatch.setattr(NativeBackend, "generate", count)
    assert cli.main(flags(tiny_model, prompts, reward, whole, **command)) == 0
    num_chunks = len(calls)

    calls, stop_at = [], 1 + 3 + 2  # held-out responses, the first round, and a chunk of the second one
    again = flags(tiny_model, prompts, reward, resumed, save_steps=1, **command)
    assert cli.main(again) == 130
    with interrupted("checkpoint", len(rows_of(whole, "step")) // 2 + 2):
        assert cli.main([*again, "--resume"]) == 130
    assert [*resumed.glob("checkpoints/000001-*")]
    assert cli.main([*again, "--resume"]) == 0
    assert len(calls) == num_chunks + 1  # only the interrupted chunk was sampled twice
    assert differences(whole, resumed) == []

    command |= {"lean": LEAN, "per_device_train_batch_size": 1}  # steps keep their two rows
    run_raft(*flags(tiny_model, prompts, reward, ranks, **command), num_processes=2)
    for iteration in (1, 2):
        groups, others = (by_prompt(run, iteration) for run in (whole, ranks))
        rewards = [sample["reward"] for group in groups.values() for sample in group if sample["sample_id"] < 12]
        target = reward_above(rewards, 0.95)
        for name, group in groups.items():
            assert len({str(sample["response_tokens"]) for sample in group}) > len(group) // 2  # new random numbers
            good = [sample["sample_id"] for sample in group if sample["reward"] >= target]
            assert len(group) == 12 or good
            same = ("response_tokens", "selected")
            assert [[s[key] for key in same] for s in group] == [[s[key] for key in same] for s in others[name]]
    for key, tensor in weights(whole).items():
        assert torch.allclose(tensor, weights(ranks)[key], atol=2e-5), key
    first, *_ = rows_of(whole, "train/replay_loss")
    assert first["train/replay_grad_fraction"] > 0
    assert first["train/replay_loss"] == pytest.approx(rows_of(ranks, "train/replay_loss")[0]["train/replay_loss"])
