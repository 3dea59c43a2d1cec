"""Decode the cells of a table (CSV, Excel, Arrow), so that a row means the same as it would in a JSON file.

:class:`Cells` undoes the changes that a file format makes. CSV and Excel store every value as a string. Arrow turns
date strings into dates and class names into indices, and a float32 0.1 is read as 0.10000000149. A column's ``Role``
decides how it is decoded. :func:`with_structures` then parses the columns whose names imply messages or lists, which
JSON files may store as strings too. The last section parses the columns that flags declare to be JSON.

The user's own code gets each cell undecoded, because that code may parse the string or look up the index itself.
"""

import json
import re
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import redirect_stderr, suppress
from dataclasses import dataclass, field, replace
from datetime import date, datetime, time
from enum import Enum
from functools import cached_property
from io import StringIO
from typing import Any

from raft.core.terminal import warn_once
from raft.data.messages import FLAG_COLUMNS, ROLES, TOOL_ROLES, parse_markup, quote, raise_field_error
from raft.data.nested_values import date_text, is_abridged, is_printed, parse_nested, printed, respelled
from raft.data.rows import CHOICE_COLUMNS, KNOWN_COLUMNS, PASSAGES, REPLY_COLUMNS, Row, plain_name

Columns = dict[str, Any]
Reads = Callable[[str], bool]


class Role(Enum):
    """The use of a column, which decides how ``raft.data.cells`` decodes it."""

    SHOWN = "a part of the prompt"
    RESPONSE = "the text to train on"
    RESPONSES = "one recorded response, or a list of them"
    ANSWER = "one correct answer"
    ANSWERS = "a correct text, or a list of accepted ones"
    INDEX = "the number of the correct choice"
    JSON = "a correct object"
    STRUCTURE = "a list or an object, such as choices or tests"
    VALUE = "any other reference, whose rule also takes it as text"
    NUMBER = "a number"
    SETTING = "flags for the loss, or settings for the chat template"
    STORED = "a list or an object of a sample that raft has written"


@dataclass(frozen=True)
class Readers:
    """A description of the columns that a task reads. The three functions take a column name.

    Attributes:
        reads: whether anything reads the column. Such a column is not reported as unused.
        names: whether a reward asks for the column by name, perhaps as the answer.
        is_own: whether the user's own code reads the column.
        roles: the role of each column that built-in rules and samplers read.
        has_rewards: False if only a later command can score the responses.
    """

    reads: Reads = lambda name: False
    names: Reads = lambda name: False
    is_own: Reads = lambda name: False
    roles: Mapping[str, Role] = field(default_factory=dict)
    has_rewards: bool = True


NO_READERS = Readers()

EXCEL_LIMIT = 32_767  # characters in a cell
DIALOGUES = ("messages", "conversations")
CANDIDATES = ("chosen", "rejected", "positive", "negative")
_NEVER_TEXT = (*DIALOGUES, "history", "margin", "response_tokens", "chosen_tokens", "rejected_tokens", "loss_mask")
_PAIR_COLUMNS = (*CANDIDATES, "preferred_output", "non_preferred_output")
_ROLE_BY_NAME = {
    **dict.fromkeys((*_NEVER_TEXT, *CHOICE_COLUMNS, "tools", "functions", "turns"), Role.STRUCTURE),
    **dict.fromkeys((*FLAG_COLUMNS, "chat_template_kwargs"), Role.SETTING),
    **dict.fromkeys((*PASSAGES, "context", "passage", "story"), Role.SHOWN),
    **dict.fromkeys((*REPLY_COLUMNS, "solution"), Role.RESPONSE),
    "margin": Role.NUMBER,
}
_SAMPLE_COLUMNS = ("columns", "episode", "response_mask", "sampled_with", "whole_floats")  # columns of stored samples
_ANY_ROLE = {*ROLES, *TOOL_ROLES, "tool_call", "tool_response"}
_CONTENT_KEYS = {"content", "value", "tool_calls", "function_call"}
_MESSAGES_AS_TEXT = re.compile(r"""\s*\[?\s*\{\s*['"](role|from|content|value)['"]\s*:""")
_SPEAKER = re.compile(r"""['"](role|from)\\?['"]""")
_LIST_FORMS = ("blank", "empty", "strings", "numbers", "array", "abridged", "nested")  # the forms in a column of lists
_WHOLE_FLOAT = re.compile(r"-?\d+\.0")
_AS_JSONL = "the original data as JSONL"


