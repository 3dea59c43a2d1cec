"""Read the common beginning of prompts once, for models that cannot read them as a tree: with windows, or recurrent.

Each group of equally long prompts continues a copy of the beginning's cache. So no padding comes between the two parts,
where it would take up the window, or enter a recurrent state.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import deepcopy
from itertools import takewhile
from typing import Any
from weakref import WeakKeyDictionary

import torch

from raft.data.tokens.batching import pad_left
from raft.internals.of_transformers import accepted, cache_argument, cache_of, join_caches
from raft.models._positions import LENGTH
from raft.models._probes import difference, ordinary, passes
from raft.models.kv_cache import crosses_rope_switch
from raft.rollout.decoding._reading import reading

Prompts = Sequence[Sequence[int]]
_TOKENS_PER_PASS = 128  # that a model reads in about the time which one more forward pass takes
_CONTINUES: WeakKeyDictionary[Any, bool] = WeakKeyDictionary()


def num_to_share(model: Any, prompts: Prompts) -> int:
    """Count the first tokens of the prompts that should be read only once; 0 if that is not faster, or not right."""
    if _rotates_by_length(model.config, max(map(len, prompts))):
        return 0
    columns = zip(*(prompt[:-1] for prompt in prompts), strict=False)
    num_common = sum(1 for _ in takewhile(lambda tokens: len({*tokens}) == 1, columns))
    num_passes = len({*map(len, prompts)})
    if num_common * (len(prompts) - 1) < _TOKENS_PER_PASS * num_passes:
        return 0
    if model not in _CONTINUES:
        _CONTINUES[model] = passes(model, "reading a common beginning once", lambda: _fault(model))
    return num_common if _CONTINUES[model] else 0


def _rotates_by_length(config: Any, length: int) -> bool:
    """Whether the beginning's keys depend on the length of the whole prompt, as with LongRoPE and dynamic RoPE."""
    return crosses_rope_switch(config, length) or length > (getattr(config.get_text_config(), LENGTH, None) or length)


def read_by_length(model: Any, prompts: Prompts, num_shared: int) -> tuple[torch.Tensor, Any, torch.Tensor]:
    """Return the logits (P, V) of the prompts' last tokens, their cache, and its left-padded attention mask (P, L)."""
    device = model.get_input_embeddings().weight.device
    beginning, common = None, [[*prompts[0][:num_shared]]]
    if num_shared:
        with reading(model, common):
            beginning = _read(model, torch.tensor(common, device=device))[1]
    order, logits, caches = list[int](), list[torch.Tensor](), list[Any]()
    for length in sorted({*map(len, prompts)}, reverse=True):
        members = [i for i, prompt in enumerate(prompts) if len(prompt) == length]
        cache = deepcopy(beginning)
        if cache is not None:
            cache.reorder_cache(torch.zeros(len(members), dtype=torch.long, device=device))
        rest = torch.tensor([[*prompts[i][num_shared:]] for i in members], device=device)
        with reading(model, [prompts[i] for i in members]):
            found, cache = _read(model, rest, cache, num_shared)
        order += members
        logits.append(found)
        caches.append(cache)
    places, whole = torch.tensor(order, device=device).argsort(), join_caches(caches)
    del caches, cache  # before the next copy
    whole.reorder_cache(places)
    return torch.cat(logits)[places], whole, pad_left(prompts, 0)[1].to(device)


def _read(model: Any, ids: torch.Tensor, cache: Any = None, start: int = 0) -> tuple[torch.Tensor, Any]:
    positions = torch.arange(start, start + ids.shape[1], device=ids.device).expand_as(ids)
    options = accepted(model, logits_to_keep=1, position_ids=positions)
    if cache is not None:
        options |= cache_argument(model, cache)
    output = model(input_ids=ids, use_cache=True, **options)
    return output.logits[:, -1].clone(), cache_of(output)


@torch.no_grad()
def _fault(model: Any) -> str:
    """Some recurrent layers start from nothing whenever they get several tokens. That shows most after only two."""
    texts = ordinary(model, [[*range(4, 12), *rest] for rest in ([13, 5], [7], [9, 14])])
    logits = read_by_length(model, texts, 8)[0]
    plain = [model(input_ids=torch.tensor([text], device=logits.device), use_cache=False) for text in texts]
    return difference(logits, torch.stack([output.logits[0, -1] for output in plain]))
