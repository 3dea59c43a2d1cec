"""A prompt is one unit of evidence, however often an evaluation repeats it."""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Iterable, Sequence

from raft.functional.statistics import _by_unit, wilson_interval
from raft.rollout.samples import Sample

Score = Callable[[Sample], float | None]


def unit_of(sample: Sample) -> Hashable:
    """Identify a sample's prompt. Every episode stands alone, because an environment can hide what differs."""
    messages = sample.prompt.messages
    return repr(messages) if messages and sample.episode is None else object()


def per_prompt(samples: Iterable[Sample], score: Score) -> list[float]:
    """Return one value for each distinct prompt with a score. Their mean is that of the scores."""
    scored = [(unit_of(sample), value) for sample in samples if (value := score(sample)) is not None]
    return _by_unit(scored)


def differences_per_prompt(pairs: Iterable[tuple[Sample, Sample]], score: Score) -> list[float]:
    """Do the same for the differences between two responses to each prompt, the second minus the first."""
    differences = []
    for before, after in pairs:
        old, new = score(before), score(after)
        if old is not None and new is not None and not math.isnan(new - old):
            differences.append((unit_of(before), new - old))
    return _by_unit(differences)


def accuracy_interval(samples: Sequence[Sample]) -> tuple[float, float] | None:
    """Estimate the 95% interval of the accuracy; None without verdicts."""
    verdicts = [sample.correct for sample in samples if sample.correct is not None]
    if not verdicts:
        return None
    num_prompts = len(per_prompt(samples, lambda sample: sample.correct))
    return wilson_interval(sum(verdicts) * num_prompts / len(verdicts), num_prompts)
