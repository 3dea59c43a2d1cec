"""The turns of an episode: read the calls in a sampled turn, and encode the text between that turn and the next."""

import re
from collections.abc import Sequence
from contextlib import suppress

from raft.core.errors import UserError
from raft.data.chat.call_reading import before_calls, fitted, read_calls
from raft.data.chat.call_writing import SPOT
from raft.data.chat.layouts import Layout
from raft.data.chat.markup import writes_tags
from raft.data.chat.sampled_text import parsed_by_library
from raft.data.chat.strict_calls import HERMES_FORM, as_received
from raft.data.chat.thoughts import THINK, THOUGHT, open_thoughts, split_thoughts, without_header
from raft.data.chat.tool_calls import (
    UNREADABLE,
    Call,
    Schema,
    calls_in,
    schemas_of,
    split_calls,
    uses_tools,
    with_calls,
)
from raft.data.chat.tool_syntax import KEYS, CallSyntax, common_start, read_markup
from raft.data.messages import Message, assistant


class ToolTurns:
    """Writes and reads calls, and finds the text between two turns of the model."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._markup = layout.markup
        self._tokenizer = layout.tokenizer

    @property
    def syntax(self) -> CallSyntax | None:
        """The chat template's syntax, if it renders tools, calls and results; None: tools are plain text."""
        return self._layout.call_syntax

    def calling(self, messages: Sequence[Message], content: str) -> str:
        """Render an answer with calls by the chat template, from the generation prompt to its end token."""
        return self._markup.call_writer.write(messages, content)

    # ---------------------------------------------------------------- a sampled turn

    def read(
        self, messages: Sequence[Message], tokens: Sequence[int], tail: str | None = "", prefill: str = ""
    ) -> tuple[str, list[Call]]:
        """Split the tokens of a sampled turn into its text and its calls, as a client gets them."""
        return self.read_with_fault(messages, tokens, tail, prefill)[:2]

    def read_with_fault(
        self, messages: Sequence[Message], tokens: Sequence[int], tail: str | None, prefill: str = ""
    ) -> tuple[str, list[Call], str]:
        """Return a turn's text, its calls, and why they are malformed ("" if valid). Calls in thoughts stay text.

        Args:
            tail: the end of the turn's prompt, which may have opened the thoughts.
            prefill: the start of the turn, if the prompt prefilled it.
        """
        schemas = schemas_of(messages)
        raw = self._tokenizer.decode([*tokens])
        if prefill and not open_thoughts(tail):
            raw, tail = prefill + raw, tail and tail.removesuffix(prefill)
        thoughts, words = "", raw
        if split := split_thoughts(raw, open_thoughts(tail)):
            split = before_calls(split, schemas)
            words = split.rest or ""
            if split.thoughts.strip():
                thoughts = THINK + self._markup.without_special(split.thoughts) + THOUGHT

        text, calls = words, list[Call]()
        if schemas and words:
            words, calls = self._calls(words, schemas)
            with suppress(ValueError, RecursionError):
                parsed = parsed_by_library(self._tokenizer, raw, tail, schemas)
                parsed_calls = calls_in(parsed.get("tool_calls") or [])
                if parsed_calls and len(parsed_calls) >= len(calls):
                    words, calls = str(parsed.get("content") or ""), parsed_calls

        words = self._without_control_tokens(self._markup.without_special(without_header(words)))
        content = (thoughts + words).strip()
        if not self.syntax:
            if calls and writes_tags(self._markup) and read_markup(text, schemas)[1]:
                return content, calls, ""
            return content, *as_received(text, calls, schemas, [HERMES_FORM])
        for stop in self._markup.stops:
            text = text.removesuffix(stop)
        return content, *as_received(text, calls, schemas, [self._markup.call_form])

    def _calls(self, text: str, schemas: Sequence[Schema]) -> tuple[str, list[Call]]:
        """Split the part of a turn after its thoughts into its text and its leniently parsed calls."""
        if self.syntax:
            return read_calls(text, schemas, self.syntax)
        if "<tool_call>" in text and not writes_tags(self._markup):  # an argument may look like the tag of a tool
            return read_calls(text, schemas, None)
        words, calls = read_markup(self._markup.without_special(without_header(text)), schemas)
        calls = [fitted(call, schemas) for call in calls]
        if not calls:
            words, calls = read_calls(text, schemas, None)
        if unclosed := re.search("|".join(f"<{re.escape(schema['name'])}>" for schema in schemas), words):
            broken = Call(UNREADABLE, self._markup.without_special(words[unclosed.start() :]))
            return words[: unclosed.start()], [*calls, broken]
        return words, calls

    def _without_control_tokens(self, text: str) -> str:
        for token in self._layout.texts.control_tokens:
            text = text.replace(token, "")
        return text

    # ---------------------------------------------------------------- between two turns

    def between(self, messages: Sequence[Message], replies: Sequence[Message], tokens: Sequence[int]) -> list[int]:
        """Encode the text between a sampled turn and the model's next turn, even if the template rewrites history.

        Args:
            messages: the conversation up to and including the sampled turn, whose token IDs are ``tokens``.
            replies: results of its calls, or the user's next message.
        """
        last_token = self._tokenizer.decode([*tokens[-1:]])
        text = self.following(messages, replies, last_token)
        [(encoded, _)] = self._layout.texts.continuations([(last_token, text)])
        return encoded

    def following(self, messages: Sequence[Message], replies: Sequence[Message], turn: str) -> str:
        """Render the text of :meth:`between`; ``turn`` is the model's text, or its end."""
        try:
            text = self._from_end_of_turn(_outline(messages), replies)
        except UserError:  # Llama's template allows one call in a turn, but any number of results
            text = self._from_end_of_turn(_outline(messages, max_calls=1), replies)
        sampled_end = self._control_token_ending(turn)
        if not sampled_end:
            return text
        # The model has ended its turn itself, so the template's end token must not follow too.
        ends = self._layout.texts.control_tokens if self._layout.has_end else [sampled_end]
        return text.removeprefix(next((token for token in ends if text.startswith(token)), ""))

    def _from_end_of_turn(self, messages: Sequence[Message], replies: Sequence[Message]) -> str:
        """Render the end token of the last message, the replies, and the next generation prompt.

        The last message is replaced by one that ends in ``SPOT``, which shows where it stops in the rendered text.
        """
        before = messages[:-1]
        calls = [Call(call.name, {KEYS[0]: SPOT}) for call in split_calls(messages[-1]["content"])[1]]
        has_calls = bool(calls and uses_tools(messages) and self.syntax)
        if has_calls:
            content = with_calls("", calls)
            rest_of_turn = self.calling(before, content).rpartition(SPOT)[2]
        else:
            content = SPOT
            rest_of_turn = self._layout.end
        end = self._control_token_ending(rest_of_turn)
        closing = rest_of_turn.removesuffix(end)  # what the model writes between SPOT and the end token

        text = self._layout.render_prompt([*before, assistant(content), *replies]).rpartition(SPOT)[2]
        num_shared = len(common_start([text, closing]))
        text, closing = text[num_shared:], closing[num_shared:]

        # Some templates write more in an earlier turn than the model does, such as the IDs of its calls.
        if has_calls and closing.strip() and closing in text[:60]:
            text = text.partition(closing)[2]
        if end and end in text[:60]:
            before_end = text.partition(end)[0]
            if not any(reply["content"][:9] in before_end for reply in replies):
                text = text.removeprefix(before_end)
        elif has_calls and self._markup.after_end and end == self._layout.eos:
            text = end + text  # the model must write an EOS that the template lacks
        return text

    def _control_token_ending(self, text: str) -> str:
        """Return the control token with which a text ends, or ""."""
        return next((token for token in self._layout.texts.control_tokens if text.endswith(token)), "")


def _outline(messages: Sequence[Message], max_calls: int | None = None) -> list[Message]:
    """Reduce each answer to the names of its calls, so that a template never sees the rest of what a model wrote."""
    outline = []
    for message in messages:
        if message["role"] == "assistant":
            calls = [Call(call.name, {KEYS[0]: "."}) for call in split_calls(message["content"])[1][:max_calls]]
            outline.append(message | {"content": with_calls("", calls) or "."})
        else:
            outline.append(message)
    return outline
