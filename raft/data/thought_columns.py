"""Read the thoughts of data sets that keep them in a column of their own, or between the markers of OpenThoughts.

For training, ``{"question": "2+2?", "reasoning": "Two twos.", "answer": "4"}`` gets the response
``<think>Two twos.</think>4``. Only the row's messages change, so a reward still finds the bare reference in its column.

``row`` has the columns after ``--columns``, and ``in_file`` has them under their names in the file.
"""

import re
from collections.abc import Collection
from functools import lru_cache

from raft.core.text_files import type_name
from raft.data.cells import is_text
from raft.data.chat.thoughts import (
    END_THINK,
    REASONING_KEYS,
    THINK,
    leading_thoughts,
    split_at_lone_closing_tag,
    starts_with_thoughts,
    with_thoughts,
)
from raft.data.dialects import is_missing
from raft.data.messages import assistant, raise_field_error, require_string
from raft.data.nested_values import parse_nested
from raft.data.reading import ReadingConfig
from raft.data.response_checks import with_answers
from raft.data.rows import (
    DIALOGUE_COLUMNS,
    REPLY_COLUMNS,
    RESPONSE_AFTER_THOUGHTS,
    RESPONSE_COLUMNS,
    THOUGHT_COLUMNS,
    Columns,
    Row,
    Tally,
    fast_replace,
    plain_name,
)

_NO_MARKER_PROMPT = "system message that asks for <|begin_of_thought|> removed: thoughts get the model's own markup"
_BEGIN_THOUGHT, _END_THOUGHT = "<|begin_of_thought|>", "<|end_of_thought|>"
_SOLUTION_MARKER = re.compile(r"<\|(?:begin|end)_of_solution\|>")
_SETTING = re.compile(r"[\w/.-]*", re.ASCII)  # one word or number: Nemotron's column `reasoning` is "on" or "off"
_GRADE = re.compile(r"(.*_)?(score|rating|grade|verdict|judge?ment|label|correct)s?")  # such as judge_score
_ANSWER = re.compile(  # as in final_answer and gold_sql, but not in query_type or icd_code
    r"answer|response|completion|output|reply|solution|result|(assistant|sql|query|summary|translation|^code)$"
)


def with_teachers_response(row: Columns, in_file: Columns, reading: ReadingConfig) -> Columns:
    """Add the column ``response`` from the one that belongs to a column of thoughts, as ``attempt`` does in s1K."""
    names_in_file = _by_plain_name(tuple(in_file))
    if names_in_file.keys().isdisjoint(RESPONSE_AFTER_THOUGHTS) or reading.renames_to(*RESPONSE_COLUMNS):
        return row
    filled = {plain_name(str(name)) for name, value in row.items() if not is_missing(value)}
    if filled & {*RESPONSE_COLUMNS, *DIALOGUE_COLUMNS, "chosen"}:
        return row
    names = _usable_columns(row, reading)
    if "answer" in names:  # the results of an evaluation, in which the model's answer may be wrong
        names.pop("model_answer", None)
    # The thoughts that --columns has renamed come first, because the user has chosen them.
    for thoughts in sorted(RESPONSE_AFTER_THOUGHTS, key=lambda name: name in names):
        response = RESPONSE_AFTER_THOUGHTS[thoughts]
        if thoughts in names_in_file and response in names and filled & {thoughts, response}:
            cell = row[names[response]]
            return row | {"response": "" if is_missing(cell) else cell}  # a blank must not yield to a reference
    return row


def with_column_thoughts(parsed: Row, row: Columns, in_file: Columns, reading: ReadingConfig) -> tuple[Row, str]:
    """Put the thoughts of a column before a conversation's last answer. Also return that column's name, if any."""
    has_column = not _by_plain_name(tuple(row)).keys().isdisjoint(THOUGHT_COLUMNS)
    if not has_column or parsed.kind != "conversation" or parsed.is_sample or parsed.prefill:
        return parsed, ""
    *prompt, answer = parsed.messages
    column = _thought_column(row, in_file, answer["content"], reading)
    if column is None:
        return parsed, ""
    if starts_with_thoughts(answer["content"]) or split_at_lone_closing_tag(answer["content"]):
        return parsed, column  # the column is a copy of the answer's own thoughts
    thoughts = _text_of(row[column])
    if thoughts is None:
        raise_field_error(parsed.source, column, type_name(row[column]), "a string or a list of strings")
    if thoughts in answer["content"] and not reading.renames_to("thoughts"):
        return parsed, ""  # the column is an excerpt of the answer, such as a field of its JSON
    content = with_thoughts(require_string(thoughts, parsed.source, column), answer["content"])
    return fast_replace(parsed, messages=(*prompt, answer | assistant(content))), column


