"""Files as people, spreadsheets and other tools save them give the right rows, or an error that names the cause."""

import bz2
import csv
import datetime
import gzip
import json
import lzma
import pickle
import sys
import time
from pathlib import Path

import pyarrow
import pytest

from raft.cli.arguments import parse
from raft.cli.main import main
from raft.core.errors import UserError
from raft.data.files import streams
from raft.data.files.raw_rows import iter_values
from raft.data.loading import load_rows
from raft.data.messages import assistant, user
from raft.data.reading import ReadingConfig
from raft.runs.files import write_jsonl
from raft.stages.sft_config import SFTConfig

SFT, ALIGN, PAIRS = {"conversation", "text"}, {"prompt"}, {"preference"}
CELLS = [["Postcode, please?", "01067"], ['Say "NA";\nnow', "NA"], ["Café?", "2.50"]]
ROWS = [{"question": question, "answer": answer} for question, answer in CELLS]
CSV = 'question|answer\n"Postcode, please?"|01067\n"Say ""NA"";\nnow"|NA\nCafé?|2.50\n'
JSONL = "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in ROWS)


def texts(path, kinds=SFT, **reading):
    rows = load_rows(str(path), kinds=kinds, reading=ReadingConfig(**reading)).rows
    return [[*filter(None, [r.text, *(turn["content"] for turn in r.messages), r.chosen, r.rejected])] for r in rows]


@pytest.fixture
def file(tmp_path):
    def write(content, name="rows.jsonl"):
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        if isinstance(content, list):
            write_jsonl(path, content)
        else:
            path.write_bytes(content.encode() if isinstance(content, str) else content)
        return path

    return write


# ---------------------------------------------------------------- columns


@pytest.mark.parametrize(
    ("row", "expected"),
    [
        ({"context": "C", "question": "Q", "answer": "R"}, ["C\n\nQ", "R"]),
        ({"Passage": ["C", "D"], " Question": "Q", "ANSWER": 42}, ["C\n\nD\n\nQ", "42"]),
        ({"question": "Q", "table": {"a": [1]}, "answer": "R"}, ['{"a": [1]}\n\nQ', "R"]),
        ({"question": "x or y?", "choices": ["x", "y"], "answer": "B"}, ["x or y?\n\nA. x\nB. y", "B"]),
        ({"question": "Q", "choices": "['x' 'y']", "answer": "B"}, ["Q\n\nA. x\nB. y", "B"]),
        ({"question": "Q", "options": ["A)x", "B)y"], "answer": "B"}, ["Q\n\nA. x\nB. y", "B"]),
        ({"question": "Q", "choices": {"label": [1, 2], "text": ["x", "y"]}, "answer": "2"}, ["Q\n\n1. x\n2. y", "2"]),
        ({"question": "Q", "A": "x", "B": "y", "answer": "B"}, ["Q\n\nA. x\nB. y", "B"]),
        ({"prompt": "Q (A) x (B) y", "question": "Q", "choices": ["x", "y"], "answer": "B"}, ["Q (A) x (B) y", "B"]),
        ({"instruction": "Do", "Input": "it", "output": "R"}, ["Do\nit", "R"]),
        ({"instruction": "Do", "question": "Q", "output": "R"}, ["Do\n\nQ", "R"]),
        ({"prompt": "Do", "input": "it", "output": "R"}, ["Do\n\nit", "R"]),
        ({"instruction": "Do", "input": "it", "output": "R", "prompt": "Task: Do it. Output: R"}, ["Do\nit", "R"]),
        ({"question": "Q", "answer": "R", "text": "Q R"}, ["Q", "R"]),
        ({"problem": "Q", "solution": "R"}, ["Q", "R"]),
        ({"messages": [user("1"), assistant("2"), user("3")], "response": "4"}, ["1", "2", "3", "4"]),
        ({"messages": json.dumps([user("Q"), assistant("R")])}, ["Q", "R"]),
        ({"messages": f"[{user('Q')}\n {assistant('R')}]"}, ["Q", "R"]),
        ({"prompt": str([user("Q")]), "completion": str([assistant("R")])}, ["Q", "R"]),
        ({"prompt": "Write a chat", "completion": str([user("Q")])}, ["Write a chat", str([user("Q")])]),
        ({"conversation": [{"human": "Q", "assistant": "R"}]}, ["Q", "R"]),
        ({"messages": [user([{"type": "text", "value": "Q"}]), assistant("R")]}, ["Q", "R"]),
        ({"messages": [assistant("A text")]}, ["A text"]),
        ({"text": "\r\n\r\nHuman: Q\r\n\r\nAssistant: R"}, ["Q", "R"]),
    ],
)
def test_a_row_has_what_its_question_needs(file, row, expected):
    assert texts(file([row])) == [expected]
    assert texts(file([row]), ALIGN) == [expected[:-1] or expected]


