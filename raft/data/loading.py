"""Load ``--dataset_path`` as rows of the kinds that a stage uses; skipped rows are counted by reason."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from heapq import nlargest
from itertools import chain
from typing import NoReturn, Protocol

from raft.core.environment import growing_heap
from raft.core.errors import UserError
from raft.core.resources import PREFIX, named
from raft.core.terminal import note
from raft.core.versions import Since, following, rules
from raft.data.columns import REPLIES, ColumnFormat, format_of
from raft.data.dialects import standardized
from raft.data.dialogues import OWN_PROMPT, user
from raft.data.files.locations import HELD_OUT, find_files, iter_hub_values
from raft.data.files.values import is_local, iter_values
from raft.data.formats import instances_of, parse_row
from raft.data.other_columns import QUALITY_TAGS, OtherColumns, label_of
from raft.data.pairs import SKIPPED_EMPTY_ANSWER, SKIPPED_NO_LOSS, SKIPPED_UNWANTED
from raft.data.prompt_template import PromptTemplate
from raft.data.reading import ReadingConfig, reason
from raft.data.rows import Row
from raft.data.split import split_rows as split_rows
from raft.data.tally import Tally, listed

SKIPPED_NO_RESPONSE = "prompt without a response"
CUT_UNANSWERED = "end of a conversation without an answer"
CHOSEN_ONLY = "preference pair as a conversation with its chosen response"

_KIND_NAMES = {
    "text": "a plain text",
    "conversation": "a conversation that ends with a response",
    "preference": "a preference pair (chosen and rejected)",
    "prompt": "a prompt without a response",
}
_TAKEN_BY = {
    "text": "raft sft trains on plain texts",
    "conversation": "raft sft trains on conversations",
    "preference": "raft reward trains on preference pairs",
    "prompt": "raft align takes prompts",
}
OF_THE_TASK = ("--dataset_path", "--eval_dataset_path")
_WITH_TURNS = ("messages", "conversations", "prompt", "chosen")
AS_IT_IS = ReadingConfig()
MAX_ROW = 10_000_000  # characters; a tokenizer needs over 100 bytes for each
MAX_INVALID = 1000
ROWS_AFTER_INVALID = 10_000  # read after an invalid row, to report others at the same time


@dataclass(frozen=True)
class Dataset:
    """The result of ``load_rows``."""

    rows: list[Row]
    files: list[str]  # paths and hub names that were read
    skipped: Tally  # skipped rows, and remarks on kept ones
    held_out: list[Row] = field(default_factory=list)  # of load_split
    doubt: str = ""  # a warning that the rows may have been meant otherwise


class HeldOutConfig(Protocol):
    """The flags that name held-out rows."""

    @property
    def eval_dataset_path(self) -> str | None: ...
    @property
    def validation_split_percentage(self) -> float: ...


def load_rows(
    dataset_path: str,
    *,
    kinds: Collection[str],
    reading: ReadingConfig = AS_IT_IS,
    flag: str = "--dataset_path",
    max_rows: int | None = None,
    splits: Sequence[str] = ("train",),
    say: Callable[[str], object] = note,
    only: Collection[str] = (),
) -> Dataset:
    """Load a file, a directory, a hub data set (``owner/name[:config[:split]]``), or several of them between commas.

    Args:
        kinds: of ``Row`` that the caller uses. With "prompt", rows of other kinds are converted to prompts. Without it,
            prompts without a response, turns after the last answer and conversations with an empty answer are skipped
            and counted.
        reading: renames columns, and decides about invalid rows.
        flag: the flag that named the path, for errors. Only the data of the task gets the prompt template.
        max_rows: stop reading after this many rows.
        splits: in order of preference. The first one that exists is read from a hub data set, or from a directory
            whose files are named after splits; a directory without any is read completely.
        say: gets the notes on columns that join the prompt or are not used.
        only: the sources of rows in data that was loaded before; the others are not parsed again.

    Raises:
        UserError: for a missing path, an invalid row, a row of another kind, or if no row is usable.
    """
    if max_rows is not None and max_rows < 1:
        raise UserError(f"--num_rows: got {max_rows}, expected an integer >= 1.")
    reading = reading if flag in OF_THE_TASK else replace(reading, prompt_template=None, reference_columns=[])
    files: list[str] = []
    rows: list[Row] = []
    skipped, invalid, columns = Tally(), dict[str, UserError](), set[str]()
    examples: dict[str, object] = {}  # the first value of each column

    remaining = ROWS_AFTER_INVALID
    others = OtherColumns(trains="prompt" not in kinds)
    documents = others.trains and "text" in kinds and not reading.template
    with following(min(rules(), reading.data_rules)), growing_heap():
        values = _values(find_files(dataset_path, flag, splits, reading), flag, splits, reading, documents, files)
        for number, (source, raw) in enumerate(values):
            if only and source not in only:
                continue
            if reading.columns and isinstance(raw, dict):
                columns |= reading.found_in(raw)
                examples = {name: value for name, value in raw.items() if value not in (None, "")} | examples
            try:
                parsed = _rows_of(raw, source, reading, others, skipped, others.trains or "preference" in kinds)
                usable = filter(None, [_as_kind(row, kinds, skipped) for row in parsed])
                rows += [replace(row, number=number).with_system(reading.system_message) for row in usable]
            except UserError as error:
                if reading.invalid_rows == "skip":
                    skipped.add(reason(error, source), source)
                else:
                    invalid[source] = error
            remaining -= bool(invalid)
            if not remaining or len(invalid) > MAX_INVALID or (max_rows is not None and len(rows) >= max_rows):
                break
        else:
            if flag == "--dataset_path" and not only:  # other data may have other columns
                reading.check_found(columns, dataset_path, examples)
    if invalid:
        _refuse(invalid, has_valid=bool(rows))
    if others.trains and not others.labels_are_classes and Since.OTHER_COLUMNS.applies(reading.data_rules):
        rows = _without_bad_responses(rows, skipped)
    rows = [
        row if Since.ROWS_OF_0_2.applies(reading.data_rules) else _as_in_first_release(row) for row in rows[:max_rows]
    ]
    is_included = all(part.startswith(PREFIX) for part in named(dataset_path).split(","))
    may_doubt = documents and not (is_included or reading.names("text")) and any(row.kind == "text" for row in rows)
    doubt = others.two_readings(named(dataset_path)) if may_doubt else ""
    for line in others.notes(is_included=is_included or bool(doubt)):
        say(f"{named(dataset_path)}: {line}")
    if doubt:
        say(doubt)
    if not rows:
        found = f"only skipped rows ({listed(skipped)})" if skipped else "no rows"
        hint = f"; {_TAKEN_BY['prompt']}" if skipped[SKIPPED_NO_RESPONSE] else ""
        hint += ", and --columns response=COLUMN names the column with the responses" * bool(hint)
        raise UserError(f"{flag} {dataset_path}: found {found}, expected {_wanted(kinds)}{hint}")
    return Dataset(rows, files, skipped, doubt=doubt)


def _rows_of(
    raw: object, source: str, reading: ReadingConfig, others: OtherColumns, skipped: Tally, takes_pairs: bool
) -> Iterator[Row]:
    """Parse a raw value; nothing if it is skipped."""
    if isinstance(raw, UserError):
        raise raw
    own, template = raw, reading.template
    raw = reading.renamed(raw) if template else reading.posed(reading.renamed(raw))
    if not (Since.OTHER_COLUMNS.applies(reading.data_rules) or template) or not isinstance(raw, dict):
        yield from parse_row(raw, source, skipped)
        return
    ranked = raw.get("output")
    if takes_pairs and isinstance(ranked, list) and [*map(type, ranked)] == [str, str] and "chosen" not in raw:
        raw = {k: v for k, v in raw.items() if k != "output"} | {"chosen": ranked[0], "rejected": ranked[1]}
    _check_size(raw, source)
    aside = {name: raw[name] for name in (*reading.outranked(raw), *reading.references(raw))}
    kept, named = {k: v for k, v in raw.items() if k not in aside}, (own if isinstance(own, dict) else {}) | raw
    columns, origins = standardized(kept, source, trains=others.trains)
    if not (template or _layout(columns)) and (needed := [x for x in reading.references(raw) if raw[x] is not None]):
        raise UserError(
            f"{source}: found no prompt beside {', '.join(needed)}, which a reward checks against and the model must "
            "not see. Name the prompt with --columns prompt=COLUMN, or build it with --prompt_template"
        )
    names_reply = reading.names(*REPLIES) or "answer" in reading.reference_columns
    has_turns = any(isinstance(columns.get(name), list) for name in _WITH_TURNS)
    if template and not has_turns:
        columns, origins = standardized(kept | {"prompt": OWN_PROMPT}, source, trains=others.trains)
        columns["prompt"] = template.filled(named, source)  # now, so that no rule of a format changes it
    elif Since.TEXT_AS_PROMPT.applies() and names_reply and _is_text(columns) and others.trains:
        columns["prompt"] = columns.pop("text")
        columns, origins = standardized(columns, source, trains=True)
    for row in parse_row(columns, source, skipped):
        if template and has_turns:
            row = _with_template(row, template, named)
        # Only the whole data set shows what its labels mean.
        is_unwanted = any(str(columns.get(name)).strip().lower() in ("false", "0", "0.0") for name in QUALITY_TAGS)
        row = replace(
            row, extra={**row.extra, **aside}, is_unwanted=is_unwanted, may_skip=reading.invalid_rows == "skip"
        )
        yield others.completed(row, raw, origins, reading)


def _layout(columns: Mapping[str, object]) -> ColumnFormat | None:
    return format_of(frozenset(name for name, value in columns.items() if value is not None))


def _is_text(columns: Mapping[str, object]) -> bool:
    layout = _layout(columns)
    return bool(layout and layout.prompt == "text" and any(columns.get(name) is not None for name in REPLIES))


def _with_template(row: Row, template: PromptTemplate, columns: Mapping[str, object]) -> Row:
    """Replace the last user message of a conversation; in the template, ``{prompt}`` is its text."""
    last = max(i for i, message in enumerate(row.messages) if message["role"] == "user")
    text = template.filled({**columns, "prompt": row.messages[last]["content"]}, row.source)
    return replace(row, messages=(*row.messages[:last], row.messages[last] | user(text), *row.messages[last + 1 :]))


def _check_size(raw: object, source: str) -> None:
    size, level = 0, [raw]
    while level:
        size += sum(len(item) if isinstance(item, str) else 1 for item in level)
        if size > MAX_ROW:
            raise UserError(f"{source}: found a row of over {MAX_ROW:,} characters, expected at most that. Split it")
        nested = (item.values() if isinstance(item, dict) else item for item in level if isinstance(item, dict | list))
        level = list(chain.from_iterable(nested))


def _without_bad_responses(rows: Iterable[Row], skipped: Tally) -> list[Row]:
    """Skip and count the conversations whose ``label`` is false, or 0 next to a prompt and its response."""
    kept = []
    for row in rows:
        is_bad = label_of(row) == "false" or (label_of(row) == "0" and len(row.columns) == 2)
        if is_bad and row.kind == "conversation" and not {"chosen", "positive"} & set(row.columns):
            skipped.add(SKIPPED_UNWANTED, row.source)
        else:
            kept.append(row)
    return kept


def telling_rows(rows: Sequence[Row]) -> list[Row]:
    """Pick the longest rows and a sample of a large data set, to find errors before all are tokenised."""

    def size(row: Row) -> int:
        return sum(len(text or "") for text in (row.text, row.chosen, *(turn["content"] for turn in row.messages)))

    return [*nlargest(10, rows, key=size), *rows[:: len(rows) // 200]] if len(rows) > 1000 else []


def _as_in_first_release(row: Row) -> Row:
    """Remove what 0.1.0 did not pass to reward functions."""
    extra = {name: value for name, value in row.extra.items() if name != "response" or name not in row.columns}
    return replace(row, extra=extra)


def _values(
    paths: Sequence[str], flag: str, splits: Sequence[str], reading: ReadingConfig, documents: bool, files: list[str]
) -> Iterator[tuple[str, object]]:
    """Yield (source, raw value) of every row, and add to ``files`` what is read."""
    for path in paths:
        files.append(path)
        local = iter_values(path, encoding=reading.encoding, names=reading.header_names, documents=documents)
        for source, raw in local if is_local(path) else iter_hub_values(path, flag, splits):
            try:
                yield from ((place, item) for item, place in instances_of(raw, source))
            except UserError:  # raised again by parse_row, as for any other row
                yield source, raw


def _refuse(invalid: Mapping[str, UserError], *, has_valid: bool) -> NoReturn:
    """Raise the first error, and name the places of the others."""
    first, *others = invalid
    more = f"; {'at least ' * (len(others) >= MAX_INVALID)}{len(others)} more invalid rows: "
    more += ", ".join(others[:10]) + ", ..." * (len(others) > 10)
    more += " (--invalid_rows skip skips them)" * has_valid
    raise UserError(f"{invalid[first]}{more if others else ''}") from invalid[first]


def load_split(
    dataset_path: str,
    held_out: HeldOutConfig,
    *,
    kinds: Collection[str],
    reading: ReadingConfig = AS_IT_IS,
    max_rows: int | None = None,
) -> Dataset:
    """Load rows to train on, and held-out ones: those of ``eval_dataset_path``, else a part of ``dataset_path``.

    Args:
        kinds, reading: as in :func:`load_rows`.
        max_rows: to read from ``dataset_path``.

    Raises:
        UserError: as :func:`load_rows` and :func:`split_rows`.
    """
    data, flag = load_rows(dataset_path, kinds=kinds, reading=reading, max_rows=max_rows), "--eval_dataset_path"
    if held_out.eval_dataset_path is None:
        rows, others = split_rows(data.rows, held_out.validation_split_percentage, reading.data_rules)
        return replace(data, rows=rows, held_out=others)
    evaluation = load_rows(held_out.eval_dataset_path, kinds=kinds, reading=reading, flag=flag, splits=HELD_OUT)
    return replace(data, held_out=evaluation.rows, skipped=data.skipped.merged(evaluation.skipped))


def num_shared(rows: Iterable[Row], held_out: Iterable[Row]) -> int:
    """Number of held-out rows that are also among the training rows."""

    def contents(row: Row) -> tuple[object, ...]:
        return row.text, row.chosen, *(message["content"] for message in row.messages)

    evaluated = Counter(map(contents, held_out))
    return sum(evaluated[found] for found in {contents(row) for row in rows} & evaluated.keys()) if evaluated else 0


def _as_kind(row: Row, kinds: Collection[str], skipped: Tally) -> Row | None:
    """Convert a row to a wanted kind; None, and counted, if it has no response to train on."""
    kind = row.kind
    if kind in kinds:
        reason = _unfit(row) if kind == "conversation" and "prompt" not in kinds else None
        if reason:
            skipped.add(reason, row.source)
        return None if reason else row
    if "prompt" in kinds:
        return row.as_prompt()
    if kind == "preference" and "conversation" in kinds:
        skipped.remark(CHOSEN_ONLY, source=row.source)
        return _as_kind(row.as_chosen(), kinds, skipped)
    if row.reply_error:
        raise UserError(row.reply_error)
    if kind == "prompt" and "conversation" in kinds and (answered := row.as_conversation()):
        usable = _as_kind(answered, kinds, skipped)
        if usable is not None:
            skipped.remark(CUT_UNANSWERED, source=row.source)
        return usable
    if kind == "prompt" and "preference" not in kinds:
        skipped.add(SKIPPED_NO_RESPONSE, row.source)
        return None
    raise UserError(f"{row.source}: found {_KIND_NAMES[kind]}, expected {_wanted(kinds)} ({_TAKEN_BY[kind]})")


def _unfit(row: Row) -> str | None:
    """Reason not to train on a conversation, or None."""
    if row.is_unwanted:
        return SKIPPED_UNWANTED
    if row.has_empty_answer:
        return SKIPPED_EMPTY_ANSWER
    return None if row.has_loss else SKIPPED_NO_LOSS


def _wanted(kinds: Collection[str]) -> str:
    return " or ".join(name for kind, name in _KIND_NAMES.items() if kind in kinds)
