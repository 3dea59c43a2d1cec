"""Cache an endpoint's answers on disk, so that an interrupted command does not pay twice, and forecast a run's cost.

A client cannot tell whether a served model has changed. So by default, answers are reused only to resume an interrupted
command, with a warning. The option ``cache=true`` makes answers *lasting*: any later command may reuse them. Lasting
answers are in the folder ``stable``, and the others in ``changing``.

Each process appends to files of its own, which needs no locks, even on a network's file system. A line has a *key*, the
digest of a request, followed by the answer as JSON. Neither requests nor API keys are stored.

A *reply* is whatever one request returns. An *answer* is the reply that the caller gets: the last one, if the request
was repeated with a higher token limit.

Every answer, cached or not, also counts towards the *demand*: the requests and tokens that a part of a run has needed.
:func:`forecast` extrapolates the demand to the whole run.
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

AT_THE_LIMIT = ("length", "max_tokens", "model_length")  # the finish reasons of a reply that has hit max_tokens
_CHARACTERS_PER_TOKEN = 4  # if the server reports no tokens
_TOKENS_FOR_THOUGHTS = 2048  # minimum token limit once the model has reasoned, as reasoning varies widely in length

MAX_AGE_DAYS = 30  # older answers are not reused
_SECONDS_PER_DAY = 86400
_KEY_LENGTH = 32
_SPENT_KEY = b"0" * _KEY_LENGTH  # overwrites the key of an answer that a finished command has used
_LINE_START = re.compile(rb"[0-9a-f]{%d}\{" % _KEY_LENGTH)
_Location = tuple[Path, int]  # a file, and the start of a line in it
_lock = threading.RLock()
Demand = dict[tuple[str, str], Counter[str]]
"""By flag and model: ``requests``, prompt tokens (``read``) and completion tokens (``written``), with cache hits."""
_demand_lock = threading.Lock()


class CachedEndpoint(ChatEndpoint):
    """An endpoint with a cache. Judges and samplers call :meth:`answer`, so that each answer is paid for once.

    :meth:`reply` always sends its request. A *reduced* request has a lower ``max_tokens`` than the caller allows.

    Attributes:
        reuses: the option ``cache``. True: answers are lasting. False: no cache. None: cached answers are used only to
            resume an interrupted command.
        is_judge: True for a judge, False for a sampler.
    """

    reuses: bool | None = None
    is_judge = False
    _min_token_limit = 0  # the least max_tokens for a reduced request, which grows with the replies
    _served_model = ""  # the model's name in the first reply

    def reply(self, messages: Messages, fields: Mapping[str, Any], tools: Messages = ()) -> Reply:
        reply = super().reply(messages, fields, tools)
        self._min_token_limit = max(self._min_token_limit, 2 * _num_generated(reply))
        if _has_thought(reply):
            self._min_token_limit = max(self._min_token_limit, _TOKENS_FOR_THOUGHTS)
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
        new_replies: list[Reply] = []  # stays empty on a cache hit

        def send() -> Reply:
            new_replies.extend(self._send_reduced_first(messages, fields, tools, usual_tokens))
            return replace(new_replies[-1], num_timeouts=0)

        if cache := self._cache():
            all_fields = self.with_extra_body(fields)
            is_random = bool(all_fields.get("temperature"))
            reply = cache.get_or_send([messages, all_fields, tools], send, is_usable, is_random=is_random)
        else:
            reply = send()
        token_usage.count(self.name, reused=0 if new_replies else 1)
        for billed in new_replies or [reply]:  # a cache hit counts too, as the rest of the run will pay for its answers
            self._count_demand(messages, billed)
        return reply

    def _send_reduced_first(
        self, messages: Messages, fields: Mapping[str, Any], tools: Messages, usual_tokens: int | None
    ) -> list[Reply]:
        """Try a reduced token limit, and the full limit if necessary. Return all replies; the last is the answer."""
        limit = max(usual_tokens or 0, self._min_token_limit)
        if not usual_tokens or limit >= fields["max_tokens"]:
            return [self.reply(messages, fields, tools)]
        reduced = self._reply_unless_refused(messages, {**fields, "max_tokens": limit}, tools)
        if reduced is None:  # the server has refused the reduced request
            full = self.reply(messages, fields, tools)
            if not full.lost:  # the reduced limit was the cause, so stop reducing
                self._min_token_limit = fields["max_tokens"]
            return [full]
        if reduced.cut_off in AT_THE_LIMIT:
            return [reduced, self.reply(messages, fields, tools)]
        return [reduced]

    def _count_demand(self, messages: Messages, reply: Reply) -> None:
        count = 1 + reply.num_timeouts  # a service bills an answer that came too late
        num_read = reply.num_prompt_tokens or len(json.dumps(messages, ensure_ascii=False)) // _CHARACTERS_PER_TOKEN
        amounts = {"requests": count, "read": count * num_read, "written": count * _num_generated(reply)}
        with _demand_lock:
            _demand().setdefault((self.client.flag, self.name), Counter()).update(amounts)

    def _reply_unless_refused(self, messages: Messages, fields: Mapping[str, Any], tools: Messages) -> Reply | None:
        with suppress(Refused):
            reply = self.reply(messages, fields, tools)
            if not reply.is_refused:
                return reply
            token_usage.count(self.name, lost=-1)  # undo the count of a lost request, because it is sent again
        return None

    def _cache(self) -> AnswerCache | None:
        if self.reuses is False:
            return None
        address = self.client.address
        is_local_server = is_local(address.hostname or "")
        # llama.cpp ignores the model's name in a request, so a local judge is also identified by the name in its reply.
        served_model = self._served_model if is_local_server and self.is_judge else ""
        endpoint = (address.geturl(), self.model, served_model)
        return _cache_of(endpoint, self.client.flag, is_lasting=bool(self.reuses))


def _num_generated(reply: Reply) -> int:
    """Count a reply's completion tokens, or estimate them from its text."""
    return reply.num_completion_tokens or len(reply.thoughts + reply.text) // _CHARACTERS_PER_TOKEN