class WholeFloat(str):
    """A cell such as ``4.0``, which may also mean 4: pandas writes integers in this way if some are missing."""

    __slots__ = ()


@dataclass(frozen=True)
class Cells:
    """The decoder for the rows of one file.

    Attributes:
        suffix: the file's suffix, such as ``.csv``.
        shown: the normalised names of the columns that a template or ``--columns`` puts into the prompt.
        trains: whether the caller trains on the responses.
        named: the normalised names of the standard columns, and of the columns and fields that flags name.
        holds_json: whether flags declare a column to be JSON.
        reread: yields all raw rows again. Whether a cell is a list depends on all cells of its column.
    """

    path: str
    suffix: str
    readers: Readers
    shown: Collection[str]
    trains: bool
    named: Collection[str]
    holds_json: Reads
    reread: Callable[[], Iterable[Columns]]
    _forms: dict[str, set[str]] = field(default_factory=dict)

    @property
    def are_texts(self) -> bool:
        """Whether the file format stores every value as a string."""
        return self.suffix in (".csv", ".tsv", ".xlsx")

    def with_fields(self, raw: object) -> object:
        """Make the fields that flags name, such as ``sizes.1``, reachable in a raw row."""
        if not (self.are_texts and isinstance(raw, dict)):
            return raw
        names = (name for name in raw if plain_name(name) in self._parent_columns and not is_abridged(raw[name]))
        return raw | {name: respelled(raw[name]) for name in names}

    def decoded(
        self, raw: Columns, given: Columns, rename: Callable[[Columns], Any], source: str
    ) -> tuple[Columns, Columns]:
        """Decode a raw row. ``rename`` applies ``--columns``, and ``given`` is its result for the raw row.

        Returns:
            The row before and after renaming.
        """
        if not self.are_texts:
            types = getattr(raw, "types", {})
            raw = {name: self._from_type(str(name), value, types.get(name), rename) for name, value in raw.items()}
            return raw, rename(raw)
        for name, text in raw.items():
            if (
                self._role(name, raw)
                or plain_name(name) in KNOWN_COLUMNS
                or name not in given
                or self.readers.names(name)
            ):
                self._check_length(name, text, source)
        before_renaming = raw | {
            name: self._shown(name, name, raw[name], source) for name in raw if plain_name(name) in self.shown
        }
        row = dict(rename(before_renaming))
        for name, column in rename({name: name for name in raw}).items():
            if column in raw and row.get(name) is raw[column]:
                row[name] = self._from_text(name, column, row, source)
            if column in raw and plain_name(name) not in (*_NEVER_TEXT, *_PAIR_COLUMNS, "prompt", "tools", "functions"):
                self._warn_of_lists(name, column, raw[column])
        return before_renaming, row

    def for_rewards(self, row: Row, given: Columns, decoded: Columns) -> Row:
        """Put the undecoded cells, ``given``, back into ``row.extra``, where rewards read them.

        A cell stays decoded only if built-in code needs that, and the user's code does not read its column.
        """
        originals: Columns = {}
        for name, value in decoded.items():
            if name not in given or value is given[name] or _is_same(value, given[name]):
                continue
            role = self._role(str(name), given)
            is_needed = self._asked(str(name)) or role is Role.STORED
            is_respelled = self.are_texts and role in (Role.STRUCTURE, None)
            if is_needed and self._is_own(str(name)):
                self._warn_of_user_code(name)
            if not (is_needed or is_respelled) or self._is_own(str(name)):
                originals |= dict.fromkeys(row.extra.keys() & {name, plain_name(str(name))}, given[name])
        return replace(row, extra={**row.extra, **originals}) if originals else row

    @cached_property
    def _parent_columns(self) -> set[str]:
        return {match[1] for path in self.named if (match := re.match(r"(.+?)[.\[]", path))} - {*self.shown}

    @cached_property
    def _texts(self) -> dict[str, set[str]]:
        """The distinct cells of each column. The placeholder "text" replaces every cell that can only be plain text."""
        texts: dict[str, set[str]] = {}
        with redirect_stderr(StringIO()):  # the first pass has printed the notes on this file
            for raw in self.reread():
                for column, text in raw.items():
                    may_be_value = text.startswith(("[", "{")) or not text.strip() or _WHOLE_FLOAT.fullmatch(text)
                    texts.setdefault(column, set()).add(text if may_be_value else "text")
        return texts

    def _has_only(self, column: str, *forms: str) -> bool:
        """Whether every cell in a column of the file has one of these forms: see :func:`_form_of`."""
        if column not in self._forms:
            self._forms[column] = {*map(_form_of, self._texts.pop(column, ()))}
        return self._forms[column] <= {*forms}

    def _role(self, name: str, row: Mapping[str, Any]) -> Role | None:
        """Find a column's role: from flags and rewards, or else from its name."""
        if name in _SAMPLE_COLUMNS and "sample_id" in row:
            return Role.STORED
        by_name = Role.SHOWN if plain_name(name) in self.shown else _ROLE_BY_NAME.get(plain_name(name))
        return by_name if self.trains else self._asked(name) or by_name

    def _asked(self, name: str) -> Role | None:
        """Return the role in which a built-in rule or sampler reads a column; None if none reads it."""
        return self.readers.roles.get(name) or self.readers.roles.get(plain_name(name))

    def _is_own(self, name: str) -> bool:
        """Whether the user's own code reads a column."""
        return self.readers.is_own(name) or self.readers.is_own(plain_name(name))

    def _from_text(self, name: str, column: str, row: Columns, source: str) -> Any:
        """Decode a string cell. ``column`` is the column's name in the file, ``name`` its name after ``--columns``."""
        text, role = row[name], self._role(name, row)
        if role is Role.NUMBER:
            is_pair = any(plain_name(other).startswith(_PAIR_COLUMNS) for other in row)
            return _with_decimal_point(text, name, source) if is_pair else text
        if role is Role.SHOWN and not (plain_name(name) == "context" and "instruction" in row):  # plain text in Dolly
            return self._shown(name, column, text, source)
        if role in (Role.ANSWERS, Role.INDEX) and _WHOLE_FLOAT.fullmatch(text):
            if role is Role.INDEX:
                return text.removesuffix(".0")
            return text if self._is_own(name) else WholeFloat(text)
        if role in (Role.ANSWER, Role.ANSWERS, Role.INDEX, Role.RESPONSES):
            return self._decode_answers(name, column, text, role, source)
        if role in (Role.SETTING, Role.STORED, Role.STRUCTURE, Role.JSON) or self._has_objects(name, text):
            _refuse_abridged(name, text, source)
            text = respelled(text)
        if role is Role.SETTING and plain_name(name) not in _NEVER_TEXT:
            return False if text.strip().lower() == "false" else parse_nested(text)
        if role is Role.STORED:
            return parse_nested(text) if text.strip() else None
        if role is Role.RESPONSE and self.trains and _is_list_of(parse_nested(text), str):
            self._warn(name, f"is trained on as text. If its cells are meant as lists, save {_AS_JSONL}")
        return text

    def _has_objects(self, name: str, text: str) -> bool:
        """Whether a cell holds declared JSON, messages, or objects for a reward, such as a rubric."""
        if not text.startswith(("[", "{")):
            return False
        if plain_name(name) in (*KNOWN_COLUMNS, *_PAIR_COLUMNS):
            return self.holds_json(name) or bool(_SPEAKER.search(text))
        return text.startswith(("{", "[{")) and not self._asked(name) and self.readers.reads(name)

    def _shown(self, name: str, column: str, text: str, source: str) -> Any:
        """Decode a cell for the prompt. Lists of strings or messages are parsed, others are shown as JSON."""
        if name == "context" and messages_in(value := printed(text)):
            return value
        if not (text.startswith(("[", "{")) and self._has_only(column, *_LIST_FORMS, "object")):
            if plain_name(column) not in self.shown and _is_list_of(parse_nested(text), str):
                self._warn(name, f"is shown as text. If its cells are meant as lists, save {_AS_JSONL}")
            return text
        _refuse_abridged(name, text, source)
        if (value := printed(text)) != [] and not _is_list_of(value, str):
            value = json.dumps(value, ensure_ascii=False)
        if value != text:
            self._warn(name, f"is shown as lists or objects. If its cells are texts, save {_AS_JSONL}")
        return value

    def _decode_answers(self, name: str, column: str, text: str, role: Role, source: str) -> Any:
        """Decode a reference, or recorded responses. ``[1, 3]`` may be an interval, and ``[1 2 3]`` a vector."""
        if not isinstance(value := printed(text), list):
            return text
        if role is Role.RESPONSES and _is_list_of(value, list) and all(map(messages_in, value)):
            return value
        ambiguous_forms = ("blank", "empty", "numbers")
        list_forms = ["strings"] if role is Role.ANSWER else ["strings", "array", "abridged"]
        if role in (Role.ANSWER, Role.ANSWERS):  # rule:json checks a whole list, and a response may be one
            list_forms.append("strings in JSON")
        if self._has_only(column, *ambiguous_forms) or not self._has_only(column, *ambiguous_forms, *list_forms):
            if role is not Role.ANSWERS and _is_list_of(value, str):  # rule:exact has its own warning
                self._warn(name, f"is read as text. If its cells are meant as lists, save {_AS_JSONL}")
            return text
        _refuse_abridged(name, text, source)
        if not self._is_own(name):
            self._warn(name, f"is read as lists of alternatives. If a whole list is one answer, save {_AS_JSONL}")
        return [*value, text] if value and role is Role.ANSWERS else value

    def _from_type(self, name: str, value: Any, column_type: Any, rename: Callable[[Columns], Any]) -> Any:
        """Decode a typed cell. ``column_type`` is its entry in ``raft.data.files.raw_rows.Types``."""
        if isinstance(value, list | dict) and not self._is_used(name):  # skip large cells such as embeddings
            return value
        if isinstance(value, datetime) and value.time() == time():
            self._warn_of_samples(name, "dates with the time 00:00:00")
        if isinstance(column_type, list):
            renamed = rename({name: value})
            if any(self._asked(new_name) is Role.INDEX or self._is_own(new_name) for new_name in renamed):
                if any(self._asked(new_name) in (Role.ANSWER, Role.ANSWERS) for new_name in renamed):
                    self._warn_of_user_code(name)
                return value
            roles = {self._role(new_name, renamed) or self._asked(new_name) for new_name in renamed}
            if roles <= {None} or (self._is_scored_later and roles <= {None, Role.RESPONSE}):
                self._warn_of_samples(name, "the numbers of its classes")
                return value
            self._warn(name, "is read as the names of its classes. For their numbers, cast it to int64")
        # Dates in tool calls and objects use JSON's "2026-01-31T12:00". Other dates have a space instead of the "T".
        is_json = isinstance(value, list | dict) and self._asked(name) not in (Role.VALUE, Role.STRUCTURE)
        try:
            return _untyped(value, column_type, "T" if is_json else " ")
        except RecursionError:  # the row parser rejects the value and reports the row
            return value

    def _is_used(self, name: str) -> bool:
        is_known = any(
            plain_name(name) in names for names in (self.named, _ROLE_BY_NAME, _PAIR_COLUMNS, _SAMPLE_COLUMNS)
        )
        return is_known or bool(self._asked(name))

    def _check_length(self, name: str, text: str, source: str) -> None:
        if len(text) > EXCEL_LIMIT // 2 and EXCEL_LIMIT in (len(text), len(text.encode("utf-16-le", "replace")) // 2):
            problem = f"{EXCEL_LIMIT:,} characters, at which Excel truncates a cell"
            if self.suffix == ".xlsx":
                raise_field_error(source, name, problem, f"the whole text. Save {_AS_JSONL}")
            self._warn(name, f"has a text of {problem}. If the file comes from Excel, save {_AS_JSONL}")

    @property
    def _is_scored_later(self) -> bool:
        """Whether this command only samples, so that the rewards are not known yet."""
        return not (self.trains or self.readers.has_rewards)

    def _warn_of_lists(self, name: str, column: str, text: str) -> None:
        """Warn if the user's code, or a rule in a later command, gets a column of lists as text."""
        if self.trains or not text.startswith("["):
            return
        if self._is_own(name) and self._has_only(column, *_LIST_FORMS):
            self._warn_of_user_code(name)
        elif self._is_scored_later and plain_name(name) == "answer" and self._has_only(column, *_LIST_FORMS):
            self._warn_of_samples(name, "lists as text")

    def _warn_of_user_code(self, name: str) -> None:
        form = "stays text" if self.are_texts else "keeps its class numbers, timestamps or float32 values"
        self._warn(name, f"{form} for all rewards, because your code reads it. For lists or names, write them in JSONL")

    def _warn_of_samples(self, name: str, form: str) -> None:
        """Warn that stored samples keep a column undecoded, since no reward has yet declared how to read it."""
        if self._is_scored_later and not self._asked(name):
            self._warn(name, f"keeps {form} in samples. For a rule that checks it later, write texts or lists in JSONL")

    def _warn(self, name: str, remark: str) -> None:
        warn_once(f"{self.path}: the column {name} {remark}.")


