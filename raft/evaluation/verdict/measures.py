"""Measure how two models' responses to the same prompts differ, and format the comparison table.

A run, `raft evaluate` and `raft compare` all show these rows. ``raft.evaluation.verdict.costs`` weighs them.
"""

import math
import re
import unicodedata
from collections import Counter
from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import lru_cache
from itertools import chain
from statistics import fmean
from typing import Any

from raft.algorithms.loop.metrics import MAX_CHARACTERS, repeats_verdict, reward_is_verdict, skill_format
from raft.core.terminal import table
from raft.evaluation.changes import Change, Pair, change_by, describe_course, grouped
from raft.evaluation.metrics_log import number
from raft.evaluation.verdict.sources import Source, Sources
from raft.functional.diversity import Interval, distinct_2_change, gain_at_equal_length
from raft.functional.drift import FILLED, REPEATED
from raft.functional.resemblance import repeated_share
from raft.functional.statistics import BETTER, MIN_PAIRS, WORSE, outcome_of, plausible_range, random_subset
from raft.functional.words import spaced, tokenize
from raft.rollout.samples import Sample, Score, observation_key

REPEATED_N, MAX_REPEATED = 4, 0.2  # a response is repetitive if over this fraction of its n-grams are repeats
_CHARACTER_RUN = re.compile(r"([^\s\d=_*.~\u2500-\u257f-])\1{15}")  # except white space, digits, and lines in tables
AT_EQUAL_LENGTH = "at equal length"
# The words for (a fall, a rise), if higher is better and if lower is better.
HIGHER, LOWER = ("worse", "better"), ("better", "worse")
_REPEATING, _FINISHED = ("less repetition", "more repetition"), ("more cut off", "more finished")
UNCLEAR = "no clear change"
_MIN_WORDS = 3  # distinct-2 says nothing about shorter responses


