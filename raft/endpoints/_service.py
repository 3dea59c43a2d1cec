"""The HTTP client for a language model: proxies, Azure's header, and limits that no waiting lifts."""

from __future__ import annotations

import http.client
import re
from urllib.parse import urlsplit

from raft.core.errors import UserError
from raft.endpoints._proxy import proxy_for, tunnel
from raft.endpoints.http_client import HttpClient, Refused, check_reachable

TIMEOUT = 600.0  # seconds, as in OpenAI's client: a model may think for minutes
_SHORT_WAIT = 120.0  # seconds; some daily limits refill bit by bit


class ServiceClient(HttpClient):
    """A client whose requests may cost money, even those that time out."""

    _repeats_timeouts = False

    def failure(self, request: str, code: int, reason: str, reply: bytes, wanted: float | None = None) -> Exception:
        error = super().failure(request, code, reason, reply, wanted)
        if isinstance(error, UserError):
            return error
        if code == 429 and re.search(rb"(?i)request too large", reply):
            return Refused(f"{self.flag}: the request alone exceeds the rate limit; lower max_tokens ({error}).")
        is_daily = re.search(rb"(?i)per.?day|daily", reply) and not (wanted and wanted <= _SHORT_WAIT)
        if code == 429 and is_daily:
            return UserError(f"{self.flag}: today's quota is used up ({error}). The answers so far are kept.")
        return error

    def _connection(self) -> http.client.HTTPConnection:
        proxy = proxy_for(self.address)
        return tunnel(proxy, self.address, self.settings.timeout) if proxy else super()._connection()

    def _headers(self, body: bytes | None) -> dict[str, str]:
        headers = super()._headers(body)
        # Only Azure's addresses have a query. A token of Entra ID, which is a JWT, stays a bearer token.
        if self.token and self.address.query and self.token.count(".") != 2:
            headers["api-key"] = headers.pop("Authorization").removeprefix("Bearer ")
        return headers


def check_service(address: str, flag: str) -> None:
    """Raise UserError unless the server, or the proxy on the way to it, accepts connections."""
    if proxy := proxy_for(urlsplit(address)):
        check_reachable(f"http://{proxy.netloc.rpartition('@')[2]}", f"{flag}: HTTPS_PROXY")
    else:
        check_reachable(address, flag)
