"""Decide which responses must not be selected for training: truncated responses, ties at a low score, aborted samples.

* Favouring a *cut-off* (truncated) response teaches the model not to stop, so it never beats a finished one. Selection
  discards it, and the other algorithms rank it last. If all responses are truncated, their rewards decide.
* A bad response must not be selected merely because all its competitors are as bad. A checker marks wrong responses. A
  plain reward function that returns 0 or 1 does not, but ties at a low score reveal them.
* A sample is *aborted* if the model wrote something that prevents continuing or encoding it. It counts as truncated.

A *checker* is a reward that says whether a response is correct. A *group* is the samples that compete for selection:
those of one prompt, or the whole batch under ``--collection_strategy top``.

A discarded sample has its reason in ``discarded``, and its reward moves from ``reward`` to ``low_reward``. Truncated
samples are handled in two steps. :func:`set_aside_truncated` discards them all, with the reason ``NO_EOS``, and
:func:`resolve_cut_off` later restores some.
"""

import math
from collections import Counter
from collections.abc import Hashable, Iterable, Sequence
from statistics import fmean

import numpy as np

from raft.core.terminal import visible, warn_once
from raft.data.chat.sampled_responses import is_malformed
from raft.data.chat.tool_calls import split_calls, uses_tools
from raft.functional.advantages import Floats
from raft.functional.selection import Rewards
from raft.rewards.discard_rules import NO_EOS
from raft.rollout.samples import Sample

# Values of Sample.discarded.
OUTDONE = "much worse than a cut-off response"
LOW_TIE = "tied at a low score"
# Causes in Sample.aborted.
UNREAD = "a turn that cannot be read"
REJECTED = "a turn that the chat template rejects"
UNANSWERED = "a turn that the server rejects"

_MIN_GAIN = 0.5  # see _required_reward

# Thresholds of favours_cut_off.
MANY_CUT_OFF = 0.25  # fraction of the responses
MIN_EXCESS = 0.1  # truncation rate of the selected responses minus the truncation rate of all responses
MIN_CUT_OFF_COUNT = 2


def is_cut_off(sample: Sample) -> bool:
    """Whether a limit truncated the model's output. A complete answer followed by a user reply is not truncated."""
    return sample.finish_reason == "length" and sample.turns[-1].role != "user"


def _is_cut_in_thoughts(sample: Sample) -> bool:
    """Whether a limit truncated the model's reasoning, before any answer."""
    return is_cut_off(sample) and sample.as_candidate().lacks_answer


def rewards_for_pairs(samples: Sequence[Sample], prompts: Sequence[Hashable], rewards: Rewards) -> Rewards:
    """Return the rewards from which to build preference pairs, so that unfinished reasoning never beats an answer.

    A response that was truncated during its thoughts gets None if it ties or beats its prompt's best answer. With a
    lower reward, it keeps that reward, and can be the rejected side of a pair.
    """
    are_cut = [*map(_is_cut_in_thoughts, samples)]
    best: dict[Hashable, float] = {}
    for prompt, reward, is_cut in zip(prompts, rewards, are_cut, strict=True):
        if not (is_cut or reward is None or math.isnan(reward)):
            best[prompt] = max(reward, best.get(prompt, reward))
    return [
        None if reward is None or (is_cut and reward >= best.get(prompt, math.inf)) else reward
        for prompt, reward, is_cut in zip(prompts, rewards, are_cut, strict=True)
    ]


def with_cut_off_last(samples: Sequence[Sample], prompts: Sequence[Hashable], rewards: Rewards) -> Floats:
    """Give each truncated response its prompt's lowest reward minus one standard deviation of all rewards.

    If a finished response is wrong (by a checker, or by a tie at a low score), nothing is subtracted, so that the wrong
    response is not favoured either. A prompt without a finished response keeps its rewards.
    """
    values = np.array(rewards, dtype=np.float64)
    groups: dict[Hashable, list[int]] = {}
    for i in np.flatnonzero(~np.isnan(values)).tolist():
        groups.setdefault(prompts[i], []).append(i)
    margin = float(np.nanstd(values)) if groups and np.nanmax(values) > np.nanmin(values) else 1.0
    ties = LowTies(samples, values.tolist(), prompts)
    for prompt, group in groups.items():
        finished = [i for i in group if not is_cut_off(samples[i])]
        if not finished:
            continue
        has_wrong = any(samples[i].correct is False for i in finished) or any(
            samples[i].correct is None and ties.is_low_tie(values[i], prompt) for i in finished
        )
        truncated = [i for i in group if is_cut_off(samples[i])]
        values[truncated] = values[group].min() - (0.0 if has_wrong else margin)
    return values


