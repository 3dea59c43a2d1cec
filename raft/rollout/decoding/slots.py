"""Continuous batching: a fixed number of slots, each of which starts a new response as soon as its response ends.

The schedule depends only on the lengths of the responses. A resumed run replays the schedule from the finished
responses, without the model. The remaining responses then get the same batches and rounding as in an uninterrupted run.

Shapes: S slots, V vocabulary.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from functools import cached_property
from itertools import groupby
from typing import Any

import torch
from transformers import Cache

from raft.core.internals.of_transformers import cache_argument
from raft.data.chat.markup import end_tokens
from raft.data.chat.tokenizing import vocabulary_size
from raft.data.tokens.batching import pad_left
from raft.functional.sampling import draw_tokens, likeliest_tokens
from raft.models.kv_cache import StaticLayer, has_kv_cache, is_plain_kv
from raft.models.packed_attention import describe_difference, may_pack, ordinary_tokens, passes_self_test
from raft.rollout.decoding.generate import StopStrings, check_drawn, uniforms_of
from raft.rollout.decoding.prefill import Encoded, prefill
from raft.rollout.decoding.shared_prompts import PromptAttention, can_share_prompts
from raft.rollout.decoding.steps import WIDTH_STEP, CudaGraphs, grouped_attention, has_usual_heads
from raft.rollout.parameters import (
    LONG_RESPONSE,
    NUM_ALTERNATIVES,
    FinishReason,
    GeneratedResponse,
    SamplingParams,
    Step,
    likeliest_exits,
)

NUM_GROUPS = 4  # filling all slots takes N prefills; the KV cache of one prefill waits outside the slots
MAX_PIECE = 512  # new tokens per slot and forward pass, limited because the attention mask has a row for each
_MIN_SAVED = 64  # sharing prompts must save N cached tokens per row to pay for the separate attention call


class _SlotLayer(StaticLayer):
    """A view of a layer's buffers in which each row writes at its own position (S, 1)."""

    def __init__(self, layer: StaticLayer, position: torch.Tensor, width: int) -> None:
        self.__dict__.update(vars(layer))
        self.keys, self.values = (part[: len(position), :, :width] for part in (layer.keys, layer.values))
        self._column = position[:, None, :, None]

    def update(
        self, key_states: torch.Tensor, value_states: torch.Tensor, *args: Any, **kwargs: Any
    ) -> tuple[torch.Tensor, torch.Tensor]:
        index = self._column.expand_as(key_states)
        return self.keys.scatter_(2, index, key_states), self.values.scatter_(2, index, value_states)


class _ExtendedLayer(StaticLayer):
    """A view of a layer's buffers in which some slots (R, 1) write several tokens each, at ``columns`` (R, T)."""

    def __init__(self, layer: StaticLayer, slots: torch.Tensor, columns: torch.Tensor, width: int) -> None:
        self.__dict__.update(vars(layer))
        self._slots, self._columns, self._width = slots, columns, width

    def update(
        self, key_states: torch.Tensor, value_states: torch.Tensor, *args: Any, **kwargs: Any
    ) -> tuple[torch.Tensor, torch.Tensor]:
        self.keys[self._slots, :, self._columns] = key_states.transpose(1, 2)
        self.values[self._slots, :, self._columns] = value_states.transpose(1, 2)
        return self.keys[self._slots[:, 0], :, : self._width], self.values[self._slots[:, 0], :, : self._width]


