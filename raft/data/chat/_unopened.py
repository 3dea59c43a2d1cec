"""Completes answers whose thoughts were opened by another model's prompt, so that a student learns both tags."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from raft.data.chat.thought_layout import opened_by
from raft.data.chat.thoughts import THOUGHT, closing_of, split_thoughts, with_thoughts
from raft.data.dialogues import PREFILL, Message


def with_opening(before: Sequence[Message], answer: Message, render: Callable[[Sequence[Message]], str]) -> Message:
    """Turn ``a</think>b`` into ``<think>a</think>b``, unless the prompt has opened these thoughts.

    Args:
        render: gives the prompt of the messages ``before`` the answer.
    """
    content = answer["content"]
    split = split_thoughts(content)
    if split is None or split.rest is None or not before or before[-1].get(PREFILL):
        return answer
    closing = split.tags[1]
    has_only_closing = content == split.thoughts + closing + split.rest and closing not in split.thoughts
    if not has_only_closing or _is_text(split.thoughts, split.rest):
        return answer
    prompt = render(before)
    is_verbatim = closing == THOUGHT or prompt.endswith(before[-1]["content"])  # layouts translate only <think>
    if is_verbatim and closing_of(opened_by(prompt)) == closing:
        return answer
    return answer | {"content": with_thoughts(split.thoughts, split.rest.lstrip())}


def _is_text(before: str, after: str) -> bool:
    """Whether an answer merely writes about a closing: in code, or as a word of a sentence."""
    line = before.rpartition("\n")[2]
    is_in_code = before.count("```") % 2 or line.replace("```", "").count("`") % 2
    is_word = line.endswith(" ") and line[-2:-1].isalpha() and not after.startswith("\n")
    return bool(is_in_code or is_word)
