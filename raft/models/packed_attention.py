"""Packed attention: several documents in one row, without padding, and with shared prefixes encoded once.

The row is a tree of *segments* (``raft.data.tokens.prefix_tree``). For example, a prompt is one segment, and each of
its responses is a child segment. A segment attends to its *path*: itself and its ancestors.

A CPU attends segment by segment. A GPU calls torch's variable-length FlashAttention (*varlen*) once, with each segment
as the queries of a sequence and its path as the keys. The kernel aligns its causal mask with the end of the keys, so a
segment sees all its ancestors. Unlike a block mask, this needs no compilation.

Not every model and kernel supports this, so a *self-test* first compares the fast path with a plain forward pass.

Shapes: T tokens per row, H heads.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cache, partial
from itertools import accumulate
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch.nn import functional

from raft.core.errors import reason_of
from raft.core.internals.of_transformers import attention_name, attention_replaced
from raft.core.memory import is_out_of_memory
from raft.core.terminal import once_per_command, warn_once
from raft.data.tokens.prefix_tree import Segment, paths_of
from raft.models.config_json import has_full_attention

TREE_ATTENTION = "raft_tree"
_VARLEN_TOLERANCE = 0.02  # relative; bf16 rounds by 0.004, and a wrong mask is off by about 1
# Gradient checkpointing repeats a forward pass during the backward pass, after ``attention_along`` has ended. So
# ``attention_along`` stores here how to restore its tree, and ``enable_checkpointing`` reads that in the forward pass.
_RECOMPUTE_CONTEXT: ContextVar[Callable[[], AbstractContextManager[None]]] = ContextVar(
    "attention", default=nullcontext
)
_CAN_PACK: WeakKeyDictionary[Any, dict[torch.device, bool]] = WeakKeyDictionary()  # by model and device


def tree_attention(
    module: torch.nn.Module,
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    attention_mask: torch.Tensor | None,
    *,
    tree: Sequence[Segment],
    masks: dict[int, torch.Tensor],
    paths: Callable[[torch.device], Paths] | None = None,
    scaling: float | None = None,
    dropout: float = 0.0,
    **options: Any,
) -> tuple[torch.Tensor, None]:
    """Compute causal scaled dot-product attention along each path of a tree.

    Args:
        query: (1, H, T, size).
        key, value: (1, key heads, T, size).
        tree: the segments of the row; their lengths sum to T.
        masks: a cache of masks by segment, which the first layer fills for the later layers.
        paths: returns the tree's layout for the GPU's varlen kernel, which is used only without dropout.

    Returns:
        The outputs (1, T, H, size), and None in place of the attention weights, which transformers also expects.
    """
    # On a GPU, one call of the kernel covers all segments.
    if paths and varlen_runs_on(query.device) and not dropout:
        heads = tuple((tensor.shape[1], tensor.shape[3]) for tensor in (query, key, value))
        if not is_varlen_proven(heads, query.dtype, query.device):
            raise NoKernel("this device has no kernel for packed rows")
        return varlen_attend(query, key, value, paths(query.device), scaling), None
    if query.is_cuda:  # CUDA's memory-efficient kernel does not support grouped keys
        key, value = (tensor.repeat_interleave(query.shape[1] // key.shape[1], 1) for tensor in (key, value))

    # Attend segment by segment: a segment's queries see the keys and values of its ancestors, followed by its own.
    lengths = [segment.length for segment in tree]
    queries, keys, values = (tensor.split(lengths, dim=2) for tensor in (query, key, value))
    path_kv = list[tuple[torch.Tensor, torch.Tensor]]()  # the keys and values of each segment's path
    outputs = []
    for i, (segment, q, k, v) in enumerate(zip(tree, queries, keys, values, strict=True)):
        if segment.parent is not None:
            ancestor_keys, ancestor_values = path_kv[segment.parent]
            k, v = torch.cat([ancestor_keys, k], dim=2), torch.cat([ancestor_values, v], dim=2)
        path_kv.append((k, v))
        q, mask = _align_with_last_keys(q, num_keys=k.shape[2], masks=masks, segment_index=i)
        output = functional.scaled_dot_product_attention(
            q,
            k,
            v,
            attn_mask=mask,
            dropout_p=dropout,
            is_causal=mask is None,
            scale=scaling,
            enable_gqa=query.shape[1] != key.shape[1],
        )
        outputs.append(output[:, :, -segment.length :])  # without any padding of the queries
    return torch.cat(outputs, dim=2).transpose(1, 2), None


def _align_with_last_keys(
    query: torch.Tensor, *, num_keys: int, masks: dict[int, torch.Tensor], segment_index: int
) -> tuple[torch.Tensor, torch.Tensor | None]:
    """Return a segment's queries and its mask, or None for the mask if sdpa's ``is_causal`` is enough.

    ``is_causal`` aligns the queries with the first keys, but a segment's own keys come last. With 2 queries and 5 keys,
    the first query must see 4 keys, and ``is_causal`` would show it only 1.
    """
    length = query.shape[2]
    num_before = num_keys - length  # the tokens of the segment's ancestors
    if num_before >= length:  # such as a short response to a long prompt
        if segment_index not in masks:
            masks[segment_index] = _causal_mask(length, num_before, query)
        return query, masks[segment_index]
    if num_before > 0:  # after a short prefix, padding the queries on the left is cheaper than a mask
        return functional.pad(query, (0, 0, num_before, 0)), None
    return query, None  # a root of the tree


def _causal_mask(length: int, num_before: int, query: torch.Tensor) -> torch.Tensor:
    """Build the additive mask (length, num_before + length) for queries at the end of a sequence."""
    is_future = query.new_ones(length, num_before + length, dtype=torch.bool).triu(num_before + 1)
    return torch.zeros_like(is_future, dtype=query.dtype).masked_fill_(is_future, -torch.inf)


@contextmanager
def attention_along(model: Any, tree: Sequence[Segment] | None) -> Iterator[None]:
    """Let each segment of the model's input row attend to itself and its ancestors; ``tree`` None changes nothing."""
    if tree is None:
        yield
        return
    module = getattr(model, "module", model)  # DeepSpeed's engine has another config
    module = getattr(module, "classifier", module)  # the model inside a critic or a ScoringModel
    masks: dict[int, torch.Tensor] = {}
    attention = partial(tree_attention, tree=tree, masks=masks, paths=cache(partial(Paths.of, tree)))
    config = getattr(module, "body_config", module.config)  # a SharedBaseClassifier runs another model's body
    replaced = partial(attention_replaced, config, TREE_ATTENTION, attention)
    token = _RECOMPUTE_CONTEXT.set(replaced)
    try:
        with replaced():
            yield
    finally:
        _RECOMPUTE_CONTEXT.reset(token)
        masks.clear()


