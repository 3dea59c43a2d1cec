"""Compare a saved model with its *base*, the model that it was trained from, in two steps of an export.

1. :func:`copy_unloaded_tensors` copies the base's *skipped* tensors: those that transformers does not load, such as the
   *draft layers* of multi-token prediction. A server builds every layer in config.json, and fails if one is missing.
2. :func:`check_export` reports *faults*: anything else that would make other programs misread the saved model. It reads
   only settings and the headers of weight files, because the toolkit's loader would tolerate the toolkit's mistakes.

``model`` is always the trained model in memory, and its ``name_or_path`` is the base. Loading has stored two lists on
it: ``raft_missing``, the weights that the base's files lack, and ``raft_unused``, the tensors that only the files have.
"""

import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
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
from raft.models.model_files import (
    INDEX,
    StoredTensor,
    read_optional_json,
    tensors_in,
    tensors_of_model,
    weight_files,
    write_header,
    write_sorted_json,
)
from raft.models.on_disk import layer_of
from raft.models.scoring import ScoringModel
from raft.models.tokenizer import tokenizer_faults
from raft.runs.files import write_json

FAULTS_FILE = "raft_faults.json"
"""This file exists only in a saved model that has failed the check."""
Shapes = Mapping[str, list[int]]
# The names of output layers and score heads, such as "lm_head.weight", which training may add or resize.
_HEADS = re.compile(r"(^|\.)(lm_head|embed_out|score|classifier|pooler|v_head|value_head)\.")
# Unused heads in the base's files. They are not copied, because they do not fit the trained body.
_HEADS_NOT_TO_COPY = r"(^|\.)(v_head|value_head|score|classifier)\.|^(lm_head|embed_out)\."
_DRAFT_LAYER_KEYS = ("mtp_num_hidden_layers", "num_nextn_predict_layers", "num_mtp_layers")  # in config.json
_PIECE_BYTES = 64 * 2**20  # copied at a time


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
    """Return the faults that :func:`check_export` has found in a saved model."""
    return [*map(str, read_optional_json(directory / FAULTS_FILE).get("faults", ()))]


def checked_names(model: Any, weights: Iterable[tuple[str, Any]]) -> Iterator[tuple[str, Any]]:
    """Yield the weights for vLLM unchanged, and warn of the first name that the base model's files do not have."""
    base = _shapes_of(str(model.name_or_path), model) if _has_layout_of_base(model) else {}
    has_warned = False
    for name, weight in weights:
        if base and not has_warned and _without_prefix(name, model) not in base and not _may_be_new(name, model):
            warn_once(f"the weight {name} has another name in the files of {model.name_or_path}")
            has_warned = True
        yield name, weight


def _model_faults(model: Any, directory: Path) -> Iterator[str]:
    """Describe the faults in the saved config.json, and in the names and shapes of the saved tensors."""
    base_name = str(model.name_or_path)
    saved_config = text_files.read_json_object(directory / "config.json")
    try:
        type(model.config).from_pretrained(directory)
    except Exception as error:  # transformers raises unrelated types
        yield f"transformers cannot read config.json: {error!s:.200}"
    yield from _position_faults(model.config.to_dict(), saved_config)

    base_config = _config_of(base_name)
    if base_config.get("model_type") != saved_config.get("model_type"):
        return  # nothing to compare: the base has no files, or only its text part was loaded
    # Each key of the base's config.json must be saved too, at the top level or in text_config.
    if missing := [key for key in base_config if key not in {*saved_config, *text_part(saved_config), *NOT_INHERITED}]:
        yield f"config.json lacks {', '.join(missing)}"

    if _has_layout_of_base(model) and not _is_dequantised(base_config, saved_config):
        old_size, new_size = (text_part(config).get("vocab_size") for config in (base_config, saved_config))
        base_shapes, saved_shapes = _shapes_of(base_name, model), _shapes_of(str(directory), model)
        yield from _tensor_faults(model, base_shapes, saved_shapes, None if old_size == new_size else new_size)


def _is_dequantised(base_config: Mapping[str, Any], saved_config: Mapping[str, Any]) -> bool:
    return bool(base_config.get("quantization_config")) and not saved_config.get("quantization_config")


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
    if unknown := [name for name in saved if name not in base_names and not _may_be_new(name, model)]:
        yield f"{len(unknown)} of its {len(saved)} tensors have names that the base lacks, such as {min(unknown)}"
    elif model.can_generate() and (missing := _missing_tensors(model, base, saved)):
        yield f"it lacks {len(missing)} tensors of the base, such as {min(missing)}"

    shared_names = [name for name in saved if name in base and not _HEADS.search(name)]
    if misshapen := [name for name in shared_names if not _shapes_match(base[name], saved[name], new_vocabulary)]:
        name = min(misshapen)
        yield f"{len(misshapen)} tensors have other shapes, such as {name} with {saved[name]} in place of {base[name]}"


