"""``rule:sql``: a query is correct if it returns the expected rows on every database.

The prompt's *reference* is either a query that returns those rows, or the *listed rows* themselves. ``queries`` reads
the text of a query, and ``process`` runs it.

The rule returns 0 for a correct query, ``Wrong`` (-1, with a reason) for a wrong one, and ``NoScore`` if the reference
or the database is at fault. A result may have its columns in any order. *Ties* are rows with equal ORDER BY keys, which
may also come in any order.
"""

import json
import math
import re
import subprocess
import sys
from bisect import bisect
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from decimal import Decimal
from functools import cached_property, lru_cache
from itertools import islice, permutations
from pathlib import Path
from typing import Any, ClassVar

from raft.core.concurrency import num_cores
from raft.core.errors import UserError, brief
from raft.core.terminal import warn_once
from raft.data.cells import truth_of
from raft.data.databases import COLUMN_PLACEHOLDER, Database, databases_at, databases_of
from raft.data.nested_values import parse_nested
from raft.rewards.sandboxes.jobs import TIMEOUT
from raft.rewards.source import Candidate, NoScore, Wrong
from raft.rewards.sql import process as sql_process
from raft.rewards.sql.process import Reads
from raft.rewards.sql.queries import (
    contains_query,
    is_aggregate,
    is_ordered,
    is_query,
    query_in,
    reference_in,
    selects_aggregate,
    tie_breaks,
)

MAX_CHECKED = 200
"""Maximum references that are run before sampling starts."""
_MISSING_DATABASE_REASON = "was not given rows for each database"
_EMPTY_REASON = "was given a reference that finds nothing"
_ADD_ROWS = "add a database on which it finds rows"


SIGNIFICANT_DIGITS = 12  # significant digits compared, since the order of summation changes the last digits
MIN_DECIMALS = 2  # a file stores 4.50 as 4.5, which must not match 4.54
_NUMBER = re.compile(r"-?(0|[1-9]\d{0,18})(\.\d+)?([eE][-+]?\d{1,2})?")  # "-2.5", "1e5", but not a code such as 007
_QUERY_START = re.compile(r"(?i)(SELECT|WITH)\b")
MAX_COLUMN_ORDERS = 720  # orders of the columns to try if a query breaks ties differently
MAX_PERMUTED_ROWS = 1000  # for a longer result, only the given order is tried
MAX_SEARCH_STEPS = 1000  # steps of the search for a matching order of the columns
Rows = list[tuple[Any, ...]]


@dataclass(frozen=True)
class Results:
    """The rows on each database, and how much of the databases a query read to find them."""

    rows: list[Rows]
    reads: Reads


