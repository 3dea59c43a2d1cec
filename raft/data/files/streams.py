"""Open a data file as bytes or text: unpack and decode it, limit its size, and refuse formats that are not read.

The size limit guards against decompression bombs. A small compressed file is checked once before it is read, and every
compressed file is checked while it is read.
"""

import importlib
import io
import os
import re
from collections.abc import Generator
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from raft.core.errors import UserError

COMPRESSIONS = {".gz": "gzip", ".bz2": "bz2", ".xz": "lzma", ".zst": "zstd"}  # suffix -> module in `compression`
MAX_EXPANSION = 200  # a file may unpack to this many times its size; text has a ratio of 3 to 20
ALWAYS_ALLOWED = 64 << 20  # bytes that even the smallest file may unpack to
MAX_QUICK_BYTES = 8 << 20  # bytes; files up to this size are unpacked once in advance, to check their size
MAX_LINE = 64_000_000  # characters; generous, because a JSON escape takes six characters for one

# A pattern for the first bytes of a file -> what the file is, and the remedy.
_UNSUPPORTED_SIGNATURES = {
    rb"version https://git-lfs": "a Git LFS pointer, not the data. Download it: git lfs pull",
    rb"PK\x03\x04": "a zip archive. Unpack it and pass its folder; an Excel workbook must end with .xlsx",
    rb"SQLite format 3\x00": "an SQLite database. Export a table: sqlite3 -json FILE 'SELECT * FROM t' > rows.json",
    rb"\x80[\x02-\x05]": "a pickle, which can run code when opened. If you trust it, load it and save it as JSONL",
    rb"\xd0\xcf\x11\xe0": "an old or encrypted Excel workbook. Save it as .xlsx or .csv",
    rb"\x1f\x8b": "gzip data. Add .gz to the file's name",
    rb"PAR1\x15": "parquet data. Let the file's name end with .parquet",
    rb"(?i)\s*<!doctype html": "a web page, not the data. Download the raw file",
}
_NOT_TEXT = re.compile("[\0\udc80-\udcff]")  # NUL, and the bytes that errors="surrogateescape" could not decode


def compression_of(path: str) -> str | None:
    """Return the compression that a file's name ends with, or None."""
    return COMPRESSIONS.get(os.path.splitext(path)[1].lower())


def refuse_unsupported_format(path: str, start: bytes | None = None) -> None:
    """Raise UserError if a file starts like a known format that is not read. ``start``: its first bytes, if known."""
    if start is None:
        with open(path, "rb") as file:
            start = file.read(64)
    for pattern, remedy in _UNSUPPORTED_SIGNATURES.items():
        if re.match(pattern, start):
            raise UserError(f"{path}: found {remedy}.")


def check_expansion(path: str, size: int, kind: str) -> None:
    """Raise UserError if a file has unpacked to too many bytes: one megabyte can become a gigabyte of zeros."""
    if size > ALWAYS_ALLOWED and size > MAX_EXPANSION * os.path.getsize(path):
        problem = f"found a {kind} file that unpacks to more than {MAX_EXPANSION} times its size"
        raise _TooLarge(f"{path}: {problem}. If you trust it, save it as plain JSONL.")


class _TooLarge(UserError):
    """The error for a file that unpacks to more than ``MAX_EXPANSION`` times its size."""


def is_quick_to_unpack(path: str) -> bool:
    """Whether a file is small enough to check its unpacked size before reading it. The check takes only seconds."""
    return os.path.isfile(path) and os.path.getsize(path) <= MAX_QUICK_BYTES


@lru_cache(maxsize=64)
def _check_unpacked_size(path: str, compression: str, version: tuple[int, int]) -> None:
    """Check a file's unpacked size without parsing it. ``version`` (mtime, size) is only a cache key."""
    try:
        with _Unpacked(path, compression) as stream:
            while stream.read(1 << 20):  # reading raises _TooLarge at the limit
                pass
    except _TooLarge:
        raise
    except UserError:  # a corrupt file fails when its rows are read, unless the caller needs only the first ones
        pass


def open_bytes(path: str) -> io.BufferedReader:
    """Open a file, and unpack it while it is read if it is compressed."""
    compression = compression_of(path)
    if not compression:
        return open(path, "rb")
    if is_quick_to_unpack(path):
        version = (os.stat(path).st_mtime_ns, os.path.getsize(path))
        _check_unpacked_size(path, compression, version)
    return io.BufferedReader(_Unpacked(path, compression), 1 << 16)


