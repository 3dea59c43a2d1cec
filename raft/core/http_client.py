"""The HTTP client of remote scorers, endpoints and sandbox servers.

httpx2 sends the requests. This module decides which failures are retried and for how long, and which proxy is allowed.

* After a failure, a request makes a few *quick retries*, with exponential backoff.
* If these fail too, the server counts as *down*. By default, the client then tries again every ``PAUSE_WHILE_AWAY``
  seconds, for up to ``LONGEST_WAIT`` seconds, if the server has answered before. For any other server it gives up,
  because the address may be wrong.
* A rate limit uses up no retries, and has its own budget of ``LONGEST_WAIT`` seconds.

The functions import httpx2 and anyio themselves, because ``raft --help`` imports this module.
"""

import os
import re
import socket
import ssl
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import aclosing, contextmanager, suppress
from dataclasses import dataclass
from email.utils import mktime_tz, parsedate_tz
from functools import cached_property
from ipaddress import ip_address, ip_network
from typing import TYPE_CHECKING
from urllib.parse import SplitResult, urlsplit
from urllib.request import getproxies_environment

from raft import __version__
from raft.core import signals
from raft.core.concurrency import is_interrupted
from raft.core.errors import UserError, describe_rank
from raft.core.terminal import visible, warn_once, without_passwords

if TYPE_CHECKING:
    import httpx2

FIRST_PAUSE, LONGEST_PAUSE = 0.5, 30.0  # seconds before the first retry; doubles up to the maximum
QUICK_RETRIES = 3  # by default, before a server counts as down
LONGEST_WAIT = 600.0  # seconds that one request waits for a rate limit, or for a server that is down
WARN_AFTER_SECONDS = 5.0  # seconds of waiting for a rate limit before a warning is printed
PAUSE_WHILE_AWAY = 5.0  # seconds; short, because a launcher kills a run 30 seconds after asking it to stop
SECONDS_PER_NOTICE = 60.0  # between two warnings about a server that is down
CONNECT_SECONDS = 1.5  # time for a server to accept a connection at the start of a run
UNPARSED = "Failed to parse"  # llama.cpp's error if the model writes invalid UTF-8
MAX_REPLY_BYTES = 1 << 20
SHORTEST_SECRET = 8  # characters; a shorter key, such as "EMPTY", is a placeholder and is not hidden in errors
_KV_CACHE_FULL = re.compile(r"(?i)status 500.*(context|memory|kv cache)")  # llama.cpp's errors under too many requests
_KNOWN_SERVERS: dict[str, int | None] = {}  # retries by host:port, for servers that a resumed run used before


@dataclass(frozen=True)
class RemoteSettings:
    """Limits of a client.

    Attributes:
        timeout: seconds for one request, from connecting to the last byte of the reply.
        retries: further attempts after a transient failure. None: ``QUICK_RETRIES``, and then as many as fit into
            ``LONGEST_WAIT`` seconds if the server has answered before.
        batch_size: responses per request.
        requests: concurrent requests per rank.
    """

    timeout: float = 60.0
    retries: int | None = None
    batch_size: int = 32
    requests: int = 4


def expect_servers(settings: str, retries: int | None = None) -> None:
    """Mark the servers whose URLs occur in the text of a run's stored settings as having answered, and no others.

    Their addresses are known to be correct, so a resumed run waits for these servers as the original run would.
    """
    _KNOWN_SERVERS.clear()
    hosts_with_ports = re.findall(r"https?://([^\s/,'\"]+)", settings)  # "http://host:8000/v1" gives "host:8000"
    _KNOWN_SERVERS.update(dict.fromkeys(hosts_with_ports, retries))


def check_reachable(address: str, flag: str) -> None:
    """Raise UserError, starting with ``flag``, unless a server or its proxy accepts connections.

    A resumed run waits for its servers: see :func:`expect_servers`.
    """
    settings = RemoteSettings(retries=_KNOWN_SERVERS.get(urlsplit(address).netloc, 0))  # a new server gets no retry
    try:
        _ConnectionProbe(address, settings, token=None, flag=flag).request("CONNECT", "")
    except Unanswered as error:
        raise UserError(f"{flag}: {error.__cause__}. Start it first.") from error


