"""Continuous batching: a fixed number of *slots*, each of which starts a new response as soon as its response ends.

:class:`Slots` holds the KV cache of all slots. :class:`Stream` samples single responses in slots, and
:class:`TurnSlots` samples the turns of *episodes*: conversations in which tools or a user *reply* to the model. A
*column* is a token position in the KV cache buffers.

The schedule of the slots depends only on the lengths of the responses. A resumed run *replays* the schedule from the
finished responses, without the model. The remaining responses then get the same batches and rounding as in an
uninterrupted run. ``known`` always holds such finished work, which is only replayed.

Shapes: S slots, V vocabulary.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from functools import cached_property
from itertools import batched, groupby
from math import ceil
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
from raft.rollout.decoding.cuda_graphs import WIDTH_STEP, CudaGraphs, round_up
from raft.rollout.decoding.decoders import check_drawn, grouped_attention, has_usual_heads
from raft.rollout.decoding.prefill import Encoded, prefill, reporting_progress
from raft.rollout.decoding.shared_prompts import PromptAttention, can_share_prompts
from raft.rollout.generation import (
    LONG_RESPONSE,
    NUM_ALTERNATIVES,
    GeneratedResponse,
    SamplingParams,
    Step,
    StopStrings,
    finish_reason,
    likeliest_exits,
    response_texts,
    uniforms_of,
)
from raft.rollout.samplers.interface import LaterTurn, TurnRequest, sample_of
from raft.rollout.samples import Sample

NUM_GROUPS = 4  # one prefill covers 1/N of the slots, which limits the extra memory for its KV cache
MAX_PIECE = 512  # tokens that extend() appends to a slot per forward pass; each needs a row of the attention mask
_MIN_SAVED = 64  # sharing prompts must save N cached tokens per row to pay for the separate attention call
MAX_STEPS = 8  # decode steps that an episode waits for other turns to end, so that their replies share a forward pass
MAX_PADDING = 0.1  # padding in a forward pass over replies, relative to its real tokens
MAX_TOKENS = 4096  # tokens in a forward pass over replies, unless a single reply is longer


class _SlotLayer(StaticLayer):
    """A view of a layer's buffers in which each row writes at its own position (S, 1)."""

    def __init__(self, layer: StaticLayer, position: torch.Tensor, width: int) -> None:
        self.__dict__.update(vars(layer))  # shares the layer's buffers; StaticLayer.__init__ would allocate new ones
        self.keys, self.values = (part[: len(position), :, :width] for part in (layer.keys, layer.values))
        self._slots, self._column = torch.arange(len(position), device=position.device), position[:, 0]

    def update(
        self, key_states: torch.Tensor, value_states: torch.Tensor, *args: Any, **kwargs: Any
    ) -> tuple[torch.Tensor, torch.Tensor]:
        # In bf16 on a CPU, scatter_ would convert the whole buffer to fp32 and back.
        self.keys[self._slots, :, self._column] = key_states[:, :, 0]
        self.values[self._slots, :, self._column] = value_states[:, :, 0]
        return self.keys, self.values


class _ExtendedLayer(StaticLayer):
    """A view of a layer's buffers in which some slots (R, 1) write several tokens each, at ``columns`` (R, T)."""

    def __init__(self, layer: StaticLayer, slots: torch.Tensor, columns: torch.Tensor, width: int) -> None:
        self.__dict__.update(vars(layer))  # shares the layer's buffers, as in _SlotLayer
        self._slots, self._columns, self._width = slots, columns, width

    def update(
        self, key_states: torch.Tensor, value_states: torch.Tensor, *args: Any, **kwargs: Any
    ) -> tuple[torch.Tensor, torch.Tensor]:
        self.keys[self._slots, :, self._columns] = key_states.transpose(1, 2)
        self.values[self._slots, :, self._columns] = value_states.transpose(1, 2)
        return self.keys[self._slots[:, 0], :, : self._width], self.values[self._slots[:, 0], :, : self._width]


