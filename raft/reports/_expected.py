"""The answer that a checker expects, for a reader who judges its verdicts."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from raft.data._expected_calls import COLUMN as CALLS
from raft.data.nested_fields import field_at

_USUAL = ("answer", "solution", "ground_truth")  # columns, if no checker names one


def expected_in(columns: Mapping[str, Any], checked: str | None) -> Any:
    """Return the column that the checker reads, or else a usual one, also from verl's ``reward_model``."""
    if checked:
        return field_at(columns, checked)
    if CALLS in columns:
        return "no call" if columns[CALLS] == "[]" else columns[CALLS]
    nested = columns.get("reward_model")
    known = {**(nested if isinstance(nested, Mapping) else {}), **columns}
    return next((known[name] for name in _USUAL if known.get(name) is not None), None)


def as_text(answer: Any) -> str:
    """Write an object or a list as JSON, as a response would."""
    return json.dumps(answer, ensure_ascii=False, default=str) if isinstance(answer, dict | list) else str(answer)
