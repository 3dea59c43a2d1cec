"""Decode steps on a CPU in which all responses to a prompt read one copy of its KV cache, with little padding.

Attention in a decode step is bound by memory traffic, and so is the removal of finished rows. With a copy of the prompt
per response, most of that traffic is the same k times over. And in dialogues, the longest prompt has two to three times
the mean length.

Shapes: R rows, P prompts, S the most rows of one prompt, L prompt length, T new tokens, H key heads, G query heads per
key head, D head size.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import count
from typing import Any
from weakref import WeakKeyDictionary

import torch
from transformers import Cache

from raft.internals.of_torch import attention_with_mass
from raft.internals.of_transformers import attention_replaced, cache_argument
from raft.models._probes import difference, ordinary, passes
from raft.models.kv_cache import PreallocatedLayer, is_plain_kv
from raft.models.packed_attention import packs
from raft.rollout.decoding.prefill import prefill
from raft.rollout.decoding.steps import has_usual_heads

SHARED_PROMPTS = "raft_shared_prompts"
_EMPTY = -1  # a seat without a row
_MAX_PADDING = 256  # tokens in a band; reading them takes about as long as one more call of the kernel


class _Band:
    """The KV cache of prompts of similar length, with padding only up to the longest of them.

    Attributes:
        prompts: (P,), their numbers.
        layers: the two tensors (P, H, L, D) of each layer's KV cache.
    """

    def __init__(self, prompts: torch.Tensor, mask: torch.Tensor, dtype: torch.dtype) -> None:
        self.prompts, self.layers = prompts, list[tuple[torch.Tensor, torch.Tensor]]()
        self.length = int(mask[prompts].sum(-1).max())
        is_padding = mask[prompts, None, None, -self.length :] == 0
        self._mask = torch.zeros(is_padding.shape, dtype=dtype).masked_fill_(is_padding, -torch.inf)

    def seats(self, owner: torch.Tensor) -> torch.Tensor:
        """List the rows (P, S) of each prompt, with ``_EMPTY`` after them. Drop the prompts if a quarter have none.

        Args:
            owner: (R,), the prompt that each row continues.
        """
        is_own = self.prompts[:, None] == owner
        if 4 * (is_used := is_own.any(1)).sum() <= 3 * len(is_used):
            self.prompts, self._mask, is_own = self.prompts[is_used], self._mask[is_used], is_own[is_used]
            for i, (keys, values) in enumerate(self.layers):
                self.layers[i] = keys[is_used], values[is_used]
        rows = torch.arange(len(owner)).where(is_own, _EMPTY).sort(descending=True).values
        return rows[:, : max(is_own.sum(1).tolist(), default=0)]

    def attend(self, layer: int, query: torch.Tensor, scaling: float | None) -> tuple[torch.Tensor, torch.Tensor]:
        """Map the queries of all seats (P * H * S, G, D) to their outputs, and their attention mass (P * H * S, G)."""
        keys, values = self.layers[layer]
        grouped = query.view(*keys.shape[:2], -1, query.shape[2])
        output, mass = attention_with_mass(grouped, keys, values, self._mask, scaling)
        return output.reshape(query.shape), mass.reshape(query.shape[:2])


def _similar_lengths(lengths: Sequence[int]) -> list[list[int]]:
    """Divide the numbers of prompts into bands."""
    bands, padding = list[list[int]](), 0
    for number in sorted(range(len(lengths)), key=lambda i: -lengths[i]):
        if bands and (padding := padding + lengths[bands[-1][0]] - lengths[number]) <= _MAX_PADDING:
            bands[-1].append(number)
        else:
            bands.append([number])
            padding = 0
    return bands


class SharedPromptDecoder:
    """A :class:`raft.rollout.decoding.steps.Decoder` whose rows cache only their own tokens; it empties ``cache``.

    Arguments as for :class:`raft.rollout.decoding.steps.EagerDecoder`.
    """

    compacts_below = 15 / 16

    def __init__(self, model: Any, cache: Cache, rows: torch.Tensor, mask: torch.Tensor, max_new_tokens: int) -> None:
        lengths, layers = mask.sum(-1), list[Any](cache.layers)
        self._model, self._position, self._owner = model, lengths[rows] - 1, rows
        dtype = layers[0].keys.dtype
        self._bands = [_Band(torch.tensor(prompts), mask, dtype) for prompts in _similar_lengths(lengths.tolist())]
        self._cache = Cache(layers=[])
        cache.layers.clear()
        while layers:
            keys, values = (layer := layers.pop(0)).keys, layer.values
            for band in self._bands:
                band.layers.append((keys[band.prompts, :, -band.length :], values[band.prompts, :, -band.length :]))
            self._cache.layers.append(PreallocatedLayer(keys[:, :, :0], values[:, :, :0], rows, max_new_tokens))
        self._num_heads = keys.shape[1]
        self._arrange()

    def step(self, tokens: torch.Tensor) -> torch.Tensor:
        """See :class:`raft.rollout.decoding.steps.Decoder`."""
        self._position, self._layers = self._position + 1, count()
        with attention_replaced(self._model.config, SHARED_PROMPTS, self._attend):
            return self._model(
                input_ids=tokens[:, None],
                position_ids=self._position[:, None],
                **cache_argument(self._model, self._cache),
                use_cache=True,
            ).logits[:, -1]

    def keep(self, rows: torch.Tensor) -> None:
        """See :class:`raft.rollout.decoding.steps.Decoder`."""
        self._cache.batch_select_indices(rows)
        self._position, self._owner = self._position[rows], self._owner[rows]
        self._arrange()

    def _arrange(self) -> None:
        """Give each head of each row a seat at its prompt, so that one gather serves all bands, and one returns."""
        seats = {band: rows for band in self._bands if (rows := band.seats(self._owner)).numel()}
        heads = torch.arange(self._num_heads)[:, None]
        numbers = [(rows[:, None] * self._num_heads + heads).flatten() for rows in seats.values()]  # negative if empty
        self._bands, self._sizes, seated = [*seats], [*map(len, numbers)], torch.cat(numbers)
        self._to_seats = seated.clamp(min=0)
        self._from_seats = seated.argsort()[-len(self._owner) * self._num_heads :]

    def _attend(
        self,
        module: torch.nn.Module,
        query: torch.Tensor,
        key: torch.Tensor,
        value: torch.Tensor,
        attention_mask: torch.Tensor | None,
        scaling: float | None = None,
        **options: Any,
    ) -> tuple[torch.Tensor, None]:
        """Attend with queries (R, H * G, 1, D) to the layer's prompts, and to each row's own (R, H, T, D)."""
        layer, (num_rows, num_heads, _, size) = next(self._layers), query.shape
        query = query.reshape(num_rows, key.shape[1], -1, size)
        output, own_mass = attention_with_mass(query, key, value, None, scaling)
        seated = query.flatten(0, 1).index_select(0, self._to_seats).split(self._sizes)
        parts = [band.attend(layer, one, scaling) for band, one in zip(self._bands, seated, strict=True)]
        of_prompt, mass = (
            torch.cat(part).index_select(0, self._from_seats).unflatten(0, query.shape[:2])
            for part in zip(*parts, strict=True)
        )
        joined = output.float().lerp_(of_prompt.float(), (mass - own_mass).sigmoid_()[..., None])
        return joined.to(query.dtype).reshape(num_rows, 1, num_heads, -1), None


def can_share_prompts(model: Any) -> bool:
    """Whether :class:`SharedPromptDecoder` gives a model in eval mode the logits of a plain pass; tested once."""
    if model.get_input_embeddings().weight.device.type != "cpu":
        return False
    if model not in _CAN_SHARE:
        _CAN_SHARE[model] = packs(model) and _matches_plain_pass(model)
    return _CAN_SHARE[model]


_CAN_SHARE: WeakKeyDictionary[Any, bool] = WeakKeyDictionary()


@torch.no_grad()
def _matches_plain_pass(model: Any) -> bool:
    text, other = ordinary(model, [[4, 5, 6, 7, 8], [9, 10, 11, 12]])
    _, cache, mask = prefill(model, [text[:3], other], 0)
    if not (is_plain_kv(cache) and has_usual_heads(model.config.get_text_config(), cache)):
        return False
    decoder = SharedPromptDecoder(model, cache, torch.tensor([1, 0, 0]), mask, 2)

    def test() -> str:
        logits = [decoder.step(torch.tensor([*other[:2], token]))[-1] for token in text[3:]]
        return difference(torch.stack(logits), model(input_ids=torch.tensor([text]), use_cache=False).logits[0, -2:])

    return passes(model, "sampling with shared prompts", test)
