"""Print to the terminal: keep a run's details in its log, warn once per command, and display untrusted text safely."""

import codecs
import io
import json
import os
import re
import sys
import time
import traceback
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import cache
from itertools import chain, zip_longest
from pathlib import Path
from typing import Any, TextIO, cast

from raft.core.errors import AlreadyComplete, UserError
from raft.core.signals import Stopped

LOG_FILE = "run.log"
SHOWS_DETAILS = "RAFT_TEST_DETAILS"  # the tests set this variable, to read a run's details in its output

_caches: list[Any] = []  # the cached functions that start_command() clears
_is_trial = ContextVar("is_trial", default=False)


def once_per_command[F: Callable[..., Any]](function: F) -> F:
    """Cache a function that prints, so that it runs only once per command for the same arguments."""
    return cast(F, until_next_command(cache(function)))


def until_next_command[F: Callable[..., Any]](cached: F) -> F:
    """Register an already cached function, so that :func:`start_command` clears its cache.

    The user's files and working directory may change between two commands in a notebook.
    """
    _caches.append(cached)
    return cached


def start_command() -> None:
    """Forget what earlier commands have printed and read."""
    for cached in _caches:
        cached.cache_clear()


@contextmanager
def python_warnings_once() -> Iterator[None]:
    """Show each of Python's warnings once, such as those of a reward function.

    Python forgets what it has shown whenever a library changes the filters, and for each new import of a file.
    """
    original_show, seen = warnings.showwarning, set[tuple[str, str, int]]()

    def show_once(message: Any, category: Any, filename: str, lineno: int, file: Any = None, line: Any = None) -> None:
        if (key := (str(message), filename, lineno)) not in seen:
            seen.add(key)
            original_show(message, category, filename, lineno, file, line)

    warnings.showwarning = show_once
    try:
        yield
    finally:
        if warnings.showwarning is show_once:  # the user's code may have installed its own
            warnings.showwarning = original_show


@contextmanager
def trial() -> Iterator[None]:
    """Mark a block that scores the toolkit's own test texts instead of the user's responses.

    In this block, :func:`warn_once` prints nothing by default, so the same warning can still appear for real responses.
    """
    token = _is_trial.set(True)
    try:
        yield
    finally:
        _is_trial.reset(token)


def is_trial() -> bool:
    """Whether the caller works within :func:`trial`."""
    return _is_trial.get()


# Characters that a terminal interprets: C0 (including escape) and C1 controls except tab and newline, and bidi marks.
_CONTROLS = chain(
    range(9), range(11, 32), range(127, 160), (0x061C, 0x200E, 0x200F), range(0x202A, 0x202F), range(0x2066, 0x206A)
)
_ESCAPES = {code: chr(code).encode("unicode_escape").decode() for code in _CONTROLS}
_PASSWORD = re.compile(r"(?<=://)[^/\s@]*:[^/\s]*@")  # the user:password@ of a URL
_URL_WITH_PATH = re.compile(r"""(https?://[^/\s,]+)(/[^\s,'"]*)""")
_PATH_PART = re.compile(r"[\w%+=-]+")
# 20 letters, or 12 letters and digits, in a row. Names such as gpt-4o-mini-2024-07-18 consist of shorter pieces.
_LIKE_A_KEY = re.compile(r"[A-Za-z]{20}|(?=[A-Za-z]*\d)[A-Za-z\d]{12}|^sk-")
_SECRET_VARIABLE = re.compile(r"(KEY|TOKEN|SECRET|PASSWORD)$")
_MIN_SECRET_LENGTH = 8  # a shorter value is a placeholder, such as EMPTY
_BAR_REDRAW = ("\r", "\x1b[A")  # how a progress bar moves the cursor
_COLUMN_SEPARATOR = "  │  "


def without_passwords(text: str) -> str:
    """Replace ``user:password`` and the keys in URLs by ``...``, because screens, logs and records are shared."""

    def without_keys(url: re.Match[str]) -> str:
        path = _without_secret_variables(url[2])
        return url[1] + _PATH_PART.sub(lambda part: "..." if _LIKE_A_KEY.search(part[0]) else part[0], path)

    return _URL_WITH_PATH.sub(without_keys, _PASSWORD.sub("...@", text))


def visible(text: str) -> str:
    r"""Escape control characters, escape sequences and bidi marks, such as ``\x1b``."""
    return text.translate(_ESCAPES)


def side_by_side(titles: Sequence[str], texts: Sequence[str], width: int, *, narrowest: int = 28) -> str:
    """Lay texts out in columns under their titles, or below each other if columns would be too narrow.

    Args:
        titles, texts: one per column; control characters are escaped.
        width: terminal width in cells.
        narrowest: minimum width of a column.
    """
    from rich.cells import cell_len, set_cell_size
    from rich.console import Console
    from rich.text import Text

    titles, texts = [visible(title) for title in titles], [visible(text) for text in texts]
    column_width = (width - len(_COLUMN_SEPARATOR) * (len(texts) - 1)) // len(texts)
    if column_width < narrowest:
        return "\n\n".join(f"{title}:\n{text}" for title, text in zip(titles, texts, strict=True))
    console = Console()
    titled_texts = [
        f"{title}\n{'─' * min(cell_len(title), column_width)}\n{text}"
        for title, text in zip(titles, texts, strict=True)
    ]
    wrapped = [[line.plain for line in Text(text).wrap(console, column_width, tab_size=4)] for text in titled_texts]
    rows = zip_longest(*wrapped, fillvalue="")
    return "\n".join(_COLUMN_SEPARATOR.join(set_cell_size(cell, column_width) for cell in row).rstrip() for row in rows)


