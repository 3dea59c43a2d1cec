"""End a run on fixed rows with its verdict."""

from __future__ import annotations

from typing import Any

from raft.core import distributed
from raft.engine.engine import Engine
from raft.engine.export import export_again
from raft.reports._offline_verdict import OfflineRun
from raft.reports._supervised import screen_examples
from raft.reports.verdict_text import screen_verdict
from raft.runs.run_directory import RunDirectory
from raft.stages._checkpoints import delete_precaution
from raft.stages._learning_rate import usual_rate
from raft.stages._progress import Progress
from raft.stages.common import finish_run


def conclude(run: RunDirectory, config: Any, engine: Engine, progress: Progress, results: dict[str, Any]) -> None:
    """Print the verdict, and finish the run with it and a stage's own ``results``; after ``final/`` is written."""
    summary, has_card = {"num_steps": engine.num_steps} | results, run.command == "reward"
    if progress.exported_best:
        summary |= {"best_step": progress.exported_best, "best": progress.evaluations.get(progress.exported_best, {})}
    if progress.stopped:
        summary["stopped"] = progress.stopped
    if distributed.is_main():
        settings = vars(config.training) | vars(config.stopping) | {"usual_rate": usual_rate(config)}
        summary["verdict"] = OfflineRun(run.command, summary, progress.evaluations, settings).verdict()
        print(*screen_examples(summary), screen_verdict(run.path, summary), sep="\n")
        if 0 < progress.exported_best == engine.num_steps and not has_card:  # so that they share their weights
            export_again(run.path / "final", run.path / "best")
    finish_run(run, engine, summary, has_card=has_card)
    if distributed.is_main() and not progress.stopped:
        delete_precaution(run.path)
