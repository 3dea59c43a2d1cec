"""Render messages with a tokenizer's chat template, after the changes that this template needs.

:class:`ChatRenderer` renders a conversation. It escapes control tokens in the contents, moves thoughts to the field
that the template reads, and merges a system message that the template would reject.

:class:`CallWriter` renders only what a model writes in a turn with tool calls. With Qwen's template, that is::

    <tool_call>\\n{"name": "calc", "arguments": {"expression": "2 * 3"}}\\n</tool_call><|im_end|>

Its ``find_`` methods render test calls, or *probes*, to learn how the template marks and ends calls. A probe contains
the words ``MARKER`` and ``PROBE``, which no template has, so the output around them is the template's own text.
*Thoughts* are the reasoning before an answer, and a turn's *words* are its text other than thoughts and calls.
"""

import json
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property
from typing import Any

from raft.core.errors import UserError
from raft.data.chat.call_reading import PROBE_NAME, PROBE_TOOL, READS_PYTHON, CallSyntax, learn_syntax
from raft.data.chat.jinja_template import apply_template
from raft.data.chat.probes import (
    END_OF_THOUGHTS,
    MARKER,
    PROBE,
    QUESTION_WITH_TOOLS,
    AnswerFormat,
    ThoughtFormat,
    find_lead,
    probe_calls,
)
from raft.data.chat.thoughts import split_thoughts, with_thoughts
from raft.data.chat.tokenizing import TextEncoder, common_end, common_start
from raft.data.chat.tool_calls import CALL_OPENER, Call, schemas_of, split_calls, uses_tools, with_calls, with_tools
from raft.data.chat.tool_formats import as_served
from raft.data.messages import Message, assistant, user

_PLACEHOLDER_BASE = 70707_80808_00000_00000  # the first of the numbers that a template prints in place of values
_OTHER_CALL_TAGS = ("<|END_ACTION|>", "<\uff5ctool\u2581sep\uff5c>")  # of Command R7B and DeepSeek
_MAX_TURN_ENDING_CHARS = 100  # a longer text after every conversation is instructions, and no part of a turn
_PROBE_CALL = probe_calls(MARKER)
_PROBE_RESULT = {"role": "tool", "content": PROBE}


@dataclass(frozen=True)
class ChatRenderer:
    """A tokenizer's chat template, with the changes that messages need for it.

    Attributes:
        texts: escapes (*protects*) the control tokens in message contents, so that they are encoded as plain text.
        thoughts: moves thoughts into the template's fields; None: they are ordinary text.
        merges_system: whether the system message joins the first user message.
        calls_as_text: whether calls are passed as tags in the content, for a template that ignores ``tool_calls``.
        time: the time that the template sees; None: the run's time.
        call_tags: the control tokens that stay tokens in the text of an answer, such as ``<tool_call>``.
        serves_tools: whether the template gets only the fields of a tool that a server would pass.
    """

    tokenizer: Any
    texts: TextEncoder
    thoughts: ThoughtFormat | None
    merges_system: bool
    calls_as_text: bool
    time: datetime | None
    call_tags: frozenset[str] = frozenset()
    serves_tools: bool = False

    def render(self, messages: Sequence[Message], *, add_generation_prompt: bool = False) -> str:
        """Render messages; raise UserError if the template rejects them."""
        from jinja2.exceptions import TemplateError

        prepared = self._prepared(messages)
        try:
            return apply_template(
                self.tokenizer,
                prepared,
                add_generation_prompt=add_generation_prompt,
                time=self.time,
                calls_as_text=self.calls_as_text,
            )
        except (TemplateError, ValueError, TypeError) as error:
            # Many templates require the user to start. Retry without the assistant's greeting, which is only context.
            shorter = _without_greetings(messages)
            if len(shorter) < len(messages):
                return self.render(shorter, add_generation_prompt=add_generation_prompt)
            roles = ", ".join(message["role"] for message in messages[:8]) or "no messages"
            reason = " ".join(str(error).split())[:200]
            raise UserError(f"the chat template rejects a conversation of {roles}: {reason}") from error

    def _prepared(self, messages: Sequence[Message]) -> list[Message]:
        """Apply the changes that the template needs: see the attributes of this class."""
        has_tools = uses_tools(messages)
        if self.merges_system:
            messages = _with_system_merged(messages)
        if self.serves_tools:
            messages = [*map(_with_served_tools, messages)]
        prepared = []
        for message in messages:
            if message["role"] != "assistant":
                content = self.texts.protect(message["content"])
            elif self.thoughts and has_tools:
                content = self._protect_around_calls(message["content"])
            else:
                content = self.texts.protect(message["content"], self.call_tags)
            protected = message | {"content": content}
            prepared.append(self.thoughts.in_fields(protected) if self.thoughts else protected)
        return prepared

    def _protect_around_calls(self, content: str) -> str:
        """Protect an answer's text and arguments, but not the tags around its calls, which are tokens of Qwen."""
        text, calls = split_calls(content)
        protected = [Call(self._protect_value(call.name), self._protect_value(call.arguments)) for call in calls]
        return with_calls(self.texts.protect(text, self.call_tags), protected)

    def _protect_value(self, value: Any) -> Any:
        """Protect every string in a JSON value."""
        if isinstance(value, dict):
            return {self._protect_value(key): self._protect_value(item) for key, item in value.items()}
        if isinstance(value, list):
            return [self._protect_value(item) for item in value]
        if isinstance(value, str):
            return self.texts.protect(value)
        return value


