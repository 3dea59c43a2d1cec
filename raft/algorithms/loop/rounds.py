"""The sampling strategies: decide which prompts an iteration samples for in each round, until they have enough.

b is the number of prompts of an iteration, and k the number of responses to each. Prompts are numbered in the order in
which the iteration takes them. A prompt is *complete* once it needs no more responses.

    fixed          one round, with k responses to each of b prompts
    dynamic        then drop prompts *without signal*, whose responses all have the same reward, and sample other
                   prompts in their place (DAPO, arXiv 2503.14476, section 3.2)
    adaptive       then sample more responses to prompts that have no good one yet (Reinforce-Ada, arXiv 2510.04996)
    until_correct  start with one response to each prompt, and sample more only for the prompts that are unsolved

``until_correct`` needs *checkers*, rewards that only say correct or wrong. All correct responses then tie, and the
first one is selected, so later responses cannot change the update. Response j of a prompt has the same seed as with
``fixed``. Both strategies therefore select the same responses, up to rounding.
"""

import math
from collections import Counter
from collections.abc import Sequence

from raft.algorithms.loop.algorithm_config import UNTIL_CORRECT, RaftConfig
from raft.algorithms.loop.config import OnPolicyConfig
from raft.functional.selection import prompts_with_signal, reward_above
from raft.rollout.samples import Sample, rewards_of

NO_SIGNAL = "no signal: equal rewards"  # the reason for which dynamic sampling discards a sample
ROUND_GROWTH = 3  # until_correct multiplies a prompt's responses by this; each further round prefills the prompt again


def max_samples(config: OnPolicyConfig) -> int:
    """Count the most responses that an iteration samples."""
    per_prompt = k = config.raft.samples_per_prompt
    if config.rounds.exceeds_b_times_k:
        per_prompt = max(k, config.rounds.max_samples_per_prompt or 4 * k)
    return config.raft.num_prompts * per_prompt


def max_trained(config: OnPolicyConfig) -> int:
    """Count the most responses that an iteration trains on. Dynamic sampling drops the others."""
    raft = config.raft
    is_dynamic = config.rounds.sampling_strategy == "dynamic"
    return raft.num_prompts * raft.samples_per_prompt if is_dynamic else max_samples(config)


