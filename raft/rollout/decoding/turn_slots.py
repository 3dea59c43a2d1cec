"""The turns of *episodes* in slots. An episode is a conversation in which tools or a user *reply* to the model."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import batched, chain, groupby
from typing import Any

import torch

from raft.rollout.decoding.drawing import Drawing, Request
from raft.rollout.decoding.prefill import reporting_progress
from raft.rollout.decoding.slots import Slots
from raft.rollout.decoding.stream import NUM_GROUPS, SlotBatch
from raft.rollout.generation import SamplingParams, response_texts
from raft.rollout.samplers.interface import LaterTurn, TurnRequest, sample_of
from raft.rollout.samples import Sample

MAX_STEPS = 8  # decode steps that an episode waits for other turns to end, so that their replies share a forward pass
MAX_PADDING = 0.1  # padding in a forward pass over replies, relative to its real tokens
MAX_TOKENS = 4096  # tokens in a forward pass over replies, unless a single reply is longer


@dataclass
class _Episode:
    """An episode in a slot.

    Attributes:
        turn: its current turn.
        num_cached: how many of its tokens were in the slot's KV cache when its last turn ended.
    """

    slot: int
    turn: TurnRequest
    num_cached: int = 0

    @property
    def num_uncached(self) -> int:
        return len(self.turn.prompt.tokens) - self.num_cached


class TurnSlots(SlotBatch):
    """Samples the turns of episodes, and keeps their KV cache between turns, so that every token is encoded once.

    While an episode waits for a reply, its slot stays in the batch, and writes to a position that the reply overwrites.
    The public members are those of :class:`raft.rollout.samplers.interface.TurnSampler`.

    Args:
        model: must pass :func:`raft.rollout.decoding.slots.takes_slots`.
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
        slots = Slots(model, num_slots, width + 1)  # one column is for padding
        super().__init__(model, slots, Drawing(model, tokenizer, sampling, num_slots, on_tokens))
        self._tokenizer, self._sampling = tokenizer, sampling
        self._episodes: dict[int, _Episode] = {}  # by number

    @property
    def is_busy(self) -> bool:
        """See :class:`TurnSampler`."""
        return any(self.drawing.requests)

    @torch.no_grad()
    def ask(self, turns: Sequence[TurnRequest], finished: Sequence[int], *, is_last: bool) -> None:
        """Start ``turns``, and forget the ``finished`` episodes. ``is_last`` says that no new episode will follow."""
        episodes = self._episodes
        for number in finished:
            episodes.pop(number, None)

        # Start a first turn in a free slot, and a later turn in its episode's slot.
        free = sorted({*range(self.size)} - {episode.slot for episode in episodes.values()})
        first_turns, later_turns = [turn for turn in turns if not turn.turn], [turn for turn in turns if turn.turn]
        new = [_Episode(slot, turn) for slot, turn in zip(free[: len(first_turns)], first_turns, strict=True)]
        episodes |= {episode.turn.number: episode for episode in new}
        for turn in later_turns:
            episodes[turn.number].turn = turn
        self._prefill(new)
        self._encode_replies([episodes[turn.number] for turn in later_turns])

        if is_last:
            kept = self.shrink(sorted(episode.slot for episode in episodes.values()))
            new_slots = {before: slot for slot, before in enumerate(kept)}
            for episode in episodes.values():
                episode.slot = new_slots[episode.slot]

    @torch.no_grad()
    def advance(self) -> dict[int, Sample | None]:
        """Decode about ``MAX_STEPS`` steps, or until a quarter of the slots end a turn. Return the ended turns."""
        ended: dict[int, Sample | None] = {}
        num_steps = 0
        while self.is_busy and num_steps < MAX_STEPS and NUM_GROUPS * len(ended) < self.size:
            num_steps += self.drawing.steps_until_look
            self.decode()
            for request, response in self.drawing.look():
                episode = self._episodes[request.number]
                episode.num_cached = len(request.prompt) + len(response.tokens) - 1
                ended[request.number] = None
                if request.known is None:
                    prompt = episode.turn.prompt
                    texts = response_texts(response, self._sampling, self._tokenizer, prompt.tail)
                    ended[request.number] = sample_of(0, 0, prompt, response, texts)  # a turn needs no ID or index
        return ended

    def _request(self, episode: _Episode) -> Request:
        turn = episode.turn
        sampling = LaterTurn.after(self._sampling) if turn.turn else self._sampling
        return Request.seeded(turn.number, turn.prompt.tokens, turn.key, sampling, turn.known)

    def _prefill(self, episodes: Sequence[_Episode]) -> None:
        """Prefill the prompts of new episodes. Adjacent equal prompts are encoded once."""
        by_prompt = [[*group] for _, group in groupby(episodes, key=lambda episode: episode.turn.prompt.tokens)]
        for groups in batched(by_prompt, self.prefill_size, strict=False):
            batch = [*chain.from_iterable(groups)]
            self.start([episode.slot for episode in batch], self.grouped([*map(self._request, batch)]))

    def _encode_replies(self, episodes: Sequence[_Episode]) -> None:
        """Append the replies of tools or of the user to the KV cache of their episodes."""
        for batch in _batches_of_similar_length(episodes):
            slots, logits = [episode.slot for episode in batch], None
            if any(episode.turn.known is None for episode in batch):
                replies = [episode.turn.prompt.tokens[episode.num_cached :] for episode in batch]
                with reporting_progress(self.model, replies):
                    logits = self.slots.extend(slots, replies, [episode.num_cached for episode in batch])
            self.drawing.start(slots, [*map(self._request, batch)], logits)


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
