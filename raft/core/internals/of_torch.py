"""Everything that depends on non-public parts of torch, or on the choice of its kernels.

* ``torch.ops.mkldnn`` has the operators with which ``torch.compile`` calls oneDNN. They multiply by weights that were
  "packed" once, which means copied to oneDNN's layout. ``linear`` packs the weights again in every call, which slows
  down decoding on a CPU.
* FBGEMM's operators in ``torch.ops.quantized`` multiply fp32 inputs by an fp16 copy of the weights. Most models are
  published in 16 bits, so the copy loses nothing until the weights are trained. The product reads half as many bytes,
  which is what limits a decode step.
* The CPU kernel of ``scaled_dot_product_attention`` also returns the normaliser of its softmax.
* The GPU's memory-efficient attention takes a length for each row, also in fp32 and on cards without FlashAttention.
* The settings of the GPU's allocator can be read and written.
* cuDNN's attention kernel has a bug in its backward pass.
* Tensor wrapper subclasses let a weight compute its values on demand (:class:`OnDemand`). The function that computes
  them is the weight's *source*.
* torchrun's ``SubprocessHandler`` gives access to the process of each rank.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cache, cached_property, partial
from subprocess import Popen
from typing import Any
from unittest.mock import patch

import torch
from torch import nn
from torch.distributed.elastic.multiprocessing.subprocess_handler import SubprocessHandler
from torch.utils._pytree import tree_map_only

from raft.core import distributed
from raft.core.devices import cpu_has_native_bf16
from raft.core.internals.patching import patched
from raft.core.memory import device_memory, release_free_memory

MIN_ROWS = 4  # with fewer input rows, reading the weights takes most of the time, whether they are packed or not
MIN_TOKENS = 2048  # with fewer tokens in large batches, packing takes more time than it saves
MIN_WEIGHTS = 2**16  # with a smaller matrix, the overhead of the call takes more time than the product
USUAL_ROWS = 128  # oneDNN chooses the layout that is best for this number of input rows
MEMORY_DIVISOR = 8  # the packed weights may take an eighth of a process's memory


def avoid_cudnn_attention() -> None:
    """Disable cuDNN's attention kernel on GPUs, so that torch uses its other kernels.

    torch >= 2.11 prefers cuDNN on H100 and H200. Its backward pass returns NaN for masked rows whose length is 64
    modulo 128, if a query attends only to masked positions, as left padding does (pytorch issue 196678). This affects
    about one step in 128. The loss of such a step is finite, but its gradient is not. cuDNN also builds a plan for each
    new shape, which decoding without CUDA graphs has at every token.
    """
    torch.backends.cuda.enable_cudnn_sdp(False)


def allocator_settings() -> str:
    """Return the settings of the GPU's allocator, as in ``PYTORCH_ALLOC_CONF``; "" with a torch too old for vLLM."""
    get_settings = getattr(torch._C, "_accelerator_getAllocatorSettings", lambda: "")
    return str(get_settings())


def set_allocator_settings(settings: str) -> None:
    """Replace all of :func:`allocator_settings`."""
    torch._C._accelerator_setAllocatorSettings(settings)


def attention_with_mass(
    query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, mask: torch.Tensor | None, scale: float | None
) -> tuple[torch.Tensor, torch.Tensor]:
    """Compute attention on a CPU. Return the output, and the log-sum-exp of each query's attention scores.

    The kernel is not public, so the caller must test it before relying on it.
    """
    kernel = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu
    output, log_sum_exp = kernel(query, key, value, attn_mask=mask, scale=scale)
    return output, log_sum_exp


def attention_by_length(
    query: torch.Tensor,
    keys: torch.Tensor,
    values: torch.Tensor,
    rows: torch.Tensor,
    offsets: torch.Tensor,
    lengths: torch.Tensor,
    max_length: int,
    scale: float | None,
) -> torch.Tensor:
    """Compute attention on a GPU for one token in each of R rows, which reads only its own part of a flat KV cache.

    Args:
        query: (R, heads, size), as is the result.
        keys, values: (tokens, key heads, size).
        rows: (R + 1,), the numbers from 0 to R. This and the next two are int32.
        offsets, lengths: (R + 1,) and (R,). Row i reads ``lengths[i]`` tokens from ``offsets[i]`` on.
        max_length: a bound for ``lengths``.
    """
    from torch.nn.attention.varlen import varlen_attn

    if query.dtype != torch.float32 and query.shape[2] <= 256 and torch.cuda.get_device_capability() >= (8, 0):
        options: dict[str, Any] = {"scale": scale, "enable_gqa": True, "seqused_k": lengths}
        output: Any = varlen_attn(query.contiguous(), keys, values, rows, offsets, 1, max_length, **options)
        return output
    # The memory-efficient kernel has no grouped heads, so the heads of a group become the queries of their key head.
    group = query.shape[1] // keys.shape[1]
    queries = query.unflatten(1, (-1, group)).transpose(1, 2).flatten(0, 1).contiguous()
    output = torch.ops.aten._efficient_attention_forward(
        queries[None], keys[None], values[None], None, rows * group, offsets, group, max_length, 0.0, 0,
        scale=scale, seqlen_k=lengths,
    )[0]  # fmt: skip
    return output[0].unflatten(0, (-1, group)).transpose(1, 2).flatten(1, 2)


