"""Copy the model that a run starts from, with the tokens of ``--add_tokens``.

As with a merged copy, the run then has an ordinary base model, and so has its adapter in every other program.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from tokenizers import AddedToken

from raft.core import hub
from raft.core._identity import Reference
from raft.core.config import ModelConfig
from raft.data import _seen
from raft.internals._on_demand import set_values, source_of
from raft.internals.of_deepspeed import import_silently
from raft.internals.of_transformers import forget_conversions
from raft.models import _on_disk
from raft.models._export_check import check_export
from raft.models._merged_update import read_update, write_update
from raft.models._unloaded import add_unloaded
from raft.models.auto import load_causal_lm
from raft.models.portable import complete_config
from raft.models.pretrained import is_adapter, load_tokenizer
from raft.models.tokenizer_export import export_tokenizer
from raft.models.weights import main_dtype
from raft.runs.files import refuse_unwritable
from raft.runs.provenance import digest


def extended_copy(source: ModelConfig, tokens: Sequence[str], home: Path) -> str:
    """Return a model that has the tokens: the source itself, or a copy in ``home``, which is written only once."""
    name, tokenizer = source.model_name_or_path, load_tokenizer(replace(source, chat_template_kwargs=None))
    known = tokenizer.get_vocab()
    if not (missing := [text for text in dict.fromkeys(tokens) if text not in known]):
        return name
    local, path = Reference.to(name), Path(name).absolute()
    contents = digest([(local.weights, local.settings) if local else name, *missing])
    folder = home / f"{path.parent.name if path.name in ('final', 'best') else path.name}-extended-{contents[:8]}"
    copy = f"a copy of {name} with {len(missing)} more tokens"
    print(f"--add_tokens: starting from {folder}, {copy}. Keep it: adapters and --resume need it.", flush=True)
    if not folder.is_dir():
        refuse_unwritable(folder, f"--add_tokens: the copy of {name}")
        home.mkdir(parents=True, exist_ok=True)
        with TemporaryDirectory(".part", f"{folder.name}.", home) as temporary:
            _write(source, tokenizer, missing, written := Path(temporary, folder.name))
            if not folder.is_dir():  # another run of a sweep may have been faster
                os.rename(written, folder)
    return str(folder)


def _write(source: ModelConfig, tokenizer: Any, missing: Sequence[str], directory: Path) -> None:
    name, pieces = source.model_name_or_path, tokenizer([*missing], add_special_tokens=False).input_ids
    tokenizer.add_tokens([AddedToken(text, normalized=False) for text in missing])
    model: Any = load_causal_lm(replace(source, attn_implementation="auto"), on_disk=True)
    _add_rows(model, dict(zip(tokenizer.convert_tokens_to_ids(missing), pieces, strict=True)))
    import_silently()
    if _on_disk.is_on_demand(model):
        stored = None if is_adapter(name) else main_dtype(hub.folder_of(name))
        _on_disk.save(model, directory, {"BF16": torch.bfloat16, "F16": torch.float16}.get(stored or "", torch.float32))
    else:  # it was published quantised
        forget_conversions(model)
        model.save_pretrained(directory)
    complete_config(model, directory)
    add_unloaded(model, directory)
    export_tokenizer(tokenizer, directory)
    check_export(model, tokenizer, directory)
    write_update(read_update(model), directory)
    _seen.save(_seen.seen_by(name), directory)


@torch.no_grad()
def _add_rows(model: Any, pieces: Mapping[int, list[int]]) -> None:
    """Start each new token from the mean of those that spelled it before, so that it means something from the start."""

    def weights() -> set[Any]:
        return {*model.get_input_embeddings().parameters(), *model.get_output_embeddings().parameters()}

    for weight in weights():
        set_values(weight, source_of(weight)().clone())
    if max(pieces) >= len(model.get_input_embeddings().weight):  # many models have spare rows
        model.resize_token_embeddings(max(pieces) + 1, mean_resizing=False)
    for weight in weights():
        for token, spelled in pieces.items():
            weight[token] = weight[spelled or slice(None)].mean(0)
