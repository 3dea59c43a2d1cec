"""Recognise a raw row by its columns and convert it to a ``Row``.

``raft.data.rows`` lists the known sets of columns. A row with an invalid *structure* is a ``UserError`` that names
the field. A valid row with *nothing to train on* is skipped and counted by reason. For example, nine of Anthropic's
2,012 harmless-base test pairs are skipped.
"""

import math
import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from raft.core.errors import UserError
from raft.core.text_files import type_name
from raft.data.chat.tool_calls import split_calls, uses_tools
from raft.data.dialects import with_openai_messages
from raft.data.messages import (
    FLAG_COLUMNS,
    JSON_REMEDY,
    UNSUPPORTED_COLUMNS,
    Message,
    assistant,
    changed,
    check_encodable,
    check_text_only,
    describe_value,
    parse_markup,
    parse_messages,
    parse_prompt,
    parse_reply,
    quote,
    raise_field_error,
    string,
    take_flags,
    user,
    with_flags,
    with_settings_column,
    with_system,
    with_tool_column,
)
from raft.data.rows import PAIR_PROMPTS, ColumnFormat, Row, Tally, check_pair_is_complete, describe_unknown, format_of
from raft.data.tokens.prefix_tree import common_prefix_length

LMFLOW_TYPES = ("text_only", "text2text", "conversation", "paired_conversation", "paired_text_to_text")

_PAIR_TOKENS = ("chosen_tokens", "rejected_tokens")
# Reference answers, which reward functions receive unchanged when a conversation is used as a prompt.
_REFERENCE_COLUMNS = {"answer", "output", "completion", "response"}
_MODIFIERS = {"system", "system_prompt", "margin", "response_tokens", *_PAIR_TOKENS, *UNSUPPORTED_COLUMNS}
# Columns that label a response as good or bad: TRL (label), LLaMA-Factory (kto_tag), others.
_QUALITY_COLUMNS = ("label", "kto_tag", "desirable", "is_desirable")
# Words in the names of columns that describe a pair, as opposed to its prompt.
_METADATA = re.compile(
    r"(^|[_\W])(id|idx|index|uuid|hash|name|source|origin|dataset|subset|split|category|tag|label|type|task|topic|domain|"
    r"lang|language|locale|model|generator|annotator|worker|url|link|license|date|time|timestamp|version|rationale|"
    r"reason|feedback|comment|critique|explanation|rating|score|rank|margin|chosen|rejected|system|prompt_id)s?($|[_\W])"
)
_INSTRUCTION_PARTS = {"input", "context", "history"}


def instances_of(raw: object, source: str) -> list[tuple[object, str]]:
    """Return the rows in a raw JSON value with their locations: the value itself, or LMFlow's ``instances``."""
    if isinstance(raw, dict) and raw.get("instances") is not None:
        declared_type, instances = raw.get("type"), raw["instances"]
        if declared_type is not None and declared_type not in LMFLOW_TYPES:
            raise_field_error(source, "type", describe_value(declared_type), f"one of {', '.join(LMFLOW_TYPES)}")
        if not isinstance(instances, list):
            raise_field_error(source, "instances", type_name(instances), "a list of objects")
        return [(instance, f"{source}[{i}]") for i, instance in enumerate(instances)]
    return [(raw, source)]


def parse_row(raw: object, source: str, skipped: Tally | None = None, *, has_added_nulls: bool = False) -> list[Row]:
    """Parse a raw JSON value into its rows: see :func:`instances_of`.

    Rows without anything to train on are counted in ``skipped`` by reason. An invalid row is a ``UserError`` naming
    source and field. ``has_added_nulls``: the row comes from Arrow, which adds missing keys as null.
    """
    rows = []
    for item, location in instances_of(raw, source):
        try:
            rows.append(_parse(item, location, has_added_nulls))
        except SkipRow as skip:
            if skipped is not None:
                skipped.add(str(skip), location)
    return rows


