"""Convert conversations to one tokenizer's text and tokens, with the same boundaries in training as in sampling.

::

    template = ConversationTemplate(tokenizer)
    prompt = template.encode_prompt([user("Hi")])
    tokens, loss_mask = template.encode([user("Hi"), assistant("Hello")])  # starts with the tokens of ``prompt``

A conversation becomes *segments*, each either context or a response with a loss (``raft.data.chat.layouts``). A
response ends with the token that the chat template writes after an answer, or with EOS. A control token that a message
spells stays text (``raft.data.chat.tokenizing``), except in the ``raw`` template, whose contents have their own markup.

*Remarks* are warnings about what the template drops or changes in a conversation. Callers count them over a data set.

*Thoughts* are a model's reasoning in ``<think>`` tags. To *protect* a content is to escape the control tokens in it.
``PROBE`` is a word that no template contains, so rendering it as a content shows the template's text around it.
"""

import json
import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import islice
from typing import Any

from raft.core.config import Template
from raft.core.errors import UserError
from raft.data.chat.chat_renderer import num_before_user
from raft.data.chat.jinja_template import apply_template
from raft.data.chat.json_schema import resolved
from raft.data.chat.layouts import (
    ChatLayout,
    HumanAssistantLayout,
    Layout,
    PlainChatLayout,
    RawLayout,
    Segment,
    add_missing_think_tag,
)
from raft.data.chat.markup import SystemMessages, markup_of, writes_tags
from raft.data.chat.probes import PROBE, ThinkingSwitch
from raft.data.chat.sampled_responses import ToolTurns
from raft.data.chat.thoughts import END_THINK, THINK, leading_thoughts
from raft.data.chat.tokenizing import (
    DEFAULT_RENDERING,
    MARK,
    TEMPLATE_PLANE,
    Rendering,
    TextEncoder,
    common_end,
    common_start,
)
from raft.data.chat.tool_calls import Call, schemas_of, split_calls, uses_tools, with_tools
from raft.data.chat.tool_formats import without_preamble
from raft.data.messages import PREFILL, Message, user

# The templates for models without a chat template, written in Jinja so that exports work in other programs.
BOS = "{{ bos_token }}"
HUMAN_ASSISTANT_TEMPLATE = (
    "{% for message in messages %}{% set text = message['content'] %}"
    "{% if message['role'] == 'system' %}{{ text + '\\n' }}"
    "{% elif message['role'] == 'user' %}{{ '###Human: ' + text + '\\n' }}"
    "{% else %}{{ '###Assistant:' + ('' if text[:1] in (' ', '\\n') else ' ') + text + eos_token + '\\n' }}{% endif %}"
    "{% endfor %}{% if add_generation_prompt %}{{ '###Assistant:' }}{% endif %}"
)
"""``--template human_assistant`` as a chat template."""
LMFLOW_TEMPLATE = (
    "{% for m in messages %}{{ {'user': '###Human: ', 'assistant': '###Assistant: '}.get(m.role, '') + m.content }}"
    "{% endfor %}{% if add_generation_prompt %}###Assistant:{% endif %}"
)
"""``--template lmflow`` makes this the tokenizer's chat template: nothing stands between turns."""
RAW_TEMPLATE = (
    "{% for message in messages %}{{ message['content'] }}"
    "{% if message['role'] == 'assistant' %}{{ eos_token }}{% endif %}{% endfor %}"
)
AS_CHAT_TEMPLATES: dict[Template, str] = {"human_assistant": HUMAN_ASSISTANT_TEMPLATE, "raw": RAW_TEMPLATE}

SPELLS_MARKUP = "message that spells control tokens: they stay text (--template raw parses them as control tokens)"
OWN_ENDS = "text with its own BOS or EOS: not added again"
MERGED = "answer tokenised separately: the tokenizer would merge its start with the end of the prompt"
_UNPARSED_DIALOGUE = (
    "dialogue read as one user message: put a blank line before each Human: and Assistant: to get turns"
)
_MIN_DISTINCT_CHARS = 16  # a shorter content could occur in a rendered text by chance

_TextAndCalls = tuple[str, list[Call]]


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


