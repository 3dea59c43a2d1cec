"""Blind comparisons: the sheet, its key and the count of verdicts."""

import csv
import json
from contextlib import nullcontext
from pathlib import Path

import pytest

from raft.core.errors import UserError
from raft.evaluation.side_by_side import count_verdicts, draw, key_of, write_sheet
from raft.rollout.samples import Sample

TEXTS = ["=1+1", "- a list\n- of two", 'with "quotes", and commas', "plain"]


def responses(name: str) -> list[Sample]:
    rows = [
        {"prompt_id": f"p{i}", "prompt": [{"role": "user", "content": f"question {i}"}], "response": f"{text} {name}",
         "columns": {"harmful": i % 2 == 0}}
        for i, text in enumerate(TEXTS * 8)
    ]  # fmt: skip
    return [*map(Sample.from_json, rows)]


def read(path: Path) -> list[list[str]]:
    with open(path, newline="") as file:
        return list(csv.reader(file))


def judge(path: Path, verdicts: list[str], delimiter: str = ",") -> None:
    """Fill in the sheet and save it as a spreadsheet would."""
    head, *rows = read(path)
    with open(path, "w", newline="", encoding="utf-8-sig") as file:
        csv.writer(file, delimiter=delimiter).writerows(
            [head, *([*row[:-1], x] for row, x in zip(rows, verdicts, strict=True))]
        )


def test_only_the_key_has_the_names(tmp_path: Path) -> None:
    sheet = tmp_path / "sheet.csv"
    both = {"before": responses("x"), "after": responses("y")}
    assert write_sheet(sheet, both, seed=7) == tmp_path / "sheet.key.json"
    head, *rows = read(sheet)
    key = json.loads(key_of(sheet).read_text())
    assert head == ["pair", "prompt", "A", "B", "verdict"]
    assert "before" not in sheet.read_text()
    for i, (row, entry) in enumerate(zip(rows, key["pairs"], strict=True)):
        assert row[:2] == [str(i + 1), f"question {i}"]
        assert entry["prompt_id"] == f"p{i}"
        for text, side in zip(row[2:4], "AB", strict=True):
            own = both[entry[side]][i].response
            assert text == (f"'{own}" if own[0] in "=-" else own), "a spreadsheet must not compute it"
    assert {entry["A"] for entry in key["pairs"]} == {"before", "after"}
    first = sheet.read_bytes()
    write_sheet(sheet, both, seed=7)
    assert sheet.read_bytes() == first
    write_sheet(sheet, both, seed=8)
    assert sheet.read_bytes() != first


@pytest.mark.parametrize("delimiter", [",", ";", "\t"])
def test_verdicts_are_counted_by_name_and_kind_of_prompt(tmp_path: Path, delimiter: str) -> None:
    sheet = tmp_path / "sheet.csv"
    write_sheet(sheet, {"before": responses("x"), "after": responses("y")}, seed=7)
    pairs = json.loads(key_of(sheet).read_text())["pairs"]
    # After is better for harmful prompts (even numbers), before for the others; one tie, one without a verdict.
    sides = [
        next(side for side in "AB" if pair[side] == ("before", "after")[pair["columns"]["harmful"]]) for pair in pairs
    ]
    judge(sheet, ["", " Tie ", *(side.lower() for side in sides[2:])], delimiter)
    assert [line.split() for line in count_verdicts(sheet, "harmful").splitlines()] == [
        ["31", "of", "32", "verdicts", "before", "after", "tie"],
        ["all", "15", "15", "1"],
        ["not", "harmful", "15", "0", "1"],
        ["harmful", "0", "15", "0"],
    ]
    assert len(count_verdicts(sheet, "category").splitlines()) == 2


def test_invalid_verdicts(tmp_path: Path) -> None:
    sheet = tmp_path / "sheet.csv"
    write_sheet(sheet, {"before": responses("x")[:2], "after": responses("y")[:2]}, seed=0)
    judge(sheet, ["A", "after"])
    with pytest.raises(UserError, match=r"sheet\.csv, pair 2: got after, expected A, B or tie"):
        count_verdicts(sheet, "harmful")
    for changed, message in {
        b"pair,prompt,verdict\n1,caf\xe9,A": None,  # as Excel may save it
        b"pair,choice\n1,A": "expected pair and verdict among them",
        b"": "expected pair and verdict among them",
        b"pair,verdict\n7,A": "got pair 7, expected each of 1 to 2 once",
        b"pair,verdict\n1,A\n1,B": "got pair 1, expected each of 1 to 2 once",
    }.items():
        sheet.write_bytes(changed)
        with nullcontext() if message is None else pytest.raises(UserError, match=message):
            count_verdicts(sheet, "harmful")
    key_of(sheet).unlink()
    with pytest.raises(UserError, match=r"sheet\.key\.json: cannot be read"):
        count_verdicts(sheet, "harmful")


def test_draws_are_random_without_repetition() -> None:
    drawn = draw(range(100), 40, seed=7)
    assert len(set(drawn)) == 40
    assert drawn != sorted(drawn)
    assert drawn == draw(range(100), None, seed=7)[:40]