@pytest.mark.parametrize(
    "row",
    [
        {"messages": [user("Q"), assistant("+")], "rejected_response": "-"},
        {"query": "Q", "response": "+", "rejected_response": "-"},
        {"chosen_messages": [user("Q"), assistant("+")], "rejected_messages": [user("Q"), assistant("-")]},
        {"Prompt": "Q", "chosen": str([user("Q"), assistant("+")]), "rejected": str([assistant("-")]), "margin": "1"},
    ],
)
def test_pairs_of_other_tools(file, row):
    assert texts(file([row]), PAIRS) == [["Q", "+", "-"]]
    assert texts(file([row | {"passage": "C"}]), PAIRS) == [["C\n\nQ", "+", "-"]]


def test_unused_columns_are_named_once_and_can_be_chosen(file, capsys):
    path = file(3 * [{"id": 1, "story_text": "C", "question": "Q", "solution": "S", "answer": "R"}])
    assert texts(path)[0] == ["Q", "R"]
    unused = "columns that the model does not see: solution, id, story_text (--columns response=solution uses it)"
    assert capsys.readouterr() == ("", f"{path}: {unused}\n")
    assert texts(path, columns=["response=solution"])[0] == ["Q", "S"]
    assert texts(path, columns=["prompt=story_text+question"])[0] == ["C\n\nQ", "R"]
    with pytest.raises(UserError, match="has the column story"):
        texts(path, columns=["prompt=story+question"])


def test_rewards_get_columns_by_the_names_in_the_file(file):
    (row,) = load_rows(str(file([{"question": "Q", "Context": "C", "Answer": 4}])), kinds=ALIGN).rows
    assert row.extra == {"context": "C", "Context": "C", "answer": 4, "Answer": 4}
    assert texts(file([{"turns": ["Q", "And?"]}]), ALIGN) == [["Q"]]


@pytest.mark.parametrize(("labels", "replies", "kept"), [("0120", "abcd", 4), ("0101", "abab", 4), ("0101", "abcd", 2)])
def test_only_labels_of_quality_skip_rows(file, labels, replies, kept):
    for kind in (int, str):
        rows = [{"prompt": "Q", "completion": r, "label": kind(n)} for n, r in zip(labels, replies, strict=True)]
        assert len(texts(file(rows))) == kept


def test_a_turn_with_a_loss_weight_of_0_has_no_loss(file):
    turns = [user("1"), assistant("2") | {"loss_weight": 0.0}, user("3"), assistant("4") | {"loss_weight": 1.0}]
    assert load_rows(str(file([{"messages": turns}])), kinds=SFT).rows[0].no_loss == {1}


# ---------------------------------------------------------------- formats


@pytest.mark.parametrize("separator", ",;\t|")
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "windows-1252"])
@pytest.mark.parametrize("title", ["", "Question\n\n", "Export|of|May|2\n||\n", "sep=|\n"])
def test_every_cell_of_a_table_stays_its_text(file, separator, encoding, title):
    text = f"{title}{CSV}|\n\n".replace("|", separator).replace("\n", "\r\n")
    assert texts(file(text.encode(encoding), "t.CSV"), encoding=encoding) == CELLS


@pytest.mark.parametrize("encoding", ["windows-1252", "utf-16", "utf-16-le"])
def test_an_encoding_does_not_garble_the_files_in_utf8(file, encoding):
    paths = [file(JSONL.encode(encoding), "a.jsonl"), file(JSONL, "b.jsonl"), file(JSONL.encode("utf-8-sig"), "c.json")]
    assert texts(",".join(map(str, paths)), encoding=encoding) == CELLS * 3


