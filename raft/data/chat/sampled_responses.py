"""Decode the tokens that a model has sampled into the response's text, thoughts and tool calls.

Plain decoding drops special tokens, and many models mark thoughts and calls with exactly those. For example,
``[THINK]2 * 3[/THINK]6`` would become "2 * 36". :func:`sampled_texts` returns ``<think>2 * 3</think>6`` instead.
:func:`called_in_tokens` returns the calls that a client would get from a server, where a malformed call is an error.

Several functions take ``tail``, the end of the prompt's text, because a prompt can end with a tag that opens thoughts.

Calls are read in two passes. The *lenient* pass finds the calls that the model meant, in any format. The *strict* pass
checks that they have the form which a server would parse. ``Markup`` and ``Layout`` hold the facts about a chat
template, such as its ``answer_marker``: the text, such as a channel's name, that some models sample before an answer.
"""

import json
import re
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from itertools import groupby
from typing import Any, Protocol

from raft.core.errors import UserError
from raft.data.chat.call_reading import calls_in_text, end_thoughts_at_calls, read_calls, repaired
from raft.data.chat.layouts import Layout
from raft.data.chat.markup import Markup, markup_of, writes_tags
from raft.data.chat.strict_calls import HERMES_FORM, KNOWN_FORMS, accepted_calls
from raft.data.chat.thoughts import (
    END_THINK,
    THINK,
    Split,
    may_have_markup,
    split_thoughts,
    unclosed_thoughts_in,
    without_header,
)
from raft.data.chat.tokenizing import any_of
from raft.data.chat.tool_calls import (
    UNREADABLE,
    Call,
    Messages,
    Schema,
    as_functions,
    calls_in,
    schemas_of,
    split_calls,
    uses_tools,
    with_calls,
)
from raft.data.chat.tool_formats import read_tagged_calls, with_served_order
from raft.data.messages import PREFILL, Message

INCOMPLETE = "\N{REPLACEMENT CHARACTER}"  # decoders return it for an incomplete character
MALFORMED = "a malformed call"
NOT_AN_OBJECT = "TypeError (the arguments are not a JSON object)"
_MISPARSED_NAME = re.compile(r'\A\s*\Z|<\S+>|\{\s*"|\S\s*\n\s*\S')  # empty, or with a tag, JSON or a second line
_LEXEME = re.compile(r"\s*(?:\d+\.\d+|\w+|\S)")  # a number, word or symbol, with the white space before it
_EQUIVALENT_SPELLINGS = ("[\"']", "[Tt]rue", "[Ff]alse", "(?:None|null)")  # of Python and JSON


def sampled_texts(
    tokenizer: Any, tokens: Sequence[int], tail: str | None, *, is_cut: bool = False
) -> tuple[str, str | None]:
    """Decode a response to (response text, full sampled text), usually the same text twice.

    They differ for a model whose thoughts have a channel of their own, as gpt-oss: ("6", "<think>2 * 3</think>6").

    Args:
        is_cut: whether the response was truncated, and so may end inside a character.
    """
    markup = markup_of(tokenizer)
    plain = _answer_text(markup, tokens, is_cut=is_cut)
    if not (may_have_markup(plain) or unclosed_thoughts_in(tail) or _may_hide_markup(markup, tokens)):
        return plain, plain

    # Look for thoughts in a markup that the toolkit knows.
    raw = tokenizer.decode([*tokens])
    split = split_thoughts(raw, unclosed_thoughts_in(tail))
    if split is not None:
        # Tags that are not special tokens have survived plain decoding, and need no rewriting.
        has_special_tags = any(markup.without_special(tag) != tag for tag in split.tags)
        return _in_think_tags(markup, split, is_cut=is_cut) if has_special_tags else (plain, plain)

    # Otherwise try the tokenizer's own parser, or remove a header such as a channel's name.
    parsed = _parse_with_transformers(tokenizer, raw, tail)
    thoughts = parsed.get("reasoning_content") or parsed.get("thinking")
    answer = without_header(raw)
    if thoughts:
        text = f"{THINK}{thoughts}{END_THINK}{parsed.get('content') or ''}"
    elif answer != raw:
        text = markup.without_special(answer)
        if is_cut:
            text = text.rstrip(INCOMPLETE)
    else:
        text = plain
    return text, text


