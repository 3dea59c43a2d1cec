"""The configs of published tasks read files in their own columns, and benchmarks.tasks.published runs."""

import json
import re
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from benchmarks.tasks import published
from raft.cli.main import main
from raft.runs.files import read_jsonl, write_jsonl

ROWS = {
    "banking77": {"text": "Where is my card?", "category": "card_arrival"},
    "geoquery": {"question": "how large is texas", "query": "SELECT area FROM state"},
    "mbpp": {"text": "Write one.", "code": "def one():\r\n  return 1", "test_list": ["assert one() == 1"]},
    "word_problems": {"question": "What is 2 + 3?", "answer": "2 + 3 = <<2+3=5>>5\n#### 5"},
}
PROMPTS = {"mbpp": "Write one.\nIt must pass this test: assert one() == 1"}


@pytest.fixture(autouse=True)
def work(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("task", ROWS)
def test_a_config_gives_the_prompt_and_the_response(task, talkative_model, capsys):
    prompt, response, *_ = ROWS[task].values()
    write_jsonl(Path("rows.jsonl"), [ROWS[task]] * 2)
    flags = [f"--config={published.CONFIGS}/{task}.yaml", "--dataset_path=rows.jsonl"]
    flags += [f"--model_name_or_path={talkative_model}", "--max_length=2000", "--num_shown=1"]
    for stage in ("align", "sft"):
        assert main(["preview", *flags, "--stage", stage]) == 0
        shown = "\n".join(line for line in capsys.readouterr().out.splitlines() if not line.startswith("   column"))
        assert PROMPTS.get(task, prompt) in shown
        is_listed = task == "banking77"  # by the system message
        assert shown.count(response.splitlines()[-1]) == (stage == "sft") + is_listed


def test_the_benchmark_chooses_a_prompt_trains_and_tests(talkative_model, monkeypatch, no_reports, capsys):
    def raft(trial, words):
        monkeypatch.chdir(trial.folder)
        assert main(words) == 0

    monkeypatch.setattr(published.Trial, "run", raft)
    monkeypatch.setattr(published, "NUM_VALIDATION", 2)
    monkeypatch.setattr(published, "NUM_SKILLS", 1)
    data, results = Path("data").resolve(), Path("results").resolve()
    rows = [ROWS["geoquery"] | {"question": f"q{i}"} for i in range(4)]
    write_jsonl(data / "geoquery/train.jsonl", rows)
    write_jsonl(data / "geoquery/test.jsonl", rows[:3])
    write_jsonl(data / "word_problems/train.jsonl", [ROWS["word_problems"]])
    with closing(sqlite3.connect(data / "geoquery/geography.sqlite")) as database:
        database.executescript("CREATE TABLE state(area); INSERT INTO state VALUES (7);")
    shutil.copytree(published.CONFIGS, configs := Path("configs").resolve())
    short = re.sub(r"(?s)system:.*?\nreward", "reward", (configs / "geoquery.yaml").read_text()).replace("160", "2")
    (configs / "geoquery.yaml").write_text(short)
    monkeypatch.setattr(published, "CONFIGS", configs)
    flags = [f"--data={data}", f"--results_dir={results}", "--tasks=geoquery", f"--model={talkative_model}"]
    published.main([*flags, "--methods", published.SFT])
    record = json.loads((results / "published-geoquery.json").read_text())
    assert record["test"] == dict.fromkeys(("untrained", "best prompt", "SFT"), "000")
    assert len(read_jsonl(Path("train.jsonl"))) == 2
    assert "| SFT | 0.0% | 0.0% | +0.0 () |" in capsys.readouterr().out
