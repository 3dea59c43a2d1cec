"""Read text and JSON files, with errors that name the file and line, and list folders.

The JSON readers are for the toolkit's own files (run records, adapters, settings) and HTTP bodies, which may be
truncated, edited by hand or hostile. Data sets have a stricter reader in ``raft.data``.
"""

import json
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

from raft.core.errors import UserError

MAX_DEPTH = 100
"""Maximum nesting of lists and objects. Valid files have under ten levels, and hundreds would overflow the stack."""


def decode(data: bytes) -> str:
    """Decode UTF-8 with or without a byte order mark, and turn all line breaks into ``\\n``.

    Raises:
        UnicodeDecodeError: if the bytes are not UTF-8.
    """
    return data.decode("utf-8-sig").replace("\r\n", "\n").replace("\r", "\n")


def parse_json(text: str | bytes, where: str) -> Any:
    """Parse JSON (bytes: UTF-8). Raises UserError, starting with ``where``, for invalid or very deeply nested JSON."""
    try:
        if isinstance(text, bytes):
            text = decode(text)
        value = json.loads(text)
    except UnicodeDecodeError as error:
        raise UserError(f"{where}: not UTF-8 text (byte {error.start}).") from None
    except json.JSONDecodeError as error:
        line = f", line {error.lineno}" if "\n" in error.doc.rstrip() else ""
        raise UserError(f"{where}{line}: invalid JSON ({error.msg}, column {error.colno}).") from None
    except RecursionError:
        raise UserError(f"{where}: invalid JSON (nested too deeply).") from None
    except ValueError:  # an integer of more than 4,300 digits
        raise UserError(f"{where}: invalid JSON (a number with thousands of digits).") from None
    may_be_deep = text.count("[") + text.count("{") > MAX_DEPTH
    if may_be_deep and _is_deep(value):
        raise UserError(f"{where}: invalid JSON (nested too deeply).")
    return value


def _is_deep(value: Any) -> bool:
    """Whether lists and objects are nested more than ``MAX_DEPTH`` levels deep."""
    level = [value]  # the lists and objects at the current depth
    for _ in range(MAX_DEPTH):
        contents = (container.values() if isinstance(container, dict) else container for container in level)
        nested = (items for items in contents if not {list, dict}.isdisjoint(map(type, items)))  # fast for token IDs
        level = [item for items in nested for item in items if isinstance(item, list | dict)]
        if not level:
            return False
    return True


def parse_json_object(text: str | bytes, where: str) -> dict[str, Any]:
    """Parse a JSON object. Raises UserError as :func:`parse_json` does, and for any other value."""
    value = parse_json(text, where)
    if not isinstance(value, dict):
        raise UserError(f"{where}: found {type_name(value)}, expected a JSON object.")
    return value


def read_json_object(path: Path, flag: str = "") -> dict[str, Any]:
    """Read a file that holds one JSON object. Raises UserError that names the file, and the flag that named it."""
    where = f"{flag} {path}".strip()
    try:
        return parse_json_object(path.read_bytes(), where)
    except OSError as error:
        raise UserError(f"{where}: cannot be read ({error.strerror or error}).") from None


def read_json_lines(path: Path) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the location (``file, line 3``) and object of each non-blank JSONL line. Invalid lines raise UserError."""
    try:
        with open(path, "rb") as file:
            for number, line in enumerate(file, start=1):
                if line.strip():
                    where = f"{path}, line {number}"
                    yield where, parse_json_object(line, where)
    except OSError as error:
        raise UserError(f"{path}: cannot be read ({error.strerror or error}).") from None


def type_name(value: object) -> str:
    """The type of a raw JSON value as error messages name it."""
    return "null" if value is None else type(value).__name__


# Files that Finder, Jupyter, Windows and file servers leave behind.

LEFTOVERS = (
    ".DS_Store", "._*", "__MACOSX", ".localized", ".ipynb_checkpoints", ".virtual_documents",
    "Thumbs.db", "desktop.ini", "*Zone.Identifier", "~$*", "@eaDir", ".stfolder",
)  # fmt: skip


def is_leftover(name: str) -> bool:
    """Whether another program wrote a file or folder of this name for itself."""
    return any(fnmatchcase(name.lower(), pattern.lower()) for pattern in LEFTOVERS)


def entries(directory: Path, pattern: str = "*") -> list[Path]:
    """List the paths in a directory that match a glob pattern, sorted and without ``LEFTOVERS``; [] if missing."""
    matches = directory.glob(pattern)
    return sorted(path for path in matches if not any(map(is_leftover, path.relative_to(directory).parts)))