def table(rows: Sequence[Sequence[str]]) -> str:
    """Format rows as plain text, with the first column aligned left and the others right. Each cell takes one line."""
    from rich.cells import cell_len

    cells = [[visible(cell).replace("\n", "\\n").replace("\t", "\\t") for cell in row] for row in rows]
    widths = [max(map(cell_len, column)) for column in zip(*cells, strict=True)]
    lines = []
    for first, *others in cells:
        padded = (" " * (width - cell_len(cell)) + cell for cell, width in zip(others, widths[1:], strict=True))
        lines.append("  ".join([first + " " * (widths[0] - cell_len(first)), *padded]).rstrip())
    return "\n".join(lines)


def note(text: str) -> None:
    """Print a remark on rank 0, to stderr: stdout may be JSON."""
    if os.environ.get("RANK", "0") == "0":
        print(visible(text), file=sys.stderr)


def detail(text: str, otherwise: Callable[[str], object] = print) -> None:
    """Write a reason or a detail only to the run's log, on rank 0.

    Args:
        otherwise: prints the warnings among its lines, or all if the command has no log, such as ``raft plan``.
    """
    if os.environ.get("RANK", "0") != "0":
        return
    if _log is None or os.environ.get(SHOWS_DETAILS):
        otherwise(visible(text))
        return
    for line in text.split("\n"):
        if line.startswith("warning:"):
            otherwise(visible(line))
        else:
            _log.write(f"{line}\n")
            _log.details.append(line)


class _Log:
    """All that a training command prints, and its details. The text waits in memory until the run has a directory."""

    def __init__(self) -> None:
        self.file: Path | None = None
        self.details: list[str] = []  # what the terminal has not shown
        self._waiting: list[str] = []
        self._is_line_open = False

    def write(self, text: str) -> None:
        """Append a text, without empty lines and redrawn progress bars. A failure, as of a full disk, is ignored."""
        if text.startswith(_BAR_REDRAW) or not (text.strip("\n") or (text and self._is_line_open)):
            return
        self._is_line_open = not text.endswith("\n")
        self._waiting.append(visible(without_passwords(_without_secret_variables(text))))
        if self.file:
            texts, self._waiting = self._waiting, []
            with suppress(OSError), self.file.open("a", encoding="utf-8", errors="backslashreplace") as file:
                file.writelines(texts)


class _LoggedStream:
    """A replacement for stdout or stderr that also writes to the log."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write(self, text: str) -> int:
        if _log:  # a library's logger may keep this stream after the command
            _log.write(text)
        return self._stream.write(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


_log: _Log | None = None


@contextmanager
def _logged(name: str) -> Iterator[None]:
    """Copy ``sys.stdout`` or ``sys.stderr`` to the log."""
    original = getattr(sys, name)
    setattr(sys, name, logged := _LoggedStream(original))
    try:
        yield
    finally:
        # The user's code may have installed its own stream. Dropping that one would close the file that both share.
        if getattr(sys, name) is logged:
            setattr(sys, name, original)


@contextmanager
def keeping_log(command: str) -> Iterator[None]:
    """Record the output of a training command on rank 0, for :func:`start_log_file`.

    The cause of an error may be in a detail. So a run that fails names its log, or prints its details if it has no log.
    """
    global _log
    if os.environ.get("RANK", "0") != "0":
        yield
        return
    _log = log = _Log()
    log.write(f"--- raft {command}, started {time.strftime('%Y-%m-%d %H:%M:%S')}\n")
    try:
        with _logged("stdout"), _logged("stderr"):
            yield
    except AlreadyComplete:
        raise
    except BaseException as error:
        is_bug = not isinstance(error, UserError | Stopped | KeyboardInterrupt)
        log.write(traceback.format_exc() if is_bug else f"ended: {str(error) or 'interrupted'}\n")
        if log.details and isinstance(error, Exception):
            note(f"log: {log.file}" if log.file else without_passwords("\n".join(log.details)))
        raise
    finally:
        _log = None


def start_log_file(run: Path) -> None:
    """Append the output so far, and all later output, to the log in a run directory."""
    if _log:
        _log.file = run.absolute() / LOG_FILE
        _log.write(f"--- writing to {run}\n")


def _without_secret_variables(text: str) -> str:
    """Hide the keys in environment variables, which the user's own code may print, or a shell may put into a URL."""
    for name in filter(_SECRET_VARIABLE.search, os.environ):
        if len(secret := os.environ[name]) >= _MIN_SECRET_LENGTH:
            text = text.replace(secret, "...")
    return text


def escape_unprintable() -> None:
    r"""Make stdout write a character that its encoding lacks as a JSON escape, such as ``\u00e9``, and not raise."""

    def escaped(error: Any) -> tuple[str, int]:
        return json.dumps(error.object[error.start : error.end])[1:-1], error.end

    codecs.register_error("json_escape", escaped)
    if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.errors in ("strict", "surrogateescape"):
        sys.stdout.reconfigure(errors="json_escape")


def warn_once(message: str, *, in_trials: bool = False) -> bool:
    """Print a warning to stderr, on rank 0, unless this command has printed it before.

    Args:
        in_trials: also print inside :func:`trial`, for a warning that is not about the scored texts.

    Returns:
        False if :func:`trial` suppressed the warning.
    """
    if is_trial() and not in_trials:
        return False
    _warn(message)
    return True


@once_per_command
def _warn(message: str) -> None:
    note(f"warning: {message}")
