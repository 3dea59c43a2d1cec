"""Prefill: encode prompts, for the logits of their next tokens and the KV cache that decoding continues.

Shapes: P prompts, L the longest one's length, V vocabulary.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import takewhile
from operator import eq
from typing import Any

import torch
from transformers import Cache, DynamicCache, DynamicLayer

from raft.core import distributed
from raft.core.progress import tqdm
from raft.data.tokens.batching import pad_left
from raft.data.tokens.prefix_tree import paths_of, prefix_tree
from raft.internals.of_transformers import cache_argument, cache_of
from raft.models.packed_attention import attention_along, packs
from raft.rollout.decoding._beginning import num_to_share, read_by_length
from raft.rollout.decoding._reading import is_reported, reading

Encoded = tuple[torch.Tensor, Cache, torch.Tensor]
"""The logits (P, V) of the prompts' last tokens, the KV cache, and its left-padded attention mask (P, L)."""
_TOKENS_PER_PART = 2048  # with more, the activations no longer stay in a CPU's cache
_TOKENS_PER_REPEATED = 32  # for each token that a part must encode again, because the part before has it too


def prefill(model: Any, prompts: Sequence[Sequence[int]], pad_token_id: int, length: int | None = None) -> Encoded:
    """Encode prompts.

    Args:
        length: the most tokens of a prompt with its response. The cache has no window if that would cover them.
    """
    device = model.get_input_embeddings().weight.device
    if packs(model, length):
        parts = _parts(prompts) if device.type == "cpu" else []
        return _in_parts(model, prompts, parts) if len(parts) > 1 else _packed(model, prompts)
    if num_shared := num_to_share(model, prompts):
        return read_by_length(model, prompts, num_shared)
    input_ids, mask = (tensor.to(device) for tensor in pad_left(prompts, pad_token_id))
    positions = (mask.cumsum(-1) - 1).clamp(min=0)
    with reading(model, prompts):
        output = model(
            input_ids=input_ids, attention_mask=mask, position_ids=positions, use_cache=True, logits_to_keep=1
        )
    return output.logits[:, -1], cache_of(output), mask


def _parts(prompts: Sequence[Sequence[int]]) -> list[list[int]]:
    """Divide the numbers of the prompts into parts, keeping those together that share much."""
    parts, num_tokens, previous = list[list[int]](), 0, list[int]()
    for number in sorted(range(len(prompts)), key=lambda i: [*prompts[i]]):
        prompt = [*prompts[number]]
        num_shared = sum(takewhile(bool, map(eq, previous, prompt)))
        if not parts or num_tokens >= max(_TOKENS_PER_PART, _TOKENS_PER_REPEATED * num_shared):
            parts.append([])
            num_tokens = num_shared = 0
        parts[-1].append(number)
        num_tokens, previous = num_tokens + len(prompt) - num_shared, prompt
    return parts


def _in_parts(model: Any, prompts: Sequence[Sequence[int]], parts: Sequence[list[int]]) -> Encoded:
    """Encode one part at a time, under a progress bar: on a CPU, the prompts of an evaluation can take minutes."""
    _, mask = pad_left(prompts, 0)
    whole, logits = Cache(layers=[]), dict[int, torch.Tensor]()
    hidden = is_reported() or not distributed.is_main()
    with tqdm(total=len(prompts), desc="reading prompts", unit="prompt", leave=False, delay=5, disable=hidden) as bar:
        for part in parts:
            found, cache, _ = _packed(model, [prompts[i] for i in part])
            logits |= dict(zip(part, found, strict=True))
            layers: list[Any] = cache.layers
            whole.layers = whole.layers or [_empty_like(layer, *mask.shape) for layer in layers]
            for target, layer in zip(list[Any](whole.layers), layers, strict=True):
                length = layer.keys.shape[2]
                target.keys[part, :, -length:], target.values[part, :, -length:] = layer.keys, layer.values
            bar.update(len(part))
    return torch.stack([logits[i] for i in range(len(prompts))]), whole, mask


def _empty_like(layer: Any, num_prompts: int, length: int) -> DynamicLayer:
    """Make a layer of zeros with the heads of another."""
    both = (layer.keys, layer.values)
    return _layer(*(one.new_zeros(num_prompts, one.shape[1], length, one.shape[3]) for one in both))


def _layer(keys: torch.Tensor, values: torch.Tensor) -> DynamicLayer:
    layer = DynamicLayer()
    layer.lazy_initialization(keys, values)
    layer.keys, layer.values = keys, values
    return layer


def _packed(model: Any, prompts: Sequence[Sequence[int]]) -> Encoded:
    """Without padding, and what the prompts have in common only once."""
    device = model.get_input_embeddings().weight.device
    order = sorted(range(len(prompts)), key=lambda i: [*prompts[i]])
    pieces = prefix_tree([prompts[i] for i in order], [len(prompts[i]) - 1 for i in order])
    tokens, positions = list[int](), list[int]()
    paths = paths_of([piece.segment for piece in pieces])
    for piece in pieces:
        tokens += prompts[order[piece.row]][piece.start : piece.end]
        positions += range(piece.start, piece.end)
    # The last piece of a prompt completes it.
    found = {order[piece.row]: path for piece, path in zip(pieces, paths, strict=True)}
    columns, mask = (tensor.to(device) for tensor in pad_left([found[i] for i in range(len(prompts))], 0))
    with attention_along(model, [piece.segment for piece in pieces]), reading(model, prompts):
        output = model(
            input_ids=torch.tensor([tokens], device=device),
            position_ids=torch.tensor([positions], device=device),
            **cache_argument(model, DynamicCache()),  # the model's own would cut the packed row to its window
            use_cache=True,
            logits_to_keep=columns[:, -1],
        )
    return output.logits[0], _unpacked(cache_of(output), columns), mask


def _unpacked(cache: Cache, columns: torch.Tensor) -> Cache:
    """The KV cache of every prompt, (P, L), from that of a packed row, which is emptied."""
    unpacked, layers = Cache(layers=[]), list[Any](cache.layers)
    for i, packed in enumerate(layers):
        keys, values = (part[0][:, columns].transpose(0, 1) for part in (packed.keys, packed.values))
        unpacked.layers.append(_layer(keys, values))
        layers[i] = cache.layers[i] = None  # free it now: memory never holds both
    return unpacked
