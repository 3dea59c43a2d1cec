"""Handle the columns other than prompt and reply: add context and choices to the prompt, and report unused columns."""

import json
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import cache
from shlex import quote
from string import ascii_uppercase
from typing import Any, Protocol

from raft.core.errors import UserError
from raft.data.cells import NO_READERS, Readers, Reads
from raft.data.messages import raise_field_error, string, user
from raft.data.nested_values import as_spelled_in, parse_nested
from raft.data.rows import CHOICE_COLUMNS, KNOWN_COLUMNS, PASSAGES, REPLY_COLUMNS, Row, plain_name

_MEDIA = re.compile(r"(image|img|video|audio)s?(_?(path|url|file|name|id)s?)*")
_CHOICE_COLUMN = re.compile(r"(?:(?:option|choice)_?|op)([a-j])")
QUALITY_TAGS = ("kto_tag", "desirable", "is_desirable")
_NEVER_REPORTED = {"prompt_id", *QUALITY_TAGS, "loss_mask", "train_mask", "chat_template_kwargs"}
MAX_NAMED = 20
_SCORE_KEYS = {"source", "score", "scores", "is_penalty", "verdict", "failures", "judged", "judge_reasons"}
_SCORED_PAIR_KEYS = {f"{side}_{key}" for side in ("chosen", "rejected") for key in ("score", "scores", "episode")}
_SAMPLE_KEYS = {
    *("sample_id", "prompt_index", "prompt_tail", "response_tokens", "response_mask", "as_sampled", "episode"),
    *("finish_reason", "columns", "judges", "reward", "low_reward", "discarded", "selected", "logged", "retry"),
    *("sampled_with", "aborted", "whole_floats", "example_ids", "branched_at"),
}
_JOINED_BY_GUESS = ("query", "text")
"""Columns that may be part of the question or its answer. They join the prompt unless a reward reads them by name."""
_METADATA_NAME = re.compile(
    r"(.*_)?(id|idx|index|uid|uuid|hash|url|link|path|file|name|title|author|source|origin|domain|dump|set|subset|"
    r"split|meta|metadata|date|time|timestamp|created|added|version|license|lang|language|score|count|length|size)s?"
)
Needed = tuple[list[str], str, bool]  # columns, their text, and whether it comes before the question


class Reading(Protocol):
    """The flags that decide about columns: see ``raft.data.reading``."""

    @property
    def joined(self) -> set[str]: ...
    @property
    def template(self) -> Any: ...
    @property
    def reference_columns(self) -> list[str]: ...
    def references(self, row: Mapping[str, Any]) -> list[str]: ...


def _prompt_only_columns(reading: Reading) -> list[str]:
    """Return the columns that may be the prompt, but must never be added to one.

    That is ``input`` if a stored config lists the reference column ``input?``.
    """
    return ["input"] if "input?" in reading.reference_columns else []


