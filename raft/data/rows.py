"""``Row``, the common format of all examples, and the types that loaders share: column formats, tallies and roles."""

import difflib
import functools
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import Any, Literal

from raft.core.errors import UserError
from raft.core.text_files import type_name
from raft.data.messages import PREFILL, Message, assistant, quote, raise_field_error, user

Kind = Literal["text", "conversation", "preference", "prompt"]


@dataclass(frozen=True)
class Row:
    """One example; ``kind`` tells which fields are set."""

    source: str  # "file.jsonl:12", "file.json[11]", "file.parquet[11]": lines count from 1, array items from 0
    messages: tuple[Message, ...] = ()  # a conversation ends with an assistant turn, a prompt or preference with a user
    text: str | None = None  # kind "text": continued pretraining
    chosen: str | None = None  # kind "preference": the two replies
    rejected: str | None = None
    margin: float | None = None  # how much higher the chosen reply should score, if the data says so
    response_tokens: tuple[int, ...] | None = None  # token IDs of a conversation's last turn exactly as sampled
    chosen_tokens: tuple[int, ...] | None = None  # sampled token IDs of a preference's replies
    rejected_tokens: tuple[int, ...] | None = None
    extra: Mapping[str, Any] = field(default_factory=dict)  # the other columns, for reward functions
    no_loss: frozenset[int] = frozenset()  # indices of assistant messages without a loss
    columns: tuple[str, ...] = field(default=(), compare=False)  # the columns that identified the format
    is_unwanted: bool = False  # the response is labelled as bad
    fault: str = field(default="", compare=False)  # why the row is wrong; the loader skips such rows
    reply_error: str | None = None  # why a reply column, such as the reference answer 42, cannot be trained on
    is_dialogue: bool = False  # the file has a complete conversation, not a prompt with an optional reply
    may_skip: bool = field(default=False, compare=False)  # skip the row if the chat template rejects it
    branches: tuple[tuple[Message, ...], ...] = ((), ())  # turns between prompt and reply: (chosen, rejected)
    prefill: str = ""  # the start of an answer, if the prompt column ends with one
    number: int | None = field(default=None, compare=False)  # index among all rows read, including skipped ones
    _typed_ends: tuple[str, ...] = ()  # the end tokens that raft.data.response_checks removed from the answers
    _later: tuple[Message, ...] = ()  # the turns of a conversation with tools that follow its prompt
    _steps: tuple[int, ...] = ()  # negative indices in messages + _later of the answers that give expected calls

    def sides(self) -> list[tuple[tuple[Message, ...], str]]:
        """Return (preceding turns, reply) for the chosen and for the rejected side of a pair."""
        replies = (self.chosen, self.rejected)
        return [((*self.messages, *turns), reply or "") for turns, reply in zip(self.branches, replies, strict=True)]

    def with_system(self, text: str | None) -> Row:
        """Return the row with a system message, if ``text`` is given and its conversation has none."""
        if not text or not self.messages or self.messages[0]["role"] == "system":
            return self
        messages = ({"role": "system", "content": text}, *self.messages)
        return replace(self, messages=messages, no_loss=frozenset(index + 1 for index in self.no_loss))

    @contextmanager
    def named(self) -> Iterator[None]:
        """Prefix errors about the row with its source, within this context."""
        try:
            yield
        except UserError as error:
            raise UserError(f"{self.source}: {error}") from error

    @property
    def kind(self) -> Kind:
        if self.text is not None:
            return "text"
        if self.chosen is not None:
            return "preference"
        return "conversation" if self.messages[-1]["role"] == "assistant" else "prompt"

    def as_prompt(self) -> Row:
        """Return the messages up to the last user turn; plain text becomes a user message."""
        if self.kind == "prompt":
            return self
        if self.text is not None:
            return replace(self, text=None, messages=(user(self.text),))
        last = max(i for i, message in enumerate(self.messages) if message["role"] == "user")
        prompt = (
            *self.messages[:last],
            self.messages[last] | ({PREFILL: self.prefill} if self.prefill.strip() else {}),
        )
        return replace(
            self, messages=prompt, chosen=None, rejected=None, margin=None, response_tokens=None, chosen_tokens=None,
            rejected_tokens=None, no_loss=frozenset(), is_unwanted=False,
        )  # fmt: skip

    def as_chosen(self) -> Row:
        """Return a preference pair's prompt with its chosen reply, as a conversation."""
        reply = assistant(self.chosen or "")
        return replace(
            self, messages=(*self.messages, *self.branches[0], reply), chosen=None, rejected=None, margin=None
        )

    def as_conversation(self) -> Row | None:
        """Return a dialogue without the turns after its last answer; None for other rows."""
        for end in range(len(self.messages) if self.is_dialogue else 0, 0, -1):
            *before, last = self.messages[:end]
            questions = [message["content"] for message in before if message["role"] == "user"]
            if last["role"] == "assistant" and last["content"].strip() and questions and questions[-1].strip():
                kept = frozenset(i for i in self.no_loss if i < end)
                return replace(self, messages=self.messages[:end], no_loss=kept)
        return None

    @property
    def trained_answers(self) -> list[int]:
        """The indices of the assistant turns that have a loss."""
        roles = [turn["role"] for turn in self.messages]
        first_user = roles.index("user") if "user" in roles else 0
        return [i for i, role in enumerate(roles) if role == "assistant" and i >= first_user and i not in self.no_loss]

    @property
    def has_loss(self) -> bool:
        """Whether any assistant turn after the first user turn has a loss."""
        first_user = next((i for i, turn in enumerate(self.messages) if turn["role"] == "user"), len(self.messages))
        answers = [i for i, turn in enumerate(self.messages) if turn["role"] == "assistant" and i > first_user]
        return not answers or any(i not in self.no_loss for i in answers)

    @property
    def has_empty_answer(self) -> bool:
        """Whether an assistant turn that has a loss, except the last, is empty."""
        turns = self.messages[:-1]
        first_user = next((i for i, turn in enumerate(turns) if turn["role"] == "user"), len(turns))
        return any(
            turn["role"] == "assistant" and not turn["content"].strip() and i not in self.no_loss
            for i, turn in enumerate(turns)
            if i >= first_user
        )


