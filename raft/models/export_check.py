"""Check that other programs will read a saved model correctly, and add the tensors that loading skipped.

The check compares the saved files with the base model's files. It never loads the saved model, because the toolkit's
loader would tolerate the toolkit's own mistakes. From the weight files, it reads only the headers.
"""

import json
import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch.nn.utils.rnn import pad_sequence

from raft.core import hub, text_files
from raft.core.errors import UserError, reason_of
from raft.core.internals.of_transformers import ignored_in_files, keeps_layout
from raft.core.optional_work import extra
from raft.core.terminal import warn_once
from raft.models.config_json import NOT_INHERITED, context_in, scaling_of, text_part
from raft.models.loading import CONSTANT_BUFFERS
from raft.models.model_files import INDEX, read_header, shapes, weight_files, write_header
from raft.models.on_disk import layer_of
from raft.models.scoring import ScoringModel
from raft.models.tokenizer import tokenizer_faults
from raft.runs.files import write_json

FAULTS_FILE = "raft_faults.json"
"""This file exists only in a saved model that has failed the check."""
Shapes = Mapping[str, list[int]]
_HEADS = re.compile(r"(^|\.)(lm_head|embed_out|score|classifier|pooler|v_head|value_head)\.")


def check_export(model: Any, tokenizer: Any, directory: Path) -> list[str]:
    """Warn of anything that other programs would misread, and record these faults in ``FAULTS_FILE``."""
    faults: list[str] = []
    with extra("the check of the saved files"):
        if (directory / "config.json").is_file():
            faults += _model_faults(model, directory)
        faults += tokenizer_faults(tokenizer, directory)
        if faults:
            write_json(directory / FAULTS_FILE, {"faults": faults})
            warn_once(f"other programs may not load the saved model as it was trained: {'; '.join(faults)}")
    return faults


def recorded_faults(directory: Path) -> list[str]:
    """Return what the check found in a saved model."""
    file = directory / FAULTS_FILE
    return [*map(str, text_files.read_json_object(file).get("faults", ()))] if file.is_file() else []


def checked_names(model: Any, weights: Iterable[tuple[str, Any]]) -> Iterator[tuple[str, Any]]:
    """Yield the weights unchanged, and warn of the first name that the base model's files do not have."""
    base = _shapes_of(str(model.name_or_path), model) if _has_layout_of_base(model) else {}
    unknown = []
    for name, weight in weights:
        if base and _without_prefix(name, model) not in base and not _is_new(name, model):
            unknown.append(name)
        if unknown == [name]:
            warn_once(f"the weight {name} has another name in the files of {model.name_or_path}")
        yield name, weight


def _model_faults(model: Any, directory: Path) -> Iterator[str]:
    source, saved = str(model.name_or_path), text_files.read_json_object(directory / "config.json")
    try:
        type(model.config).from_pretrained(directory)
    except Exception as error:  # transformers raises unrelated types
        yield f"transformers cannot read config.json: {error!s:.200}"
    yield from _position_faults(model.config.to_dict(), saved)
    original = _config_of(source)
    if original.get("model_type") != saved.get("model_type"):  # not loaded from files, or only its text part was
        return
    if missing := [key for key in original if key not in {*saved, *text_part(saved), *NOT_INHERITED}]:
        yield f"config.json lacks {', '.join(missing)}"
    is_dequantised = original.get("quantization_config") and not saved.get("quantization_config")
    if _has_layout_of_base(model) and not is_dequantised:
        before, after = (text_part(config).get("vocab_size") for config in (original, saved))
        tensors = _shapes_of(source, model), _shapes_of(str(directory), model)
        yield from _tensor_faults(model, *tensors, None if before == after else after)


def _position_faults(trained: Mapping[str, Any], saved: Mapping[str, Any]) -> Iterator[str]:
    """Compare the trained RoPE scaling with the saved keys of transformers 4, which most servers read."""
    v4_settings = {"rope_scaling": text_part(saved).get("rope_scaling", text_part(saved).get("rope_parameters"))}
    expected, actual = scaling_of(trained), scaling_of(v4_settings)
    if expected.get("rope_type") == "longrope" and actual.get("rope_type") in ("su", "yarn"):  # older names in Phi-3
        actual["rope_type"] = "longrope"
    if any(expected.get(key) != actual.get(key) for key in ("rope_type", "factor")):
        yield f"config.json has the RoPE scaling {actual or 'none'}, and training had {expected or 'none'}"
    elif context_in(saved) != context_in(trained):
        yield f"config.json gives a context of {context_in(saved)} tokens, and training had {context_in(trained)}"


