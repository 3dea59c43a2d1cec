"""The known sets of columns, by which a row is recognised."""

from __future__ import annotations

import difflib
import functools
from dataclasses import dataclass
from itertools import islice
from typing import Any

from raft.core.json_file import type_name
from raft.data.dialogues import quote, raise_field_error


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
RESPONSES = ("response", "completion", "output")
REPLIES = (*RESPONSES, "answer")
PASSAGES = ("contexts", "passages", "paragraph", "article", "document", "documents", "schema", "sql_context", "table")
CHOICES = ("choices", "options")
NAMES = frozenset({
    *(name for known in FORMATS for name in known.columns), *PASSAGES, *CHOICES, "passage", "story", "system",
    "system_prompt", "history", "margin", "label", "prompt_id", "problem", "solution", "conversation", "turns",
    "chosen_messages", "rejected_messages", "chosen_response", "rejected_response", "chat_template_kwargs", "tests",
})  # fmt: skip
"""Names that are recognised with other capitals and separators, too."""
ASKING = frozenset({known.prompt or known.replies[0] for known in FORMATS} | {"problem", "conversation", "turns"})
"""Names of the columns that can give a row its prompt."""


@functools.lru_cache(maxsize=4096)
def plain_name(name: str) -> str:
    """Normalise the name of a column: `` System prompt`` is ``system_prompt``."""
    return "_".join(name.lower().replace("-", " ").split()).strip('"')


@functools.lru_cache(maxsize=1024)
def format_of(keys: frozenset[str]) -> ColumnFormat | None:
    """The first known set that the non-null columns of a row include; None if there is none."""
    return next((known for known in FORMATS if keys.issuperset(known.columns)), None)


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
    raw = [key[:100] for key, _ in items]
    found = ", ".join(quote(key) + (" (null)" if is_null else "") for key, is_null in items)
    by_replies: dict[tuple[str, ...], list[str]] = {}
    for known in FORMATS:
        by_replies.setdefault(known.replies, []).append(known.prompt or "(nothing)")
    formats = "; ".join(" + ".join(["|".join(prompts), *replies]) for replies, prompts in by_replies.items())
    names = sorted({name for known in FORMATS for name in known.columns} | {"instances"})
    near = [(key, difflib.get_close_matches(key.lower(), names, n=1, cutoff=0.7)) for key in raw if key not in names]
    hints = ", ".join(f'"{match[0]}" for {quote(key)}' for key, match in near[:20] if match)
    hint = f" (did you mean {hints}?)" if hints else ""
    flags = f'--columns {quote(f"prompt={likely_prompt}")} "answer=COLUMN"'
    remedy = f"Name yours, as in {flags}, or join several with --prompt_template." * ASKING.isdisjoint(raw)
    if any(key.isdecimal() or len(key.split()) > 5 for key in raw):
        remedy = "If these are values, the table needs a first line with the names of its columns. " + remedy
    expected = f"known columns. {remedy}".strip() + f" The formats are: {formats}; type + instances"
    return f"found a row with the keys {found or '(none)'}{hint}, expected {expected}"
