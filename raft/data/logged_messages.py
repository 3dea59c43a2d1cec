"""Bring the messages of a row into the order and form in which its conversation happened, before they are parsed."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Any

from raft.data.thoughts import REASONING_KEYS, with_thoughts
from raft.data.tool_calls import objects_in

_CALL_ROLES, _RESULT_ROLES = ("tool_call", "function_call"), ("tool", "function", "tool_response", "ipython")
Raw = dict[str, Any]


def tidied(row: Raw, source: str) -> Raw:
    """Tidy the conversations and the tools of a raw row.

    A typed table gives every object the keys of all others, as null. In JSON files, a null argument that its tool
    declares is what the model wrote, and stays.
    """
    is_json = bool(re.search(r"\.(json|jsonl|ndjson)\b", source))
    new = dict(row)
    for name in ("tools", "functions"):
        if isinstance(row.get(name), list):
            new[name] = _without_nulls(row[name], keep=("default", "const") if is_json else ())
    declared = _declared(new.get("tools") or new.get("functions")) if is_json else {}
    for name, value in row.items():
        if (
            isinstance(value, list)
            and value
            and all(isinstance(one, dict) and ("role" in one or "from" in one) for one in value)
        ):
            new[name] = _in_order(_joined([_tidy(message, declared) for message in value]))
    return new


def _without_nulls(value: Any, keep: tuple[str, ...] = ()) -> Any:
    if isinstance(value, dict):
        return {key: _without_nulls(item, keep) for key, item in value.items() if item is not None or key in keep}
    return [_without_nulls(item, keep) for item in value] if isinstance(value, list) else value


def _declared(tools: Any) -> dict[str, tuple[str, ...]]:
    """List the arguments of each tool."""
    with suppress(ValueError, RecursionError, AttributeError, TypeError):
        return {one["name"]: (*(one.get("parameters") or {}).get("properties", ()),) for one in objects_in(tools)}
    return {}


def _role(message: Raw) -> str:
    return str(message.get("role") or message.get("from")).strip().lower()


def _content_key(message: Raw) -> str:
    return "content" if message.get("content") is not None or "value" not in message else "value"


def _tidy(message: Raw, declared: dict[str, tuple[str, ...]]) -> Raw:
    """Move a message's reasoning into its content, and clean its calls."""
    key, new = _content_key(message), dict(message)
    content, thoughts = new.get(key), [new.pop(name) for name in REASONING_KEYS if isinstance(new.get(name), str)][:1]
    if isinstance(content, list) and all(isinstance(part, dict) for part in content):
        blocks = [part for part in content if part.get("type") in ("thinking", "reasoning")]
        thoughts += [text for part in blocks if isinstance(text := part.get("thinking") or part.get("text"), str)]
        content = new[key] = [part for part in content if part not in blocks]
    if (text := "\n".join(thoughts)).strip() and isinstance(content, str | list | None):
        lead = "" if isinstance(content, str) and content.lstrip().startswith("<think>") else with_thoughts(text, "")
        new[key] = [{"type": "text", "text": lead}, *content] if isinstance(content, list) else lead + (content or "")
    if isinstance(new.get("tool_calls"), list):
        new["tool_calls"] = [_call(call, declared) for call in new["tool_calls"]]
    return new


def _call(call: Any, declared: dict[str, tuple[str, ...]]) -> Any:
    if not isinstance(call, dict):
        return call
    if isinstance(call.get("function"), dict):
        return call | {"function": _call(call["function"], declared)}
    given: Any = next(
        (call[key] for key in ("arguments", "parameters", "args", "input") if call.get(key) is not None), {}
    )
    if isinstance(given, dict):
        own = declared.get(str(call.get("name")), ())
        given = {
            key: item if own else _without_nulls(item) for key, item in given.items() if item is not None or key in own
        }
    return call | {"arguments": given}


def _joined(messages: list[Raw]) -> list[Raw]:
    """Make one turn of an assistant's text and the calls that follow it as messages of their own."""
    joined: list[Raw] = []
    for message in messages:
        last, calls = joined[-1] if joined else {}, _own_calls(message)
        before = _own_calls(last) if _role(last) in _CALL_ROLES else last.get("tool_calls") or []
        if calls and _role(last) in ("assistant", "gpt", *_CALL_ROLES) and isinstance(before, list):
            text = {"role": "assistant", "content": ""} if _role(last) in _CALL_ROLES else last
            joined[-1] = text | {"tool_calls": [*before, *calls]}
        else:
            joined.append(message)
    return joined


def _own_calls(message: Raw) -> list[Any] | None:
    """Return the calls of a message that has nothing else; None for other messages, and for invalid calls."""
    content = message.get(_content_key(message))
    if _role(message) in _CALL_ROLES:
        with suppress(ValueError, RecursionError):
            return [_call(call, {}) for call in objects_in(content)]
        return None
    calls = message.get("tool_calls")
    return calls if isinstance(calls, list) and not content else None


def _in_order(messages: list[Raw]) -> list[Raw]:
    """Match results to calls by ID: they get the order of the calls, and calls without a result come last."""
    for i, message in enumerate(messages):
        calls = message.get("tool_calls")
        if not (isinstance(calls, list) and all(isinstance(call, dict) for call in calls)):
            continue
        end = next((j for j in range(i + 1, len(messages)) if _role(messages[j]) not in _RESULT_ROLES), len(messages))
        results = {str(result.get("tool_call_id")): result for result in messages[i + 1 : end]}
        ids = [str(call.get("id")) for call in calls]
        if len(results) == end - i - 1 and results.keys() <= {*ids} - {"None"} and len({*ids}) == len(ids):
            messages[i] = message | {"tool_calls": sorted(calls, key=lambda call: str(call.get("id")) not in results)}
            messages[i + 1 : end] = [results[one] for one in ids if one in results]
    return messages
