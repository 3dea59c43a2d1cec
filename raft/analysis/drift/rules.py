"""Discard rules against an alarm of the drift watch, tested on recorded responses, and example excerpts."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import islice
from typing import Any

from raft.analysis.drift.records import Finding, Records
from raft.functional.subsets import random_subset
from raft.functional.text_features import feature_patterns
from raft.rewards.discard_rules import DiscardConfig, discard_reason
from raft.rewards.source import Candidate

MAX_TRIED = 1000  # responses that a rule is tested on
MAX_CHARACTERS = 2_000_000  # of those responses, which a rule reads in full
BUDGET = 120_000_000  # characters that all rules of an iteration read together, in a few seconds
MIN_RULES = 5  # that are tried for an alarm, if any are
NUM_EXAMPLES = 3
EXCERPT = 60  # characters on each side of a match
# Text is ordinary if more than this fraction of the responses had it before training: a single word, and any other.
_COMMON_WORD, _COMMON = 0.05, 0.1


def add_rules(alarms: Sequence[Finding], now: Records, start: Records) -> None:
    """Give the first alarms their ``rule``, as many as the ``BUDGET`` allows."""
    cost = sum(len(one.response) + 1 for side in (now, start) for one in _candidates(side).values())
    num_rules = BUDGET // cost
    served = alarms[: num_rules // MIN_RULES]
    for alarm in served:
        alarm.rule = countering_rule(alarm, now, start, num_rules // len(served))


def countering_rule(
    alarm: Finding, now: Records, start: Records, max_rules: int | None = None
) -> dict[str, Any] | None:
    """Find the flag that discards the responses of an alarm but spares those at the start, such as headings with '#'.

    Returns:
        ``flag``, ``value`` (None for a switch), ``command`` as typed, and the fractions of discarded responses:
        ``caught`` (of those with the alarm), ``discards_now`` and ``discards_start`` (of all). None if no rule
        discards more responses now than at the start, and catches half of the alarm without banning ordinary text.
    """
    affected, tested = now.having(alarm.kind, alarm.feature), (_candidates(now), _candidates(start))
    tried = ((_try_rule(*rule, affected, *tested), limit) for rule, limit in islice(_rules(alarm), max_rules))
    rules = [rule for rule, limit in tried if rule["discards_start"] <= limit and rule["caught"] >= 0.5]
    best = max(rules, key=lambda rule: float(rule["discards_now"] - rule["discards_start"]), default=None)
    return best if best and best["discards_now"] > best["discards_start"] else None


def _rules(alarm: Finding) -> Iterator[tuple[tuple[str, Any], float]]:
    """Yield flags and values against an alarm, narrowest first, with the fraction of the start that each may hit."""
    if alarm.kind == "shape":
        yield from ((rule, 1.0) for rule in _shape_rules(alarm.feature))
    for kind, name in alarm.members:
        is_word = kind == "phrase" and " " not in name
        for pattern in feature_patterns(kind, name):
            yield ("discard_regex", pattern), 1.0 if kind == "shape" else _COMMON_WORD if is_word else _COMMON


def _shape_rules(shape: str) -> Iterator[tuple[str, Any]]:
    if shape == "empty":
        yield "discard_shorter_than", 1
    if shape == "incomplete":
        yield "discard_unfinished", None
    if match := re.fullmatch(r"under (\d+) characters", shape):
        yield "discard_shorter_than", int(match[1])
    if match := re.fullmatch(r"over (\d+) characters", shape):
        yield "discard_regex", rf"^[\s\S]{{{int(match[1]) + 1},}}"


def _try_rule(
    flag: str, value: Any, affected: Sequence[int], now: dict[int, Candidate], start: dict[int, Candidate]
) -> dict[str, Any]:
    setting: Any = [value] if flag == "discard_regex" else True if value is None else value
    config = replace(DiscardConfig(), **{flag: setting})
    discarded = {i: discard_reason(config, candidate) is not None for i, candidate in now.items()}
    caught = [discarded[i] for i in affected if i in discarded]
    num_at_start = sum(discard_reason(config, candidate) is not None for candidate in start.values())
    return {
        "flag": flag,
        "value": value,
        "command": f"--{flag}" if value is None else f"--{flag} {shlex.quote(str(value))}",
        "caught": sum(caught) / max(len(caught), 1),
        "discards_now": sum(discarded.values()) / len(now),
        "discards_start": num_at_start / len(start),
    }


def _candidates(records: Records) -> dict[int, Candidate]:
    """Choose the responses that rules are tested on, by index."""
    spaced = range(0, len(records.texts), -(-len(records.texts) // MAX_TRIED))
    chosen = (spaced[i] for i in random_subset([len(records.texts[i]) for i in spaced], MAX_CHARACTERS))
    return {i: Candidate.of_text(records.texts[i], finish_reason=records.finish_reasons[i]) for i in chosen}


def examples(alarm: Finding, records: Records) -> list[dict[str, Any]]:
    """Excerpts with the feature from responses to different prompts, selected ones first."""
    by_prompt: dict[str, int] = {}
    for i in sorted(records.having(alarm.kind, alarm.feature), key=lambda i: (not records.selected[i], i)):
        by_prompt.setdefault(records.prompts[i], i)
    return [
        {
            "prompt_id": records.prompts[i],
            "sample": records.rows[i] if records.rows else i,
            "selected": records.selected[i],
            "excerpt": excerpt(records.texts[i], feature_patterns(alarm.kind, alarm.feature)),
        }
        for i in list(by_prompt.values())[:NUM_EXAMPLES]
    ]


def excerpt(text: str, patterns: list[str]) -> str:
    """Text around the match of the first matching pattern; the beginning of the text if none matches."""
    match = next((match for match in (re.search(pattern, text) for pattern in patterns) if match), None)
    begin, end = (match.start(), min(match.end(), match.start() + EXCERPT)) if match else (0, EXCERPT)
    low, high = max(0, begin - EXCERPT), min(len(text), end + EXCERPT)
    return ("..." if low else "") + text[low:high] + ("..." if high < len(text) else "")
