"""A default run prints little, in plain words. Its log and its page have the rest."""

import re
import sys
from pathlib import Path

import pytest

import raft
from raft.cli.main import main
from raft.core.terminal import SHOWS_DETAILS
from raft.evaluation.examples import screen_examples
from tests.evaluation.page_runs import data_of
from tests.recorded.inputs import write_inputs
from tests.rewards.sources import by_length, server
from tests.rewards.test_llm_judge import completion

HALF = "--validation_split_percentage 50"
LOOP = "--config task.yaml --num_raft_iteration 2 --raft_batch_size 4"
TASK = """
dataset_path: answers.jsonl
validation_split_percentage: 50
reward: ["recorded_rewards.py:vowels"]
output_max_length: 8
"""
RUNS = {
    "sft": "--config task.yaml",
    "dpo": f"--dataset_path pairs.jsonl {HALF}",
    "reward": f"--dataset_path pairs.jsonl {HALF}",
    "align": LOOP,
    "ppo": f"{LOOP} --reward scorer",
}


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    path = tmp_path_factory.mktemp("log")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(path)
        write_inputs()
        Path("task.yaml").write_text(TASK)
    return path


@pytest.fixture(autouse=True)
def as_for_users(inputs, monkeypatch, no_curves):
    monkeypatch.chdir(inputs)
    monkeypatch.delenv(SHOWS_DETAILS)


@pytest.mark.parametrize("stage", RUNS)
def test_a_default_run_prints_at_most_30_lines(stage, capsys):
    capsys.readouterr()
    assert main(f"{stage} --model_name_or_path chat {RUNS[stage]} --output_dir {stage}".split()) == 0
    out, err = capsys.readouterr()
    lines = (out + err).splitlines()
    iterations = [match[0] for line in lines if (match := re.match(r"(iteration|step) [1-9]\d*:", line))]
    assert 0 < len(iterations) == len({*iterations})
    assert len(lines) - len(iterations) <= 30
    assert not [line for line in lines if len(line) > 125 and not line.startswith(("warning:", "  "))]
    assert not re.search(r"anchor|\bnats\b|learning rate:", out + err)
    assert f"log: {stage}/run.log\nverdict: " in out

    log = Path(stage, "run.log").read_text()
    remaining = iter(log.splitlines())
    assert all(line in remaining for line in out.splitlines() if line)  # in the same order
    assert all(line in log for line in err.splitlines())
    assert "learning rate:" in data_of(Path(stage, "report.html").read_text())["runs"][0]["log"]
    assert not [*Path(stage).glob("*/**/run.log")]  # only the models' folders are published


def test_resuming_appends_to_the_log_and_overwriting_replaces_it():
    flags = {"model_name_or_path": "chat", "dataset_path": "chats.jsonl", "skip": ["checks", "report"], "save_steps": 1}
    counts = []
    for further in ({"max_steps": 1}, {"max_steps": 2, "resume": True}, {"max_steps": 1, "overwrite_output_dir": True}):
        raft.sft(output_dir="again", **flags, **further)
        counts.append(Path("again/run.log").read_text().count("learning rate:"))
    assert counts == [1, 2, 1]


def test_an_evaluation_does_not_hide_that_there_was_nothing_to_train_on(capsys):
    flags = "--num_raft_iteration 1 --discard_regex (?s).* --skip report --output_dir idle"
    assert main(f"align --model_name_or_path chat {LOOP} {flags}".split()) == 0
    assert re.search(r"iteration 1: .*nothing to train on", capsys.readouterr().out)


def test_only_the_config_has_a_key_in_the_path_of_an_address(monkeypatch, capsys):
    def answer(number, path, body):
        path = path.partition("/v1")[2]
        return completion(f"Score: {1 + number % 9}") if "chat" in path else by_length(number, path, body)

    keys = ("sk-madeup", "Zq7made4up9Key", "made-up-word")
    monkeypatch.setenv("GATEWAY_KEY", keys[2])
    with server(answer) as (address, seen):
        url = f"{address}/{'/'.join(keys)}/gpt-4o-mini-2024-07-18/v1"
        flags = f"--reward {url} --judge llm:{url},model=m,key_variable=none --num_raft_iteration 1 --output_dir keys"
        monkeypatch.setattr(sys, "argv", f"raft align --model_name_or_path chat {LOOP} {flags}".split())
        assert main(sys.argv[1:]) == 0
    assert all(keys[1] in path for path, *_ in seen)
    assert main([*sys.argv[1:], "--output_dir", "away"]) == 2  # the error names the address
    texts = {file.name: file.read_text(errors="replace") for file in Path("keys").rglob("*") if file.is_file()}
    texts |= {"page": str(data_of(texts["report.html"])), "screen": str(capsys.readouterr())}
    assert [name for name, text in texts.items() if any(key in text for key in keys)] == ["config.yaml"]
    assert all("/.../.../.../gpt-4o-mini-2024-07-18/v1" in texts[name] for name in ("run.log", "page", "screen"))


def test_an_example_keeps_the_middle_of_its_json():
    wanted = str({f"field_{number}": "a value" for number in range(8)})
    response = {"text": wanted * 2, "stops": False}
    example = {"prompt": "Extract. " * 30, "wanted": wanted, "before": response, "after": response}
    (text,) = screen_examples({"check": {"examples": [example]}})
    assert " ".join(text.split()).count(wanted) == 2  # the wanted response, and the start of the last one
    assert len(text.splitlines()) == 1 + 2 + 1 + 3
