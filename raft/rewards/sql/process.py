"""A script that runs one query on SQLite databases. As a separate process, it has a memory limit and can be killed.

It reads a JSON request from stdin, and prints the rows for each database or the first error. A new process starts for
every query, so the script imports as little as possible.

The request has ``query``, ``databases``, ``max_steps`` and ``max_rows``. The reply has ``results`` and ``reads``, or
``failure`` and ``database_index``. An *authorizer* is a callback that SQLite asks before each action of a statement.
"""

import json
import sqlite3
import sys
from enum import IntEnum

MEMORY = 2**30
"""SQLite's memory limit in bytes, including sorting."""
MAX_CHARACTERS = 2**26  # the limit on the size of a result
STEPS_PER_CHECK = 1000  # steps of SQLite's virtual machine between two checks of max_steps


class Reads(IntEnum):
    """The extent of a query's reading. ``rule:sql`` uses it to reject a hard-coded result, such as SELECT 42."""

    NOTHING = 0  # SELECT 2
    SCHEMA = 1  # SELECT name FROM sqlite_master
    TABLE = 2  # SELECT 2 FROM pet
    DATA = 3  # SELECT age FROM pet


class QueryError(Exception):
    """A failed query. The arguments are the reason and its detail."""


# What the authorizer has seen. A process runs only one query, so these are never reset.
user_tables: set[str] = set()
columns_read: set[tuple[str, str | None]] = set()  # (table, column); count(*) reads the column ""
functions_called: set[str | None] = set()


def _authorize(action: int, name: str | None, detail: str | None, *others: str | None) -> int:
    """Record the columns and functions that the query uses, and deny opening other files and changing settings.

    The pragma data_version is allowed, because full-text search reads it.
    """
    if action == sqlite3.SQLITE_READ:
        columns_read.add((str(name).lower(), detail))
    elif action == sqlite3.SQLITE_FUNCTION:
        functions_called.add(detail)
    is_denied = action == sqlite3.SQLITE_ATTACH or (action == sqlite3.SQLITE_PRAGMA and name != "data_version")
    return sqlite3.SQLITE_DENY if is_denied else sqlite3.SQLITE_OK


def _authorize_script(action: int, *names: str | None) -> int:
    """Allow the script that builds a database to do anything but open other files."""
    return sqlite3.SQLITE_DENY if action == sqlite3.SQLITE_ATTACH else sqlite3.SQLITE_OK


def _read_level(query: str) -> Reads:
    """Return how much the query has read, from what the authorizer recorded.

    A query with a function or EXISTS may count rows without reading a column, so it counts as reading data.
    """
    may_count_rows = bool(functions_called) or "exists" in query.lower()
    if user_columns := [column for table, column in columns_read if table in user_tables]:
        return Reads.DATA if may_count_rows or any(user_columns) else Reads.TABLE
    # SQLite itself reads the schema's ROWID when it sets up a function such as json_each.
    schema_columns = [column for table, column in columns_read if table.startswith("sqlite_") and column != "ROWID"]
    return Reads.SCHEMA if any(may_count_rows or column for column in schema_columns) else Reads.NOTHING


def connect(database: dict[str, str]) -> sqlite3.Connection:
    """Open the file at a ``uri`` for reading, or run a ``script`` in memory."""
    address = database["uri"] + "?mode=ro" if "uri" in database else ":memory:"
    connection = sqlite3.connect(address, uri=True)
    connection.text_factory = lambda data: data.decode(errors="backslashreplace")
    connection.executescript(f"PRAGMA hard_heap_limit = {MEMORY}; PRAGMA temp_store = MEMORY")
    connection.set_authorizer(_authorize_script)
    connection.executescript(database.get("script", ""))
    names = connection.execute("SELECT name FROM sqlite_master UNION SELECT name FROM sqlite_temp_master")
    user_tables.update(name.lower() for (name,) in names if not name.startswith("sqlite_"))
    connection.execute("PRAGMA query_only = ON")
    connection.set_authorizer(_authorize)
    return connection


def rows_of(connection: sqlite3.Connection, query: str, max_steps: int, max_rows: int) -> list[object]:
    """Run a query and return its rows, or raise QueryError."""
    # SQLite calls the handler every STEPS_PER_CHECK steps. Once the checks are used up, it interrupts the query.
    checks_left = iter(range(max_steps // STEPS_PER_CHECK))
    connection.set_progress_handler(lambda: next(checks_left, None) is None, STEPS_PER_CHECK)
    rows, size = list[object](), 0
    try:
        cursor = connection.execute(query)
        if cursor.description is None:
            raise QueryError("no query", "the statement has no result")
        for row in cursor:
            rows.append([f"x'{value.hex()}'" if isinstance(value, bytes) else value for value in row])
            size += len(str(rows[-1]))
            if len(rows) > max_rows or size > MAX_CHARACTERS:
                raise QueryError("too many rows", f"over {max_rows} rows or {MAX_CHARACTERS} characters")
    except MemoryError:
        raise QueryError("out of memory", f"over {MEMORY >> 20} MiB") from None
    except (sqlite3.Error, sqlite3.Warning, ValueError) as error:
        raise QueryError(*_classify_error(str(error), max_steps)) from None
    return rows


def _classify_error(message: str, max_steps: int) -> tuple[str, str]:
    """Return the reason and the detail for SQLite's message. The reason "database" does not blame the query."""
    if message == "interrupted":
        return "too many steps", f"over {max_steps}"
    if message in ("database is locked", "disk I/O error", "database disk image is malformed"):
        return "database", message
    is_denied = any(words in message for words in ("readonly database", "not authorized", "authorization denied"))
    return "not read-only" if is_denied else "invalid query", message


def main() -> None:
    """Answer the request on stdin."""
    request, results = json.load(sys.stdin), list[object]()
    try:
        for database in request["databases"]:
            try:
                connection = connect(database)
            except (sqlite3.Error, ValueError, MemoryError) as error:
                raise QueryError("database", str(error)) from None
            results.append(rows_of(connection, request["query"], request["max_steps"], request["max_rows"]))
            connection.close()
    except QueryError as failure:
        json.dump({"failure": failure.args, "database_index": len(results)}, sys.stdout)
    else:
        sys.stdout.write(json.dumps({"results": results, "reads": _read_level(request["query"])}))


if __name__ == "__main__":
    main()
