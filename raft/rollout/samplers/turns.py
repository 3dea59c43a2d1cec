"""Samplers of turns: an episode starts, is answered, gets a reply, is answered again, and so on.

:class:`Rounds` gives any sampler all conversations so far. ``decoding.turn_slots`` keeps their KV cache instead.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Protocol

from raft.rollout.parameters import SamplingParams
from raft.rollout.prompts import Prompt
from raft.rollout.samplers.interface import Sampler, TurnDraw
from raft.rollout.samples import Sample


@dataclass(frozen=True)
class Asked:
    """The next turn of an episode.

    Attributes:
        number: of the episode.
        prompt: the conversation so far.
        key: the seed of the turn; after the first turn, it ends with the tokens that the episode has left.
        choice: the episode's number among those of its prompt.
        known: the turn's tokens, if the episode was finished before a restart and only holds its place.
    """

    number: int
    prompt: Prompt
    key: Sequence[int]
    choice: int = 0
    turn: int = 0
    known: Sequence[int] | None = None


class Turns(Protocol):
    """Answers the turns of several episodes.

    Attributes:
        is_busy: whether a turn that was asked for has not ended.
    """

    @property
    def is_busy(self) -> bool: ...

    def ask(self, turns: Sequence[Asked], finished: Sequence[int], *, is_last: bool) -> None:
        """Start turns, and forget the ``finished`` episodes; ``is_last`` if no new episode will follow."""

    def advance(self) -> dict[int, Sample | None]:
        """Sample for a while, and return the turns that have ended by episode; None where there is no answer."""


class LaterTurn(SamplingParams):
    """The random key of a later turn ends with the tokens that its episode has left."""

    @classmethod
    def after(cls, params: SamplingParams) -> LaterTurn:
        """Return the parameters of the turns that follow a first one."""
        return cls(**vars(replace(params, min_tokens=0)))

    def limit(self, random_key: Sequence[int]) -> int:
        return random_key[-1]


class Rounds:
    """See :class:`Turns`. All turns that wait are sampled to their end, in one batch for each number of a turn."""

    def __init__(self, sampler: Sampler, params: SamplingParams, on_tokens: Callable[[int], None]) -> None:
        self.sampler, self.params, self.on_tokens, self._waiting = sampler, params, on_tokens, list[Asked]()

    @property
    def is_busy(self) -> bool:
        """See :class:`Turns`."""
        return bool(self._waiting)

    def ask(self, turns: Sequence[Asked], finished: Sequence[int], *, is_last: bool) -> None:
        """See :class:`Turns`."""
        self._waiting += turns

    def advance(self) -> dict[int, Sample | None]:
        """See :class:`Turns`."""
        waiting, self._waiting, ended = self._waiting, [], dict[int, Sample | None]()
        for turn in sorted({one.turn for one in waiting}):
            batch = [one for one in waiting if one.turn == turn]
            keys, choices = [one.key for one in batch], [one.choice for one in batch]
            draw = TurnDraw(keys=keys, choices=choices, turn=turn, on_tokens=self.on_tokens)
            params = LaterTurn.after(self.params) if turn else self.params
            answers = self.sampler.next_turn([one.prompt for one in batch], params, draw)
            first = {answer.prompt_index: answer for answer in reversed(answers)}
            ended |= {one.number: first.get(i) for i, one in enumerate(batch)}
        return ended
