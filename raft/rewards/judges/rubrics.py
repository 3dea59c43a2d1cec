"""Reads the criteria of a rubric, from a file or from a column of the prompts."""

from __future__ import annotations

import math
import re
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from raft.core import json_file
from raft.core.errors import UserError, brief
from raft.core.terminal import warn_once
from raft.data._printed import structured
from raft.rewards.judges.judge import read_text

MAX_CRITERIA = 50
TEXT_KEYS = ("criterion", "description", "requirement", "rubric_str", "rubric", "text", "question", "title", "name")
WEIGHT_KEYS = ("weight", "points")
LIST_KEYS = ("criteria", "rubric", "rubrics", "rubric_items")
_BULLET = re.compile(r"\s*(?:[-*\u2022]|\d+[.)])\s+")
_AVOIDS = re.compile(r"(?i)\b(does not|doesn't|avoids?|must not|should not)\b")
_WEIGHT = re.compile(r"(?i)\s*\(\s*weight[\s:=]*([^\sa-z()][^()]*)\)[\s.]*\Z")


@dataclass(frozen=True)
class Criterion:
    """A statement about a response. If it is true, the response gains the weight, which is negative for a fault."""

    text: str
    weight: float = 1.0


def read_rubric(file: str, flag: str) -> list[Criterion]:
    """Read a file of JSON, JSON lines, YAML, or text with a criterion on each line."""
    where, suffix = f"{flag}: {file}", Path(file).suffix.lower()
    value: Any = read_text(file, flag)
    if suffix == ".json":
        value = json_file.parse(value, where)
    elif suffix == ".jsonl":
        lines = enumerate(value.split("\n"), 1)
        value = [json_file.parse(line, f"{where}, line {number}") for number, line in lines if line.strip()]
    elif suffix in (".yaml", ".yml"):
        import yaml

        try:
            value = yaml.safe_load(value)
        except (yaml.YAMLError, ValueError, RecursionError) as error:
            raise UserError(f"{where}: {' '.join(str(error).split())[:200]}.") from None
    elif suffix not in (".txt", ".md", ""):
        raise UserError(f"{where}: expected a file that ends with .txt, .md, .json, .jsonl or .yaml.")
    return criteria_in(value, where)


def criteria_in(value: Any, where: str) -> list[Criterion]:
    """Read a list of texts or of objects, a mapping of texts to weights, or lines; UserError for anything else."""
    value = structured(value)
    if isinstance(value, str) and re.match(r"""\s*\[?\s*[\[{]\s*["'{]""", value):
        raise UserError(f"{where}: found {brief(value)}, expected valid JSON, or one criterion on each line.")
    if isinstance(value, dict):
        value = _items_of(value)
    items = _lines_of(value) if isinstance(value, str) else value
    if not isinstance(items, list) or not 0 < len(items) <= MAX_CRITERIA:
        found = f"{len(items)} criteria" if isinstance(items, list) else json_file.type_name(value)
        raise UserError(f"{where}: found {found}, expected 1 to {MAX_CRITERIA} criteria.")
    criteria = [_criterion(item, f"{where}, criterion {number}") for number, item in enumerate(items, 1)]
    if not any(criterion.weight for criterion in criteria):
        raise UserError(f"{where}: found only weights of 0, expected at least one other.")
    if any(one.weight < 0 and _AVOIDS.search(one.text) for one in criteria):
        warn_once(
            'a criterion such as "Does not ..." has a negative weight, so a response loses points if it is true. '
            "If the criterion describes good behaviour, make its weight positive"
        )
    return criteria


def _items_of(value: dict[Any, Any]) -> Any:
    """Find the criteria in a mapping: below one key, as the keys or the values, or the mapping itself."""
    if key := next((key for key in LIST_KEYS if isinstance(value.get(key), list)), None):
        return value[key]
    if any(isinstance(value.get(key), str) for key in TEXT_KEYS):
        return [value]
    return [one if isinstance(one, dict | str) else {"criterion": key, "weight": one} for key, one in value.items()]


def _lines_of(text: str) -> list[str]:
    """Split a text into its lines, without bullets and headings. An indented line continues an item of a list."""
    lines = [line for line in text.split("\n") if line.strip() and not line.startswith("#")]
    items, is_in_list = list[str](), False
    for line, following in zip(lines, [*lines[1:], ""], strict=False):
        if bullet := _BULLET.match(line):
            items.append(line[bullet.end() :])
        elif is_in_list and line[0].isspace():
            items[-1] += f" {line.strip()}"
            continue
        elif not (line.rstrip(" *").endswith(":") and _BULLET.match(following)):
            items.append(line)
        is_in_list = bool(bullet)
    return items


def _criterion(item: Any, where: str) -> Criterion:
    if isinstance(item, str):
        weighted = _WEIGHT.search(item.replace("\N{MINUS SIGN}", "-"))
        item = {"criterion": item[: weighted.start()], "weight": weighted[1]} if weighted else {"criterion": item}
    fields = {str(key).lower(): value for key, value in item.items()} if isinstance(item, dict) else {}
    text = next((fields[key].strip() for key in TEXT_KEYS if isinstance(fields.get(key), str) and fields[key]), "")
    if isinstance(more := fields.get("description"), str) and more.strip() not in text:
        text = f"{text}: {more.strip()}"
    if not text:
        raise UserError(f'{where}: found {brief(item)}, expected a text, or an object with "criterion" and "weight".')
    weight = next((fields[key] for key in WEIGHT_KEYS if fields.get(key) is not None), 1)
    with suppress(ValueError, TypeError, OverflowError):
        if math.isfinite(float(weight)):
            return Criterion(text, float(weight))
    raise UserError(f"{where}: found the weight {brief(weight)}, expected a number.")