@dataclass(frozen=True)
class Sql:
    """-1 unless the response's query returns the expected rows. ``column`` holds those rows, or a reference query.

    Attributes:
        database: files, folders or patterns, in which ``{NAME}`` stands for a column of the prompt.
        ordered: whether the order of the rows counts: true, false, or a column that says so. By default it counts
            if a reference query has ORDER BY.
        max_steps: limit on SQLite VM steps per query and database. Unlike seconds, steps do not depend on the machine.
        timeout: seconds per query and database, in case single steps are slow.
        may_copy: check a prompt even if it contains its reference query.
    """

    database: str = "{database}"
    column: str = "answer"
    ordered: str = ""
    max_steps: int = 100_000_000
    max_rows: int = 100_000
    timeout: float = 30.0
    may_copy: bool = False
    correct_score: ClassVar[float] = 0.0
    is_checked_as_discard_rule: ClassVar[bool] = True

    def __post_init__(self) -> None:
        for name in ("max_steps", "max_rows", "timeout"):
            if not getattr(self, name):
                raise ValueError(f"{name}: got 0, expected a number > 0")
        databases_at.cache_clear()  # a script may have been edited since an earlier command
        for database in self.fixed_databases:
            if isinstance(failure := self._run("SELECT 1", (database,)), NoScore):
                raise ValueError(failure.detail)

    @property
    def needs(self) -> dict[str, str]:
        """The required columns, each with a hint for when it is missing."""
        hints = {self.column: "the reference query or rows; set column=NAME for another one"}
        hints |= dict.fromkeys(
            COLUMN_PLACEHOLDER.findall(self.database), "or name the database: rule:sql,database=FILE"
        )
        if self.ordered not in ("", "true", "false"):
            hints[self.ordered] = "ordered= is true, false or a column"
        return hints

    @property
    def num_threads(self) -> int:
        """Responses that are scored at a time."""
        return num_cores()

    @property
    def fixed_databases(self) -> list[Database]:
        """The databases that are the same for all prompts, because their path has no ``{NAME}``."""
        paths = [path for path in self.database.split(",") if not COLUMN_PLACEHOLDER.search(path)]
        return [database for path in paths for database in databases_at(path)]

    @property
    def files(self) -> dict[str, list[Path]]:
        """By option, the files whose content a resumed run compares."""
        return {"database": [Path(database.name) for database in self.fixed_databases]}

    def can_check(self, candidate: Candidate) -> bool:
        """Whether the prompt has a reference query or rows. Other values in ``answer`` may belong to another task."""
        reference = candidate.column(self.column)
        if reference is not None and self.column != "answer":  # the user has chosen this column, so any value counts
            return True
        return _is_table(reference) or bool(_QUERY_START.match(reference_in(str(reference))))

    def has_responses_as_references(self, prompts: Sequence[Candidate]) -> bool:
        """Whether any reference is a query. Expected rows are not a response."""
        return any(is_query(prompt.column(self.column)) for prompt in prompts)

    def check_prompts(self, prompts: Sequence[Candidate]) -> None:
        """Find all databases and run some references. Warn if some are unusable; raise UserError if all are."""
        prompts = [prompt for prompt in prompts if prompt.column(self.column) is not None]
        with_query = [prompt for prompt in prompts if is_query(prompt.column(self.column))]
        with_rows = [prompt for prompt in prompts if not is_query(prompt.column(self.column))]
        for prompt in prompts:  # these calls raise UserError for a missing database, or an invalid ``ordered`` value
            databases_of(self.database, prompt.column)
            self._is_ordered(prompt)
        self._check_listed_rows(with_rows, len(with_query))
        num_leaked = sum(map(self._shows_reference, with_query))
        if 2 * num_leaked > len(prompts):
            raise UserError(
                f"{num_leaked} of {len(prompts)} prompts contain their reference query, so a copy would pass. Keep the "
                f"column {self.column} out of the prompt and of --prompt_template"
            )

        # Run a sample of the references, and report those that are unusable.
        sampled = prompts[:: max(1, math.ceil(len(prompts) / MAX_CHECKED))]
        with ThreadPoolExecutor(self.num_threads) as threads:
            unusable = [result for result in threads.map(self._expected, sampled) if isinstance(result, NoScore)]
        if not unusable:
            return
        count = f"{len(unusable)} of {len(sampled)} references"
        if len(sampled) < len(prompts):
            count += f" (a sample of the {len(prompts)})"
        verb = "run" if with_query and all(result.reason != _EMPTY_REASON for result in unusable) else "be used"
        message = f"{count} cannot {verb}, such as: {unusable[0].detail}"
        if len(unusable) == len(sampled):
            raise UserError(message)
        warn_once(f"rule:sql: {message}. The responses to their prompts get no reward.")

    def _check_listed_rows(self, prompts: Sequence[Candidate], num_queries: int) -> None:
        """Warn about bare texts among reference queries. Without queries, refuse rows that do not fit the databases.

        Args:
            prompts: those whose reference is listed rows.
            num_queries: the number of other prompts, whose reference is a query.
        """
        references = [parse_nested(prompt.column(self.column)) for prompt in prompts]
        texts = [reference for reference in references if isinstance(reference, str)]
        if texts and num_queries:
            warn_once(
                f"rule:sql: {num_queries} references are queries, but {len(texts)} are read as the expected value, "
                f'such as {brief(texts[0], 80)}. Correct those that are queries, and write a value as a list: ["..."].'
            )
        for prompt in prompts:
            result = self._listed_rows(prompt)
            if isinstance(result, NoScore) and result.reason == _MISSING_DATABASE_REASON and not num_queries:
                question = "".join(message["content"] for message in prompt.messages[-1:])
                raise UserError(f"the column {self.column} of the prompt {brief(question)}: {result.detail}")

    def __call__(self, candidate: Candidate) -> float | NoScore:
        # Get the expected rows, and run the response's query.
        expected = self._expected(candidate)
        if isinstance(expected, NoScore):
            return expected
        query = query_in(candidate.reading.answer or "")
        if not query:
            return Wrong("no query")
        databases = databases_of(self.database, candidate.column)
        results = self._run_cached(query, databases)
        if not isinstance(results, Results):
            return results

        # Compare the rows on each database.
        reference = candidate.column(self.column)
        if is_query(reference):
            reference_query, actual = reference_in(reference), results.rows
        else:
            listed = _split_by_database(reference, databases)
            reference_query = ""
            actual = [*map(_in_listed_format, results.rows, expected.rows, listed, strict=True)]
        ordered = self._is_ordered(candidate)
        for database, rows, expected_rows in zip(databases, actual, expected.rows, strict=True):
            if same_rows(rows, expected_rows, ordered=ordered):
                continue
            if self._differs_only_in_ties(rows, expected_rows, reference_query, database, ordered):
                continue
            where = f"on {Path(database.name).name}"
            if same_rows(rows, expected_rows, ordered=False):
                return Wrong("other order", where)
            return Wrong("other rows", f"{where}, found {_format_rows(rows)}, expected {_format_rows(expected_rows)}")

        # The rows match, but perhaps by accident: the reference may have read a stored 0, while the response counts
        # rows and finds none.
        if _is_empty(actual, may_aggregate=selects_aggregate(query)):
            return NoScore("cannot tell a stored 0 from a count of nothing", f"{query:.200}")
        # A hard-coded result, as in SELECT 42, reads less than the reference: NOTHING < SCHEMA < TABLE < DATA.
        if results.reads < expected.reads:
            unread = "column" if results.reads == Reads.TABLE else "table"
            return Wrong("constant result", f"it reads no {unread}")
        return 0.0

    def _differs_only_in_ties(
        self, rows: Rows, expected: Rows, reference_query: str, database: Database, ordered: bool
    ) -> bool:
        """Whether the rows differ from the reference's only in how they break the ties of its ORDER BY.

        If two pets share the highest age, either is correct for "ORDER BY age DESC LIMIT 1".
        """
        has_same_shape = rows and len(rows) == len(expected) and len(rows[0]) == len(expected[0])
        if not (has_same_shape and is_ordered(reference_query)):
            return False
        if not (queries := tie_breaks(reference_query, len(expected[0]))):
            return False
        ascending = self._run_cached(queries.ascending, (database,))
        descending = self._run_cached(queries.descending, (database,))
        if not (isinstance(ascending, Results) and isinstance(descending, Results)):  # too many rows without LIMIT
            return False
        return _fits_ties(rows, _tied_groups(ascending.rows[0], descending.rows[0]), queries.offset, ordered=ordered)

    def _is_ordered(self, candidate: Candidate) -> bool:
        """Whether the order of the rows counts for this prompt."""
        if not self.ordered:
            reference = candidate.column(self.column)
            return is_query(reference) and is_ordered(reference_in(reference))
        value = self.ordered if self.ordered in ("true", "false") else candidate.column(self.ordered)
        is_required = truth_of(value or False)
        if is_required is None:
            raise UserError(f"the column {self.ordered}: found {brief(value)}, expected true or false")
        return is_required

    def _listed_rows(self, candidate: Candidate) -> Results | NoScore:
        """Read the expected rows that the prompt's column lists, for each database."""
        databases = databases_of(self.database, candidate.column)
        try:
            parts = _split_by_database(candidate.column(self.column), databases)
        except ValueError as error:
            return NoScore(_MISSING_DATABASE_REASON, str(error))
        try:
            expected = [_read_listed_rows(part) for part in parts]
        except ValueError as error:
            return NoScore("could not read the expected rows", str(error))
        if _is_empty(expected, may_aggregate=all(len(rows) <= 1 for rows in expected)):
            detail = f"{brief(parts[0])} is also the result of an unrelated query; {_ADD_ROWS}"
            return NoScore("was given expected rows that prove nothing", detail)
        return Results(expected, Reads.SCHEMA)  # a response must read at least something

    def _shows_reference(self, prompt: Candidate) -> bool:
        """Whether the prompt contains its reference query, so that a copy would pass."""
        query = reference_in(prompt.column(self.column))
        questions = [message["content"] for message in prompt.messages if message["role"] == "user"][-1:]
        return bool(query) and not self.may_copy and any(contains_query(text, query) for text in questions)

    def _expected(self, candidate: Candidate) -> Results | NoScore:
        """Run the prompt's reference query, or read its listed rows."""
        reference = candidate.column(self.column)
        if reference is None:
            return NoScore(f"was given no query in {self.column}", "set column=NAME to the column with the reference")
        if not is_query(reference):
            return self._listed_rows(candidate)
        query = reference_in(reference)
        if self._shows_reference(candidate):
            return NoScore("was given a prompt with its reference", f"the prompt already contains {query:.200}")
        result = self._run_cached(query, databases_of(self.database, candidate.column))
        if isinstance(result, Wrong):
            detail = f"{query:.200}: {result.text}"
            if "syntax error" in result.detail:
                detail += '; if it is the expected value, write it as a list: ["..."]'
            return NoScore("could not run the reference", detail)
        if isinstance(result, Results) and _is_empty(result.rows, may_aggregate=is_aggregate(query)):
            return NoScore(_EMPTY_REASON, f"{query:.200} finds nothing, as an unrelated query may; {_ADD_ROWS}")
        return result

    @cached_property
    def _run_cached(self) -> Callable[[str, tuple[Database, ...]], Results | Wrong | NoScore]:
        """A cached :meth:`_run`. The responses to a prompt share their reference, and often their query."""
        cached_run = lru_cache(maxsize=256)(self._run)

        def run(query: str, databases: tuple[Database, ...]) -> Results | Wrong | NoScore:
            if isinstance(result := cached_run(query, databases), NoScore):  # a database may be readable again later
                cached_run.cache_clear()
            return result

        return run

    def _run(self, query: str, databases: tuple[Database, ...]) -> Results | Wrong | NoScore:
        """Run a query in a new process. ``Wrong`` blames the query, and ``NoScore`` the database or the machine."""
        request = {"query": query, "databases": [database.as_json() for database in databases]}
        text = json.dumps(request | {"max_steps": self.max_steps, "max_rows": self.max_rows})
        command = [sys.executable, "-I", "-S", sql_process.__file__]
        try:  # a new session keeps Ctrl-C from reaching the child
            process = subprocess.run(
                command, input=text, text=True, capture_output=True, timeout=self.timeout * len(databases), check=False,
                start_new_session=True,
            )  # fmt: skip
        except subprocess.TimeoutExpired:
            return Wrong(TIMEOUT, f"over {self.timeout:g} seconds")
        if process.returncode:
            last_line = process.stderr.strip().rpartition("\n")[2]
            return NoScore("lost its process", last_line or f"exit code {process.returncode}")
        reply = json.loads(process.stdout)
        if "failure" not in reply:
            all_rows = [[tuple(map(_rounded, row)) for row in rows] for rows in reply["results"]]
            return Results(all_rows, Reads(reply["reads"]))
        reason, detail = reply["failure"]
        if reason != "database":
            return Wrong(reason, detail)
        database = databases[reply["database_index"]]
        if database.script:
            detail += "; expected a script for SQLite, not a dump of MySQL or PostgreSQL"
        return NoScore("could not read the database", f"{database.name}: {detail}")


