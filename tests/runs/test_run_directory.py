"""The run directory: files are written atomically, and no run is overwritten by accident."""

import errno
import itertools
import json
import math
import os
import shutil
import subprocess
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from raft.cli import main as cli
from raft.core.errors import UserError
from raft.runs import files, provenance, run_directory
from raft.runs.files import (
    atomic_directory,
    disk_full_as_oserror,
    json_safe,
    read_jsonl,
    refuse_unwritable,
    write_json,
    write_jsonl,
    write_text,
)
from raft.runs.provenance import commit, environment
from raft.runs.run_directory import RunDirectory, new_run_path


@pytest.fixture(autouse=True)
def _no_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip collecting versions and the commit, which most tests do not need."""
    monkeypatch.setattr(run_directory, "environment", lambda: {"raft": "0"})


def names(directory: Path) -> list[str]:
    return sorted(path.name for path in directory.iterdir())


# ---------------------------------------------------------------- files


def test_text_is_written_with_its_folders(tmp_path: Path) -> None:
    write_text(tmp_path / "a" / "b.txt", "Grüße\n")
    assert (tmp_path / "a" / "b.txt").read_bytes() == "Grüße\n".encode()
    assert names(tmp_path / "a") == ["b.txt"]


def test_special_files_are_written_directly(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    reader = os.open(tmp_path / "pipe", os.O_RDONLY | os.O_NONBLOCK)
    write_text(tmp_path / "pipe", "text")
    assert os.read(reader, 9) == b"text"
    os.close(reader)
    assert (tmp_path / "pipe").is_fifo()


def test_a_directory_with_a_foreign_config_yaml_is_not_deleted(tmp_path: Path) -> None:
    (tmp_path / "config.yaml").write_text("my: config")
    (tmp_path / "thesis.txt").write_text("mine")
    for text in (None, "", "{}", '{"name": "conda"}'):
        if text is not None:
            (tmp_path / "environment.json").write_text(text)
        with pytest.raises(UserError, match=r"--overwrite_output_dir: .* is not a run directory"):
            RunDirectory(tmp_path).start("", resume=False, overwrite=True)
    assert (tmp_path / "thesis.txt").read_text() == "mine"


def test_a_failed_write_leaves_the_file_unchanged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "rows.jsonl"
    write_jsonl(path, [{"a": 1}])

    def fail(descriptor: int) -> None:
        raise OSError("no space left")

    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(OSError, match="no space left"):
        write_jsonl(path, [{"a": 2}, {"a": 3}])
    assert read_jsonl(path) == [{"a": 1}]


def test_files_are_flushed_to_disk_before_they_are_renamed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    events: list[str] = []
    fsync, replace = os.fsync, os.replace
    monkeypatch.setattr(os, "fsync", lambda descriptor: (events.append("fsync"), fsync(descriptor)))
    monkeypatch.setattr(os, "replace", lambda old, new: (events.append("replace"), replace(old, new)))
    write_text(tmp_path / "a.txt", "a")
    with atomic_directory(tmp_path / "model") as temporary:
        (temporary / "weights").write_text("1")
        (temporary / "deeper").mkdir()
        (temporary / "deeper" / "more").write_text("2")
    # A file and its name; then a directory's two files, their names and its own name.
    assert events == ["fsync", "replace", "fsync", "fsync", "fsync", "fsync", "replace", "fsync"]


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (math.nan, None),
        (math.inf, None),
        (-math.inf, None),
        (1.5, 1.5),
        (np.float32(0.25), 0.25),
        (np.float64("nan"), None),
        (np.int64(3), 3),
        ({"a": [1, math.nan, {"b": (math.inf, "nan")}]}, {"a": [1, None, {"b": [None, "nan"]}]}),
        ({3: True}, {"3": True}),
        (None, None),
        ("infinity", "infinity"),
    ],
)
def test_nan_is_written_as_null(value: Any, expected: Any, tmp_path: Path) -> None:
    assert json_safe(value) == expected
    write_json(tmp_path / "value.json", value)

    def reject(word: str) -> None:
        raise AssertionError(word)

    assert json.loads((tmp_path / "value.json").read_text(), parse_constant=reject) == expected


def test_jsonl_keeps_line_breaks_inside_a_line(tmp_path: Path) -> None:
    rows = [{"text": "a\nb\u2028c", "score": math.nan}, {"text": "Grüße"}]
    write_jsonl(tmp_path / "rows.jsonl", rows)
    assert read_jsonl(tmp_path / "rows.jsonl") == [{"text": "a\nb\u2028c", "score": None}, {"text": "Grüße"}]
    assert "Grüße" in (tmp_path / "rows.jsonl").read_text(encoding="utf-8")


# ---------------------------------------------------------------- directories


def test_a_directory_is_replaced_atomically(tmp_path: Path) -> None:
    for content in ("old", "new"):
        with atomic_directory(tmp_path / "model") as temporary:
            assert list(temporary.iterdir()) == []
            (temporary / f"{content}.txt").write_text(content)
            assert names(tmp_path / "model") == ["old.txt"] if content == "new" else not (tmp_path / "model").exists()
    assert names(tmp_path / "model") == ["new.txt"]
    assert names(tmp_path) == ["model"]


@pytest.mark.parametrize("error", [ValueError, KeyboardInterrupt])
def test_exception_leaves_the_old_directory_and_nothing_else(tmp_path: Path, error: type[BaseException]) -> None:
    with atomic_directory(tmp_path / "model") as temporary:
        (temporary / "weights").write_text("old")
    with pytest.raises(error), atomic_directory(tmp_path / "model") as temporary:  # noqa: PT012
        (temporary / "weights").write_text("half of the n")
        raise error
    assert (tmp_path / "model" / "weights").read_text() == "old"
    assert names(tmp_path) == ["model"]
    with pytest.raises(error), atomic_directory(tmp_path / "fresh") as temporary:
        raise error
    assert names(tmp_path) == ["model"]


def test_leftovers_of_a_killed_process_are_cleaned_up(tmp_path: Path) -> None:
    """Killed while writing, or between the two renames: the last complete directory survives."""
    model, temporary, old = (tmp_path / name for name in ("model", "model.part", "model.old"))
    for directory in (temporary, old):
        directory.mkdir()
        (directory / "weights").write_text(directory.name)
    with pytest.raises(ValueError, match="again"), atomic_directory(model):
        raise ValueError("again")
    assert (model / "weights").read_text() == "model.old"  # the last complete one is restored
    assert names(tmp_path) == ["model"]
    old.mkdir()
    with atomic_directory(model) as temporary:
        (temporary / "weights").write_text("new")
    assert (model / "weights").read_text() == "new"
    assert names(tmp_path) == ["model"]


def test_a_full_disk_is_an_oserror_in_every_library(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Writing to /dev/full always fails."""
    if not Path("/dev/full").is_char_device():
        pytest.skip("there is no /dev/full")
    import torch
    from safetensors import SafetensorError

    weights = {"weight": torch.zeros(100_000)}
    with pytest.raises(OSError, match="No space left on device"), disk_full_as_oserror(tmp_path):
        raise SafetensorError("Error while serializing: I/O error: No space left on device (os error 28)")
    with pytest.raises(RuntimeError, match=r"unexpected pos|iostream error"), disk_full_as_oserror(tmp_path):
        torch.save(weights, "/dev/full")
    full = SimpleNamespace(free=4096)
    monkeypatch.setattr(files.shutil, "disk_usage", lambda path: full)
    with pytest.raises(OSError, match=f"No space left on device: '{tmp_path}'"), disk_full_as_oserror(tmp_path):
        torch.save(weights, "/dev/full")
    with pytest.raises(FileNotFoundError), disk_full_as_oserror(tmp_path):  # stays as it is
        (tmp_path / "a" / "b").read_text()


