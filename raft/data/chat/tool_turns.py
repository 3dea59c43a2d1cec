"""The turns of a conversation with tools as one model's template writes them."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any, Protocol

from raft.core.errors import UserError
from raft.core.versions import Since
from raft.data.chat.call_reading import before_calls, fitted, read_calls
from raft.data.chat.sampled_text import parsed_by_library, without_special
from raft.data.chat.thoughts import THINK, THOUGHT, open_thoughts, split_thoughts, without_header
from raft.data.chat.tokenizing import TextEncoder
from raft.data.chat.tool_calls import (
    UNREADABLE,
    Call,
    Schema,
    calls_in,
    schemas_of,
    split_calls,
    uses_tools,
    with_calls,
    with_tools,
)
from raft.data.chat.tool_syntax import (
    KEYS,
    NAME,
    PROBED,
    CallSyntax,
    common_end,
    common_start,
    learn_syntax,
    read_markup,
)
from raft.data.chat.turns import END_OF_THOUGHTS, PROBE, answer_text, lead_of
from raft.data.dialogues import Message, assistant, user

SPOT = "ZQ9spot"  # marks the end of an answer in rendered text


class Renderer(Protocol):
    """The part of a conversation template that turns with tools are made from."""

    template: Any
    tokenizer: Any
    texts: TextEncoder

    @property
    def header(self) -> str: ...
    @property
    def end(self) -> str: ...
    @property
    def has_end(self) -> bool: ...
    def render_prompt(self, messages: Sequence[Message]) -> str: ...
    def render_chat(self, messages: Sequence[Message], *, add_generation_prompt: bool) -> str: ...


class ToolTurns:
    """Writes and reads calls, and finds the text between two turns of the model."""

    def __init__(self, template: Renderer) -> None:
        self.template = template

    @cached_property
    def syntax(self) -> CallSyntax | None:
        """That of the chat template, if it renders tools, calls and results; None: the markup is used."""
        if self.template.template != "chat":
            return None
        asked = with_tools([user("Hi")], [PROBED])
        turns = [assistant(with_calls("", [Call(NAME, {KEYS[0]: SPOT})])), {"role": "tool", "content": PROBE}]

        def write(calls: list[Call]) -> str:
            try:
                return END_OF_THOUGHTS.split(self.calling(asked, with_calls("", calls)))[-1].lstrip()
            except UserError as error:
                raise ValueError(error) from error

        try:
            text = self._render([*asked, *turns], prompting=True)
            return learn_syntax(write) if all(part in text for part in (PROBED["description"], SPOT, PROBE)) else None
        except (UserError, ValueError):
            return None

    def _render(self, messages: Sequence[Message], *, prompting: bool = False) -> str:
        return self.template.render_chat(messages, add_generation_prompt=prompting)

    def calling(self, messages: Sequence[Message], content: str) -> str:
        """Render an answer with calls by the chat template, from the generation prompt to its end token."""
        template = self.template
        prompt = self._render(messages, prompting=True) + template.header
        whole = self._render([*messages, assistant(content)])
        if whole.endswith(prompt[-60:]):
            raise UserError("the chat template opens another turn after every call")
        if len(reminder := common_end(whole, self._render(messages))) > 100:
            whole = whole.removesuffix(reminder)  # instructions that follow every conversation
        text = whole[len(prompt) :]
        if not whole.startswith(prompt):  # the template drops the thoughts that its prompt opens
            plain = self._render([*messages, assistant(PROBE)])
            start = len(re.sub(r"<[^<>]*\Z", "", common_start([plain, whole])))
            lead = lead_of(lambda answer: self._render([*messages, {"role": "assistant", **answer}]), prompt)
            text = lead.removesuffix(plain[start:].rpartition(PROBE)[0]) + whole[start:]
        end, text = template.end.strip(), text.rstrip()
        after_end = text.rpartition(end)[2] if end and Since.OWN_THOUGHTS.applies() else ""
        if end in text and not any(call.name in after_end for call in split_calls(content)[1]):  # else it ends thoughts
            return text[: text.rindex(end)] + end
        return text if template.has_end and text.endswith(tuple(template.texts.control_tokens)) else text + end

    def read(self, messages: Sequence[Message], tokens: Sequence[int], tail: str | None = "") -> tuple[str, list[Call]]:
        """Split the tokens of a sampled turn into its text and its calls; a call within thoughts is only text.

        Args:
            tail: the end of the turn's prompt, which may have opened the thoughts.
        """
        if not Since.ONE_READING.applies():
            return self._read_own_syntax(messages, tokens)
        tokenizer, schemas = self.template.tokenizer, schemas_of(messages)
        raw = tokenizer.decode([*tokens])
        split = split_thoughts(raw, open_thoughts(tail))
        split = split and before_calls(split, schemas)
        rest = raw if split is None else split.rest or ""
        said, calls = self._calls(rest, schemas) if schemas else (rest, [])
        with suppress(ValueError, RecursionError):
            parsed = parsed_by_library(tokenizer, raw, tail, schemas) if schemas and rest else {}
            if (known := calls_in(parsed.get("tool_calls") or [])) and len(known) >= len(calls):
                said, calls = str(parsed.get("content") or ""), known
        thoughts = (
            THINK + without_special(tokenizer, split.thoughts) + THOUGHT if split and split.thoughts.strip() else ""
        )
        said = without_special(tokenizer, without_header(said))
        for token in self.template.texts.control_tokens:
            said = said.replace(token, "")
        return (thoughts + said).strip(), calls

    def _calls(self, text: str, schemas: Sequence[Schema]) -> tuple[str, list[Call]]:
        if self.syntax:
            return read_calls(text, schemas, self.syntax)
        plain = without_special(self.template.tokenizer, without_header(text))
        said, calls = read_markup(plain, schemas)
        calls = [fitted(call, schemas) for call in calls]
        if not calls:
            said, calls = read_calls(text, schemas, None)
        if opened := re.search("|".join(f"<{re.escape(schema['name'])}>" for schema in schemas), said):
            broken = Call(UNREADABLE, without_special(self.template.tokenizer, said[opened.start() :]))
            return said[: opened.start()], [*calls, broken]
        return said, calls

    @cached_property
    def writes_several(self) -> bool:
        """Whether the template writes every call of a turn; gpt-oss's writes the first."""
        asked, calls = with_tools([user("Hi")], [PROBED]), [Call(NAME, {KEYS[0]: text}) for text in (PROBE, SPOT)]
        try:
            return not self.syntax or SPOT in self._render([*asked, assistant(with_calls("", calls))])
        except UserError:  # rows with several are rejected, which says so
            return True

    def _read_own_syntax(self, messages: Sequence[Message], tokens: Sequence[int]) -> tuple[str, list[Call]]:
        """Read a turn as runs of format 3 do: only in the form that the template writes."""
        tokenizer, schemas = self.template.tokenizer, schemas_of(messages)
        text = tokenizer.decode([*tokens]) if self.syntax else answer_text(tokenizer, tokens)
        start = closed.end() if (closed := END_OF_THOUGHTS.search(text)) else 0
        said, calls = (self.syntax.read if self.syntax else read_markup)(text[start:], schemas)
        said = text[:start] + said
        for token in self.template.texts.control_tokens:
            said = said.replace(token, "")
        return said.strip(), calls if schemas else []

    def between(self, messages: Sequence[Message], replies: Sequence[Message], tokens: Sequence[int]) -> list[int]:
        """Encode what follows a sampled turn up to the next one, however the template rewrites earlier turns.

        Args:
            messages: the conversation up to that turn, whose ``tokens`` are given.
            replies: results of its calls, or the user's next message.
        """
        last = self.template.tokenizer.decode([*tokens[-1:]])
        return self.template.texts.continuations([(last, self.following(messages, replies, last))])[0][0]

    def following(self, messages: Sequence[Message], replies: Sequence[Message], turn: str) -> str:
        """Render the text of :meth:`between`; ``turn`` is the model's text, or its end."""
        template, before = self.template, messages[:-1]
        calls = [Call(call.name, {KEYS[0]: SPOT}) for call in split_calls(messages[-1]["content"])[1]]
        content = with_calls("", calls) if calls and uses_tools(messages) and self.syntax else SPOT
        own = self.calling(before, content).rpartition(SPOT)[2] if content != SPOT else template.end
        text = template.render_prompt([*before, assistant(content), *replies]).rpartition(SPOT)[2]
        end = next((token for token in template.texts.control_tokens if own.endswith(token)), "")
        start = len(common_start([text, own.removesuffix(end)]))
        text, closing = text[start:], own.removesuffix(end)[start:]
        if content != SPOT and closing.strip() and closing in text[:60]:  # after an ID that only earlier calls have
            text = text.partition(closing)[2]
        if end and end in text[:60] and not any(reply["content"][:9] in text.partition(end)[0] for reply in replies):
            text = text[text.index(end) :]  # it writes an earlier turn with more, such as the IDs of calls
        if last := next(filter(turn.endswith, template.texts.control_tokens), ""):  # the model has ended its turn
            ends = template.texts.control_tokens if template.has_end else [last]
            text = text.removeprefix(next((token for token in ends if text.startswith(token)), ""))
        return text
