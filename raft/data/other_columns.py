"""The columns beside a row's prompt and reply: text that the question needs joins the prompt, the rest is named."""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import replace
from functools import cache
from shlex import quote
from string import ascii_uppercase
from typing import Any, Protocol

from raft.core.versions import Since
from raft.data.columns import CHOICES, NAMES, PASSAGES, REPLIES, plain_name
from raft.data.dialects import structured
from raft.data.dialogues import raise_field_error, string, user
from raft.data.rows import Row

_MEDIA = re.compile(r"(image|img|video|audio)s?(_?(path|url|file|name|id)s?)*")
_ONE_CHOICE = re.compile(r"(?:(?:option|choice)_?|op)([a-j])")
QUALITY_TAGS = ("kto_tag", "desirable", "is_desirable")
_UNDERSTOOD = {"prompt_id", *QUALITY_TAGS, "loss_mask", "train_mask", "chat_template_kwargs"}
MAX_NAMED = 20
_OF_SCORES = {"source", "score", "scores", "verdict", "failures", "judged"}
_OF_SCORED_PAIRS = {f"{side}_{key}" for side in ("chosen", "rejected") for key in ("score", "scores", "episode")}
_OF_SAMPLES = {
    *("sample_id", "prompt_index", "prompt_tail", "response_tokens", "response_mask", "as_sampled", "episode"),
    *("finish_reason", "columns", "judges", "reward", "low_reward", "discarded", "selected", "logged"),
}
MAY_BE_ANSWERS = ("query", "input", "text")
"""Columns that join a prompt unless a function reads them. It may read a passage, too, but not as the answer."""
UNLESS_PROMPT = "?"
"""Follows such a name in ``reference_columns``: a row that has no other prompt may show the column."""
_ABOUT_A_TEXT = re.compile(
    r"(.*_)?(id|idx|index|uid|uuid|hash|url|link|path|file|name|title|author|source|origin|domain|dump|set|subset|"
    r"split|meta|metadata|date|time|timestamp|created|added|version|license|lang|language|score|count|length|size)s?"
)
Reads = Callable[[str], bool]
_readers: ContextVar[tuple[Reads, Reads]] = ContextVar("readers", default=(lambda name: False, lambda name: False))


@contextmanager
def reading_columns(is_read: Reads, is_named: Reads = lambda name: False) -> Iterator[None]:
    """Tell the loader who reads a column, within this context.

    Args:
        is_read: whether anything but the model does; such a column is not noted as unused.
        is_named: whether a reward asks for it by its name, perhaps as the answer.
    """
    token = _readers.set((is_read, cache(is_named)))
    try:
        yield
    finally:
        _readers.reset(token)


class Reading(Protocol):
    """The flags that decide about columns: see ``raft.data.reading``."""

    @property
    def joined(self) -> set[str]: ...
    @property
    def template(self) -> Any: ...
    @property
    def reference_columns(self) -> list[str]: ...
    def references(self, row: Mapping[str, Any]) -> list[str]: ...


