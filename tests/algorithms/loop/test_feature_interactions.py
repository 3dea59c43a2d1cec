"""The meaning of rewards, schedules and checkpoints where two features of the loop meet."""

import json
import math
import random
import shlex
from pathlib import Path

import numpy as np
import pytest

from raft.algorithms.loop.benchmarks import preserving_rng_states
from raft.algorithms.loop.config import AlignConfig
from raft.algorithms.loop.setup import micro_batches_per_step
from raft.algorithms.registry import algorithm_of
from raft.cli.arguments import parse
from raft.cli.main import main
from raft.rollout.decoding.native_backend import NativeBackend
from raft.runs.files import read_jsonl, write_jsonl

CODE = """
import itertools, os, random
numbers = itertools.count()
def mixed(responses): return [sum(text.encode()) % 7 for text in responses]
def half(responses): return [i % 2 for i in range(len(responses))]
def mostly(responses, n):  # prompts 0 and 4 have a signal; the policy solves 1 and 5, and fails the others
    return [float(text == "RIGHT") if text in ("RIGHT", "WRONG") else i % 2 if k % 4 == 0 else k % 4 == 1
            for i, (text, k) in enumerate(zip(responses, n))]
def counted(responses):
    with open("calls", "a") as file:
        file.write("x" * len(responses))
    return [1] * len(responses)
def dies(responses, trainer_state):
    if trainer_state.global_step == 2 and os.path.exists("die") and next(numbers) == 1:
        raise KeyboardInterrupt
    return mixed(responses)
class Random:
    def reset(self): return f" {random.random()}"
    def get_reward(self): return next(numbers) % 2
"""
BASE = (
    "--model_name_or_path model --dtype fp32 --dataset_path train.jsonl --eval_dataset_path held.jsonl "
    "--num_raft_iteration 1 --raft_batch_size 4 --num_samples_per_prompt 4 --output_max_length 8 --num_train_epochs 1 "
    "--output_dir run --kl_num_responses 0 --eval_every_n_iterations 0"
)
SHORT = "--output_max_length 2"


@pytest.fixture(autouse=True)
def work(tiny_model, tmp_path, monkeypatch, no_reports):
    monkeypatch.chdir(tmp_path)
    Path("model").symlink_to(tiny_model)
    Path("own.py").write_text(CODE)
    rows = [{"prompt": f"Q{n}", "n": n, "two": ["RIGHT", "WRONG"], "many": [*"abcdefghijkl"]} for n in range(8)]
    write_jsonl(Path("train.jsonl"), rows)
    write_jsonl(Path("held.jsonl"), (row | {"prompt": f"H{row['n']}", "answer": "1"} for row in rows[:4]))


def align(flags, reward="own.py:mixed", code=0):
    assert main(shlex.split(f"align {BASE} --reward {reward} {flags}")) == code
    return read_jsonl(Path("run/metrics.jsonl")) if code == 0 else None


def column(rows, key):
    return [row[key] for row in rows if key in row]


def rates(rows):
    return [row["train/learning_rate"] for row in rows if "step" in row]


@pytest.mark.parametrize(
    "flags",
    [
        "--keep_per_prompt all --discard_below 4",
        "--keep_per_prompt all --sampling_strategy dynamic",
        "--keep_per_prompt all --candidates column:many",
    ],
)
def test_each_iteration_has_its_share_of_the_schedule_whatever_its_steps(flags):
    rows = align(f"{flags} {SHORT} --num_raft_iteration 3 --learning_rate 1e-4 --per_device_train_batch_size 3")
    counts = [math.ceil(kept / 3) for kept in column(rows, "samples/num_selected")]
    assert len(counts) == 3
    assert rates(rows) == pytest.approx([1e-4 * (1 - (i + j / n) / 3) for i, n in enumerate(counts) for j in range(n)])


def test_grpo_reaches_the_end_of_its_schedule_with_few_responses_that_have_a_signal():
    flags = "--algorithm grpo --raft_batch_size 8 --updates_per_iteration 32 --num_raft_iteration 2 --learning_rate 1"
    assert rates(align(f"{flags} {SHORT}", "own.py:mostly")) == pytest.approx([1 - i / 16 for i in range(16)])


def test_max_steps_still_ends_such_a_run_at_the_end_of_its_schedule():
    flags = "--keep_per_prompt all --candidates column:many --num_raft_iteration 3 --learning_rate 1e-4 --max_steps 4"
    assert rates(align(f"{flags} {SHORT}")) == pytest.approx([1e-4, 0.75e-4, 0.5e-4, 0.25e-4])


def test_dynamic_sampling_hides_no_reward_and_takes_only_better_candidates():
    flags = "--sampling_strategy dynamic --max_samples_per_prompt 8 --candidates column:two --keep_per_prompt all"
    rows = align(f"{flags} --raft_batch_size 8 --max_samples_per_prompt 4", "own.py:mostly")
    assert column(rows, "reward/all_mean") == [(2 * 0.5 + 2 * 1) / 8]
    assert column(rows, "ranking/rewards_differ_share") == [2 / 8]
    taken = [row for row in read_jsonl(Path("run/iterations/0001/selected.jsonl")) if row["columns"]["n"] % 4]
    assert sorted((row["columns"]["n"], row["response"]) for row in taken) == [(n, "RIGHT") for n in (2, 3, 6, 7)]


