"""Tell the sampler's progress bar that a model reads prompts, which on a CPU can take longer than the responses."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from typing import Any

from torch import nn

Texts = Sequence[Sequence[int]]
Listener = Callable[[Texts], Callable[[float], None]]
"""Gets the texts of a forward pass, and returns a function that gets the fraction of the pass that is done."""
_LISTENER: ContextVar[Listener | None] = ContextVar("listener", default=None)


@contextmanager
def reported_to(listener: Listener | None) -> Iterator[None]:
    """Report every :func:`reading` within this context."""
    token = _LISTENER.set(listener)
    try:
        yield
    finally:
        _LISTENER.reset(token)


def is_reported() -> bool:
    """Whether a bar shows :func:`reading`."""
    return _LISTENER.get() is not None


@contextmanager
def reading(model: Any, texts: Texts) -> Iterator[None]:
    """Report a forward pass over texts, layer by layer. Smaller passes would round differently, and change samples."""
    listener = _LISTENER.get()
    if listener is None:
        yield
        return
    report, layers = listener(texts), _layers(model)
    with ExitStack() as hooks:
        for i, layer in enumerate(layers):
            hooks.enter_context(layer.register_forward_pre_hook(lambda *_, i=i: report(i / len(layers))))
        yield
    report(1.0)


def _layers(model: Any) -> Sequence[nn.Module]:
    """Find the transformer layers; none if the model keeps them in an unusual way."""
    num_layers = getattr(model.config.get_text_config(), "num_hidden_layers", None)
    lists = (module for module in model.modules() if isinstance(module, nn.ModuleList))
    return next(([*layers] for layers in lists if len(layers) == num_layers), [])
