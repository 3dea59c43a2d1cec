"""Errors in JSON files name file and line."""

from pathlib import Path

import pytest

from raft.core.errors import UserError
from raft.core.text_files import MAX_DEPTH, parse_json, read_json_lines, read_json_object


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"", "invalid JSON (Expecting value, column 1)."),
        (b'{"a": 1', "invalid JSON (Expecting ',' delimiter, column 8)."),
        (b'{"a":\n 1,}', ", line 2: invalid JSON (Illegal trailing comma before end of object, column 3)."),
        (b"[1]", ": found list, expected a JSON object."),
        (b"null", ": found null, expected a JSON object."),
        (b'{"a": "\xff"}', ": not UTF-8 text (byte 7)."),
        (b"[" * 100_000, ": invalid JSON (nested too deeply)."),
        (b'{"a": ' + b"9" * 5000 + b"}", ": invalid JSON (a number with thousands of digits)."),
        (b'{"a": ' + b"[" * MAX_DEPTH + b"]" * MAX_DEPTH + b"}", ": invalid JSON (nested too deeply)."),
    ],
    ids=["empty", "cut", "trailing comma", "list", "null", "not UTF-8", "open lists", "digits", "nested"],
)
def test_invalid_objects(tmp_path: Path, data: bytes, message: str) -> None:
    file = tmp_path / "a.json"
    file.write_bytes(data)
    with pytest.raises(UserError) as caught:
        read_json_object(file, "--flag")
    error = str(caught.value)
    assert error.startswith(f"--flag {file}")
    assert error.endswith(message)


def test_valid_objects(tmp_path: Path) -> None:
    file = tmp_path / "a.json"
    file.write_bytes(
        b'\xef\xbb\xbf{"a": [NaN, 1e999, "\\ud800"]}\r\n'
    )  # a byte order mark, and values that Python accepts
    assert list(read_json_object(file)) == ["a"]
    just = "[" * (MAX_DEPTH - 1) + "]" * (MAX_DEPTH - 1)
    assert parse_json(f'{{"a": {just}, "b": {[[]] * 300}}}', "x")["b"] == [[]] * 300


def test_lines_are_counted_with_blank_ones_and_a_missing_file_is_named(tmp_path: Path) -> None:
    file = tmp_path / "a.jsonl"
    file.write_bytes(b'{"a": 1}\n\n \r\n{"a": 2}\nx\n')
    found = []
    with pytest.raises(UserError, match=r"a\.jsonl, line 5: invalid JSON"):
        found.extend(read_json_lines(file))
    assert [next(iter(read_json_lines(file)))] == [(f"{file}, line 1", {"a": 1})]
    with pytest.raises(UserError, match=r"none\.jsonl: cannot be read \(No such file"):
        list(read_json_lines(tmp_path / "none.jsonl"))