def pack(weight: torch.Tensor) -> Any:
    """Copy a matrix (out, in) to oneDNN's layout."""
    return torch.ops.mkldnn._reorder_linear_weight(weight.detach(), USUAL_ROWS)


def packed_linear(
    inputs: torch.Tensor, packed: Any, bias: torch.Tensor | None = None, addend: torch.Tensor | None = None
) -> torch.Tensor:
    """Compute ``linear`` with the result of :func:`pack`, without gradients. Add ``addend`` before the rounding."""
    multiply = torch.ops.mkldnn._linear_pointwise
    outputs: torch.Tensor
    if addend is None:
        outputs = multiply(inputs, packed, bias, "none", [], "")  # no activation function follows the product
    else:
        outputs = multiply.binary(inputs, addend, packed, bias, "add")
    return outputs


@cache
def can_pack() -> bool:
    """Test whether this torch has oneDNN's operators, and whether they compute what ``linear`` does."""

    def product(weight: torch.Tensor, bias: torch.Tensor) -> Product:
        half = pack(weight / 2)  # one half of the product goes through each operator
        return lambda inputs: packed_linear(inputs, half, bias, addend=packed_linear(inputs, half))

    return _matches_linear(product, atol=1e-4)


def _matches_linear(make_product: Callable[[torch.Tensor, torch.Tensor], Product], *, atol: float) -> bool:
    """Compare a non-public kernel with ``linear``, on arbitrary values and on weights that fit in fp16."""
    inputs = torch.arange(2 * 9 * 24).view(2, 9, 24).float().cos()
    weight = torch.arange(20 * 24).view(20, 24).float().cos().half().float()
    bias = torch.arange(20).float().cos()
    try:
        return torch.allclose(make_product(weight, bias)(inputs), nn.functional.linear(inputs, weight, bias), atol=atol)
    except AttributeError, RuntimeError, TypeError, NotImplementedError:
        return False


def linear_with(weight: torch.Tensor, bias: torch.Tensor | None) -> Callable[[torch.Tensor], torch.Tensor]:
    """Return a linear function for inference. If the weights can be packed, only the packed copy is kept."""
    if is_packable(weight):
        return partial(packed_linear, packed=pack(weight), bias=bias)
    return partial(nn.functional.linear, weight=weight, bias=bias)


def gains_from_packing(weight: torch.Tensor) -> bool:
    """Whether a CPU would multiply faster by a packed copy of a matrix, which may be on the meta device."""
    is_fast_bf16 = weight.dtype == torch.bfloat16 and cpu_has_native_bf16()
    return (weight.dtype == torch.float32 or is_fast_bf16) and weight.numel() >= MIN_WEIGHTS


def is_packable(weight: torch.Tensor) -> bool:
    """Whether :func:`pack` works on a matrix, and is worth it."""
    return weight.device.type == "cpu" and gains_from_packing(weight) and can_pack()


class _PackedForward:
    """The forward pass of a linear layer, which makes a faster copy of its weights when inference first needs one.

    It prefers the fp16 copy, then the packed copy for at least ``MIN_ROWS`` rows, and otherwise calls ``linear``.
    """

    def __init__(self, layer: nn.Linear, fp16_cache: Fp16Cache | None) -> None:
        self.layer, self.fp16_cache = layer, fp16_cache
        self.weight = layer.weight
        self.bias = layer.bias
        self.min_input_size = MIN_ROWS * layer.in_features

    @cached_property
    def fp16_linear(self) -> Product | None:
        return self.fp16_cache.product(self.layer) if self.fp16_cache else fp16_product(self.weight, self.bias)

    @cached_property
    def packed(self) -> Any:
        return pack(self.weight)

    def __call__(self, inputs: torch.Tensor) -> torch.Tensor:
        if inputs.dtype == self.weight.dtype and inputs.dim() > 1 and not torch.is_grad_enabled():
            if self.fp16_linear:  # the 16-bit copy is faster even for a single row
                return self.fp16_linear(inputs)
            if inputs.numel() >= self.min_input_size:
                return packed_linear(inputs, self.packed, self.bias)
        return nn.functional.linear(inputs, self.weight, self.bias)


