"""Measures how much of a run's gain a served model keeps, and whether its responses end as in training."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from raft.functional.statistics import mean_interval, plausible_range, ratio_interval, wilson_interval
from raft.rollout._evidence import differences_per_prompt
from raft.rollout.samples import Sample

MANY = 0.25  # of the responses; rounding the weights changes the end of fewer


@dataclass(frozen=True)
class Kept:
    """The gain of a served model over the untrained one, as a share of the trained model's gain.

    Attributes:
        share: None if the run has no significant gain.
        num_prompts: that have a reward of all three models.
    """

    share: float | None
    ci95: tuple[float, float] | None
    num_prompts: int


def gain_kept(before: Sequence[Sample], trained: Sequence[Sample], served: Sequence[Sample]) -> Kept:
    """Compare the responses of three models to the same prompts; the interval is a bootstrap over the prompts."""
    rows = [
        three for three in zip(before, trained, served, strict=True) if all(one.reward is not None for one in three)
    ]
    gains, kept = (
        np.array(differences_per_prompt(((row[0], row[later]) for row in rows), lambda sample: sample.reward))
        for later in (1, 2)
    )
    bounds = plausible_range(mean_interval(gains), float(gains.mean()), len(gains)) if len(gains) else None
    if bounds is None or bounds[0] <= 0:
        return Kept(None, None, len(gains))
    return Kept(float(kept.sum() / gains.sum()), ratio_interval(kept, gains), len(gains))


def ending_findings(trained: Sequence[Sample], served: Sequence[Sample], end_tokens: Sequence[str]) -> Iterator[str]:
    """Yield a sentence for each sign that a server's stop tokens differ from those of training.

    The server must have been given no stop strings, so that ``stop`` means that the client had to end a response.
    """
    num = len(served)
    if count := sum(one.finish_reason == "stop" for one in served):
        yield (
            f"it does not stop at the stop strings of training: {count} of {num} responses went past one. They were "
            "scored up to there, so your clients must send these strings as stop."
        )
    for token in end_tokens:
        if count := sum(
            token in one.response and token not in own.response for own, one in zip(trained, served, strict=True)
        ):
            yield f"its stop tokens differ from training: {count} of {num} responses contain {token!r}."
            return
    cut, cut_before = (
        sum(one.finish_reason == "length" and bool(one.response) for one in its) for its in (served, trained)
    )
    if cut - cut_before >= MANY * num and wilson_interval(cut, num)[0] > wilson_interval(cut_before, num)[1]:
        yield (
            f"{cut} of its {num} responses reach the length limit, but only {cut_before} of the trained model's. The "
            "usual causes are another template, other stop tokens, or too few bits."
        )
    pairs = zip(trained, served, strict=True)
    early = sum(one.finish_reason == "eos" and _stops_within(one.response, own.response) for own, one in pairs)
    if early >= max(3, MANY * num):
        yield f"its stop tokens seem to differ: {early} of {num} responses end within the trained model's."


def _stops_within(text: str, whole: str) -> bool:
    return len(text) < len(whole) and whole.startswith(text)
