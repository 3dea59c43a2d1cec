"""Decoders: each takes the last token of every row of a batch, and returns the logits of the next token.

All give the same results up to rounding. The model and the device decide which one is used:

* :class:`EagerDecoder` appends to a preallocated KV cache and attends to its filled part.
* :class:`JoinedDecoder`, :class:`GroupedDecoder` and :class:`UncachedDecoder` are for models with more state than a KV
  cache, such as recurrent ones. :func:`decoder_kind` chooses the fastest that works.
* :class:`LongRopeDecoder` is for responses that cross the original context of a model with LongRoPE.

``raft.rollout.decoding.shared_prompts`` has two more decoders for several responses per prompt on a CPU. A GPU uses
these decoders only for models that cannot use ``raft.rollout.decoding.slots``.

A *row* is one response in the batch. A constructor's ``rows`` lists the prompt that each row continues, such as
[0, 0, 1, 1] for two responses to each of two prompts. In ``keep(rows)``, it lists the rows that stay in the batch.

Shapes: R rows, P prompts, L cache length, V vocabulary.
"""

import sys
from collections.abc import Sequence
from typing import Any, Protocol
from weakref import WeakKeyDictionary

import torch
from transformers import Cache

from raft.core import distributed
from raft.core.internals.of_transformers import (
    accepted_arguments,
    cache_argument,
    cache_of,
)
from raft.core.memory import is_out_of_memory
from raft.models.kv_cache import expand_with_capacity, kv_heads
from raft.rollout.decoding.prefill import prefill, prefill_by_length, reporting_progress, shared_prefix_length

Prompts = Sequence[Sequence[int]]


class Decoder(Protocol):
    """A batch of unfinished responses.

    Attributes:
        compacts_below: the fraction of running rows at which the caller removes the finished rows with :meth:`keep`.
            With 7/8, a batch of 64 rows shrinks once 8 of them have finished.
    """

    compacts_below: float

    def step(self, tokens: torch.Tensor) -> torch.Tensor:
        """Append one token (R,) to each row and return the logits (R, V) of the next."""
        ...

    def keep(self, rows: torch.Tensor) -> None:
        """Continue with only these rows, in this order. CPU decoders also accept repeated rows."""
        ...


class EagerDecoder:
    """Decodes in a KV cache with preallocated capacity.

    Args:
        model: a causal language model in eval mode.
        cache: filled by the prefill.
        rows: (R,), the prompt that each row continues.
        mask: attention mask (P, L) of the left-padded prompts.
        max_new_tokens: capacity to add.
    """

    compacts_below = 7 / 8

    def __init__(self, model: Any, cache: Cache, rows: torch.Tensor, mask: torch.Tensor, max_new_tokens: int) -> None:
        self._model, self._cache = model, expand_with_capacity(cache, rows, max_new_tokens)
        self._mask = mask[rows]
        self._position = self._mask.sum(-1) - 1

    def step(self, tokens: torch.Tensor) -> torch.Tensor:
        """See :class:`Decoder`."""
        self._mask = torch.cat([self._mask, self._mask.new_ones(len(self._mask), 1)], dim=1)
        self._position = self._position + 1
        return self._model(
            input_ids=tokens[:, None],
            attention_mask=self._mask,
            position_ids=self._position[:, None],
            **cache_argument(self._model, self._cache),
            use_cache=True,
        ).logits[:, -1]

    def keep(self, rows: torch.Tensor) -> None:
        """See :class:`Decoder`."""
        self._cache.batch_select_indices(rows)
        self._mask, self._position = self._mask[rows], self._position[rows]


def has_usual_heads(config: Any, cache: Cache) -> bool:
    """Whether the KV cache has the shape that the configuration states, without ALiBi, which needs another mask.

    Multi-query and latent attention may cache other shapes.
    """
    layers: Any = cache.layers
    tensors = (tensor for layer in layers for tensor in (layer.keys, layer.values))
    shapes = {tuple(tensor.shape[1::2]) for tensor in tensors}  # (heads, head size) of (rows, heads, tokens, head size)
    is_uniform = len(shapes) == 1 and len(layers) == config.num_hidden_layers
    return is_uniform and shapes == {kv_heads(config)} and not getattr(config, "alibi", False)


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
        model, ids, options = self._model, self._ids, accepted_arguments(self._model, logits_to_keep=1)
        if self.cache is not None:
            ids = ids[:, -1:]
            options |= cache_argument(model, self.cache)
            options |= accepted_arguments(model, position_ids=torch.full_like(ids, self._ids.shape[1] - 1))
        output = model(input_ids=ids, use_cache=self._use_cache, **options)
        self.cache = cache_of(output) if self._use_cache else None
        return output.logits[:, -1].clone()


