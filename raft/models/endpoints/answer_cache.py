"""Cache an endpoint's answers on disk, and forecast a run's requests and tokens.

:class:`CachedEndpoint` uses the cache, and counts every answer towards the forecast.
"""

import hashlib
import json
import os
import re
import secrets
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

from raft.core import token_usage
from raft.core.http_client import Refused, is_local
from raft.core.terminal import once_per_command, visible
from raft.models.endpoints.chat import ChatEndpoint, Messages, Reply, Token

AT_THE_LIMIT = ("length", "max_tokens", "model_length")
_CHARACTERS_PER_TOKEN = 4  # if the server reports no tokens
_TOKENS_FOR_THOUGHTS = 2048  # minimum token limit once the model has reasoned, as reasoning varies widely in length


class CachedEndpoint(ChatEndpoint):
    """An endpoint with a cache. Judges and samplers call :meth:`answer`, so that each answer is paid for once.

    The inherited ``reply`` bypasses the cache, as a test of the server must.

    Attributes:
        reuses: the option ``cache``; None: cached answers are used only to resume an interrupted command.
        is_judge: True for a judge, False for a sampler.
    """

    reuses: bool | None = None
    is_judge = False
    _needed, _served_model = 0, ""  # the minimum max_tokens of a reduced request; the model name in the first reply

    def reply(self, messages: Messages, fields: Mapping[str, Any], tools: Messages = ()) -> Reply:
        reply = super().reply(messages, fields, tools)
        self._needed = max(self._needed, 2 * _written(reply), _TOKENS_FOR_THOUGHTS * _has_thought(reply))
        self._served_model = self._served_model or reply.model
        return reply

    def answer(
        self,
        messages: Messages,
        fields: Mapping[str, Any],
        tools: Messages = (),
        *,
        is_usable: Callable[[Reply], bool] = lambda reply: True,
        usual_tokens: int | None = None,
    ) -> Reply:
        """Return a cached answer, or else send the request.

        Args:
            is_usable: only answers that pass this test are cached, because a fixed server may answer better.
            usual_tokens: the expected length of a reply. The first request uses a reduced limit, and only a truncated
                reply is requested again with the full ``max_tokens``.
        """
        new_replies: list[Reply] = []

        def send() -> Reply:
            limit = max(usual_tokens or 0, self._needed)
            is_reduced = bool(usual_tokens) and limit < fields["max_tokens"]
            if is_reduced and (reduced := self._reply_unless_refused(messages, {**fields, "max_tokens": limit}, tools)):
                new_replies.append(reduced)
            if not new_replies or new_replies[0].cut_off in AT_THE_LIMIT:
                new_replies.append(self.reply(messages, fields, tools))
                if is_reduced and len(new_replies) == 1 and not new_replies[0].lost:  # the server has refused the limit
                    self._needed = fields["max_tokens"]
            return replace(new_replies[-1], num_timeouts=0)

        all_fields = self.with_extra_body(fields)
        is_random = bool(all_fields.get("temperature"))
        cache = self._store()
        reply = cache.once([messages, all_fields, tools], send, is_usable, is_random=is_random) if cache else send()
        token_usage.count(self.name, reused=int(not new_replies))
        for billed in new_replies or [reply]:
            count = 1 + billed.num_timeouts  # a service bills an answer that came too late
            prompt_tokens = (
                billed.num_prompt_tokens or len(json.dumps(messages, ensure_ascii=False)) // _CHARACTERS_PER_TOKEN
            )
            add_demand(
                self.client.flag,
                self.name,
                requests=count,
                read=count * prompt_tokens,
                written=count * _written(billed),
            )
        return reply

    def _reply_unless_refused(self, messages: Messages, fields: Mapping[str, Any], tools: Messages) -> Reply | None:
        with suppress(Refused):
            reply = self.reply(messages, fields, tools)
            if not reply.is_refused:
                return reply
            token_usage.count(self.name, lost=-1)  # the request is sent again
        return None

    def _store(self) -> Answers | None:
        if self.reuses is False:
            return None
        address = self.client.address
        is_local_server = is_local(address.hostname or "")
        # llama.cpp ignores the name in a request. Its reply to a judge's example shows which model it has.
        endpoint = address.geturl(), self.model, self._served_model if is_local_server and self.is_judge else ""
        return answers_of(endpoint, self.client.flag, is_lasting=bool(self.reuses))


