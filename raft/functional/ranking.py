"""Statistics of an iteration's rewards that show how much ranking can gain.

Rewards and ``prompt_ids`` have one entry per response, (num_samples,); the reward is NaN if it was discarded.
Statistics ignore discarded responses and are NaN if undefined.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Hashable, Sequence

import numpy as np
from numpy.typing import ArrayLike, NDArray

from raft.functional.statistics import pearson

Floats = NDArray[np.float64]
Integers = NDArray[np.intp]


def expected_random_reward(rewards: ArrayLike, prompt_ids: Sequence[Hashable]) -> float:
    """Expected mean reward of one uniformly random response per prompt, that is of selection without ranking."""
    values, groups, counts = _by_prompt(rewards, prompt_ids)
    return float((_sums(values, groups) / counts).mean()) if len(values) else float("nan")


def best_of_n_mean(rewards: ArrayLike, prompt_ids: Sequence[Hashable]) -> float:
    """Mean over prompts of the highest reward, the maximum that ``local`` selection can reach."""
    values, groups, counts = _by_prompt(rewards, prompt_ids)
    best = np.full(len(counts), -np.inf)
    np.maximum.at(best, groups, values)
    return float(best.mean()) if len(values) else float("nan")


def reward_stds(rewards: ArrayLike, prompt_ids: Sequence[Hashable]) -> tuple[float, float]:
    """Standard deviations of the reward (within prompts, between prompts), by one-way analysis of variance.

    Within: pooled over prompts. Between: of the prompts' true means, corrected for the variance within prompts and at
    least 0. NaN if no prompt has two responses; the second also for a single prompt.
    """
    values, groups, counts = _by_prompt(rewards, prompt_ids)
    num_samples, num_prompts = len(values), len(counts)
    if num_samples == num_prompts:
        return float("nan"), float("nan")
    means = _sums(values, groups) / counts
    within = float(((values - means[groups]) ** 2).sum() / (num_samples - num_prompts))
    if num_prompts == 1:
        return within**0.5, float("nan")
    of_means = float((counts * (means - values.mean()) ** 2).sum() / (num_prompts - 1))
    responses_per_prompt = (num_samples - (counts**2).sum() / num_samples) / (num_prompts - 1)
    between = max(0.0, (of_means - within) / float(responses_per_prompt))
    return within**0.5, between**0.5


def differ_share(values: Sequence[Hashable], prompt_ids: Sequence[Hashable]) -> float:
    """Fraction of prompts whose values, such as responses, are not all equal; prompts with one value are ignored."""
    by_prompt: dict[Hashable, list[Hashable]] = {}
    for value, prompt in zip(values, prompt_ids, strict=True):
        by_prompt.setdefault(prompt, []).append(value)
    differ = [len(set(group)) > 1 for group in by_prompt.values() if len(group) > 1]
    return sum(differ) / len(differ) if differ else float("nan")


def prompts_with_signal(rewards: ArrayLike, prompt_ids: Sequence[Hashable]) -> set[Hashable]:
    """Prompts with two different rewards: only these tell a policy which response is better."""
    values = np.asarray(rewards, np.float64).tolist()
    pairs = {(prompt, value) for prompt, value in zip(prompt_ids, values, strict=True) if not math.isnan(value)}
    return {prompt for prompt, count in Counter(prompt for prompt, _ in pairs).items() if count > 1}


def reward_above(rewards: ArrayLike, quantile: float) -> float:
    """The lowest reward above a quantile, or the highest reward if none is; -inf without rewards.

    With rewards of 0 and 1 this is 1 as soon as one response is correct, whatever the quantile.
    """
    values = np.asarray(rewards, np.float64)
    values = values[~np.isnan(values)]
    if not values.size:
        return -math.inf
    above = values[values > np.quantile(values, quantile, method="lower")]
    return float(above.min() if above.size else values.max())


def correlation(rewards: ArrayLike, others: ArrayLike, prompt_ids: Sequence[Hashable] | None = None) -> float:
    """Pearson correlation of the rewards with ``others``, such as lengths, (num_samples,).

    With ``prompt_ids``, the correlation within prompts, which matters for ``local`` selection. NaN if one is constant.
    """
    x, y = np.asarray(rewards, np.float64), np.asarray(others, np.float64)
    valid = ~np.isnan(x)
    x, y = x[valid], y[valid]
    if prompt_ids is not None:
        _, groups, counts = _by_prompt(rewards, prompt_ids)
        x, y = (values - (_sums(values, groups) / counts)[groups] for values in (x, y))
        # Equal values may differ from their mean by rounding.
        x, y = (np.where(np.abs(values) > 1e-12, values, 0.0) for values in (x, y))
    return pearson(x, y)


def _by_prompt(rewards: ArrayLike, prompt_ids: Sequence[Hashable]) -> tuple[Floats, Integers, Integers]:
    """Valid rewards (N,), the index of their prompt (N,), and the number of rewards per prompt (P,)."""
    values = np.asarray(rewards, dtype=np.float64)
    if values.shape != (len(prompt_ids),):
        raise ValueError(f"expected one prompt ID per reward, got rewards {values.shape}, {len(prompt_ids)} prompt IDs")
    valid = np.flatnonzero(~np.isnan(values))
    index_of: dict[Hashable, int] = {}
    groups = np.array([index_of.setdefault(prompt_ids[i], len(index_of)) for i in valid.tolist()], dtype=np.intp)
    return values[valid], groups, np.bincount(groups, minlength=len(index_of))


def _sums(values: Floats, groups: Integers) -> Floats:
    return np.bincount(groups, weights=values).astype(np.float64)
