"""Digests of a run's inputs."""

import json
from pathlib import Path

import pytest

from raft.core.errors import UserError
from raft.runs.provenance import digest, digest_of_code, recorded_digests
from raft.runs.resume_policy import changed_inputs


def test_digests_depend_on_order_nesting_and_type() -> None:
    values = [
        [], [[]], [[1, 2], [3]], [[1], [2, 3]], [[1, 2, 3]], [[3], [1, 2]], ["12"], ["1", "2"], [None], [0.5],
        [[1, "2", 3]], [{"a": 1}], [{"a": 2}], [[1 << 40]],
    ]  # fmt: skip
    found = [digest(value) for value in values]
    assert len(set(found)) == len(values)
    assert found == [digest(value) for value in values]  # deterministic
    assert digest([{"a": 1, "b": 2}]) == digest([{"b": 2, "a": 1}])
    assert all(len(text) == 16 for text in found)


@pytest.mark.parametrize("value", [{1, 2}, {0.5, 1.5}, {(0, 1), (2, 3)}])
def test_a_set_of_numbers_keeps_the_digest_that_stored_runs_have(value: set[object]) -> None:
    assert digest([value]) == digest([str(value)])


def test_digests_of_code_ignore_comments() -> None:
    def of(text: str | bytes) -> str | None:
        return digest_of_code(text.encode() if isinstance(text, str) else text)

    first = of("def f(x):\n    return x + 1\n")
    assert first
    assert first == of("# as agreed\ndef f(x):  # of x\n    # on Monday\n    return x + 1\n")
    assert first == of("def f(x):\r\n    return x + 1\r\n")
    assert first != of("def f(x):\n    return x + 2\n")
    asked = 'ASKED = """\n# Rate it.\n\n# From {} to 10.\n"""  # {}\n'
    assert (
        of(asked.format(0, 0)) == of(asked.format(0, 1)) != of(asked.format(1, 0))
    )  # a # in a string is not a comment
    assert of("# -*- coding: latin-1 -*-\nx = '\xe9' # a\n".encode("latin-1")) is not None
    assert of('"""never closed') is None
    assert of(b"\x7fELF\x00\xff") is None
    assert digest_of_code(None) is None


def test_a_changed_input_is_named() -> None:
    before = {"--dataset_path": "a", "--reward one": "b", "--reward gone": "c"}
    assert changed_inputs({"--dataset_path": "a", "--reward one": "b", "--reward new": "d"}, before, accept=False) == []
    now = {"--dataset_path": "a", "--reward one": "x"}
    with pytest.raises(UserError, match=r"^--reward one: .* \(environment.json: b, now: x\)"):
        changed_inputs(now, before, accept=False)
    assert changed_inputs(now, before, accept=True) == ["--reward one"]


def test_recorded_digests(tmp_path: Path) -> None:
    assert recorded_digests(tmp_path) == {}
    file = tmp_path / "environment.json"
    file.write_text(json.dumps({"raft": "0.1"}))  # an older run
    assert recorded_digests(tmp_path) == {}
    file.write_text(json.dumps({"inputs": {"--dataset_path": "a"}}))
    assert recorded_digests(tmp_path) == {"--dataset_path": "a"}
    file.write_text(json.dumps({"inputs": ["a"]}))
    with pytest.raises(UserError, match=r"environment.json is corrupt: 'inputs' must map"):
        recorded_digests(tmp_path)
