"""Adapt raw rows from other tools and spreadsheets to the formats of ``raft.data.rows``."""

import re
from collections.abc import Collection
from contextlib import suppress
from decimal import Decimal
from typing import Any, TypeGuard

from raft.core.errors import UserError
from raft.data.cells import CANDIDATES, DIALOGUES, Reads, role_of, speaker, with_structures
from raft.data.chat.json_schema import properties_of, resolved
from raft.data.chat.thoughts import REASONING_KEYS, THINK, leading_thoughts, with_thoughts
from raft.data.chat.tool_calls import decoded_schema, objects_in
from raft.data.expected_calls import without_added_nulls
from raft.data.messages import (
    FLAG_COLUMNS,
    LOSS_KEYS,
    ROLES,
    assistant,
    is_blank,
    is_plain_message,
    raise_field_error,
    user,
)
from raft.data.nested_values import parse_nested, without_nulls
from raft.data.rows import CHOICE_COLUMNS, KNOWN_COLUMNS, PAIR_PROMPTS, REPLY_COLUMNS, format_of, plain_name

Columns = dict[str, Any]

SCALARS = (int, float, Decimal, bool)
_SYNONYMS = {
    "conversation": "messages",
    "problem": "question",
    **{f"{side}_{kind}": side for side in ("chosen", "rejected") for kind in ("messages", "response")},
}
_OPENAI_SIDES = {"preferred_output": "chosen", "non_preferred_output": "rejected"}


def standardized(
    raw: Columns,
    source: str,
    *,
    trains: bool,
    takes_any_messages: Reads = lambda name: True,
) -> tuple[Columns, dict[str, str]]:
    """Rewrite a row with the standard column names and structure, such as ``Problem`` -> ``question``.

    Args:
        trains: whether a reply is a text to train on, not a reference answer.
        takes_any_messages: see :func:`raft.data.cells.with_structures`.

    Returns:
        The row, and a map from the new name of each renamed column to its name in the file.
    """
    row: dict[str, Any] = {key: None if _is_nan(value) else value for key, value in raw.items()}
    origins: dict[str, str] = {}

    def rename(old: str, new: str) -> None:
        row[new], origins[new] = row.pop(old), origins.pop(old, old)

    for key in raw:
        if (name := plain_name(str(key))) != key and name in KNOWN_COLUMNS and _is_empty(row.get(name)):
            rename(key, name)
    sides = {_OPENAI_SIDES[name]: key for key in row if (name := plain_name(str(key))) in _OPENAI_SIDES}
    if len(sides) == 2 and "input" in row and not format_of(frozenset(key for key in row if row[key] is not None)):
        rename("input", "prompt")
        row |= _openai_input(row["prompt"], source)
        for new, old in sides.items():
            rename(old, new)
    for old, new in _SYNONYMS.items():
        if row.get(old) is not None and row.get(new) is None and (new in CANDIDATES or not _has_prompt(row)):
            rename(old, new)
    row |= with_structures(row, source, takes_any_messages)
    for name in (*DIALOGUES, "prompt", *CANDIDATES, *(REPLY_COLUMNS if trains else ())):
        if isinstance(row.get(name), list):
            row[name] = [message for turn in row[name] for message in _messages_of(turn, takes_any_messages(name))]
    if not _has_prompt(row) and isinstance(turns := parse_nested(row.get("turns")), list) and turns:
        row["prompt"] = turns[0]  # MT-bench: later questions need answers that the file does not have
    if _holds_its_answer(row):
        rename("prompt", "full_text")
    dialogue_column = next((name for name in DIALOGUES if isinstance(row.get(name), list) and row[name]), None)
    last_role = role_of(row[dialogue_column][-1]) if dialogue_column else None
    reply_column = next((name for name in (*REPLY_COLUMNS, "solution") if not _is_empty(row.get(name))), None)
    if "rejected" in origins and row.get("chosen") is None:  # ms-swift: the row's own answer is the better one
        if dialogue_column and last_role == "assistant":
            row[dialogue_column], row["chosen"] = row[dialogue_column][:-1], row[dialogue_column][-1]
        elif reply_column:
            rename(reply_column, "chosen")
    elif dialogue_column and last_role == "assistant" and len(row[dialogue_column]) == 1:
        row["text"] = next(filter(None, map(row.pop(dialogue_column)[0].get, ("content", "value"))), "")
    elif reply_column and (trains or reply_column in ("response", "completion")) and last_role != "assistant":
        layout = format_of(frozenset(key for key, value in row.items() if value is not None))
        if layout and not layout.replies and layout.prompt != "text":
            if dialogue_column:
                rename(dialogue_column, "prompt")
            rename(reply_column, "response")
    if trains:
        _stringify_replies(row, source)
    return row, origins


