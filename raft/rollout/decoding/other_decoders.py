"""Decoders for models that cannot simply extend a KV cache: recurrent models, and models with LongRoPE.

Shapes: R rows, V vocabulary.
"""

import sys
from collections.abc import Sequence
from typing import Any
from weakref import WeakKeyDictionary

import torch

from raft.core import distributed
from raft.core.internals.of_transformers import accepted, cache_argument, cache_of
from raft.core.memory import is_out_of_memory
from raft.rollout.decoding.prefill import num_to_share, prefill, read_by_length, reading
from raft.rollout.decoding.steps import EagerDecoder

# ----------------------------------------------------------------------------------------------------------------------
# Decoding for models with more state than a KV cache: recurrent, convolution and compressed layers.
#
# Padding would corrupt such a state, so only prompts of equal length share a prefill. Of the three decoders below, a
# model gets the fastest whose logits equal those of a forward pass without a cache.

Prompts = Sequence[Sequence[int]]


class UnpaddedRows:
    """Rows of equal length, continued in the model's own cache or without one; ``logits`` are those of the prompts."""

    def __init__(self, model: Any, ids: torch.Tensor, *, use_cache: bool) -> None:
        self._model, self._ids, self._use_cache = model, ids, use_cache
        self.cache: Any = None
        self.logits = self._forward()

    def step(self, tokens: torch.Tensor) -> torch.Tensor:
        """Append a token to each row, and return the logits of the next."""
        self._ids = torch.cat([self._ids, tokens[:, None]], dim=1)
        return self._forward()

    def _forward(self) -> torch.Tensor:
        model, ids, options = self._model, self._ids, accepted(self._model, logits_to_keep=1)
        if self.cache is not None:
            ids = ids[:, -1:]
            options |= cache_argument(model, self.cache)
            options |= accepted(model, position_ids=torch.full_like(ids, self._ids.shape[1] - 1))
        output = model(input_ids=ids, use_cache=self._use_cache, **options)
        self.cache = cache_of(output) if self._use_cache else None
        return output.logits[:, -1].clone()


def _prefill_by_length(model: Any, texts: Prompts, *, use_cache: bool) -> list[tuple[list[int], UnpaddedRows]]:
    """Encode texts in groups of equal length, the longest first; return each group with the indices of its texts."""
    device, groups = model.get_input_embeddings().weight.device, []
    for length in sorted({len(text) for text in texts}, reverse=True):
        members = [i for i, text in enumerate(texts) if len(text) == length]
        ids = torch.tensor([[*texts[i]] for i in members], device=device)
        with reading(model, [texts[i] for i in members]):
            groups.append((members, UnpaddedRows(model, ids, use_cache=use_cache)))
    return groups


class JoinedDecoder:
    """Decodes all rows in one batch, from one prefill per prompt: each row has its state and a left-padded KV cache."""

    compacts_below = 7 / 8

    def __init__(self, model: Any, prompts: Prompts, rows: torch.Tensor) -> None:
        logits, self._cache, self._mask = read_by_length(model, prompts, num_to_share(model, prompts))
        self._model, self.logits = model, logits[rows]
        self._has_attention = any(hasattr(layer, "keys") for layer in self._cache.layers)
        self.keep(rows)

    def step(self, tokens: torch.Tensor) -> torch.Tensor:
        """See :class:`Decoder`."""
        options = accepted(self._model, position_ids=self._mask.sum(1, keepdim=True))
        self._mask = torch.cat([self._mask, self._mask.new_ones(len(tokens), 1)], dim=1)
        options |= cache_argument(self._model, self._cache) | (
            {"attention_mask": self._mask} if self._has_attention else {}
        )
        return self._model(input_ids=tokens[:, None], use_cache=True, **options).logits[:, -1]

    def keep(self, rows: torch.Tensor) -> None:
        """See :class:`Decoder`."""
        self._cache.reorder_cache(rows)
        self._mask = self._mask[rows]


class GroupedDecoder:
    """Decodes one batch per prompt length. A batch keeps running until all of its rows have ended."""

    compacts_below = 7 / 8
    use_cache = True

    def __init__(self, model: Any, prompts: Prompts, rows: torch.Tensor) -> None:
        self._groups = _prefill_by_length(model, [prompts[i] for i in rows.tolist()], use_cache=self.use_cache)
        self._active = torch.arange(len(rows), device=rows.device)
        order = torch.tensor([i for members, _ in self._groups for i in members], device=rows.device)
        self.logits = torch.cat([group.logits for _, group in self._groups])[order.argsort()]

    def step(self, tokens: torch.Tensor) -> torch.Tensor:
        """See :class:`Decoder`."""
        all_tokens = tokens.new_zeros(len(self.logits)).index_copy_(0, self._active, tokens)
        logits = torch.empty_like(self.logits)
        for members, group in self._groups:
            logits[members] = group.step(all_tokens[members])
        return logits[self._active]

    def keep(self, rows: torch.Tensor) -> None:
        """See :class:`Decoder`."""
        self._active = self._active[rows]
        active = set(self._active.tolist())
        self._groups = [(members, group) for members, group in self._groups if active.intersection(members)]


class UncachedDecoder(GroupedDecoder):
    """Runs the whole sequence through the model again for each token."""

    use_cache = False


Kind = type[JoinedDecoder] | type[GroupedDecoder]
_KINDS: WeakKeyDictionary[Any, Kind] = WeakKeyDictionary()


