"""The first SIGTERM or SIGINT is remembered; a second one ends the process immediately."""

import signal
import subprocess
import sys
import time
from collections.abc import Iterator

import pytest

from raft.cli import main as cli
from raft.core import signals
from tests.conftest import ROOT


@pytest.fixture(autouse=True)
def _restore_signal_handlers() -> Iterator[None]:
    yield
    signals.forget()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_the_first_signal_is_remembered(number: signal.Signals, capfd: pytest.CaptureFixture[str]) -> None:
    before = signal.getsignal(number)
    signals.listen()
    assert signals.requested() == 0
    signal.raise_signal(number)
    assert signals.requested() == number
    assert f"{number.name}: stopping after" in capfd.readouterr().err
    signals.forget()
    assert signals.requested() == 0
    assert signal.getsignal(number) is before


WORKING = """
import time
from raft.core import signals
signals.listen()
print("listening", flush=True)
for _ in range(6000):  # a signal that arrives just before a sleep is handled only after it
    time.sleep(0.01)
"""


@pytest.mark.parametrize("second", [signal.SIGTERM, signal.SIGINT])
def test_a_second_signal_ends_the_process_immediately(second: signal.Signals) -> None:
    command = [sys.executable, "-c", WORKING]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, cwd=ROOT) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        process.stdout.readline()
        process.send_signal(signal.SIGTERM)
        while "SIGTERM" not in process.stderr.readline():  # until it has handled the first one
            pass
        assert process.poll() is None
        process.send_signal(second)
        assert process.wait(timeout=10) == -second


def test_a_signal_forwarded_by_the_launcher_is_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    """Ctrl-C reaches the ranks and torchrun, which sends them SIGTERM in turn."""
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "1")
    signals.listen()
    signal.raise_signal(signal.SIGINT)
    signal.raise_signal(signal.SIGTERM)
    assert signals.requested() == signal.SIGINT
    killed: list[int] = []
    monkeypatch.setattr(signals.os, "kill", lambda pid, number: killed.append(number))
    monkeypatch.setattr(time, "monotonic", lambda: signals._since + signals.REPEATED_WITHIN + 1)
    signal.raise_signal(signal.SIGTERM)
    assert killed == [signal.SIGTERM]


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 143), (signal.SIGINT, 130)])
def test_the_exit_code_names_the_signal(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], number: int, code: int
) -> None:
    def stopped(config: object) -> None:
        signals.listen("runs/a")
        raise signals.Stopped(number)

    before = signal.getsignal(number)
    monkeypatch.setattr("raft.commands.report.main", stopped)
    assert cli.main(["plot", "anywhere"]) == code
    name = signal.Signals(number).name
    expected = f"raft plot: stopped by {name}. To continue: raft plot --resume --output_dir runs/a\n"
    assert capsys.readouterr().err == expected
    assert signal.getsignal(number) is before
    monkeypatch.setenv("WORLD_SIZE", "2")
    assert cli.main(["plot", "anywhere"]) == code
    expected = expected.replace("continue:", "continue, start this command on the same number of processes:")
    assert capsys.readouterr().err == expected


@pytest.mark.parametrize("name", ["ENOSPC", "EROFS", "EDQUOT", "EISDIR", "EACCES"])
def test_a_full_disk_is_reported_in_one_line(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], name: str
) -> None:
    import errno
    import os

    number = getattr(errno, name)

    def full(config: object) -> None:
        raise OSError(number, os.strerror(number), "run/metrics.jsonl")

    monkeypatch.setattr("raft.commands.report.main", full)
    assert cli.main(["plot", "--run_dir", "anywhere"]) == 2
    message = capsys.readouterr().err
    expected = f"raft plot: error: {os.strerror(number)} (run/metrics.jsonl). Fix this. A training run then continues"
    assert message.startswith(expected)
    assert message.count("\n") == 1