def next_prompts(config: OnPolicyConfig, samples: Sequence[Sample]) -> list[int]:
    """Return the numbers of the next round's prompts; [] if the iteration has enough or its budget is spent.

    Args:
        samples: the scored samples of all rounds so far.
    """
    b, k, strategy = config.raft.num_prompts, config.raft.samples_per_prompt, config.rounds.sampling_strategy
    if not samples:  # the first round
        return [*range(b)]
    if strategy == UNTIL_CORRECT and next_response_numbers(config, samples):
        return sorted({*range(b)} - complete_prompts(config, samples))
    if not config.rounds.exceeds_b_times_k:  # fixed has one round, and until_correct has had its last
        return []
    complete, budget = complete_prompts(config, samples), max_samples(config)
    if strategy == "dynamic":
        # Replace each dropped prompt with a new one, as far as the budget allows.
        num_taken = 1 + max(sample.prompt_index for sample in samples)
        num_new = min(b - len(complete), (budget - len(samples)) // k)
        return [*range(num_taken, num_taken + num_new)]
    # Adaptive sampling: each incomplete prompt gets k more responses, within its part of the budget.
    counts = Counter(sample.prompt_index for sample in samples)
    return [prompt for prompt in range(b) if prompt not in complete and counts[prompt] + k <= budget // b]


def complete_prompts(config: OnPolicyConfig, samples: Sequence[Sample]) -> set[int]:
    """Find the prompts that have a response to train on. In adaptive sampling, it must reach the target reward."""
    if config.rounds.sampling_strategy == UNTIL_CORRECT:
        return _prompts_with_unbeatable_response(config, samples)
    target = -math.inf  # any response that is not discarded will do
    if config.rounds.sampling_strategy == "adaptive":
        # The first round sets the target, because later rounds sample only the hard prompts.
        first_round = samples[: config.raft.num_prompts * config.raft.samples_per_prompt]
        target = reward_above(rewards_of(first_round), config.rounds.target_quantile)
    return {sample.prompt_index for sample in samples if sample.reward is not None and sample.reward >= target}


def drop_prompts_without_signal(samples: Sequence[Sample], rewards: Sequence[float]) -> None:
    """Discard all responses to a prompt if their rewards, without KL penalty, are equal."""
    with_signal = prompts_with_signal(rewards, [sample.prompt_index for sample in samples])
    for sample in samples:
        if sample.prompt_index not in with_signal and not sample.discarded:
            sample.low_reward = sample.reward  # a discarded sample's low_reward still counts in the mean reward
            sample.discarded, sample.reward = NO_SIGNAL, None


def drop_candidates_without_gain(
    candidates: Sequence[Sample], policy_samples: Sequence[Sample], config: RaftConfig
) -> None:
    """Discard the responses of teachers or files (``candidates``) that add nothing to a prompt without signal.

    If all of the policy's responses to a prompt got 0, a candidate with 1 stays, and one with 0 is discarded.
    """

    def reward_without_kl(sample: Sample) -> float:
        return round((sample.known_reward or 0.0) + config.kl_coefficient * sample.scores.get("log_ratio", 0.0), 6)

    dropped = [sample for sample in policy_samples if sample.discarded == NO_SIGNAL and sample.low_reward is not None]
    policy_rewards = {sample.prompt_index: reward_without_kl(sample) for sample in dropped}
    for sample in candidates:
        if not sample.discarded and reward_without_kl(sample) <= policy_rewards.get(sample.prompt_index, -math.inf):
            sample.low_reward = sample.reward
            sample.discarded, sample.reward = "not better than the policy", None


def round_metrics(config: OnPolicyConfig, samples: Sequence[Sample]) -> dict[str, float]:
    """Compute the fraction of prompts that are still incomplete after the last round; {} with fixed sampling."""
    if config.rounds.sampling_strategy == "fixed":
        return {}
    return {"samples/incomplete_fraction": 1 - len(complete_prompts(config, samples)) / config.raft.num_prompts}


def _prompts_with_unbeatable_response(config: OnPolicyConfig, samples: Sequence[Sample]) -> set[int]:
    """Find the prompts that have a correct response which no later response can beat."""
    correct = [sample for sample in samples if sample.correct and not sample.discarded]
    scores = {(name, score) for sample in correct for name, score in sample.scores.items() if not math.isnan(score)}
    checkers = {name for name, _ in scores}
    # With {("tests", 0.8), ("tests", 1.0)}, one checker has two scores for correct responses.
    correct_scores_differ = len(scores) > len(checkers)
    if correct_scores_differ:  # a later response may then be better
        return set()
    if config.raft.fixed_eos_penalty > 0:  # a response that was cut off would lose to a later one that ends
        correct = [sample for sample in correct if sample.finish_reason != "length"]
    return {sample.prompt_index for sample in correct}


def next_response_numbers(config: OnPolicyConfig, samples: Sequence[Sample]) -> range:
    """Return the numbers of the responses that each unsolved prompt gets in the next round of ``until_correct``.

    With k = 8, the rounds have response 0, then 1 to 2, and then 3 to 7. With ``--max_samples_per_prompt``, further
    rounds spend the responses that solved prompts have saved.
    """
    b, k = config.raft.num_prompts, config.raft.k
    num_done = max(Counter(sample.prompt_index for sample in samples).values(), default=0)  # per unsolved prompt
    if num_done == 0:
        return range(1)
    if num_done < k:
        # Rounds end at k, k / 3, k / 9, ..., rounded up. Take the lowest end that adds at least two responses, or k.
        # With k = 8, the ends are 8, 3 and 1. So num_done = 1 gives range(1, 3), and num_done = 3 gives range(3, 8).
        end = k
        while math.ceil(end / ROUND_GROWTH) > num_done + 1:  # a round of one more response would save too little
            end = math.ceil(end / ROUND_GROWTH)
        return range(num_done, end)
    # The unsolved prompts have had their k responses, and share what is left of the b * k.
    num_unsolved = b - len(_prompts_with_unbeatable_response(config, samples))
    num_affordable = (b * k - len(samples)) // max(1, num_unsolved)
    max_per_prompt = config.rounds.max_samples_per_prompt or k
    return range(num_done, min(num_done + num_affordable, ROUND_GROWTH * num_done, max_per_prompt))


def seed_ids(config: OnPolicyConfig, prompts: Sequence[int], responses: range) -> tuple[int, ...]:
    """Return the sample IDs that these responses would have in fixed sampling. They seed the responses.

    Response j of prompt p has the ID p * k + j. Responses beyond the first k continue in further blocks of b * k IDs.
    With b = 2 and k = 4, responses 3 and 4 of prompt 1 have the IDs 7 and 12.
    """
    b, k = config.raft.num_prompts, config.raft.k
    ids = []
    for prompt in prompts:
        for response in responses:
            block, number_in_block = divmod(response, k)
            ids.append(block * b * k + prompt * k + number_in_block)
    return tuple(ids)
