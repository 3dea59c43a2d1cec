"""The one type of a response, and its stored form: a row of samples.jsonl. Does not import torch."""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import NoneType
from typing import Any

from raft.core import json_file
from raft.core.errors import UserError, brief
from raft.core.versions import Since
from raft.data.chat.thoughts import Reading, open_thoughts, read
from raft.data.chat.tool_calls import Call, calls_in, structured, transcript, with_calls
from raft.data.dialogues import PREFILL, Message
from raft.data.tokens.encoding import TokenRow
from raft.rewards.source import Candidate, Verdicts
from raft.rollout.prompts import Prompt

POLICY = "policy"
MAX_COLUMN = 200  # characters of a column that every sample repeats
Row = Mapping[str, Any]


@dataclass(frozen=True)
class Turn:
    """One message after the prompt: an answer with its tool calls, the result of a call, or the user's reply."""

    content: str
    calls: tuple[Call, ...] = ()
    role: str = "assistant"

    @property
    def reading(self) -> Reading:
        """The thoughts and the answer in its content."""
        return read(self.content)

    def as_message(self) -> Message:
        """Return the message that templates render."""
        return {"role": self.role, "content": with_calls(self.content, self.calls)}


def turns_as_json(turns: Iterable[Turn]) -> list[dict[str, Any]]:
    """Convert turns to messages in the form of transformers, with ``tool_calls``."""
    return structured([turn.as_message() for turn in turns])


def turns_from_json(messages: Iterable[Row]) -> tuple[Turn, ...]:
    """Undo :func:`turns_as_json`."""
    return tuple(
        Turn(str(one.get("content") or ""), tuple(calls_in(one.get("tool_calls") or [])), str(one["role"]))
        for one in messages
    )


@dataclass(frozen=True)
class Episode:
    """The course of a sample for which tools, an environment or a user could reply.

    Attributes:
        loss_mask: for each of the sample's tokens, whether the model wrote it.
        reward: of the environment's ``get_reward``.
        scores: of the reward functions that need the living environment, by flag.
        thoughts: by the index of a turn, reasoning that its text lacks, because it came in a channel or a field.
    """

    turns: tuple[Turn, ...]
    loss_mask: list[bool]
    num_failed_calls: int = 0
    reward: float | None = None
    scores: Mapping[str, Any] = field(default_factory=dict)
    thoughts: Mapping[int, str] = field(default_factory=dict, compare=False)


