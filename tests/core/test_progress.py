"""Progress bars move in notebooks, and do not fill log files."""

import io
import time

import pytest

from raft.core.progress import tqdm


def test_log_files_get_a_line_per_minute(monkeypatch: pytest.MonkeyPatch) -> None:
    passed, log = [100.0], io.StringIO()
    monkeypatch.setattr(time, "monotonic", lambda: passed[0])
    with tqdm(total=300, file=log, desc="training", unit="step") as bar:
        for _ in range(150):
            passed[0] += 1
            bar.update()
            with tqdm(total=1, file=log, leave=False) as short:
                short.update()
    first, second = log.getvalue().splitlines()
    assert "\r" not in log.getvalue()
    assert first.startswith("training:  20%")
    assert "60/300" in first
    assert "120/300" in second


def test_notebooks_get_the_bar_itself() -> None:
    """tqdm's bar for notebooks has a container of widgets; its output is not a terminal."""
    output = io.StringIO()
    with tqdm(total=4, file=output, mininterval=0) as bar:
        bar.container = object()
        bar.update(2)
    assert "| 2/4 [" in output.getvalue()
