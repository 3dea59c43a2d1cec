"""Parse the tool calls in a sampled turn as a server would, detect malformed calls, and sort their arguments."""

import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import groupby
from typing import TYPE_CHECKING, Any

from raft.core.errors import UserError
from raft.data.chat.call_reading import calls_in_text
from raft.data.chat.served_tools import with_served_order
from raft.data.chat.strict_calls import KNOWN_FORMS, as_received
from raft.data.chat.templates import ConversationTemplate
from raft.data.chat.tool_calls import (
    UNREADABLE,
    Call,
    Messages,
    Schema,
    calls_in,
    schemas_of,
    split_calls,
    uses_tools,
    with_calls,
)
from raft.data.messages import PREFILL, Message

if TYPE_CHECKING:
    from raft.data.chat.templates import ConversationTemplate


@dataclass(frozen=True)
class Called:
    """A response with its calls.

    Attributes:
        content: its thoughts and words.
        calls: the parsed calls. If a server could not parse them: one call named ``UNREADABLE`` with the model's text.
        fault: why a server could not parse the calls, if the model's intent is clear.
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
        """Return the response as a message with ``tool_calls``."""
        message = {"role": "assistant", "content": self.content, "tool_calls": self.tool_calls}
        return message | ({"fault": self.fault} if self.fault else {})

    @classmethod
    def from_json(cls, message: object) -> Called | None:
        """Undo :meth:`as_json`; None for any other value."""
        if not (isinstance(message, Mapping) and message.get("tool_calls")):
            return None
        try:
            calls = tuple(calls_in(message["tool_calls"]))
        except ValueError, RecursionError:
            return None
        return cls(str(message.get("content") or ""), calls, str(message.get("fault") or ""))

    @classmethod
    def of_stored(cls, row: Mapping[str, Any]) -> Called | None:
        """Read the calls of a stored single-turn sample; None for other rows, such as episodes with tool results."""
        turns = row.get("episode")
        is_single = isinstance(turns, list) and len(turns) == 1 and not row.get("response_mask")
        return cls.from_json(row["episode"][0]) if is_single else None


def called_in_tokens(
    template: ConversationTemplate,
    messages: Sequence[Message],
    tokens: Sequence[int],
    tail: str | None,
    prefill: str = "",
) -> Called | None:
    """Parse calls from sampled token IDs, since the decoded text lacks the special tokens that mark calls."""
    try:
        content, calls, fault = template.tool_turns.read_with_fault(messages, tokens, tail, prefill)
    except Exception:  # parsers raise anything for text that they do not expect
        return Called("", (Call(UNREADABLE, template.tokenizer.decode([*tokens])),))
    return Called(content, tuple(calls), fault) if calls else None


def called_in_text(text: str, schemas: Sequence[Schema]) -> Called | None:
    """Read the text of an unknown model, as from a file. Its calls must be in the form of one well-known model."""
    thoughts, rest, words, lenient_calls = calls_in_text(text, schemas)
    calls, fault = as_received(rest, lenient_calls, schemas, KNOWN_FORMS)
    return Called((thoughts + words).strip(), tuple(calls), fault) if calls else None


# ----------------------------------------------------------------------------------------------------------------------
# Recognise a malformed call in a recorded conversation.
#
# A recorded message holds the parser's output, such as a call named ``UNREADABLE``. No model wrote that text, so an
# episode with such a call can be trained on only through its sampled token IDs.

MALFORMED = "a malformed call"
NOT_AN_OBJECT = "TypeError (the arguments are not a JSON object)"
_MISPARSED_NAME = re.compile(r'\A\s*\Z|<\S+>|\{\s*"|\S\s*\n\s*\S')  # empty, or with a tag, JSON or a second line


def is_malformed(text: str, calls: Sequence[Call]) -> bool:
    """Whether a sampled turn has a call that could not be read, or a stray tag that would swallow its calls."""
    if any(call.name == UNREADABLE or isinstance(call.arguments, str) for call in calls) or _are_misparsed(calls):
        return True
    return bool(calls) and len(split_calls(with_calls(text, calls))[1]) != len(calls)


def _are_misparsed(calls: Sequence[Call]) -> bool:
    return any(_MISPARSED_NAME.search(call.name[:200]) for call in calls)


def records_malformed_call(messages: Messages) -> bool:
    """Whether messages, such as from ``raft pairs``, contain the toolkit's or a server's record of a malformed call."""
    answers = (message["content"] for message in messages if message["role"] == "assistant")
    if uses_tools(messages) and any(_are_misparsed(split_calls(answer)[1]) for answer in answers):
        return True
    return any(
        (message["role"] == "assistant" and f'<tool_call>{{"name": "{UNREADABLE}"' in message["content"])
        or (message["role"] == "tool" and message["content"].endswith(NOT_AN_OBJECT))
        for message in messages
    )


# ----------------------------------------------------------------------------------------------------------------------
# Sort the arguments of the calls in sampled tokens, into the only order that llama-server allows.
#
# Tools take arguments by name, so their results stay valid. Results and already sorted turns keep their tokens.

_LEXEME = re.compile(r"\s*(?:\d+\.\d+|\w+|\S)")
_EQUIVALENTS = ("[\"']", "[Tt]rue", "[Ff]alse", "(?:None|null)")


def with_sorted_turns(
    template: ConversationTemplate,
    prompt: Sequence[Message],
    tail: str | None,
    tokens: Sequence[int],
    loss_mask: Sequence[int],
) -> tuple[list[int], list[bool]]:
    """Return the response's tokens with sorted arguments, and their loss mask. ``tail`` is the prompt text's end."""
    new_tokens, new_mask = list[int](), list[bool]()
    should_sort = template.layout.sorts_arguments(prompt)
    for is_sampled, pairs in groupby(zip(tokens, loss_mask, strict=True), key=lambda pair: bool(pair[1])):
        part = [token for token, _ in pairs]
        if should_sort and is_sampled and (new_tokens or not prompt[-1].get(PREFILL)):
            part = _sorted_turn(template, prompt, tail, part)
        new_tokens += part
        new_mask += [is_sampled] * len(part)
    return new_tokens, new_mask


def _sorted_turn(
    template: ConversationTemplate, prompt: Sequence[Message], tail: str | None, tokens: list[int]
) -> list[int]:
    """Reorder a turn's arguments, also in drafts of the same call. Keep ``tokens`` if the result parses differently."""
    if not (called := called_in_tokens(template, prompt, tokens, tail)):
        return tokens
    ordered = tuple(with_served_order(call, schemas_of(prompt)) for call in called.calls)
    if repr(ordered) == repr(called.calls):
        return tokens
    text = template.tokenizer.decode(tokens)
    with suppress(UserError):  # the template rejects a call
        for pair in zip(called.calls, ordered, strict=True):
            text = _apply_edit(text, *(_written(template, prompt, call) for call in pair))
        [(encoded, _)] = template.layout.texts.continuations([(tail or "\n", text)])
        if (reparsed := called_in_tokens(template, prompt, encoded, tail)) and repr(reparsed.calls) == repr(ordered):
            return encoded
    return tokens


