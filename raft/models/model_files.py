"""Read, check and write the files in a model's folder: safetensors files, and JSON settings.

A safetensors file has three parts: the length of its header in 8 bytes, a JSON header that lists the tensors, and the
tensors' bytes. It cannot contain code, unlike a pickled file, and its header reveals a truncated copy.
"""

import hashlib
import json
import math
import shlex
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

from raft.core import hub, text_files
from raft.core.errors import UserError
from raft.core.text_files import entries

SINGLE_FILE = "model.safetensors"
INDEX = "model.safetensors.index.json"  # lists the file of each tensor, if a model has several files
GENERATION = "generation_config.json"
MAX_HEADER_BYTES = 100_000_000  # the limit of safetensors itself
_NUM_PIECES, _PIECE_BYTES = 16, 4096  # the part of each tensor that sampled_digest reads


@dataclass(frozen=True)
class StoredTensor:
    """A tensor in a safetensors file.

    Attributes:
        start: the position of its first byte in the file.
        dtype: the name that safetensors uses, such as ``BF16``.
    """

    file: Path
    start: int
    num_bytes: int
    dtype: str
    shape: list[int]


def read_optional_json(file: Path | None) -> dict[str, Any]:
    """Read a file that holds a JSON object. Return {} if the file does not exist."""
    return text_files.read_json_object(file) if file and file.is_file() else {}


def write_sorted_json(file: Path, settings: Mapping[str, Any]) -> None:
    """Write a JSON file in the layout of transformers: indented, and with sorted keys."""
    file.write_text(json.dumps(settings, indent=2, sort_keys=True) + "\n")


def weight_files(name: str) -> list[Path]:
    """List a model's weight files. For a hub model, download them first."""
    index = None if hub.file_in(name, SINGLE_FILE) else hub.file_in(name, INDEX)
    names = set(text_files.read_json_object(index)["weight_map"].values()) if index else {SINGLE_FILE}
    return [file for file_name in sorted(names) if (file := hub.file_in(name, file_name))]


def check_weights(directory: Path, *, flag: str) -> None:
    """Raise UserError if a weight file in a model directory is missing, truncated or not safetensors."""
    index = directory / INDEX
    if index.is_file():
        listed = text_files.read_json_object(index, f"{flag}:").get("weight_map")
        if not isinstance(listed, dict) or not all(isinstance(name, str) for name in listed.values()):
            raise UserError(f"{flag}: {index}: expected a weight_map from tensors to files.")
        for name in sorted(set(listed.values())):
            if Path(name).name != name:  # such as "../other.safetensors"
                raise UserError(f"{flag}: {index}: {name!r} is not a file in the same directory.")
            if not (directory / name).is_file():
                raise UserError(f"{flag}: {directory} lacks {name}, which {INDEX} lists (incomplete copy?).")
    files = entries(directory, "*.safetensors")
    has_model_weights = any(file.stem != "value_head" for file in files)  # a reward head may have its own file
    if not has_model_weights:
        refuse_pickled(directory, flag=flag)
    for file in files:
        shapes(file, flag=flag)  # raises UserError for a corrupt file


def pickled_weights(directory: Path) -> list[Path]:
    """List the weights of a model or adapter that are pickled; a Trainer's other pickled files are not weights."""
    patterns = ("adapter_model.bin", "pytorch_model*.bin", "model.bin", "value_head.bin")
    return [file for pattern in patterns for file in sorted(directory.glob(pattern))]


def refuse_pickled(directory: Path, *, flag: str) -> None:
    """Raise UserError if a directory has weights that exist only in pickled form."""
    for file in pickled_weights(directory):
        stem = file.stem.removeprefix("pytorch_").partition("-")[0]  # "model" for pytorch_model-00001-of-00002.bin
        if not any(directory.glob(f"{stem}*.safetensors")):
            raise UserError(
                f"{flag}: got {directory} with weights in {file.name}, a format that can run code when opened; "
                f"expected safetensors. `raft convert {shlex.quote(str(directory))} --output_dir NEW` reads only its "
                "tensors."
            )


