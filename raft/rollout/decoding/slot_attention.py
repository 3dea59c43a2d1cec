"""Attention over the KV cache of slots, in which each row reads only the tokens that it has.

A GPU calls a kernel that takes a length for each row, so a CUDA graph serves all lengths. A CPU attends to *runs* of
adjacent rows of similar length. A *column* is a token's place in its slot. With a sliding window, a row reads only its
last columns.

Shapes: R rows, S slots, W columns per slot, T new tokens, H key heads, G query heads per key head, D head size.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import torch

from raft.core.internals.of_torch import attention_by_length, attention_with_mass

MAX_PADDING = 256  # masked tokens per call on a CPU; attending to them takes about as long as one more call


@dataclass(frozen=True)
class SlotLayer:
    """One layer's KV cache.

    Attributes:
        keys, values: (S, H, W, D).
        window: the number of tokens that a token attends to, including itself; None: all.
    """

    keys: torch.Tensor
    values: torch.Tensor
    window: int | None

    @classmethod
    def zeros(cls, shape: tuple[int, int, int, int], like: torch.Tensor, window: int | None) -> SlotLayer:
        """Allocate a layer. It starts as zeros, because masked columns are multiplied by zero and must not be NaN."""
        slots, heads, width, size = shape
        if like.is_cuda:  # the kernels need tokens before heads
            keys, values = like.new_zeros(2, slots, width, heads, size).transpose(2, 3)
        else:
            keys, values = like.new_zeros(2, *shape)
        return cls(keys, values, window)


class Lengths:
    """The columns that each row of a decode step reads, laid out once for all layers with the same window.

    Args:
        ends: (R,), the number of filled columns of each of the first R slots.
    """

    def __init__(self, ends: torch.Tensor, layer: SlotLayer) -> None:
        starts = (ends - layer.window).clamp(min=0) if layer.window else torch.zeros_like(ends)
        if ends.is_cuda:
            self._rows = torch.arange(len(ends) + 1, dtype=torch.int32, device=ends.device)
            self._offsets, self._lengths = self._rows * layer.keys.shape[2], (ends - starts).int()
            self._offsets[:-1] += starts
            return
        self._runs = []
        for rows, columns in _runs(starts.tolist(), ends.tolist()):
            numbers = torch.arange(columns.start, columns.stop)
            mask = _additive((numbers < starts[rows, None]) | (numbers >= ends[rows, None]), layer.keys.dtype)
            self._runs.append((rows, columns, mask[:, None, None] if mask.any() else None))

    def attend(self, query: torch.Tensor, layer: SlotLayer, scaling: float | None) -> torch.Tensor:
        """Attend with one token per row. The queries and the result are (R, H * G, D)."""
        if not query.is_cuda:
            return self.attend_with_mass(query, layer, scaling)[0].reshape(query.shape)
        keys, values = (part.transpose(1, 2).flatten(0, 1) for part in (layer.keys, layer.values))
        width = layer.keys.shape[2]
        return attention_by_length(query, keys, values, self._rows, self._offsets, self._lengths, width, scaling)

    def attend_with_mass(
        self, query: torch.Tensor, layer: SlotLayer, scaling: float | None
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Attend on a CPU. Return the outputs (R, H, G, D), and the log-sum-exp (R, H, G) of the attention scores."""
        # The query heads of a group become the queries of their key head, which saves G copies of the KV cache.
        keys, values = layer.keys, layer.values
        grouped = query.unflatten(1, (keys.shape[1], -1))
        parts = [
            attention_with_mass(grouped[rows], keys[rows, :, columns], values[rows, :, columns], mask, scaling)
            for rows, columns, mask in self._runs
        ]
        outputs, masses = zip(*parts, strict=True)
        return torch.cat(outputs), torch.cat(masses)


def _runs(starts: Sequence[int], ends: Sequence[int]) -> list[tuple[slice, slice]]:
    """Divide rows into runs with at most ``MAX_PADDING`` masked tokens. Return the rows and the columns of each."""
    runs, num_needed = list[tuple[slice, slice]](), 0
    for row, (start, end) in enumerate(zip(starts, ends, strict=True)):
        if runs:
            rows, columns = runs[-1]
            first, last = min(columns.start, start), max(columns.stop, end)
            num_needed += end - start
            if (row + 1 - rows.start) * (last - first) - num_needed <= MAX_PADDING:
                runs[-1] = slice(rows.start, row + 1), slice(first, last)
                continue
        runs.append((slice(row, row + 1), slice(start, end)))
        num_needed = end - start
    return runs


def attend_in_pieces(
    query: torch.Tensor, layer: SlotLayer, slots: torch.Tensor, columns: torch.Tensor, width: int, scaling: float | None
) -> torch.Tensor:
    """Attend with several tokens per row, which are already in the KV cache.

    Args:
        query: (R, H * G, T, D).
        slots, columns: the slot (R,) of each row, and the column (R, T) of each token.
        width: the filled columns of the longest row.

    Returns:
        (R, T, H * G, D).
    """
    keys, values = layer.keys[slots, :, :width], layer.values[slots, :, :width]
    distance = columns[:, None, :, None] - torch.arange(width, device=columns.device)
    mask = _additive((distance < 0) | (distance >= (layer.window or width)), query.dtype)
    grouped = query.reshape(len(query), keys.shape[1], -1, query.shape[3])
    mask = mask.repeat(1, 1, query.shape[1] // keys.shape[1], 1)
    output = torch.nn.functional.scaled_dot_product_attention(grouped, keys, values, mask, scale=scaling)
    return output.reshape(query.shape).transpose(1, 2)


def _additive(is_masked: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    return torch.zeros_like(is_masked, dtype=dtype).masked_fill_(is_masked, -torch.inf)
