"""Find the safetensors files of a model, and read and write their headers."""

from __future__ import annotations

import json
import struct
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, BinaryIO

from raft.core import hub, json_file
from raft.core.errors import UserError

SINGLE_FILE = "model.safetensors"
INDEX = "model.safetensors.index.json"
MAX_HEADER_BYTES = 100_000_000  # the limit of safetensors itself


def weight_files(name: str) -> list[Path]:
    """List the weight files of a model, and download those of one on the hub."""
    index = None if hub.file_in(name, SINGLE_FILE) else hub.file_in(name, INDEX)
    names = set(json_file.read_object(index)["weight_map"].values()) if index else {SINGLE_FILE}
    return [file for one in sorted(names) if (file := hub.file_in(name, one))]


def read_header(file: Path, where: str) -> tuple[dict[str, Any], int]:
    """Read the header; return it with the number of bytes that follow."""
    size = file.stat().st_size
    with open(file, "rb") as stream:
        start = stream.read(8)
        length = struct.unpack("<Q", start)[0] if len(start) == 8 else MAX_HEADER_BYTES
        if length > min(size - 8, MAX_HEADER_BYTES):
            raise UserError(f"{where}: invalid or truncated safetensors file ({size} bytes).")
        header = json_file.parse_object(stream.read(length), f"{where}: invalid safetensors file: its header")
    return header, size - 8 - length


def write_header(stream: BinaryIO, tensors: Mapping[str, tuple[str, Sequence[int], int]]) -> dict[str, int]:
    """Begin a safetensors file, and return the position at which each tensor belongs.

    Args:
        tensors: the dtype, shape and number of bytes of each, in the order of the file.
    """
    header: dict[str, Any] = {"__metadata__": {"format": "pt"}}
    end = 0
    for name, (dtype, shape, num_bytes) in tensors.items():
        start, end = end, end + num_bytes
        header[name] = {"dtype": dtype, "shape": shape, "data_offsets": [start, end]}
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    first = stream.write(struct.pack("<Q", len(text)) + text)
    return {name: first + header[name]["data_offsets"][0] for name in tensors}
