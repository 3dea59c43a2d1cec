"""The tensors in a model's files, which depend on non-public parts of transformers.

* ``revert_weight_conversion`` undoes the renaming and joining of loading.
* ``_weight_conversions`` lists what it undoes. After loading under ZeRO-3, that includes those that changed nothing.
* ``_keys_to_ignore_on_load_unexpected`` names the tensors that loading skips without a word.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Any


def layer_in_files(model: Any, weights: dict[str, Any]) -> dict[str, Any]:
    """Give the weights of a layer the names and the layout that they have in a model's files."""
    from transformers.core_model_loading import revert_weight_conversion

    return {name: tensor.contiguous() for name, tensor in revert_weight_conversion(model, weights).items()}


def as_in_files(model: Any, weights: Iterable[tuple[str, Any]]) -> Iterator[tuple[str, Any]]:
    """Convert weights one by one to the names and the layout of a model's files, where experts may be separate."""
    for name, weight in weights:
        yield from layer_in_files(model, {name: weight}).items()


def ignored_in_files(model: Any, name: str) -> bool:
    """Whether a model declares that it does not load this tensor."""
    return any(re.search(pattern, name) for pattern in model._keys_to_ignore_on_load_unexpected or ())


def drop_unused_conversions(model: Any) -> None:
    """Keep saving from undoing a conversion that loading never made, which would give tensors unknown names."""
    if conversions := getattr(model, "_weight_conversions", None):
        model._weight_conversions = [conversion for conversion in conversions if conversion.was_used()]


def keeps_layout(model: Any) -> bool:
    """Whether a model is saved in the layout that it was loaded from, and not in the usual one of its class."""
    return getattr(model, "_weight_conversions", ()) is not None


def adopt_layout(model: Any, other: Any) -> None:
    """Save a model in the layout that another one of its class was loaded from."""
    model._weight_conversions = getattr(other, "_weight_conversions", None)
