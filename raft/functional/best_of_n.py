"""Estimates of what selection gives, from n responses to each of P prompts.

Prompts are the independent units of every interval: the responses to one prompt are alike.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import NormalDist

import numpy as np
from numpy.typing import ArrayLike, NDArray

from raft.functional.statistics import MIN_PAIRS, wilson_interval

Floats = NDArray[np.float64]
NUM_SIMULATIONS = 400


@dataclass(frozen=True)
class Estimate:
    """A mean with its 95% interval. The bounds are NaN if there are too few prompts, or if all values are equal."""

    mean: float
    low: float = math.nan
    high: float = math.nan


def best_of(k: int, keys: ArrayLike, values: ArrayLike) -> float:
    """Average the value of the response with the highest key over all subsets of k of a prompt's responses.

    This is unbiased for k new responses. The i-th lowest of n is the best of C(i-1, k-1) of the C(n, k) subsets
    (arXiv 2112.09332, appendix I). With values of 0 and 1 as their own keys, it is pass@k.

    Args:
        k: more than n counts as n.
        keys, values: (n,). Equal keys share their weight. Responses whose value is NaN are ignored.
    """
    order, numbers = np.asarray(keys, np.float64), np.asarray(values, np.float64)
    order, numbers = order[~np.isnan(numbers)], numbers[~np.isnan(numbers)]
    if not len(numbers):
        return math.nan
    k = min(k, len(numbers))
    _, tie, counts = np.unique(order, return_inverse=True, return_counts=True)
    total = math.comb(len(numbers), k)
    below = np.array([math.comb(count, k) / total for count in [0, *np.cumsum(counts).tolist()]])
    return float(np.diff(below) @ (np.bincount(tie, weights=numbers) / counts))


def mean_estimate(per_prompt: ArrayLike) -> Estimate:
    """Estimate the mean of one value per prompt, (P,), with Student's interval. NaN is ignored."""
    values = _known(per_prompt)
    mean = float(values.mean()) if len(values) else math.nan
    if len(values) < MIN_PAIRS or np.ptp(values) <= 1e-12 * np.abs(values).max():
        return Estimate(mean)
    margin = _student(len(values) - 1) * float(values.std(ddof=1)) / math.sqrt(len(values))
    return Estimate(mean, mean - margin, mean + margin)


def difference_estimate(per_prompt: ArrayLike) -> Estimate:
    """Like :func:`mean_estimate`, but if enough prompts all have the same difference, that is both bounds."""
    estimate = mean_estimate(per_prompt)
    is_constant = math.isnan(estimate.low) and len(_known(per_prompt)) >= MIN_PAIRS
    return Estimate(estimate.mean, estimate.mean, estimate.mean) if is_constant else estimate


def share_estimate(per_prompt: ArrayLike, most_per_prompt: float = 1) -> Estimate:
    """Estimate the mean of one fraction per prompt, (P,), with an interval inside [0, 1] that is never empty.

    It is Wilson's interval for the number of independent trials that would have the same variance.

    Args:
        most_per_prompt: the most independent trials that a prompt's fraction can stand for.
    """
    values = _known(per_prompt).clip(0, 1).round(12)
    if len(values) < MIN_PAIRS:
        return mean_estimate(values)
    mean, variance = float(values.mean()), float(values.var(ddof=1))
    per_value = min(max(1.0, most_per_prompt), mean * (1 - mean) / variance) if variance > 1e-12 else 1.0
    trials = len(values) * per_value * (NormalDist().inv_cdf(0.975) / _student(len(values) - 1)) ** 2
    return Estimate(mean, *wilson_interval(mean * trials, trials))


def predict_selection(
    sizes: Sequence[int], num_prompts: int, k: int, select: Callable[[NDArray[np.intp]], Floats]
) -> tuple[Estimate, float]:
    """Predict the mean reward of the responses that one iteration selects, by simulating iterations.

    Each simulation resamples the measured prompts and then draws an iteration from these. The interval therefore has
    both the error of the measurement and the variation between iterations.

    Args:
        sizes: the number of responses to each measured prompt, at least k. Responses are numbered in this order.
        num_prompts, k: of an iteration, and its responses to each.
        select: returns the rewards that are selected among the responses with these numbers, (num_prompts, k).

    Returns:
        The reward, and the expected number of selected responses.
    """
    generator, counts = np.random.default_rng(0), np.asarray(sizes)
    starts, means, totals = np.cumsum(counts) - counts, [], []
    for _ in range(NUM_SIMULATIONS):
        prompts = generator.choice(generator.integers(len(counts), size=len(counts)), num_prompts)
        lots = generator.random((num_prompts, counts.max())) + (np.arange(counts.max()) >= counts[prompts, None])
        selected = select(starts[prompts, None] + lots.argsort(axis=1)[:, :k])
        totals.append(len(selected))
        means += [float(selected.mean())] if len(selected) else []
    mean, num_selected = float(np.mean(means)) if means else math.nan, float(np.mean(totals))
    if len(counts) < MIN_PAIRS or not means or np.ptp(means) <= 1e-12 * np.abs(means).max():
        return Estimate(mean), num_selected
    margin = _student(len(counts) - 1) * float(np.std(means)) * math.sqrt(len(counts) / (len(counts) - 1))
    return Estimate(mean, mean - margin, mean + margin), num_selected


def _known(values: ArrayLike) -> Floats:
    numbers = np.asarray(values, np.float64)
    return numbers[~np.isnan(numbers)]


def _student(degrees: int) -> float:
    """The 97.5% quantile of Student's t by its expansion in 1 / degrees; within 0.001 from 9 degrees on."""
    z = NormalDist().inv_cdf(0.975)
    terms = ((z**3 + z) / 4, (5 * z**5 + 16 * z**3 + 3 * z) / 96, (3 * z**7 + 19 * z**5 + 17 * z**3 - 15 * z) / 384)
    return z + math.fsum(term / degrees**power for power, term in enumerate(terms, 1))