def _openai_input(value: Any, source: str) -> Columns:
    """Return prompt and tools from the ``input`` of OpenAI's preference fine-tuning; nothing for a plain prompt."""
    if isinstance(request := parse_nested(value), dict) and "messages" in request:
        return {"prompt": request["messages"], "tools": request.get("tools") or None}
    if isinstance(value, str) and re.match(r"""\s*\{\s*['"](messages|tools|parallel_tool_calls)['"]""", value):
        raise_field_error(source, "input", "messages as text that cannot be parsed (truncated?)", "an object")
    return {}


def _messages_of(turn: Any, takes_any: bool) -> list[Any]:
    """Split an exchange such as ``{"human": ..., "assistant": ...}`` into messages; convert LLaMA-Factory v1's keys."""
    if isinstance(turn, str) and isinstance(parsed := parse_nested(turn), dict) and "role" in parsed:
        turn = parsed if takes_any or str(parsed["role"]) in ROLES else turn  # a list of the Json type, saved as CSV
    if not isinstance(turn, dict):
        return [turn]
    for question_key, answer_key in (("human", "assistant"), ("user", "assistant"), ("input", "output")):
        if question_key in turn and answer_key in turn and not role_of(turn):
            system = [{"role": "system", "content": turn["system"]}] if turn.get("system") else []
            return [*system, user(turn[question_key]), assistant(turn[answer_key])]
    message = {"weight": turn["loss_weight"], **turn} if "loss_weight" in turn else turn
    if isinstance(parts := message.get("content"), list):
        parts = [{"text": part.get("value"), **part} if isinstance(part, dict) else part for part in parts]
        message = {**message, "content": parts}
    return [message]


def _stringify_replies(row: Columns, source: str) -> None:
    """Convert a numeric or boolean reply to a string. Reject a choice's index, because it may count from 0 or 1."""
    choices = next((parse_nested(row[name]) for name in CHOICE_COLUMNS if not _is_empty(row.get(name))), None)
    layout = format_of(frozenset(key for key, value in row.items() if value is not None))
    for name in layout.replies if layout else ():
        value = row[name]
        if type(value) in SCALARS:
            row[name] = str(value).removesuffix(".0")
        is_index = isinstance(choices, list) and row[name] in [*map(str, range(len(choices) + 1))]
        if is_index and (type(value) is int or row[name] not in map(str, choices or ())):
            raise_field_error(source, name, f"the index {value}", "the letter or the text of the correct choice")


def _holds_its_answer(row: Columns) -> bool:
    """Whether ``prompt`` is the formatted text of a complete Alpaca row."""
    prompt, instruction, output = (str(row.get(name) or "").strip() for name in ("prompt", "instruction", "output"))
    rest = prompt.partition(instruction)[2] if instruction else ""
    return bool(output) and rest.replace(str(row.get("input") or ""), "", 1).endswith(output)


def _has_prompt(row: Columns) -> bool:
    return any(row.get(name) is not None for name in (*PAIR_PROMPTS, "text") if name not in ("context", "user"))


def _is_empty(value: Any) -> bool:
    return value is None or (isinstance(value, str) and not value.strip())


def _is_nan(value: Any) -> bool:
    return isinstance(value, float) and value != value


_CALL_ROLES, _RESULT_ROLES = ("tool_call", "function_call"), ("tool", "function", "tool_response", "ipython")
_MODEL_ROLES = ("assistant", "gpt")
_THREAD_KEYS = {"parent_id", "message_id", "message_tree_id", "conversation_id"}
Raw = dict[str, Any]


