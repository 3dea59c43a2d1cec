"""Read text, JSON and YAML files and list folders, with errors that name the file and line."""

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from copy import deepcopy
from fnmatch import fnmatchcase
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raft.core.errors import UserError

if TYPE_CHECKING:
    import yaml


def decode(data: bytes) -> str:
    """Decode UTF-8 with or without a byte order mark, and turn all line breaks into ``\\n``.

    Raises:
        UnicodeDecodeError: if the bytes are not UTF-8.
    """
    return data.decode("utf-8-sig").replace("\r\n", "\n").replace("\r", "\n")


# ----------------------------------------------------------------------------------------------------------------------
# Read JSON that may be truncated, edited by hand or hostile; errors name the file and line.
#
# For the toolkit's own files (run records, contracts, adapters, settings) and HTTP bodies. Data sets have a stricter
# reader, ``raft.data.files.raw_rows``.

MAX_DEPTH = 100
"""Maximum nesting of lists and objects. Valid files have under ten levels, and hundreds would overflow the stack."""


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
    if text.count("[") + text.count("{") > MAX_DEPTH and _is_deep(value):
        raise UserError(f"{where}: invalid JSON (nested too deeply).")
    return value


def _is_deep(value: Any) -> bool:
    """Whether lists and objects are nested more than ``MAX_DEPTH`` levels deep."""
    level = [value]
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


# ----------------------------------------------------------------------------------------------------------------------
# Read a YAML mapping safely, with the line of every key for error messages.

KeyPath = tuple[str, ...]

_MERGE_TAG = "tag:yaml.org,2002:merge"
MAX_BYTES = 1 << 18  # PyYAML is slow, and this is fifty times the size of any command's settings


def load_yaml(path: str | Path) -> dict[Any, Any]:
    """Read a YAML mapping of plain values (empty file: empty mapping); raises UserError for anything else."""
    return load_yaml_with_lines(path)[0]


def load_yaml_with_lines(path: str | Path) -> tuple[dict[Any, Any], dict[KeyPath, int]]:
    """As ``load_yaml``, plus the line (from 1) of every key by its path, such as ``("training", "seed")``."""
    import yaml

    try:
        with open(path, "rb") as file:
            data = file.read(MAX_BYTES + 1)
        if len(data) > MAX_BYTES:
            raise UserError(f"{path}: found more than {MAX_BYTES:,} bytes, expected a file of settings")
        return deepcopy(_parse(decode(data), str(path)))
    except OSError as error:
        raise UserError(f"{path}: cannot be read ({error.strerror or error})") from None
    except UnicodeEncodeError:
        raise UserError(f"--config: got {str(path)!r}, expected a valid file name.") from None
    except UnicodeDecodeError as error:
        raise UserError(f"{path}: not UTF-8 text (byte {error.start}). Save it as UTF-8") from None
    except yaml.YAMLError as error:
        raise UserError(_describe(error, str(path))) from None
    except RecursionError:
        raise UserError(f"{path}: nested too deeply for a configuration") from None
    except ValueError as error:
        if isinstance(error, UserError):
            raise
        raise UserError(f"{path}: {error}") from None


@lru_cache(maxsize=8)  # the model cards and the page of a run all read its settings
def _parse(text: str, path: str) -> tuple[dict[Any, Any], dict[KeyPath, int]]:
    """Parse YAML in the two steps of ``yaml.safe_load``, and check the keys and record their lines in between."""
    import yaml

    text = re.sub(r"(?m)^( *\w+:)\xa0", r"\1 ", text)  # text from a web page may have a no-break space here
    with suppress(ValueError):
        json.loads(text)
        text = text.replace("\t", " ")  # JSON is YAML, except for its tabs
    loader = yaml.SafeLoader(text)
    root = loader.get_single_node()
    if root is None:
        return {}, {}
    if not isinstance(root, yaml.MappingNode):
        kind = "list" if isinstance(root, yaml.SequenceNode) else "single value"
        raise UserError(f"{path}: expected `key: value` lines at the top level, found a {kind}")
    lines = dict(_key_lines(root, path, (), set()))
    return _construct(loader, root, path), lines