class ConversationTemplate:
    """The converter from messages to text and token IDs, for one tokenizer.

    Args:
        tokenizer: a transformers tokenizer with an EOS token.
        template: ``chat`` (the tokenizer's own), ``human_assistant`` (``###Human: ... ###Assistant: ...``), ``raw``
            (concatenated contents), or ``auto``: chat if the tokenizer has a template, else human_assistant. With
            human_assistant and raw, every response ends with EOS, also in the earlier turns of a prompt.
        time: seen by the chat template; None: the run's time (see raft.data.chat.jinja_template).
        rendering: tokenisation options. They differ from the defaults only for a reward model that has saved others.
    """

    def __init__(
        self,
        tokenizer: Any,
        template: Template = "auto",
        *,
        time: datetime | None = None,
        rendering: Rendering = DEFAULT_RENDERING,
    ) -> None:
        self.tokenizer = tokenizer
        self.time = time
        self.rendering = rendering
        self._bos = _added_bos(tokenizer)
        if template == "lmflow":  # the format of the LMFlow library, which is installed as the chat template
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
        """The object that renders this template's text. It is rebuilt if the tokenizer gets another chat template."""
        if self.tokenizer.chat_template is not self._chat_template:
            self._build_layout()
        return self._layout

    @property
    def texts(self) -> TextEncoder:
        """The encoder of rendered texts."""
        return self.layout.texts

    @property
    def tool_turns(self) -> ToolTurns:
        """The parser of sampled turns with calls."""
        return ToolTurns(self.layout)

    @property
    def end(self) -> str:
        """Text that ends a response: the token that the chat template writes after an answer, else EOS."""
        return self.layout.end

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
        # The default is what `without_system` has in the place of PROBE.
        before, after = with_system.split(PROBE, 1)
        start = len(common_start([before, without_system]))
        end = len(without_system) - len(common_end(after, without_system))
        return without_system[start:end]

    def add_to_tokenizer(self) -> None:
        """Store the Jinja version of ``human_assistant`` or ``raw`` in the tokenizer, for the model's exports.

        Until the export, a tokenizer keeps its own chat template, whose end-of-turn token still ends responses.
        """
        if self.template in AS_CHAT_TEMPLATES:  # the export reads the attribute raft_chat_template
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
        if self.template != "raw" or self.layout.markup.probed_answer is None:
            return True
        # Raw prompts are in the chat format if they have the markup that follows a user's message, such as [/INST].
        chat = apply_template(self.tokenizer, [user(PROBE)], add_generation_prompt=True, time=self.time)
        words_after_user = chat.rpartition(PROBE)[2].split()
        if not words_after_user:
            return True
        return not any(words_after_user[0] in prompt for prompt in prompts)

    def render_prompt(self, messages: Sequence[Message]) -> str:
        """Render a prompt up to where the model answers; control tokens in contents are protected."""
        return self.layout.render_prompt(messages)

    def render_whole(self, messages: Sequence[Message]) -> str:
        """Render a complete conversation, including anything that the chat template writes after the last answer."""
        layout = self.layout
        assert isinstance(layout, PlainChatLayout), "requires a chat template"
        return layout.render(messages)

    def space_before(self, messages: Sequence[Message], response: str) -> str:
        """Return the space to put between a raw prompt and a response, as between "The sky is" and "blue"."""
        return self.layout.space_before(messages, response)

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
        pairs = []  # (all text before a segment, the segment's text)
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

    def _with_bos(self, tokens: list[int]) -> list[int]:
        """Prepend BOS to the tokens of a text without a chat template, unless they start with it."""
        if tokens[: len(self._bos)] == self._bos:
            return tokens
        return self._bos + tokens

    def document_remarks(self, text: str) -> Iterator[str]:
        """Yield warnings to count about how plain text is encoded."""
        starts_with_bos = bool(self._bos) and text.startswith(self.tokenizer.bos_token)
        if starts_with_bos or self.layout.ends_with_eos(text):
            yield OWN_ENDS

    def remarks(
        self, messages: Sequence[Message], segments: Sequence[Segment] = (), *, rendered: str = ""
    ) -> Iterator[str]:
        """Yield warnings to count about how a conversation is rendered.

        Args:
            segments: the result of :meth:`segments`, if the conversation is trained on.
            rendered: the text of a prompt, if it is known.
        """
        layout = self.layout

        # Check for answers that close thoughts without opening them.
        if segments:
            trained_messages = [
                add_missing_think_tag(messages[:i], turn, layout.render_prompt) if turn["role"] == "assistant" else turn
                for i, turn in enumerate(messages)
            ]
            if trained_messages != [*messages]:
                yield "answer that closes thoughts without opening them: the text before the tag counts as thoughts"
            elif END_THINK in segments[-1].text and THINK not in _text_of(segments):
                yield f"answer with {END_THINK} but without {THINK}: trained as it is"
            messages = trained_messages

        # Check that the rendered prompt has all of the tools, or all of the messages.
        has_tools = uses_tools(messages)
        contents = [split_calls(turn["content"]) if has_tools else (turn["content"], []) for turn in messages]
        if has_tools:
            yield from _tool_warnings(layout, contents)
            yield from _schema_warnings(layout, messages, rendered or _text_of(segments[:1]))
        elif isinstance(layout, PlainChatLayout):
            yield from _changed_message_warnings(layout, messages, rendered or _text_of(segments[:-1]))

        # Check the contents themselves.
        yield from _content_warnings(layout, messages, contents)
        if messages[-1].get(PREFILL):
            yield "prompt ends with the start of an answer, which the model continues"

        # Check that the trained text has the thoughts, and the words before calls.
        if segments and isinstance(layout, PlainChatLayout) and layout.markup.thoughts:
            checked = contents if has_tools else contents[-1:]  # in a plain chat, templates drop earlier thoughts
            yield from _lost_part_warnings(layout, checked, _text_of(segments))


