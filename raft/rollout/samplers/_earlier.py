"""Translate the format of a stored run into the names of its samplers, on which its metrics and seeds depend."""

from __future__ import annotations

from raft.core.versions import Since


def names_endpoints_by_model() -> bool:
    """Whether the options after an endpoint's model are ignored in its name."""
    return Since.NAMED_ENDPOINTS.applies()
