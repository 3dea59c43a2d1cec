"""A weight that computes its values whenever they are used, and so takes no memory in between.

It depends on torch's wrapper subclasses, which see every operation. Therefore it needs to know nothing about the model
or the adapter that uses it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.utils._pytree import tree_map_only

Source = Callable[[], torch.Tensor]


@dataclass
class _Shared:
    """The source of a weight's values, which its aliases such as ``weight.data`` have in common."""

    source: Source


class OnDemand(torch.Tensor):
    """An fp32 weight for inference. Writing to it, but not to a view of it, works too: it then keeps the result."""

    shared: _Shared
    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]

    @staticmethod
    def __new__(cls: Any, shape: torch.Size, shared: _Shared) -> Any:
        weight: Any = torch.Tensor._make_wrapper_subclass(cls, shape, dtype=torch.float32, device=torch.device("cpu"))
        weight.shared = shared
        return weight

    @classmethod
    def __torch_dispatch__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        first = args[0] if args else None
        if isinstance(first, OnDemand):
            if function is torch.ops.aten.detach.default:
                return first.data
            if function is torch.ops.aten.set_.source_Tensor:
                first.data = args[1]
                return first
            if (alias := function._schema.arguments[0].alias_info) and alias.is_write:
                first.data = result = first.shared.source().clone()
                function(result, *_computed(args[1:]), **_computed(kwargs or {}))
                return first
        return function(*_computed(args), **_computed(kwargs or {}))

    @property
    def data(self) -> torch.Tensor:
        """An alias; setting it replaces the values."""
        return OnDemand(self.shape, self.shared)

    @data.setter
    def data(self, values: torch.Tensor) -> None:
        if values.shape == self.shape:
            self.shared.source = source_of(values)
        else:  # such as resized embeddings
            set_values(self, values)

    def __setitem__(self, index: Any, values: Any) -> None:
        self.data = changed = self.shared.source().clone()
        changed[index] = values

    def data_ptr(self) -> int:
        """Identify the weight: libraries compare addresses to find tied weights."""
        return id(self.shared)

    def __deepcopy__(self, memo: dict[int, Any]) -> torch.Tensor:
        return nn.Parameter(self.shared.source().clone(), self.requires_grad)


def _computed(arguments: Any) -> Any:
    return tree_map_only(OnDemand, lambda weight: weight.shared.source(), arguments)


def source_of(weight: torch.Tensor) -> Source:
    """Return a function that gives the present values of any weight in fp32. Do not write to its result."""
    return weight.shared.source if isinstance(weight, OnDemand) else weight.detach().float


def set_source(weight: nn.Parameter, source: Source) -> None:
    """Turn a parameter into one that ``source`` computes on demand. It stays the same object, and so stays tied."""
    if isinstance(weight, OnDemand):
        weight.shared.source = source
    else:
        set_values(weight, OnDemand(weight.shape, _Shared(source)))


def set_values(weight: torch.Tensor, values: torch.Tensor) -> None:
    """Replace the values, dtype and class of a parameter in place."""
    torch.utils.swap_tensors(weight, nn.Parameter(values, weight.requires_grad))


def postpone(change: Callable[[], object], weights: Iterable[nn.Parameter]) -> None:
    """Make weights apply an in-place change whenever they are used, instead of keeping its result."""
    before = {weight: source_of(weight) for weight in weights}

    def changed(weight: nn.Parameter) -> torch.Tensor:
        present = {one: source_of(one) for one in before}
        try:
            for one, source in before.items():
                set_source(one, source)
            with torch.no_grad():
                change()
            return source_of(weight)()
        finally:
            for one, source in present.items():
                set_source(one, source)

    for weight in before:
        set_source(weight, partial(changed, weight))