def _is_empty(result: list[Rows], *, may_aggregate: bool) -> bool:
    """Whether a query found nothing on any database: it returned no rows, or only NULL.

    With ``may_aggregate``, 0 also counts as nothing, since COUNT returns 0 if no row matches.
    """
    empty_values = {0, None} if may_aggregate else {None}
    return {value for rows in result for row in rows for value in row}.issubset(empty_values)


def _format_rows(rows: Rows) -> str:
    count = "1 row" if len(rows) == 1 else f"{len(rows)} rows"
    return f"{count} such as {brief([*rows[0]])}" if rows else count


def _is_table(reference: object) -> bool:
    """Whether a reference is a table of rows, rather than a final answer for another checker."""
    value = parse_nested(reference)
    if isinstance(value, Mapping):
        return all(isinstance(item, list) for item in value.values()) and "answer_start" not in value  # not SQuAD
    return isinstance(value, list) and all(isinstance(item, list | tuple | Mapping) for item in value)


def _split_by_database(reference: object, databases: Sequence[Database]) -> list[Any]:
    """Return the part of a reference for each database, or raise ValueError. Keys are file names, or their stems.

    For a.db and b.db, {"a": [1], "b.db": [2]} gives [[1], [2]]. A single database needs no keys: [1] gives [[1]].
    """
    value, paths = parse_nested(reference), [Path(database.name) for database in databases]
    parts: list[Any] = [None] * len(paths)
    if isinstance(value, Mapping):
        for i, path in enumerate(paths):
            names = (str(path), f"{path.parent.name}/{path.name}", path.name, path.stem)
            parts[i] = next((value[name] for name in names if value.get(name) is not None), None)
    missing = [path for path, part in zip(paths, parts, strict=True) if part is None]
    if not missing:
        return parts
    if len(missing) < len(paths):
        raise ValueError(f"found no rows for {missing[0].name}, expected some for every database; write [] for none")
    if len(paths) > 1:
        example = ", ".join(f'"{path.name}": [...]' for path in paths[:2])
        raise ValueError(
            f"found one result, {brief(value)}, for {len(paths)} databases, expected one for each, as in "
            f"{{{example}}}. Write them so, or name only one database"
        )
    return [value]


