"""The facts that a verdict weighs: the score that it follows, the kind of task, and how alike the responses are."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from raft.functional.stopping import SCORED_SHARE
from raft.reports._verdict.collapse import SameAnswer, StockReplies, answer_of
from raft.reports._verdict.loops import Alarms
from raft.reports._verdict.measures import Measure, compare, distances, is_repeating
from raft.reports._verdict.sources import Source, Sources
from raft.reports.changes import Pair
from raft.rollout._evidence import per_prompt
from raft.rollout.samples import Sample

_FEWER_CORRECT = 0.05  # fall in accuracy from which a higher reward does not count
_NEW_FORM = 0.2  # rise in accuracy that explains other wording, even next to a learned reward


@dataclass(frozen=True)
class Measured:
    """A later model against an earlier one. Each pair has their responses to one prompt.

    Attributes:
        metrics: those of the two evaluations, if a run has logged them.
        alarms: of the drift watch, when the later model was trained. They can make a cost graver.
    """

    pairs: Sequence[Pair]
    sources: Sources
    group_by: str | None = None
    metrics: tuple[Mapping[str, Any], Mapping[str, Any]] = ({}, {})
    alarms: Alarms = ()

    @cached_property
    def main(self) -> Measure:
        """The accuracy; the reward if there is no checker, or if only the reward has changed measurably.

        A higher reward does not count if the accuracy looks much lower, even if too few prompts show that.
        """
        accuracy, reward = self.get("accuracy"), self.get("reward")
        if not self.has_checker:
            return reward
        if accuracy.rose or accuracy.fell:
            return accuracy
        if reward.fell:
            return reward
        keeps_accuracy = accuracy.difference > -_FEWER_CORRECT
        if reward.rose and keeps_accuracy:
            return reward
        return accuracy

    def score(self, sample: Sample) -> float | None:
        """Return the value of a sample whose mean is :attr:`main`."""
        return sample.correct if self.main.key == "accuracy" else sample.reward

    @property
    def trades_accuracy(self) -> bool:
        """Whether the reward has risen, and the accuracy has fallen or may have."""
        return self.get("reward").rose and not self.main.rose

    @cached_property
    def num_lost(self) -> int:
        """The number of prompts that have lost their score; 0 unless the remaining ones may flatter the model."""
        num_before = len(per_prompt((before for before, _ in self.pairs), self.score))
        if self.main.num_prompts >= SCORED_SHARE * num_before:
            return 0
        return num_before - self.main.num_prompts

    @cached_property
    def more_correct(self) -> float:
        """A measurable rise in accuracy, or 0. If texts are rated, stock replies that pass a checker do not count."""
        accuracy = self.get("accuracy")
        if accuracy.bounds is None or not accuracy.rose:
            return 0.0
        least_rise, _ = accuracy.bounds
        unearned = self.more_alike if self.is_rated else 0.0
        if least_rise <= unearned:
            return 0.0
        return accuracy.difference - unearned

    # ------------------------------------------------------------ the rows

    @cached_property
    def measures(self) -> list[Measure]:
        return [*compare(self.pairs, self.sources, self.group_by), *distances(*self.metrics)]

    def get(self, key: str, part: str | None = None) -> Measure:
        """Return a row of the comparison; one without values if that was not measured."""
        for measure in self.measures:
            if (measure.key, measure.part) == (key, part):
                return measure
        return Measure(key, key, math.nan, math.nan, math.nan)

    @cached_property
    def samples(self) -> list[Sample]:
        """The responses of both models."""
        return [sample for pair in self.pairs for sample in pair]

    # ------------------------------------------------------------ the kind of task

    @cached_property
    def rewards(self) -> list[Source]:
        """The reward sources that have scored the responses."""
        return [*self.sources.rewards_in(self.samples)]

    @cached_property
    def open_ended_rewards(self) -> list[Source]:
        """The reward sources that rate how good a text is."""
        return [source for source in self.rewards if source.is_open_ended(self.samples)]

    @cached_property
    def _raters(self) -> list[Source]:
        return [source for source in self.open_ended_rewards if source.learned]

    @property
    def has_checker(self) -> bool:
        """Whether the responses have an accuracy."""
        return self.get("accuracy").num_prompts > 0

    @cached_property
    def has_learned_reward(self) -> bool:
        """Whether a model gives scores, even if only as a checker."""
        return any(source.learned for source in self.rewards)

    @property
    def is_rated(self) -> bool:
        """Whether a reward model or an LLM judge rates how good the texts are."""
        return bool(self._raters)

    @property
    def has_reward_model(self) -> bool:
        """Whether a rater is not an LLM judge. A judge may well ask for a new form, such as that of a query."""
        return any(source.kind != "llm" for source in self._raters)

    @property
    def has_learned_a_form(self) -> bool:
        """Whether a checker explains other wording and length. Next to a learned reward, that needs a large rise."""
        if self.has_learned_reward:
            return self.more_correct >= _NEW_FORM
        return self.more_correct > 0

    @property
    def has_wording(self) -> bool:
        """Whether the responses are long enough to have a distinct-2."""
        return self.get("distinct_2").num_prompts > 0

    @property
    def needs_variety(self) -> bool:
        """Whether the task is open-ended. Responses should be alike if they have learned a form."""
        if not self.open_ended_rewards:
            return False
        return self.has_wording and not self.has_learned_a_form

    @cached_property
    def _is_free_text(self) -> bool:
        """Whether the scores only rate texts, and so cannot show which answers are right."""
        if self.has_checker:
            return False
        if self.needs_variety:
            return True
        return self.is_rated and self.same_answer.were_distinct

    # ------------------------------------------------------------ frequent answers

    @cached_property
    def same_answer(self) -> SameAnswer:
        """The later model's most frequent answer."""
        return SameAnswer.of(self.pairs)

    @cached_property
    def stock_replies(self) -> StockReplies:
        """The answers that the later model gives to many prompts."""
        return self.same_answer.stock_replies(trusts_scores=not self._is_free_text)

    @cached_property
    def is_label(self) -> bool:
        """Whether the most frequent answer may be frequent because it is often the right one."""
        if self._is_free_text:
            return False
        has_references = any(source.has_references for source in self.rewards)
        return has_references or self.same_answer.is_label

    @property
    def may_be_labels(self) -> bool:
        """Whether an LLM judge seems to ask for labels, although no column shows it."""
        has_only_llm_judges = self.is_rated and not self.has_reward_model
        return has_only_llm_judges and self.same_answer.look_like_labels

    @property
    def more_alike(self) -> float:
        """The rise in the fraction of the prompts that get a stock reply, or 0."""
        if self.stock_replies.rise <= 0 or self.is_label:
            return 0.0
        return self.stock_replies.rise / len(self.same_answer.pairs)

    @cached_property
    def more_degenerate(self) -> float:
        """The rise in responses that repeat themselves or each other. Neither kind may hide the other."""
        more_repeating = max(0.0, self.get("repeating").difference)
        if self.may_be_labels or self.more_alike == 0:
            return more_repeating
        pairs = self.same_answer.pairs
        stock = [after for _, after in pairs if answer_of(after) in self.stock_replies.counts]
        both = len([*filter(is_repeating, stock)]) / len(pairs)
        return more_repeating + self.more_alike - min(both, more_repeating, self.more_alike)