def _groups_by_length(model: Any, texts: Prompts, *, use_cache: bool) -> list[tuple[list[int], UnpaddedRows]]:
    """Encode texts in groups of equal length, the longest first; return each group with the indices of its texts."""
    device, groups = model.get_input_embeddings().weight.device, []
    for length in sorted({len(text) for text in texts}, reverse=True):
        members = [i for i, text in enumerate(texts) if len(text) == length]
        ids = torch.tensor([[*texts[i]] for i in members], device=device)
        with reporting_progress(model, [texts[i] for i in members]):
            groups.append((members, UnpaddedRows(model, ids, use_cache=use_cache)))
    return groups


class JoinedDecoder:
    """Prefills one batch per prompt length, joins their caches, and then decodes all rows in one batch."""

    compacts_below = 7 / 8

    def __init__(self, model: Any, prompts: Prompts, rows: torch.Tensor) -> None:
        logits, self._cache, self._mask = prefill_by_length(model, prompts, shared_prefix_length(model, prompts))
        self._model, self.logits = model, logits[rows]
        self._has_attention = any(hasattr(layer, "keys") for layer in self._cache.layers)
        self.keep(rows)  # the cache has one row per prompt, which this repeats for each of the prompt's responses

    def step(self, tokens: torch.Tensor) -> torch.Tensor:
        """See :class:`Decoder`."""
        options = accepted_arguments(self._model, position_ids=self._mask.sum(1, keepdim=True))
        self._mask = torch.cat([self._mask, self._mask.new_ones(len(tokens), 1)], dim=1)
        options |= cache_argument(self._model, self._cache)
        if self._has_attention:
            options["attention_mask"] = self._mask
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
        self._groups = _groups_by_length(model, [prompts[i] for i in rows.tolist()], use_cache=self.use_cache)
        self._active = torch.arange(len(rows), device=rows.device)  # the original numbers of the rows that are kept
        # ``members`` are the row numbers of a group. argsort() undoes the grouping.
        order = torch.tensor([i for members, _ in self._groups for i in members], device=rows.device)
        self.logits = torch.cat([group.logits for _, group in self._groups])[order.argsort()]

    def step(self, tokens: torch.Tensor) -> torch.Tensor:
        """See :class:`Decoder`."""
        # A row that keep() has removed is still computed with its group, and gets the dummy token 0.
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


DecoderClass = type[JoinedDecoder] | type[GroupedDecoder]
_DECODER_OF_MODEL: WeakKeyDictionary[Any, DecoderClass] = WeakKeyDictionary()


def decoder_kind(model: Any) -> DecoderClass:
    """Choose the decoder for a model with recurrent, convolution or compressed layers. Tested once per model.

    Padding would corrupt the state of such layers, so only prompts of equal length share a prefill. The model, in eval
    mode, gets the fastest decoder whose logits equal those of a forward pass without a cache.
    """
    if model not in _DECODER_OF_MODEL:
        expected = _trial_logits(model, UncachedDecoder)
        fastest_first: list[DecoderClass] = [JoinedDecoder, GroupedDecoder]
        correct = (kind for kind in fastest_first if _matches_expected(model, kind, expected))
        kind = next(correct, UncachedDecoder)
        _DECODER_OF_MODEL[model] = kind
        if kind is not JoinedDecoder and distributed.is_main():
            how = "without a cache" if kind is UncachedDecoder else "in one batch per prompt length"
            print(f"{model.config.model_type} is sampled {how}, which is slower", file=sys.stderr)
    return _DECODER_OF_MODEL[model]