def _read_listed_rows(value: Any) -> Rows:
    """Read a list of rows, of values or of objects, one object, or one value; raise ValueError for anything else.

    [[1, 2]] and [{"a": 1, "b": 2}] give the row (1, 2). The flat list [1, 2] gives the rows (1,) and (2,).
    """
    if isinstance(value, str) and value.lstrip().startswith(("[[", "[(", "[{", '["', "['", '{"', "{'")):
        raise ValueError(f"found {brief(value)}, expected valid JSON")
    items = list(value) if isinstance(value, list | tuple) else [value]
    if items and all(isinstance(item, Mapping) for item in items):
        names = dict.fromkeys(name for item in items for name in item)
        items = [[item.get(name) for name in names] for item in items]
    rows = [tuple(map(_cell, item if isinstance(item, list | tuple) else [item])) for item in items]
    if len(widths := {len(row) for row in rows}) > 1 or 0 in widths:
        raise ValueError(f"found rows of {' and '.join(map(str, sorted(widths)))} values, expected equally many")
    return rows


def _cell(value: Any) -> Any:
    """Convert a value as SQLite would store it. Tables lose the difference between 5 and "5", so both are 5."""
    if isinstance(value, list | tuple | Mapping):
        remedy = "name a field with column=NAME.FIELD, or use the names of the databases as keys"
        raise ValueError(f"found {brief(value)} in a row, expected a number, a text or null; {remedy}")
    if isinstance(value, bytes):
        return f"x'{value.hex()}'"
    if isinstance(value, float | Decimal):
        return None if math.isnan(value) else _rounded(float(value))
    if isinstance(value, str) and (number := _NUMBER.fullmatch(value)):
        _, decimals, exponent = number.groups()
        return _rounded(float(value)) if decimals or exponent else int(value)
    return value if value is None or isinstance(value, int) else str(value)


