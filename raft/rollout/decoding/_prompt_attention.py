"""Attention for decode steps on a CPU, in which all responses to a prompt read one copy of its KV cache.

Attention in a decode step is bound by memory traffic. With a copy of the prompt per response, most of that traffic is
the same k times over. And in dialogues, the longest prompt has two to three times the mean length, so prompts are
stored in bands of similar length.

Shapes: R rows, P prompts, S the most rows of one prompt, L prompt length, T new tokens, H key heads, G query heads per
key head, D head size.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial
from itertools import count
from typing import Any

import torch
from transformers import Cache

from raft.internals.of_torch import attention_with_mass
from raft.internals.of_transformers import attention_replaced

SHARED_PROMPTS = "raft_shared_prompts"
_EMPTY = -1  # a seat without a row
_MAX_PADDING = 256  # tokens in a band; reading them takes about as long as one more call of the kernel


class _Band:
    """The KV cache of prompts of similar length, with padding only up to the longest of them.

    Attributes:
        lengths: of each prompt, by its number.
        layers: the two tensors (P, H, L, D) of each layer's KV cache; empty until the band is first read.
    """

    def __init__(self, lengths: dict[int, int]) -> None:
        self.lengths, self.width = lengths, max(lengths.values())
        self.layers = list[tuple[torch.Tensor, torch.Tensor]]()
        self._mask: torch.Tensor | None = None

    def keep(self, needed: Collection[int]) -> None:
        """Drop the other prompts, once they are a quarter of the band and so justify the copy."""
        places = [place for place, prompt in enumerate(self.lengths) if prompt in needed]
        if 4 * len(places) <= 3 * len(self.lengths):
            self.lengths = {prompt: length for prompt, length in self.lengths.items() if prompt in needed}
            self._mask = None
            for i, (keys, values) in enumerate(self.layers):
                self.layers[i] = keys[places], values[places]

    def seats(self, owners: torch.Tensor) -> torch.Tensor:
        """List the rows (P, S) of each prompt, with ``_EMPTY`` after them, from the prompt (R,) of each row."""
        is_own = torch.tensor([*self.lengths])[:, None] == owners
        rows = torch.arange(len(owners)).where(is_own, _EMPTY).sort(descending=True).values
        return rows[:, : int(is_own.sum(1).max())]

    def attend(self, layer: int, query: torch.Tensor, scaling: float | None) -> tuple[torch.Tensor, torch.Tensor]:
        """Map the queries of all seats (P * H * S, G, D) to their outputs, and their attention mass (P * H * S, G)."""
        keys, values = self.layers[layer]
        if self._mask is None:
            is_padding = torch.arange(self.width, 0, -1) > torch.tensor([*self.lengths.values()]).view(-1, 1, 1, 1)
            self._mask = torch.zeros_like(is_padding, dtype=keys.dtype).masked_fill_(is_padding, -torch.inf)
        grouped = query.view(*keys.shape[:2], -1, query.shape[2])
        output, mass = attention_with_mass(grouped, keys, values, self._mask, scaling)
        return output.reshape(query.shape), mass.reshape(query.shape[:2])


def _in_bands(lengths: Mapping[int, int]) -> list[_Band]:
    """Divide prompts into bands, given their lengths by number."""
    bands, padding = list[list[int]](), 0
    for number in sorted(lengths, key=lambda i: -lengths[i]):
        if bands and (padding := padding + lengths[bands[-1][0]] - lengths[number]) <= _MAX_PADDING:
            bands[-1].append(number)
        else:
            bands.append([number])
            padding = 0
    return [_Band({number: lengths[number] for number in band}) for band in bands]


class PromptAttention:
    """Holds the KV caches of prompts, and attends to them for rows that cache only their own tokens.

    The shapes of a step, and thus its rounding, depend only on the calls of :meth:`add` and :meth:`keep`, and on that
    step's rows. A restart can therefore repeat these calls without running the model.

    Attributes:
        newest: the numbers of the prompts that were added last.
    """

    def __init__(self) -> None:
        self.newest = range(0)
        self._bands = list[_Band]()
        self._unread: dict[range, Callable[[], Cache]] = {}
        self._owners = list[int]()  # for which the seats are arranged

    def add(self, lengths: Sequence[int], cache: Callable[[], Cache]) -> None:
        """Add prompts. The next step asks for their left-padded ``cache``, and empties it."""
        self.newest = range(self.newest.stop, self.newest.stop + len(lengths))
        self._bands += _in_bands(dict(zip(self.newest, lengths, strict=True)))
        self._unread[self.newest] = cache

    def keep(self, needed: set[int]) -> None:
        """Declare that no other prompts will be read again."""
        for band in self._bands:
            band.keep(needed)
        self._bands, self._owners = [band for band in self._bands if band.lengths], []
        self._unread = {numbers: cache for numbers, cache in self._unread.items() if not needed.isdisjoint(numbers)}

    def of_step(
        self, model: Any, owners: Sequence[int], own_mask: torch.Tensor | None = None
    ) -> AbstractContextManager[None]:
        """Replace the attention of a model for one decode step.

        Args:
            owners: the prompt that each row continues.
            own_mask: (R, 1, 1, T), additive, if the rows have different numbers of own tokens.
        """
        while self._unread:
            numbers, cache = self._unread.popitem()
            self._read(numbers, cache().layers)
        if self._owners != owners:
            self._owners = [*owners]
            self._arrange(torch.tensor(owners))
        return attention_replaced(model.config, SHARED_PROMPTS, partial(self._attend, count(), own_mask))

    def _read(self, numbers: range, layers: list[Any]) -> None:
        """Move a prefill's KV cache into its bands layer by layer, so that memory never holds both."""
        places = {band: [*map(numbers.index, band.lengths)] for band in self._bands if min(band.lengths) in numbers}
        while layers:
            layer = layers.pop(0)
            for band, rows in places.items():
                band.layers.append((layer.keys[rows, :, -band.width :], layer.values[rows, :, -band.width :]))

    def _arrange(self, owners: torch.Tensor) -> None:
        """Give each head of each row a seat at its prompt, so that one gather serves all bands, and one returns."""
        seats = {band: rows for band in self._bands if (rows := band.seats(owners)).numel()}
        num_heads = self._bands[0].layers[0][0].shape[1]
        heads = torch.arange(num_heads)[:, None]
        numbers = [(rows[:, None] * num_heads + heads).flatten() for rows in seats.values()]  # negative if empty
        self._seated, self._sizes, seated = [*seats], [*map(len, numbers)], torch.cat(numbers)
        self._to_seats = seated.clamp(min=0)
        self._from_seats = seated.argsort()[-len(owners) * num_heads :]

    def _attend(
        self,
        layers: Iterator[int],
        own_mask: torch.Tensor | None,
        module: torch.nn.Module,
        query: torch.Tensor,
        key: torch.Tensor,
        value: torch.Tensor,
        attention_mask: torch.Tensor | None,
        scaling: float | None = None,
        **options: Any,
    ) -> tuple[torch.Tensor, None]:
        """Attend with queries (R, H * G, 1, D) to the layer's prompts, and to each row's own (R, H, T, D)."""
        layer, (num_rows, num_heads, _, size) = next(layers), query.shape
        query = query.reshape(num_rows, key.shape[1], -1, size)
        output, own_mass = attention_with_mass(query, key, value, own_mask, scaling)
        seated = query.flatten(0, 1).index_select(0, self._to_seats).split(self._sizes)
        parts = [band.attend(layer, one, scaling) for band, one in zip(self._seated, seated, strict=True)]
        of_prompt, mass = (
            torch.cat(part).index_select(0, self._from_seats).unflatten(0, query.shape[:2])
            for part in zip(*parts, strict=True)
        )
        joined = output.float().lerp_(of_prompt.float(), (mass - own_mass).sigmoid_()[..., None])
        return joined.to(query.dtype).reshape(num_rows, 1, num_heads, -1), None
