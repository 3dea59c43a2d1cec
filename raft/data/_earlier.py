"""Whether the format of a stored run reads the calls of single responses."""

from __future__ import annotations

from raft.core.versions import Since


def reads_single_calls() -> bool:
    """Up to format 10, only the turns of episodes had calls. Any other response was a plain text."""
    return Since.REFERENCE_CALLS.applies()
