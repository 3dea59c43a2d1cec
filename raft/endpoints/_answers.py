"""Keep the answers of endpoints on disk, so that none is paid for twice. Does not import torch.

Each process appends to a file of its own, which needs no locks, even on a network's file system. A line has the digest
of a request, and its answer. Neither requests nor keys are stored.
"""

from __future__ import annotations

import hashlib
import json
import os
import secrets
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

from raft.core.terminal import warn_once
from raft.endpoints.chat_replies import Reply, Token

DAYS = {"stable": 30, "changing": 1}
"""How long answers last, by whether the model behind a name is expected to stay the same."""
_KEY_LENGTH = 32
_lock = threading.Lock()
_commands: list[tuple[str, dict[Path, Answers]]] = []  # each with its stores; a reward function may call a command


def home() -> Path:
    return Path(os.path.expanduser(os.environ.get("XDG_CACHE_HOME") or "~/.cache"), "raft", "answers")


@contextmanager
def keeping_answers(config: Any) -> Iterator[None]:
    """The scope of a command. Outside it, no answer is kept or reused."""
    paths = (getattr(group, flag, None) for group in vars(config).values() for flag in ("output_file", "output_dir"))
    outputs = [os.path.abspath(one) for path in paths if path for one in (path if isinstance(path, list) else [path])]
    _commands.append((f"{type(config).__name__} {outputs}", stores := dict[Path, Answers]()))
    try:
        yield
    finally:
        _commands.pop()
    for store in stores.values():
        store.finish()


def answers_of(endpoint: object, *, is_stable: bool, is_repeatable: bool) -> Answers | None:
    """Return the store of an endpoint, which JSON values identify.

    Unless its model is stable and its requests are repeatable, answers only serve to finish an interrupted command.
    """
    if not _commands:
        return None
    (command, stores), is_lasting = _commands[0], is_stable and is_repeatable
    with _lock:
        folder = home() / ("stable" if is_stable else "changing") / _digest([endpoint, is_lasting or command])
        if folder not in stores:
            _delete_expired()
            stores[folder] = Answers(folder, is_lasting=is_lasting)
        return stores[folder]


class Answers:
    """The answers of one model at one address."""

    def __init__(self, folder: Path, *, is_lasting: bool) -> None:
        self._file, self._places = folder / f"{secrets.token_hex(8)}.txt", dict[bytes, tuple[Path, int]]()
        self._turns: WeakValueDictionary[bytes, Any] = WeakValueDictionary()
        self._num_drawn = Counter[str]()
        self._is_lasting, self._used = is_lasting, {self._file}
        with suppress(OSError):
            for path in sorted(folder.glob("*.txt"), key=os.path.getmtime):
                with path.open("rb") as file:
                    for line in file:
                        self._places[line[:_KEY_LENGTH]] = path, file.tell() - len(line)

    def once(
        self, request: object, send: Callable[[], Reply], is_worth_keeping: Callable[[Reply], bool], *, is_random: bool
    ) -> Reply:
        """Return the kept answer, or else send the request. A command's nth equal random request has its own answer."""
        name = _digest(request)
        with _lock:
            if is_random:
                self._num_drawn[name] += 1
                name = _digest([name, self._num_drawn[name]])
            turn = self._turns.setdefault(key := name.encode(), threading.Lock())
        with turn:  # an equal request may be on its way
            if kept := self._read(key):
                return kept
            reply = send()
            if not reply.lost and is_worth_keeping(reply):
                self._write(key, reply)
            return reply

    def finish(self) -> None:
        """Delete the files that were only kept to finish the command."""
        if not self._is_lasting:
            with suppress(OSError):  # the folder may have those of another command
                for path in [*self._used]:
                    path.unlink(missing_ok=True)
                self._file.parent.rmdir()

    def _read(self, key: bytes) -> Reply | None:
        with suppress(OSError, KeyError, ValueError, TypeError):  # a killed process leaves half a line
            path, start = self._places[key]
            with path.open("rb") as file:
                file.seek(start)
                if file.read(_KEY_LENGTH) == key:  # another command may have deleted the file that had it
                    self._used.add(path)
                    fields = json.loads(file.readline())
                    return Reply(**fields | {"tokens": [Token(**token) for token in fields["tokens"]]})
        return None

    def _write(self, key: bytes, reply: Reply) -> None:
        line = key + json.dumps(asdict(reply)).encode() + b"\n"
        try:
            self._file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            with _lock, self._file.open("ab") as file:
                self._places[key] = self._file, file.tell()
                file.write(line)
        except OSError as error:
            problem = f"answers cannot be kept in {home()} ({error.strerror})"
            warn_once(f"{problem}, so a repeated command asks again. Set XDG_CACHE_HOME.", in_trials=True)


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()[:_KEY_LENGTH]


def _delete_expired() -> None:
    for kind, days in DAYS.items():
        with suppress(OSError):  # another process does the same
            for path in home().glob(f"{kind}/*/*.txt"):
                if time.time() - path.stat().st_mtime > days * 86400:
                    path.unlink()