def _has_thought(reply: Reply) -> bool:
    """Whether a reply involved reasoning. Many services hide the thoughts, and only count their tokens."""
    has_hidden_tokens = reply.num_completion_tokens > len(reply.text) + 32  # a token has at least one character
    return bool(reply.thoughts) or "</think>" in reply.text or has_hidden_tokens


@dataclass(eq=False)
class _Command:
    """A running command. It resumes an earlier command that has the same kind and the same outputs."""

    kind: str
    outputs: list[str]
    is_server: bool
    caches: dict[Path, AnswerCache] = field(default_factory=dict)
    has_warned: bool = False

    @contextmanager
    def warning_on_failure(self) -> Iterator[None]:
        """Turn all failures of the cache into one warning."""
        try:
            yield
        except Exception as error:
            with _lock:
                is_first = not self.has_warned
                self.has_warned = True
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
    outputs: list[str] = []
    for group in vars(config).values():
        for flag in ("output_file", "output_dir"):
            if paths := getattr(group, flag, None):
                outputs += map(os.path.abspath, paths if isinstance(paths, list) else [paths])
    command = _Command(type(config).__name__, outputs, is_server=getattr(config, "_is_server", False))
    _commands.append(command)
    try:
        yield
    finally:
        _commands.remove(command)
    for cache in command.caches.values():
        with command.warning_on_failure():
            cache.finish()


def _cache_of(endpoint: object, flag: str, *, is_lasting: bool) -> AnswerCache | None:
    """Return the cache of an endpoint; None if no answer could be reused.

    Args:
        endpoint: any JSON value that identifies the endpoint, such as its URL and model.
    """
    command = next(iter(_commands), _NO_COMMAND)  # the outermost command
    if command.is_server and not is_lasting:
        return None
    with _lock:
        if is_lasting:  # one folder per endpoint
            folder = home() / "stable" / _digest([endpoint, True])
        else:  # one folder per endpoint and command
            folder = home() / "changing" / _digest([endpoint, f"{command.kind} {command.outputs}"])
        if folder not in command.caches:
            _delete_expired()
            command.caches[folder] = AnswerCache(folder, command, flag, is_lasting=is_lasting)
        return command.caches[folder]


