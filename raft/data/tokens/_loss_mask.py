"""The choices of ``--train_on``: which tokens of a conversation have a loss."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from typing import Literal

from raft.data.rows import Row

TrainOn = Literal["responses", "last_response", "all", "by_format"]
WITH_MARKUP = ("all", "by_format")
"""Choices that also train on what the chat template writes after the last end token, as TRL does."""
ONLY_PROMPT = "only the prompt is trained on: no response within the length limit"


def last_span(loss_mask: Sequence[bool]) -> range:
    """Return the positions of the last consecutive targets, which are none if the mask has no target."""
    span, start = range(0), 0
    for is_target, group in groupby(loss_mask):
        stop = start + len([*group])
        if is_target:
            span = range(start, stop)
        start = stop
    return span


def chosen_mask(responses: list[bool], train_on: TrainOn, row: Row) -> list[bool]:
    """Turn the mask of a conversation's responses into its loss mask."""
    if train_on == "all" or (train_on == "by_format" and row.is_dialogue):
        return [True] * len(responses)
    span = last_span(responses)
    if train_on == "responses" or not span:
        return responses
    if train_on == "by_format":
        for _ in range(_num_completion_turns(row) - 1):
            span = last_span(responses[: span.start]) or span
        span = range(span.start, len(responses))
    return [position in span for position in range(len(responses))]


def _num_completion_turns(row: Row) -> int:
    completion = row.extra.get("completion")
    if not isinstance(completion, list):
        return 1
    return sum(isinstance(turn, dict) and turn.get("role") == "assistant" for turn in completion)
