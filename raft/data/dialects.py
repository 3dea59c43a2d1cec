"""Rewrite raw rows from other tools, spreadsheets and API logs, so that ``raft.data.formats`` can parse them.

:func:`standardized` gives a row the standard column names and structure. :func:`with_openai_messages` then converts the
messages in those columns to OpenAI's format.

Capitalised names in comments, such as ShareGPT, Alpaca, LMFlow and LLaMA-Factory, are data sets or training tools with
a format of their own, as is ms-swift. A *reply* is a response column, and ``source`` is a row's location for errors.
``parse_nested`` parses a list or an object that is stored as a string, and returns any other value unchanged.
"""

import re
from collections.abc import Callable, Collection
from contextlib import suppress
from decimal import Decimal
from typing import Any, TypeGuard

from raft.core.errors import UserError
from raft.data.cells import NEVER_TEXT_COLUMNS, ROLE_KEY, ColumnTest, messages_in
from raft.data.chat.json_schema import properties_of, resolved
from raft.data.chat.thoughts import REASONING_KEYS, THINK, leading_thoughts, with_thoughts
from raft.data.chat.tool_calls import decoded_schema, objects_in
from raft.data.expected_calls import ARGUMENT_KEYS, without_added_nulls
from raft.data.messages import (
    LOSS_FLAG_COLUMNS,
    LOSS_KEYS,
    ROLES,
    assistant,
    content_key_of,
    is_blank,
    is_plain_message,
    parse_markup,
    raise_field_error,
    role_of,
    speaker,
    user,
)
from raft.data.nested_values import parse_nested, without_nulls
from raft.data.rows import (
    CHOICE_COLUMNS,
    DIALOGUE_COLUMNS,
    KNOWN_COLUMNS,
    PAIR_PROMPT_COLUMNS,
    PAIR_REPLY_COLUMNS,
    REPLY_COLUMNS,
    Columns,
    format_of,
    plain_name,
)

_MESSAGES_START = re.compile(r"""\s*\[?\s*\{\s*['"](role|from|content|value)['"]\s*:""")  # such as [{"role":
_OPENAI_REQUEST_START = re.compile(r"""\s*\{\s*['"](messages|tools|parallel_tool_calls)['"]""")
_CALL_ROLES = ("tool_call", "function_call")
_RESULT_ROLES = ("tool", "function", "tool_response", "ipython")
_MODEL_ROLES = ("assistant", "gpt")
_THREAD_KEYS = {"parent_id", "message_id", "message_tree_id", "conversation_id"}

_SYNONYMS = {
    "conversation": "messages",
    "problem": "question",
    **{f"{side}_{kind}": side for side in ("chosen", "rejected") for kind in ("messages", "response")},
}
_OPENAI_SIDES = {"preferred_output": "chosen", "non_preferred_output": "rejected"}


def standardized(
    raw: Columns, source: str, *, trains: bool, parses_tool_messages: ColumnTest
) -> tuple[Columns, dict[str, str]]:
    """Rewrite a row with the standard column names and structure, such as ``Problem`` -> ``question``.

    Args:
        trains: whether a reply is a text to train on, not a reference answer.
        parses_tool_messages: whether a string in a column is also parsed if its messages have tool calls or results.

    Returns:
        The row, and a map from the new name of each renamed column to its name in the file.
    """
    row: Columns = {key: None if _is_nan(value) else value for key, value in raw.items()}
    origins: dict[str, str] = {}

    def rename(old: str, new: str) -> None:
        row[new], origins[new] = row.pop(old), origins.pop(old, old)

    # Each step changes `row` in place.
    _standardize_names(row, rename, source)
    _parse_text_columns(row, source, parses_tool_messages)
    for name in (*DIALOGUE_COLUMNS, "prompt", *PAIR_REPLY_COLUMNS, *(REPLY_COLUMNS if trains else ())):
        if isinstance(row.get(name), list):
            row[name] = [message for turn in row[name] for message in _messages_of(turn, parses_tool_messages(name))]
    if not _has_prompt(row) and isinstance(turns := parse_nested(row.get("turns")), list) and turns:
        row["prompt"] = turns[0]  # MT-bench: later questions need answers that the file does not have
    if _prompt_includes_output(row):  # it would give the answer away, so the column instruction becomes the prompt
        rename("prompt", "full_text")
    _standardize_reply(row, rename, trains=trains, has_renamed_rejected="rejected" in origins)
    if trains:
        _stringify_replies(row, source)
    return row, origins


