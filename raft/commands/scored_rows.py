"""Helpers for the scored rows that `raft score`, `raft select` and `raft pairs` pass to each other."""

import json
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from raft.data.messages import user
from raft.data.rows import Row
from raft.rewards.references import contradicting
from raft.rewards.spec import parse_specs
from raft.rollout.samples import Sample

# ----------------------------------------------------------------------------------------------------------------------
# Find prompts that occur with contradicting reference answers. The files do not say which checker scored them.

_MAX_ANSWER_LENGTH = 50  # characters; longer references are texts, of which several can be right


def contradicted(samples: Sequence[Sample]) -> list[list[int]]:
    """Return the indices of the samples of each prompt that has contradicting references.

    Episodes are skipped, because equal prompts may have different environments.
    """
    groups: dict[str, list[int]] = defaultdict(list)
    for i, sample in enumerate(samples):
        if not sample.episode:
            groups[json.dumps(sample.prompt.messages, sort_keys=True)].append(i)
    return [group for group in groups.values() if _contradict([samples[i] for i in group])]


def _contradict(samples: Sequence[Sample]) -> bool:
    """Whether the same response is both correct and wrong, or two correct responses have different references."""
    verdicts = {
        (sample.response, sample.finish_reason, sample.correct) for sample in samples if sample.correct is not None
    }
    if any((text, reason, not is_correct) in verdicts for text, reason, is_correct in verdicts):
        return True
    is_binary = not verdicts and {sample.known_reward for sample in samples} == {0, 1}
    cells = (
        sample.prompt.extra.get("answer") for sample in samples if sample.correct or (is_binary and sample.known_reward)
    )
    answers = {
        str(cell) for cell in cells if isinstance(cell, str | int | float) and len(str(cell)) <= _MAX_ANSWER_LENGTH
    }
    if len(answers) < 2:
        return False
    rule = "rule:math" if any(map(str.isdigit, "".join(answers))) else "rule:exact"
    rows = [Row("", (user("?"),), extra={"answer": answer}) for answer in answers]
    return bool(contradicting(rows, parse_specs([rule], "--reward")))


# ----------------------------------------------------------------------------------------------------------------------
# Rename a user's column whose name clashes with a key of the command's output.

KEPT = "original_"


def with_free_names(columns: Mapping[str, Any], needed: Collection[str]) -> dict[str, Any]:
    """Prefix each ``needed`` column name with ``KEPT`` until it is unique: ``score`` becomes ``original_score``."""
    renamed = dict(columns)
    for name in sorted(renamed.keys() & {*needed}):
        new_name = KEPT + name
        while new_name in renamed:
            new_name = KEPT + new_name
        renamed[new_name] = renamed.pop(name)
    return renamed
