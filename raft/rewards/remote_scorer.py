"""Remote scorers: the protocol, its client for ``--reward http://host:port``, and the server of ``raft serve-reward``.

The protocol is JSON over HTTP:

    POST /score   {"candidates": [{"messages": [{"role": "user", "content": "..."}], "response": "...",
                                   "finish_reason": "eos", "prompt_tail": "...", "response_tokens": [...],
                                   "columns": {"answer": "42"}}, ...]}
    returns       {"scores": [0.5, null, ...], "reasons": [null, "raised ValueError", ...]}
    GET /health   {"status": "ok", "identity": "3f0c1b7d52a9e684", "learned": true, ...}

Only ``messages`` and ``response`` are required, and in the reply only ``scores``; null means that a response could not
be scored. Every status other than 200 is a failure; clients retry after 429 and 5xx. ``identity`` is any string that
changes whenever scores would: a run cannot be resumed with a scorer of another identity. ``learned`` says that a model
gives the scores.
"""

import asyncio
import hmac
import json
import os
import re
import sys
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Sequence
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from raft.core import text_files
from raft.core.errors import UserError
from raft.core.http_client import MAX_REPLY_BYTES, HttpClient, RemoteSettings
from raft.core.terminal import visible
from raft.data.chat.sampled_responses import Called
from raft.data.chat.templates import ConversationTemplate
from raft.data.tokens.encoding import encode_scored
from raft.rewards.batches import score_in_batches
from raft.rewards.source import Candidate, EarlyScoring, NoScore, RewardSource, Scale, Scores
from raft.rewards.spec import TOKEN_VARIABLE, RewardSpec
from raft.runs.files import json_safe

if TYPE_CHECKING:  # a client does not need starlette
    from starlette.applications import Starlette
    from starlette.requests import Request
    from starlette.responses import Response

MAX_BYTES_PER_RESPONSE = 4096  # the size limit of a reply grows by this much per scored response
MAX_QUEUE = 256  # requests that may be pending in a server; clients retry beyond that
BODY_TIMEOUT = 60.0  # seconds for a client to send the body of its request
_ROLES = ("system", "user", "assistant")
_TYPE_NAMES: dict[type, str] = {list: "a list", str: "a string", dict: "an object"}

_SCORER_HOSTS: set[str] = set()  # the hosts of all remote scorers in this command


def check_scorers(specs: Iterable[RewardSpec], *, trained_on: Iterable[RewardSpec]) -> None:
    """Record the hosts of a command's remote scorers, and check the scorers that it trains on.

    A policy can exploit a reward model, so a run must know whether a model gives the scores. Raise UserError if a
    server's /health has "learned": true, but its flag lacks the option ``learned``.
    """
    _SCORER_HOSTS.clear()
    _SCORER_HOSTS.update(urlsplit(spec.target).netloc for spec in specs if spec.kind == "remote")
    for spec in trained_on:
        # The option ``tokenizer`` marks a server of LLaMA-Factory, which has no /health to ask.
        if spec.kind == "remote" and not spec.options.keys() & {"learned", "tokenizer"}:
            health = _ScorerClient(spec.target, RemoteSettings(), flag=spec.flag).health()
            if health.get("learned") is True:
                raise UserError(
                    f"{spec.flag}: a model gives this server's scores, and a policy can exploit it. Add ,learned=true "
                    "to guard against that, or ,learned=false."
                )


class _ScorerClient(HttpClient):
    """An HTTP client that sends the token in ``RAFT_REWARD_TOKEN``.

    With several scorers, the token may belong to only one. A scorer then gets it only after replying 401 or 403.
    ``_secret`` is always the token, while ``token``, which requests carry, is None until such a reply.
    """

    def __init__(self, address: str, settings: RemoteSettings, *, flag: str) -> None:
        self._secret = read_token()
        is_one_of_several = urlsplit(address).netloc in _SCORER_HOSTS and len(_SCORER_HOSTS) > 1
        super().__init__(address, settings, token=None if is_one_of_several else self._secret, flag=flag)

    def health(self) -> dict[str, Any]:
        """Return the reply to GET /health, or no fields if it is not a JSON object."""
        body = self.request("GET", "/health")
        try:
            return text_files.parse_json_object(body, "/health")
        except UserError:
            return {}

    def _send_once(self, method: str, path: str, body: bytes | None, limit: int) -> bytes:
        """Send a request. If the scorer demands the token that was withheld, send the request again with it."""
        token_withheld = self.token != self._secret
        try:
            return super()._send_once(method, path, body, limit)
        except UserError as error:
            if not (token_withheld and re.search(r"failed with status 40[13]", str(error))):
                raise
        self.token = self._secret
        return super()._send_once(method, path, body, limit)