def automatic_template(tokenizer: Any) -> Template:
    """Resolve ``--template auto``: chat if the tokenizer has a chat template, else human_assistant.

    A model that was trained with a built-in template is exported with its Jinja version. That version resolves to the
    built-in template again, because ``chat`` could tokenise the same text differently from training.
    """
    if not tokenizer.chat_template:
        return "human_assistant"
    source = str(without_preamble(tokenizer.chat_template)).removeprefix(BOS)
    for name, text in AS_CHAT_TEMPLATES.items():
        if source == text:
            return name
    return "chat"


def _added_bos(tokenizer: Any) -> list[int]:
    """Return the BOS that a tokenizer puts before plain text, as a list with one token or none."""
    bos_id = tokenizer.bos_token_id
    if bos_id is not None and tokenizer("a").input_ids[:1] == [bos_id]:
        return [bos_id]
    return []


def _text_of(segments: Sequence[Segment]) -> str:
    return "".join(segment.text for segment in segments)


def _content_warnings(layout: Layout, messages: Sequence[Message], contents: Sequence[_TextAndCalls]) -> Iterator[str]:
    """Yield warnings about contents that have markup of their own."""
    if isinstance(layout, RawLayout):
        if any(layout.ends_with_eos(message["content"]) for message in messages):
            yield OWN_ENDS
        return
    for message, (text, calls) in zip(messages, contents, strict=True):
        if layout.protect(text, message["role"]) != text or layout.texts.spells_control_tokens(str(calls)):
            yield SPELLS_MARKUP
            break
    questions = [message["content"] for message in messages if message["role"] == "user"]
    if len(questions) == 1 and _is_inline_dialogue(questions[0]):
        yield _UNPARSED_DIALOGUE


def _is_inline_dialogue(text: str) -> bool:
    """Whether a text has ``Human:`` and ``Assistant:`` without blank lines before them, as in DeepSpeed-Chat."""
    # Either end may show the dialogue, because the row's parser removes a first "Human:" that follows a blank line.
    is_marked = text.lstrip().startswith("Human:") or text.rstrip().endswith("Assistant:")
    return is_marked and "Assistant:" in text and "\n\nAssistant:" not in text


def _tool_warnings(layout: Layout, contents: Sequence[_TextAndCalls]) -> Iterator[str]:
    """Yield a warning if the template has no syntax for calls, or writes only one of a turn's calls."""
    if not layout.call_syntax and writes_tags(layout.markup):
        yield "tools written as the tags that this model has learned: servers do not parse such calls"
    elif not layout.call_syntax:
        yield "tools written in the form of Hermes: the template has none of its own"
    elif any(len(calls) > 1 for _, calls in contents) and not layout.markup.writes_several_calls:
        yield "turn with several calls: the chat template writes only the first"


