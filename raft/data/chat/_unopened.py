"""Thoughts whose opening stood in a prompt, so that a text has only their closing."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence

from raft.data.chat.thought_layout import opened_by
from raft.data.chat.thoughts import THINK, THOUGHT, Split, open_thoughts, split_thoughts, with_thoughts
from raft.data.dialogues import PREFILL, Message

_END_OF_THOUGHTS = re.compile(r"(?:\A|\n|[A-Za-z0-9}%]|[\w)$\"}\]*%][.!?\u3002] ?)\Z")
_START_OF_ANSWER = re.compile(r" ?(?:\r?\n|<\w)")


def unopened_thoughts(text: str) -> Split | None:
    """Split a text after a single closing that has no opening; None if it lacks one, or merely writes about it."""
    split = split_thoughts(text)
    if split is None or split.rest is None or text != split.thoughts + split.tags[1] + split.rest:
        return None
    before, after = split.thoughts, split.rest
    in_block = before.count("```") % 2 and after.count("```") % 2
    in_span = before.rpartition("\n")[2].count("`") % 2 and after.partition("\n")[0].count("`") % 2
    if in_block or in_span or split.tags[1] in before:
        return None
    return split if _END_OF_THOUGHTS.search(before[-4:]) or _START_OF_ANSWER.match(after) else None


def with_opening(before: Sequence[Message], answer: Message, render: Callable[[Sequence[Message]], str]) -> Message:
    """Turn ``a</think>b`` into ``<think>a</think>b``, unless the prompt has opened these thoughts.

    Args:
        render: gives the prompt of the messages ``before`` the answer.
    """
    if not before or before[-1].get(PREFILL) or not (split := unopened_thoughts(answer["content"])):
        return answer
    prompt, asked = render(before), before[-1]["content"]
    if prompt.endswith(asked) and open_thoughts(asked):  # a raw prompt
        return answer
    if (opened_by(prompt), split.tags[1]) == (THINK, THOUGHT):  # a layout writes any other markup from these tags
        return answer
    return answer | {"content": with_thoughts(split.thoughts, (split.rest or "").lstrip())}