def _matches_expected(model: Any, kind: DecoderClass, expected: torch.Tensor) -> bool:
    """Whether a decoder runs on this model without an error, and gives the ``expected`` logits up to rounding."""
    try:
        errors = (_trial_logits(model, kind) - expected).norm(dim=1) / expected.norm(dim=1)
    except (RuntimeError, TypeError, ValueError, AttributeError, LookupError, StopIteration) as error:
        if is_out_of_memory(error):
            raise
        return False
    if model.get_input_embeddings().weight.dtype == torch.float32:
        return bool(errors.max() < 1e-3)
    return bool(errors.median() < 0.1)  # rounding may send single tokens to other experts


def _trial_logits(model: Any, kind: DecoderClass) -> torch.Tensor:
    """Return the logits of three decode steps on a small test batch. All token IDs below are arbitrary.

    The batch has prompts of different lengths, two rows with the same prompt, and a row that ends after the first step.
    """
    rows = torch.tensor([0, 1, 2, 0], device=model.get_input_embeddings().weight.device)
    decoder = kind(model, [[9, 5], [*range(4, 15)], [8, 7, 6, 12, 4]], rows)
    first = decoder.step(rows.flip(0) + 4)
    decoder.keep(rows[:3] + 1)  # rows 1, 2 and 3
    return torch.cat([first, decoder.step(rows[:3] + 7), decoder.step(rows[:3] + 10)]).float()


class LongRopeDecoder:
    """Decodes across the original context of a model with LongRoPE, such as Phi-3.

    Once one row exceeds that context, the model switches the whole batch to other RoPE factors, which invalidates the
    KV cache. Short and long rows therefore get separate batches, and a row that becomes long is prefilled again.

    Args:
        switch: the length of the original context, in tokens.

    Attributes:
        logits: (R, V), of the prompts.
    """

    compacts_below = 7 / 8

    def __init__(
        self, model: Any, prompts: Sequence[Sequence[int]], rows: torch.Tensor, switch: int, max_new_tokens: int
    ) -> None:
        self._model, self._switch, self._capacity, self._device = model, switch, max_new_tokens, rows.device
        self._texts = [[*prompts[i]] for i in rows.tolist()]  # each row's prompt and response so far
        self._active = [*range(len(rows))]  # the rows that are kept, as indices in _texts
        self._batches: list[tuple[list[int], EagerDecoder]] = []  # each batch's indices in _texts, and its decoder
        short = [i for i in self._active if len(self._texts[i]) <= switch]
        long = [i for i in self._active if len(self._texts[i]) > switch]
        short_logits = self._start(short)
        long_logits = self._start(long)
        self.logits = self._stacked(short_logits | long_logits)

    def step(self, tokens: torch.Tensor) -> torch.Tensor:
        """See :class:`Decoder`."""
        for i, token in zip(self._active, tokens.tolist(), strict=True):
            self._texts[i].append(token)
        self._capacity -= 1
        # Rows that have just become long leave their batches, and _start() prefills them as a new batch.
        crossing = [i for i in self._active if len(self._texts[i]) == self._switch + 1]
        self._keep_only({*self._active} - {*crossing})
        logits: dict[int, torch.Tensor] = {}
        for members, decoder in self._batches:
            last_tokens = torch.tensor([self._texts[i][-1] for i in members], device=self._device)
            logits.update(zip(members, decoder.step(last_tokens), strict=True))
        return self._stacked(logits | self._start(crossing))

    def keep(self, rows: torch.Tensor) -> None:
        """See :class:`Decoder`. The next step removes the other rows from their batches."""
        self._active = [self._active[row] for row in rows.tolist()]

    def _start(self, members: list[int]) -> dict[int, torch.Tensor]:
        """Prefill some rows as a new batch, with duplicates encoded once. Return the logits by row."""
        if not members:
            return {}
        row_of_text: dict[tuple[int, ...], int] = {}
        rows = [row_of_text.setdefault(tuple(self._texts[i]), len(row_of_text)) for i in members]
        logits, cache, mask = prefill(self._model, [*row_of_text], 0)  # any ID serves as padding
        decoder = EagerDecoder(self._model, cache, torch.tensor(rows, device=self._device), mask, self._capacity)
        self._batches.append((members, decoder))
        return {i: logits[row] for i, row in zip(members, rows, strict=True)}

    def _keep_only(self, kept: set[int]) -> None:
        """Remove all other rows from their batches, and drop the batches that become empty."""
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
