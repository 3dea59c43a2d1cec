"""Read the metrics.jsonl of a run, by iteration and by optimizer step.

An *iteration* samples responses, scores them and trains for several optimizer steps. Iteration 0 has the evaluation
before training. A *judge* scores the held-out responses in addition to the reward, and does not affect training.
"""

import math
import re
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from raft.core import text_files
from raft.core.errors import UserError

_MAX_POSITION = 2**53  # the report's JavaScript cannot represent larger integers


@dataclass
class Metrics:
    """The logged values by iteration and by optimizer step, in ascending order. Lines with the same number merge.

    Attributes:
        reward_is_verdict: whether the reward only repeats the accuracy, so that charts show the accuracy instead.
    """

    iterations: dict[int, dict[str, Any]] = field(default_factory=dict)
    steps: dict[int, dict[str, Any]] = field(default_factory=dict)
    reward_is_verdict: bool = False

    def keys(self, axis: str) -> list[str]:
        """List the keys that were logged by "iterations" or by "steps", in the order of their first use."""
        return [*dict.fromkeys(key for record in getattr(self, axis).values() for key in record)]

    def series(self, axis: str, key: str) -> tuple[list[int], list[float]]:
        """Return the iterations or steps (``axis``) at which ``key`` was logged, and its values; null becomes NaN."""
        records: dict[int, dict[str, Any]] = getattr(self, axis)
        positions = [position for position, values in records.items() if key in values]
        return positions, [number(records[position][key]) for position in positions]


def read_metrics(path: Path) -> Metrics:
    """Read metrics.jsonl; a missing file counts as empty.

    Lines with a ``step`` belong to that optimizer step, others to their ``iteration``. Later values replace earlier
    ones, as after a resume. An incomplete last line is ignored. See also :func:`_add_gains`.

    Raises:
        UserError: for any other line that is not a JSON object.
    """
    metrics = Metrics()
    lines = path.read_bytes().split(b"\n") if path.exists() else []
    for line_number, line in enumerate(lines, start=1):
        if not line.strip():
            continue
        location = f"{path}, line {line_number}"
        try:
            record = text_files.parse_json(line, location)
        except UserError:
            if line_number == len(lines):  # without a newline: still being written
                break
            raise
        if not isinstance(record, dict):
            raise UserError(f"{location}: found {type(record).__name__}, expected a JSON object.")
        for key, by_position in (("step", metrics.steps), ("iteration", metrics.iterations)):
            if key in record:
                position = _checked_position(record[key], key, location)
                by_position.setdefault(position, {}).update(record)
                break
    _add_gains(metrics.iterations)
    return Metrics(dict(sorted(metrics.iterations.items())), dict(sorted(metrics.steps.items())))


def _add_gains(iterations: dict[int, dict[str, Any]]) -> None:
    """Add ``gain/reward`` and each judge's ``gain/NAME`` to the records, if there are judges. Gains share one scale.

    A gain is the change since iteration 0 in units of the standard deviation over prompts at that time. If the reward
    rises while the judges fall, the reward is over-optimised (Gao et al. 2022, arXiv 2210.10760).
    """
    start = iterations.get(0, {})
    judges = [key.removesuffix("_mean") for key in start if re.fullmatch(r"held_out_judge/.+_mean", key)]
    if not judges:
        return
    for key in ("held_out/reward", *judges):  # "held_out_judge/helpful" gives "gain/helpful"
        mean = number(start.get(f"{key}_mean"))
        std = number(start.get(f"{key}_std")) or 1.0
        for record in iterations.values():
            if f"{key}_mean" in record:
                record[f"gain/{key.partition('/')[2]}"] = (number(record[f"{key}_mean"]) - mean) / std


def _checked_position(value: Any, key: str, where: str) -> int:
    """Validate and return a step or iteration number."""
    if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value < _MAX_POSITION:
        raise UserError(f'{where}: "{key}": found {str(value)[:40]!r}, expected an integer >= 0.')
    return value


def number(value: Any) -> float:
    """Convert to float; NaN for anything except finite numbers."""
    return float(value) if isinstance(value, int | float) and abs(value) <= sys.float_info.max else math.nan


def has_number(values: Sequence[float]) -> bool:
    """Whether any value is finite."""
    return any(math.isfinite(value) for value in values)


HELD_OUT_METRICS = {
    "reward": "held_out/reward_mean", "kl": "held_out/kl", "entropy": "held_out/entropy",
    "distinct_2": "held_out/distinct-2", "length": "held_out/length_mean", "eos_share": "held_out/eos_share",
}  # fmt: skip
TRAINING_PHASES = ("sampling", "scoring", "training")
"""The phases that count as training time. Evaluation, measuring and writing files cost the same for every method."""


def learning_curve(iterations: Mapping[int, Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return a run's held-out evaluations, each with the samples, seconds and peak memory used up to that point."""
    curve = []
    samples, seconds = 0, dict.fromkeys(TRAINING_PHASES, 0.0)  # running totals
    peak = None  # the latest logged peak
    for iteration, metrics in iterations.items():
        samples += metrics.get("samples/num", 0)
        peak = metrics.get("memory/peak_GiB", peak)
        seconds = {phase: spent + metrics.get(f"seconds/{phase}", 0.0) for phase, spent in seconds.items()}
        if "held_out/reward_mean" in metrics:
            judges = {key: value for key, value in metrics.items() if key.startswith("held_out_judge/")}
            measured = {name: metrics.get(key) for name, key in HELD_OUT_METRICS.items()} | judges
            curve.append({"iteration": iteration, "samples": samples, "seconds": seconds, "peak_GiB": peak, **measured})
    return curve
