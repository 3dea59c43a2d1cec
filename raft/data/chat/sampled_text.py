"""Decode a sampled response so that its thoughts stay apart from its answer, also if special tokens mark them."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Any

from raft.core.versions import Since
from raft.data.chat.thoughts import THINK, THOUGHT, open_thoughts, split_thoughts, without_header
from raft.data.chat.tool_calls import Schema
from raft.data.chat.turns import INCOMPLETE, answer_marker, answer_text


def sampled_texts(tokenizer: Any, tokens: Sequence[int], tail: str | None, *, is_cut: bool = False) -> tuple[str, str]:
    """Return a response's text, and all that was sampled. They differ if the thoughts have a channel of their own.

    Args:
        tail: the end of the prompt, which may have opened the thoughts.
    """
    plain = answer_text(tokenizer, tokens, is_cut=is_cut)
    if not Since.ONE_READING.applies():
        return plain, plain
    raw = tokenizer.decode([*tokens])
    split = split_thoughts(raw, open_thoughts(tail))
    if split is None and (answer := without_header(raw)) != raw:
        plain = without_special(tokenizer, answer).rstrip(INCOMPLETE if is_cut else "")
    if split is None:
        parsed = parsed_by_library(tokenizer, raw, tail)
        thoughts = parsed.get("reasoning_content") or parsed.get("thinking")
        whole = f"{THINK}{thoughts}{THOUGHT}{parsed.get('content') or ''}" if thoughts else plain
        return whole, whole
    if not any(without_special(tokenizer, tag) != tag for tag in split.tags):
        return plain, plain
    answer = without_special(tokenizer, without_header(split.rest or ""))
    whole = THINK + without_special(tokenizer, split.thoughts) + ("" if split.rest is None else THOUGHT + answer)
    whole = whole.rstrip(INCOMPLETE) if is_cut else whole
    return whole if split.rest is None or not answer_marker(tokenizer) else answer, whole


def without_special(tokenizer: Any, text: str) -> str:
    """Remove the special tokens from a decoded text."""
    return _special(tokenizer, len(tokenizer)).sub("", text)


@lru_cache(maxsize=4)
def _special(tokenizer: Any, size: int) -> re.Pattern[str]:
    tokens = [token.content for token in tokenizer.added_tokens_decoder.values() if token.special]
    return re.compile("|".join(map(re.escape, sorted(tokens, key=len, reverse=True))) or "(?!)")


def parsed_by_library(tokenizer: Any, raw: str, tail: str | None, schemas: Sequence[Schema] = ()) -> dict[str, Any]:
    """Parse a response by the tokenizer's ``response_template``; {} without one, or if the response does not fit."""
    if getattr(tokenizer, "response_template", None):
        tools = {"tools": [{"type": "function", "function": schema} for schema in schemas]} if schemas else {}
        with suppress(Exception):  # each of its content parsers raises its own
            return dict(tokenizer.parse_response(raw, prefix=tail or "", **tools))
    return {}
