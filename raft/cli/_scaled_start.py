"""Copy the model that a run starts from, with the scaling of ``--rope_scaling`` in its config.json.

The run then has an ordinary base model with a longer context, which its exports and all later stages inherit.
"""

from __future__ import annotations

import json
import math
import os
import shutil
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from raft.core import hub, json_file
from raft.core._identity import Reference
from raft.core.config import ModelConfig, require
from raft.core.errors import UserError
from raft.core.folders import entries
from raft.core.terminal import note
from raft.models._positions import LENGTH, ORIGINAL, ROPE, context_in, describe_positions, scaling_of, text_part
from raft.models.pretrained import is_adapter, load_config
from raft.runs.files import refuse_unwritable
from raft.runs.provenance import digest

FLAG = "--rope_scaling"
_BY_HAND = "Omit the flag, or edit a copy of its config.json as its makers describe."
_NOT_COPIED = ["*.bin", "*.pt*", "*.h5", "*.gguf", "*.onnx"]


def scaled_copy(source: ModelConfig, scaling: str, max_length: int, home: Path) -> str:
    """Return a model that has the scaling: the source itself, or a copy in ``home``, which is written only once.

    Args:
        scaling: ``KIND:FACTOR``, or ``KIND`` for the smallest whole factor that reaches ``max_length``.
    """
    name = source.model_name_or_path
    require(not is_adapter(name), f"{FLAG}: got the adapter {name}, expected a full model. Run raft merge first.")
    settings = load_config(name, trust_remote_code=source.trust_remote_code).to_dict()
    (kind, _, given), own, context = scaling.partition(":"), scaling_of(settings), context_in(settings)
    has_one_rope = "rope_theta" in (text_part(settings).get(ROPE) or {})
    has_one_rope &= bool(context)
    require(has_one_rope, f"{FLAG}: {name} does not have one RoPE for all its layers. {_BY_HAND}")
    assert context
    if own.get("rope_type") == kind and (float(given) == own.get("factor") if given else context >= max_length):
        return name
    found = describe_positions(text_part(settings))
    require(not own, f"{FLAG}: {name} has {found} already. {_BY_HAND}")
    factor = float(given or math.ceil(max_length / context))
    if factor == 1:
        note(f"{FLAG} {scaling} is not needed: --max_length {max_length} is within the model's context of {context}")
        return name
    local, path = Reference.to(name), Path(name).absolute()
    contents = digest([(local.weights, local.settings) if local else name, kind, factor])
    folder = home / f"{path.parent.name if path.name in ('final', 'best') else path.name}-{kind}-{contents[:8]}"
    copy = f"a copy of {name} that reads {int(factor * context):,} tokens"
    if not folder.is_dir():
        refuse_unwritable(folder, f"{FLAG}: the copy of {name}")
        home.mkdir(parents=True, exist_ok=True)
        rope = {"rope_type": kind, "factor": factor} | ({ORIGINAL: context} if kind == "yarn" else {})
        with TemporaryDirectory(".part", f"{folder.name}.", home) as temporary:
            _write(name, rope, context, written := Path(temporary, folder.name))
            try:
                load_config(str(written), trust_remote_code=source.trust_remote_code)
            except UserError:
                raise UserError(f"{FLAG}: transformers has no {kind} for the type of {name}. {_BY_HAND}") from None
            if not folder.is_dir():  # another run of a sweep may have been faster
                os.rename(written, folder)
    print(f"{FLAG}: starting from {folder}, {copy}. Keep it: adapters and --resume need it.", flush=True)
    return str(folder)


def _write(name: str, rope: dict[str, Any], context: int, directory: Path) -> None:
    directory.mkdir()
    source = Path(name) if Path(name).is_dir() else hub.download(name, ignored=_NOT_COPIED)
    for file in filter(Path.is_file, entries(source)):
        with suppress(OSError):
            if file.suffix == ".safetensors":
                os.link(file.resolve(), directory / file.name)
                continue
        if not any(map(file.match, _NOT_COPIED)):
            shutil.copyfile(file, directory / file.name)
    settings = json_file.read_object(directory / "config.json")
    text = text_part(settings)
    text[LENGTH] = context
    key = ROPE if ROPE in text else "rope_scaling"
    plain = (text.pop("rope_scaling", None) or {}) | (text.get(ROPE) or {})
    text[key] = {name: value for name, value in plain.items() if name != "type"} | rope
    (directory / "config.json").write_text(json.dumps(settings, indent=2) + "\n", encoding="utf-8")
