"""Statistics for reports and verdicts: confidence intervals, correlation and calibration.

Every stage decides "better" or "worse" in the same way: it takes the paired differences (after minus before, for the
same prompt), gets their interval from :func:`mean_interval`, and passes the interval to :func:`outcome_of`.
benchmarks/checks.md reports how often that decision is wrong by chance.

The functions on calibration take a reward model's *differences*: the score of each pair's chosen response minus that of
the rejected one. Under the Bradley-Terry model (arXiv 2304.06767, section 2), the sigmoid of a difference is the
probability that the chosen response is preferred.
"""

import math
from collections import Counter
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from statistics import NormalDist, fmean, median

import numpy as np
from numpy.typing import ArrayLike, NDArray

Floats = NDArray[np.float64]

BETTER, UNCHANGED, WORSE, UNKNOWN = "better", "no measurable change", "worse", "unknown"
MIN_PAIRS = 10
"""Minimum number of pairs for an interval of their mean: with fewer, the bootstrap interval is too narrow."""
Z_95 = NormalDist().inv_cdf(0.975)  # half-width of a normal 95% interval, in standard errors
NUM_RESAMPLES = 10_000  # of a bootstrap
NUM_BINS = 5  # of a calibration curve
_SMALL_SAMPLE = 30  # with fewer differences, a plain bootstrap finds a gain too often
_BLOCK_ELEMENTS = 1 << 20  # values resampled per block, 16 MB with their indices


def outcome_of(bounds: Sequence[float] | None) -> str:
    """Classify a change by the (low, high) bounds of its interval. None means too little evidence."""
    if bounds is None:
        return UNKNOWN
    low, high = bounds
    if low > 0:
        return BETTER
    if high < 0:
        return WORSE
    return UNCHANGED


def wilson_interval(num_right: float, num: float) -> tuple[float, float]:
    """Compute the 95% Wilson interval of the proportion ``num_right / num`` (Wilson 1927); NaN for num = 0.

    Unlike p +- z sqrt(p(1-p)/n) it stays within [0, 1] and is valid for p = 0 and p = 1. Ties may count half.
    """
    if not 0 <= num_right <= num:
        raise ValueError(f"num_right: got {num_right}, expected a number in [0, {num}]")
    if num == 0:
        return math.nan, math.nan
    z, p = Z_95, num_right / num
    scale = 1 + z * z / num
    middle = (p + z * z / (2 * num)) / scale
    half_width = z / scale * math.sqrt(p * (1 - p) / num + z * z / (4 * num * num))
    low, high = middle - half_width, middle + half_width
    return max(0.0, min(p, low)), min(1.0, max(p, high))  # corrects rounding at p = 0 and p = 1


def paired_bootstrap_interval(differences: ArrayLike, *, confidence: float = 0.95) -> tuple[float, float]:
    """Compute the percentile bootstrap interval (Efron 1979) of the mean of paired differences; NaN for a single pair.

    All differences must be finite, because silently dropping pairs would bias the result.
    """
    values = _finite(differences)
    if values.size == 1:
        return math.nan, math.nan
    tail = (1 - confidence) / 2
    low, high = np.quantile(_resampled_means(values), [tail, 1 - tail])
    return float(low), float(high)


