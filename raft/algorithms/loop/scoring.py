"""Score samples with the rewards and the held-out judges, and decide which samples to discard.

A *source* is one of the run's rewards. A ``Candidate`` is a response in the form that rewards receive. The second
section tests whether the reward accepts decoys, which are responses that solve nothing.
"""

import json
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import chain
from typing import Any

import numpy as np

from raft.algorithms.loop.config import OnPolicyConfig, RaftConfig
from raft.algorithms.loop.progress import Progress
from raft.algorithms.loop.reporter import say
from raft.algorithms.loop.rounds import NO_SIGNAL, drop_prompts_without_signal, penalty
from raft.core import distributed
from raft.core.errors import UserError
from raft.core.terminal import note
from raft.data.chat.templates import ConversationTemplate
from raft.functional.advantages import Floats
from raft.functional.selection import prompts_with_signal
from raft.rewards.batches import EarlyScores
from raft.rewards.decoys import Exploit, ScoredResponse, find_exploits
from raft.rewards.discard_rules import BELOW, WRONG, discard_reason
from raft.rewards.functions.trl_and_verl import trainer_state_context
from raft.rewards.rewards import Rewards, Scale, Scored
from raft.rewards.source import MIN_FAILED, NO_RIVAL, Candidate
from raft.rollout.discards import (
    cause_of,
)
from raft.rollout.samples import POLICY, Sample
from raft.runs.journal import map_units
from raft.runs.run_directory import RunDirectory

DISCARD_CHUNK_SIZE = 64
"""Responses that a rank takes at a time to apply discard rules."""


@dataclass
class Scorer:
    """The rewards and judges of a run.

    Attributes:
        directory: None outside a run.
        position: returns the fields of ``trainer_state`` that reward functions get.
        early: the scoring jobs that started during sampling, by name. :meth:`score` collects their results.
    """

    rewards: Rewards
    judges: Rewards
    directory: RunDirectory | None
    progress: Progress
    position: Callable[[], dict[str, Any]]
    early: dict[str, EarlyScores] = field(default_factory=dict)

    @contextmanager
    def scoring_early(self, task: str, name: str, group_size: int | None) -> Iterator[Callable[[Sample], None] | None]:
        """Yield a function that starts the slow sources on a sample; None if no source can start early.

        A later call of :meth:`score` with the same ``task`` and ``name`` uses these scores.

        Args:
            group_size: see :class:`raft.rewards.batches.EarlyScores`.
        """
        sources = {reward.name: reward.source for reward in self.rewards.sources}
        full_name = f"{task}/{name}"
        early = EarlyScores(sources, full_name, group_size)
        self.early[full_name] = early

        def add(sample: Sample) -> None:
            candidate = sample.as_candidate()
            early.add(candidate, self.rewards.unconditional_sources(candidate))

        try:
            yield add if early.work else None
        except BaseException:
            early.close()
            raise

    def score(
        self,
        samples: Sequence[Sample],
        task: str,
        name: str,
        *,
        scales: Mapping[str, Scale] | None,
        with_judges: bool,
        rivals: Sequence[Sample] = (),
    ) -> Scored:
        """Score samples, and store their logs and judge scores. ``task/name`` must be unique in the run.

        Args:
            rivals: earlier responses to the same prompts, for judges that compare.
        """
        full_name = f"{task}/{name}"
        candidates = with_rivals(samples, rivals)
        is_first_round = samples[0].sample_id == 0  # a later round may have only responses that a source cannot score
        early = self.early.pop(full_name, None)
        with trainer_state_context(**self.position()) as logs:
            scored = self.rewards.score(
                candidates, name=full_name, progress=task, scales=scales, strict=is_first_round, early=early
            )
            if with_judges:
                apply_judges(self.judges, samples, candidates, f"{full_name}/judges", strict=self.progress.at_the_start)
        for sample, candidate in zip(samples, candidates, strict=True):
            sample.logs = logs.get(id(candidate), {})
        exclusions = scored.exclusions()
        if exclusions and self.directory:
            say(self.directory, exclusions)
        elif exclusions:
            note(exclusions)
        return scored


def with_rivals(samples: Sequence[Sample], rivals: Sequence[Sample]) -> list[Candidate]:
    """Convert samples to candidates, each with the rival that has answered its prompt.

    The rival from the same row of the data is preferred. Otherwise it is the first one with the same messages.
    """
    if not rivals:
        return [sample.as_candidate() for sample in samples]
    by_row = {(rival.prompt.prompt_id, _prompt_text(rival)): rival for rival in rivals}
    by_text = {_prompt_text(rival): rival for rival in reversed(rivals)}
    candidates = []
    for sample in samples:
        text = _prompt_text(sample)
        rival = by_row.get((sample.prompt.prompt_id, text)) or by_text.get(text)
        opponent = rival.as_candidate() if rival else NO_RIVAL
        candidates.append(sample.as_candidate().with_rival(opponent))
    return candidates


def _prompt_text(sample: Sample) -> str:
    return json.dumps(sample.prompt.messages, sort_keys=True)


def is_solved(sample: Sample, config: OnPolicyConfig) -> bool:
    """Whether a response passes the checkers and the discard rules.

    A correct response counts even if dynamic sampling has dropped its prompt, because all its responses were correct.
    """
    if sample.correct is False:
        return False
    if sample.correct is None and config.discard.discard_below is None:  # nothing says what a solution is
        return False
    if sample.discarded != NO_SIGNAL or sample.low_reward is None:
        return sample.reward is not None
    reward = round(sample.low_reward + penalty(sample, config.raft), 6)
    return not discard_reason(config.discard, sample.as_candidate(), reward)