class Slots(CudaGraphs):
    """Decoding buffers whose rows have different lengths. Each row starts at column 0, without left padding.

    The base class allocates the buffers and the KV cache ``layers``. Its ``_run`` calls :meth:`_forward`, through a
    CUDA graph if possible.
    """

    def put(self, slots: Sequence[int], cache: Cache, prompt: int, length: int) -> None:
        """Copy the KV cache of one prompt to some slots: row ``prompt`` of a prefill, without its left padding."""
        rows = torch.tensor(slots, device=self._tokens.device)
        for static, layer in zip(self.layers, list[Any](cache.layers), strict=True):
            static.keys[rows, :, :length] = layer.keys[prompt, :, -length:]
            static.values[rows, :, :length] = layer.values[prompt, :, -length:]

    def extend(self, slots: Sequence[int], pieces: Sequence[Sequence[int]], starts: Sequence[int]) -> torch.Tensor:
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
        device = self._tokens.device
        width = max(start + len(piece) for start, piece in zip(starts, pieces, strict=True))
        tokens, is_text = (tensor.to(device) for tensor in pad_left(pieces, 0))
        positions = (is_text.cumsum(1) - 1).clamp(min=0) + torch.tensor(starts, device=device)[:, None]
        columns = positions.where(is_text.bool(), self._width - 1)
        rows = torch.tensor(slots, device=device)[:, None]
        cache = Cache(layers=[_ExtendedLayer(layer, rows, columns, width) for layer in self.layers])
        return self._logits(tokens, positions, cache, width)

    def advance(self, tokens: Sequence[int], positions: Sequence[int]) -> torch.Tensor:
        """Write a token at its position in each of the first S slots, and return the logits (S, V) of the next."""
        size = len(tokens)
        self._tokens[:size, 0], self._position[:size, 0] = torch.tensor([tokens, positions], device=self._tokens.device)
        self._num_filled = max(positions) + 1
        return self._run(size)

    def _forward(self, size: int, width: int) -> torch.Tensor:
        position = self._position[:size]
        cache = Cache(layers=[_SlotLayer(layer, position, width) for layer in self.layers])
        return self._logits(self._tokens[:size], position, cache, width)

    def _logits(self, tokens: torch.Tensor, columns: torch.Tensor, cache: Cache, width: int) -> torch.Tensor:
        """Run the model on tokens (S, T) that lie at ``columns`` (S, T) of buffers that are ``width`` columns wide."""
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
        """Convert columns to position IDs. They differ only in :class:`_SharingSlots`, whose buffers omit prompts."""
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
        # Compute the logits after each row's last token in three ways: a decode step, extend(), and a plain pass.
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
        return prefill(self.model, self.prompts, 0, max(map(len, self.prompts)))  # any ID serves as padding


class _SharingSlots(Slots):
    """Slots for a CPU, whose buffers hold only response tokens. Responses to one prompt share that prompt's KV cache.

    A slot attends to its prompt until the slot is reassigned or dropped, even if its response has ended.
    """

    def __init__(self, model: Any, num_slots: int) -> None:
        super().__init__(model)
        self._prompts = PromptAttention()  # holds the KV caches of the prompts, and numbers the prompts
        self._owners = [0] * num_slots  # the number of the prompt that each slot continues
        self._prompt_lengths = [0] * num_slots
        self._group: _PrefillGroup | None = None

    def assign(self, slots: Sequence[int], group: _PrefillGroup, index: int) -> None:
        """Assign prompt ``index`` of the newest group to some slots. The prefill can wait until the next step."""
        if group is not self._group:
            self._group = group
            self._prompts.add([*map(len, group.prompts)], lambda: group.encoded[1])  # [1] is the KV cache
        for slot in slots:
            self._owners[slot], self._prompt_lengths[slot] = self._prompts.newest[index], len(group.prompts[index])
        self._prompts.keep({*self._owners, *self._prompts.newest})  # the newest prompts may have queued responses

    def keep(self, rows: torch.Tensor) -> None:
        """Move these slots to the front. Call this only when no response is queued."""
        super().keep(rows)
        self._owners = [self._owners[row] for row in rows.tolist()]
        self._prompt_lengths = [self._prompt_lengths[row] for row in rows.tolist()]
        self._prompts.keep({*self._owners})

    def advance(self, tokens: Sequence[int], positions: Sequence[int]) -> torch.Tensor:
        # After a prompt of 100 tokens, position 103 is column 3. A free slot has position 0, and gets column 0.
        columns = [max(0, position - length) for position, length in zip(positions, self._prompt_lengths, strict=True)]
        return super().advance(tokens, columns)

    def _attention(self, mask: torch.Tensor) -> AbstractContextManager[None]:
        return self._prompts.replacing_attention(self._model, self._owners, mask)

    def _positions(self, columns: torch.Tensor) -> torch.Tensor:
        return columns + torch.tensor(self._prompt_lengths)[:, None]


