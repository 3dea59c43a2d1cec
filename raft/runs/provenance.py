"""Identify what a run is made from: its inputs by their digests, and its software and hardware.

A *digest* is a hash of 16 hex digits. A run stores its provenance in ``environment.json``, so that a resumed run can
detect a data set or a model whose contents have changed although its path has not. Stored runs contain these digests,
so the functions must keep returning the same values.
"""

import io
import json
import os
import platform
import re
import shutil
import subprocess
import sys
import tokenize
from collections.abc import Iterable
from datetime import datetime
from functools import cache
from importlib import metadata
from pathlib import Path
from typing import Any

import xxhash

from raft import __version__
from raft.core import text_files
from raft.core.errors import UserError
from raft.core.terminal import without_passwords
from raft.runs.upgrade import ENVIRONMENT, FORMAT

PACKAGES = ("torch", "transformers", "deepspeed", "peft", "datasets", "numpy", "safetensors", "tokenizers", "vllm")
"""The packages that results depend on."""
_BLOCK_BYTES = 1 << 24


def digest(values: Iterable[Any]) -> str:
    """Digest JSON values in order, as 16 hex digits."""
    result, encoder = xxhash.xxh3_64(), json.JSONEncoder(sort_keys=True, default=_as_text)
    for value in values:
        result.update(encoder.encode(value).encode() + b"\n")
    return result.hexdigest()


def _as_text(value: object) -> str:
    """Convert a non-JSON value to text that is equal in all processes: no memory addresses, and sorted sets."""
    if isinstance(value, set | frozenset) and len(value) > 1 and not all(map(_is_numeric, value)):
        return str(sorted(digest([item]) for item in value))
    return re.sub(r" at 0x[0-9a-fA-F]+", "", str(value))  # "<Tool object at 0x7f3a>" becomes "<Tool object>"


def _is_numeric(item: object) -> bool:
    """Whether an item is a number, or a tuple of numbers.

    A set of these has the same order in every process. It stays unsorted, so that stored digests still match.
    """
    return all(map(_is_numeric, item)) if isinstance(item, tuple) else isinstance(item, int | float)


def digest_of_code(source: bytes | None) -> str | None:
    """Digest Python source without its comments. Return None if ``source`` is None or invalid.

    The text is used rather than the syntax tree, which differs between Python versions.
    """
    if source is None:
        return None
    try:
        encoding, *tokens = tokenize.tokenize(io.BytesIO(source).readline)
        lines = source.decode(encoding.string).split("\n")
    except SyntaxError, ValueError, tokenize.TokenError:  # such as a compiled module
        return None
    for token in tokens:
        if token.type == tokenize.COMMENT:
            row, column = token.start
            code = lines[row - 1][:column].rstrip()
            lines[row - 1] = code or "#"  # marks a line with only a comment, which is dropped below
    return digest(line.rstrip("\r") for line in lines if line != "#")


def digest_of_file(path: Path) -> str:
    """Digest a file, such as an adapter or a database."""
    result = xxhash.xxh3_64()
    with path.open("rb") as file:
        while block := file.read(_BLOCK_BYTES):
            result.update(block)
    return result.hexdigest()


def recorded_digests(run: Path) -> dict[str, str]:
    """Read the input digests of the run in a directory; {} if it has none. Raises UserError if corrupt."""
    path = run / ENVIRONMENT
    inputs = text_files.read_json_object(path, "--resume").get("inputs", {}) if path.exists() else {}
    if not isinstance(inputs, dict):
        raise UserError(f"--resume: {path} is corrupt: 'inputs' must map flags to digests.")
    return {without_passwords(flag): value for flag, value in inputs.items()}  # earlier versions recorded API keys


def recorded_time(run: Path) -> str | None:
    """Read when a run first started (ISO 8601), or None. Its chat templates use that as the current time."""
    path = run / ENVIRONMENT
    time = text_files.read_json_object(path, "--resume").get("time") if path.exists() else None
    try:
        return None if time is None else datetime.fromisoformat(time).isoformat()
    except TypeError, ValueError:
        raise UserError(f"--resume: {path}: time: found {time!r}, expected one such as 2026-01-31T12:00:00.") from None


def package_versions() -> dict[str, str | None]:
    """Return the version of each of ``PACKAGES``; None if it is not installed."""
    return {name: _version(name) for name in PACKAGES}


@cache
def _version(package: str) -> str | None:
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return None


def commit(root: Path) -> str | None:
    """Return the git commit of the checkout in ``root``; None for an installed package, or if git is missing."""
    if not (root / ".git").exists() or shutil.which("git") is None:
        return None
    result = subprocess.run(["git", "rev-parse", "HEAD"], capture_output=True, text=True, cwd=root, check=False)
    return result.stdout.strip() or None


def environment() -> dict[str, Any]:
    """Record what is needed to reproduce a run: versions, commit, hardware, command line."""
    import torch

    return {
        "raft": __version__,
        "format": FORMAT,
        "python": platform.python_version(),
        "packages": package_versions(),
        "commit": commit(Path(__file__).parents[2]),
        "platform": platform.platform(),
        "cpu_count": os.cpu_count(),
        "num_threads": torch.get_num_threads(),
        "gpus": [torch.cuda.get_device_name(i) for i in range(torch.cuda.device_count())],
        "world_size": int(os.environ.get("WORLD_SIZE", "1")),
        # The deepspeed launcher adds --local_rank.
        "arguments": [without_passwords(text) for text in sys.argv[1:] if not text.startswith("--local_rank=")],
    }
