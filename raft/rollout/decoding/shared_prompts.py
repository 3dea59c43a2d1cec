"""Decode steps on a CPU in which the responses to a prompt share its KV cache, and equal responses share a row.

:class:`SharedPromptDecoder` shares the KV cache through :class:`PromptAttention`. :class:`BranchingDecoder` wraps a
decoder to share rows.

Attention in a decode step is memory-bound. With a copy of the prompt for each of k responses, a step reads the same
data k times. Here, a row attends separately to its prompt's single KV cache and to its own tokens. The two outputs are
then merged by their log-sum-exp (``lse``), which ``attention_with_mass`` returns with each.

* A row's *owner* is the prompt that the row continues.
* A *band* stores prompts of similar length together, to save padding.
* Each prompt of a band has S *seats*, which hold the queries of its rows. With the owners [0, 0, 1], prompt 0 seats
  rows 0 and 1, and prompt 1 seats row 2 and has one empty seat.

Shapes: R rows, P prompts, S the most rows of one prompt, L prompt length, T new tokens, H key heads, G query heads per
key head, D head size.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from itertools import count
from typing import Any
from weakref import WeakKeyDictionary

import torch
from transformers import Cache

from raft.core.internals.of_torch import attention_with_mass
from raft.core.internals.of_transformers import attention_replaced, cache_argument
from raft.models.kv_cache import PreallocatedLayer, is_plain_kv
from raft.models.packed_attention import can_pack, describe_difference, ordinary_tokens, passes_self_test
from raft.rollout.decoding.decoders import Decoder, has_usual_heads
from raft.rollout.decoding.prefill import prefill
from raft.rollout.decoding.slot_attention import MAX_PADDING

SHARED_PROMPTS = "raft_shared_prompts"  # the name under which transformers knows the attention function
_EMPTY_SEAT = -1  # a seat without a row
_CAN_SHARE: WeakKeyDictionary[Any, bool] = WeakKeyDictionary()  # the result of each model's self-test

WithPrompts = Callable[[torch.Tensor, torch.Tensor, torch.Tensor, float | None], torch.Tensor]
"""Completes a layer's attention, (R, 1, H * G, D). It takes the queries (R, H * G, 1, D), the outputs (R, H, G, D) and
the log-sum-exp of their attention to the rows' own tokens, and the scaling."""


