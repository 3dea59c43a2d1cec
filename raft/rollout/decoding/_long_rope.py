"""Decoding across the original context of a model with LongRoPE, such as Phi-3.

Such a model rotates all positions of a batch by other factors once one row exceeds that context, and its KV cache then
no longer fits. Here, every row gets the logits of a forward pass over only its own tokens.

Shapes: R rows, V vocabulary.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from raft.rollout.decoding.prefill import prefill
from raft.rollout.decoding.steps import EagerDecoder


class LongRopeDecoder:
    """Decodes short and long rows in separate batches. Rows that become long are encoded again, as a new batch.

    Args:
        switch: see :func:`raft.models.kv_cache.rope_switch`.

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
            last = torch.tensor([self._texts[i][-1] for i in members], device=self._device)
            logits.update(zip(members, decoder.step(last), strict=True))
        return self._stacked(logits | self._start(crossing))

    def keep(self, rows: torch.Tensor) -> None:
        """See :class:`raft.rollout.decoding.steps.Decoder`. The next step removes the other rows from their batches."""
        self._active = [self._active[row] for row in rows.tolist()]

    def _start(self, members: list[int]) -> dict[int, torch.Tensor]:
        """Encode some rows as a new batch, equal ones once, and return the logits of each."""
        if not members:
            return {}
        places: dict[tuple[int, ...], int] = {}
        rows = [places.setdefault(tuple(self._texts[i]), len(places)) for i in members]
        logits, cache, mask = prefill(self._model, [*places], 0)
        decoder = EagerDecoder(self._model, cache, torch.tensor(rows, device=self._device), mask, self._capacity)
        self._batches.append((members, decoder))
        return {i: logits[row] for i, row in zip(members, rows, strict=True)}

    def _keep_only(self, wanted: set[int]) -> None:
        batches = []
        for members, decoder in self._batches:
            places = [place for place, i in enumerate(members) if i in wanted]
            if not places:
                continue
            if len(places) < len(members):
                decoder.keep(torch.tensor(places, device=self._device))
            batches.append(([members[place] for place in places], decoder))
        self._batches = batches

    def _stacked(self, logits: dict[int, torch.Tensor]) -> torch.Tensor:
        return torch.stack([logits[i] for i in self._active])
