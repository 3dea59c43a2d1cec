"""Run decode steps on a GPU by replaying CUDA graphs.

A decode step of a small model is a thousand kernels of microseconds. Launching them one by one takes longer than
running them, so a graph launches them all at once.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import cache
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from raft.core.errors import reason_of
from raft.core.memory import is_out_of_memory
from raft.core.terminal import note


def graph_size(num_rows: int) -> int:
    """Round a number of rows up to 32, 128, 256, 384, ..., so that a shrinking batch needs only a few graphs."""
    return 32 if num_rows <= 32 else -(-num_rows // 128) * 128


class CudaGraphs:
    """The CUDA graphs of one batch's decode step, one for each number of rows. Without CUDA, a step runs eagerly.

    A graph reads the weights at the addresses that they had during its capture. It is discarded with its batch, so it
    cannot replay weights that have since been merged, gathered or freed.

    The outcome of the first capture is stored on the model, for later batches: the attribute ``raft_has_graphs`` after
    a success, or ``raft_graph_fault`` with the reason for a failure.
    """

    def __init__(self, model: Any) -> None:
        self._model = model
        weight = model.get_input_embeddings().weight
        # A graph needs weights that stay on the GPU. Those that ZeRO-3 gathers layer by layer are empty between uses.
        self._is_on_gpu = weight.is_cuda and weight.numel() > 0
        self._pool: Any = None  # memory that all graphs share: one runs at a time
        self._graphs: dict[int, Any] = {}

    def run(self, step: Callable[[int], None], size: int) -> None:
        """Run ``step(size)``, which must keep all of its inputs and results in tensors that never move."""
        if size in self._graphs:
            self._graphs[size].replay()
        elif not self._is_on_gpu or hasattr(self._model, "raft_graph_fault"):
            step(size)
        elif fault := self._run_and_capture(step, size):
            self._model.raft_graph_fault = fault
            note(f"CUDA graphs disabled, sampling is slower: {fault}")
        else:
            self._model.raft_has_graphs = True

    def _run_and_capture(self, step: Callable[[int], None], size: int) -> str | None:
        """Run the step eagerly, since libraries allocate at first use, and then capture it. Describe a failure."""
        stream, main_stream = _capture_stream(torch.cuda.current_device()), torch.cuda.current_stream()
        stream.wait_stream(main_stream)
        try:
            with torch.cuda.stream(stream):  # restores the main stream, which a failed capture does not
                return self._run_eagerly(step, size) or self._capture(step, size, stream)
        finally:
            main_stream.wait_stream(stream)

    def _run_eagerly(self, step: Callable[[int], None], size: int) -> str | None:
        """Run the step. Describe a host sync in a model's first step, as dynamic RoPE and many MoE models have."""
        if hasattr(self._model, "raft_has_graphs"):
            step(size)
            return None
        with HostSyncs() as syncs:
            step(size)
        return f"the model's decode step waits for the GPU ({syncs.found[0]})" if syncs.found else None

    def _capture(self, step: Callable[[int], None], size: int, stream: Any) -> str | None:
        self._pool = self._pool or torch.cuda.graph_pool_handle()
        graph = torch.cuda.CUDAGraph()
        try:
            # Tools and rewards may use the GPU in other threads meanwhile.
            with torch.cuda.graph(graph, pool=self._pool, stream=stream, capture_error_mode="thread_local"):
                step(size)
        except RuntimeError as error:
            if is_out_of_memory(error):
                raise
            return reason_of(error)
        self._graphs[size] = graph
        return None


@cache
def _capture_stream(device: int) -> Any:
    """Return the one stream for all captures on a GPU. Each further stream would keep a workspace of cuBLAS."""
    return torch.cuda.Stream(device)


VALUE_READING_OPS = {
    "_local_scalar_dense", "equal", "nonzero", "masked_select", "bincount", "_unique2", "unique_consecutive",
    "item", "is_nonzero", "nonzero_numpy",  # in inference mode, which does not split them into the above
    "grouped_mm_fallback",  # of transformers, for experts before Ampere
}  # fmt: skip


INDEXING = {"index", "index_put", "index_put_", "_index_put_impl_"}


class HostSyncs(TorchDispatchMode):
    """A dispatch mode that collects in ``found`` the operators of this thread that make the host wait for the GPU.

    A CUDA graph cannot contain such a sync, and a failed capture may leave the stream and the random generator
    unusable. The decode step is therefore checked before it is captured.
    """

    def __init__(self) -> None:
        super().__init__()
        self.found: list[str] = []

    def __torch_dispatch__(
        self, func: Any, types: Sequence[type], args: tuple[Any, ...] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        """Run an operator, and record its name if it causes a host sync."""
        outputs, name = func(*args, **(kwargs or {})), func.overloadpacket.__name__
        tensors = [leaf for leaf in tree_leaves((args, outputs)) if torch.is_tensor(leaf)]
        if _causes_sync(name, args, kwargs or {}, tensors):
            self.found.append(name)
        return outputs


def _causes_sync(name: str, args: Sequence[Any], kwargs: Mapping[str, Any], tensors: Sequence[torch.Tensor]) -> bool:
    """Whether a call of the operator ``name`` makes the host wait. ``tensors`` are its inputs and outputs."""
    # Mixing CPU and GPU tensors needs a transfer, except for a CPU scalar that is only an operand.
    mixes_devices = len({tensor.is_cuda for tensor in tensors if tensor.dim() or "copy" in name}) > 1
    # Reading a value counts on any device: a value from a CPU tensor would be frozen in the graph.
    if name in VALUE_READING_OPS or mixes_devices:
        return True
    if name == "where":
        return len(args) == 1  # where(condition) is nonzero()
    if name in INDEXING:  # with a boolean index, the size of the selection depends on the data
        return any(index is not None and index.dtype == torch.bool for index in args[1])
    if name == "_grouped_mm":  # without its kernel, torch loops over the experts on the host
        return torch.cuda.get_device_capability()[0] not in (9, 10) or args[0].dtype != torch.bfloat16
    if name == "repeat_interleave":
        return kwargs.get("output_size") is None
    return name == "lift_fresh" and (tensors[0].dim() > 0 or tensors[0].is_cuda)  # torch.tensor(...)
