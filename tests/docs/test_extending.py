"""The scripts of docs/extending.md work as printed: a new sampler, checker or source is a class and a line."""

import re
import runpy
from pathlib import Path

import pytest

from raft.rewards.builtin_rules import RULES
from raft.rewards.spec import KINDS as SOURCES
from raft.rollout.samplers.kinds import KINDS as SAMPLERS

PAGE = (Path(__file__).parents[2] / "docs" / "extending.md").read_text(encoding="utf-8")
SCRIPTS = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)


@pytest.mark.parametrize(
    ("table", "row", "printed"),
    [(SAMPLERS, "fixed:", "50"), (RULES, "anagram", "1 of 2 responses are correct"), (SOURCES, "overlap", "")],
)
def test_an_example_adds_a_row_and_uses_it(table, row, printed, tmp_path, monkeypatch, capsys):
    (script,) = (script for script in SCRIPTS if f'["{row}"] =' in script)
    monkeypatch.chdir(tmp_path)
    Path("example.py").write_text(script)
    try:
        runpy.run_path("example.py", run_name="__main__")
    finally:
        assert table.pop(row)
    assert printed in "".join(capsys.readouterr())