# ---------------------------------------------------------------- runs


def test_new_run(tmp_path: Path) -> None:
    run = RunDirectory(tmp_path / "deep" / "run")
    run.start("seed: 1\n", resume=False, overwrite=False)
    assert names(run.path) == ["config.yaml", "environment.json", "run.lock"]
    assert (run.path / "config.yaml").read_text() == "seed: 1\n"
    run.close()
    assert names(run.path) == ["config.yaml", "environment.json"]


def test_an_empty_directory_can_be_used(tmp_path: Path) -> None:
    """So can one with the leftovers of a killed start."""
    for name in ("run.lock", "config.yaml.part"):
        (tmp_path / name).touch()
    run = RunDirectory(tmp_path)
    run.start("", resume=False, overwrite=False)
    run.close()
    assert names(tmp_path) == ["config.yaml", "environment.json"]


def test_an_earlier_run_is_only_overwritten_on_request(tmp_path: Path) -> None:
    run = RunDirectory(tmp_path / "run")
    run.start("first", resume=False, overwrite=False)
    run.log({"step": 1})
    with pytest.raises(
        UserError, match=r"--output_dir: .* is not empty\. .*--resume true.*--overwrite_output_dir true"
    ):
        run.start("second", resume=False, overwrite=False)
    assert (run.path / "config.yaml").read_text() == "first"

    run.start("resumed", resume=True, overwrite=False)
    assert (run.path / "config.yaml").read_text() == "resumed"
    assert len(read_jsonl(run.path / "metrics.jsonl")) == 1

    (run.path / "final").mkdir()
    run.start("fresh", resume=False, overwrite=True)
    assert names(run.path) == ["config.yaml", "environment.json", "run.lock"]


