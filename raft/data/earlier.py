"""Read rows as each release did, for its stored runs and for ``--data_rules``.

A resumed run must get the rows that it started with. Each class undoes what the next format changed.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from decimal import Decimal
from functools import partial
from typing import Any

from raft.core.errors import UserError
from raft.core.versions import Since, rules
from raft.data._cells import Cells, truth_of
from raft.data._readers import NO_READERS, Readers
from raft.data.chat.template_settings import KEY
from raft.data.dialogues import (
    PREFILL,
    TOOL_ROLES,
    Message,
    check_no_reasoning,
    is_blank,
    parse_markup,
    raise_field_error,
)
from raft.data.files.arrow import record_batches
from raft.data.files.locations import find_files
from raft.data.files.tables import excel_rows, shown
from raft.data.files.values import iter_values
from raft.data.formats import RowParser
from raft.data.logged_messages import tidied
from raft.data.nested_fields import _as_spelled_in, _is_null, field_at
from raft.data.other_columns import as_text
from raft.data.prompt_template import PromptTemplate
from raft.data.reading import ReadingConfig
from raft.data.row_reader import Columns, RowReader
from raft.data.rows import Row
from raft.data.split import _split_dialogues, split_rows, spread

LAST_AT_THE_END = 4
"""The last format that holds out the end of a file."""
MAY_BE_ANSWERS = ("query", "input", "text")
UNLESS_PROMPT = "?"
"""Format 5 wrote it after those names in ``reference_columns``, if a reward function read them."""
_TOOL_ROLES = {*TOOL_ROLES, "tool_call", "tool_response"}


def format_to_read(reading: ReadingConfig) -> int:
    """Return the format whose rows are wanted: that of the resumed run, or an earlier one from ``--data_rules``."""
    return min(rules(), reading.data_rules)


def is_spread(data_rules: int) -> bool:
    """Whether held-out rows come from the whole file. Two runs hold out the same rows only if they agree in this."""
    return min(rules(), data_rules) > LAST_AT_THE_END


def _perplexity_follows_task(reading: ReadingConfig) -> bool:
    """Whether the texts for perplexity lack the columns that a reward function keeps out of the prompts."""
    return format_to_read(reading) > 5


def _holds_out_only_unseen(reading: ReadingConfig) -> bool:
    """Whether splits and evaluations skip the held-out rows that the model sees in training."""
    return format_to_read(reading) > 5


def keeps_split() -> bool:
    """Whether a run records its split. Earlier formats split changed data as if it were new."""
    return Since.KEPT_SPLIT.applies()


def split_for(reading: ReadingConfig) -> Callable[[list[Row], float], tuple[list[Row], list[Row]]]:
    """Return the function that holds out a percentage of the rows."""
    if _holds_out_only_unseen(reading):
        return _split_dialogues
    return partial(split_rows, from_end=not is_spread(reading.data_rules))


def selection_for(reading: ReadingConfig) -> Callable[[Sequence[Any], int | None], list[Any]]:
    """Return the function that takes N of the held-out prompts."""
    if is_spread(reading.data_rules):
        return spread
    return lambda prompts, count: [*prompts[:count]]


def reader_for(reading: ReadingConfig, kinds: Collection[str], readers: Readers = NO_READERS) -> RowReader:
    """Build the reader of a data set."""
    classes = {1: Format1, 2: Format2, 3: Format3, 4: Format4, 5: _Format5, 6: _Format7, 7: _Format7, 8: _Format8}
    version = format_to_read(reading)
    latest: type[RowReader] = _Format10 if Since.PAIRS_AS_MEANT.applies(version) else _Format9
    latest = RowReader if Since.REFERENCE_CALLS.applies(version) else latest
    reader = classes.get(version, latest)(reading, kinds, readers)
    marked = [name for name in MAY_BE_ANSWERS if name + UNLESS_PROMPT in reader.reading.reference_columns]
    reader.other_columns.hidden = marked
    return reader


def _without_call_parts(row: Columns, names: Collection[str], source: str) -> Columns:
    """Raise UserError for a call that is a part of a message's content. A run may have skipped such rows."""

    def checked(message: Columns, field: str) -> Columns:
        parts = message.get("content")
        if isinstance(parts, list) and any(isinstance(one, dict) and one.get("type") == "tool_call" for one in parts):
            raise_field_error(source, f"{field}.content", "a part of the type tool_call", "text")
        return message

    return tidied(row | {name: _with_messages_changed(row[name], name, checked) for name in names}, names, source)


