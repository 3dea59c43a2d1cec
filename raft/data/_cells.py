"""Decode the cells of a row by the roles of their columns, so that a table means what its JSON means.

:class:`Cells` undoes what a container has done: CSV and Excel make a text of every value, and Arrow makes a date of a
text, an index of a class, and a longer number of a float32. :func:`with_structures` then parses the columns that hold
messages or lists by their very names, which JSON files store as text too.

The user's own code gets a cell as the container has it, because that code may parse the text or look up the index.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import date, time
from typing import Any

from raft.core.terminal import warn_once
from raft.data._printed import date_text, is_abridged, structured
from raft.data._readers import Readers, Reads, Role
from raft.data.columns import NAMES, PASSAGES, REPLIES, plain_name
from raft.data.dialogues import FLAG_COLUMNS, ROLES, TOOL_ROLES, parse_markup, quote, raise_field_error
from raft.data.rows import Row

Columns = dict[str, Any]

EXCEL_LIMIT = 32_767  # characters in a cell
DIALOGUES = ("messages", "conversations")
CANDIDATES = ("chosen", "rejected", "positive", "negative")
_NEVER_TEXT = (*DIALOGUES, "history", "margin", "response_tokens", "chosen_tokens", "rejected_tokens", "loss_mask")
_BY_NAME = {
    **dict.fromkeys((*FLAG_COLUMNS, "chat_template_kwargs"), Role.SETTING),
    **dict.fromkeys((*PASSAGES, "context", "passage", "story"), Role.SHOWN),
    **dict.fromkeys((*REPLIES, "solution"), Role.RESPONSE),
    "margin": Role.NUMBER,
}
_OF_SAMPLES = ("columns", "episode", "response_mask", "sampled_with")  # of the rows that raft writes
_ANY_ROLE = {*ROLES, *TOOL_ROLES, "tool_call", "tool_response"}
_BODIES = {"content", "value", "tool_calls", "function_call"}
_MESSAGES_AS_TEXT = re.compile(r"""\s*\[?\s*\{\s*['"](role|from|content|value)['"]\s*:""")
_SPEAKER = re.compile(r"""['"](role|from)\\?['"]""")
_AS_JSONL = "the original data as JSONL"


@dataclass(frozen=True)
class Cells:
    """The decoder for the rows of one file.

    Attributes:
        suffix: that of the file's format.
        shown: the plain names of the columns that a template or ``--columns`` puts into the prompt.
        trains: whether the caller trains on the responses.
    """

    path: str
    suffix: str
    readers: Readers
    shown: Collection[str]
    trains: bool

    def decoded(
        self, raw: Columns, given: Columns, rename: Callable[[Columns], Any], source: str
    ) -> tuple[Columns, Columns]:
        """Decode a raw row. ``rename`` applies ``--columns``, and ``given`` is its result for the raw row.

        Returns:
            The row before and after renaming.
        """
        if self.suffix in (".csv", ".tsv", ".xlsx"):
            for name, text in raw.items():
                is_used = self._role(name, raw) or plain_name(name) in (*NAMES, *_NEVER_TEXT, "tools", "functions")
                if isinstance(text, str) and (is_used or name not in given or self.readers.names(name)):
                    self._check_complete(name, text, source)
            raw = raw | {name: self._shown(name, raw[name]) for name in raw if plain_name(name) in self.shown}
            row = rename(raw)
            texts = [name for name, value in row.items() if isinstance(value, str) and value in raw.values()]
            row = row | {name: self._from_text(name, row, source) for name in texts}
        else:
            types = getattr(raw, "types", {})
            raw = {name: self._from_type(str(name), value, types.get(name), rename) for name, value in raw.items()}
            row = rename(raw)
        return raw, row

    def for_rewards(self, row: Row, given: Columns, decoded: Columns) -> Row:
        """Put back the cells that no built-in reader needs decoded, and those that the user's own code reads."""
        originals: Columns = {}
        for name, value in decoded.items():
            if name not in given or value is given[name] or _is_same(value, given[name]):
                continue
            is_needed = self._asked(str(name)) or self._role(str(name), given) is Role.STORED
            if is_needed and self._is_own(str(name)):
                self._warn(name, f"is not decoded for rules, because your code reads it too. Save {_AS_JSONL}")
            if not is_needed or self._is_own(str(name)):
                originals |= dict.fromkeys(row.extra.keys() & {name, plain_name(str(name))}, given[name])
        return replace(row, extra={**row.extra, **originals}) if originals else row

    def _role(self, name: str, row: Mapping[str, Any]) -> Role | None:
        """Find a column's role: from flags and rewards, or else from its name."""
        if name in _OF_SAMPLES and "sample_id" in row:
            return Role.STORED
        by_name = Role.SHOWN if plain_name(name) in self.shown else _BY_NAME.get(plain_name(name))
        return by_name if self.trains else self._asked(name) or by_name

    def _asked(self, name: str) -> Role | None:
        return self.readers.roles.get(name) or self.readers.roles.get(plain_name(name))

    def _is_own(self, name: str) -> bool:
        return self.readers.is_own(name) or self.readers.is_own(plain_name(name))

    def _from_text(self, name: str, row: Columns, source: str) -> Any:
        text, role = row[name], self._role(name, row)
        if role is Role.NUMBER:
            return _with_decimal_point(text, name, source)
        if role is Role.SETTING and plain_name(name) not in _NEVER_TEXT:
            return False if text.strip().lower() == "false" else structured(text)
        if role is Role.STORED:
            return structured(text) if text.strip() else None
        if role is Role.SHOWN and not (plain_name(name) == "context" and "instruction" in row):  # Dolly's is a text
            return self._shown(name, text)
        if role is Role.RESPONSE and self.trains and _is_list_of(structured(text), str):
            self._warn(name, f"is trained on as text. If its cells are meant as lists, save {_AS_JSONL}")
        if role in (Role.ANSWER, Role.ANSWERS, Role.INDEX, Role.RESPONSES):
            return self._answers(name, text, role)
        return text

    def _shown(self, name: str, text: Any) -> Any:
        """Decode a part of a prompt. Only a list of texts or messages is shown as something other than its JSON."""
        value = structured(text)
        if value is text or not isinstance(value, list | dict):
            return text
        if not (_is_list_of(value, str) or (name == "context" and messages_in(text))):
            with suppress(ValueError):
                json.loads(text)
                return text
            try:
                value = json.dumps(value, ensure_ascii=False)
            except TypeError:
                return text
        self._warn(name, f"is read as lists or objects. If its cells are texts, save {_AS_JSONL}")
        return value

    def _answers(self, name: str, text: str, role: Role) -> Any:
        """Decode a reference, or recorded responses. ``[1, 3]`` may be an interval, and stays text."""
        value = structured(text)
        if re.fullmatch(r"-?\d+\.0", text) and role in (Role.ANSWERS, Role.INDEX):  # pandas, if the column has gaps
            if role is Role.INDEX:
                return text.removesuffix(".0")
            self._warn(name, f"has numbers such as 4.0, and accepts 4 too. If they are texts, save {_AS_JSONL}")
            return [text.removesuffix(".0"), text]
        is_array = _is_list_of(value, int, float) and len(value) > 1 and "," not in text
        has_dialogues = role is Role.RESPONSES and _is_list_of(value, list) and all(map(messages_in, value))
        if not (_is_list_of(value, str) or is_array or has_dialogues):
            return text
        self._warn(name, f"is read as lists of alternatives. If a whole list is one answer, save {_AS_JSONL}")
        return [*value, text] if role is Role.ANSWERS else value

    def _from_type(self, name: str, value: Any, kind: Any, rename: Callable[[Columns], Any]) -> Any:
        """Decode a typed cell. ``kind`` is its entry in ``raft.data.files._column_types.Types``."""
        if isinstance(kind, list):
            names = rename({name: value})
            has_role = any(self._role(new, names) or self._asked(new) for new in names)
            if not has_role or any(self._asked(new) is Role.INDEX or self._is_own(new) for new in names):
                if any(self._asked(new) in (Role.ANSWER, Role.ANSWERS) for new in names):
                    self._warn(name, "keeps the numbers of its classes, also for rules, because your code reads it")
                return value
            self._warn(name, "is read as the names of its classes. For their numbers, cast it to int64")
        # A date in a call or an object is written as JSON usually has it, and any other as a table shows it.
        is_json = isinstance(value, list | dict) and self._asked(name) is not Role.VALUE
        try:
            return _untyped(value, kind, "T" if is_json else " ")
        except RecursionError:  # the parser refuses it, and names the row
            return value

    def _check_complete(self, name: str, text: str, source: str) -> None:
        if is_abridged(text):
            raise_field_error(
                source, name, 'a list that NumPy has shortened with "..."', f"all items. Save {_AS_JSONL}"
            )
        if len(text) > EXCEL_LIMIT // 2 and EXCEL_LIMIT in (len(text), len(text.encode("utf-16-le", "replace")) // 2):
            found = f"{EXCEL_LIMIT:,} characters, at which Excel truncates a cell"
            if self.suffix == ".xlsx":
                raise_field_error(source, name, found, f"the whole text. Save {_AS_JSONL}")
            self._warn(name, f"has a text of {found}. If the file comes from Excel, save {_AS_JSONL}")

    def _warn(self, name: str, remark: str) -> None:
        warn_once(f"{self.path}: the column {name} {remark}.")


def _untyped(value: Any, kind: Any, separator: str) -> Any:
    """Write dates and classes as text, and narrow floats with their own digits. An unchanged value is not copied."""
    if type(value) is list:
        items = [_untyped(item, kind, separator) for item in value]
        return value if all(new is old for new, old in zip(items, value, strict=True)) else items
    if type(value) is dict:
        kinds = kind if isinstance(kind, dict) else {}
        fields = {key: _untyped(item, kinds.get(key), separator) for key, item in value.items()}
        return value if all(fields[key] is value[key] for key in value) else fields
    if isinstance(kind, list) and type(value) is int:
        return kind[value] if 0 <= value < len(kind) else None  # -1 marks a row without a label
    if isinstance(kind, str) and isinstance(value, float):
        import numpy

        return float(str(numpy.dtype(kind).type(value)))
    return date_text(value, separator) if isinstance(value, date | time) else value


def _is_same(value: Any, given: Any) -> bool:
    """Whether decoding has at most corrected the digits of a float, which every reader wants."""
    return (isinstance(value, float) and isinstance(given, float)) or (isinstance(value, str) and value == given)


def _is_list_of(value: Any, *types: type) -> bool:
    return isinstance(value, list) and bool(value) and all(type(item) in types for item in value)


def _with_decimal_point(text: str, name: str, source: str) -> str:
    if re.fullmatch(r"\s*[-+]?[1-9]\d{0,2},\d{3}\s*", text):
        readings = f"{text.replace(',', '.')} or {text.replace(',', '')}"
        raise_field_error(source, name, f"{quote(text)}, whose comma is ambiguous", readings)
    with suppress(ValueError):
        return str(float(text.replace(",", ".").replace("\N{MINUS SIGN}", "-")))
    if text.strip():
        raise_field_error(source, name, quote(text), "a number such as 1.5")
    return text


def truth_of(cell: object) -> bool | None:
    """Read true or false, also as 1 or 0 and as text; None for any other value."""
    return {"true": True, "1": True, "false": False, "0": False}.get(str(cell).strip().lower().removesuffix(".0"))


def role_of(turn: Any) -> str | None:
    """Return the standard role of a message with a text; None for any other value."""
    is_message = isinstance(turn, dict) and ("content" in turn or "value" in turn)
    return ROLES.get(_speaker(turn)) if is_message else None


def _speaker(turn: Mapping[str, Any]) -> str:
    return str(turn.get("role") or turn.get("from")).strip().lower()


def messages_in(cell: Any) -> list[Any]:
    """Return the messages that a cell holds, with calls and results; an empty list if it holds anything else."""
    value = structured(cell)
    turns = [*map(structured, value)] if isinstance(value, list) else [value]  # the type Json has a text for each
    are_messages = all(isinstance(one, dict) and one.keys() & _BODIES and _speaker(one) in _ANY_ROLE for one in turns)
    return turns if are_messages else []


def with_structures(row: Columns, source: str, takes_any_messages: Reads) -> Columns:
    """Parse the texts that stand for messages, lists or numbers in a row with standard names.

    Args:
        takes_any_messages: whether to parse more than plain messages in a column, such as calls and results.
    """
    row = dict(row)
    for name in _NEVER_TEXT:
        if isinstance(text := row.get(name), str):
            row[name] = structured(text) if text.strip() else None
    for name in ("tools", "functions"):  # as Python prints them; JSON stays text for rewards that parse it
        if isinstance(text := row.get(name), str) and re.match(r"\s*\[\s*\{?'", text):
            row[name] = structured(text)
    if isinstance(row.get("margin"), str):
        with suppress(ValueError):
            row["margin"] = float(row["margin"])
    for name in ("prompt", "text", "input", *CANDIDATES, *REPLIES):
        if not isinstance(text := row.get(name), str):
            continue
        if "\r\n" in text and parse_markup(unix := text.replace("\r\n", "\n")):
            row[name] = unix
        elif name not in ("text", "input") and text.lstrip().startswith(("[", "{")) and _SPEAKER.search(text):
            row[name] = _text_or_messages(name, row, source, takes_any=takes_any_messages(name))
    return row


def _text_or_messages(name: str, row: Columns, source: str, *, takes_any: bool) -> Any:
    text = row[name]
    start, value = _MESSAGES_AS_TEXT.match(text), structured(text)
    # A plain question may ask for a conversation in JSON: that answer stays text.
    may_be_text = name in REPLIES and not isinstance(row.get("prompt"), list)
    if (turns := messages_in(value)) and (takes_any or (start and all(map(role_of, turns)))):
        is_reply = isinstance(value, list) and ROLES.get(_speaker(turns[0])) == "assistant"
        return turns if is_reply or not may_be_text else text
    if takes_any and name in CANDIDATES and isinstance(value, dict) and "prompt" not in row:  # a side of LMFlow
        return value if messages_in(value.get("messages")) else text
    if value is text and start and "[" in start[0] and not may_be_text:
        raise_field_error(source, name, "messages as text that cannot be parsed (truncated?)", "a complete list")
    return text
