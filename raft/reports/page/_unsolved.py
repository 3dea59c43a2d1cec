"""The page's list of unsolved training prompts."""

from __future__ import annotations

from typing import Any

from raft.reports._unsolved import FILE, Row, advice_on_unsolved, column_text, latest_unsolved
from raft.reports.page.records import Records
from raft.reports.page.texts import clipped


def unsolved_list(run: Records) -> dict[str, Any] | None:
    """Collect the latest unsolved prompts, and the number of all if the run has counted them."""
    rows = latest_unsolved(run.path)
    if not rows:
        return None
    total = run.summary.get("num_unsolved") if run.verdict else None
    return {"rows": [*map(_shown, rows)], "total": total, "file": FILE, "advice": advice_on_unsolved(run.config)}


def _shown(row: Row) -> dict[str, Any]:
    """Show a prompt by its last message, and omit the columns that are part of it."""
    question = row["prompt"][-1]["content"]
    columns = {name: column_text(value) for name, value in row["columns"].items()}
    return {
        "source": row["prompt_id"],
        "iteration": row["iteration"],
        "num_wrong": row["num_wrong"],
        "prompt": clipped(question)[0],
        "columns": [(name, text) for name, text in columns.items() if not _is_part_of(text, question)],
        "response": clipped(row["wrong_response"])[0],
        "reason": row["reason"],
    }


def _is_part_of(text: str, question: str) -> bool:
    """A short text may be the answer, and in the question by chance."""
    return len(text.split()) > 3 and text in question
