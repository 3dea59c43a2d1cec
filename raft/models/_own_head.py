"""Find an output layer that a model's files have, although its config.json calls it tied to the embeddings."""

from __future__ import annotations

import re

import torch
from safetensors import safe_open

from raft.models._weight_files import weight_files
from raft.models.weights import shapes

_HEAD, _EMBEDDING = re.compile(r"(^|\.)lm_head\.weight$"), re.compile(r"(^|\.)(embed_tokens|wte)\.weight$")
_NUM_ROWS = 4096  # that are read at a time


def has_own_head(name: str) -> bool:
    """Whether the files have both tensors, with other values."""
    found = [(tensor, file, shape) for file in weight_files(name) for tensor, shape in shapes(file).items()]
    heads, embeddings = ([one for one in found if pattern.search(one[0])] for pattern in (_HEAD, _EMBEDDING))
    if (len(heads), len(embeddings)) != (1, 1) or heads[0][2] != embeddings[0][2]:
        return False
    (head, head_file, (num_rows, *_)), (embedding, embedding_file, _) = heads[0], embeddings[0]
    with safe_open(head_file, "pt") as first, safe_open(embedding_file, "pt") as second:
        ours, theirs = first.get_slice(head), second.get_slice(embedding)
        parts = (slice(start, min(start + _NUM_ROWS, num_rows)) for start in range(0, num_rows, _NUM_ROWS))
        return any(_differ(ours[part], theirs[part]) for part in parts)


def _differ(one: torch.Tensor, other: torch.Tensor) -> bool:
    """A rounded copy does not differ. A quantised tensor cannot be compared."""
    if not all(tensor.is_floating_point() and tensor.itemsize > 1 for tensor in (one, other)):
        return False
    narrower = min(one.dtype, other.dtype, key=lambda dtype: dtype.itemsize)
    return not torch.equal(one.to(narrower), other.to(narrower))
