"""Packed attention: several documents in one row, without padding, and with shared prefixes encoded once.

Padding costs as much as text, and so does a prompt that is repeated for each of its responses. The row is a
tree (``raft.data.tokens.prefix_tree``): each segment attends to itself and to the segments that it continues.

Shapes: T tokens per row, H heads.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from functools import cache, partial
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch.nn import functional

from raft.data.tokens.prefix_tree import Segment
from raft.internals.of_transformers import attention_name, attention_replaced
from raft.models import varlen
from raft.models._probes import NoKernel, difference, ordinary, passes
from raft.models.loading import has_full_attention

TREE_ATTENTION = "raft_tree"
_REPEAT: ContextVar[Callable[[], AbstractContextManager[None]]] = ContextVar("attention", default=nullcontext)


def tree_attention(
    module: torch.nn.Module,
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    attention_mask: torch.Tensor | None,
    *,
    tree: Sequence[Segment],
    masks: dict[int, torch.Tensor],
    paths: Callable[[torch.device], varlen.Paths] | None = None,
    scaling: float | None = None,
    dropout: float = 0.0,
    **options: Any,
) -> tuple[torch.Tensor, None]:
    """Causal scaled dot-product attention along each path of a tree.

    Args:
        query: (1, H, T, size).
        key, value: (1, key heads, T, size).
        tree: the segments of the row; their lengths sum to T.
        masks: by segment; filled by the first layer for the others.
        paths: lays out the tree for a GPU's kernel, which has no dropout.

    Returns:
        (1, T, H, size).
    """
    if paths and varlen.runs_on(query.device) and not dropout:
        heads = tuple((tensor.shape[1], tensor.shape[3]) for tensor in (query, key, value))
        if not varlen.is_proven(heads, query.dtype, query.device):
            raise NoKernel("this device has no kernel for packed rows")
        return varlen.attend(query, key, value, paths(query.device), scaling), None
    if query.is_cuda:  # its memory-efficient kernel takes no groups
        key, value = (tensor.repeat_interleave(query.shape[1] // key.shape[1], 1) for tensor in (key, value))
    lengths, parts = [segment.length for segment in tree], []
    seen = list[tuple[torch.Tensor, torch.Tensor]]()  # KV cache up to the end of each segment
    for i, (length, q, k, v) in enumerate(
        zip(lengths, *(tensor.split(lengths, dim=2) for tensor in (query, key, value)), strict=True)
    ):
        mask, num_before, parent = None, 0, tree[i].parent
        if parent is not None:
            num_before = seen[parent][0].shape[2]
            k, v = torch.cat([seen[parent][0], k], dim=2), torch.cat([seen[parent][1], v], dim=2)
        if num_before >= length:
            mask = masks[i] = masks[i] if i in masks else _causal_mask(length, num_before, q)
        elif num_before:  # zeros in place of earlier queries: cheaper than a mask
            q = functional.pad(q, (0, 0, num_before, 0))
        seen.append((k, v))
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
        parts.append(output[:, :, -length:])
    return torch.cat(parts, dim=2).transpose(1, 2), None


def _causal_mask(length: int, num_before: int, query: torch.Tensor) -> torch.Tensor:
    """Additive mask (length, num_before + length) for queries at the end of a sequence."""
    later = query.new_ones(length, num_before + length, dtype=torch.bool).triu(num_before + 1)
    return torch.zeros_like(later, dtype=query.dtype).masked_fill_(later, -torch.inf)


@contextmanager
def attention_along(model: Any, tree: Sequence[Segment] | None) -> Iterator[None]:
    """Let each segment of the model's input row attend to itself and its ancestors; ``tree`` None changes nothing."""
    if tree is None:
        yield
        return
    module = getattr(model, "module", model)  # DeepSpeed's engine has another config
    module = getattr(module, "classifier", module)
    masks: dict[int, torch.Tensor] = {}
    attention = partial(tree_attention, tree=tree, masks=masks, paths=cache(partial(varlen.Paths.of, tree)))
    replaced = partial(attention_replaced, getattr(module, "body_config", module.config), TREE_ATTENTION, attention)
    token = _REPEAT.set(replaced)
    try:
        with replaced():
            yield
    finally:
        _REPEAT.reset(token)
        masks.clear()


def enable_checkpointing(model: Any) -> None:
    """Recompute activations in the backward pass, along the tree of their forward pass."""
    options = {"use_reentrant": False, "context_fn": lambda: (nullcontext(), _REPEAT.get()())}
    model.gradient_checkpointing_enable(gradient_checkpointing_kwargs=options)


def packs(model: Any, length: int | None = None) -> bool:
    """Return :func:`supports_packed_attention`, tested once per model and device."""
    if not may_pack(model.config, length):
        return False
    known, device = _PACKS.setdefault(model, {}), model.get_input_embeddings().weight.device
    if device not in known:
        known[device] = supports_packed_attention(model, length)
    return known[device]


_PACKS: WeakKeyDictionary[Any, dict[torch.device, bool]] = WeakKeyDictionary()


def may_pack(config: Any, length: int | None = None) -> bool:
    """Whether every layer attends to all previous tokens with sdpa or FlashAttention, by a configuration."""
    return attention_name(config).startswith(("sdpa", "flash")) and has_full_attention(config, length)


@torch.no_grad()
def supports_packed_attention(model: Any, length: int | None = None) -> bool:
    """Test whether a language model or a decoder with a score head, in eval mode, reads a tree like separate rows.

    A forward pass finds what the configuration does not show, such as positions that the model counts itself. A
    model that fails gets a warning.

    Args:
        length: the most tokens of a row, if the caller knows that; a longer window then does no harm.
    """
    return may_pack(model.config, length) and passes(model, "packed rows", partial(_tree_difference, model))


def _tree_difference(model: Any) -> str:
    device = model.get_input_embeddings().weight.device
    # Two sequences that start with the first segment, and one that does not.
    tree = [Segment(2), Segment(1, parent=0), Segment(2, parent=0), Segment(2)]
    packed = torch.tensor(ordinary(model, [[4, 5, 6, 9, 10, 7, 8]]), device=device)
    positions = torch.tensor([[0, 1, 2, 2, 3, 0, 1]], device=device)
    with attention_along(model, tree):
        logits = _outputs(model, input_ids=packed, position_ids=positions)[0]
    texts = ordinary(model, [[4, 5, 6, 4], [4, 5, 9, 10], [7, 8, 4, 4]])  # no token sees the fill after it
    first, second, third = _outputs(model, input_ids=torch.tensor(texts, device=device))
    return difference(logits, torch.cat([first[:3], second[2:], third[:2]]))


def _outputs(model: Any, **inputs: torch.Tensor) -> torch.Tensor:
    """Logits, or a classifier's hidden states: its head may be zero."""
    if hasattr(model, "score"):
        return getattr(model, model.base_model_prefix)(**inputs, use_cache=False).last_hidden_state
    return model(**inputs, use_cache=False).logits
