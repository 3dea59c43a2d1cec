"""Trackers: TensorBoard event files are read back; W&B and trackio are replaced by recording modules."""

import errno
import sys
import threading
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from raft.cli import main as cli
from raft.core.errors import UserError
from raft.runs import trackers
from raft.runs.files import write_jsonl
from raft.runs.run_directory import RunDirectory
from raft.runs.trackers import TensorBoard, check_trackers_installed, open_trackers, point_of

RECORDS: list[dict[str, Any]] = [
    {"time": 10.0, "iteration": 0, "held_out/reward_mean": -1.0, "held_out/reward_ci95": [-1.5, None]},
    {"time": 11.0, "step": 1, "train/loss": 2.0, "train/learning_rate": 2e-5},
    {"time": 12.0, "iteration": 1, "reward/all_mean": 0.5, "train/loss": 2.0, "reward/all_std": None},
]


def scalars(run: Path) -> dict[str, list[tuple[int, float, float]]]:
    board = EventAccumulator(str(run / "tensorboard"))
    board.Reload()
    return {
        tag: [(event.step, event.value, event.wall_time) for event in board.Scalars(tag)]
        for tag in board.Tags()["scalars"]
    }


def test_points_of_records() -> None:
    assert [point_of(record) for record in RECORDS] == [
        ("iteration", 0, {"held_out/reward_mean": -1.0, "held_out/reward_ci95_low": -1.5}),
        ("step", 1, {"train/loss": 2.0, "train/learning_rate": 2e-5}),
        ("iteration", 1, {"reward/all_mean": 0.5}),
    ]
    assert point_of({"note": "hello"}) is None
    assert point_of({"iteration": 3, "train/loss": 1.0, "drift/words": "many"}) is None


def test_tensorboard_reads_what_was_logged(tmp_path: Path) -> None:
    run = RunDirectory(tmp_path)
    run.trackers = open_trackers(tmp_path, ["tensorboard"], {})
    for record in RECORDS[:2]:
        run.log({key: value for key, value in record.items() if key != "time"})
    assert scalars(tmp_path)["train/loss"][0][:2] == (1, 2.0)  # during the run
    run.log(RECORDS[2])
    run.close()
    found = scalars(tmp_path)
    assert {tag: [point[:2] for point in points] for tag, points in found.items()} == {
        "held_out/reward_mean": [(0, -1.0)],
        "held_out/reward_ci95_low": [(0, -1.5)],
        "train/loss": [(1, 2.0)],
        "train/learning_rate": [(1, pytest.approx(2e-5))],
        "reward/all_mean": [(1, 0.5)],
    }
    assert found["reward/all_mean"][0][2] == 12.0
    assert run.trackers == []


def test_a_resumed_run_has_each_point_once(tmp_path: Path) -> None:
    """Points after the checkpoint were removed from metrics.jsonl; TensorBoard discards them, too."""
    (first,) = open_trackers(tmp_path, [], {})
    for number in range(4):
        first.log({"step": number, "train/loss": 100.0})
    first.close()
    write_jsonl(tmp_path / "metrics.jsonl", RECORDS[:2])
    (second,) = open_trackers(tmp_path, [], {})
    second.log({"step": 2, "train/loss": 1.0, "time": 20.0})
    second.close()
    assert scalars(tmp_path)["train/loss"] == [(1, 2.0, 11.0), (2, 1.0, 20.0)]


