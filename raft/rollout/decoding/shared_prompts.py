"""Decode steps on a CPU in which all responses to a prompt read one copy of its KV cache.

Attention in a decode step is bound by memory traffic, and so is the removal of finished rows. With a copy of the prompt
per response, most of that traffic is the same k times over.

Shapes: R rows, P prompts, S the most rows of one prompt, L prompt length, T new tokens, H key heads, G query heads per
key head, D head size.
"""

from __future__ import annotations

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


class SharedPromptDecoder:
    """A :class:`raft.rollout.decoding.steps.Decoder` whose rows cache only their own tokens; it empties ``cache``.

    Arguments as for :class:`raft.rollout.decoding.steps.EagerDecoder`.
    """

    compacts_below = 15 / 16

    def __init__(self, model: Any, cache: Cache, rows: torch.Tensor, mask: torch.Tensor, max_new_tokens: int) -> None:
        self._model, self._position = model, mask.sum(-1)[rows] - 1
        self._prompts: list[tuple[torch.Tensor, torch.Tensor]] = []
        while cache.layers:
            layer: Any = cache.layers.pop(0)
            self._prompts.append((layer.keys.contiguous(), layer.values.contiguous()))
        empty = [(keys[:, :, :0], values[:, :, :0]) for keys, values in self._prompts]
        self._cache = Cache(layers=[PreallocatedLayer(*layer, rows, max_new_tokens) for layer in empty])
        self._mask = torch.zeros(mask.shape).masked_fill_(mask == 0, -torch.inf)[:, None, None]
        self._arrange(rows)

    def step(self, tokens: torch.Tensor) -> torch.Tensor:
        """See :class:`raft.rollout.decoding.steps.Decoder`."""
        self._position, self._layers = self._position + 1, iter(self._prompts)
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
        self._position = self._position[rows]
        self._arrange(self._owner[rows])

    def _arrange(self, owner: torch.Tensor) -> None:
        """Give each row a seat among those of its prompt, and drop the prompts if half of them have no row left."""
        used, renumbered = owner.unique(return_inverse=True)
        if 2 * len(used) <= len(self._mask):
            self._prompts = [(keys[used], values[used]) for keys, values in self._prompts]
            self._mask, owner = self._mask[used], renumbered
        self._owner, self._seat = owner, (owner[:, None] == owner).tril(-1).sum(1)
        self._num_seats = int(self._seat.max()) + 1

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
        prompt_key, prompt_value = next(self._layers)
        num_rows, num_heads, _, size = query.shape
        query = query.reshape(num_rows, key.shape[1], -1, size)
        of_prompt, mass = attention_with_mass(self._by_prompt(query), prompt_key, prompt_value, self._mask, scaling)
        output, own_mass = attention_with_mass(query, key, value, None, scaling)
        output.lerp_(self._by_row(of_prompt), (self._by_row(mass) - own_mass).sigmoid_()[..., None])
        return output.reshape(num_rows, 1, num_heads, -1), None

    def _by_prompt(self, rows: torch.Tensor) -> torch.Tensor:
        """(R, H, G, X) -> (P, H, S * G, X), with zeros in the empty seats."""
        seats = rows.new_zeros(len(self._mask), rows.shape[1], self._num_seats, *rows.shape[2:])
        seats[self._owner, :, self._seat] = rows
        return seats.flatten(2, 3)

    def _by_row(self, seats: torch.Tensor) -> torch.Tensor:
        """(P, H, S * G, X) -> (R, H, G, X)."""
        return seats.unflatten(2, (self._num_seats, -1))[self._owner, :, self._seat]


def can_share_prompts(model: Any) -> bool:
    """Whether :class:`SharedPromptDecoder` gives a model in eval mode the logits of a plain pass; tested once.

    It needs fp32: in bf16, the two parts of its attention would be rounded before they are joined.
    """
    weight = model.get_input_embeddings().weight
    if weight.device.type != "cpu" or weight.dtype != torch.float32:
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
