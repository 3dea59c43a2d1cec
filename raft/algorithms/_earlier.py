"""The updates of a run that an earlier release has started."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from raft.core.terminal import warn_once
from raft.core.versions import Since
from raft.rollout._aborted import has_malformed_call
from raft.rollout.samples import POLICY, Sample, read_samples


def read_selected(path: Path) -> Iterator[Sample]:
    """Read an iteration's selection, without the candidates with a malformed call, which format 7 could select."""
    for sample in read_samples(path):
        if sample.source != POLICY and has_malformed_call(sample):
            warn_once(f"{path}: skipping the candidates with a malformed call")
        else:
            yield sample


def has_growing_budget() -> bool:
    """Whether the anchor's budget for a response grows with that response's length."""
    return not Since.FIXED_BUDGET.applies()