def _schema_warnings(layout: Layout, messages: Sequence[Message], prompt: str) -> Iterator[str]:
    """Yield warnings about tools that the template or its parser reads only in part. ``prompt`` may be empty."""
    schemas = [schema.get("parameters") for schema in schemas_of(messages)]
    if not (schemas and layout.call_syntax):
        return
    if layout.call_syntax.needs_types and '"$ref"' in json.dumps(schemas):
        yield "tool with $ref: vLLM can return such arguments as strings, so inline the references here and in requests"

    # The name of every argument should appear in the prompt.
    names = {name for schema in schemas for name in resolved(schema).properties}
    contents = " ".join(message["content"] for message in messages)
    words_from_template = _word_counts(prompt) - _word_counts(contents)
    if _lacks_any(words_from_template, names):  # a name seems to be missing: check again without the conversation
        text = layout.render_prompt(with_tools([{"role": "user", "content": "?"}], schemas_of(messages)))
        if _lacks_any(_word_counts(text), names):
            yield "tool whose arguments the prompt lacks: list them under properties at the top of its schema"


def _word_counts(text: str) -> Counter[str]:
    return Counter(re.findall(r"\w+", text))


def _lacks_any(words: Counter[str], names: set[str]) -> bool:
    """Whether any name is missing from the words, both as written and with JSON escapes."""
    return not all(_word_counts(name) <= words or _word_counts(json.dumps(name)) <= words for name in names)


def _lost_part_warnings(layout: Layout, contents: Sequence[_TextAndCalls], rendered: str) -> Iterator[str]:
    """Yield warnings if the rendered text lacks the thoughts of these messages, or their words before a call."""
    turns = [(*leading_thoughts(layout.protect(text, "assistant")), calls) for text, calls in contents]
    if any(thoughts.strip() not in rendered for thoughts, _, _ in turns):
        yield "thoughts not trained: the chat template drops them, or thinking is off (--chat_template_kwargs)"
    if any(calls and words.strip() not in rendered for _, words, calls in turns):
        yield "text before a call not trained: the chat template drops it"


def _changed_message_warnings(layout: PlainChatLayout, messages: Sequence[Message], prompt: str) -> Iterator[str]:
    """Yield warnings about messages that the chat template drops or changes.

    Unless ``prompt`` clearly contains every message, the messages are rendered again with a unique mark after each
    content, because short contents could occur in the text by chance.
    """
    first_user = num_before_user(messages)
    if messages[-1]["role"] == "assistant":  # a last answer is always rendered
        messages = messages[:-1]
    if _has_in_order(prompt, [message["content"] for message in messages]):
        return

    marks = [MARK + chr(TEMPLATE_PLANE + i) for i in range(len(messages))]  # private-use characters of Unicode
    marked = [message | {"content": message["content"] + marks[i]} for i, message in enumerate(messages)]
    text = layout.render(marked, add_generation_prompt=True).replace(THINK, "")
    for i, message in enumerate(messages):
        role = message["role"]
        reasoning, _, rest = layout.protect(message["content"], role).replace(THINK, "").rpartition(END_THINK)
        if marks[i] not in text:
            is_greeting = role == "assistant" and i < first_user
            if is_greeting and not layout.markup.renders_greetings:
                yield f"{role} message before the first user message dropped: the chat template rejects it"
            else:
                yield f"{role} message dropped by the chat template"
        elif rest.strip() not in text:
            yield f"{role} message rewritten by the chat template"
        elif reasoning.strip() not in text:
            yield f"{role} message without its reasoning: the chat template drops it"


def _has_in_order(text: str, contents: Sequence[str]) -> bool:
    """Whether a text has these contents one after the other, and none is short enough to be there by chance."""
    end = 0
    for content in contents:
        start = text.find(content, end)
        if len(content) < _MIN_DISTINCT_CHARS or start < 0:
            return False
        end = start + len(content)
    return True