def enable_checkpointing(model: Any) -> None:
    """Recompute activations in the backward pass, along the tree of their forward pass."""

    def contexts() -> tuple[AbstractContextManager[None], AbstractContextManager[None]]:
        """Return the context for the forward pass, and the one that restores its tree for the recomputation."""
        restore_tree = _RECOMPUTE_CONTEXT.get()
        return nullcontext(), restore_tree()

    options = {"use_reentrant": False, "context_fn": contexts}
    model.gradient_checkpointing_enable(gradient_checkpointing_kwargs=options)


def can_pack(model: Any, length: int | None = None) -> bool:
    """Whether a model can run packed rows: :func:`supports_packed_attention`, cached by model and device."""
    if not may_pack(model.config, length):
        return False
    by_device, device = _CAN_PACK.setdefault(model, {}), model.get_input_embeddings().weight.device
    if device not in by_device:
        by_device[device] = supports_packed_attention(model, length)
    return by_device[device]


def may_pack(config: Any, length: int | None = None) -> bool:
    """Check only the config, with no self-test: every layer attends to all previous tokens, with sdpa or flash."""
    return attention_name(config).startswith(("sdpa", "flash")) and has_full_attention(config, length)


@torch.no_grad()
def supports_packed_attention(model: Any, length: int | None = None) -> bool:
    """Test whether a language model or a decoder with a score head, in eval mode, treats a tree like separate rows.

    A forward pass finds what the configuration does not show, such as positions that the model counts itself. A
    model that fails gets a warning.

    Args:
        length: the maximum tokens per row, if known. A sliding window that covers this length is allowed.
    """
    return may_pack(model.config, length) and passes_self_test(model, "packed rows", partial(_tree_difference, model))


