"""A reward function without a declaration: its scores show what counts as solved."""

import json
import shlex
from pathlib import Path

import pytest
import yaml

import raft
from raft.algorithms.loop.scoring import assign_rewards
from raft.cli.main import main
from raft.rewards.config import RewardConfig
from raft.rewards.inferred import infer
from raft.rewards.rewards import load_rewards
from raft.rewards.source import Candidate
from raft.rollout.discards import discard_low_ties
from raft.rollout.prompts import Prompt
from raft.rollout.samples import Sample
from raft.runs.files import read_jsonl, write_jsonl
from tests.algorithms.test_policy_gradient import LEAN

CODE = """
import json, zlib

def passes(responses):
    return [zlib.crc32(text.encode()) % 5 == 0 for text in responses]

def count(responses, trainer_state):
    '''Gives 0 and 1, except that it also gives 2 in the second iteration.'''
    step = trainer_state.global_step
    return [zlib.crc32(text.encode()) % (3 if step == 1 else 2) for text in responses]

def matched(responses, slots):
    '''Counts the right fields, so the references score 2 or 3. It fails on the reference of one row.'''
    def score(text, right):
        if "broken" in text:
            raise ValueError
        return len(json.loads(text).items() & right.items()) if text.startswith('{"') and text.endswith("}") else 0
    return [score(text, right) for text, right in zip(responses, slots)]

def overlap(responses, **columns):
    wanted = columns.get("words") or columns["answer"]
    return [len({*text.split()} & {*words.split()}) for text, words in zip(responses, wanted)]

def numbered(responses, answer):
    '''Gives 1 for the answer, 0.5 for one that is off by one, 0.1 for any other number, and otherwise 0.'''
    errors = [abs(int(text) - right) if text.isdigit() else None for text, right in zip(responses, answer)]
    return [{0: 1, 1: 0.5, None: 0}.get(error, 0.1) for error in errors]

def with_bonus(responses, answer):
    return [(text.strip("!") == str(right)) + text.endswith("!") for text, right in zip(responses, answer)]

def excited(responses):
    return [text.count("!") for text in responses]

def any_item(responses, gold):
    return [any(item in text for item in items) for text, items in zip(responses, gold)]

def all_items(responses, gold):
    return [sum(item in text for item in items) for text, items in zip(responses, gold)]

def json_items(responses, gold):
    return [json.loads(text) == items for text, items in zip(responses, gold)]

def contains(solution_str, ground_truth):
    return ground_truth in solution_str

def short(responses):
    return [len(text) < 5 for text in responses]

def logged(responses):
    with open("calls", "a") as file:
        file.write("x" * len(responses))
    return passes(responses)

async def paid(responses):
    return logged(responses)
"""
ALIGN = (
    "align --model_name_or_path model --dtype fp32 --dataset_path train.jsonl --eval_dataset_path held.jsonl "
    "--raft_batch_size 8 --per_device_train_batch_size 8 --output_max_length 2"
)
RESUMABLE = "--second_try false --save_every_n_iterations 1"


def row(n, prefix="Q"):
    slots = {"a": f"x{n}", "b": "broken" if n == 7 else f"y{n}"} | ({"c": n} if n % 2 else {})
    # Rows 0 to 2 have a right response, rows 3 to 5 one with a single right field, and rows 6 and 7 a useless one.
    known = slots if n < 3 else {"a": f"x{n}" if n < 6 else "z"}
    return {"prompt": f"{prefix}{n}", "slots": slots, "known": json.dumps(known)}


@pytest.fixture(autouse=True)
def work(tiny_model, tmp_path, monkeypatch, no_reports):
    monkeypatch.chdir(tmp_path)
    Path("model").symlink_to(tiny_model)
    Path("own.py").write_text(CODE)
    write_jsonl(Path("train.jsonl"), map(row, range(8)))
    write_jsonl(Path("held.jsonl"), (row(n, "H") for n in range(4)))


