"""Render a conversation in each kind of template, and split its text into context and response segments."""

import re
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from itertools import product

from raft.core.errors import UserError
from raft.data.chat.chat_renderer import num_before_user
from raft.data.chat.markup import Markup, writes_tags
from raft.data.chat.probes import PROBE, QUESTION, AnswerTurn
from raft.data.chat.served_tools import as_plain_messages, in_served_order
from raft.data.chat.thought_layout import with_opening
from raft.data.chat.thoughts import THINK, with_thoughts
from raft.data.chat.tokenizing import TextEncoder
from raft.data.chat.tool_calls import schemas_of, uses_tools
from raft.data.chat.tool_syntax import CallSyntax, in_markup
from raft.data.messages import PREFILL, Message, assistant

MARKUP = {"system": "{}\n", "user": "###Human: {}\n", "assistant": "###Assistant:{}\n"}
"""The turns of ``--template human_assistant``."""
GLUED = r"[^\s>\]][0-9A-Za-z\u00c0-\u0dff]"
"""Matches the last character of a raw prompt plus the first of its response, if they need a space between them.

That is so if the prompt does not end with white space or markup, and the response's script separates words by spaces.
"""


class Layout(ABC):
    """A template in which an answer directly follows its prompt. Subclasses say how a prompt is written.

    The defaults are those of a template without markup of its own: a response ends with EOS, and tools are plain text.
    """

    def __init__(self, markup: Markup) -> None:
        self.markup = markup
        self.tokenizer = markup.tokenizer
        self.texts = self._text_encoder()

    def _text_encoder(self) -> TextEncoder:
        return TextEncoder(self.tokenizer, anchors=self.markup.rendering.anchors)

    @property
    def answer(self) -> AnswerTurn:
        """The format of an answer."""
        return AnswerTurn()

    @property
    def eos(self) -> str:
        """The tokenizer's EOS token, or an empty string if it has none, such as an encoder's."""
        return self.tokenizer.eos_token or ""

    @property
    def end(self) -> str:
        """The text that ends a response."""
        return self.eos

    @property
    def has_end(self) -> bool:
        """Whether the template writes a token after every answer."""
        return True

    @property
    def call_syntax(self) -> CallSyntax | None:
        """The template's own syntax of calls; None: tools are written as plain messages."""
        return None

    @property
    def _has_system(self) -> bool:
        return True

    def protect(self, content: str, role: str = "user") -> str:
        """Escape the control tokens in a content as plain text, except those that mark an assistant's calls."""
        return self.texts.protect(content)

    def readable(self, messages: Sequence[Message]) -> Sequence[Message]:
        """Write tools as plain messages, unless the template has a syntax for them."""
        if not uses_tools(messages) or self.call_syntax:
            return messages
        if writes_tags(self.markup):
            return in_markup(messages)
        return as_plain_messages(messages, has_system=self._has_system)

    def space_before(self, messages: Sequence[Message], response: str) -> str:
        """Return the space to put between these messages and a sampled response, whose own space was stripped."""
        return ""

    def render_prompt(self, messages: Sequence[Message]) -> str:
        """Render a prompt up to where the model answers, or continues the start of an answer."""
        if not messages or not messages[-1].get(PREFILL):
            return self._prompt(self.readable(messages))
        last = dict(messages[-1])
        prefill = last.pop(PREFILL)
        without_prefill = [*messages[:-1], last]
        prompt = self.render_prompt(without_prefill)
        return prompt + self._start_of_answer(without_prefill, prefill, prompt)

    @abstractmethod
    def _prompt(self, messages: Sequence[Message]) -> str:
        """Render the output of :meth:`readable` up to where the model answers."""

    def _start_of_answer(self, messages: Sequence[Message], start: str, prompt: str) -> str:
        """Format the start of an answer as the model writes it after ``prompt``, the rendered ``messages``."""
        return self.response_text(self.space_before(messages, start) + start, end="")

    def _text_of(self, message: Message) -> str:
        """Format a message of a prompt. An answer has its EOS, as in training, so that it can have a loss too."""
        if message["role"] == "assistant":
            return self.response_text(message["content"], end=self.end)
        return self.protect(message["content"])

    def response_text(self, content: str, *, end: str) -> str:
        """Format a response as the model should write it, followed by ``end``."""
        space = "" if content.startswith((" ", "\n")) else self.answer.before
        return space + self.protect(content, "assistant") + end

    def _after_prompt(self, prompt: str, content: str) -> str:
        """Return the part of an answer that the model writes after ``prompt``."""
        return content

    def _plain_answer(self, messages: Sequence[Message], prompt: str) -> str:
        """Format the last message as an answer that directly follows ``prompt``, with its end."""
        content = self.readable(messages)[-1]["content"]
        return self.response_text(self._after_prompt(prompt, content), end=self.end)

    def scored_text(self, messages: Sequence[Message], response: str, prompt: str, end: str) -> str:
        """Format a response for a reward model: as the policy writes it after ``prompt``, then ``end``."""
        answer = assistant(self.space_before(messages, response) + response)
        return self.response_text(self.readable([*messages, answer])[-1]["content"], end=end)

    def segments(
        self, messages: Sequence[Message], *, last_only: bool, no_loss: Collection[int], keeps_answers: bool = False
    ) -> list[Segment]:
        """Split a conversation into context and responses; see ``ConversationTemplate.segments``."""
        first_user = num_before_user(messages)
        answers = [i for i, message in enumerate(messages) if message["role"] == "assistant" and i >= first_user]
        if last_only:
            answers = [i for i in answers if i not in no_loss][-1:]
        if not answers:
            return []
        messages = list(messages)
        for i in answers:
            if i not in no_loss:
                messages[i] = with_opening(messages[:i], messages[i], self.render_prompt)
        if self.sorts_arguments(messages):
            messages, schemas = list(messages), schemas_of(messages)
            for i in answers:
                if i not in no_loss:
                    messages[i] = messages[i] | {"content": in_served_order(messages[i]["content"], schemas)}
        return self._split(messages, answers, no_loss, keeps_answers=keeps_answers)

    @cached_property
    def rewrites_answers(self) -> bool:
        """Whether later turns can change how an answer or its prompt is written, as when thoughts are dropped."""
        system = {"role": "system", "content": "Be brief."}
        for start, answer in product(([], [system]), (PROBE, with_thoughts(PROBE, PROBE))):
            dialogue = [*start, *[*QUESTION, assistant(answer)] * 3]  # some templates rewrite only older answers
            with suppress(UserError):  # the template rejects this dialogue
                if sum(segment.is_response for segment in self.segments(dialogue, last_only=False, no_loss=())) < 3:
                    return True
        return False

    def sorts_arguments(self, messages: Sequence[Message]) -> bool:
        """Whether the calls of a conversation are trained in the order of arguments that llama-server allows."""
        return uses_tools(messages) and (bool(self.call_syntax) or not writes_tags(self.markup))

    def _split(
        self, messages: Sequence[Message], answers: Sequence[int], no_loss: Collection[int], *, keeps_answers: bool
    ) -> list[Segment]:
        """Make two segments for each message index in ``answers``: the context before the answer, and the answer."""
        segments: list[Segment] = []
        rendered = ""
        for i in answers:
            prompt = self.render_prompt(messages[:i])
            if not prompt.startswith(rendered):
                # The template rewrites earlier turns, such as by dropping their reasoning. The earlier answers then
                # have a different context than in sampling, so only the last answer can be trained on.
                return self.segments(messages, last_only=True, no_loss=no_loss)
            response = self._plain_answer(messages[: i + 1], prompt)
            segments.append(Segment(prompt[len(rendered) :]))
            segments.append(Segment(response, is_response=i not in no_loss, message_index=i))
            rendered = prompt + response
        return segments

    def ends_with_eos(self, content: str) -> bool:
        """Whether a content with its own markup ends with EOS."""
        return bool(self.eos) and content.rstrip().endswith(self.eos)