def _gains_from_sharing(prompts: Sequence[Sequence[int]]) -> bool:
    """Whether :class:`_SharingSlots` saves at least ``_MIN_SAVED`` cached prompt tokens per response.

    ``prompts`` has an entry per response. Four responses to a prompt of 200 tokens each cache 50 tokens instead of 200.
    """
    when_copied = max(map(len, prompts))  # every slot is as wide as the longest prompt
    when_shared = sum(len(prompt) for prompt, _ in groupby(prompts)) / len(prompts)
    return when_copied - when_shared >= _MIN_SAVED


class _SlotSampler[Occupant]:
    """The state that :class:`Stream` and :class:`TurnSlots` have in common.

    Attributes:
        running: the response or episode in each slot; None for a free slot.
        logits: (S, V), of each slot's next token. Empty until the model has run.
    """

    def __init__(
        self, model: Any, tokenizer: Any, sampling: SamplingParams, slots: Slots, num_slots: int, width: int
    ) -> None:
        self.model, self.tokenizer, self.sampling, self.slots = model, tokenizer, sampling, slots
        self.num_ids = vocabulary_size(tokenizer)
        self.end_ids = end_tokens(tokenizer, model, sampling.stop)
        self.stops = StopStrings(tokenizer, sampling.stop)
        self.running: list[Occupant | None] = [None] * num_slots
        self.logits = torch.empty(0)
        self.prefill_size = ceil(num_slots / NUM_GROUPS)
        self.compacts_below = 1 / 2 if model.get_input_embeddings().weight.is_cuda else 7 / 8
        slots.allocate(num_slots, round_up(width, WIDTH_STEP))

    def _set_logits(self, slots: list[int], logits: torch.Tensor) -> None:
        if not len(self.logits):
            self.logits = logits.new_zeros(len(self.running), logits.shape[-1])
        self.logits[slots] = logits

    def _drop_free_slots(self) -> None:
        """Shrink the batch if enough slots are free. Call this only if nothing is waiting for a slot."""
        used = [slot for slot, occupant in enumerate(self.running) if occupant]
        if 0 < len(used) <= self.compacts_below * len(self.running):
            self.running = [self.running[slot] for slot in used]
            rows = torch.tensor(used, device=self.model.get_input_embeddings().weight.device)
            self.slots.keep(rows)
            if len(self.logits):
                self.logits = self.logits[rows]

    def _next_tokens(self, uniforms: Mapping[int, float], too_short: Sequence[int]) -> list[int]:
        """Sample a token for every slot, from its random number. The ``too_short`` slots cannot sample EOS yet."""
        logits, sampling = self.logits, self.sampling
        if too_short:
            logits[[[slot] for slot in too_short], self.end_ids] = -torch.inf
        numbers = torch.tensor([uniforms.get(slot, 0.0) for slot in range(len(logits))], device=logits.device)
        tokens: list[int] = draw_tokens(
            logits[:, : self.num_ids],
            numbers,
            temperature=sampling.temperature,
            top_p=sampling.top_p,
            top_k=sampling.top_k,
        ).tolist()
        check_drawn(max(tokens), min(self.num_ids, logits.shape[1]))
        return tokens


@dataclass
class _Response:
    """A response in a slot.

    Attributes:
        number: its index in the stream, which has one entry of ``prompts`` per response.
        uniforms: its random numbers, one per token.
        limit: its maximum length.
        known: its stored result, if it finished before a resume and is only replayed.
        steps: the likeliest tokens at each position, if alternative tokens are recorded.
    """

    number: int
    prompt: tuple[int, ...]
    uniforms: Any
    limit: int
    known: GeneratedResponse | None
    tokens: list[int] = field(default_factory=list)
    steps: list[Step] = field(default_factory=list)


def _prompt_and_group(start: tuple[int, _Response, _PrefillGroup]) -> tuple[tuple[int, ...], _PrefillGroup]:
    _, response, group = start
    return response.prompt, group


