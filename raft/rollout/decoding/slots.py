"""Slots: a preallocated KV cache whose rows have different lengths, and the model's forward passes over it.

A *slot* holds one response with its prompt, from *column* 0 on, and can be reused when the response ends. The model
runs without a cache of its own: its attention function is replaced by one that writes to the slots and reads them.

Shapes: S slots, R rows, T tokens per row, V vocabulary.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import groupby
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
import torch
from transformers import DynamicCache

from raft.core.internals.of_transformers import attention_name, attention_replaced
from raft.core.internals.patching import patched
from raft.data.tokens.batching import pad_left
from raft.models.kv_cache import has_kv_cache, kv_heads
from raft.models.packed_attention import NoKernel, describe_difference, may_pack, ordinary_tokens, passes_self_test
from raft.rollout.decoding.decoders import has_usual_heads
from raft.rollout.decoding.prefill import Encoded, Prompts, prefill
from raft.rollout.decoding.shared_prompts import PromptAttention, can_share_prompts
from raft.rollout.decoding.slot_attention import Lengths, SlotLayer, attend_in_pieces

SLOT_ATTENTION = "raft_slots"  # the name under which transformers knows the attention function
MAX_PIECE = 512  # tokens that extend() appends to a slot per forward pass; each needs a row of the attention mask
_MIN_SAVED = 64  # sharing prompts must save N cached tokens per row to pay for the separate attention call
_TAKES_SLOTS: WeakKeyDictionary[Any, dict[torch.device, bool]] = WeakKeyDictionary()  # by model and device

Attend = Callable[[torch.Tensor, SlotLayer, float | None], torch.Tensor]
"""Maps a layer's queries (R, heads, T, size), its KV cache and the scaling to the outputs (R, T, heads, size)."""


@dataclass(eq=False)
class PrefillGroup:
    """The distinct prompts of one prefill. The prefill runs lazily, because replays do not need it."""

    model: Any
    prompts: Prompts

    @cached_property
    def encoded(self) -> Encoded:
        """The result of the prefill."""
        return prefill(self.model, self.prompts, 0, max(map(len, self.prompts)))  # any ID serves as padding


