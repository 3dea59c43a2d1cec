"""Recognise a malformed call in a recorded conversation.

The record is the toolkit's reading of the call, such as a call of ``UNREADABLE``. No model wrote that text, so an
episode with such a call can be trained on only in the tokens that were sampled.
"""

from __future__ import annotations

from collections.abc import Sequence

from raft.data.chat.tool_calls import UNREADABLE, Call, Messages, split_calls, with_calls

MALFORMED = "a malformed call"
NOT_AN_OBJECT = "TypeError (the arguments are not a JSON object)"


def is_malformed(text: str, calls: Sequence[Call]) -> bool:
    """Whether a sampled turn has a call that could not be read, or a stray tag that would swallow its calls."""
    if any(call.name == UNREADABLE or isinstance(call.arguments, str) for call in calls):
        return True
    return bool(calls) and len(split_calls(with_calls(text, calls))[1]) != len(calls)


def records_malformed_call(messages: Messages) -> bool:
    """Whether messages, such as those of ``raft pairs``, have the toolkit's own words for a malformed call."""
    return any(
        (message["role"] == "assistant" and f'<tool_call>{{"name": "{UNREADABLE}"' in message["content"])
        or (message["role"] == "tool" and message["content"].endswith(NOT_AN_OBJECT))
        for message in messages
    )
