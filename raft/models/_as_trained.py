"""Build a model so that it fits stored weights: those of an adapter, or of the checkpoint that a run continues from.

Another program, or another version of this one, may have trained other layers than a new run would. The names of the
stored weights tell which. Without stored weights, every function here leaves a new run's choice as it is.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

_NAMES: ContextVar[frozenset[str]] = ContextVar("trained", default=frozenset())


@contextmanager
def as_trained(names: Iterable[str]) -> Iterator[None]:
    """Fit the models that are loaded or adapted in this block to the trained weights with these names."""
    token = _NAMES.set(frozenset(names))
    try:
        yield
    finally:
        _NAMES.reset(token)


def trained_names() -> frozenset[str]:
    """Return the names of the stored weights; none for a new run."""
    return _NAMES.get()


def was_trained(name: str) -> bool:
    """Whether a weight is among the stored ones. Reward models and critics store theirs under ``model.``."""
    return not _NAMES.get().isdisjoint((name, f"model.{name}"))


def lacks(part: str) -> bool:
    """Whether there are stored weights, and none of their names has this part."""
    names = _NAMES.get()
    return bool(names) and not any(part in name for name in names)


def has_lost_head() -> bool:
    """Whether all weights were trained, but no output layer of its own, as ZeRO-3 does if a model calls it tied."""
    return lacks("lm_head.") and lacks(".lora_")


def fit_adapter(settings: Any, fused: Collection[str]) -> None:
    """Change peft's settings for a new adapter, so that it gets the layers of the stored one.

    Args:
        fused: the weights of experts that peft itself finds for the names in ``--lora_target_modules``.
    """
    paths = [name.partition(".lora_A.")[0] for name in _NAMES.get() if ".lora_A." in name]
    if not paths:
        return
    modules = [path.partition("base_model.model.")[2].replace(".base_layer", "") for path in paths]
    wanted = settings.target_parameters or ()
    layers = [module for module in modules if not any(_owns(module, weight) for weight in wanted)]
    if settings.exclude_modules and any(re.fullmatch(settings.exclude_modules, layer) for layer in layers):
        settings.exclude_modules = None
    if isinstance(rows := settings.trainable_token_indices, dict):
        trained_rows = {layer: tokens for layer, tokens in rows.items() if not lacks(f"{layer}.token_adapter.")}
        settings.trainable_token_indices = trained_rows or None
    settings.target_parameters = [weight for weight in wanted if _is_adapted(weight, wanted, modules, fused)] or None


def _owns(module: str, weight: str) -> bool:
    return f".{module}".endswith(f".{weight.rpartition('.')[0]}")


def _is_adapted(weight: str, wanted: Collection[str], modules: list[str], fused: Collection[str]) -> bool:
    """peft names an adapter on a bare weight only after its module, so count the adapters on that module."""
    owner = weight.rpartition(".")[0]
    num_stored = max((modules.count(path) for path in modules if _owns(path, weight)), default=0)
    num_wanted = sum(other.rpartition(".")[0] == owner for other in wanted)
    return num_stored >= num_wanted or (num_stored > 0 and weight in fused)
