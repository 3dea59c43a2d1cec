"""Sampling until correct trains the model that fixed sampling trains, from fewer responses."""

from collections import defaultdict
from pathlib import Path

import pytest
import torch

from benchmarks.same_run import differences
from raft.cli import main as cli
from raft.rollout.decoding.native_backend import NativeBackend
from raft.runs.files import read_jsonl
from tests.algorithms.test_policy_gradient import LEAN, flags, rows_of, undrawn, weights  # noqa: F401
from tests.conftest import run_raft
from tests.interruptions import interrupted

REWARDS = """
def vowels(responses, prompt_id):
    '''Every third prompt is never solved, and the others by a third of the responses.'''
    return [int(name[1:]) % 3 > 0 and sum(text.encode()) % 3 == 0 for text, name in zip(responses, prompt_id)]

vowels.correct_score = 1

def alone(responses):
    return [sum(text.encode()) % 4 > 0 for text in responses]

alone.correct_score, alone.independent = 1, True

def raising(responses, prompt_id):
    if any(int(name[1:]) % 2 for name in prompt_id):
        raise ValueError("this row has no answer")
    return [1] * len(responses)

raising.correct_score = 1

def length(responses):
    return [len(text) for text in responses]
"""
B, K = 6, 8


@pytest.fixture
def command(talkative_model, prompts, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("rewards.py").write_text(REWARDS)

    def make(name, **others):
        settings = {"raft_batch_size": B, "num_samples_per_prompt": K, "sampling_strategy": "until_correct"}
        settings |= {"num_raft_iteration": 1, "output_max_length": 10, "second_try": "false"} | others
        return flags(talkative_model, prompts, tmp_path / "rewards.py", tmp_path / name / "run", **settings)

    return make


def by_prompt(name, iteration=1):
    """The samples of each prompt of an iteration; a prompt that comes twice in a row would count once."""
    groups = defaultdict(list)
    for row in read_jsonl(Path(name, f"run/iterations/{iteration:04d}/samples.jsonl")):
        groups[row["prompt_id"]].append(row)
    return groups


def assert_same_weights(first, second, atol=0.0):
    torch.testing.assert_close(weights(Path(first, "run")), weights(Path(second, "run")), atol=atol, rtol=0)


@pytest.mark.parametrize(
    "others",
    [
        {"num_raft_iteration": 2},
        {
            "inference_batch_size_per_device": 5, "use_lora": "true", "algorithm": "raft++",
            "output_max_length_from": 2, "missing_eos_penalty": 0.5, "temperature": 0.85,
        },
        {"output_max_length": 3, "discard_unfinished": "true"},
        {"max_turns": 2, "tools": "raft.examples.calculator:calc"},
    ],
    ids=["in a batch", "in slots, with a penalty", "with a discard rule", "episodes"],
)  # fmt: skip
def test_the_model_is_that_of_fixed_sampling(command, others):
    assert cli.main(command("fixed", **others, sampling_strategy="fixed")) == 0
    assert cli.main(command("rounds", **others)) == 0
    assert_same_weights("fixed", "rounds")
    every, some = by_prompt("fixed"), by_prompt("rounds")
    assert [*every] == [*some]
    for name, rows in every.items():
        best = [j for j, row in enumerate(rows) if row["reward"] == 1]
        if "tools" in others:  # an episode that was cut off is selected only for lack of a finished one
            best = [j for j in best if rows[j]["finish_reason"] != "length"]
        needed = next(count for count in (1, 3, 8) if count > min(best, default=K - 1))
        assert [(row["response_tokens"], row["selected"]) for row in some[name]] == [
            (row["response_tokens"], row["selected"]) for row in rows[:needed]
        ]
    assert sum(row["selected"] for rows in some.values() for row in rows) > 0
    assert sum(map(len, some.values())) < B * K


def test_means_are_of_first_tries_and_counts_of_all_samples(command, capsys):
    assert cli.main(command("rounds", raft_batch_size=9)) == 0
    groups, (metrics,) = by_prompt("rounds").values(), rows_of(Path("rounds/run"), "samples/num")
    first, rows = [its[0] for its in groups], [row for its in groups for row in its]
    assert [row.get("retry", False) for row in rows] == [row not in first for row in rows]
    assert [row["sample_id"] for row in rows] == [*range(len(rows))]
    accuracy = sum(row["verdict"] == "correct" for row in first) / 9
    assert accuracy != sum(row["verdict"] == "correct" for row in rows) / len(rows)
    for name in ("samples/accuracy", "reward/all_mean", "reward/vowels_mean", "ranking/random_mean"):
        assert metrics[name] == pytest.approx(accuracy)
    assert metrics["response/length_mean"] == pytest.approx(sum(len(row["response_tokens"]) for row in first) / 9)
    solved = sum(row["selected"] for row in rows) / 9
    assert metrics["ranking/best_of_n_mean"] == pytest.approx(solved) == 1 - metrics["samples/incomplete_fraction"]
    assert (metrics["samples/num"], metrics["samples/num_retries"]) == (len(rows), len(rows) - 9)
    printed = capsys.readouterr().out
    assert f"{accuracy:.1%} of 9 correct at the first try, {len(rows) - 9} more tries" in printed
    assert "equal rewards" not in printed


def test_saved_responses_go_to_unsolved_prompts(command):
    assert cli.main(command("rounds")) == 0
    assert cli.main(command("more", max_samples_per_prompt=100)) == 0
    before, after = by_prompt("rounds"), by_prompt("more")
    unsolved = [name for name, rows in after.items() if not any(row["selected"] for row in rows)]
    assert B * K - len(unsolved) < sum(map(len, after.values())) <= B * K
    assert all(len(after[name]) > K for name in unsolved)
    for name, rows in before.items():
        assert [row["response"] for row in after[name][: len(rows)]] == [row["response"] for row in rows]
    hardest = [row["response_tokens"] for row in after[unsolved[0]]]
    assert hardest[K:] != hardest[: len(hardest) - K], "they have random numbers of their own"


@pytest.mark.usefixtures("in_chunks")
def test_it_resumes_exactly_and_does_not_depend_on_ranks(command, monkeypatch):
    generate, calls, stop_at = NativeBackend.generate, [], 0

    def count(*arguments):
        calls.append("generate")
        if len(calls) == stop_at:
            raise KeyboardInterrupt
        return generate(*arguments)

    monkeypatch.setattr(NativeBackend, "generate", count)
    settings = {"inference_batch_size_per_device": 4, "per_device_train_batch_size": 2, "num_raft_iteration": 2}
    settings |= {"lean": "", "save_steps": 1}
    assert cli.main(command("whole", **settings)) == 0
    num_chunks, calls, stop_at = len(calls), [], 1 + 2 + 2  # the second chunk of the second round
    assert cli.main(command("resumed", **settings)) == 130
    with interrupted("step"):
        assert cli.main([*command("resumed", **settings), "--resume"]) == 130
    assert cli.main([*command("resumed", **settings), "--resume"]) == 0
    assert len(calls) == num_chunks + 1
    assert differences(Path("whole/run"), Path("resumed/run")) == []

    settings |= {"per_device_train_batch_size": 1, "lean": LEAN, "save_steps": 0}
    run_raft(*command("ranks", **settings), num_processes=2)
    assert by_prompt("ranks") == by_prompt("whole")
    assert_same_weights("ranks", "whole", atol=1e-3)


def test_retries_of_prompts_that_cannot_be_scored_do_not_stop_the_run(command):
    assert cli.main(command("bad", reward="rewards.py:raising", raft_batch_size=9)) == 0
    assert {len(rows) for rows in by_prompt("bad").values()} == {1, K}


def test_after_a_switch_every_prompt_has_all_responses(command):
    assert cli.main(command("both", algorithm="raft,grpo", switch_when=1, temperature=0.85, num_raft_iteration=2)) == 0
    first, second = (row["samples/num"] for row in rows_of(Path("both/run"), "samples/num"))
    assert first < second == B * K


OBJECTIONS = [
    ({"algorithm": "grpo"}, "got an algorithm that learns from all responses"),
    ({"reward": "rewards.py:length"}, "got the reward length, expected only checkers"),
    ({"keep_per_prompt": 2}, "got --keep_per_prompt 2, expected 1"),
    ({"collection_strategy": "random"}, "got --collection_strategy random, expected local"),
    ({"deduplicate_responses": "true"}, "got --deduplicate_responses true, expected false"),
    ({"kl_coefficient": 0.1}, "got --kl_coefficient 0.1, expected 0"),
    ({"reward_normalization": "batch"}, "got --reward_normalization batch, expected none"),
]


@pytest.mark.parametrize(("others", "message"), OBJECTIONS, ids=[next(iter(others)) for others, _ in OBJECTIONS])
def test_it_is_refused_if_a_later_response_could_be_trained_on(command, others, message, capsys):
    assert cli.main(command("refused", **others)) == 2
    assert f"--sampling_strategy until_correct: {message}" in capsys.readouterr().err


def test_a_budget_below_k_is_refused(command, capsys):
    assert cli.main(command("small", max_samples_per_prompt=7)) == 2
    assert "--max_samples_per_prompt: got 7, expected at least k = 8" in capsys.readouterr().err


@pytest.mark.parametrize("kind", ["scores above the correct one", "a teacher"])
def test_the_same_responses_are_selected_with(command, kind, talkative_model):
    others = {"candidates": talkative_model} if kind == "a teacher" else {"reward": "rewards.py:length,correct=1"}
    for name in ("fixed", "until_correct"):
        assert cli.main(command(name, **others, sampling_strategy=name)) == 0
    assert_same_weights("fixed", "until_correct")
    taught = [
        [row["response"] for rows in by_prompt(name).values() for row in rows if "source" in row]
        for name in ("fixed", "until_correct")
    ]
    assert taught[0] == taught[1]


def test_who_asks_for_k_responses_gets_k(command):
    sizes = {"raft_batch_size": 48, "per_device_train_batch_size": 48, "output_max_length": 1, "num_raft_iteration": 2}
    line = command("run", reward="rewards.py:alone", **sizes)
    at = line.index("--sampling_strategy")
    assert cli.main([*line[:at], *line[at + 2 :]]) == 0
    rows = rows_of(Path("run/run"), "samples/num")
    assert [row["samples/num"] for row in rows] == [48 * K, 48 * K]
    assert all(row["ranking/within_prompt_std"] > 0 for row in rows)
