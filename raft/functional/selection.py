"""Rank scored responses: select the best, form preference pairs, and estimate what selection gains.

Most functions take ``rewards`` and ``prompt_ids`` with one entry per response, (num_samples,). The responses to a
prompt need not be adjacent. A reward of NaN (or None) marks a discarded response, which is never selected and counts in
no statistic. Ties go to the lower index, so a selection depends only on the rewards and can be replayed.

Statistics are NaN where they are undefined. Every interval treats prompts as the independent units, because the
responses to one prompt are correlated. With fewer than ``MIN_PAIRS`` prompts, there is no interval.

*Sample* and *response* mean the same. Shapes: N responses with a reward, P prompts.
"""

import math
from collections import Counter
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Literal

import numpy as np
from numpy.typing import ArrayLike, NDArray

from raft.functional.statistics import MIN_PAIRS, Z_95, pearson, wilson_interval

Floats = NDArray[np.float64]
Integers = NDArray[np.intp]
Rewards = Sequence[float | None] | NDArray[np.floating]
Strategy = Literal["top", "local", "random"]
_ROUNDING_ERROR = 1e-12  # smaller differences count as 0


def scored_by_prompt(rewards: Floats, prompt_ids: Sequence[Hashable]) -> dict[Hashable, list[int]]:
    """Map every prompt to the indices of its responses that have a reward. A list can be empty."""
    groups: dict[Hashable, list[int]] = {prompt: [] for prompt in prompt_ids}
    for index in _scored_indices(rewards, prompt_ids).tolist():
        groups[prompt_ids[index]].append(index)
    return groups


def _scored_indices(rewards: Floats, prompt_ids: Sequence[Hashable]) -> Integers:
    if rewards.shape != (len(prompt_ids),):
        raise ValueError(
            f"expected one prompt ID per reward, got rewards {rewards.shape}, {len(prompt_ids)} prompt IDs"
        )
    return np.flatnonzero(~np.isnan(rewards))


def select(
    strategy: Strategy,
    rewards: Rewards,
    prompt_ids: Sequence[Hashable],
    num_selected: int,
    generator: np.random.Generator,
    *,
    texts: Sequence[Hashable] | None = None,
    per_prompt: int = 1,
) -> list[int]:
    """Select the samples to train on (RAFT, arXiv 2304.06767, Algorithm 1). Return their indices, ascending.

    Args:
        strategy: ``top`` keeps the best of all samples, and ``local`` the best of each prompt. ``random`` ignores the
            rewards: it is a control that separates the effect of ranking from that of self-training.
        num_selected: maximum number of samples in total.
        generator: for ``random``.
        texts: the responses, to avoid selecting duplicates. If a better sample has the same text, the prompt's next
            best response is selected instead.
        per_prompt: maximum number of samples per prompt. ``top`` ignores this limit.
    """
    values = np.asarray(rewards, dtype=np.float64)
    scored = _scored_indices(values, prompt_ids)
    if strategy == "random":
        order = generator.permutation(scored)
    else:
        order = scored[np.argsort(-values[scored], kind="stable")]
    indices, prompt_counts, seen_texts = list[int](), Counter[Hashable](), set[Hashable]()
    for index in order.tolist():
        text = index if texts is None else texts[index]  # without texts, every sample counts as unique
        is_within_limit = strategy == "top" or prompt_counts[prompt_ids[index]] < per_prompt
        if is_within_limit and text not in seen_texts:
            prompt_counts[prompt_ids[index]] += 1
            seen_texts.add(text)
            indices.append(index)
    return sorted(indices[:num_selected])


def shuffled(rewards: Rewards, prompt_ids: Sequence[Hashable], generator: np.random.Generator) -> Floats:
    """Permute the rewards within each prompt. This is the control for methods that train on all samples."""
    values = np.asarray(rewards, dtype=np.float64)
    result = values.copy()
    # filter(None, ...) skips the prompts that have no scored response.
    for indices in sorted(filter(None, scored_by_prompt(values, prompt_ids).values())):
        result[indices] = values[generator.permutation(indices)]
    return result


@dataclass(frozen=True)
class PairSelection:
    """At most one pair per prompt.

    Attributes:
        pairs: indices of the chosen and the rejected response, in the order of the chosen ones.
        num_ties: prompts without a pair, because every other response has the best one's reward or text.
        num_unscored: prompts with fewer than two responses that have a reward.
    """

    pairs: list[tuple[int, int]]
    num_ties: int
    num_unscored: int


def select_pairs(
    rewards: Rewards,
    prompt_ids: Sequence[Hashable],
    responses: Sequence[Hashable],
    generator: np.random.Generator | None = None,
) -> PairSelection:
    """Pair the best response to every prompt with the worst one, or with a random one of lower reward.

    Args:
        responses: the texts. Equal texts are never a pair, although their scores can differ by rounding.
        generator: chooses the rejected responses; None: the worst ones.
    """
    values = np.asarray(rewards, np.float64)
    by_prompt = scored_by_prompt(values, prompt_ids)
    groups = [group for group in by_prompt.values() if len(group) > 1]
    pairs = []
    for group in groups:
        best = max(group, key=lambda i: values[i])
        worse = [i for i in group if values[i] < values[best] and responses[i] != responses[best]]
        if worse:
            worst = min(worse, key=lambda i: values[i])
            pairs.append((best, worst if generator is None else int(generator.choice(worse))))
    return PairSelection(sorted(pairs), num_ties=len(groups) - len(pairs), num_unscored=len(by_prompt) - len(groups))


