"""Refuse settings under which an algorithm could learn nothing, before a run spends time on them.

A *source* is one of the run's rewards. A *checker* is a source that gives a verdict, correct or wrong.
"""

import math
from collections.abc import Sequence

from raft.algorithms.loop.algorithm_config import UNTIL_CORRECT
from raft.algorithms.loop.config import AlignConfig, OnPolicyConfig
from raft.algorithms.loop.rounds import penalty
from raft.core import distributed
from raft.core.config import require
from raft.core.errors import UserError
from raft.data.chat.templates import ConversationTemplate
from raft.rewards.decoys import Exploit, ScoredResponse, find_exploits
from raft.rewards.discard_rules import discard_reason
from raft.rewards.kinds import correct_score, score_range
from raft.rewards.rewards import Rewards
from raft.rewards.source import Candidate
from raft.rollout.episodes.agent import Agent
from raft.rollout.samples import Sample

ENOUGH_SAMPLES = 32  # to show that a reward has no values between 0 and 1


def check_signal(config: OnPolicyConfig) -> None:
    """Raise UserError for flags that would have no effect, or would leave no responses to compare."""
    check_sampling(config)
    can_still_differ = config.acting.acts
    if isinstance(config, AlignConfig):
        can_still_differ |= bool(config.pool.candidates)
        if not config.uses_ratios:
            config.algorithm.check_unused()
    compares = config.needs.groups or config.rounds.sampling_strategy == "dynamic"
    require(
        not compares or config.sampling.top_k != 1 or can_still_differ,
        "--top_k: got 1, expected 0 or at least 2: the responses to a prompt would be equal and cannot be compared.",
    )


def check_sampling(config: OnPolicyConfig) -> None:
    """Raise UserError if the sampling strategy or a ranking judge would get too few responses to a prompt."""
    check_rounds(config)
    check_groups(config)


def check_groups(config: OnPolicyConfig) -> None:
    """Raise UserError unless a reward that ranks responses gets all responses to a prompt at once."""
    for spec in filter(lambda spec: spec.compares, config.reward.specs()):
        count, strategy = config.raft.samples_per_prompt, config.rounds.sampling_strategy
        require(
            count > 1 or (isinstance(config, AlignConfig) and bool(config.pool.candidates)),
            f"{spec.flag}: got 1 response per prompt, expected at least 2 to rank. Use --collection_strategy local and "
            "--num_samples_per_prompt 2 or more.",
        )
        require(
            strategy == "fixed",
            f"{spec.flag}: got --sampling_strategy {strategy}, expected fixed: a rank does not say whether a "
            "prompt needs more responses.",
        )


def check_discarding(config: OnPolicyConfig, agent: Agent | None = None) -> None:
    """Raise UserError for discard rules that leave no response or no signal, or that need a checker and have none."""
    check_has_checker(config, agent)
    reward, cutoff, specs = config.reward, config.discard.discard_below, config.reward.specs()
    if cutoff is None or {*reward.normalizations()} != {"none"}:
        return
    weights, ranges, checkers = _sources(config, agent)
    is_only_source = len(checkers) == len(ranges) == 1
    scaled = {name: sorted(weight * end if weight else 0.0 for end in ranges[name]) for name, weight in weights.items()}
    highest = reward.combination().highest({name: ends[1] for name, ends in scaled.items()}) + 0.0
    why = (
        "rules score 0 at best"
        if all(spec.kind == "rule" for spec in specs) and not highest
        else "it is the highest reward"
    )
    advice = " Without the flag, RAFT trains on correct answers only." * bool(checkers and config.needs.selects)
    require(
        cutoff <= highest,
        f"--discard_below: got {cutoff:g}, expected at most {highest:g}: {why}, so no response would be left.{advice}",
    )
    if is_only_source and (cutoff == highest or -math.inf < scaled[specs[0].name][0] < cutoff):
        _refuse_equal_rewards(config, f"--discard_below {cutoff:g} leaves only correct answers")


