"""Find operators that make the host wait for the GPU. A CUDA graph cannot hold one, and a failed capture may leave the
stream and the random generator unusable, so a step is searched before it is captured."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

READ_VALUES = {
    "_local_scalar_dense", "equal", "nonzero", "masked_select", "bincount", "_unique2", "unique_consecutive",
    "item", "is_nonzero", "nonzero_numpy",  # in inference mode, which does not split them into the above
    "grouped_mm_fallback",  # of transformers, for experts before Ampere
}  # fmt: skip
INDEXING = {"index", "index_put", "index_put_", "_index_put_impl_"}


class HostSyncs(TorchDispatchMode):
    """Lists such operators, in ``found``, while they run in this thread."""

    def __init__(self) -> None:
        super().__init__()
        self.found: list[str] = []

    def __torch_dispatch__(
        self, func: Any, types: Sequence[type], args: tuple[Any, ...] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        """Run an operator, and note it if it waits."""
        outputs, name = func(*args, **(kwargs or {})), func.overloadpacket.__name__
        tensors = [one for one in tree_leaves((args, outputs)) if torch.is_tensor(one)]
        if _waits(name, args, kwargs or {}, tensors):
            self.found.append(name)
        return outputs


def _waits(name: str, args: Sequence[Any], kwargs: Mapping[str, Any], tensors: Sequence[torch.Tensor]) -> bool:
    is_mixed = len({one.is_cuda for one in tensors if one.dim() or "copy" in name}) > 1
    if name in READ_VALUES or is_mixed:  # a value that is read from a host tensor would be frozen in the graph
        return True
    if name == "where":
        return len(args) == 1
    if name in INDEXING:
        return any(index is not None and index.dtype == torch.bool for index in args[1])
    if name == "_grouped_mm":  # without its kernel, torch loops over the experts on the host
        return torch.cuda.get_device_capability()[0] not in (9, 10) or args[0].dtype != torch.bfloat16
    if name == "repeat_interleave":
        return kwargs.get("output_size") is None
    return name == "lift_fresh" and (tensors[0].dim() > 0 or tensors[0].is_cuda)  # torch.tensor(...)
