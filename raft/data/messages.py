"""Parse the messages in a raw row, and raise errors that name the invalid field.

A message is an object with ``role`` and ``content`` (OpenAI), or with ``from`` and ``value`` (ShareGPT). A whole
dialogue can also be one string with *markup*: Anthropic's ``\\n\\nHuman: ...\\n\\nAssistant: ...``, or
``###Human: ... ###Assistant: ...``. A string is a dialogue only if it *starts* with a marker, so a document that quotes
one stays plain text.

Most functions take ``source``, the location of the row, and ``field``, a path such as ``messages[2].content``. They use
both only for errors.

A *reply* is the value of a response column. A *loss flag*, such as ``"train": false``, says whether a turn is trained
on. Every field of a parsed message is a string, so tool schemas and template settings are stored as JSON text.
"""

import difflib
import json
import re
import sys
from collections.abc import Mapping
from typing import Any, NoReturn, TypeGuard

from raft.core.errors import UserError
from raft.core.text_files import MAX_DEPTH, type_name
from raft.data.chat.jinja_template import SETTINGS_KEY, parse_settings
from raft.data.chat.tool_calls import UNREADABLE, Call, calls_in, objects_in, with_calls, with_tools

Message = dict[str, str]  # {"role": "system" | "user" | "assistant", "content": str}
PREFILL = "prefill"  # key of a prompt's last message: the start of the answer, which the model continues
PROMPT_PLACEHOLDER = "(the text of reset)"  # placeholder content, replaced by the prompt from an environment's reset()

# Keys that enable or disable the loss of a turn: axolotl (train, training), ms-swift (loss), OpenAI (weight), others.
LOSS_KEYS = ("loss", "train", "training", "train_on_turn", "trainable", "weight")
LOSS_FLAG_COLUMNS = (*LOSS_KEYS, "weights", "loss_mask", "train_mask")  # columns with one loss flag per turn
PARTIAL_LOSS_KEYS = ("train_detail", "training_detail", "loss_scale")  # parts of a turn, or weights between 0 and 1
_NO_LOSS = "no loss"  # marks a parsed message without a loss, until ``pop_loss_flags`` removes the key

UNREADABLE_CALL = "call that cannot be read"
JSON_REMEDY = "To train on the column as JSON, pass --reference_columns COLUMN:json"
ROLES = {
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("user", "human", "prompter"), "user"),
    **dict.fromkeys(("assistant", "gpt", "chatgpt", "bing", "bard", "claude", "model", "bot"), "assistant"),
}
UNSUPPORTED_COLUMNS = {
    **dict.fromkeys(("tools", "functions"), "tool descriptions"),
    **dict.fromkeys(("images", "image"), "images"),
    **dict.fromkeys(("videos", "video"), "videos"),
    **dict.fromkeys(("audios", "audio"), "sound"),
}
"""Column -> a description of its contents, for errors. Ignoring such a column would change the task."""
TOOL_ROLES = {"tool", "function", "function_call", "function_response", "observation", "ipython"}

_HH_MARKER = re.compile(r"\n\n(Human|Assistant):")  # as in Anthropic's HH-RLHF
_HASH_MARKER = re.compile(r"###[ \t]*(Human|Assistant)[ \t]*:")


def quote(text: str) -> str:
    """Quote a string for an error: truncated, on one line, printable on any terminal."""
    return json.dumps(text[:40], ensure_ascii=False).encode("utf-8", "backslashreplace").decode()


def describe_value(value: object) -> str:
    """Format a value for an error: a string or a small number as it is, any other value as its type name."""
    if isinstance(value, str):
        return quote(value)
    is_short = isinstance(value, (bool, float)) or (isinstance(value, int) and abs(value) < 10**9)
    return str(value) if is_short else type_name(value)


def raise_field_error(source: str, field: str, found: str, expected: str) -> NoReturn:
    """Raise a UserError such as ``rows.jsonl:3: field "prompt": found int, expected a string``."""
    raise UserError(f'{source}: field "{field}": found {found}, expected {expected}')


def require_string(value: object, source: str, field: str) -> str:
    """Return ``value`` if it is a string that UTF-8 can encode (JSON escapes can spell half a surrogate pair)."""
    if not isinstance(value, str):
        raise_field_error(source, field, type_name(value), "a string")
    if not value.isascii():
        try:
            value.encode("utf-8")
        except UnicodeEncodeError as error:
            raise_field_error(source, field, f"half a surrogate pair at character {error.start + 1}", "valid Unicode")
    return value


