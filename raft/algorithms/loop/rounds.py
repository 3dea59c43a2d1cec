"""Sampling strategies in which an iteration samples and scores in several rounds, until its prompts have enough.

    dynamic   drop prompts without signal, whose responses all have the same reward, and sample other prompts in their
              place (DAPO, arXiv 2503.14476, section 3.2)
    adaptive  sample more responses to prompts that have no good one yet (Reinforce-Ada, arXiv 2510.04996)

The first round has k responses to each of b prompts, as in fixed sampling. Prompts are numbered in the order in which
the iteration takes them. A third strategy, ``until_correct``, starts with one response to each prompt: see below.
"""

import math
from collections import Counter
from collections.abc import Sequence
from math import ceil, isnan

from raft.algorithms.loop.algorithm_config import UNTIL_CORRECT, RaftConfig
from raft.algorithms.loop.config import OnPolicyConfig
from raft.functional.selection import prompts_with_signal, reward_above
from raft.rollout.samples import Sample, rewards_of

NO_SIGNAL = "no signal: equal rewards"


def max_samples(config: OnPolicyConfig) -> int:
    """Maximum number of responses in an iteration."""
    k, rounds = config.raft.samples_per_prompt, config.rounds
    budget = max(k, rounds.max_samples_per_prompt or 4 * k) if rounds.exceeds_b_times_k else k
    return config.raft.num_prompts * budget


def max_trained(config: OnPolicyConfig) -> int:
    """Maximum number of an iteration's responses to train on: dynamic sampling drops the others."""
    raft = config.raft
    is_dynamic = config.rounds.sampling_strategy == "dynamic"
    return raft.num_prompts * raft.samples_per_prompt if is_dynamic else max_samples(config)


