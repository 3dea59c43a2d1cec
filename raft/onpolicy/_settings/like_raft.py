"""Whether ``--algorithm`` names RAFT, or an algorithm that declares itself to be like it. Does not import torch."""

from __future__ import annotations

from raft.onpolicy.needs import needs_of


def is_like_raft(names: str) -> bool:
    """Whether the whole run is like RAFT."""
    return "," not in names and starts_like_raft(names)


def starts_like_raft(names: str) -> bool:
    """The same for the first algorithm of a switch."""
    return needs_of(names)[0].is_like_raft
