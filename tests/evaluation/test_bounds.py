"""The work beside training is bounded. These tests use small budgets."""

import json
from pathlib import Path
from typing import Any

import pytest

from raft.algorithms.loop.config import DriftConfig
from raft.algorithms.loop.metrics import held_out_metrics
from raft.evaluation import drift
from raft.evaluation.drift import RunDriftDetector, samples_file
from raft.evaluation.page import records as index
from raft.evaluation.page.page import MAX_ALARMS, build_page
from raft.evaluation.page.records import read_records
from raft.runs.files import read_jsonl, write_json, write_jsonl
from raft.runs.run_directory import RunDirectory
from tests.evaluation.page_runs import HOSTILE, data_of, write_align_run
from tests.evaluation.test_alignment import sample
from tests.evaluation.test_drift_watch import looks, names, responses


def test_diversity_is_that_of_a_subset_and_other_metrics_are_exact(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each response has 10 characters and two words of its own, so 100 characters have 20 words."""
    samples = [sample(i, float(i), f"a{i:03d} b{i:04d}") for i in range(101)]
    with monkeypatch.context() as patched:
        patched.setattr("raft.algorithms.loop.metrics.MAX_CHARACTERS", 100)
        bounded = held_out_metrics(samples)
    assert (bounded["held_out/vocab_size-1"], bounded["held_out/reward_mean"]) == (20, 50)
    assert held_out_metrics(samples)["held_out/vocab_size-1"] == 202


def test_held_out_diversity_reads_a_million_characters() -> None:
    samples = [sample(i, 0.0, f"a{i}".ljust(100_000)) for i in range(11)]
    assert held_out_metrics(samples)["held_out/vocab_size-1"] == 10


def test_the_drift_watch_finds_a_habit_in_a_subset_of_long_responses(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raft.evaluation.drift_alarms.BUDGET", 128 * 4000)
    for iteration, share in ((1, 0.03), (2, 0.5)):
        made = responses(iteration, share, lambda text: text + " ###", favour=3, prompts=range(40))
        rows = [
            {"prompt_id": prompt, "response": ("word " * 1000) + text, "finish_reason": "eos", "selected": selected}
            for prompt, text, selected in zip(made.prompts, made.texts, made.selected, strict=True)
        ]
        write_jsonl(samples_file(tmp_path, iteration), rows)
    report = RunDriftDetector(RunDirectory(tmp_path), DriftConfig()).look(2)
    (alarm,) = report["alarms"]
    assert (report["num_responses"], alarm["feature"], alarm["rule"]["caught"]) == (128, "#", 1)
    assert alarm["num_prompts"] <= 16, "whole prompts with 8 responses each"
    for example in alarm["examples"]:
        assert rows[example["sample"]]["prompt_id"] == example["prompt_id"]


def test_the_counts_of_the_drift_watch_do_not_grow(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(drift, "MAX_COUNTED", 50)
    shares = (0.03, 0.03, 0.09, 0.27, 0.5)
    batches = [responses(i, share, lambda text: f"sorry {text}", favour=3) for i, share in enumerate(shares)]
    watch = drift.DriftDetector(DriftConfig())
    for batch in batches:
        report = watch.look(batch)
        assert [len(side["phrase"]) <= 50 for side in watch.state()["counts"]] == [True, True]
    monkeypatch.undo()
    assert ("phrase", "sorry") in names(report) & names(looks(*batches)[-1])


def texts_of(run: Path, **options: Any) -> Any:
    data = data_of(build_page([read_records(run)], **options))
    return data["texts"], data["prompts"]


def test_an_index_gives_the_same_page_without_reading_all_rows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run = write_align_run(tmp_path, num_iterations=2, num_prompts=99, num_held_out=200, num_words=250, texts=HOSTILE)
    expected = texts_of(run, max_megabytes=0.15)
    monkeypatch.setattr(index, "MIN_BYTES", 0)
    index.write_index(samples_file(run, 1), read_jsonl(samples_file(run, 1)))
    for file in (samples_file(run, 2), run / "held_out/0001.jsonl"):
        index.write_index(file)
    for file, name in ((samples_file(run, 1), "samples"), (run / "held_out/0001.jsonl", "held_out")):
        last = json.loads((run / f"iterations/0001/{name}_index.json").read_text())["groups"][-1][0]
        with open(file, "r+b") as opened:  # spoil a row that the page does not show
            opened.seek(last)
            opened.write(b"!")
    assert texts_of(run, max_megabytes=0.15) == expected
    write_jsonl(samples_file(run, 2), read_jsonl(samples_file(run, 2))[20:27])  # so its index is outdated
    assert texts_of(run, max_megabytes=0.15)[0][0]["samples"]["tallies"][1]["samples"] == 7


def test_a_page_fits_if_one_prompt_per_iteration_and_all_alarms_would_not(tmp_path: Path) -> None:
    run = write_align_run(tmp_path, num_iterations=40, num_prompts=1, num_samples=8, num_held_out=2, num_words=300)
    for iteration in range(1, 41):
        alarms = [{"kind": "phrase", "feature": f"{iteration} {i}", "also": [["phrase", "x"]] * 99} for i in range(9)]
        write_json(run / f"iterations/{iteration:04d}/drift.json", {"alarms": alarms})
    page = build_page([read_records(run)], max_megabytes=0.14)
    assert len(page) <= 140_000
    data = data_of(page)
    shown = {name: sorted({*part["columns"]["iteration"]}) for name, part in data["texts"][0].items()}
    assert 2 < len(shown["samples"]) < 40
    assert [(iterations[0], iterations[-1]) for iterations in shown.values()] == [(0, 40), (1, 40)]
    assert sum(tally["samples"] for tally in data["texts"][0]["samples"]["tallies"]) == 320
    (described,) = data["runs"]
    assert (described["num_alarms"], len(described["alarms"])) == (360, MAX_ALARMS)
    assert described["alarms"][0]["feature"] == "40 0"