def _thought_column(row: Columns, in_file: Columns, answer: str, reading: ReadingConfig) -> str | None:
    """Name the column with the thoughts that led to ``answer``; None if the row has none."""
    if reading.renames_to("thoughts"):
        return None if is_missing(row.get("thoughts")) else "thoughts"
    names, names_in_file = _usable_columns(row, reading), _by_plain_name(tuple(in_file))
    for name in THOUGHT_COLUMNS:
        if name not in names or _SETTING.fullmatch(_text_of(row[names[name]]) or ""):
            continue
        if name == "reasoning" and _explains_label(names, reading):
            continue
        # A teacher's thoughts do not lead to another response, such as the `solution` that a person wrote.
        own_response = in_file.get(names_in_file.get(RESPONSE_AFTER_THOUGHTS.get(name, ""), ""))
        if name in REASONING_KEYS or own_response is None or str(own_response).strip() == answer.strip():
            return names[name]
    return None


def _explains_label(names: Collection[str], reading: ReadingConfig) -> bool:
    """Whether ``reasoning`` explains a grade, or a response whose column is not called an answer, such as category."""
    renames = dict(reading.renames)
    reply = next((renames.get(name, name) for name in REPLY_COLUMNS if name in renames or name in names), "answer")
    return any(map(_GRADE.fullmatch, names)) or not _ANSWER.search(plain_name(reply))


def _text_of(cell: object) -> str | None:
    """Return a cell's thoughts without ``<think>`` tags, and a list of steps as paragraphs; None for other values."""
    if is_text(steps := parse_nested(cell)) and isinstance(steps, list):
        cell = "\n\n".join(steps)
    if not isinstance(cell, str):
        return None
    return leading_thoughts(cell)[0] or cell.strip().removeprefix(THINK).removesuffix(END_THINK).strip()


def _usable_columns(row: Columns, reading: ReadingConfig) -> dict[str, str]:
    """Map the plain names to the columns that no flag has made a reference, or a part of the prompt or response."""
    taken = {*map(plain_name, (*reading.references(row), *reading.joined))}
    template, names = reading.template, _by_plain_name(tuple(row))
    return {name: names[name] for name in names if name not in taken and not (template and template.reads(name))}


@lru_cache(maxsize=256)
def _by_plain_name(columns: tuple[str, ...]) -> dict[str, str]:
    return {plain_name(str(column)): column for column in columns}


def without_markers(row: Row, counts: Tally) -> Row:
    """Rewrite the answers that have the markers of OpenThoughts, and remove a system message that asks for those."""
    texts = (row.chosen or "", row.rejected or "", *(turn["content"] for turn in row.messages))
    if row.is_sample or not any(text.lstrip().startswith(_BEGIN_THOUGHT) for text in texts):
        return row
    row = with_answers(row, _in_think_tags)
    system, *turns = row.messages
    if system["role"] != "system" or _BEGIN_THOUGHT not in system["content"]:
        return row
    counts.remark(_NO_MARKER_PROMPT, source=row.source)
    messages = (system | turns[0], *turns[1:])  # the first message also carries the tools and the template's settings
    return fast_replace(row, messages=messages, no_loss=frozenset(index - 1 for index in row.no_loss))


def _in_think_tags(answer: str) -> str:
    if not answer.lstrip().startswith(_BEGIN_THOUGHT):
        return answer
    thoughts, end, solution = answer.lstrip().removeprefix(_BEGIN_THOUGHT).partition(_END_THOUGHT)
    if not end:  # the thoughts stay open, so that training skips them
        return THINK + thoughts
    return with_thoughts(thoughts, _SOLUTION_MARKER.sub("", solution).strip())