def test_only_run_directories_are_deleted(tmp_path: Path) -> None:
    (tmp_path / "thesis.tex").write_text("years of work")
    run = RunDirectory(tmp_path)
    with pytest.raises(UserError, match="is not empty"):
        run.start("", resume=False, overwrite=False)
    with pytest.raises(UserError, match=r"--overwrite_output_dir: .* is not a run directory .*nothing was deleted"):
        run.start("", resume=False, overwrite=True)
    with pytest.raises(UserError, match="--resume: there is no run in"):
        run.start("", resume=True, overwrite=False)
    assert names(tmp_path) == ["thesis.tex"]


def test_overwriting_nothing_is_fine(tmp_path: Path) -> None:
    RunDirectory(tmp_path / "run").start("", resume=False, overwrite=True)
    assert (tmp_path / "run" / "config.yaml").is_file()


def test_log_and_truncate(tmp_path: Path) -> None:
    run = RunDirectory(tmp_path)
    for step in range(5):
        run.log({"step": step, "loss": math.nan if step == 3 else step / 2})
    rows = read_jsonl(tmp_path / "metrics.jsonl")
    assert [row["loss"] for row in rows] == [0.0, 0.5, 1.0, None, 2.0]
    assert all(1.6e9 < row["time"] < 1e11 for row in rows)
    assert run.log_length() == (tmp_path / "metrics.jsonl").stat().st_size
    length = sum(map(len, (tmp_path / "metrics.jsonl").read_bytes().splitlines(keepends=True)[:3]))
    with open(tmp_path / "metrics.jsonl", "a") as file:
        file.write('{"step": 5, "lo')  # truncated by a full disk
    run.truncate_log(length)
    assert read_jsonl(tmp_path / "metrics.jsonl") == rows[:3]
    run.log({"step": 3})
    assert [row["step"] for row in read_jsonl(tmp_path / "metrics.jsonl")] == [0, 1, 2, 3]
    run.truncate_log(10**6)  # beyond the end: the file is not extended
    assert [row["step"] for row in read_jsonl(tmp_path / "metrics.jsonl")] == [0, 1, 2, 3]
    assert names(tmp_path) == ["metrics.jsonl"]


def test_a_line_that_a_full_disk_cut_off_does_not_prevent_resuming(tmp_path: Path) -> None:
    run = RunDirectory(tmp_path)
    run.start("a: 1\n", resume=False, overwrite=False)
    run.log({"step": 1})
    run.close()
    with open(tmp_path / "metrics.jsonl", "a") as file:
        file.write('{"step": 2, "lo')
    run.start("a: 1\n", resume=True, overwrite=False)
    assert [row["step"] for row in read_jsonl(tmp_path / "metrics.jsonl")] == [1]
    run.close()