def _shapes_match(base_shape: list[int], saved_shape: list[int], new_vocabulary: int | None) -> bool:
    """Whether a tensor has kept its shape. A dimension may only change to the new vocabulary size."""
    if len(base_shape) != len(saved_shape):
        return False
    return all(new in (old, new_vocabulary) for old, new in zip(base_shape, saved_shape, strict=True))


def _missing_tensors(model: Any, base: Shapes, saved: Shapes) -> list[str]:
    """List the base's tensors that the saved model needs and lacks."""
    tied = {_without_prefix(name, model) for name in getattr(model, "all_tied_weights_keys", ())}
    has_tied_head = model.get_output_embeddings().weight is model.get_input_embeddings().weight
    was_skipped = _make_skip_test(model, saved)

    def is_needed(name: str) -> bool:
        if _HEADS.search(name):  # the only necessary head is an output layer with weights of its own
            return not has_tied_head and bool(re.search("lm_head|embed_out", name))
        if name in tied or name.endswith(CONSTANT_BUFFERS):
            return False
        # A skipped tensor is fine here, because copy_unloaded_tensors has copied it or warned. ``name`` has no
        # prefix, as in "layers.61.norm.weight", but was_skipped needs the name in the file, so try "model." too.
        name_with_prefix = f"{model.base_model_prefix}.{name}"
        return not (was_skipped(name) or was_skipped(name_with_prefix))

    return [name for name in base if name not in saved and is_needed(name)]


def _tied_names(model: Any) -> set[str]:
    pairs = getattr(model, "all_tied_weights_keys", {}).items()
    return {_without_prefix(name, model) for pair in pairs for name in pair}


def _may_be_new(name: str, model: Any) -> bool:
    """Whether the base's files may lack this tensor: it is a head, or it was already missing when the base loaded."""
    missing_at_loading = (_without_prefix(key, model) for key in getattr(model, "raft_missing", ()))
    return bool(_HEADS.search(name)) or _without_prefix(name, model) in missing_at_loading


def _has_layout_of_base(model: Any) -> bool:
    """Whether saving gives the tensors the names that they have in the base's files."""
    return bool(model.name_or_path) and keeps_layout(model)


def _config_of(source: str) -> dict[str, Any]:
    """Read the config.json of the model that was loaded from ``source``; {} for a model that was built in memory."""
    return read_optional_json(hub.folder_of(source) / "config.json") if source else {}


def _shapes_of(source: str, model: Any) -> dict[str, list[int]]:
    """Read the shapes of the tensors in the files of ``source``, by their names without the prefix."""
    tensors = tensors_of_model(source) if _config_of(source) else {}
    return {_without_prefix(name, model): tensor.shape for name, tensor in tensors.items()}


def _without_prefix(name: str, model: Any) -> str:
    """Remove the prefix of the transformer body, such as "model.", which some files have and GPT-2's files omit."""
    return name.removeprefix(f"{model.base_model_prefix}.")


def copy_unloaded_tensors(model: Any, directory: Path) -> None:
    """Copy the skipped tensors into a saved language model. On failure, warn, and set its draft layers to 0."""
    source = str(model.name_or_path)
    if not (model.can_generate() and (base_config := _config_of(source))):
        return
    saved_config = text_files.read_json_object(directory / "config.json")
    if base_config.get("model_type") != saved_config.get("model_type"):
        return

    try:
        base_tensors, saved_tensors = tensors_of_model(source), tensors_of_model(str(directory))
        skipped = _skipped_tensors(model, base_tensors, saved_tensors)
        if _declares_draft_layers(saved_config):  # they may be in a file that the base's index does not list
            skipped = _skipped_tensors(model, _unindexed_tensors(source), saved_tensors) | skipped
    except (OSError, UserError) as error:
        warn_once(f"{source} cannot be read again, so the saved model has only the loaded tensors: {reason_of(error)}")
        return
    if not skipped:
        return

    failure = _reason_not_to_copy(skipped, base_config, saved_config)
    if failure is None:
        failure = _try_to_append(skipped, directory)
    if failure:
        _declare_no_draft_layers(saved_config, directory)
        warn_once(
            f"the saved model lacks {len(skipped)} tensors of {source} that training does not use, such as "
            f"{min(skipped)}, because {failure}"
        )


def _unindexed_tensors(model: str) -> dict[str, StoredTensor]:
    """List the tensors in a model's files that its index omits. Servers read such files, but transformers does not."""
    listed = {file.name for file in weight_files(model)}
    files = (file for file in sorted(hub.folder_of(model).glob("*.safetensors")) if file.name not in listed)
    tensors: dict[str, StoredTensor] = {}
    for file in files:
        try:
            tensors |= tensors_in(file)
        except UserError as error:  # such as a file that Git LFS has not fetched
            warn_once(f"the saved model has no tensor of this file: {error}")
    return tensors


