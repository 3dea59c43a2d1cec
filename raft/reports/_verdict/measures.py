"""The one comparison of two models: everything that was measured on their responses to the same prompts.

A run, `raft evaluate` and `raft compare` all show these rows. ``raft.reports._verdict.balance`` weighs them.
"""

from __future__ import annotations

import math
import re
from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import lru_cache
from itertools import chain
from statistics import fmean
from typing import Any

from raft.functional._outcome import BETTER, WORSE, outcome_of
from raft.functional._paired_texts import Interval, distinct_2_change, gain_at_equal_length
from raft.functional._unicode import spaced
from raft.functional.penalties import repeated_share
from raft.functional.statistics import plausible_range
from raft.functional.subsets import random_subset
from raft.functional.tokens import tokenize
from raft.onpolicy._measuring.metrics import MAX_CHARACTERS, repeats_verdict, reward_is_verdict
from raft.reports._verdict.sources import Source, Sources
from raft.reports.changes import Pair, change_by, grouped
from raft.reports.metrics_log import number
from raft.rollout._evidence import Score, unit_of
from raft.rollout.samples import Sample

REPEATED_N, MAX_REPEATED = 4, 0.2  # a response repeats itself if more of its n-grams have occurred in it before
_RUN = re.compile(r"([^\s\d=_*.~\u2500-\u257f-])\1{15}")  # except white space, digits, and lines in tables
AT_EQUAL_LENGTH = "at equal length"
HIGHER, LOWER = ("worse", "better"), ("better", "worse")
_REPEATING, _FINISHED = ("less repetition", "more repetition"), ("more cut off", "more finished")
UNCLEAR = "no clear change"
_MIN_WORDS = 3  # of a response whose wording can vary


@dataclass(frozen=True)
class Measure:
    """One row of the comparison.

    Attributes:
        key: ``accuracy``, ``reward``, ``reward/NAME``, ``judge/NAME``, ``length``, ``repeating``, ``distinct_2``,
            ``finished``, ``same_answer``, ``kl``, ``perplexity`` or ``skills/NAME``.
        part: None for all prompts. Otherwise the name of a group of prompts, or ``AT_EQUAL_LENGTH``.
        initial, final: NaN if unknown, as is ``difference``.
        ci95: of the difference; None with too few prompts, or if all of them changed alike.
        words: the direction of a measurable fall, and that of a rise.
        is_fraction: whether it is shown in percent.
    """

    key: str
    label: str
    initial: float
    final: float
    difference: float
    ci95: Interval = None
    num_prompts: int = 0
    words: tuple[str, str] = HIGHER
    is_fraction: bool = False
    part: str | None = None

    @property
    def bounds(self) -> Interval:
        """The plausible differences; None if the prompts cannot tell."""
        if math.isnan(self.difference):
            return None
        return plausible_range(self.ci95, self.difference, self.num_prompts)

    @property
    def rose(self) -> bool:
        """Whether the value is measurably higher."""
        return outcome_of(self.bounds) == BETTER

    @property
    def fell(self) -> bool:
        """Whether the value is measurably lower."""
        return outcome_of(self.bounds) == WORSE

    @property
    def direction(self) -> str | None:
        """The meaning of the change, in words; None if the prompts cannot tell."""
        if self.bounds is None:
            return None
        fall, rise = self.words
        if self.rose:
            return rise
        if self.fell:
            return fall
        return UNCLEAR

    def as_json(self) -> dict[str, Any]:
        """Return the row of summary.json: see docs/run_directory.md."""
        row = asdict(self)
        del row["words"]
        return row | {"direction": self.direction}