def decoder_kind(model: Any) -> Kind:
    """Find the fastest decoder that gives correct logits for a model in eval mode. Tested once per model."""
    if model not in _KINDS:
        expected, kinds = _trial(model, UncachedDecoder), list[Kind]([JoinedDecoder, GroupedDecoder])
        _KINDS[model] = kind = next(
            (kind for kind in kinds if _matches_expected(model, kind, expected)), UncachedDecoder
        )
        if kind is not JoinedDecoder and distributed.is_main():
            how = "without a cache" if kind is UncachedDecoder else "in one batch per prompt length"
            print(f"{model.config.model_type} is sampled {how}, which is slower", file=sys.stderr)
    return _KINDS[model]


def _matches_expected(model: Any, kind: Kind, expected: torch.Tensor) -> bool:
    try:
        errors = (_trial(model, kind) - expected).norm(dim=1) / expected.norm(dim=1)
    except (RuntimeError, TypeError, ValueError, AttributeError, LookupError, StopIteration) as error:
        if is_out_of_memory(error):
            raise
        return False
    if model.get_input_embeddings().weight.dtype == torch.float32:
        return bool(errors.max() < 1e-3)
    return bool(errors.median() < 0.1)  # rounding may send single tokens to other experts


def _trial(model: Any, kind: Kind) -> torch.Tensor:
    """Return the logits of three decode steps, in which most rows are padded, one is repeated and one ends."""
    rows = torch.tensor([0, 1, 2, 0], device=model.get_input_embeddings().weight.device)
    decoder = kind(model, [[9, 5], [*range(4, 15)], [8, 7, 6, 12, 4]], rows)
    first = decoder.step(rows.flip(0) + 4)
    decoder.keep(rows[:3] + 1)
    return torch.cat([first, decoder.step(rows[:3] + 7), decoder.step(rows[:3] + 10)]).float()


# ----------------------------------------------------------------------------------------------------------------------
# Decoding across the original context of a model with LongRoPE, such as Phi-3.
#
# Once one row exceeds the original context, such a model switches the whole batch to other RoPE factors, which
# invalidates the KV cache. Here, every row gets the logits that it would get in a batch of its own.


class LongRopeDecoder:
    """Decodes short and long rows in separate batches. A row that outgrows ``switch`` is prefilled again.

    Args:
        switch: see :func:`raft.models.config_json.rope_switch`.

    Attributes:
        logits: (R, V), of the prompts.
    """

    compacts_below = 7 / 8

    def __init__(
        self, model: Any, prompts: Sequence[Sequence[int]], rows: torch.Tensor, switch: int, max_new_tokens: int
    ) -> None:
        self._model, self._switch, self._capacity, self._device = model, switch, max_new_tokens, rows.device
        self._texts = [[*prompts[i]] for i in rows.tolist()]
        self._active = [*range(len(rows))]
        self._batches: list[tuple[list[int], EagerDecoder]] = []
        short = [i for i in self._active if len(self._texts[i]) <= switch]
        long = [i for i in self._active if len(self._texts[i]) > switch]
        self.logits = self._stacked(self._start(short) | self._start(long))

    def step(self, tokens: torch.Tensor) -> torch.Tensor:
        """See :class:`raft.rollout.decoding.steps.Decoder`."""
        for i, token in zip(self._active, tokens.tolist(), strict=True):
            self._texts[i].append(token)
        self._capacity -= 1
        crossing = [i for i in self._active if len(self._texts[i]) == self._switch + 1]
        self._keep_only({*self._active} - {*crossing})
        logits: dict[int, torch.Tensor] = {}
        for members, decoder in self._batches:
            last_tokens = torch.tensor([self._texts[i][-1] for i in members], device=self._device)
            logits.update(zip(members, decoder.step(last_tokens), strict=True))
        return self._stacked(logits | self._start(crossing))

    def keep(self, rows: torch.Tensor) -> None:
        """See :class:`raft.rollout.decoding.steps.Decoder`. The next step removes the other rows from their batches."""
        self._active = [self._active[row] for row in rows.tolist()]

    def _start(self, members: list[int]) -> dict[int, torch.Tensor]:
        """Prefill some rows as a new batch, with duplicates encoded once. Return the logits by row."""
        if not members:
            return {}
        row_of_text: dict[tuple[int, ...], int] = {}
        rows = [row_of_text.setdefault(tuple(self._texts[i]), len(row_of_text)) for i in members]
        logits, cache, mask = prefill(self._model, [*row_of_text], 0)
        decoder = EagerDecoder(self._model, cache, torch.tensor(rows, device=self._device), mask, self._capacity)
        self._batches.append((members, decoder))
        return {i: logits[row] for i, row in zip(members, rows, strict=True)}

    def _keep_only(self, kept: set[int]) -> None:
        batches = []
        for members, decoder in self._batches:
            kept_rows = [row for row, i in enumerate(members) if i in kept]
            if not kept_rows:
                continue
            if len(kept_rows) < len(members):
                decoder.keep(torch.tensor(kept_rows, device=self._device))
            batches.append(([members[row] for row in kept_rows], decoder))
        self._batches = batches

    def _stacked(self, logits: dict[int, torch.Tensor]) -> torch.Tensor:
        return torch.stack([logits[i] for i in self._active])
