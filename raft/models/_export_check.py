"""Compare a saved model with the files of its base, as other programs read them.

The toolkit's own loader forgives the toolkit's own mistakes, so nothing here loads the saved model. Of the weights,
only the headers are read.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from raft.core import hub, json_file
from raft.core._extras import extra
from raft.core.terminal import warn_once
from raft.internals._file_layout import keeps_layout
from raft.models._positions import context_in, scaling_of, text_part
from raft.models._tokenizer_check import tokenizer_faults
from raft.models._unloaded import skipped_by
from raft.models._weight_files import weight_files
from raft.models.loading import CONSTANTS
from raft.models.portable import NOT_INHERITED
from raft.models.weights import shapes
from raft.runs.files import write_json

FILE = "raft_faults.json"
"""It exists only in a saved model that has failed the check."""
Shapes = Mapping[str, list[int]]
_HEADS = re.compile(r"(^|\.)(lm_head|embed_out|score|classifier|pooler|v_head|value_head)\.")


def check_export(model: Any, tokenizer: Any, directory: Path) -> list[str]:
    """Warn of what other programs would read wrongly, and record that beside the weights, which stay in any case."""
    faults: list[str] = []
    with extra("the check of the saved files"):
        if (directory / "config.json").is_file():
            faults += _model_faults(model, directory)
        faults += tokenizer_faults(tokenizer, directory)
        if faults:
            write_json(directory / FILE, {"faults": faults})
            warn_once(f"other programs may not load the saved model as it was trained: {'; '.join(faults)}")
    return faults


def recorded_faults(directory: Path) -> list[str]:
    """Return what the check found in a saved model."""
    file = directory / FILE
    return [*map(str, json_file.read_object(file).get("faults", ()))] if file.is_file() else []


def checked_names(model: Any, weights: Iterable[tuple[str, Any]]) -> Iterator[tuple[str, Any]]:
    """Pass on weights that are meant to have the names of the base's files, and warn of the first one that has not."""
    base = _shapes_of(str(model.name_or_path), model) if _has_layout_of_base(model) else {}
    unknown = []
    for name, weight in weights:
        if base and _bare(name, model) not in base and not _is_new(name, model):
            unknown.append(name)
        if unknown == [name]:
            warn_once(f"the weight {name} has another name in the files of {model.name_or_path}")
        yield name, weight


def _model_faults(model: Any, directory: Path) -> Iterator[str]:
    source, saved = str(model.name_or_path), json_file.read_object(directory / "config.json")
    try:
        type(model.config).from_pretrained(directory)
    except Exception as error:  # transformers raises unrelated types
        yield f"transformers cannot read config.json: {error!s:.200}"
    yield from _position_faults(model.config.to_dict(), saved)
    original = _config_of(source)
    if original.get("model_type") != saved.get("model_type"):  # it was not loaded from files, or only its text part
        return
    if lost := [key for key in original if key not in {*saved, *text_part(saved), *NOT_INHERITED}]:
        yield f"config.json lacks {', '.join(lost)}"
    is_dequantised = original.get("quantization_config") and not saved.get("quantization_config")
    if _has_layout_of_base(model) and not is_dequantised:
        before, after = (text_part(one).get("vocab_size") for one in (original, saved))
        tensors = _shapes_of(source, model), _shapes_of(str(directory), model)
        yield from _tensor_faults(model, *tensors, None if before == after else after)


def _position_faults(trained: Mapping[str, Any], saved: Mapping[str, Any]) -> Iterator[str]:
    """Compare the scaling in the keys of transformers 4, which most servers read, with that of training."""
    as_published = {"rope_scaling": text_part(saved).get("rope_scaling", text_part(saved).get("rope_parameters"))}
    wanted, found = scaling_of(trained), scaling_of(as_published)
    if wanted.get("rope_type") == "longrope" and found.get("rope_type") in ("su", "yarn"):  # older names in Phi-3
        found["rope_type"] = "longrope"
    if any(wanted.get(key) != found.get(key) for key in ("rope_type", "factor")):
        yield f"config.json has the RoPE scaling {found or 'none'}, and training had {wanted or 'none'}"
    elif context_in(saved) != context_in(trained):
        yield f"config.json gives a context of {context_in(saved)} tokens, and training had {context_in(trained)}"


def _tensor_faults(model: Any, base: Shapes, saved: Shapes, new_vocabulary: int | None) -> Iterator[str]:
    """``new_vocabulary`` is the number of tokens, if the run has changed it."""
    if not base:
        return
    known = {*base, *_tied_names(model)}  # a file may have tied weights under any of their names
    if unknown := [name for name in saved if name not in known and not _is_new(name, model)]:
        yield f"{len(unknown)} of its {len(saved)} tensors have names that the base lacks, such as {min(unknown)}"
    elif model.can_generate() and (lost := _lost(model, base, saved)):
        yield f"it lacks {len(lost)} tensors of the base, such as {min(lost)}"

    def is_resized(name: str) -> bool:
        changed = {new for old, new in zip(base[name], saved[name], strict=False) if old != new}
        return len(base[name]) != len(saved[name]) or bool(changed - {new_vocabulary})

    if resized := [name for name in saved if name in base and not _HEADS.search(name) and is_resized(name)]:
        name = min(resized)
        yield f"{len(resized)} tensors have other shapes, such as {name} with {saved[name]} in place of {base[name]}"


def _lost(model: Any, base: Shapes, saved: Shapes) -> list[str]:
    """List the missing tensors. Loading has skipped some, which get their own warning, and tied ones exist once."""
    tied = {_bare(name, model) for name in getattr(model, "all_tied_weights_keys", ())}
    has_tied_head = model.get_output_embeddings().weight is model.get_input_embeddings().weight
    is_skipped, prefix = skipped_by(model, saved), f"{model.base_model_prefix}."

    def is_needed(name: str) -> bool:
        if _HEADS.search(name):
            return not has_tied_head and bool(re.search("lm_head|embed_out", name))
        return not (name in tied or name.endswith(CONSTANTS) or is_skipped(name) or is_skipped(prefix + name))

    return [name for name in base if name not in saved and is_needed(name)]


def _tied_names(model: Any) -> set[str]:
    pairs = getattr(model, "all_tied_weights_keys", {}).items()
    return {_bare(name, model) for pair in pairs for name in pair}


def _is_new(name: str, model: Any) -> bool:
    """Whether a run may add this tensor: a head, or one that an adapter has supplied."""
    supplied = (_bare(one, model) for one in getattr(model, "raft_missing", ()))
    return bool(_HEADS.search(name)) or _bare(name, model) in supplied


def _has_layout_of_base(model: Any) -> bool:
    return bool(model.name_or_path) and keeps_layout(model)


def _config_of(source: str) -> dict[str, Any]:
    file = hub.folder_of(source) / "config.json"
    return json_file.read_object(file) if source and file.is_file() else {}


def _shapes_of(source: str, model: Any) -> dict[str, list[int]]:
    files = weight_files(source) if _config_of(source) else []
    return {_bare(name, model): shape for file in files for name, shape in shapes(file).items()}


def _bare(name: str, model: Any) -> str:
    """Every program reads a name with and without the prefix of the body, which GPT-2's files lack."""
    return name.removeprefix(f"{model.base_model_prefix}.")