def align(flags, run="run", iterations=1):
    return main(shlex.split(f"{ALIGN} {LEAN} --num_raft_iteration {iterations} --output_dir {run} {flags}"))


def samples(run="run", iteration=1):
    return read_jsonl(Path(f"{run}/iterations/{iteration:04d}/samples.jsonl"))


def settings(run):
    groups = yaml.safe_load(Path(run, "config.yaml").read_text())
    return {name: value for group in groups.values() for name, value in group.items()}


def weights(run):
    return Path(run, "final/model.safetensors").read_bytes()


def test_a_function_of_0_and_1_trains_like_a_declared_checker():
    assert align("--reward own.py:passes", "plain") == align("--reward own.py:passes,correct=1", "declared") == 0
    plain, declared = settings("plain"), settings("declared")
    assert {name for name in plain if plain[name] != declared[name]} <= {"reward", "output_dir", "origins"}
    assert (plain["loss_distribution"], plain["eval_every_n_iterations"]) == ("model", 3)
    assert samples("plain") == samples("declared")
    assert any(sample.get("retry") for sample in samples("plain"))
    assert weights("plain") == weights("declared")
    assert read_jsonl(Path("plain/unsolved.jsonl")) == read_jsonl(Path("declared/unsolved.jsonl"))


def test_a_graded_function_is_solved_at_the_score_of_its_reference():
    flags = "--reward own.py:matched --candidates column:known --output_max_length 48 --num_samples_per_prompt 2"
    assert align(flags) == 0
    selected = {sample["prompt"][0]["content"]: sample["reward"] for sample in samples() if sample["selected"]}
    assert selected == {"Q0": 2, "Q1": 3, "Q2": 2, "Q3": 1, "Q4": 1, "Q5": 1}
    unsolved = {"Q3", "Q4", "Q5", "Q6"}  # nothing is known about Q7, whose reference has no score
    assert {entry["prompt"][0]["content"] for entry in read_jsonl(Path("run/unsolved.jsonl"))} == unsolved
    assert {sample["prompt"][0]["content"] for sample in samples() if sample.get("example_ids")} == unsolved
    assert not any("verdict" in sample for sample in samples())
    assert "accuracy" not in json.loads(Path("run/summary.json").read_text())


@pytest.mark.parametrize(
    ("numbers", "mode", "has_second_try"),
    [
        (range(3, 7), "auto", False),  # three are partly right, and none is solved
        (range(3, 7), "true", True),
        (range(2, 6), "auto", True),  # one is solved
        ([6, 8, 9, 10], "auto", True),  # without partial credit, only the second try can find something to train on
    ],
)
def test_with_grades_the_second_try_waits_for_a_first_solution(numbers, mode, has_second_try):
    write_jsonl(Path("train.jsonl"), map(row, numbers))
    flags = "--reward own.py:matched --candidates column:known --output_max_length 48 --num_samples_per_prompt 2"
    assert align(f"{flags} --raft_batch_size 4 --second_try {mode}") == 0
    assert any("branched_at" in sample for sample in samples()) == has_second_try
    is_explained = "none while the best responses are only partly right" in Path("run/run.log").read_text()
    assert is_explained != has_second_try


def test_a_solution_that_is_too_long_for_an_example_ends_the_wait_for_good(monkeypatch):
    monkeypatch.setattr("raft.algorithms.loop.second_try._MAX_CHARACTERS", 1)
    write_jsonl(Path("train.jsonl"), map(row, range(2, 6)))  # only the first row gets a solution
    flags = "--reward own.py:matched --candidates column:known --output_max_length 48 --raft_batch_size 2"
    assert align(flags, iterations=2) == 0
    first, second = samples(), samples(iteration=2)
    assert any(sample["prompt"][0]["content"] == "Q2" for sample in first)
    assert any("branched_at" in sample for sample in first)
    assert any("branched_at" in sample for sample in second)
    assert not any(sample.get("example_ids") for sample in first + second)