def selection_kl(rewards: Sequence[float], groups: Sequence[Hashable], selected: Sequence[int]) -> float:
    """Estimate the KL from the distribution of the selected responses to the policy that sampled them.

    Keeping the best m of n responses multiplies the probability of a response by at most n / m. The KL is therefore at
    most log(n / m), which is log k for the best of k (arXiv 2401.01879). Responses that tie with a kept one count as
    kept, so a prompt whose responses are all correct has a KL of 0.

    Args:
        groups: (num_samples,), equal for responses that compete with each other.
        selected: indices. Only the count per group matters, so a random selection gets the same KL as the best.

    Returns:
        The mean over the selected responses; 0 without any.
    """
    rewards_by_group: dict[Hashable, list[float]] = {}
    for group, reward in zip(groups, rewards, strict=True):
        rewards_by_group.setdefault(group, []).append(-math.inf if math.isnan(reward) else reward)

    kl_by_group = {}
    for group, num_selected in Counter(groups[i] for i in selected).items():
        ranked = sorted(rewards_by_group[group], reverse=True)
        num_as_good = sum(reward >= ranked[num_selected - 1] for reward in ranked)
        kl_by_group[group] = math.log(len(ranked) / num_as_good)
    return fmean(kl_by_group[groups[i]] for i in selected) if selected else 0.0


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
    between_mean_square = float((counts * (means - values.mean()) ** 2).sum() / (num_prompts - 1))
    # The effective group size of the analysis of variance. It equals k if every prompt has k responses.
    responses_per_prompt = (num_samples - (counts**2).sum() / num_samples) / (num_prompts - 1)
    between = max(0.0, (between_mean_square - within) / float(responses_per_prompt))
    return within**0.5, between**0.5


def differ_share(values: Sequence[Hashable], prompt_ids: Sequence[Hashable]) -> float:
    """Fraction of prompts whose values, such as responses, are not all equal; prompts with one value are ignored."""
    by_prompt: dict[Hashable, list[Hashable]] = {}
    for value, prompt in zip(values, prompt_ids, strict=True):
        by_prompt.setdefault(prompt, []).append(value)
    differ = [len(set(group)) > 1 for group in by_prompt.values() if len(group) > 1]
    return sum(differ) / len(differ) if differ else float("nan")


def prompts_with_signal(rewards: ArrayLike, prompt_ids: Sequence[Hashable]) -> set[Hashable]:
    """Return the prompts with at least two different rewards. Only these show a policy which response is better."""
    values = np.asarray(rewards, np.float64)
    groups = scored_by_prompt(values, prompt_ids)
    return {prompt for prompt, indices in groups.items() if len(set(values[indices].tolist())) > 1}


def reward_above(rewards: ArrayLike, quantile: float) -> float:
    """Return the lowest reward above a quantile, or the highest reward if none is above it; -inf without rewards.

    The rewards 1, 2, 3, 4 and the quantile 0.5 give 3. Rewards of 0 and 1 give 1 as soon as one response is correct.
    """
    values = _without_nan(rewards)
    if not values.size:
        return -math.inf
    above = values[values > np.quantile(values, quantile, method="lower")]
    return float(above.min() if above.size else values.max())


def correlation(rewards: ArrayLike, others: ArrayLike, prompt_ids: Sequence[Hashable] | None = None) -> float:
    """Pearson correlation of the rewards with ``others``, such as lengths, (num_samples,).

    With ``prompt_ids``, correlate within prompts, as ``local`` selection needs. NaN if either series is constant.
    """
    x, y = np.asarray(rewards, np.float64), np.asarray(others, np.float64)
    valid = ~np.isnan(x)
    x, y = x[valid], y[valid]
    if prompt_ids is not None:
        _, groups, counts = _by_prompt(rewards, prompt_ids)
        x, y = (values - (_sums(values, groups) / counts)[groups] for values in (x, y))
        # Equal values may differ from their mean by rounding.
        x, y = (np.where(np.abs(values) > _ROUNDING_ERROR, values, 0.0) for values in (x, y))
    return pearson(x, y)


def _by_prompt(rewards: ArrayLike, prompt_ids: Sequence[Hashable]) -> tuple[Floats, Integers, Integers]:
    """Return the rewards that are not NaN (N,), the index of each one's prompt (N,), and the count per prompt (P,).

    The rewards [5, NaN, 7, 9] of the prompts ["a", "a", "b", "a"] give [5, 7, 9], [0, 1, 0] and [2, 1].
    """
    values = np.asarray(rewards, dtype=np.float64)
    scored = _scored_indices(values, prompt_ids)
    prompt_indices: dict[Hashable, int] = {}
    groups = np.array([prompt_indices.setdefault(prompt_ids[i], len(prompt_indices)) for i in scored], dtype=np.intp)
    return values[scored], groups, np.bincount(groups, minlength=len(prompt_indices))