def test_tables_without_quoting(file):
    assert texts(file("prompt\nOne, two; three\ntext\n", "t.csv"), ALIGN) == [["One, two; three"], ["text"]]
    assert texts(file('prompt\tresponse\n"Hi" he said\t5"\n', "t.tsv")) == [['"Hi" he said', '5"']]
    assert texts(file('q, a\n1, "2, 3"\n', "t.csv"), columns=["prompt=q", "response=a"]) == [["1", "2, 3"]]


@pytest.mark.parametrize("callers_limit", [1000, sys.maxsize])
def test_long_cells_are_read_without_changing_the_callers_field_limit(file, callers_limit):
    path = file(f"prompt\n{'a' * 200_000}\nb\n", "t.csv")
    original_limit = csv.field_size_limit(callers_limit)
    try:
        assert texts(path, ALIGN) == [["a" * 200_000], ["b"]]
        assert [csv.field_size_limit() for _ in iter_values(str(path))] == [callers_limit] * 2
    finally:
        csv.field_size_limit(original_limit)


@pytest.mark.parametrize(("name", "text"), [("a.ndjson", JSONL), ("a.json", json.dumps(ROWS)), ("a.csv", CSV)])
def test_compressed_files(file, name, text):
    packers = {"gz": gzip.compress, "bz2": bz2.compress, "xz": lzma.compress}
    for suffix, pack in (packers | {"zst": lambda data: pyarrow.compress(data, "zstd", asbytes=True)}).items():
        assert texts(file(pack(text.encode()), f"{name}.{suffix}")) == CELLS
        with pytest.raises(UserError, match="copied completely"):
            texts(file(pack(text.encode())[:-9], f"{name}.{suffix}"))


def test_every_frame_of_a_zstd_file_is_read(file):
    """Parallel compressors write several frames, each after a skippable frame with its size."""
    skippable = bytes.fromhex("502a4d18 04000000 00000000")
    frame = skippable + pyarrow.compress(JSONL.encode(), "zstd", asbytes=True)
    assert texts(file(frame * 2, "a.jsonl.zst")) == CELLS * 2
    with pytest.raises(UserError, match=r"b\.jsonl\.zst: found a corrupt"):
        texts(file(frame + b"damage" + frame, "b.jsonl.zst"))


def test_a_python_without_zstd_is_named_as_the_cause(file, monkeypatch):
    monkeypatch.setitem(sys.modules, "compression.zstd", None)
    with pytest.raises(UserError, match=r"a\.jsonl\.zst: .* without zstd"):
        texts(file(pyarrow.compress(JSONL.encode(), "zstd", asbytes=True), "a.jsonl.zst"))


def test_text_files(file):
    path = file("One\r\nTwo\r\n\r\nThree", "a.txt")
    assert (texts(path, ALIGN), texts(path)) == ([["One"], ["Two"], ["Three"]], [["One\nTwo"], ["Three"]])
    assert texts(file(JSONL, "a.jsonl.txt")) == CELLS
    assert texts(file(CSV.replace("|", "\t").encode("utf-16"), "b.txt"), encoding="utf-16") == CELLS
    assert texts(file("猫跑".encode("gbk"), "c.txt"), encoding="gbk") == [["猫跑"]]


def test_the_cells_of_a_table_in_a_txt_file_are_decoded(file):
    table = "question\tcontext\tanswer\nQ\t['a', 'b']\tR\n"
    assert texts(file(table, "t.txt")) == texts(file(table, "t.tsv")) == [["a\n\nb\n\nQ", "R"]]


def test_excel(tmp_path, capsys):
    from openpyxl import Workbook

    book = Workbook()
    book.active.append(["About this file"])
    sheet = book.create_sheet("Data")
    for row in (["A title"], [], ["Question", "Answer"], [CELLS[0][0], 1067], CELLS[1], [], [CELLS[2][0], 2.5]):
        sheet.append(row)
    sheet.append([7, datetime.date(2026, 1, 31)])
    sheet["B4"].number_format, sheet["B7"].number_format = "00000", "0.00"
    book.save(tmp_path / "a.xlsx")
    assert texts(tmp_path / "a.xlsx") == [*CELLS, ["7", "2026-01-31"]]
    assert "reading the sheet Data, ignoring Sheet" in capsys.readouterr().err