class AnswerCache:
    """The cache of one model at one address."""

    def __init__(self, folder: Path, command: _Command, flag: str, *, is_lasting: bool) -> None:
        self._folder, self._command, self._flag, self._is_lasting = folder, command, flag, is_lasting
        self._name = secrets.token_hex(8)  # starts the names of this process's files
        self._request_locks: WeakValueDictionary[bytes, Any] = WeakValueDictionary()  # one per request in flight
        self._locations: dict[bytes, list[_Location]] = {}  # the unused answers to each request, oldest first
        self._used_offsets: dict[Path, set[int]] = {}  # the lines that this command has read
        self._oldest = time.time()  # becomes the time of the oldest file
        self._has_announced = False
        with command.warning_on_failure():
            for path in sorted(filter(Path.is_file, folder.glob("*.txt")), key=os.path.getmtime):
                with command.warning_on_failure(), suppress(FileNotFoundError):
                    self._index(path)

    def get_or_send(
        self, request: object, send: Callable[[], Reply], is_worth_keeping: Callable[[Reply], bool], *, is_random: bool
    ) -> Reply:
        """Return a cached answer, or else send the request.

        Identical requests share one answer only if it is lasting and not random. Otherwise, each cached answer is used
        once per command: if 3 of 8 samples for a prompt are cached, the other 5 are requested.
        """
        digest = _digest(request)
        key = (_digest([digest, 1]) if is_random else digest).encode()  # random answers have keys of their own
        if is_random or not self._is_lasting:
            reply, _ = self._take_or_send(key, send, is_worth_keeping)
            return reply

        # Identical requests share one answer, so wait for any that is in flight.
        with _lock:
            request_lock = self._request_locks.setdefault(key, threading.Lock())
        with request_lock:
            reply, location = self._take_or_send(key, send, is_worth_keeping)
            if location:  # the answer is not in _locations now, so add it for the next identical request
                self._locations[key] = [location]
            return reply

    def _take_or_send(
        self, key: bytes, send: Callable[[], Reply], is_worth_keeping: Callable[[Reply], bool]
    ) -> tuple[Reply, _Location | None]:
        """Take a cached answer, or get and store a new one. Also return its place on disk, if it has one."""
        if cached := self._take(key):
            return cached
        reply = send()
        location = None
        if not reply.lost and is_worth_keeping(reply):
            with self._command.warning_on_failure():
                location = self._write(key, reply)
        return reply, location

    def finish(self) -> None:
        """After the command has succeeded, delete the answers that were only kept for a resume."""
        if self._is_lasting:
            return
        files_with_unused = {path for locations in self._locations.values() for path, _ in locations}
        for path in self._folder.glob("*.txt"):
            with suppress(FileNotFoundError):  # another rank does the same
                self._clear_file(path, has_unused=path in files_with_unused)
        with suppress(OSError):
            self._folder.rmdir()

    def _clear_file(self, path: Path, *, has_unused: bool) -> None:
        """Remove this command's answers from a file.

        A command with an output file or directory has a folder of its own. Commands of one kind without outputs share a
        folder, so each must keep the answers of the others.
        """
        owns_folder, wrote_file = bool(self._command.outputs), path.name.startswith(self._name)
        if owns_folder or wrote_file:
            path.unlink()
        elif path not in self._used_offsets:  # this command has read nothing in it
            return
        elif has_unused:  # another command may still need the unread answers
            _mark_as_spent(path, self._used_offsets[path])
        else:  # this command has read every answer in the file
            path.unlink()

    def _index(self, path: Path) -> None:
        """Note where each answer in a file starts. Raise ValueError at the end if any line is corrupt."""
        self._oldest = min(self._oldest, path.stat().st_mtime)
        is_corrupt = False
        with path.open("rb") as file:
            for line in file:
                if not _LINE_START.match(line):
                    is_corrupt = True
                elif not line.startswith(_SPENT_KEY):
                    self._locations.setdefault(line[:_KEY_LENGTH], []).append((path, file.tell() - len(line)))
        if is_corrupt:
            raise ValueError(path)

    def _take(self, key: bytes) -> tuple[Reply, _Location] | None:
        """Take the oldest unused answer to a request; None if there is none."""
        with _lock:
            while self._locations.get(key):
                path, start = self._locations[key].pop(0)
                self._used_offsets.setdefault(path, set()).add(start)
                with self._command.warning_on_failure(), suppress(FileNotFoundError):  # the user may clear the cache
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
    """Read the answer at an offset; None if it has expired or is marked as spent. Raise if it is corrupt."""
    with path.open("rb") as file:
        file.seek(start)
        if _has_expired(path) or file.read(_KEY_LENGTH) != key:
            return None
        fields = json.loads(file.readline())
    for name, default in asdict(Reply(tokens=[])).items():  # each field must have the type of its default
        expected = (str, type(None)) if default is None else type(default)
        if not isinstance(fields[name], expected):
            raise TypeError(name)
    tokens = [
        Token(str(token["text"]), [(str(text), float(logprob)) for text, logprob in token["alternatives"]])
        for token in fields["tokens"]
    ]
    return Reply(**fields | {"tokens": tokens})


def _mark_as_spent(path: Path, starts: set[int]) -> None:
    """Overwrite the keys of some lines, so that they are not reused. The file keeps its age."""
    before = path.stat()
    with path.open("r+b") as file:
        for start in starts:
            file.seek(start)
            file.write(_SPENT_KEY)
    os.utime(path, (before.st_atime, before.st_mtime))


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()[:_KEY_LENGTH]


def _has_expired(path: Path) -> bool:
    return time.time() - path.stat().st_mtime > MAX_AGE_DAYS * _SECONDS_PER_DAY


def _delete_expired() -> None:
    with suppress(OSError):  # another process does the same
        for path in filter(_has_expired, home().glob("*/*/*.txt")):
            path.unlink()


@once_per_command
def _demand() -> Demand:
    """Return this rank's demand. The decorator keeps the same dict for the whole command."""
    return {}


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
    """Yield a sentence for each endpoint, given the demand of each part of a run and how often that part repeats."""
    totals: dict[tuple[str, str], dict[str, float]] = {}
    for demand, num_repeats in parts:
        for endpoint, amounts in demand.items():
            total = totals.setdefault(endpoint, {"requests": 0, "read": 0, "written": 0})
            for kind in total:
                total[kind] += num_repeats * amounts[kind]
    for (flag, model), total in totals.items():
        if total["requests"]:
            yield (
                f"{subject} will send about {_two_digits(total['requests'])} requests to {model} ({flag.split()[0]}), "
                f"with {_two_digits(total['read'])} prompt tokens and {_two_digits(total['written'])} completion "
                "tokens."
            )


def _two_digits(amount: float) -> str:
    """Round a number to two significant digits: 12345 becomes "12,000"."""
    return f"{float(f'{amount:.2g}'):,.0f}"