def test_prompts_that_are_always_solved_count_for_the_switch():
    flags = "--algorithm raft,grpo --switch_when solved --discard_below 1 --sampling_strategy dynamic"
    rows = align(f"{flags} --raft_batch_size 8 --max_samples_per_prompt 4 --kl_coefficient 0.1", "own.py:mostly")
    assert column(rows, "samples/num_newly_solved") == [4]


def test_an_environment_with_new_tasks_counts_beside_rules():
    flags = "--environment own.py:Random --algorithm reinforce-rej --eval_samples_per_prompt 2 --output_min_length 8"
    rows = align(flags, "rule:length,max=1000")
    assert (column(rows, "skills/pass@1"), column(rows, "samples/num_selected")) == ([0.5, 0.5], [8])
    reward = json.loads(Path("run/summary.json").read_text())["held_out_reward"]
    assert (reward["initial"], reward["final"], reward["num_prompts"]) == (0.5, 0.5, 4)


def test_judges_score_only_what_is_recorded():
    align(f"{SHORT} --judge own.py:counted --eval_samples_per_prompt 4")
    assert len(Path("calls").read_text()) == 2 * 4


def test_a_resumed_run_notices_other_questions(capsys):
    write_jsonl(Path("quiz.jsonl"), [{"prompt": "1 + 1", "answer": "2"}])
    align(f"{SHORT} --benchmark quiz.jsonl")
    write_jsonl(Path("quiz.jsonl"), [{"prompt": "1 + 1", "answer": "3"}])
    align(f"{SHORT} --resume --num_raft_iteration 2", code=2)
    assert "--benchmark: contents differ" in capsys.readouterr().err


def test_lm_eval_leaves_the_global_generators_alone():
    before = random.getstate(), np.random.get_state()[1].tolist()
    with preserving_rng_states():
        random.seed(1)
        np.random.seed(1)
    assert (random.getstate(), np.random.get_state()[1].tolist()) == before


@pytest.mark.parametrize("background", ["false", "true"])
def test_a_checkpoint_does_not_depend_on_work_that_a_killed_run_began_later(background, capsys):
    flags = f"{SHORT} --num_raft_iteration 3 --reward_batch_size 4 --save_every_n_iterations 0"
    flags += f" --write_in_background {background}"
    Path("die").touch()
    align(flags, "own.py:dies", code=130)
    align(f"{flags} --resume --save_steps 1", "own.py:dies", code=130)
    Path("die").unlink()
    align(f"{flags} --resume", "own.py:dies")
    assert "resumed after iteration 1 (+1 optimizer steps" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("flags", "reward", "message"),
    [
        ("--algorithm grpo --discard_below 1", "raft.rewards.arithmetic:correct", "leaves only correct answers"),
        ("--algorithm online-dpo --discard_below 0", "rule:exact", "leaves only correct answers"),
        ("--algorithm rloo --discard_below 1", "own.py:half", "the first 4 responses all got 0 or 1"),
        ("--discard_below 1", "rule:math", "expected at most 0"),
        ("--algorithm online-dpo --top_k 1", "own.py:mixed", "--top_k: got 1"),
        ("--algorithm raft,online-dpo --switch_when 1 --clip_high 0.3", "own.py:mixed", "--clip_high: got 0.3"),
    ],
)
def test_settings_without_signal_or_effect_are_refused(flags, reward, message, capsys):
    align(flags, reward, code=2)
    assert message in capsys.readouterr().err
    assert not any(Path("run", name).exists() for name in ("iterations", "held_out"))


def test_a_threshold_on_graded_rewards_leaves_a_signal():
    assert rates(align("--algorithm grpo --discard_below 1"))


def test_the_second_algorithm_has_the_defaults_and_the_reference_that_it_has_alone(monkeypatch):
    generate, temperatures = NativeBackend.generate, []

    def noting(backend, prompts, rows, keys, sampling, *others):
        temperatures.append(sampling.temperature)
        return generate(backend, prompts, rows, keys, sampling, *others)

    monkeypatch.setattr(NativeBackend, "generate", noting)
    flags = "--algorithm raft,online-dpo --switch_when 1 --num_raft_iteration 3 --lr_scheduler_type constant"
    flags += f" {SHORT} --kl_num_responses 2"
    assert rates(align(flags)) == [2e-6, 5e-7, 5e-7]
    assert temperatures == [0.5, 1.0, 1.0, 1.0, 0.5]
    rows = align(f"{flags} --overwrite_output_dir --learning_rate 0.01 --update_reference_every_n_iterations 3")
    assert rates(rows) == [0.01] * 3
    losses = [row["train/loss"] for row in rows if "step" in row]
    assert [loss == pytest.approx(math.log(2), abs=1e-5) for loss in losses[1:]] == [True, False]


def test_gradient_sums_are_sized_for_the_longest_step_of_both_algorithms():
    flags = "--algorithm raft,grpo --switch_when 1 --per_device_train_batch_size 1 --updates_per_iteration 1"
    config = parse(AlignConfig, f"{BASE} {flags}".split(), prog="")
    assert micro_batches_per_step(config, algorithm_of(config), 1) == 4 * 4
