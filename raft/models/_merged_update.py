"""The low-rank update within a model that was merged on a quantised base.

Such a model's weights lie close to the values of the quantisation, so quantising it again would round the update away.
The model therefore keeps the update's two factors in a file. A run quantises only the rest, and adds them again.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file, save_file

from raft.core import hub
from raft.internals._lora_layers import lora_layers
from raft.models.adapter_settings import PREFIX
from raft.models.weights import shapes

FILE = "update/factors.safetensors"  # in a folder, because servers load every such file beside the weights
Factors = tuple[torch.Tensor, torch.Tensor]
"""(out_features, rank) and (rank, in_features), in fp32."""
Update = dict[str, Factors]
"""By :func:`layer_name`."""


def layer_name(name: str) -> str:
    """Name a layer without peft's wrappers."""
    return name.removeprefix(PREFIX).removesuffix(".base_layer")


def read_update(model: Any) -> Update:
    """Read the update from the directory or repository that a model was loaded from; it is empty for most models."""
    source = getattr(model, "name_or_path", "")
    if not (source and (file := hub.file_in(str(source), FILE))):
        return {}
    names = {name.rpartition(".")[0] for name in shapes(file)}  # fails unless the file is complete
    tensors = load_file(file)
    return {name: (tensors[f"{name}.up"], tensors[f"{name}.down"]) for name in names}


@torch.no_grad()
def update_after_merge(adapted: Any) -> Update:
    """Join the matrices of a PEFT model's adapter with the update that its base has."""
    update, active = read_update(adapted), adapted.active_adapter
    for name, layer in lora_layers(adapted.get_base_model()).items():
        if type(layer.base_layer) is torch.nn.Linear and active in layer.lora_A:
            up, down = layer.scaling[active] * layer.lora_B[active].weight.float(), layer.lora_A[active].weight.float()
            earlier_up, earlier_down = update.get(name, (up[:, :0], down[:0]))
            update[name] = torch.cat([earlier_up, up], 1), torch.cat([earlier_down, down])
    return update


def write_update(update: Update, directory: Path) -> None:
    """Add the file to a merged model, unless the update is empty."""
    if update:
        (directory / FILE).parent.mkdir()
        ups = {f"{name}.up": up for name, (up, _) in update.items()}
        save_file(ups | {f"{name}.down": down for name, (_, down) in update.items()}, directory / FILE)
