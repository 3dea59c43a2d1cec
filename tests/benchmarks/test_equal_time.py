"""The race against the clock: which model counts at a mark, and the whole command with a tiny model."""

import json
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import benchmarks.tasks.equal_time
from benchmarks import learning
from benchmarks.tasks import timed_runs


def test_a_mark_gets_the_last_model_before_it_and_saving_takes_no_time(monkeypatch, tmp_path):
    now, saved = [0.0], []

    def save(path):
        saved.append(path.name)
        now[0] += 1000

    monkeypatch.setattr(timed_runs, "time", SimpleNamespace(process_time=lambda: now[0]))
    clock, ended = timed_runs.Clock([1, 2], tmp_path), []
    for step in range(1, 6):
        now[0] += 27
        ended.append(clock.is_over(SimpleNamespace(save_pretrained=save), steps=step))
    assert ended == [False, False, False, False, True]
    assert saved == ["0", "0", "1", "1"]
    assert clock.reached == {0: {"minutes": 0.9, "steps": 2}, 1: {"minutes": 1.8, "steps": 4}}


def test_a_whole_run_is_trained_counted_and_tested(talkative_model, monkeypatch, tmp_path, capsys):
    for module in (learning, timed_runs):  # a fork of a process that has used torch's threads would hang
        monkeypatch.setattr(module, "in_own_process", lambda function, *arguments: function(*arguments))
    monkeypatch.setattr(timed_runs.torch, "set_num_threads", lambda count: None)
    (tmp_path / "banking77").mkdir()
    for part in ("train", "test"):
        rows = "".join(f"message {i},change_pin\n" for i in range(6))
        (tmp_path / f"banking77/{part}.csv").write_text(f"text,category\n{rows}")
    course = replace(timed_runs.COURSES["banking77"], model=talkative_model, num_rows=2, max_tokens=1)
    monkeypatch.setitem(timed_runs.COURSES, "banking77", course)
    folders = [f"--{name}={tmp_path}" for name in ("data", "runs_dir", "results_dir")]
    benchmarks.tasks.equal_time.main([*folders, "--tasks=banking77", "--seeds=0", "--settings", "fixed sampling"])
    ((run,),) = json.loads(Path(tmp_path, "settings-banking77.json").read_text())["runs"].values()
    assert (run["right"], run["counts"][0]["tokens"]) == (["00"], 6 * 32 * 4)
    assert "| 768 | 0 | 0.0% |" in capsys.readouterr().out


def test_the_best_prompt_is_chosen_on_validation_rows(talkative_model, monkeypatch, tmp_path):
    monkeypatch.setattr(timed_runs, "in_own_process", lambda function, *arguments: function(*arguments))
    (tmp_path / "banking77").mkdir()
    for part in ("train", "test"):
        rows = "".join(f"message {i},change_pin\n" for i in range(6))
        (tmp_path / f"banking77/{part}.csv").write_text(f"text,category\n{rows}")
    course = replace(timed_runs.COURSES["banking77"], model=talkative_model, num_rows=2)
    course = timed_runs.prepare(course, tmp_path, tmp_path / "course")

    def solved(course, saved, part):
        if Path(saved, "adapter_config.json").is_file():
            return f"the adapter on {part}"
        return "11" if ("Examples:" in course.system) == (part == "validation") else "00"

    monkeypatch.setattr(timed_runs, "solved", solved)
    assert timed_runs.baselines(course) == {"best prompt": "00", "SFT": "the adapter on test"}
