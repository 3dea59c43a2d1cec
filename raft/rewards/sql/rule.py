"""``rule:sql``: a query is correct if, on every database, it returns the expected rows or a reference query's rows."""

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
UNMATCHED = "was not given rows for each database"
EMPTY = "was given a reference that finds nothing"
_ADD_ROWS = "add a database on which it finds rows"


Rows = list[tuple[Any, ...]]


class Results(list[Rows]):
    """The rows of a query on each database.

    Attributes:
        reads: how much of the database the query read: see ``NOTHING`` to ``DATA`` in ``raft.rewards.sql.process``.
    """

    reads: int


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
        path_columns = dict.fromkeys(
            COLUMN_PLACEHOLDER.findall(self.database), "or name the database: rule:sql,database=FILE"
        )
        order_column = (
            {} if self.ordered in ("", "true", "false") else {self.ordered: "ordered= is true, false or a column"}
        )
        return (
            {self.column: "the reference query or rows; set column=NAME for another one"} | path_columns | order_column
        )

    @property
    def num_threads(self) -> int:
        """Responses that are scored at a time."""
        return num_cores()

    @property
    def fixed_databases(self) -> list[Database]:
        """The databases that are the same for all prompts, because their path has no ``{NAME}``."""
        return [
            database
            for pattern in self.database.split(",")
            if not COLUMN_PLACEHOLDER.search(pattern)
            for database in databases_at(pattern)
        ]

    @property
    def files(self) -> dict[str, list[Path]]:
        """By option, the files whose content a resumed run compares."""
        return {"database": [Path(database.name) for database in self.fixed_databases]}

    def can_check(self, candidate: Candidate) -> bool:
        """Whether the prompt has a reference query or rows. Other values in ``answer`` may belong to another task."""
        if (reference := candidate.column(self.column)) is not None and self.column != "answer":
            return True
        return is_table(reference) or bool(re.match(r"(?i)(SELECT|WITH)\b", reference_in(str(reference))))

    def has_responses_as_references(self, prompts: Sequence[Candidate]) -> bool:
        """Whether any reference is a query. Expected rows are not a response."""
        return any(is_query(prompt.column(self.column)) for prompt in prompts)

    def check_prompts(self, prompts: Sequence[Candidate]) -> None:
        """Find all databases and run some of the references; count those that cannot be used."""
        prompts = [prompt for prompt in prompts if prompt.column(self.column) is not None]
        queries = [prompt for prompt in prompts if is_query(prompt.column(self.column))]
        for prompt in prompts:
            databases_of(self.database, prompt.column)
            self._is_ordered(prompt)
        self._check_listed_rows([row for row in prompts if not is_query(row.column(self.column))], len(queries))
        if 2 * (num_leaked := sum(map(self._shows_reference, queries))) > len(prompts):
            raise UserError(
                f"{num_leaked} of {len(prompts)} prompts contain their reference query, so a copy would pass. Keep the "
                f"column {self.column} out of the prompt and of --prompt_template"
            )
        sampled = prompts[:: -(-len(prompts) // MAX_CHECKED) or 1]
        with ThreadPoolExecutor(self.num_threads) as threads:
            results = [*threads.map(self._expected, sampled)]
        out_of = f"of {len(sampled)} references" + f" (a sample of the {len(prompts)})" * (len(sampled) < len(prompts))
        if unusable := [result for result in results if isinstance(result, NoScore)]:
            verb = "run" if queries and all(result.reason != EMPTY for result in unusable) else "be used"
            text = f"{len(unusable)} {out_of} cannot {verb}, such as: {unusable[0].detail}"
            if len(unusable) == len(sampled):
                raise UserError(text)
            warn_once(f"rule:sql: {text}. The responses to their prompts get no reward.")

    def _check_listed_rows(self, prompts: Sequence[Candidate], num_queries: int) -> None:
        """Refuse expected rows that do not fit the databases, and warn about bare texts among queries."""
        texts = [text for row in prompts if isinstance(text := parse_nested(row.column(self.column)), str)]
        if texts and num_queries:
            warn_once(
                f"rule:sql: {num_queries} references are queries, but {len(texts)} are read as the expected value, "
                f'such as {brief(texts[0], 80)}. Correct those that are queries, and write a value as a list: ["..."].'
            )
        for prompt in prompts:
            result = self._written(prompt)
            if isinstance(result, NoScore) and result.reason == UNMATCHED and not num_queries:
                question = "".join(message["content"] for message in prompt.messages[-1:])
                raise UserError(f"the column {self.column} of the prompt {brief(question)}: {result.detail}")

    def __call__(self, candidate: Candidate) -> float | NoScore:
        expected = self._expected(candidate)
        if isinstance(expected, NoScore):
            return expected
        if not (query := query_in(candidate.reading.answer or "")):
            return Wrong("no query")
        databases = databases_of(self.database, candidate.column)
        results = self._run_cached(query, databases)
        if not isinstance(results, Results):
            return results
        cell, actual = candidate.column(self.column), [*results]
        reference = reference_in(cell) if is_query(cell) else None
        if reference is None:
            parts = zip(actual, expected, by_database(cell, databases), strict=True)
            actual = [as_written(rows, wanted, part) for rows, wanted, part in parts]
        ordered = self._is_ordered(candidate)
        for database, rows, wanted in zip(databases, actual, expected, strict=True):
            if same_rows(rows, wanted, ordered=ordered) or self._breaks_ties(
                rows, wanted, reference, database, ordered
            ):
                continue
            where = f"on {Path(database.name).name}"
            if same_rows(rows, wanted, ordered=False):
                return Wrong("other order", where)
            return Wrong("other rows", f"{where}, found {_format_rows(rows)}, expected {_format_rows(wanted)}")
        if _is_empty(actual, may_aggregate=selects_aggregate(query)):  # the reference's 0 is a stored value
            return NoScore("cannot tell a stored 0 from a count of nothing", f"{query:.200}")
        if results.reads < getattr(expected, "reads", sql_process.SCHEMA):  # expected rows have no ``reads``
            return Wrong(
                "constant result", f"it reads no {'column' if results.reads == sql_process.TABLE else 'table'}"
            )
        return 0.0

    def _breaks_ties(
        self, rows: Rows, expected: Rows, reference: str | None, database: Database, ordered: bool
    ) -> bool:
        """Whether the rows differ from the reference's only in how they break the ties of its ORDER BY."""
        has_same_shape = rows and len(rows) == len(expected) and len(rows[0]) == len(expected[0])
        if not (has_same_shape and reference and is_ordered(reference)):
            return False
        if not (queries := tie_breaks(reference, len(expected[0]))):
            return False
        results = [self._run_cached(query, (database,)) for query in (queries.ascending, queries.descending)]
        if not all(isinstance(result, Results) for result in results):  # without its LIMIT, it may have too many rows
            return False
        return fits_ties(rows, tied_groups(results[0][0], results[1][0]), queries.offset, ordered=ordered)

    def _is_ordered(self, candidate: Candidate) -> bool:
        if not self.ordered:
            return is_query(reference := candidate.column(self.column)) and is_ordered(reference_in(reference))
        value = self.ordered if self.ordered in ("true", "false") else candidate.column(self.ordered)
        if (is_required := truth_of(value or False)) is None:
            raise UserError(f"the column {self.ordered}: found {brief(value)}, expected true or false")
        return is_required

    def _written(self, candidate: Candidate) -> list[Rows] | NoScore:
        """Read the expected rows that the prompt's column lists, for each database."""
        databases = databases_of(self.database, candidate.column)
        try:
            parts = by_database(candidate.column(self.column), databases)
        except ValueError as error:
            return NoScore(UNMATCHED, str(error))
        try:
            expected = [rows_in(part) for part in parts]
        except ValueError as error:
            return NoScore("could not read the expected rows", str(error))
        if _is_empty(expected, may_aggregate=all(len(rows) <= 1 for rows in expected)):
            detail = f"{brief(parts[0])} is also the result of an unrelated query; {_ADD_ROWS}"
            return NoScore("was given expected rows that prove nothing", detail)
        return expected

    def _shows_reference(self, prompt: Candidate) -> bool:
        """Whether the prompt contains its reference query, so that a copy would pass."""
        query = reference_in(prompt.column(self.column))
        questions = [message["content"] for message in prompt.messages if message["role"] == "user"][-1:]
        return bool(query) and not self.may_copy and any(contains_query(text, query) for text in questions)

    def _expected(self, candidate: Candidate) -> list[Rows] | NoScore:
        if (text := candidate.column(self.column)) is None:
            return NoScore(f"was given no query in {self.column}", "set column=NAME to the column with the reference")
        if not is_query(text):
            return self._written(candidate)
        query = reference_in(text)
        if self._shows_reference(candidate):
            return NoScore("was given a prompt with its reference", f"the prompt already contains {query:.200}")
        result = self._run_cached(query, databases_of(self.database, candidate.column))
        if isinstance(result, Wrong):
            hint = '; if it is the expected value, write it as a list: ["..."]' * ("syntax error" in result.detail)
            return NoScore("could not run the reference", f"{query:.200}: {result.text}{hint}")
        if isinstance(result, Results) and _is_empty(result, may_aggregate=is_aggregate(query)):
            return NoScore(EMPTY, f"{query:.200} finds nothing, as an unrelated query may; {_ADD_ROWS}")
        return result

    @cached_property
    def _run_cached(self) -> Any:
        """A cached :meth:`_run`. The responses to a prompt share their reference, and often their query."""
        cached_run = lru_cache(maxsize=256)(self._run)

        def run(query: str, databases: tuple[Database, ...]) -> Results | Wrong | NoScore:
            if isinstance(result := cached_run(query, databases), NoScore):  # a database may be readable again later
                cached_run.cache_clear()
            return result

        return run

    def _run(self, query: str, databases: tuple[Database, ...]) -> Results | Wrong | NoScore:
        request = {"query": query, "databases": [db.as_json() for db in databases]}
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
            return NoScore(
                "lost its process", process.stderr.strip().rpartition("\n")[2] or f"exit code {process.returncode}"
            )
        reply = json.loads(process.stdout)
        if "stop" not in reply:
            results = Results([tuple(map(rounded, row)) for row in rows] for rows in reply["results"])
            results.reads = reply["reads"]
            return results
        reason, detail = reply["stop"]
        if reason == "database":
            database = databases[reply["at"]]
            hint = "; expected a script for SQLite, not a dump of MySQL or PostgreSQL" * bool(database.script)
            return NoScore("could not read the database", f"{database.name}: {detail}{hint}")
        return Wrong(reason, detail)


def _is_empty(result: list[Rows], *, may_aggregate: bool) -> bool:
    """Whether all databases return only no rows or NULL, or with ``may_aggregate`` also 0, as COUNT of nothing does."""
    return {value for rows in result for row in rows for value in row} <= ({0, None} if may_aggregate else {None})


def _format_rows(rows: Rows) -> str:
    return f"{len(rows)} row{'s' * (len(rows) != 1)}" + (f" such as {brief([*rows[0]])}" if rows else "")


SIGNIFICANT_DIGITS = 12  # significant digits compared, since the order of summation changes the last digits
MIN_DECIMALS = 2  # a file stores 4.50 as 4.5, which must not match 4.54
_NUMBER = re.compile(r"-?(0|[1-9]\d{0,18})(\.\d+)?([eE][-+]?\d{1,2})?")  # 007 is a code, not a number


def is_table(reference: object) -> bool:
    """Whether a reference is a table of rows, rather than a final answer for another checker."""
    value = parse_nested(reference)
    if isinstance(value, Mapping):
        return all(isinstance(item, list) for item in value.values()) and "answer_start" not in value
    return isinstance(value, list) and all(isinstance(item, list | tuple | Mapping) for item in value)


def by_database(reference: object, databases: Sequence[Database]) -> list[Any]:
    """Return the part of a reference for each database, or raise ValueError. Keys are file names, or their stems."""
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


def rows_in(value: Any) -> Rows:
    """Read a list of rows, of values or of objects, one object, or one value; raise ValueError for anything else."""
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
        return None if math.isnan(value) else rounded(float(value))
    if isinstance(value, str) and (number := _NUMBER.fullmatch(value)):
        return rounded(float(value)) if number[2] or number[3] else int(value)
    return value if value is None or isinstance(value, int) else str(value)


def rounded(value: Any) -> Any:
    """Drop the digits of a float that depend on the order of a sum."""
    if not isinstance(value, float) or abs(value) >= 10**SIGNIFICANT_DIGITS:
        return value
    return float(f"{value:.{SIGNIFICANT_DIGITS}g}") if abs(value) > 1e-15 else 0


def as_written(found: Rows, expected: Rows, reference: Any) -> Rows:
    """Convert a query's rows to the format of ``expected``: round to its decimals, and parse numeric strings.

    Args:
        reference: the value that ``expected`` was read from. A flat list may be one column or one row.
    """
    fractions = sorted({value for row in expected for value in row if isinstance(value, float) and value % 1 > 0})

    def convert(value: Any) -> Any:
        if not isinstance(value := _cell(value), float) or not fractions:
            return value
        position = bisect(fractions, value)
        nearest = min(fractions[max(0, position - 1) : position + 1], key=lambda fraction: abs(fraction - value))
        decimals = max(MIN_DECIMALS, -int(Decimal(repr(nearest)).as_tuple().exponent))
        return nearest if abs(nearest - value) <= 0.500001 * 10**-decimals else value

    rows = [tuple(map(convert, row)) for row in found]
    is_flat = isinstance(reference, list | tuple) and not is_table(list(reference))
    return [(value,) for value in rows[0]] if is_flat and len(rows) == 1 else rows


MAX_ORDERS = 720  # permutations of the columns to try


def tied_groups(ascending: Rows, descending: Rows) -> list[Rows]:
    """Split rows into runs of ties. A run ends wherever both orders have listed the same rows so far."""
    groups, start, balance = [], 0, Counter[object]()
    for end, (ascending_row, descending_row) in enumerate(zip(ascending, descending, strict=False), 1):
        for row, change in ((ascending_row, 1), (descending_row, -1)):
            balance[row] += change
            if not balance[row]:
                del balance[row]
        if not balance:
            groups.append(ascending[start:end])
            start = end
    return groups


def fits_ties(rows: Rows, groups: list[Rows], offset: int, *, ordered: bool) -> bool:
    """Whether some way to break the ties gives these rows after ``offset``, in some order of the columns."""
    spans, start = [], -offset  # each group, with the part of the result that it fills
    for group in groups:
        first, last = max(start, 0), min(start + len(group), len(rows))
        if first < last:
            spans.append((Counter(group), first, last))
        start += len(group)
    if sum(last - first for _, first, last in spans) != len(rows):
        return False

    def in_order(rows: Rows) -> bool:
        return all(Counter(rows[first:last]) <= group for group, first, last in spans)

    def in_any_order(rows: Rows) -> bool:
        unmatched = Counter(rows)
        for group, first, last in sorted(spans, key=lambda span: span[0].total() > span[2] - span[1]):
            unmatched -= Counter(islice((unmatched & group).elements(), last - first))
        return not unmatched

    fits: Callable[[Rows], bool] = in_order if ordered else in_any_order
    orders = islice(permutations(range(len(rows[0]))), MAX_ORDERS if len(rows) <= 1000 else 1)
    return any(fits([tuple(row[i] for i in order) for row in rows]) for order in orders)


MAX_SEARCH_STEPS = 1000  # steps of the search for an order of the columns


def same_rows(found: Rows, expected: Rows, *, ordered: bool) -> bool:
    """Whether two results have the same rows, counting duplicates, under some permutation of the columns."""
    if len(found) != len(expected) or not found or len(found[0]) != len(expected[0]):
        return found == expected
    container: Any = list if ordered else Counter
    if container(found) == container(expected):
        return True
    # Search depth first for an order of the found columns, extending it while it matches the expected prefix.
    found_columns, expected_columns = Counter(zip(*found, strict=True)), [*zip(*expected, strict=True)]
    orders: list[list[Any]] = [[]]
    for _ in range(MAX_SEARCH_STEPS):
        if not orders:
            break
        if len(chosen := orders.pop()) == len(expected_columns):
            return True
        prefix = container(zip(*expected_columns[: len(chosen) + 1], strict=True))
        orders += [
            [*chosen, column]
            for column in found_columns - Counter(chosen)
            if container(zip(*chosen, column, strict=True)) == prefix
        ]
    return False