class _Unpacked(io.RawIOBase):
    """The unpacked bytes of a compressed file. Reading raises UserError beyond the limit on their number."""

    def __init__(self, path: str, compression: str) -> None:
        try:
            module = importlib.import_module(f"compression.{compression}")
        except ImportError:
            raise UserError(f"{path}: this Python was built without {compression}. Unpack the file.") from None
        self._path, self._compression, self._num_unpacked = path, compression, 0
        self._packed = open(path, "rb")  # noqa: SIM115  # closed in close()
        self._first_bytes = self._packed.peek(64)
        self._unpacked = module.open(self._packed)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        try:
            num_bytes: int = self._unpacked.readinto(buffer)
        except MemoryError:
            raise
        except Exception as error:  # each compression module has its own exception types
            if not self._first_bytes.startswith(b"\x1f\x8b"):  # gzip's signature
                refuse_unsupported_format(self._path, self._first_bytes)
            problem = f"found a corrupt {self._compression} file ({error}); was it copied completely?"
            if "too much memory" in str(error):
                problem = "found a zstd file with a window of over 128 MiB. Unpack it: zstd -d --long=31 FILE"
            raise UserError(f"{self._path}: {problem}") from error
        self._num_unpacked += num_bytes
        check_expansion(self._path, self._num_unpacked, self._compression)
        return num_bytes

    def close(self) -> None:
        if hasattr(self, "_packed"):  # __init__ may have failed before opening the file
            self._packed.close()
        super().close()


@dataclass(frozen=True)
class TextFile:
    """A text file that can be read several times; line breaks of any system become ``\\n``."""

    path: str
    encoding: str

    @classmethod
    def at(cls, path: str, encoding: str | None = None) -> TextFile:
        """Choose UTF-8 for a file, or ``encoding`` if the file is not valid UTF-8.

        One ``--encoding`` serves all files of a command, and would silently garble those that are in UTF-8.
        """
        with open_bytes(path) as stream:
            refuse_unsupported_format(path, stream.peek(64))
        as_utf8 = cls(path, "utf-8-sig")  # UTF-8, with or without a byte order mark (BOM)
        return cls(path, encoding) if encoding and not as_utf8._is_decodable() else as_utf8

    def lines(self) -> Generator[str]:
        """Yield the lines with their breaks."""
        with self._open() as text:
            for number, line in enumerate(iter(lambda: text.readline(MAX_LINE + 1), ""), 1):
                if len(line) > MAX_LINE:
                    raise UserError(f"{self.path}:{number}: found a line of over {MAX_LINE:,} characters. Split it.")
                yield self._checked(line.removeprefix("\ufeff"), number)  # concatenated files have several BOMs

    def read(self) -> str:
        """Return the whole text."""
        with self._open() as text:
            return self._checked(text.read().removeprefix("\ufeff"), 1)

    def peek(self, num_characters: int) -> str:
        """Return the first characters, without checking that they are valid text."""
        with self._open() as text:
            return text.read(num_characters).removeprefix("\ufeff")

    def _open(self) -> io.TextIOWrapper:
        return io.TextIOWrapper(open_bytes(self.path), self.encoding, errors="surrogateescape")

    def _is_decodable(self) -> bool:
        with self._open() as text:
            while block := text.read(1 << 20):
                if _NOT_TEXT.search(block):
                    return False
        return True

    def _checked(self, text: str, first_line: int) -> str:
        """Return ``text``, or raise UserError with the line of its first byte that could not be decoded."""
        if text.isascii() and "\0" not in text:  # far faster than the search
            return text
        if not (match := _NOT_TEXT.search(text)):
            return text
        line = first_line + text.count("\n", 0, match.start())
        expected = self.encoding.removesuffix("-sig").upper()
        if match[0] == "\0":
            byte, examples = "a NUL byte", "utf-16 or utf-16-le"
        else:
            byte, examples = f"the byte 0x{ord(match[0]) & 0xFF:02x}", "windows-1252, gbk or utf-16"
        raise UserError(
            f"{self.path}:{line}: found {byte}, expected text in {expected}. For another: --encoding {examples}"
        )
