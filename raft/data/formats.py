"""Recognise a raw row by its columns and convert it to a ``Row``.

``raft.data.rows`` lists the known sets of columns. A row with an invalid *structure* is a ``UserError`` that names
the field. A valid row with *nothing to train on*, such as a pair of identical replies, is skipped and counted.

* A *layout* (``ColumnFormat``) is such a set: a prompt column, and up to two *reply* columns with responses.
* ``source`` is a row's location for errors, such as ``rows.jsonl:12``.
* *Markup* is a dialogue in one string, such as "Human: ... Assistant: ...".
* A *side* is one of the two responses of a pair. If the sides differ in several turns, a side's *branch* is its turns
  between the shared prompt and its last answer.
* A *vote* is a row with two responses and a winner, such as ``response_a``, ``response_b`` and ``winner``. The last
  part of this module, from :class:`VoteColumns` on, converts votes to ``chosen`` and ``rejected``.
"""

import difflib
import math
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import islice
from typing import Any

from raft.core.errors import UserError
from raft.core.text_files import type_name
from raft.data.cells import messages_in, truth_of
from raft.data.chat.tool_calls import split_calls, uses_tools
from raft.data.dialects import with_openai_messages
from raft.data.messages import (
    JSON_REMEDY,
    LOSS_FLAG_COLUMNS,
    UNSUPPORTED_COLUMNS,
    Message,
    assistant,
    check_encodable,
    check_text_only,
    describe_value,
    parse_markup,
    parse_messages,
    parse_prompt,
    parse_reply,
    pop_loss_flags,
    quote,
    raise_field_error,
    require_string,
    role_of,
    user,
    with_loss_flags,
    with_settings_column,
    with_system,
    with_tool_column,
)
from raft.data.nested_values import MAX_NAMED, parse_nested
from raft.data.rows import (
    DIALOGUE_COLUMNS,
    FORMATS,
    PAIR_PROMPT_COLUMNS,
    PROMPT_COLUMNS,
    REPLY_COLUMNS,
    ColumnFormat,
    Columns,
    Row,
    Tally,
    fast_replace,
    format_of,
    plain_name,
)
from raft.data.tokens.prefix_tree import common_prefix_length

LMFLOW_TYPES = ("text_only", "text2text", "conversation", "paired_conversation", "paired_text_to_text")

_PAIR_TOKENS = ("chosen_tokens", "rejected_tokens")
# Columns that the parser consumes, so that ``Row.extra`` omits them.
_MODIFIERS = {"system", "system_prompt", "margin", "response_tokens", *_PAIR_TOKENS, *UNSUPPORTED_COLUMNS}
# Words in the names of columns that describe a pair, as opposed to its prompt.
_METADATA = re.compile(
    r"(^|[_\W])(id|idx|index|uuid|hash|name|source|origin|dataset|subset|split|category|tag|label|type|task|topic|domain|"
    r"lang|language|locale|model|generator|annotator|worker|url|link|license|date|time|timestamp|version|rationale|"
    r"reason|feedback|comment|critique|explanation|rating|score|rank|margin|chosen|rejected|system|prompt_id)s?($|[_\W])"
)
_INSTRUCTION_PARTS = {"input", "context", "history"}
# The initials of the roles after a pair's prompt: answers (a) alternate with a user turn (u) or tool results (t).
_BRANCH_ROLES = re.compile("a((u|t+)a)*(u|t*)")
_SIDE = re.compile(r"(response|answer|completion|output|conversation)_?([abc]|\d)")  # such as response_a
# The columns label and preference are not among these, because their 1 means either side, depending on the data set.
_WINNER_COLUMNS = ("winner", "better_response_id", "better_response", "preferred", "preferred_response")
_WINNER_FLAGS = ("winner_model_a", "winner_model_b")  # Chatbot Arena has a flag for each side
# A blank vote or a tie, such as "tie_(bothbad)".
_NO_WINNER = re.compile(r"(tie(_?\(.*\))?|tied|draw|equal|same|both(_?(bad|good))?|neither|none|nan)?")