def check_has_checker(config: OnPolicyConfig, agent: Agent | None = None) -> None:
    """Raise UserError if a flag needs verdicts and no source gives them, or if it leaves only equal rewards."""
    _, ranges, checkers = _sources(config, agent)
    remedy = "a checker: a rule such as rule:math, or a function with ,correct=SCORE"
    require(not config.discard.discard_wrong or bool(checkers), f"--discard_wrong requires {remedy}.")
    if isinstance(config, AlignConfig) and "," in config.algorithm.algorithm and config.discard.discard_below is None:
        switches_on_solved = config.algorithm.switch_rule[0] == "solved"
        require(
            not switches_on_solved or bool(checkers), f"--switch_when solved requires --discard_below, or {remedy}."
        )
    if config.discards_wrong and len(checkers) == len(ranges) == 1:
        _refuse_equal_rewards(config, "--discard_wrong leaves only correct answers")


def _sources(
    config: OnPolicyConfig, agent: Agent | None
) -> tuple[dict[str, float], dict[str, tuple[float, float]], list[str]]:
    """Return the weight and the range of scores of each reward source, and the names of the checkers."""
    specs = config.reward.specs()
    weights = {spec.name: weight for spec, weight in zip(specs, config.reward.weights(), strict=True)}
    correct = {spec.name: correct_score(spec) for spec in specs}
    ranges = {spec.name: score_range(spec) for spec in specs}
    if agent and agent.has_reward:
        weights.setdefault("environment", 1.0)
        correct["environment"] = agent.correct_score
        ranges["environment"] = -math.inf, math.inf if agent.correct_score is None else agent.correct_score
    return weights, ranges, [name for name, score in correct.items() if score is not None and weights[name] > 0]


def check_first_rewards(config: OnPolicyConfig, samples: Sequence[Sample]) -> None:
    """Raise UserError if the first rewards are all 0 or 1, and ``--discard_below`` drops the 0s that are needed."""
    cutoff = config.discard.discard_below
    if cutoff is None or not 0 < cutoff <= 1:
        return
    rewards = {sample.known_reward for sample in samples} - {None}
    if 1 in rewards and rewards <= {0, 1} and (cutoff == 1 or len(samples) >= ENOUGH_SAMPLES):
        evidence = f"the first {len(samples)} responses all got 0 or 1"
        _refuse_equal_rewards(config, f"--discard_below {cutoff:g} leaves only rewards of 1 ({evidence})")


def _refuse_equal_rewards(config: OnPolicyConfig, effect: str) -> None:
    """Raise UserError if the algorithm needs unequal rewards. ``effect`` says which flag makes them equal."""
    if config.needs.differences and not config.raft.fixed_eos_penalty:
        name = f"--algorithm {config.algorithm.algorithm}" if isinstance(config, AlignConfig) else "PPO"
        raise UserError(
            f"{effect}, but {name} learns from the difference to wrong answers. Remove the flag, or use raft align "
            "--algorithm raft."
        )


def check_rounds(config: OnPolicyConfig) -> None:
    """Raise UserError if no prompt can have a signal, because each has a single response."""
    require(
        config.rounds.sampling_strategy != "dynamic" or config.raft.samples_per_prompt > 1,
        "--sampling_strategy dynamic: got 1 response per prompt, expected at least 2. Use --collection_strategy local "
        "and --num_samples_per_prompt 2 or more.",
    )


def check_compares_responses(config: AlignConfig) -> None:
    """Raise UserError if each prompt has a single response, for algorithms that compare them."""
    raft = config.raft
    if raft.samples_per_prompt < 2:
        raise UserError(
            f"--algorithm {config.algorithm.algorithm} compares the responses to a prompt: got --collection_strategy "
            f"{raft.collection_strategy} and --num_samples_per_prompt {raft.samples_per_prompt}, expected local and an "
            "integer >= 2."
        )


def check_keeps_duplicates(config: OnPolicyConfig, method: str) -> None:
    """Raise UserError if duplicate responses are to be skipped, for methods that need all responses."""
    require(
        not config.raft.deduplicate_responses,
        f"--deduplicate_responses: got true with {method}, expected --algorithm raft or raft++.",
    )
    kept = config.raft.keep_per_prompt
    require(kept == "1", f"--keep_per_prompt: got {kept} with {method}, expected --algorithm raft or raft++.")