class RemoteSource(RewardSource):
    """A reward source that gets its scores from a remote scorer.

    Args:
        address: such as ``http://127.0.0.1:8000``; ``/score`` and ``/health`` are appended.
        flag: the flag to name in errors.
    """

    may_be_checker = True

    def __init__(self, address: str, settings: RemoteSettings, *, flag: str) -> None:
        self.settings, self.flag = settings, flag
        self.is_paid = self.is_independent = True
        self.early_scoring = EarlyScoring(settings.batch_size, num_threads=settings.requests)
        self.client = _ScorerClient(address, settings, flag=flag)
        self.identity: str | None = None  # reported by the scorer, if at all; changes when its scores would

    def check_health(self) -> None:
        """Read the scorer's identity; raise UserError if it does not answer."""
        identity = self.client.health().get("identity")
        self.identity = identity if isinstance(identity, str) else None

    def identify(self, spec: RewardSpec, scale: Scale | None) -> str | None:
        """Return the identity that the scorer has reported."""
        return self.identity

    def score(self, candidates: Sequence[Candidate], *, name: str, progress: str | None = "scoring") -> Scores:
        return score_in_batches(
            candidates,
            self.score_batch,
            name=name,
            batch_size=self.settings.batch_size,
            num_threads=self.settings.requests,
            progress=progress,
        )

    def score_batch(self, batch: Sequence[Candidate]) -> Scores:
        """Score one batch in one request; raise UserError if that fails."""
        limit = MAX_REPLY_BYTES + MAX_BYTES_PER_RESPONSE * len(batch)
        body = self.client.request("POST", "/score", encode_request(batch), limit)
        try:
            return decode_response(body, len(batch))
        except UserError as error:
            raise UserError(f"{self.flag}: invalid response from the scorer: {error}.") from error


class LlamaFactorySource(RemoteSource):
    """A client for a reward server of LLaMA-Factory: see ``get_rewards_from_server`` in its ``ppo_utils.py``.

    Args:
        address: the full URL.
        template: writes the whole dialogue as one text, control tokens included.
    """

    def __init__(self, address: str, settings: RemoteSettings, template: ConversationTemplate, *, flag: str) -> None:
        super().__init__(address, settings, flag=flag)
        self.template, self._tokenizer_lock = template, threading.Lock()

    def check_health(self) -> None:
        """Score an example, since the server has no other route."""
        self.score_batch([Candidate.from_text("Hi", question="Hello")])

    def score_batch(self, batch: Sequence[Candidate]) -> Scores:
        with self._tokenizer_lock:
            rows = [encode_scored(self.template, item.messages, item.continuation)[0] for item in batch]
            texts = [self.template.tokenizer.decode(row) for row in rows]
        body = self.client.request("POST", "", json.dumps({"model": "model", "messages": texts}).encode())
        scores: Any = text_files.parse_json_object(body, f"{self.flag}: the reply").get("scores")
        are_numbers = isinstance(scores, list) and all(type(score) in (int, float) for score in scores)
        if not are_numbers or len(scores) != len(batch):
            raise UserError(f'{self.flag}: got {body[:100]!r}, expected "scores" with {len(batch)} numbers.')
        return [float(score) for score in scores]


def read_token(variable: str = TOKEN_VARIABLE) -> str | None:
    """Read a token, by default that of remote scorers; None if unset. Errors never contain the token."""
    token = os.environ.get(variable) or None
    if token is not None and not re.fullmatch(r"[!-~]+", token):  # printable ASCII without spaces
        raise UserError(
            f"{variable}: got a value with whitespace or non-ASCII characters, expected printable ASCII. Remove "
            "any trailing space or line break."
        )
    return token


def encode_request(batch: Sequence[Candidate]) -> bytes:
    """Write the body of POST /score. Column values without a JSON type, such as dates, become strings."""
    rows = []
    for candidate in batch:
        row = candidate.key()  # the fields that determine a score, as a dictionary
        if candidate.as_sampled is not None:
            row["as_sampled"] = candidate.as_sampled
        row["columns"] = json_safe(row.pop("extra"))
        if candidate.called:  # the response has tool calls
            row["message"] = json_safe(candidate.called.as_json())
        rows.append(row)
    return json.dumps({"candidates": rows}, default=str).encode()


def decode_request(body: bytes) -> list[Candidate]:
    """Read the candidates of a request; raise UserError with the name of an invalid field."""
    rows = _field(_parse_body(body), "candidates", list)
    return [_decode_candidate(row, f"candidates[{i}].") for i, row in enumerate(rows)]