def _may_hide_markup(markup: Markup, tokens: Sequence[int]) -> bool:
    """Whether decoding without special tokens may have dropped markup other than the EOS."""
    if markup.answer_marker or getattr(markup.tokenizer, "response_template", None):
        return True
    return not _added_tokens_except_eos(markup).isdisjoint(tokens)


@lru_cache(maxsize=8)
def _added_tokens_except_eos(markup: Markup) -> set[int]:
    tokenizer = markup.tokenizer
    added = {*getattr(tokenizer, "added_tokens_decoder", ()), *getattr(tokenizer, "all_special_ids", ())}
    return added - {getattr(tokenizer, "eos_token_id", -1)}


def _in_think_tags(markup: Markup, split: Split, *, is_cut: bool) -> tuple[str, str]:
    """Build the result of :func:`sampled_texts` for thoughts between special tokens, which plain decoding drops."""
    answer = markup.without_special(without_header(split.rest or ""))
    full_text = THINK + markup.without_special(split.thoughts)
    if split.rest is not None:  # the thoughts are closed
        full_text += END_THINK + answer
    if is_cut:
        full_text = full_text.rstrip(INCOMPLETE)
    if split.rest is not None and markup.answer_marker:
        return answer, full_text
    return full_text, full_text


def answer_start(tokenizer: Any, tokens: Sequence[int]) -> int | None:
    """Return the index of the first token after ``answer_marker``.

    The result is 0 if the template has no marker, and None if it has one that the model did not sample.
    """
    return _answer_start(markup_of(tokenizer), tokens)


def _answer_start(markup: Markup, tokens: Sequence[int]) -> int | None:
    marker, decode = markup.answer_marker, markup.tokenizer.decode
    if not marker:
        return 0
    text = decode([*tokens]).lstrip()
    if re.search(r"[<\[]", marker):  # a tag, such as <|channel|>, counts anywhere in the text
        has_marker = marker in text
    else:  # plain words could also be part of the answer
        has_marker = text.startswith(marker)
    if not has_marker:
        return None
    # Find the shortest prefix of the tokens whose text contains the marker.
    return bisect_left(range(len(tokens)), True, key=lambda end: marker in decode([*tokens[:end]]))


def answer_text(tokenizer: Any, tokens: Sequence[int], *, is_cut: bool = False) -> str:
    """Decode a sampled answer without markup; if it ``is_cut`` inside a character, without that character."""
    return _answer_text(markup_of(tokenizer), tokens, is_cut=is_cut)


def _answer_text(markup: Markup, tokens: Sequence[int], *, is_cut: bool) -> str:
    start = _answer_start(markup, tokens) or 0
    tokens = [*tokens[start:]]
    text: str = markup.tokenizer.decode(tokens, skip_special_tokens=True)
    if not (is_cut and text.endswith(INCOMPLETE)):
        return text
    # SentencePiece's byte fallback garbles a whole run of bytes if its last character is incomplete. So also try
    # without the last one to three tokens, and keep the longest text.
    shorter = [markup.tokenizer.decode(tokens[:-count], skip_special_tokens=True) for count in (1, 2, 3)]
    return max((candidate.rstrip(INCOMPLETE) for candidate in (text, *shorter)), key=len)


def _parse_with_transformers(
    tokenizer: Any, raw: str, tail: str | None, schemas: Sequence[Schema] = ()
) -> dict[str, Any]:
    """Parse a response by the tokenizer's ``response_template``; {} without one, or if the response does not fit."""
    if getattr(tokenizer, "response_template", None):
        tools = {"tools": as_functions(schemas)} if schemas else {}
        with suppress(Exception):  # each content parser raises its own exception type
            return dict(tokenizer.parse_response(raw, prefix=tail or "", **tools))
    return {}


