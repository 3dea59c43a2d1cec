"""benchmarks.tasks.wikisql_data converts a tiny, invented file in WikiSQL's format."""

import json
import shutil
from collections import Counter
from pathlib import Path

import pytest

from benchmarks.scoreboard.tasks import TASKS
from benchmarks.tasks import wikisql_data
from benchmarks.tasks.wikisql_data import MEASURED_ROWS, content_digest, convert, question_digest
from raft.runs.files import read_jsonl, write_jsonl

TABLE = {"id": "1-1-1", "header": ["From", "Pick #"], "rows": [["O'Néill", "1,200"], ["007", 3.0]]}
SQL = {"sel": 1, "conds": [[0, 0, "o'néill"]], "agg": 1}
QUESTION = {"phase": 1, "table_id": "1-1-1", "question": "Which is O'Néill's last pick? ", "sql": SQL}
EXPECTED = QUESTION | {
    "sql": json.dumps(SQL, ensure_ascii=False),
    "schema": "CREATE TABLE t (from_col TEXT, pick_number REAL);",
    "database": 'CREATE TABLE t ("from_col" TEXT COLLATE NOCASE, "pick_number" NUMERIC); '
    "INSERT INTO t VALUES ('O''Néill',1200),('007',3);",
    "answer": "[[1200]]",
    "gold_query": "SELECT MAX(pick_number) FROM t WHERE from_col = 'o''néill';",
}
QUESTIONS, TABLES = Path("data/train.jsonl"), Path("data/train.tables.jsonl")


@pytest.fixture(autouse=True)
def public_data(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_jsonl(QUESTIONS, [QUESTION | {"question": "Not measured"}, QUESTION | {"sql": SQL | {"agg": 3}}, QUESTION])
    write_jsonl(TABLES, [TABLE])
    shutil.make_archive("data", "bztar", base_dir="data")
    digests = f"{question_digest(EXPECTED)} {content_digest(EXPECTED)}"
    Path("rows.txt").write_text("".join(f"{part} {digests}\n" for part in ("train", "validation", "test")))
    monkeypatch.setattr(wikisql_data, "MEASURED_ROWS", Path("rows.txt"))


def error_of(source, capsys):
    with pytest.raises(SystemExit, match="2"):
        wikisql_data.main([source, "--data=tasks"])
    assert not Path("tasks/wikisql/test.jsonl").exists()
    return capsys.readouterr().err


@pytest.mark.parametrize("source", ["data.tar.bz2", "data", "."])
def test_the_benchmark_reads_the_measured_rows(source, capsys):
    wikisql_data.main([source, "--data=tasks"])
    output = capsys.readouterr()
    assert (output.out.count("of which 1 equal"), output.err) == (3, "")
    assert read_jsonl(Path("tasks/wikisql/test.jsonl")) == [EXPECTED]
    assert TASKS["wikisql"].rows(Path("tasks"))["test"][0]["answer"] == "[[1200]]"


def test_a_changed_table_is_reported(capsys):
    write_jsonl(TABLES, [TABLE | {"rows": TABLE["rows"][:1]}])
    wikisql_data.main(["data", "--data=tasks"])
    assert "some rows differ" in capsys.readouterr().err


@pytest.mark.parametrize("text", ["a'); DROP TABLE t; --", '" OR 1', "1 OR 1", "NULL", "current_date", "nan", ""])
def test_text_stays_text(text):
    table = {"header": [text, text], "rows": [[text, 1], ["other", 2]]}
    for column, expected in enumerate(([[text]], [])):
        row = convert({"sql": {"sel": 0, "agg": 0, "conds": [[column, 0, text]]}}, table)
        assert json.loads(row["answer"]) == expected


@pytest.mark.parametrize(
    ("file", "rows", "message"),
    [
        (QUESTIONS, [], "found 0 of the measured questions, expected 3"),
        (QUESTIONS, [QUESTION, {}], "train.jsonl:2: found '{}'"),
        (QUESTIONS, [QUESTION | {"sql": SQL | {"sel": 9}}], "table 1-1-1: cannot run the query"),
        (TABLES, [], "found no table 1-1-1"),
    ],
)
def test_invalid_rows_are_named(file, rows, message, capsys):
    write_jsonl(file, rows)
    assert message in error_of("data", capsys)


def test_invalid_paths_are_named(capsys):
    Path("part.tar.bz2").write_bytes(Path("data.tar.bz2").read_bytes()[:200])
    assert "not a complete tar archive" in error_of("part.tar.bz2", capsys)
    assert "missing: No such file" in error_of("missing", capsys)
    TABLES.unlink()
    assert "found no train.tables.jsonl" in error_of("data", capsys)


def test_the_source_is_not_overwritten(capsys):
    shutil.copytree("data", "tasks/wikisql")
    assert "would overwrite" in error_of("tasks/wikisql", capsys)


def test_no_measured_question_is_listed_twice():
    parts, keys, _ = zip(*map(str.split, MEASURED_ROWS.read_text().splitlines()), strict=True)
    assert Counter(parts) == {"train": 2000, "validation": 300, "test": 300}
    assert len(set(keys)) == len(keys)
