"""A run directory is locked by one process; locks of dead processes are ignored."""

import errno
import fcntl
import json
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

import raft
from raft.core.errors import UserError
from raft.runs import run_directory
from raft.runs.run_directory import RunDirectory
from tests.conftest import ROOT

HOLDER = """
import sys, time
from pathlib import Path
from raft.runs.run_directory import acquire_lock
acquire_lock(Path(sys.argv[1]))
print("locked", flush=True)
time.sleep(60)
"""


def locked_by_another(directory: Path) -> subprocess.Popen[str]:
    """Start a process that locks the directory."""
    process = subprocess.Popen([sys.executable, "-c", HOLDER, directory], stdout=subprocess.PIPE, text=True, cwd=ROOT)
    assert process.stdout is not None
    assert process.stdout.readline() == "locked\n"
    return process


def test_a_directory_is_locked_until_its_process_dies(tmp_path: Path) -> None:
    with locked_by_another(tmp_path) as holder:
        expected = rf"--output_dir: {tmp_path} is in use by process {holder.pid} on {socket.gethostname()}, since 20"
        for take in (
            lambda: run_directory.acquire_lock(tmp_path),
            lambda: RunDirectory(tmp_path).check(resume=False, overwrite=True),
            lambda: RunDirectory(tmp_path).start("", resume=False, overwrite=False),
        ):
            with pytest.raises(UserError, match=expected):
                take()
        assert [path.name for path in tmp_path.iterdir()] == [run_directory.LOCK_FILE]
        os.kill(holder.pid, signal.SIGKILL)
        holder.wait()
    run_directory.check_unlocked(tmp_path)
    run_directory.acquire_lock(tmp_path)
    assert json.loads((tmp_path / run_directory.LOCK_FILE).read_text())["pid"] == os.getpid()
    run_directory.acquire_lock(tmp_path)  # re-entrant
    run_directory.release_lock(tmp_path)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("host", "pid", "free"),
    [("elsewhere", 1, False), ("here", 1, False), ("here", 2**22 + 1, True), ("here", "me", True)],
)
def test_file_systems_without_locks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, host: str, pid: int | str, free: bool
) -> None:
    """A process on this host is checked; one on another host counts as alive."""

    def unsupported(*_: object) -> None:
        raise OSError(errno.ENOLCK, "no locks available")

    monkeypatch.setattr(fcntl, "lockf", unsupported)
    holder = {"host": socket.gethostname() if host == "here" else host, "pid": os.getpid() if pid == "me" else pid}
    (tmp_path / run_directory.LOCK_FILE).write_text(json.dumps(holder))
    if free:
        run_directory.acquire_lock(tmp_path)
    else:
        with pytest.raises(UserError, match=r"in use by process 1 on .* \(if it is gone, remove .*run.lock\)"):
            run_directory.acquire_lock(tmp_path)


def test_a_directory_that_cannot_be_written_to(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """No user can create files in /sys."""
    with pytest.raises(UserError, match=r"--output_dir: /sys/run cannot be written to \(.+\)\."):
        RunDirectory("/sys/run").check(resume=False, overwrite=False)
    with pytest.raises(UserError, match=r"--output_dir: .* is a file"):
        RunDirectory(__file__).check(resume=False, overwrite=False)


def test_a_failed_run_unlocks_its_directory_in_the_python_api(
    tiny_model: str, conversations: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fails(*arguments: object, **options: object) -> None:
        raise RuntimeError("a bug")

    monkeypatch.setattr("raft.stages.sft.export", fails)
    with pytest.raises(RuntimeError, match="a bug"):
        raft.sft(model_name_or_path=tiny_model, dataset_path=conversations, max_steps=1, output_dir=tmp_path / "run")
    assert not (tmp_path / "run" / run_directory.LOCK_FILE).exists()
    assert tmp_path / "run" / run_directory.LOCK_FILE not in run_directory._lock_descriptors, "the descriptor is closed"