class OtherColumns:
    """The other columns of one data set, by what became of them."""

    def __init__(self, *, trains: bool) -> None:
        self.trains = trains
        self.joined: dict[str, None] = {}
        self.withheld: dict[str, None] = {}  # would have joined the prompt, but a reward reads them
        self.shown: dict[str, None] = {}  # are in the prompt, although a reward reads them
        self.unused: dict[str, str] = {}  # the name in the file -> the name that rewards know
        self._responses: dict[str, set[str]] = defaultdict(set)  # up to two for each label
        self._beside_texts: dict[str, None] = {}
        self._num_labelled = 0
        self._has_dialogues = False  # whose answers no other column replaces

    def completed(self, row: Row, raw: Mapping[str, Any], origins: Mapping[str, str], reading: Reading) -> Row:
        """Add what a row's question needs to its prompt. Reward functions still get every column by its own name.

        Args:
            raw, origins: the row in its file, and its names there: see ``raft.data.dialects``.
        """
        template, references, is_named = reading.template, reading.references(raw), _readers.get()[1]
        used = {*reading.joined, *(name for name in row.extra if template and template.reads(origins.get(name, name)))}
        self.shown |= dict.fromkeys(name for name in (*references, *REPLIES) if template and template.reads(name))
        others = {
            name: value
            for name, value in row.extra.items()
            if name not in (*row.columns, *used) and not (isinstance(value, str | list) and not value)
        }
        if isinstance(others.get("history"), list) and len(row.messages) > 2 * len(others["history"]):
            del others["history"]  # its turns are in the prompt
        if others and row.messages:
            _refuse_media(row, others)
        if others and row.messages and not template:
            guards = Since.HIDDEN_REFERENCES.applies()
            read = {
                name
                for name in others
                if guards and name in NAMES and any(map(is_named, {name, origins.get(name, name)}))
            }
            read |= {name for name in others if guards and name + UNLESS_PROMPT in reading.reference_columns}
            hidden = {*references, *read.intersection(MAY_BE_ANSWERS)}
            wanted = (name for names, _, _ in _needed(row, others) for name in names) if hidden else ()
            self.withheld |= dict.fromkeys(origins.get(name, name) for name in wanted if name in hidden)
            row, added, present = _with_needed_text(row, {k: v for k, v in others.items() if k not in hidden})
            self.joined |= dict.fromkeys(origins.get(name, name) for name in added)
            self.shown |= dict.fromkeys(origins.get(one, one) for one in added if one in read and one not in CHOICES)
            others = {name: value for name, value in others.items() if name not in added + present}
        self._has_dialogues |= row.is_dialogue and row.kind == "conversation"
        if row.kind == "conversation" and "label" in others:
            responses = self._responses[label_of(row)]
            responses |= {row.messages[-1]["content"]} if len(responses) < 2 else set()
            self._num_labelled += 1
        expected = _UNDERSTOOD if self.trains or row.kind != "prompt" else {*_UNDERSTOOD, "answer"}
        expected = expected | _own_keys(raw) | {*(() if self.trains else references)}
        self.unused |= {origins.get(name, name): name for name in others if name not in expected}
        if row.kind == "text":
            self._beside_texts |= dict.fromkeys(origins.get(name, name) for name in others if name not in expected)
        own = {
            old: raw[old] for new, old in origins.items() if new not in row.columns or new in (*row.extra, "rejected")
        }
        return replace(row, extra={**row.extra, **own}) if own else row

    @property
    def labels_are_classes(self) -> bool:
        """Whether ``label`` names a class, not good and bad responses: it has other values, or one text for each."""
        labels = self._responses
        is_one_text_each = 1 < len(labels) < self._num_labelled and all(len(texts) == 1 for texts in labels.values())
        return is_one_text_each or bool(labels.keys() - {"0", "1", "true", "false"})

    def two_readings(self, path: str) -> str:
        """Write a warning if plain texts have a column that may be the response to them."""
        names = [own for own in self._beside_texts if not is_metadata(own)]
        if not names:
            return ""
        reply = next((name for name in names if plain_name(name) in (*REPLIES, "solution", "label")), names[0])
        flags = f"--columns prompt=text {quote(f'response={reply}')}"
        lines = (
            f"WARNING: {path} is read as plain text. The model learns to continue the column text, and never sees "
            f"{', '.join(names[:MAX_NAMED])}.",
            f"  To teach it to answer each text with its {reply}, add: {flags}",
            "  If plain text is what you want, add: --columns text=text",
        )
        return "\n".join(["=" * 80, *lines, "=" * 80])

    def notes(self, *, is_included: bool = False) -> Iterator[str]:
        """Yield a line on the columns that joined the prompt, and one on those that nothing reads.

        Args:
            is_included: whether the data comes with the toolkit, so that the user has nothing to correct.
        """
        if self.joined:
            yield f"added to the prompt: {', '.join(self.joined)}"
        if self.withheld:
            withheld = ", ".join(self.withheld)
            yield f"not added to the prompt, because a reward reads it: {withheld} (--prompt_template can add it)"
        for name in self.shown:
            remedy = f"--reference_columns {name} hides it" if name in self.joined else "remove it from the template"
            yield f"warning: the prompt shows the column {name}. If that is the answer, {remedy}"
        if self._num_labelled and not self.labels_are_classes and self.trains:
            self.unused.pop("label", None)  # it selects rows
        unused = (
            []
            if is_included
            else [own for own, name in self.unused.items() if not any(map(_readers.get()[0], {own, name}))]
        )
        if unused:
            reply = next((name for name in unused if plain_name(name) in (*REPLIES, "solution")), None)
            names = sorted(unused, key=lambda name: name != reply)
            more = f" and {len(names) - MAX_NAMED} more" * (len(names) > MAX_NAMED)
            is_usable = reply and self.trains and not self._has_dialogues
            remedy = f"--columns response={reply} uses it" if is_usable else "see --columns"
            yield f"columns that the model does not see: {', '.join(names[:MAX_NAMED])}{more} ({remedy})"