@dataclass(frozen=True)
class Called:
    """A response that calls tools.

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
    def from_stored_sample(cls, row: Mapping[str, Any]) -> Called | None:
        """Read the calls of a stored single-turn sample; None for other rows, such as episodes with tool results."""
        turns = row.get("episode")
        is_single = isinstance(turns, list) and len(turns) == 1 and not row.get("response_mask")
        return cls.from_json(row["episode"][0]) if is_single else None


class ToolTurns:
    """The turns that one model samples in a conversation with tools: their calls, and the tokens between them."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._markup = layout.markup
        self._tokenizer = layout.tokenizer

    def read(
        self, messages: Sequence[Message], tokens: Sequence[int], tail: str | None = "", prefill: str = ""
    ) -> tuple[str, list[Call]]:
        """Split the tokens of a sampled turn into its text and its calls. Calls that are drafted in thoughts stay text.

        Args:
            messages: the conversation before the turn.
            prefill: the start of the turn, if the prompt ends with it.
        """
        turn = self._parse(messages, tokens, tail, prefill)
        return turn.content, list(turn.calls)

    def called(
        self, messages: Sequence[Message], tokens: Sequence[int], tail: str | None, prefill: str = ""
    ) -> Called | None:
        """Like :meth:`read`, but return None for a turn without calls, and never raise an error."""
        try:
            turn = self._parse(messages, tokens, tail, prefill)
        except Exception:  # parsers raise anything for text that they do not expect
            return Called("", (Call(UNREADABLE, self._tokenizer.decode([*tokens])),))
        return turn if turn.calls else None

    def _parse(self, messages: Sequence[Message], tokens: Sequence[int], tail: str | None, prefill: str) -> Called:
        """Split a sampled turn into thoughts, words and calls. The result has no calls if the model made none."""
        schemas = schemas_of(messages)
        raw = self._tokenizer.decode([*tokens])
        if prefill and not unclosed_thoughts_in(tail):  # the prefill may have started a call
            raw, tail = prefill + raw, tail and tail.removesuffix(prefill)  # move the prefill from prompt to turn

        # Separate the thoughts.
        thoughts, after_thoughts = "", raw
        if split := split_thoughts(raw, unclosed_thoughts_in(tail)):
            split = end_thoughts_at_calls(split, schemas)
            after_thoughts = split.rest or ""
            if split.thoughts.strip():
                thoughts = THINK + self._markup.without_special(split.thoughts) + END_THINK

        # Separate the calls from the words around them.
        words, calls = after_thoughts, list[Call]()
        if schemas and after_thoughts:
            words, calls = self._read_leniently(after_thoughts, schemas)
            with suppress(ValueError, RecursionError):  # the tokenizer's own parser wins, unless it finds fewer calls
                parsed = _parse_with_transformers(self._tokenizer, raw, tail, schemas)
                parsed_calls = calls_in(parsed.get("tool_calls") or [])
                if parsed_calls and len(parsed_calls) >= len(calls):
                    words, calls = str(parsed.get("content") or ""), parsed_calls

        # Remove the remaining markup from the words, and check the form of the calls.
        words = self._markup.without_special(without_header(words))
        for token in self._layout.texts.control_tokens:
            words = words.replace(token, "")
        calls, fault = self._check_strictly(after_thoughts, calls, schemas)
        return Called((thoughts + words).strip(), tuple(calls), fault)

    def _read_leniently(self, text: str, schemas: Sequence[Schema]) -> tuple[str, list[Call]]:
        """Split the part of a turn after its thoughts into its words and the calls that the model meant."""
        if syntax := self._layout.call_syntax:
            return read_calls(text, schemas, syntax)
        # The template has no tool support, so calls are in <tool_call> tags, or in a tool's own tag such as <calc>.
        # The former take precedence, because one of their arguments may look like a tool's tag.
        if "<tool_call>" in text and not writes_tags(self._markup):
            return read_calls(text, schemas, None)
        words, calls = read_tagged_calls(self._markup.without_special(without_header(text)), schemas)
        calls = [repaired(call, schemas) for call in calls]
        if not calls:
            words, calls = read_calls(text, schemas, None)
        # A tool's tag that is left in the words has no closing tag, as in "<calc>2 *".
        if unclosed := re.search(any_of(f"<{schema['name']}>" for schema in schemas), words):
            broken = Call(UNREADABLE, self._markup.without_special(words[unclosed.start() :]))
            return words[: unclosed.start()], [*calls, broken]
        return words, calls

    def _check_strictly(self, text: str, calls: list[Call], schemas: Sequence[Schema]) -> tuple[list[Call], str]:
        """Check that the calls have the form that this model must write. Return the calls and ``Called.fault``."""
        if self._layout.call_syntax:
            for stop in self._markup.stops:
                text = text.removesuffix(stop)
            return accepted_calls(text, calls, schemas, [self._markup.call_form])
        # No server parses tags such as <calc>, so calls in such tags have no stricter form to match.
        if calls and writes_tags(self._markup) and read_tagged_calls(text, schemas)[1]:
            return calls, ""
        return accepted_calls(text, calls, schemas, [HERMES_FORM])

    def between(self, messages: Sequence[Message], replies: Sequence[Message], tokens: Sequence[int]) -> list[int]:
        """Encode the text between a sampled turn and the model's next turn, even if the template rewrites history.

        Args:
            messages: the conversation up to and including the sampled turn, whose token IDs are ``tokens``.
            replies: results of its calls, or the user's next message.
        """
        last_token = self._tokenizer.decode([*tokens[-1:]])
        text = self._layout.between_turns(messages, replies, last_token)
        [(encoded, _)] = self._layout.texts.continuations([(last_token, text)])
        return encoded

    def sort_arguments(self, prompt: Sequence[Message], tail: str | None, tokens: list[int]) -> list[int]:
        """Rewrite a sampled turn so that each call has its arguments in the order of ``with_served_order``.

        Drafts of the same call in the thoughts are rewritten too. ``tokens`` is returned unchanged if the new text
        would not parse to the same calls.
        """
        called = self.called(prompt, tokens, tail) if self._layout.sorts_arguments(prompt) else None
        if called is None:
            return tokens
        ordered = tuple(with_served_order(call, schemas_of(prompt)) for call in called.calls)
        if repr(ordered) == repr(called.calls):  # == ignores the order of keys
            return tokens
        text = self._tokenizer.decode(tokens)
        with suppress(UserError):  # the template rejects a call
            for old, new in zip(called.calls, ordered, strict=True):
                text = _apply_edit(text, self._call_text(prompt, old), self._call_text(prompt, new))
            [(encoded, _)] = self._layout.texts.continuations([(tail or "\n", text)])
            reparsed = self.called(prompt, encoded, tail)
            if reparsed and repr(reparsed.calls) == repr(ordered):
                return encoded
        return tokens

    def _call_text(self, prompt: Sequence[Message], call: Call) -> str:
        if self._layout.call_syntax:
            return self._markup.call_writer.write(prompt, with_calls("", [call]))
        return json.dumps(call.arguments, ensure_ascii=False)


