"""The files that describe a finished run, on rank 0. Of them, only summary.json can fail the run."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from raft.core import distributed
from raft.core._extras import extra
from raft.engine._keeping import after_final
from raft.models._export_check import recorded_faults
from raft.reports.verdict_text import screen_verdict
from raft.runs.files import write_json


def write_reports(
    run: Path,
    summary: Mapping[str, Any],
    skip: Collection[str],
    *,
    draw: Callable[[], object] = lambda: None,
    has_card: bool = False,
) -> str:
    """Write the summary, the plots, the model cards and the page. Return the page's path, or why there is none."""
    summary = _with_faults(run, summary)
    _write_summary(run, summary)
    if "report" not in skip:
        with extra("plotting"):
            draw()
    for name in ("final", "best"):
        if not has_card and (run / name).is_dir():
            with extra(f"the model card of {name}/"):
                from raft.reports.model_card import write_card

                write_card(run, name)
    reason = "--skip report"
    if "report" not in skip:
        with extra("report.html") as page:
            from raft.reports.page.page import write_page

            return str(write_page([run]))
        reason = page.cause
    (run / "report.html").unlink(missing_ok=True)  # of an earlier end
    _write_summary(run, {**summary, "no_report": reason})
    return f"none ({reason})"


def _with_faults(run: Path, summary: Mapping[str, Any]) -> Mapping[str, Any]:
    """Let the verdict say what the check of the saved files has found."""
    if not (verdict := summary.get("verdict")):
        return summary
    found = {name: "; ".join(recorded_faults(run / name)) for name in ("final", "best")}
    notes = [f"Other programs may not load {name}/ as it was trained: {text}." for name, text in found.items() if text]
    return {**summary, "verdict": verdict | {"notes": [*dict.fromkeys([*notes, *verdict["notes"]])]}}


def _write_summary(run: Path, summary: Mapping[str, Any]) -> None:
    with distributed.alone():
        after_final(run, partial(write_json, run / "summary.json", summary), "summary.json")


def last_lines(run: Path, summary: Mapping[str, Any]) -> str:
    """Format the verdict, or say that there is none."""
    if summary.get("verdict"):
        with extra("the verdict"):
            return screen_verdict(run, _with_faults(run, summary))
    return f"verdict: none, because it failed. The last model is {run / 'final'}"