SKIPPED_EMPTY_PROMPT = "empty prompt"
SKIPPED_EMPTY_ANSWER = "empty assistant turn within a conversation"
SKIPPED_UNWANTED = "response marked as a bad one"
SKIPPED_NO_LOSS = "no assistant turn to train on: all are flagged"
SKIPPED_IDENTICAL = "identical chosen and rejected replies"
SKIPPED_NO_COMMON_PROMPT = "chosen and rejected share no prompt that ends with a user turn"
SKIPPED_NO_WINNER = "two responses with a tie or without a vote"


class SkipRow(Exception):
    """Raised for a row with nothing to train on; the argument is the reason."""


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
    layout = format_of(columns)
    is_pair = layout is not None and len(layout.replies) == 2
    if not is_pair:
        _refuse_half_pair(raw, source)
    if layout is None:
        raise UserError(f"{source}: {_describe_unknown(raw)}")
    if not is_pair and layout.prompt and columns[layout.prompt] == []:
        raise SkipRow(SKIPPED_EMPTY_PROMPT)

    converted = with_openai_messages(columns, layout.columns, source, has_added_nulls=has_added_nulls)
    if is_pair:
        row = _parse_preference(layout, converted, source)
    elif layout.prompt == "text":
        row = _parse_text(converted, source)
    else:
        row = _parse_reply_or_prompt(layout, converted, source)
    # Reward functions get the columns as the file has them.
    return fast_replace(row, extra={name: columns.get(name, value) for name, value in row.extra.items()})


def _refuse_half_pair(raw: Columns, source: str) -> None:
    """Raise UserError for half a pair, which could otherwise pass for a prompt with an extra column."""
    for names in (("chosen", "rejected"), ("positive", "negative")):
        present = [name for name in names if isinstance(raw.get(name), (str, list, dict))]
        if len(present) == 1:
            missing = names[1] if present[0] == names[0] else names[0]
            found = type_name(raw[missing]) if missing in raw else "nothing"
            raise_field_error(source, missing, found, f'the other reply of the pair, in addition to "{present[0]}"')


def _describe_unknown(raw: Columns) -> str:
    """Describe a row of no known format, with suggestions for misspelt columns."""
    lengths = {str(key): len(value) for key, value in raw.items() if isinstance(value, str)}
    likely_prompt = max(lengths, key=lengths.__getitem__, default="My Question")
    keys_and_nulls = tuple((str(key), value is None) for key, value in islice(raw.items(), MAX_NAMED))
    return _describe_keys(keys_and_nulls, likely_prompt)


@lru_cache(maxsize=64)  # the search for similar names is slow, and every row of a file may be unknown
def _describe_keys(keys_and_nulls: tuple[tuple[str, bool], ...], likely_prompt: str) -> str:
    """Build the error for unknown columns from (name, is null) pairs: the names, likely typos and known formats."""
    listing = ", ".join(quote(key) + (" (null)" if is_null else "") for key, is_null in keys_and_nulls)
    keys = [key[:100] for key, _ in keys_and_nulls]
    names = sorted({name for layout in FORMATS for name in layout.columns} | {"instances"})
    hints = []
    for key in keys:
        if key not in names and (similar := difflib.get_close_matches(key.lower(), names, n=1, cutoff=0.7)):
            hints.append(f'"{similar[0]}" for {quote(key)}')
    hint = f" (did you mean {', '.join(hints)}?)" if hints else ""

    expected = "known columns."
    if any(key.isdecimal() or len(key.split()) > 5 for key in keys):
        expected += " If these are values, the table needs a first line with the names of its columns."
    if PROMPT_COLUMNS.isdisjoint(keys):
        flags = f'--columns {quote(f"prompt={likely_prompt}")} "answer=COLUMN"'
        expected += f" Name yours, as in {flags}, or join several with --prompt_template."
    prompts_by_replies: dict[tuple[str, ...], list[str]] = defaultdict(list)
    for layout in FORMATS:
        prompts_by_replies[layout.replies].append(layout.prompt or "(nothing)")
    formats = "; ".join(" + ".join(["|".join(prompts), *replies]) for replies, prompts in prompts_by_replies.items())
    expected += f" The formats are: {formats}; type + instances"
    return f"found a row with the keys {listing or '(none)'}{hint}, expected {expected}"