class Slots(CudaGraphs):
    """Decoding buffers whose rows have different lengths. Each row starts at column 0, without left padding."""

    def put(self, slots: Sequence[int], cache: Cache, prompt: int, length: int) -> None:
        """Copy one left-padded prompt of a prefill to some slots."""
        rows = torch.tensor(slots, device=self._tokens.device)
        for static, layer in zip(self.layers, list[Any](cache.layers), strict=True):
            static.keys[rows, :, :length] = layer.keys[prompt, :, -length:]
            static.values[rows, :, :length] = layer.values[prompt, :, -length:]

    def extend(self, slots: Sequence[int], pieces: Sequence[Sequence[int]], starts: Sequence[int]) -> torch.Tensor:
        """Append ``pieces[i]`` to ``slots[i]`` at position ``starts[i]``. Return each slot's next-token logits.

        Padding is written to the last column of the buffers, which the caller must keep unused.
        """
        pieces, starts = [*pieces], [*starts]
        while too_long := [i for i, piece in enumerate(pieces) if len(piece) > MAX_PIECE]:
            self.extend(
                [slots[i] for i in too_long], [pieces[i][:MAX_PIECE] for i in too_long], [starts[i] for i in too_long]
            )
            for i in too_long:
                pieces[i], starts[i] = pieces[i][MAX_PIECE:], starts[i] + MAX_PIECE
        device, width = (
            self._tokens.device,
            max(start + len(piece) for start, piece in zip(starts, pieces, strict=True)),
        )
        tokens, is_text = (tensor.to(device) for tensor in pad_left(pieces, 0))
        positions = (is_text.cumsum(1) - 1).clamp(min=0) + torch.tensor(starts, device=device)[:, None]
        columns, rows = positions.where(is_text.bool(), self._width - 1), torch.tensor(slots, device=device)[:, None]
        cache = Cache(layers=[_ExtendedLayer(layer, rows, columns, width) for layer in self.layers])
        return self._logits(tokens, positions, cache, width)

    def advance(self, tokens: Sequence[int], positions: Sequence[int]) -> torch.Tensor:
        """Write a token at its position in each of the first S slots, and return the logits (S, V) of the next."""
        size = len(tokens)
        self._tokens[:size, 0], self._position[:size, 0] = torch.tensor([tokens, positions], device=self._tokens.device)
        self._used = self._width if self._tokens.is_cuda else max(positions) + 1  # a graph has fixed shapes
        return self._run(size)

    def _forward(self, size: int) -> torch.Tensor:
        position, width = self._position[:size], self._used
        cache = Cache(layers=[_SlotLayer(layer, position, width) for layer in self.layers])
        return self._logits(self._tokens[:size], position, cache, width)

    def _logits(self, tokens: torch.Tensor, columns: torch.Tensor, cache: Cache, width: int) -> torch.Tensor:
        is_later = torch.arange(width, device=columns.device) > columns[:, None, :, None]
        mask = torch.zeros_like(is_later, dtype=self._mask.dtype).masked_fill_(is_later, -torch.inf)
        with self._attention(mask):
            return self._model(
                input_ids=tokens,
                attention_mask=mask,
                position_ids=self._positions(columns),
                **cache_argument(self._model, cache),
                use_cache=True,
                logits_to_keep=1,
            ).logits[:, -1]

    def _attention(self, mask: torch.Tensor) -> AbstractContextManager[None]:
        return grouped_attention(self._model)

    def _positions(self, columns: torch.Tensor) -> torch.Tensor:
        return columns


@torch.no_grad()
def takes_slots(model: Any, length: int | None = None) -> bool:
    """Test whether a language model in eval mode gives the same logits in slots as in a plain forward pass.

    Args:
        length: maximum tokens of prompt and response.
    """
    if not (may_pack(model.config, length) and has_kv_cache(model)):
        return False
    rows = ordinary_tokens(model, [[4, 5, 6, 7, 8], [9, 10]])
    logits, cache, _ = prefill(model, [row[:-1] for row in rows], 0, length)
    if not (is_plain_kv(cache) and has_usual_heads(model.config.get_text_config(), cache)):
        return False
    slots = Slots(model)
    slots.allocate(len(rows), WIDTH_STEP)

    def test() -> str:
        for i, row in enumerate(rows):
            slots.put([i], cache, i, len(row) - 1)
        stepped = slots.advance([row[-1] for row in rows], [len(row) - 1 for row in rows])
        extended = slots.extend([0, 1], [rows[0][2:], rows[1][1:]], [2, 1])
        texts = [torch.tensor([row], device=logits.device) for row in rows]
        plain = torch.stack([model(input_ids=text, use_cache=False).logits[0, -1] for text in texts])
        return describe_difference(stepped, plain) or describe_difference(extended, plain)

    return passes_self_test(model, "sampling in slots", test)


@dataclass
class _PrefillGroup:
    """The prompts of one prefill. The prefill runs lazily, when the first of its prompts is needed."""

    model: Any
    prompts: list[tuple[int, ...]]

    @cached_property
    def encoded(self) -> Encoded:
        return prefill(self.model, self.prompts, 0, max(map(len, self.prompts)))


