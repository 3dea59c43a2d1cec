"""Turn the raw values in a data set's files into ``Row`` objects: rename, decode, standardise and parse each row."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache, partial
from itertools import chain
from typing import Any

from raft.core.errors import UserError
from raft.data import tool_rows as calls
from raft.data.cells import CANDIDATES, DIALOGUES, NO_READERS, Cells, Readers, Role, messages_in, role_of
from raft.data.chat.tool_calls import CALL_OPENER, Schema, schemas_of
from raft.data.databases import schema_of
from raft.data.dialects import standardized
from raft.data.expected_calls import CALLS_COLUMN as EXPECTED_CALLS
from raft.data.files.locations import iter_hub_values
from raft.data.files.raw_rows import effective_suffix, has_one_schema, is_local, iter_values
from raft.data.formats import SKIPPED_UNWANTED, instances_of, parse_row
from raft.data.messages import PROMPT_PLACEHOLDER, UNREADABLE_CALL, assistant, changed, raise_field_error, user
from raft.data.nested_values import as_spelled_in, field_at, json_text, without_nulls
from raft.data.other_columns import QUALITY_TAGS, OtherColumns, label_of
from raft.data.reading import PromptTemplate, ReadingConfig
from raft.data.response_checks import (
    SKIPPED_NO_WINNER,
    Ballot,
    advice_on_chosen,
    ballot_of,
    thumb_of,
    warn_of_thumbs,
    with_faults,
    without_leftovers,
)
from raft.data.rows import ASKING, REPLY_COLUMNS, RESPONSE_COLUMNS, ColumnFormat, Row, Tally, format_of, plain_name
from raft.data.tool_rows import fault_of_reference, fault_of_responses, has_unreadable_call, with_mended_calls

Columns = dict[str, Any]
MAX_ROW = 10_000_000  # characters; a tokenizer needs over 100 bytes for each
_TURN_COLUMNS = ("messages", "conversations", "prompt", "chosen")


class RowReader:
    """The steps from a path to rows.

    Take the row ``{"Question": "2+2?", "gold": "4", "id": 7}`` with ``--columns answer=gold``. It is *renamed* as the
    flag says, and its cells are *decoded*. *References* that the model must not see are set aside. The rest is
    *standardized*, which turns ``Question`` into ``question``, and *parsed* into messages. Other columns, such as a
    context, may then join them.

    Attributes:
        trains: whether the caller trains on the responses of the data. Otherwise it only takes the prompts.
        takes_documents: whether a plain text is a row to train on.
        skipped: counts the rows that have nothing to train on.
        wrong: the skipped rows that have a ``fault``.
        other_columns: records which columns joined the prompt, and which ones nothing reads.
    """

    def __init__(self, reading: ReadingConfig, kinds: Collection[str], readers: Readers = NO_READERS) -> None:
        self.reading = reading
        self.trains = "prompt" not in kinds
        self.takes_pairs = self.trains or "preference" in kinds
        self.takes_documents = self.trains and "text" in kinds and not reading.template
        self.skipped = Tally()
        self.wrong: list[Row] = []
        self.other_columns = OtherColumns(trains=self.trains, readers=readers)
        self._needs_pairs = {*kinds} == {"preference"}
        self._only_prompts = {*kinds} == {"prompt"}
        self._ballots: dict[Ballot, None] = {}  # the vote layouts seen so far
        self._has_added_nulls = False  # in the file that is being read
        self._cells: Cells | None = None  # the decoder of the current file
        self._readers = replace(
            readers, reads=cache(readers.reads), names=cache(readers.names), is_own=cache(readers.is_own)
        )

    def values(self, path: str, flag: str, splits: Sequence[str]) -> Iterator[tuple[str, object]]:
        """Yield the location and the raw value of each row in a file or a hub data set."""
        values = self.file_values(path) if is_local(path) else iter_hub_values(path, flag, splits)
        self._has_added_nulls = has_one_schema(path)
        self._cells = self._cells_of(path)
        for source, value in values:
            raw = self._cells.with_fields(value) if self._cells else value
            try:
                yield from ((location, item) for item, location in instances_of(raw, source))
            except UserError:  # parsing raises it again, so that --invalid_rows applies
                yield source, raw

    def _cells_of(self, path: str) -> Cells | None:
        """Build the decoder of a file's cells. JSON needs none."""
        reading = self.reading
        suffix = effective_suffix(path, encoding=reading.encoding, names=reading.header_names) if is_local(path) else ""
        if suffix in (".json", ".jsonl", ".ndjson"):
            return None
        template, joined = self.reading.template, {*map(plain_name, self.reading.joined)}
        shown = joined | {*map(plain_name, template.paths if template else ())} - {"prompt"}
        return Cells(
            path,
            suffix,
            self._readers,
            shown,
            self.trains,
            named=self.reading.header_names,
            holds_json=self.reading.holds_json,
            reread=lambda: self._reread(path),
        )

    def _reread(self, path: str) -> Iterator[Columns]:
        """Yield the valid raw rows of a table again. The first pass reports the errors."""
        with suppress(UserError):
            for _, raw in self.file_values(path):
                if isinstance(raw, dict) and sum(map(len, raw.values())) <= MAX_ROW:
                    yield raw

    def _takes_any_messages(self, name: str) -> bool:
        """Whether to parse tool calls in a string column. A reference that the user's own code reads stays a string."""
        return self.trains or name not in ("answer", "output") or not self._readers.is_own(name)

    def file_values(self, path: str) -> Iterator[tuple[str, object]]:
        """Yield the location and the raw value of each row in a file."""
        reading = self.reading
        return iter_values(path, encoding=reading.encoding, names=reading.header_names, documents=self.takes_documents)

    def rows(self, raw: object, source: str) -> list[Row]:
        """Parse a raw value. A row with nothing to train on is counted in ``skipped``; an invalid one is an error."""
        if isinstance(raw, UserError):  # a line of a table that could not be read
            raise raw
        renamed = self.reading.renamed(raw)
        if not (self._cells and isinstance(raw, dict) and isinstance(renamed, dict)):
            return self._rows(raw, renamed, source)
        if self._cells.are_texts:
            _check_size(renamed, source)
        in_file, decoded = self._cells.decoded(raw, renamed, self.reading.renamed, source)
        rows = self._rows(in_file, decoded, source)
        return [self._cells.for_rewards(row, renamed, decoded) for row in rows]

    def _without_added_nulls(self, value: object, path: str) -> object:
        """Remove the null keys from the JSON in a typed table, unless only the user's own code reads it."""
        if self.reading.holds_json(path):
            is_needed = self.trains or not self._readers.has_rewards or Role.JSON in self._readers.roles.values()
            return without_nulls(value) if is_needed else value
        if isinstance(value, dict):
            return {key: self._without_added_nulls(item, f"{path}.{key}") for key, item in value.items()}
        return value

    def _rows(self, raw: object, renamed: object, source: str) -> list[Row]:
        if not self.reading.template:
            renamed = self.reading.posed(renamed)  # an environment may supply the prompt of a row that has none
        if not (isinstance(raw, dict) and isinstance(renamed, dict)):
            return self.parse(renamed, source)
        if not self.reading.sql_schema:
            return self.rows_of_columns(renamed, source, in_file=raw)
        schema = schema_of(self.reading.sql_schema, raw | renamed, source)
        rows = self.rows_of_columns(renamed, source, in_file=raw | {"schema": schema})
        return [_with_schema(row, schema) for row in rows]

    def rows_of_columns(self, row: Columns, source: str, in_file: Columns) -> list[Row]:
        """Set the references aside, build the prompt, and parse the row.

        Args:
            row: the row after renaming by ``--columns``.
            in_file: the row with its original column names, which a prompt template may use too.
        """
        _check_size(row, source)
        row, call_reference = self._resolve_expected_calls(row, source)
        if self._has_added_nulls and self.reading.reference_columns:
            row = {name: self._without_added_nulls(value, str(name)) for name, value in row.items()}
        with_winner = row | self._named_winner(in_file)
        if ballot := self._ballot(with_winner):
            self._ballots[ballot] = None
            winner = ballot.winner(with_winner, source) if self.takes_pairs else 0  # a tie has a prompt too
            if winner is None:
                self.skipped.add(SKIPPED_NO_WINNER, source)
                return []
            row = ballot.as_pair(with_winner, winner, source)
        json_texts = self.json_replies(row, source)
        if self.takes_pairs and "output" not in json_texts:
            row = _with_ranked_outputs_as_pair(row)
        hidden_calls = [call_reference.column] if call_reference and self._must_hide_calls(call_reference, row) else []
        references = {name: row[name] for name in (*self.outranked(row), *self.reading.references(row), *hidden_calls)}
        visible = {name: value for name, value in row.items() if name not in references}

        def standardize(raw: Columns) -> tuple[Columns, dict[str, str]]:
            """Standardise a row, and wrap each JSON reply in a message so that it is not parsed as messages."""
            columns, origins = self.standardized(raw, source)
            replies = {
                name: assistant(json_texts[old]) for name in columns if (old := origins.get(name, name)) in json_texts
            }
            return columns | replies, origins

        columns, origins = standardize(visible)

        template = self.reading.template
        has_turns = any(isinstance(columns.get(name), list) for name in _TURN_COLUMNS)
        if not template:
            self._check_has_prompt(columns, row, source)
            if self.text_is_prompt(columns):
                columns["prompt"] = columns.pop("text")
                columns, origins = standardize(columns)
        elif not has_turns:
            # The template's text goes in last: standardizing would parse it if it looked like JSON or a dialogue.
            columns, origins = standardize(visible | {"prompt": PROMPT_PLACEHOLDER})
            columns["prompt"] = self._filled(template, in_file | row, source)

        # The column label is not among these tags, because only the whole data set shows what its values mean.
        is_unwanted = any(thumb_of(columns[name]) is False for name in QUALITY_TAGS if name in columns)
        may_skip = self.reading.invalid_rows == "skip"
        for_rewards = row | json_texts if self.trains else row  # a reward gets the columns as the file has them
        rows = []
        for parsed in self.parse(columns, source):
            tools = schemas_of(parsed.messages)
            if template and has_turns and not self._was_built_by_template(parsed, template):
                parsed = _with_template(parsed, template, in_file | row)
            extra = {**parsed.extra, **references}
            extra |= {name: for_rewards[old] for name in extra if (old := origins.get(name, name)) in json_texts}
            parsed = changed(parsed, extra=extra, is_unwanted=is_unwanted, may_skip=may_skip)
            parsed = self.other_columns.completed(parsed, row, origins, self.reading)
            if call_reference:
                self.other_columns.unused.pop(call_reference.column, None)
            if tools:
                parsed = self._with_calls(parsed, tools, call_reference, columns)
                if self.trains and not json_texts:
                    parsed = self._with_calls_checked(parsed)
            elif self.trains and has_unreadable_call(parsed):
                parsed = changed(parsed, fault=UNREADABLE_CALL)
            missing = self._consumed_reward_columns(row, in_file, parsed.extra)
            rows.append(replace(parsed, extra={**parsed.extra, **missing}) if missing else parsed)
        return rows

    def _resolve_expected_calls(self, row: Columns, source: str) -> tuple[Columns, calls.Reference | None]:
        """Find the tool calls that a row expects. For training, also convert each list of calls to a response."""
        row = calls.in_one_layout(row, source)
        if "tools" not in row and "functions" not in row:
            return row, None
        find = partial(calls.Reference.find, has_added_nulls=self._has_added_nulls)
        reference = find(row, (*calls.REFERENCES, *(RESPONSE_COLUMNS if self._only_prompts else ())))
        for name in (*CANDIDATES, *(RESPONSE_COLUMNS if self.trains else ())):
            if reply_calls := find(row, [name]):
                row = self._with_reply(row, reply_calls.column, reply_calls, source)
        if reference and self.trains:
            row = self._with_calls_as_response(reference, row, source)
        return row, reference

    def _with_calls_as_response(self, reference: calls.Reference, row: Columns, source: str) -> Columns:
        """Use the expected calls as the response if the row has none.

        If it has a text response, append the calls to it, but only if they come from the column ``tool_calls``.
        """
        filled = {name: value for name, value in row.items() if name != reference.column and not _is_missing(value)}
        by_plain_name = {plain_name(str(name)): value for name, value in filled.items()}
        if not (_has_reply(by_plain_name) or "chosen" in by_plain_name):
            return self._with_reply(row, "response", reference, source)
        name = next((name for name in filled if plain_name(str(name)) in RESPONSE_COLUMNS), None)
        extends_reply = reference.expected and plain_name(reference.column) == "tool_calls"
        if name and extends_reply and isinstance(row[name], str) and not CALL_OPENER.search(row[name]):
            return row | {name: reference.reply(row[name])}
        return row

    def _with_reply(self, row: Columns, name: str, reference: calls.Reference, source: str) -> Columns:
        if self.reading.holds_json(reference.column):
            self.skipped.remark(calls.AS_JSON, source=source)
            return row
        if self.trains and not reference.expected:
            self.skipped.remark(calls.DECLINED, source=source)
        return row | {name: reference.reply()}

    def _must_hide_calls(self, reference: calls.Reference, row: Columns) -> bool:
        """Whether to hide the expected calls from the row parser, which accepts only strings and declared JSON."""
        return not (isinstance(row[reference.column], str) or self.reading.holds_json(reference.column))

    def _with_calls(
        self, row: Row, tools: Sequence[Schema], reference: calls.Reference | None, columns: Columns
    ) -> Row:
        """Normalise a row's tools and attach its expected calls. If only prompts are wanted, cut it to a prompt."""
        row = calls.with_decoded_arguments(calls.with_json_schemas(row, tools))
        if reference:
            row = calls.with_expected(row, reference.expected)
        if not self._only_prompts:
            return row
        tools = schemas_of(row.messages)
        prompt = calls.as_prompt(with_mended_calls(row, tools), columns)
        is_checked = self._readers.reads(EXPECTED_CALLS) or not self._readers.has_rewards
        return changed(prompt, fault=fault_of_reference(prompt, tools)) if is_checked else prompt

    def _with_calls_checked(self, row: Row) -> Row:
        """Repair the tool calls in a training row, and set its ``fault`` if any is still invalid."""
        tools = schemas_of(row.messages)
        row = with_mended_calls(row, tools)
        return changed(row, fault=fault_of_responses(row, tools, as_pair=self._needs_pairs))

    def _named_winner(self, in_file: Columns) -> Columns:
        """Return the column from ``--columns winner=...`` even if it is null, so that no other vote column decides."""
        path = dict(self.reading._names()).get("winner")
        return {"winner": field_at(in_file, as_spelled_in(in_file, path))} if path else {}

    def _ballot(self, row: Columns) -> Ballot | None:
        """Find the columns of a vote between two responses; None if the row is usable without converting the vote."""
        ballot = ballot_of(tuple(row))
        if not (ballot and ballot.verdicts) or self.reading.names(*CANDIDATES):
            return None
        template = self.reading.template
        shown = [side for side in ballot.sides if side in self.reading.joined or (template and template.reads(side))]
        if shown:  # the model is the judge
            return None
        filled = {plain_name(str(name)): value for name, value in row.items() if not _is_missing(value)}
        if "chosen" in filled:
            return None
        if self._needs_pairs:
            return ballot
        if self.takes_pairs:
            is_document = not template and _is_document(row)
            is_usable_as_is = (is_document or _has_reply(filled)) and not self.reading.names("winner")
        else:  # rewards and column:NAME then get the columns as they are
            is_usable_as_is = bool(template or ASKING.intersection(filled)) and not ballot.has_lists_of_turns(row)
        return None if is_usable_as_is else ballot

    def as_meant(self, rows: list[Row], say: Callable[[str], object]) -> list[Row]:
        """Apply the fixes that need a whole file, and report how responses were read. Returns one row per input row."""
        if not self.takes_pairs:  # the earlier answers in a prompt must be those that other stages see
            return [*without_leftovers(rows, lambda line: None)]
        if self._ballots:
            columns = dict.fromkeys(name for ballot in self._ballots for name in ballot.verdicts)
            num_ties = self.skipped[SKIPPED_NO_WINNER]
            say(f"the chosen response follows {' and '.join(columns)}; rows skipped without a winner: {num_ties}")
        if not self.trains:
            return [*without_leftovers(rows, say)]
        warn_of_thumbs(rows, say)
        return with_faults([*without_leftovers(rows, say)], as_pairs=self._needs_pairs)

    def _filled(self, template: PromptTemplate, row: Columns, source: str) -> str:
        """Fill the template. Return "" if all its columns are blank, so that the row is skipped as an empty prompt."""
        return "" if template._is_blank(row, source) else template.filled(row, source)

    def _consumed_reward_columns(self, row: Columns, in_file: Columns, present: Collection[str]) -> Columns:
        """Return the columns that a reward reads by name, but that parsing removed because they became the prompt."""
        if self.trains:
            return {}
        prompt_columns = [as_spelled_in(in_file, old) for new, old in self.reading._names() if new in ASKING]
        renamed = {old: in_file[old] for old in prompt_columns if old in in_file}
        columns = {}
        for column, value in (renamed | row).items():
            for name in (str(column), plain_name(str(column))):
                is_lost = name not in present and name not in ("prompt", *REPLY_COLUMNS) and value is not None
                if is_lost and self._readers.names(name):
                    columns[name] = value
        return columns

    def _was_built_by_template(self, row: Row, template: PromptTemplate) -> bool:
        """Whether a row is a sample that raft has written, for a prompt that this template has built."""
        if not {"sample_id", "finish_reason"} <= row.extra.keys():
            return False
        return any(template.column_texts_in(turn["content"]) for turn in row.messages if turn["role"] == "user")

    def json_replies(self, row: Columns, source: str) -> dict[str, str]:
        """Return column -> JSON text for the replies that ``rule:json`` or ``--reference_columns`` declares as JSON.

        Undeclared objects are not treated as JSON, because they may be malformed messages.
        """
        texts = {}
        for name, value in row.items():
            is_reply = plain_name(str(name)) in (*REPLY_COLUMNS, "solution")
            if not (is_reply and self.reading.holds_json(name)) or _is_missing(value):
                continue
            try:
                texts[name] = json_text(value)
            except ValueError as error:  # in other commands, the rule reports it
                if self.trains and name not in self.outranked(row):
                    raise_field_error(source, name, str(error), "a JSON object or list")
        return texts

    def outranked(self, row: Mapping[str, Any]) -> list[str]:
        """List the reply columns that become references, because another column takes precedence as the response.

        A column that ``--columns`` names as the response outranks all others. Without that flag, ``response`` and
        ``completion`` outrank ``answer``.
        """
        if self.reading.named_replies(row):
            return self.reading.outranked(row)
        names = {plain_name(str(name)): name for name, value in row.items() if value is not None and value == value}
        has_response = any(str(row[names[name]]).strip() for name in ("response", "completion") if name in names)
        if has_response and "answer" in names:
            return [names["answer"]]
        return []

    def standardized(self, row: Columns, source: str) -> tuple[Columns, dict[str, str]]:
        """Rewrite another tool's dialect: see :func:`raft.data.dialects.standardized`."""
        return standardized(row, source, trains=self.trains, takes_any_messages=self._takes_any_messages)

    def text_is_prompt(self, columns: Columns) -> bool:
        """Whether the column ``text`` is a prompt and not a document, because the user has named a response to it."""
        names_reply = self.reading.names(*REPLY_COLUMNS) or "answer" in self.reading.reference_paths
        if not (self.trains and names_reply):
            return False
        layout = _layout(columns)
        has_reply = any(columns.get(name) is not None for name in REPLY_COLUMNS)
        return layout is not None and layout.prompt == "text" and has_reply

    def parse(self, raw: object, source: str) -> list[Row]:
        """Parse a row that has one of the known sets of columns."""
        try:
            return parse_row(raw, source, self.skipped, has_added_nulls=self._has_added_nulls)
        except UserError as error:
            if isinstance(raw, dict) and (advice := advice_on_chosen(raw)):
                raise UserError(f"{error} ({advice})") from error
            raise

    def finished(self, rows: list[Row]) -> list[Row]:
        """Skip the rows that are wrong, and the responses that are labelled as bad, now that all labels are known."""
        if self.trains and not self.other_columns.labels_are_classes:
            rows = _without_bad_responses(rows, self.skipped)
        self.wrong = [row for row in rows if row.fault]
        for row in self.wrong:
            self.skipped.add(row.fault, row.source)
        return [row for row in rows if not row.fault]

    def _check_has_prompt(self, columns: Columns, row: Columns, source: str) -> None:
        """Raise UserError if the only columns that could be the prompt are references."""
        if _layout(columns):
            return
        references = [name for name in self.reading.references(row) if row[name] is not None]
        if references:
            raise UserError(
                f"{source}: found no prompt beside {', '.join(references)}, which a reward checks against and the "
                "model must not see. Name the prompt with --columns prompt=COLUMN, or build it with --prompt_template"
            )


