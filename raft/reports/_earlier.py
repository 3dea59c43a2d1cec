"""The assumptions of a report about a run that is older than one of its records."""

from __future__ import annotations

from raft.core.versions import Since


def was_learned(kind: str) -> bool | None:
    """Whether a kind of source counted as learned up to format 8; None for a server, whose scores decided."""
    return None if kind == "remote" else kind in ("model", "llm")


def loops_bar_best() -> bool:
    """Whether responses that are stuck keep a model out of ``best/``. The verdict weighs them in every run."""
    return Since.STUCK_RESPONSES.applies()
