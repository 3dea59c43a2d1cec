"""The answers that a model gives to many prompts, and whether those prompts ask for them."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from raft.functional._unicode import folded, has_phrase
from raft.reports._verdict.measures import are_answered
from raft.reports.changes import Pair
from raft.reports.labels import labels_of_run
from raft.rollout.samples import Sample

_MIN_SHARED = 3  # prompts with one answer; two may be paraphrases of one question
_MAX_LABEL_WORDS = 4
_STRAY = 0.05  # a smaller fraction of the answers does not show that they are labels
_NUMBER = re.compile(r"\b\d+\b")  # different problems often have the same result


def answer_of(sample: Sample) -> str:
    """Return a response without thoughts, case and final punctuation. An episode keeps all its turns."""
    text = sample.text
    if not sample.episode:
        text = sample.reading.answer or text
    text = " ".join(folded(text).split())
    return text.rstrip(".!\N{IDEOGRAPHIC FULL STOP}") or text


class StockReplies(NamedTuple):
    """The number of prompts that get each frequent answer, and the rise of their sum."""

    counts: Counter[str]
    rise: int


@dataclass(frozen=True)
class SameAnswer:
    """The later model's most frequent answer, and its other stock replies.

    Attributes:
        pairs: one for each distinct prompt.
        before, after: the number of prompts that get each answer, from each model.
        rise: the count of ``text`` minus that of the earlier model's most repeated answer, or of its empty ones.
    """

    pairs: Sequence[Pair]
    text: str
    before: Counter[str]
    after: Counter[str]
    rise: int

    @classmethod
    def of(cls, pairs: Sequence[Pair]) -> SameAnswer:
        """Find it. The empty answer takes its place if that has risen more, by a tenth of the prompts."""
        distinct = {repr(pair[0].prompt.messages or i): pair for i, pair in enumerate(pairs)}
        pairs = [*filter(are_answered, distinct.values())]
        before = Counter(answer_of(sample) for sample, _ in pairs)
        after = Counter(answer_of(sample) for _, sample in pairs)
        usual = max((count for count in before.values() if count > 1), default=0)
        rises = {text: count - usual if count > 1 else 0 for text, count in after.items()}
        rises[""] = after[""] - before[""]
        candidates = [*rises]
        if rises[""] < len(pairs) / 10:
            candidates.remove("")
        text = max(candidates, key=lambda text: rises[text], default="")
        return cls(pairs, text, before, after, rises[text])

    def stock_replies(self, *, trusts_scores: bool) -> StockReplies:
        """Return the stock replies, or only the most frequent answer if that has risen as much.

        Args:
            trusts_scores: whether the scores tell right from wrong, and so can show that the replies are labels.
        """
        most_frequent = StockReplies(Counter({self.text: self.after[self.text]}), self.rise)
        stock = _shared(self.after, least=_MIN_SHARED)
        rise = stock.total() - _shared(self.before, least=2).total()
        if rise <= max(self.rise, 0):
            return most_frequent
        if trusts_scores and self._depend_on_prompts(stock):
            return most_frequent
        return StockReplies(stock, rise)

    def _depend_on_prompts(self, stock: Counter[str]) -> bool:
        """Whether a reply is right only for some of its prompts, or the most frequent right one follows a column."""
        right = self._right_after
        num_also_wrong = sum(count - right[text] for text, count in stock.items() if right[text])
        is_mixed = num_also_wrong >= max(2, _STRAY * stock.total())
        return is_mixed or self._follows_column(max(stock, key=lambda text: right[text]))

    @property
    def were_distinct(self) -> bool:
        """Whether the earlier model gave most prompts an answer of their own."""
        return 2 * len(self.before) > len(self.pairs)

    @property
    def look_like_labels(self) -> bool:
        """Whether the later model chooses between at least two short answers."""
        if len(self.after) < 2:
            return False
        (first, num_first), (second, num_second) = self.after.most_common(2)
        are_short = all(0 < len(text.split()) <= _MAX_LABEL_WORDS for text in (first, second))
        return are_short and num_second >= max(2, _STRAY * (num_first + num_second))

    def counts(self) -> tuple[int, int]:
        """Count the prompts for which it is right, and those that get it wrongly. A label counts in any wording."""
        num_right = self._right_after[self.text]
        counts = [(num_right, self.after[self.text] - num_right)]
        labels = labels_of_run(self.pairs)
        for label in labels:
            num_wrong = sum(dict(other.mistakes).get(label.name, 0) for other in labels)
            counts.append((label.num_correct[-1], num_wrong))
        return max(counts, key=sum)

    @cached_property
    def is_label(self) -> bool:
        """Whether the scores show that only certain prompts ask for it, unlike a reply that passes anywhere."""
        if labels_of_run(self.pairs) or self._follows_column(self.text):
            return True
        right_texts = {sample.text for sample in self._right}
        with_right_text = [sample for sample in self._samples if sample.text in right_texts]
        num_also_wrong = len(with_right_text) - len(self._right)
        is_mixed = num_also_wrong >= max(2, _STRAY * len(self.pairs))
        other_answers = [answer for answer in map(answer_of, self._right) if answer != self.text]
        has_few_alternatives = len({*other_answers}) <= max(2, len(other_answers) / 2)
        return is_mixed and has_few_alternatives

    def _follows_column(self, text: str) -> bool:
        """Whether the prompts for which an answer is right share a value, which it states or which sets them apart."""
        rows = [sample.prompt.extra for sample in self._right if answer_of(sample) == text]
        other_rows = [sample.prompt.extra for sample in self._right if answer_of(sample) != text]
        if not rows:
            return False
        for name, value in rows[0].items():
            if any(row.get(name) != value for row in rows):
                continue
            is_stated = str(value).strip() and has_phrase(text, folded(str(value)).rstrip(".!"))
            differing = [row for row in other_rows if row.get(name) != value]
            sets_apart = len(differing) > len(other_rows) / 2
            if is_stated or sets_apart:
                return True
        return False

    @cached_property
    def _samples(self) -> list[Sample]:
        return [sample for pair in self.pairs for sample in pair]

    @cached_property
    def _right(self) -> list[Sample]:
        """The right responses of both models."""
        return [*filter(self._is_right, self._samples)]

    @cached_property
    def _right_after(self) -> Counter[str]:
        """The number of prompts for which each answer of the later model is right."""
        return Counter(answer_of(after) for _, after in self.pairs if self._is_right(after))

    def _is_right(self, sample: Sample) -> bool:
        """Without a checker, a reward in the upper half of the range counts as right."""
        if sample.correct is not None:
            return sample.correct
        return sample.reward is not None and sample.reward >= self._middle_reward

    @cached_property
    def _middle_reward(self) -> float:
        rewards = [sample.reward for sample in self._samples if sample.reward is not None]
        return (min(rewards) + max(rewards)) / 2


def _shared(answers: Counter[str], least: int) -> Counter[str]:
    """Keep the answers without a number that at least this many prompts get."""
    frequent = (text for text, count in answers.items() if count >= least)
    return Counter({text: answers[text] for text in frequent if not _NUMBER.search(text)})