def layers_to_pack(model: nn.Module, memory: int) -> list[nn.Linear]:
    """List the layers to pack in a process that has ``memory`` bytes. The list is empty if the copies do not fit."""
    # A subclass of Linear may compute something else.
    layers = [layer for layer in model.modules() if type(layer) is nn.Linear and gains_from_packing(layer.weight)]
    num_bytes = sum(layer.weight.nbytes for layer in layers)
    if MEMORY_DIVISOR * num_bytes > memory:
        return []
    return layers


@contextmanager
def packed_weights(
    model: nn.Module, num_tokens: int | None = None, *, fp16_cache: Fp16Cache | None = None
) -> Iterator[None]:
    """Run the linear layers of a model on a CPU with packed copies of their weights, if these fit in memory.

    The weights must not change inside the ``with`` block.

    Args:
        num_tokens: the number of tokens that the model will process in large batches, or None if it is unknown.
        fp16_cache: keeps the 16-bit copies for later calls.
    """
    saves_time = num_tokens is None or num_tokens >= MIN_TOKENS
    layers = []
    if saves_time and all(weight.device.type == "cpu" for weight in model.parameters()):
        layers = layers_to_pack(model, device_memory(torch.device("cpu"), distributed.world_size()))
    with ExitStack() as stack:
        if layers and can_pack():
            stack.callback(release_free_memory)
            for layer in layers:
                if "forward" not in vars(layer):  # a patched layer may compute something else
                    stack.enter_context(patched(layer, {"forward": _PackedForward(layer, fp16_cache)}))
        yield


Product = Callable[[torch.Tensor], torch.Tensor]  # a linear layer as a function, for inference
_ROWS_PER_CHUNK = 256  # test a matrix in chunks of N rows, so that the temporary fits the CPU cache
_BITS_THAT_FP16_LACKS = 0x1FFF  # the 13 lowest mantissa bits of an fp32 value


def fp16_product(weight: torch.Tensor, bias: torch.Tensor | None) -> Product | None:
    """Return a linear function for inference on an fp16 copy of the weights; None if results would differ from fp32."""
    is_supported = weight.device.type == "cpu" and weight.dtype == torch.float32 and weight.is_contiguous()
    if is_supported and has_kernel() and _fits_fp16(weight.detach()):
        return _product(weight, bias)
    return None


class Fp16Cache:
    """A cache of 16-bit copies of a policy's frozen layers. They are slow to make, so samplers reuse them."""

    def __init__(self) -> None:
        self._by_layer: dict[nn.Linear, tuple[float, Product | None]] = {}  # the checksum and the copy

    def product(self, layer: nn.Linear) -> Product | None:
        """Return :func:`fp16_product` of a layer. The sum of its weights shows whether a cached copy is stale."""
        if layer.weight.dtype != torch.float32 or any(parameter.requires_grad for parameter in layer.parameters()):
            return fp16_product(layer.weight, layer.bias)
        checksum = sum(float(parameter.sum()) for parameter in layer.parameters())
        if layer not in self._by_layer or self._by_layer[layer][0] != checksum:
            self._by_layer[layer] = checksum, fp16_product(layer.weight, layer.bias)
        return self._by_layer[layer][1]


def _product(weight: torch.Tensor, bias: torch.Tensor | None) -> Product:
    """Build a linear function on FBGEMM's fp16 copy of the weights, without checking that fp16 can store them."""
    packed = torch.ops.quantized.linear_prepack_fp16(weight.detach(), None if bias is None else bias.detach())
    multiply = torch.ops.quantized.linear_dynamic_fp16
    return lambda inputs: multiply(inputs, packed)


@cache
def has_kernel() -> bool:
    """Test whether this torch and this processor have FBGEMM's operators, and whether they keep the inputs in fp32."""
    return _matches_linear(_product, atol=1e-5)


def _fits_fp16(weight: torch.Tensor) -> bool:
    """Whether fp16 can store an fp32 matrix almost exactly.

    No value may use the mantissa bits that fp16 lacks, or be too large for it. Typical values must also be far above
    2**-25, the rounding error of fp16 near 0.
    """
    if any((chunk.view(torch.int32) & _BITS_THAT_FP16_LACKS).max() for chunk in weight.split(_ROWS_PER_CHUNK)):
        return False
    lowest, highest = weight.aminmax()
    root_mean_square = torch.linalg.vector_norm(weight) / weight.numel() ** 0.5
    return bool(root_mean_square >= 2**-9 and max(-lowest, highest) < 2**15)