def _standardize_names(row: Columns, rename: Callable[[str, str], None], source: str) -> None:
    """Rename other spellings of known columns, the columns of OpenAI's preference pairs, and synonyms."""
    for key in [*row]:
        name = plain_name(str(key))
        if name != key and name in KNOWN_COLUMNS and is_missing(row.get(name)):
            rename(key, name)
    openai_sides = {_OPENAI_SIDES[plain_name(str(key))]: key for key in row if plain_name(str(key)) in _OPENAI_SIDES}
    if len(openai_sides) == 2 and "input" in row and not format_of(row):
        rename("input", "prompt")
        row |= _openai_input(row["prompt"], source)
        for new, old in openai_sides.items():
            rename(old, new)
    for old, new in _SYNONYMS.items():
        if row.get(old) is not None and row.get(new) is None and (new in PAIR_REPLY_COLUMNS or not _has_prompt(row)):
            rename(old, new)


def _standardize_reply(
    row: Columns, rename: Callable[[str, str], None], *, trains: bool, has_renamed_rejected: bool
) -> None:
    """Move a row's reply to a column where the parser finds it, in place.

    Args:
        has_renamed_rejected: whether ``rejected`` had another name in the file, such as ``rejected_response``.
    """
    dialogue_column = next((name for name in DIALOGUE_COLUMNS if isinstance(row.get(name), list) and row[name]), None)
    ends_with_answer = dialogue_column is not None and role_of(row[dialogue_column][-1]) == "assistant"
    reply_column = next((name for name in (*REPLY_COLUMNS, "solution") if not is_missing(row.get(name))), None)
    if has_renamed_rejected and row.get("chosen") is None:  # ms-swift: the ordinary answer is the chosen one
        if dialogue_column and ends_with_answer:
            row[dialogue_column], row["chosen"] = row[dialogue_column][:-1], row[dialogue_column][-1]
        elif reply_column:
            rename(reply_column, "chosen")
    elif dialogue_column and ends_with_answer and len(row[dialogue_column]) == 1:  # an answer alone is a plain text
        (message,) = row.pop(dialogue_column)
        row["text"] = message.get("content") or message.get("value") or ""
    elif reply_column and (trains or reply_column in ("response", "completion")) and not ends_with_answer:
        layout = format_of(row)
        # The known formats find a prompt but not this reply, as for the columns question and solution.
        if layout and not layout.replies and layout.prompt != "text":
            if dialogue_column:
                rename(dialogue_column, "prompt")
            rename(reply_column, "response")


def _parse_text_columns(row: Columns, source: str, parses_tool_messages: ColumnTest) -> None:
    """Parse the strings that stand for messages, lists or numbers, in place. Even JSON files may have such strings."""
    for name in NEVER_TEXT_COLUMNS:
        if isinstance(text := row.get(name), str):
            row[name] = parse_nested(text) if text.strip() else None
    for name in ("tools", "functions"):  # only in Python's syntax; JSON stays text for rewards that parse it
        if isinstance(text := row.get(name), str) and re.match(r"\s*\[\s*\{?'", text):
            row[name] = parse_nested(text)
    if isinstance(row.get("margin"), str):
        with suppress(ValueError):
            row["margin"] = float(row["margin"])
    for name in ("prompt", "text", "input", *PAIR_REPLY_COLUMNS, *REPLY_COLUMNS):
        if not isinstance(text := row.get(name), str):
            continue
        if "\r\n" in text and parse_markup(unix_text := text.replace("\r\n", "\n")):
            row[name] = unix_text
        elif name not in ("text", "input") and text.lstrip().startswith(("[", "{")) and ROLE_KEY.search(text):
            row[name] = _text_or_messages(name, row, source, parses_tool_messages(name))