class _Template(Protocol):
    """A ``ConversationTemplate``, whose module imports this one."""

    @property
    def tool_turns(self) -> ToolTurns: ...


def called_in_tokens(
    template: _Template, messages: Sequence[Message], tokens: Sequence[int], tail: str | None, prefill: str = ""
) -> Called | None:
    """Parse the calls in the token IDs of a sampled turn; None if it has none. See :meth:`ToolTurns.read`."""
    return template.tool_turns.called(messages, tokens, tail, prefill)


def called_in_text(text: str, schemas: Sequence[Schema]) -> Called | None:
    """Parse the calls in the text of an unknown model, as from a file. They must have the form of a known model."""
    turn = calls_in_text(text, schemas)
    calls, fault = accepted_calls(turn.rest, turn.calls, schemas, KNOWN_FORMS)
    return Called((turn.thoughts + turn.words).strip(), tuple(calls), fault) if calls else None


def is_malformed(text: str, calls: Sequence[Call]) -> bool:
    """Whether a sampled turn has a call that could not be read, or a stray tag that would swallow its calls."""
    if any(call.name == UNREADABLE or isinstance(call.arguments, str) for call in calls) or _has_misparsed_name(calls):
        return True
    # Store the calls in a message and read them again. An unclosed <think> or <tool_call> in the text can hide them.
    return bool(calls) and len(split_calls(with_calls(text, calls))[1]) != len(calls)