def test_truncating_a_missing_log(tmp_path: Path) -> None:
    RunDirectory(tmp_path).truncate_log(0)
    assert RunDirectory(tmp_path).log_length() == 0
    assert names(tmp_path) == []


def test_only_one_rank_writes(tmp_path: Path) -> None:
    """On other ranks the same functions do nothing; only rank 0 raises errors."""
    run = RunDirectory(tmp_path / "run", writes=False)
    run.start("", resume=True, overwrite=False)
    run.log({"step": 1})
    run.write_json("a.json", {})
    run.write_jsonl("a.jsonl", [{}])
    run.truncate_log(0)
    run.close()
    assert run.log_length() == 0
    assert not run.path.exists()


def test_files_below_the_run(tmp_path: Path) -> None:
    run = RunDirectory(tmp_path)
    assert run.iteration(3) == "iterations/0003"
    run.write_json(f"{run.iteration(3)}/metrics.json", {"reward": 1.5})
    run.write_jsonl("held_out/0003.jsonl", [{"a": 1}])
    assert json.loads((tmp_path / "iterations/0003/metrics.json").read_text()) == {"reward": 1.5}
    assert read_jsonl(tmp_path / "held_out" / "0003.jsonl") == [{"a": 1}]


def test_the_commit_is_that_of_this_repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Not of one that an installed package happens to be in; and a machine without git, like an image, has none."""
    git = partial(subprocess.run, cwd=tmp_path, check=True, capture_output=True, text=True)
    git(["git", "init"])
    git(["git", "-c", "user.name=n", "-c", "user.email=e", "commit", "--allow-empty", "--message", "first"])
    (tmp_path / "site-packages").mkdir()
    assert commit(tmp_path) == git(["git", "rev-parse", "HEAD"]).stdout.strip()
    assert commit(tmp_path / "site-packages") is None
    monkeypatch.setenv("PATH", str(tmp_path))
    assert commit(tmp_path) is None


def test_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    import torch

    monkeypatch.setattr(provenance, "PACKAGES", ("torch", "no-such-package"))
    found = environment()
    assert found["packages"]["torch"].split("+")[0] == torch.__version__.split("+")[0]
    assert found["packages"]["no-such-package"] is None
    assert found["cpu_count"] == os.cpu_count()
    json.dumps(found)


def test_files_of_later_iterations_are_deleted(tmp_path: Path) -> None:
    run = RunDirectory(tmp_path)
    for number in (0, 1, 2, 10):
        run.write_jsonl(f"held_out/{number:04d}.jsonl", [{}])
        run.write_jsonl(f"{run.iteration(number)}/samples.jsonl", [{}])
    run.write_json("held_out/notes.json", {})
    run.forget_after(1)
    left = sorted(str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*.json*"))
    kept = [f"held_out/000{number}.jsonl" for number in (0, 1)] + ["held_out/notes.json"]
    assert left == kept + [f"iterations/000{number}/samples.jsonl" for number in (0, 1)]


@pytest.mark.parametrize("at", range(7))
def test_a_killed_start_can_be_repeated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, at: int) -> None:
    """Killed at any deletion or rename: the same command then claims the directory and deletes the earlier run."""
    start = partial(RunDirectory(tmp_path).start, resume=False, overwrite=True)
    start("first")
    (tmp_path / "iterations/0001").mkdir(parents=True)
    (tmp_path / "metrics.jsonl").write_text("{}")
    calls = itertools.count()

    def killed(original: Any) -> Any:
        def call(*arguments: Any, **options: Any) -> Any:
            if next(calls) == at:
                raise KeyboardInterrupt
            return original(*arguments, **options)

        return call

    with monkeypatch.context() as patched:
        for owner, name in ((os, "replace"), (shutil, "rmtree"), (Path, "unlink")):
            patched.setattr(owner, name, killed(getattr(owner, name)))
        if at < 6:
            with pytest.raises(KeyboardInterrupt):
                start("second")
        else:  # there is no seventh
            start("second")
    start("third")
    assert names(tmp_path) == ["config.yaml", "environment.json", "run.lock"]
    assert (tmp_path / "config.yaml").read_text() == "third"


HAS_PROC = pytest.mark.skipif(not Path("/proc").is_dir(), reason="needs the /proc of Linux")


@pytest.mark.parametrize(
    ("path", "is_file", "reason"),
    [
        ("{here}/file/below", False, "cannot be written to (Not a directory)"),
        ("{here}/file/below.json", True, "cannot be written to (Not a directory)"),
        ("{here}/" + "n" * 300, False, "cannot be written to (File name too long)"),
        ("{here}/file", False, "is a file, expected a directory"),
        ("{here}/link", False, "is a broken link, expected a directory"),
        ("{here}/directory", True, "is a directory, expected a file name"),
        pytest.param("/proc/none/below", False, "cannot be written to (No such file or directory)", marks=HAS_PROC),
        pytest.param("/proc/none/below.json", True, "cannot be written to (No such file or directory)", marks=HAS_PROC),
    ],
)
def test_outputs_that_cannot_be_created(path: str, is_file: bool, reason: str, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    (tmp_path / "directory").mkdir()
    (tmp_path / "link").symlink_to("nowhere")
    output = Path(path.format(here=tmp_path))
    with pytest.raises(UserError) as caught:
        refuse_unwritable(output, "--output", is_file=is_file)
    assert str(caught.value) == f"--output: {output} {reason}."
    assert names(tmp_path) == ["directory", "file", "link"]


def test_outputs_without_permission(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Root may write everywhere, so the error is simulated."""

    def forbidden(*_: object, **__: object) -> None:
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))

    with monkeypatch.context() as patched:
        patched.setattr(files.tempfile, "TemporaryFile", forbidden)
        with pytest.raises(UserError, match=r"--output_dir: .*new cannot be written to \(Permission denied\)\."):
            RunDirectory(tmp_path / "new").check(resume=False, overwrite=False)
    monkeypatch.setattr(Path, "stat", forbidden)  # no permission for a parent directory
    with pytest.raises(UserError, match=r"new cannot be written to \(Permission denied\)\."):
        refuse_unwritable(tmp_path / "new", "--output_dir")


