"""Keep the answers of endpoints on disk, so that an interrupted command pays for none twice. Does not import torch.

Nothing shows whether the model behind a name has changed. So an answer serves only to continue an interrupted command,
which says so, unless the user has asked for lasting answers with ``cache=true``.

Each process appends to files of its own, which needs no locks, even on a network's file system. A line has the digest
of a request, and its answer. Neither requests nor keys are stored.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import secrets
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

from raft.core.terminal import visible
from raft.endpoints.chat_replies import Reply, Token

DAYS = 30  # after which no answer is reused
_DAY = 86400
_KEY_LENGTH = 32
_SPENT = b"0" * _KEY_LENGTH  # replaces the key of an answer that has served its command
_LINE_START = re.compile(rb"[0-9a-f]{%d}\{" % _KEY_LENGTH)
_Place = tuple[Path, int]  # a file, and the start of a line in it
_lock = threading.RLock()


@dataclass(eq=False)
class _Command:
    """A running command. An earlier one of the same kind and with the same outputs counts as the same."""

    kind: str
    outputs: list[str]
    is_server: bool
    stores: dict[Path, Answers] = field(default_factory=dict)
    has_warned: bool = False

    @contextmanager
    def surviving(self) -> Iterator[None]:
        """Turn all failures of the cache into one warning."""
        try:
            yield
        except Exception as error:
            with _lock:
                is_first, self.has_warned = not self.has_warned, True
            if is_first:
                reason = error.strerror if isinstance(error, OSError) else "a file is corrupt"
                problem = f"the cache of answers in {home()} has failed ({reason}), so some may be paid for twice"
                _warn(f"{problem}. Delete that folder, or set XDG_CACHE_HOME.")


_commands: list[_Command] = []  # a reward function may call a command
_PROGRAM = _Command("", [], is_server=True)  # a program that calls a judge directly has no work to continue either


def home() -> Path:
    return Path(os.path.expanduser(os.environ.get("XDG_CACHE_HOME") or "~/.cache"), "raft", "answers")


@contextmanager
def keeping_answers(config: Any) -> Iterator[None]:
    """The scope of a command."""
    paths = (getattr(group, flag, None) for group in vars(config).values() for flag in ("output_file", "output_dir"))
    outputs = [os.path.abspath(one) for path in paths if path for one in (path if isinstance(path, list) else [path])]
    command = _Command(type(config).__name__, outputs, is_server=getattr(config, "_is_server", False))
    _commands.append(command)
    try:
        yield
    finally:
        _commands.remove(command)
    for store in command.stores.values():
        with command.surviving():
            store.finish()


def answers_of(endpoint: object, flag: str, *, is_lasting: bool) -> Answers | None:
    """Return the store of an endpoint, which JSON values identify; None if its answers could serve no one."""
    command = next(iter(_commands), _PROGRAM)
    if command.is_server and not is_lasting:
        return None
    with _lock:
        if is_lasting:
            folder = home() / "stable" / _digest([endpoint, True])
        else:
            folder = home() / "changing" / _digest([endpoint, f"{command.kind} {command.outputs}"])
        if folder not in command.stores:
            _delete_expired()
            command.stores[folder] = Answers(folder, command, flag, is_lasting=is_lasting)
        return command.stores[folder]


class Answers:
    """The answers of one model at one address."""

    def __init__(self, folder: Path, command: _Command, flag: str, *, is_lasting: bool) -> None:
        self._folder, self._command, self._flag, self._is_lasting = folder, command, flag, is_lasting
        self._name = secrets.token_hex(8)
        self._turns: WeakValueDictionary[bytes, Any] = WeakValueDictionary()
        self._places: dict[bytes, list[_Place]] = {}  # the answers on offer, the oldest first
        self._taken: dict[Path, set[int]] = {}
        self._oldest, self._has_announced = time.time(), False
        with command.surviving():
            for path in sorted(filter(Path.is_file, folder.glob("*.txt")), key=os.path.getmtime):
                with command.surviving(), suppress(FileNotFoundError):
                    self._index(path)

    def once(
        self, request: object, send: Callable[[], Reply], is_worth_keeping: Callable[[Reply], bool], *, is_random: bool
    ) -> Reply:
        """Return a kept answer, or else send the request. Only a lasting answer that is not random serves twice."""
        name = _digest(request)
        key = (_digest([name, 1]) if is_random else name).encode()
        is_shared = self._is_lasting and not is_random
        turn = threading.Lock()
        if is_shared:  # an equal request may be on its way
            with _lock:
                turn = self._turns.setdefault(key, turn)
        with turn:
            reply, place = self._take(key) or (send(), None)
            if place is None and not reply.lost and is_worth_keeping(reply):
                with self._command.surviving():
                    place = self._write(key, reply)
            if place and is_shared:
                self._places[key] = [place]
            return reply

    def finish(self) -> None:
        """Delete the answers that were only kept to continue the command."""
        if self._is_lasting:
            return
        # Commands without outputs share a folder, so the other answers may be those that another one waits for.
        on_offer = {path for places in self._places.values() for path, _ in places}
        for path in self._folder.glob("*.txt"):
            is_used_up = path in self._taken and path not in on_offer
            with suppress(FileNotFoundError):  # another rank does the same
                if self._command.outputs or path.name.startswith(self._name) or is_used_up:
                    path.unlink()
                elif path in self._taken:
                    _mark_as_spent(path, self._taken[path])
        with suppress(OSError):
            self._folder.rmdir()

    def _index(self, path: Path) -> None:
        self._oldest = min(self._oldest, path.stat().st_mtime)
        is_corrupt = False
        with path.open("rb") as file:
            for line in file:
                if not _LINE_START.match(line):
                    is_corrupt = True
                elif not line.startswith(_SPENT):
                    self._places.setdefault(line[:_KEY_LENGTH], []).append((path, file.tell() - len(line)))
        if is_corrupt:
            raise ValueError(path)

    def _take(self, key: bytes) -> tuple[Reply, _Place] | None:
        with _lock:
            while self._places.get(key):
                path, start = self._places[key].pop(0)
                self._taken.setdefault(path, set()).add(start)
                with self._command.surviving(), suppress(FileNotFoundError):  # the user may clear the cache
                    if reply := _read(path, start, key):
                        self._announce_reuse()
                        return reply, (path, start)
        return None

    def _announce_reuse(self) -> None:
        if self._is_lasting or self._has_announced:
            return
        self._has_announced = True
        when = time.strftime("%Y-%m-%d %H:%M", time.localtime(self._oldest))
        fact = f"{self._flag}: continuing with the answers of a command that was interrupted ({when})"
        _warn(f"{fact}. If the model has changed since then, add ,cache=false.")

    def _write(self, key: bytes, reply: Reply) -> _Place:
        line = key + json.dumps(asdict(reply)).encode() + b"\n"
        path = self._folder / f"{self._name}-{time.time() // _DAY:.0f}.txt"  # one a day, because whole files expire
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        with _lock:
            start = path.stat().st_size if path.exists() else 0
            try:
                with path.open("ab") as file:
                    file.write(line)
            except OSError:
                with suppress(OSError):
                    os.truncate(path, start)  # half a line would spoil the next one
                raise
        return path, start


def _warn(text: str) -> None:
    """Warn on any rank, because each has its own requests, and each node its own cache."""
    print(f"warning: {visible(text)}", file=sys.stderr, flush=True)


def _read(path: Path, start: int, key: bytes) -> Reply | None:
    """Return None for an answer that has expired or is spent, and raise an exception for a corrupt one."""
    with path.open("rb") as file:
        file.seek(start)
        if _has_expired(path) or file.read(_KEY_LENGTH) != key:
            return None
        fields = json.loads(file.readline())
    for name, default in asdict(Reply(tokens=[])).items():
        expected = (str, type(None)) if default is None else type(default)
        if not isinstance(fields[name], expected):
            raise TypeError(name)
    tokens = [
        Token(str(token["text"]), [(str(text), float(logprob)) for text, logprob in token["alternatives"]])
        for token in fields["tokens"]
    ]
    return Reply(**fields | {"tokens": tokens})


def _mark_as_spent(path: Path, starts: set[int]) -> None:
    before = path.stat()
    with path.open("r+b") as file:
        for start in starts:
            file.seek(start)
            file.write(_SPENT)
    os.utime(path, (before.st_atime, before.st_mtime))


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()[:_KEY_LENGTH]


def _has_expired(path: Path) -> bool:
    return time.time() - path.stat().st_mtime > DAYS * _DAY


def _delete_expired() -> None:
    with suppress(OSError):  # another process does the same
        for path in filter(_has_expired, home().glob("*/*/*.txt")):
            path.unlink()