def _decode_candidate(row: Any, where: str) -> Candidate:
    """Validate and convert one item of ``candidates``. Errors start with ``where``, such as "candidates[3]."."""
    messages = _field(row, "messages", list, where)
    for message in messages:
        if not (isinstance(message, dict) and all(isinstance(message.get(key), str) for key in ("role", "content"))):
            raise UserError(f"{where}messages: expected objects with the strings role and content.")
        if message["role"] not in _ROLES:
            raise UserError(f"{where}messages: got role {message['role'][:40]!r}, expected {', '.join(_ROLES)}.")
    tokens = _field(row, "response_tokens", list, where, optional=True)
    if any(type(token) is not int or not 0 <= token < 2**31 for token in tokens or ()):
        raise UserError(f"{where}response_tokens: expected token IDs, integers >= 0.")
    turns = _field(row, "turns", list, where, optional=True) or ()
    if not all(isinstance(turn, dict) and isinstance(turn.get("role"), str) for turn in turns):
        raise UserError(f"{where}turns: expected objects with the string role.")
    return Candidate(
        messages=messages,
        response=_field(row, "response", str, where),
        finish_reason=_field(row, "finish_reason", str, where, optional=True),
        extra=_field(row, "columns", dict, where, optional=True) or {},
        prompt_tail=_field(row, "prompt_tail", str, where, optional=True),
        response_tokens=tokens,
        turns=turns,
        as_sampled=_field(row, "as_sampled", str, where, optional=True),
        called_in_tokens=Called.from_json(row.get("message")),
    )


def encode_response(scores: Scores) -> bytes:
    """Write the reply to POST /score."""
    numbers = [None if isinstance(score, NoScore) else score for score in scores]
    reasons = [score.reason if isinstance(score, NoScore) else None for score in scores]
    return json.dumps({"scores": json_safe(numbers), "reasons": reasons}).encode()


def decode_response(body: bytes, count: int) -> list[float | NoScore]:
    """Read ``count`` scores from a reply to POST /score; raise UserError if it has anything else."""
    reply = _parse_body(body)
    scores = _field(reply, "scores", list)
    if len(scores) != count:
        raise UserError(f"got {len(scores)} scores for {count} responses")
    if any(isinstance(score, bool) or not isinstance(score, int | float | None) for score in scores):
        raise UserError("scores: expected only numbers and null")
    if any(isinstance(score, int) and abs(score) > sys.float_info.max for score in scores):
        raise UserError("scores: got a number with more than 300 digits")
    reasons = _field(reply, "reasons", list, optional=True) or [None] * count
    if len(reasons) != count:
        raise UserError(f"got {len(reasons)} reasons for {count} responses")
    return [
        NoScore(_sanitize(reason) or "gave no score") if score is None else float(score)
        for score, reason in zip(scores, reasons, strict=True)
    ]


def _sanitize(reason: object) -> str:
    """Make a reason safe for screens, file names and metric names: one line of visible characters."""
    text = visible(str(reason or "")[:200]).encode("utf-8", "backslashreplace").decode()
    return " ".join(text.split())[:100]


def _parse_body(body: bytes) -> Any:
    """Parse the JSON of a request or a reply; raise UserError if it is invalid."""
    try:
        value = text_files.parse_json(body, "")
    except UserError as error:
        raise UserError(f"expected JSON, got {body[:60]!r}") from error
    # JSON escapes an emoji as a surrogate pair, "\ud83d\ude00". Tokenizers and files reject one half alone.
    if b"\\ud" in body.lower():
        try:
            json.dumps(value, ensure_ascii=False).encode()
        except UnicodeEncodeError:
            raise UserError("expected JSON of valid Unicode, got half of a surrogate pair") from None
    return value


def _field(row: Any, key: str, kind: type, where: str = "", *, optional: bool = False) -> Any:
    """Return a field of a JSON object; raise UserError unless its value has the type ``kind``."""
    value = row.get(key) if isinstance(row, dict) else None
    if isinstance(value, kind) or (optional and value is None):
        return value
    raise UserError(f"{where}{key}: expected {_TYPE_NAMES[kind]}")


