"""Write and verify the manifest of a checkpoint, which lists its files with their sizes and checksums.

The manifest is written last, so a valid manifest proves that the directory is complete::

    {"files": {"state.json": {"bytes": 512, "xxh3_64": "9f86d081884c7d65"}}}
"""

import errno
import os
import stat
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, BinaryIO

import xxhash

from raft.core import distributed, text_files
from raft.core.errors import UnusableCheckpoint, UserError
from raft.core.text_files import entries
from raft.runs.files import sync_directory, write_json

NAME = "manifest.json"
_BLOCK_SIZE = 1 << 24


class HashedFile:
    """A wrapper of an open file that computes the checksum while writing, so that the file need not be read again."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._digest = xxhash.xxh3_64()
        self.flush = file.flush

    def write(self, data: bytes) -> int:
        self._digest.update(data)
        return self._file.write(data)

    def entry(self) -> dict[str, Any]:
        """Flush the file to disk, and return its entry for a manifest."""
        self.flush()
        os.fsync(self._file.fileno())
        return {"bytes": self._file.tell(), "xxh3_64": self._digest.hexdigest()}


def write_manifest(
    directory: Path, external_files: Sequence[Path] = (), known_entries: Mapping[str, Any] | None = None
) -> None:
    """Flush every file of a directory to disk, and write the manifest. Only rank 0 does the work.

    Args:
        external_files: files elsewhere that the directory needs, such as those of the journal.
        known_entries: results of :meth:`HashedFile.entry` by file name, so that those files are not read again.
            With them, rank 0 may call this function alone. With None, all ranks must call it, and wait for rank 0.
    """
    if distributed.is_main():
        paths = [path for path in entries(directory, "**/*") if path.is_file()]
        files = dict(known_entries or {})
        all_names = {os.path.relpath(path, directory) for path in [*paths, *external_files]}
        for name in all_names - files.keys():
            files[name] = _entry(directory / name)
        for folder in {path.parent for path in paths}:
            sync_directory(folder)
        write_json(directory / NAME, {"files": dict(sorted(files.items()))})
    if known_entries is None:
        distributed.barrier()


def find_corruption(directory: Path) -> str | None:
    """Describe the first fault of a directory with a manifest, or return None; all ranks check together.

    Raises:
        UnusableCheckpoint: on all ranks, if any rank cannot read a file that may be intact.
    """
    local_fault: str | UnusableCheckpoint | None
    try:
        local_fault = _first_local_fault(directory)
    except UnusableCheckpoint as error:  # the other ranks must not wait for this one
        local_fault = error
    faults = distributed.all_gather(local_fault)
    for fault in faults:
        if isinstance(fault, UnusableCheckpoint):
            raise fault
    return next((str(fault) for fault in faults if fault), None)


def _first_local_fault(directory: Path) -> str | None:
    """Check this rank's share of the files."""
    try:
        files = text_files.parse_json_object((directory / NAME).read_bytes(), NAME).get("files")
    except OSError as error:
        return _describe_missing(directory / NAME, error)
    except UserError:
        files = None
    if not isinstance(files, dict):
        return f"{NAME} cannot be read"
    names = sorted(files)[distributed.rank() :: distributed.world_size()]
    for name in names:
        if fault := _fault(directory / name, files[name]):
            return fault
    return None


def _describe_missing(path: Path, error: OSError) -> str:
    """Describe a missing file. Raise UnusableCheckpoint for any other error, which says nothing about the content."""
    if error.errno in (errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.ENAMETOOLONG):
        return f"{path.name}: {error.strerror}"
    raise UnusableCheckpoint(f"{path}: cannot be read ({error.strerror or error}). Fix this, then repeat the command.")


def _entry(path: Path) -> dict[str, Any]:
    """Flush a file to disk, and return its size and checksum."""
    digest = xxhash.xxh3_64()
    with open(path, "rb") as file:
        os.fsync(file.fileno())
        while block := file.read(_BLOCK_SIZE):
            digest.update(block)
        return {"bytes": file.tell(), "xxh3_64": digest.hexdigest()}


def _fault(path: Path, expected: Any) -> str | None:
    """Describe how a file differs from its ``expected`` entry in the manifest; None if it is intact."""
    if not isinstance(expected, dict) or not isinstance(expected.get("bytes"), int):
        return f"{path.name}: no size in the manifest"
    try:
        if not stat.S_ISREG(path.stat().st_mode):  # reading a device or a pipe may never end
            return f"{path.name} is not a file"
        if path.stat().st_size != expected["bytes"]:
            return f"{path.name} has {path.stat().st_size} bytes, expected {expected['bytes']}"
        return None if _entry(path) == expected else f"{path.name} has the wrong checksum"
    except OSError as error:
        return _describe_missing(path, error)
    except ValueError:  # the name contains a null byte or invalid Unicode
        return f"{NAME} lists an invalid file name"
