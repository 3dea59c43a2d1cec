"""Describe the tables of a row's database for its prompt: ``--sql_schema``."""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Iterator, Mapping
from contextlib import closing
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

from raft.core._once import until_next_command
from raft.core.errors import UserError
from raft.data.databases import Database, databases_of
from raft.data.nested_fields import field_at

FLAG = "--sql_schema"
_COMMENTS = r"(?:\s|--[^\n]*\n|/\*(?:[^*]|\*(?!/))*\*/)*"
_CREATE = re.compile(_COMMENTS + r"(CREATE\s+(?:\w+\s+)?(?:TABLE|VIEW)\b.*)", re.IGNORECASE | re.DOTALL)
_TABLES = "SELECT sql FROM sqlite_master WHERE type IN ('table', 'view') AND name NOT LIKE 'sqlite!_%' ESCAPE '!'"


def schema_of(places: str, row: Mapping[str, Any], source: str) -> str:
    """Return the CREATE statements of the first database that ``places`` names for a row, without any data."""
    try:
        return _schema(databases_of(places, partial(field_at, row))[0])
    except UserError as error:
        raise UserError(f"{source}: {FLAG}: {error}") from error


@until_next_command
@lru_cache(maxsize=1024)
def _schema(database: Database) -> str:
    statements = _in_file(database.name) if database.script is None else _in_script(database.script)
    text = "\n".join(statement.strip().rstrip(";") + ";" for statement in statements)
    if not text:
        raise UserError(f"found no table in {database.name}, expected a database of SQLite")
    return text.replace("\r\n", "\n")


def _in_file(name: str) -> list[str]:
    try:
        with closing(sqlite3.connect(Path(name).resolve().as_uri() + "?mode=ro", uri=True)) as connection:
            return [statement for (statement,) in connection.execute(_TABLES)]
    except sqlite3.Error as error:
        raise UserError(f"{name} cannot be read ({error}), expected a database of SQLite") from error


def _in_script(script: str) -> Iterator[str]:
    """Pick the statements that create tables and views, without running the script."""
    statement = ""
    for part in script.split(";"):
        statement += part + ";"
        if sqlite3.complete_statement(statement):
            if create := _CREATE.match(statement):
                yield create[1]
            statement = ""