def next_prompts(config: OnPolicyConfig, samples: Sequence[Sample]) -> list[int]:
    """Return the numbers of the next round's prompts; [] if the iteration has enough or its budget is spent.

    Args:
        samples: the scored samples of all rounds so far.
    """
    b, k, strategy = config.raft.num_prompts, config.raft.samples_per_prompt, config.rounds.sampling_strategy
    if not samples:
        return [*range(b)]
    if strategy == UNTIL_CORRECT and next_responses(config, samples):
        return sorted({*range(b)} - complete_prompts(config, samples))
    if not config.rounds.exceeds_b_times_k:
        return []
    complete, budget = complete_prompts(config, samples), max_samples(config)
    if strategy == "dynamic":
        num_taken = 1 + max(sample.prompt_index for sample in samples)
        num_new = min(b - len(complete), (budget - len(samples)) // k)
        return [*range(num_taken, num_taken + num_new)]
    counts = Counter(sample.prompt_index for sample in samples)
    return [prompt for prompt in range(b) if prompt not in complete and counts[prompt] + k <= budget // b]


def complete_prompts(config: OnPolicyConfig, samples: Sequence[Sample]) -> set[int]:
    """Find the prompts that have a response to train on. In adaptive sampling, it must reach the target reward."""
    if config.rounds.sampling_strategy == UNTIL_CORRECT:
        return solved_prompts(config, samples)
    target = -math.inf
    if config.rounds.sampling_strategy == "adaptive":  # only the first round is not biased towards hard prompts
        first_round = samples[: config.raft.num_prompts * config.raft.samples_per_prompt]
        target = reward_above(rewards_of(first_round), config.rounds.target_quantile)
    return {sample.prompt_index for sample in samples if sample.reward is not None and sample.reward >= target}


def drop_prompts_without_signal(samples: Sequence[Sample], rewards: Sequence[float]) -> None:
    """Discard all responses to a prompt if their rewards, without KL penalty, are equal."""
    with_signal = prompts_with_signal(rewards, [sample.prompt_index for sample in samples])
    for sample in samples:
        if sample.prompt_index not in with_signal and not sample.discarded:
            sample.low_reward = sample.reward
            sample.discarded, sample.reward = NO_SIGNAL, None


def drop_candidates_without_gain(candidates: Sequence[Sample], own: Sequence[Sample], config: RaftConfig) -> None:
    """Discard other samplers' responses to dropped prompts, unless they beat the policy's responses (``own``)."""

    def without_kl(sample: Sample) -> float:
        return round((sample.known_reward or 0.0) + config.kl_coefficient * sample.scores.get("log_ratio", 0.0), 6)

    dropped = [sample for sample in own if sample.discarded == NO_SIGNAL and sample.low_reward is not None]
    policy_rewards = {sample.prompt_index: without_kl(sample) for sample in dropped}
    for sample in candidates:
        if not sample.discarded and without_kl(sample) <= policy_rewards.get(sample.prompt_index, -math.inf):
            sample.discarded, sample.low_reward, sample.reward = "not better than the policy", sample.reward, None


def penalty(sample: Sample, config: RaftConfig) -> float:
    """Amount that a sample's reward loses for its KL to the reference policy, and for a missing EOS."""
    is_cut = sample.finish_reason == "length"
    return config.kl_coefficient * sample.scores.get("log_ratio", 0.0) + config.fixed_eos_penalty * is_cut


def round_metrics(config: OnPolicyConfig, samples: Sequence[Sample]) -> dict[str, float]:
    """Compute the fraction of prompts that are still incomplete after the last round; {} with fixed sampling."""
    if config.rounds.sampling_strategy == "fixed":
        return {}
    return {"samples/incomplete_fraction": 1 - len(complete_prompts(config, samples)) / config.raft.num_prompts}


# ----------------------------------------------------------------------------------------------------------------------
# Sampling until correct: a prompt gets no further responses once one of them is certain to be selected.
#
# If all rewards are checkers (they only verify correctness), correct responses tie, and the first one wins. The
# responses after it cannot change the update. So an iteration samples in rounds of growing size, each only for the
# prompts that are still unsolved.
#
# Response j of a prompt has the same seed as with ``--sampling_strategy fixed``. The lowest j wins a tie, regardless of
# which response ends first. Both strategies therefore select the same responses, up to rounding.

ROUND_GROWTH = 3  # factor on a prompt's responses per round; it keeps rounds few, since each prefills the prompt again


def solved_prompts(config: OnPolicyConfig, samples: Sequence[Sample]) -> set[int]:
    """Find the prompts that need no further response."""
    return {sample.prompt_index for sample in _unbeatable(config, samples)}


def _unbeatable(config: OnPolicyConfig, samples: Sequence[Sample]) -> list[Sample]:
    """Find the responses that no later one can beat."""
    correct = [sample for sample in samples if sample.correct and not sample.discarded]
    scores = {(name, score) for sample in correct for name, score in sample.scores.items() if not isnan(score)}
    if len(scores) > len({name for name, _ in scores}):  # a checker exceeds its correct score, so nothing is certain
        return []
    is_cut_worse = config.raft.fixed_eos_penalty > 0
    return [sample for sample in correct if not (is_cut_worse and sample.finish_reason == "length")]


def next_responses(config: OnPolicyConfig, samples: Sequence[Sample]) -> range:
    """Return the numbers of the responses that each unsolved prompt gets next; with k = 8: 0, then 1 to 2, then 3 to 7.

    With ``--max_samples_per_prompt``, further rounds spend the responses that solved prompts have saved.
    """
    b, k = config.raft.num_prompts, config.raft.k
    num_done = max(Counter(sample.prompt_index for sample in samples).values(), default=0)
    if num_done == 0:
        return range(1)
    if num_done < k:
        end = k
        while ceil(end / ROUND_GROWTH) > num_done + 1:  # a round of one more response would save too little
            end = ceil(end / ROUND_GROWTH)
        return range(num_done, end)
    num_unsolved = b - len(solved_prompts(config, samples))
    affordable = (b * k - len(samples)) // max(1, num_unsolved)
    return range(
        num_done, min(num_done + affordable, ROUND_GROWTH * num_done, config.rounds.max_samples_per_prompt or k)
    )


def random_numbers(config: OnPolicyConfig, prompts: Sequence[int], responses: range) -> tuple[int, ...]:
    """Return the sample IDs that seed these responses in fixed sampling. Responses beyond k get higher IDs."""
    b, k = config.raft.num_prompts, config.raft.k
    return tuple((response // k * b + prompt) * k + response % k for prompt in prompts for response in responses)