# ----------------------------------------------------------------------------------------------------------------------
# The known sets of columns, by which a row is recognised.


@dataclass(frozen=True)
class ColumnFormat:
    """A known set of columns."""

    prompt: str | None  # column of the prompt or the full conversation; None: the replies contain it
    replies: tuple[str, ...] = ()  # one: the response; two: the better and the worse reply

    @property
    def columns(self) -> tuple[str, ...]:
        return self.replies if self.prompt is None else (self.prompt, *self.replies)


_PAIR = ("chosen", "rejected")
PAIR_PROMPTS = ("prompt", "conversations", "messages", "instruction", "question", "query", "input", "user", "context")
FORMATS = (
    *(ColumnFormat(name, _PAIR) for name in PAIR_PROMPTS),
    ColumnFormat(None, _PAIR),
    ColumnFormat(None, ("positive", "negative")),
    *map(ColumnFormat, ("messages", "conversations")),
    *(ColumnFormat("prompt", (reply,)) for reply in ("completion", "response", "output")),
    *(ColumnFormat("instruction", (reply,)) for reply in ("output", "response")),
    ColumnFormat("prompt"),
    *(ColumnFormat("question", (reply,)) for reply in ("answer", "response")),
    *(ColumnFormat("query", (reply,)) for reply in ("response", "answer")),
    ColumnFormat("input", ("output",)),
    *map(ColumnFormat, ("instruction", "question", "query", "text")),
    *(ColumnFormat("input", (reply,)) for reply in ("response", "answer")),  # a config may have renamed output
)
RESPONSE_COLUMNS = ("response", "completion", "output")
REPLY_COLUMNS = (*RESPONSE_COLUMNS, "answer")
PASSAGES = ("contexts", "passages", "paragraph", "article", "document", "documents", "schema", "sql_context", "table")
CHOICE_COLUMNS = ("choices", "options")
KNOWN_COLUMNS = frozenset({
    *(name for layout in FORMATS for name in layout.columns), *PASSAGES, *CHOICE_COLUMNS, "passage", "story", "system",
    "system_prompt", "history", "margin", "label", "prompt_id", "problem", "solution", "conversation", "turns",
    "chosen_messages", "rejected_messages", "chosen_response", "rejected_response", "chat_template_kwargs", "tests",
})  # fmt: skip
"""Names that are recognised with other capitals and separators, too."""
ASKING = frozenset({layout.prompt or layout.replies[0] for layout in FORMATS} | {"problem", "conversation", "turns"})
"""Names of the columns that can give a row its prompt."""


@functools.lru_cache(maxsize=4096)
def plain_name(name: str) -> str:
    """Normalise the name of a column: `` System prompt`` is ``system_prompt``."""
    return "_".join(name.lower().replace("-", " ").split()).strip('"')


@functools.lru_cache(maxsize=1024)
def format_of(keys: frozenset[str]) -> ColumnFormat | None:
    """Return the first of ``FORMATS`` whose columns are all in ``keys``, a row's non-null columns; else None."""
    return next((layout for layout in FORMATS if keys.issuperset(layout.columns)), None)


