"""The calls of a single response to a prompt with tools that nothing runs. Episodes use the same readers."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from raft.data.chat._tags import writes_tags
from raft.data.chat.call_reading import before_calls, fitted, read_calls
from raft.data.chat.thoughts import split_thoughts
from raft.data.chat.tool_calls import OPENER, UNREADABLE, Call, Schema, calls_in, schemas_of, with_calls
from raft.data.dialogues import Message

if TYPE_CHECKING:
    from raft.data.chat.templates import ConversationTemplate

_ARGUMENTS_AS_TEXT = re.compile(r'"(arguments|parameters)"\s*:\s*"\s*\{')


@dataclass(frozen=True)
class Called:
    """A response with at least one call.

    Attributes:
        content: its thoughts and words.
        fault: what the reader has forgiven, but a client of a server would trip over.
    """

    content: str
    calls: tuple[Call, ...]
    fault: str = ""

    @property
    def text(self) -> str:
        """The content of a message that any chat template can write in its own form."""
        return with_calls(self.content, self.calls)

    @property
    def tool_calls(self) -> list[dict[str, Any]]:
        """The calls in the form of OpenAI and TRL."""
        return [{"type": "function", "function": dict(vars(call))} for call in self.calls]

    def as_json(self) -> dict[str, Any]:
        """Return it as a message with ``tool_calls``."""
        message = {"role": "assistant", "content": self.content, "tool_calls": self.tool_calls}
        return message | ({"fault": self.fault} if self.fault else {})

    @classmethod
    def from_json(cls, message: object) -> Called | None:
        """Undo :meth:`as_json`; None for any other value."""
        if not (isinstance(message, Mapping) and message.get("tool_calls")):
            return None
        try:
            calls = tuple(calls_in(message["tool_calls"]))
        except (ValueError, RecursionError):
            return None
        return cls(str(message.get("content") or ""), calls, str(message.get("fault") or ""))

    @classmethod
    def of_stored(cls, row: Mapping[str, Any]) -> Called | None:
        """Read a stored sample, which has the message as its only turn. In a played episode, results would follow."""
        turns = row.get("episode")
        is_single = isinstance(turns, list) and len(turns) == 1 and not row.get("response_mask")
        return cls.from_json(row["episode"][0]) if is_single else None


def called_in_tokens(
    template: ConversationTemplate, messages: Sequence[Message], tokens: Sequence[int], tail: str | None
) -> Called | None:
    """Read a model's own tokens, since its text lacks the special ones that mark a call or name its tool."""
    raw, turns = template.tokenizer.decode([*tokens]), template.tool_turns
    try:
        content, calls = turns.read(messages, tokens, tail)
    except Exception:  # parsers raise anything for text that they do not expect
        return Called("", (Call(UNREADABLE, raw),))
    if not calls:
        return None
    opening = "" if writes_tags(template.layout.markup) else "<tool_call>"
    mark = OPENER.search(turns.syntax.opening if turns.syntax else opening)
    if mark and not OPENER.search(raw):
        return Called(content, tuple(calls), f"it lacks {mark[0].strip()}, so a server returns it as text")
    return Called(content, tuple(calls), _fault_in(_after_thoughts(raw, schemas_of(messages)), schemas_of(messages)))


def called_in_text(text: str, schemas: Sequence[Schema]) -> Called | None:
    """Read a text in the form of any model, as from an endpoint or a file."""
    rest = _after_thoughts(text, schemas)
    said, calls = read_calls(rest, schemas, None)
    if not calls:
        return None
    return Called((text[: len(text) - len(rest)] + said).strip(), tuple(calls), _fault_in(rest, schemas))


def _after_thoughts(text: str, schemas: Sequence[Schema]) -> str:
    split = split_thoughts(text)
    return text if split is None else before_calls(split, schemas).rest or ""


def _fault_in(text: str, schemas: Sequence[Schema]) -> str:
    """Find JSON that no server takes for a call, or that it passes on although it does not fit its tool."""
    before, brace, _ = text.partition("{")
    is_in_prose = brace and before.strip("[ \n") and not re.search(r"[<(]", before) and not OPENER.search(text)
    if is_in_prose:
        return "it is JSON within other text, so a server returns it as text"
    _, as_written = read_calls(text, [{"name": schema["name"]} for schema in schemas], None)
    objects = [call for call in as_written if isinstance(call.arguments, dict)]
    as_text = _ARGUMENTS_AS_TEXT.search(text)
    if as_text and not any(as_text[1] in str(call.arguments) for call in objects):
        return "its arguments are a string, and not an object"
    for call in objects:
        written, converted = dict(_items(call)), dict(_items(fitted(call, schemas)))
        for name in written:
            if f'"{name}"' in text and converted.get(name) != written[name]:
                return f"its argument {name} lacks the declared type"
    return ""


def _items(call: Call) -> list[tuple[str, Any]]:
    return [*call.arguments.items()] if isinstance(call.arguments, dict) else []
