"""Load a saved model for a user's own program, in the dtype and on the devices that transformers' options name."""

from __future__ import annotations

from copy import deepcopy
from typing import Any

import torch

from raft.core.config import ModelConfig
from raft.core.errors import UserError, brief
from raft.models.auto import load_causal_lm, load_classifier
from raft.models.loading import DTYPES, cast
from raft.models.scoring import output_layer, use_float32_head

_AUTOMATIC = ("auto", "balanced", "balanced_low_0", "sequential")


def load_in(config: ModelConfig, dtype: Any, *, is_reward: bool) -> Any:
    """Load a model on the CPU, in a dtype of torch or its name. The head of a reward model stays in fp32."""
    known: Any = (DTYPES | {"fp16": torch.float16}).get(dtype) or getattr(
        torch, str(dtype).removeprefix("torch."), None
    )
    if known not in (torch.bfloat16, torch.float16, torch.float32):
        raise UserError(f"dtype: got {brief(dtype)}, expected auto, bfloat16, float16 or float32.")
    model: Any
    if is_reward and known.itemsize < 4:
        model = load_classifier(config, num_labels=1, on_disk=True)
        name, head = output_layer(model)
        exact = deepcopy(head)
        cast(model, known)
        if head is not None:
            model.set_submodule(name, exact)
            use_float32_head(model)
    else:
        model = load_classifier(config, dtype=known, num_labels=1) if is_reward else load_causal_lm(config, dtype=known)
    model.config.dtype = known
    return model


def place(model: Any, device_map: Any, max_memory: Any, offload_folder: Any) -> Any:
    """Move a model as ``from_pretrained`` does with these options."""
    from accelerate import dispatch_model, infer_auto_device_map
    from accelerate.utils import get_balanced_memory, get_max_memory

    if device_map in _AUTOMATIC:
        if max_memory is None:  # the host's free memory would lack what the model takes there already
            own = model.get_memory_footprint()
            max_memory = {device: free + own * (device == "cpu") for device, free in get_max_memory().items()}
        options = {"max_memory": max_memory, "no_split_module_classes": [*(model._no_split_modules or ())]}
        if device_map != "sequential":
            options["max_memory"] = get_balanced_memory(model, low_zero=device_map == "balanced_low_0", **options)
        device_map = infer_auto_device_map(model, **options)
    devices = {*device_map.values()} if isinstance(device_map, dict) else {device_map}
    if devices == {"disk"}:
        raise UserError("device_map: it puts the whole model on disk, expected room for a layer. Raise max_memory.")
    if len(devices) == 1:
        return model.to(*devices)
    return dispatch_model(model, device_map, offload_dir=offload_folder, skip_keys=model._skip_keys_device_placement)
