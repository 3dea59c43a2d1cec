"""Warnings about how a template renders a conversation. Callers count them over a data set."""

import json
import re
from collections import Counter
from collections.abc import Iterator, Sequence

from raft.data.chat.chat_renderer import num_before_user
from raft.data.chat.json_schema import resolved
from raft.data.chat.layouts import Layout, PlainChatLayout, RawLayout, Segment
from raft.data.chat.markup import writes_tags
from raft.data.chat.thought_layout import with_opening
from raft.data.chat.thoughts import THINK, THOUGHT, leading_thoughts
from raft.data.chat.tokenizing import MARK, WRITTEN
from raft.data.chat.tool_calls import Call, schemas_of, split_calls, uses_tools, with_tools
from raft.data.messages import PREFILL, Message

SPELLS_MARKUP = "message that spells control tokens: they stay text (--template raw parses them as control tokens)"
OWN_ENDS = "text with its own BOS or EOS: not added again"
MERGED = "answer tokenised separately: the tokenizer would merge its start with the end of the prompt"
_UNPARSED_DIALOGUE = (
    "dialogue read as one user message: put a blank line before each Human: and Assistant: to get turns"
)

TextAndCalls = tuple[str, list[Call]]


def remarks_on(layout: Layout, messages: Sequence[Message], segments: Sequence[Segment], prompt: str) -> Iterator[str]:
    """Yield the warnings about a conversation; see ``ConversationTemplate.remarks``."""
    if segments:
        with_openings = [
            with_opening(messages[:i], turn, layout.render_prompt) if turn["role"] == "assistant" else turn
            for i, turn in enumerate(messages)
        ]
        if with_openings != [*messages]:
            yield "answer that closes thoughts without opening them: the text before the tag counts as thoughts"
        elif THOUGHT in segments[-1].text and THINK not in _text_of(segments):
            yield f"answer with {THOUGHT} but without {THINK}: trained as it is"
        messages = with_openings
    has_tools = uses_tools(messages)
    parts: list[TextAndCalls]
    if has_tools:
        parts = [split_calls(message["content"]) for message in messages]
        yield from _tool_warnings(layout, parts)
        yield from _schema_warnings(layout, messages, prompt or _text_of(segments[:1]))
    else:
        parts = [(message["content"], []) for message in messages]
        if isinstance(layout, PlainChatLayout):
            yield from _changed_message_warnings(layout, messages, prompt or _text_of(segments[:-1]))

    if isinstance(layout, RawLayout):
        if any(layout.ends_with_eos(message["content"]) for message in messages):
            yield OWN_ENDS
    elif any(_spells_markup(layout, message["role"], *part) for message, part in zip(messages, parts, strict=True)):
        yield SPELLS_MARKUP
    questions = [message["content"] for message in messages if message["role"] == "user"]
    if len(questions) == 1 and not isinstance(layout, RawLayout) and _is_inline_dialogue(questions[0]):
        yield _UNPARSED_DIALOGUE

    if messages[-1].get(PREFILL):
        yield "prompt ends with the start of an answer, which the model continues"

    if segments and isinstance(layout, PlainChatLayout) and layout.markup.thoughts:
        checked = parts if has_tools else parts[-1:]  # in a plain chat, templates usually drop earlier thoughts
        yield from _lost_part_warnings(layout, checked, _text_of(segments))


def _spells_markup(layout: Layout, role: str, text: str, calls: Sequence[Call]) -> bool:
    return layout.protect(text, role) != text or layout.texts.spells_control_tokens(str(calls))


def _is_inline_dialogue(text: str) -> bool:
    """Whether a text has Anthropic's markers without their blank lines, as in DeepSpeed-Chat's files."""
    # After a leading blank line, the parser has removed the first marker.
    is_marked = text.lstrip().startswith("Human:") or text.rstrip().endswith("Assistant:")
    return is_marked and "Assistant:" in text and "\n\nAssistant:" not in text


def _text_of(segments: Sequence[Segment]) -> str:
    return "".join(segment.text for segment in segments)


def _tool_warnings(layout: Layout, parts: Sequence[TextAndCalls]) -> Iterator[str]:
    if not layout.call_syntax and writes_tags(layout.markup):
        yield "tools written as the tags that this model has learned: servers do not parse such calls"
    elif not layout.call_syntax:
        yield "tools written in the form of Hermes: the template has none of its own"
    elif any(len(calls) > 1 for _, calls in parts) and not layout.markup.writes_several_calls:
        yield "turn with several calls: the chat template writes only the first"


def _schema_warnings(layout: Layout, messages: Sequence[Message], prompt: str) -> Iterator[str]:
    """Yield warnings about tools that the template or its parser reads only in part. ``prompt`` may be empty."""
    schemas = [schema.get("parameters") for schema in schemas_of(messages)]
    if not (schemas and layout.call_syntax):
        return
    if layout.call_syntax.needs_types and '"$ref"' in json.dumps(schemas):
        yield "tool with $ref: vLLM can return such arguments as strings, so inline the references here and in requests"

    names = {name for schema in schemas for name in resolved(schema).properties}
    contents = " ".join(message["content"] for message in messages)
    if _lacks_any(_words(prompt) - _words(contents), names):  # in doubt, render the tools without the conversation
        text = layout.render_prompt(with_tools([{"role": "user", "content": "?"}], schemas_of(messages)))
        if _lacks_any(_words(text), names):
            yield "tool whose arguments the prompt lacks: list them under properties at the top of its schema"


def _words(text: str) -> Counter[str]:
    return Counter(re.findall(r"\w+", text))


def _lacks_any(words: Counter[str], names: set[str]) -> bool:
    """Whether any name is missing from the words, both as written and with JSON escapes."""
    return not all(_words(name) <= words or _words(json.dumps(name)) <= words for name in names)


def _lost_part_warnings(layout: Layout, parts: Sequence[TextAndCalls], rendered: str) -> Iterator[str]:
    """Yield warnings if the rendered text lacks the thoughts of these messages, or their words before a call."""
    turns = [(*leading_thoughts(layout.protect(text, "assistant")), calls) for text, calls in parts]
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

    marks = [MARK + chr(WRITTEN + i) for i in range(len(messages))]
    marked = [message | {"content": message["content"] + marks[i]} for i, message in enumerate(messages)]
    text = layout.render(marked, add_generation_prompt=True).replace(THINK, "")
    for i, message in enumerate(messages):
        role = message["role"]
        reasoning, _, rest = layout.protect(message["content"], role).replace(THINK, "").rpartition(THOUGHT)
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
        if len(content) < 16 or start < 0:
            return False
        end = start + len(content)
    return True