def _text_or_messages(name: str, row: Columns, source: str, parses_tool_messages: bool) -> Any:
    """Parse a string cell as messages if it clearly holds some; otherwise return the string."""
    text = row[name]
    start = _MESSAGES_START.match(text)
    value = parse_nested(text)

    # A plain question may ask for a conversation in JSON, so the response to such a question stays a string.
    may_be_text = name in REPLY_COLUMNS and not isinstance(row.get("prompt"), list)
    are_plain_messages = start and all(map(role_of, value if isinstance(value, list) else [value]))
    if (turns := messages_in(value)) and (parses_tool_messages or are_plain_messages):
        is_reply = isinstance(value, list) and ROLES.get(speaker(turns[0])) == "assistant"
        return turns if is_reply or not may_be_text else text

    # LMFlow stores each side of a pair as {"messages": [...]}.
    is_lmflow_side = name in PAIR_REPLY_COLUMNS and isinstance(value, dict) and "prompt" not in row
    if parses_tool_messages and is_lmflow_side:
        return value if messages_in(value.get("messages")) else text

    is_unparsed = value is text
    looks_like_list = start and "[" in start[0] and re.search(r"""['"](role|from)['"]""", text)
    if is_unparsed and looks_like_list and not may_be_text:
        raise_field_error(source, name, "messages as text that cannot be parsed (truncated?)", "a complete list")
    return text


def _openai_input(value: Any, source: str) -> Columns:
    """Return prompt and tools from the ``input`` of OpenAI's preference fine-tuning; nothing for a plain prompt."""
    if isinstance(request := parse_nested(value), dict) and "messages" in request:
        return {"prompt": request["messages"], "tools": request.get("tools") or None}
    if isinstance(value, str) and _OPENAI_REQUEST_START.match(value):
        raise_field_error(source, "input", "messages as text that cannot be parsed (truncated?)", "an object")
    return {}


def _messages_of(turn: Any, parses_tool_messages: bool) -> list[Any]:
    """Return the messages that one item of a conversation stands for.

    An exchange such as ``{"human": ..., "assistant": ...}`` gives several. In a single message, the keys
    ``loss_weight`` and ``value`` of LLaMA-Factory v1 are copied to ``weight`` and ``text``.
    """
    if isinstance(turn, str) and isinstance(parsed := parse_nested(turn), dict) and "role" in parsed:
        # `datasets` saves a list of its Json type as one string per message.
        turn = parsed if parses_tool_messages or str(parsed["role"]) in ROLES else turn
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
    choices = next((parse_nested(row[name]) for name in CHOICE_COLUMNS if not is_missing(row.get(name))), None)
    layout = format_of(row)
    for name in layout.replies if layout else ():
        value = row[name]
        if type(value) in (int, float, Decimal, bool):
            row[name] = str(value).removesuffix(".0")
        if not isinstance(choices, list):
            continue
        may_be_index = row[name] in [*map(str, range(len(choices) + 1))]
        is_text_of_choice = type(value) is not int and row[name] in map(str, choices)
        if may_be_index and not is_text_of_choice:
            raise_field_error(source, name, f"the index {value}", "the letter or the text of the correct choice")


def _prompt_includes_output(row: Columns) -> bool:
    """Whether ``prompt`` is the formatted text of a complete Alpaca row, with its instruction and output."""
    prompt, instruction, output = (str(row.get(name) or "").strip() for name in ("prompt", "instruction", "output"))
    rest = prompt.partition(instruction)[2] if instruction else ""
    return bool(output) and rest.replace(str(row.get("input") or ""), "", 1).endswith(output)


def _has_prompt(row: Columns) -> bool:
    return any(row.get(name) is not None for name in (*PAIR_PROMPT_COLUMNS, "text") if name not in ("context", "user"))


def is_missing(value: object) -> bool:
    """Whether a cell is null, NaN or only white space."""
    return value is None or _is_nan(value) or (isinstance(value, str) and not value.strip())


