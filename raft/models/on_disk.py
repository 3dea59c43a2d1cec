"""Use a model in fp32 while its weights stay in their files, and save it one layer at a time.

transformers maps the files into memory, and copies a weight only to change its dtype or layout. So the model is loaded
in the dtype of its files, and each weight becomes an *on-demand weight*: it has a *source*, a function that computes
its fp32 values whenever they are used. Only the weights of MoE experts stay in memory, as loading stacks them.

To load such a model, call ``from_pretrained`` inside :func:`as_stored`, and then :func:`widen_on_demand`.
"""

import ctypes
import json
import mmap
import os
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import Any

import safetensors.torch
import torch
from torch import nn

from raft.core import memory
from raft.core.internals.of_torch import OnDemand, Source, set_source, set_values, source_of
from raft.core.internals.of_transformers import layer_in_files, saved_weights
from raft.functional.rounding import narrow
from raft.models.model_files import (
    INDEX,
    SINGLE_FILE,
    tensors_of_model,
    write_header,
    write_sorted_json,
)

SHARD_BYTES = 2 * 10**9  # the size of each file, if a model needs several
_SINGLE_BYTES = 50 * 10**9  # the largest single file, as in save_pretrained
HALF_DTYPES = {"BF16": torch.bfloat16, "F16": torch.float16}


@contextmanager
def as_stored(name: str) -> Iterator[None]:
    """Load each matrix of an fp32 model in the 16-bit dtype of its file, if its shape shows which dtype that is.

    transformers loads a weight in the dtype of its placeholder on the meta device. A placeholder does not know its name
    in the files, so it is matched by its shape.
    """
    dtypes_by_shape: dict[tuple[int, ...], set[str]] = {}
    for tensor in tensors_of_model(name).values():
        if len(tensor.shape) > 1:
            dtypes_by_shape.setdefault(tuple(tensor.shape), set()).add(tensor.dtype)
    all_dtypes = set().union(*dtypes_by_shape.values())

    def placeholder(owner: nn.Module, key: str, weight: Any) -> Any:
        """Return a 16-bit replacement for a new parameter, or None to keep it."""
        if weight is None or not weight.is_meta or weight.dtype != torch.float32 or weight.ndim < 2:
            return None
        # {"BF16"} gives bfloat16. {"F32"}, or a mix such as {"BF16", "F32"}, leaves the parameter in fp32.
        dtypes = dtypes_by_shape.get(tuple(weight.shape), all_dtypes)
        dtype = HALF_DTYPES.get(next(iter(dtypes))) if len(dtypes) == 1 else None
        return nn.Parameter(weight.to(dtype), weight.requires_grad) if dtype else None

    with nn.modules.module.register_module_parameter_registration_hook(placeholder):
        yield


@dataclass(frozen=True)
class _LoadedWeight:
    """A callable that returns a loaded weight's values in fp32. ``is_mapped``: they are in a memory-mapped file."""

    values: torch.Tensor
    is_mapped: bool

    def __call__(self) -> torch.Tensor:
        return _read_and_release(self.values) if self.is_mapped else self.values.float()


def widen_on_demand(model: nn.Module) -> None:
    """Make all weights of a model fp32 weights that take memory only while they are used."""
    mapped = _unchanged_mappings()
    for weight in model.parameters():
        if weight.is_floating_point() and not isinstance(weight, OnDemand):
            is_mapped = any(weight.data_ptr() in addresses for addresses in mapped)
            set_source(weight, _LoadedWeight(weight.data, is_mapped))


def is_on_demand(model: nn.Module) -> bool:
    """Whether :func:`widen_on_demand` has changed a model."""
    return any(isinstance(weight, OnDemand) for weight in model.parameters())


def _unchanged_mappings() -> list[range]:
    """List the addresses at which Linux has mapped files that this process has not written to.

    In /proc/self/smaps, each mapping starts with a line such as ``7f00-7f10 r--p 00000000 08:01 123 /path``. Lines
    with sizes follow. Pages that the process has written to count as ``Anonymous`` or as ``Swap``.
    """
    try:  # split the file before each line that starts with a range of addresses
        mappings = re.split(rb"(?m)^(?=\w+-\w+ )", Path("/proc/self/smaps").read_bytes())[1:]
    except OSError:
        return []
    ranges = []
    for mapping in mappings:
        is_unchanged = len(re.findall(rb"(?m)^(?:Anonymous|Swap): +0 kB", mapping)) == 2  # both sizes are 0
        fields = mapping.partition(b"\n")[0].split(maxsplit=5)  # addresses, permissions, offset, device, inode, path
        if is_unchanged and len(fields) == 6 and os.path.isfile(fields[5]):
            start, end = fields[0].split(b"-")
            ranges.append(range(int(start, 16), int(end, 16)))
    return ranges


def _read_and_release(stored: torch.Tensor) -> torch.Tensor:
    """Copy a mapped tensor to fp32, and release its pages, which would count as the process's memory."""
    values = stored.to(torch.float32, copy=True)
    offset_in_page = stored.data_ptr() % mmap.PAGESIZE
    first_page = ctypes.c_void_p(stored.data_ptr() - offset_in_page)
    size = ctypes.c_size_t(stored.nbytes + offset_in_page)
    ctypes.CDLL(None).madvise(first_page, size, mmap.MADV_DONTNEED)  # Linux reads them from the file again if needed
    return values


