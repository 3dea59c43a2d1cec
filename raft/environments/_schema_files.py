"""Tell a file with the schemas of tools from code that defines tools."""

from __future__ import annotations

import re

from raft.core.resources import PREFIX


def names_data(target: str) -> bool:
    """Whether a value of ``--tools`` is a data file."""
    return target.startswith(PREFIX) or bool(re.search(r"\.(json|jsonl|ndjson|parquet)(\.(gz|bz2|xz|zst))?\Z", target))
