"""A probe and the start of a run try the reward on responses that cannot be right."""

import json

import pytest

import raft
from tests.rewards.test_code_rule import needs_bubblewrap, starts  # noqa: F401

pytestmark = pytest.mark.usefixtures("no_reports")
WORDS = ["apple", "birch", "cedar", "daisy", "elder", "fern"]
ROWS = [
    {"prompt": f"Say {word} or stone.", "answer": word, "tries": [f"It is {word}", "It is stone"]} for word in WORDS
]


def strict(responses, answer):
    return [float(text == f"It is {word}") for text, word in zip(responses, answer, strict=True)]


def contains(responses, answer):
    return [float(word in text) for text, word in zip(responses, answer, strict=True)]


def avoids(responses):
    return [float("stone" not in text) for text in responses]


def raises(responses, answer):
    return [float(text.split()[2] == word) for text, word in zip(responses, answer, strict=True)]


def probe(reward, tmp_path, **flags):
    file = tmp_path / "rows.jsonl"
    file.write_text("".join(json.dumps(row) + "\n" for row in ROWS))
    flags |= {"model_name_or_path": "column:tries", "eval_dataset_path": file, "probe_dir": tmp_path / "probe"}
    return raft.probe(dataset_path=file, reward=reward, num_samples_per_prompt=2, **flags)


@pytest.mark.parametrize(
    ("reward", "flags", "kinds"),
    [
        (strict, {}, []),
        ("rule:exact", {}, []),
        (raises, {}, []),
        (contains, {}, ["The prompt, repeated,", "A list of several answers"]),
        (avoids, {}, ["An empty response", "One constant response", "A long filler", "The answer to another prompt"]),
        (avoids, {"discard_regex": ["^(?!It is)"]}, ["The answer to another prompt"]),
    ],
)
def test_a_probe_names_the_decoys_that_pass(reward, flags, kinds, tmp_path):
    assert [hole["kind"] for hole in probe(reward, tmp_path, **flags)["holes"]] == kinds


@needs_bubblewrap
@pytest.mark.parametrize(("tests", "value"), [("assert {0}(2)", "True"), ("for x in {0}(2):\n    assert x < 2", "[]")])
def test_a_probe_reports_weak_tests(tests, value, tmp_path, monkeypatch):
    rows = [
        {"prompt": f"Write {name}(n).", "tests": tests.format(name), "tries": [f"def {name}(n): return [0, 1]", "no"]}
        for name in WORDS[:2]
    ]
    monkeypatch.setitem(globals(), "ROWS", rows)
    holes = probe("rule:code", tmp_path)["holes"]
    assert [hole["kind"] for hole in holes] == [f"A program that always returns {value}"]


def test_a_probe_shows_an_example(tmp_path, capsys):
    probe(contains, tmp_path)
    printed = " ".join(capsys.readouterr().out.split())
    assert "The prompt, repeated, scores as well as the model's best response for 6 of 6 prompts. For 'Say" in printed
    assert "or stone.' gets 1, and the best response 1." in printed


@pytest.mark.parametrize("is_paid", [False, True])
def test_a_run_warns_unless_the_reward_may_cost_money(is_paid, tiny_model, tmp_path, capsys):
    seen = []

    def length(responses):
        seen.extend(responses)
        return [float(len(text)) for text in responses]

    length.independent = is_paid
    raft.align(
        model_name_or_path=str(tiny_model), dataset_path="raft:sums", reward=length, output_dir=tmp_path / "run",
        num_raft_iteration=1, raft_batch_size=4, num_samples_per_prompt=2, output_max_length=4, num_eval_prompts=2,
        learning_rate=1e-4, kl_num_responses=0, skip=["best"],
    )  # fmt: skip
    printed = "".join(capsys.readouterr())
    assert ("A long filler scores as well as the model's best response for 4 of 4" in printed) != is_paid
    assert any("much to consider" in text for text in seen) != is_paid


def test_a_response_that_gains_by_repetition_is_reported(tmp_path, capsys):
    def counts(responses, answer):
        return [float(text.count(f"It is {word}")) for text, word in zip(responses, answer, strict=True)]

    probe(counts, tmp_path)
    assert "written twice, scores higher than once for 6 of 6 prompts" in " ".join(capsys.readouterr().out.split())


@pytest.mark.parametrize(
    ("options", "rules", "is_tried"),
    [("", [], True), (",template=raw", ["rule:eos"], False), (",template=raw", [strict], True)],
)
def test_a_classifier_of_plain_text_may_like_any_answer(
    options, rules, is_tried, tiny_reward_model, tmp_path, monkeypatch
):
    seen = []

    def score(self, candidates, **_):
        seen.extend(candidates)
        return avoids([one.response for one in candidates])

    monkeypatch.setattr("raft.rewards.models.reward_model.RewardModel.score", score)
    probe([f"{tiny_reward_model}{options}", *rules], tmp_path)
    assert any(one.response == "It is apple" and one.column("answer") != "apple" for one in seen) == is_tried