def round_on_demand(model: nn.Module, dtype: torch.dtype) -> None:
    """Round a model's weights to the values of a dtype, with unbiased rounding. The weights stay in fp32."""

    def rounded(source: Source) -> torch.Tensor:
        return narrow(source(), dtype).float()

    for weight in model.parameters():
        if weight.is_floating_point():
            set_source(weight, partial(rounded, source_of(weight)))


def into_memory(model: nn.Module, dtype: torch.dtype) -> None:
    """Turn on-demand weights into ordinary weights in ``dtype``. Weights stored in that dtype are not copied."""

    def converted(source: Source) -> torch.Tensor:
        if isinstance(source, _LoadedWeight) and source.values.dtype == dtype:
            return source.values
        return narrow(source(), dtype)

    weights = [weight for weight in model.parameters() if weight.is_floating_point()]
    new_values = [converted(source_of(weight)) for weight in weights]  # all first: a source may read other weights
    for weight, values in zip(weights, new_values, strict=True):
        set_values(weight, values)


def save(model: Any, directory: Path, dtype: torch.dtype) -> None:
    """Write the files of ``save_pretrained``, casting the weights to ``dtype`` with unbiased rounding."""
    model.save_pretrained(directory, state_dict={})  # all files but the weights
    (directory / SINGLE_FILE).unlink(missing_ok=True)
    model.config.dtype = dtype
    model.config.save_pretrained(directory)

    # Up to SHARD_BYTES: one file. Up to max_file_bytes: one file and an index. Otherwise: several files and an index.
    weights = saved_weights(model)
    shards = list(_shards(weights, dtype))
    has_index = len(shards) > 1  # some programs expect a large model to have an index
    max_file_bytes = min(_SINGLE_BYTES, 0.9 * memory.host_memory())  # Linux maps no file larger than the memory
    if sum(map(torch.numel, weights.values())) * dtype.itemsize <= max_file_bytes:
        shards = [list(weights)]

    files: dict[str, str] = {}  # the name of the file for each tensor
    num_bytes = 0
    for number, names in enumerate(shards, 1):
        file = SINGLE_FILE if len(shards) == 1 else f"model-{number:05}-of-{len(shards):05}.safetensors"
        layers = [{name: weights[name] for name in group} for _, group in groupby(names, layer_of)]
        sizes = _write(model, layers, dtype, directory / file)
        files |= dict.fromkeys(sizes, file)
        num_bytes += sum(sizes.values())
    if has_index:
        index = {"metadata": {"total_parameters": model.num_parameters(), "total_size": num_bytes}, "weight_map": files}
        write_sorted_json(directory / INDEX, index)


def _write(model: Any, layers: Sequence[dict[str, torch.Tensor]], dtype: torch.dtype, path: Path) -> dict[str, int]:
    """Write a safetensors file with only one layer in memory, and return the bytes of each tensor.

    The ``save_file`` of safetensors needs all tensors in memory together. Here a first pass over the layers finds only
    the shapes and dtypes, for the header. A second pass computes the values and writes them.
    """

    def tensors(convert: Callable[..., torch.Tensor]) -> Iterator[tuple[str, torch.Tensor]]:
        for layer in layers:
            yield from layer_in_files(model, {name: convert(weight, dtype) for name, weight in layer.items()}).items()

    meta_tensors = dict(tensors(_without_values))
    # Sort by the bytes per value, largest first, so that each tensor is aligned in the file; then by name.
    ordered = sorted(meta_tensors.items(), key=lambda item: (-item[1].itemsize, item[0]))
    with path.open("wb") as file:
        starts = write_header(
            file, {name: (_dtype_name(tensor.dtype), tensor.shape, tensor.nbytes) for name, tensor in ordered}
        )
        for name, tensor in tensors(_values_to_save):
            file.seek(starts[name])
            file.write(tensor.detach().reshape(-1).view(torch.uint8).numpy().data)
    return {name: tensor.nbytes for name, tensor in meta_tensors.items()}


def _dtype_name(dtype: torch.dtype) -> str:
    """Ask safetensors for its name of a dtype."""
    file = safetensors.torch.save({"empty": torch.empty(0, dtype=dtype)})
    return str(json.loads(file[8:])["empty"]["dtype"])  # the header follows its 8-byte length


def _is_rounded(weight: torch.Tensor) -> bool:
    return isinstance(weight, nn.Parameter) and weight.is_floating_point()  # buffers keep their dtype


def _without_values(weight: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    return torch.empty(weight.shape, dtype=dtype if _is_rounded(weight) else weight.dtype, device="meta")


def _values_to_save(weight: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    return narrow(source_of(weight)(), dtype) if _is_rounded(weight) else weight.detach()


def layer_of(name: str) -> str:
    """Name a weight's layer: ``model.layers.7.`` for ``model.layers.7.mlp.bias``, ``head`` for ``head.weight``."""
    layer = re.match(r".*?\.\d+\.", name)
    return layer[0] if layer else name.rpartition(".")[0]


def _shards(weights: dict[str, torch.Tensor], dtype: torch.dtype) -> Iterator[Sequence[str]]:
    """Divide the names of weights among files. A layer stays in one file, because saving may join its weights."""
    shard: list[str] = []
    for _, group in groupby(weights, layer_of):
        names = list(group)
        if shard and sum(weights[name].numel() for name in shard + names) * dtype.itemsize > SHARD_BYTES:
            yield shard
            shard = []
        shard += names
    yield shard