def _parse(raw: object, source: str, has_added_nulls: bool) -> Row:
    if not isinstance(raw, dict):
        raise UserError(f"{source}: found {type_name(raw)}, expected a JSON object")
    columns = {key: value for key, value in raw.items() if value is not None}
    if raw and not columns:
        raise SkipRow("empty row")
    layout = format_of(frozenset(columns))
    is_pair = layout is not None and len(layout.replies) == 2
    if not is_pair:
        check_pair_is_complete(raw, source)
    if layout is None:
        raise UserError(f"{source}: {describe_unknown(raw)}")
    if not is_pair and layout.prompt and columns[layout.prompt] == []:
        raise SkipRow(SKIPPED_EMPTY_PROMPT)

    tidy = with_openai_messages(columns, layout.columns, source, has_added_nulls=has_added_nulls)
    if is_pair:
        row = _parse_preference(layout, tidy, source)
    elif layout.prompt == "text":
        row = _text(tidy, source)
    else:
        row = _parse_reply_or_prompt(layout, tidy, source)
    # Reward functions get the columns as the file has them.
    return changed(row, extra={name: columns.get(name, value) for name, value in row.extra.items()})


def _text(columns: dict[str, Any], source: str) -> Row:
    """Parse a text column: a document, or a dialogue with markup."""
    text = string(columns.pop("text"), source, "text")
    check_encodable(columns, source)
    turns = parse_markup(text)
    if turns is not None:
        check_text_only(columns, source)
        turns = _with_system_column(turns, columns, source)
        return replace(_conversation(turns, source, columns), is_dialogue=True, columns=("text",))
    if not text.strip():
        raise SkipRow("empty text")
    return Row(source, text=text, extra=columns, columns=("text",))


def _parse_reply_or_prompt(layout: ColumnFormat, columns: dict[str, Any], source: str) -> Row:
    check_text_only(columns, source)
    messages = _prompt(layout, columns, source)
    tokens = error = None
    is_dialogue = layout.prompt in ("messages", "conversations")
    may_have_prefill = not is_dialogue and isinstance(columns.get(str(layout.prompt)), list)
    roles = [message["role"] for message in messages[-2:]]
    prefill = messages[-1]["content"] if may_have_prefill and roles == ["user", "assistant"] else ""
    if layout.replies:
        name = layout.replies[0]
        if _is_reference(columns[name]):
            problem = f'{source}: field "{name}": found {type_name(columns[name])}'
            error = f"{problem}, expected a string, a message or a list of messages"
            if isinstance(columns[name], list | dict):
                error += f". {JSON_REMEDY}"
        else:
            messages = parse_reply(columns[name], source, name, messages, is_marked_up=_is_markup(layout, columns))
            tokens = _token_ids(columns, "response_tokens", source)
    for name in FLAG_COLUMNS:
        flags = columns.get(name)
        if flags is False or isinstance(flags, list):
            messages = with_flags(messages, flags or [False] * len(messages), source, name)
    messages = _with_system_column(messages, columns, source)
    row = _conversation(messages, source, _extra_columns(layout, columns, source), tokens)
    return changed(
        row,
        columns=layout.columns,
        is_dialogue=is_dialogue,
        is_unwanted=_is_unwanted(columns, has_reply=bool(layout.replies)),
        reply_error=error,
        prefill="" if uses_tools(messages) and split_calls(prefill)[1] else prefill,
    )


def _is_reference(value: object) -> bool:
    """Whether a reply column holds a reference answer for a reward function, not a text, message or messages."""
    if isinstance(value, list):
        return not (value and all(isinstance(item, dict) for item in value))
    if isinstance(value, dict):
        return not {"role", "from", "content", "value", "messages", "conversations"}.intersection(value)
    return not isinstance(value, str)


def _is_unwanted(columns: dict[str, Any], *, has_reply: bool) -> bool:
    """Whether a row's response is labelled as bad: by false, or by 0 if the row has a separate reply column."""
    flags = [columns[name] for name in _QUALITY_COLUMNS if name in columns]
    return any(str(flag).lower() == "false" or (has_reply and flag == 0) for flag in flags)


def _conversation(
    messages: list[Message], source: str, extra: dict[str, Any], tokens: tuple[int, ...] | None = None
) -> Row:
    """Build a conversation, or a prompt if the last assistant turn is missing or empty (unless it was sampled)."""
    last = messages[-1] if messages else user("")
    if last["role"] == "assistant" and not last["content"].strip() and not tokens:
        messages = messages[:-1]
    elif messages[-2:-1] and messages[-2]["role"] == "assistant" and not last["content"].strip():
        messages = messages[:-1]  # an empty turn after the last answer
    questions = [message["content"] for message in messages if message["role"] == "user"]
    if not questions:
        raise SkipRow("no user turn")
    if not questions[-1].strip():
        raise SkipRow(SKIPPED_EMPTY_PROMPT)
    if messages[-1]["role"] == "system":
        raise UserError(f"{source}: found a system turn at the end of a conversation, expected it at the start")
    messages, no_loss = take_flags(messages)
    return Row(source, messages=tuple(messages), response_tokens=tokens, extra=extra, no_loss=no_loss)


