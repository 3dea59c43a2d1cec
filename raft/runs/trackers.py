"""Send a run's metrics to trackers, in addition to metrics.jsonl: TensorBoard always, W&B and trackio on request.

Each line of metrics.jsonl, a *record*, belongs to an optimizer step or to an iteration. An iteration's ``train/`` keys
are skipped: they are means over steps that are already logged, and a chart can have only one x axis.
"""

import importlib
import secrets
import shutil
import sys
import threading
import time
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from raft.core.errors import UserError
from raft.core.requirements import install_libraries
from raft.core.settings import flags_in, to_dict
from raft.runs.card_file import PUBLIC_SETTINGS
from raft.runs.files import read_jsonl, write_text
from raft.runs.run_directory import Tracker

HOSTED = ("wandb", "trackio")
# By default, W&B also collects the command line, the screen's output, local paths and the address of a git remote.
_ONLY_METRICS = {"console": "off", "x_disable_meta": True, "disable_git": True, "save_code": False}
Point = tuple[str, int, dict[str, float]]  # "step" or "iteration", its number, metrics by key


def check_trackers_installed(names: Iterable[str]) -> None:
    """Raise UserError if a requested tracker is not installed."""
    for name in names:
        if name in HOSTED and find_spec(name) is None:
            command = install_libraries(name)
            raise UserError(f"--report_to {name}: not installed. Run `{command}` or remove it from the list.")


def open_trackers(run: Path, names: Sequence[str], config: Mapping[str, Any]) -> list[Tracker]:
    """Open TensorBoard and the hosted trackers among ``names``; ``config`` is shown with the run's metrics."""
    hosted = [HostedTracker(name, run, config) for name in dict.fromkeys(names) if name in HOSTED]
    return [TensorBoard(run), *hosted]


def tracked_settings(config: Any) -> dict[str, dict[str, Any]]:
    """Select the settings that trackers may show, by group. Free text is excluded, as it may reveal private data."""
    tracked: dict[str, dict[str, Any]] = {}
    plain_values = to_dict(config)  # a tracker would show a subclass of int as text
    for group, flag, _ in flags_in(config):
        value = plain_values[group][flag.name]
        is_fixed_word = value in flag.choices.values()  # one of the flag's choices, such as "bf16"
        if flag.name in PUBLIC_SETTINGS or isinstance(value, int | float) or is_fixed_word:
            tracked.setdefault(group, {})[flag.name] = value
    return tracked


def point_of(record: Mapping[str, Any]) -> Point | None:
    """Extract the numeric metrics of a metrics.jsonl line, or None. An interval becomes two metrics.

    ``{"step": 3, "a/b": [1, 2]}`` gives ``("step", 3, {"a/b_low": 1.0, "a/b_high": 2.0})``.
    """
    axis = next((axis for axis in ("step", "iteration") if axis in record), None)
    if axis is None:
        return None
    metrics: dict[str, float] = {}
    for key, value in record.items():
        is_metric = "/" in key  # such as reward/all_mean, unlike time or step
        if not is_metric or (axis == "iteration" and key.startswith("train/")):
            continue
        if isinstance(value, list) and len(value) == 2:
            metrics |= {f"{key}_{end}": bound for end, bound in zip(("low", "high"), value, strict=True)}
        else:
            metrics[key] = value
    numbers = {key: float(value) for key, value in metrics.items() if isinstance(value, int | float)}
    return (axis, int(record[axis]), numbers) if numbers else None


@cache
def _silence_writer_thread() -> None:
    """Silence tracebacks of TensorBoard's thread, as on a full disk: the next flush raises the same error anyway."""
    original = threading.excepthook

    def hook(failure: threading.ExceptHookArgs) -> None:
        if not type(failure.thread).__module__.startswith("tensorboard."):
            original(failure)

    threading.excepthook = hook


class TensorBoard:
    """Event files in ``tensorboard/``, rebuilt from metrics.jsonl when a run is resumed so that both agree."""

    def __init__(self, run: Path) -> None:
        from tensorboard.summary.writer.event_file_writer import EventFileWriter

        _silence_writer_thread()
        shutil.rmtree(run / "tensorboard", ignore_errors=True)
        self._writer = EventFileWriter(str(run / "tensorboard"))
        if (run / "metrics.jsonl").exists():
            for record in read_jsonl(run / "metrics.jsonl"):
                self._add(record)
        self._writer.flush()

    def log(self, record: Mapping[str, Any]) -> None:
        """Write the metrics of a line and flush, for live viewing."""
        self._add(record)
        self._writer.flush()

    def close(self) -> None:
        self._writer.close()

    def _add(self, record: Mapping[str, Any]) -> None:
        from tensorboard.compat.proto.event_pb2 import Event
        from tensorboard.compat.proto.summary_pb2 import Summary

        point = point_of(record)
        if point is not None:
            _, number, metrics = point
            values = [Summary.Value(tag=key, simple_value=value) for key, value in metrics.items()]
            wall_time = record.get("time", time.time())
            self._writer.add_event(Event(wall_time=wall_time, step=number, summary=Summary(value=values)))


class HostedTracker:
    """W&B or trackio, which share an interface. An error after the start is printed once and disables the tracker."""

    def __init__(self, name: str, run: Path, config: Mapping[str, Any]) -> None:
        self.name, self._module = name, importlib.import_module(name)
        options: dict[str, Any] = {"project": "raft", "name": run.name, "config": dict(config), "resume": "allow"}
        try:
            if name == "wandb":
                options |= {"id": _run_id(run / "wandb_run_id"), "dir": str(run), "settings": _ONLY_METRICS}
            else:  # trackio.init continues any run of the same name
                options["name"] = f"{run.name}-{_run_id(run / 'trackio_run_id')[:6]}"
            self._module.init(**options)
        except Exception as error:  # no account, no network, ...: each has its own class
            raise UserError(f"--report_to {name}: {' '.join(str(error).split())[:300]}") from error
        self._is_enabled, self._defined_keys = True, set[str]()

    def log(self, record: Mapping[str, Any]) -> None:
        """Send the metrics of a line, including its step or iteration."""
        point = point_of(record)
        if point is None:
            return
        axis, number, metrics = point
        if self.name == "trackio":  # it reserves the key "step", so the number must be an argument
            self._call_library("log", metrics, step=number)
            return
        # W&B's built-in step must rise with every call, so each metric gets our step or iteration as its x axis.
        # The keys are declared one by one, because W&B picks any of several wildcard patterns that match a key.
        for key in sorted(metrics.keys() - self._defined_keys):
            self._call_library("define_metric", key, step_metric=axis)
        self._defined_keys |= metrics.keys()
        self._call_library("log", {axis: number, **metrics})

    def close(self) -> None:
        self._call_library("finish")

    def _call_library(self, action: str, *arguments: Any, **options: Any) -> None:
        """Call a function of the tracker's library. An error disables the tracker, but does not end the run."""
        if not self._is_enabled:
            return
        try:
            getattr(self._module, action)(*arguments, **options)
        except Exception as error:
            self._is_enabled = False
            print(f"{self.name} disabled for the rest of this run: {error}", file=sys.stderr)


def _run_id(file: Path) -> str:
    """Return the run's ID at a tracker. It is stored in the run directory, so a resumed run keeps its charts."""
    if not file.exists():
        write_text(file, secrets.token_hex(8))
    return file.read_text(encoding="utf-8")