@dataclass(frozen=True)
class Measure:
    """One row of the comparison.

    Attributes:
        key: ``accuracy``, ``reward``, ``reward/NAME``, ``judge/NAME``, ``length``, ``repeating``, ``distinct_2``,
            ``finished``, ``same_answer``, ``kl``, ``perplexity`` or ``skills/NAME``.
        part: None for all prompts. Otherwise the name of a group of prompts, or ``AT_EQUAL_LENGTH``.
        initial, final: NaN if unknown, as is ``difference``.
        ci95: of the difference; None with too few prompts, or if all prompts changed by the same amount.
        words: the labels for a measurable fall and a measurable rise, such as ("shorter", "longer").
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
        """The 95% interval of the difference, or a point if all prompts changed alike; None with too few prompts."""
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
        """The change in words, such as ``better`` or ``shorter``; None with too few prompts."""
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
    subset = [answered[i] for i in random_subset(sizes, MAX_CHARACTERS)]
    repeating = _repeating(frozenset(_answer(sample) for pair in subset for sample in pair))
    label = "responses that repeat themselves"
    texts = tuple(tuple((old.response, new.response) for old, new in copies) for copies in _by_prompt(subset))
    return [
        *_scores(pairs, sources, grouped(pairs, group_by or "")),
        _length(answered),
        _mean("repeating", label, subset, lambda sample: _answer(sample) in repeating, _REPEATING, is_fraction=True),
        *_variety(texts),
        _mean("finished", "finished, not cut off", answered, is_finished, _FINISHED, is_fraction=True),
    ]


def distances(initial: Mapping[str, Any], final: Mapping[str, Any]) -> Iterator[Measure]:
    """Yield the rows for KL and perplexity from the metrics of two evaluations. These are means, without intervals."""
    for key, label, name in (("kl", "KL, nats per response", "kl_response"), ("perplexity",) * 3):
        before, after = (number(row.get(f"held_out/{name}")) for row in (initial, final))
        if not math.isnan(after - before):
            yield Measure(key, label, before, after, after - before)


def are_answered(pair: Pair) -> bool:
    """Whether both models have responded. An endpoint or a column of the data may have gaps."""
    return not any(map(_lacks_response, pair))


def _lacks_response(sample: Sample) -> bool:
    has_response = sample.text or sample.response_tokens
    return bool(sample.discarded) and not has_response


def repetition(text: str) -> float:
    """Measure the fraction of a text's phrases that have occurred in it before.

    Punctuation stays with its word, so the brackets and quotes of code or JSON do not count as repetition.
    """
    return repeated_share(spaced(text.lower()).split(), REPEATED_N)


def repeats_itself(text: str) -> bool:
    """Whether a text repeats too many of its phrases, or has a long run of one character."""
    return repetition(text) > MAX_REPEATED + 1e-9 or bool(_CHARACTER_RUN.search(text))


def is_repeating(sample: Sample) -> bool:
    """Whether a sample's answer repeats itself. The thoughts count only if there is no answer."""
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
    """Measure the accuracy, the reward, each reward source and each judge, skipping rows that would be duplicates."""
    samples = [sample for pair in pairs for sample in pair]

    def by_group(key: str, label: str, score: Score, words: tuple[str, str], **options: Any) -> Iterator[Measure]:
        overall = _mean(key, label, pairs, score, words, **options)
        yield overall
        for name, members in groups.items():
            group_measure = _mean(key, label, members, score, words, part=name, **options)
            if 0 < group_measure.num_prompts < overall.num_prompts:  # a judge may have scored only one group
                yield group_measure

    def source_measures(key: str, label: str, source: Source, score: Score) -> Iterator[Measure]:
        words = HIGHER
        if source.lower_is_better:
            label, words = f"{label} (lower is better)", LOWER
        overall, *group_measures = by_group(key, label, score, words, is_fraction=source.counts_correct)
        yield overall
        if source.learned:
            yield _at_equal_length(overall, pairs, score)
        yield from group_measures

    if any(sample.correct is not None for sample in samples):
        yield from by_group("accuracy", "accuracy", lambda sample: sample.correct, HIGHER, is_fraction=True)
    reward_sources = [*sources.rewards_in(samples)]
    has_reward = reward_sources or any(sample.reward is not None for sample in samples)
    if has_reward and not reward_is_verdict(samples):
        total_source = (
            replace(reward_sources[0], lower_is_better=False) if len(reward_sources) == 1 else Source("reward")
        )
        yield from source_measures("reward", "mean reward", total_source, lambda sample: sample.reward)
    if len(reward_sources) > 1:
        for source in reward_sources:
            if not repeats_verdict((sample.correct, source.score(sample)) for sample in samples):
                yield from source_measures(f"reward/{source.name}", f"reward {source.name}", source, source.score)
    for judge in sources.judges_in(samples):
        label = f"judge {judge.name}, accuracy" if judge.counts_correct else f"judge {judge.name}"
        yield from source_measures(f"judge/{judge.name}", label, judge, judge.score)


def _at_equal_length(overall: Measure, pairs: Sequence[Pair], score: Score) -> Measure:
    """Estimate a score's change, controlling for length. Lengths are in characters, so tokenizers do not matter.

    An unchanged response has a change of 0. It says nothing about the other responses, so the regression skips it.
    """

    def value(sample: Sample) -> float:
        return score(sample) or 0.0

    scored = [pair for pair in pairs if None not in map(score, pair)]
    changed = [(old, new) for old, new in scored if old.text != new.text]
    by_prompt, weight = [], len(changed) / max(len(scored), 1)
    for copies in _by_prompt(changed):
        rows = [(value(new) - value(old), len(old.text), len(new.text)) for old, new in copies]
        gain, *lengths = map(fmean, zip(*rows, strict=True))
        by_prompt.append([weight * gain, *lengths])
    gain, interval, count = gain_at_equal_length(*([row[i] for row in by_prompt] for i in range(3)))
    without_means = replace(overall, part=AT_EQUAL_LENGTH, initial=math.nan, final=math.nan)
    return replace(without_means, difference=gain, ci95=interval, num_prompts=count)


def _length(pairs: Sequence[Pair]) -> Measure:
    """Compare lengths in tokens, or in characters if a model's tokens are unknown, as with an endpoint."""
    words = ("shorter", "longer")
    if all(sample.response_tokens for sample in chain(*pairs)):
        return _mean("length", "tokens per response", pairs, lambda sample: len(sample.response_tokens), words)
    return _mean("length", "characters per response", pairs, lambda sample: len(sample.text), words)