def _tensor_faults(model: Any, base: Shapes, saved: Shapes, new_vocabulary: int | None) -> Iterator[str]:
    """Compare tensor names and shapes with the base's. ``new_vocabulary`` is the vocabulary size, if it changed."""
    if not base:
        return
    base_names = {*base, *_tied_names(model)}  # a file may have tied weights under any of their names
    if unknown := [name for name in saved if name not in base_names and not _is_new(name, model)]:
        yield f"{len(unknown)} of its {len(saved)} tensors have names that the base lacks, such as {min(unknown)}"
    elif model.can_generate() and (missing := _missing_tensors(model, base, saved)):
        yield f"it lacks {len(missing)} tensors of the base, such as {min(missing)}"

    def is_resized(name: str) -> bool:
        changed = {new for old, new in zip(base[name], saved[name], strict=False) if old != new}
        return len(base[name]) != len(saved[name]) or bool(changed - {new_vocabulary})

    if resized := [name for name in saved if name in base and not _HEADS.search(name) and is_resized(name)]:
        name = min(resized)
        yield f"{len(resized)} tensors have other shapes, such as {name} with {saved[name]} in place of {base[name]}"


def _missing_tensors(model: Any, base: Shapes, saved: Shapes) -> list[str]:
    """List the missing tensors, except tied tensors and those that loading skipped, which get their own warning."""
    tied = {_without_prefix(name, model) for name in getattr(model, "all_tied_weights_keys", ())}
    has_tied_head = model.get_output_embeddings().weight is model.get_input_embeddings().weight
    is_skipped, prefix = skipped_by(model, saved), f"{model.base_model_prefix}."

    def is_needed(name: str) -> bool:
        if _HEADS.search(name):
            return not has_tied_head and bool(re.search("lm_head|embed_out", name))
        return not (name in tied or name.endswith(CONSTANT_BUFFERS) or is_skipped(name) or is_skipped(prefix + name))

    return [name for name in base if name not in saved and is_needed(name)]


def _tied_names(model: Any) -> set[str]:
    pairs = getattr(model, "all_tied_weights_keys", {}).items()
    return {_without_prefix(name, model) for pair in pairs for name in pair}


def _is_new(name: str, model: Any) -> bool:
    """Whether a run may add this tensor: a head, or one that an adapter has supplied."""
    supplied = (_without_prefix(key, model) for key in getattr(model, "raft_missing", ()))
    return bool(_HEADS.search(name)) or _without_prefix(name, model) in supplied


def _has_layout_of_base(model: Any) -> bool:
    return bool(model.name_or_path) and keeps_layout(model)


def _config_of(source: str) -> dict[str, Any]:
    file = hub.folder_of(source) / "config.json"
    return text_files.read_json_object(file) if source and file.is_file() else {}


def _shapes_of(source: str, model: Any) -> dict[str, list[int]]:
    files = weight_files(source) if _config_of(source) else []
    return {_without_prefix(name, model): shape for file in files for name, shape in shapes(file).items()}


def _without_prefix(name: str, model: Any) -> str:
    """Remove the body's prefix from a name. Every program accepts both forms, and GPT-2's files lack the prefix."""
    return name.removeprefix(f"{model.base_model_prefix}.")


_STALE_HEADS = r"(^|\.)(v_head|value_head|score|classifier)\.|^(lm_head|embed_out)\."  # stale once the body has changed
_DRAFT_LAYER_KEYS = ("mtp_num_hidden_layers", "num_nextn_predict_layers", "num_mtp_layers")
_PIECE_BYTES = 1 << 26


@dataclass(frozen=True)
class _StoredTensor:
    """A tensor in a safetensors file."""

    file: Path
    start: int
    num_bytes: int
    dtype: str
    shape: list[int]

    @property
    def alignment(self) -> int:
        """The largest power of two, up to 8, that divides its size. Its item size cannot be larger."""
        return min(8, self.num_bytes & -self.num_bytes or 8)


def copy_unloaded_tensors(model: Any, directory: Path) -> None:
    """Copy the skipped tensors into a saved language model. On failure, warn and declare no draft layers."""
    source = str(model.name_or_path)
    base_config = hub.folder_of(source) / "config.json"
    if not (source and model.can_generate() and base_config.is_file()):
        return
    original, saved = text_files.read_json_object(base_config), text_files.read_json_object(directory / "config.json")
    if original.get("model_type") != saved.get("model_type"):
        return
    try:
        skipped = _skipped_tensors(model, _tensors_of(source), _tensors_of(str(directory)))
        if _declares_draft_layers(saved):
            skipped = _skipped_tensors(model, _unindexed_tensors(source), _tensors_of(str(directory))) | skipped
    except (OSError, UserError) as error:
        warn_once(f"{source} cannot be read again, so the saved model has only the loaded tensors: {reason_of(error)}")
        return
    if not skipped:
        return
    reason = _reason_not_to_copy(skipped, original, saved) or _append(skipped, directory)
    if reason:
        _declare_no_draft_layers(saved, directory)
        warn_once(
            f"the saved model lacks {len(skipped)} tensors of {source} that training does not use, such as "
            f"{min(skipped)}, because {reason}"
        )


def _tensors_of(model: str) -> dict[str, _StoredTensor]:
    return {name: tensor for file in weight_files(model) for name, tensor in _tensors_in(file).items()}