def _is_nan(value: Any) -> bool:
    return isinstance(value, float) and value != value


def with_openai_messages(
    row: Columns, names: Collection[str], source: str, *, has_added_nulls: bool = False
) -> Columns:
    """Convert a raw row's tools, and the messages in its columns ``names``, to OpenAI's format.

    This also merges turns that were logged in parts, and sorts tool results into the order of their calls.

    Args:
        has_added_nulls: whether the row comes from Arrow: see :func:`_with_restored_arguments`.
    """
    # Plain strings have no messages to convert.
    if "text" in names and isinstance(row["text"], str):
        if "role" in row and row.keys() & _THREAD_KEYS:
            raise UserError(
                f"{source}: found one message of a thread, as in OpenAssistant's files, expected a whole conversation "
                'in each row. Join each thread into a list "messages"'
            )
        return _with_decoded_tools(row)
    if not row.keys() & {"functions", "tools"} and all(isinstance(row[name], str) for name in names):
        return row

    # Convert the tools. Their schemas are needed to restore the arguments of calls.
    is_json_file = bool(re.search(r"\.(json|jsonl|ndjson)\b", source))
    converted_row, schemas = dict(row), list[Columns]()
    for name in ("functions", "tools"):
        if isinstance(row.get(name), list):
            tools = without_nulls(row[name], keep=("default", "const") if is_json_file else ())
            converted_row[name] = [*map(_with_parameters_key, tools)]
        if converted_row.get(name):
            with suppress(ValueError, RecursionError):
                schemas = _decoded_tools(converted_row[name])
    has_flags = any(isinstance(row.get(name), list) for name in LOSS_FLAG_COLUMNS)

    def restored(message: Columns) -> Columns:
        return _with_decoded_tools(_with_restored_arguments(message, schemas, is_json_file, has_added_nulls))

    def converted(value: Any) -> Any:
        """Convert the messages in one column. Invalid values stay unchanged, for the parser to report."""
        if isinstance(value, list) and all(map(is_plain_message, value)):
            return value
        if isinstance(value, dict):  # an object with a list of messages, or a single message
            inner = {key: converted(value[key]) for key in DIALOGUE_COLUMNS if isinstance(value.get(key), list)}
            return value | inner if inner else restored(_with_reasoning_in_content(value))
        if not (_is_list_of_objects(value) and all("role" in item or "from" in item for item in value)):
            return value
        messages = [_with_reasoning_in_content(part) for message in value for part in _as_openai_messages(message)]
        if not has_flags:  # a column with one flag per message would no longer line up
            messages = _merge_split_turns(messages)
        return _sort_tool_results([*map(restored, messages)])

    return _with_decoded_tools(converted_row) | {name: converted(row[name]) for name in names}


def _decoded_tools(value: Any) -> list[Columns]:
    return [*map(decoded_schema, objects_in(value))]


def _with_decoded_tools(row_or_message: Columns) -> Columns:
    """Parse the parts of a row's or a message's tools that are JSON text. The parser reports invalid tools."""
    decoded = dict(row_or_message)
    for name in ("functions", "tools"):
        if not is_blank(row_or_message.get(name)):
            with suppress(ValueError, RecursionError):
                decoded[name] = _decoded_tools(row_or_message[name])
    return decoded


def _is_list_of_objects(value: Any) -> TypeGuard[list[Columns]]:
    return isinstance(value, list) and bool(value) and all(isinstance(item, dict) for item in value)


def _with_parameters_key(tool: Any) -> Any:
    """Rename Anthropic's ``input_schema`` to ``parameters``."""
    if not isinstance(tool, dict):
        return tool
    return {"parameters" if key == "input_schema" else key: value for key, value in tool.items()}


