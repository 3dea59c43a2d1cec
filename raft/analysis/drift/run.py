"""The drift watch of a run: reads the samples of each iteration and writes ``iterations/0003/drift.json``."""

from __future__ import annotations

import shlex
from dataclasses import asdict
from pathlib import Path
from typing import Any

from raft.analysis.drift.detector import DriftDetector
from raft.analysis.drift.records import Records
from raft.analysis.drift.text import one_line
from raft.core import json_file
from raft.onpolicy.config import DriftConfig
from raft.runs._stored_run import settings_of
from raft.runs.run_directory import RunDirectory

STATE = "drift_state.json"  # so that a resumed run need not analyse all earlier iterations


class RunDriftDetector:
    """Analyses the iterations of a run: from memory while it runs, else from its files."""

    def __init__(self, directory: RunDirectory, config: DriftConfig) -> None:
        self.directory, self.config = directory, config
        self.detector: DriftDetector | None = None

    def look(self, iteration: int) -> dict[str, Any]:
        """Analyse all iterations up to this one; write and return its ``drift.json``."""
        if self.detector is None or self.detector.iteration >= iteration:
            before = self.directory.path / "held_out/0000.jsonl"
            self.detector = DriftDetector(self.config, Records.read(before) if before.exists() else None)
            saved = self.directory.path / self.directory.iteration(iteration - 1) / STATE
            if saved.exists() and (state := json_file.read_object(saved)).get("settings") == asdict(self.config):
                self.detector.look(Records.read(samples_file(self.directory.path, 1)))
                self.detector.restore(state)
        for number in range(self.detector.iteration + 1, iteration + 1):
            path, written = samples_file(self.directory.path, number), self.directory.samples.get(number, ())
            report = self.detector.look(Records.read(path, written))
        self._keep_own_patterns([alarm["rule"] for alarm in report["alarms"] if alarm["rule"]])
        self.directory.write_json(f"{self.directory.iteration(iteration)}/drift.json", report)
        return report

    def _keep_own_patterns(self, rules: list[dict[str, Any]]) -> None:
        """Repeat the run's own patterns in the offered flags, since ``--discard_regex`` replaces them on resume."""
        rules = [rule for rule in rules if rule["flag"] == "discard_regex"]
        if not rules or not self.directory.has_run:
            return
        own = settings_of(self.directory.path).get("discard_regex", [])
        for rule in rules:
            patterns = dict.fromkeys([*own, rule["value"]])
            rule["command"] = " ".join(f"--discard_regex {shlex.quote(pattern)}" for pattern in patterns)

    def metrics_and_text(self, iteration: int) -> tuple[dict[str, float], str]:
        """Return an iteration's metrics and line; both are empty if disabled or on ranks that do not write."""
        if not self.directory.writes or not self.config.drift_false_alarms:
            return {}, ""
        report = self.look(iteration)
        assert self.detector is not None
        self.directory.write_json(f"{self.directory.iteration(iteration)}/{STATE}", self.detector.state())
        alarms = report["alarms"]
        metrics = {
            "drift/num_alarms": len(alarms),
            "drift/num_new_alarms": sum(alarm["first_iteration"] == iteration for alarm in alarms),
            "drift/largest_ratio": max((alarm["ratio"] for alarm in alarms), default=1.0),
        }
        return metrics, one_line(report)


def drift_summary(run: Path, num_iterations: int) -> dict[str, Any]:
    """Summarise a run: the ``iterations`` with an alarm, and the ``alarms`` of the last of them."""
    files = {i: run / f"iterations/{i:04d}/drift.json" for i in range(1, num_iterations + 1)}
    alarms = {i: json_file.read_object(path)["alarms"] for i, path in files.items() if path.exists()}
    iterations = [i for i in alarms if alarms[i]]
    keys = ("kind", "feature", "share_start", "share_now", "first_iteration", "by_checker")
    last = alarms[iterations[-1]] if iterations else []
    return {"iterations": iterations, "alarms": [{key: alarm[key] for key in keys if key in alarm} for alarm in last]}


def samples_file(run: Path, iteration: int) -> Path:
    return run / f"iterations/{iteration:04d}/samples.jsonl"
