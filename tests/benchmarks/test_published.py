"""The configs of published tasks; benchmarks.tasks.published and benchmarks.tasks.equal_time run."""

import json
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from benchmarks.tasks import equal_time, fluency, published, rewards, timed_runs, trial
from raft.cli.main import main
from raft.runs.files import read_jsonl, write_jsonl

ROWS = {
    "banking77": {"text": "Where is my card?", "category": "card_arrival"},
    "geoquery": {"question": "how large is texas", "query": "SELECT area FROM state"},
    "mbpp": {"text": "Write one.", "code": "def one():\r\n  return 1", "test_list": ["assert one() == 1"]},
    "word_problems": {"question": "What is 2 + 3?", "answer": "2 + 3 = <<2+3=5>>5\n#### 5"},
}
PROMPTS = {"mbpp": "Write one.\nIt must pass this test: assert one() == 1"}
SHORT = ["--output_max_length=2", "--num_samples_per_prompt=2"]
TINY = {"probe": SHORT, "evaluate": ["--output_max_length=2"], "sft": ["--max_steps=1", "--skip=checks"]}


@pytest.fixture(autouse=True)
def work(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("task", ROWS)
def test_a_config_gives_the_prompt_and_the_response(task, talkative_model, capsys):
    prompt, response, *_ = ROWS[task].values()
    write_jsonl(Path("rows.jsonl"), [ROWS[task]] * 2)
    flags = [f"--config={trial.CONFIGS}/{task}.yaml", "--dataset_path=rows.jsonl"]
    flags += [f"--model_name_or_path={talkative_model}", "--max_length=2000", "--num_shown=1"]
    for stage in ("align", "sft"):
        assert main(["preview", *flags, "--stage", stage]) == 0
        shown = "\n".join(line for line in capsys.readouterr().out.splitlines() if not line.startswith("   column"))
        assert PROMPTS.get(task, prompt) in shown
        is_listed = task == "banking77"  # by the system message
        assert shown.count(response.splitlines()[-1]) == (stage == "sft") + is_listed


def test_an_expression_counts_by_its_own_value():
    responses = ["14 - 5", "$3 × 3 = 10", "(20 - 2) / 2", "9", "14 - 4 = 9", "It is 14 - 5", "9 / 0", "14 -"]
    assert rewards.expression(responses, ["9"] * 8) == [1, 1, 1, 0, 0, 0, 0, 0]


def test_a_sentence_needs_every_concept_in_some_form_and_is_no_list():
    pytest.importorskip("simplemma")
    right = ["The men threw a ball.", "A man is throwing balls!"]
    wrong = [
        "A man has a ball.",
        "Here are man, throw, ball for you.",
        "A man stands. He throws a ball.",
        "Man throw ball.",
        "A man throws a ball to the",
        "A man sees a throw and a ball.",
        "A man is a type of ball that throws a type of man.",
    ]
    assert rewards.sentence(right + wrong, ["man_N#throw_V#ball_N"] * 9) == [1, 1] + [0] * 7


@pytest.mark.parametrize(("max_loss", "expected"), [(1000, [1, 0]), (0, [0, 0])])
def test_a_likely_sentence_needs_the_concepts_and_a_low_loss(max_loss, expected, talkative_model, monkeypatch):
    monkeypatch.setattr(rewards, "_forms", lambda word: {word})  # only the benchmarks install simplemma
    monkeypatch.setattr(fluency, "POLICY", str(talkative_model))
    monkeypatch.setattr(fluency, "MEDIAN_LOSS", max_loss)
    assert rewards.likely_sentence(["A man has a ball.", "A man has a dog."], ["man_N#ball_N"] * 2) == expected


def test_a_mark_gets_the_last_model_before_it_and_saving_takes_no_time(monkeypatch, tmp_path):
    now, saved = [0.0], []

    def save(path):
        saved.append(path.name)
        now[0] += 1000

    monkeypatch.setattr(timed_runs, "time", SimpleNamespace(process_time=lambda: now[0]))
    monkeypatch.setattr(
        timed_runs, "os", SimpleNamespace(times=lambda: SimpleNamespace(children_user=6, children_system=0))
    )
    clock, ended = timed_runs.Clock([1, 2], tmp_path), []
    for step in range(1, 6):
        now[0] += 27
        ended.append(clock.is_over(SimpleNamespace(save_pretrained=save), steps=step))
    assert ended == [False, False, False, False, True]
    assert saved == ["0", "0", "1", "1"]
    assert clock.reached == {0: {"minutes": 1.0, "steps": 2}, 1: {"minutes": 1.9, "steps": 4}}


def test_the_benchmarks_choose_a_prompt_train_and_test(talkative_model, tmp_path, monkeypatch, no_reports, capsys):
    def raft(folder, *words):
        monkeypatch.chdir(folder)
        assert main([*words, *TINY.get(words[0], ())]) == 0
        return 1.0

    for module in (trial, published):
        monkeypatch.setattr(module, "raft", raft)
    monkeypatch.setattr(published, "timed", lambda train, *parts: train(*parts, *SHORT))
    monkeypatch.setattr(timed_runs.Clock, "minutes", property(lambda clock: 1 + 9 * len(clock.reached)))
    monkeypatch.setattr(published, "NUM_EXAMPLES", 1)
    task = replace(trial.TASKS["wikisql"], model=str(talkative_model), num_prompts=64, advice="Be brief.")
    monkeypatch.setitem(trial.TASKS, "wikisql", task)
    row = {"schema": "t(a)", "database": "CREATE TABLE t (a);", "answer": "[[7]]", "gold_query": "SELECT a FROM t"}
    for part, count in {"train": 70, "validation": 2, "test": 3}.items():
        write_jsonl(tmp_path / f"wikisql/{part}.jsonl", [row | {"question": f"{part} {i}"} for i in range(count)])
    folders = [*(f"--{name}={tmp_path}" for name in ("data", "runs_dir", "results_dir")), "--seeds=0"]
    published.main([*folders, "--tasks=wikisql"])
    assert "gold_query" not in read_jsonl(Path("train.jsonl"))[0]
    results = json.loads((tmp_path / "published-wikisql.json").read_text())
    assert [results[name]["right"] for name in ("untrained", "prompt", "sft-0", "raft-0")] == ["000"] * 4
    assert (results["prompt"]["chosen"], results["validation-examples"]["right"]) == ("plain", "00")
    equal_time.main([*folders, "--methods=raft"])
    assert "| RAFT | 1.0 | 32 | 0.0% |" in capsys.readouterr().out