def _own_keys(raw: Mapping[str, Any]) -> set[str]:
    """Return the keys that raft's own commands add, if one of them has written this row."""
    if {"sample_id", "finish_reason"} <= raw.keys():
        return _OF_SAMPLES | _OF_SCORES
    is_scored = "source" in raw and ("score" in raw or "chosen_score" in raw)
    return _OF_SCORES | _OF_SCORED_PAIRS if is_scored else set()


def is_metadata(column: str) -> bool:
    """Whether the name of a column says that it describes a row, as ``url`` does, and has no response."""
    return bool(_ABOUT_A_TEXT.fullmatch(plain_name(column)))


def label_of(row: Row) -> str:
    """Return a row's ``label`` as text, the same for a number and for a cell of a table."""
    return str(row.extra.get("label")).strip().lower().removesuffix(".0")


def as_text(name: str, value: Any) -> str:
    """Format a column as a part of a prompt: choices with letters, passages as paragraphs, other values as JSON."""
    if plain_name(name) in CHOICES and (choices := _lettered(structured(value))):
        return "\n".join(f"{letter}. {text}" for letter, text in choices.items())
    if _is_text(value):
        return value if isinstance(value, str) else "\n\n".join(value)
    return json.dumps(value, ensure_ascii=False, default=str)


def _is_text(value: Any) -> bool:
    return isinstance(value, str) or (isinstance(value, list) and all(isinstance(item, str) for item in value))


def _lettered(value: Any) -> dict[str, str]:
    """Read choices from a list, from ``{"A": ...}``, or from ``label`` and ``text`` as in ARC; {} for other values."""
    if isinstance(value, dict) and all(isinstance(value.get(key), list) for key in ("label", "text")):
        pairs = list(zip(value["label"], value["text"], strict=False))
    elif isinstance(value, dict):
        pairs = list(value.items()) if all(len(str(key)) == 1 for key in value) else []
    elif isinstance(value, list):
        letters = ascii_uppercase if len(value) <= len(ascii_uppercase) else range(1, len(value) + 1)
        pairs = [
            (item.get("label", letter), item.get("text")) if isinstance(item, dict) else (letter, item)
            for letter, item in zip(letters, value, strict=False)
        ]
    else:
        return {}
    texts = {str(letter): str(text) for letter, text in pairs if text is not None}
    bare = {letter: re.sub(rf"(?i)^\(?{re.escape(letter)}[.):]\s*", "", text) for letter, text in texts.items()}
    return bare if all(bare[letter] != texts[letter] for letter in texts) else texts


