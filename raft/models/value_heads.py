"""Reward models that other tools saved as a language model with a value head.

Layouts, from their sources: ``trl/models/modeling_value_head.py`` (0.11), ``llamafactory/train/callbacks.py`` (0.9),
``openrlhf/models/model.py`` (0.11) and ``dschat/utils/model/reward_model.py``.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open

from raft.core import hub, json_file
from raft.core.errors import UserError
from raft.models.adapter_settings import ADAPTER_WEIGHTS, PREFIX, adapter_base
from raft.models.classes import own_class_for
from raft.models.pretrained import is_adapter
from raft.models.sharding import full_weights
from raft.models.weights import INDEX, check_weights, pickled_weights, shapes

FILE = "value_head.safetensors"
DEEPSPEED_CHAT = "v_head"
HEADS = ("v_head.summary", DEEPSPEED_CHAT, "value_head")


@dataclass(frozen=True)
class ValueHead:
    """A linear head on the last hidden state: its name in the files, ``weight`` (1, hidden size) and ``bias`` (1,)."""

    name: str
    weight: torch.Tensor
    bias: torch.Tensor

    def install(self, classifier: Any, where: str) -> None:
        """Make it the ``score`` layer of a classifier; raise UserError, starting with ``where``, if it does not fit."""
        size = getattr(getattr(classifier, "score", None), "in_features", None)
        if self.weight.shape != (1, size):
            raise UserError(f"{where}: {self.name}.weight has shape {tuple(self.weight.shape)}, expected {(1, size)}.")
        classifier.score = score = torch.nn.Linear(self.weight.numel(), 1)
        with torch.no_grad(), full_weights(score.parameters(), changed=True):
            score.weight.copy_(self.weight)
            score.bias.copy_(self.bias)
        classifier.raft_value_head, classifier.raft_missing = self.name, []
        for name in ("value_head_prefix", "normalize_reward"):  # or a saved copy would be standardised a second time
            vars(classifier.config).pop(name, None)


BODY_NAMES = {r"^(?:rwtransformer|rwtranrsformer|pretrained_model)\.": ""}
"""Prefixes that these tools put before the names of the body's weights; early DeepSpeed-Chat has the misspelled one."""


def find_value_head(model: str, flag: str) -> ValueHead | None:
    """Read the value head of a model or adapter; None if it has none, or is a classifier of transformers."""
    settings = json_file.read_object(file) if (file := hub.file_in(model, "config.json")) else {}
    own = settings.get("value_head_prefix")
    if "SequenceClassification" in str(settings.get("architectures")) and not own:
        return None
    is_reward_class = "Reward" in str(settings.get("architectures")) and own_class_for(settings, "AutoModel")
    if is_reward_class or own_class_for(settings, "AutoModelForSequenceClassification"):  # its code reads the head
        return None
    places = _files_by_tensor(model, flag)
    names = (own, *HEADS, "score" if "RewardModel" in str(settings.get("architectures")) else None)
    name = next((name for name in names if f"{name}.weight" in places), None)
    if name is None:
        return None

    def read(key: str) -> torch.Tensor:
        with safe_open(str(hub.file_in(model, places[key])), "pt") as tensors:
            return torch.as_tensor(tensors.get_tensor(key)).float()

    weight, bias = read(f"{name}.weight"), read(f"{name}.bias") if f"{name}.bias" in places else torch.zeros(1)
    mean, std = (settings.get("mean", 0), settings.get("std", 1)) if settings.get("normalize_reward") else (0, 1)
    return ValueHead(name, weight / std, (bias - mean) / std)


def unknown_head(model: str, flag: str) -> str | None:
    """Name a weight of a head that needs its own code, as GRM and UltraRM have; None if there is none."""
    return min(
        (
            key
            for key in _files_by_tensor(model, flag)
            if re.match(r"(v|value)_head\..*\d|(regression|reward)_head\.", key)
        ),
        default=None,
    )


def _any_head(model: str, flag: str) -> str | None:
    """Name a tensor or a pickled file of a head in any layout, also in an adapter's base; None if there is none."""
    keys, pickled = [*_files_by_tensor(model, flag)], [hub.file_in(model, "value_head.bin")]
    if is_adapter(model):
        keys += [key.removeprefix(PREFIX) for key in shapes(Path(model, ADAPTER_WEIGHTS), flag=flag)]
        pickled += [file for file in pickled_weights(Path(model)) if file.stem != "adapter_model"]
    heads = sorted(key for key in keys if re.match(r"(score|classifier|v_head|value_head)\.", key))
    if heads := heads + [file.name for file in pickled if file]:
        return f"{heads[0]} of {model}"
    return _any_head(adapter_base(model), flag) if is_adapter(model) else None


def _files_by_tensor(model: str, flag: str) -> dict[str, str]:
    for name in (FILE, INDEX, "model.safetensors"):
        if file := hub.file_in(model, name):
            if name != INDEX:
                return dict.fromkeys(shapes(file, flag=flag), name)
            if Path(model).is_dir():
                check_weights(Path(model), flag=flag)
            return dict(json_file.read_object(file)["weight_map"])
    return {}