def with_openai_messages(row: Raw, names: Collection[str], source: str, *, has_added_nulls: bool = False) -> Raw:
    """Tidy the tools of a raw row, and the conversations in the columns ``names``.

    Arrow adds missing keys as null, and turns integers into floats if their field also has floats. Both changes are
    undone in tool calls. Two kinds of null argument are kept, because the model wrote them: in JSON files, any that the
    tool declares, and without ``has_added_nulls``, any that overrides a default.
    """
    if "text" in names and isinstance(row["text"], str):
        _refuse_single_message(row, source)
        return _with_decoded_tools(row)
    if not row.keys() & {"functions", "tools"} and all(isinstance(row[name], str) for name in names):
        return row
    is_json = bool(re.search(r"\.(json|jsonl|ndjson)\b", source))
    tidy_row, schemas = dict(row), list[Raw]()
    for name in ("functions", "tools"):
        if isinstance(row.get(name), list):
            tidy_row[name] = [*map(_schema, without_nulls(row[name], keep=("default", "const") if is_json else ()))]
        with suppress(ValueError, RecursionError):
            schemas = _decoded_tools(tidy_row[name]) if tidy_row.get(name) else schemas
    has_flags = any(isinstance(row.get(name), list) for name in FLAG_COLUMNS)  # per-message flags forbid merging

    def cleaned(message: Raw) -> Raw:
        return _with_decoded_tools(_with_clean_calls(message, schemas, is_json, has_added_nulls))

    def tidy(value: Any) -> Any:
        if isinstance(value, list) and all(map(is_plain_message, value)):
            return value
        if isinstance(value, dict):
            inner = {key: tidy(value[key]) for key in ("messages", "conversations") if isinstance(value.get(key), list)}
            return value | inner if inner else cleaned(_with_thoughts(value))
        if not (_is_list_of_objects(value) and all("role" in item or "from" in item for item in value)):
            return value
        messages = [_with_thoughts(part) for message in value for part in _parts(message)]
        messages = messages if has_flags else _merge_split_turns(messages)
        return _sort_tool_results([*map(cleaned, messages)])

    return _with_decoded_tools(tidy_row) | {name: tidy(row[name]) for name in names}


def _refuse_single_message(row: Raw, source: str) -> None:
    if "role" in row and row.keys() & _THREAD_KEYS:
        raise UserError(
            f"{source}: found one message of a thread, as in OpenAssistant's files, expected a whole conversation in "
            'each row. Join each thread into a list "messages"'
        )


def _decoded_tools(value: Any) -> list[Raw]:
    return [*map(decoded_schema, objects_in(value))]


def _with_decoded_tools(row_or_message: Raw) -> Raw:
    """Parse the parts of a row's or a message's tools that are JSON text. The parser reports invalid tools."""
    decoded = dict(row_or_message)
    for name in ("functions", "tools"):
        if not is_blank(row_or_message.get(name)):
            with suppress(ValueError, RecursionError):
                decoded[name] = _decoded_tools(row_or_message[name])
    return decoded


def _is_list_of_objects(value: Any) -> TypeGuard[list[Raw]]:
    return isinstance(value, list) and bool(value) and all(isinstance(item, dict) for item in value)


def _schema(tool: Any) -> Any:
    """Rename Anthropic's ``input_schema``."""
    if not isinstance(tool, dict):
        return tool
    return {"parameters" if key == "input_schema" else key: value for key, value in tool.items()}


def _content_key(message: Raw) -> str:
    return "content" if message.get("content") is not None or "value" not in message else "value"


def _parts(message: Raw) -> list[Raw]:
    """Convert a message of harmony, Anthropic or LLaMA-Factory, or with calls as its content, to OpenAI's form."""
    role, content = speaker(message), message.get(_content_key(message))
    if role in _CALL_ROLES:
        thoughts, calls = leading_thoughts(content) if isinstance(content, str) else ("", content)
        rest = {key: value for key, value in message.items() if key not in ("from", "value")}
        with suppress(ValueError, RecursionError):
            text = with_thoughts(thoughts, "")
            return [rest | {"role": "assistant", "content": text, "tool_calls": objects_in(calls)}]
    if (
        role == "assistant"
        and isinstance(recipient := message.get("recipient"), str)
        and recipient not in ("", "all", "assistant", "user")
    ):
        call = {"name": recipient.removeprefix("functions."), "arguments": _text(content)}
        return [message | {"content": "", "tool_calls": [call]}]
    if role == "assistant" and message.get("channel") == "analysis":
        return [message | {"content": "", "thinking": _text(content)}]
    blocks = content if _is_list_of_objects(content) else []
    if call_blocks := [block for block in blocks if block.get("type") == "tool_call"]:
        texts = [block for block in blocks if block not in call_blocks] or ""
        block_calls = [parse_nested(block.get("value") or block) for block in call_blocks]
        return [message | {"content": texts, "tool_calls": message.get("tool_calls") or block_calls}]
    uses, results = ([block for block in blocks if block.get("type") == kind] for kind in ("tool_use", "tool_result"))
    if not (uses or results):
        return [message]
    remainder = message | {"content": [block for block in blocks if block not in (*uses, *results)] or ""}
    tool_messages = [
        {"role": "tool", "tool_call_id": block.get("tool_use_id"), "content": block.get("content")} for block in results
    ]
    return (
        [remainder | {"tool_calls": uses}] if uses else [*tool_messages, *([remainder] if remainder["content"] else [])]
    )


def _text(content: Any) -> Any:
    return "".join(str(part.get("text")) for part in content) if _is_list_of_objects(content) else content


