"""The safetensors files of a model: find them, read their headers, and check them before a library opens them."""

import hashlib
import json
import math
import shlex
import struct
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, BinaryIO

from raft.core import hub, text_files
from raft.core.errors import UserError
from raft.core.text_files import entries

# ----------------------------------------------------------------------------------------------------------------------
# Accept only complete safetensors files.
#
# safetensors files have a JSON header followed by plain numbers, so they cannot contain code. The header declares the
# length of the file, which reveals a truncated copy.

_NUM_PIECES, _PIECE_BYTES = 16, 4096  # of each tensor, in a sampled digest


def check_weights(directory: Path, *, flag: str) -> None:
    """Raise UserError if a weight file in a model directory is missing, truncated or not safetensors."""
    index = directory / INDEX
    if index.is_file():
        listed = text_files.read_json_object(index, f"{flag}:").get("weight_map")
        if not isinstance(listed, dict) or not all(isinstance(name, str) for name in listed.values()):
            raise UserError(f"{flag}: {index}: expected a weight_map from tensors to files.")
        for name in sorted(set(listed.values())):
            if Path(name).name != name:
                raise UserError(f"{flag}: {index}: {name!r} is not a file in the same directory.")
            if not (directory / name).is_file():
                raise UserError(f"{flag}: {directory} lacks {name}, which {INDEX} lists (incomplete copy?).")
    files = entries(directory, "*.safetensors")
    if all(file.stem == "value_head" for file in files):
        refuse_pickled(directory, flag=flag)
    for file in files:
        shapes(file, flag=flag)


def pickled_weights(directory: Path) -> list[Path]:
    """List the weights of a model or adapter that are pickled; a Trainer's other pickled files are not weights."""
    patterns = ("adapter_model.bin", "pytorch_model*.bin", "model.bin", "value_head.bin")
    return [file for pattern in patterns for file in sorted(directory.glob(pattern))]


def refuse_pickled(directory: Path, *, flag: str) -> None:
    """Raise UserError if a directory has weights that exist only in pickled form."""
    for file in pickled_weights(directory):
        if not any(directory.glob(file.stem.removeprefix("pytorch_").partition("-")[0] + "*.safetensors")):
            raise UserError(
                f"{flag}: got {directory} with weights in {file.name}, a format that can run code when opened; "
                f"expected safetensors. `raft convert {shlex.quote(str(directory))} --output_dir NEW` reads only its "
                "tensors."
            )


def shapes(file: Path, *, flag: str = "") -> dict[str, list[int]]:
    """Read the shape of every tensor in a safetensors file, by name, from its header.

    Raises:
        UserError: if the file is truncated or its header is invalid.
    """
    where = f"{flag}: {file}".removeprefix(": ")
    try:
        header, num_bytes = read_header(file, where)
    except OSError as error:
        raise UserError(f"{where}: cannot be read ({error.strerror}).") from None
    by_name, ends = {}, [0]
    for name, entry in header.items():
        if name == "__metadata__":
            continue
        if not _is_valid(entry):
            raise UserError(f"{where}: invalid safetensors file: bad header entry for tensor {name[:80]!r}.")
        by_name[name] = entry["shape"]
        ends.append(entry["data_offsets"][1])
    if max(ends) != num_bytes:
        hint = " (incomplete copy?)" if max(ends) > num_bytes else ""
        raise UserError(f"{where}: contains {num_bytes} bytes of tensors, header declares {max(ends)}{hint}.")
    return by_name


def sampled_digest(file: Path) -> str:
    """Digest evenly spaced pieces of every tensor in a safetensors file, because reading it all can take minutes."""
    names, (header, num_bytes) = shapes(file), read_header(file, str(file))
    digest, start = hashlib.sha256(repr(names).encode()), file.stat().st_size - num_bytes
    with file.open("rb") as stream:
        for first, last in (header[name]["data_offsets"] for name in names):
            for offset in range(first, last, max(_PIECE_BYTES, (last - first) // _NUM_PIECES)):
                stream.seek(start + offset)
                digest.update(stream.read(_PIECE_BYTES))
    return digest.hexdigest()


def main_dtype(directory: Path, *, flag: str = "") -> str | None:
    """Return the dtype of most weights in a model directory, such as ``F32`` or ``BF16``; None without weights."""
    counts: Counter[str] = Counter()
    for file in entries(directory, "*.safetensors"):
        by_name, (header, _) = shapes(file, flag=flag), read_header(file, str(file))
        for name, shape in by_name.items():
            counts[str(header[name].get("dtype"))] += math.prod(shape)
    return counts.most_common(1)[0][0] if counts else None


def _is_valid(entry: Any) -> bool:
    """Whether a header entry has a shape and offsets."""
    if not isinstance(entry, dict):
        return False
    shape, offsets = entry.get("shape"), entry.get("data_offsets")
    if not isinstance(shape, list) or not isinstance(offsets, list) or len(offsets) != 2:
        return False
    return all(type(number) is int and 0 <= number < 1 << 63 for number in (*shape, *offsets)) and (
        offsets[0] <= offsets[1]
    )


# ----------------------------------------------------------------------------------------------------------------------
# Find the safetensors files of a model, and read and write their headers.

SINGLE_FILE = "model.safetensors"
INDEX = "model.safetensors.index.json"
MAX_HEADER_BYTES = 100_000_000  # the limit of safetensors itself


def weight_files(name: str) -> list[Path]:
    """List a model's weight files. For a hub model, download them first."""
    index = None if hub.file_in(name, SINGLE_FILE) else hub.file_in(name, INDEX)
    names = set(text_files.read_json_object(index)["weight_map"].values()) if index else {SINGLE_FILE}
    return [file for file_name in sorted(names) if (file := hub.file_in(name, file_name))]


def read_header(file: Path, where: str) -> tuple[dict[str, Any], int]:
    """Read the header; return it with the number of bytes that follow."""
    size = file.stat().st_size
    with open(file, "rb") as stream:
        length_bytes = stream.read(8)
        length = struct.unpack("<Q", length_bytes)[0] if len(length_bytes) == 8 else MAX_HEADER_BYTES
        if length > min(size - 8, MAX_HEADER_BYTES):
            raise UserError(f"{where}: invalid or truncated safetensors file ({size} bytes).")
        header = text_files.parse_json_object(stream.read(length), f"{where}: invalid safetensors file: its header")
    return header, size - 8 - length


def write_header(stream: BinaryIO, tensors: Mapping[str, tuple[str, Sequence[int], int]]) -> dict[str, int]:
    """Begin a safetensors file, and return the position at which each tensor belongs.

    Args:
        tensors: the dtype, shape and number of bytes of each tensor, in the order of the file.
    """
    header: dict[str, Any] = {"__metadata__": {"format": "pt"}}
    end = 0
    for name, (dtype, shape, num_bytes) in tensors.items():
        start, end = end, end + num_bytes
        header[name] = {"dtype": dtype, "shape": shape, "data_offsets": [start, end]}
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    data_start = stream.write(struct.pack("<Q", len(text)) + text)
    return {name: data_start + header[name]["data_offsets"][0] for name in tensors}


GENERATION = "generation_config.json"
