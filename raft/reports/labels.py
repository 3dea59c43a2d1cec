"""Accuracy by answer in tasks with few answers, where a model can gain by giving the most frequent one to all."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence

from raft.reports.changes import Pair

MAX_LABELS, MAX_CHARACTERS = 10, 40
MIN_PER_LABEL = 4  # prompts on average; with fewer, the answers are not labels that repeat

Counts = dict[str, dict[str, int]]


def correct_by_answer(pairs: Sequence[Pair]) -> Counts:
    """Count each label's ``num_prompts``, and the correct ones before (``initial``) and after training (``final``).

    Returns:
        Nothing unless a checker judged the responses, and the column ``answer`` has a few short values that repeat.
    """
    groups: dict[str, list[Pair]] = defaultdict(list)
    for before, after in pairs:
        answer = before.prompt.extra.get("answer")
        if not isinstance(answer, str | int | float) or len(str(answer)) > MAX_CHARACTERS:
            return {}
        if before.correct is not None and after.correct is not None:
            groups[str(answer)].append((before, after))
    if not 2 <= len(groups) <= min(MAX_LABELS, sum(map(len, groups.values())) / MIN_PER_LABEL):
        return {}
    return {
        label: {
            "num_prompts": len(group),
            "initial": sum(bool(before.correct) for before, _ in group),
            "final": sum(bool(after.correct) for _, after in group),
        }
        for label, group in sorted(groups.items())
    }


def describe_by_answer(counts: Mapping[str, Mapping[str, int]]) -> str:
    """Say how the trained model does on each label, and what a constant answer would score."""
    if not counts:
        return ""
    sizes = {label: count["num_prompts"] for label, count in counts.items()}
    parts = ", ".join(f"{count['final']} of {sizes[label]} for {label!r}" for label, count in counts.items())
    frequent = max(sizes, key=sizes.__getitem__)
    constant = sizes[frequent] / sum(sizes.values())
    return f"Correct after training: {parts}. Always answering {frequent!r} would score {constant:.1%}."