def _layout(columns: Mapping[str, object]) -> ColumnFormat | None:
    return format_of(frozenset(name for name, value in columns.items() if value is not None))


def _is_document(row: Columns) -> bool:
    return _layout({plain_name(str(name)): value for name, value in row.items()}) == ColumnFormat("text")


def _has_reply(columns: Columns) -> bool:
    last_turns = (turn for name in DIALOGUES for turn in messages_in(columns.get(name))[-1:])
    return any(name in columns for name in (*REPLY_COLUMNS, "solution")) or "assistant" in map(role_of, last_turns)


def _is_missing(value: object) -> bool:
    return not value.strip() if isinstance(value, str) else value is None or (type(value) is float and value != value)


def _with_ranked_outputs_as_pair(row: Columns) -> Columns:
    """Read ``output: [better, worse]``, as LLaMA-Factory wrote preferences, as ``chosen`` and ``rejected``."""
    ranked = row.get("output")
    if not isinstance(ranked, list) or [*map(type, ranked)] != [str, str] or "chosen" in row:
        return row
    others = {name: value for name, value in row.items() if name != "output"}
    return others | {"chosen": ranked[0], "rejected": ranked[1]}


def _with_template(row: Row, template: PromptTemplate, columns: Mapping[str, object]) -> Row:
    """Replace the last user message of a conversation; in the template, ``{prompt}`` is its text."""
    last = max(i for i, message in enumerate(row.messages) if message["role"] == "user")
    text = template.filled({**columns, "prompt": row.messages[last]["content"]}, row.source)
    return replace(row, messages=(*row.messages[:last], row.messages[last] | user(text), *row.messages[last + 1 :]))


def _with_schema(row: Row, schema: str) -> Row:
    """Put a schema before the first question, unless the prompt has it already, as from ``{schema}`` in a template."""
    if not row.messages or any(schema in message["content"] for message in row.messages):
        return row
    first = next(i for i, message in enumerate(row.messages) if message["role"] == "user")
    question = row.messages[first] | user(f"{schema}\n\n{row.messages[first]['content']}")
    return replace(row, messages=(*row.messages[:first], question, *row.messages[first + 1 :]))


def _check_size(raw: object, source: str) -> None:
    """Raise UserError if the texts of a row, at any depth, have more than ``MAX_ROW`` characters."""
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
