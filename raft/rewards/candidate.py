"""The input of every reward: a response with its prompt. Does not import torch.

``Sample.as_candidate`` converts a sampled response. Every other candidate comes from a constructor of this module.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import cached_property
from typing import Any, Protocol

from raft.data.chat.sampled_calls import Called, called_in_text
from raft.data.chat.thoughts import Reading, open_thoughts, opens_thoughts, read, split_thoughts
from raft.data.chat.tool_calls import schemas_of
from raft.data.messages import PREFILL, Message
from raft.data.nested_values import field_at
from raft.data.rows import Row

THINK = "<think>"


class HasPrompt(Protocol):
    """A row of a data set, a prompt or a candidate: anything with messages and other columns."""

    @property
    def messages(self) -> Sequence[Message]: ...
    @property
    def extra(self) -> Mapping[str, Any]: ...


@dataclass(frozen=True)
class Candidate:
    """A response to score, with its prompt and everything else that a reward may need.

    Attributes:
        messages: the prompt, including earlier turns.
        finish_reason: eos, stop or length; None if unknown.
        extra: the other columns of the prompt's row, such as the correct answer.
        prompt_tail: text that the policy's template wrote between the last message and the response, such as
            ``<|im_end|>\\n<|im_start|>assistant\\n<think>``; None if no policy rendered the prompt.
        response_tokens: the policy's token IDs, EOS included; None if the response was not sampled.
        turns: all messages of an episode, in the chat format of transformers. The last answer is the response. Empty
            if the response is not part of an episode (a multi-turn rollout).
        scores: scores that reward functions gave at the end of the episode, by their keys in ``Agent.scorers``.
        as_sampled: the raw response, with surrounding white space and any thoughts from a separate channel. None if
            it equals ``response``.
        group: distinguishes groups of responses to the same prompt, which a judge ranks separately.
        rival: the opponent with which a judge compares this response, instead of the rest of the group.
        is_retry: whether the response was sampled because earlier responses to its prompt failed.
        called_in_tokens: the tool calls parsed from ``response_tokens``, if any.
    """

    messages: Sequence[Message]
    response: str
    finish_reason: str | None = None
    extra: Mapping[str, object] = field(default_factory=dict)
    prompt_tail: str | None = None
    response_tokens: Sequence[int] | None = None
    turns: Sequence[Mapping[str, Any]] = ()
    scores: Mapping[str, Any] = field(default_factory=dict)
    as_sampled: str | None = None
    group: int = field(default=0, compare=False)
    rival: Candidate | None = field(default=None, compare=False)
    is_retry: bool = field(default=False, compare=False)
    called_in_tokens: Called | None = field(default=None, compare=False)

    @classmethod
    def of_prompt(cls, prompt: HasPrompt) -> Candidate:
        """Make a candidate with an empty response, so that a reward can inspect a prompt before any sampling."""
        return cls(prompt.messages, "", extra=prompt.extra)

    @classmethod
    def of_text(cls, response: str, *, question: str = "", finish_reason: str | None = None) -> Candidate:
        """Make a candidate from a plain text, as the response to one message of the user."""
        return cls([{"role": "user", "content": question}], response, finish_reason)

    @classmethod
    def of_pair(cls, row: Row) -> list[Candidate]:
        """Make two candidates from a preference pair: the chosen response, and then the rejected one."""
        return [cls(messages, response, extra=row.extra) for messages, response in row.sides()]

    def with_response(self, response: str) -> Candidate:
        """Return a copy with another response, read as plain text: no ``<think>`` from the template precedes it."""
        return replace(self, response=response, prompt_tail=None, as_sampled=None, called_in_tokens=None)

    def with_rival(self, rival: Candidate) -> Candidate:
        """Return a copy that a judge compares with ``rival``."""
        return replace(self, rival=rival)

    def key(self) -> dict[str, Any]:
        """Return the fields that determine a score, as a key for the journal."""
        skipped = {"as_sampled", "group", "rival", "is_retry", "called_in_tokens"}
        if not self.turns:
            skipped |= {"turns", "scores"}
        return {name: value for name, value in asdict(self).items() if name not in skipped}

    def column(self, name: str) -> Any:
        """Return a column of the prompt, or a field in it such as ``reward_model.ground_truth``; None if missing."""
        return field_at(self.extra, name)

    @property
    def completion(self) -> str:
        """The full sampled text, including thoughts and surrounding white space."""
        if self.as_sampled is None:
            return self.response
        return self.as_sampled

    @cached_property
    def reading(self) -> Reading:
        """The response split into thoughts and answer, including any text that the prompt prefilled."""
        return read(*self._text_and_opening())

    @cached_property
    def _called(self) -> Called | None:
        """The response with its parsed tool calls. None if it has no calls, or is an episode (see ``turns``)."""
        if self.turns or not (schemas := schemas_of(self.messages)):
            return None
        text, opening = self._text_and_opening()
        return self.called_in_tokens or called_in_text(opening + text, schemas)

    @property
    def lacks_answer(self) -> bool:
        """Whether the response has only thoughts. An episode whose last thoughts are closed counts as answered."""
        if self.reading.answer is not None or self._called:
            return False
        split = split_thoughts(*self._text_and_opening())
        return not self.turns or split is None or split.rest is None

    @property
    def response_gives_reading(self) -> bool:
        """Whether ``response`` is enough to compute ``reading``, without ``prompt_tail`` and ``as_sampled``."""
        if open_thoughts(self.prompt_tail):
            return False
        sampled = self.as_sampled or self.response
        if any(PREFILL in message for message in self.messages):
            return sampled == self.response
        return sampled.strip() == self.response

    @property
    def continuation(self) -> str:
        """The response, keeping its leading white space if it continues a prefilled answer."""
        continues_prefill = self.messages and PREFILL in self.messages[-1]
        if continues_prefill and self.completion.strip() == self.response:
            return self.completion.rstrip()
        return self.response

    @property
    def opening(self) -> str:
        """The ``<think>`` that the chat template wrote just before the response; empty if it wrote none."""
        _, tag, after_tag = (self.prompt_tail or "").rpartition(THINK)
        ends_with_tag = tag and not after_tag.strip()
        if ends_with_tag and not self.completion.lstrip().startswith(THINK):
            return tag + after_tag
        return ""

    def matches(self, pattern: str) -> bool:
        """Search the response, thoughts included, for a regular expression.

        A pattern that names ``<think>`` also sees the tag that the template wrote, but must match more than that tag.
        """
        opening = self.opening if "<think" in pattern else ""
        text = self.response if self.as_sampled is None else self.as_sampled.strip()
        return any(not match[0] or match.end() > len(opening) for match in re.finditer(pattern, opening + text))

    def _text_and_opening(self) -> tuple[str, str]:
        """Return the text to read, and the start of any thoughts that the prompt has left open."""
        if opens_thoughts(self.completion):
            return self.completion, ""
        if open_prefix := open_thoughts(self.prompt_tail):
            return self.completion, open_prefix
        return self._prefill() + self.completion, ""

    def _prefill(self) -> str:
        """Return the prefilled start of the answer, which belongs to the first turn only."""
        if not self.messages or len(self.turns) > 1:
            return ""
        return self.messages[-1].get(PREFILL, "")


NO_RIVAL = Candidate((), "")
"""The placeholder for ``Candidate.rival`` when the initial checkpoint has no response to the prompt."""


def with_all_columns[T: Any](rows: Sequence[T]) -> list[T]:
    """Give all candidates or prompts the same columns (``extra``), with None where a row lacks one."""
    columns: dict[str, object] = {name: None for row in rows for name in row.extra}

    def with_missing_columns(row: T) -> T:
        if len(row.extra) == len(columns):
            return row
        return replace(row, extra=columns | dict(row.extra))

    return [with_missing_columns(row) for row in rows]