def _tree_difference(model: Any) -> str:
    """Compare a small tree with its three texts as separate rows. Describe the difference, if there is one."""
    device = model.get_input_embeddings().weight.device
    # The texts are 4 5 6 and 4 5 9 10, which share the segment 4 5, and the unrelated text 7 8.
    tree = [Segment(2), Segment(1, parent=0), Segment(2, parent=0), Segment(2)]
    packed = torch.tensor(ordinary_tokens(model, [[4, 5, 6, 9, 10, 7, 8]]), device=device)
    positions = torch.tensor([[0, 1, 2, 2, 3, 0, 1]], device=device)
    with attention_along(model, tree):
        logits = _outputs(model, input_ids=packed, position_ids=positions)[0]
    texts = ordinary_tokens(model, [[4, 5, 6, 4], [4, 5, 9, 10], [7, 8, 4, 4]])  # trailing 4s are padding
    first, second, third = _outputs(model, input_ids=torch.tensor(texts, device=device))
    return describe_difference(logits, torch.cat([first[:3], second[2:], third[:2]]))


def _outputs(model: Any, **inputs: torch.Tensor) -> torch.Tensor:
    """Return logits, or the hidden states for a classifier, whose head may be all zeros."""
    if hasattr(model, "score"):
        return getattr(model, model.base_model_prefix)(**inputs, use_cache=False).last_hidden_state
    return model(**inputs, use_cache=False).logits


@dataclass(frozen=True)
class Paths:
    """A tree in the format of the varlen kernel. The examples are for a prompt of 2 tokens with responses of 1 and 2.

    Attributes:
        columns: the token positions of all paths, concatenated: [0, 1] + [0, 1, 2] + [0, 1, 3, 4].
        bounds: the cumulative lengths of queries and of keys, and the maximum length of each:
            ([0, 2, 3, 5], [0, 2, 5, 9], 2, 4).
    """

    columns: torch.Tensor
    bounds: tuple[torch.Tensor, torch.Tensor, int, int]

    @classmethod
    def of(cls, tree: Sequence[Segment], device: torch.device) -> Paths:
        """Lay out a tree, once for all layers."""
        paths = paths_of(tree)
        query_lengths, key_lengths = [segment.length for segment in tree], [len(path) for path in paths]
        query_bounds, key_bounds = (
            torch.tensor([0, *accumulate(x)], dtype=torch.int32, device=device) for x in (query_lengths, key_lengths)
        )
        columns = torch.tensor([column for path in paths for column in path], device=device)
        return cls(columns, (query_bounds, key_bounds, max(query_lengths), max(key_lengths)))


def varlen_runs_on(device: torch.device) -> bool:
    """Whether a device needs the kernel; a CPU attends segment by segment."""
    return device.type == "cuda"


def varlen_attend(
    query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, paths: Paths, scaling: float | None
) -> torch.Tensor:
    """Map query (1, H, T, size), key and value (1, key heads, T, size), to outputs (1, T, H, size)."""
    from torch.nn.attention.varlen import varlen_attn

    query, key, value = (tensor[0].transpose(0, 1) for tensor in (query, key, value))
    key, value = key[paths.columns], value[paths.columns]
    output: Any = varlen_attn(
        query.contiguous(), key, value, *paths.bounds, scale=scaling, window_size=(-1, 0), enable_gqa=True
    )  # the window (-1, 0) makes the attention causal
    return output[None]