class Hosted(ModuleType):
    """Replaces wandb or trackio."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.__spec__ = ModuleSpec(name, None)
        self.calls: list[tuple[Any, ...]] = []
        self.broken = False

    def init(self, **options: Any) -> None:
        if self.broken:
            raise RuntimeError("no API key\nconfigured")
        self.calls.append(("init", options))

    def define_metric(self, pattern: str, step_metric: str) -> None:
        self.calls.append(("define", pattern, step_metric))

    def log(self, metrics: dict[str, float], **axis: int) -> None:
        if self.broken:
            raise ConnectionError("gone")
        self.calls.append(("log", metrics | axis))

    def finish(self) -> None:
        self.calls.append(("finish",))


@pytest.fixture
def hosted(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Hosted:
    module = Hosted(request.param)
    monkeypatch.setitem(sys.modules, request.param, module)
    return module


@pytest.mark.parametrize("hosted", ["wandb", "trackio"], indirect=True)
def test_a_hosted_tracker_gets_every_number_with_its_axis(hosted: Hosted, tmp_path: Path) -> None:
    name, config = hosted.__name__, {"run": {"seed": 3}}
    _, tracker = open_trackers(tmp_path / "mine", [name, name, "tensorboard"], config)
    for record in RECORDS:
        tracker.log(record)
    tracker.close()
    kind, options = hosted.calls[0]
    assert kind == "init"
    assert (options["project"], options["name"].split("-")[0], options["config"]) == ("raft", "mine", config)
    axis = "iteration" if name == "wandb" else "step"
    assert [call[1] for call in hosted.calls if call[0] == "log"] == [
        {axis: 0, "held_out/reward_mean": -1.0, "held_out/reward_ci95_low": -1.5},
        {"step": 1, "train/loss": 2.0, "train/learning_rate": 2e-5},
        {axis: 1, "reward/all_mean": 0.5},
    ]
    assert hosted.calls[-1] == ("finish",)
    defined = [call[1:] for call in hosted.calls if call[0] == "define"]
    wandb = [("held_out/reward_ci95_low", axis), ("held_out/reward_mean", axis), ("train/learning_rate", "step")]
    wandb += [("train/loss", "step"), ("reward/all_mean", axis)]
    assert defined == (wandb if name == "wandb" else [])


@pytest.mark.parametrize("hosted", ["wandb"], indirect=True)
def test_a_resumed_run_keeps_its_identity(hosted: Hosted, tmp_path: Path) -> None:
    for run in ("one", "one", "two"):
        open_trackers(tmp_path / run, ["wandb"], {})
    first, again, other = [call[1]["id"] for call in hosted.calls if call[0] == "init"]
    assert first == again != other


@pytest.mark.parametrize("hosted", ["wandb", "trackio"], indirect=True)
def test_a_tracker_that_cannot_start_is_an_error_and_one_that_breaks_is_disabled(
    hosted: Hosted, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    _, tracker = open_trackers(tmp_path, [hosted.__name__], {})
    hosted.broken = True
    for record in RECORDS:
        tracker.log(record)
    tracker.close()
    assert capsys.readouterr().err == f"{hosted.__name__} disabled for the rest of this run: gone\n"
    with pytest.raises(UserError, match=f"--report_to {hosted.__name__}: no API key configured"):
        open_trackers(tmp_path, [hosted.__name__], {})


def test_a_tracker_that_is_not_installed(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr("raft.runs.trackers.find_spec", lambda name: None)
    check_trackers_installed(["tensorboard"])
    monkeypatch.setattr(cli, "check_inputs", lambda config: None)
    for command in ("sft", "align", "reward"):
        arguments = ["--dataset_path", "absent.jsonl", "--report_to", "tensorboard", "trackio"]
        assert cli.main([command, *arguments]) == 2
        assert "--report_to trackio: not installed. Run `pip install trackio`" in capsys.readouterr().err


def test_an_error_of_tensorboards_thread_is_raised_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """On a full disk, its thread would print a traceback after the error of the run."""
    printed: list[object] = []
    monkeypatch.setattr(threading, "excepthook", printed.append)
    trackers._silence_writer_thread.cache_clear()
    board = TensorBoard(tmp_path)

    def full(data: bytes) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    def log() -> None:
        for step in range(9):
            board.log({"step": step, "train/loss": 1.0})

    board._writer._async_writer._writer.write = full
    with pytest.raises(OSError, match="No space left"):
        log()
    board._writer._async_writer._worker.join()
    assert printed == []
    other = threading.Thread(target=lambda: 1 / 0)
    other.start()
    other.join()
    assert len(printed) == 1
    trackers._silence_writer_thread.cache_clear()


@pytest.mark.parametrize("hosted", ["wandb"], indirect=True)
def test_a_hosted_tracker_gets_no_path_and_no_text(hosted: Hosted, tiny_model, conversations, tmp_path: Path) -> None:
    line = f"sft --model_name_or_path {tiny_model} --dataset_path {conversations} --output_dir {tmp_path / 'run'}"
    assert cli.main(f"{line} --system secret --max_steps 1 --skip checks report --report_to wandb".split()) == 0
    options = hosted.calls[0][1]
    flags = {name: value for group in options["config"].values() for name, value in group.items()}
    assert {"max_steps": 1, "use_lora": False, "template": "auto"}.items() <= flags.items()
    assert not [value for value in flags.values() if "secret" in str(value) or "/" in str(value)]
    assert {"console": "off", "x_disable_meta": True}.items() <= options["settings"].items()
