"""A stopped or failed RAFT run resumes exactly: its files and weights equal an uninterrupted run's bit for bit."""

import itertools
import json
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch

import raft
from benchmarks.same_run import differences
from raft.algorithms.loop.progress import decide
from raft.algorithms.raft import anchored_loss
from raft.cli import main as cli
from raft.engine.engine import Engine
from raft.rewards.config import DEFAULT_MODEL
from raft.rewards.models import reward_model
from raft.rollout.decoding import native_backend
from raft.rollout.decoding.native_backend import NativeBackend
from raft.runs.files import read_jsonl
from tests.conftest import skip_curves
from tests.engine.test_checkpoint import complete_checkpoints
from tests.interruptions import interrupted
from tests.processes import run_forked

Run = Callable[..., int]
# For runs that are not compared with another: no reward model, no reference policy, and hardly any tokens.
LEAN = {
    "reward_model_or_path": DEFAULT_MODEL, "reward": "tests.rewards.sources:length", "kl_num_responses": 0,
    "output_max_length": 2,
}  # fmt: skip


@pytest.fixture(scope="module")
def settings(talkative_model: str, tiny_reward_model: str, prompts: str) -> dict[str, Any]:
    """b=4, k=3, two iterations of four steps, three chunks and three batches; evaluated at start and end."""
    return {
        "model_name_or_path": talkative_model, "reward_model_or_path": tiny_reward_model, "dataset_path": prompts,
        "eval_dataset_path": "none", "validation_split_percentage": 25, "num_raft_iteration": 2, "raft_batch_size": 4,
        "num_samples_per_prompt": 3, "output_max_length": 4, "inference_batch_size_per_device": 5,
        "reward_batch_size": 5, "per_device_train_batch_size": 1, "num_train_epochs": 1, "learning_rate": 3e-3,
        "eval_every_n_iterations": 0, "dtype": "fp32", "reward_dtype": "fp32", "reward_self_test": "false",
        "temperature": 1.0, "discard_unfinished": False, "discard_wrong": False,  # every prompt gives a step
    }  # fmt: skip


@pytest.fixture(scope="module")
def start(settings: dict[str, Any]) -> Iterator[Callable[..., int]]:
    """Run ``raft align`` in this process; returns the exit code."""

    def start(directory: Path, *more: str, **changes: Any) -> int:
        flags = [text for name, value in (settings | changes).items() for text in (f"--{name}", str(value))]
        return cli.main(["align", *flags, *more, "--output_dir", str(directory)])

    with pytest.MonkeyPatch.context() as patched:
        skip_curves(patched)
        patched.setattr("raft.evaluation.page.page.write_page", lambda runs: None)
        yield start


