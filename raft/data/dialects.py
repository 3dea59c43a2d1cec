"""Rewrite raw rows from other tools, spreadsheets and API logs, so that ``raft.data.formats`` can parse them.

:func:`standardized` gives a row the standard column names and structure. :func:`with_openai_messages` then converts the
messages in those columns to OpenAI's format.

Capitalised names in comments, such as ShareGPT, Alpaca, LMFlow and LLaMA-Factory, are data sets or training tools with
a format of their own, as is ms-swift. ``source`` is a row's location for errors.

A *reply* is a column with a response, and an *answer* is an assistant turn within a list of messages.
``parse_nested`` parses a list or an object that is stored as a string, and returns any other value unchanged.
"""

import re
from collections.abc import Callable, Collection
from contextlib import suppress
from decimal import Decimal
from functools import partial
from typing import Any, TypeGuard

from raft.core.errors import UserError
from raft.data.cells import NEVER_TEXT_COLUMNS, ROLE_KEY, messages_in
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
    raw: Columns, source: str, *, is_for_training: bool, user_code_test: Callable[[str], bool]
) -> tuple[Columns, dict[str, str]]:
    """Rewrite a row with the standard column names and structure, such as ``Problem`` -> ``question``.

    Args:
        is_for_training: whether a reply is a text to train on. Otherwise it is a reference that a reward checks.
        user_code_test: a function that tells whether a column is a reference that the user's own reward code reads.
            There, a string that spells tool calls or results stays a string, because that code may parse it itself.

    Returns:
        The row, and a map from the new name of each renamed column to its name in the file.
    """
    row: Columns = {key: None if _is_nan(value) else value for key, value in raw.items()}
    origins: dict[str, str] = {}

    def rename(old: str, new: str) -> None:
        row[new], origins[new] = row.pop(old), origins.pop(old, old)

    # Each step changes `row` in place.
    _standardize_names(row, rename, source)
    _parse_text_columns(row, source, user_code_test)
    for name in (*DIALOGUE_COLUMNS, "prompt", *PAIR_REPLY_COLUMNS, *(REPLY_COLUMNS if is_for_training else ())):
        if isinstance(row.get(name), list):
            row[name] = [message for turn in row[name] for message in _messages_of(turn)]
    if not _has_prompt(row) and isinstance(turns := parse_nested(row.get("turns")), list) and turns:
        row["prompt"] = turns[0]  # MT-bench: later questions need answers that the file does not have
    if _prompt_includes_output(row):  # hide that column, so that the parser takes `instruction` as the prompt
        rename("prompt", "full_text")

    # Move the reply to a column where the parser finds it.
    if "rejected" in origins and row.get("chosen") is None:  # ms-swift has rejected_response, but no column chosen
        _move_reply_to_chosen(row, rename)
    elif dialogue_column := _answered_dialogue_column(row):
        _move_lone_answer_to_text(row, dialogue_column)
    else:
        _move_overlooked_reply_to_response(row, rename, is_for_training=is_for_training)
    if is_for_training:
        _stringify_replies(row, source)
    return row, origins


def _standardize_names(row: Columns, rename: Callable[[str, str], None], source: str) -> None:
    """Rename other spellings of known columns, the columns of OpenAI's preference pairs, and synonyms."""
    # Other spellings: "System prompt" -> system_prompt.
    for key in [*row]:
        name = plain_name(str(key))
        if name != key and name in KNOWN_COLUMNS and is_missing(row.get(name)):
            rename(key, name)

    # OpenAI's pairs: input, preferred_output and non_preferred_output -> prompt, chosen and rejected.
    openai_sides = {_OPENAI_SIDES[plain_name(str(key))]: key for key in row if plain_name(str(key)) in _OPENAI_SIDES}
    if len(openai_sides) == 2 and "input" in row and not format_of(row):
        rename("input", "prompt")
        row |= _openai_input(row["prompt"], source)
        for new, old in openai_sides.items():
            rename(old, new)

    # Synonyms: chosen_response -> chosen. A name such as `problem` is renamed only in a row without another prompt.
    for old, new in _SYNONYMS.items():
        if row.get(old) is not None and row.get(new) is None and (new in PAIR_REPLY_COLUMNS or not _has_prompt(row)):
            rename(old, new)