def test_the_solutions_of_an_older_checkpoint_end_the_wait(monkeypatch):
    monkeypatch.setattr("raft.algorithms.loop.second_try._HAS_SOLVED_KEY", "unknown_to_the_resumed_run")
    write_jsonl(Path("train.jsonl"), map(row, range(2, 6)))  # only the first row gets a solution
    flags = "--reward own.py:matched --candidates column:known --output_max_length 48 --raft_batch_size 2"
    assert align(f"{flags} --save_every_n_iterations 1") == 0
    monkeypatch.setattr("raft.algorithms.loop.second_try._HAS_SOLVED_KEY", "has_solved")
    assert align(f"{flags} --save_every_n_iterations 1 --resume", iterations=2) == 0
    assert "resumed after iteration 1" in Path("run/run.log").read_text()
    second = samples(iteration=2)
    assert max(sample["reward"] or 0 for sample in second) == 1  # only partly right
    assert any("branched_at" in sample for sample in second)


def kept_rewards(functions, responses):
    """Score responses to prompts with the answers 10, 20 and so on, and list the rewards that low ties leave."""
    config = RewardConfig(reward=[f"own.py:{name}" for name in functions.split()])
    prompts = [Candidate([{"role": "user", "content": "Q"}], "", extra={"answer": 10 * n}) for n in range(1, 5)]
    groups, texts = zip(*((n, text) for n, group in enumerate(responses) for text in group.split()), strict=True)
    candidates = [prompts[n].with_response(text) for n, text in zip(groups, texts, strict=True)]
    scored = load_rewards(config).with_inferred(infer(config, prompts)).score(candidates, name="test", progress=None)
    graded = [Sample(i, 0, Prompt("", (), [], {}, None, ""), text) for i, text in enumerate(texts)]
    assign_rewards(graded, scored, None, None)
    discard_low_ties(graded, scored.rewards, groups, num_kept=1)
    return [sample.reward for sample in graded if not sample.discarded]


@pytest.mark.parametrize(
    ("functions", "responses", "expected"),
    [
        ("numbered", ["10", "19 21 no"], [1, 0.5, 0.5]),
        ("numbered", ["10", "19 21", "no"], [1, 0]),  # they only tie with each other
        ("numbered", ["10", "7 8 no"], [1]),  # wrong answers in the right form
        ("numbered excited", ["10 10!!!", "a! b! no"], [1, 3]),  # credit from another function
        ("with_bonus", ["10!", "7! 8! no"], [2]),  # wrong answers that score like the bare reference
        ("excited", ["<think>!!"], [2]),  # only a checker gives no credit for thoughts
    ],
)
def test_low_ties_stay_only_if_they_are_partly_right(functions, responses, expected):
    assert kept_rewards(functions, responses) == expected


def test_a_function_that_shows_nothing_keeps_the_loss_of_a_graded_one():
    assert align("--reward own.py:excited --second_try false") == 0
    assert settings("run")["loss_distribution"] == "sampling"


def test_grpo_keeps_the_wrong_answers_of_an_inferred_checker(capsys):
    assert align("--reward own.py:passes --algorithm grpo --discard_wrong") == 2
    assert "--discard_wrong leaves only" in capsys.readouterr().err


def test_a_count_stops_being_a_checker_for_good_also_after_a_resume():
    flags = f"--reward own.py:count {RESUMABLE}"
    assert align(flags, iterations=2) == 0
    assert align(f"{flags} --resume", iterations=3) == 0
    assert [any("verdict" in sample for sample in samples("run", i)) for i in (1, 2, 3)] == [True, False, False]
    assert max(sample["reward"] for sample in samples("run", 2) if sample["selected"]) == 2


@pytest.mark.parametrize("is_stored", [True, False])
def test_a_resumed_run_follows_what_it_has_stored(is_stored):
    assert align(f"--reward own.py:passes {RESUMABLE}") == 0
    if not is_stored:  # as in a run of an earlier version
        environment = json.loads(Path("run/environment.json").read_text())
        del environment["inferred"]
        Path("run/environment.json").write_text(json.dumps(environment))
    assert align(f"--reward own.py:passes {RESUMABLE} --resume", iterations=2) == 0
    assert any("verdict" in sample for sample in samples("run", 2)) == is_stored


