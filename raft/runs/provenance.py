"""Digests of a run's inputs, so that a resumed run detects contents that changed although the flags did not."""

from __future__ import annotations

import io
import json
import re
import tokenize
from collections.abc import Iterable, Mapping
from datetime import datetime
from pathlib import Path
from typing import Any

import xxhash

from raft.core import json_file
from raft.core.errors import UserError
from raft.runs.run_directory import ENVIRONMENT


def digest(values: Iterable[Any]) -> str:
    """Digest JSON values in order, as 16 hex digits."""
    result, encoder = xxhash.xxh3_64(), json.JSONEncoder(sort_keys=True, default=_as_text)
    for value in values:
        result.update(encoder.encode(value).encode() + b"\n")
    return result.hexdigest()


def _as_text(value: object) -> str:
    """Write a value that is not JSON, without what differs between processes: addresses, and the order of a set."""
    if isinstance(value, set | frozenset) and len(value) > 1 and not all(map(_is_numeric, value)):
        return str(sorted(digest([item]) for item in value))
    return re.sub(r" at 0x[0-9a-fA-F]+", "", str(value))


def _is_numeric(item: object) -> bool:
    """Whether all processes hash an item alike. Stored runs have digests of such sets in their own order."""
    return all(map(_is_numeric, item)) if isinstance(item, tuple) else isinstance(item, int | float)


def digest_of_code(source: bytes | None) -> str | None:
    """Digest Python source without comments; None for none or invalid source.

    The text is used rather than the syntax tree, which differs between Python versions.
    """
    if source is None:
        return None
    try:
        encoding, *tokens = tokenize.tokenize(io.BytesIO(source).readline)
        lines = source.decode(encoding.string).split("\n")
    except (SyntaxError, ValueError, tokenize.TokenError):  # such as a compiled module
        return None
    for token in tokens:
        if token.type == tokenize.COMMENT:
            row, column = token.start
            lines[row - 1] = lines[row - 1][:column].rstrip() or "#"
    return digest(line.rstrip("\r") for line in lines if line != "#")


def digest_of_file(path: Path) -> str:
    """Digest a file, such as an adapter or a database."""
    result = xxhash.xxh3_64()
    with path.open("rb") as file:
        while piece := file.read(1 << 24):
            result.update(piece)
    return result.hexdigest()


def recorded_digests(run: Path) -> dict[str, str]:
    """Read the input digests of the run in a directory; {} if it has none. Raises UserError if corrupt."""
    path = run / ENVIRONMENT
    inputs = json_file.read_object(path, "--resume").get("inputs", {}) if path.exists() else {}
    if not isinstance(inputs, dict):
        raise UserError(f"--resume: {path} is corrupt: 'inputs' must map flags to digests.")
    return inputs


def recorded_time(run: Path) -> str | None:
    """Read when a run first started (ISO 8601), as its chat templates see it; None without a record."""
    path = run / ENVIRONMENT
    time = json_file.read_object(path, "--resume").get("time") if path.exists() else None
    try:
        return None if time is None else datetime.fromisoformat(time).isoformat()
    except (TypeError, ValueError):
        raise UserError(f"--resume: {path}: time: found {time!r}, expected one such as 2026-01-31T12:00:00.") from None


def changed_inputs(now: Mapping[str, str], before: Mapping[str, str], *, accept: bool) -> list[str]:
    """The flags whose inputs have changed; those known to only one side have not.

    Raises:
        UserError: naming the first one, unless ``accept``.
    """
    changed = [flag for flag, value in now.items() if before.get(flag, value) != value]
    if changed and not accept:
        flag = changed[0]
        raise UserError(
            f"{flag}: contents differ from the original run ({ENVIRONMENT}: {before[flag]}, now: {now[flag]}). "
            "Restore them, start a new run, or continue with the new ones: --changed_inputs accept."
        )
    return changed