def _parse_text(columns: Columns, source: str) -> Row:
    """Parse a text column: a document, or a dialogue with markup."""
    text = require_string(columns.pop("text"), source, "text")
    check_encodable(columns, source)
    turns = parse_markup(text)
    if turns is not None:
        check_text_only(columns, source)
        turns = _with_conversation_columns(turns, columns, source)
        return replace(_conversation(turns, source, columns), is_dialogue=True, columns=("text",))
    if not text.strip():
        raise SkipRow("empty text")
    return Row(source, text=text, extra=columns, columns=("text",))


def _parse_reply_or_prompt(layout: ColumnFormat, columns: Columns, source: str) -> Row:
    """Parse a whole conversation, or a prompt with at most one reply column."""
    check_text_only(columns, source)
    messages = _parse_prompt_column(layout, columns, source)
    tokens = error = None

    is_dialogue = layout.prompt in DIALOGUE_COLUMNS
    prefill = "" if is_dialogue else _prefill_of(messages, columns.get(str(layout.prompt)))

    # Append the reply. A reference answer such as 42 is an error only for a caller that trains on it, so the error is
    # stored in the row instead of being raised.
    if layout.replies:
        name = layout.replies[0]
        if _is_reference(columns[name]):
            error = _reference_error(columns[name], source, name)
        else:
            messages = parse_reply(columns[name], source, name, messages, is_marked_up=_is_markup(layout, columns))
            tokens = _token_ids(columns, "response_tokens", source)

    # Apply the columns that switch the loss of each turn. A single false switches off all turns.
    for name in LOSS_FLAG_COLUMNS:
        flags = columns.get(name)
        if flags is False or isinstance(flags, list):
            messages = with_loss_flags(messages, flags or [False] * len(messages), source, name)
    messages = _with_conversation_columns(messages, columns, source)
    row = _conversation(messages, source, _extra_columns(layout, columns, source), tokens)
    return fast_replace(
        row,
        columns=layout.columns,
        is_dialogue=is_dialogue,
        reply_error=error,
        prefill="" if uses_tools(messages) and split_calls(prefill)[1] else prefill,  # a tool call is a whole answer
    )


def _prefill_of(messages: list[Message], prompt_cell: object) -> str:
    """Return the start of an answer that ends a prompt column: [user: "2+2?", assistant: "It is"] gives "It is"."""
    last_roles = [message["role"] for message in messages[-2:]]
    return messages[-1]["content"] if isinstance(prompt_cell, list) and last_roles == ["user", "assistant"] else ""


def _reference_error(value: object, source: str, name: str) -> str:
    """Write the error for a caller that wants to train on a reference answer, such as 42 or a list."""
    error = f'{source}: field "{name}": found {type_name(value)}, expected a string, a message or a list of messages'
    return f"{error}. {JSON_REMEDY}" if isinstance(value, list | dict) else error


def _is_reference(value: object) -> bool:
    """Whether a reply column holds a reference answer for a reward function, not a text, message or messages."""
    if isinstance(value, list):
        return not (value and all(isinstance(item, dict) for item in value))
    if isinstance(value, dict):
        return not {"role", "from", "content", "value", "messages", "conversations"}.intersection(value)
    return not isinstance(value, str)