def _dialogue_column(row: Columns) -> str | None:
    """Name the column ``messages`` or ``conversations`` if it has any turns."""
    return next((name for name in DIALOGUE_COLUMNS if isinstance(row.get(name), list) and row[name]), None)


def _answered_dialogue_column(row: Columns) -> str | None:
    """Name the dialogue's column if its last turn is an answer."""
    name = _dialogue_column(row)
    return name if name and role_of(row[name][-1]) == "assistant" else None


def _reply_column(row: Columns) -> str | None:
    return next((name for name in (*REPLY_COLUMNS, "solution") if not is_missing(row.get(name))), None)


def _move_reply_to_chosen(row: Columns, rename: Callable[[str, str], None]) -> None:
    """Complete a pair that has only ``rejected``: the dialogue's last answer, or else the reply, becomes ``chosen``."""
    if dialogue_column := _answered_dialogue_column(row):
        *earlier_turns, answer = row[dialogue_column]
        row[dialogue_column], row["chosen"] = earlier_turns, answer
    elif reply_column := _reply_column(row):
        rename(reply_column, "chosen")


def _move_lone_answer_to_text(row: Columns, dialogue_column: str) -> None:
    """Turn a dialogue that is only one answer, without any question, into a plain text."""
    if len(row[dialogue_column]) == 1:
        (answer,) = row.pop(dialogue_column)
        row["text"] = answer.get("content") or answer.get("value") or ""


def _move_overlooked_reply_to_response(
    row: Columns, rename: Callable[[str, str], None], *, is_for_training: bool
) -> None:
    """Rename a reply that no known format pairs with this prompt: question + solution -> question + response."""
    reply_column = _reply_column(row)
    if reply_column is None:
        return
    if not is_for_training and reply_column not in ("response", "completion"):
        return  # a reference, such as solution, keeps the name by which rewards read it
    layout = format_of(row)
    if layout is None or layout.prompt == "text":
        return  # the row has no prompt to reply to
    if layout.replies:
        return  # the format already includes a reply, as question + answer does
    if dialogue_column := _dialogue_column(row):  # no format has messages + response, but one has prompt + response
        rename(dialogue_column, "prompt")
    rename(reply_column, "response")


def _parse_text_columns(row: Columns, source: str, user_code_test: Callable[[str], bool]) -> None:
    """Parse the strings that stand for messages, lists or numbers, in place. Even JSON files may have such strings."""
    for name in NEVER_TEXT_COLUMNS:
        if isinstance(text := row.get(name), str):
            row[name] = parse_nested(text) if text.strip() else None
    # Tools are parsed only in Python's syntax, "[{'name': ...". JSON stays text, for rewards that parse it themselves.
    for name in ("tools", "functions"):
        if isinstance(text := row.get(name), str) and re.match(r"\s*\[\s*\{?'", text):
            row[name] = parse_nested(text)
    if isinstance(row.get("margin"), str):
        with suppress(ValueError):
            row["margin"] = float(row["margin"])
    for name in ("prompt", "text", "input", *PAIR_REPLY_COLUMNS, *REPLY_COLUMNS):
        if not isinstance(text := row.get(name), str):
            continue
        if "\r\n" in text and parse_markup(unix_text := text.replace("\r\n", "\n")):
            row[name] = unix_text  # a dialogue such as "Human: ... Assistant: ..." with the line breaks of Windows
        elif name not in ("text", "input") and text.lstrip().startswith(("[", "{")) and ROLE_KEY.search(text):
            row[name] = _text_or_messages(name, row, source, is_read_by_user_code=user_code_test(name))


