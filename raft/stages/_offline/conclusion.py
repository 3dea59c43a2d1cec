"""End a run on fixed rows with its verdict."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

from raft.core import distributed, json_file
from raft.engine.engine import Engine
from raft.engine.export import export_again
from raft.reports._supervised import screen_examples
from raft.reports._verdict.held_out_rows import HeldOutRows
from raft.reports._verdict.offline import OfflineRun
from raft.reports.verdict_text import screen_verdict
from raft.runs.run_directory import RunDirectory
from raft.stages._learning_rate import usual_rate
from raft.stages._offline.checkpoints import delete_precaution
from raft.stages._offline.progress import Progress
from raft.stages.common import finish_run


def conclude(
    run: RunDirectory, config: Any, engine: Engine, progress: Progress, rows: HeldOutRows, results: dict[str, Any]
) -> None:
    """Finish the run with its verdict and a stage's own ``results``; after ``final/`` is written."""
    summary, has_card = {"num_steps": engine.num_steps} | results, run.command == "reward"
    if progress.exported_best:
        summary |= {"best_step": progress.exported_best, "best": progress.evaluations.get(progress.exported_best, {})}
    if progress.stopped:
        summary["stopped"] = progress.stopped
    if distributed.is_main():
        settings = vars(config.data) | vars(config.training) | vars(config.stopping)
        settings["usual_rate"] = usual_rate(config)
        rows = replace(rows, by_step=progress.by_row)
        summary["verdict"] = OfflineRun(run.command, summary, progress.evaluations, settings, rows).verdict()
        if 0 < progress.exported_best == engine.num_steps and not has_card:  # so that they share their weights
            export_again(run.path / "final", run.path / "best")
    finish_run(run, engine, summary, has_card=has_card)
    if distributed.is_main() and not progress.stopped:
        delete_precaution(run.path)


def print_verdict(run: Path) -> None:
    """Print a finished run's examples and its verdict. Users act on the last lines, so print nothing after this."""
    if distributed.is_main():
        summary = json_file.read_object(run / "summary.json")
        print("", *screen_examples(summary), screen_verdict(run, summary), sep="\n")