def tensors_in(file: Path, *, flag: str = "") -> dict[str, StoredTensor]:
    """List the tensors of a safetensors file by name. This reads only the file's header.

    Raises:
        UserError: if the file is unreadable or truncated, or its header is invalid.
    """
    where = f"{flag}: {file}".removeprefix(": ")  # only the file, if there is no flag
    try:
        header, data_start = _read_header(file, where)
        actual_bytes = file.stat().st_size - data_start
    except OSError as error:
        raise UserError(f"{where}: cannot be read ({error.strerror}).") from None
    header.pop("__metadata__", None)
    tensors, declared_bytes = {}, 0
    for name, entry in header.items():
        if not _is_valid_entry(entry):
            raise UserError(f"{where}: invalid safetensors file: bad header entry for tensor {name[:80]!r}.")
        start, end = entry["data_offsets"]
        tensors[name] = StoredTensor(file, data_start + start, end - start, str(entry.get("dtype")), entry["shape"])
        declared_bytes = max(declared_bytes, end)
    if declared_bytes != actual_bytes:
        hint = " (incomplete copy?)" if declared_bytes > actual_bytes else ""
        raise UserError(f"{where}: contains {actual_bytes} bytes of tensors, header declares {declared_bytes}{hint}.")
    return tensors


def _read_header(file: Path, where: str) -> tuple[dict[str, Any], int]:
    """Return the header of a safetensors file, and the position at which the tensors' bytes start."""
    size = file.stat().st_size
    with open(file, "rb") as stream:
        length = int.from_bytes(stream.read(8), "little")
        if length > min(size - 8, MAX_HEADER_BYTES):
            raise UserError(f"{where}: invalid or truncated safetensors file ({size} bytes).")
        header = text_files.parse_json_object(stream.read(length), f"{where}: invalid safetensors file: its header")
    return header, 8 + length


def _is_valid_entry(entry: Any) -> bool:
    """Whether a header's entry has a shape, and two offsets in ascending order."""
    if not isinstance(entry, dict):
        return False
    shape, offsets = entry.get("shape"), entry.get("data_offsets")
    if not isinstance(shape, list) or not isinstance(offsets, list) or len(offsets) != 2:
        return False
    are_sizes = all(type(number) is int and 0 <= number < 2**63 for number in (*shape, *offsets))
    return are_sizes and offsets[0] <= offsets[1]


def tensors_of_model(name: str, *, flag: str = "") -> dict[str, StoredTensor]:
    """List the tensors in all weight files of a model, which may be a directory or a name on the hub."""
    return {key: tensor for file in weight_files(name) for key, tensor in tensors_in(file, flag=flag).items()}


def shapes(file: Path, *, flag: str = "") -> dict[str, list[int]]:
    """Read the shape of every tensor in a safetensors file, by name. Raise UserError as :func:`tensors_in` does."""
    return {name: tensor.shape for name, tensor in tensors_in(file, flag=flag).items()}


def sampled_digest(file: Path) -> str:
    """Digest evenly spaced pieces of every tensor in a safetensors file, because reading it all can take minutes."""
    digest = hashlib.sha256(repr(shapes(file)).encode())
    with file.open("rb") as stream:
        for tensor in tensors_in(file).values():
            for offset in range(0, tensor.num_bytes, max(_PIECE_BYTES, tensor.num_bytes // _NUM_PIECES)):
                stream.seek(tensor.start + offset)
                digest.update(stream.read(_PIECE_BYTES))
    return digest.hexdigest()


def main_dtype(directory: Path, *, flag: str = "") -> str | None:
    """Return the dtype of most weights in a model directory, such as ``F32`` or ``BF16``; None without weights."""
    num_weights: Counter[str] = Counter()
    for file in entries(directory, "*.safetensors"):
        for tensor in tensors_in(file, flag=flag).values():
            num_weights[tensor.dtype] += math.prod(tensor.shape)
    return num_weights.most_common(1)[0][0] if num_weights else None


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
    text += b" " * (-len(text) % 8)  # aligns the tensors
    data_start = stream.write(len(text).to_bytes(8, "little") + text)
    return {name: data_start + header[name]["data_offsets"][0] for name in tensors}