class _SharingSlots(Slots):
    """Slots for a CPU, whose buffers hold only response tokens. Responses to one prompt share that prompt's KV cache.

    A slot attends to its prompt until the slot is reassigned or dropped, even if its response has ended.
    """

    def __init__(self, model: Any, num_slots: int) -> None:
        super().__init__(model)
        self._prompts, self._owners, self._prompt_lengths = PromptAttention(), [0] * num_slots, [0] * num_slots
        self._group: _PrefillGroup | None = None

    def assign(self, slots: Sequence[int], group: _PrefillGroup, place: int) -> None:
        """Assign prompt ``place`` of the newest group to some slots. The prefill can wait until the next step."""
        if group is not self._group:
            self._group = group
            self._prompts.add([*map(len, group.prompts)], lambda: group.encoded[1])
        for slot in slots:
            self._owners[slot], self._prompt_lengths[slot] = self._prompts.newest[place], len(group.prompts[place])
        self._prompts.keep({*self._owners, *self._prompts.newest})  # the newest prompts may have queued responses

    def keep(self, rows: torch.Tensor) -> None:
        """Move these slots to the front. Call this only when no response is queued."""
        super().keep(rows)
        self._owners = [self._owners[row] for row in rows.tolist()]
        self._prompt_lengths = [self._prompt_lengths[row] for row in rows.tolist()]
        self._prompts.keep({*self._owners})

    def advance(self, tokens: Sequence[int], positions: Sequence[int]) -> torch.Tensor:
        columns = [max(0, position - length) for position, length in zip(positions, self._prompt_lengths, strict=True)]
        return super().advance(tokens, columns)

    def _attention(self, mask: torch.Tensor) -> AbstractContextManager[None]:
        return self._prompts.of_step(self._model, self._owners, mask)

    def _positions(self, columns: torch.Tensor) -> torch.Tensor:
        return columns + torch.tensor(self._prompt_lengths)[:, None]


def _gains_from_sharing(prompts: Sequence[Sequence[int]]) -> bool:
    """Whether the prompts of a stream's responses are long, and either repeated or unequal in length."""
    per_response = sum(len(prompt) for prompt, _ in groupby(prompts)) / len(prompts)
    return max(map(len, prompts)) - per_response >= _MIN_SAVED


@dataclass
class _Response:
    """A response in a slot. ``known`` is its stored result, if it finished before the run was resumed."""

    number: int
    prompt: tuple[int, ...]
    uniforms: Any
    limit: int
    known: GeneratedResponse | None
    tokens: list[int] = field(default_factory=list)
    steps: list[Step] = field(default_factory=list)