def _text_or_messages(name: str, row: Columns, source: str, *, is_read_by_user_code: bool) -> Any:
    """Parse the string in the column ``name`` if it clearly stands for messages; otherwise return the string."""
    text = row[name]
    value = parse_nested(text)
    # A plain question such as "Write a dialogue as JSON" has a reply that only looks like messages.
    is_reply_to_plain_question = name in REPLY_COLUMNS and not isinstance(row.get("prompt"), list)

    # The string cannot be parsed. That is an error if it starts as a list of messages: '[{"role": "user", "cont'.
    if value is text:
        if _starts_as_message_list(text) and not is_reply_to_plain_question:
            raise_field_error(source, name, "messages as text that cannot be parsed (truncated?)", "a complete list")
        return text

    # The string is one message, or a list of messages.
    if messages := messages_in(value):
        if is_read_by_user_code and not _spells_plain_messages(text, value):
            return text
        if is_reply_to_plain_question:  # only '[{"role": "assistant", ...}]' is a reply in the form of messages
            starts_with_answer = isinstance(value, list) and ROLES.get(speaker(messages[0])) == "assistant"
            return messages if starts_with_answer else text
        return messages

    # The string is one side of a pair, as LMFlow stores it: '{"messages": [...]}', which includes the prompt.
    if name in PAIR_REPLY_COLUMNS and isinstance(value, dict) and "prompt" not in row:
        return value if messages_in(value.get("messages")) else text
    return text


def _starts_as_message_list(text: str) -> bool:
    start = _MESSAGES_START.match(text)
    return bool(start and "[" in start[0] and re.search(r"""['"](role|from)['"]""", text))


def _spells_plain_messages(text: str, value: Any) -> bool:
    """Whether ``text``, which parses as ``value``, has only system, user and assistant messages with a content."""
    messages = value if isinstance(value, list) else [value]
    return bool(_MESSAGES_START.match(text)) and all(map(role_of, messages))


def _openai_input(value: Any, source: str) -> Columns:
    """Return prompt and tools from the ``input`` of OpenAI's preference fine-tuning; nothing for a plain prompt."""
    if isinstance(request := parse_nested(value), dict) and "messages" in request:
        return {"prompt": request["messages"], "tools": request.get("tools") or None}
    if isinstance(value, str) and _OPENAI_REQUEST_START.match(value):
        raise_field_error(source, "input", "messages as text that cannot be parsed (truncated?)", "an object")
    return {}


def _messages_of(turn: Any) -> list[Any]:
    """Return the messages that one item of a conversation stands for.

    An exchange such as ``{"human": ..., "assistant": ...}`` gives several. In a single message, the keys
    ``loss_weight`` and ``value`` of LLaMA-Factory v1 are copied to ``weight`` and ``text``.
    """
    if isinstance(turn, str) and isinstance(parsed := parse_nested(turn), dict) and "role" in parsed:
        turn = parsed  # `datasets` saves a list of its Json type as one string per message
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
        # With the choices ["2", "4", "8"], the string "2" is a choice's text, but "1" and the integer 2 are indices.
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
        has_added_nulls: whether the row comes from Arrow: see :func:`_restored_call`.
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

    # Convert the messages. If a column has one loss flag per message, merging messages would misalign the flags.
    may_merge = not any(isinstance(row.get(name), list) for name in LOSS_FLAG_COLUMNS)
    restore_call = partial(_restored_call, schemas=schemas, is_json_file=is_json_file, has_added_nulls=has_added_nulls)
    converted_row = _with_decoded_tools(converted_row)
    return converted_row | {name: _converted_column(row[name], restore_call, may_merge=may_merge) for name in names}


