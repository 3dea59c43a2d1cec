"""Prefill: encode prompts, for the logits of their next tokens and the KV cache that decoding continues.

Shapes: P prompts, L the longest one's length, V vocabulary.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from transformers import Cache, DynamicLayer

from raft.data.tokens.batching import pad_left
from raft.data.tokens.prefix_tree import paths_of, prefix_tree
from raft.internals.of_transformers import cache_of
from raft.models.packed_attention import attention_along, packs

Encoded = tuple[torch.Tensor, Cache, torch.Tensor]
"""The logits (P, V) of the prompts' last tokens, the KV cache, and its left-padded attention mask (P, L)."""


def prefill(model: Any, prompts: Sequence[Sequence[int]], pad_token_id: int) -> Encoded:
    """Encode prompts."""
    if packs(model):
        return _packed(model, prompts)
    device = model.get_input_embeddings().weight.device
    input_ids, mask = (tensor.to(device) for tensor in pad_left(prompts, pad_token_id))
    positions = (mask.cumsum(-1) - 1).clamp(min=0)
    output = model(input_ids=input_ids, attention_mask=mask, position_ids=positions, use_cache=True, logits_to_keep=1)
    return output.logits[:, -1], cache_of(output), mask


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
    with attention_along(model, [piece.segment for piece in pieces]):
        output = model(
            input_ids=torch.tensor([tokens], device=device),
            position_ids=torch.tensor([positions], device=device),
            use_cache=True,
            logits_to_keep=columns[:, -1],
        )
    return output.logits[0], _unpacked(cache_of(output), columns), mask


def _unpacked(cache: Cache, columns: torch.Tensor) -> Cache:
    """The KV cache of every prompt, (P, L), from that of a packed row, which is emptied."""
    unpacked, layers = Cache(layers=[]), list[Any](cache.layers)
    for i, packed in enumerate(layers):
        layer = DynamicLayer()
        layer.lazy_initialization(packed.keys, packed.values)
        layer.keys, layer.values = (part[0][:, columns].transpose(0, 1) for part in (packed.keys, packed.values))
        unpacked.layers.append(layer)
        layers[i] = cache.layers[i] = None  # free it now: memory never holds both
    return unpacked