class _Format10(RowReader):
    """A list of calls is an ordinary column, tools stay in their dialect, and every prompt ends with the user."""

    def _with_calls_settled(self, row: Columns, source: str) -> tuple[Columns, None]:
        return row, None

    def _with_calls(self, row: Row, tools: object, reference: object, columns: Columns) -> Row:
        return row

    def _warn_of_calls(self, rows: Sequence[Row], say: Callable[[str], object]) -> None:
        pass


class _Format9(_Format10):
    """A winner is an ordinary column, only false and 0 mark a bad response, and typed end tokens stay."""

    def _ballot(self, row: Columns) -> None:
        return None

    def _means_bad(self, tag: object) -> bool:
        return truth_of(tag) is False

    def _as_meant(self, rows: list[Row], say: Callable[[str], object]) -> list[Row]:
        return rows


class _Format8Cells(Cells):
    def _whole_float(self, name: str, column: str, text: str) -> str:
        has_gaps = self._has_only(column, "whole", "blank") and not self._has_only(column, "whole")
        return text.removesuffix(".0") if has_gaps else text


class _Format8(_Format9):
    """The answer ``4.0`` is read as ``4`` if its column has only such cells and blank ones."""

    def _cells_of(self, path: str) -> Cells | None:
        return (cells := super()._cells_of(path)) and _Format8Cells(**vars(cells))


class _Format7(_Format9):
    """Cells stay as their container has them, and a text with calls or results is not read as messages."""

    parser = RowParser(tidy=_without_call_parts)

    def _cells_of(self, path: str) -> None:
        return None

    def _takes_any_messages(self, name: str) -> bool:
        return False


class _Format5(_Format7):
    """``input`` leaves the prompt if a reward reads it, a template surrounds any row, NaN is a text,
    and ``--columns`` needs the exact name.
    """

    def __init__(self, reading: ReadingConfig, kinds: Collection[str], readers: Readers = NO_READERS) -> None:
        super().__init__(reading, kinds, readers)
        self.other_columns.may_be_answers = MAY_BE_ANSWERS

    def _renamed(self, raw: object) -> object:
        return self.reading._renamed(raw, lambda columns, path: path, as_text)

    def _filled(self, template: PromptTemplate, row: Columns, source: str) -> str:
        for path in (_as_spelled_in(row, path) for path in template.paths):
            if path not in row and _is_null(row, path) and field_at(row, path) is None:
                raise UserError(f"{source}: --prompt_template needs {{{path}}}, but found null")
        return template.filled(row, source)

    def _asked_for(self, row: Columns, in_file: Columns, present: Collection[str]) -> Columns:
        return {}

    def _has_template(self, row: Row, template: PromptTemplate) -> bool:
        return False


class Format4(_Format5):
    """A column that a reward checks against may be part of the prompt, and ``answer`` outranks ``response``."""

    scalars = (int, float, Decimal)  # true and false are invalid responses

    def __init__(self, reading: ReadingConfig, kinds: Collection[str], readers: Readers = NO_READERS) -> None:
        super().__init__(replace(reading, reference_columns=[]), kinds, readers)
        self.other_columns.is_named_by_reward = lambda name: False

    def outranked(self, row: Mapping[str, Any]) -> list[str]:
        return self.reading.outranked(row)

    def text_is_prompt(self, columns: Columns) -> bool:
        return False


def _role_key(message: Columns) -> str:
    return "role" if message.get("role") is not None else "from"


def _role(message: Columns) -> str:
    return str(message.get(_role_key(message))).strip().lower()


def _with_messages_changed(value: Any, field: str, change: Callable[[Columns, str], Columns]) -> Any:
    """Apply ``change`` to each message in a column, which holds a message, a list of them, or an object with a list."""
    if isinstance(value, list):
        return [_with_messages_changed(item, f"{field}[{i}]", change) for i, item in enumerate(value)]
    if not isinstance(value, dict):
        return value
    for key in ("messages", "conversations"):
        if key in value and not value.keys() & {"role", "from"}:
            return value | {key: _with_messages_changed(value[key], f"{field}.{key}", change)}
    return change(value, field)