def _construct(loader: yaml.SafeLoader, root: yaml.Node, path: str | Path) -> dict[Any, Any]:
    """Build the Python values of a parsed document."""
    try:
        mapping = loader.construct_document(root)
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        # A value that only looks like a date, such as 2024-13-45, or that does not match its tag: !!timestamp x.
        reason = error if isinstance(error, ValueError) else "a value does not match its tag (!!...); remove the tag"
        raise UserError(f"{path}: {reason}") from None
    if not isinstance(mapping, dict):  # such as a !!set
        raise UserError(f"{path}: expected `key: value` lines at the top level, found a {type(mapping).__name__}")
    return mapping


def _key_lines(node: yaml.Node, file: str, path: KeyPath, seen: set[int]) -> Iterator[tuple[KeyPath, int]]:
    """Yield every key's path and line; reject repeated keys, which PyYAML would silently overwrite."""
    import yaml

    if id(node) in seen:  # an alias; it may even point at its own parent
        return
    seen.add(id(node))
    if isinstance(node, yaml.SequenceNode):
        for item in node.value:
            yield from _key_lines(item, file, (*path, "[]"), seen)
    if not isinstance(node, yaml.MappingNode):
        return
    first_lines: dict[str, int] = {}
    for key, value in node.value:
        line = key.start_mark.line + 1
        if key.tag == _MERGE_TAG:
            _check_merges_are_flat(value, f"{file}, line {line}")
        elif isinstance(key, yaml.ScalarNode):
            if key.value in first_lines:
                raise UserError(
                    f'{file}, line {line}: key "{key.value}" is already set on line {first_lines[key.value]}'
                )
            first_lines[key.value] = line
            yield (*path, key.value), line
            yield from _key_lines(value, file, (*path, key.value), seen)


def _check_merges_are_flat(node: yaml.Node, where: str) -> None:
    """Reject nested merges: each level multiplies the size, so a few lines could exhaust memory."""
    import yaml

    for merged in node.value if isinstance(node, yaml.SequenceNode) else [node]:
        if isinstance(merged, yaml.MappingNode) and any(key.tag == _MERGE_TAG for key, _ in merged.value):
            raise UserError(f"{where}: merges a mapping (<<) that merges another, expected plain `key: value` lines")


def _describe(error: yaml.YAMLError, file: str) -> str:
    """Describe a PyYAML error in one line."""
    import yaml

    mark = getattr(error, "problem_mark", None)
    if isinstance(error, yaml.reader.ReaderError):
        code = error.character if isinstance(error.character, int) else ord(error.character)
        return f"{file}: the character U+{code:04X} is not allowed (character {error.position + 1})"
    where = file if mark is None else f"{file}, line {mark.line + 1}"
    problem = getattr(error, "problem", None) or getattr(error, "reason", None) or str(error)
    if problem.startswith("could not determine a constructor for the tag"):
        return f"{where}: tags such as {problem.split()[-1]} are not allowed, only plain values"
    return f"{where}: not valid YAML ({problem})"


# ----------------------------------------------------------------------------------------------------------------------
# List folders without the files that Finder, Jupyter, Windows and file servers leave behind.

LEFTOVERS = (
    ".DS_Store", "._*", "__MACOSX", ".localized", ".ipynb_checkpoints", ".virtual_documents",
    "Thumbs.db", "desktop.ini", "*Zone.Identifier", "~$*", "@eaDir", ".stfolder",
)  # fmt: skip


def is_leftover(name: str) -> bool:
    """Whether another program wrote a file or folder of this name for itself."""
    return any(fnmatchcase(name.lower(), pattern.lower()) for pattern in LEFTOVERS)


def entries(directory: Path, pattern: str = "*") -> list[Path]:
    """List the paths in a directory that match a glob pattern, sorted; none if it does not exist."""
    matches = directory.glob(pattern)
    return sorted(path for path in matches if not any(map(is_leftover, path.relative_to(directory).parts)))
