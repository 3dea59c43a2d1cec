"""Read conversations that have their tools, calls and results as tags in their texts, as those of Hermes do.

Another model's chat template can then write all three in its own form.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from raft.data._expected_calls import expected_in
from raft.data._printed import structured
from raft.data.chat.tool_calls import Schema, objects_in, with_calls

Raw = dict[str, Any]
_TOOLS = re.compile(r"<tools>((?:(?!</?tools>).)*)</tools>", re.DOTALL)
_CALL = re.compile(r"\s*<tool_call>((?:(?!</?tool_call>).)*)</tool_call>", re.DOTALL)
_RESULT = re.compile(r"<tool_response>((?:(?!</?tool_response>).)*)</tool_response>", re.DOTALL)
_TAG = re.compile(r"</?(tools|tool_call|tool_response)>")
_SENTENCE_END = re.compile(r"((?<=[.!?])\s+|(?<=<tool_call>)\n\s*|\n\n\s*)")
_PADDING = re.compile(r"\A(?:\s|\\n)+")  # some files spell the line breaks around their JSON


def tools_in_system(text: str, *, has_calls: bool) -> list[Schema]:
    """List the tools between the tags of a system message: one list, or an object on each line.

    Mere names count only in a conversation with calls, since a list of hammers is not a list of functions.
    """
    for block in _TOOLS.findall(text):
        for parts in ([block], block.splitlines()):
            with suppress(ValueError, RecursionError):
                tools = [tool for part in parts if part.strip() for tool in objects_in(_value_of(part))]
                if any(has_calls or tool.keys() & {"parameters", "input_schema", "description"} for tool in tools):
                    return tools
    return []


def without_tools(system: str) -> str:
    """Remove the tools from a system message, and the sentences that name their tags. Other instructions stay."""
    marked = _CALL.sub(" <tool_call>", _TOOLS.sub("<tools>", system))
    parts = _SENTENCE_END.split(marked)
    sentences = zip(parts[::2], [*parts[1::2], ""], strict=True)
    return "".join(text + space for text, space in sentences if not _TAG.search(text)).strip()


def untagged(turn: Raw, role: str, key: str, tools: Sequence[str]) -> list[Raw]:
    """Write the calls of an answer as JSON, and make a message of each result. ``key`` is that of the turn's text."""
    text = turn[key]
    if role == "assistant":
        written = _CALL.sub(lambda tagged: _as_json(tagged, tools), text)
        return [turn if written == text else turn | {key: written.strip()}]
    results = _RESULT.findall(text)
    if results and not _RESULT.sub("", text).strip():
        return [{"role": "tool", "content": result.strip()} for result in results]
    return [turn]


def _as_json(tagged: re.Match[str], tools: Sequence[str]) -> str:
    """A call that cannot be read stays as it is, and is counted as broken."""
    expected = expected_in(_value_of(tagged[1]), tools)
    return "\n" + with_calls("", [one.example() for one in expected]) if expected else tagged[0]


def _value_of(text: str) -> Any:
    text = _PADDING.sub("", text).rstrip()
    return structured(text.removesuffix("\\n"))
