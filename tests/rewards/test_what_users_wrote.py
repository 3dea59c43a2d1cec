"""Rewards read typographic numbers, a <think> that the prompt opened, and take TRL's arguments."""

import copy
import json
import re

import pytest

from raft.data.messages import user
from raft.rewards.answers.rules import Math
from raft.rewards.arithmetic import correct
from raft.rewards.builtin_rules import Regex
from raft.rewards.functions.function import FunctionSource
from raft.rewards.source import Candidate
from raft.runs.files import read_jsonl

BATCH = [Candidate([user("Why?")], "Yes"), Candidate([user("How so?")], "No way")]


@pytest.mark.parametrize(
    ("response", "right", "wrong"),
    [
        ("The answer is −5.", "-5", "5"),
        ("The answer is ½.", "0.5", "2"),
        ("It takes 1½ hours.", "1.5", "5.5"),
        ("Le total est de 1\u202f234 euros.", "1234", "234"),
        ("The total is 1 234.", "1234", "234"),
        ("答案是４２", "42", "4"),
        ("2 + 40\n#### 42\n\nThis took 2 steps.", "42", "2"),
        ("#### 42. This took 2 steps.", "42", "2"),
        ("#### 1. Add them\nThe sum is 42.", "42", "1"),
    ],
)
def test_numbers(response, right, wrong):
    assert [Math()(Candidate([], response, extra={"answer": answer})) for answer in (right, wrong)] == [0, -1]
    assert correct([response] * 2, [right, wrong]) == [1, 0]


def test_patterns_and_completions_see_an_opened_thought():
    opened = Candidate([], "Hm</think>4", prompt_tail="assistant\n<think>\n")
    patterns = [r"(?s)\A(?!<think>.*</think>4\Z)", "<think>", "Hm", "^4"]
    assert [Regex(pattern)(opened) for pattern in patterns] == [0, 0, 0, -1]
    source = FunctionSource(lambda completions: [len(completions[0][0]["content"])], flag="f", batch_size=1)
    assert source.score_batch([opened]) == [len("<think>\nHm</think>4")]


def zero_on_errors(score):
    def guarded(prompt, completion):
        try:
            return score(prompt, completion)
        except TypeError:
            return 0

    return guarded


@pytest.mark.parametrize(
    ("score", "expected"),
    [
        (lambda p, c: len(c), [3, 6]),
        (lambda p, c: len(c) + len(p), [7, 13]),
        (lambda p, c: len(set(c)), [3, 6]),
        (lambda p, c: "way" in c, [0, 1]),
        (lambda p, c: c == "Yes", [1, 0]),
        (lambda p, c: c[:2] == "No", [0, 1]),
        (lambda p, c: len(c.split()), [1, 2]),
        (lambda p, c: bool(re.match("Y", c)), [1, 0]),
        (lambda p, c: p.startswith("How"), [0, 1]),
        (zero_on_errors(lambda p, c: len("<think>" + c)), [10, 13]),
        (zero_on_errors(lambda p, c: len(c + "!")), [4, 7]),
        # Messages
        (lambda p, c: len([{"content": "a"}] + c + [{"content": "b"}]) + len(c[0]["content"]), [6, 9]),  # noqa: RUF005
        (lambda p, c: len(c) + len(c[0]["content"]), [4, 7]),
        (lambda p, c: sum(len(turn.get("content")) for turn in p + c), [7, 13]),
        (lambda p, c: len(c) + len(json.loads(json.dumps(c))[0]["content"]), [4, 7]),
        (lambda p, c: len(c) + len(copy.deepcopy(c)[0]["content"]), [4, 7]),
        (lambda p, c: len(c) + len({**c[0]}["content"]), [4, 7]),
        (lambda p, c: len(p), [1, 1]),
        (lambda p, c: len(c[-1]["content"]) if len(c) and "How" in p[0]["content"] else 0, [0, 6]),
    ],
)
def test_a_function_gets_strings_or_messages_as_it_expects(score, expected):
    for size in (1, 2):
        source = FunctionSource(
            lambda prompts, completions: [*map(score, prompts, completions, strict=True)], flag="f", batch_size=size
        )
        assert source.score(BATCH, name="first", progress=None) == source.score_batch(BATCH) == expected


def test_the_trainers_state_and_logs_of_two_ranks(raft, tiny_model, prompts, tmp_path):
    (tmp_path / "mine.py").write_text("""
def reward(completions, log_extra, log_metric=None, **kwargs):
    log_extra("size", [len(text) for text in completions])
    log_metric("progress", kwargs["trainer_state"].global_step / kwargs["trainer_state"].max_steps)
    return [len(text) for text in completions]
""")
    flags = ["--model_name_or_path", tiny_model, "--dataset_path", prompts, "--reward", f"{tmp_path}/mine.py:reward"]
    flags += ["--num_raft_iteration", 2, "--raft_batch_size", 2, "--output_max_length", 4, "--reward_batch_size", 2]
    flags += ["--num_samples_per_prompt", 4, "--learning_rate", 1e-4, "--kl_num_responses", 0]
    flags += ["--skip", "best", "report", "--dtype", "fp32"]  # so that every CPU samples the same responses
    raft("align", *flags, "--output_dir", tmp_path / "run", num_processes=2)
    for row in read_jsonl(tmp_path / "run/iterations/0002/samples.jsonl"):
        assert row["logged"]["size"] == row["reward"] >= len(row["response"])  # with the white space at its ends
    metrics = read_jsonl(tmp_path / "run/metrics.jsonl")
    assert [row["logged/progress"] for row in metrics if "logged/progress" in row] == [0, 0.5]