class SharedPromptDecoder:
    """A :class:`raft.rollout.decoding.decoders.Decoder` whose rows cache only their own tokens; it empties ``cache``.

    Arguments as for :class:`raft.rollout.decoding.decoders.EagerDecoder`.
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
        """See :class:`Decoder`."""
        self._position = self._position + 1
        with_prompts = self._prompts.for_step(self._owner.tolist())

        def attention(
            module: Any, query: Any, key: Any, value: Any, *_: Any, scaling: float | None = None, **options: Any
        ) -> tuple[torch.Tensor, None]:
            grouped = query.reshape(len(query), key.shape[1], -1, query.shape[3])
            return with_prompts(query, *attention_with_mass(grouped, key, value, None, scaling), scaling), None

        with attention_replaced(self._model.config, SHARED_PROMPTS, attention):
            return self._model(
                input_ids=tokens[:, None],
                position_ids=self._position[:, None],
                **cache_argument(self._model, self._cache),
                use_cache=True,
            ).logits[:, -1]

    def keep(self, rows: torch.Tensor) -> None:
        """See :class:`Decoder`."""
        self._cache.batch_select_indices(rows)
        self._position, self._owner = self._position[rows], self._owner[rows]
        self._prompts.keep({*self._owner.tolist()})


def can_share_prompts(model: Any, length: int | None = None) -> bool:
    """Whether :class:`SharedPromptDecoder` matches a plain forward pass of a model in eval mode. Tested once per model.

    Args:
        length: maximum tokens of prompt and response.
    """
    if model.get_input_embeddings().weight.device.type != "cpu" or not can_pack(model, length):
        return False
    if model not in _CAN_SHARE:
        _CAN_SHARE[model] = _matches_plain_pass(model, length)
    return _CAN_SHARE[model]


@torch.no_grad()
def _matches_plain_pass(model: Any, length: int | None) -> bool:
    """Prefill three tokens of an arbitrary text, decode its last two, and compare the logits with a plain pass."""
    text, other = ordinary_tokens(model, [[4, 5, 6, 7, 8], [9, 10, 11, 12]])
    _, cache, mask = prefill(model, [text[:3], other], 0, length)
    if not (is_plain_kv(cache) and has_usual_heads(model.config.get_text_config(), cache)):
        return False
    decoder = SharedPromptDecoder(model, cache, torch.tensor([1, 0, 0]), mask, 2)

    def test() -> str:
        # The last row continues ``text``. The first two rows get arbitrary tokens, which must not affect it.
        logits = [decoder.step(torch.tensor([*other[:2], token]))[-1] for token in text[3:]]
        return describe_difference(
            torch.stack(logits), model(input_ids=torch.tensor([text]), use_cache=False).logits[0, -2:]
        )

    return passes_self_test(model, "sampling with shared prompts", test)


class _Band:
    """The KV cache of prompts of similar length, with padding only up to the longest of them.

    Attributes:
        lengths: the length of each prompt, by prompt number.
        layers: the two tensors (P, H, L, D) of each layer's KV cache; empty until the band is first read.
    """

    def __init__(self, lengths: dict[int, int]) -> None:
        self.lengths, self.width = lengths, max(lengths.values())
        self.layers = list[tuple[torch.Tensor, torch.Tensor]]()
        self._mask: torch.Tensor | None = None

    def keep(self, needed: Collection[int]) -> None:
        """Drop the prompts that are not ``needed``. This copies the cache, so it waits until a quarter can go."""
        kept_rows = [row for row, prompt in enumerate(self.lengths) if prompt in needed]
        if 4 * len(kept_rows) <= 3 * len(self.lengths):
            self.lengths = {prompt: length for prompt, length in self.lengths.items() if prompt in needed}
            self._mask = None
            for i, (keys, values) in enumerate(self.layers):
                self.layers[i] = keys[kept_rows], values[kept_rows]

    def seats(self, owners: torch.Tensor) -> torch.Tensor:
        """List each prompt's rows, (P, S), padded with ``_EMPTY_SEAT``. ``owners`` (R,) is the prompt of each row."""
        is_owner = torch.tensor([*self.lengths])[:, None] == owners
        rows = torch.arange(len(owners)).where(is_owner, _EMPTY_SEAT).sort(descending=True).values
        return rows[:, : int(is_owner.sum(1).max())]

    def attend(self, layer: int, query: torch.Tensor, scaling: float | None) -> tuple[torch.Tensor, torch.Tensor]:
        """Attend with all seats' queries (P * H * S, G, D). Return the outputs and their log-sum-exp (P * H * S, G)."""
        keys, values = self.layers[layer]
        if self._mask is None:
            # Padding is on the left: with width 4 and a prompt of 3 tokens, [4, 3, 2, 1] > 3 masks the first column.
            is_padding = torch.arange(self.width, 0, -1) > torch.tensor([*self.lengths.values()]).view(-1, 1, 1, 1)
            self._mask = torch.zeros_like(is_padding, dtype=keys.dtype).masked_fill_(is_padding, -torch.inf)
        grouped = query.view(*keys.shape[:2], -1, query.shape[2])
        output, log_sum_exp = attention_with_mass(grouped, keys, values, self._mask, scaling)
        return output.reshape(query.shape), log_sum_exp.reshape(query.shape[:2])


