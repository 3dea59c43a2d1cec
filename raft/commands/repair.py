"""Repair a model that version 1.4.0 or earlier saved wrongly, for `raft convert --model_name_or_path BASE`.

The repaired copy gets the tensor names and the tokenizer files of its base model.
"""

import shutil
from pathlib import Path
from typing import Any

import torch

from raft.core import hub
from raft.core.config import ModelConfig, require
from raft.core.errors import UserError
from raft.core.internals.of_deepspeed import import_silently
from raft.core.internals.of_transformers import adopt_layout
from raft.core.precision import EXACT
from raft.core.text_files import entries
from raft.models import adapter_loading, on_disk
from raft.models.adapter_settings import is_adapter
from raft.models.auto import has_saved_score_head, load_causal_lm, load_classifier
from raft.models.export_check import FAULTS_FILE, check_export, copy_unloaded_tensors, outputs_on_rows
from raft.models.model_files import INDEX, main_dtype
from raft.models.pretrained import silence_libraries
from raft.models.tokenizer import adopt_files, export_tokenizer, load_tokenizer
from raft.runs.files import atomic_directory

_PROBE_TOKEN_IDS = [[*range(5, 13)]]


def repair(saved: ModelConfig, base: ModelConfig, output: Path) -> None:
    """Write the repaired copy of a model or adapter. Its weight values, settings and token IDs do not change."""
    silence_libraries()
    name = saved.model_name_or_path
    require(not is_adapter(base.model_name_or_path), "--model_name_or_path: got an adapter, expected a full model.")
    source = Path(name) if Path(name).is_dir() else hub.download(name, ignored=["*.bin", "*.pt*", "*.gguf"])
    tokenizer, original = (load_tokenizer(config, needs_eos=False) for config in (saved, base))
    vocab = tokenizer.get_vocab()
    if missing := next((text for text, token in original.get_vocab().items() if vocab.get(text) != token), None):
        raise UserError(
            f"--model_name_or_path: {base.model_name_or_path} has the token {missing!r}, which {name} lacks or numbers "
            "otherwise. Expected the model that it was trained from."
        )
    adopt_files(tokenizer, original)
    with atomic_directory(output) as directory:
        for file in filter(Path.is_file, entries(source)):
            is_weights = file.name == INDEX or file.match("model*.safetensors")
            if not (is_weights or file.name == FAULTS_FILE):
                shutil.copyfile(file, directory / file.name)
        model = None if is_adapter(name) else _write_weights(saved, base, source, directory)
        export_tokenizer(tokenizer, directory)
        if faults := check_export(model, tokenizer, directory):
            raise UserError(f"{name} cannot be repaired with {base.model_name_or_path}: {'; '.join(faults)}.")
    if (source / EXACT).is_dir():
        print(f"{source / EXACT} is a model of its own. If you need it, convert it too.")


def _write_weights(saved: ModelConfig, base: ModelConfig, source: Path, directory: Path) -> Any:
    """Save the weights in the tensor layout of the base model's files. The copied config files stay unchanged."""
    load: Any = load_classifier if has_saved_score_head(saved) else load_causal_lm
    model, original = load(saved, on_disk=True).eval(), load(base, on_disk=True)
    require(
        type(model) is type(original),
        f"--model_name_or_path: got a {type(original).__name__}, expected the base of a {type(model).__name__}.",
    )
    require(on_disk.is_on_demand(model), f"{saved.model_name_or_path} is quantised, so its tensors cannot be renamed.")
    adopt_layout(model, original)
    model.name_or_path, model.raft_unused = original.name_or_path, original.raft_unused
    del original
    settings = {file: file.read_bytes() for file in entries(directory, "*config.json")}
    import_silently()
    on_disk.save(model, directory, on_disk.HALF_DTYPES.get(main_dtype(source) or "", torch.float32))
    for file, content in settings.items():
        file.write_bytes(content)
    copy_unloaded_tensors(model, directory)
    label = 0 if load is load_classifier else None
    reloaded = load(ModelConfig(str(directory), trust_remote_code=saved.trust_remote_code), on_disk=True).eval()
    before, after = (outputs_on_rows(version, _PROBE_TOKEN_IDS, label) for version in (model, reloaded))
    adapter_loading.refuse_difference(before, after, "the repaired model differs from the saved one")
    return model
