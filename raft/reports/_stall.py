"""The notice that a run with a checker has run out of prompts to learn from.

RAFT learns from a prompt only if the selected response is better than another one. A model soon solves the easy prompts
every time and fails the hard ones every time, and from then on its run only costs time.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

from raft.onpolicy._collecting.rounds import NO_SIGNAL
from raft.onpolicy._settings.algorithm_config import UNTIL_CORRECT
from raft.onpolicy.config import OnPolicyConfig
from raft.reports._unsolved import FILE, advice_on_unsolved
from raft.rollout.samples import POLICY, Sample

_KEYS = ("prompts/num_graded", "prompts/num_too_easy", "prompts/num_too_hard")
_WINDOW = 96  # prompts
_FEW = 0.1
_HELP = "See docs/troubleshooting.md#learning-has-stalled"


def stall_metrics(samples: Sequence[Sample], config: OnPolicyConfig) -> dict[str, int]:
    """Count the prompts that a checker graded, and those of them that were too easy or too hard to teach anything.

    Returns {} if solved prompts get a single response, which cannot tell.
    """
    if config.raft.samples_per_prompt == 1 or config.rounds.sampling_strategy == UNTIL_CORRECT:
        return {}
    groups: dict[str, list[Sample]] = defaultdict(list)
    for sample in samples:
        if sample.correct is not None:
            groups[sample.prompt.prompt_id].append(sample)

    def rank(sample: Sample) -> float | None:  # other rewards and the discard rules may still rank correct responses
        if sample.discarded not in (None, NO_SIGNAL) or sample.known_reward is None:
            return None
        return round(sample.known_reward + config.raft.kl_coefficient * sample.scores.get("log_ratio", 0.0), 4)

    own = ([one for one in group if one.source == POLICY] for group in groups.values())
    num_too_easy = sum(all(one.correct for one in group) and len({*map(rank, group)}) == 1 for group in own)
    num_too_hard = sum(not any(one.correct or one.selected for one in group) for group in groups.values())
    return dict(zip(_KEYS, (len(groups), num_too_easy, num_too_hard), strict=True)) if groups else {}


def stall_notice(metrics: Mapping[int, Mapping[str, Any]], config: OnPolicyConfig) -> str | None:
    """Describe the stall if the last iteration of ``metrics`` is the run's first with one, or else return None."""
    if not metrics or _counts(metrics[max(metrics)]) is None:
        return None
    counts = [found for _, row in sorted(metrics.items()) if (found := _counts(row))]
    stall = _stall(counts, len(counts))
    if stall is None or any(_stall(counts, end) for end in range(1, len(counts))):
        return None
    total, too_easy, too_hard = stall
    return (
        f"learning has stalled: only {total - too_easy - too_hard} of the last {total} prompts got both a better and a "
        f"worse response. {too_easy} were always solved, and {too_hard} never.\n"
        f"  {_remedy(config, too_hard / total)}\n  {_HELP}"
    )


def _counts(row: Mapping[str, Any]) -> list[int] | None:
    counts: list[Any] = [row.get(key) for key in _KEYS]
    return counts if all(isinstance(count, int) for count in counts) else None


def _stall(counts: Sequence[Sequence[int]], end: int) -> tuple[int, int, int] | None:
    """Sum the iterations before ``end`` that fill a window; None if they are too few, or show no stall.

    A model that solves hardly any prompt every time has a slow start, which it may soon leave behind.
    """
    total = too_easy = too_hard = 0
    for index in reversed(range(end)):
        graded, easy, hard = counts[index]
        total, too_easy, too_hard = total + graded, too_easy + easy, too_hard + hard
        if total >= _WINDOW:
            return (total, too_easy, too_hard) if total - too_easy - too_hard < _FEW * total <= too_easy else None
    return None


def _remedy(config: OnPolicyConfig, unsolved_fraction: float) -> str:
    """More samples hardly ever solve a kind of prompt that the model never gets right, so they are not advised."""
    if unsolved_fraction < _FEW:
        return "Add harder prompts."
    settings = vars(config.acting) | {"algorithm": "raft" if config.needs.pool else None}
    return f"The run's {FILE} will list the unsolved prompts. {advice_on_unsolved(settings)}"
