"""Find the SQLite databases of a prompt, for ``rule:sql,database=...``, and their schemas, for ``--sql_schema``.

Both flags take paths with commas between them. A path may name a column of the prompt, as in ``database/{db_id}``. If
the path is only a column, as in ``{sql_context}``, that column may also hold the SQL that creates the database.

Lookups are cached, and ``until_next_command`` clears those caches between commands.
"""

import glob
import re
import sqlite3
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

from raft.core.errors import UserError
from raft.core.terminal import until_next_command
from raft.core.text_files import decode
from raft.data.nested_values import field_at

COLUMN_PLACEHOLDER = re.compile(r"\{([\w.]+)\}")
"""A placeholder for a column in a database path, as in ``database/{db_id}``."""
SUFFIXES = (".sqlite", ".sqlite3", ".db")
_CREATE_TABLE = re.compile(r"\bCREATE\s+TABLE\b", re.IGNORECASE)
_COMMENTS = r"(?:\s|--[^\n]*\n|/\*(?:[^*]|\*(?!/))*\*/)*"  # white space and comments of SQL
# A statement that creates a table or a view (group 1), after any comments.
_CREATE = re.compile(_COMMENTS + r"(CREATE\s+(?:\w+\s+)?(?:TABLE|VIEW)\b.*)", re.IGNORECASE | re.DOTALL)
_SCHEMA_QUERY = "SELECT sql FROM sqlite_master WHERE type IN ('table', 'view') AND name NOT LIKE 'sqlite!_%' ESCAPE '!'"


@dataclass(frozen=True)
class Database:
    """An SQLite file, or the SQL ``script`` that creates a database."""

    name: str
    script: str | None = None

    def as_json(self) -> dict[str, str]:
        """Return the JSON that :mod:`raft.rewards.sql.process` expects."""
        return {"uri": Path(self.name).resolve().as_uri()} if self.script is None else {"script": self.script}


def databases_of(places: str, column: Callable[[str], object]) -> tuple[Database, ...]:
    """Find the databases of a prompt, or raise UserError. ``places`` is a comma-separated list of paths.

    Args:
        column: returns the prompt's value in the named column, or None.
    """

    def column_value(placeholder: re.Match[str]) -> str:
        if (text := column(placeholder[1])) is None:
            raise UserError(f"a prompt has no {placeholder[1]}, which the database {places} needs")
        return str(text)

    databases = list[Database]()
    for path in places.split(","):
        placeholder = COLUMN_PLACEHOLDER.fullmatch(path)
        script = column_value(placeholder) if placeholder else ""
        if placeholder and _CREATE_TABLE.search(script):  # the column holds SQL, and not a path
            databases.append(Database(f"the column {placeholder[1]}", script))
        else:
            databases += databases_at(COLUMN_PLACEHOLDER.sub(column_value, path))
    return tuple(databases)


@until_next_command
@lru_cache(maxsize=1024)
def databases_at(place: str) -> tuple[Database, ...]:
    """List a file, the databases in a folder, or the files that match a pattern; raise UserError if there are none."""
    path = Path(place).expanduser()
    if path.is_dir():
        # Scripts count only in a folder without databases, because the data set Spider has each database in both forms.
        files = [file for file in path.iterdir() if file.suffix.lower() in SUFFIXES] or [*path.glob("*.[sS][qQ][lL]")]
    elif path.is_file():
        files = [path]
    else:
        files = [Path(name) for name in glob.glob(str(path)) if Path(name).is_file()]
    if not files:
        raise UserError(f"no database found at {place}, expected a file of SQLite, a .sql file, or a folder with some")
    return tuple(
        Database(str(file), _read_script(file) if file.suffix.lower() == ".sql" else None) for file in sorted(files)
    )


def _read_script(file: Path) -> str:
    try:
        return decode(file.read_bytes())
    except (OSError, UnicodeDecodeError) as error:
        raise UserError(f"{file}: cannot be read as UTF-8 text: {error}") from error


def schema_of(places: str, row: Mapping[str, Any], source: str) -> str:
    """Return the CREATE statements of the first database that ``places`` names for a row, without any data."""
    try:
        return _schema(databases_of(places, partial(field_at, row))[0])
    except UserError as error:
        raise UserError(f"{source}: --sql_schema: {error}") from error


@until_next_command
@lru_cache(maxsize=1024)
def _schema(database: Database) -> str:
    """Return the CREATE statements of a database as one text; raise UserError if it has none."""
    statements = (
        _statements_in_file(database.name) if database.script is None else _statements_in_script(database.script)
    )
    text = "\n".join(statement.strip().rstrip(";") + ";" for statement in statements)
    if not text:
        raise UserError(f"found no table in {database.name}, expected a database of SQLite")
    return text.replace("\r\n", "\n")


def _statements_in_file(name: str) -> list[str]:
    try:
        with closing(sqlite3.connect(Path(name).resolve().as_uri() + "?mode=ro", uri=True)) as connection:
            return [statement for (statement,) in connection.execute(_SCHEMA_QUERY)]
    except sqlite3.Error as error:
        raise UserError(f"{name} cannot be read ({error}), expected a database of SQLite") from error


def _statements_in_script(script: str) -> Iterator[str]:
    """Pick the statements that create tables and views, without running the script."""
    statement = ""
    for part in script.split(";"):
        statement += part + ";"
        if sqlite3.complete_statement(statement):  # false if the semicolon is inside a string or a comment
            if create := _CREATE.match(statement):
                yield create[1]
            statement = ""
