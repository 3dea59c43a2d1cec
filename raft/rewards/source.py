"""The interface of a reward source: candidates in, one score each out, or the reason why there is none."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import cached_property
from typing import Any, Protocol, TypeVar

from raft.core.errors import UserError, nearest
from raft.core.versions import Since
from raft.data.chat.thoughts import Reading, open_thoughts, opens_thoughts, read
from raft.data.dialogues import PREFILL, Message
from raft.data.nested_fields import field_at

T = TypeVar("T", bound=Any)
Verdicts = list[dict[str, Any]]  # each with criterion, weight and met

MIN_FAILED = 8
"""So many responses without a single score show that a source is broken; fewer may be ones that it cannot score."""


@dataclass(frozen=True)
class Candidate:
    """A response to score, with its prompt and everything else that a source may need.

    Attributes:
        messages: the prompt, including earlier turns.
        finish_reason: eos, stop or length; None if unknown.
        extra: the other columns of the prompt's row, such as the correct answer.
        prompt_tail: text that the policy's template wrote between the last message and the response, such as
            ``<|im_end|>\\n<|im_start|>assistant\\n<think>``; None if no policy rendered the prompt.
        response_tokens: the policy's token IDs, EOS included; None if the response was not sampled.
        turns: of an episode, whose last answer is the response, as messages of transformers; else empty.
        scores: that were taken as the episode ended, by flag.
        as_sampled: the response with its white space, and with thoughts that have a channel; None: the same.
        group: tells apart the groups of responses to equal prompts, which a judge ranks separately.
        rival: the response that a judge who compares puts beside this one, in place of its group.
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

    def key(self) -> dict[str, Any]:
        """Return all that determines a score, for the journal."""
        skipped = ("as_sampled", "group", "rival", *(() if self.turns else ("turns", "scores")))
        return {name: value for name, value in asdict(self).items() if name not in skipped}

    def column(self, name: str) -> Any:
        """Return a column of the prompt, or a field in it such as ``reward_model.ground_truth``; None if missing."""
        return field_at(self.extra, name)

    @property
    def completion(self) -> str:
        """All that was sampled."""
        return self.response if self.as_sampled is None else self.as_sampled

    @cached_property
    def reading(self) -> Reading:
        """The thoughts and the answer, with the part of them that the prompt has written."""
        if not Since.ONE_READING.applies():
            return Reading("", self.response)
        prefill = self.messages[-1].get(PREFILL, "") if self.messages and not self.turns[1:] else ""
        if opens_thoughts(self.completion):
            return read(self.completion)
        opened = open_thoughts(self.prompt_tail)
        return read(self.completion if opened else prefill + self.completion, opened)

    @property
    def continuation(self) -> str:
        """The response; with its leading white space if the prompt has written the start of the answer."""
        has_start = self.messages and PREFILL in self.messages[-1] and self.completion.strip() == self.response
        return self.completion.rstrip() if has_start else self.response

    @property
    def opening(self) -> str:
        """The ``<think>`` with which the chat template has opened the response, or an empty text."""
        _, tag, rest = (self.prompt_tail or "").rpartition("<think>")
        return tag + rest if tag and not rest.strip() and not self.completion.lstrip().startswith(tag) else ""

    def matches(self, pattern: str) -> bool:
        """Search the whole response. A pattern that names ``<think>`` sees the opening, which alone is not a match."""
        opening = self.opening if "<think" in pattern else ""
        text = opening + (self.response if self.as_sampled is None else self.as_sampled.strip())
        return any(not match[0] or match.end() > len(opening) for match in re.finditer(pattern, text))


NO_RIVAL = Candidate((), "")
"""The rival of a response to a prompt that the policy before training has not answered."""


def with_all_columns(rows: Sequence[T]) -> list[T]:
    """Give candidates or prompts the same columns (``extra``) in any batch: None where a row lacks one."""
    columns: dict[str, object] = {key: None for row in rows for key in row.extra}
    return [row if len(row.extra) == len(columns) else replace(row, extra=columns | dict(row.extra)) for row in rows]


@dataclass(frozen=True)
class NoScore:
    """The reason why a source returned no score.

    Attributes:
        reason: a few words, the same for equal failures, which are counted by it: ``raised ValueError``.
        detail: what this failure reported, for the screen.
    """

    reason: str
    detail: str = ""


class Wrong(float):
    """The score of a wrong response, -1 unless the checker gives partial credit, with the reason why.

    Attributes:
        reason: a few words, the same for equal failures, which are counted by it: ``timeout``.
        detail: what this response did, for samples.jsonl.
    """

    reason: str
    detail: str

    def __new__(cls, reason: str, detail: str = "", value: float = -1.0) -> Wrong:
        score = super().__new__(cls, value)
        score.reason, score.detail = reason, detail
        return score

    def __reduce__(self) -> tuple[Any, ...]:
        return Wrong, (self.reason, self.detail, float(self))

    @property
    def text(self) -> str:
        """The reason, and the detail after a colon."""
        return f"{self.reason}: {self.detail}" if self.detail else self.reason


class Judged(float):
    """The score of an LLM judge, with the verdicts that it follows from."""

    verdicts: Verdicts

    def __new__(cls, score: float, verdicts: Verdicts) -> Judged:
        judged = super().__new__(cls, score)
        judged.verdicts = verdicts
        return judged

    def __reduce__(self) -> tuple[Any, ...]:
        return Judged, (float(self), self.verdicts)


def check_prompts(source: Any, prompts: Sequence[Any], flag: str) -> None:
    """Raise UserError, starting with ``flag``, unless a source or rule works with these ``messages`` and ``extra``."""
    check_needs(source, {name for prompt in prompts for name in prompt.extra}, flag)
    if check := getattr(getattr(source, "rule", source), "check_prompts", None):
        try:
            check([Candidate(prompt.messages, "", extra=prompt.extra) for prompt in prompts])
        except UserError as error:
            raise UserError(f"{flag}: {str(error).rstrip('.')}.") from error


def check_needs(source: RewardSource, columns: Collection[str], flag: str) -> None:
    """Raise UserError, starting with ``flag``, if a source needs a column that no prompt has."""
    needs: Mapping[str, str] = getattr(source, "needs", {})
    for name, hint in needs.items():
        if name not in columns and name.partition(".")[0] not in columns:
            found = f"found {', '.join(sorted(columns))}" if columns else "they have no columns"
            raise UserError(f"{flag}: no prompt has the column {name} ({hint}); {found}.{nearest(name, columns)}")


class RewardSource(Protocol):
    """Scores candidates, in batches, on all ranks together.

    A source that reads columns of the prompts has them in ``needs``, with a hint for users who have not.
    """

    def score(
        self, candidates: Sequence[Candidate], *, name: str, progress: str | None = "scoring"
    ) -> Sequence[float | NoScore]:
        """Score candidates.

        Args:
            candidates: the same on every rank.
            name: unique in the run; names the counter that ranks take batches from.
            progress: label of the progress bar; None: no bar.

        Every rank gets all scores in the order of ``candidates``, NaN or NoScore where there is none, or a UserError
        if the source does not work.
        """
        ...


def of_environment(environment_reward: Sequence[float | None] = ()) -> list[float | None]:
    """The reward function that returns what ``get_reward`` of each episode's environment gave."""
    return [*environment_reward]
