"""Continuous batching: a fixed number of *slots*, each of which starts a new response soon after its response ends.

:class:`SlotBatch` decodes whatever is in the slots, and :class:`Stream` feeds it with single responses. A GPU samples
every batch in this way, also one that has no more responses than slots.

The schedule of the slots depends only on the lengths of the responses. A resumed run *replays* the schedule from the
finished responses, without the model. The remaining responses then get the same batches and rounding as in an
uninterrupted run.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from math import ceil
from typing import Any

import torch

from raft.rollout.decoding.cuda_graphs import CudaGraphs, graph_size
from raft.rollout.decoding.drawing import Drawing, Request
from raft.rollout.decoding.slots import PrefillGroup, Slots
from raft.rollout.generation import GeneratedResponse

NUM_GROUPS = 4  # one prefill covers 1/N of the slots while others decode, which limits the memory for its KV cache


class SlotBatch:
    """Decodes the responses of a :class:`Drawing`, whose rows are the slots.

    Attributes:
        size: the number of slots that a decode step computes, including free ones.
        prefill_size: the number of responses whose prompts share a prefill, once the slots are in use.
    """

    def __init__(self, model: Any, slots: Slots, drawing: Drawing) -> None:
        self.model, self.slots, self.drawing = model, slots, drawing
        self.size = len(drawing.requests)
        self.prefill_size = ceil(self.size / NUM_GROUPS)
        self._graphs = CudaGraphs(model)

    def grouped(self, requests: Sequence[Request]) -> list[tuple[Request, PrefillGroup, int]]:
        """Give requests a common prefill. Return each with that prefill, and the index of its prompt there."""
        index_of: dict[tuple[int, ...], int] = {}
        indices = [index_of.setdefault(tuple(request.prompt), len(index_of)) for request in requests]
        group = PrefillGroup(self.model, [*index_of])
        return [(request, group, index) for request, index in zip(requests, indices, strict=True)]

    def start(self, free: Iterable[int], queue: Iterable[tuple[Request, PrefillGroup, int]]) -> None:
        """Start the next results of :meth:`grouped` in free slots, as far as both last, and draw their first tokens."""
        starting = ((group, slot, request, i) for slot, (request, group, i) in zip(free, queue, strict=False))
        for group, members in groupby(starting, key=lambda member: member[0]):
            _, slots, requests, indices = zip(*members, strict=True)
            is_replay = all(request.known is not None for request in requests)
            self.slots.put(slots, group, indices, is_replay=is_replay)
            self.drawing.start(slots, requests, None if is_replay else group.encoded[0][[*indices]])

    def decode(self) -> None:
        """Run the decode steps until the next look. On a GPU, this returns while they are still running."""
        needs_model = self.drawing.needs_model
        for _ in range(self.drawing.steps_until_look):
            if needs_model:
                self._graphs.run(self._step, self.size)
            else:
                self.drawing.draw(self.drawing.rows[: self.size], None)

    def _step(self, size: int) -> None:
        drawing = self.drawing
        logits = self.slots.step(drawing.last_tokens[:size], drawing.positions(size), drawing.is_used[:size])
        drawing.draw(drawing.rows[:size], logits)

    def shrink(self, used: Sequence[int]) -> list[int]:
        """Drop free slots if enough are free. Call this only if no response is waiting for a slot.

        Returns:
            For each remaining slot, the slot that it was before.
        """
        size = graph_size(len(used)) if self.drawing.rows.is_cuda else len(used)
        if not 0 < size <= 7 / 8 * self.size:
            return [*range(self.size)]
        # Only the slots beyond the new size move, to the free ones before it.
        staying, moving = {*used}, (slot for slot in used if slot >= size)
        kept = [slot if slot in staying else next(moving, slot) for slot in range(size)]
        self.slots.keep(kept, int(self.drawing.positions(self.size).max()) + 1)
        self.drawing.keep(kept)
        self.size = size
        return kept


class Stream(SlotBatch):
    """Samples single responses in slots."""

    @torch.no_grad()
    def responses(self, requests: Iterable[Request]) -> Iterator[dict[int, GeneratedResponse]]:
        """Yield the responses that have ended at each look, by number, without replays.

        Requests with equal prompts should be adjacent, to share their prefill.
        """
        queue, drawing = self._queue(requests), self.drawing
        ended: dict[int, GeneratedResponse] = {}
        while True:
            self.start([slot for slot, request in enumerate(drawing.requests) if not request], queue)
            if used := [slot for slot, request in enumerate(drawing.requests) if request]:
                self.shrink(used)
                self.decode()
            yield ended  # only now, so that a GPU decodes while the caller stores and scores them
            if not used:
                return
            ended = {request.number: response for request, response in drawing.look() if request.known is None}

    def _queue(self, requests: Iterable[Request]) -> Iterator[tuple[Request, PrefillGroup, int]]:
        """Group the requests for their prefills. The first group fills all slots, and a group ends with a prompt."""
        size, members = self.size, list[Request]()
        for _, same_prompt in groupby(requests, key=lambda request: request.prompt):
            members += same_prompt
            if len(members) >= size:
                yield from self.grouped(members)
                size, members = self.prefill_size, []
        yield from self.grouped(members)