class Slots:
    """The KV cache of ``num_slots`` rows of up to ``width`` tokens, for a model that passes :func:`takes_slots`."""

    def __init__(self, model: Any, num_slots: int, width: int) -> None:
        self._model, self._num_slots, self._width = model, num_slots, width
        self._rows = torch.arange(num_slots, device=model.get_input_embeddings().weight.device)

    @cached_property
    def layers(self) -> list[SlotLayer]:
        """The buffers. They are allocated after the first prefill, which is the largest, has freed its activations."""
        heads, size = kv_heads(self._model.config)
        shape, like = (self._num_slots, heads, self._width, size), self._model.get_input_embeddings().weight
        default_layers = DynamicCache(config=self._model.config).layers
        return [SlotLayer.zeros(shape, like, getattr(layer, "sliding_window", None)) for layer in default_layers]

    def put(self, slots: Sequence[int], group: PrefillGroup, indices: Sequence[int], *, is_replay: bool) -> None:
        """Give ``slots[i]`` the prompt ``indices[i]`` of a group. ``is_replay``: these slots need no KV cache."""
        if is_replay:
            return
        sources: list[Any] = group.encoded[1].layers
        lengths = np.array([len(group.prompts[index]) for index in indices])
        places: dict[int, torch.Tensor] = {}
        for layer, source in zip(self.layers, sources, strict=True):
            # The prefill's cache is padded on the left, and has only the last tokens if the layer has a sliding window.
            if (width := source.keys.shape[2]) not in places:
                rows, from_columns = np.nonzero(np.arange(width, 0, -1) <= lengths[:, None])
                to_columns = from_columns + lengths[rows] - width
                table = np.stack([np.array(slots)[rows], to_columns, np.array(indices)[rows], from_columns])
                places[width] = torch.from_numpy(table).to(self._rows.device)
            to_rows, to_column, from_rows, from_column = places[width]
            layer.keys[to_rows, :, to_column] = source.keys[from_rows, :, from_column]
            layer.values[to_rows, :, to_column] = source.values[from_rows, :, from_column]

    def keep(self, slots: Sequence[int], num_filled: int) -> None:
        """Move the first ``num_filled`` columns of these slots to the first slots."""
        if moves := [(target, source) for target, source in enumerate(slots) if target != source]:
            targets, sources = self._rows.new_tensor(moves).T
            for layer in self.layers:
                for buffer in (layer.keys, layer.values):
                    buffer[targets, :, :num_filled] = buffer[sources, :, :num_filled]

    def step(self, tokens: torch.Tensor, positions: torch.Tensor, is_used: torch.Tensor) -> torch.Tensor:
        """Write a token (R,) at its position in each of the first R slots, and return the logits (R, V) of the next.

        A slot that is not in use reads almost nothing. Its logits, and the column that it writes, are meaningless.
        """
        columns = self._columns(positions)
        ends = columns * is_used + 1
        layouts = {layer.window: layer for layer in self.layers}
        attend = self._attention({window: Lengths(ends, layer) for window, layer in layouts.items()})
        rows, position_ids = self._rows[: len(tokens)], positions * is_used
        return self._logits(tokens[:, None], position_ids[:, None], rows, columns[:, None], attend)

    def _columns(self, positions: torch.Tensor) -> torch.Tensor:
        return positions

    def _attention(self, lengths: dict[int | None, Lengths]) -> Attend:
        """Return the attention of a decode step, given the columns that the rows read with each window."""
        return lambda query, layer, scaling: lengths[layer.window].attend(query[:, :, 0], layer, scaling)[:, None]

    def extend(self, slots: Sequence[int], pieces: Prompts, starts: Sequence[int]) -> torch.Tensor:
        """Append ``pieces[i]`` to ``slots[i]`` at position ``starts[i]``. Return each slot's next-token logits.

        Padding is written to the last column of the buffers, which the caller must keep unused.
        """
        pieces, starts = [*pieces], [*starts]
        # Encode the starts of long pieces first, MAX_PIECE tokens at a time.
        while too_long := [i for i, piece in enumerate(pieces) if len(piece) > MAX_PIECE]:
            self.extend(
                [slots[i] for i in too_long], [pieces[i][:MAX_PIECE] for i in too_long], [starts[i] for i in too_long]
            )
            for i in too_long:
                pieces[i], starts[i] = pieces[i][MAX_PIECE:], starts[i] + MAX_PIECE

        # Pieces of 3 and 2 tokens that start at 10 and 20 get the positions [10, 11, 12] and [20, 20, 21]. The first 20
        # is padding, so it is written to the last column instead.
        width = max(start + len(piece) for start, piece in zip(starts, pieces, strict=True))
        tokens, is_text = (tensor.to(self._rows.device) for tensor in pad_left(pieces, 0))
        positions = (is_text.cumsum(1) - 1).clamp(min=0) + self._rows.new_tensor(starts)[:, None]
        rows, columns = self._rows.new_tensor(slots), positions.where(is_text.bool(), self._width - 1)

        def attend(query: torch.Tensor, layer: SlotLayer, scaling: float | None) -> torch.Tensor:
            return attend_in_pieces(query, layer, rows, positions, width, scaling)

        return self._logits(tokens, positions, rows, columns, attend)

    def _logits(
        self, tokens: torch.Tensor, positions: torch.Tensor, rows: torch.Tensor, columns: torch.Tensor, attend: Attend
    ) -> torch.Tensor:
        """Run the model on tokens (R, T), which go to the slots ``rows`` (R,) at ``columns`` (R, T)."""
        layers: Iterator[SlotLayer] = iter(self.layers)  # the model calls its attention once per layer, in order

        def attention(
            module: Any, query: Any, key: Any, value: Any, *_: Any, scaling: float | None = None, **options: Any
        ) -> tuple[torch.Tensor, None]:
            if options.get("softcap") is not None or options.get("s_aux") is not None:
                raise NoKernel("slots cannot cap attention scores, or add sinks")
            layer = next(layers)
            layer.keys[rows[:, None], :, columns] = key.transpose(1, 2)
            layer.values[rows[:, None], :, columns] = value.transpose(1, 2)
            return attend(query, layer, scaling).contiguous(), None

        # Nothing reads this mask. Without one, a model such as GPT-2 would search the tokens for padding on the host.
        mask = self.layers[0].keys.new_empty(len(tokens), 1, tokens.shape[1], 1)
        with attention_replaced(self._model.config, SLOT_ATTENTION, attention):
            return self._model(
                input_ids=tokens, attention_mask=mask, position_ids=positions, use_cache=False, logits_to_keep=1
            ).logits[:, -1]