def _split_into_bands(lengths: Mapping[int, int]) -> list[_Band]:
    """Divide prompts into bands, given their lengths by number. A band has at most ``MAX_PADDING`` padding tokens.

    The lengths 500, 400 and 300 give the bands [500, 400] and [300], since one band would need 100 + 200 of padding.
    """
    bands, padding = list[list[int]](), 0
    for number in sorted(lengths, key=lambda i: -lengths[i]):
        if bands:
            padding += lengths[bands[-1][0]] - lengths[number]  # a band's first prompt is its longest
        if bands and padding <= MAX_PADDING:
            bands[-1].append(number)
        else:
            bands.append([number])
            padding = 0
    return [_Band({number: lengths[number] for number in band}) for band in bands]


class PromptAttention:
    """Holds the KV caches of prompts, and attends to them for rows that cache only their own tokens.

    The shapes of a step, and thus its rounding, depend only on the calls of :meth:`add` and :meth:`keep`, and on that
    step's rows. A resumed run can therefore replay these calls without running the model.

    Attributes:
        newest: the numbers of the prompts that were added last.
    """

    def __init__(self) -> None:
        self.newest = range(0)
        self._bands = list[_Band]()
        self._pending: dict[range, Callable[[], Cache]] = {}  # prefills that are not yet in their bands
        self._owners = list[int]()  # each row's prompt when the seats were last arranged

    def add(self, lengths: Sequence[int], cache: Callable[[], Cache]) -> None:
        """Add prompts. The next step calls ``cache`` for their left-padded KV cache, and empties that cache."""
        self.newest = range(self.newest.stop, self.newest.stop + len(lengths))
        self._bands += _split_into_bands(dict(zip(self.newest, lengths, strict=True)))
        self._pending[self.newest] = cache

    def keep(self, needed: set[int]) -> None:
        """Release all prompts except the ``needed`` ones."""
        for band in self._bands:
            band.keep(needed)
        self._bands, self._owners = [band for band in self._bands if band.lengths], []
        self._pending = {numbers: cache for numbers, cache in self._pending.items() if not needed.isdisjoint(numbers)}

    def for_step(self, owners: Sequence[int]) -> WithPrompts:
        """Return the attention to the prompts for one decode step. ``owners`` is the prompt that each row continues."""
        while self._pending:
            numbers, cache = self._pending.popitem()
            self._move_into_bands(numbers, cache().layers)
        if self._owners != owners:
            self._owners = [*owners]
            self._arrange(torch.tensor(owners))
        return partial(self._attend, count())

    def _move_into_bands(self, prompt_numbers: range, layers: list[Any]) -> None:
        """Move a prefill's KV cache into its bands layer by layer, so that memory never holds both."""
        rows_by_band = {
            band: [*map(prompt_numbers.index, band.lengths)]
            for band in self._bands
            if min(band.lengths) in prompt_numbers
        }
        while layers:
            layer = layers.pop(0)
            for band, rows in rows_by_band.items():
                band.layers.append((layer.keys[rows, :, -band.width :], layer.values[rows, :, -band.width :]))

    def _arrange(self, owners: torch.Tensor) -> None:
        """Compute the indices that gather each row's heads into their prompts' seats in all bands, and back again.

        With one head, one band and the owners [0, 0, 1], the seats hold the rows [1, 0, 2, empty]. ``_to_seats`` is
        then [1, 0, 2, 0], the row of each seat, and ``_from_seats`` is [1, 0, 2], the seat of each row.
        """
        seats = {band: rows for band in self._bands if (rows := band.seats(owners)).numel()}
        num_heads = self._bands[0].layers[0][0].shape[1]
        heads = torch.arange(num_heads)[:, None]
        indices = [(rows[:, None] * num_heads + heads).flatten() for rows in seats.values()]  # empty seat: < 0
        self._active_bands, self._sizes = [*seats], [*map(len, indices)]
        seated = torch.cat(indices)
        self._to_seats = seated.clamp(min=0)  # an empty seat gets query 0, and its output is ignored
        self._from_seats = seated.argsort()[-len(owners) * num_heads :]  # empty seats sort first, and are cut off

    def _attend(
        self,
        layers: Iterator[int],
        query: torch.Tensor,
        response_output: torch.Tensor,
        response_lse: torch.Tensor,
        scaling: float | None,
    ) -> torch.Tensor:
        """See ``WithPrompts``. ``layers`` is a counter: the model calls its attention once per layer, in order."""
        layer, (num_rows, num_heads, _, size) = next(layers), query.shape
        query = query.reshape(num_rows, response_output.shape[1], -1, size)

        # Move the queries to their seats, attend to the prompts band by band, and move the results back to the rows.
        seated = query.flatten(0, 1).index_select(0, self._to_seats).split(self._sizes)
        parts = [band.attend(layer, queries, scaling) for band, queries in zip(self._active_bands, seated, strict=True)]
        prompt_output, prompt_lse = (
            torch.cat(part).index_select(0, self._from_seats).unflatten(0, query.shape[:2])
            for part in zip(*parts, strict=True)
        )

        # A softmax over both parts weights each part's output by its share of the exponentiated scores.
        # The prompt's share is sigmoid(prompt_lse - response_lse).
        joined = response_output.float().lerp_(prompt_output.float(), (prompt_lse - response_lse).sigmoid_()[..., None])
        return joined.to(query.dtype).reshape(num_rows, 1, num_heads, -1)