def _written(template: ConversationTemplate, prompt: Sequence[Message], call: Call) -> str:
    if template.tool_turns.syntax:
        return template.tool_turns.calling(prompt, with_calls("", [call]))
    return json.dumps(call.arguments, ensure_ascii=False)


def _apply_edit(text: str, before: str, after: str) -> str:
    """Apply the edit ``before`` -> ``after`` to ``text``, which may differ in spacing, quotes or number format."""
    if before == after:
        return text
    old, new = _LEXEME.findall(before), _LEXEME.findall(after)
    start = _num_shared(old, new)
    end = -_num_shared(old[start:][::-1], new[start:][::-1]) or None
    following = _lexeme_pattern(old[end]) if end else ""  # so that 2 does not match the start of 25
    return re.sub(
        "".join(map(_lexeme_pattern, old[start:end])) + f"(?={following})", lambda _: "".join(new[start:end]), text
    )


def _num_shared(first: list[str], second: list[str]) -> int:
    return next((i for i, (left, right) in enumerate(zip(first, second, strict=False)) if left != right), 0)


def _lexeme_pattern(lexeme: str) -> str:
    """Make the pattern for a lexeme after any white space, such as for 2.50 and 2.5, or True and true."""
    lexeme = lexeme.lstrip()
    if re.fullmatch(r"\d+\.\d+", lexeme):
        return rf"\s*{re.escape(lexeme)}0*"
    if not lexeme.isascii():
        return r"\s*" + "".join(f"(?:{re.escape(char)}|(?i:{re.escape(json.dumps(char)[1:-1])}))" for char in lexeme)
    return r"\s*" + next((pattern for pattern in _EQUIVALENTS if re.fullmatch(pattern, lexeme)), re.escape(lexeme))
