"""Render messages as text and tokens, with the same boundaries in training as in sampling.

A conversation becomes *segments*, each either context or a response. A response ends with the token that the chat
template writes after an answer, or with EOS. A training row has the tokens of the full text, and the prompt rendered
for sampling is a prefix of it, token for token: see ``raft.data.chat.tokenizing``.

Message contents are text: a control token spelled in a message stays text, except in the ``raw`` template, whose
contents have their own markup.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from functools import cached_property
from itertools import islice, pairwise
from typing import Any, Literal

from raft.core.config import Template
from raft.core.errors import UserError
from raft.core.versions import Since
from raft.data.chat.thought_layout import SPOT, ThoughtLayout
from raft.data.chat.thoughts import THINK, THOUGHT, closing_of, leading_thoughts, open_thoughts, with_thoughts
from raft.data.chat.tokenizing import MARK, WRITTEN, TextEncoder
from raft.data.chat.tool_calls import Call, split_calls, uses_tools, with_calls, with_tools
from raft.data.chat.tool_syntax import in_markup
from raft.data.chat.tool_turns import ToolTurns
from raft.data.chat.turns import (
    END_OF_THOUGHTS,
    PROBE,
    AnswerTurn,
    after_turn_end,
    answer_marker,
    answer_turn,
    apply_template,
    lead_of,
)
from raft.data.dialogues import PREFILL, Message
from raft.data.tokens.prefix_tree import common_prefix_length

MARKUP = {"system": "{}\n", "user": "###Human: {}\n", "assistant": "###Assistant:{}\n"}

MARKUP_TEMPLATE = (
    "{% for message in messages %}{% set text = message['content'] %}"
    "{% if message['role'] == 'system' %}{{ text + '\\n' }}"
    "{% elif message['role'] == 'user' %}{{ '###Human: ' + text + '\\n' }}"
    "{% else %}{{ '###Assistant:' + ('' if text[:1] in (' ', '\\n') else ' ') + text + eos_token + '\\n' }}{% endif %}"
    "{% endfor %}{% if add_generation_prompt %}{{ '###Assistant:' }}{% endif %}"
)
"""The same as a chat template, for other programs."""
LMFLOW_TEMPLATE = (
    "{% for m in messages %}{{ {'user': '###Human: ', 'assistant': '###Assistant: '}.get(m.role, '') + m.content }}"
    "{% endfor %}{% if add_generation_prompt %}###Assistant:{% endif %}"
)
"""``--template lmflow`` makes this the tokenizer's chat template: nothing stands between turns."""
RAW_TEMPLATE = (
    "{% for message in messages %}{{ message['content'] }}"
    "{% if message['role'] == 'assistant' %}{{ eos_token }}{% endif %}{% endfor %}"
)
AS_CHAT_TEMPLATES: dict[Template, str] = {"human_assistant": MARKUP_TEMPLATE, "raw": RAW_TEMPLATE}
GLUED = r"[^\s>\]][0-9A-Za-z\u00c0-\u0dff]"
"""The last character of a raw prompt that is not markup, and the first of a word in a script with spaces."""

SPELLS_MARKUP = "message that spells control tokens: they stay text (--template raw parses them as control tokens)"
OWN_ENDS = "text with its own BOS or EOS: not added again"
MERGED = "answer tokenised separately: the tokenizer would merge its start with the end of the prompt"


@dataclass(frozen=True)
class Segment:
    """Part of a conversation's text.

    Attributes:
        text: rendered, with control tokens spelled in contents protected.
        is_response: whether it has a loss.
        is_answer: whether it is an assistant turn, with or without a loss.
    """

    text: str
    is_response: bool = False
    is_answer: bool = False


@dataclass(frozen=True)
class EncodedSegment:
    """Token IDs of a segment; ``is_separate`` if the tokenizer would merge its start with the text before it."""

    tokens: list[int]
    is_response: bool
    is_separate: bool = False


