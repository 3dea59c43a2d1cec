"""Copy the tensors that transformers does not load into a saved model, such as layers for multi-token prediction.

A server builds every layer that config.json declares, and fails if the files lack one.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from raft.core import hub, json_file
from raft.core.errors import UserError, reason_of
from raft.core.terminal import warn_once
from raft.internals._file_layout import ignored_in_files
from raft.models._on_disk import layer_of
from raft.models._weight_files import INDEX, read_header, weight_files, write_header
from raft.models.loading import CONSTANTS

_HEADS = r"(^|\.)(v_head|value_head|score|classifier)\.|^(lm_head|embed_out)\."  # stale once the body has changed
_NUM_DRAFT_LAYERS = ("mtp_num_hidden_layers", "num_nextn_predict_layers", "num_mtp_layers")
_PIECE_BYTES = 1 << 26


@dataclass(frozen=True)
class _Stored:
    """A tensor in a safetensors file."""

    file: Path
    start: int
    num_bytes: int
    dtype: str
    shape: list[int]

    @property
    def alignment(self) -> int:
        """The largest power of two, up to 8, that divides its size. Its values are at most that wide."""
        return min(8, self.num_bytes & -self.num_bytes or 8)


def add_unloaded(model: Any, directory: Path) -> None:
    """Complete the files of a language model. If that is impossible, warn, and declare no layer that is missing."""
    source = str(model.name_or_path)
    base_config = hub.folder_of(source) / "config.json"
    if not (source and model.can_generate() and base_config.is_file()):
        return
    original, saved = json_file.read_object(base_config), json_file.read_object(directory / "config.json")
    if original.get("model_type") != saved.get("model_type"):
        return
    try:
        lacking = _lacking(model, _tensors_of(source), _tensors_of(str(directory)))
        if _declares_draft_layers(saved):
            lacking = _lacking(model, _beside_the_index(source), _tensors_of(str(directory))) | lacking
    except (OSError, UserError) as error:
        warn_once(f"{source} cannot be read again, so the saved model has only the loaded tensors: {reason_of(error)}")
        return
    if not lacking:
        return
    reason = _reason_not_to_copy(lacking, original, saved) or _append(lacking, directory)
    if reason:
        _declare_no_draft_layers(saved, directory)
        warn_once(
            f"the saved model lacks {len(lacking)} tensors of {source} that training does not use, such as "
            f"{min(lacking)}, because {reason}"
        )


def _tensors_of(model: str) -> dict[str, _Stored]:
    return {name: tensor for file in weight_files(model) for name, tensor in _tensors_in(file).items()}


def _beside_the_index(model: str) -> dict[str, _Stored]:
    """List the tensors in the other files of a model's folder. Servers read those too, but transformers does not."""
    listed = {file.name for file in weight_files(model)}
    files = (file for file in sorted(hub.folder_of(model).glob("*.safetensors")) if file.name not in listed)
    tensors: dict[str, _Stored] = {}
    for file in files:
        try:
            tensors |= _tensors_in(file)
        except UserError as error:  # such as a file that Git LFS has not fetched
            warn_once(f"the saved model has no tensor of this file: {error}")
    return tensors


def _declares_draft_layers(config: Mapping[str, Any]) -> bool:
    return any(part.get(name) for part in (config, config.get("text_config") or {}) for name in _NUM_DRAFT_LAYERS)


def _tensors_in(file: Path) -> dict[str, _Stored]:
    header, num_bytes = read_header(file, str(file))
    header.pop("__metadata__", None)
    first, tensors = file.stat().st_size - num_bytes, {}
    for name, entry in header.items():
        start, end = entry["data_offsets"]
        tensors[name] = _Stored(file, first + start, end - start, entry["dtype"], entry["shape"])
    return tensors