def _declares_draft_layers(config: Mapping[str, Any]) -> bool:
    return any(part.get(name) for part in (config, config.get("text_config") or {}) for name in _DRAFT_LAYER_KEYS)


def _skipped_tensors(
    model: Any, base: Mapping[str, StoredTensor], saved: Mapping[str, StoredTensor]
) -> dict[str, StoredTensor]:
    """Find the base's tensors that loading has skipped.

    A name that ``saved`` lacks does not prove that, because saving can rename and join tensors.
    """
    candidates = (
        name for name in base if not name.endswith(CONSTANT_BUFFERS) and not re.search(_HEADS_NOT_TO_COPY, name)
    )
    return {name: base[name] for name in filter(_make_skip_test(model, saved), candidates)}


def _make_skip_test(model: Any, saved: Iterable[str]) -> Callable[[str], bool]:
    """Return a function that tells whether loading has skipped a tensor, given its name in the base's files.

    Args:
        saved: the names of the exported tensors.
    """
    loaded = dict(model.named_parameters(remove_duplicate=False))  # state_dict() would use the GPU in this thread
    present = {_without_prefix(name, model) for name in (*saved, *loaded)}
    unused = {_without_prefix(name, model) for name in getattr(model, "raft_unused", ())}
    # Loading may have renamed an unused tensor, so also recognise it by its layer, if that whole layer is absent.
    present_layers = {layer_of(name) for name in present}
    absent_layers = {layer_of(name) for name in unused if layer_of(name) not in present_layers}

    def was_skipped(name: str) -> bool:
        short_name = _without_prefix(name, model)
        if short_name in present:  # a copy would overwrite the trained tensor
            return False
        return (
            _is_after_the_last_layer(name, model)
            or short_name in unused
            or layer_of(short_name) in absent_layers
            or ignored_in_files(model, name)  # the model's class declares that it does not load the tensor
        )

    return was_skipped


def _is_after_the_last_layer(name: str, model: Any) -> bool:
    """Whether a tensor has a higher layer number than the model has layers, as DeepSeek's draft layers do."""
    # Capture the 61 in "model.layers.61.norm.weight" or "model.language_model.layers.61.norm.weight".
    match = re.match(r"model\.(?:language_model\.)?layers\.(\d+)\.", name)
    return bool(match and int(match[1]) >= getattr(model.config.get_text_config(), "num_hidden_layers", math.inf))


def _reason_not_to_copy(
    tensors: Mapping[str, StoredTensor], base_config: dict[str, Any], saved_config: dict[str, Any]
) -> str | None:
    """Say why the base's tensors would not fit the saved model; None if they fit."""
    if _is_dequantised(base_config, saved_config):
        return "they are quantised, and the saved model is not"
    old_size, new_size = (config.get("text_config", config).get("vocab_size") for config in (base_config, saved_config))
    if old_size != new_size and any(old_size in tensor.shape for tensor in tensors.values()):
        return "they have the vocabulary from before tokens were added"
    return None


def _try_to_append(tensors: Mapping[str, StoredTensor], directory: Path) -> str | None:
    """Rewrite a saved model's last weight file with ``tensors`` added, since some programs would ignore a new file.

    Returns:
        None on success. If writing fails, the model stays unchanged, and the result says why.
    """
    file = weight_files(str(directory))[-1]
    temp_file = file.with_suffix(".part")
    try:
        _write_safetensors(tensors_in(file) | dict(tensors), temp_file)
    except OSError as error:
        temp_file.unlink(missing_ok=True)
        return f"copying them failed: {error.strerror}"
    temp_file.replace(file)
    if (directory / INDEX).is_file():
        _add_to_index(tensors, file.name, directory / INDEX)
    return None


def _add_to_index(tensors: Mapping[str, StoredTensor], file_name: str, index_file: Path) -> None:
    index = text_files.read_json_object(index_file)
    index["weight_map"] |= dict.fromkeys(tensors, file_name)
    index["metadata"]["total_size"] += sum(tensor.num_bytes for tensor in tensors.values())
    write_sorted_json(index_file, index)


def _write_safetensors(tensors: Mapping[str, StoredTensor], path: Path) -> None:
    """Write a safetensors file by copying bytes from other files, with only one piece in memory."""
    # A tensor must start at a multiple of its item size. The tensors whose sizes are multiples of 8 bytes come first,
    # then the multiples of 4, and of 2.
    ordered = sorted(tensors.items(), key=lambda item: (-math.gcd(item[1].num_bytes, 8), item[0]))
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
    write_sorted_json(directory / "config.json", config)


@torch.no_grad()
def outputs_on_rows(model: Any, rows: Sequence[Sequence[int]], label: int | None) -> torch.Tensor:
    """Run a model on rows of token IDs in one batch, to compare it with a merged or a repaired copy.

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