def _without_settings(row: Columns, names: Collection[str], source: str) -> Columns:
    """Hide the settings for the chat template, and the start of an answer, from the parser; refuse reasoning."""

    def plain(message: Columns, field: str) -> Columns:
        if _role(message) not in _TOOL_ROLES:
            check_no_reasoning(message, source, field, expected="none (write it into the content)")
        return {key: value for key, value in message.items() if key not in (KEY, PREFILL)}

    hidden = {KEY: ""} if KEY in row else {}
    return row | hidden | {name: _with_messages_changed(row[name], name, plain) for name in names}


def _plain_arrow_rows(path: str, kind: str) -> Iterator[Any]:
    """Read without a size limit, and keep JSON columns as text."""
    for batch in record_batches(path, kind, batch_size=1024):
        yield from batch.to_pylist()


def _rounded_to_even(cell: Any) -> str:
    """Format a cell of a spreadsheet, with Python's rounding."""
    form = re.fullmatch(r"(0+(?:\.(0+))?)(%?)", getattr(cell, "number_format", None) or "")
    if type(cell.value) not in (int, float) or not form:
        return shown(cell)
    value = cell.value * 100 if form[3] else cell.value
    return f"{value:0{len(form[1])}.{len(form[2] or '')}f}{form[3]}"


def _plain_excel_rows(path: str, names: Collection[str]) -> Iterator[tuple[str, object]]:
    return excel_rows(path, names, format_cell=_rounded_to_even, reads_formulas=False)


class Format3(Format4):
    """Messages are parsed as they stand, without reasoning, settings or a prefill. ``query`` joins any prompt."""

    parser = RowParser(tidy=_without_settings)

    def __init__(self, reading: ReadingConfig, kinds: Collection[str], readers: Readers = NO_READERS) -> None:
        super().__init__(reading, kinds, readers)
        self.other_columns.answers_beside = {}

    def file_values(self, path: str) -> Iterator[tuple[str, object]]:
        return iter_values(
            path,
            encoding=self.reading.encoding,
            names=self.reading.header_names,
            documents=self.takes_documents,
            read_arrow=_plain_arrow_rows,
            read_excel=_plain_excel_rows,
        )

    def parse(self, raw: object, source: str) -> list[Row]:
        return [replace(row, prefill="") for row in super().parse(raw, source)]


def _without_tools(row: Columns, names: Collection[str], source: str) -> Columns:
    """Raise UserError for a conversation with tools, calls or results."""

    def plain(message: Columns, field: str) -> Columns:
        for key in ("tool_calls", "function_call"):
            if not is_blank(message.get(key)):
                raise_field_error(source, f"{field}.{key}", "tool calls", "none (not supported)")
        check_no_reasoning(message, source, field, expected="none (write it into the content)")
        if _role(message) in _TOOL_ROLES:
            expected = "system, user or assistant (not supported)"
            raise_field_error(source, f"{field}.{_role_key(message)}", f'"{_role(message)}"', expected)
        return {key: value for key, value in message.items() if key != "tools"}

    is_document = "text" in names and parse_markup(str(row["text"])) is None
    for name in ("tools", "functions"):
        if not (is_document or is_blank(row.get(name))):
            raise_field_error(source, name, "tool descriptions", "none (not supported)")
    changed = {name: _with_messages_changed(row[name], name, plain) for name in names}
    return _without_settings(row | changed, names, source)


def _no_branches(dialogues: list[list[Message]]) -> tuple[tuple[Message, ...], ...]:
    return (), ()


class Format2(Format3):
    """Only the known sets of columns are read, without tools. The sides of a pair differ only in their last answer."""

    parser = RowParser(tidy=_without_tools, take_branches=_no_branches)

    def find_files(self, dataset_path: str, flag: str, splits: Sequence[str]) -> list[str]:
        return find_files(dataset_path, flag, splits, self.reading, may_mix_splits=True)

    def rows_of_columns(self, row: Columns, source: str, in_file: Columns) -> list[Row]:
        if self.reading.template:
            return super().rows_of_columns(row, source, in_file)
        return self.parse(row, source)

    def finished(self, rows: list[Row]) -> list[Row]:
        return rows


class Format1(Format2):
    """Reward functions do not get the column ``response``, and packing takes the first row with enough room."""

    packs_first_fit = True

    def finished(self, rows: list[Row]) -> list[Row]:
        return [*map(_without_response_column, rows)]


def _without_response_column(row: Row) -> Row:
    if "response" not in row.columns:
        return row
    return replace(row, extra={name: value for name, value in row.extra.items() if name != "response"})
