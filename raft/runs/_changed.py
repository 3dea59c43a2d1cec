"""The refusal to resume a run on other inputs."""

from __future__ import annotations

from raft.core.errors import UserError


class ChangedData(UserError):
    """The rows of a resumed run differ from those that it recorded."""