def _has_misparsed_name(calls: Sequence[Call]) -> bool:
    return any(_MISPARSED_NAME.search(call.name[:200]) for call in calls)


def records_malformed_call(messages: Messages) -> bool:
    """Whether messages, such as from ``raft pairs``, contain the toolkit's or a server's record of a malformed call.

    Such a record is a parser's output, for example a call named ``UNREADABLE``. No model wrote that text, so the
    conversation can be trained on only through its sampled token IDs.
    """
    answers = [message["content"] for message in messages if message["role"] == "assistant"]
    results = [message["content"] for message in messages if message["role"] == "tool"]
    return (
        (uses_tools(messages) and any(_has_misparsed_name(split_calls(answer)[1]) for answer in answers))
        or any(f'<tool_call>{{"name": "{UNREADABLE}"' in answer for answer in answers)
        or any(result.endswith(NOT_AN_OBJECT) for result in results)
    )


def with_sorted_turns(
    template: _Template, prompt: Sequence[Message], tail: str | None, tokens: Sequence[int], loss_mask: Sequence[int]
) -> tuple[list[int], list[bool]]:
    """Sort the arguments of a response's calls by ``with_served_order``. Return its new tokens and loss mask.

    Tools take arguments by name, so their results stay valid. Results and turns that are in order keep their tokens.
    """
    new_tokens, new_mask = list[int](), list[bool]()
    for is_sampled, pairs in groupby(zip(tokens, loss_mask, strict=True), key=lambda pair: bool(pair[1])):
        turn = [token for token, _ in pairs]
        continues_prefill = not new_tokens and prompt and prompt[-1].get(PREFILL)
        if is_sampled and not continues_prefill:
            turn = template.tool_turns.sort_arguments(prompt, tail, turn)
        new_tokens += turn
        new_mask += [is_sampled] * len(turn)
    return new_tokens, new_mask


def _apply_edit(text: str, before: str, after: str) -> str:
    """Apply the edit ``before`` -> ``after`` to ``text``, which may differ in spacing, quotes or number format.

    For example, the edit "f(b=2, a=1)" -> "f(a=1, b=2)" also turns "f(b = 2, a = 1)" into "f(a=1, b=2)".
    """
    if before == after:
        return text
    # Find the part between the common start and the common end, and replace it wherever ``text`` has it.
    old, new = _LEXEME.findall(before), _LEXEME.findall(after)
    start = _first_difference(old, new)
    num_shared_at_end = _first_difference(old[start:][::-1], new[start:][::-1])
    pattern = "".join(map(_lexeme_pattern, old[start : len(old) - num_shared_at_end]))
    if num_shared_at_end:  # so that 2 does not match the start of 25
        pattern += f"(?={_lexeme_pattern(old[-num_shared_at_end])})"
    replacement = "".join(new[start : len(new) - num_shared_at_end])
    return re.sub(pattern, lambda _: replacement, text)


def _first_difference(first: list[str], second: list[str]) -> int:
    return next((i for i, (left, right) in enumerate(zip(first, second, strict=False)) if left != right), 0)


def _lexeme_pattern(lexeme: str) -> str:
    """Make the pattern for a lexeme after any white space, such as for 2.50 and 2.5, or True and true."""
    lexeme = lexeme.lstrip()
    if re.fullmatch(r"\d+\.\d+", lexeme):
        return rf"\s*{re.escape(lexeme)}0*"
    if not lexeme.isascii():  # JSON may have an escape for each character
        return r"\s*" + "".join(f"(?:{re.escape(char)}|(?i:{re.escape(json.dumps(char)[1:-1])}))" for char in lexeme)
    return r"\s*" + next(
        (pattern for pattern in _EQUIVALENT_SPELLINGS if re.fullmatch(pattern, lexeme)), re.escape(lexeme)
    )
