"""Sampling until correct: a prompt gets no further responses once one of them is certain to be selected.

If all rewards are checkers, correct responses tie, and the first one wins. The responses after it cannot change the
update. So an iteration samples in rounds of growing size, each only for the prompts that are still unsolved.

Response j of a prompt has the random numbers that it has with ``--sampling_strategy fixed``, and its number decides,
not the time at which it ends. Both strategies therefore select the same responses, up to rounding.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import takewhile
from math import ceil, isnan
from statistics import fmean
from typing import TypeVar

from raft.core import distributed
from raft.core.argument import with_settings
from raft.core.config import require
from raft.core.terminal import warn_once
from raft.onpolicy.algorithm_config import UNTIL_CORRECT
from raft.onpolicy.config import OnPolicyConfig
from raft.rewards.rewards import Rewards
from raft.rollout.prompts import Prompt
from raft.rollout.samples import Sample

C = TypeVar("C", bound=OnPolicyConfig)
GROWTH = 3  # of a prompt's responses from round to round; every round encodes the prompt again, so there are few
MIN_SAMPLES = 128  # per process and iteration; the rounds of fewer have batches too small to keep a CPU busy
MAX_PROMPT_RATIO = 2  # to --output_max_length; encoding longer prompts again costs more than the rounds save


def resolve_strategy(config: C, rewards: Rewards, prompts: Sequence[Prompt]) -> C:
    """Replace ``--sampling_strategy auto``, and ``until_correct`` where it could change the update.

    The second is not an error, because the config.yaml of a run has it, and users start other runs from that file.
    """
    strategy, objection = config.rounds.sampling_strategy, _objection(config, rewards)
    if strategy == UNTIL_CORRECT:
        budget, k = config.rounds.max_samples_per_prompt, config.raft.k
        require(budget is None or not objection, f"--max_samples_per_prompt with {UNTIL_CORRECT}: {objection}.")
        require(budget is None or budget >= k, f"--max_samples_per_prompt: got {budget}, expected at least k = {k}.")
        if objection:
            warn_once(f"sampling all responses, in spite of --sampling_strategy {UNTIL_CORRECT}: {objection}")
            strategy = "fixed"
    elif strategy == "auto":
        is_the_same = not objection and _scores_each_alone(config, rewards)
        strategy = UNTIL_CORRECT if is_the_same and _saves_time(config, prompts) else "fixed"
    return with_settings(config, rounds={"sampling_strategy": strategy})


def _objection(config: OnPolicyConfig, rewards: Rewards) -> str | None:
    """Say why a response after the first correct one might be trained on."""
    raft = config.raft
    if not config.needs.selects:
        return "got an algorithm that learns from all responses, expected raft or raft++"
    others = [named.name for named in rewards.sources if named.name not in rewards.checkers]
    if others:
        return f"got the reward {others[0]}, expected only checkers, such as rule:math or a function with ,correct=1"
    if rewards.combination.deciding:
        return "got a gate that reads scores, expected the same rewards for all responses to a prompt"
    found_and_expected = {
        "collection_strategy": (raft.collection_strategy, "local"),
        "keep_per_prompt": (raft.keep_per_prompt, "1"),
        "deduplicate_responses": (str(raft.deduplicate_responses).lower(), "false"),
        "kl_coefficient": (f"{raft.kl_coefficient:g}", "0"),
        "reward_normalization": (" ".join(dict.fromkeys(config.reward.normalizations())), "none"),
    }
    for flag, (found, expected) in found_and_expected.items():
        if found != expected:
            return f"got --{flag} {found}, expected {expected}"
    return None


def _scores_each_alone(config: OnPolicyConfig, rewards: Rewards) -> bool:
    """Whether no score depends on the other responses. A user's function may compare them, unless it says otherwise."""
    functions = [spec for spec in config.reward.specs() if spec.kind == "function"]
    of_users = {spec.name for spec in functions if not spec.target.startswith("raft.")}
    return all(named.source.is_independent for named in rewards.sources if named.name in of_users)


def _saves_time(config: OnPolicyConfig, prompts: Sequence[Prompt]) -> bool:
    """Whether the run is of the kind in which rounds were measured to be faster. A GPU was not measured."""
    raft = config.raft
    if distributed.device().type != "cpu" or raft.k == 1:
        return False
    columns = zip(*(prompt.tokens for prompt in prompts), strict=False)
    num_shared = len([*takewhile(lambda tokens: len({*tokens}) == 1, columns)])  # a round encodes these only once
    own_length = fmean(len(prompt.tokens) for prompt in prompts) - num_shared
    has_short_prompts = own_length <= MAX_PROMPT_RATIO * config.sampling.output_max_length
    return has_short_prompts and raft.num_prompts * raft.k >= MIN_SAMPLES * distributed.world_size()


def solved_prompts(config: OnPolicyConfig, samples: Sequence[Sample]) -> set[int]:
    """Find the prompts with a response that no later one can beat."""
    is_cut_worse = config.raft.missing_eos_penalty > 0
    correct = [sample for sample in samples if sample.correct and not sample.discarded]
    scores = {(name, score) for sample in correct for name, score in sample.scores.items() if not isnan(score)}
    if len(scores) > len({name for name, _ in scores}):  # a checker exceeds its correct score, so nothing is certain
        return set()
    return {sample.prompt_index for sample in correct if not (is_cut_worse and sample.finish_reason == "length")}


def next_responses(config: OnPolicyConfig, samples: Sequence[Sample]) -> range:
    """Return the numbers of the responses that each unsolved prompt gets next; with k = 8: 0, then 1 to 2, then 3 to 7.

    With ``--max_samples_per_prompt``, further rounds spend the responses that solved prompts have saved.
    """
    b, k = config.raft.num_prompts, config.raft.k
    done = max(Counter(sample.prompt_index for sample in samples).values(), default=0)
    if done < k:
        end = k
        while end > 1 and ceil(end / GROWTH) > done:
            end = ceil(end / GROWTH)
        return range(done, end)
    num_unsolved = b - len(solved_prompts(config, samples))
    affordable = (b * k - len(samples)) // max(1, num_unsolved)
    return range(done, min(done + affordable, GROWTH * done, config.rounds.max_samples_per_prompt or k))


def random_numbers(config: OnPolicyConfig, prompts: Sequence[int], responses: range) -> tuple[int, ...]:
    """Return the IDs that these responses have with fixed sampling. Those beyond k per prompt get IDs after them."""
    b, k = config.raft.num_prompts, config.raft.k
    return tuple((response // k * b + prompt) * k + response % k for prompt in prompts for response in responses)