def _form_of(text: str) -> str:
    """Classify a cell by the value that a library printed into it, such as "numbers" for ``[1, 2]``; else "text"."""
    if not text.strip():
        return "blank"
    if not is_printed(text):
        with suppress(ValueError, RecursionError):
            if _is_list_of(json.loads(text), str):
                return "strings in JSON"
        return "whole" if _WHOLE_FLOAT.fullmatch(text) else "abridged" if is_abridged(text) else "text"
    if isinstance(value := printed(text), dict):
        return "object"
    if _is_list_of(value, int, float):
        return "numbers" if repr(value) == text else "array"
    return "strings" if _is_list_of(value, str, int, float, type(None)) else "nested" if value else "empty"


def _refuse_abridged(name: str, text: str, source: str) -> None:
    if is_abridged(text):
        raise_field_error(source, name, 'a list that NumPy has shortened with "..."', f"all items. Save {_AS_JSONL}")


def _untyped(value: Any, column_type: Any, separator: str) -> Any:
    """Convert dates and class indices to strings, and float32 0.10000000149 to 0.1. Unchanged values are not copied."""
    if type(value) is list:
        items = [_untyped(item, column_type, separator) for item in value]
        return value if all(new is old for new, old in zip(items, value, strict=True)) else items
    if type(value) is dict:
        field_types = column_type if isinstance(column_type, dict) else {}
        fields = {key: _untyped(item, field_types.get(key), separator) for key, item in value.items()}
        return value if all(fields[key] is value[key] for key in value) else fields
    if isinstance(column_type, list) and type(value) is int:
        return column_type[value] if 0 <= value < len(column_type) else None  # -1 marks a row without a label
    if isinstance(column_type, str) and isinstance(value, float):
        import numpy

        return float(str(numpy.dtype(column_type).type(value)))
    return date_text(value, separator) if isinstance(value, date | time) else value


