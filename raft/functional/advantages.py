"""Advantages of responses from the rewards of all responses to the same prompt.

    estimator       advantage of a response with reward r, one of k to its prompt
    raft++          1; the caller passes NaN as the reward of each response that selection has not kept
    reinforce       r
    reinforce-rej   r, and prompts whose rewards are all equal are rejected
    rloo            r - mean of the other k - 1 rewards
    grpo            (r - mean) / (std + epsilon)
    dr-grpo         r - mean, with the ``constant`` aggregation of ``raft.functional.policy_loss``

NaN (or None) marks a response that was discarded or not scored. It is excluded from the statistics of its prompt, so k
differs between prompts. A prompt has *signal* if any of its advantages is not 0.

``reinforce`` and ``reinforce-rej`` subtract no baseline, so a wrong answer with reward 0 would teach nothing. For them,
rewards of 0 and 1 must first pass through :func:`signed`, which gives -1 and 1 as in arXiv 2504.11343 (whose code keeps
the 0). The caller decides that once per run, because a continuous reward may happen to be 0 or 1 in one iteration.
"""

import math
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from raft.functional.selection import scored_by_prompt

Floats = NDArray[np.float64]
Rewards = Sequence[float | None] | NDArray[np.floating]


@dataclass(frozen=True)
class Advantages:
    """Advantages of N responses, in the order of their rewards.

    Attributes:
        values: (N,), 0 where there is no signal.
        has_signal: (N,), whether any response to the same prompt has a non-zero advantage; False without a reward.
            Skip responses without signal if the step size must not depend on the number of prompts that are always or
            never solved (DAPO, arXiv 2503.14476, section 3.2). Without a KL term they only enlarge the denominator.
        has_reward: (N,).
        no_signal_fraction: fraction of prompts without signal; NaN without prompts.
    """

    values: Floats
    has_signal: NDArray[np.bool_]
    has_reward: NDArray[np.bool_]
    no_signal_fraction: float


def advantages(estimator: str, rewards: Rewards, prompt_ids: Sequence[Hashable]) -> Advantages:
    """Compute the advantages of N responses. Raises ValueError for an infinite reward.

    Args:
        estimator: a key of :data:`ESTIMATORS`.
        rewards: (N,), NaN or None without a reward.
        prompt_ids: (N,); responses to the same prompt need not be adjacent.
    """
    array = np.asarray(rewards, dtype=np.float64)  # None becomes NaN
    if np.isinf(array).any():
        raise ValueError(f"rewards: got {array[np.isinf(array)][0]}, expected finite numbers or NaN")
    groups = scored_by_prompt(array, prompt_ids).values()
    values, has_signal = np.zeros(len(array)), np.zeros(len(array), dtype=bool)
    for indices in filter(None, groups):  # skips the prompts without any reward
        values[indices] = ESTIMATORS[estimator](array[indices])
        has_signal[indices] = values[indices].any()
    num_without_signal = sum(not has_signal[indices].any() for indices in groups)
    no_signal_fraction = num_without_signal / len(groups) if groups else math.nan
    return Advantages(values, has_signal, ~np.isnan(array), no_signal_fraction)


def selected(rewards: Floats) -> Floats:
    """RAFT++: advantage 1 for every reward (arXiv 2504.11343, the indicator of the best response)."""
    return np.ones_like(rewards)


def reinforce(rewards: Floats) -> Floats:
    """REINFORCE without a baseline (Williams 1992)."""
    return rewards


def reinforce_rej(rewards: Floats) -> Floats:
    """Reinforce-Rej (arXiv 2504.11343): REINFORCE that rejects prompts whose rewards are all equal."""
    return np.zeros_like(rewards) if _all_equal(rewards) else rewards


def rloo(rewards: Floats) -> Floats:
    """REINFORCE leave-one-out (arXiv 2402.14740): the baseline is the mean of the others; 0 for k = 1."""
    if _all_equal(rewards):
        return np.zeros_like(rewards)
    baselines: Floats = (rewards.sum() - rewards) / (len(rewards) - 1)
    return rewards - baselines  # = k / (k - 1) * (r - mean)


def grpo(rewards: Floats) -> Floats:
    """Rewards standardised within the prompt (DeepSeekMath, arXiv 2402.03300, section 4.1.2).

    The paper leaves two details open. As in TRL, the divisor is the sample standard deviation plus 1e-4.
    """
    if _all_equal(rewards):
        return np.zeros_like(rewards)
    standardised: Floats = (rewards - rewards.mean()) / (rewards.std(ddof=1) + 1e-4)
    return standardised


def dr_grpo(rewards: Floats) -> Floats:
    """GRPO without the standard deviation (Dr. GRPO, arXiv 2503.20783)."""
    return np.zeros_like(rewards) if _all_equal(rewards) else rewards - rewards.mean()


ESTIMATORS: dict[str, Callable[[Floats], Floats]] = {
    "raft++": selected,
    "reinforce": reinforce,
    "reinforce-rej": reinforce_rej,
    "rloo": rloo,
    "grpo": grpo,
    "dr-grpo": dr_grpo,
}
"""Estimators by name. Each maps the rewards of one prompt's responses, (k,) with k >= 1, to advantages, (k,)."""


def is_binary(rewards: Rewards) -> bool:
    """Whether there are rewards and each is 0 or 1, ignoring NaN."""
    array = np.asarray(rewards, dtype=np.float64)
    array = array[~np.isnan(array)]
    return bool(array.size and np.isin(array, (0.0, 1.0)).all())


def signed(rewards: Rewards) -> Floats:
    """Rescale rewards from [0, 1] to [-1, 1], so that wrong is -1 and correct is 1. NaN stays NaN."""
    return 2.0 * np.asarray(rewards, dtype=np.float64) - 1.0


def _all_equal(rewards: Floats) -> bool:
    """Compare rewards exactly: r - mean of equal rewards may differ from 0 by rounding. True for a single reward."""
    return bool((rewards == rewards[0]).all())
