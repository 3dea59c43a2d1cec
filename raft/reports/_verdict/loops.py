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
    answer = sample.reading.answer or sample.response
    return _BLANK_LINES in sample.response or is_stuck_text(answer[-_NUM_READ:], sample.finish_reason == "length")


@lru_cache(maxsize=1 << 12)  # the summary, the verdict, the cards and the page compare the same texts
def is_stuck_text(text: str, is_cut_off: bool) -> bool:
    """Do the same for a text."""
    is_grid = len({*text.splitlines()}) >= _GRID_LINES  # such as a map, or rows of stars
    text, filling = "".join(text.split()), Counter[str]()
    for loop in _LOOP.finditer(text):
        is_last = len(text) - loop.end() < len(loop[1])
        if is_last and (is_cut_off or len(loop[0]) > _LONGEST_RULER):
            return True
        if not _LAYOUT.fullmatch(loop[1]) or len(loop[0]) > 2 * _LONGEST_RULER:
            filling["loops"] += len(loop[0])
    for character, count in Counter("" if is_grid else text).items():
        category = unicodedata.category(character)
        if category[0] in "PS" and not _LAYOUT.fullmatch(character):
            filling["emoji" if category == "So" else character] += count
    return max(filling.values(), default=0) >= max(_SHORTEST, _FILLED * len(text))


def rise_in_training(alarms: Alarms) -> float:
    """Return the rise in the fraction of training samples that the drift watch found filled or repetitive."""
    of_loops = (
        alarm for alarm in alarms if alarm.get("kind") == "shape" and alarm.get("feature") in (FILLED, REPEATED)
    )
    unexplained = (alarm for alarm in of_loops if not alarm.get("by_checker"))
    return max([0.0, *(number(alarm.get("share_now")) - number(alarm.get("share_start")) for alarm in unexplained)])
