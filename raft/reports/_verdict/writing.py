"""Find the harm that SFT or DPO has done to a model's writing, which its held-out loss does not show."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from statistics import fmean
from typing import Any

from raft.functional._outcome import BETTER, UNKNOWN, outcome_of
from raft.functional.statistics import mean_interval, plausible_range
from raft.reports._verdict.balance import FAR, FAR_PER_TOKEN, MOSTLY

MOST_FORGETTING = 5.0  # factor on the perplexity of general text; benchmarks/rates.md has that of good runs
LEAST_ROWS = 8  # fewer say nothing
_RUINOUS_KL = 0.5  # nats per token; benchmarks/verdicts.md has that of good and of ruined runs
_RUINOUS_LOSS = 2.0  # nats per token by which the chosen responses have become less likely
_NEARLY_ALL = 0.75  # of the responses
_FEWER_EXACT, _FEWEST_LOST = 0.05, 4  # the fraction and the number of the labels
_STILL_STOPPING = 0.25  # of the ends at which the initial model stopped


@dataclass(frozen=True)
class Harm:
    """A cost. Its ``text`` completes "The model ...". A severe one overrules a better ranking of pairs."""

    key: str
    text: str
    is_severe: bool


def harms(check: Mapping[str, Any], metrics: Mapping[str, float]) -> list[Harm]:
    """List the costs in a summary's ``check`` and in the last evaluation, the gravest first."""
    found = [*_broken(check), *_distance(check, metrics), *_forgetting(check), *_stopping(check), *_labels(check)]
    return sorted(found, key=lambda harm: not harm.is_severe)


def has_forgotten(check: Mapping[str, Any]) -> bool:
    """Whether general text has become far less likely, or has no probability any more."""
    return not check.get("forgetting", 1.0) <= MOST_FORGETTING


def has_collapsed(check: Mapping[str, Any]) -> bool:
    """Whether nearly all responses have turned into loops, or into nothing."""
    return any(_has_spread(check, habit, _NEARLY_ALL) for habit in ("repeating", "empty"))


def is_far(metrics: Mapping[str, float]) -> bool:
    """Whether an evaluation has found a KL that RAFT's verdict would name."""
    return metrics.get("kl_response", 0.0) >= FAR and metrics.get("kl", 0.0) >= FAR_PER_TOKEN


def _rise_in_loss(check: Mapping[str, Any]) -> float:
    """Return the change for the chosen responses. A model that moves towards them may move far without ruin."""
    before, after = check.get("chosen_loss", (0.0, 0.0))
    return after - before if math.isfinite(after) else math.inf


def _broken(check: Mapping[str, Any]) -> Iterator[Harm]:
    for key, habit in (("repeating", "repeats itself in"), ("empty", "writes nothing in")):
        before, after = check.get(key, ((), ()))
        if _has_spread(check, key):
            yield Harm(key, f"{habit} {sum(after)} of {len(after)} greedy responses ({sum(before)} before)", True)


def _has_spread(check: Mapping[str, Any], habit: str, least: float = MOSTLY) -> bool:
    """Whether a habit has risen measurably, and by this fraction of the responses."""
    rises = [float(new) - float(old) for old, new in zip(*check.get(habit, ()), strict=True)]
    if not rises:
        return False
    outcome = outcome_of(plausible_range(mean_interval(rises), fmean(rises), len(rises)))
    if outcome == UNKNOWN:
        return len(rises) > 1 and fmean(rises) == 1
    return outcome == BETTER and fmean(rises) >= least


def _distance(check: Mapping[str, Any], metrics: Mapping[str, float]) -> Iterator[Harm]:
    rise = _rise_in_loss(check)
    if rise >= _RUINOUS_LOSS:
        before, after = check["chosen_loss"]
        text = f"no longer writes like the chosen responses: their loss rose from {before:.2f} to {after:.2f} per token"
        yield Harm("chosen_loss", text, True)
    if is_far(metrics):
        has_lost_its_way = rise > 0 or has_forgotten(check) or any(_stopping(check))
        kl = f"a KL of {metrics['kl_response']:.0f} nats per response, and {metrics['kl']:.2g} per token"
        yield Harm("kl", f"has moved far from its start ({kl})", metrics["kl"] >= _RUINOUS_KL and has_lost_its_way)


def _forgetting(check: Mapping[str, Any]) -> Iterator[Harm]:
    if has_forgotten(check):
        yield Harm("forgetting", "has forgotten much of what it knew", _rise_in_loss(check) > 0)


def _stopping(check: Mapping[str, Any]) -> Iterator[Harm]:
    before, total = check.get("num_stops_before", 0), check.get("num_ends", 0)
    had_the_habit = total >= LEAST_ROWS and before >= total / 2
    has_lost_it = had_the_habit and check["num_stops"] <= _STILL_STOPPING * before
    if has_lost_it or _has_spread(check, "endless"):
        yield Harm("finished", "often writes on where it used to stop", False)


def _labels(check: Mapping[str, Any]) -> Iterator[Harm]:
    before, after, total = check.get("chosen_labels", (0, 0, 1))
    if before - after >= max(_FEWEST_LOST, _FEWER_EXACT * total):
        yield Harm("accuracy", f"writes only {after} of {total} chosen labels exactly ({before} before)", True)
