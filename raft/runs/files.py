"""Write a command's output safely: check the path first, write atomically, and report a full disk with its path.

An atomic write goes to a temporary file or directory, which is flushed to disk and then renamed. A killed process
therefore leaves either the old or the new contents. JSON files never contain NaN, which other programs cannot parse.
"""

import errno
import json
import math
import os
import shutil
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import date, timedelta
from datetime import time as time_of_day
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID

from raft.core import text_files
from raft.core.errors import UserError
from raft.core.text_files import entries

_NEARLY_FULL_BYTES = 1 << 20  # with less free space, an unexplained write error counts as a full disk


def write_text(path: Path, text: str) -> None:
    """Write a text file atomically: temp file, fsync, rename. Special files such as /dev/null are written directly."""
    write_bytes(path, text.encode())


def write_bytes(path: Path, contents: bytes) -> None:
    """Write a binary file atomically."""
    _write_pieces(path, [contents])


def _write_pieces(path: Path, pieces: Iterable[bytes]) -> None:
    if path.exists() and not path.is_file():  # such as /dev/null or a pipe, which a rename would replace
        with add_path_to_disk_errors(path), open(path, "wb") as file:
            file.writelines(pieces)
        return
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_name(path.name + ".part")
    try:
        with add_path_to_disk_errors(path), open(temporary, "wb") as file:
            file.writelines(pieces)
            file.flush()
            os.fsync(file.fileno())
        os.replace(temporary, path)
    except Exception:
        with suppress(OSError):
            temporary.unlink()
        raise
    sync_directory(path.parent)


def write_json(path: Path, value: object) -> None:
    """Write a JSON document atomically. NaN is written as null."""
    write_text(path, json.dumps(json_safe(value), indent=2, ensure_ascii=False, allow_nan=False) + "\n")


def write_jsonl(path: Path, rows: Iterable[Mapping[str, Any]]) -> None:
    """Write one JSON object per line, atomically."""
    # Stream the lines, because one string of all long responses could take gigabytes.
    _write_pieces(path, (json_line(row).encode() + b"\n" for row in rows))


def json_line(row: Mapping[str, Any], *, ensure_ascii: bool = False) -> str:
    """Encode a JSON object on one line. NaN is written as null."""
    try:  # most rows need no conversion, and checking every number first takes several times as long
        return json.dumps(row, ensure_ascii=ensure_ascii, allow_nan=False)
    except TypeError, ValueError:
        return json.dumps(json_safe(row), ensure_ascii=ensure_ascii, allow_nan=False)


def read_jsonl(path: Path) -> list[dict[str, Any]]:
    """Read a JSONL file. Raises UserError naming file and line if a line is not a JSON object."""
    return [row for _, row in text_files.read_json_lines(path)]