class _SharingSlots(Slots):
    """Slots for a CPU, whose buffers hold only response tokens. Responses to one prompt share that prompt's KV cache.

    A slot attends to its prompt until the slot is reassigned or dropped, even if its response has ended.
    """

    def __init__(self, model: Any, num_slots: int, width: int) -> None:
        super().__init__(model, num_slots, width)
        self._prompts = PromptAttention()  # holds the KV caches of the prompts, and numbers the prompts
        self._owners = [0] * num_slots  # the number of the prompt that each slot continues
        self._prompt_lengths = torch.zeros(num_slots, dtype=torch.long)
        self._group: PrefillGroup | None = None

    def put(self, slots: Sequence[int], group: PrefillGroup, indices: Sequence[int], *, is_replay: bool) -> None:
        """Assign prompts of the newest group. Replays get theirs too: a prompt's rows affect each other's rounding."""
        if group is not self._group:
            self._group = group
            self._prompts.add([*map(len, group.prompts)], lambda: group.encoded[1])  # [1] is the KV cache
        for slot, index in zip(slots, indices, strict=True):
            self._owners[slot], self._prompt_lengths[slot] = self._prompts.newest[index], len(group.prompts[index])
        self._prompts.keep({*self._owners, *self._prompts.newest})  # the newest prompts may have queued responses

    def keep(self, slots: Sequence[int], num_filled: int) -> None:
        """Move these slots to the front. Call this only when no response is queued."""
        super().keep(slots, num_filled)
        self._owners, self._prompt_lengths = [self._owners[slot] for slot in slots], self._prompt_lengths[[*slots]]
        self._prompts.keep({*self._owners})

    def _columns(self, positions: torch.Tensor) -> torch.Tensor:
        return positions - self._prompt_lengths  # after a prompt of 100 tokens, position 103 is column 3

    def _attention(self, lengths: dict[int | None, Lengths]) -> Attend:
        with_prompts = self._prompts.for_step(self._owners)

        def attend(query: torch.Tensor, layer: SlotLayer, scaling: float | None) -> torch.Tensor:
            return with_prompts(query, *lengths[layer.window].attend_with_mass(query[:, :, 0], layer, scaling), scaling)

        return attend


def slots_for(model: Any, prompts: Prompts, num_slots: int, max_tokens: int) -> Slots:
    """Make the slots for one response to each of these prompts. On a CPU, adjacent equal prompts may be shared."""
    longest = max(map(len, prompts))
    # Four responses to a prompt of 200 tokens each cache 50 tokens of it instead of 200.
    when_shared = sum(len(prompt) for prompt, _ in groupby(prompts)) / len(prompts)
    if longest - when_shared >= _MIN_SAVED and can_share_prompts(model, longest + max_tokens):
        return _SharingSlots(model, num_slots, max_tokens)
    return Slots(model, num_slots, longest + max_tokens)


def may_take_slots(config: Any) -> bool:
    """Check only the config, with no self-test: every layer attends to all previous tokens, or to a sliding window."""
    return may_pack(config, getattr(config.get_text_config(), "sliding_window", None))


def takes_slots(model: Any) -> bool:
    """Whether a language model in eval mode gives the same logits in slots as in a plain pass. Tested once."""
    by_device, device = _TAKES_SLOTS.setdefault(model, {}), model.get_input_embeddings().weight.device
    if device not in by_device:
        is_candidate = may_take_slots(model.config) and has_kv_cache(model)
        by_device[device] = is_candidate and passes_self_test(model, "sampling in slots", partial(_difference, model))
    return by_device[device]


@torch.no_grad()
def _difference(model: Any) -> str:
    """Compare the logits after two texts from a decode step, and from extend(), with those of a plain pass."""
    texts, config = ordinary_tokens(model, [[4, 5, 6, 7, 8], [9, 10]]), model.config.get_text_config()
    # A short window shows whether slots apply it to the same layers as the model's masks. FlashAttention has no masks.
    has_masked_window = getattr(config, "sliding_window", None) and attention_name(model.config) == "sdpa"
    with patched(config, {"sliding_window": 3}) if has_masked_window else nullcontext():
        group = PrefillGroup(model, [text[:-1] for text in texts])
        logits, cache, _ = group.encoded
        if not has_usual_heads(config, cache):
            raise NoKernel("slots need heads of one shape")
        slots = Slots(model, len(texts), 8)
        slots.put([0, 1], group, [0, 1], is_replay=False)
        tokens, positions = torch.tensor([(text[-1], len(text) - 1) for text in texts], device=logits.device).T
        stepped = slots.step(tokens, positions, positions > 0)
        extended = slots.extend([0, 1], [texts[0], texts[1][1:]], [0, 1])
        plain = torch.stack([model(input_ids=tokens.new_tensor([x]), use_cache=False).logits[0, -1] for x in texts])
    return describe_difference(stepped, plain) or describe_difference(extended, plain)