def check_pair_is_complete(raw: dict[str, Any], source: str) -> None:
    """Raise UserError for half a pair, which could otherwise pass for a prompt with an extra column."""
    for names in (_PAIR, ("positive", "negative")):
        present = [name for name in names if isinstance(raw.get(name), (str, list, dict))]
        if len(present) == 1:
            missing = names[1] if present[0] == names[0] else names[0]
            found = type_name(raw[missing]) if missing in raw else "nothing"
            raise_field_error(source, missing, found, f'the other reply of the pair, in addition to "{present[0]}"')


def describe_unknown(raw: dict[str, Any]) -> str:
    """Describe a row of no known format, with suggestions for misspelt columns."""
    lengths = {str(key): len(value) for key, value in raw.items() if isinstance(value, str)}
    longest = max(lengths, key=lengths.__getitem__, default="My Question")
    return _describe_keys(tuple((str(key), value is None) for key, value in islice(raw.items(), 20)), longest)


@functools.lru_cache(maxsize=64)
def _describe_keys(items: tuple[tuple[str, bool], ...], likely_prompt: str) -> str:
    keys = [key[:100] for key, _ in items]
    found = ", ".join(quote(key) + (" (null)" if is_null else "") for key, is_null in items)
    by_replies: dict[tuple[str, ...], list[str]] = {}
    for layout in FORMATS:
        by_replies.setdefault(layout.replies, []).append(layout.prompt or "(nothing)")
    formats = "; ".join(" + ".join(["|".join(prompts), *replies]) for replies, prompts in by_replies.items())
    names = sorted({name for layout in FORMATS for name in layout.columns} | {"instances"})
    close_matches = [
        (key, difflib.get_close_matches(key.lower(), names, n=1, cutoff=0.7)) for key in keys if key not in names
    ]
    hints = ", ".join(f'"{match[0]}" for {quote(key)}' for key, match in close_matches[:20] if match)
    hint = f" (did you mean {hints}?)" if hints else ""
    flags = f'--columns {quote(f"prompt={likely_prompt}")} "answer=COLUMN"'
    remedy = f"Name yours, as in {flags}, or join several with --prompt_template." * ASKING.isdisjoint(keys)
    if any(key.isdecimal() or len(key.split()) > 5 for key in keys):
        remedy = "If these are values, the table needs a first line with the names of its columns. " + remedy
    expected = f"known columns. {remedy}".strip() + f" The formats are: {formats}; type + instances"
    return f"found a row with the keys {found or '(none)'}{hint}, expected {expected}"


# ----------------------------------------------------------------------------------------------------------------------
# Count rows by reason, and remember the first row for each.


class Tally(Counter[str]):
    """Counts of rows by reason. A reason in ``remark_reasons`` is a remark on kept rows, any other a reason to skip.

    ``first`` has the location of the first row for each reason, such as ``file.jsonl:12``.
    """

    def __init__(self) -> None:
        super().__init__()
        self.first: dict[str, str] = {}
        self.remark_reasons: set[str] = set()

    def __reduce__(self) -> tuple[Any, ...]:
        return Tally, (), vars(self), None, iter(self.items())

    def add(self, reason: str, source: str) -> None:
        """Count a skipped row."""
        self[reason] += 1
        self.first.setdefault(reason, source)

    def remark(self, *reasons: str, source: str) -> None:
        """Count a kept row, for each of the reasons."""
        for reason in reasons:
            self.add(reason, source)
        self.remark_reasons.update(reasons)

    def merged(self, other: Tally) -> Tally:
        """Add two tallies; the rows of ``other`` come later."""
        both = Tally()
        both.update(self + other)
        both.first, both.remark_reasons = other.first | self.first, self.remark_reasons | other.remark_reasons
        return both

    @property
    def left_out(self) -> dict[str, int]:
        """Counts of skipped rows by reason."""
        return {reason: count for reason, count in self.items() if reason not in self.remark_reasons}

    @property
    def remarks(self) -> dict[str, int]:
        """Counts of remarks on kept rows."""
        return {reason: count for reason, count in self.items() if reason in self.remark_reasons}


def format_counts(counts: Mapping[str, int]) -> str:
    """Format counts by reason, the largest first: ``5 x reply is empty, 1 x prompt without a response``."""
    return ", ".join(f"{count} x {reason}" for reason, count in sorted(counts.items(), key=lambda item: -item[1]))


# ----------------------------------------------------------------------------------------------------------------------
# How a task's rewards and samplers use the columns of its data.