class Refused(UserError):
    """The server rejects a request, maybe only this one: too long, or blocked by a content filter.

    ``body``: the full body of the server's reply.
    """

    def __init__(self, message: str, body: str = "") -> None:
        super().__init__(message)
        self.body = body


class Unanswered(UserError):
    """A request has failed in all its attempts."""


class TransientError(Exception):
    """A failure that is worth a retry.

    ``pause`` tells the two kinds apart. A number marks a rate limit, and is the wait in seconds that the server asks
    for, or 0.0 if it names none. None marks any other failure, which uses up a retry.
    """

    def __init__(self, message: str, pause: float | None = None) -> None:
        super().__init__(message)
        self.pause = pause


class TimedOut(TransientError):
    """The reply was not complete at the deadline of the attempt."""


@dataclass
class _Attempts:
    """The failed attempts of one request."""

    no_response: str  # the start of the error message if the client gives up
    retries: int | None  # see RemoteSettings
    backoff: float  # seconds before the next quick retry
    num_failed: int = 0  # without rate limits
    downtime: float = 0.0  # seconds lost to these failures
    rate_limited: float = 0.0  # seconds lost to rate limits


class HttpClient:
    """Sends requests to one server.

    Args:
        address: such as ``http://127.0.0.1:8000``, to which paths are appended.
        token: sent as ``Authorization: Bearer``; None: no authentication.
        flag: the flag that names the server, for error messages.
        is_known: whether the server has answered another client.
    """

    # Whether a call such as request(..., retries=1) also retries a timeout. Paid services do not: it may be billed.
    _repeats_timeouts = True

    def __init__(
        self, address: str, settings: RemoteSettings, *, token: str | None, flag: str, is_known: bool = False
    ) -> None:
        from anyio.from_thread import BlockingPortalProvider

        self.address, self.settings, self.token, self.flag = urlsplit(address), settings, token, flag
        self._proxy = proxy_for(self.address)
        # The event loop has its own thread, because the caller's thread may already run one, as in a notebook.
        self._event_loop = BlockingPortalProvider()
        self._condition = threading.Condition()
        self._max_running, self._num_running = settings.requests, 0
        # Until a server has answered, its address may be wrong, so no request waits for long.
        self._has_answered = is_known or self.address.netloc in _KNOWN_SERVERS
        self._last_notice: float | None = None  # when the last line about the server's absence was printed

    def request(
        self,
        method: str,
        path: str,
        body: bytes | None = None,
        limit: int = MAX_REPLY_BYTES,
        check: Callable[[bytes], object] = bytes,
        *,
        retries: int | None = None,
        on_failure: Callable[[TransientError], object] = lambda failure: None,
    ) -> bytes:
        """Send a request until it succeeds; raise UserError if it fails, also after all retries.

        A rate limit (status 429, or ``Retry-After``) does not use up a retry, but the request waits at most
        ``LONGEST_WAIT`` seconds in total. A stop signal ends the waiting.

        Args:
            limit: the maximum size of the reply, in bytes.
            check: raises TransientError for an invalid reply that is worth a retry. The default accepts any reply.
            retries: replaces the client's setting for this request.
            on_failure: gets the error of each attempt that is worth a retry.
        """
        if retries is None:
            retries = self.settings.retries
        attempts = _Attempts(f"{self.flag}: no response to {method} {path}", retries, backoff=FIRST_PAUSE)
        while True:
            start = time.monotonic()
            try:
                with self._limiting_requests():
                    reply = self._send_once(method, path, body, limit)
                check(reply)
            except TransientError as error:
                failure = error
            else:
                self._note_answer()
                return reply
            on_failure(failure)

            elapsed = time.monotonic() - start
            # After a stop signal, give up, unless the request has hardly waited and is still within its quick retries.
            has_waited = max(attempts.rate_limited, elapsed) > WARN_AFTER_SECONDS
            if _must_stop() and (has_waited or attempts.num_failed >= QUICK_RETRIES):
                raise UserError(f"{attempts.no_response} before the run was stopped: {failure}.") from failure
            if failure.pause is None:
                seconds = self._pause_after_failure(attempts, failure, elapsed)
            else:
                seconds = self._pause_after_rate_limit(attempts, failure)
            _sleep(seconds)
            attempts.backoff = min(2 * attempts.backoff, LONGEST_PAUSE)

    def _pause_after_rate_limit(self, attempts: _Attempts, failure: TransientError) -> float:
        """Count a rate limit. Return the seconds until the next attempt, or raise UserError to give up."""
        seconds = max(attempts.backoff, failure.pause or 0.0)
        attempts.rate_limited += seconds
        if attempts.rate_limited > LONGEST_WAIT:
            when = f"for the next {seconds:.0f} s" if seconds > LONGEST_WAIT else f"after {LONGEST_WAIT:g} s"
            raise UserError(f"{attempts.no_response} {when}: {failure}.") from failure
        if attempts.rate_limited > WARN_AFTER_SECONDS:
            busy = f"the server is busy or limits requests; waiting up to {LONGEST_WAIT:g} s"
            warn_once(f"{self.flag}: {busy}", in_trials=True)  # also while the toolkit scores its own test texts
        return seconds

    def _pause_after_failure(self, attempts: _Attempts, failure: TransientError, elapsed: float) -> float:
        """Count a failed attempt. Return the seconds until the next attempt, or raise Unanswered to give up."""
        attempts.num_failed += 1
        attempts.downtime += elapsed
        if hang_message := self._hang_message():
            raise Unanswered(f"{attempts.no_response} {hang_message}.") from failure

        # ``retries`` can be set for the whole client, as by --reward_retries, or for one request. None is the default.
        # - Set for neither: make quick retries, and then wait for a server that has answered before.
        # - Set only for the request: make that many retries, but for at most LONGEST_WAIT seconds.
        # - Set for the client: make that many retries, or the request's own number, without a time limit or warning.
        client_has_default = self.settings.retries is None
        request_has_default = attempts.retries is None

        # Give up if the time is used up. A single slow attempt does not suffice.
        if client_has_default and attempts.downtime >= LONGEST_WAIT and attempts.num_failed > 1:
            if request_has_default:
                self._has_answered = False  # the requests after this one must not wait all over again
            minutes = attempts.downtime / 60
            raise Unanswered(f"{attempts.no_response} for {minutes:.0f} minutes: {failure}.") from failure

        # Give up if the quick retries are used up, unless a known server may be restarting.
        is_quick_retry = self._has_quick_retry_left(attempts, failure)
        waits_for_restart = request_has_default and self._has_answered
        if not is_quick_retry and not waits_for_restart:
            tried = "1 attempt" if attempts.num_failed == 1 else f"{attempts.num_failed} attempts"
            raise Unanswered(f"{attempts.no_response} after {tried}: {failure}.") from failure

        # Try again, with a warning if the wait is getting long.
        if client_has_default and (not is_quick_retry or attempts.downtime > LONGEST_PAUSE):
            self._warn_of_downtime(failure, attempts.downtime)
        seconds = attempts.backoff if is_quick_retry else PAUSE_WHILE_AWAY
        attempts.downtime += seconds
        return seconds

    def _has_quick_retry_left(self, attempts: _Attempts, failure: TransientError) -> bool:
        if attempts.retries is None:
            return attempts.num_failed <= QUICK_RETRIES
        has_own_retries = attempts.retries != self.settings.retries  # as in request(..., retries=1)
        if has_own_retries and isinstance(failure, TimedOut) and not self._repeats_timeouts:
            return False
        return attempts.num_failed <= attempts.retries

    def _timeout(self) -> float:
        """Return the timeout of the next attempt, in seconds. A subclass can adapt it to the server's speed."""
        return self.settings.timeout

    def _hang_message(self) -> str | None:
        """Override this to give up on a server that hangs, by returning the end of the error message. None: wait."""
        return None

    def _note_silence(self, seconds: float) -> None:
        """Warn that a request has had no answer for ``seconds``. Only subclasses call this."""
        _print_on_any_rank(
            f"warning: {self.flag}: no answer for {seconds:.0f} s. The model is slow, or it hangs. Still waiting."
        )

    def _warn_of_downtime(self, failure: TransientError, seconds: float) -> None:
        """Warn that the run is waiting for the server, at most once a minute across all requests."""
        with self._condition:
            now = time.monotonic()
            if self._last_notice is None or now - self._last_notice >= SECONDS_PER_NOTICE:
                self._last_notice = now
                seconds_left = max(LONGEST_WAIT - seconds, 0) or self.settings.timeout
                text = f"warning: {self.flag}: the server does not answer: {failure}."
                text += f" Waiting up to {seconds_left:.0f} s more."
                if isinstance(failure, TimedOut) and self.flag.startswith(("--reward", "--judge")):
                    text += " If it is only slow, lower --reward_requests or raise --reward_timeout."
                _print_on_any_rank(text)

    def _note_answer(self) -> None:
        """Record that the server works, and report its return if a warning has reported its absence."""
        with self._condition:
            if self._last_notice is not None:
                _print_on_any_rank(f"{self.flag}: the server answers again.")
            self._has_answered, self._last_notice = True, None

    @contextmanager
    def _limiting_requests(self) -> Iterator[None]:
        """Limit concurrent requests. Halve the limit if together they overflow llama.cpp's shared KV cache."""
        with self._condition:
            self._condition.wait_for(lambda: self._num_running < self._max_running)
            self._num_running += 1
            max_running = self._max_running  # the limit under which this request started
        try:
            yield
        except TransientError as error:
            if max_running > 1 and _KV_CACHE_FULL.match(str(error)):
                self._max_running = min(self._max_running, max_running // 2)
                error.pause = 0.0  # counts as a rate limit, and so uses up no retry
                overloaded = f"{max_running} requests together are too much for the server; sending fewer"
                warn_once(f"{self.flag}: {overloaded}", in_trials=True)
            raise
        finally:
            with self._condition:
                self._num_running -= 1
                self._condition.notify_all()

    def _send_once(self, method: str, path: str, body: bytes | None, limit: int) -> bytes:
        """Send the request once, and return the body of the reply."""
        import httpx2

        timeout = self._timeout()
        url = self.address._replace(path=self.address.path + path).geturl()
        try:
            request = httpx2.Request(method, url, headers=self._headers(body), content=body)
            with self._event_loop as portal:
                exchange = portal.start_task_soon(self._exchange, request, timeout, limit)
                try:
                    response, reply = exchange.result()
                finally:
                    exchange.cancel()  # closes the connection after Ctrl-C
        except TimeoutError as error:
            raise TimedOut(f"timed out after {timeout:g} s") from error
        except (httpx2.RequestError, OSError) as error:
            raise TransientError(_describe_cause(error)) from error
        except httpx2.InvalidURL as error:
            raise UserError(f"{self.flag}: the address of the server or its proxy is invalid: {error}.") from error
        return self._body_or_error(f"{method} {path}", response, reply)

    def _body_or_error(self, request: str, response: httpx2.Response, reply: bytes) -> bytes:
        """Return the body of a reply with status 200, and raise the exception for any other status."""
        may_be_error = response.status_code != 200 or b'"error"' in reply
        if self.token and len(self.token) >= SHORTEST_SECRET and may_be_error:
            reply = reply.replace(self.token.encode(), b"...")  # some servers quote a key in their errors
        if response.status_code == 200:
            return reply
        retry_after = _retry_after(response.headers.get("Retry-After", ""))
        if milliseconds := _retry_after(response.headers.get("Retry-After-Ms", "")):
            retry_after = milliseconds / 1000
        failure = self.error_for_status(request, response.status_code, response.reason_phrase, reply, retry_after)
        if isinstance(failure, TransientError) and response.headers.get("X-Should-Retry") == "false":
            raise Refused(f"{self.flag}: {request} failed with {failure}.")
        raise failure

    async def _exchange(self, request: httpx2.Request, timeout: float, limit: int) -> tuple[httpx2.Response, bytes]:
        """Return the response and its body. Raise TimeoutError if both together take more than ``timeout`` seconds.

        The timeouts of httpx2 apply to each packet, so they would never stop a server that keeps sending white space.
        Only an ``async`` request can be cancelled at a deadline.
        """
        import anyio
        import httpx2

        proxy = self._proxy.geturl() if self._proxy else None
        reply = bytearray()
        with anyio.fail_after(timeout):
            # Unlike AsyncClient, a transport logs no line per request, and cannot follow a redirect with the token.
            async with httpx2.AsyncHTTPTransport(proxy=proxy, verify=self._ssl_context) as transport:
                response = await transport.handle_async_request(request)
                async with aclosing(response.aiter_bytes()) as chunks:
                    async for chunk in chunks:
                        reply += chunk
                        if len(reply) > limit:
                            raise Unanswered(f"{self.flag}: the reply has more than {limit} bytes.")
        return response, bytes(reply)

    @cached_property
    def _ssl_context(self) -> ssl.SSLContext:
        """Python's default context. That of httpx2 ignores the system's certificates if ``SSL_CERT_FILE`` is set."""
        return ssl.create_default_context()

    def error_for_status(
        self, request: str, code: int, reason: str, reply: bytes, retry_after: float | None = None
    ) -> Exception:
        """Return the exception for a status other than 200. ``retry_after`` is in seconds."""
        body = reply.decode("utf-8", "replace")
        status = f"status {code} {reason}: {body[:300]!r}"
        if code == 402 or (code == 429 and "insufficient_quota" in body):
            advice = "Raise it, and repeat the command; a training run continues with --resume"
            return UserError(f"{self.flag}: the account's quota is used up ({status}). {advice}.")
        if code in (400, 403, 413, 422) or (code == 500 and UNPARSED in body):  # 403: OpenRouter's moderation
            return Refused(f"{self.flag}: {request} failed with {status}.", body)
        if code in (408, 409, 429) or code >= 500:  # the statuses that OpenAI's own client retries
            is_busy = code == 429 or "Loading model" in body  # llama.cpp sends no Retry-After while it loads
            # A busy server, or any reply with Retry-After, counts as a rate limit. Otherwise the pause is None.
            return TransientError(status, (retry_after or 0.0) if is_busy else retry_after)
        return UserError(f"{self.flag}: {request} failed with {status}.")

    def _headers(self, body: bytes | None) -> dict[str, str]:
        headers = {"Accept": "application/json", "User-Agent": f"raft/{__version__}"}
        headers |= {"Content-Type": "application/json"} if body else {}
        return headers | ({"Authorization": f"Bearer {self.token}"} if self.token else {})


class _ConnectionProbe(HttpClient):
    """A client that only opens a connection, and sends nothing."""

    def _send_once(self, method: str, path: str, body: bytes | None, limit: int) -> bytes:
        address = self._proxy or self.address
        host, port = address.hostname or "", port_of(address)
        try:
            socket.create_connection((host, port), timeout=CONNECT_SECONDS).close()
        except OSError as error:
            reason = error.strerror or str(error) or type(error).__name__
            kind = "proxy" if self._proxy else "server"
            raise TransientError(f"no {kind} answers at {host}:{port} ({reason})") from error
        return b""


def _must_stop() -> bool:
    return bool(signals.requested()) or is_interrupted()


def _sleep(seconds: float) -> None:
    """Sleep in short spans, so that a signal ends a long pause."""
    while seconds > PAUSE_WHILE_AWAY:
        time.sleep(PAUSE_WHILE_AWAY)
        if _must_stop():
            return
        seconds -= PAUSE_WHILE_AWAY
    time.sleep(seconds)


def _print_on_any_rank(text: str) -> None:
    """Print to stderr on any rank, because this rank may be the only one that waits."""
    where = "" if os.environ.get("RANK", "0") == "0" else f" ({describe_rank()})"
    print(visible(without_passwords(text)) + where, file=sys.stderr, flush=True)


def _retry_after(text: str) -> float | None:
    """Read the header as seconds or as a date (RFC 9110, section 10.2.3); None if it is neither."""
    if re.fullmatch(r"\d+(\.\d+)?", text):
        return float(text)
    date = parsedate_tz(text)
    return max(0.0, mktime_tz(date) - time.time()) if date else None


def _describe_cause(error: BaseException) -> str:
    """Name the system's error behind an error of httpx2, which may say only "All connection attempts failed"."""
    cause: BaseException | None = error
    while cause and not (isinstance(cause, OSError) and cause.errno):
        # A group has one error for each IP address of the host.
        cause = cause.exceptions[0] if isinstance(cause, ExceptionGroup) else cause.__cause__ or cause.__context__
    cause = cause or error
    return f"{type(cause).__name__} ({cause})" if str(cause) else type(cause).__name__


def is_loopback(host: str) -> bool:
    """Whether a host is this machine."""
    with suppress(ValueError):
        return ip_address(host).is_loopback or ip_address(host).is_unspecified
    return f".{host}".endswith(".localhost")


def is_local(host: str) -> bool:
    """Whether a host is this machine or seems to be in its private network."""
    with suppress(ValueError):
        return not ip_address(host).is_global
    return "." not in host or host.endswith((".localhost", ".local", ".internal", ".svc", ".lan"))


def proxy_for(address: SplitResult) -> SplitResult | None:
    """Find the proxy for an address from ``HTTPS_PROXY``, ``HTTP_PROXY``, ``ALL_PROXY`` and ``NO_PROXY``, in any case.

    Only HTTPS may use a proxy, as a tunnel, so the proxy never sees keys or texts. httpx2 can read the same variables,
    but it would also send plain HTTP and requests for this machine to the proxy.

    Raises:
        UserError: if a proxy applies to the address, but cannot be used for it.
    """
    settings, host = getproxies_environment(), address.hostname or ""  # with keys such as "https", "all" and "no"
    kind = next((kind for kind in (address.scheme, "all") if settings.get(kind, "").strip()), None)
    if kind is None or is_loopback(host):
        return None
    exempt = settings.get("no", "").lower().replace(",", " ").split()
    if any(_matches_no_proxy(entry, host, port_of(address)) for entry in exempt):
        return None
    text, variable = settings[kind].strip(), f"{kind.upper()}_PROXY"
    remedy = f"To connect directly, add {host} to NO_PROXY."
    if address.scheme != "https":
        raise UserError(f"{variable} applies to http://{host}, but only an https:// address can use a proxy. {remedy}")
    with suppress(ValueError):
        proxy = urlsplit(text if "://" in text else f"http://{text}")
        if proxy.scheme == "http" and proxy.hostname and proxy.port != 0:
            return proxy
    raise UserError(  # without the value, which may have a password
        f"{variable}: got another kind of proxy for {host}, expected http://[USER:PASSWORD@]HOST:PORT. {remedy}"
    )


def port_of(address: SplitResult) -> int:
    """Return the port of an address, or the default of its scheme."""
    return address.port or (443 if address.scheme == "https" else 80)


def _matches_no_proxy(entry: str, host: str, port: int) -> bool:
    """Whether an entry of ``NO_PROXY`` matches a host.

    "10.0.0.0/8" matches 10.1.2.3. "example.com" and "*.example.com" both match example.com and api.example.com. An
    entry such as "example.com:8000" matches only that port.
    """
    with suppress(ValueError):
        return ip_address(host) in ip_network(entry.strip("[]"), strict=False)
    return entry == "*" or f".{host}".endswith("." + entry.lstrip("*.").removesuffix(f":{port}"))