def _written(reply: Reply) -> int:
    """Count a reply's completion tokens, or estimate them from its text."""
    return reply.num_completion_tokens or len(reply.thoughts + reply.text) // _CHARACTERS_PER_TOKEN


def _has_thought(reply: Reply) -> bool:
    """Whether a reply involved reasoning. Many services hide the thoughts, and only count their tokens."""
    return bool(reply.thoughts) or "</think>" in reply.text or reply.num_completion_tokens > len(reply.text) + 32


# ----------------------------------------------------------------------------------------------------------------------
# Keep the answers of endpoints on disk, so that an interrupted command does not pay twice.
#
# A client cannot tell whether a served model has changed. So by default, answers are reused only to resume an
# interrupted command, with a warning. ``cache=true`` makes answers *lasting*: any later command may reuse them.
#
# Each process appends to files of its own, which needs no locks, even on a network's file system. A line has the digest
# of a request, and its answer. Neither requests nor API keys are stored.

DAYS = 30  # older answers are not reused
_SECONDS_PER_DAY = 86400
_KEY_LENGTH = 32
_SPENT_KEY = b"0" * _KEY_LENGTH  # replaces the key of an answer that has served its command
_LINE_START = re.compile(rb"[0-9a-f]{%d}\{" % _KEY_LENGTH)
_Location = tuple[Path, int]  # a file, and the start of a line in it
_lock = threading.RLock()


@dataclass(eq=False)
class _Command:
    """A running command. It resumes an earlier command that has the same kind and the same outputs."""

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


_commands: list[_Command] = []  # a stack, because a reward function may run another command
_NO_COMMAND = _Command("", [], is_server=True)  # for direct calls of a judge: like a server, they never resume


def home() -> Path:
    """Return the root directory of the cache."""
    return Path(os.path.expanduser(os.environ.get("XDG_CACHE_HOME") or "~/.cache"), "raft", "answers")


