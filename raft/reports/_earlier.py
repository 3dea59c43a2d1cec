"""What a report assumes about a run that is older than one of its records."""

from __future__ import annotations


def was_learned(kind: str) -> bool | None:
    """Whether a kind of source counted as learned up to format 8; None for a server, whose scores decided."""
    return None if kind == "remote" else kind in ("model", "llm")
