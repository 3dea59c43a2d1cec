"""Stop a command whose tool or template is broken, before it trains on episodes without any result."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from itertools import takewhile

from raft.core.errors import UserError
from raft.core.terminal import visible
from raft.environments.sessions import ERROR
from raft.rewards.source import MIN_FAILED
from raft.rollout._aborted import describe_aborted
from raft.rollout.samplers.interface import Draw
from raft.rollout.samples import Sample
from raft.runs.journal import discard_units

_OF_THE_MODEL = ERROR + r"(SyntaxError \(the call|LookupError \(no tool|TypeError \((the arguments|\S*\b(%s)\(\)))"
_NEARLY_ALL = 0.9
_ADDRESS = re.compile(r"0x[0-9a-f]+|[0-9a-f][0-9a-f-]{11,}")  # of an object or a session


def check_calls(samples: Sequence[Sample], *draws: Draw) -> None:
    """Raise UserError for a :func:`common_failure`; a resumed command plays the episodes of ``draws`` again."""
    if failure := common_failure(samples):
        for draw in draws:
            discard_units(draw.name)
        remedy = "Use a chat template that accepts these turns" if _are_aborted(samples) else "Mend the tool"
        raise UserError(f"{failure}. {remedy}.")


def _are_aborted(samples: Sequence[Sample]) -> bool:
    num_aborted = sum(bool(sample.episode and sample.aborted) for sample in samples)
    return num_aborted >= max(MIN_FAILED, _NEARLY_ALL * len(samples))


def common_failure(samples: Sequence[Sample]) -> str | None:
    """Describe the error if nearly all episodes were aborted, or nearly all calls failed alike through the tool.

    Errors after a call that has worked do not count: a game raises one once it is over.
    """
    if _are_aborted(samples):
        return describe_aborted(samples)
    errors, total = Counter[str](), 0
    for sample in samples:
        results = [turn.content for turn in sample.turns if turn.role == "tool"]
        names = "|".join(re.escape(call.name) for turn in sample.turns for call in turn.calls)
        failed = takewhile(lambda text: text.startswith(ERROR), results)
        total += len(results)
        if sample.episode and sample.episode.num_failed_calls:
            errors.update(_ADDRESS.sub("...", text) for text in failed if not re.match(_OF_THE_MODEL % names, text))
    for text, count in errors.most_common(1):
        if count >= max(MIN_FAILED, _NEARLY_ALL * total):
            return f"{count} of {total} tool calls failed alike: {visible(text[:300])}"
    return None
