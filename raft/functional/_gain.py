"""Tell a gain in score that can change a ranking from one that cannot."""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import median


def least_gain(scores: Sequence[float]) -> float:
    """Return a fifth of the typical distance between good responses' scores and their median.

    RAFT chooses among the good responses, whose scores may lie close together, far above the bad ones.
    """
    finite = [*filter(math.isfinite, scores)] or [0.0]
    middle = median(finite)
    return median(abs(score - middle) for score in finite) / 5