def _conversation(
    messages: list[Message], source: str, extra: dict[str, Any], tokens: tuple[int, ...] | None = None
) -> Row:
    """Build a conversation, or a prompt if the last answer is missing or empty.

    An empty answer is kept if it has sampled ``tokens``, such as only EOS.
    """
    last = messages[-1] if messages else user("")
    if last["role"] == "assistant" and not last["content"].strip() and not tokens:
        messages = messages[:-1]
    elif len(messages) >= 2 and messages[-2]["role"] == "assistant" and not last["content"].strip():
        messages = messages[:-1]  # an empty turn after the last answer
    questions = [message["content"] for message in messages if message["role"] == "user"]
    if not questions:
        raise SkipRow("no user turn")
    if not questions[-1].strip():
        raise SkipRow(SKIPPED_EMPTY_PROMPT)
    if messages[-1]["role"] == "system":
        raise UserError(f"{source}: found a system turn at the end of a conversation, expected it at the start")
    messages, no_loss = pop_loss_flags(messages)
    return Row(source, messages=tuple(messages), response_tokens=tokens, extra=extra, no_loss=no_loss)


def _parse_preference(layout: ColumnFormat, columns: Columns, source: str) -> Row:
    """Parse a pair: build a whole dialogue for each side, then split them into the shared prompt and two replies."""
    check_text_only(columns, source)

    # Find the prompt: in its own column, or as the words with which both replies start.
    better, worse = (columns[name] for name in layout.replies)
    if layout.prompt is None and isinstance(better, str) and isinstance(worse, str):
        texts = [require_string(columns[name], source, name) for name in layout.replies]
        if any(parse_markup(text) is None for text in texts):
            _check_no_unknown_prompt(columns, layout.replies, source)
        prompt, better, worse = split_common_words(*texts)
    else:
        prompt = [] if layout.prompt is None else _parse_prompt_column(layout, columns, source)

    is_marked_up = _is_markup(layout, columns)
    dialogues = []
    for name, value in zip(layout.replies, (better, worse), strict=True):
        # Some files repeat the prompt in each reply, others do not.
        turns = parse_reply(value, source, name, prompt, is_marked_up=is_marked_up, is_pair_side=True)
        dialogue, _ = pop_loss_flags(_with_conversation_columns(turns, columns, source))  # pairs ignore loss flags
        dialogues.append(dialogue)

    branches = take_branches(dialogues)  # also removes the branches from `dialogues`
    messages, chosen, rejected = split_common_turns(*dialogues, has_branches=any(branches))
    margin = _parse_margin(columns.get("margin"), source)
    extra = _extra_columns(layout, columns, source)
    tokens: dict[str, Any] = {name: _token_ids(columns, name, source) for name in _PAIR_TOKENS}
    return Row(
        source, tuple(messages), chosen=chosen, rejected=rejected, margin=margin, extra=extra, columns=layout.columns,
        branches=branches, **tokens,
    )  # fmt: skip


def _check_no_unknown_prompt(columns: Columns, replies: Sequence[str], source: str) -> None:
    """Raise UserError for a prompt in an unknown column, instead of using the replies' common words as the prompt."""
    for name, value in columns.items():
        is_text = (isinstance(value, str) and value.strip()) or (isinstance(value, list) and _is_messages(value))
        if is_text and name not in replies and not _METADATA.search(name.lower()):
            raise UserError(
                f"{source}: found the column {quote(name)} next to {quote(replies[0])} and {quote(replies[1])}, "
                f"expected the prompt in one of {', '.join(PAIR_PROMPT_COLUMNS)}. Rename the column, or "
                "remove it if both replies start with their prompt."
            )


def _is_messages(value: list[Any]) -> bool:
    return bool(value) and all(isinstance(item, dict) and ("content" in item or "value" in item) for item in value)