def _as_openai_messages(message: Columns) -> list[Columns]:
    """Convert the tool calls, results and reasoning of another API's message. Several results give several messages."""
    role, content = speaker(message), message.get(content_key_of(message))
    if role in _CALL_ROLES:  # ShareGPT and ms-swift: the content is the calls
        thoughts, calls = leading_thoughts(content) if isinstance(content, str) else ("", content)
        rest = {key: value for key, value in message.items() if key not in ("from", "value")}
        with suppress(ValueError, RecursionError):
            text = with_thoughts(thoughts, "")
            return [rest | {"role": "assistant", "content": text, "tool_calls": objects_in(calls)}]
    if role == "assistant":  # harmony, the format of gpt-oss: a call has a recipient, and reasoning has a channel
        recipient = message.get("recipient")
        if isinstance(recipient, str) and recipient not in ("", "all", "assistant", "user"):
            call = {"name": recipient.removeprefix("functions."), "arguments": _joined_text(content)}
            return [message | {"content": "", "tool_calls": [call]}]
        if message.get("channel") == "analysis":
            return [message | {"content": "", "thinking": _joined_text(content)}]
    return _from_content_blocks(message, content) if _is_list_of_objects(content) else [message]


def _from_content_blocks(message: Columns, blocks: list[Columns]) -> list[Columns]:
    """Convert the blocks ``tool_call`` of LLaMA-Factory, and ``tool_use`` and ``tool_result`` of Anthropic."""

    def of_type(kind: str) -> list[Columns]:
        return [block for block in blocks if block.get("type") == kind]

    def without(tool_blocks: list[Columns]) -> Columns:
        return message | {"content": [block for block in blocks if block not in tool_blocks] or ""}

    if call_blocks := of_type("tool_call"):
        calls = [parse_nested(block.get("value") or block) for block in call_blocks]
        return [without(call_blocks) | {"tool_calls": message.get("tool_calls") or calls}]
    uses, results = of_type("tool_use"), of_type("tool_result")
    if not (uses or results):
        return [message]
    remainder = without([*uses, *results])
    if uses:
        return [remainder | {"tool_calls": uses}]
    tool_messages = [
        {"role": "tool", "tool_call_id": block.get("tool_use_id"), "content": block.get("content")} for block in results
    ]
    return [*tool_messages, remainder] if remainder["content"] else tool_messages


def _joined_text(content: Any) -> Any:
    return "".join(str(part.get("text")) for part in content) if _is_list_of_objects(content) else content


def _with_reasoning_in_content(message: Columns) -> Columns:
    """Move an answer's reasoning from a field or a content block to the start of its content, in ``<think>`` tags."""
    if speaker(message) not in (*_MODEL_ROLES, "model", "bot"):
        return message
    key, updated = content_key_of(message), dict(message)
    fields = [updated.pop(name) for name in REASONING_KEYS if isinstance(updated.get(name), str)]
    thoughts = [text for text in fields if text.strip()][:1]  # several fields are copies of each other
    content = updated.get(key)
    if _is_list_of_objects(content):
        blocks = [part for part in content if part.get("type") in ("thinking", "reasoning")]
        texts = (part.get("thinking") or part.get("text") for part in blocks)
        thoughts += [text for text in texts if isinstance(text, str)]
        content = updated[key] = [part for part in content if part not in blocks] or ""
    reasoning = "\n".join(thoughts)
    if not reasoning.strip():
        return updated
    if isinstance(content, list):
        updated[key] = [{"type": "text", "text": with_thoughts(reasoning, "")}, *content]
    elif content is None or (isinstance(content, str) and not content.lstrip().startswith(THINK)):
        updated[key] = with_thoughts(reasoning, "") + (content or "")
    return updated


def _is_trained(message: Columns) -> bool:
    """Whether no loss flag, such as ``"train": false``, excludes a message from training."""
    return all(message.get(key) in (None, True) for key in LOSS_KEYS) and message.get("masked") is not True


def _merge_split_turns(messages: list[Columns]) -> list[Columns]:
    """Merge an assistant's thoughts, text and tool calls into one turn if they were logged as separate messages."""
    merged: list[Columns] = []
    for message in messages:
        if merged and (turn := _as_one_turn(merged[-1], message)):
            merged[-1] = turn
        else:
            merged.append(message)
    return merged


