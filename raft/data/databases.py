"""The databases that ``rule:sql,database=...`` or ``--sql_schema`` names for a prompt."""

from __future__ import annotations

import glob
import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

from raft.core._once import until_next_command
from raft.core.errors import UserError
from raft.core.text_file import decode

PLACE = re.compile(r"\{([\w.]+)\}")
"""A column of the prompts in a path, as in ``database/{db_id}``."""
SUFFIXES = (".sqlite", ".sqlite3", ".db")
_SCRIPT = re.compile(r"\bCREATE\s+TABLE\b", re.IGNORECASE)


@dataclass(frozen=True)
class Database:
    """A file of SQLite, or the SQL ``script`` that creates a database."""

    name: str
    script: str | None = None

    def as_json(self) -> dict[str, str]:
        """The form for :mod:`raft.rewards.sql.process`."""
        return {"uri": Path(self.name).resolve().as_uri()} if self.script is None else {"script": self.script}


def databases_of(places: str, column: Callable[[str], object]) -> tuple[Database, ...]:
    """Find the databases of a prompt, or raise UserError. Commas separate the ``places``.

    Args:
        column: returns a column of the prompt, or None.
    """

    def value(found: re.Match[str]) -> str:
        if (text := column(found[1])) is None:
            raise UserError(f"a prompt has no {found[1]}, which the database {places} needs")
        return str(text)

    found = list[Database]()
    for place in places.split(","):
        if (whole := PLACE.fullmatch(place)) and _SCRIPT.search(script := value(whole)):
            found.append(Database(f"the column {whole[1]}", script))
        else:
            found += databases_at(PLACE.sub(value, place))
    return tuple(found)


@until_next_command
@lru_cache(maxsize=1024)
def databases_at(place: str) -> tuple[Database, ...]:
    """List a file, the databases in a folder, or the files that match a pattern; raise UserError if there are none."""
    path = Path(place).expanduser()
    if path.is_dir():  # Spider's folders also have the scripts from which their databases were made
        files = [file for file in path.iterdir() if file.suffix.lower() in SUFFIXES] or [*path.glob("*.[sS][qQ][lL]")]
    else:
        files = [path] if path.is_file() else [Path(name) for name in glob.glob(str(path)) if Path(name).is_file()]
    if not files:
        raise UserError(f"no database found at {place}, expected a file of SQLite, a .sql file, or a folder with some")
    return tuple(
        Database(str(file), _script(file) if file.suffix.lower() == ".sql" else None) for file in sorted(files)
    )


def _script(file: Path) -> str:
    try:
        return decode(file.read_bytes())
    except (OSError, UnicodeDecodeError) as error:
        raise UserError(f"{file}: cannot be read as UTF-8 text: {error}") from error
