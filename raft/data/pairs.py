"""Split two dialogues or plain texts into their shared prompt and two replies; reasons for skipped rows."""

from __future__ import annotations

import re

from raft.data.dialogues import Message, parse_markup, user
from raft.data.tokens.prefix_tree import common_prefix_length

SKIPPED_EMPTY_PROMPT = "empty prompt"
SKIPPED_EMPTY_ANSWER = "empty assistant turn within a conversation"
SKIPPED_UNWANTED = "response marked as a bad one"
SKIPPED_NO_LOSS = "no assistant turn to train on: all are flagged"
SKIPPED_IDENTICAL = "identical chosen and rejected replies"
SKIPPED_NO_COMMON_PROMPT = "chosen and rejected share no prompt that ends with a user turn"


class SkipRow(Exception):
    """Raised for a row with nothing to train on; the argument is the reason."""


def split_common_turns(
    chosen: list[Message], rejected: list[Message], *, has_branches: bool = False
) -> tuple[list[Message], str, str]:
    """Split two dialogues into their common leading turns and the one reply that ends each."""
    if chosen == rejected and not has_branches:
        raise SkipRow(SKIPPED_IDENTICAL)
    last_chosen, last_rejected = chosen[-1], rejected[-1]
    if chosen[:-1] != rejected[:-1] or {last_chosen["role"], last_rejected["role"]} != {"assistant"}:
        raise SkipRow("chosen and rejected differ before the last turn")
    prompt = chosen[:-1]
    if not prompt or prompt[-1]["role"] not in ("user", "tool"):
        raise SkipRow(SKIPPED_NO_COMMON_PROMPT)
    if not prompt[-1]["content"].strip():
        raise SkipRow(SKIPPED_EMPTY_PROMPT)
    replies = last_chosen["content"], last_rejected["content"]
    if not all(reply.strip() for reply in replies):
        raise SkipRow("empty chosen or rejected reply")
    return prompt, *replies


def take_branches(dialogues: list[list[Message]]) -> tuple[tuple[Message, ...], ...]:
    """Remove the turns from the first answer that differs up to the last answer of each dialogue, and return them."""
    start = next((i for i, (one, other) in enumerate(zip(*dialogues, strict=False)) if one != other), None)
    roles = ["".join(turn["role"][0] for turn in turns[start:]) for turns in dialogues]
    if start is None or not all(re.fullmatch("a((u|t+)a)*(u|t*)", order) for order in roles):
        return (), ()
    branches = []
    for turns, order in zip(dialogues, roles, strict=True):
        last = start + order.rindex("a")
        branches.append(tuple(turns[start:last]))
        turns[start:] = [turns[last]]
    return tuple(branches)


def split_common_words(chosen: str, rejected: str) -> tuple[list[Message], str, str]:
    """Split two plain texts into their common leading words, as the prompt, and the rest, as replies.

    This is TRL's implicit prompt, but never split inside a word. Dialogues with markup are returned unchanged.
    """
    if parse_markup(chosen) is not None and parse_markup(rejected) is not None:
        return [], chosen, rejected
    if chosen == rejected:
        raise SkipRow(SKIPPED_IDENTICAL)
    shared = common_prefix_length([chosen, rejected])
    end = next((i for i in range(shared - 1, 0, -1) if chosen[i].isspace()), 0)
    if not chosen[:end].strip():
        raise SkipRow(SKIPPED_NO_COMMON_PROMPT)
    return [user(chosen[:end])], chosen[end:], rejected[end:]