def _is_same(value: Any, original: Any) -> bool:
    """Whether decoding left a value unchanged, apart from correcting the digits of a float32."""
    return (isinstance(value, float) and isinstance(original, float)) or (isinstance(value, str) and value == original)


def _is_list_of(value: Any, *types: type) -> bool:
    return isinstance(value, list) and bool(value) and all(type(item) in types for item in value)


def _with_decimal_point(text: str, name: str, source: str) -> str:
    if re.fullmatch(r"\s*[-+]?[1-9]\d{0,2},\d{3}\s*", text):
        readings = f"{text.replace(',', '.')} or {text.replace(',', '')}"
        raise_field_error(source, name, f"{quote(text)}, whose comma is ambiguous", readings)
    with suppress(ValueError):
        return str(float(text.replace(",", ".").replace("\N{MINUS SIGN}", "-")))
    return text


def truth_of(cell: object) -> bool | None:
    """Read true or false, also as 1 or 0 and as text; None for any other value."""
    return {"true": True, "1": True, "false": False, "0": False}.get(str(cell).strip().lower().removesuffix(".0"))


def role_of(turn: Any) -> str | None:
    """Return the standard role of a message with a text; None for any other value."""
    is_message = isinstance(turn, dict) and ("content" in turn or "value" in turn)
    return ROLES.get(speaker(turn)) if is_message else None