@pytest.fixture(scope="module")
def whole(start: Callable[..., int], tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory of an uninterrupted run."""
    directory = tmp_path_factory.mktemp("whole") / "run"
    assert start(directory) == 0
    return directory


@pytest.fixture
def run(start: Callable[..., int], tmp_path: Path) -> Run:
    """Start the same run in the same directory."""
    return partial(start, tmp_path / "run")


@pytest.fixture(scope="module")
def in_second_iteration(start: Callable[..., int], tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A lean run that was stopped after the sixth step, without a checkpoint after the first iteration."""
    directory = tmp_path_factory.mktemp("stopped") / "run"
    with interrupted("step", 6, signal.SIGTERM):
        assert start(directory, **LEAN, save_every_n_iterations=0) == 143
    return directory


def counted(monkeypatch: pytest.MonkeyPatch, owner: Any, name: str, at: int, act: Callable[[], object]) -> list[int]:
    """Count the calls of a function, and call ``act`` in the ``at``-th."""
    original, calls = getattr(owner, name), [0]

    def call(*arguments: Any, **options: Any) -> Any:
        calls[0] += 1
        if calls[0] == at:
            act()
        return original(*arguments, **options)

    monkeypatch.setattr(owner, name, call)
    return calls


DAY = 86400.0


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """An offset of the system clock that alternates between a day back and a year ahead at every seventh call."""
    shift, calls, now = [0.0], itertools.count(), time.time

    def asked() -> float:
        if next(calls) % 7 == 6:
            shift[0] = -DAY if shift[0] > 0 else 365 * DAY
        return now() + shift[0]

    monkeypatch.setattr(time, "time", asked)
    return shift


@pytest.mark.usefixtures("in_chunks")
def test_stopped_in_every_phase_and_resumed(
    run: Run,
    whole: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
    clock: list[float],
) -> None:
    """SIGTERM during the 2nd chunk, the 3rd batch of scores and the 3rd step; no unit is done twice.

    The clock jumps back by a day and ahead by a year, and file times with it.
    """
    directory = tmp_path / "run"

    def interrupt() -> None:
        signal.raise_signal(signal.SIGTERM)

    monkeypatch.setattr("raft.algorithms.loop.collector.PROMPTS_IN_A_RUN", 0)  # decoys would add batches of scores
    # Three held-out responses and one batch of scores come first.
    chunks = counted(monkeypatch, NativeBackend, "generate", 1 + 2, interrupt)
    batches = counted(monkeypatch, reward_model, "halve_on_oom", 1 + 3, interrupt)  # called once per batch
    steps = counted(monkeypatch, Engine, "train_step", 3, interrupt)
    assert run("--resume", "auto") == 143
    assert (chunks, batches, steps) == ([3], [1], [0])
    assert run("--resume", "auto") == 143
    assert (chunks, batches, steps) == ([4], [4], [0])
    assert run("--resume", "auto") == 143
    assert (chunks, batches, steps) == ([4], [4], [3])
    assert clock[0], "the clock has jumped"
    clock[0] = -DAY  # the next start seems earlier than all others
    for number, path in enumerate(sorted(directory.rglob("*"))):
        os.utime(path, (time.time() + DAY * number, time.time() + DAY * number))
    assert [path.name for path in (directory / "checkpoints").iterdir()] == ["000000-000003"]
    assert "SIGTERM: stopping after" in capfd.readouterr().err
    assert run("--resume", "auto") == 0
    assert differences(whole, directory) == []
    # 1 at the start, 3 in each of two iterations, 1 at the end; 4 steps per iteration.
    assert (chunks, batches, steps) == ([8], [8], [8])
    assert not (directory / "journal").exists()
    assert not (directory / "run.lock").exists()
    summary = json.loads((directory / "summary.json").read_text())
    rows = read_jsonl(directory / "metrics.jsonl")
    seconds = [value for row in rows for key, value in row.items() if key.startswith("seconds/")]
    assert len(seconds) > 8
    assert all(0 <= value < DAY for value in [*seconds, *summary["seconds"].values()])


FULL = """
import ctypes, os, shutil, subprocess, sys
from pathlib import Path
import raft.evaluation.curves, raft.evaluation.page.page
from raft.cli import main as cli
from raft.stages import ending

free_disk, ending.free_disk = ending.free_disk, lambda directory: 1 << 40
raft.evaluation.curves.draw_align_curves = raft.evaluation.page.page.write_page = lambda runs, **_: None
disk, *flags = sys.argv[1:]
run = Path(disk) / "run"
maps = {"setgroups": "deny", "uid_map": f"0 {os.getuid()} 1", "gid_map": f"0 {os.getgid()} 1"}
assert ctypes.CDLL(None).unshare(0x10000000 | 0x00020000) == 0  # what OWN_MOUNTS does: a user and mounts of its own
for name, text in maps.items():
    Path("/proc/self", name).write_text(text)
subprocess.run(["mount", "--make-rprivate", "/"], check=True)
subprocess.run(["mount", "-t", "tmpfs", "-o", "size=16k", "tmpfs", disk], check=True)
assert cli.main(["align", *flags, "--output_dir", str(run)]) == 2  # the tokenizer alone takes more
subprocess.run(["mount", "-o", "remount,size=600k", disk], check=True)
ending.free_disk = free_disk
assert cli.main(["align", *flags, "--output_dir", str(run)]) == 2
assert not list(Path(disk).iterdir())
ending.free_disk = lambda directory: 1 << 40  # the disk fills up after the start
assert cli.main(["align", *flags, "--output_dir", str(run)]) == 2
assert list(run.glob("checkpoints/*/manifest.json"))
subprocess.run(["mount", "-o", "remount,size=64m", disk], check=True)
assert cli.main(["align", *flags, "--output_dir", str(run), "--resume"]) == 0
shutil.copytree(run, Path(disk).parent / "copy")
"""
OWN_MOUNTS = ["unshare", "--map-root-user", "--mount"]


def test_a_run_resumes_exactly_after_a_full_disk(settings: dict[str, Any], whole: Path, tmp_path: Path) -> None:
    """The disk has space for one checkpoint, and later for more."""
    if not shutil.which("unshare") or subprocess.run([*OWN_MOUNTS, "true"], capture_output=True).returncode:
        pytest.skip("cannot mount a small disk here (no user namespaces)")
    disk = tmp_path / "disk"
    disk.mkdir()
    flags = [text for name, value in settings.items() for text in (f"--{name}", str(value))]
    done = run_forked(("-c", FULL), disk, *flags, "--save_every_n_iterations", "1")
    assert done.returncode == 0, done.stderr[-3000:]
    errors = [line for line in done.stderr.splitlines() if "error:" in line]
    run = disk / "run"
    start = "raft align: error: --output_dir: "
    assert errors[0] == f"{start}models and plots cannot be saved in {run} (No space left on device)."
    assert errors[1].startswith(f"{start}got {run} with 0.6 MiB of disk space, expected at least ")
    assert errors[2].startswith("raft align: error: No space left on device (")
    assert errors[2].endswith("Fix this. A training run then continues with --resume.")
    assert len(errors) == 3
    assert differences(whole, tmp_path / "copy") == []


def test_deleted_and_corrupt_files(run: Run, whole: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Work without journal or checkpoint is repeated; a corrupt checkpoint is replaced by the previous one."""
    directory = tmp_path / "run"

    steps = counted(monkeypatch, Engine, "train_step", 3, _die)
    assert run(save_steps=2, save_total_limit=2) == 130
    assert [path.name for path in (directory / "checkpoints").iterdir()] == ["000000-000002"]
    shutil.rmtree(directory / "journal")  # which the checkpoint needs
    steps[0] = -4  # interrupted next in the 3rd step of the second iteration
    assert run("--resume", save_steps=2, save_total_limit=2) == 130
    assert [path.name for path in complete_checkpoints(directory / "checkpoints")] == ["000001", "000001-000006"]
    os.truncate(directory / "checkpoints/000001-000006/state.json", 10)
    assert run("--resume", save_total_limit=1) == 0
    damaged = ["000000-000002.damaged", "000001-000006.damaged"]
    assert sorted(path.name for path in (directory / "checkpoints").iterdir()) == [*damaged, "000002"]
    for name in damaged:
        shutil.rmtree(directory / "checkpoints" / name)
    assert differences(whole, directory) == []


def test_a_finished_run_resumes_and_other_settings_are_refused(
    run: Run, whole: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    shutil.copytree(whole, tmp_path / "run")
    assert run("--resume", temperature=0.1) == 2
    message = "raft align: error: --temperature: the original run used 1.0, got 0.1;"
    assert capsys.readouterr().err.startswith(message)
    assert run("--resume", logging_steps=2) == 0
    assert differences(whole, tmp_path / "run") == []


def test_a_complete_run_is_not_repeated(
    run: Run,
    in_second_iteration: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """Its only checkpoint was from within an iteration, which needs the journal."""
    directory, rare = shutil.copytree(in_second_iteration, tmp_path / "run"), LEAN | {"save_every_n_iterations": 0}
    steps = counted(monkeypatch, Engine, "train_step", -1, _die)
    assert run("--resume", **rare) == 0
    assert list((directory / "checkpoints").iterdir()) == []
    assert steps == [2]
    (directory / "report.html").touch()  # which the tests do not write
    capsys.readouterr()
    assert run("--resume", "auto", **rare) == 0
    assert "is complete" in "".join(capsys.readouterr())
    assert steps == [2]


@pytest.mark.usefixtures("in_chunks")
def test_steps_taken_are_saved_whenever_the_run_is_stopped(
    run: Run, whole: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Stopped in the second iteration's sampling, and in the evaluation after it; no checkpoint was due."""
    rare = {"save_every_n_iterations": 5}
    steps = counted(monkeypatch, Engine, "train_step", -1, _die)
    for at in (1 + 3 + 2, 1 + 3 + 3 + 1):
        counted(monkeypatch, NativeBackend, "generate", at, lambda: signal.raise_signal(signal.SIGTERM))
    for iteration in (1, 2):
        assert run("--resume", "auto", **rare) == 143
        assert [path.name for path in (tmp_path / "run/checkpoints").iterdir()] == [f"00000{iteration}"]
        assert steps == [4 * iteration]
    assert run("--resume", **rare) == 0
    assert steps == [8], "none is repeated"
    assert differences(whole, tmp_path / "run") == []


@pytest.mark.usefixtures("in_chunks")
def test_a_run_stopped_in_an_evaluation_asks_its_callback_later(
    settings: dict[str, Any], start: Callable[..., int], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[tuple[int, bool]] = []

    def enough(iteration: int, metrics: dict[str, Any]) -> bool:
        asked.append((iteration, {"reward/all_mean", "held_out/reward_mean"} <= metrics.keys()))
        return True

    flags = settings | LEAN | {"eval_dataset_path": None, "eval_every_n_iterations": 1, "output_dir": tmp_path / "run"}
    counted(monkeypatch, NativeBackend, "generate", 1 + 3 + 1, lambda: signal.raise_signal(signal.SIGTERM))
    with pytest.raises(SystemExit):
        raft.align(on_iteration=enough, **flags)
    assert asked == []
    run = raft.align(on_iteration=enough, resume=True, **flags)
    assert asked == [(1, True)]
    assert run.summary["num_iterations"] == 1


@pytest.mark.usefixtures("no_reports")
def test_a_callback_is_called_once_per_iteration(settings: dict[str, Any], tmp_path: Path) -> None:
    asked: list[int] = []

    def stopped_by_the_system(iteration: int, metrics: dict[str, Any]) -> None:
        asked.append(iteration)
        if len(asked) == 1:
            signal.raise_signal(signal.SIGTERM)

    flags = settings | LEAN | {"output_dir": tmp_path / "run", "raft_batch_size": 1}
    with pytest.raises(SystemExit):
        raft.align(on_iteration=stopped_by_the_system, **flags)
    raft.align(on_iteration=stopped_by_the_system, resume=True, **flags | {"num_raft_iteration": 1})
    assert asked == [1], "although the last policy is evaluated only now"


@pytest.mark.usefixtures("in_chunks")
def test_a_shortened_run_evaluates_its_last_policy(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Stopped at the start of the second iteration and shortened to the first one, which was not evaluated."""
    directory = tmp_path / "run"
    counted(monkeypatch, NativeBackend, "generate", 1 + 3 + 1, lambda: signal.raise_signal(signal.SIGTERM))
    assert run(**LEAN) == 143
    assert run("--resume", **LEAN, num_raft_iteration=1) == 0
    summary = json.loads((directory / "summary.json").read_text())
    assert summary["num_iterations"] == 1
    rows = [row for row in read_jsonl(directory / "metrics.jsonl") if "held_out/reward_mean" in row]
    assert [row["iteration"] for row in rows] == [0, 1]
    assert summary["held_out_reward"]["final"] == rows[1]["held_out/reward_mean"]
    assert (directory / "before_after.md").exists()


def test_a_lengthened_run_keeps_its_only_checkpoint_and_uses_the_new_schedule(
    run: Run, in_second_iteration: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Stopped while the second of two iterations trains, without a checkpoint after the first."""
    directory, rare = shutil.copytree(in_second_iteration, tmp_path / "run"), LEAN | {"save_every_n_iterations": 0}
    named = [path.name for path in (directory / "checkpoints").iterdir()]
    assert named == ["000001-000006"]
    assert run("--resume", **rare, num_raft_iteration=3) == 2
    assert "--num_raft_iteration: cannot change now: the only checkpoint (" in capsys.readouterr().err
    assert [path.name for path in (directory / "checkpoints").iterdir()] == named
    assert run("--resume", "--save_every_n_iterations", "1", **LEAN) == 0
    assert run("--resume", **LEAN, num_raft_iteration=3) == 0
    rates = [row["train/learning_rate"] for row in read_jsonl(directory / "metrics.jsonl") if "step" in row]
    first = 3e-3  # linear to 0 after 8 steps, and after 12 steps once the run is longer
    assert rates == pytest.approx([first * (1 - i / (8 if i < 8 else 12)) for i in range(12)])


def test_resuming_saves_the_best_policy_if_the_run_was_killed_before(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Killed after the checkpoint of the first iteration, the best one. Files of a second iteration are removed."""
    directory = tmp_path / "run"
    monkeypatch.setattr("raft.algorithms.loop.progress.decide", partial(first_is_best, decide))
    flags = LEAN | {"raft_batch_size": 1, "eval_every_n_iterations": 1}
    with interrupted("export"):
        assert run(**flags) == 130
    assert [path.name for path in (directory / "checkpoints").iterdir()] == ["000001"]
    assert not (directory / "best").exists()
    shutil.copytree(directory / "iterations/0001", directory / "iterations/0002")
    shutil.copy(directory / "held_out/0001.jsonl", directory / "held_out/0002.jsonl")
    assert run("--resume", **flags, num_raft_iteration=1) == 0
    best, final = ((directory / name / "model.safetensors").read_bytes() for name in ("best", "final"))
    assert best == final
    assert [path.name for path in (directory / "iterations").iterdir()] == ["0001"]
    assert sorted(path.name for path in (directory / "held_out").iterdir()) == ["0000.jsonl", "0001.jsonl"]


def first_is_best(judge: Callable[..., Any], config: Any, evaluations: Any, *excluded: Any) -> Any:
    """Make the first iteration's policy the best."""
    return replace(judge(config, evaluations, *excluded), best_iteration=min(1, evaluations[-1].iteration))


def test_an_iteration_in_training_is_completed(run: Run, tmp_path: Path) -> None:
    """Resumed within the third iteration, with an early stopping that would have ended the run before it."""
    flags = {"num_raft_iteration": 4, "eval_every_n_iterations": 1, "early_stopping_patience": 1}
    flags |= LEAN | {"early_stopping_min_gain": 99, "raft_batch_size": 2, "discard_wrong": False}
    with interrupted("step", 5, signal.SIGTERM):
        assert run(**flags) == 143
    assert run("--resume", early_stopping="level", **flags) == 0
    assert max(row.get("step", 0) for row in read_jsonl(tmp_path / "run/metrics.jsonl")) == 6


def test_a_new_discard_rule_takes_effect_in_the_next_iteration(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Stopped while the second iteration trains, which is repeated from its start."""
    directory = tmp_path / "run"
    steps = counted(monkeypatch, Engine, "train_step", 6, lambda: signal.raise_signal(signal.SIGTERM))
    flags = LEAN | {"output_max_length": 8, "discard_unfinished": False, "inference_batch_size_per_device": 12}
    assert run(**flags) == 143
    assert [path.name for path in complete_checkpoints(directory / "checkpoints")] == ["000001", "000001-000006"]
    first = (directory / "iterations/0001/samples.jsonl").read_bytes()
    assert run("--resume", **flags, discard_shorter_than=4) == 0
    assert "--discard_shorter_than changed: the run keeps its training" in capsys.readouterr().out
    assert (directory / "iterations/0001/samples.jsonl").read_bytes() == first
    before, after = (read_jsonl(directory / f"iterations/000{i}/samples.jsonl") for i in (1, 2))
    assert not any(row["discarded"] for row in before)
    assert 0 < sum(bool(row["discarded"]) for row in after) < 12
    assert steps[0] > 8  # two steps of the second iteration are repeated
    assert [path.name for path in (directory / "checkpoints").iterdir()] == ["000002"]


@pytest.mark.usefixtures("in_chunks")
def test_batches_are_halved_when_memory_runs_out(
    run: Run, whole: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    """The samples are equal. Scores may differ in their last digits, since their batches differ."""

    pending, original = [True], reward_model.halve_on_oom

    def exhaust() -> None:
        raise torch.OutOfMemoryError("CUDA out of memory")

    def halve_on_oom(work: Callable[[range], list[Any]], num_rows: int, **options: Any) -> list[Any]:
        def once(rows: range) -> list[Any]:
            if num_rows == 5 and pending:
                pending.pop()
                exhaust()
            return work(rows)

        return original(once, num_rows, **options)

    counted(monkeypatch, native_backend, "generate", 1 + 2, exhaust)  # the first call is for the held-out responses
    monkeypatch.setattr(reward_model, "halve_on_oom", halve_on_oom)
    assert run() == 0
    said = capfd.readouterr().err
    assert said.count("out of memory with 5 responses per batch; retrying with 3.") == 1
    assert said.count("out of memory with 5 texts per batch; retrying with 3.") == 1
    for name in ("iterations/0001/samples.jsonl", "iterations/0002/samples.jsonl", "held_out/0002.jsonl"):
        rows = zip(read_jsonl(whole / name), read_jsonl(tmp_path / "run" / name), strict=True)
        for expected, found in rows:
            assert found.pop("reward") == pytest.approx(expected.pop("reward"), abs=1e-5)
            assert found.pop("low_reward") == pytest.approx(expected.pop("low_reward"), abs=1e-5)
            assert found.pop("scores") == pytest.approx(expected.pop("scores"), abs=1e-5)
            assert found == expected


def poisoned(monkeypatch: pytest.MonkeyPatch, steps: Callable[[int], bool]) -> None:
    """Make the loss NaN in some steps, numbered from 1."""

    def loss(model: Any, batch: Any) -> Any:
        found = anchored_loss(0.1, 6)(model, batch)
        factor = float("nan") if steps(getattr(model, "global_steps", -1) + 1) else 1.0
        return replace(found, loss=found.loss * factor)

    monkeypatch.setattr("raft.algorithms.raft.anchored_loss", lambda *settings: loss)


def test_a_run_resumes_exactly_after_a_nan_loss(
    run: Run, whole: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    directory = tmp_path / "run"
    with monkeypatch.context() as patched:
        poisoned(patched, lambda step: step == 6)
        assert run(save_steps=1) == 2
    file = directory / "nonfinite/step-000006.json"
    (line,) = [line for line in capsys.readouterr().err.splitlines() if "error:" in line]
    start = "raft align: error: step 6: the loss is not finite (loss nan): step skipped, rows written to "
    assert line.startswith(start + str(file))
    assert [row["step"] for row in read_jsonl(directory / "metrics.jsonl") if "step" in row] == [1, 2, 3, 4, 5]
    written, selected = json.loads(file.read_text()), read_jsonl(directory / "iterations/0002/selected.jsonl")
    (row,) = written["rows"]
    sample = selected[row["row"]]
    assert row["tokens"][-len(sample["response_tokens"]) :] == sample["response_tokens"]
    assert row["tokens_text"].endswith(sample["response"] + "<|im_end|>" * (sample["finish_reason"] == "eos"))
    assert (written["loss"], row["rank"], sum(row["loss_mask"])) == ("nan", 0, len(sample["response_tokens"]))
    assert 0 < row["loss"] < 20
    assert run("--resume", save_steps=0) == 0
    shutil.rmtree(directory / "nonfinite")
    assert differences(whole, directory) == []


def test_a_skipped_step_is_skipped_again_after_a_resume(
    start: Callable[..., int], conversations: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Killed after the skipped step and resumed from the checkpoint before it."""
    poisoned(monkeypatch, lambda step: step == 3)
    skipping = {"nonfinite_steps": "skip", "save_steps": 2, "replay_dataset_path": conversations}
    assert start(tmp_path / "whole/run", **skipping) == 0
    lines = {row["step"]: row for row in read_jsonl(tmp_path / "whole/run/metrics.jsonl") if "step" in row}
    assert lines[3]["train/loss"] is None
    assert [lines[step].get("train/skipped_steps") for step in range(1, 9)] == [None, None, *[1] * 6]
    counted(monkeypatch, Engine, "train_step", 4, _die)
    assert start(tmp_path / "run", **skipping) == 130
    assert start(tmp_path / "run", "--resume", **skipping) == 0
    assert differences(tmp_path / "whole/run", tmp_path / "run") == []
    written = json.loads((tmp_path / "run/nonfinite/step-000003.json").read_text())
    assert len(written["rows"]) == len(written["replayed"]) > 0


def test_consecutive_skipped_steps_are_counted_across_a_resume(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    poisoned(monkeypatch, lambda step: step in (1, 3, 4, 5))
    counted(monkeypatch, Engine, "train_step", 5, _die)
    skipping = {"nonfinite_steps": "skip", "max_nonfinite_steps": 3, "save_steps": 1}
    assert run(**skipping) == 130
    assert run("--resume", **skipping) == 2
    (line,) = [line for line in capsys.readouterr().err.splitlines() if "error:" in line]
    assert "step 5: the loss is not finite" in line
    assert "Stopping after 3 consecutive non-finite steps (--max_nonfinite_steps)." in line


def _die() -> None:
    raise KeyboardInterrupt


def test_stopped_while_responses_are_in_slots(run, whole, tmp_path, monkeypatch):
    from raft.rollout.decoding import drawing

    counted(monkeypatch, drawing, "draw_tokens", 6, lambda: signal.raise_signal(signal.SIGTERM))
    assert run() == 143
    assert run("--resume") == 0
    assert differences(whole, tmp_path / "run") == []