@contextmanager
def caching_answers(config: Any) -> Iterator[None]:
    """Cache answers while a command runs. If the command succeeds, delete the answers that are not lasting."""
    paths = (getattr(group, flag, None) for group in vars(config).values() for flag in ("output_file", "output_dir"))
    outputs = [os.path.abspath(item) for path in paths if path for item in (path if isinstance(path, list) else [path])]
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
    """Return the cache of an endpoint; None if no answer could be reused. ``endpoint`` is any JSON identifier."""
    command = next(iter(_commands), _NO_COMMAND)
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
    """The cache of one model at one address."""

    def __init__(self, folder: Path, command: _Command, flag: str, *, is_lasting: bool) -> None:
        self._folder, self._command, self._flag, self._is_lasting = folder, command, flag, is_lasting
        self._name = secrets.token_hex(8)
        self._turns: WeakValueDictionary[bytes, Any] = WeakValueDictionary()  # a lock for each request in flight
        self._places: dict[bytes, list[_Location]] = {}  # the unused answers to each request, oldest first
        self._used_offsets: dict[Path, set[int]] = {}
        self._oldest, self._has_announced = time.time(), False
        with command.surviving():
            for path in sorted(filter(Path.is_file, folder.glob("*.txt")), key=os.path.getmtime):
                with command.surviving(), suppress(FileNotFoundError):
                    self._index(path)

    def once(
        self, request: object, send: Callable[[], Reply], is_worth_keeping: Callable[[Reply], bool], *, is_random: bool
    ) -> Reply:
        """Return a cached answer, or else send the request. Only lasting, deterministic answers are served twice."""
        digest = _digest(request)
        key = (_digest([digest, 1]) if is_random else digest).encode()
        is_shared = self._is_lasting and not is_random
        request_lock = threading.Lock()
        if is_shared:  # wait for an identical request that is in flight
            with _lock:
                request_lock = self._turns.setdefault(key, request_lock)
        with request_lock:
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
        # Commands without outputs share a folder, so another command may still need the remaining answers.
        files_with_unused = {path for places in self._places.values() for path, _ in places}
        for path in self._folder.glob("*.txt"):
            is_used_up = path in self._used_offsets and path not in files_with_unused
            with suppress(FileNotFoundError):  # another rank does the same
                if self._command.outputs or path.name.startswith(self._name) or is_used_up:
                    path.unlink()
                elif path in self._used_offsets:
                    _mark_as_spent(path, self._used_offsets[path])
        with suppress(OSError):
            self._folder.rmdir()

    def _index(self, path: Path) -> None:
        self._oldest = min(self._oldest, path.stat().st_mtime)
        is_corrupt = False
        with path.open("rb") as file:
            for line in file:
                if not _LINE_START.match(line):
                    is_corrupt = True
                elif not line.startswith(_SPENT_KEY):
                    self._places.setdefault(line[:_KEY_LENGTH], []).append((path, file.tell() - len(line)))
        if is_corrupt:
            raise ValueError(path)

    def _take(self, key: bytes) -> tuple[Reply, _Location] | None:
        with _lock:
            while self._places.get(key):
                path, start = self._places[key].pop(0)
                self._used_offsets.setdefault(path, set()).add(start)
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

    def _write(self, key: bytes, reply: Reply) -> _Location:
        line = key + json.dumps(asdict(reply)).encode() + b"\n"
        # One file per day, because whole files expire.
        path = self._folder / f"{self._name}-{time.time() // _SECONDS_PER_DAY:.0f}.txt"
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
    """Warn on any rank, because each rank has its own requests, and each node its own cache."""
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
            file.write(_SPENT_KEY)
    os.utime(path, (before.st_atime, before.st_mtime))


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()[:_KEY_LENGTH]


def _has_expired(path: Path) -> bool:
    return time.time() - path.stat().st_mtime > DAYS * _SECONDS_PER_DAY


def _delete_expired() -> None:
    with suppress(OSError):  # another process does the same
        for path in filter(_has_expired, home().glob("*/*/*.txt")):
            path.unlink()


# ----------------------------------------------------------------------------------------------------------------------
# Forecast the requests and tokens of a whole run from a small part of the run.

Demand = dict[tuple[str, str], Counter[str]]
"""By flag and model: ``requests``, prompt tokens (``read``) and completion tokens (``written``), with cache hits."""
_demand_lock = threading.Lock()


@once_per_command
def _demand() -> Demand:
    return {}


def add_demand(flag: str, model: str, **amounts: int) -> None:
    """Count a request."""
    with _demand_lock:
        _demand().setdefault((flag, model), Counter()).update(amounts)


def take_demand() -> Demand:
    """Return the demand of all ranks since the previous call. Call this on all ranks together."""
    from raft.core import distributed

    with _demand_lock:
        rank_demand = {**_demand()}
        _demand().update({key: Counter() for key in rank_demand})
    total: Demand = {}
    for part in distributed.all_gather(rank_demand):
        for key, amounts in part.items():
            total.setdefault(key, Counter()).update(amounts)
    return total


def forecast(*parts: tuple[Demand, float], subject: str = "The whole run") -> Iterator[str]:
    """Yield a sentence for each endpoint, given the demand of each part of a run and how often it repeats."""
    for key in dict.fromkeys(key for demand, _ in parts for key in demand):
        kinds = ("requests", "read", "written")
        total = {kind: sum(count * demand[key][kind] for demand, count in parts if key in demand) for kind in kinds}
        if total["requests"]:
            yield f"{subject} will send {_format_demand(key[0].split()[0], key[1], total)}."


def _format_demand(flag: str, model: str, total: Mapping[str, float]) -> str:
    requests, num_in, num_out = (f"{float(f'{amount:.2g}'):,.0f}" for amount in total.values())
    return f"about {requests} requests to {model} ({flag}), with {num_in} prompt tokens and {num_out} completion tokens"