@pytest.mark.parametrize("rewards", ["own.py:paid", "own.py:logged,learned=true", "own.py:logged rule:json"])
def test_other_rewards_score_only_real_responses(rewards):
    models = {"models": ["column:known"], "dataset_path": "train.jsonl", "output_dir": "evaluation"}
    report = raft.evaluate(**models, reward=rewards.split())
    assert len(Path("calls").read_text()) == 8
    assert (report["models"][0]["accuracy"] is not None) == ("rule:json" in rewards)


def test_an_evaluation_has_an_accuracy_only_for_a_single_function_of_0_and_1():
    def evaluate(*rewards):
        flags = {"dataset_path": "train.jsonl", "output_dir": "evaluation"}
        (model,) = raft.evaluate(models=["column:known"], reward=[*rewards], **flags)["models"]
        return model["accuracy"], model["reward"]

    assert evaluate("own.py:short") == (0, 0)
    assert evaluate("own.py:matched") == (None, 10 / 8)
    assert evaluate("own.py:short", "own.py:passes")[0] is None


@pytest.mark.parametrize(("column", "expected"), [("answer", ["answer"]), ("words", [])])
def test_a_column_of_conditions_is_not_a_reference(column, expected):
    prompts = [
        Candidate([{"role": "user", "content": f"Use a{n} and b{n}"}], "", extra={column: f"a{n} b{n}"})
        for n in range(4)
    ]
    assert [found.column for found in infer(RewardConfig(reward=["own.py:overlap"]), prompts).values()] == expected


@pytest.mark.parametrize(
    ("function", "expected"),
    [("any_item", "gold.0"), ("all_items", None), ("json_items", "gold"), ("contains", "reward_model.ground_truth")],
)
def test_a_list_or_object_is_the_reference_only_if_the_function_wants_it_whole(function, expected):
    rows = [{"gold": [f"a{n}", f"b{n}"], "reward_model": {"style": "rule", "ground_truth": f"a{n}"}} for n in range(4)]
    prompts = [Candidate([{"role": "user", "content": "Q"}], "", extra=columns) for columns in rows]
    inferred = infer(RewardConfig(reward=[f"own.py:{function}"]), prompts).get(function)
    assert (inferred and inferred.column) == expected


def test_the_probe_proposes_sft_on_the_references_and_sft_needs_no_flag(capsys):
    write_jsonl(Path("train.jsonl"), ({"prompt": f"Q{n}", "slots": row(n)["slots"]} for n in range(10, 22)))
    task = {"model_name_or_path": "model", "dataset_path": "train.jsonl", "reward": ["own.py:matched"]}
    Path("task.yaml").write_text(json.dumps(task | {"eval_dataset_path": "held.jsonl", "output_max_length": 2}))
    assert main(shlex.split("probe --config task.yaml --probe_prompts 2 --probe_dir probe")) == 0
    found = json.loads(Path("probe/probe.json").read_text())
    assert (found["verdict"]["kind"], found["known_responses"]["column"]) == ("sft", "slots")

    capsys.readouterr()
    assert main(shlex.split("preview --stage sft --config task.yaml")) == 0
    assert '"b": "y1' in capsys.readouterr().out
    for name, command in (("advised", found["command"].removeprefix("raft ")), ("plain", "sft --config task.yaml")):
        assert main(shlex.split(f"{command} --max_steps 1 --skip checks report --output_dir {name}")) == 0
        assert settings(name)["num_train_epochs"] == 5
    assert weights("advised") == weights("plain")


def test_sft_trains_on_an_object_without_a_task(capsys):
    assert main(shlex.split("preview train.jsonl --model_name_or_path model --columns response=slots")) == 0
    assert '{"a": "x0", "b": "y0"}' in capsys.readouterr().out