@lru_cache(maxsize=2)
def _variety(by_prompt: tuple[tuple[tuple[str, str], ...], ...]) -> list[Measure]:
    """Measure distinct-2, unless most responses are too short.

    Distinct-2 falls with length, so a second row truncates both responses of each pair to the same length.
    """
    texts = [[(tokenize(old), tokenize(new)) for old, new in copies] for copies in by_prompt]
    pairs = [*chain(*texts)]
    long_enough = [pair for pair in pairs if max(map(len, pair)) >= _MIN_WORDS]
    if len(long_enough) <= len(pairs) / 2:
        return []
    measures = []
    truncated = [[(old[: len(new)], new[: len(old)]) for old, new in copies] for copies in texts]
    for part, prompts in ((None, texts), (AT_EQUAL_LENGTH, truncated)):
        before = [[old for old, _ in copies] for copies in prompts]
        after = [[new for _, new in copies] for copies in prompts]
        initial, final, interval = distinct_2_change(before, after)
        words = ("less varied", "more varied")
        values = initial, final, final - initial, interval, len(prompts)
        measures.append(Measure("distinct_2", "distinct-2", *values, words, part=part))
    return measures


def _by_prompt(pairs: Sequence[Pair]) -> list[list[Pair]]:
    units: dict[Hashable, list[Pair]] = {}
    for pair in pairs:
        units.setdefault(observation_key(pair[0]), []).append(pair)
    return [*units.values()]


# ----------------------------------------------------------------------------------------------------------------------
# Format the comparison's JSON rows as a table. The screen, the HTML reports and the model card show the same cells.

Row = Mapping[str, Any]


def number_format(row: Row) -> str:
    """Choose the format of a row's values before and after."""
    if row.get("is_fraction"):
        return ".1%"
    if row["key"] == "length":
        return ".1f"
    largest = max(abs(number(row.get(key))) for key in ("initial", "final"))
    return ".2e" if 0 < largest < 0.01 else ".3f"


def change_of(measure: Measure) -> Change:
    """Convert a row to the form of ``raft.evaluation.changes``."""
    return {key: getattr(measure, key) for key in ("initial", "final", "difference", "ci95", "num_prompts")}


def course(measure: Measure, form: str | None = None) -> str:
    """Describe a row's change, as in ``rose from 0.100 to 0.300``."""
    return describe_course(change_of(measure), form or number_format(vars(measure)))


def skill_rows(skills: Mapping[str, Mapping[str, float]]) -> list[dict[str, Any]]:
    """Build a row from each benchmark's ``initial`` and ``final`` value. These are means, without intervals."""
    rows = []
    for name, values in skills.items():
        initial, final = values["initial"], values["final"]
        is_fraction = "%" in skill_format(name, max(initial, final))
        rows.append(Measure(f"skills/{name}", name, initial, final, final - initial, is_fraction=is_fraction).as_json())
    return rows


def cells(rows: Sequence[Row], title: str = "", names: Sequence[str] = ("before", "after")) -> list[list[str]]:
    """Format a header and the rows. The label of a row about a part of the prompts is indented."""
    return [[title, *names, "change", "95% interval", ""], *map(_cells, rows)]


def laid_out(formatted: Sequence[Sequence[str]]) -> str:
    """Lay :func:`cells` out as plain text, with the direction in words at the end of each line."""
    lines = table([row[:-1] for row in formatted]).split("\n")
    return "\n".join(f"{line}  {row[-1]}".rstrip() for line, row in zip(lines, formatted, strict=True))


def _cells(row: Row) -> list[str]:
    label = f"  {row['part']}" if row.get("part") else row["label"]
    return [label, _value(row, "initial"), _value(row, "final"), _change(row), _interval(row), _direction(row)]


def _value(row: Row, key: str) -> str:
    value = number(row.get(key))
    return "-" if math.isnan(value) else format(value, number_format(row))


def _change(row: Row) -> str:
    difference = number(row.get("difference"))
    if math.isnan(difference):
        return "-"
    unit = " points" if row.get("is_fraction") else ""
    return _signed(row, difference) + unit


def _interval(row: Row) -> str:
    if row.get("ci95"):
        return " to ".join(_signed(row, bound) for bound in row["ci95"])
    return "all alike" if row.get("direction") else "-"