class Batcher:
    """The server's queue. It merges pending requests into batches, and scores one batch at a time in a thread.

    Args:
        score: scores candidates; blocking.
        batch_size: once a batch has this many candidates, no further request joins it.
    """

    def __init__(self, score: Callable[[Sequence[Candidate]], Scores], batch_size: int) -> None:
        self._score, self._batch_size = score, batch_size
        self._queue: asyncio.Queue[tuple[Sequence[Candidate], asyncio.Future[Scores]]] = asyncio.Queue(MAX_QUEUE)

    async def score(self, candidates: Sequence[Candidate]) -> Scores:
        """Score the candidates of one request; raise asyncio.QueueFull if too many are pending."""
        future: asyncio.Future[Scores] = asyncio.get_running_loop().create_future()
        self._queue.put_nowait((candidates, future))
        return await future

    async def run(self) -> None:
        """Score pending requests until cancelled."""
        while True:
            pending = [await self._queue.get()]
            while not self._queue.empty() and sum(len(candidates) for candidates, _ in pending) < self._batch_size:
                pending.append(self._queue.get_nowait())
            # Skip each request whose client has disconnected, which has cancelled its future.
            connected = [(candidates, future) for candidates, future in pending if not future.done()]
            if connected:
                await self._serve(connected)

    @asynccontextmanager
    async def lifespan(self, _: Starlette) -> AsyncIterator[None]:
        """Run the batching loop in the background, as the application's lifespan handler."""
        worker = asyncio.create_task(self.run())
        yield
        worker.cancel()

    async def _serve(self, pending: list[tuple[Sequence[Candidate], asyncio.Future[Scores]]]) -> None:
        """Score requests as one batch, and give each request's future its scores or the exception."""
        try:
            batch = [candidate for candidates, _ in pending for candidate in candidates]
            scores = iter(await asyncio.to_thread(self._score, batch))
            # Split the scores by request: [a, b, c] becomes [[a, b], [c]] for requests of two candidates and of one.
            results: list[Scores | Exception] = [[next(scores) for _ in candidates] for candidates, _ in pending]
        except Exception as error:
            if len(pending) > 1:  # retry each request alone, so that a bad one does not fail the others
                for request in pending:
                    await self._serve([request])
                return
            results = [error]
        for (_, future), result in zip(pending, results, strict=True):
            if future.done():  # the client has gone
                continue
            if isinstance(result, Exception):
                future.set_exception(result)
            else:
                future.set_result(result)


def build_app(
    score: Callable[[Sequence[Candidate]], Scores],
    *,
    names: Sequence[str],
    identity: str,
    batch_size: int,
    max_bytes: int,
    token: str | None = None,
    is_learned: bool = False,
) -> Starlette:
    """Build the server's web application.

    Args:
        score: scores candidates; blocking, called from one thread at a time.
        names, identity, is_learned: describe the reward sources in the reply to /health.
        batch_size: candidates per batch.
        max_bytes: maximum size of a request's body.
        token: required from clients as ``Authorization: Bearer``; None: no authentication.
    """
    from starlette.applications import Starlette
    from starlette.responses import JSONResponse, Response
    from starlette.routing import Route

    batcher = Batcher(score, batch_size)

    def fail(status: int, message: str) -> Response:
        return JSONResponse({"error": message}, status)

    def is_authorized(request: Request) -> bool:
        header = request.headers.get("authorization", "").encode()
        return token is None or hmac.compare_digest(header, f"Bearer {token}".encode())

    async def health(request: Request) -> Response:
        if not is_authorized(request):
            return fail(401, "the token is missing or wrong")
        return JSONResponse({"status": "ok", "sources": list(names), "identity": identity, "learned": is_learned})

    async def handle_score(request: Request) -> Response:
        if not is_authorized(request):
            return fail(401, "the token is missing or wrong")
        try:
            body = await asyncio.wait_for(_read_body(request, max_bytes), BODY_TIMEOUT)
            if body is None:
                return fail(413, f"the request has more than {max_bytes} bytes")
            candidates = decode_request(body)
        except TimeoutError:
            return fail(408, f"the body did not arrive within {BODY_TIMEOUT:g} s")
        except UserError as error:
            return fail(400, str(error))
        try:
            scores = await _await_unless_disconnected(request, batcher.score(candidates)) if candidates else []
        except asyncio.QueueFull:
            return fail(503, f"{MAX_QUEUE} requests are pending; retry later")
        except UserError as error:
            return fail(500, str(error))
        return Response(encode_response(scores), media_type="application/json")

    routes = [Route("/health", health), Route("/score", handle_score, methods=["POST"])]
    return Starlette(routes=routes, lifespan=batcher.lifespan)


async def _await_unless_disconnected(request: Request, scoring: Coroutine[Any, Any, Scores]) -> Scores:
    """Wait for the scores, but cancel the request if the client disconnects, as it does after a timeout."""
    # The body has been read, so receive() returns only on a disconnect.
    scoring_task, disconnect = asyncio.ensure_future(scoring), asyncio.ensure_future(request.receive())
    await asyncio.wait((scoring_task, disconnect), return_when=asyncio.FIRST_COMPLETED)
    disconnect.cancel()
    if not scoring_task.done():
        scoring_task.cancel()
        return []  # the client has disconnected
    return await scoring_task


async def _read_body(request: Request, max_bytes: int) -> bytes | None:
    """Read the body in pieces; None as soon as it is too large."""
    pieces, size = [], 0
    async for piece in request.stream():
        size += len(piece)
        if size > max_bytes:
            return None
        pieces.append(piece)
    return b"".join(pieces)
