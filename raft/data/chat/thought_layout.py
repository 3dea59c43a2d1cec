"""Convert a message's thoughts from the toolkit's ``<think>`` tags to the markup of one model."""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from raft.data.chat.jinja_template import apply_template
from raft.data.chat.probes import PROBE, QUESTION
from raft.data.chat.thoughts import (
    MARKUPS,
    REASONING_KEYS,
    THINK,
    THOUGHT,
    Split,
    closing_of,
    is_opening,
    leading_thoughts,
    open_thoughts,
    split_thoughts,
    with_thoughts,
)
from raft.data.messages import PREFILL, Message, assistant

SPOT = "ZQ7thought"  # marks the place of the thoughts in rendered text


@dataclass(frozen=True)
class ThoughtLayout:
    """The markup of one model's thoughts.

    Attributes:
        opening: the text that opens thoughts, such as ``[THINK]``; "" if it is ``<think>`` or unknown.
        has_field: whether the chat template renders thoughts from a message field such as ``reasoning_content``.
    """

    opening: str
    has_field: bool

    @property
    def keeps_text(self) -> bool:
        """Whether thoughts stay in the content of a message, between ``<think>`` tags."""
        return not (self.has_field or self.opening)

    def in_fields(self, message: Message) -> Message:
        """Move the thoughts of an answer into the fields that templates read, unless the model writes them as text."""
        if message["role"] != "assistant" or self.keeps_text:
            return message
        thoughts, answer = leading_thoughts(message["content"])
        if not thoughts:
            return message
        has_text_and_calls = "<tool_call>" in answer and not answer.startswith("<tool_call>")
        if has_text_and_calls and "<|channel|>" in self.opening:
            # Harmony's templates refuse thoughts next to such a text, and write the text as thoughts.
            return message | {"content": f"{thoughts}\n{answer}"}
        return message | {"content": answer} | dict.fromkeys(REASONING_KEYS, thoughts)

    def lead(self, thoughts: str, prompt: str, whole: str, plain: str) -> str | None:
        """Return the text between ``prompt`` and an answer with thoughts; None if the content needs no rewriting.

        Args:
            whole: the rendered conversation with these thoughts, and ``PROBE`` as the answer.
            plain: the text between the prompt and an answer without thoughts.
        """
        before = whole.rpartition(PROBE)[0]
        if not self.keeps_text:
            if before.startswith(prompt) and thoughts.strip() in before[len(prompt) :]:
                return before[len(prompt) :]
            if opened := opened_by(prompt):
                space = prompt[len(prompt.rstrip()) :]
                return f"{thoughts}{space}{closing_of(opened)}{space}"
        if _is_thinking_off(prompt):
            return plain
        if not self.opening:
            return None
        after_opening = before.rpartition(self.opening)[2]  # the template has rewritten an earlier turn
        if self.has_field and thoughts.strip() in after_opening:
            return self.opening + after_opening
        return self._marked(thoughts) + plain

    def before_calls(self, thoughts: str, prompt: str) -> str:
        """Return the thoughts of a turn with calls in the model's markup, unless the template writes them."""
        if not thoughts or not self.opening or self.has_field or _is_thinking_off(prompt):
            return ""
        return self._marked(thoughts).removeprefix(opened_by(prompt))

    def _marked(self, thoughts: str) -> str:
        space = "\n" if self.opening.endswith("thought") else ""
        return f"{self.opening}{space}{thoughts}{space}{closing_of(self.opening)}"


def find_thought_layout(tokenizer: Any) -> ThoughtLayout:
    """Find the markup of thoughts in a tokenizer's chat template and added tokens."""
    try:
        answer = assistant(PROBE) | dict.fromkeys(REASONING_KEYS, SPOT)
        has_field = SPOT in apply_template(tokenizer, [*QUESTION, answer])
    except Exception:  # templates raise anything for what they do not support
        has_field = False
    return ThoughtLayout(_find_opening(tokenizer), has_field)


def _find_opening(tokenizer: Any) -> str:
    template = str(tokenizer.chat_template)
    if THINK in template:
        return ""
    template_and_tokens = template + " ".join(tokenizer.get_added_vocab())
    if tag := re.search(r"<\w+:think>|<think:\w+>", template_and_tokens):
        return tag[0]
    for opening, closing in MARKUPS.items():
        if opening in template_and_tokens and closing in template_and_tokens:
            return opening
    return ""


def opened_by(prompt: str) -> str:
    """Return the tag that opens thoughts, if a prompt ends with one; else "". Gemma's system message has such a tag."""
    opened = open_thoughts(prompt[-80:]).strip()
    return opened if is_opening(opened) else ""


def _is_thinking_off(prompt: str) -> bool:
    """Whether a prompt ends with thoughts that are already closed."""
    closed = split_thoughts(prompt[-24:])
    return closed is not None and closed.rest is not None and not closed.rest.strip()


# ----------------------------------------------------------------------------------------------------------------------
# Responses such as ``a</think>b``, which have only the closing tag because their prompt had the opening tag.

_END_OF_THOUGHTS = re.compile(r"(?:\A|\n|[A-Za-z0-9}%]|[\w)$\"}\]*%][.!?\u3002] ?)\Z")
_START_OF_ANSWER = re.compile(r" ?(?:\r?\n|<\w)")


def unopened_thoughts(text: str, *, is_opened: bool = False) -> Split | None:
    """Split a text at its only closing tag, if it has no opening tag; None otherwise, or if the tag is just quoted.

    Args:
        is_opened: whether the prompt opens thoughts, so that any tag closes them unless it is a word of a sentence.
    """
    split = split_thoughts(text)
    if split is None or split.rest is None or text != split.thoughts + split.tags[1] + split.rest:
        return None
    before, after = split.thoughts, split.rest
    in_block = before.count("```") % 2 and after.count("```") % 2
    in_span = before.rpartition("\n")[2].count("`") % 2 and after.partition("\n")[0].count("`") % 2
    if in_block or in_span or split.tags[1] in before:
        return None
    if is_opened and not (before.endswith(" ") and after.startswith(" ")):
        return split
    return split if _END_OF_THOUGHTS.search(before[-4:]) or _START_OF_ANSWER.match(after) else None


def with_opening(before: Sequence[Message], answer: Message, render: Callable[[Sequence[Message]], str]) -> Message:
    """Turn ``a</think>b`` into ``<think>a</think>b``, unless the prompt has opened these thoughts.

    Args:
        render: gives the prompt of the messages ``before`` the answer.
    """
    if not before or before[-1].get(PREFILL) or not (split := unopened_thoughts(answer["content"])):
        return answer
    prompt, question = render(before), before[-1]["content"]
    if prompt.endswith(question) and open_thoughts(question):  # a raw prompt
        return answer
    if (opened_by(prompt), split.tags[1]) == (THINK, THOUGHT):  # a layout writes any other markup from these tags
        return answer
    return answer | {"content": with_thoughts(split.thoughts, (split.rest or "").lstrip())}