def _rounded(value: Any) -> Any:
    """Drop the digits of a float that depend on the order of a sum."""
    if not isinstance(value, float) or abs(value) >= 10**SIGNIFICANT_DIGITS:
        return value
    return float(f"{value:.{SIGNIFICANT_DIGITS}g}") if abs(value) > 1e-15 else 0


def _in_listed_format(rows: Rows, expected: Rows, reference: Any) -> Rows:
    """Convert a query's rows to the format of the listed rows ``expected``, so that 3.14159 matches a listed 3.14.

    Args:
        reference: the value that ``expected`` was read from. A flat list may be one column or one row.
    """
    listed_floats = sorted({value for row in expected for value in row if isinstance(value, float) and value % 1 > 0})

    def convert(cell: Any) -> Any:
        """Replace a float by the nearest listed float, if it rounds to that one."""
        value = _cell(cell)
        if not (isinstance(value, float) and listed_floats):
            return value
        position = bisect(listed_floats, value)
        nearest = min(listed_floats[max(0, position - 1) : position + 1], key=lambda listed: abs(listed - value))
        decimals = max(MIN_DECIMALS, -int(Decimal(repr(nearest)).as_tuple().exponent))
        return nearest if abs(nearest - value) <= 0.500001 * 10**-decimals else value  # half of the last digit

    rows = [tuple(map(convert, row)) for row in rows]
    is_flat = isinstance(reference, list | tuple) and not _is_table(list(reference))
    # A flat list was read as one column, so turn a single row into a column: [(1, 2)] becomes [(1,), (2,)].
    return [(value,) for value in rows[0]] if is_flat and len(rows) == 1 else rows


