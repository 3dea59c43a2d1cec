"""Write the thoughts of a message, which stand between ``<think>`` tags, as one model writes its own."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Any

from raft.data.chat.thoughts import (
    MARKUPS,
    REASONING_KEYS,
    THINK,
    closing_of,
    leading_thoughts,
    open_thoughts,
    split_thoughts,
)
from raft.data.chat.turns import PROBE
from raft.data.dialogues import Message, assistant, user

SPOT = "ZQ7thought"


class ThoughtLayout:
    """Knows whether a chat template takes thoughts in a field, and whether its model marks them in another way.

    Args:
        render: messages -> their text in the chat template.
    """

    def __init__(self, render: Callable[[Sequence[Message]], str], tokenizer: Any) -> None:
        self._render, self._tokenizer = render, tokenizer

    @cached_property
    def opening(self) -> str:
        """The model's own opening, if the template or the tokenizer shows another one than ``<think>``; else ""."""
        known = str(self._tokenizer.chat_template) + " ".join(self._tokenizer.get_added_vocab())
        tags = re.findall(r"<\w+:think>|<think:\w+>", known)
        others = [*tags, *(opening for opening, closing in MARKUPS.items() if opening in known and closing in known)]
        return others[0] if others and THINK not in str(self._tokenizer.chat_template) else ""

    @cached_property
    def has_field(self) -> bool:
        """Whether the template writes the reasoning that an answer has in a field."""
        try:
            return SPOT in self._render([user("Hi"), assistant(PROBE) | dict.fromkeys(REASONING_KEYS, SPOT)])
        except Exception:  # templates raise anything for what they do not support
            return False

    def in_fields(self, messages: Sequence[Message]) -> list[Message]:
        """Move the thoughts of answers into the fields that templates read, unless the model writes them as text."""

        def moved(message: Message) -> Message:
            thoughts, answer = leading_thoughts(message["content"]) if message["role"] == "assistant" else ("", "")
            if not (thoughts and (self.has_field or self.opening)):
                return message
            has_both = (
                "<tool_call>" in answer and not answer.startswith("<tool_call>") and "<|channel|>" in self.opening
            )
            if has_both:  # harmony's templates refuse this, and write a call's text as thoughts
                return message | {"content": f"{thoughts}\n{answer}"}
            return message | {"content": answer} | dict.fromkeys(REASONING_KEYS, thoughts)

        return [*map(moved, messages)]

    def lead(self, thoughts: str, prompt: str, whole: str, plain: str) -> str | None:
        """Return what the model writes between ``prompt`` and an answer with thoughts; None: the text as it is.

        Args:
            whole: the conversation with these thoughts, and ``PROBE`` as the answer.
            plain: what the model writes there without thoughts.
        """
        if not (self.has_field or self.opening):
            return plain if _is_off(prompt) else None
        before = whole.rpartition(PROBE)[0]
        if before.startswith(prompt) and thoughts.strip() in before[len(prompt) :]:
            return before[len(prompt) :]
        if opened := open_thoughts(prompt[-80:]).strip():
            space = prompt[len(prompt.rstrip()) :]
            return f"{thoughts}{space}{closing_of(opened)}{space}"
        if _is_off(prompt) or not self.opening:
            return plain if _is_off(prompt) else None
        own = before.rpartition(self.opening)[2]  # the template has rewritten an earlier turn
        return self.opening + own if self.has_field and thoughts.strip() in own else self._marked(thoughts) + plain

    def before_calls(self, thoughts: str, prompt: str) -> str:
        """Return the thoughts of a turn with calls in the model's markup, unless the template writes them."""
        is_ours = thoughts and self.opening and not self.has_field and not _is_off(prompt)
        return self._marked(thoughts).removeprefix(open_thoughts(prompt[-80:]).strip()) if is_ours else ""

    def _marked(self, thoughts: str) -> str:
        space = "\n" * self.opening.endswith("thought")
        return f"{self.opening}{space}{thoughts}{space}{closing_of(self.opening)}"


def _is_off(prompt: str) -> bool:
    """Whether a prompt ends with thoughts that are already closed."""
    closed = split_thoughts(prompt[-24:])
    return closed is not None and closed.rest is not None and not closed.rest.strip()