def _unindexed_tensors(model: str) -> dict[str, _StoredTensor]:
    """List the tensors in the other files of a model's folder. Servers read those too, but transformers does not."""
    listed = {file.name for file in weight_files(model)}
    files = (file for file in sorted(hub.folder_of(model).glob("*.safetensors")) if file.name not in listed)
    tensors: dict[str, _StoredTensor] = {}
    for file in files:
        try:
            tensors |= _tensors_in(file)
        except UserError as error:  # such as a file that Git LFS has not fetched
            warn_once(f"the saved model has no tensor of this file: {error}")
    return tensors


def _declares_draft_layers(config: Mapping[str, Any]) -> bool:
    return any(part.get(name) for part in (config, config.get("text_config") or {}) for name in _DRAFT_LAYER_KEYS)


def _tensors_in(file: Path) -> dict[str, _StoredTensor]:
    header, num_bytes = read_header(file, str(file))
    header.pop("__metadata__", None)
    data_start, tensors = file.stat().st_size - num_bytes, {}
    for name, entry in header.items():
        start, end = entry["data_offsets"]
        tensors[name] = _StoredTensor(file, data_start + start, end - start, entry["dtype"], entry["shape"])
    return tensors


def _skipped_tensors(
    model: Any, base: Mapping[str, _StoredTensor], saved: Mapping[str, _StoredTensor]
) -> dict[str, _StoredTensor]:
    """Find the tensors that loading skipped. A missing name is not enough: saving can rename and join tensors."""
    candidates = (name for name in base if not name.endswith(CONSTANT_BUFFERS) and not re.search(_STALE_HEADS, name))
    return {name: base[name] for name in filter(skipped_by(model, saved), candidates)}


def skipped_by(model: Any, saved: Iterable[str]) -> Callable[[str], bool]:
    """Return a test of whether loading has skipped a tensor of the base. ``saved`` names the exported tensors."""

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
    match = re.match(r"model\.(?:language_model\.)?layers\.(\d+)\.", name)
    return bool(match and int(match[1]) >= getattr(model.config.get_text_config(), "num_hidden_layers", math.inf))


def _reason_not_to_copy(
    tensors: Mapping[str, _StoredTensor], original: dict[str, Any], saved: dict[str, Any]
) -> str | None:
    if original.get("quantization_config") and not saved.get("quantization_config"):
        return "they are quantised, and the saved model is not"
    before, after = (config.get("text_config", config).get("vocab_size") for config in (original, saved))
    if before != after and any(before in tensor.shape for tensor in tensors.values()):
        return "they have the vocabulary from before tokens were added"
    return None


def _append(tensors: Mapping[str, _StoredTensor], directory: Path) -> str | None:
    """Add tensors to a model's last file, since some programs ignore extra files. Return the error text, or None."""
    file = weight_files(str(directory))[-1]
    temp_file = file.with_suffix(".part")
    try:
        _write(_tensors_in(file) | dict(tensors), temp_file)
    except OSError as error:
        temp_file.unlink(missing_ok=True)
        return f"copying them failed: {error.strerror}"
    temp_file.replace(file)
    if (directory / INDEX).is_file():
        index = text_files.read_json_object(directory / INDEX)
        index["weight_map"] |= dict.fromkeys(tensors, file.name)
        index["metadata"]["total_size"] += sum(tensor.num_bytes for tensor in tensors.values())
        (directory / INDEX).write_text(json.dumps(index, indent=2, sort_keys=True) + "\n")
    return None


def _write(tensors: Mapping[str, _StoredTensor], path: Path) -> None:
    """Write a safetensors file by copying bytes from other files, with only one piece in memory."""
    ordered = sorted(tensors.items(), key=lambda item: (-item[1].alignment, item[0]))
    with path.open("wb") as target:
        write_header(target, {name: (tensor.dtype, tensor.shape, tensor.num_bytes) for name, tensor in ordered})
        for _, tensor in ordered:
            with tensor.file.open("rb") as source:
                source.seek(tensor.start)
                for offset in range(0, tensor.num_bytes, _PIECE_BYTES):
                    target.write(source.read(min(_PIECE_BYTES, tensor.num_bytes - offset)))


def _declare_no_draft_layers(config: dict[str, Any], directory: Path) -> None:
    for part in (config, config.get("text_config") or {}):
        part |= {name: 0 for name in _DRAFT_LAYER_KEYS if part.get(name)}
    (directory / "config.json").write_text(json.dumps(config, indent=2, sort_keys=True) + "\n")


@torch.no_grad()
def outputs_on_rows(model: Any, rows: Sequence[Sequence[int]], label: int | None) -> torch.Tensor:
    """Run a model on rows of token IDs, in one batch.

    Args:
        label: output of a reward model that is its score; None for a language model.

    Returns:
        Scores (num_rows,), or logits (num_tokens, vocabulary) of all rows.
    """
    ids = pad_sequence([torch.tensor(row) for row in rows], batch_first=True)
    mask = torch.arange(ids.shape[1]) < torch.tensor([[len(row)] for row in rows])
    if label is not None:
        scores: torch.Tensor = ScoringModel(model, label)(input_ids=ids, attention_mask=mask.long())
        return scores
    logits: torch.Tensor = model(input_ids=ids, use_cache=False).logits  # the padding follows the tokens
    return logits[mask].float()