def _parse_prompt_column(layout: ColumnFormat, columns: Columns, source: str) -> list[Message]:
    name = layout.prompt
    assert name is not None
    value = columns[name]
    if name in DIALOGUE_COLUMNS:
        return parse_messages(value, source, name)
    if name == "instruction":
        return _parse_instruction(columns, source)
    if name == "context" and isinstance(value, list) and value and isinstance(value[0], str):
        texts = [require_string(text, source, f"context[{i}]") for i, text in enumerate(value)]
        # Turns without roles alternate, and the last one is the user's: ["a", "b", "c"] is user, assistant, user.
        return [(assistant if (len(texts) - i) % 2 == 0 else user)(text) for i, text in enumerate(texts)]
    history = columns.get("history")
    has_history = isinstance(value, str) and isinstance(history, list) and all(map(_is_exchange, history))
    earlier_turns = _parse_history(columns, source) if has_history else []
    return [*earlier_turns, *parse_prompt(value, source, name)]


def _is_exchange(value: Any) -> bool:
    return isinstance(value, list) and len(value) == 2 and all(isinstance(text, str) for text in value)


def _parse_history(columns: Columns, source: str) -> list[Message]:
    """Parse the earlier turns of a dialogue: [question, answer] pairs."""
    history = columns.get("history", [])
    if not isinstance(history, list):
        raise_field_error(source, "history", type_name(history), "a list of [question, answer] pairs")
    messages = []
    for i, pair in enumerate(history):
        if not isinstance(pair, (list, tuple)) or len(pair) != 2:
            raise_field_error(source, f"history[{i}]", type_name(pair), "a [question, answer] pair")
        messages.append(user(require_string(pair[0], source, f"history[{i}][0]")))
        messages.append(assistant(require_string(pair[1], source, f"history[{i}][1]")))
    return messages


def _parse_instruction(columns: Columns, source: str) -> list[Message]:
    """Parse Alpaca columns: turns from ``history``, then instruction and input (Dolly: context) on separate lines.

    If a row has both input and context, the prompt gets the input. A context with another text is then an error,
    because it would be lost. A context that is not a string becomes an extra column.
    """
    messages = _parse_history(columns, source)
    text = require_string(columns.get("input", ""), source, "input")
    context = columns.get("context", "")
    if not text.strip():
        text = require_string(context, source, "context")
    elif isinstance(context, str) and context.strip() not in ("", text.strip()):
        expected = "one of the two (write both into the input)"
        raise_field_error(source, "context", 'a text in addition to "input"', expected)
    parts = [require_string(columns["instruction"], source, "instruction"), text]
    return [*messages, user("\n".join(part for part in parts if part.strip()))]


def _is_markup(layout: ColumnFormat, columns: Columns) -> bool:
    """Whether the prompt is a dialogue with markup. The reply then starts with a space that must be stripped."""
    prompt = columns.get(layout.prompt) if layout.prompt else None
    return isinstance(prompt, str) and parse_markup(prompt) is not None


def _with_conversation_columns(messages: list[Message], columns: Columns, source: str) -> list[Message]:
    """Attach the columns that apply to a whole conversation: system message, tools and chat template settings."""
    name = "system" if "system" in columns else "system_prompt"
    messages = with_tool_column(with_system(messages, columns.get(name), source, name), columns, source)
    return with_settings_column(messages, columns, source)


def _extra_columns(layout: ColumnFormat, columns: Columns, source: str) -> Columns:
    """Return the columns for ``Row.extra``: all that parsing has not consumed, and the reference answer."""
    used = (set(layout.columns) - set(REPLY_COLUMNS)) | _MODIFIERS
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


