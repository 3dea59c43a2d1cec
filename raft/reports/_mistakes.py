"""Count why a model's responses were wrong, by the reasons that checkers give."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

from raft.rewards.scored import count_failures
from raft.rollout.samples import Sample

_KEY = "held_out_reward_failed/"
_MOST_REASONS = 7


def mistakes_in(samples: Iterable[Sample]) -> str:
    """List the commonest reasons, as in ``5 x wrong tool, 1 x cut off``; "" without any."""
    return _listed(count_failures(sample.failures for sample in samples))


def mistakes_of(metrics: Mapping[str, Any]) -> str:
    """Do the same for the metrics of an evaluation."""
    return _listed(Counter({key.removeprefix(_KEY): count for key, count in metrics.items() if key.startswith(_KEY)}))


def _listed(counts: Counter[str]) -> str:
    """Each reason starts with the name of its checker, which is needed only to tell several apart."""
    has_one_checker = len({reason.partition(" ")[0] for reason in counts}) == 1
    common = counts.most_common(_MOST_REASONS)
    parts = [f"{count} x {reason.partition(' ')[2] if has_one_checker else reason}" for reason, count in common]
    if others := counts.total() - sum(count for _, count in common):
        parts.append(f"{others} others")
    return ", ".join(parts)