class HumanAssistantLayout(Layout):
    """``###Human: ...`` and ``###Assistant: ...``, for models without a chat template."""

    @property
    def answer(self) -> AnswerTurn:
        return AnswerTurn(before=" ")

    def _prompt(self, messages: Sequence[Message]) -> str:
        turns = [MARKUP[message["role"]].format(self._text_of(message)) for message in messages]
        return "".join(turns) + "###Assistant:"


class RawLayout(Layout):
    """Concatenated message contents. They have their own markup, so control tokens in them are not escaped."""

    def protect(self, content: str, role: str = "user") -> str:
        return content

    def _prompt(self, messages: Sequence[Message]) -> str:
        return "".join(self._text_of(message) for message in messages)

    def space_before(self, messages: Sequence[Message], response: str) -> str:
        if messages and re.fullmatch(GLUED, messages[-1]["content"][-1:] + response[:1]):
            return self.markup.rendering.raw_space
        return ""

    def response_text(self, content: str, *, end: str) -> str:
        if self.ends_with_eos(content):
            return content.rstrip()
        return content + end


class PlainChatLayout(Layout):
    """The tokenizer's chat template for prompts, with each answer directly after its generation prompt.

    ``raft.data.chat.chat_layout.ChatLayout`` adds what the template writes between the two.
    """

    def _text_encoder(self) -> TextEncoder:
        return self.markup.texts

    @property
    def answer(self) -> AnswerTurn:
        return self.markup.answer

    @property
    def end(self) -> str:
        return self.markup.end

    @property
    def has_end(self) -> bool:
        return self.answer.end is not None

    @property
    def call_syntax(self) -> CallSyntax | None:
        return self.markup.call_syntax

    @property
    def _has_system(self) -> bool:
        return self.markup.system_messages == "rendered"

    def protect(self, content: str, role: str = "user") -> str:
        return self.texts.protect(content, self.markup.renderer.call_tags if role == "assistant" else ())

    def render(self, messages: Sequence[Message], *, add_generation_prompt: bool = False) -> str:
        """Render messages with the chat template; raise UserError if it rejects them."""
        return self.markup.renderer.render(self.readable(messages), add_generation_prompt=add_generation_prompt)

    def _prompt(self, messages: Sequence[Message]) -> str:
        return self.markup.renderer.render(messages, add_generation_prompt=True) + self.answer.header

    def _after_prompt(self, prompt: str, content: str) -> str:
        """Trim an answer as the template does, and remove a ``<think>`` with which the prompt ends already."""
        content = self.answer.trimmed(content)
        if not (prompt.rstrip().endswith(THINK) and content.lstrip().startswith(THINK)):
            return content
        content = content.lstrip().removeprefix(THINK)
        if prompt.endswith("\n"):
            return content.removeprefix("\n")
        return content


# ----------------------------------------------------------------------------------------------------------------------
# The parts of a conversation's text. Each is either context or a response, which has a loss.


@dataclass(frozen=True)
class Segment:
    """Part of a conversation's text.

    Attributes:
        text: the rendered text, in which control tokens from message contents are escaped.
        is_response: whether it has a loss.
        message_index: the place of an assistant turn in its conversation; None for the text between such turns.
    """

    text: str
    is_response: bool = False
    message_index: int | None = field(default=None, compare=False)


@dataclass(frozen=True)
class EncodedSegment:
    """Token IDs of a segment; ``is_separate`` if the tokenizer would merge its start with the text before it."""

    tokens: list[int]
    is_response: bool
    is_separate: bool = False


def joined(segments: Iterable[EncodedSegment]) -> tuple[list[int], list[bool]]:
    """Concatenate segments into the token IDs and loss mask of a row."""
    tokens: list[int] = []
    loss_mask: list[bool] = []
    for segment in segments:
        tokens += segment.tokens
        loss_mask += [segment.is_response] * len(segment.tokens)
    return tokens, loss_mask
