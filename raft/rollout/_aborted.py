"""Samples that could not be continued or encoded because of what a model wrote. Each counts as cut off."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from raft.core.terminal import visible, warn_once
from raft.data.chat._malformed import is_malformed
from raft.data.chat.tool_calls import split_calls, uses_tools
from raft.rollout.samples import Sample

UNREAD = "a turn that cannot be read"
REJECTED = "a turn that the chat template rejects"
UNANSWERED = "a turn that the server rejects"


def because(cause: str, error: Exception | str) -> str:
    """Return the value of ``Sample.aborted``."""
    detail = error if isinstance(error, str) else f"{type(error).__name__}: {error}"
    return f"{cause}: {detail[:300]}".encode(errors="replace").decode()


def cause_of(sample: Sample) -> str:
    """Return why a sample was aborted, without the details; "" if it was not."""
    return (sample.aborted or "").partition(": ")[0]


def count_causes(samples: Sequence[Sample]) -> Counter[str]:
    """Count the aborted samples by their cause."""
    return Counter(filter(None, map(cause_of, samples)))


def describe_aborted(samples: Sequence[Sample]) -> str:
    """Count the aborted samples, of which there must be one, and quote the first error."""
    causes, first = count_causes(samples), next(sample for sample in samples if sample.aborted)
    counts = ", ".join(f"{count} x {cause}" for cause, count in causes.most_common())
    example = f"The first, for {first.prompt.source or 'a message'}: {first.aborted}"
    return visible(f"{causes.total()} of {len(samples)} samples were aborted ({counts}). {example}")


def warn_of_aborted(samples: Sequence[Sample], prefix: str = "") -> None:
    """Print a warning if any sample was aborted."""
    if count_causes(samples):
        warn_once(prefix + describe_aborted(samples))


def has_malformed_call(sample: Sample) -> bool:
    """Whether only a sample's own tokens say what its model wrote: see ``raft.data.chat._malformed``."""
    if not (sample.episode or sample._called) and uses_tools(sample.prompt.messages):  # its calls were not read
        return is_malformed(*split_calls(sample.response))
    return any(is_malformed(turn.content, turn.calls) for turn in sample.turns)
