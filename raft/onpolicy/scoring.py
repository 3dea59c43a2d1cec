"""Rewards of samples: the scores of all sources, less the penalties; none for discarded samples. And judges."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import Any

import numpy as np

from raft.core.terminal import note
from raft.functional.advantages import Floats
from raft.functional.ranking import prompts_with_signal
from raft.onpolicy.config import OnPolicyConfig, RaftConfig
from raft.onpolicy.progress import Progress
from raft.onpolicy.reporter import say
from raft.onpolicy.rounds import NO_SIGNAL, drop_prompts_without_signal, penalty
from raft.rewards.discard_rules import BELOW, WRONG, discard_reason
from raft.rewards.early import EarlyScores
from raft.rewards.functions.trl_arguments import scoring_at
from raft.rewards.rewards import Rewards, Scale, Scored
from raft.rewards.source import MIN_FAILED, NO_RIVAL, Candidate
from raft.rollout.samples import POLICY, Sample
from raft.runs.journal import map_units
from raft.runs.run_directory import RunDirectory

RULES_AT_ONCE = 64
"""Responses that a rank takes at a time to apply discard rules."""


@dataclass
class Scorer:
    """The rewards and judges of a run.

    Attributes:
        directory: None outside a run.
        position: the fields of ``trainer_state`` that reward functions get.
    """

    rewards: Rewards
    judges: Rewards
    directory: RunDirectory | None
    progress: Progress
    position: Callable[[], dict[str, Any]]
    early: dict[str, EarlyScores] = field(default_factory=dict)

    @contextmanager
    def scoring_early(self, task: str, name: str, group_size: int | None) -> Iterator[Callable[[Sample], None] | None]:
        """Yield a function that starts the slow sources on a sample, for :meth:`score` with these names; or None.

        Args:
            group_size: see :class:`raft.rewards.early.EarlyScores`.
        """
        sources = {one.name: one.source for one in self.rewards.sources}
        early = self.early[f"{task}/{name}"] = EarlyScores(sources, f"{task}/{name}", group_size)

        def add(sample: Sample) -> None:
            candidate = sample.as_candidate()
            early.add(candidate, self.rewards.sure_to_score(candidate))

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
        """Score samples, and set their logs and the scores of judges; ``task`` and ``name`` are unique together.

        Args:
            rivals: earlier responses to the same prompts, for judges that compare.
        """
        candidates, is_first = with_rivals(samples, rivals), not samples[0].sample_id
        early = self.early.pop(f"{task}/{name}", None)
        with scoring_at(**self.position()) as logs:
            scored = self.rewards.score(
                candidates, name=f"{task}/{name}", progress=task, scales=scales, strict=is_first, early=early
            )
            if with_judges:
                apply_judges(
                    self.judges, samples, candidates, f"{task}/{name}/judges", strict=self.progress.at_the_start
                )
        for sample, candidate in zip(samples, candidates, strict=True):
            sample.logs = logs.get(id(candidate), {})
        if exclusions := scored.exclusions():
            say(self.directory, exclusions) if self.directory else note(exclusions)
        return scored


def with_rivals(samples: Sequence[Sample], rivals: Sequence[Sample]) -> list[Candidate]:
    """Convert samples to candidates, each with the rival that has answered its prompt."""
    by_text = {json.dumps(one.prompt.messages, sort_keys=True): one for one in reversed(rivals)}
    by_row = {(one.prompt.prompt_id, json.dumps(one.prompt.messages, sort_keys=True)): one for one in rivals}
    candidates = []
    for sample in samples:
        text, candidate = json.dumps(sample.prompt.messages, sort_keys=True) if rivals else "", sample.as_candidate()
        rival = by_row.get((sample.prompt.prompt_id, text)) or by_text.get(text)
        candidates.append(
            replace(candidate, rival=rival.as_candidate() if rival else NO_RIVAL) if rivals else candidate
        )
    return candidates


def is_solved(sample: Sample, config: OnPolicyConfig) -> bool:
    """Whether a response passes checkers and discard rules, or would if dynamic sampling had not dropped its prompt."""
    if sample.correct is False or (sample.correct is None and config.discard.discard_below is None):
        return False
    if sample.discarded != NO_SIGNAL or sample.low_reward is None:
        return sample.reward is not None
    reward = round(sample.low_reward + penalty(sample, config.raft), 6)
    return not discard_reason(config.discard, sample.as_candidate(), reward)


def without_kl_differences(rewards: Floats, samples: Sequence[Sample], config: RaftConfig) -> Floats:
    """Make the rewards of a prompt's responses equal, (N,), if they differ only by their KL penalties.

    Methods that compare or standardise the rewards of a prompt would otherwise learn from these differences alone.
    """
    if not config.kl_coefficient:
        return rewards
    prompts = [sample.prompt_index for sample in samples]
    ratios = np.array([sample.scores.get("log_ratio", 0.0) for sample in samples])
    plain: Floats = np.round(rewards + config.kl_coefficient * ratios, 6)
    with_signal = prompts_with_signal(plain, prompts)
    return np.where([prompt in with_signal for prompt in prompts], rewards, plain)


def assign_rewards(
    samples: Sequence[Sample], scored: Scored, log_ratios: Sequence[float] | None, penalties: RaftConfig | None
) -> None:
    """Set the scores and the reward of each sample, less its penalties if there are any."""
    for i, sample in enumerate(samples):
        sample.scores, sample.reward, sample.discarded = scored.of(i), scored.rewards[i], scored.excluded[i]
        sample.correct, sample.failures = scored.correct.get(i), scored.failures.get(i, {})
        sample.judged = sample.judged | scored.judged.get(i, {})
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
    """Set the scores of judges, each on its own, for the responses that the gate gives it.

    Args:
        name: unique in the run.
        strict: raise UserError if a judge returns no score at all; see ``Rewards.score``.
    """
    gate = judges.combination
    chosen = [gate.choose(candidate.extra, {}) for candidate in candidates]
    for judge in judges.sources:
        places = [i for i in range(len(samples)) if gate.counts(judge.name, chosen[i])]
        if not places:
            continue
        many = len(places) >= min(MIN_FAILED, len(samples))
        some = [candidates[i] for i in places]
        scored = Rewards([judge]).score(some, name=name, progress="judging", strict=strict and many)
        for number, i in enumerate(places):
            samples[i].judges[judge.name] = scored.rewards[number]
            samples[i].judged = samples[i].judged | {
                f"held-out judge {name}": verdicts for name, verdicts in scored.judged.get(number, {}).items()
            }


def apply_discard_rules(
    samples: Sequence[Sample],
    candidates: Sequence[Candidate],
    scored: Scored,
    config: OnPolicyConfig,
    name: str,
) -> None:
    """Discard samples by the rules, which see the reward without penalties.

    ``name`` is unique in the run.
    """
    for sample in samples:
        if sample.source != POLICY and sample.finish_reason == "length":
            sample.discarded, sample.reward = "candidate longer than --output_max_length", None
    # First: a rule that leaves only correct answers hides the signal.
    if config.rounds.sampling_strategy == "dynamic" and all(sample.source == POLICY for sample in samples):
        cuts = [config.raft.missing_eos_penalty * (sample.finish_reason == "length") for sample in samples]
        drop_prompts_without_signal(samples, [reward - cut for reward, cut in zip(scored.rewards, cuts, strict=True)])
    left = [i for i, sample in enumerate(samples) if not sample.discarded]
    parts = [left[at : at + RULES_AT_ONCE] for at in range(0, len(left), RULES_AT_ONCE)]

    is_wrong = [config.discards_wrong and sample.correct is False for sample in samples]

    def reasons(number: int) -> list[str | None]:
        return [
            discard_reason(config.discard, candidates[i], scored.rewards[i], is_wrong=is_wrong[i])
            for i in parts[number]
        ]

    def key(number: int) -> list[list[Any]]:
        return [
            [samples[i].response, samples[i].finish_reason, scored.rewards[i], *[WRONG] * is_wrong[i]]
            for i in parts[number]
        ]

    # Each response on one rank, and once: a function may be random, or give up after some time.
    found = map_units(name, len(parts), reasons, key=key)
    for i, reason in zip(left, chain(*found), strict=True):
        if reason:
            sample = samples[i]
            sample.low_reward = sample.reward if reason.startswith((BELOW, WRONG)) else None
            sample.discarded, sample.reward = reason, None