def check_encodable(columns: dict[str, Any], source: str) -> dict[str, Any]:
    """Return ``columns``; raise UserError for invalid Unicode or deep nesting, which break HTTP and files."""
    for column, value in columns.items():
        require_string(column, source, quote(column).strip('"'))
        level = [value]  # the values at one depth
        for _ in range(MAX_DEPTH):
            next_level: list[Any] = []
            for item in level:
                if isinstance(item, str):
                    require_string(item, source, column)
                elif isinstance(item, dict):
                    next_level += [*item.keys(), *item.values()]
                elif isinstance(item, list):
                    next_level += item
            if not (level := next_level):
                break
        if level:
            raise_field_error(source, column, f"lists or objects more than {MAX_DEPTH} deep", "a plain value")
    return columns


def check_text_only(columns: dict[str, Any], source: str, within: str = "") -> None:
    """Raise UserError for images and the like, which would be lost. ``within`` is the path of a nested object."""
    for name, content in UNSUPPORTED_COLUMNS.items():
        is_supported = name in ("tools", "functions") and not within  # a row may have tools, but a nested object not
        if not (is_supported or is_blank(columns.get(name))):
            raise_field_error(source, f"{within}{name}", content, "none (not supported)")


def is_blank(value: object) -> bool:
    """Whether a value is null, white space, an empty list or object (also as JSON text), or an object of nulls."""
    if isinstance(value, str):
        return value.strip() in ("", "[]", "{}")
    return not (any(value.values()) if isinstance(value, dict) else value)


def user(content: str) -> Message:
    return {"role": "user", "content": content}


def assistant(content: str) -> Message:
    return {"role": "assistant", "content": content}


def is_plain_message(value: object) -> TypeGuard[dict[str, str]]:
    """Whether a value has a standard role, a text, and nothing else. Such messages take a fast path."""
    if type(value) is not dict or len(value) != 2:
        return False
    return type(value.get("content")) is str and value.get("role") in ("user", "assistant", "system")


def speaker(turn: Mapping[str, Any]) -> str:
    """Return a raw message's role in lower case, even if that is not a standard role."""
    return str(turn.get("role") or turn.get("from")).strip().lower()


def role_of(turn: Any) -> str | None:
    """Return the standard role of a raw message with a text; None for any other value."""
    is_message = isinstance(turn, dict) and ("content" in turn or "value" in turn)
    return ROLES.get(speaker(turn)) if is_message else None


def content_key_of(message: Mapping[str, Any]) -> str:
    """Return the key of a raw message's text: "content", or ShareGPT's "value"."""
    return "content" if message.get("content") is not None or "value" not in message else "value"


def parse_markup(text: str) -> list[Message] | None:
    """Parse a dialogue with markup into turns, stripped of white space; None for any other string.

    An open last turn (``...\\n\\nAssistant:``) becomes an assistant turn with empty content.
    """
    body = text.lstrip()
    if body.startswith("###"):
        marker = _HASH_MARKER
        if not marker.match(body):
            return None
    elif body.startswith(("Human:", "Assistant:")):
        marker = _HH_MARKER
        # An ordinary reply may start with "Human:" too. So a dialogue needs a leading blank line, or both speakers.
        if not text.startswith("\n\n") and not (body.startswith("Human:") and "\n\nAssistant:" in body):
            return None
        body = "\n\n" + body
    else:
        return None
    pieces = marker.split(body)  # ["", speaker, content, speaker, content, ...]
    turns = zip(pieces[1::2], pieces[2::2], strict=True)
    return [{"role": ROLES[name.lower()], "content": content.strip()} for name, content in turns]


def parse_prompt(value: object, source: str, field: str) -> list[Message]:
    """Parse a prompt column: messages, a dialogue with markup (without its open last turn) or a user message."""
    if isinstance(value, list):
        return parse_messages(value, source, field)
    text = require_string(value, source, field)
    turns = parse_markup(text) or [user(text)]
    return turns[:-1] if turns[-1] == assistant("") else turns


