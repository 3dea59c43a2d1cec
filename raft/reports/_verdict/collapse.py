"""The answers that a model gives to many prompts, and whether those prompts ask for them."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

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
    text = sample.text if sample.episode else sample.reading.answer or sample.text
    text = " ".join(folded(text).split())
    return text.rstrip(".!\N{IDEOGRAPHIC FULL STOP}") or text


def _stock(answers: Counter[str]) -> Counter[str]:
    return Counter({text: n for text, n in answers.items() if n >= _MIN_SHARED and not _NUMBER.search(text)})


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
        pairs = [*{repr(pair[0].prompt.messages or i): pair for i, pair in enumerate(pairs)}.values()]
        pairs = [*filter(are_answered, pairs)]
        before, after = (Counter(answer_of(pair[side]) for pair in pairs) for side in (0, 1))
        usual = max((count for count in before.values() if count > 1), default=0)
        rises = {text: count - usual if count > 1 else 0 for text, count in after.items()}
        rises[""] = after[""] - before[""]
        text = max(rises, key=lambda text: (bool(text) or rises[text] >= len(pairs) / 10, rises[text]))
        return cls(pairs, text, before, after, rises[text])

    def spread(self, *, trusts_scores: bool) -> tuple[Counter[str], int]:
        """Return the stock replies and their rise, or only the most frequent answer if that has risen as much.

        Args:
            trusts_scores: whether the scores tell right from wrong, and so can show that the replies are labels.
        """
        stock = _stock(self.after)
        rise = stock.total() - sum(n for text, n in self.before.items() if n > 1 and not _NUMBER.search(text))
        if rise > max(self.rise, 0) and not (trusts_scores and self._depend_on_prompts(stock)):
            return stock, rise
        return Counter({self.text: self.after[self.text]}), self.rise

    def _depend_on_prompts(self, stock: Counter[str]) -> bool:
        """Whether a reply is right only for some of its prompts, or the most frequent right one follows a column."""
        right = Counter(answer_of(after) for _, after in self.pairs if self._is_right(after))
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
        frequent = self.after.most_common(2)
        least = max(2, _STRAY * sum(count for _, count in frequent))
        return sum(count >= least and 0 < len(text.split()) <= _MAX_LABEL_WORDS for text, count in frequent) == 2

    def counts(self) -> tuple[int, int]:
        """Count the prompts for which it is right, and those that get it wrongly. A label counts in any wording."""
        num_right = sum(self._is_right(after) for _, after in self.pairs if answer_of(after) == self.text)
        counts, labels = [(num_right, self.after[self.text] - num_right)], labels_of_run(self.pairs)
        for label in labels:
            counts.append((label.num_correct[-1], sum(dict(other.mistakes).get(label.name, 0) for other in labels)))
        return max(counts, key=sum)

    @cached_property
    def is_label(self) -> bool:
        """Whether the scores show that only certain prompts ask for it, unlike a reply that passes anywhere."""
        samples = [sample for pair in self.pairs for sample in pair]
        right = [*filter(self._is_right, samples)]
        others = [one for one in right if answer_of(one) != self.text]
        if labels_of_run(self.pairs) or self._follows_column(self.text):
            return True
        texts = {one.text for one in right}
        num_also_wrong = sum(one.text in texts for one in samples) - len(right)
        is_mixed = num_also_wrong >= max(2, _STRAY * len(self.pairs))
        return is_mixed and len({*map(answer_of, others)}) <= max(2, len(others) / 2)

    def _follows_column(self, text: str) -> bool:
        """Whether the prompts for which an answer is right share a value, which it states or which sets them apart."""
        right = [sample for pair in self.pairs for sample in pair if self._is_right(sample)]
        its, others = ([one for one in right if (answer_of(one) == text) == side] for side in (True, False))
        columns = its[0].prompt.extra if its else {}
        for name, value in columns.items():
            if all(one.prompt.extra.get(name) == value for one in its):
                is_stated = str(value).strip() and has_phrase(text, folded(str(value)).rstrip(".!"))
                sets_apart = 2 * sum(one.prompt.extra.get(name) != value for one in others) > len(others)
                if is_stated or sets_apart:
                    return True
        return False

    def _is_right(self, sample: Sample) -> bool:
        """Without a checker, a reward in the upper half of the range counts as right."""
        if sample.correct is not None:
            return sample.correct
        return sample.reward is not None and sample.reward >= self._middle_reward

    @cached_property
    def _middle_reward(self) -> float:
        rewards = [sample.reward for pair in self.pairs for sample in pair if sample.reward is not None]
        return (min(rewards) + max(rewards)) / 2