def _choice_columns(columns: Collection[str]) -> dict[str, str]:
    """Find the columns that have one choice each, such as ``A`` or ``option_a``, by their letters."""
    letters = {name: name for name in "ABCDEFGHIJ" if name in columns}
    return letters | {match[1].upper(): name for name in columns if (match := _ONE_CHOICE.fullmatch(plain_name(name)))}


def choices_of(columns: Mapping[str, Any]) -> dict[str, str]:
    """Return the texts of a row's choices by the labels that its prompt shows; {} if it has none."""
    for name in CHOICES:
        if choices := _lettered(structured(columns.get(name))):
            return choices
    letters = _choice_columns([name for name, value in columns.items() if value is not None])
    is_list = {"A", "B", "C"} <= letters.keys()
    return _lettered({letter: columns[letters[letter]] for letter in sorted(letters)}) if is_list else {}


def _needed(row: Row, others: Mapping[str, Any]) -> Iterator[tuple[list[str], str, bool]]:
    """Yield the columns that a question needs, their text, and whether it comes before the question."""
    own = row.columns[0]
    is_question, is_whole = own in ("question", "query"), row.is_dialogue or own in ("chosen", "positive", "messages")
    before = ["context", "passage", *(PASSAGES if is_question or own == "instruction" else ())]
    before += ["story", "text"] if is_question else []  # next to a task, these may be its answer
    after = [] if is_whole else ["question", "query", "problem", "input"]
    if "db_id" in others and Since.QUERY_AS_ANSWER.applies():  # as in Spider
        after = [name for name in after if name != "query"]
    for name in dict.fromkeys([*([] if is_whole else ["instruction"]), *before, *after]):
        if name in others and (is_question or _is_text(others[name])):
            yield [name], as_text(name, others[name]), name not in after
    for name in CHOICES:
        if name in others and (is_question or _is_text(others[name]) or _lettered(others[name])):
            yield [name], as_text(name, others[name]), False
    letters = _choice_columns(others)
    if {"A", "B"} <= letters.keys() and (is_question or "C" in letters):
        yield [*letters.values()], as_text("choices", {key: others[letters[key]] for key in sorted(letters)}), False


def _with_needed_text(row: Row, others: Mapping[str, Any]) -> tuple[Row, list[str], list[str]]:
    """Return the row with a complete prompt, the columns added to it, and those that it contained already."""
    messages, added, present = list(row.messages), list[str](), list[str]()
    asked = [i for i, message in enumerate(messages) if message["role"] == "user"]
    before, after = list[str](), list[str]()
    for names, text, is_before in _needed(row, others):
        prompt = " ".join([*before, *(message["content"] for message in messages[: asked[-1] + 1]), *after])
        is_version = names[0] in ("text", "instruction", "question", "query", "input")
        if _words(text) in _words(prompt) or not text.strip():
            present += names
        elif not (is_version and _words(messages[asked[-1]]["content"]) in _words(text)):  # it may have the answer
            (before if is_before else after).append(string(text, row.source, names[0]).strip("\n"))
            added += names
    if added:
        messages[asked[0]] = user("\n\n".join([*before, messages[asked[0]]["content"]]))
        messages[asked[-1]] = user("\n\n".join([messages[asked[-1]]["content"], *after]))
    return replace(row, messages=tuple(messages)) if added else row, added, present


def _words(text: str) -> str:
    """Write a text so that ``in`` finds it whatever its white space and punctuation, and only as whole words."""
    return " " + " ".join(re.findall(r"[A-Za-z0-9]+|[^\s.():,]", text)) + " "


def _refuse_media(row: Row, others: Mapping[str, Any]) -> None:
    for name in others:
        if _MEDIA.fullmatch(plain_name(name)):
            for message in row.messages:
                if mark := re.search(r"<\|?(image|img|video|audio)[\w |]*>", message["content"]):
                    raise_field_error(row.source, name, f"a file for {mark[0]}", "none (not supported)")
