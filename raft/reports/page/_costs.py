"""The comparison on the pages of a run and of `raft evaluate`: its table, and an example of each cost."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from raft.functional.text_features import split_words
from raft.reports._verdict.balance import Balance
from raft.reports._verdict.costs import Cost
from raft.reports._verdict.loops import is_stuck
from raft.reports._verdict.measure_table import cells, skill_rows
from raft.reports._verdict.measures import is_finished, is_repeating, repetition
from raft.reports._verdict.remedies import remedy_for
from raft.reports.changes import Pair
from raft.reports.page.headline import graded
from raft.rollout.samples import Sample

_MAX_CHARACTERS = 700  # of a response; repetition often starts late
_PHRASE = 3  # words


def comparison_table(
    balance: Balance,
    names: Sequence[str] = ("before", "after"),
    skills: Mapping[str, Mapping[str, float]] | None = None,
) -> dict[str, Any]:
    """Return the ``head`` and the ``rows`` of the table. A row has its ``cells``, and says if it ``is_cost``."""
    rows, costs = [*balance.as_json(), *skill_rows(skills or {})], {cost.measure.key for cost in balance.costs}
    head, *body = cells(rows, names=names)
    marks = (row["key"] in costs and row["part"] is None for row in rows)
    return {"head": head, "rows": [{"cells": row, "is_cost": mark} for row, mark in zip(body, marks, strict=True)]}


def cost_cards(
    balance: Balance, names: Sequence[str] = ("Before", "After"), settings: Mapping[str, Any] | None = None
) -> list[dict[str, Any]]:
    """Return the ``title`` and the ``example`` of each cost, and a ``remedy`` if there are the settings of a run."""
    cards = []
    for cost in balance.costs:
        pair, note = _example(cost, balance)
        before, after = (graded(sample, is_verdict=False, limit=_MAX_CHARACTERS) for sample in pair)
        remedy = f"To counter it, {remedy_for(cost.as_json(), settings).text}." if settings else None
        example = {"note": note, "names": names, "before": before, "after": after}
        cards.append({"title": f"{cost.text[0].upper()}{cost.text[1:]}.", "example": example, "remedy": remedy})
    return cards


def _example(cost: Cost, balance: Balance) -> tuple[Pair, str]:
    """Choose a typical pair of responses that shows a cost, and say how it was chosen."""
    pairs, (kind, _, name) = balance.pairs, cost.measure.key.partition("/")
    if kind in ("distinct_2", "same_answer", "kl", "perplexity"):
        return _with_spreading_phrase(pairs)
    if cost.details.get("is_stuck"):  # a loop without spaces repeats no phrase
        return _median(pairs, lambda sample: float(is_stuck(sample)), "is now stuck")
    if kind == "repeating":
        new = [pair for pair in pairs if is_repeating(pair[1]) and not is_repeating(pair[0])]
        return _median(new, lambda sample: repetition(sample.response), "began to repeat itself")
    if kind == "finished":
        return _median(pairs, lambda sample: -float(is_finished(sample)), "is now cut off")
    sign = 1 if cost.measure.difference > 0 else -1
    if kind == "length":
        return _median(pairs, lambda sample: sign * len(sample.text), f"became {cost.measure.direction}")
    sources = balance.sources.judges_in if kind == "judge" else balance.sources.rewards_in
    source = next(one for one in sources([sample for pair in pairs for sample in pair]) if one.name == name)
    scored = [pair for pair in pairs if None not in map(source.score, pair)]
    return _median(scored, lambda sample: sign * (source.score(sample) or 0.0), f"got a worse score from {name}")


def _median(pairs: Sequence[Pair], badness: Callable[[Sample], float], change: str) -> tuple[Pair, str]:
    """Choose the median of the pairs in which the second response is worse."""
    changes = sorted(((badness(after) - badness(before), i) for i, (before, after) in enumerate(pairs)))
    worse = [i for size, i in changes if size > 0] or [i for _, i in changes]
    return pairs[worse[len(worse) // 2]], f"On {len(worse)} prompts, the response {change}. This one is typical."


def _with_spreading_phrase(pairs: Sequence[Pair]) -> tuple[Pair, str]:
    """Find the phrase that has spread to the most responses, and a pair in which it is new."""

    def phrases(sample: Sample) -> dict[str, None]:
        words = split_words(sample.response[:_MAX_CHARACTERS])
        return dict.fromkeys(" ".join(words[i : i + _PHRASE]) for i in range(max(1, len(words) - _PHRASE + 1)))

    found = [(phrases(before), phrases(after)) for before, after in pairs]
    old, new = (Counter(phrase for both in found for phrase in both[i]) for i in (0, 1))
    phrase = max(new, key=lambda phrase: new[phrase] - old[phrase])
    place = max(range(len(pairs)), key=lambda i: (phrase in found[i][1], phrase not in found[i][0]))
    return pairs[place], f"'{phrase}' is in {new[phrase]} of {len(pairs)} responses, and was in {old[phrase]}."