def num_before_user(messages: Sequence[Message]) -> int:
    """Count the messages before the first user message; 0 if there is none."""
    return next((i for i, message in enumerate(messages) if message["role"] == "user"), 0)


def _with_served_tools(message: Message) -> Message:
    if "tools" not in message:
        return message
    return with_tools([message], [as_served(schema) for schema in schemas_of([message])])[0]


def _without_greetings(messages: Sequence[Message]) -> list[Message]:
    """Remove the assistant's messages before the first user message."""
    first_user = num_before_user(messages)
    return [message for i, message in enumerate(messages) if i >= first_user or message["role"] != "assistant"]


def _with_system_merged(messages: Sequence[Message]) -> Sequence[Message]:
    """Merge a leading system message into the first user message."""
    if len(messages) < 2 or messages[0]["role"] != "system" or messages[1]["role"] != "user":
        return messages
    system, first_user, *others = messages
    return [{**system, **first_user, "content": f"{system['content']}\n\n{first_user['content']}"}, *others]


@dataclass(frozen=True)
class CallWriter:
    """The writer of turns with calls, for one chat template.

    Attributes:
        answer: the template's format of an answer.
        end: the text that ends an answer, without white space around it.
        end_may_close_thoughts: whether ``end`` can also close the thoughts before a turn's calls, within the turn.
        end_of_calls: the text that takes the place of ``end`` after calls; None: ``end`` itself.
        has_json_values: whether to write JSON, such as ``null``, where the template would print Python's spelling.
    """

    renderer: ChatRenderer
    answer: AnswerFormat
    end: str
    end_may_close_thoughts: bool
    end_of_calls: str | None = None
    has_json_values: bool = False

    def write(self, messages: Sequence[Message], content: str) -> str:
        """Render an answer with calls, from the generation prompt after ``messages`` to its end token."""
        text = self._render_with_json_values(messages, content).rstrip()
        ending = self.end if self.end_of_calls is None else self.end_of_calls
        # Cut the text at the template's last end token, and close it with the ending for calls.
        if self.end in text and not self._has_calls_after_end(text, content):
            return text[: text.rindex(self.end)] + ending
        if self.answer.end is not None and text.endswith(tuple(self.renderer.texts.control_tokens)):
            return text  # a turn with calls has an end token of its own
        return text + ending  # the template has not closed the calls

    def _has_calls_after_end(self, text: str, content: str) -> bool:
        """Whether calls follow the last end token in a rendered turn, so that this token only ends the thoughts."""
        after_end = text.rpartition(self.end)[2] if self.end and self.end_may_close_thoughts else ""
        _, calls = split_calls(content)
        return any(call.name in after_end for call in calls)

    def _render_with_json_values(self, messages: Sequence[Message], content: str) -> str:
        """Render an answer with JSON for the values that the template would print as Python, such as ``None``.

        The template gets a unique number in place of each such value, and the JSON then replaces that number. So the
        argument None is rendered as 70707808080000000000, which then becomes ``null``.
        """
        json_by_placeholder: dict[int, str] = {}
        words, calls = split_calls(content)
        calls = [Call(call.name, self._with_placeholders(call.arguments, json_by_placeholder)) for call in calls]
        text = self._render_turn(messages, with_calls(words, calls) if json_by_placeholder else content)
        for placeholder, json_text in json_by_placeholder.items():
            text = text.replace(str(placeholder), json_text)
        return text

    def _with_placeholders(self, container: Any, json_by_placeholder: dict[int, str]) -> Any:
        """Replace the Python-printed values within a dict or a list by numbers, and record the JSON of each."""

        def replaced(item: Any) -> Any:
            if isinstance(item, str | int | float):
                return item
            if type(item) not in self._python_printed_types:
                return self._with_placeholders(item, json_by_placeholder)
            placeholder = _PLACEHOLDER_BASE + len(json_by_placeholder)
            json_by_placeholder[placeholder] = self.renderer.texts.protect(json.dumps(item, ensure_ascii=False))
            return placeholder

        if isinstance(container, dict):
            return {key: replaced(item) for key, item in container.items()}
        if isinstance(container, list):
            return [replaced(item) for item in container]
        return container

    @cached_property
    def _python_printed_types(self) -> set[type]:
        """The types whose values the template prints as Python, although the parsers of its calls expect JSON."""
        values = {"a": None, "b": [MARKER], "c": {MARKER: 1}}
        with suppress(UserError):
            text = self._render_turn(QUESTION_WITH_TOOLS, with_calls("", [Call(PROBE_NAME, values)]))
            if self.has_json_values and not READS_PYTHON.search(text):
                return {type(value) for value in values.values() if repr(value) in text.partition(PROBE_NAME)[2]}
        return set()

    def _render_turn(self, messages: Sequence[Message], content: str) -> str:
        """Render the answer ``content`` after ``messages``, and return all that follows the generation prompt."""

        def render(answer: Message) -> str:
            return self.renderer.render([*messages, answer])

        prompt = self.renderer.render(messages, add_generation_prompt=True) + self.answer.header
        full_text = render(assistant(content))
        if full_text.endswith(prompt[-60:]):  # it ends with another generation prompt
            raise UserError("the chat template opens another turn after every call")

        # Remove any long instructions that the template appends to every conversation.
        ending = common_end(full_text, self.renderer.render(messages))
        if len(ending) > _MAX_TURN_ENDING_CHARS:
            full_text = full_text.removesuffix(ending)
        if full_text.startswith(prompt):
            return full_text[len(prompt) :]

        # The text does not start with the prompt, because the template drops the thoughts that its prompt opens. So
        # take the calls from where the text differs from that of a plain answer. Before them, put the *lead* that a
        # model writes before any answer, such as "</think>", without the part that only plain answers have.
        plain_text = render(assistant(PROBE))
        shared_start = common_start([plain_text, full_text])
        calls_start = len(re.sub(r"<[^<>]*\Z", "", shared_start))  # do not cut within a tag
        only_before_answers = plain_text[calls_start:].rpartition(PROBE)[0]
        return find_lead(render, prompt).removesuffix(only_before_answers) + full_text[calls_start:]

    def write_bare_calls(self, calls: list[Call], stops: Sequence[str]) -> str:
        """Render calls without the markup of a turn's thoughts and words, and without the token that ends it."""
        text = self._write_after_thoughts(calls)

        # Render the turn with words too, and keep only the text that both versions have on the side of the calls.
        with suppress(ValueError):  # some templates allow either words or calls
            before_words, _, after_words = self._write_after_thoughts(calls, words=PROBE).partition(PROBE)
            has_words_first = calls[0].name in after_words
            text = common_end(text, after_words) if has_words_first else common_start([text, before_words])
        if split := split_thoughts(text):
            text = split.rest or text

        # Cut at the first stop token after the last call.
        last_call = max(text.rfind(call.name) for call in calls)
        ends = [text.index(end, last_call) for end in (*stops, self.end) if end and end in text[last_call:]]
        return text[: min(ends, default=len(text))]

    def _write_after_thoughts(self, calls: list[Call], words: str = "") -> str:
        """Render an answer to the probe question, without its thoughts. Raise UserError if the template rejects it."""
        turn = self.write(QUESTION_WITH_TOOLS, with_calls(words, calls))
        return END_OF_THOUGHTS.split(turn)[-1].lstrip()

    def find_syntax(self) -> CallSyntax | None:
        """Learn the syntax of calls; None unless the template renders tools, calls and results."""
        with suppress(ValueError):
            text = self._render_call_and_result()
            if all(part in text for part in (PROBE_TOOL["description"], MARKER, PROBE)):
                return learn_syntax(self._write_after_thoughts)
        return None

    def writes_second_call(self) -> bool:
        """Whether the template writes every call of a turn; gpt-oss's writes only the first."""
        try:
            return MARKER in self.renderer.render([*QUESTION_WITH_TOOLS, assistant(probe_calls(PROBE, MARKER))])
        except UserError:  # rows with several calls are rejected, with a message of their own
            return True

    def find_result_header(self) -> int | None:
        """Find the special token that directly follows a call. It ends the turn if the template has no end token."""
        _, before_result = self._between_argument_and_result()
        turn = self.write(QUESTION_WITH_TOOLS, _PROBE_CALL)
        for token_id, token in self.renderer.tokenizer.added_tokens_decoder.items():
            if token.special and before_result.lstrip().startswith(token.content) and token.content not in turn:
                return int(token_id)
        return None

    def find_end_of_calls(self, stops: Sequence[str]) -> str:
        """Find the text that the model writes after its calls, up to the first token at which sampling stops."""
        if self.answer.end is not None and self.end in stops:  # the usual case: calls end like any answer
            return self.end
        rest_of_call, before_result = self._between_argument_and_result()
        if rest_of_call.endswith(tuple(stops)):  # the call's own last token stops sampling
            return ""
        if stop_ends := [before_result.index(stop) + len(stop) for stop in stops if stop in before_result]:
            return before_result[: min(stop_ends)]  # the model writes on to a stop token in the header of the result
        if self.answer.end is None:  # the template has no end token, so ``end`` is EOS
            return self.end
        # The template's end token also occurs within turns, so only EOS can stop the model.
        eos: str = self.renderer.tokenizer.eos_token or ""
        after_end = self.renderer.render([*QUESTION_WITH_TOOLS, assistant(_PROBE_CALL)]).rpartition(self.end)[2]
        return self.end + after_end.rstrip().removesuffix(eos) + eos

    def find_call_tags(self) -> set[str]:
        """Find the control tokens that the template writes only in a turn with calls, such as ``<tool_call>``."""
        turn = self.write(QUESTION_WITH_TOOLS, _PROBE_CALL)
        chat = [*QUESTION_WITH_TOOLS, assistant(PROBE), user("Why?"), assistant(with_thoughts("Hm", MARKER))]
        between_answers = self.renderer.render(chat).partition(PROBE)[2].rpartition(MARKER)[0]
        _, before_result = self._between_argument_and_result()
        other_markup = between_answers + before_result + self.end
        return {token for token in self.renderer.texts.control_tokens if token in turn and token not in other_markup}

    def _between_argument_and_result(self) -> tuple[str, str]:
        r"""Split the text between a call's last argument and its result into the rest of the call, and what follows.

        With Qwen's template, these are ``"}}\n</tool_call>`` and ``<|im_end|>\n<|im_start|>user\n<tool_response>\n``.
        """
        rest_of_call = self.write(QUESTION_WITH_TOOLS, _PROBE_CALL).rpartition(MARKER)[2].removesuffix(self.end)
        text = self._render_call_and_result().rpartition(MARKER)[2].partition(PROBE)[0]
        return rest_of_call, text[len(rest_of_call) :] if text.startswith(rest_of_call) else ""

    def _render_call_and_result(self) -> str:
        messages = [*QUESTION_WITH_TOOLS, assistant(_PROBE_CALL), _PROBE_RESULT]
        return self.renderer.render(messages, add_generation_prompt=True)


def is_known_call_tag(token: str) -> bool:
    """Whether a token's name says that it opens, divides or closes a call."""
    return token in _OTHER_CALL_TAGS or bool(CALL_OPENER.fullmatch(token.replace("/", "")))
