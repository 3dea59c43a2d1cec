"""Responses that are stuck on one symbol or word, which is how a policy exploits a reward that counts it."""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Any

from raft.functional.text_features import FILLED, REPEATED
from raft.reports.metrics_log import number
from raft.rollout.samples import Sample

Alarms = Sequence[Mapping[str, Any]]
_LOOP = re.compile(r"(.{1,16}?)\1{7,}")
_LAYOUT = re.compile(r"""[\d&=_*.,:;~|+'"\[\]{}\u2500-\u259f-]+""")  # of tables, rulers, bars and arrays
_NUM_READ = 1500  # characters at the end of a response; a model rarely leaves a loop
_FILLED, _SHORTEST = 1 / 3, 16  # the fraction and the number of the characters that a loop must take
_LONGEST_RULER, _GRID_LINES, _BLANK_LINES = 120, 4, "\n" * 32


def is_stuck(sample: Sample) -> bool:
    """Whether a third of an answer is one symbol, emoji, or a short text in a loop, or it is cut off in such a loop."""
    if _BLANK_LINES in sample.response:
        return True
    answer = sample.reading.answer or sample.response
    return is_stuck_text(answer[-_NUM_READ:], sample.finish_reason == "length")


@lru_cache(maxsize=1 << 12)  # the summary, the verdict, the cards and the page compare the same texts
def is_stuck_text(text: str, is_cut_off: bool) -> bool:
    """Do the same for a text."""
    is_grid = len({*text.splitlines()}) >= _GRID_LINES  # such as a map, or rows of stars
    text = "".join(text.split())
    loops = [*_LOOP.finditer(text)]
    if any(_never_ends(loop, is_cut_off) for loop in loops):
        return True
    too_many = max(_SHORTEST, _FILLED * len(text))
    num_in_loops = sum(len(loop[0]) for loop in loops if not _is_layout(loop))
    if num_in_loops >= too_many:
        return True
    return not is_grid and _count_most_frequent_symbol(text) >= too_many


def _never_ends(loop: re.Match[str], is_cut_off: bool) -> bool:
    whole, unit = loop.group(0, 1)
    ends_the_text = len(loop.string) - loop.end() < len(unit)
    if not ends_the_text:
        return False
    return is_cut_off or len(whole) > _LONGEST_RULER


def _is_layout(loop: re.Match[str]) -> bool:
    whole, unit = loop.group(0, 1)
    return bool(_LAYOUT.fullmatch(unit)) and len(whole) <= 2 * _LONGEST_RULER


def _count_most_frequent_symbol(text: str) -> int:
    """Count all emoji as one symbol."""
    symbols = Counter[str]()
    for character, count in Counter(text).items():
        category = unicodedata.category(character)
        is_symbol = category.startswith(("P", "S"))
        if is_symbol and not _LAYOUT.fullmatch(character):
            symbols["emoji" if category == "So" else character] += count
    return max(symbols.values(), default=0)


def rise_in_training(alarms: Alarms) -> float:
    """Return the rise in the fraction of training samples that the drift watch found filled or repetitive."""
    of_shapes = (alarm for alarm in alarms if alarm.get("kind") == "shape")
    of_loops = (alarm for alarm in of_shapes if alarm.get("feature") in (FILLED, REPEATED))
    unexplained = (alarm for alarm in of_loops if not alarm.get("by_checker"))
    return max([0.0, *(number(alarm.get("share_now")) - number(alarm.get("share_start")) for alarm in unexplained)])