Branch = tuple[int, int]
"""The row that some responses have shared so far, and their next token."""


class BranchingDecoder:
    """A wrapper of another decoder, in which responses that are equal so far are decoded in one row.

    The better a model knows a task, the more its responses to a prompt agree. Responses have the same logits until
    their random numbers choose different tokens, and only then does the row branch. The results equal those of separate
    rows, up to rounding. GPUs do not share rows, because the host would have to wait for the tokens of every step.

    Args:
        decoder: has a row for each response, and has made no step.
        rows: (R,), the prompt that each response continues.
    """

    compacts_below = 1.0  # keep() copies no tensor, so finished responses can leave at once

    def __init__(self, decoder: Decoder, rows: torch.Tensor) -> None:
        first_row: dict[int, int] = {}
        # The decoder's row of each response. At the start, all responses to a prompt use the first of its rows.
        self._row_of = [first_row.setdefault(prompt, row) for row, prompt in enumerate(rows.tolist())]
        self._decoder, self._num_rows = decoder, len(rows)

    def step(self, tokens: torch.Tensor) -> torch.Tensor:
        """See :class:`Decoder`."""
        chosen = [*zip(self._row_of, tokens.tolist(), strict=True)]
        branches = _order_to_avoid_copies(dict.fromkeys(chosen))
        parents, next_tokens = torch.tensor(branches).T
        if not torch.equal(parents, torch.arange(self._num_rows)):
            self._decoder.keep(parents)  # copies a row that branches, and drops unused rows
        row_of = {branch: row for row, branch in enumerate(branches)}
        self._row_of, self._num_rows = [row_of[branch] for branch in chosen], len(branches)
        return self._decoder.step(next_tokens.contiguous()).index_select(0, torch.tensor(self._row_of))

    def keep(self, rows: torch.Tensor) -> None:
        """See :class:`Decoder`. The next step drops the rows that no response needs."""
        self._row_of = [self._row_of[response] for response in rows.tolist()]


def _order_to_avoid_copies(branches: Collection[Branch]) -> list[Branch]:
    """Order the branches so that as many as possible stay in their row, whose KV cache then needs no copy.

    If row 0 continues with the tokens 7 and 8, and row 1 with 9, the result is [(0, 8), (1, 9), (0, 7)].
    """
    staying = {row: (row, token) for row, token in branches if row < len(branches)}
    moving = (branch for branch in branches if staying.get(branch[0]) != branch)
    return [staying.get(row) or next(moving) for row in range(len(branches))]