def compare(pairs: Sequence[Pair], sources: Sources, group_by: str | None = None) -> list[Measure]:
    """Compare the second response of each pair with the first.

    Args:
        group_by: a column of the prompts, by whose values the scores are also shown.
    """
    answered = [*filter(are_answered, pairs)]
    sizes = [max(len(sample.response) for sample in pair) for pair in answered]
    read = [answered[i] for i in random_subset(sizes, MAX_CHARACTERS)]
    repeating = _repeating(frozenset(_answer(sample) for pair in read for sample in pair))
    label = "responses that repeat themselves"
    texts = tuple(tuple((old.response, new.response) for old, new in same) for same in _by_prompt(read))
    return [
        *_scores(pairs, sources, grouped(pairs, group_by or "")),
        _length(answered),
        _mean("repeating", label, read, lambda sample: _answer(sample) in repeating, _REPEATING, is_fraction=True),
        *_variety(texts),
        _mean("finished", "finished, not cut off", answered, is_finished, _FINISHED, is_fraction=True),
    ]


def distances(initial: Mapping[str, Any], final: Mapping[str, Any]) -> Iterator[Measure]:
    """Read how far a model has moved from the metrics of two evaluations. These are means, without intervals."""
    for key, label, name in (("kl", "KL, nats per response", "kl_response"), ("perplexity",) * 3):
        before, after = (number(row.get(f"held_out/{name}")) for row in (initial, final))
        if not math.isnan(after - before):
            yield Measure(key, label, before, after, after - before)


def are_answered(pair: Pair) -> bool:
    """Whether both models have responded. An endpoint or a column of the data may have gaps."""
    return not any(map(_is_gap, pair))


def _is_gap(sample: Sample) -> bool:
    has_response = sample.text or sample.response_tokens
    return bool(sample.discarded) and not has_response


def repetition(text: str) -> float:
    """Measure the fraction of a text's phrases that have occurred in it before.

    Punctuation stays with its word, so the brackets and quotes of code or JSON do not count as repetition.
    """
    return repeated_share(spaced(text.lower()).split(), REPEATED_N)


def repeats_itself(text: str) -> bool:
    """Whether a text repeats too many of its phrases, or has a long run of one character."""
    return repetition(text) > MAX_REPEATED + 1e-9 or bool(_RUN.search(text))


def is_repeating(sample: Sample) -> bool:
    """Whether an answer repeats itself. Thoughts count only if they never lead to one."""
    return repeats_itself(_answer(sample))


def _answer(sample: Sample) -> str:
    return sample.reading.answer or sample.response


@lru_cache(maxsize=2)  # the summary, the verdict, the cards and the page compare the same texts
def _repeating(texts: frozenset[str]) -> set[str]:
    return set(filter(repeats_itself, texts))


def is_finished(sample: Sample) -> bool:
    """Whether the model ended a response itself."""
    return sample.finish_reason != "length"


def _mean(
    key: str, label: str, pairs: Sequence[Pair], score: Score, words: tuple[str, str] = HIGHER, **options: Any
) -> Measure:
    return Measure(key, label, **change_by(score, pairs), words=words, **options)


def _scores(pairs: Sequence[Pair], sources: Sources, groups: Mapping[str, Sequence[Pair]]) -> Iterator[Measure]:
    """Measure the accuracy, the reward, its parts and the judges, without the rows that repeat another."""
    samples = [sample for pair in pairs for sample in pair]

    def by_group(key: str, label: str, score: Score, words: tuple[str, str], **options: Any) -> Iterator[Measure]:
        overall = _mean(key, label, pairs, score, words, **options)
        yield overall
        for name, members in groups.items():
            of_group = _mean(key, label, members, score, words, part=name, **options)
            if 0 < of_group.num_prompts < overall.num_prompts:  # a gate may give a judge only one group
                yield of_group

    def of_source(key: str, label: str, source: Source, score: Score) -> Iterator[Measure]:
        words = HIGHER
        if source.lower_is_better:
            label, words = f"{label} (lower is better)", LOWER
        overall, *others = by_group(key, label, score, words, is_fraction=source.counts_correct)
        yield overall
        if source.learned:
            yield _at_equal_length(overall, pairs, score)
        yield from others

    if any(sample.correct is not None for sample in samples):
        yield from by_group("accuracy", "accuracy", lambda sample: sample.correct, HIGHER, is_fraction=True)
    parts = [*sources.rewards_in(samples)]
    has_reward = parts or any(sample.reward is not None for sample in samples)
    if has_reward and not reward_is_verdict(samples):
        only = replace(parts[0], lower_is_better=False) if len(parts) == 1 else Source("reward")
        yield from of_source("reward", "mean reward", only, lambda sample: sample.reward)
    if len(parts) > 1:
        for part in parts:
            if not repeats_verdict((sample.correct, part.score(sample)) for sample in samples):
                yield from of_source(f"reward/{part.name}", f"reward {part.name}", part, part.score)
    for judge in sources.judges_in(samples):
        label = f"judge {judge.name}, accuracy" if judge.counts_correct else f"judge {judge.name}"
        yield from of_source(f"judge/{judge.name}", label, judge, judge.score)