Source = Callable[[], torch.Tensor]  # computes the values of an OnDemand weight


@dataclass
class _SharedSource:
    """The source of a weight's values, which its aliases such as ``weight.data`` have in common."""

    source: Source


class OnDemand(torch.Tensor):
    """An fp32 weight for inference that computes its values on each use, and so takes no memory in between.

    A wrapper subclass intercepts every operation, so the weight works with any model or adapter. An in-place write to
    the weight works, and its result then stays in memory. A write to a view does not work.
    """

    shared: _SharedSource
    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]

    @staticmethod
    def __new__(cls: Any, shape: torch.Size, shared: _SharedSource) -> Any:
        weight: Any = torch.Tensor._make_wrapper_subclass(cls, shape, dtype=torch.float32, device=torch.device("cpu"))
        weight.shared = shared
        return weight

    @classmethod
    def __torch_dispatch__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        """Run an operator on the computed values. Aliasing and writing to the weight need special handling."""
        weight = args[0] if args else None
        if isinstance(weight, OnDemand):
            if function is torch.ops.aten.detach.default:  # weight.detach(): an alias, which computes nothing
                return weight.data
            if function is torch.ops.aten.set_.source_Tensor:  # weight.set_(values)
                weight.data = args[1]
                return weight
            if (alias := function._schema.arguments[0].alias_info) and alias.is_write:
                # An in-place operator, as in weight.add_(1): keep the values in memory, and change them there.
                result = weight.shared.source().clone()
                weight.data = result
                function(result, *_materialised(args[1:]), **_materialised(kwargs or {}))
                return weight
        return function(*_materialised(args), **_materialised(kwargs or {}))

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
        changed = self.shared.source().clone()
        self.data = changed  # shares the memory of ``changed``, so the write below changes the weight
        changed[index] = values

    def data_ptr(self) -> int:
        """Identify the weight: libraries compare addresses to find tied weights."""
        return id(self.shared)

    def __deepcopy__(self, memo: dict[int, Any]) -> torch.Tensor:
        return nn.Parameter(self.shared.source().clone(), self.requires_grad)


def _materialised(arguments: Any) -> Any:
    """Replace each ``OnDemand`` weight in nested arguments by its computed values."""
    return tree_map_only(OnDemand, lambda weight: weight.shared.source(), arguments)


def source_of(weight: torch.Tensor) -> Source:
    """Return a function that gives the present values of any weight in fp32. Do not write to its result."""
    return weight.shared.source if isinstance(weight, OnDemand) else weight.detach().float  # the method, not called


def set_source(weight: nn.Parameter, source: Source) -> None:
    """Make ``source`` compute a parameter on demand. The parameter stays the same object, so it stays tied."""
    if isinstance(weight, OnDemand):
        weight.shared.source = source
    else:
        set_values(weight, OnDemand(weight.shape, _SharedSource(source)))


def set_values(weight: torch.Tensor, values: torch.Tensor) -> None:
    """Replace the values, dtype and class of a parameter in place."""
    torch.utils.swap_tensors(weight, nn.Parameter(values, weight.requires_grad))


def postpone(change: Callable[[], object], weights: Iterable[nn.Parameter]) -> None:
    """Make ``weights`` behave as if the in-place update ``change`` had run, without keeping its result in memory.

    ``change`` is not called now. It runs on the original values each time that one of the weights is read.
    """
    original_sources = {weight: source_of(weight) for weight in weights}

    def compute_changed(weight: nn.Parameter) -> torch.Tensor:
        """Rewind all weights to their original values, apply the change, read this weight, and restore all."""
        current_sources = {parameter: source_of(parameter) for parameter in original_sources}
        try:
            for parameter, source in original_sources.items():
                set_source(parameter, source)
            with torch.no_grad():
                change()
            return source_of(weight)()
        finally:
            for parameter, source in current_sources.items():
                set_source(parameter, source)

    for weight in original_sources:
        set_source(weight, partial(compute_changed, weight))


@contextmanager
def watching_ranks() -> Iterator[dict[int, Popen[Any]]]:
    """Collect the latest process of each local rank that torchrun starts within this context.

    The caller can then read each rank's exit code, which torchrun does not report after a signal.
    """
    ranks: dict[int, Popen[Any]] = {}
    original_init = SubprocessHandler.__init__

    def start_and_record(handler: Any, *arguments: Any, **keywords: Any) -> None:
        original_init(handler, *arguments, **keywords)
        ranks[handler.local_rank_id] = handler.proc

    with patch.object(SubprocessHandler, "__init__", start_and_record):
        yield ranks