class Stream:
    """Samples one response to each prompt in slots. Equal prompts should be adjacent, to share their prefill.

    Args:
        model: must pass :func:`takes_slots`.
        random_keys: the seed of each response.
        known: finished responses by prompt index, which are not sampled again.
        notes_exits: whether to record likely alternative tokens (see :class:`raft.rollout.parameters.Exit`).
    """

    def __init__(
        self,
        model: Any,
        tokenizer: Any,
        prompts: Sequence[Sequence[int]],
        random_keys: Sequence[Sequence[int]],
        sampling: SamplingParams,
        known: Mapping[int, GeneratedResponse],
        num_slots: int,
        notes_exits: bool = False,
    ) -> None:
        self.notes_exits = notes_exits
        self.model, self.sampling, self.num_ids = model, sampling, vocabulary_size(tokenizer)
        self.ends = end_tokens(tokenizer, model, sampling.stop)
        self.stops = StopStrings(tokenizer, sampling.stop, self.ends)
        self.running: list[_Response | None] = [None] * min(num_slots, len(prompts))
        self.waiting = self._queue([tuple(prompt) for prompt in prompts], random_keys, known)
        length = max(map(len, prompts)) + sampling.max_tokens
        self.logits, shares_prompts = torch.empty(0), _gains_from_sharing(prompts) and can_share_prompts(model, length)
        self.slots = _SharingSlots(model, len(self.running)) if shares_prompts else Slots(model)
        width = sampling.max_tokens + (0 if shares_prompts else max(map(len, prompts)))
        self.slots.allocate(len(self.running), width + -width % WIDTH_STEP)
        self.compacts_below = 1 / 2 if model.get_input_embeddings().weight.is_cuda else 7 / 8

    @torch.no_grad()
    def __iter__(self) -> Iterator[dict[int, GeneratedResponse]]:
        """Yield the responses that end in each step, by number."""
        while self._refill():
            yield self._append(self._draw())
            if self._needs_model:
                tokens = [response.tokens[-1] if response else 0 for response in self.running]
                positions = [
                    len(response.prompt) + len(response.tokens) - 1 if response else 0 for response in self.running
                ]
                self.logits = self.slots.advance(tokens, positions)

    @property
    def num_sampling(self) -> int:
        """Number of responses in the slots that are being sampled, not replayed."""
        return sum(bool(response and not response.known) for response in self.running)

    @property
    def _needs_model(self) -> bool:
        return any(response and not response.known for response in self.running)

    def _queue(
        self, prompts: Sequence[tuple[int, ...]], keys: Sequence[Sequence[int]], known: Mapping[int, GeneratedResponse]
    ) -> Iterator[tuple[_Response, _PrefillGroup]]:
        size, group = -(-len(self.running) // NUM_GROUPS), _PrefillGroup(self.model, [])
        for i, (prompt, key) in enumerate(zip(prompts, keys, strict=True)):
            if prompt not in group.prompts:
                group = _PrefillGroup(self.model, [*dict.fromkeys(prompts[i : i + size])])
            yield _Response(i, prompt, uniforms_of(key, self.sampling), self.sampling.limit(key), known.get(i)), group

    def _refill(self) -> bool:
        """Start queued responses in free slots, or drop free slots if none is queued. Return whether any is in use."""
        free = [slot for slot, response in enumerate(self.running) if response is None]
        started = zip(free, self.waiting, strict=False)
        for (prompt, group), same_prompt in groupby(started, key=lambda pair: (pair[1][0].prompt, pair[1][1])):
            by_slot = {slot: response for slot, (response, _) in same_prompt}
            for slot, response in by_slot.items():
                self.running[slot] = response
            self._start([*by_slot], group, prompt, is_replay=all(response.known for response in by_slot.values()))
        used = [slot for slot, response in enumerate(self.running) if response]
        if 0 < len(used) <= self.compacts_below * len(self.running):
            self.running = [self.running[slot] for slot in used]
            self.slots.keep(rows := torch.tensor(used, device=self.model.get_input_embeddings().weight.device))
            if len(self.logits):
                self.logits = self.logits[rows]
        return bool(used)

    def _start(self, slots: list[int], group: _PrefillGroup, prompt: tuple[int, ...], *, is_replay: bool) -> None:
        """Give some slots a prompt, and the logits of its next token."""
        index = group.prompts.index(prompt)
        if isinstance(self.slots, _SharingSlots):  # also in a replay: a prompt's rows affect each other's rounding
            self.slots.assign(slots, group, index)
        elif not is_replay:
            self.slots.put(slots, group.encoded[1], index, len(prompt))
        if not is_replay:
            logits = group.encoded[0]
            if not len(self.logits):
                self.logits = logits.new_zeros(len(self.running), logits.shape[1])
            self.logits[slots] = logits[index]

    def _draw(self) -> list[int]:
        """Sample the next token of every slot. This is the step's only host sync."""
        if not self._needs_model:
            return [0] * len(self.running)
        active = {slot: response for slot, response in enumerate(self.running) if response}
        too_short = [slot for slot, response in active.items() if len(response.tokens) < self.sampling.min_tokens]
        uniforms = {slot: float(response.uniforms[len(response.tokens)]) for slot, response in active.items()}
        tokens = next_tokens(self.logits, uniforms, too_short, self.sampling, self.ends, self.num_ids)
        recorded = {slot: response for slot, response in active.items() if len(response.tokens) < LONG_RESPONSE}
        if self.notes_exits and recorded:
            drawn = torch.tensor(tokens, device=self.logits.device)
            top = likeliest_tokens(self.logits[:, : self.num_ids], drawn, NUM_ALTERNATIVES)
            top_tokens, logprobs = (part.tolist() for part in top)
            for slot, response in recorded.items():
                response.steps.append(dict(zip(top_tokens[slot], logprobs[slot], strict=True)))
        return tokens

    def _append(self, tokens: Sequence[int]) -> dict[int, GeneratedResponse]:
        ended = {}
        for slot, response in enumerate(self.running):
            if response is None:
                continue
            response.tokens.append(response.known.tokens[len(response.tokens)] if response.known else tokens[slot])
            if reason := finish_reason(response.tokens, response.limit, self.ends, self.stops):
                self.running[slot] = None
                if not response.known:
                    ended[response.number] = GeneratedResponse(
                        response.tokens, reason, exits=likeliest_exits(response.tokens, response.steps)
                    )
        return ended


def next_tokens(
    logits: torch.Tensor,
    numbers: Mapping[int, float],
    early: Sequence[int],
    sampling: SamplingParams,
    ends: Sequence[int],
    num_ids: int,
) -> list[int]:
    """Sample a token for every slot. ``numbers`` are uniforms by slot, and ``early`` slots cannot sample EOS yet."""
    if early:
        logits[[[slot] for slot in early], ends] = -torch.inf
    uniforms = torch.tensor([numbers.get(slot, 0.0) for slot in range(len(logits))], device=logits.device)
    options: dict[str, Any] = {"temperature": sampling.temperature, "top_p": sampling.top_p, "top_k": sampling.top_k}
    tokens: list[int] = draw_tokens(logits[:, :num_ids], uniforms, **options).tolist()
    check_drawn(max(tokens), min(num_ids, logits.shape[1]))
    return tokens


def finish_reason(tokens: Sequence[int], limit: int, ends: Sequence[int], stops: StopStrings) -> FinishReason | None:
    """Return why a response ends at its last token, or None if it continues."""
    if tokens[-1] in ends:
        return "eos"
    return "stop" if stops.ends(tokens) else "length" if len(tokens) == limit else None