def parse_reply(
    value: object,
    source: str,
    field: str,
    prompt: list[Message],
    *,
    is_marked_up: bool = False,
    is_pair_side: bool = False,
) -> list[Message]:
    """Append a reply column to ``prompt``: text, a message, a list or object of messages, or a dialogue.

    Args:
        is_marked_up: the prompt column is a dialogue with markup, so the reply may have markup as well.
        is_pair_side: the reply belongs to a preference pair, whose replies may be dialogues that repeat the prompt.
    """
    # A string is the assistant's text, unless it is a dialogue with markup that continues the prompt.
    if isinstance(value, str):
        text = require_string(value, source, field)
        turns = parse_markup(text) if is_marked_up or is_pair_side else None
        if turns is not None and (dialogue := _continued(prompt, turns, is_marked_up)):
            return dialogue
        return [*prompt, assistant(text.strip() if is_marked_up else text)]

    try:
        turns = _reply_messages(value, source, field)
    except UserError as error:
        if is_pair_side:
            raise
        raise UserError(f"{error}. {JSON_REMEDY}") from None
    if turns[0]["role"] == "assistant":
        return [*prompt, *turns]

    # The reply does not start with an answer, so it should repeat the prompt.
    if is_pair_side:
        # A side may repeat just the prompt's end: the prompt [A, B, C] and the side [C, D] give [A, B, C, D].
        start = next((i for i in range(len(prompt)) if _repeats(prompt[i:], turns)), 0)
        return [*prompt[:start], *turns]
    # Keep the prompt's system message, unless the reply has its own.
    system = [message for message in prompt if message["role"] == "system" and turns[0]["role"] != "system"]
    if not _repeats(prompt, system + turns):
        expected = "the assistant's turn, or the prompt repeated and then the assistant's turn"
        raise_field_error(source, field, f"a conversation that starts with another {turns[0]['role']} turn", expected)
    return system + turns


def _repeats(prompt: list[Message], turns: list[Message]) -> bool:
    """Whether ``turns`` start with the messages of ``prompt``, ignoring white space; True for an empty prompt."""
    prompt_turns = [(turn["role"], turn["content"].strip()) for turn in prompt]
    if not any(content for _, content in prompt_turns):
        return True
    if prompt[0]["role"] != "system":  # the reply may add a system message that the prompt lacks
        turns = [turn for turn in turns if turn["role"] != "system"]
    return [(turn["role"], turn["content"].strip()) for turn in turns[: len(prompt)]] == prompt_turns


def _continued(prompt: list[Message], turns: list[Message], is_marked_up: bool) -> list[Message] | None:
    """Append to ``prompt`` the ``turns`` that do not repeat it; None if ``turns`` are another dialogue."""
    if is_marked_up and turns[0]["role"] == "assistant":  # the prompt is "Human: Hi", and the reply "Assistant: Hello"
        return [*prompt, *turns]
    system = [message for message in prompt if message["role"] == "system"]
    prompt_turns = [{**turn, "content": turn["content"].strip()} for turn in prompt if turn["role"] != "system"]
    if not any(turn["content"] for turn in prompt_turns):  # the prompt is empty, so the reply is the whole dialogue
        return [*system, *turns]
    if turns[: len(prompt_turns)] == prompt_turns:  # the reply repeats the prompt: "Human: Hi ... Assistant: Hello"
        return [*prompt, *turns[len(prompt_turns) :]]
    return None


def _reply_messages(value: object, source: str, field: str) -> list[Message]:
    """Parse a reply that is a list of messages, an object with such a list, or one message."""
    if isinstance(value, list):
        return parse_messages(value, source, field)
    if not isinstance(value, dict):
        raise_field_error(source, field, type_name(value), "a string, a message or a list of messages")
    for key in ("messages", "conversations"):
        if key in value:
            check_text_only(value, source, f"{field}.")
            turns = parse_messages(value[key], source, f"{field}.{key}")
            return with_system(turns, value.get("system"), source, f"{field}.system")
    return [parse_message(value, source, field)]


def parse_messages(value: object, source: str, field: str) -> list[Message]:
    """Parse a non-empty list of messages."""
    if not isinstance(value, list):
        raise_field_error(source, field, type_name(value), "a list of messages")
    if not value:
        raise_field_error(source, field, "an empty list", "at least one message")
    return [parse_message(message, source, f"{field}[{i}]") for i, message in enumerate(value)]