class OtherColumns:
    """A record of how one data set's columns other than prompt and reply are used.

    Attributes:
        is_named_by_reward: tells whether a reward asks for a column by its name, perhaps as the answer.
        joined: the columns that were added to the prompt.
        withheld: the columns that would have been added, if a reward did not read them.
        shown: the columns that are in the prompt, although a reward reads them.
        unused: the columns that the model does not see: the name in the file -> the name that rewards know.
    """

    def __init__(self, *, trains: bool, readers: Readers = NO_READERS) -> None:
        self.trains = trains
        self._is_read = readers.reads
        self.is_named_by_reward: Reads = cache(readers.names)
        self.joined: dict[str, None] = {}
        self.withheld: dict[str, None] = {}
        self.shown: dict[str, None] = {}
        self.unused: dict[str, str] = {}
        self._responses: dict[str, set[str]] = defaultdict(set)  # label -> up to two of its responses
        self._columns_next_to_text: dict[str, None] = {}
        self._num_labelled = 0
        self._template_text = ""  # without its placeholders
        self._has_dialogues = False  # a dialogue contains its answers, so --columns response=... would not help

    def completed(self, row: Row, raw: Mapping[str, Any], origins: Mapping[str, str], reading: Reading) -> Row:
        """Add what a row's question needs to its prompt. Reward functions still get every column by its own name.

        Args:
            raw: the row as its file has it.
            origins: new name -> name in the file, for each column that ``raft.data.dialects`` has renamed.
        """
        template, references = reading.template, reading.references(raw)
        used = {*row.columns, *(as_spelled_in(row.extra, name) for name in reading.joined)}
        if template:
            used |= {name for name in row.extra if template.reads(origins.get(name, name))}
            self._template_text = "".join(template.texts)
            self.shown |= dict.fromkeys(name for name in (*references, *REPLY_COLUMNS) if template.reads(name))
        others = {name: value for name, value in row.extra.items() if name not in used and not _is_empty(value)}
        if isinstance(others.get("history"), list) and len(row.messages) > 2 * len(others["history"]):
            del others["history"]  # its turns are in the prompt
        if others and row.messages:
            _refuse_media(row, others)
            if not template:
                hidden = [*references, *_prompt_only_columns(reading)]
                row, in_prompt = self._with_needed_columns(row, others, origins, hidden)
                others = {name: value for name, value in others.items() if name not in in_prompt}
        self._record_label(row, others)
        added_by_raft = _keys_added_by_raft(raw)
        response = row.messages[-1]["content"] if row.kind == "conversation" else None  # a column may have two names
        unused = [name for name, value in others.items() if name not in added_by_raft and value != response]
        self._record_unused(row, unused, origins, references)
        under_old_names = {
            old: raw[old] for new, old in origins.items() if new not in row.columns or new in (*row.extra, "rejected")
        }
        return replace(row, extra={**row.extra, **under_old_names}) if under_old_names else row

    def _with_needed_columns(
        self, row: Row, others: Mapping[str, Any], origins: Mapping[str, str], references: Collection[str]
    ) -> tuple[Row, list[str]]:
        """Add context, choices and the like to the prompt; return the row, and the columns that its prompt contains."""

        def name_in_file(name: str) -> str:
            return origins.get(name, name)

        def is_read_by_reward(name: str) -> bool:
            return name in KNOWN_COLUMNS and any(map(self.is_named_by_reward, {name, name_in_file(name)}))

        reward_columns = {*filter(is_read_by_reward, others)}
        hidden = {*references, *reward_columns.intersection(_JOINED_BY_GUESS)}
        if hidden:
            wanted = [name for names, _, _ in self._needed(row, others) for name in names]
            self.withheld |= dict.fromkeys(name_in_file(name) for name in wanted if name in hidden)
        visible = {name: value for name, value in others.items() if name not in hidden}
        row, added, present = _with_needed_text(row, self._needed(row, visible))
        self.joined |= dict.fromkeys(map(name_in_file, added))
        self.shown |= dict.fromkeys(
            name_in_file(name) for name in added if name in reward_columns and name not in CHOICE_COLUMNS
        )
        return row, added + present

    def _needed(self, row: Row, others: Mapping[str, Any]) -> Iterator[Needed]:
        answers = {"query"} if "db_id" in others else ()  # in Spider, "query" is the SQL to write
        return _needed(row, {name: value for name, value in others.items() if name not in answers})

    def _record_label(self, row: Row, others: Collection[str]) -> None:
        if row.kind == "conversation" and "label" in others:
            responses = self._responses[label_of(row)]
            if len(responses) < 2:
                responses.add(row.messages[-1]["content"])
            self._num_labelled += 1

    def _record_unused(
        self, row: Row, others: Iterable[str], origins: Mapping[str, str], references: Collection[str]
    ) -> None:
        if row.is_dialogue and row.kind == "conversation":
            self._has_dialogues = True
        expected = {*_NEVER_REPORTED}
        if not self.trains:
            expected.update(references)
            if row.kind == "prompt":
                expected.add("answer")
        unused = {origins.get(name, name): name for name in others if name not in expected}
        self.unused |= unused
        if row.kind == "text":
            self._columns_next_to_text |= dict.fromkeys(unused)

    @property
    def labels_are_classes(self) -> bool:
        """Whether ``label`` is a class, not a quality flag: it is not boolean, or each value has one fixed response."""
        labels = self._responses
        is_one_text_each = 1 < len(labels) < self._num_labelled and all(len(texts) == 1 for texts in labels.values())
        return is_one_text_each or bool(labels.keys() - {"0", "1", "true", "false"})

    def two_readings(self, path: str) -> str:
        """Return an error message if plain texts have a column that may be their response; "" otherwise."""
        names = [column for column in self._columns_next_to_text if not is_metadata(column)]
        if not names:
            return ""
        reply = next((name for name in names if plain_name(name) in (*REPLY_COLUMNS, "solution", "label")), names[0])
        flags = f"--columns prompt=text {quote(f'response={reply}')}"
        return (
            f"{path}: found {', '.join(names[:MAX_NAMED])} next to the column text, so the rows may be prompts or "
            f"plain texts. Add {flags} to teach the column {reply}, or --columns text=text to teach the texts."
        )

    def notes(self, *, lists_unused: bool = True) -> Iterator[str]:
        """Yield notes on the columns that were added to the prompt, withheld from it, or not used at all.

        Args:
            lists_unused: False where the user has nothing to correct, as in the data that comes with the toolkit.

        Raises:
            UserError: if the template names a column in a way that would leave it out of the prompt.
        """
        if self.joined:
            yield f"added to the prompt: {', '.join(self.joined)}"
        if self.withheld:
            withheld = ", ".join(self.withheld)
            yield f"not added to the prompt, because a reward reads it: {withheld} (--prompt_template can add it)"
        for name in self.shown:
            remedy = f"--reference_columns {name} hides it" if name in self.joined else "remove it from the template"
            yield f"warning: the prompt shows the column {name}. If that is the answer, {remedy}"
        for name in self.unused:
            if f"{{{name}}}" in self._template_text and not name.isidentifier() and any(map(str.isalpha, name)):
                raise UserError(
                    f"--prompt_template: got {{{name}}}, expected a name without special characters. Write {{short}}, "
                    f"and add --columns {quote(f'short={name}')}."
                )
        if self._num_labelled and not self.labels_are_classes and self.trains:
            self.unused.pop("label", None)  # the label is used, to skip bad responses
        if lists_unused:
            yield from self._note_on_unused()

    def _note_on_unused(self) -> Iterator[str]:
        unused = []
        for in_file, name in self.unused.items():
            is_passage = name in (*PASSAGES, "passage", "story", "text") and in_file not in self.withheld
            if is_passage or not any(map(self._is_read, {in_file, name})):  # the model may need a passage, too
                unused.append(in_file)
        if not unused:
            return
        reply = next((name for name in unused if plain_name(name) in (*REPLY_COLUMNS, "solution")), None)
        names = ", ".join(sorted(unused, key=lambda name: name != reply)[:MAX_NAMED])
        if len(unused) > MAX_NAMED:
            names += f" and {len(unused) - MAX_NAMED} more"
        is_usable = reply and self.trains and not self._has_dialogues
        remedy = f"--columns response={reply} uses it" if is_usable else "see --columns"
        yield f"columns that the model does not see: {names} ({remedy})"