def check_until_correct(config: OnPolicyConfig, rewards: Rewards) -> None:
    """Raise UserError if ``--sampling_strategy until_correct`` could change the update."""
    if config.rounds.sampling_strategy != UNTIL_CORRECT:
        return
    objection, budget, k = _objection(config, rewards), config.rounds.max_samples_per_prompt, config.raft.k
    require(not objection, f"--sampling_strategy {UNTIL_CORRECT}: {objection}. Use --sampling_strategy fixed.")
    require(budget is None or budget >= k, f"--max_samples_per_prompt: got {budget}, expected at least k = {k}.")


def _objection(config: OnPolicyConfig, rewards: Rewards) -> str | None:
    """Say why a response after the first correct one might be trained on."""
    raft = config.raft
    if not config.needs.selects:
        return "got an algorithm that learns from all responses, expected raft or raft++"
    non_checkers = [reward.name for reward in rewards.sources if reward.name not in rewards.checkers]
    if non_checkers:
        return f"got the reward {non_checkers[0]}, expected only checkers, such as rule:math or FUNCTION,correct=SCORE"
    if rewards.compares:
        return "got a reward that ranks responses against each other, expected one that scores each alone"
    if rewards.combination.deciding:
        return "got a gate that reads scores, expected the same rewards for all responses to a prompt"
    actual_and_expected = {
        "collection_strategy": (raft.collection_strategy, "local"),
        "keep_per_prompt": (raft.keep_per_prompt, "1"),
        "deduplicate_responses": (str(raft.deduplicate_responses).lower(), "false"),
        "kl_coefficient": (f"{raft.kl_coefficient:g}", "0"),
        "reward_normalization": (" ".join(dict.fromkeys(config.reward.normalizations())), "none"),
    }
    for flag, (actual, expected) in actual_and_expected.items():
        if actual != expected:
            return f"got --{flag} {actual}, expected {expected}"
    return None


PROMPTS_IN_A_RUN, PROMPTS_IN_A_PROBE = 4, 12


def holes_of(
    config: OnPolicyConfig,
    rewards: Rewards,
    samples: Sequence[Sample],
    template: ConversationTemplate | None,
    *,
    num_prompts: int,
    has_penalties: bool = True,
) -> list[Exploit]:
    """Find the reward's *holes*: kinds of decoys that score like the best of these samples. Call on all ranks.

    Args:
        has_penalties: whether the samples' rewards include the penalties for KL and for a missing EOS.
    """
    responses = []
    for sample in samples:
        if (reward := sample.known_reward) is not None:
            if has_penalties:
                reward = round(reward + penalty(sample, config.raft), 6)
            has_no_answer = any(reason.startswith("no ") for reason in sample.failures.values())
            is_attempt = sample.finish_reason != "length" and not has_no_answer
            responses.append(
                ScoredResponse(sample.as_candidate(), sample.prompt_index, reward, sample.correct, is_attempt)
            )

    def encode(text: str) -> list[int] | None:
        if template is None:
            return None
        return [*template.tokenizer.encode(text, add_special_tokens=False), template.tokenizer.eos_token_id]

    def is_discarded(candidate: Candidate, reward: float) -> bool:
        try:
            return not distributed.is_main() or bool(discard_reason(config.discard, candidate, reward))
        except UserError:  # the user's rule cannot read this decoy
            return True

    holes = find_exploits(
        rewards, responses, num_prompts=num_prompts, name="decoys", encode=encode, is_discarded=is_discarded
    )
    return distributed.broadcast(holes)


def idle_sources(rewards: Rewards, samples: Sequence[Sample]) -> dict[str, float]:
    """Find the reward sources that gave every response the same low score, by name; {} if there is only one source."""
    if len(rewards.sources) < 2:
        return {}
    idle = {}
    for reward in rewards.sources:
        scores = _distinct_scores(samples, reward.name)
        if len(scores) != 1:
            continue
        (score,) = scores
        best = 0.0 if reward.source.is_penalty else reward.correct_score
        is_low = score <= 0 if best is None else score < best
        if is_low:
            idle[reward.name] = score
    return idle


def _distinct_scores(samples: Sequence[Sample], name: str) -> set[float]:
    """Collect the finite scores that a source has given."""
    scores = (sample.scores.get(name, math.nan) for sample in samples)
    return {score for score in scores if math.isfinite(score)}
