"""End a run on fixed rows with its verdict."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

from raft.core import distributed, json_file
from raft.core._extras import extra
from raft.engine._keeping import delete_precautions
from raft.engine.export import export_again
from raft.reports._supervised import screen_examples
from raft.reports._verdict.held_out_rows import HeldOutRows
from raft.reports._verdict.offline import OfflineRun
from raft.runs.run_directory import RunDirectory
from raft.stages._learning_rate import usual_rate
from raft.stages._offline.checks import Checks
from raft.stages._offline.progress import Progress
from raft.stages._reporting import last_lines
from raft.stages.common import finish_run


def conclude(
    run: RunDirectory, config: Any, checks: Checks, progress: Progress, rows: HeldOutRows, results: dict[str, Any]
) -> None:
    """Finish the run with its verdict and a stage's own ``results``; after ``final/`` is written."""
    engine = checks.engine
    summary, has_card = {"num_steps": engine.num_steps} | results, run.command == "reward"
    if distributed.is_main() and 0 < progress.exported_best == engine.num_steps and not has_card:
        with extra("sharing the weights of final/ with best/"):
            export_again(run.path / "final", run.path / "best")
    if checks.omitted:
        summary["omitted_checks"] = checks.omitted
    if progress.exported_best and (run.path / "best").is_dir():  # it may have given way to final/
        summary |= {"best_step": progress.exported_best, "best": progress.evaluations.get(progress.exported_best, {})}
    if progress.stopped:
        summary["stopped"] = progress.stopped
    if distributed.is_main():
        with extra("the verdict"):
            settings = vars(config.data) | vars(config.training) | vars(config.stopping)
            settings["usual_rate"] = usual_rate(config)
            rows = replace(rows, by_step=progress.by_row)
            verdict = OfflineRun(run.command, summary, progress.evaluations, settings, rows).verdict()
            for name, reason in checks.omitted.items():
                verdict["notes"].append(f"This verdict lacks {name}: {reason.rstrip('.')}.")
            summary["verdict"] = verdict
    finish_run(run, engine, summary, has_card=has_card, skip=config.run.skip)
    if distributed.is_main() and not progress.stopped:
        delete_precautions(run.path)


def print_verdict(run: Path) -> None:
    """Print a finished run's examples and its verdict. Users act on the last lines, so print nothing after this."""
    if distributed.is_main():
        summary = json_file.read_object(run / "summary.json")
        print("", *screen_examples(summary), last_lines(run, summary), sep="\n")