def _with_thoughts(message: Raw) -> Raw:
    """Move a message's reasoning into its content."""
    if speaker(message) not in (*_MODEL_ROLES, "model", "bot"):
        return message
    key, updated = _content_key(message), dict(message)
    fields = [updated.pop(name) for name in REASONING_KEYS if isinstance(updated.get(name), str)]
    content, thoughts = updated.get(key), [text for text in fields if text.strip()][:1]
    if _is_list_of_objects(content):
        blocks = [part for part in content if part.get("type") in ("thinking", "reasoning")]
        thoughts += [text for part in blocks if isinstance(text := part.get("thinking") or part.get("text"), str)]
        content = updated[key] = [part for part in content if part not in blocks] or ""
    if (text := "\n".join(thoughts)).strip() and isinstance(content, str | list | None):
        prefix = "" if isinstance(content, str) and content.lstrip().startswith(THINK) else with_thoughts(text, "")
        updated[key] = (
            [{"type": "text", "text": prefix}, *content] if isinstance(content, list) else prefix + (content or "")
        )
    return updated


def _is_trained(message: Raw) -> bool:
    return all(message.get(key) in (None, True) for key in LOSS_KEYS) and message.get("masked") is not True


def _merge_split_turns(messages: list[Raw]) -> list[Raw]:
    """Merge an assistant's thoughts, text and tool calls into one turn if they were logged as separate messages."""
    joined: list[Raw] = []
    for message in messages:
        last = joined[-1] if joined and speaker(joined[-1]) in _MODEL_ROLES and speaker(message) in _MODEL_ROLES else {}
        last = last if _is_trained(last) == _is_trained(message) else {}
        earlier_calls, calls = last.get("tool_calls") or [], message.get("tool_calls")
        content = message.get(_content_key(message))
        if last and isinstance(earlier_calls, list) and isinstance(calls, list) and calls and not content:
            joined[-1] = last | {"tool_calls": [*earlier_calls, *calls]}
        elif last.get("channel") == "analysis" and not earlier_calls and isinstance(text := _text(content), str):
            (earlier_thoughts, _), (later_thoughts, answer) = leading_thoughts(last["content"]), leading_thoughts(text)
            joined[-1] = message | {"content": with_thoughts(f"{earlier_thoughts}\n{later_thoughts}", answer)}
        else:
            joined.append(message)
    return joined


def _with_clean_calls(message: Raw, schemas: list[Raw], is_json: bool, has_added_nulls: bool) -> Raw:
    """Undo Arrow's changes to the arguments of a message's calls: see :func:`with_openai_messages`."""

    def cleaned(call: Any) -> Any:
        if not isinstance(call, dict):
            return call
        if isinstance(call.get("function"), dict):
            return call | {"function": cleaned(call["function"])}
        keys = [key for key in ("arguments", "parameters", "args", "input") if call.get(key) is not None]
        arguments, properties = call[keys[0]] if keys else {}, properties_of(schemas, str(call.get("name")))
        if isinstance(arguments, dict):
            schema = resolved(
                next((tool.get("parameters") for tool in schemas if tool["name"] == call.get("name")), None)
            )
            kept = without_added_nulls(arguments, schema, keeps_own=not has_added_nulls)
            arguments = {
                key: item if is_json and key in properties else _restore_integer(kept[key], properties.get(key, {}))
                for key, item in arguments.items()
                if key in kept or (is_json and key in properties)
            }
        return call | {"arguments": arguments}

    if isinstance(message.get("function_call"), dict):
        return message | {"function_call": cleaned(message["function_call"])}
    calls = message.get("tool_calls")
    return message | {"tool_calls": [*map(cleaned, calls)]} if isinstance(calls, list) else message


def _restore_integer(value: Any, schema: Raw) -> Any:
    is_integer = isinstance(value, float) and value.is_integer() and resolved(schema).types - {"null"} == {"integer"}
    return int(value) if is_integer else value


def _sort_tool_results(messages: list[Raw]) -> list[Raw]:
    """Sort tool results into the order of their calls, by ID. Calls without a result move to the end of their turn."""
    for i, message in enumerate(messages):
        calls = message.get("tool_calls")
        if not (isinstance(calls, list) and all(isinstance(call, dict) for call in calls)):
            continue
        end = next((j for j in range(i + 1, len(messages)) if speaker(messages[j]) not in _RESULT_ROLES), len(messages))
        results = {str(result.get("tool_call_id")): result for result in messages[i + 1 : end]}
        ids = [str(call.get("id")) for call in calls]
        if len(results) == end - i - 1 and results.keys() <= {*ids} - {"None"} and len({*ids}) == len(ids):
            messages[i] = message | {"tool_calls": sorted(calls, key=lambda call: str(call.get("id")) not in results)}
            messages[i + 1 : end] = [results[call_id] for call_id in ids if call_id in results]
    return messages
