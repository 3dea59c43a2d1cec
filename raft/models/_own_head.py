"""Find an output layer that a model's files have, although its config.json calls it tied to the embeddings."""

from __future__ import annotations

import re

import torch
from safetensors import safe_open

from raft.models._weight_files import weight_files
from raft.models.weights import shapes

_HEAD, _EMBEDDING = re.compile(r"(^|\.)lm_head\.weight$"), re.compile(r"(^|\.)(embed_tokens|wte)\.weight$")
_NUM_ROWS = 64  # at each end: added tokens stand last


def has_own_head(name: str) -> bool:
    """Whether the files have both tensors, with other values. This reads only a few rows."""
    found = [(tensor, file) for file in weight_files(name) for tensor in shapes(file)]
    ends = []
    for pattern in (_HEAD, _EMBEDDING):
        matches = [(tensor, file) for tensor, file in found if pattern.search(tensor)]
        if len(matches) != 1:
            return False
        with safe_open(matches[0][1], "pt") as opened:
            rows = opened.get_slice(matches[0][0])
            ends.append(torch.cat([rows[:_NUM_ROWS], rows[max(0, rows.get_shape()[0] - _NUM_ROWS) :]]))
    head, embedding = ends
    return (head.shape, head.dtype) == (embedding.shape, embedding.dtype) and not torch.equal(head, embedding)