class Stream(_SlotSampler[_Response]):
    """Samples one response to each prompt in slots. Equal prompts should be adjacent, to share their prefill.

    Args:
        model: must pass :func:`takes_slots`.
        random_keys: the seed of each response.
        known: finished responses by prompt index, which are not sampled again.
        notes_exits: whether to record likely alternative tokens (see :class:`raft.rollout.generation.Exit`).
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
        num_slots, prompt_width = min(num_slots, len(prompts)), max(map(len, prompts))
        if _gains_from_sharing(prompts) and can_share_prompts(model, prompt_width + sampling.max_tokens):
            slots: Slots = _SharingSlots(model, num_slots)
            width = sampling.max_tokens
        else:
            slots, width = Slots(model), prompt_width + sampling.max_tokens
        super().__init__(model, tokenizer, sampling, slots, num_slots, width)
        self.notes_exits = notes_exits
        self.waiting = self._queue([tuple(prompt) for prompt in prompts], random_keys, known)

    @torch.no_grad()
    def __iter__(self) -> Iterator[dict[int, GeneratedResponse]]:
        """Yield the responses that end in each step, by number."""
        while self._refill():
            drawn = self._draw()
            yield self._append(drawn)
            if self._needs_model:  # a free slot stays in the batch, with a dummy token 0 at position 0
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
        """Whether any response in the slots is being sampled. Replays alone need no forward pass."""
        return any(response and not response.known for response in self.running)

    def _queue(
        self, prompts: Sequence[tuple[int, ...]], keys: Sequence[Sequence[int]], known: Mapping[int, GeneratedResponse]
    ) -> Iterator[tuple[_Response, _PrefillGroup]]:
        """Yield each response with its prefill, which also covers the prompts of the next few responses."""
        group = _PrefillGroup(self.model, [])
        for i, (prompt, key) in enumerate(zip(prompts, keys, strict=True)):
            if prompt not in group.prompts:
                group = _PrefillGroup(self.model, [*dict.fromkeys(prompts[i : i + self.prefill_size])])
            yield _Response(i, prompt, uniforms_of(key, self.sampling), self.sampling.limit(key), known.get(i)), group

    def _refill(self) -> bool:
        """Start queued responses in free slots, or drop free slots if none is queued. Return whether any is in use."""
        free = [slot for slot, response in enumerate(self.running) if response is None]
        # Pair the free slots with the next queued responses. Those with the same prompt start together.
        starting = ((slot, response, group) for slot, (response, group) in zip(free, self.waiting, strict=False))
        for (prompt, group), same_prompt in groupby(starting, key=_prompt_and_group):
            by_slot = {slot: response for slot, response, _ in same_prompt}
            for slot, response in by_slot.items():
                self.running[slot] = response
            self._start([*by_slot], group, prompt, is_replay=all(response.known for response in by_slot.values()))
        self._drop_free_slots()
        return any(self.running)

    def _start(self, slots: list[int], group: _PrefillGroup, prompt: tuple[int, ...], *, is_replay: bool) -> None:
        """Give some slots a prompt, and the logits of its next token."""
        index = group.prompts.index(prompt)
        if isinstance(self.slots, _SharingSlots):  # also in a replay: a prompt's rows affect each other's rounding
            self.slots.assign(slots, group, index)
        if is_replay:
            return
        logits, cache, _ = group.encoded
        if not isinstance(self.slots, _SharingSlots):
            self.slots.put(slots, cache, index, len(prompt))
        self._set_logits(slots, logits[index])

    def _draw(self) -> list[int]:
        """Sample the next token of every slot. This is the step's only host sync."""
        if not self._needs_model:
            return [0] * len(self.running)
        active = {slot: response for slot, response in enumerate(self.running) if response}
        too_short = [slot for slot, response in active.items() if len(response.tokens) < self.sampling.min_tokens]
        uniforms = {slot: float(response.uniforms[len(response.tokens)]) for slot, response in active.items()}
        tokens = self._next_tokens(uniforms, too_short)
        recorded = {slot: response for slot, response in active.items() if len(response.tokens) < LONG_RESPONSE}
        if self.notes_exits and recorded:
            drawn = torch.tensor(tokens, device=self.logits.device)
            top = likeliest_tokens(self.logits[:, : self.num_ids], drawn, NUM_ALTERNATIVES)
            top_tokens, logprobs = (part.tolist() for part in top)
            for slot, response in recorded.items():
                response.steps.append(dict(zip(top_tokens[slot], logprobs[slot], strict=True)))
        return tokens

    def _append(self, tokens: Sequence[int]) -> dict[int, GeneratedResponse]:
        """Extend each response by a token, and free the slots of those that end. Return the ended, except replays."""
        ended = {}
        for slot, response in enumerate(self.running):
            if response is None:
                continue
            response.tokens.append(response.known.tokens[len(response.tokens)] if response.known else tokens[slot])
            if reason := finish_reason(response.tokens, response.limit, self.end_ids, self.stops):
                self.running[slot] = None
                if not response.known:
                    ended[response.number] = GeneratedResponse(
                        response.tokens, reason, exits=likeliest_exits(response.tokens, response.steps)
                    )
        return ended


