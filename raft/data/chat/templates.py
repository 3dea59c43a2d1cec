"""Render messages as text and tokens, with the same boundaries in training as in sampling.

A conversation becomes *segments*, each either context or a response. A response ends with the token that the chat
template writes after an answer, or with EOS. A training row has the tokens of the full text, and the prompt rendered
for sampling is a prefix of it, token for token: see ``raft.data.chat.tokenizing``.

Message contents are text: a control token spelled in a message stays text, except in the ``raw`` template, whose
contents have their own markup.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from datetime import datetime
from itertools import islice
from typing import Any

from raft.core.config import Template
from raft.core.errors import UserError
from raft.data.chat.chat_layout import ChatLayout
from raft.data.chat.chat_renderer import AS_CHAT_TEMPLATES, BOS, LMFLOW_TEMPLATE, automatic_template
from raft.data.chat.jinja_template import apply_template
from raft.data.chat.layouts import (
    EncodedSegment,
    HumanAssistantLayout,
    Layout,
    PlainChatLayout,
    RawLayout,
    Segment,
    joined,
)
from raft.data.chat.markup import SystemMessages, markup_of
from raft.data.chat.probes import PROBE
from raft.data.chat.remarks import OWN_ENDS, remarks_on
from raft.data.chat.thinking_switch import ThinkingSwitch
from raft.data.chat.tokenizing import USUAL, Rendering, TextEncoder
from raft.data.chat.tool_syntax import common_end, common_start
from raft.data.chat.tool_turns import ToolTurns
from raft.data.messages import Message, user


class ConversationTemplate:
    """Converts messages to token IDs for one tokenizer.

    Args:
        tokenizer: a transformers tokenizer with an EOS token.
        template: ``chat`` (the tokenizer's own), ``human_assistant`` (``###Human: ... ###Assistant: ...``), ``raw``
            (concatenated contents), or ``auto``: chat if the tokenizer has a template, else human_assistant. With
            human_assistant and raw, every response ends with EOS, also in the earlier turns of a prompt.
        time: seen by the chat template; None: the run's time (see raft.data.chat.jinja_template).
        rendering: tokenisation options, which a reward model's contract may override.
    """

    def __init__(
        self, tokenizer: Any, template: Template = "auto", *, time: datetime | None = None, rendering: Rendering = USUAL
    ) -> None:
        self.tokenizer = tokenizer
        self.time = time
        self.rendering = rendering
        self._bos = _added_bos(tokenizer)
        if template == "lmflow":
            tokenizer.chat_template = self._after_bos(LMFLOW_TEMPLATE)
            template = "chat"
        elif template == "auto":
            template = automatic_template(tokenizer)
        if template == "chat" and not tokenizer.chat_template:
            raise UserError("--template chat: the tokenizer has no chat template. Use human_assistant or raw.")
        self.template = template
        self._build_layout()

    def _build_layout(self) -> None:
        markup = markup_of(self.tokenizer, self.rendering, self.time)
        self._layout: Layout
        if self.template == "raw":
            self._layout = RawLayout(markup)
        elif self.template == "human_assistant":
            self._layout = HumanAssistantLayout(markup)
        elif self.rendering.has_leads:
            self._layout = ChatLayout(markup)
        else:
            self._layout = PlainChatLayout(markup)
        self._chat_template = self.tokenizer.chat_template

    @property
    def layout(self) -> Layout:
        """The writer of this template's text. It is rebuilt if the tokenizer's chat template has been replaced."""
        if self.tokenizer.chat_template is not self._chat_template:
            self._build_layout()
        return self._layout

    # ---------------------------------------------------------------- facts about the template

    @property
    def texts(self) -> TextEncoder:
        """The encoder of rendered texts."""
        return self.layout.texts

    @property
    def tool_turns(self) -> ToolTurns:
        """The reader and writer of turns with calls."""
        return ToolTurns(self.layout)

    @property
    def end(self) -> str:
        """Text that ends a response: the token that the chat template writes after an answer, else EOS."""
        return self.layout.end

    @property
    def has_end(self) -> bool:
        """Whether the template writes a token after every answer."""
        return self.layout.has_end

    @property
    def header(self) -> str:
        """Text that opens an answer if the chat template has no generation prompt."""
        return self.layout.answer.header

    @property
    def eos(self) -> str:
        """The tokenizer's EOS token, or an empty string if it has none, such as an encoder's."""
        return self.layout.eos

    @property
    def system_messages(self) -> SystemMessages:
        """Whether system messages are rendered, dropped, or merged into the first user message."""
        if self.template != "chat":
            return "rendered"
        return self.layout.markup.system_messages

    @property
    def thinking_switch(self) -> ThinkingSwitch | None:
        """The chat template's setting that turns thinking on and off, if it has one."""
        return self.layout.markup.thinking_switch if self.template == "chat" else None

    @property
    def rewrites_answers(self) -> bool:
        """Whether later turns can change how an answer or its prompt is written, with any setting for thinking."""
        return bool(self.thinking_switch) or self.layout.rewrites_answers

    @property
    def default_system_prompt(self) -> str:
        """The system prompt that the template adds to a conversation without one, or an empty string."""
        if self.system_messages != "rendered":
            return ""
        without_system = self.render_prompt([user("Hello")])
        with_system = self.render_prompt([{"role": "system", "content": PROBE}, user("Hello")])
        before, after = with_system.split(PROBE, 1)
        start = len(common_start([before, without_system]))
        end = len(without_system) - len(common_end(after, without_system))
        return without_system[start:end]

    # ---------------------------------------------------------------- the template of an export

    def add_to_tokenizer(self) -> None:
        """Make this the chat template of the trained model's exports.

        Until the export, a tokenizer keeps its own chat template, whose end-of-turn token still ends responses.
        """
        if self.template in AS_CHAT_TEMPLATES:
            self.tokenizer.raft_chat_template = self._after_bos(AS_CHAT_TEMPLATES[self.template])
        if self.template == "human_assistant" and not self.tokenizer.chat_template:
            self.tokenizer.chat_template = self.tokenizer.raft_chat_template

    def _after_bos(self, chat_template: str) -> str:
        """Start a chat template with BOS, if the tokenizer adds one to plain text."""
        return BOS + chat_template if self._bos else chat_template

    def is_markup_of(self, conversations: Iterable[Sequence[Message]]) -> bool:
        """Whether a model that is trained on these conversations should be saved with this template.

        False if there are no conversations, or if they are raw and already written in the tokenizer's chat format.
        """
        prompts = []
        for messages in islice(conversations, 100):
            prompts.append("".join(message["content"] for message in messages if message["role"] != "assistant"))
        if not prompts:
            return False
        if self.template != "raw" or self.layout.markup.answer_turn is None:
            return True
        chat = apply_template(self.tokenizer, [user(PROBE)], add_generation_prompt=True, time=self.time)
        words_after_user = chat.rpartition(PROBE)[2].split()
        if not words_after_user:
            return True
        return not any(words_after_user[0] in prompt for prompt in prompts)

    # ---------------------------------------------------------------- text

    def render_prompt(self, messages: Sequence[Message]) -> str:
        """Render a prompt up to where the model answers; control tokens in contents are protected."""
        return self.layout.render_prompt(messages)

    def render_whole(self, messages: Sequence[Message]) -> str:
        """Render a complete conversation, including anything that the chat template writes after the last answer."""
        layout = self.layout
        assert isinstance(layout, PlainChatLayout), "requires a chat template"
        return layout.render(messages)

    def space_before(self, messages: Sequence[Message], response: str) -> str:
        """Return the space that separates a raw prompt from a response: sampled texts come without it."""
        return self.layout.space_before(messages, response)

    def response_text(self, content: str, *, end: str | None = None) -> str:
        """Format a response as the model should write it, followed by ``end``, by default :attr:`end`."""
        if end is None:
            end = self.end
        return self.layout.response_text(content, end=end)

    def scored_text(self, messages: Sequence[Message], response: str, prompt: str, *, end: str | None = None) -> str:
        """Format a response for a reward model: as the policy writes it after ``prompt``, then ``end`` or EOS."""
        if end is None:
            end = self.eos
        return self.layout.scored_text(messages, response, prompt, end)

    def segments(
        self,
        messages: Sequence[Message],
        *,
        last_only: bool = False,
        no_loss: Collection[int] = (),
        keeps_answers: bool = False,
    ) -> list[Segment]:
        """Split a conversation, ending with an answer, into context and responses.

        An assistant turn before the first user turn is context, as are the turns in ``no_loss``. With ``last_only``,
        only the last remaining assistant turn is a response. Neither option changes the text.

        An answer that the chat template rewrites in later prompts is context too. With ``keeps_answers``, it stays as
        the model wrote it, and has a loss.
        """
        return self.layout.segments(messages, last_only=last_only, no_loss=no_loss, keeps_answers=keeps_answers)

    def remarks(
        self, messages: Sequence[Message], segments: Sequence[Segment] = (), *, rendered: str = ""
    ) -> Iterator[str]:
        """Yield warnings to count about how a conversation is rendered.

        Args:
            segments: the result of :meth:`segments`, if the conversation is trained on.
            rendered: the text of a prompt, if it is known.
        """
        return remarks_on(self.layout, messages, segments, rendered)

    # ---------------------------------------------------------------- tokens

    def encode_prompt(self, messages: Sequence[Message]) -> list[int]:
        """Encode a prompt up to where the model answers."""
        return self.encode_rendered(self.render_prompt(messages))

    def encode_rendered(self, text: str) -> list[int]:
        """Encode the output of ``render_prompt``."""
        tokens = self.texts.encode(text)
        if self.template == "chat":  # a chat template writes its own BOS
            return tokens
        return self._with_bos(tokens)

    def encode(
        self,
        messages: Sequence[Message],
        *,
        response_tokens: Sequence[int] | None = None,
        no_loss: Collection[int] = (),
    ) -> tuple[list[int], list[bool]]:
        """Encode a complete conversation; return its token IDs and loss mask.

        ``response_tokens`` are the last answer's IDs as sampled, used instead of tokenising its text again.
        """
        if response_tokens is None:
            return joined(self.encode_segments(self.segments(messages, no_loss=no_loss)))
        prompt = EncodedSegment(self.encode_prompt(messages[:-1]), is_response=False)
        response = EncodedSegment(list(response_tokens), is_response=True)
        return joined([prompt, response])

    def encode_segments(self, segments: Sequence[Segment]) -> list[EncodedSegment]:
        """Encode each segment; concatenated, they are the tokens of the full text unless one ``is_separate``."""
        if not segments:
            return []
        first, *others = segments
        pairs = []
        text_before = first.text
        for segment in others:
            pairs.append((text_before, segment.text))
            text_before += segment.text
        encoded = [EncodedSegment(self.encode_rendered(first.text), first.is_response)]
        for segment, (tokens, continues) in zip(others, self.texts.continuations(pairs), strict=True):
            encoded.append(EncodedSegment(tokens, segment.is_response, is_separate=not continues))
        return encoded

    def encode_document(self, text: str) -> list[int]:
        """Encode plain text: BOS if the tokenizer adds one, the text, EOS; neither is duplicated."""
        if self.layout.ends_with_eos(text):
            return self._with_bos(self.texts.encode(text.rstrip()))
        return [*self._with_bos(self.texts.encode(text)), self.tokenizer.eos_token_id]

    def document_remarks(self, text: str) -> Iterator[str]:
        """Yield warnings to count about how plain text is encoded."""
        starts_with_bos = bool(self._bos) and text.startswith(self.tokenizer.bos_token)
        if starts_with_bos or self.layout.ends_with_eos(text):
            yield OWN_ENDS

    def _with_bos(self, tokens: list[int]) -> list[int]:
        """Prepend BOS to the tokens of a text without a chat template, unless they start with it."""
        if tokens[: len(self._bos)] == self._bos:
            return tokens
        return self._bos + tokens


def _added_bos(tokenizer: Any) -> list[int]:
    """Return the BOS that a tokenizer puts before plain text, as a list with one token or none."""
    bos_id = tokenizer.bos_token_id
    if bos_id is not None and tokenizer("a").input_ids[:1] == [bos_id]:
        return [bos_id]
    return []