def _converted_column(value: Any, restore_call: Callable[[Any], Any], *, may_merge: bool) -> Any:
    """Convert the messages in one column. Invalid values stay unchanged, for the parser to report."""
    if isinstance(value, dict):
        dialogue_keys = [key for key in DIALOGUE_COLUMNS if isinstance(value.get(key), list)]
        if dialogue_keys:  # {"messages": [...]}
            return value | {
                key: _converted_column(value[key], restore_call, may_merge=may_merge) for key in dialogue_keys
            }
        return _with_restored_calls(_with_reasoning_in_content(value), restore_call)  # a single message

    if not _is_list_of_objects(value) or all(map(is_plain_message, value)):
        return value
    if not all("role" in item or "from" in item for item in value):  # objects, but not messages
        return value
    messages = [_with_reasoning_in_content(part) for message in value for part in _as_openai_messages(message)]
    if may_merge:
        messages = _merge_split_turns(messages)
    return _sort_tool_results([_with_restored_calls(message, restore_call) for message in messages])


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
    # A message with only calls adds them to the turn before it.
    if isinstance(first_calls, list) and isinstance(second_calls, list) and second_calls and not content:
        return first | {"tool_calls": [*first_calls, *second_calls]}
    # In gpt-oss's format, the channel "analysis" holds the thoughts for the next message.
    if first.get("channel") == "analysis" and not first_calls and isinstance(text := _joined_text(content), str):
        first_thoughts, _ = leading_thoughts(first["content"])
        second_thoughts, answer = leading_thoughts(text)
        return second | {"content": with_thoughts(f"{first_thoughts}\n{second_thoughts}", answer)}
    return None


def _with_restored_calls(message: Columns, restore_call: Callable[[Any], Any]) -> Columns:
    """Apply ``restore_call`` to each tool call of a message, and decode the tools that the message lists."""
    if isinstance(message.get("function_call"), dict):
        message = message | {"function_call": restore_call(message["function_call"])}
    elif isinstance(message.get("tool_calls"), list):
        message = message | {"tool_calls": [*map(restore_call, message["tool_calls"])]}
    return _with_decoded_tools(message)


def _restored_call(call: Any, schemas: list[Columns], is_json_file: bool, has_added_nulls: bool) -> Any:
    """Undo the changes that Arrow makes to the arguments of a tool call.

    Arrow adds missing keys as null, and turns integers into floats if their field also has floats. Any file may have
    been exported from Arrow, so null arguments are removed, except where the model probably wrote the null:

    * In a JSON file, every argument that the tool declares is kept as it is.
    * A null is kept for an argument that is required and nullable.
    * Unless the row comes directly from Arrow (``has_added_nulls``), a null is kept if it overrides a default.
    """
    if not isinstance(call, dict):
        return call
    if isinstance(call.get("function"), dict):  # OpenAI wraps a call: {"type": "function", "function": {...}}
        return call | {"function": _restored_call(call["function"], schemas, is_json_file, has_added_nulls)}
    arguments: Any = next((call[key] for key in ARGUMENT_KEYS if call.get(key) is not None), {})
    properties = properties_of(schemas, str(call.get("name")))
    if not isinstance(arguments, dict):  # such as JSON text, which Arrow does not change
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


def _restore_integer(value: Any, schema: Columns) -> Any:
    is_integer = isinstance(value, float) and value.is_integer() and resolved(schema).types - {"null"} == {"integer"}
    return int(value) if is_integer else value


def _sort_tool_results(messages: list[Columns]) -> list[Columns]:
    """Sort tool results into the order of their calls, by ID. Calls without a result move to the end of their turn."""
    for i, message in enumerate(messages):
        calls = message.get("tool_calls")
        if not (isinstance(calls, list) and all(isinstance(call, dict) for call in calls)):
            continue
        # The results of this turn are messages[i + 1 : end].
        end = next((j for j in range(i + 1, len(messages)) if speaker(messages[j]) not in _RESULT_ROLES), len(messages))
        results = {str(result.get("tool_call_id")): result for result in messages[i + 1 : end]}
        ids = [str(call.get("id")) for call in calls]
        ids_are_unique = len({*ids}) == len(ids) and len(results) == end - i - 1
        each_result_has_call = results.keys() <= {*ids} - {"None"}  # "None" is a missing ID
        if ids_are_unique and each_result_has_call:
            messages[i] = message | {"tool_calls": sorted(calls, key=lambda call: str(call.get("id")) not in results)}
            messages[i + 1 : end] = [results[call_id] for call_id in ids if call_id in results]
    return messages