@dataclass
class Sample:
    """One response: a conversation of one turn, or of several in an episode.

    Attributes:
        sample_id: number in its iteration.
        prompt_index: number of its prompt in the iteration; the same prompt can occur under two numbers.
        response: the text of the last answer.
        response_tokens: token IDs of all turns as sampled, EOS included; empty if only the text is known. Training
            uses these, never the text.
        finish_reason: eos, stop or length.
        scores: by the name of the reward source.
        judges: scores that have no influence on the run, by the name of the judge.
        reward: the ranking value, after penalties; None if discarded.
        low_reward: the reward of a sample that was discarded because of that reward; None otherwise.
        discarded: why the sample cannot be selected, or None.
        selected: whether training makes it more likely; None before selection.
        logs: of reward functions: see ``raft.rewards.functions.trl_arguments``.
        source: the policy, or the name of another sampler.
        logprobs: of the response's tokens according to vLLM, if an algorithm asked for them.
        as_sampled: the response with its white space, and with thoughts that have a channel; None: the same.
        correct: whether it passed all checkers; None if there are none, or one could not score it.
        failures: by the name of a checker that says it, why it is wrong.
        judged: by the name of an LLM judge, its verdict on each criterion: see ``raft.rewards.source.Judged``.
        as_sent: of a turn of an endpoint, the parts of its message that it wants back, as JSON text.
    """

    sample_id: int
    prompt_index: int
    prompt: Prompt
    response: str
    response_tokens: list[int] = field(default_factory=list)
    finish_reason: str = "eos"
    scores: dict[str, float] = field(default_factory=dict)
    judges: dict[str, float] = field(default_factory=dict)
    reward: float | None = None
    low_reward: float | None = None
    discarded: str | None = None
    selected: bool | None = None
    logs: dict[str, dict[str, Any]] = field(default_factory=dict)
    source: str = POLICY
    episode: Episode | None = None
    logprobs: list[float] | None = None
    as_sampled: str | None = None
    correct: bool | None = None
    failures: dict[str, str] = field(default_factory=dict)
    judged: dict[str, Verdicts] = field(default_factory=dict)
    as_sent: str | None = None

    @property
    def reading(self) -> Reading:
        """The thoughts and the answer of the last turn."""
        return self.as_candidate().reading

    @property
    def shown(self) -> str:
        """The text for a report, in which thoughts and answer are named."""
        reading = self.reading
        if len(self.turns) > 1 or self.turns[0].calls or not (reading.thoughts or reading.answer is None):
            return self.text
        return f"thoughts: {reading.thoughts}\nanswer: {reading.answer or '(none)'}"

    @property
    def turns(self) -> tuple[Turn, ...]:
        """The conversation after the prompt."""
        return self.episode.turns if self.episode else (Turn(self.response),)

    @property
    def loss_mask(self) -> list[bool]:
        """For each of ``response_tokens``, whether the model wrote it."""
        return self.episode.loss_mask if self.episode else [True] * len(self.response_tokens)

    @property
    def text(self) -> str:
        """The response for a reader: a single answer, or a line for each answer, call and result."""
        turns = self.turns
        return transcript(turns_as_json(turns)) if turns[1:] or turns[0].calls else self.response

    @property
    def known_reward(self) -> float | None:
        """The reward, also if the sample was discarded because of it."""
        return self.low_reward if self.reward is None else self.reward

    def token_row(self) -> TokenRow:
        """Prompt and response as training data, with loss only on the tokens that the model wrote."""
        prompt = self.prompt.tokens
        return TokenRow(prompt + self.response_tokens, [False] * len(prompt) + self.loss_mask)

    def as_candidate(self) -> Candidate:
        """The input of a reward source."""
        prompt, episode = self.prompt, self.episode
        return Candidate(
            prompt.messages,
            self.response,
            self.finish_reason or None,
            {"environment_reward": None} | prompt.extra | self.environment_columns() if episode else prompt.extra,
            prompt.tail,
            self.response_tokens or None,
            turns_as_json(episode.turns) if episode else (),
            episode.scores if episode else {},
            self.as_sampled,
            group=self.prompt_index,
        )

    def environment_columns(self) -> dict[str, float]:
        """The column through which reward sources see the result of ``get_reward``, if there is one."""
        reward = self.episode.reward if self.episode else None
        return {} if reward is None else {"environment_reward": reward}

    def as_json(self, *, standalone: bool = False) -> dict[str, Any]:
        """Return the row of samples.jsonl; ``columns`` has the short ones of the prompt's other columns.

        Args:
            standalone: add all that a run keeps in memory for its rewards, so that the row can be scored later.
        """
        prompt, episode = self.prompt, self.episode
        columns = {key: value for key, value in prompt.extra.items() if key != "prompt_id" and _is_short(value)}
        row = {
            "prompt_id": prompt.prompt_id,
            "sample_id": self.sample_id,
            "prompt": list(prompt.messages),
            "response": self.response,
            "response_tokens": self.response_tokens or None,
            "finish_reason": self.finish_reason,
            "columns": prompt.extra | self.environment_columns() if standalone else columns,
            "scores": self.scores,
            "judges": self.judges,
            "reward": self.reward,
            "low_reward": self.low_reward,
            "discarded": self.discarded,
            "selected": self.selected,
        }
        row |= verdict_as_json(self.correct, self.failures) | ({"judged": self.judged} if self.judged else {})
        row |= {"source": self.source} if self.source != POLICY else {}
        row |= {"episode": turns_as_json(episode.turns), "response_mask": episode.loss_mask} if episode else {}
        row |= {"logged": self.logs["extra"]} if "extra" in self.logs else {}
        whole, is_started = self.as_sampled or self.response, any(PREFILL in message for message in prompt.messages)
        may_differ = open_thoughts(prompt.tail) or (whole if is_started else whole.strip()) != self.response
        if standalone or (may_differ and Since.ONE_READING.applies()):  # else the response alone gives its reading
            row |= {"prompt_tail": prompt.tail} | ({} if self.as_sampled is None else {"as_sampled": self.as_sampled})
        return row | ({"prompt_index": self.prompt_index} if standalone else {})

    @classmethod
    def from_json(cls, row: Row, where: str = "a sample", required: Collection[str] = ()) -> Sample:
        """Undo :meth:`as_json`, for rows of every version. The prompt has no tokens.

        Args:
            where: file and line, for errors.
            required: keys whose absence or wrong type raises UserError. Other such keys get their defaults.
        """
        for key in required:
            if key not in row or not isinstance(row[key], _TYPES[key][0]):
                found = json_file.type_name(row[key]) if key in row else "nothing"
                raise UserError(f'{where}: "{key}": found {found}, expected {_TYPES[key][1]}, as in samples.jsonl.')
        get = {key: row[key] for key in _TYPES.keys() & row.keys() if isinstance(row[key], _TYPES[key][0])}.get
        messages, columns = _messages(get("prompt", ())), get("columns", {})
        return cls(
            sample_id=get("sample_id", 0),
            prompt_index=get("prompt_index", 0),
            prompt=Prompt(str(get("prompt_id", "")), messages, [], columns, get("prompt_tail"), where),
            response=get("response", ""),
            response_tokens=get("response_tokens", []),
            finish_reason=get("finish_reason", ""),
            scores=_scores(get("scores", {})),
            judges=_scores(get("judges", {})),
            reward=_finite(get("reward")),
            low_reward=_finite(get("low_reward")),
            discarded=get("discarded"),
            selected=get("selected"),
            logs={"extra": get("logged", {})} if get("logged") else {},
            source=get("source", POLICY),
            episode=_episode(get("episode"), get("response_mask", []), where),
            as_sampled=get("as_sampled"),
            correct={"correct": True, "wrong": False}.get(get("verdict", "")),
            failures={name: str(text) for name, text in get("failures", {}).items()},
            judged={name: _verdicts(its) for name, its in get("judged", {}).items()},
        )