def without_kl_differences(rewards: Floats, samples: Sequence[Sample], config: RaftConfig) -> Floats:
    """Remove the KL penalty from ``rewards`` (N,) for prompts whose responses differ only by that penalty.

    Methods that compare or standardise the rewards of a prompt would otherwise learn from these differences alone.
    """
    if not config.kl_coefficient:
        return rewards
    prompts = [sample.prompt_index for sample in samples]
    log_ratios = np.array([sample.scores.get("log_ratio", 0.0) for sample in samples])
    without_kl: Floats = np.round(rewards + config.kl_coefficient * log_ratios, 6)
    with_signal = prompts_with_signal(without_kl, prompts)
    return np.where([prompt in with_signal for prompt in prompts], rewards, without_kl)


def assign_rewards(
    samples: Sequence[Sample], scored: Scored, log_ratios: Sequence[float] | None, penalties: RaftConfig | None
) -> None:
    """Set the scores and the reward of each sample. With ``penalties``, subtract the KL and EOS penalties."""
    for i, sample in enumerate(samples):
        sample.scores = scored.of(i)
        sample.reward = scored.rewards[i]
        sample.discarded = scored.excluded[i]
        sample.correct = scored.correct.get(i)
        sample.failures = scored.failures.get(i, {})
        sample.judged = sample.judged | scored.judged.get(i, {})
        sample.judge_reasons = sample.judge_reasons | scored.reasons.get(i, {})
        if log_ratios is not None:
            sample.scores["log_ratio"] = log_ratios[i]
        if penalties is not None:
            sample.reward -= penalty(sample, penalties)
        if not sample.discarded and not math.isfinite(sample.reward):
            sample.discarded = "reward is not finite"
        if sample.discarded:
            sample.reward = None


def apply_judges(
    judges: Rewards, samples: Sequence[Sample], candidates: Sequence[Candidate], name: str, *, strict: bool
) -> None:
    """Score each response with the held-out judges that apply to its row, and store the scores in the samples.

    Args:
        name: the journal name, unique in the run.
        strict: raise UserError if a judge returns no score at all; see ``Rewards.score``.
    """
    gate = judges.combination
    chosen = [gate.choose(candidate.extra, {}) for candidate in candidates]
    for judge in judges.sources:
        indices = [i for i in range(len(samples)) if gate.counts(judge.name, chosen[i])]
        if not indices:
            continue
        has_enough = len(indices) >= min(MIN_FAILED, len(samples))
        to_judge = [candidates[i] for i in indices]
        scored = Rewards([judge]).score(to_judge, name=name, progress="judging", strict=strict and has_enough)
        for number, i in enumerate(indices):
            sample = samples[i]
            sample.judges[judge.name] = scored.rewards[number]
            if number in scored.judged:
                sample.judged = sample.judged | {f"held-out judge {judge.name}": scored.judged[number][judge.name]}
            for reason in scored.reasons.get(number, {}).values():
                sample.judge_reasons = sample.judge_reasons | {f"held-out judge {judge.name}": reason}


def apply_discard_rules(
    samples: Sequence[Sample],
    candidates: Sequence[Candidate],
    scored: Scored,
    config: OnPolicyConfig,
    name: str,
) -> None:
    """Discard samples by the rules, which see the reward without penalties. ``name`` is a unique journal name."""
    for sample in samples:
        if sample.source != POLICY and sample.finish_reason == "length":
            sample.discarded, sample.reward = cause_of(sample) or "candidate longer than --output_max_length", None
    # Dynamic sampling must see the wrong answers too, so it comes before the rules that may discard them.
    if config.rounds.sampling_strategy == "dynamic" and all(sample.source == POLICY for sample in samples):
        drop_prompts_without_signal(samples, _minus_eos_penalty(samples, scored.rewards, config.raft))
    remaining = [i for i, sample in enumerate(samples) if not sample.discarded]
    chunks = [remaining[start : start + DISCARD_CHUNK_SIZE] for start in range(0, len(remaining), DISCARD_CHUNK_SIZE)]
    is_wrong = [config.discards_wrong and sample.correct is False for sample in samples]

    def reason_of(i: int) -> str | None:
        return discard_reason(config.discard, candidates[i], scored.rewards[i], is_wrong=is_wrong[i])

    def journal_key(i: int) -> list[Any]:
        key = [samples[i].response, samples[i].finish_reason, scored.rewards[i]]
        if is_wrong[i]:
            key.append(WRONG)
        return key

    # Only one rank checks a response, and only once: a function may be random, or give up after some time.
    reasons = map_units(
        name,
        len(chunks),
        lambda number: [reason_of(i) for i in chunks[number]],
        key=lambda number: [journal_key(i) for i in chunks[number]],
    )
    for i, reason in zip(remaining, chain(*reasons), strict=True):
        if reason:
            _discard(samples[i], reason)


def _minus_eos_penalty(samples: Sequence[Sample], rewards: Sequence[float], config: RaftConfig) -> list[float]:
    """Subtract ``--missing_eos_penalty`` from the rewards of the responses that were cut off."""
    penalties = [config.fixed_eos_penalty if sample.finish_reason == "length" else 0.0 for sample in samples]
    return [reward - eos_penalty for reward, eos_penalty in zip(rewards, penalties, strict=True)]


def _discard(sample: Sample, reason: str) -> None:
    """Discard a sample. If the reason is a low reward or a wrong answer, keep the reward in ``low_reward``."""
    sample.low_reward = sample.reward if reason.startswith((BELOW, WRONG)) else None
    sample.discarded, sample.reward = reason, None


# ----------------------------------------------------------------------------------------------------------------------
# Test the reward on *decoys*, responses that solve nothing, after the first samples: see ``raft.rewards.decoys``.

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
