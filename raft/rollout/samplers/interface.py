"""The one door to sampling: prompts in, samples out. Does not import torch."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from raft.data.chat.templates import ConversationTemplate
from raft.rollout.parameters import SamplingParams
from raft.rollout.prompts import Prompt
from raft.rollout.samples import Sample

PURPOSES = {"sampling": 0, "held_out": 1}
AS_SENT = "as_sent"
"""The key under which an answer in a prompt brings ``Sample.as_sent`` back to its sampler."""


@dataclass(frozen=True)
class Draw:
    """The place of some samples in a run, which decides their random numbers and their name in the journal.

    Attributes:
        purpose: sampling or held_out.
        first_id: ID of the first sample, so that those of several calls have different random numbers.
        attempt: distinguishes calls that use the same random numbers, such as the evaluations of a run.
        on_ended: a sampler may give it samples of this rank before the others have ended.
    """

    seed: int = 0
    purpose: str = "sampling"
    iteration: int = 0
    first_id: int = 0
    attempt: str = ""
    on_ended: Callable[[Sample], None] | None = field(default=None, compare=False, kw_only=True)

    def key(self, number: int) -> Sequence[int]:
        """Return the seed of a sample's random numbers; ``number`` counts from 0 in this draw."""
        return [self.seed, PURPOSES[self.purpose], self.iteration, self.first_id + number]

    @property
    def name(self) -> str:
        """The task in the journal, unique in a run."""
        return f"{self.purpose}/{self.iteration}/{self.attempt}" + (f"/{self.first_id}" if self.first_id else "")


@dataclass(frozen=True)
class TurnDraw(Draw):
    """The next turn of conversations that only this rank holds. It is neither shared with other ranks nor journaled.

    Attributes:
        keys: the seed of each conversation's turn.
        choices: for each conversation, which of its prompt's k samples it is.
        turn: number of answers that the sampler has given in these conversations.
        on_tokens: gets numbers of new tokens, for a progress bar.
        on_text: gets the answer to a single conversation piece by piece, if the sampler can stream it.
    """

    keys: Sequence[Sequence[int]] = ()
    choices: Sequence[int] = (0,)
    turn: int = 0
    on_tokens: Callable[[int], None] = lambda num_tokens: None
    on_text: Callable[[str], None] | None = None

    def key(self, number: int) -> Sequence[int]:
        """See :meth:`Draw.key`."""
        return [*self.keys[number]]


class Sampler(Protocol):
    """Answers prompts: a model, an endpoint, a column, or an agent around any of them.

    Attributes:
        identity: changes when the sampler's answers would; a resumed run compares it.
        template: in whose tokens the prompts must be, and the samples are. None for a sampler of texts.
    """

    @property
    def identity(self) -> str: ...
    @property
    def template(self) -> ConversationTemplate | None: ...

    def sample(self, prompts: Sequence[Prompt], k: int, params: SamplingParams, draw: Draw) -> list[Sample]:
        """Return k samples for each prompt, in their order. All ranks call this, and all get every sample.

        A sample's ``prompt_index`` is its place in ``prompts``, and IDs count from ``draw.first_id``. A sampler of
        recorded answers returns as many as it has, and an endpoint as many as it got.
        """
        ...


Written = tuple[int, str, str]  # index of the prompt, text, finish reason


def text_samples(written: Sequence[Written], prompts: Sequence[Prompt], draw: Draw, source: str) -> list[Sample]:
    """Join texts with their prompts, as samples without tokens."""
    return [
        Sample(sample_id, index, prompts[index], text, finish_reason=reason, source=source)
        for sample_id, (index, text, reason) in enumerate(written, draw.first_id)
    ]


def one_each(samples: Sequence[Sample], prompts: Sequence[Prompt]) -> list[Sample]:
    """Take the first sample of each prompt; a prompt without one gets an empty response that is discarded."""
    first = {sample.prompt_index: sample for sample in reversed(samples)}
    lost: dict[str, Any] = {"finish_reason": "length", "discarded": "no answer"}
    return [first.get(i) or Sample(i, i, prompt, "", **lost) for i, prompt in enumerate(prompts)]