def set_aside_truncated(samples: Iterable[Sample]) -> None:
    """Discard the truncated samples. Their rewards move to ``low_reward``, and still count in the mean."""
    for sample in samples:
        if is_cut_off(sample) and not sample.discarded:
            _discard(sample, NO_EOS)


def resolve_cut_off(
    samples: Sequence[Sample],
    prompts: Sequence[Hashable],
    strategy: str,
    batch_size: int,
    per_prompt: int,
    *,
    skips: bool = True,
) -> None:
    """Decide for each group of competing samples which discards of :func:`set_aside_truncated` stand.

    * A group without a finished sample gets its truncated samples back.
    * Finished samples that score far below the truncated ones are discarded too. If the reward prefers truncated
      responses, the finished responses are the worst, and teach nothing good.
    * Samples truncated during their thoughts are always set aside, unless the group has no other samples.
    * A random selection gets all samples back: as a control, it must depend neither on rewards nor on lengths.

    Args:
        prompts: equal for the samples of one prompt.
        strategy, batch_size, per_prompt: ``--collection_strategy``, ``--raft_batch_size`` and ``--keep_per_prompt``.
        skips: if false, keep the far worse finished samples, and restore the truncated samples to compete with them.
    """
    num_kept = batch_size if strategy == "top" else per_prompt
    by_group: dict[Hashable, list[Sample]] = {}
    for prompt, sample in zip(prompts, samples, strict=True):
        by_group.setdefault(None if strategy == "top" else prompt, []).append(sample)

    for group in by_group.values():
        _restore(sample for sample in group if sample.discarded == OUTDONE)  # from an earlier call; decided again below

        # Samples that end during their thoughts compete only if there are no others, or in a random selection.
        competing = [sample for sample in group if not _is_cut_in_thoughts(sample)]
        if competing and strategy != "random":
            set_aside_truncated(filter(_is_cut_in_thoughts, group))
        else:
            competing = group

        # Without finished samples, or in a random selection, the truncated samples come back.
        truncated = [sample for sample in competing if sample.discarded == NO_EOS and sample.low_reward is not None]
        finished_rewards = [sample.reward for sample in competing if sample.reward is not None]
        if strategy == "random" or not finished_rewards or not truncated:
            _restore(truncated)
            continue

        # The truncated samples stay discarded, unless the finished ones are far worse and must not be skipped.
        required = _required_reward(competing, truncated, num_kept)
        if _reaches(_mean_of_best(finished_rewards, num_kept), required):
            continue
        if not skips:
            _restore(truncated)
            continue
        for sample in competing:
            if sample.reward is not None and not _reaches(sample.reward, required):
                _discard(sample, OUTDONE)


def _discard(sample: Sample, reason: str) -> None:
    sample.discarded, sample.low_reward, sample.reward = reason, sample.reward, None


def _restore(samples: Iterable[Sample]) -> None:
    for sample in samples:
        sample.discarded, sample.low_reward, sample.reward = None, None, sample.low_reward


def _required_reward(members: Sequence[Sample], truncated: Sequence[Sample], num_kept: int) -> float:
    """Compute the reward below which a finished response is far worse than the truncated ones.

    It lies ``_MIN_GAIN`` of the way from the group's mean reward to the mean of its best ``num_kept``, truncated
    responses included. With a mean of 2 and a best of 6, the required reward is 4.
    """
    mean = fmean(sample.known_reward for sample in members if sample.known_reward is not None)
    competing = [*(sample.reward for sample in members), *(sample.low_reward for sample in truncated)]
    best_mean = _mean_of_best([reward for reward in competing if reward is not None], num_kept)
    return min(best_mean, mean + _MIN_GAIN * (best_mean - mean))


def _mean_of_best(rewards: Sequence[float], count: int) -> float:
    return fmean(sorted(rewards)[-count:])


def _reaches(reward: float, needed: float) -> bool:
    return reward >= needed or math.isclose(reward, needed)


def favours_cut_off(samples: Sequence[Sample], *, pushes_down: bool) -> bool:
    """Whether many selected samples are truncated.

    If the update also penalises unselected samples (``pushes_down``), truncation must be ``MIN_EXCESS`` more frequent
    among the selected samples than overall.
    """
    are_cut = [is_cut_off(sample) and not sample.aborted for sample in samples]
    selected_cut = [is_cut for is_cut, sample in zip(are_cut, samples, strict=True) if sample.selected]
    if sum(selected_cut) < max(MIN_CUT_OFF_COUNT, MANY_CUT_OFF * len(selected_cut)):
        return False
    return not pushes_down or sum(selected_cut) / len(selected_cut) >= sum(are_cut) / len(are_cut) + MIN_EXCESS