def verdict_as_json(correct: bool | None, failures: Mapping[str, str]) -> dict[str, Any]:
    """Return the keys of a row that say what checkers found; none without checkers."""
    verdict = {} if correct is None else {"verdict": "correct" if correct else "wrong"}
    return verdict | ({"failures": dict(failures)} if failures else {})


_TEXT, _LIST, _OBJECT, _NUMBER = (str, "a string"), (list, "a list"), (dict, "an object"), (int, "an integer")
_TYPES: dict[str, tuple[Any, str]] = {
    **dict.fromkeys(
        ("response", "finish_reason", "discarded", "source", "prompt_tail", "as_sampled", "verdict"), _TEXT
    ),
    **dict.fromkeys(("response_tokens", "episode", "response_mask"), _LIST),
    **dict.fromkeys(("columns", "scores", "judges", "logged", "failures", "judged"), _OBJECT),
    **dict.fromkeys(("sample_id", "prompt_index"), _NUMBER),
    **dict.fromkeys(("reward", "low_reward"), ((int, float, NoneType), "a number or null")),
    "prompt": ((list, str), "messages or a text"),
    "prompt_id": ((str, int), "a string"),
    "selected": (bool, "true or false"),
}


def read_samples(path: Path, required: Collection[str] = ()) -> Iterator[Sample]:
    """Read a samples.jsonl, selected.jsonl or held_out/*.jsonl: see :meth:`Sample.from_json`."""
    return (Sample.from_json(row, where, required) for where, row in json_file.read_lines(path))


def as_sample(value: Sample | Row) -> Sample:
    """Accept a sample, or its row as released functions do."""
    return value if isinstance(value, Sample) else Sample.from_json(value)


def rewards_of(samples: Sequence[Sample]) -> list[float]:
    """The reward of each sample; NaN if it was discarded."""
    return [math.nan if sample.reward is None else sample.reward for sample in samples]


def _is_short(value: object) -> bool:
    return isinstance(value, int | float) or (isinstance(value, str) and len(value) <= MAX_COLUMN)


def _messages(prompt: str | Sequence[Any]) -> tuple[Message, ...]:
    """Read a prompt as messages whose role and content are texts."""
    messages = []
    for one in [prompt] if isinstance(prompt, str) else prompt:
        message = one if isinstance(one, dict) else {"content": one}
        content = message.get("content", "")
        text = content if isinstance(content, str) else json.dumps(content)
        messages.append(message | {"role": str(message.get("role", "")), "content": text})
    return tuple(messages)


def _finite(value: Any) -> float | None:
    return value if type(value) in (int, float) and abs(value) <= sys.float_info.max else None


def _scores(stored: Row) -> dict[str, float]:
    """Read scores by name; files have null for NaN."""
    return {name: math.nan if _finite(score) is None else score for name, score in stored.items()}


def _verdicts(stored: Any) -> Verdicts:
    """Read a judge's verdicts, without any that are malformed."""
    found = (one for one in stored if isinstance(one, dict)) if isinstance(stored, list) else ()
    return [one for one in found if one.keys() >= {"criterion", "weight", "met"}]


def _episode(turns: Sequence[Any] | None, mask: list[bool], where: str) -> Episode | None:
    try:
        return Episode(turns_from_json(turns), mask) if turns else None
    except (ValueError, LookupError, AttributeError, RecursionError):
        raise UserError(f'{where}: "episode": found {brief(turns)}, expected a list of messages.') from None
