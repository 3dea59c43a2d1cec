"""Responses that are stuck on one symbol or word, which is how a policy exploits a reward that counts it."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Any

from raft.functional.text_features import FILLED, REPEATED
from raft.reports.metrics_log import number
from raft.rollout.samples import Sample

Alarms = Sequence[Mapping[str, Any]]
_LOOP = re.compile(r"(.{1,16}?)\1{7,}")
_LAYOUT = re.compile(r"""[\d=_*.,:;~|+'"()\[\]{}\u2500-\u257f-]+""")  # of tables, arrays and rulers
_NUM_READ = 400  # characters at the end of a response; a model rarely leaves a loop


def is_stuck(sample: Sample) -> bool:
    """Whether an answer has a symbol or a short text at least eight times in a row."""
    answer = sample.reading.answer or sample.response
    return _has_loop(answer[-_NUM_READ:], sample.finish_reason == "length")


@lru_cache(maxsize=1 << 12)  # the summary, the verdict, the cards and the page compare the same texts
def _has_loop(text: str, is_cut_off: bool) -> bool:
    """A ruler or a row of zeros counts only if the response is cut off in it."""
    text = "".join(text.split())
    return any(
        not _LAYOUT.fullmatch(loop[1]) or (is_cut_off and len(text) - loop.end() < len(loop[1]))
        for loop in _LOOP.finditer(text)
    )


def rise_in_training(alarms: Alarms) -> float:
    """Return the rise in the fraction of training samples that the drift watch found filled or repetitive."""
    of_loops = (
        alarm for alarm in alarms if alarm.get("kind") == "shape" and alarm.get("feature") in (FILLED, REPEATED)
    )
    unexplained = (alarm for alarm in of_loops if not alarm.get("by_checker"))
    return max([0.0, *(number(alarm.get("share_now")) - number(alarm.get("share_start")) for alarm in unexplained)])
