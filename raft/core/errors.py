"""User errors: reported in one sentence, without a traceback, with a suggestion for a misspelt name or path."""

import difflib
import os
import socket
from collections.abc import Iterable


class UserError(ValueError):
    """A mistake in flags, configuration or data.

    The message names the file, line, field or flag, the value found and the values expected.
    ``raft.cli.main`` prints it and exits with code 2. Any other exception is a bug and keeps its traceback.
    """


class UnusableCheckpoint(UserError):
    """A checkpoint is corrupt or cannot be read. The message includes the remedy, so callers must not add one."""


class AlreadyComplete(Exception):
    """The run to resume has ended, and left no checkpoint to train from. ``path``: its directory."""

    def __init__(self, path: object) -> None:
        super().__init__(f"{path} is complete")
        self.path = path


def describe_rank() -> str:
    """Describe this process for a message, as in "rank 0 on node1"."""
    return f"rank {os.environ.get('RANK', '0')} on {os.environ.get('SLURMD_NODENAME') or socket.gethostname()}"


def reason_of(error: BaseException) -> str:
    """Join the lines of a library's error message, because the remedy often comes after the first line."""
    return " ".join(str(error).split())[:700] or type(error).__name__


def brief(value: object, limit: int = 60) -> str:
    """Return ``repr(value)`` for a message, truncated to ``limit`` characters plus "..."."""
    text = repr(value)
    return text if len(text) <= limit else f"{text[:limit]}..."


def closest(name: str, choices: Iterable[str]) -> str | None:
    """Return the choice most similar to ``name``, else the first that starts with it, else None."""
    by_lowercase = {choice.lower(): choice for choice in choices}
    matches = difflib.get_close_matches(name.lower(), by_lowercase, n=1)
    if not matches and name:
        matches = [choice for choice in by_lowercase if choice.startswith(name.lower())]
    return by_lowercase[matches[0]] if matches else None


def did_you_mean(name: str, choices: Iterable[str]) -> str:
    """Return ' Did you mean "x"?' for the most similar choice, or '' if none is similar."""
    match = closest(name, choices)
    return f' Did you mean "{match}"?' if match else ""


def nearest_path(path: str) -> str:
    """Return " (did you mean PATH?)" for the most similar path in the same directory, or '' if none is similar."""
    directory, name = os.path.split(path.rstrip(os.sep))
    try:
        matches = difflib.get_close_matches(name, os.listdir(directory or os.curdir), n=1)
    except OSError:
        return f" (directory {directory} not found)"
    return f" (did you mean {os.path.join(directory, matches[0])}?)" if matches else ""