def _parse_preference(layout: ColumnFormat, columns: dict[str, Any], source: str) -> Row:
    check_text_only(columns, source)
    better, worse = (columns[name] for name in layout.replies)
    if layout.prompt is None and isinstance(better, str) and isinstance(worse, str):
        texts = [string(columns[name], source, name) for name in layout.replies]
        if any(parse_markup(text) is None for text in texts):
            _check_no_unknown_prompt(columns, layout.replies, source)
        prompt, better, worse = split_common_words(*texts)
    else:
        prompt = [] if layout.prompt is None else _prompt(layout, columns, source)
    is_marked_up = _is_markup(layout, columns)
    dialogues = []
    for name, value in zip(layout.replies, (better, worse), strict=True):
        # Some files repeat the prompt in each reply, others do not.
        turns = parse_reply(value, source, name, prompt, is_marked_up=is_marked_up, is_candidate=True)
        dialogues.append(take_flags(_with_system_column(turns, columns, source))[0])
    branches = take_branches(dialogues)
    messages, chosen, rejected = split_common_turns(*dialogues, has_branches=any(branches))
    margin = _parse_margin(columns.get("margin"), source)
    extra = _extra_columns(layout, columns, source)
    tokens: dict[str, Any] = {name: _token_ids(columns, name, source) for name in _PAIR_TOKENS}
    return Row(
        source, tuple(messages), chosen=chosen, rejected=rejected, margin=margin, extra=extra, columns=layout.columns,
        branches=branches, **tokens,
    )  # fmt: skip


def _check_no_unknown_prompt(columns: dict[str, Any], replies: Sequence[str], source: str) -> None:
    """Raise UserError for a prompt in an unknown column, instead of using the replies' common words as the prompt."""
    for name, value in columns.items():
        is_text = (isinstance(value, str) and value.strip()) or (isinstance(value, list) and _is_messages(value))
        if is_text and name not in replies and not _METADATA.search(name.lower()):
            raise UserError(
                f"{source}: found the column {quote(name)} next to {quote(replies[0])} and {quote(replies[1])}, "
                f"expected the prompt in one of {', '.join(PAIR_PROMPTS)}. Rename the column, or "
                "remove it if both replies start with their prompt."
            )


def _is_messages(value: list[Any]) -> bool:
    return bool(value) and all(isinstance(item, dict) and ("content" in item or "value" in item) for item in value)


def _prompt(layout: ColumnFormat, columns: dict[str, Any], source: str) -> list[Message]:
    name = layout.prompt
    assert name is not None
    value = columns[name]
    if name in ("messages", "conversations"):
        return parse_messages(value, source, name)
    if name == "instruction":
        return _parse_instruction(columns, source)
    if name == "context" and isinstance(value, list) and value and isinstance(value[0], str):
        texts = [string(text, source, f"context[{i}]") for i, text in enumerate(value)]
        # Turns without roles alternate, and the replies answer the last one.
        return [(assistant if (len(texts) - i) % 2 == 0 else user)(text) for i, text in enumerate(texts)]
    history = columns.get("history")
    is_dialogue = isinstance(value, str) and isinstance(history, list) and all(map(_is_exchange, history))
    return [*(_parse_history(columns, source) if is_dialogue else ()), *parse_prompt(value, source, name)]


def _is_exchange(value: Any) -> bool:
    return isinstance(value, list) and len(value) == 2 and all(isinstance(text, str) for text in value)