def _token_ids(columns: Columns, name: str, source: str) -> tuple[int, ...] | None:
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

    The dialogues are changed in place, so that they differ only in their last answer. For example, [question, call,
    result, answer] and [question, other answer] have the branches (call, result) and ().
    """
    # From the first difference on, spell each side's roles by their initials: "ata" and "a" in the example.
    start = next((i for i, (left, right) in enumerate(zip(*dialogues, strict=False)) if left != right), None)
    role_strings = ["".join(turn["role"][0] for turn in turns[start:]) for turns in dialogues]

    if start is None or not all(map(_BRANCH_ROLES.fullmatch, role_strings)):
        return (), ()
    branches = []
    for turns, initials in zip(dialogues, role_strings, strict=True):
        last = start + initials.rindex("a")
        branches.append(tuple(turns[start:last]))
        turns[start:] = [turns[last]]
    return tuple(branches)


def split_common_words(chosen: str, rejected: str) -> tuple[list[Message], str, str]:
    """Split two plain texts into their common leading words, as the prompt, and the rest, as replies.

    "The sky is blue" and "The sky is black" give the prompt "The sky is", and the replies " blue" and " black". This is
    TRL's implicit prompt, but never split inside a word. Dialogues with markup are returned unchanged, with no prompt.
    """
    if parse_markup(chosen) is not None and parse_markup(rejected) is not None:
        return [], chosen, rejected
    if chosen == rejected:
        raise SkipRow(SKIPPED_IDENTICAL)
    num_shared = common_prefix_length([chosen, rejected])
    end = next((i for i in range(num_shared - 1, 0, -1) if chosen[i].isspace()), 0)  # the last shared space
    if not chosen[:end].strip():
        raise SkipRow(SKIPPED_NO_COMMON_PROMPT)
    return [user(chosen[:end])], chosen[end:], rejected[end:]


@dataclass(frozen=True)
class VoteColumns:
    """The columns of a vote between two responses, such as ``response_a``, ``response_b`` and ``winner``.

    Attributes:
        sides: the two columns with the responses, as the file spells them.
        suffixes: the endings of those columns, such as ``a`` and ``b``.
        verdicts: the columns that say who won: one that names the winner, or a true/false column for each side. Empty
            if the row has neither.
    """

    sides: tuple[str, str]
    suffixes: tuple[str, str]
    verdicts: tuple[str, ...]

    def winner(self, row: Mapping[str, Any], source: str) -> int | None:
        """Return the index of the better side, or None for a tie or a blank. Raise UserError for any other value."""
        if len(self.verdicts) == 2:
            wins = [truth_of(row[name]) for name in self.verdicts]
            return wins.index(True) if wins.count(True) == 1 else None
        (column,) = self.verdicts
        verdict = _plain_value(row[column])
        if _NO_WINNER.fullmatch(verdict):
            return None
        winners = [side for side in (0, 1) if verdict in self._names_of(side, row)]
        if len(winners) != 1:
            expected = f"{', '.join(self.suffixes)} or tie, to choose between {' and '.join(self.sides)}"
            raise_field_error(source, column, describe_value(row[column]), expected)
        return winners[0]

    def _names_of(self, side: int, row: Mapping[str, Any]) -> set[str]:
        """List the values that name a side: its suffix, its column, and the model that wrote it."""
        suffix = self.suffixes[side]
        models = (_plain_value(value) for name, value in row.items() if plain_name(str(name)) == f"model_{suffix}")
        return {suffix, f"model_{suffix}", f"response_{suffix}", plain_name(self.sides[side]), *models}

    def has_lists_of_turns(self, row: Mapping[str, Any]) -> bool:
        """Whether the prompt and both sides are lists with a text per turn."""
        return all(_interleaved(row.get("prompt"), row[side]) for side in self.sides)

    def as_pair(self, row: Mapping[str, Any], winner: int, source: str) -> Columns:
        """Replace the columns of the vote by ``chosen`` and ``rejected``."""
        columns = {name: value for name, value in row.items() if name not in (*self.sides, *self.verdicts)}
        pair = {"chosen": row[self.sides[winner]], "rejected": row[self.sides[1 - winner]]}
        if self.has_lists_of_turns(row):
            pair = {name: _interleaved(row["prompt"], answers) for name, answers in pair.items()}
            columns["prompt"] = None  # each side now includes the questions
        judged_turn = next((value for name, value in row.items() if plain_name(str(name)) == "turn"), None)
        for name, side in pair.items():
            columns[name] = "" if side is None else _up_to_judged_turn(judged_turn, side, source)
        return columns


def _up_to_judged_turn(turn: object, side: Any, source: str) -> Any:
    """Cut a side's dialogue after the exchange (question and answer) that the column ``turn`` names, counted from 1.

    MT-Bench stores both exchanges, even if the vote is on the first.
    """
    if turn is None:
        return side
    messages, number = messages_in(side), _plain_value(turn)
    roles = [*map(role_of, messages)]
    exchange_starts = [i for i, role in enumerate(roles) if role == "user" and (i == 0 or roles[i - 1] != "user")]
    if messages and number == "0":  # the other votes of this file would go to the wrong exchange
        raise_field_error(source, "turn", "0", "the number of the judged exchange, counted from 1")
    # An exchange ends where the next one starts. The last exchange needs no cut.
    ends = {str(exchange): end for exchange, end in enumerate(exchange_starts[1:], 1)}
    return messages[: ends[number]] if number in ends else side


def rival_response_columns(columns: Iterable[str]) -> dict[str, dict[str, str]]:
    """Find the columns with alternative responses to one prompt, and group them by the stem of their names.

    For example: ``{"response": {"a": "Response A", "b": "Response B"}}``.
    """
    by_stem: dict[str, dict[str, str]] = {}
    for column in columns:
        if match := _SIDE.fullmatch(plain_name(str(column))):
            by_stem.setdefault(match[1], {})[match[2]] = column
    return by_stem


@lru_cache(maxsize=256)
def vote_columns_in(columns: tuple[str, ...]) -> VoteColumns | None:
    """Find two columns such as ``response_a`` and ``response_b``, and those that say which is better."""
    names = {plain_name(str(column)): column for column in columns}
    verdicts = tuple(names[name] for name in _WINNER_COLUMNS if name in names)[:1]
    by_stem = rival_response_columns(columns)
    for stem in sorted(by_stem, key=lambda stem: stem != "response"):  # "response" first: --columns gives that name
        sides = by_stem[stem]
        if "".join(sorted(sides)) not in ("ab", "01", "12"):  # a vote needs exactly two sides, such as _a and _b
            continue
        first, second = sorted(sides)
        if not verdicts and first == "a" and names.keys() >= {*_WINNER_FLAGS}:
            verdicts = tuple(names[name] for name in _WINNER_FLAGS)
        return VoteColumns((sides[first], sides[second]), (first, second), verdicts)
    return None


def _interleaved(questions: Any, answers: Any) -> list[Any]:
    """Build a dialogue from two lists with a text per turn, as in Arena's tables; [] for other values."""
    questions = parse_nested(questions)
    if not (isinstance(questions, list) and all(isinstance(text, str) for text in questions)):
        return []
    answers = parse_nested(answers)
    if not isinstance(answers, list) or len(answers) != len(questions):
        return []
    exchanges = zip(questions, answers, strict=True)
    return [turn for question, answer in exchanges for turn in (user(question), assistant(answer or ""))]


def _plain_value(value: object) -> str:
    """Normalise a cell for comparison: "Model A" becomes ``model_a``, and 1.0 becomes ``1``."""
    return plain_name(str(value)).removesuffix(".0")


def advice_on_chosen(row: Mapping[str, Any]) -> str:
    """Suggest ``--columns winner=chosen`` if ``chosen`` may hold a vote instead of a response; "" otherwise."""
    vote = vote_columns_in(tuple(row))
    if vote and "chosen" in row and "rejected" not in row:
        return f"if chosen is the vote between {' and '.join(vote.sides)}, add --columns winner=chosen"
    return ""