class ConversationTemplate:
    """Converts messages to token IDs for one tokenizer.

    Args:
        tokenizer: a transformers tokenizer with an EOS token.
        template: ``chat`` (the tokenizer's own), ``human_assistant`` (``###Human: ... ###Assistant: ...``), ``raw``
            (concatenated contents), or ``auto``: chat if the tokenizer has a template, else human_assistant. In the
            latter two, every response ends with EOS, also in the earlier turns of a prompt.
        time: seen by the chat template; None: the run's time (see raft.data.chat.clock).
    """

    def __init__(self, tokenizer: Any, template: Template = "auto", *, time: datetime | None = None) -> None:
        # Chat templates write their own BOS; for other text it is added if the tokenizer itself would.
        bos = tokenizer.bos_token_id
        self._bos = [bos] if bos is not None and tokenizer("a").input_ids[:1] == [bos] else []
        if template == "lmflow":
            tokenizer.chat_template, template = "{{ bos_token }}" * len(self._bos) + LMFLOW_TEMPLATE, "chat"
        if template == "auto":
            # Its own markup is encoded as in training; a chat template may have its tokens differ.
            own = str(tokenizer.chat_template or MARKUP_TEMPLATE).removeprefix("{{ bos_token }}")
            template = next((name for name, text in AS_CHAT_TEMPLATES.items() if text == own), "chat")
        if template == "chat" and not tokenizer.chat_template:
            raise UserError("--template chat: the tokenizer has no chat template. Use human_assistant or raw.")
        self.tokenizer = tokenizer
        self.template, self.time = template, time
        self.tool_turns = ToolTurns(self)
        self._writes_lead = template == "chat" and Since.ANSWER_LEADS.applies()
        self._thoughts = (
            ThoughtLayout(self._render, tokenizer) if self._writes_lead and Since.OWN_THOUGHTS.applies() else None
        )
        self._separates_words = template == "raw" and Since.RAW_SPACE.applies()
        self.texts = TextEncoder(tokenizer, tokenizer.get_chat_template() if template == "chat" else "")

    def add_to_tokenizer(self) -> None:
        """Make this the chat template of the trained model's exports.

        Until then a tokenizer keeps its own, whose end of turn still ends responses.
        """
        if text := AS_CHAT_TEMPLATES.get(self.template):
            self.tokenizer.raft_chat_template = "{{ bos_token }}" * len(self._bos) + text
        if self.template == "human_assistant" and not self.tokenizer.chat_template:
            self.tokenizer.chat_template = self.tokenizer.raft_chat_template

    def is_markup_of(self, conversations: Iterable[Sequence[Message]]) -> bool:
        """Whether this template lays out these conversations.

        It does not if there are none, or if they are raw and already written in the tokenizer's chat template.
        """
        asked = ((one["content"] for one in turns if one["role"] != "assistant") for turns in conversations)
        texts = [*map("".join, islice(asked, 100))]
        if self.template != "raw" or answer_turn(self.tokenizer) is None:
            return bool(texts)
        prompt = self._render([{"role": "user", "content": PROBE}], add_generation_prompt=True)
        opening = prompt.rpartition(PROBE)[2].split()[:1]
        return bool(texts) and not any(word in text for word in opening for text in texts)

    def space_before(self, messages: Sequence[Message], response: str) -> str:
        """Return the space that separates a raw prompt from a response: sampled texts come without it."""
        ends = (messages[-1]["content"][-1:] if messages else "") + response[:1]
        return " " if self._separates_words and re.fullmatch(GLUED, ends) else ""

    def render_prompt(self, messages: Sequence[Message]) -> str:
        """Render a prompt up to where the model answers; control tokens in contents are protected."""
        if messages and (start := messages[-1].get(PREFILL)):
            asked = [*messages[:-1], {key: value for key, value in messages[-1].items() if key != PREFILL}]
            prompt = self.render_prompt(asked)
            return prompt + self._started(asked, start, prompt)
        if self.template == "chat":
            return self._apply(messages, add_generation_prompt=True) + self._answer.header
        messages = self._readable(messages)
        # Earlier answers are rendered as in training, EOS included, so that all answers of a row can have a loss.
        texts = [
            self.response_text(m["content"]) if m["role"] == "assistant" else self._protect(m["content"])
            for m in messages
        ]
        if self.template == "raw":
            return "".join(texts)
        return "".join(MARKUP[m["role"]].format(t) for m, t in zip(messages, texts, strict=True)) + "###Assistant:"

    def _started(self, messages: Sequence[Message], start: str, prompt: str) -> str:
        """Format the start of an answer, or of its thoughts, as the model writes it after ``prompt``."""
        if not self._writes_lead:
            return self.response_text(self.space_before(messages, start) + start, end="")
        messages = self._readable(messages)
        if self._thoughts and self._thoughts.opening and start.lstrip().startswith(THINK) and THOUGHT not in start:
            lead, spot, _ = self._written(messages, with_thoughts(SPOT, "."), prompt).partition(SPOT)
            return (lead if spot else "") + self._protect(start.lstrip().removeprefix(THINK).lstrip("\n"))
        text = self._written(messages, start, prompt)
        opened = "" if THINK in start or THOUGHT in start else open_thoughts(prompt[-80:] + text[: -len(start)])
        return f"{closing_of(opened.strip())}\n{text}" if opened else text

    def render_whole(self, messages: Sequence[Message]) -> str:
        """Render a complete conversation, including anything that the chat template writes after the last answer."""
        assert self.template == "chat", "requires a chat template"
        return self._apply(messages, add_generation_prompt=False)

    def _protect(self, content: str) -> str:
        """Make control tokens in a content plain text, except in the raw template."""
        return content if self.template == "raw" else self.texts.protect(content)

    def _protected(self, message: Message, *, has_calls: bool) -> Message:
        """Protect a message's text and arguments, but not the tags around its calls, which are tokens of Qwen."""

        def protected(value: Any) -> Any:
            if isinstance(value, dict):
                return {protected(key): protected(item) for key, item in value.items()}
            if isinstance(value, list):
                return [*map(protected, value)]
            return self._protect(value) if isinstance(value, str) else value

        content = message["content"]
        said, calls = split_calls(content) if has_calls and message["role"] == "assistant" else (content, [])
        return message | {"content": with_calls(protected(said), (Call(**protected(vars(call))) for call in calls))}

    def _readable(self, messages: Sequence[Message]) -> Sequence[Message]:
        """Write tools in the markup, unless the chat template has a syntax for them."""
        return in_markup(messages) if uses_tools(messages) and not self.tool_turns.syntax else messages

    def _apply(self, messages: Sequence[Message], *, add_generation_prompt: bool) -> str:
        return self.render_chat(self._readable(messages), add_generation_prompt=add_generation_prompt)

    def render_chat(self, messages: Sequence[Message], *, add_generation_prompt: bool) -> str:
        """Render messages with the chat template as they are; raise UserError if it rejects them."""
        from jinja2.exceptions import TemplateError

        merged = _merge_system(messages) if self.system_messages == "merged" else messages
        has_calls = self._thoughts is not None and uses_tools(messages)
        protected = [self._protected(message, has_calls=has_calls) for message in merged]
        protected = self._thoughts.in_fields(protected) if self._thoughts else protected
        num_before = _num_before_user(messages)
        try:
            return self._render(protected, add_generation_prompt=add_generation_prompt)
        except (TemplateError, ValueError, TypeError) as error:
            others = [message for message in messages[:num_before] if message["role"] != "assistant"]
            if len(others) < num_before:
                # Many templates require the user to start. The assistant's greeting is only context.
                return self._apply([*others, *messages[num_before:]], add_generation_prompt=add_generation_prompt)
            roles, reason = ", ".join(message["role"] for message in messages[:8]), " ".join(str(error).split())[:200]
            message = f"the chat template rejects a conversation of {roles or 'no messages'}: {reason}"
            raise UserError(message) from error

    def _render(self, messages: Sequence[Message], *, add_generation_prompt: bool = False) -> str:
        own = str(self.tokenizer.chat_template) if self._thoughts else ""
        return apply_template(
            self.tokenizer,
            messages,
            add_generation_prompt=add_generation_prompt,
            time=self.time,
            calls_as_text="<tool_call>" in own and "tool_calls" not in own,  # as SmolLM3's does
        )

    @cached_property
    def system_messages(self) -> Literal["rendered", "merged", "dropped"]:
        """Whether system messages are rendered, dropped, or (if the chat template rejects them) merged into the first
        user message."""
        if self.template != "chat":
            return "rendered"
        is_rendered = self._renders_first("system")
        return "merged" if is_rendered is None else "rendered" if is_rendered else "dropped"

    @cached_property
    def greetings_are_rendered(self) -> bool:
        """Whether the assistant may start; if the chat template rejects that, its first turn is skipped."""
        return self.template != "chat" or bool(self._renders_first("assistant"))

    def _renders_first(self, role: str) -> bool | None:
        """Whether the chat template renders a first message of this role; None if it rejects it."""
        from jinja2.exceptions import TemplateError

        try:
            return PROBE in self._render([{"role": role, "content": PROBE}, {"role": "user", "content": "Hello"}])
        except (TemplateError, ValueError):
            return None

    def remarks(
        self, messages: Sequence[Message], segments: Sequence[Segment] = (), *, rendered: str = ""
    ) -> Iterator[str]:
        """Yield warnings to count about how a conversation is rendered.

        Args:
            segments: of a conversation that is trained on.
            rendered: the text of a prompt, if it is known.
        """
        if uses_tools(messages):
            yield from () if self.tool_turns.syntax else ["tools written as tags: the template has no syntax for them"]
            if any(split_calls(m["content"])[1][1:] for m in messages) and not self.tool_turns.writes_several:
                yield "turn with several calls: the chat template writes only the first"
        elif self.template == "chat":
            yield from self._drops(messages, rendered or "".join(one.text for one in segments[:-1]))
        parts = [split_calls(m["content"]) if uses_tools(messages) else (m["content"], []) for m in messages]
        if self.template != "raw" and any(self.texts.spells_control_tokens(f"{said}{calls}") for said, calls in parts):
            yield SPELLS_MARKUP
        elif self.template == "raw" and any(self._has_own_end(m["content"]) for m in messages):
            yield OWN_ENDS
        answers = sum(message["role"] == "assistant" for message in messages[_num_before_user(messages) :])
        if 0 < sum(segment.is_answer for segment in segments) < answers:
            yield "earlier answers not trained on: the chat template rewrites them"
        if messages[-1].get(PREFILL):
            yield "prompt ends with the start of an answer, which the model continues"
        if self._thoughts and segments:
            yield from self._lost(parts if uses_tools(messages) else parts[-1:], "".join(one.text for one in segments))
        responses = [after for before, after in pairwise(segments) if before.text.rstrip().endswith(THINK)]
        if any(THOUGHT not in response.text for response in responses):
            yield f"answer without {THOUGHT}, but the chat template's prompt ends with {THINK}"

    def _lost(self, parts: Sequence[tuple[str, list[Call]]], text: str) -> Iterator[str]:
        """Yield warnings if the rendered text lacks the thoughts of these messages, or their words before a call."""
        turns = [(*leading_thoughts(self._protect(said)), calls) for said, calls in parts]
        if any(thoughts.strip() not in text for thoughts, _, _ in turns):
            yield "thoughts not trained: the chat template drops them, or thinking is off (--chat_template_kwargs)"
        if any(calls and said.strip() not in text for _, said, calls in turns):
            yield "text before a call not trained: the chat template drops it"

    def _drops(self, messages: Sequence[Message], rendered: str) -> Iterator[str]:
        """Yield warnings about messages that the chat template drops or changes.

        Unless the ``rendered`` prompt evidently has them all, a unique mark is appended to each content, because short
        contents could occur in the text by chance.
        """
        asked = messages[:-1] if messages[-1]["role"] == "assistant" else messages  # a last answer is always rendered
        if _has_in_order(rendered, [message["content"] for message in asked]):
            return
        marks = [MARK + chr(WRITTEN + i) for i in range(len(asked))]
        marked = [{**message, "content": message["content"] + mark} for message, mark in zip(asked, marks, strict=True)]
        text = self._apply(marked, add_generation_prompt=True)
        num_before = _num_before_user(messages)
        for i, (message, mark) in enumerate(zip(asked, marks, strict=True)):
            reasoning, _, rest = self._protect(message["content"]).replace(THINK, "").rpartition(THOUGHT)
            if mark not in text:
                early = i < num_before and message["role"] == "assistant" and not self.greetings_are_rendered
                why = " before the first user message dropped: the chat template rejects it" if early else ""
                yield f"{message['role']} message{why or ' dropped by the chat template'}"
            elif rest.strip() not in text:
                yield f"{message['role']} message rewritten by the chat template"
            elif reasoning.strip() not in text:
                yield f"{message['role']} message without its reasoning: the chat template drops it"

    @cached_property
    def default_system_prompt(self) -> str:
        """The system prompt that the template adds to a conversation without one, or an empty string."""
        if self.system_messages != "rendered":
            return ""
        without = self.render_prompt([{"role": "user", "content": "Hello"}])
        given = self.render_prompt([{"role": "system", "content": PROBE}, {"role": "user", "content": "Hello"}])
        before, after = given.split(PROBE, 1)
        start, end = (
            common_prefix_length([before, without]),
            len(without) - common_prefix_length([after[::-1], without[::-1]]),
        )
        return without[start:end]

    def segments(
        self, messages: Sequence[Message], *, last_only: bool = False, no_loss: Collection[int] = ()
    ) -> list[Segment]:
        """Split a conversation, ending with an answer, into context and responses.

        An assistant turn before the first user turn is context, as are the turns in ``no_loss``, and with ``last_only``
        all but the last of the others. The text is always the same.
        """
        num_before = _num_before_user(messages)
        answers = [i for i, message in enumerate(messages) if message["role"] == "assistant" and i >= num_before]
        if last_only:
            answers = [i for i in answers if i not in no_loss][-1:]
        if self._writes_lead and answers:
            *before, last = self._chat_segments(messages, answers, no_loss)
            return [*before, replace(last, text=last.text + self._closing) if last.text.endswith(self.end) else last]
        segments: list[Segment] = []
        rendered = ""
        for i in answers:
            prompt = self.render_prompt(messages[:i])
            if not prompt.startswith(rendered):
                # The template rewrites earlier turns, such as by dropping their reasoning. The model wrote the earlier
                # answers after another text than this one, so only the last answer can be trained on.
                return self.segments(messages, last_only=True, no_loss=no_loss)
            response = self.response_text(self._continued(prompt, self._readable(messages[: i + 1])[-1]["content"]))
            segments += [
                Segment(prompt[len(rendered) :]),
                Segment(response, is_response=i not in no_loss, is_answer=True),
            ]
            rendered = prompt + response
        return segments

    def _chat_segments(
        self, messages: Sequence[Message], answers: Sequence[int], no_loss: Collection[int]
    ) -> list[Segment]:
        """Split the last prompt and its answer; an earlier answer has a loss if it follows its own prompt there."""
        prompts = {i: self.render_prompt(messages[:i]) for i in answers}
        written = {i: self._turn(messages[: i + 1], prompts[i]) for i in answers}
        text, done, segments = prompts[answers[-1]] + written[answers[-1]], 0, list[Segment]()
        for i, prompt in prompts.items():
            plain = self.response_text(self._continued(prompt, self._readable(messages[: i + 1])[-1]["content"]))
            whole = [written[i], plain, END_OF_THOUGHTS.split(written[i])[-1].lstrip()]
            forms = (*whole, *(form.removesuffix(self.end) for form in whole))
            found = next((form for form in forms if text.startswith(prompt + form)), None)
            if found and len(prompt) >= done:
                header = self._answer.header  # other programs leave it to the model
                context = Segment(prompt[done:].removesuffix(header))
                segments += [context, Segment(header + found, is_response=i not in no_loss, is_answer=True)]
                done = len(prompt + found)
        if len(segments) < 2 * len(answers) and uses_tools(
            messages
        ):  # the calls must train: append, as an episode does
            gaps = (
                self.tool_turns.following(messages[: i + 1], messages[i + 1 : j], written[i])
                for i, j in pairwise(answers)
            )
            turns = zip([prompts[answers[0]], *gaps], answers, strict=True)
            return [one for gap, i in turns for one in (Segment(gap), Segment(written[i], i not in no_loss, True))]
        if not any(segment.is_response for segment in segments) and len(answers) > 1:
            return self.segments(messages, last_only=True, no_loss=no_loss)
        return segments

    def _turn(self, messages: Sequence[Message], prompt: str) -> str:
        """Format the last message as the model writes it after ``prompt``, with its end token."""
        *before, last = messages = self._readable(messages)
        if uses_tools(messages) and split_calls(last["content"])[1]:
            asked = before if uses_tools(before) else with_tools(before, [])
            text, thoughts = self.tool_turns.calling(asked, last["content"]), leading_thoughts(last["content"])[0]
            return self._thoughts.before_calls(self._protect(thoughts), prompt) + text if self._thoughts else text
        if before and before[-1].get(PREFILL):
            return self._protect(last["content"]) + self.end
        return self._written(before, last["content"], prompt) + self.end

    def _written(self, messages: Sequence[Message], content: str, prompt: str) -> str:
        """Format all that the model writes after ``prompt``, the rendered ``messages``, except for the end token."""

        known: dict[str, str] = {}

        def render(answer: dict[str, str]) -> str:
            if (key := repr(answer)) not in known:
                try:
                    known[key] = self.render_whole([*messages, {"role": "assistant", **answer}])
                except UserError:  # some templates render only prompts
                    known[key] = prompt + PROBE
            return known[key]

        thoughts, answer = leading_thoughts(content)
        if thoughts and self._thoughts:
            plain, whole = (lead_of(render, prompt), render({"content": content.removesuffix(answer) + PROBE}))
            if (own := self._thoughts.lead(self._protect(thoughts), prompt, whole, plain)) is not None:
                return own + self._protect(self._answer.trimmed(answer))
        if closed := END_OF_THOUGHTS.search(content):  # the template may lay out thoughts in its own way
            rest = content[closed.end() :].lstrip()
            before = render({"content": content.removesuffix(rest) + PROBE}).rpartition(PROBE)[0]
            lead, reasoning = before[len(prompt) :], self._protect(content[: closed.start()]).replace(THINK, "")
            is_once = lead.count(closed[0]) == 1 and not (prompt.rstrip().endswith(THINK) and THINK in lead)
            if before.startswith(prompt) and reasoning.strip() in lead and is_once:
                return lead + self._protect(self._answer.trimmed(rest))
        lead = lead_of(render, prompt)
        if not lead and self._thoughts and not render({"content": PROBE}).startswith(prompt):
            lead = answer_marker(self.tokenizer)  # hidden, because the template rewrites an earlier turn
            lead = "" if prompt.rstrip().endswith(lead.rstrip()) else lead
        has_own = (closed or content.lstrip().startswith(THINK)) and END_OF_THOUGHTS.search(lead)
        if has_own or not lead.strip():
            return self.response_text(self._continued(prompt, content), end="")
        return lead + self._protect(self._answer.trimmed(content))

    def scored_text(self, messages: Sequence[Message], response: str, prompt: str, *, end: str | None = None) -> str:
        """Format a response for a reward model: as the policy writes it after ``prompt``, then ``end`` or EOS."""
        response = self.space_before(messages, response) + response
        end, whole = self.eos if end is None else end, [*messages, {"role": "assistant", "content": response}]
        if self._writes_lead:
            return self._turn(whole, prompt).removesuffix(self.end) + end
        return self.response_text(self._readable(whole)[-1]["content"], end=end)

    def _continued(self, prompt: str, content: str) -> str:
        """Format an answer as the chat template does, without a ``<think>`` that the prompt contains already."""
        content = self._answer.trimmed(content)
        opened = self.template == "chat" and prompt.rstrip().endswith(THINK)
        if not (opened and content.lstrip().startswith(THINK)):
            return content
        rest = content.lstrip().removeprefix(THINK)
        return rest.removeprefix("\n") if prompt.endswith("\n") else rest

    def response_text(self, content: str, *, end: str | None = None) -> str:
        """Format a response as the model should write it, followed by ``end``, by default :attr:`end`."""
        end = self.end if end is None else end
        if self.template == "raw" and self._has_own_end(content):
            content, end = content.rstrip(), ""
        space = "" if content.startswith((" ", "\n")) else self._answer.before
        return space + self._protect(content) + end

    def _has_own_end(self, content: str) -> bool:
        """Whether a content with its own markup ends with EOS."""
        return bool(self.eos) and content.rstrip().endswith(self.eos)

    @cached_property
    def end(self) -> str:
        """Text that ends a response: the token that the chat template writes after an answer, else EOS."""
        end = self._answer.end
        return self.eos if end is None else self._answer.after + self.tokenizer.decode([end])

    @cached_property
    def _closing(self) -> str:
        return after_turn_end(self.tokenizer) if self._thoughts else ""

    @property
    def has_end(self) -> bool:
        """Whether the template writes a token after every answer."""
        return self.template != "chat" or self._answer.end is not None

    @property
    def header(self) -> str:
        """Text that opens an answer if the chat template has no generation prompt."""
        return self._answer.header

    @property
    def eos(self) -> str:
        """The tokenizer's EOS token, or an empty string if it has none, such as an encoder's."""
        return self.tokenizer.eos_token or ""

    @cached_property
    def _answer(self) -> AnswerTurn:
        """The template's format of an answer."""
        if self.template == "human_assistant":
            return AnswerTurn(before=" ")
        return (answer_turn(self.tokenizer) if self.template == "chat" else None) or AnswerTurn()

    def encode_document(self, text: str) -> list[int]:
        """Encode plain text: BOS if the tokenizer adds one, the text, EOS; neither is duplicated."""
        if not self._has_own_end(text):
            return [*self._with_bos(self.texts.encode(text)), self.tokenizer.eos_token_id]
        return self._with_bos(self.texts.encode(text.rstrip()))

    def document_remarks(self, text: str) -> Iterator[str]:
        """Yield warnings to count about how plain text is encoded."""
        bos = self.tokenizer.bos_token if self._bos else None
        if self._has_own_end(text) or (bos and text.startswith(bos)):
            yield OWN_ENDS

    def _with_bos(self, tokens: list[int]) -> list[int]:
        """Prepend BOS to the tokens of a text without a chat template, unless they start with it."""
        return tokens if tokens[: len(self._bos)] == self._bos else self._bos + tokens

    def encode_prompt(self, messages: Sequence[Message]) -> list[int]:
        """Encode a prompt up to where the model answers."""
        return self.encode_rendered(self.render_prompt(messages))

    def encode_rendered(self, text: str) -> list[int]:
        """Encode the output of ``render_prompt``."""
        tokens = self.texts.encode(text)
        return tokens if self.template == "chat" else self._with_bos(tokens)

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
        if response_tokens is not None:
            tokens = self.encode_prompt(messages[:-1])
            return tokens + list(response_tokens), [False] * len(tokens) + [True] * len(response_tokens)
        return joined(self.encode_segments(self.segments(messages, no_loss=no_loss)))

    def encode_segments(self, segments: Sequence[Segment]) -> list[EncodedSegment]:
        """Encode each segment; concatenated, they are the tokens of the full text unless one ``is_separate``."""
        if not segments:
            return []
        first, *others = segments
        texts, before = [], first.text
        for segment in others:
            texts.append((before, segment.text))
            before += segment.text
        encoded = [EncodedSegment(self.encode_rendered(first.text), first.is_response)]
        for segment, (tokens, keeps) in zip(others, self.texts.continuations(texts), strict=True):
            encoded.append(EncodedSegment(tokens, segment.is_response, is_separate=not keeps))
        return encoded


def joined(segments: Iterable[EncodedSegment]) -> tuple[list[int], list[bool]]:
    """Concatenate segments into the token IDs and loss mask of a row."""
    tokens: list[int] = []
    loss_mask: list[bool] = []
    for segment in segments:
        tokens += segment.tokens
        loss_mask += [segment.is_response] * len(segment.tokens)
    return tokens, loss_mask


def _merge_system(messages: Sequence[Message]) -> list[Message]:
    """Merge a leading system message into the first user message."""
    if len(messages) < 2 or messages[0]["role"] != "system" or messages[1]["role"] != "user":
        return list(messages)
    system, first, *others = messages
    return [{**system, **first, "content": f"{system['content']}\n\n{first['content']}"}, *others]


def _has_in_order(text: str, contents: Sequence[str]) -> bool:
    """Whether a text has these contents one after the other, and none is short enough to be there by chance."""
    end = 0
    for content in contents:
        if len(content) < 16 or (start := text.find(content, end)) < 0:
            return False
        end = start + len(content)
    return True


def _num_before_user(messages: Sequence[Message]) -> int:
    """Number of messages before the first user message; 0 if there is none."""
    return next((i for i, message in enumerate(messages) if message["role"] == "user"), 0)