def parse_message(value: object, source: str, field: str) -> Message:
    """Parse a message with ``role`` or ``from``, and ``content`` or ``value``."""
    if is_plain_message(value):
        return {
            "role": sys.intern(value["role"]),
            "content": require_string(value["content"], source, f"{field}.content"),
        }
    if not isinstance(value, dict):
        raise_field_error(source, field, type_name(value), 'an object with "role" and "content"')
    role_key = "role" if value.get("role") is not None or "from" not in value else "from"
    content_key = content_key_of(value)
    if tool_message := _tool_message(value, role_key, content_key, source, field):
        return tool_message
    # raft.data.dialects has already moved valid reasoning into the content, so any that remains is invalid.
    for key in ("reasoning_content", "reasoning", "thinking"):
        if not is_blank(value.get(key)):
            raise_field_error(source, f"{field}.{key}", describe_value(value[key]), "a string, from the assistant")
    for key in (role_key, content_key):
        if key not in value:
            keys = ", ".join(map(quote, list(value)[:20])) or "none"
            raise_field_error(source, f"{field}.{key}", f"no such key among {keys}", 'the keys "role" and "content"')
    role = parse_role(value[role_key], source, f"{field}.{role_key}")
    message = {"role": role, "content": parse_content(value[content_key], source, f"{field}.{content_key}")}
    for key in (SETTINGS_KEY, PREFILL):  # the messages of stored samples have these
        if isinstance(value.get(key), str):
            message[key] = require_string(value[key], source, f"{field}.{key}")
    return message if _has_loss(value, role, source, field) else {**message, _NO_LOSS: "true"}


def _tool_message(value: dict[str, Any], role_key: str, content_key: str, source: str, field: str) -> Message | None:
    """Parse a message with tool calls, a tool's result or a list of tools. Return None for any other message.

    Calls become ``<tool_call>`` tags in the content. The key "tools", even with the empty list "[]", marks that the
    conversation uses tools, so that those tags are not taken for plain text. See ``raft.data.chat.tool_calls``.
    """
    role, content = str(value.get(role_key)).strip().lower(), value.get(content_key)
    calls = next((value[name] for name in ("tool_calls", "function_call") if not is_blank(value.get(name))), None)
    other_fields = {name: item for name, item in value.items() if name not in ("tool_calls", "function_call", "tools")}
    if role in ("function_call", "tool_call"):  # the content is the calls
        calls, content = content or "", ""
    elif role in (*TOOL_ROLES, "tool_response"):  # a result
        has_text_parts = isinstance(content, list) and "'type': 'text'" in str(content)
        if isinstance(content, str) or has_text_parts:
            return {"role": "tool", "content": parse_content(content, source, field)}
        return {"role": "tool", "content": json.dumps(content, ensure_ascii=False, default=str)}
    if calls is None:
        if value.get("tools") is None:
            return None
        # An ordinary message that lists tools.
        message = parse_message(other_fields, source, field) | {"tools": "[]"}
        return with_tool_column([message], value, source)[0]

    # An answer with calls.
    try:
        text = with_calls(parse_content(content, source, f"{field}.{content_key}"), calls_in(calls))
    except json.JSONDecodeError as error:  # training skips the row, and a reward marks the call as wrong
        text = with_calls(parse_content(content, source, f"{field}.{content_key}"), [Call(UNREADABLE, error.doc)])
    except ValueError, RecursionError:
        raise_field_error(source, field, describe_value(calls), 'calls with "name" and "arguments"')
    return parse_message(other_fields | {role_key: "assistant", content_key: text}, source, field) | {"tools": "[]"}


def with_tool_column(messages: list[Message], columns: dict[str, Any], source: str) -> list[Message]:
    """Attach the tool schemas from the row's ``tools`` or ``functions`` column to a conversation, if there are any."""
    name = "functions" if is_blank(columns.get("tools")) else "tools"
    if is_blank(value := columns.get(name)) or not messages:
        return messages
    try:
        messages = with_tools(messages, objects_in(value))
    except ValueError, RecursionError:
        raise_field_error(source, name, describe_value(value), 'a list of tools with "name" and "parameters"')
    require_string(messages[0]["tools"], source, name)
    return messages


def with_settings_column(messages: list[Message], columns: dict[str, Any], source: str) -> list[Message]:
    """Attach the row's ``chat_template_kwargs`` column to the first message of a conversation."""
    if is_blank(value := columns.get(SETTINGS_KEY)) and not isinstance(value, dict):
        return messages
    settings = parse_settings(value, f'{source}: field "{SETTINGS_KEY}"') if messages else {}
    return [messages[0] | {SETTINGS_KEY: json.dumps(settings, default=str)}, *messages[1:]] if settings else messages