def _tied_groups(ascending: Rows, descending: Rows) -> list[Rows]:
    """Split a sorted result into groups of tied rows, given that result with its ties broken in opposite directions.

    A group ends wherever both orders have listed the same rows so far: [a, b, c] and [b, a, c] give [[a, b], [c]].
    """
    groups, start = [], 0
    surplus = Counter[object]()  # how much more often each row has occurred in ascending than in descending
    for end, (ascending_row, descending_row) in enumerate(zip(ascending, descending, strict=False), 1):
        for row, change in ((ascending_row, 1), (descending_row, -1)):
            surplus[row] += change
            if not surplus[row]:
                del surplus[row]
        if not surplus:
            groups.append(ascending[start:end])
            start = end
    return groups


def _fits_ties(rows: Rows, groups: list[Rows], offset: int, *, ordered: bool) -> bool:
    """Whether some way to break the ties gives these rows after ``offset``, in some order of the columns.

    With the groups [[a], [b, c]] and the offset 0, the rows [a, b] and [a, c] fit, but [b, c] do not.
    """
    parts, start = [], -offset  # each group of tied rows, with the positions in the result that it fills
    for group in groups:
        if positions := range(max(start, 0), min(start + len(group), len(rows))):
            parts.append((Counter(group), positions))
        start += len(group)
    if sum(len(positions) for _, positions in parts) != len(rows):
        return False
    # A group that LIMIT or OFFSET cuts may contribute any of its rows, so match it after the complete groups.
    parts.sort(key=lambda part: part[0].total() > len(part[1]))

    def fits(rows: Rows) -> bool:
        if ordered:
            return all(Counter(rows[i] for i in positions) <= group for group, positions in parts)
        # Without an order, let each group claim as many of the rows as it has positions.
        unmatched = Counter(rows)
        for group, positions in parts:
            unmatched -= Counter(islice((unmatched & group).elements(), len(positions)))
        return not unmatched

    orders = islice(permutations(range(len(rows[0]))), MAX_COLUMN_ORDERS if len(rows) <= MAX_PERMUTED_ROWS else 1)
    return any(fits([tuple(row[i] for i in order) for row in rows]) for order in orders)


def same_rows(rows: Rows, expected: Rows, *, ordered: bool) -> bool:
    """Whether two results have the same rows, counting duplicates, under some permutation of the columns."""
    if len(rows) != len(expected) or not rows or len(rows[0]) != len(expected[0]):
        return rows == expected
    container: Any = list if ordered else Counter
    if container(rows) == container(expected):
        return True
    return _matches_with_reordered_columns(rows, expected, container)


def _matches_with_reordered_columns(rows: Rows, expected: Rows, container: Any) -> bool:
    """Search depth first for an order of the columns under which ``rows`` equals ``expected``.

    Args:
        container: collects rows for comparison: ``list`` if their order counts, and otherwise ``Counter``.
    """
    columns = Counter(zip(*rows, strict=True))  # a Counter, so that identical columns are tried only once
    expected_columns = [*zip(*expected, strict=True)]
    partial_orders: list[list[Any]] = [[]]  # each is a list of N columns that match the first N expected columns
    for _ in range(MAX_SEARCH_STEPS):
        if not partial_orders:
            break
        chosen = partial_orders.pop()
        if len(chosen) == len(expected_columns):
            return True
        expected_start = container(zip(*expected_columns[: len(chosen) + 1], strict=True))
        unused_columns = columns - Counter(chosen)
        for column in unused_columns:
            if container(zip(*chosen, column, strict=True)) == expected_start:
                partial_orders.append([*chosen, column])
    return False
