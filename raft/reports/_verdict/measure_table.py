"""The table of a comparison, from its rows in JSON: the same cells for the screen, the pages and the model card."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

from raft.core.terminal import table
from raft.functional.statistics import MIN_PAIRS
from raft.onpolicy.metrics import skill_format
from raft.reports._verdict.measures import AT_EQUAL_LENGTH, UNCLEAR, Measure
from raft.reports.metrics_log import number

Row = Mapping[str, Any]


def number_format(row: Row) -> str:
    """Choose the format of a row's values before and after."""
    if row.get("is_fraction") or row["key"] == "length":
        return ".1%" if row.get("is_fraction") else ".1f"
    return ".2e" if 0 < max(abs(number(row.get(key))) for key in ("initial", "final")) < 0.01 else ".3f"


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
    form, is_fraction = number_format(row), bool(row.get("is_fraction"))
    initial, final, difference = (number(row.get(key)) for key in ("initial", "final", "difference"))
    scale, signed = (100, "+.1f") if is_fraction else (1, f"+{form}")
    if not is_fraction and 0 < abs(difference) < 0.001 and row.get("direction") != UNCLEAR:
        signed = "+.2e"  # a small but certain change
    change = "-" if math.isnan(difference) else f"{scale * difference:{signed}}" + " points" * is_fraction
    direction, count = row.get("direction"), row.get("num_prompts", 0)
    if row.get("ci95"):
        interval = " to ".join(format(scale * bound, signed) for bound in row["ci95"])
    else:
        interval = "all alike" if direction else "-"
    if direction is None and row.get("part") == AT_EQUAL_LENGTH and row["key"] != "distinct_2":
        direction = "these prompts cannot tell"
    elif direction is None and 0 < count < MIN_PAIRS:
        direction = f"too few prompts ({count})"
    label = f"  {row['part']}" if row.get("part") else row["label"]
    values = ("-" if math.isnan(value) else format(value, form) for value in (initial, final))
    return [label, *values, change, interval, direction or ""]
