"""The answer that a model gives to the most prompts, and whether those prompts ask for it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

from raft.functional._unicode import folded, has_phrase
from raft.reports._measures import are_answered
from raft.reports.changes import Pair
from raft.reports.labels import labels_of_run
from raft.rollout.samples import Sample


def answer_of(sample: Sample) -> str:
    """Return a response without thoughts, case and final punctuation. An episode keeps all its turns."""
    text = sample.text if sample.episode else sample.reading.answer or sample.text
    text = " ".join(folded(text).split())
    return text.rstrip(".!\N{IDEOGRAPHIC FULL STOP}") or text


@dataclass(frozen=True)
class SameAnswer:
    """The later model's most frequent answer.

    Attributes:
        pairs: one for each distinct prompt.
        num_before, num_after: the prompts that get it from each model.
        rise: ``num_after`` minus the count of the earlier model's most repeated answer, or of its empty ones.
    """

    pairs: Sequence[Pair]
    text: str
    num_before: int
    num_after: int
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
        return cls(pairs, text, before[text], after[text], rises[text])

    def counts(self) -> tuple[int, int]:
        """Count the prompts for which it is right, and those that get it wrongly. A label counts in any wording."""
        num_right = sum(self._is_right(after) for _, after in self.pairs if answer_of(after) == self.text)
        counts, labels = [(num_right, self.num_after - num_right)], labels_of_run(self.pairs)
        for label in labels:
            counts.append((label.num_correct[-1], sum(dict(other.mistakes).get(label.name, 0) for other in labels)))
        return max(counts, key=sum)

    @cached_property
    def is_label(self) -> bool:
        """Whether the scores show that only certain prompts ask for it, unlike a reply that passes anywhere."""
        samples = [sample for pair in self.pairs for sample in pair]
        right = [*filter(self._is_right, samples)]
        its, others = ([one for one in right if (answer_of(one) == self.text) == side] for side in (True, False))
        if labels_of_run(self.pairs) or (its and self._follows_column(its, others)):
            return True
        is_also_wrong = {one.text for one in right} & {one.text for one in samples if not self._is_right(one)}
        return bool(is_also_wrong) and len({*map(answer_of, others)}) <= max(2, len(others) / 2)

    def _follows_column(self, its: Sequence[Sample], others: Sequence[Sample]) -> bool:
        """Whether the prompts for which it is right share a value, which it states or which sets them apart."""
        columns = its[0].prompt.extra
        for name, value in columns.items():
            if all(one.prompt.extra.get(name) == value for one in its):
                is_stated = str(value).strip() and has_phrase(self.text, folded(str(value)).rstrip(".!"))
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