def _signed(row: Row, difference: float) -> str:
    if row.get("is_fraction"):
        return f"{100 * difference:+.1f}"
    is_tiny = 0 < abs(number(row.get("difference"))) < 0.001
    if is_tiny and row.get("direction") != UNCLEAR:
        return f"{difference:+.2e}"
    return f"{difference:+{number_format(row)}}"


def _direction(row: Row) -> str:
    if row.get("direction") is not None:
        return str(row["direction"])
    if row.get("part") == AT_EQUAL_LENGTH and row["key"] != "distinct_2":
        return "these prompts cannot tell"
    if 0 < row.get("num_prompts", 0) < MIN_PAIRS:
        return f"too few prompts ({row['num_prompts']})"
    return ""


# ----------------------------------------------------------------------------------------------------------------------
# Detect responses that are stuck on one symbol or word, which is how a policy exploits a reward that counts the symbol.

Alarms = Sequence[Mapping[str, Any]]
_LOOP = re.compile(r"(.{1,16}?)\1{7,}")
_LAYOUT = re.compile(r"""[\d&=_*.,:;~|+'"\[\]{}\u2500-\u259f-]+""")  # of tables, rulers, bars and arrays
_TAIL_LENGTH = 1500  # characters at the end of a response; a model rarely leaves a loop
_MIN_LOOP_FRACTION, _MIN_LOOP_LENGTH = 1 / 3, 16  # the fraction and the number of the characters that a loop must take
# The length of the longest horizontal rule, the distinct lines that make a text a grid, and a loop of newlines.
_LONGEST_RULER, _GRID_LINES, _BLANK_LINES = 120, 4, "\n" * 32


def is_stuck(sample: Sample) -> bool:
    """Whether one symbol, emoji or short looping text fills a third of an answer, or it is cut off in a loop."""
    if _BLANK_LINES in sample.response:
        return True
    answer = sample.reading.answer or sample.response
    return is_stuck_text(answer[-_TAIL_LENGTH:], sample.finish_reason == "length")


@lru_cache(maxsize=1 << 12)  # the summary, the verdict, the cards and the page compare the same texts
def is_stuck_text(text: str, is_cut_off: bool) -> bool:
    """Apply the loop and symbol tests of :func:`is_stuck` to a text."""
    is_grid = len({*text.splitlines()}) >= _GRID_LINES  # such as a map, or rows of stars
    text = "".join(text.split())
    loops = [*_LOOP.finditer(text)]
    if any(_never_ends(loop, is_cut_off) for loop in loops):
        return True
    threshold = max(_MIN_LOOP_LENGTH, _MIN_LOOP_FRACTION * len(text))
    num_in_loops = sum(len(loop[0]) for loop in loops if not _is_layout(loop))
    if num_in_loops >= threshold:
        return True
    return not is_grid and _count_most_frequent_symbol(text) >= threshold


def _never_ends(loop: re.Match[str], is_cut_off: bool) -> bool:
    whole, unit = loop.group(0, 1)
    ends_the_text = len(loop.string) - loop.end() < len(unit)
    if not ends_the_text:
        return False
    return is_cut_off or len(whole) > _LONGEST_RULER


def _is_layout(loop: re.Match[str]) -> bool:
    whole, unit = loop.group(0, 1)
    return bool(_LAYOUT.fullmatch(unit)) and len(whole) <= 2 * _LONGEST_RULER


def _count_most_frequent_symbol(text: str) -> int:
    """Count all emoji as one symbol."""
    symbols = Counter[str]()
    for character, count in Counter(text).items():
        category = unicodedata.category(character)
        is_symbol = category.startswith(("P", "S"))
        if is_symbol and not _LAYOUT.fullmatch(character):
            symbols["emoji" if category == "So" else character] += count
    return max(symbols.values(), default=0)


def rise_in_training(alarms: Alarms) -> float:
    """Return the largest rise in repetitive or symbol-filled training samples, among alarms no checker explains."""
    shape_alarms = (alarm for alarm in alarms if alarm.get("kind") == "shape")
    loop_alarms = (alarm for alarm in shape_alarms if alarm.get("feature") in (FILLED, REPEATED))
    unexplained = (alarm for alarm in loop_alarms if not alarm.get("by_checker"))
    return max([0.0, *(number(alarm.get("share_now")) - number(alarm.get("share_start")) for alarm in unexplained)])