class LowTies:
    """The ties among the scores of a batch, where NaN stands for no score.

    A score is low if it is in the lower half of the batch's range, or if it is <= 0 while another score is positive.
    If all scores are equal, they are low unless they are positive.
    """

    def __init__(self, samples: Sequence[Sample], scores: Iterable[float], groups: Sequence[Hashable]) -> None:
        self._by_group: dict[Hashable, list[float]] = {}
        self._responses_by_score: dict[float, set[tuple[Hashable, str]]] = {}  # the distinct (group, text) pairs
        for sample, score, group in zip(samples, scores, groups, strict=True):
            if not math.isnan(score):
                self._by_group.setdefault(group, []).append(score)
                self._responses_by_score.setdefault(score, set()).add((group, sample.response))
        self._counts = Counter(score for group_scores in self._by_group.values() for score in group_scores)
        lowest, highest = min(self._responses_by_score, default=0), max(self._responses_by_score, default=0)
        self._low_limit = (lowest + highest) / 2 if lowest < highest else 0
        if highest > 0:  # one heavy penalty must not make 0 a good score
            self._low_limit = max(self._low_limit, 0)

    def is_low_tie(self, score: float, group: Hashable) -> bool:
        """Whether ``score`` is a low tie: it is low, and several responses of this group have it."""
        if score > self._low_limit or self._counts[score] < 2:
            return False
        if len(self._responses_by_score) <= 2:  # with a binary reward, a tie with other prompts' responses suffices
            return True
        scores = self._by_group[group]
        # Identical responses tie under any reward, so their tie counts only if they beat no other response.
        return scores.count(score) > 1 and (len(self._responses_by_score[score]) > 1 or score == min(scores))


def discard_low_ties(
    samples: Sequence[Sample], scores: Sequence[float], groups: Sequence[Hashable], num_kept: int
) -> None:
    """If a response that would be selected ties at a low score, discard its group's responses up to that score.

    A response that a checker calls correct stays.

    Args:
        scores: one per sample, without penalties; NaN for a sample without a score.
        groups: equal for the samples that compete for ``num_kept`` places.
    """
    ties = LowTies(samples, scores, groups)
    members: dict[Hashable, list[tuple[float, Sample]]] = {}
    for sample, score, group in zip(samples, scores, groups, strict=True):
        if not math.isnan(score) and not sample.discarded:
            members.setdefault(group, []).append((score, sample))
    for group, scored in members.items():
        selected = sorted((score for score, _ in scored), reverse=True)[:num_kept]
        tied = next((score for score in selected if ties.is_low_tie(score, group)), None)
        for score, sample in scored:
            if tied is not None and score <= tied and not sample.correct:
                _discard(sample, LOW_TIE)


def abort_reason(cause: str, error: Exception | str) -> str:
    """Format a cause and its error as the value of ``Sample.aborted``."""
    detail = error if isinstance(error, str) else f"{type(error).__name__}: {error}"
    return f"{cause}: {detail[:300]}".encode(errors="replace").decode()


def cause_of(sample: Sample) -> str:
    """Return why a sample was aborted, without the details; "" if it was not."""
    return (sample.aborted or "").partition(": ")[0]


def count_causes(samples: Sequence[Sample]) -> Counter[str]:
    """Count the aborted samples by their cause."""
    return Counter(filter(None, map(cause_of, samples)))


def describe_aborted(samples: Sequence[Sample]) -> str:
    """Count the aborted samples by cause, and quote the first error. At least one sample must be aborted."""
    causes, first = count_causes(samples), next(sample for sample in samples if sample.aborted)
    counts = ", ".join(f"{count} x {cause}" for cause, count in causes.most_common())
    example = f"The first, for {first.prompt.source or 'a message'}: {first.aborted}"
    return visible(f"{causes.total()} of {len(samples)} samples were aborted ({counts}). {example}")


def warn_of_aborted(samples: Sequence[Sample], prefix: str = "") -> None:
    """Print a warning if any sample was aborted."""
    if count_causes(samples):
        warn_once(prefix + describe_aborted(samples))


def has_malformed_call(sample: Sample) -> bool:
    """Whether a sample has a tool call that its text cannot reproduce: see ``raft.data.chat.sampled_responses``."""
    has_parsed_calls = sample.episode or sample.called
    if not has_parsed_calls and uses_tools(sample.prompt.messages):
        return is_malformed(*split_calls(sample.response))
    return any(is_malformed(turn.content, turn.calls) for turn in sample.turns)