def _parse_history(columns: dict[str, Any], source: str) -> list[Message]:
    """Parse the earlier turns of a dialogue: [question, answer] pairs."""
    history = columns.get("history", [])
    if not isinstance(history, list):
        raise_field_error(source, "history", type_name(history), "a list of [question, answer] pairs")
    messages = []
    for i, pair in enumerate(history):
        if not isinstance(pair, (list, tuple)) or len(pair) != 2:
            raise_field_error(source, f"history[{i}]", type_name(pair), "a [question, answer] pair")
        messages.append(user(string(pair[0], source, f"history[{i}][0]")))
        messages.append(assistant(string(pair[1], source, f"history[{i}][1]")))
    return messages


def _parse_instruction(columns: dict[str, Any], source: str) -> list[Message]:
    """Parse Alpaca columns: turns from ``history``, then instruction and input (Dolly: context) on separate lines.

    If the row has both, a context that is not a string becomes an extra column. A different string is an error,
    because it would be lost.
    """
    messages = _parse_history(columns, source)
    text = string(columns.get("input", ""), source, "input")
    context = columns.get("context", "")
    if not text.strip():
        text = string(context, source, "context")
    elif isinstance(context, str) and context.strip() not in ("", text.strip()):
        expected = "one of the two (write both into the input)"
        raise_field_error(source, "context", 'a text in addition to "input"', expected)
    parts = [string(columns["instruction"], source, "instruction"), text]
    return [*messages, user("\n".join(part for part in parts if part.strip()))]


def _is_markup(layout: ColumnFormat, columns: dict[str, Any]) -> bool:
    """Whether the prompt is a dialogue with markup. The reply then starts with a space that must be stripped."""
    prompt = columns.get(layout.prompt) if layout.prompt else None
    return isinstance(prompt, str) and parse_markup(prompt) is not None


def _with_system_column(messages: list[Message], columns: dict[str, Any], source: str) -> list[Message]:
    name = "system" if "system" in columns else "system_prompt"
    messages = with_tool_column(with_system(messages, columns.get(name), source, name), columns, source)
    return with_settings_column(messages, columns, source)


def _extra_columns(layout: ColumnFormat, columns: dict[str, Any], source: str) -> dict[str, Any]:
    used = set(layout.columns) - _REFERENCE_COLUMNS | _MODIFIERS
    if layout.prompt == "instruction":
        used |= {name for name in _INSTRUCTION_PARTS if name != "context" or isinstance(columns.get(name), str)}
    return check_encodable({key: value for key, value in columns.items() if key not in used}, source)


def _parse_margin(value: object, source: str) -> float | None:
    if value is None:
        return None
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        raise_field_error(source, "margin", type_name(value), "a number")
    try:
        margin = float(value)
    except OverflowError:
        margin = math.inf
    if not math.isfinite(margin):
        raise_field_error(source, "margin", str(margin), "a finite number")
    return margin


def _token_ids(columns: dict[str, Any], name: str, source: str) -> tuple[int, ...] | None:
    value = columns.get(name)
    if value is None:
        return None
    if not isinstance(value, list):
        raise_field_error(source, name, type_name(value), "a list of token IDs")
    for i, token in enumerate(value):
        if isinstance(token, bool) or not isinstance(token, int) or token < 0:
            expected = "a token ID (an integer >= 0)"
            raise_field_error(source, f"{name}[{i}]", describe_value(token), expected)
    return tuple(value)


# ----------------------------------------------------------------------------------------------------------------------
# Reasons to skip a row, and the split of a preference pair into its shared prompt and two replies.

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
    """Cut out and return each dialogue's branch: the turns from the first differing answer to just before the last.

    The dialogues are changed in place, so that they differ only in their last answer.
    """
    start = next((i for i, (left, right) in enumerate(zip(*dialogues, strict=False)) if left != right), None)
    role_strings = ["".join(turn["role"][0] for turn in turns[start:]) for turns in dialogues]
    # Each branch must start with an answer (a), and then alternate with a user turn (u) or tool results (t).
    if start is None or not all(re.fullmatch("a((u|t+)a)*(u|t*)", initials) for initials in role_strings):
        return (), ()
    branches = []
    for turns, initials in zip(dialogues, role_strings, strict=True):
        last = start + initials.rindex("a")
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
    num_shared = common_prefix_length([chosen, rejected])
    end = next((i for i in range(num_shared - 1, 0, -1) if chosen[i].isspace()), 0)
    if not chosen[:end].strip():
        raise SkipRow(SKIPPED_NO_COMMON_PROMPT)
    return [user(chosen[:end])], chosen[end:], rejected[end:]