def _as_one_turn(first: Columns, second: Columns) -> Columns | None:
    """Join two consecutive messages if the second continues the first one's turn; otherwise return None."""
    are_answers = speaker(first) in _MODEL_ROLES and speaker(second) in _MODEL_ROLES
    if not are_answers or _is_trained(first) != _is_trained(second):
        return None
    first_calls, second_calls = first.get("tool_calls") or [], second.get("tool_calls")
    content = second.get(content_key_of(second))
    if isinstance(first_calls, list) and isinstance(second_calls, list) and second_calls and not content:
        return first | {"tool_calls": [*first_calls, *second_calls]}
    # In gpt-oss's format, the channel "analysis" holds the thoughts for the next message.
    if first.get("channel") == "analysis" and not first_calls and isinstance(text := _joined_text(content), str):
        first_thoughts, _ = leading_thoughts(first["content"])
        second_thoughts, answer = leading_thoughts(text)
        return second | {"content": with_thoughts(f"{first_thoughts}\n{second_thoughts}", answer)}
    return None


def _with_restored_arguments(
    message: Columns, schemas: list[Columns], is_json_file: bool, has_added_nulls: bool
) -> Columns:
    """Undo the changes that Arrow makes to the arguments of a message's tool calls.

    Arrow adds missing keys as null, and turns integers into floats if their field also has floats. Any file may have
    been exported from Arrow, so null arguments are removed, except where the model probably wrote the null:

    * In a JSON file, every argument that the tool declares is kept as it is.
    * A null is kept for an argument that is required and nullable.
    * Unless the row comes directly from Arrow (``has_added_nulls``), a null is kept if it overrides a default.
    """

    def restored(call: Any) -> Any:
        if not isinstance(call, dict):
            return call
        if isinstance(call.get("function"), dict):
            return call | {"function": restored(call["function"])}
        arguments = next((call[key] for key in ARGUMENT_KEYS if call.get(key) is not None), {})
        properties = properties_of(schemas, str(call.get("name")))
        if not isinstance(arguments, dict):
            return call | {"arguments": arguments}
        parameters = next((tool.get("parameters") for tool in schemas if tool["name"] == call.get("name")), None)
        cleaned = without_added_nulls(arguments, resolved(parameters), keeps_overrides=not has_added_nulls)
        restored_arguments = {}
        for key, value in arguments.items():
            if is_json_file and key in properties:
                restored_arguments[key] = value
            elif key in cleaned:
                restored_arguments[key] = _restore_integer(cleaned[key], properties.get(key, {}))
        return call | {"arguments": restored_arguments}

    if isinstance(message.get("function_call"), dict):
        return message | {"function_call": restored(message["function_call"])}
    calls = message.get("tool_calls")
    return message | {"tool_calls": [*map(restored, calls)]} if isinstance(calls, list) else message


def _restore_integer(value: Any, schema: Columns) -> Any:
    is_integer = isinstance(value, float) and value.is_integer() and resolved(schema).types - {"null"} == {"integer"}
    return int(value) if is_integer else value


def _sort_tool_results(messages: list[Columns]) -> list[Columns]:
    """Sort tool results into the order of their calls, by ID. Calls without a result move to the end of their turn."""
    for i, message in enumerate(messages):
        calls = message.get("tool_calls")
        if not (isinstance(calls, list) and all(isinstance(call, dict) for call in calls)):
            continue
        end = next((j for j in range(i + 1, len(messages)) if speaker(messages[j]) not in _RESULT_ROLES), len(messages))
        results = {str(result.get("tool_call_id")): result for result in messages[i + 1 : end]}
        ids = [str(call.get("id")) for call in calls]
        ids_are_unique = len({*ids}) == len(ids) and len(results) == end - i - 1
        each_result_has_call = results.keys() <= {*ids} - {"None"}  # "None" is a missing ID
        if ids_are_unique and each_result_has_call:
            messages[i] = message | {"tool_calls": sorted(calls, key=lambda call: str(call.get("id")) not in results)}
            messages[i + 1 : end] = [results[call_id] for call_id in ids if call_id in results]
    return messages