def json_safe(value: Any) -> Any:
    """Convert a value for JSON: NaN and infinities to null, numpy scalars to Python's, dates and the like to text."""
    if value is None or type(value) in (str, int, bool):
        return value
    if isinstance(value, date | time_of_day | timedelta | Decimal | bytes | UUID):
        return str(value)
    if isinstance(value, Mapping):
        return {str(key): json_safe(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [json_safe(item) for item in value]
    if hasattr(value, "item") and not isinstance(value, str):  # a scalar of numpy or torch
        value = value.item()
    if isinstance(value, float) and not math.isfinite(value):
        return None
    return value


@contextmanager
def atomic_directory(directory: Path) -> Iterator[Path]:
    """Yield an empty temporary directory, which atomically replaces ``directory`` unless the block raises."""
    temporary = directory.with_name(directory.name + ".part")
    old = directory.with_name(directory.name + ".old")
    if old.exists() and not directory.exists():
        os.replace(old, directory)  # restore it: an earlier call was killed between the two renames below
    for leftover in (temporary, old):
        shutil.rmtree(leftover, ignore_errors=True)
    temporary.mkdir(parents=True)
    try:
        with disk_full_as_oserror(directory.parent):
            yield temporary
            _flush_files(temporary)  # NFS may report a quota only now
    except BaseException:
        shutil.rmtree(temporary, ignore_errors=True)
        raise
    if directory.exists():
        os.replace(directory, old)
    os.replace(temporary, directory)
    sync_directory(directory.parent)
    shutil.rmtree(old, ignore_errors=True)


def _flush_files(directory: Path) -> None:
    """Flush all files in a directory to disk, and give them the directory's read and write permissions."""
    for path in directory.rglob("*"):
        if path.is_file() and not path.is_symlink():
            with suppress(OSError):  # some file systems have no modes
                path.chmod(directory.stat().st_mode & 0o666)  # safetensors ignores the umask
            with open(path, "rb") as file:
                os.fsync(file.fileno())
    sync_directory(directory)


def sync_directory(path: Path) -> None:
    """Flush a directory to disk, which makes renames in it durable."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP, errno.ENOSYS):  # as in shared folders, and on SMB and FUSE
            raise
    finally:
        os.close(descriptor)


@contextmanager
def add_path_to_disk_errors(path: Path) -> Iterator[None]:
    """Add ``path`` to a disk-full error in this block, because a write to an open file reports no file name."""
    try:
        yield
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT) and not error.filename:
            error.filename = str(path)
        raise


@contextmanager
def disk_full_as_oserror(path: Path) -> Iterator[None]:
    """Convert a library's own error for a full disk, a quota or a limit on file sizes into an OSError."""
    try:
        with add_path_to_disk_errors(path):
            yield
    except OSError:  # needs no conversion
        raise
    except Exception as error:
        # torch.save raises "unexpected pos 704 vs 598", with the OS error as the exception's context.
        for code in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
            if os.strerror(code) in f"{error} {error.__context__}":
                raise OSError(code, os.strerror(code), str(path)) from error
        if "no space left" in str(error).lower() or shutil.disk_usage(path).free < _NEARLY_FULL_BYTES:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path)) from error
        raise


def refuse_unwritable(path: Path, flag: str, *, is_file: bool = False) -> None:
    """Raise UserError, naming ``flag``, if an output directory (or file) cannot be written; changes nothing."""
    try:
        existing = nearest_existing_path(path)
        if is_file and path.is_dir():
            raise UserError(f"{flag}: {path} is a directory, expected a file name.")
        if not is_file and path.is_symlink() and not path.exists():
            raise UserError(f"{flag}: {path} is a broken link, expected a directory.")
        if not is_file and path.exists() and not path.is_dir():
            raise UserError(f"{flag}: {path} is a file, expected a directory.")
        if existing.is_dir() or existing.is_file():  # /dev/null is neither
            with tempfile.TemporaryFile(dir=existing if existing.is_dir() else existing.parent):
                pass  # creating the file is the test
    except OSError as error:
        raise UserError(f"{flag}: {path} cannot be written to ({error.strerror or error}).") from None


def refuse_overwriting_input(output: Path, flag: str, *inputs: str) -> None:
    """Raise UserError, naming ``flag``, if an output file is one that the command reads.

    Args:
        inputs: paths of files or directories. Each may be a comma-separated list.
    """
    for path in (Path(part.strip()) for text in inputs for part in text.split(",")):
        if output.exists() and path.exists() and output.resolve().is_relative_to(path.resolve()):
            raise UserError(f"{flag}: {output} is the input. Choose another file.")


def check_output_dir(output: Path, *, overwrite: bool, inputs: Sequence[str]) -> None:
    """Raise UserError if a model cannot be written to ``output``, or if that would delete inputs or other files."""
    refuse_unwritable(output, "--output_dir")
    for name in inputs:
        source = Path(name).resolve()
        contains_input = output.resolve() in (source, *source.parents)
        if contains_input and source.exists():
            raise UserError(f"--output_dir: {output} contains the input {name}. Choose another directory.")
    if not output.exists() or (output.is_dir() and not entries(output)):
        return
    if not overwrite:
        raise UserError(
            f"--output_dir: {output} is not empty. Replace the model in it with --overwrite_output_dir true, or "
            "choose another directory."
        )
    if not (output / "config.json").is_file():
        raise UserError(f"--overwrite_output_dir: {output} contains no model (no config.json); not removed.")


def nearest_existing_path(path: Path) -> Path:
    """Return the path if it exists, else its nearest existing parent directory; OSError if that is impossible."""
    for candidate in (path, *path.absolute().parents):
        try:
            candidate.stat()
        except FileNotFoundError:
            continue
        return candidate
    return Path("/")