def test_files_of_datasets_and_pandas(file, tmp_path):
    from datasets import Dataset, DatasetDict

    data = Dataset.from_list(ROWS)
    DatasetDict(train=data, test=data.select([0])).save_to_disk(tmp_path / "saved")
    (arrow,) = tmp_path.glob("saved/train/*.arrow")
    file(arrow.read_bytes(), "saved/train/cache-1.arrow")
    assert texts(tmp_path / "saved") == texts(arrow) == CELLS
    assert texts(f"{tmp_path}/saved::test") == CELLS[:1]
    for orient in ("columns", "index", "split", "table", "records"):
        assert texts(file(data.to_pandas().to_json(orient=orient), "frame.json")) == CELLS
    assert texts(file(data.to_pandas().to_csv(), "frame.csv")) == CELLS
    assert texts(file('{"instruction": "Q", "input": NaN, "output": "R"}')) == [["Q", "R"]]


def test_a_folder_gives_one_format_and_names_the_rest(file, tmp_path, capsys):
    file(CSV, "a.csv"), file("Some notes", "notes.txt"), file('{"kept": 3}', "stats.json")
    assert texts(tmp_path) == CELLS
    file(ROWS[:1], "b.jsonl"), file(ROWS, "c.ndjson")
    assert texts(tmp_path) == CELLS[:1]
    assert capsys.readouterr().err.endswith("ignoring a.csv, c.ndjson, notes.txt, stats.json\n")


@pytest.mark.parametrize("ending", ["-00000-of-00001.jsonl", ".jsonl"])
def test_two_splits_are_never_read_together(file, tmp_path, ending):
    file(ROWS[:1], f"data/train_prefs{ending}"), file(ROWS, f"data/train_sft{ending}")
    with pytest.raises(UserError, match=f"Choose one: --dataset_path {tmp_path}::train_prefs"):
        texts(tmp_path)
    assert texts(f"{tmp_path}::train_sft") == CELLS


@pytest.mark.parametrize(
    ("name", "content", "cause"),
    [
        *(
            (f"a.{suffix}", "version https://git-lfs.github.com/spec/v1", "git lfs pull")
            for suffix in ("jsonl", "parquet", "csv.gz", "xlsx")
        ),
        ("a.zip", b"PK\x03\x04", "Unpack it"),
        ("a.db", b"SQLite format 3\0", "sqlite3 -json"),
        ("a.pkl", pickle.dumps([]), "a pickle"),
        ("a.csv", CSV.encode("windows-1252"), "a.csv:5: found the byte 0xe9.*--encoding windows-1252"),
        ("a.csv", CSV.encode("utf-16"), "a.csv:1: .*--encoding .*utf-16"),
        ("a.json", json.dumps(ROWS).encode("utf-16"), "a.json:1: .*--encoding .*utf-16"),
        ("a.csv", "question,answer\nOne, two,3\n", "a.csv:2: found 3 cells"),
        ("a.csv", 'question,answer\n"One,1\nTwo,2\n', "a.csv:2: found a quotation mark"),
        ("a.csv", "question,answer,answer\n", "twice"),
        ("a.json", '[{"text": "a"},\n]', "a.json:1: .*trailing comma"),
        ("a.jsonl", '{"text": "a"},\n', 'a.jsonl:1: .*Extra data at ","'),
        ("a.jsonl", '```json\n{"text": "a"}\n```', 'a.jsonl:1: .* at "```json"'),
        ("a.json", '[\n{"text": "a", "train": True}]', 'a.json:2: .* at "True'),
        ("a.jsonl", [{"prompt": '[{"role": "user", "con', "response": "R"}], "truncated"),
        ("a.jsonl", [{"prompt": "<image> What?", "response": "R", "image_path": "1.jpg"}], "a file for <image>"),
        ("a.jsonl", [{"question": "Q", "choices": ["x", "y"], "answer": 1}], "the index 1"),
    ],
)
def test_an_error_names_its_cause(file, name, content, cause):
    with pytest.raises(UserError, match=cause):
        texts(file(content, name))


