"""The base of a planned LoRA policy, which the plan asks about sharing as the run asks the loaded one."""

from __future__ import annotations

from contextlib import nullcontext
from copy import deepcopy
from typing import Any

from safetensors import SafetensorError
from safetensors.torch import load_file

from raft.core import hub
from raft.core.config import LoraConfig, ModelConfig
from raft.core.precision import resolve_dtype
from raft.models.loading import fingerprint
from raft.models.shared_base import SharedBase
from raft.planning.memo import remembered
from raft.planning.models import language_model


def planned_base(config: ModelConfig, lora: LoraConfig) -> SharedBase:
    """Describe the policy's base. Without its weights on this machine, only its name identifies it."""
    policy, name = language_model(config, lora), config.model_name_or_path
    if lora.use_lora:
        policy.raft_base_bits = lora.bits
        policy.raft_base_fingerprint = remembered(("fingerprint", name), lambda: _stored_fingerprint(config))
    return SharedBase(policy, nullcontext, name, resolve_dtype(config.dtype))


def _stored_fingerprint(config: ModelConfig) -> str | None:
    """Read a few values of each weight from the mapped files; None if they lack one under the model's name for it."""
    model: Any = deepcopy(language_model(config))
    try:
        for file in hub.folder_of(config.model_name_or_path).glob("model*.safetensors"):
            weights = load_file(file)
            for part in (model, model.base_model):  # the names in GPT-2's file lack the prefix
                part.load_state_dict(weights, strict=False, assign=True)
        return fingerprint(model)
    except (RuntimeError, OSError, SafetensorError):  # a weight is still on the meta device, or is stored quantised
        return None