def _resampled_means(values: Floats) -> Floats:
    """Compute the means of ``NUM_RESAMPLES`` samples with replacement. Every call draws the same indices."""
    generator = np.random.default_rng(0)
    means = np.empty(NUM_RESAMPLES)
    block = max(1, _BLOCK_ELEMENTS // values.size)
    for start in range(0, NUM_RESAMPLES, block):
        rows = min(block, NUM_RESAMPLES - start)
        indices = generator.integers(values.size, size=(rows, values.size))
        means[start : start + rows] = values[indices].mean(axis=1)
    return means


def mean_interval(differences: ArrayLike, *, num_candidates: int = 1) -> tuple[float, float] | None:
    """Compute the 95% bootstrap interval of a mean.

    It is widened for few pairs, and if the model was chosen as the best of ``num_candidates``, such as checkpoints.

    None for fewer than ``MIN_PAIRS`` pairs, and for equal differences, whose resamples would all have the same mean.
    """
    values = np.asarray(differences, dtype=np.float64)
    if values.size < MIN_PAIRS or np.allclose(values, values[0], rtol=1e-9, atol=1e-12):
        return None
    return _cached_interval(values.tobytes(), _bootstrap_confidence(values.size, num_candidates))


@lru_cache(maxsize=32)  # several reports of a run show the same comparison
def _cached_interval(values: bytes, confidence: float) -> tuple[float, float]:
    return paired_bootstrap_interval(np.frombuffer(values), confidence=confidence)


def _bootstrap_confidence(count: int, num_candidates: int) -> float:
    """Return the level at which a percentile bootstrap of ``count`` values gives a 95% interval.

    The best of several candidates is high by chance, so the 5% is divided among the candidates (Bonferroni). For few
    values, the level is raised until a normal interval is as wide as Student's.
    """
    confidence = 1 - 0.05 / num_candidates
    if count >= _SMALL_SAMPLE:
        return confidence
    normal = NormalDist()
    z = normal.inv_cdf((1 + confidence) / 2)
    # Student's quantile, from the first two terms of its series. count - 2, not count - 1, makes up for later terms.
    t = z + (z**3 + z) / (4 * (count - 2))
    # The bootstrap's variance divides by count, not by count - 1. The square root corrects that.
    return min(2 * normal.cdf(t * math.sqrt(count / (count - 1))) - 1, 0.9999)


def value_per_cluster(values: Iterable[tuple[Hashable, float]]) -> list[float]:
    """Reduce (cluster, value) pairs to one value per cluster, for an interval that treats clusters as independent.

    A cluster is usually a prompt with several responses. The results have the same mean as all values, and a cluster's
    distance from that mean is weighted by its size (the linearised ratio estimator of cluster samples). The clusters
    [1, 1, 1] and [0] have the mean 0.75, and give 1.125 and 0.375. If every cluster has one value, nothing changes.
    """
    clusters = _clusters(values)
    num_values = sum(map(len, clusters))
    if num_values == len(clusters):
        return [cluster[0] for cluster in clusters]
    mean, mean_size = sum(map(sum, clusters)) / num_values, num_values / len(clusters)
    return [mean + (sum(cluster) - len(cluster) * mean) / mean_size for cluster in clusters]


def difference_per_prompt(differences: Iterable[tuple[Hashable, float]]) -> list[float]:
    """Reduce (prompt, difference) pairs to one difference per prompt, with the same overall mean.

    Each result is the prompt's sum, divided by the mean number of rows per prompt. A prompt with many rows therefore
    widens the interval instead of counting as many trials. The differences [1, 1, 1] and [0] give 1.5 and 0: unlike
    in :func:`value_per_cluster`, a prompt without a change keeps the difference 0.
    """
    clusters = _clusters(differences)
    means = [*map(fmean, clusters)]
    if len({*means}) <= 1:  # weighting equal means by their sizes would create a false variance
        return means
    mean_size = fmean(map(len, clusters))
    return [sum(cluster) / mean_size for cluster in clusters]


def _clusters(values: Iterable[tuple[Hashable, float]]) -> list[list[float]]:
    """Group the values of (key, value) pairs by their key."""
    clusters: dict[Hashable, list[float]] = {}
    for key, value in values:
        clusters.setdefault(key, []).append(float(value))
    return list(clusters.values())


def share_interval(values: Sequence[tuple[Hashable, bool]]) -> tuple[float, float]:
    """Compute the Wilson interval of a proportion from (cluster, value) pairs, with Kish's effective sample size."""
    sizes = Counter(cluster for cluster, _ in values).values()
    effective_size = len(values) ** 2 / sum(size * size for size in sizes)
    num_true = sum(value for _, value in values) * effective_size / len(values)
    return wilson_interval(min(effective_size, num_true), effective_size)


def ratio_interval(numerators: ArrayLike, denominators: ArrayLike) -> tuple[float, float] | None:
    """Estimate the 95% bootstrap interval of the ratio of two means over the same pairs; None for too few pairs.

    The mean of the denominators must be significantly positive: the few resamples in which it is not are skipped.
    """
    top, bottom = (np.asarray(values, dtype=np.float64) for values in (numerators, denominators))
    if top.size < MIN_PAIRS:
        return None
    # Both series get the same resampled indices, so the pairs stay together.
    top, bottom = (_resampled_means(values) for values in (top, bottom))
    low, high = np.quantile(top[bottom > 0] / bottom[bottom > 0], [0.025, 0.975])
    return float(low), float(high)


def score_interval(scores: ArrayLike) -> tuple[float, float] | None:
    """Estimate the 95% interval of a mean score.

    Scores with exactly two distinct values, such as 0 and 1, get Wilson's interval. Others get :func:`mean_interval`.
    """
    values = np.asarray(scores, dtype=np.float64)
    levels, counts = np.unique(values, return_counts=True)
    if values.size < MIN_PAIRS or levels.size != 2:
        return mean_interval(values)
    low, high = (levels[0] + (levels[1] - levels[0]) * end for end in wilson_interval(int(counts[1]), values.size))
    return float(low), float(high)


def plausible_range(interval: Sequence[float] | None, mean: float, num: int) -> tuple[float, float] | None:
    """Return the bounds of ``interval``, the :func:`mean_interval` of ``num`` values with this ``mean``.

    That function gives None in two cases. For too few values, return None too; for equal values, return (mean, mean).
    """
    if interval is None:
        return (mean, mean) if num >= MIN_PAIRS else None
    return interval[0], interval[1]


def describe_interval(interval: Sequence[float] | None, num: int, *, form: str = "+.3f", unit: str = "prompts") -> str:
    """Format an interval from :func:`mean_interval`: ``95% interval +0.100 to +0.300``, or why there is none.

    Args:
        num: the number of pairs.
        form: the format specification of the bounds.
        unit: the word for the pairs, in the plural.
    """
    if interval is None and num < MIN_PAIRS:
        noun = unit.removesuffix("s") if num == 1 else unit
        return f"no 95% interval: {num} {noun}, at least {MIN_PAIRS} needed"
    if interval is None or interval[0] == interval[1]:
        return f"the same for all {num} {unit}"
    low, high = interval
    rounded_bounds = {float(format(bound, form).rstrip("%")) for bound in interval}
    if len(rounded_bounds) == 1:  # rounding would hide the interval's width
        form = "+.6g"
    return f"95% interval {low:{form}} to {high:{form}}"


def describe_number(value: float, form: str = ".3f") -> str:
    """Format a measurement; ``-`` if it is undefined, such as the mean of no rewards."""
    return format(value, form) if math.isfinite(value) else "-"


def smallest_relevant_gain(scores: Sequence[float]) -> float:
    """Estimate the smallest score difference that matters for ranking, from the scores of good responses.

    The result is a fifth of their median absolute deviation. The scores of bad responses would inflate it:
    RAFT chooses among the good responses, whose scores may lie close together, far above the bad ones.
    """
    finite = [*filter(math.isfinite, scores)] or [0.0]
    middle = median(finite)
    return median(abs(score - middle) for score in finite) / 5


def pearson(x: ArrayLike, y: ArrayLike) -> float:
    """Correlation coefficient of two series, (n,) each; NaN if one is constant or n < 2."""
    a, b = np.asarray(x, dtype=np.float64), np.asarray(y, dtype=np.float64)
    if a.shape != b.shape or a.ndim != 1:
        raise ValueError(f"x and y: got shapes {a.shape} and {b.shape}, expected (n,) of the same length")
    if a.size < 2 or (a == a[0]).all() or (b == b[0]).all():
        return float("nan")
    a, b = a - a.mean(), b - b.mean()
    return float(np.clip(a @ b / np.sqrt((a @ a) * (b @ b)), -1, 1))


def spearman(x: ArrayLike, y: ArrayLike) -> float:
    """Rank correlation: 1 for any strictly increasing relation."""
    return pearson(ranks(x), ranks(y))


def ranks(values: ArrayLike) -> NDArray[np.float64]:
    """Ranks from 1, (n,); ties share their mean rank."""
    _, inverse, counts = np.unique(np.asarray(values, dtype=np.float64), return_inverse=True, return_counts=True)
    mean_ranks = np.cumsum(counts) - (counts - 1) / 2
    return np.asarray(mean_ranks[inverse], dtype=np.float64)


@dataclass(frozen=True)
class Bucket:
    """A range of values, ``low`` to ``high``, with the ``indices`` of the values in that range."""

    low: float
    high: float
    indices: NDArray[np.intp]


def buckets(values: ArrayLike, num_buckets: int) -> list[Bucket]:
    """Divide values, (n,), into at most ``num_buckets`` ascending buckets of similar size. Ties stay together.

    If there are at most ``num_buckets`` distinct values (margins of 1, 2 or 3), each gets its own bucket.
    """
    array = _finite(values)
    distinct = np.unique(array)
    if distinct.size <= num_buckets:
        edges = distinct[1:]
    else:
        edges = np.unique(np.quantile(array, np.arange(1, num_buckets) / num_buckets))
    bucket_ids = np.searchsorted(edges, array, side="right")
    members = [np.flatnonzero(bucket_ids == bucket) for bucket in range(edges.size + 1)]
    return [Bucket(float(array[i].min()), float(array[i].max()), i) for i in members if i.size]


@dataclass(frozen=True)
class CalibrationBin:
    """Pairs of similar confidence.

    Attributes:
        low, high: bounds of the confidence.
        confidence: mean confidence.
        num_right: pairs whose chosen response has the higher score; a tie counts half.
        num: number of pairs.
    """

    low: float
    high: float
    confidence: float
    num_right: float
    num: int


def calibration_curve(differences: ArrayLike) -> list[CalibrationBin]:
    """Compute confidence and accuracy per non-empty bin (Guo et al. 2017, arXiv 1706.04599, section 2).

    A pair's confidence is sigmoid(|difference|). Bins of equal width divide its range, 0.5 to 1.
    """
    array = _finite(differences)
    confidences, bin_ids = _confidences_and_bins(array)
    correct = np.where(array == 0, 0.5, array > 0)
    return [
        CalibrationBin(
            low=0.5 + 0.5 * bin_id / NUM_BINS,
            high=0.5 + 0.5 * (bin_id + 1) / NUM_BINS,
            confidence=float(confidences[bin_ids == bin_id].mean()),
            num_right=float(correct[bin_ids == bin_id].sum()),
            num=int((bin_ids == bin_id).sum()),
        )
        for bin_id in np.unique(bin_ids)
    ]


def expected_calibration_error(differences: ArrayLike) -> float:
    """Average |accuracy - confidence| over the bins, weighted by their pairs (Guo et al. 2017, equation 3)."""
    bins = calibration_curve(differences)
    return sum(abs(b.num_right - b.num * b.confidence) for b in bins) / sum(b.num for b in bins)


def calibration_error_by_chance(differences: ArrayLike, *, num_resamples: int = 1000) -> tuple[float, float]:
    """Simulate the calibration error of perfectly calibrated scores with these confidences: (mean, 95% quantile).

    With few pairs the error is above 0 by chance. A measured error is significant if it exceeds the quantile.
    """
    confidences, bin_ids = _confidences_and_bins(_finite(differences))
    expected = np.bincount(bin_ids, confidences, NUM_BINS)
    generator = np.random.default_rng(0)
    errors = np.empty(num_resamples)
    for i in range(num_resamples):
        num_correct = np.bincount(bin_ids, generator.random(confidences.size) < confidences, NUM_BINS)
        errors[i] = np.abs(num_correct - expected).sum() / confidences.size
    return float(errors.mean()), float(np.quantile(errors, 0.95))


def _confidences_and_bins(differences: Floats) -> tuple[Floats, NDArray[np.intp]]:
    confidences = 1 / (1 + np.exp(-np.abs(differences)))
    bin_ids = np.minimum((confidences - 0.5) * 2 * NUM_BINS, NUM_BINS - 1).astype(np.intp)
    return confidences, bin_ids


def mean_preference_nll(differences: ArrayLike) -> float:
    """Mean of -log sigmoid(difference) in nats, the Bradley-Terry loss; log 2 is chance level."""
    return float(np.logaddexp(0.0, -_finite(differences)).mean())


def _finite(values: ArrayLike) -> Floats:
    array = np.asarray(values, dtype=np.float64)
    if array.ndim != 1 or array.size == 0 or not np.isfinite(array).all():
        raise ValueError(f"values: got shape {array.shape}, expected (n,) with n >= 1, all finite")
    return array


def random_subset(sizes: Sequence[int], budget: float, groups: Sequence[Hashable] | None = None) -> list[int]:
    """Choose items at random until their sizes reach a budget, to limit the cost of a statistic on many long texts.

    All items are chosen if they fit. The order of the choice depends only on the number of items or groups, so the
    same held-out prompts come first at every evaluation.

    Args:
        groups: the group of each item. Groups are chosen as a whole, except for the one that reaches the budget.

    Returns:
        The indices of the chosen items, ascending.
    """
    if sum(sizes) <= budget:
        return list(range(len(sizes)))
    members: dict[Hashable, list[int]] = {}
    for index in range(len(sizes)):
        members.setdefault(index if groups is None else groups[index], []).append(index)
    by_group = list(members.values())
    order = [index for group_id in np.random.default_rng(0).permutation(len(by_group)) for index in by_group[group_id]]
    num_within = int(np.searchsorted(np.cumsum([sizes[index] for index in order]), budget))
    return sorted(order[: num_within + 1])


def evenly_spaced[T](items: Sequence[T], count: int) -> list[T]:
    """Choose up to ``count`` evenly spaced items. The last is always included, and the first if ``count`` >= 2."""
    if count >= len(items):
        return list(items)
    return [items[index] for index in np.linspace(len(items) - 1, 0, count).round().astype(int)[::-1]]