# ---------------------------------------------------------------- sizes, settings, output


def test_refusals_are_quick(file, monkeypatch):
    wide = file(",".join(f"question_{i}" for i in range(300)) + 10_000 * ("\n" + "1," * 299 + "1"), "wide.csv")
    long, start = file([{"text": "a" * 10_000_001}]), time.process_time()
    for path, cause in ((wide, "at least 1000 more invalid rows"), (long, "a row of over 10,000,000 characters")):
        with pytest.raises(UserError, match=cause):
            texts(path)
    assert time.process_time() - start < 10
    monkeypatch.setattr(streams, "MAX_LINE", 1000)
    with pytest.raises(UserError, match="a line of over 1,000 characters"):
        texts(long)


@pytest.mark.parametrize(
    "command", ["sft --max_length", "dpo --max_length", "align --reward rule:json --prompt_max_length"]
)
def test_a_limit_above_the_context_is_refused_before_all_rows_are_tokenised(
    file, tiny_model, tmp_path, command, capsys
):
    rows = [{"prompt": "Q" * (600 if i == 777 else 1), "chosen": "a", "rejected": "b"} for i in range(2000)]
    flags = ["--model_name_or_path", tiny_model, "--dataset_path", file(rows), "--output_dir", tmp_path / "run"]
    assert main([*command.split(), "9999", *map(str, flags)]) == 2
    printed = capsys.readouterr()
    assert "the model's context is 512" in printed.err
    assert "training" not in printed.out


def test_json_output_has_only_json(file, tmp_path, tiny_model, capsys):
    import pyarrow.parquet

    table = pyarrow.Table.from_pylist([{"prompt": "Q", "day": datetime.date(2026, 1, 31)}])
    pyarrow.parquet.write_table(table, tmp_path / "train.parquet")
    file(ROWS, "test.jsonl")
    assert main(["preview", str(tmp_path), "--stage", "align", "--model_name_or_path", tiny_model, "--json"]) == 0
    row, _ = map(json.loads, capsys.readouterr().out.splitlines())
    assert row["columns"] == {"day": "2026-01-31"}


@pytest.mark.parametrize("stage", ["sft", "reward", "dpo", "align"])
def test_rows_that_the_template_rejects_can_be_skipped(file, tmp_path, stage, capsys):
    from tests.conftest import CHAT_TEMPLATE, build_tokenizer

    build_tokenizer(tmp_path)
    strict = "{% if messages[1] and messages[0].role == messages[1].role %}{{ raise_exception('No') }}{% endif %}"
    file(strict + CHAT_TEMPLATE, "chat_template.jinja")
    path = file([{"prompt": [user("Q")] * count, "chosen": "a", "rejected": "b"} for count in (1, 2)])
    command = ["preview", str(path), "--stage", stage, "--model_name_or_path", str(tmp_path)]
    assert (main(command), main([*command, "--invalid_rows", "skip"])) == (2, 0)
    assert "1 x dropped: the chat template rejects it" in capsys.readouterr().out


def test_diversity_is_the_same_in_every_format(file, capsys):
    paths = [str(file(text, name)) for name, text in (("a.jsonl", JSONL), ("a.ndjson", JSONL), ("a.csv", CSV))]
    assert main(["diversity", *paths, "--column", "question", "--json"]) == 0
    first, *others = json.loads(capsys.readouterr().out).values()
    assert others == [first, first]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_settings_with_tabs_lists_of_files_and_the_home_directory(file, encoding):
    text = json.dumps({"dataset_path": ["~/a.csv", "b.csv"], "output_dir": "~/run"}, indent="\t")
    config = parse(SFTConfig, ["--config", str(file(text.encode(encoding), "run.json"))], prog="")
    assert (config.data.dataset_path, config.run.output_dir) == (f"{Path.home()}/a.csv,b.csv", f"{Path.home()}/run")


def test_settings_in_another_encoding_are_refused(file):
    with pytest.raises(UserError, match=r"run\.yaml: .*Save it as UTF-8"):
        parse(SFTConfig, ["--config", str(file("seed: 1".encode("utf-16"), "run.yaml"))], prog="")