@once_per_command
def is_varlen_proven(heads: tuple[tuple[int, int], ...], dtype: torch.dtype, device: torch.device) -> bool:
    """Test the kernel against separate rows in output and gradients, and warn if it fails.

    Args:
        heads: (number of heads, head size) for query, key and value, such as ((9, 64), (3, 64), (3, 64)).
    """
    if device.type == "cuda" and (dtype == torch.float32 or torch.cuda.get_device_capability() < (8, 0)):
        return False  # FlashAttention has no such kernel, which is not a fault
    try:
        with torch.inference_mode(False), torch.enable_grad():
            error = _varlen_error(heads, dtype, device)
        fault = "" if error <= _VARLEN_TOLERANCE else f"it differs from separate rows by {error:.0%}"
    except (ImportError, RuntimeError, TypeError, ValueError) as raised:
        if is_out_of_memory(raised):
            raise
        fault = reason_of(raised)
    if fault:
        warn_once(f"rows are padded, which is slower: torch's varlen_attn failed its test ({fault})")
    return not fault


def _varlen_error(heads: Sequence[tuple[int, int]], dtype: torch.dtype, device: torch.device) -> float:
    """Return the largest relative error of the kernel's output and gradients, on a random tree with three levels."""
    # The arguments of a Segment are its length and the index of its parent.
    tree = [Segment(70), Segment(1, 0), Segment(130, 0), Segment(9, 2), Segment(64, 2), Segment(30)]
    length, generator = sum(segment.length for segment in tree), torch.Generator().manual_seed(0)
    inputs = [torch.randn(1, num, length, size, generator=generator).to(device, dtype) for num, size in heads]
    query, key, value = (tensor.requires_grad_() for tensor in inputs)
    separate = []  # each segment's outputs from plain causal attention over its path, in fp32
    for segment, path in zip(tree, paths_of(tree), strict=True):
        q, k, v = (x[:, :, path].float().repeat_interleave(query.shape[1] // x.shape[1], 1) for x in inputs)
        row = functional.scaled_dot_product_attention(q, k, v, is_causal=True, scale=0.1)
        separate.append(row[:, :, -segment.length :].transpose(1, 2))
    packed = varlen_attend(query, key, value, Paths.of(tree, device), 0.1).float()

    def with_gradients(output: torch.Tensor) -> list[torch.Tensor]:
        return [output, *torch.autograd.grad(output.square().sum(), inputs)]

    actual, expected = with_gradients(packed), with_gradients(torch.cat(separate, 1))
    errors = [(a - b).float().norm() / b.float().norm() for a, b in zip(actual, expected, strict=True)]
    return torch.stack(errors).max().item()


class NoKernel(RuntimeError):
    """A fast path has no kernel for this device or model. Any warning about it has already been printed."""


def ordinary_tokens(model: Any, rows: Sequence[Sequence[int]]) -> list[list[int]]:
    """Shift small token IDs into the range of frequent word pieces.

    A vocabulary starts with control tokens and bytes, which a model has hardly been trained on. On these tokens in
    SmolLM2-135M, two correct kernels differ by 18% in bf16, and on ordinary tokens by 1%.
    """
    start = (getattr(model.config.get_text_config(), "vocab_size", None) or 0) // 32
    return [[start + token for token in row] for row in rows]


def describe_difference(actual: torch.Tensor, expected: torch.Tensor) -> str:
    """Say how two model outputs differ, or nothing if they are equal up to the rounding of their dtype."""
    tolerance = 1e-3 if actual.dtype == torch.float32 else 5e-2
    error, size = (actual - expected).float().norm(), expected.float().norm()
    if error <= tolerance * size:
        return ""
    return f"its output differs from a plain pass by {float(error / size):.1%}, limit {tolerance:.1%}"


def passes_self_test(model: Any, path: str, test: Callable[[], str]) -> bool:
    """Return whether a fast path works for a model, and warn if it does not.

    Args:
        path: the name of the fast path in the warning, such as "packed rows".
        test: returns the description of a fault, or "" if there is none.
    """
    try:
        fault = test()
    except NoKernel:
        return False
    except (RuntimeError, TypeError, ValueError, IndexError, StopIteration, AttributeError) as error:
        if is_out_of_memory(error):
            raise
        fault = reason_of(error)  # the model takes no position_ids, or has another mask or cache
    if fault:
        name = model.config.name_or_path or type(model).__name__
        warn_once(f"{name} failed the test of {path}, so it runs more slowly ({fault})")
    return not fault