def test_outputs_that_can_be_created(tmp_path: Path) -> None:
    (tmp_path / "file.json").write_text("{}")
    for name in ("file.json", "new.json", "a/b/new.json"):
        refuse_unwritable(tmp_path / name, "--output_file", is_file=True)
    refuse_unwritable(Path("/dev/null"), "--output_file", is_file=True)
    for name in (".", "new", "a/b/new"):
        refuse_unwritable(tmp_path / name, "--output_dir")
    assert [path.name for path in tmp_path.iterdir()] == ["file.json"]


@pytest.mark.parametrize(
    "command",
    [
        "sft --dataset_path rows.jsonl --output_dir",
        "reward --dataset_path rows.jsonl --output_dir",
        "align --output_dir",
        "evaluate-reward --dataset_path rows.jsonl --output_dir",
        "score --dataset_path rows.jsonl --output_file",
        "report run --output_file",
        "compare one two --output_file",
    ],
)
def test_every_command_reports_an_invalid_output_in_one_line(
    command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(cli, "check_inputs", lambda config: None)  # the default models are not in this directory
    (tmp_path / "rows.jsonl").write_text("{}")
    assert cli.main([*command.split(), "rows.jsonl/below.json"]) == 2
    line = [line for line in capsys.readouterr().err.splitlines() if "error:" in line][-1]
    name, flag = command.split()[0], command.split()[-1]
    assert line == f"raft {name}: error: {flag}: rows.jsonl/below.json cannot be written to (Not a directory)."


def test_runs_that_start_in_the_same_second_get_different_directories(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("time.strftime", lambda form: "20261217-122404")
    assert len({new_run_path("align") for _ in range(3)}) > 1


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="needs a device that is always full")
def test_the_error_for_a_full_disk_names_the_place(tmp_path: Path) -> None:
    for name in ("metrics.jsonl", "summary.json.part"):
        (tmp_path / name).symlink_to("/dev/full")
    run = RunDirectory(tmp_path)
    for write in (partial(run.log, {"step": 1}), partial(run.write_json, "summary.json", {})):
        with pytest.raises(OSError, match=f"No space left on device: '{tmp_path}"):
            write()
