"""Call a tokenizer's chat template, with the tools and settings that a conversation carries."""

from __future__ import annotations

import json
from collections.abc import Sequence
from datetime import datetime
from typing import Any

from raft.data.chat.clock import seen_by_templates
from raft.data.chat.template_settings import KEY, settings_of, warn_of_unused, with_defaults
from raft.data.chat.tool_calls import schemas_of, structured, uses_tools
from raft.internals._plain_chats import rendered

HERMES = "<tool_call>\n{}\n</tool_call>"


def apply_template(
    tokenizer: Any,
    messages: Sequence[dict[str, str]],
    *,
    add_generation_prompt: bool = False,
    time: datetime | None = None,
    calls_as_text: bool = False,
) -> str:
    """Render messages with the tokenizer's chat template, which sees ``time``, by default the run's.

    Args:
        calls_as_text: put calls into the content, in the form of Hermes, for a template that asks for that form.
    """
    turns: list[dict[str, Any]] = [*messages]
    tools = None
    if uses_tools(messages):
        tools = [{"type": "function", "function": schema} for schema in schemas_of(messages)] or None
        turns = structured(messages)
        if calls_as_text:
            turns = [_with_calls_as_text(turn) for turn in turns]

    arguments: dict[str, Any] = {"tokenize": False, "add_generation_prompt": add_generation_prompt}
    if settings := settings_of(messages):
        template = tokenizer.get_chat_template(tools=tools)
        warn_of_unused(settings, template, f"column {KEY}")
        arguments["chat_template"] = with_defaults(template, settings)

    with seen_by_templates(time):
        if not (tools or settings) and (text := rendered(tokenizer, turns, add_generation_prompt)):
            return text
        try:
            return tokenizer.apply_chat_template(turns, tools=tools, **arguments)
        except TypeError:  # some templates loop over the tools even if there are none
            return tokenizer.apply_chat_template(turns, tools=tools or [], **arguments)


def _with_calls_as_text(turn: dict[str, Any]) -> dict[str, Any]:
    """Move the ``tool_calls`` of a turn to the end of its content."""
    turn = dict(turn)
    lines = [turn["content"]] if turn["content"] else []
    for call in turn.pop("tool_calls", []):
        lines.append(HERMES.format(json.dumps(call["function"], ensure_ascii=False)))
    return turn | {"content": "\n".join(lines)}
