"""The HTTP client for a language model: proxies, Azure's header, and limits that no waiting lifts."""

from __future__ import annotations

import http.client
import os
import re
from urllib.parse import urlsplit

from raft.core.errors import UserError
from raft.endpoints._proxy import proxy_for, tunnel
from raft.endpoints.http_client import HttpClient, Refused, check_reachable

TIMEOUT = 600.0  # seconds, as in OpenAI's client: a model may think for minutes
_SHORT_WAIT = 120.0  # seconds; some daily limits refill bit by bit
_DAY = 86400
_USED_UP = re.compile(rb"(?i)per.?day|daily|(insufficient|no) (balance|credit|funds)|credits? are depleted")
_SOON = re.compile(rb"(?i)per min|try again in [\d.]+ ?m?s")


class ServiceClient(HttpClient):
    """A client whose requests may cost money, even those that time out."""

    _repeats_timeouts = False

    def failure(self, request: str, code: int, reason: str, reply: bytes, wanted: float | None = None) -> Exception:
        error = super().failure(request, code, reason, reply, wanted)
        if code != 429 or isinstance(error, UserError):
            return error
        # The endpoint then tries a short request, which tells a large one from a quota that is used up.
        if re.search(rb"(?i)request too large|retry after 86400", reply) or (wanted or 0) >= _DAY:
            return Refused(f"{self.flag}: the request exceeds a limit; a lower max_tokens may help ({error}).")
        if _USED_UP.search(reply) and not (wanted <= _SHORT_WAIT if wanted else _SOON.search(reply)):
            return UserError(
                f"{self.flag}: the credit or today's quota is used up ({error}). Continue when it is back."
            )
        return error

    def _connection(self) -> http.client.HTTPConnection:
        proxy = proxy_for(self.address)
        return tunnel(proxy, self.address, self.settings.timeout) if proxy else super()._connection()

    def _headers(self, body: bytes | None) -> dict[str, str]:
        headers = super()._headers(body)
        # Only Azure's addresses have a query. A token of Entra ID, which is a JWT, stays a bearer token.
        if self.token and self.address.query and self.token.count(".") != 2:
            headers["api-key"] = headers.pop("Authorization").removeprefix("Bearer ")
        for header, variable in {"OpenAI-Organization": "OPENAI_ORG_ID", "OpenAI-Project": "OPENAI_PROJECT_ID"}.items():
            if self.address.hostname == "api.openai.com" and (value := os.environ.get(variable, "").strip()):
                headers[header] = value  # they decide which account pays
        return headers


def check_service(address: str, flag: str) -> None:
    """Raise UserError unless the server, or the proxy on the way to it, accepts connections."""
    if proxy := proxy_for(urlsplit(address)):
        check_reachable(f"http://{proxy.netloc.rpartition('@')[2]}", f"{flag}: HTTPS_PROXY")
    else:
        check_reachable(address, flag)
