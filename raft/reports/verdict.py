"""The verdict of an on-policy run: whether training helped, at what cost, which model to use, and what to do next.

The rules are in ``raft.reports._verdict.onpolicy``. ``summary.json`` stores the result, which names no path, so that
a run can move and its card can be published. ``raft.reports.verdict_text`` formats it for each reader.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from raft.analysis.drift.run import drift_summary
from raft.reports._verdict.history import History
from raft.reports._verdict.onpolicy import OnPolicyResults
from raft.reports.metrics_log import read_metrics
from raft.rollout.samples import Sample, read_samples
from raft.runs._stored_run import settings_and_sources

Verdict = dict[str, Any]
"""docs/run_directory.md lists the keys."""
_Metrics = Mapping[int, Mapping[str, Any]]

_TEXT_KEYS = ("outcome", "use", "next_step", "finding")


def decide_verdict(
    initial: Sequence[Sample],
    final: Sequence[Sample],
    best: Sequence[Sample],
    metrics: _Metrics,
    stopped_by: str | None = None,
    *,
    settings: Mapping[str, Any] | None = None,
    alarms: Sequence[Mapping[str, Any]] = (),
    prompts: Mapping[str, int] | None = None,
    best_iteration: int | None = None,
) -> Verdict:
    """Decide the verdict of a run from its records.

    Args:
        initial, final: the held-out responses before and after training.
        best: those of ``best/``; empty unless it is an earlier model than ``final/``.
        metrics: by iteration, up to the last one.
        stopped_by: the rule that ended the run early, if any.
        settings: the run's flags, which name its rewards, its judges and its limits.
        alarms: those of the drift watch at the end of the run.
        prompts: the ``num_drawn`` of the run's ``num_available`` training prompts.
        best_iteration: that of ``best``, whose metrics say how far it has moved.
    """
    return OnPolicyResults(
        initial_samples=initial,
        final_samples=final,
        best_samples=best,
        best_iteration=best_iteration or 0,
        history=History(metrics, settings or {}),
        stopped_by=stopped_by,
        alarms=alarms,
        prompts=prompts or {},
    ).verdict()


def verdict_of_run(run: Path, summary: Mapping[str, Any]) -> Verdict | None:
    """Return the verdict in a run's summary, or decide it from the run's files.

    A stored run may have none, or one that has not weighed the costs. Returns None for a run with neither a
    verdict nor held-out responses before and after training.
    """
    stored = _stored_verdict(summary)
    has_weighed_costs = stored is not None and isinstance(stored.get("costs"), list)
    if has_weighed_costs:
        return stored
    return _verdict_from_files(run, summary) or stored


def _stored_verdict(summary: Mapping[str, Any]) -> Verdict | None:
    stored = summary.get("verdict")
    if not isinstance(stored, dict):
        return None
    has_texts = all(isinstance(stored.get(key), str) for key in _TEXT_KEYS)
    is_complete = has_texts and isinstance(stored.get("notes"), list)
    return dict(stored) if is_complete else None


def _verdict_from_files(run: Path, summary: Mapping[str, Any]) -> Verdict | None:
    initial, final = _responses(run, 0), _responses(run, summary.get("num_iterations"))
    if not initial or not final:
        return None
    last, best, stopped = summary["num_iterations"], summary.get("best_iteration"), summary.get("stopped")
    logged = read_metrics(run / "metrics.jsonl").iterations
    return decide_verdict(
        initial,
        final,
        best=[] if best in (0, last) else _responses(run, best),
        metrics={iteration: row for iteration, row in logged.items() if iteration <= last},
        stopped_by=stopped.get("rule") if isinstance(stopped, dict) else None,
        alarms=_recent_alarms(run, last),
        settings=settings_and_sources(run),
        prompts=summary.get("prompts"),
        best_iteration=best,
    )


def _responses(run: Path, iteration: object) -> list[Sample]:
    if not isinstance(iteration, int):
        return []
    file = run / f"held_out/{iteration:04d}.jsonl"
    return list(read_samples(file)) if file.is_file() else []


def _recent_alarms(run: Path, last_iteration: int) -> Sequence[Mapping[str, Any]]:
    drift = drift_summary(run, last_iteration)
    is_recent = drift["iterations"] and drift["iterations"][-1] >= last_iteration - 1
    return drift["alarms"] if is_recent else []