@dataclass
class _Episode:
    """An episode in a slot.

    Attributes:
        request: its current turn.
        num_cached: how many of its tokens are in the slot's KV cache.
        is_writing: false while it waits for a tool or for the user's reply.
        uniforms, limit, tokens: the random numbers, maximum length and tokens so far of the current turn.
    """

    slot: int
    request: TurnRequest
    num_cached: int = 0
    is_writing: bool = False
    uniforms: Any = None
    limit: int = 0
    tokens: list[int] = field(default_factory=list)

    @property
    def needs_model(self) -> bool:
        """Whether a turn is being sampled. A replayed turn is writing too, but takes its tokens from ``known``."""
        return self.is_writing and self.request.known is None

    @property
    def num_uncached(self) -> int:
        return len(self.request.prompt.tokens) - self.num_cached


class TurnSlots(_SlotSampler[_Episode]):
    """Samples the turns of episodes, and keeps their KV cache between turns, so that every token is encoded once.

    While an episode waits for a reply, its slot stays in the batch. The slot's dummy tokens go to a position that the
    reply overwrites. The public members are those of :class:`raft.rollout.samplers.interface.TurnSampler`.

    Args:
        model: must pass :func:`takes_slots`.
        width: maximum tokens of an episode, including its prompt.
    """

    def __init__(
        self,
        model: Any,
        tokenizer: Any,
        sampling: SamplingParams,
        num_slots: int,
        width: int,
        on_tokens: Callable[[int], None],
    ) -> None:
        super().__init__(model, tokenizer, sampling, Slots(model), num_slots, width + 1)  # one column is for padding
        self.on_tokens = on_tokens

    @property
    def is_busy(self) -> bool:
        """See :class:`TurnSampler`."""
        return any(episode and episode.is_writing for episode in self.running)

    @torch.no_grad()
    def ask(self, turns: Sequence[TurnRequest], finished: Sequence[int], *, is_last: bool) -> None:
        """Start ``turns``, and forget the ``finished`` episodes. ``is_last`` says that no new episode will follow."""
        # Free the slots of finished episodes, and index the others by their number.
        by_number = {}
        for slot, episode in enumerate(self.running):
            if episode and episode.request.number in finished:
                self.running[slot] = None
            elif episode:
                episode.slot, by_number[episode.request.number] = slot, episode  # the slot moves if the batch shrinks

        # Start each turn: a first turn in a free slot, and a later turn in its episode's slot.
        free = (slot for slot, episode in enumerate(self.running) if episode is None)
        new, continued = list[_Episode](), list[_Episode]()
        for request in turns:
            if request.turn == 0:
                episode, sampling = _Episode(next(free), request), self.sampling
                self.running[episode.slot] = episode
                new.append(episode)
            else:
                episode, sampling = by_number[request.number], LaterTurn.after(self.sampling)
                continued.append(episode)
            episode.request, episode.is_writing, episode.tokens = request, True, []
            episode.uniforms, episode.limit = uniforms_of(request.key, sampling), sampling.limit(request.key)

        # Bring the KV cache up to the start of each turn.
        self._prefill(new)
        self._encode_replies(continued)
        for episode in (*new, *continued):
            episode.num_cached = len(episode.request.prompt.tokens)
        if is_last:
            self._drop_free_slots()

    @torch.no_grad()
    def advance(self) -> dict[int, Sample | None]:
        """Decode up to ``MAX_STEPS`` steps, or until a quarter of the slots end a turn. Return the ended turns."""
        ended: dict[int, Sample | None] = {}
        for _ in range(MAX_STEPS):
            drawn = self._draw()
            ended |= self._append(drawn)
            if any(episode and episode.needs_model for episode in self.running):
                tokens = [episode.tokens[-1] if episode and episode.is_writing else 0 for episode in self.running]
                positions = [episode.num_cached if episode else 0 for episode in self.running]
                self.logits = self.slots.advance(tokens, positions)
            for episode in self.running:
                if episode and episode.is_writing:
                    episode.num_cached += 1
            if not self.is_busy or NUM_GROUPS * len(ended) >= len(self.running):
                break
        return ended

    def _prefill(self, episodes: Sequence[_Episode]) -> None:
        """Prefill the prompts of new episodes. Adjacent equal prompts are encoded once."""
        groups = [[*group] for _, group in groupby(episodes, key=lambda episode: episode.request.prompt.tokens)]
        for batch in batched(groups, self.prefill_size, strict=False):
            if any(episode.needs_model for group in batch for episode in group):
                prompts = [group[0].request.prompt.tokens for group in batch]
                logits, cache, _ = prefill(self.model, prompts, 0)
                for index, group in enumerate(batch):
                    slots = [episode.slot for episode in group]
                    self.slots.put(slots, cache, index, len(prompts[index]))
                    self._set_logits(slots, logits[index])

    def _encode_replies(self, episodes: Sequence[_Episode]) -> None:
        """Append the replies of tools or of the user to the KV cache of their episodes."""
        for batch in _batches_of_similar_length(episodes):
            if any(episode.needs_model for episode in batch):
                slots, starts = [episode.slot for episode in batch], [episode.num_cached for episode in batch]
                replies = [episode.request.prompt.tokens[episode.num_cached :] for episode in batch]
                with reporting_progress(self.model, replies):
                    logits = self.slots.extend(slots, replies, starts)
                    self._set_logits(slots, logits)

    def _draw(self) -> list[int]:
        writing = {slot: episode for slot, episode in enumerate(self.running) if episode and episode.needs_model}
        if not writing:
            return [0] * len(self.running)
        in_first_turn = {slot: episode for slot, episode in writing.items() if episode.request.turn == 0}
        too_short = [slot for slot, episode in in_first_turn.items() if len(episode.tokens) < self.sampling.min_tokens]
        uniforms = {slot: float(episode.uniforms[len(episode.tokens)]) for slot, episode in writing.items()}
        self.on_tokens(len(writing))
        return self._next_tokens(uniforms, too_short)

    def _append(self, tokens: Sequence[int]) -> dict[int, Sample | None]:
        """Add its new token to each turn. Return the turns that end, by episode number, with None for a replay."""
        ended: dict[int, Sample | None] = {}
        for episode, token in zip(self.running, tokens, strict=True):
            if not (episode and episode.is_writing):
                continue
            request = episode.request
            if request.known is not None:
                episode.tokens.append(request.known[len(episode.tokens)])
                if len(episode.tokens) == len(request.known):
                    episode.is_writing = False
                    ended[request.number] = None
                continue
            episode.tokens.append(token)
            if reason := finish_reason(episode.tokens, episode.limit, self.end_ids, self.stops):
                response = GeneratedResponse(episode.tokens, reason)
                texts = response_texts(response, self.sampling, self.tokenizer, request.prompt.tail)
                episode.is_writing = False
                ended[request.number] = sample_of(0, 0, request.prompt, response, texts)  # a turn needs no ID or index
        return ended


def _batches_of_similar_length(episodes: Sequence[_Episode]) -> Iterator[list[_Episode]]:
    """Group episodes by the number of their uncached tokens, so that each batch needs little padding."""
    batch: list[_Episode] = []
    for episode in sorted(episodes, key=lambda episode: episode.num_uncached, reverse=True):
        lengths = [member.num_uncached for member in (*batch, episode)]
        padded_size = lengths[0] * len(lengths)  # the first member is the longest
        if batch and padded_size > min(MAX_TOKENS, (1 + MAX_PADDING) * sum(lengths)):
            yield batch
            batch = []
        batch.append(episode)
    if batch:
        yield batch
