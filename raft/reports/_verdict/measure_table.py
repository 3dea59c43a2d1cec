"""The table of a comparison, from its rows in JSON: the same cells for the screen, the pages and the model card."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

from raft.core.terminal import table
from raft.functional.statistics import MIN_PAIRS
from raft.onpolicy._measuring.metrics import skill_format
from raft.reports._verdict.measures import AT_EQUAL_LENGTH, UNCLEAR, Measure
from raft.reports.changes import Change, describe_course
from raft.reports.metrics_log import number

Row = Mapping[str, Any]


def number_format(row: Row) -> str:
    """Choose the format of a row's values before and after."""
    if row.get("is_fraction"):
        return ".1%"
    if row["key"] == "length":
        return ".1f"
    largest = max(abs(number(row.get(key))) for key in ("initial", "final"))
    return ".2e" if 0 < largest < 0.01 else ".3f"


def change_of(measure: Measure) -> Change:
    """Convert a row to the form of ``raft.reports.changes``."""
    return {key: getattr(measure, key) for key in ("initial", "final", "difference", "ci95", "num_prompts")}


def course(measure: Measure, form: str | None = None) -> str:
    """Say how a row went, as in ``rose from 0.100 to 0.300``."""
    return describe_course(change_of(measure), form or number_format(vars(measure)))


def skill_rows(skills: Mapping[str, Mapping[str, float]]) -> list[dict[str, Any]]:
    """Convert the ``initial`` and ``final`` value of each benchmark. Only these means are known, and no interval."""
    rows = []
    for name, values in skills.items():
        initial, final = values["initial"], values["final"]
        is_fraction = "%" in skill_format(name, max(initial, final))
        rows.append(Measure(f"skills/{name}", name, initial, final, final - initial, is_fraction=is_fraction).as_json())
    return rows


def cells(rows: Sequence[Row], title: str = "", names: Sequence[str] = ("before", "after")) -> list[list[str]]:
    """Format a header and the rows. The label of a row about a part of the prompts is indented."""
    return [[title, *names, "change", "95% interval", ""], *map(_cells, rows)]


def laid_out(formatted: Sequence[Sequence[str]]) -> str:
    """Lay :func:`cells` out as plain text, with the direction in words at the end of each line."""
    lines = table([row[:-1] for row in formatted]).split("\n")
    return "\n".join(f"{line}  {row[-1]}".rstrip() for line, row in zip(lines, formatted, strict=True))


def _cells(row: Row) -> list[str]:
    label = f"  {row['part']}" if row.get("part") else row["label"]
    return [label, _value(row, "initial"), _value(row, "final"), _change(row), _interval(row), _direction(row)]


def _value(row: Row, key: str) -> str:
    value = number(row.get(key))
    return "-" if math.isnan(value) else format(value, number_format(row))


def _change(row: Row) -> str:
    difference = number(row.get("difference"))
    if math.isnan(difference):
        return "-"
    unit = " points" if row.get("is_fraction") else ""
    return _signed(row, difference) + unit


def _interval(row: Row) -> str:
    if row.get("ci95"):
        return " to ".join(_signed(row, bound) for bound in row["ci95"])
    return "all alike" if row.get("direction") else "-"


def _signed(row: Row, difference: float) -> str:
    if row.get("is_fraction"):
        return f"{100 * difference:+.1f}"
    is_tiny = 0 < abs(number(row.get("difference"))) < 0.001
    if is_tiny and row.get("direction") != UNCLEAR:
        return f"{difference:+.2e}"
    return f"{difference:+{number_format(row)}}"


def _direction(row: Row) -> str:
    if row.get("direction") is not None:
        return str(row["direction"])
    if row.get("part") == AT_EQUAL_LENGTH and row["key"] != "distinct_2":
        return "these prompts cannot tell"
    if 0 < row.get("num_prompts", 0) < MIN_PAIRS:
        return f"too few prompts ({row['num_prompts']})"
    return ""
