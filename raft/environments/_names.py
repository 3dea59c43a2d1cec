"""Read ``[NAME=]CODE``, where both a name and a path may have any characters."""

from __future__ import annotations

import os


def name_and_code(text: str) -> tuple[str, str]:
    """Split at the first ``=`` that an existing file follows, or else at the last one. The name may be empty."""
    starts = [0, *(at + 1 for at, character in enumerate(text) if character == "=")]
    start = next((at for at in starts if os.path.isfile(text[at:].rpartition(":")[0] or text[at:])), starts[-1])
    return text[:start].removesuffix("="), text[start:]
