"""A run with a checker says once that its prompts no longer teach anything."""

from pathlib import Path

import pytest

from raft.cli import main as cli
from raft.runs.files import write_jsonl
from tests.algorithms.test_policy_gradient import rows_of

REWARDS = """
def check(responses, kind):
    return [float(name == "easy" or (name == "mixed" and i % 2 == 0)) for i, name in enumerate(kind)]

check.correct_score = 1

def place(responses):
    return [0.01 * (i % 2) for i in range(len(responses))]
"""
STALLED = {"easy": 33, "hard": 12, "mixed": 3}


@pytest.fixture
def align(talkative_model, tmp_path, monkeypatch, capsys, no_reports):
    """Run iterations that each see all 48 prompts; return what they print."""
    monkeypatch.chdir(tmp_path)
    Path("rewards.py").write_text(REWARDS)

    def run(kinds, flags=""):
        names = [name for name, count in kinds.items() for _ in range(count)]
        write_jsonl(Path("rows.jsonl"), ({"prompt": f"{i} dog", "kind": name} for i, name in enumerate(names)))
        write_jsonl(Path("held.jsonl"), [{"prompt": "cat", "kind": "easy"}])
        usual = f"align --model_name_or_path {talkative_model} --dataset_path rows.jsonl --eval_dataset_path held.jsonl"
        usual += " --reward rewards.py:check --raft_batch_size 48 --num_raft_iteration 2 --output_max_length 3"
        usual += " --learning_rate 0 --per_device_train_batch_size 48 --eval_every_n_iterations 0 --report_to none"
        usual += " --dtype fp32 --kl_num_responses 0 --drift_false_alarms 0 --no_discard_unfinished --output_dir run"
        usual += " --num_samples_per_prompt 2 --skip best"
        assert cli.main([*usual.split(), *flags.split()]) == 0
        return "".join(capsys.readouterr())

    return run


def test_a_stall_is_reported_once_also_after_a_resume(align):
    printed = align(STALLED, "--num_raft_iteration 3")
    assert printed.count("learning has stalled") == 1
    assert "only 6 of the last 96 prompts" in printed
    assert "66 were always solved, and 24 never" in printed
    assert printed.index("iteration 2:") < printed.index("learning has stalled") < printed.index("iteration 3:")
    first = rows_of(Path("run"), "prompts/num_graded")[0]
    assert [first[f"prompts/num_{name}"] for name in ("graded", "too_easy", "too_hard")] == [48, 33, 12]

    resumed = align(STALLED, "--num_raft_iteration 4 --resume")
    assert "iteration 4:" in resumed
    assert "stalled" not in resumed


def test_prompts_that_are_all_solved_are_reported_once(align):
    printed = align({"easy": 48}, "--num_raft_iteration 4")
    assert printed.count("learning has stalled") == 1
    assert printed.count("teach little") == 1


@pytest.mark.parametrize(
    ("kinds", "flags"),
    [
        ({"easy": 31, "hard": 12, "mixed": 5}, ""),
        ({"hard": 45, "mixed": 3}, ""),
        (STALLED, "--reward rewards.py:check rewards.py:place"),
        (STALLED, "--collection_strategy top --raft_batch_size 24"),
        (STALLED, "--num_samples_per_prompt 1"),
        (STALLED, "--no_discard_wrong"),
        (STALLED, "--discard_regex ^.?.?[a-m] --num_samples_per_prompt 8"),
    ],
    ids=["a tenth teaches", "slow start", "another reward", "top", "one response", "wrong ones train", "a rule ranks"],
)
def test_other_runs_are_not_called_stalled(align, kinds, flags):
    assert "stalled" not in align(kinds, flags)
