"""Decode steps on a CPU in which all responses to a prompt read one copy of its KV cache, with little padding."""

from __future__ import annotations

from typing import Any
from weakref import WeakKeyDictionary

import torch
from transformers import Cache

from raft.internals.of_transformers import cache_argument
from raft.models._probes import difference, ordinary, passes
from raft.models.kv_cache import PreallocatedLayer, is_plain_kv
from raft.models.packed_attention import packs
from raft.rollout.decoding._prompt_attention import PromptAttention
from raft.rollout.decoding.prefill import prefill
from raft.rollout.decoding.steps import has_usual_heads


class SharedPromptDecoder:
    """A :class:`raft.rollout.decoding.steps.Decoder` whose rows cache only their own tokens; it empties ``cache``.

    Arguments as for :class:`raft.rollout.decoding.steps.EagerDecoder`.
    """

    compacts_below = 15 / 16

    def __init__(self, model: Any, cache: Cache, rows: torch.Tensor, mask: torch.Tensor, max_new_tokens: int) -> None:
        lengths, layers = mask.sum(-1), list[Any](cache.layers)
        self._model, self._position, self._owner = model, lengths[rows] - 1, rows
        empty = ((layer.keys[:, :, :0], layer.values[:, :, :0]) for layer in layers)
        self._cache = Cache(layers=[PreallocatedLayer(keys, values, rows, max_new_tokens) for keys, values in empty])
        self._prompts = PromptAttention()
        self._prompts.add(lengths.tolist(), lambda: cache)

    def step(self, tokens: torch.Tensor) -> torch.Tensor:
        """See :class:`raft.rollout.decoding.steps.Decoder`."""
        self._position = self._position + 1
        with self._prompts.of_step(self._model, self._owner.tolist()):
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
        self._prompts.keep({*self._owner.tolist()})


def can_share_prompts(model: Any, length: int | None = None) -> bool:
    """Whether :class:`SharedPromptDecoder` gives a model in eval mode the logits of a plain pass; tested once.

    Args:
        length: the most tokens of a prompt with its response.
    """
    if model.get_input_embeddings().weight.device.type != "cpu" or not packs(model, length):
        return False
    if model not in _CAN_SHARE:
        _CAN_SHARE[model] = _matches_plain_pass(model, length)
    return _CAN_SHARE[model]


_CAN_SHARE: WeakKeyDictionary[Any, bool] = WeakKeyDictionary()


@torch.no_grad()
def _matches_plain_pass(model: Any, length: int | None) -> bool:
    text, other = ordinary(model, [[4, 5, 6, 7, 8], [9, 10, 11, 12]])
    _, cache, mask = prefill(model, [text[:3], other], 0, length)
    if not (is_plain_kv(cache) and has_usual_heads(model.config.get_text_config(), cache)):
        return False
    decoder = SharedPromptDecoder(model, cache, torch.tensor([1, 0, 0]), mask, 2)

    def test() -> str:
        logits = [decoder.step(torch.tensor([*other[:2], token]))[-1] for token in text[3:]]
        return difference(torch.stack(logits), model(input_ids=torch.tensor([text]), use_cache=False).logits[0, -2:])

    return passes(model, "sampling with shared prompts", test)