def _lacking(model: Any, base: Mapping[str, _Stored], saved: Mapping[str, _Stored]) -> dict[str, _Stored]:
    """Find the tensors that loading skipped. Others may be missing by name only, as saving can rename and join them."""
    wanted = (name for name in base if not name.endswith(CONSTANTS) and not re.search(_HEADS, name))
    return {name: base[name] for name in filter(skipped_by(model, saved), wanted)}


def skipped_by(model: Any, saved: Iterable[str]) -> Callable[[str], bool]:
    """Return a test of whether loading has skipped a tensor of the base. ``saved`` names those of an export."""

    def bare(name: str) -> str:  # GPT-2's files lack the prefix
        return name.removeprefix(f"{model.base_model_prefix}.")

    loaded = dict(model.named_parameters(remove_duplicate=False))  # state_dict() would use the GPU in this thread
    present = {*map(bare, saved), *map(bare, loaded)}
    unused = {*map(bare, getattr(model, "raft_unused", ()))}  # under the names that loading gave them
    unused_layers = {*map(layer_of, unused)} - {*map(layer_of, present)}

    def was_skipped(name: str) -> bool:
        if bare(name) in present:  # a copy would take the place of the trained tensor
            return False
        if _is_after_the_last_layer(name, model):
            return True
        return bare(name) in unused or layer_of(bare(name)) in unused_layers or ignored_in_files(model, name)

    return was_skipped


def _is_after_the_last_layer(name: str, model: Any) -> bool:
    number = re.match(r"model\.(?:language_model\.)?layers\.(\d+)\.", name)
    return bool(number and int(number[1]) >= getattr(model.config.get_text_config(), "num_hidden_layers", math.inf))


def _reason_not_to_copy(tensors: Mapping[str, _Stored], original: dict[str, Any], saved: dict[str, Any]) -> str | None:
    if original.get("quantization_config") and not saved.get("quantization_config"):
        return "they are quantised, and the saved model is not"
    before, after = (config.get("text_config", config).get("vocab_size") for config in (original, saved))
    if before != after and any(before in tensor.shape for tensor in tensors.values()):
        return "they have the vocabulary from before tokens were added"
    return None


def _append(tensors: Mapping[str, _Stored], directory: Path) -> str | None:
    """Add tensors to the last file of a model, since not all programs read further files. Return why that failed."""
    file = weight_files(str(directory))[-1]
    longer = file.with_suffix(".part")
    try:
        _write(_tensors_in(file) | dict(tensors), longer)
    except OSError as error:
        longer.unlink(missing_ok=True)
        return f"copying them failed: {error.strerror}"
    longer.replace(file)
    if (directory / INDEX).is_file():
        index = json_file.read_object(directory / INDEX)
        index["weight_map"] |= dict.fromkeys(tensors, file.name)
        index["metadata"]["total_size"] += sum(tensor.num_bytes for tensor in tensors.values())
        (directory / INDEX).write_text(json.dumps(index, indent=2, sort_keys=True) + "\n")
    return None


def _write(tensors: Mapping[str, _Stored], path: Path) -> None:
    """Write a safetensors file from the bytes of others, with only one piece in memory."""
    ordered = sorted(tensors.items(), key=lambda item: (-item[1].alignment, item[0]))
    with path.open("wb") as target:
        write_header(target, {name: (tensor.dtype, tensor.shape, tensor.num_bytes) for name, tensor in ordered})
        for _, tensor in ordered:
            with tensor.file.open("rb") as source:
                source.seek(tensor.start)
                for done in range(0, tensor.num_bytes, _PIECE_BYTES):
                    target.write(source.read(min(_PIECE_BYTES, tensor.num_bytes - done)))


def _declare_no_draft_layers(config: dict[str, Any], directory: Path) -> None:
    for part in (config, config.get("text_config") or {}):
        part |= {name: 0 for name in _NUM_DRAFT_LAYERS if part.get(name)}
    (directory / "config.json").write_text(json.dumps(config, indent=2, sort_keys=True) + "\n")