def _keys_added_by_raft(raw: Mapping[str, Any]) -> set[str]:
    """Return the keys that raft's own commands add, if one of them has written this row."""
    if {"sample_id", "finish_reason"} <= raw.keys():
        return _SAMPLE_KEYS | _SCORE_KEYS
    is_scored = "source" in raw and ("score" in raw or "chosen_score" in raw)
    return _SCORE_KEYS | _SCORED_PAIR_KEYS if is_scored else set()


def is_metadata(column: str) -> bool:
    """Whether a column's name, such as ``url``, suggests metadata rather than a response."""
    return bool(_METADATA_NAME.fullmatch(plain_name(column)))


def label_of(row: Row) -> str:
    """Return a row's ``label`` as text, the same for a number and for a cell of a table."""
    return str(row.extra.get("label")).strip().lower().removesuffix(".0")


def as_text(name: str, value: Any) -> str:
    """Format a column as a part of a prompt: choices with letters, passages as paragraphs, other values as JSON."""
    if plain_name(name) in CHOICE_COLUMNS and (choices := _choices_by_letter(parse_nested(value))):
        return "\n".join(f"{letter}. {text}" for letter, text in choices.items())
    if _is_text(value):
        return value if isinstance(value, str) else "\n\n".join(value)
    return json.dumps(value, ensure_ascii=False, default=str)


def cell_text(name: str, value: Any) -> str:
    """Format a table cell like :func:`as_text`, but write NaN as "" and 3.0 as "3"."""
    if value is None or value != value:
        return ""
    is_whole_number = isinstance(value, float) and value.is_integer()
    return as_text(name, int(value) if is_whole_number else value)


def _is_empty(value: Any) -> bool:
    return isinstance(value, str | list) and not value