def speaker(turn: Mapping[str, Any]) -> str:
    """Return a message's role in lower case, even if that is not a standard role."""
    return str(turn.get("role") or turn.get("from")).strip().lower()


def messages_in(cell: Any) -> list[Any]:
    """Return the messages that a cell holds, with calls and results; an empty list if it holds anything else."""
    value = parse_nested(cell)
    turns = [*map(parse_nested, value)] if isinstance(value, list) else [value]  # Json features: one string per item
    are_messages = all(
        isinstance(turn, dict) and turn.keys() & _CONTENT_KEYS and speaker(turn) in _ANY_ROLE for turn in turns
    )
    return turns if are_messages else []


def with_structures(row: Columns, source: str, takes_any_messages: Reads) -> Columns:
    """Parse the texts that stand for messages, lists or numbers in a row with standard names.

    Args:
        takes_any_messages: whether to parse more than plain messages in a column, such as calls and results.
    """
    row = dict(row)
    for name in _NEVER_TEXT:
        if isinstance(text := row.get(name), str):
            row[name] = parse_nested(text) if text.strip() else None
    for name in ("tools", "functions"):  # as Python prints them; JSON stays text for rewards that parse it
        if isinstance(text := row.get(name), str) and re.match(r"\s*\[\s*\{?'", text):
            row[name] = parse_nested(text)
    if isinstance(row.get("margin"), str):
        with suppress(ValueError):
            row["margin"] = float(row["margin"])
    for name in ("prompt", "text", "input", *CANDIDATES, *REPLY_COLUMNS):
        if not isinstance(text := row.get(name), str):
            continue
        if "\r\n" in text and parse_markup(unix := text.replace("\r\n", "\n")):
            row[name] = unix
        elif name not in ("text", "input") and text.lstrip().startswith(("[", "{")) and _SPEAKER.search(text):
            row[name] = _text_or_messages(name, row, source, takes_any=takes_any_messages(name))
    return row


def _text_or_messages(name: str, row: Columns, source: str, *, takes_any: bool) -> Any:
    """Parse a string cell as messages if it clearly holds some; otherwise return the string."""
    text = row[name]
    start, value = _MESSAGES_AS_TEXT.match(text), parse_nested(text)
    # A plain question may ask for a conversation in JSON, so the response to such a question stays a string.
    may_be_text = name in REPLY_COLUMNS and not isinstance(row.get("prompt"), list)
    are_plain = start and all(map(role_of, value if isinstance(value, list) else [value]))
    if (turns := messages_in(value)) and (takes_any or are_plain):
        is_reply = isinstance(value, list) and ROLES.get(speaker(turns[0])) == "assistant"
        return turns if is_reply or not may_be_text else text
    if takes_any and name in CANDIDATES and isinstance(value, dict) and "prompt" not in row:  # LMFlow's pairs
        return value if messages_in(value.get("messages")) else text
    if value is text and start and "[" in start[0] and not may_be_text and re.search(r"""['"](role|from)['"]""", text):
        raise_field_error(source, name, "messages as text that cannot be parsed (truncated?)", "a complete list")
    return text