def _has_loss(message: dict[str, Any], role: str, source: str, field: str) -> bool:
    """Whether the flags in a message, such as ``"train": false``, leave its loss enabled."""
    for key in PARTIAL_LOSS_KEYS:
        if message.get(key) is not None:
            expected = "none (a turn is trained on as a whole, or not at all)"
            raise_field_error(source, f"{field}.{key}", describe_value(message[key]), expected)
    flag_keys = [key for key in LOSS_KEYS if message.get(key) is not None]
    flags = [parse_flag(message[key], source, f"{field}.{key}", role) for key in flag_keys]
    return all(flags) and message.get("masked") is not True  # torchtune's key has the opposite meaning


def parse_flag(value: object, source: str, field: str, role: str) -> bool:
    """Parse the flag that enables the loss of a turn: true or 1, false or 0; only assistant turns can have a loss."""
    if not isinstance(value, bool | int | float) or value not in (0, 1):
        expected = "true or false (or 1 or 0): turns are trained on as a whole, or not at all"
        raise_field_error(source, field, describe_value(value), expected)
    if value and role != "assistant" and not field.endswith("weight"):  # files often have a weight of 1 on every turn
        expected = "false or none (only the assistant's turns are trained on)"
        raise_field_error(source, field, f"{describe_value(value)} on a {role} turn", expected)
    return bool(value)


def with_loss_flags(messages: list[Message], flags: list[Any], source: str, field: str) -> list[Message]:
    """Apply a column of flags to messages: one flag per message, or one per assistant turn."""
    answers = [i for i, message in enumerate(messages) if message["role"] == "assistant"]
    if len(flags) not in (len(messages), len(answers)):
        expected = f"{len(messages)}, one per message, or {len(answers)}, one per assistant turn"
        raise_field_error(source, field, f"{len(flags)} flags", expected)
    indices = answers if len(flags) == len(answers) else range(len(messages))
    messages = [*messages]
    for number, (flag, i) in enumerate(zip(flags, indices, strict=True)):
        if not parse_flag(flag, source, f"{field}[{number}]", messages[i]["role"]):
            messages[i] = messages[i] | {_NO_LOSS: "true"}
    return messages


def pop_loss_flags(messages: list[Message]) -> tuple[list[Message], frozenset[int]]:
    """Return the messages without flags, and the indices of the assistant turns without a loss."""
    no_loss = frozenset(
        i for i, message in enumerate(messages) if _NO_LOSS in message and message["role"] == "assistant"
    )
    return [{key: value for key, value in message.items() if key != _NO_LOSS} for message in messages], no_loss


def parse_role(value: object, source: str, field: str) -> str:
    """Normalise a role to "system", "user" or "assistant"."""
    name = require_string(value, source, field).strip().lower()
    if name in ROLES:
        return ROLES[name]
    if name in TOOL_ROLES:
        raise_field_error(source, field, f'"{name}"', "system, user or assistant (not supported)")
    close_matches = difflib.get_close_matches(name, ROLES, n=1)
    hint = f' (did you mean "{close_matches[0]}"?)' if close_matches else ""
    raise_field_error(source, field, describe_value(name), f"one of {', '.join(ROLES)}{hint}")


def parse_content(value: object, source: str, field: str) -> str:
    """Return the text of a message, "" for null; text parts are concatenated, as chat templates do."""
    if isinstance(value, list):
        return "".join(_text_part(part, source, f"{field}[{i}]") for i, part in enumerate(value))
    return "" if value is None else require_string(value, source, field)


def _text_part(part: Any, source: str, field: str) -> str:
    if not isinstance(part, dict):
        raise_field_error(source, field, type_name(part), 'a part like {"type": "text", "text": "..."}')
    if part.get("type") != "text":
        expected = '"text" (images and audio are not supported)'
        raise_field_error(source, f"{field}.type", describe_value(part.get("type")), expected)
    return require_string(part.get("text"), source, f"{field}.text")


def with_system(messages: list[Message], value: object, source: str, field: str) -> list[Message]:
    """Prepend the text of a system column to ``messages``, if there is any."""
    text = "" if value is None else require_string(value, source, field)
    if not text.strip():
        return messages
    if messages and messages[0]["role"] == "system":
        if messages[0]["content"] != text:
            raise_field_error(source, field, "a second system text", "the same text as the system message, or none")
        return messages
    return [{"role": "system", "content": text}, *messages]
