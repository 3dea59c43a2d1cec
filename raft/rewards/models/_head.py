"""Look at a reward model's score head while it computes: only then is it whole under ZeRO-3, and the adapter's own."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

import torch

from raft.models.scoring import Float32Head

_NUM_WEIGHTS = 16


@dataclass
class Head:
    """The findings; the defaults stand for a head that is not one linear layer.

    Attributes:
        weights: a few of them, evenly spaced.
        terms: the typical norm of the terms that a score sums.
    """

    weights: tuple[float, ...] = ()
    terms: float = 0.0


def some_weights(layer: Any) -> tuple[float, ...]:
    """Return the weights that a contract stores, of a head that is whole."""
    weights = layer.weight.detach().float().flatten()
    return tuple(weights[:: -(-len(weights) // _NUM_WEIGHTS)].tolist())


@contextmanager
def watched_head(model: Any) -> Iterator[Head]:
    """Measure the head in the forward passes within this context."""
    head = Head()

    def measure(layer: Any, inputs: tuple[torch.Tensor, ...], _: Any) -> None:
        head.weights = some_weights(layer)
        terms = inputs[0].detach().float()[..., None, :] * layer.weight.detach().float()
        head.terms = max(head.terms, float(terms.norm(dim=-1).nanmedian()))

    with ExitStack() as hooks:
        for layer in model.modules():
            if isinstance(layer, Float32Head):
                hooks.enter_context(layer.register_forward_hook(measure, prepend=True))  # before ZeRO-3 releases it
        yield head