def _at_equal_length(overall: Measure, pairs: Sequence[Pair], score: Score) -> Measure:
    """Estimate the change of a score without that of the length, in characters, which all tokenizers share.

    A response that has stayed the same gains nothing. It says nothing about the others, so the regression skips it.
    """

    def value(sample: Sample) -> float:
        return score(sample) or 0.0

    scored = [pair for pair in pairs if None not in map(score, pair)]
    changed = [(old, new) for old, new in scored if old.text != new.text]
    by_prompt, weight = [], len(changed) / max(len(scored), 1)
    for same in _by_prompt(changed):
        rows = [(value(new) - value(old), len(old.text), len(new.text)) for old, new in same]
        gain, *lengths = map(fmean, zip(*rows, strict=True))
        by_prompt.append([weight * gain, *lengths])
    gain, interval, count = gain_at_equal_length(*([row[i] for row in by_prompt] for i in range(3)))
    unknown = replace(overall, part=AT_EQUAL_LENGTH, initial=math.nan, final=math.nan)
    return replace(unknown, difference=gain, ci95=interval, num_prompts=count)


def _length(pairs: Sequence[Pair]) -> Measure:
    """Count tokens, or characters if a model's tokens are unknown, as those of an endpoint are."""
    words = ("shorter", "longer")
    if all(sample.response_tokens for sample in chain(*pairs)):
        return _mean("length", "tokens per response", pairs, lambda sample: len(sample.response_tokens), words)
    return _mean("length", "characters per response", pairs, lambda sample: len(sample.text), words)


@lru_cache(maxsize=2)
def _variety(by_prompt: tuple[tuple[tuple[str, str], ...], ...]) -> list[Measure]:
    """Measure distinct-2, unless the responses are labels. It falls with length, so also cut each pair alike."""
    texts = [[(tokenize(old), tokenize(new)) for old, new in same] for same in by_prompt]
    pairs = [*chain(*texts)]
    long_enough = [pair for pair in pairs if max(map(len, pair)) >= _MIN_WORDS]
    if len(long_enough) <= len(pairs) / 2:
        return []
    measures = []
    cut = [[(old[: len(new)], new[: len(old)]) for old, new in same] for same in texts]
    for part, prompts in ((None, texts), (AT_EQUAL_LENGTH, cut)):
        before = [[old for old, _ in same] for same in prompts]
        after = [[new for _, new in same] for same in prompts]
        initial, final, interval = distinct_2_change(before, after)
        words = ("less varied", "more varied")
        values = initial, final, final - initial, interval, len(prompts)
        measures.append(Measure("distinct_2", "distinct-2", *values, words, part=part))
    return measures


def _by_prompt(pairs: Sequence[Pair]) -> list[list[Pair]]:
    units: dict[Hashable, list[Pair]] = {}
    for pair in pairs:
        units.setdefault(unit_of(pair[0]), []).append(pair)
    return [*units.values()]