def _is_text(value: Any) -> bool:
    return isinstance(value, str) or (isinstance(value, list) and all(isinstance(item, str) for item in value))


def _choices_by_letter(value: Any) -> dict[str, str]:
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
    unprefixed = {letter: re.sub(rf"(?i)^\(?{re.escape(letter)}[.):]\s*", "", text) for letter, text in texts.items()}
    return unprefixed if all(unprefixed[letter] != texts[letter] for letter in texts) else texts


def _choice_columns(columns: Collection[str]) -> dict[str, str]:
    """Find the columns that have one choice each, such as ``A`` or ``option_a``, by their letters."""
    letters = {name: name for name in "ABCDEFGHIJ" if name in columns}
    return letters | {
        match[1].upper(): name for name in columns if (match := _CHOICE_COLUMN.fullmatch(plain_name(name)))
    }


def choices_of(columns: Mapping[str, Any]) -> dict[str, str]:
    """Return the texts of a row's choices by the labels that its prompt shows; {} if it has none."""
    for name in CHOICE_COLUMNS:
        if choices := _choices_by_letter(parse_nested(columns.get(name))):
            return choices
    letters = _choice_columns([name for name, value in columns.items() if value is not None])
    is_list = {"A", "B", "C"} <= letters.keys()
    return _choices_by_letter({letter: columns[letters[letter]] for letter in sorted(letters)}) if is_list else {}


def _needed(row: Row, others: Mapping[str, Any]) -> Iterator[Needed]:
    """Yield the context, choices and similar columns that belong in a row's prompt."""
    column = row.columns[0]
    is_question, is_complete = (
        column in ("question", "query"),
        row.is_dialogue or column in ("chosen", "positive", "messages"),
    )
    before = ["context", "passage", *(PASSAGES if is_question or column == "instruction" else ())]
    before += ["story", "text"] if is_question else []  # next to an instruction, these may be the answer
    after = [] if is_complete else ["question", "query", "problem", "input"]
    for name in dict.fromkeys([*([] if is_complete else ["instruction"]), *before, *after]):
        if name in others and (is_question or _is_text(others[name])):
            yield [name], as_text(name, others[name]), name not in after
    for name in CHOICE_COLUMNS:
        if name in others and (is_question or _is_text(others[name]) or _choices_by_letter(others[name])):
            yield [name], as_text(name, others[name]), False
    letters = _choice_columns(others)
    if {"A", "B"} <= letters.keys() and (is_question or "C" in letters):
        yield [*letters.values()], as_text("choices", {key: others[letters[key]] for key in sorted(letters)}), False


def _with_needed_text(row: Row, needed: Iterable[Needed]) -> tuple[Row, list[str], list[str]]:
    """Add the needed columns to a row's prompt. Return (row, added columns, columns that it already contained)."""
    messages, added, present = list(row.messages), list[str](), list[str]()
    questions = [i for i, message in enumerate(messages) if message["role"] == "user"]
    before, after = list[str](), list[str]()
    for names, text, is_before in needed:
        prompt = " ".join([*before, *(message["content"] for message in messages[: questions[-1] + 1]), *after])
        may_restate = names[0] in ("text", "instruction", "question", "query", "input")
        if _words(text) in _words(prompt) or not text.strip():
            present += names
        elif not (may_restate and _words(messages[questions[-1]]["content"]) in _words(text)):  # could leak the answer
            (before if is_before else after).append(string(text, row.source, names[0]).strip("\n"))
            added += names
    if added:
        messages[questions[0]] = user("\n\n".join([*before, messages[questions[0]]["content"]]))
        messages[questions[-1]] = user("\n\n".join([messages[questions[-1]]["content"], *after]))
    return replace(row, messages=tuple(messages)) if added else row, added, present


def _words(text: str) -> str:
    """Normalise a text so that ``in`` matches whole words only, and ignores white space and punctuation."""
    return " " + " ".join(re.findall(r"[A-Za-z0-9]+|[^\s.():,]", text)) + " "


def _refuse_media(row: Row, others: Mapping[str, Any]) -> None:
    for name in others:
        if _MEDIA.fullmatch(plain_name(name)):
            for message in row.messages:
                if mark := re.search(r"<\|?(image|img|video|audio)[\w |]*>", message["content"]):
                    raise_field_error(row.source, name, f"a file for {mark[0]}", "none (not supported)")