def _sums(values: Floats, groups: Integers) -> Floats:
    """Sum the values of each prompt, (P,). ``groups`` has the index of each value's prompt."""
    return np.bincount(groups, weights=values).astype(np.float64)


@dataclass(frozen=True)
class Estimate:
    """A mean with its 95% interval. The bounds are NaN if there are too few prompts, or if all values are equal."""

    mean: float
    low: float = math.nan
    high: float = math.nan


def best_of(k: int, keys: ArrayLike, values: ArrayLike) -> float:
    """Estimate best-of-k for one prompt: rank responses by ``keys``, and average the winner's value over all k-subsets.

    The estimate is unbiased for k new responses. The i-th lowest of n responses wins C(i-1, k-1) of the C(n, k) subsets
    (arXiv 2112.09332, appendix I). If the values are 0 or 1 and equal the keys, the result is pass@k.

    Args:
        k: capped at n.
        keys: (n,), what selects the winner, such as a reward model's scores. Equal keys share their weight.
        values: (n,), what is averaged, such as correctness. Responses whose value is NaN are ignored.
    """
    rank_keys, scores = np.asarray(keys, np.float64), np.asarray(values, np.float64)
    rank_keys, scores = rank_keys[~np.isnan(scores)], scores[~np.isnan(scores)]
    if not len(scores):
        return math.nan
    k = min(k, len(scores))
    _, tie_group, counts = np.unique(rank_keys, return_inverse=True, return_counts=True)
    total = math.comb(len(scores), k)
    # The winner is among the lowest m responses in C(m, k) subsets. Evaluate that after each group of equal keys.
    win_cdf = np.array([math.comb(count, k) / total for count in [0, *np.cumsum(counts).tolist()]])
    group_means = np.bincount(tie_group, weights=scores) / counts
    return float(np.diff(win_cdf) @ group_means)


def mean_estimate(per_prompt: ArrayLike) -> Estimate:
    """Estimate the mean of one value per prompt, (P,), with Student's interval. NaN is ignored."""
    values = _without_nan(per_prompt)
    mean = float(values.mean()) if len(values) else math.nan
    if len(values) < MIN_PAIRS or _is_constant(values):
        return Estimate(mean)
    margin = _t_quantile(len(values) - 1) * float(values.std(ddof=1)) / math.sqrt(len(values))
    return Estimate(mean, mean - margin, mean + margin)


def difference_estimate(per_prompt: ArrayLike) -> Estimate:
    """Estimate the mean of one difference per prompt, (P,).

    This is :func:`mean_estimate`, except for ``MIN_PAIRS`` or more equal values: their bounds are the mean, not NaN.
    """
    estimate = mean_estimate(per_prompt)
    is_constant = math.isnan(estimate.low) and len(_without_nan(per_prompt)) >= MIN_PAIRS
    return Estimate(estimate.mean, estimate.mean, estimate.mean) if is_constant else estimate


def share_estimate(per_prompt: ArrayLike, max_trials_per_prompt: float = 1) -> Estimate:
    """Estimate the mean of one fraction per prompt, (P,), with an interval of non-zero width inside [0, 1].

    The interval is Wilson's, for the number of independent trials that would have the same variance.

    Args:
        max_trials_per_prompt: upper bound of the independent trials that one prompt's fraction stands for.
    """
    values = _without_nan(per_prompt).clip(0, 1).round(12)
    if len(values) < MIN_PAIRS:
        return mean_estimate(values)
    mean, variance = float(values.mean()), float(values.var(ddof=1))
    # A fraction p of t independent trials has the variance p (1 - p) / t. Solve that for t.
    trials_per_prompt = 1.0
    if variance > _ROUNDING_ERROR:
        trials_per_prompt = min(max(1.0, max_trials_per_prompt), mean * (1 - mean) / variance)
    # Wilson's interval uses the normal quantile. Reduce the trials so that it becomes as wide as Student's.
    trials = len(values) * trials_per_prompt * (Z_95 / _t_quantile(len(values) - 1)) ** 2
    return Estimate(mean, *wilson_interval(mean * trials, trials))


def _is_constant(values: Floats) -> bool:
    return bool(np.ptp(values) <= _ROUNDING_ERROR * np.abs(values).max())


def _without_nan(values: ArrayLike) -> Floats:
    numbers = np.asarray(values, np.float64)
    return numbers[~np.isnan(numbers)]


def _t_quantile(degrees: int) -> float:
    """Approximate the 97.5% quantile of Student's t by Fisher's expansion; within 0.001 from 9 degrees on."""
    z = Z_95
    terms = ((z**3 + z) / 4, (5 * z**5 + 16 * z**3 + 3 * z) / 96, (3 * z**7 + 19 * z**5 + 17 * z**3 - 15 * z) / 384)
    return z + math.fsum(term / degrees**power for power, term in enumerate(terms, 1))
