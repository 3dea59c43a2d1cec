"""Decide "better" or "worse" in the same way for every stage: by an interval of paired differences.

benchmarks/checks.md counts how often that is wrong by chance.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Hashable, Iterable, Sequence
from statistics import NormalDist, fmean

BETTER, UNCHANGED, WORSE, UNKNOWN = "better", "no measurable change", "worse", "unknown"
_FEW = 30  # with fewer differences, a plain bootstrap finds a gain too often


def outcome_of(bounds: Sequence[float] | None) -> str:
    """Name a change by its least and its greatest plausible gain; None stands for too little evidence."""
    if bounds is None:
        return UNKNOWN
    low, high = bounds
    if low > 0:
        return BETTER
    if high < 0:
        return WORSE
    return UNCHANGED


def independent(differences: Iterable[tuple[Hashable, float]]) -> list[float]:
    """Reduce (prompt, difference) pairs to one value for each prompt, with the same mean.

    Each value is a scaled sum, so one prompt with many rows widens the interval, and cannot pass for much evidence.
    """
    groups = defaultdict[Hashable, list[float]](list)
    for prompt, difference in differences:
        groups[prompt].append(difference)
    means = [*map(fmean, groups.values())]
    if len({*means}) <= 1:
        return means
    usual_size = fmean(map(len, groups.values()))
    return [sum(group) / usual_size for group in groups.values()]


def bootstrap_confidence(count: int, num_candidates: int = 1) -> float:
    """Return the level at which a percentile bootstrap of ``count`` values gives a 95% interval.

    The best of several candidates is high by chance, so they share the 5% (Bonferroni). For few values, the level is
    that at which a normal interval is as wide as Student's.
    """
    confidence = 1 - 0.05 / num_candidates
    if count >= _FEW:
        return confidence
    normal = NormalDist()
    z = normal.inv_cdf((1 + confidence) / 2)
    t = z + (z**3 + z) / (4 * (count - 2))  # slightly more than Fisher's expansion
    return min(2 * normal.cdf(t * math.sqrt(count / (count - 1))) - 1, 0.9999)
