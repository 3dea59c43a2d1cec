"""Decode steps on a CPU in which responses that are equal so far share one row.

The better a model knows a task, the more its responses to a prompt agree. They have the same logits until their random
numbers choose different tokens, and only then does the row branch. The responses are those of separate rows, up to
rounding. It is not used on GPUs, because the host would have to wait for the tokens of every step.
"""

from __future__ import annotations

from collections.abc import Collection

import torch

from raft.rollout.decoding.steps import Decoder

Branch = tuple[int, int]
"""The row that some responses have shared so far, and their next token."""


class BranchingDecoder:
    """A :class:`raft.rollout.decoding.steps.Decoder` that gives another one only the different responses.

    Args:
        decoder: has a row for each response, and has made no step.
        rows: (R,), the prompt that each response continues.
    """

    compacts_below = 1.0

    def __init__(self, decoder: Decoder, rows: torch.Tensor) -> None:
        first: dict[int, int] = {}
        self._row_of = [first.setdefault(prompt, row) for row, prompt in enumerate(rows.tolist())]
        self._decoder, self._num_rows = decoder, len(rows)

    def step(self, tokens: torch.Tensor) -> torch.Tensor:
        """See :class:`raft.rollout.decoding.steps.Decoder`."""
        taken = [*zip(self._row_of, tokens.tolist(), strict=True)]
        branches = _in_place(dict.fromkeys(taken))
        parents, next_tokens = torch.tensor(branches).T
        if not torch.equal(parents, torch.arange(self._num_rows)):
            self._decoder.keep(parents)
        row_of = {branch: row for row, branch in enumerate(branches)}
        self._row_of, self._num_rows = [row_of[branch] for branch in taken], len(branches)
        return self._decoder.step(next_tokens.contiguous()).index_select(0, torch.tensor(self._row_of))

    def keep(self, rows: torch.Tensor) -> None:
        """See :class:`raft.rollout.decoding.steps.Decoder`. The next step drops the rows that no response needs."""
        self._row_of = [self._row_of[response] for response in rows.tolist()]


def _in_place(branches: Collection[Branch]) -> list[Branch]:
    """Order the branches so that as many as possible stay in their row, whose KV cache then needs no copy."""
    staying = {row: (row, token) for row, token in branches if row < len(branches)}
    moving = (branch for branch in branches if staying.get(branch[0]) != branch)
    return [staying.get(row) or next(moving) for row in range(len(branches))]
