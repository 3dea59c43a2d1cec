"""Find the proxy for an address. Only HTTPS takes one, as a tunnel, so that a proxy never sees a key or a text."""

from __future__ import annotations

import base64
import http.client
from contextlib import suppress
from ipaddress import ip_address, ip_network
from urllib.parse import SplitResult, unquote, urlsplit
from urllib.request import getproxies_environment

from raft.core.terminal import warn_once


def is_loopback(host: str) -> bool:
    with suppress(ValueError):
        return ip_address(host).is_loopback or ip_address(host).is_unspecified
    return f".{host}".endswith(".localhost")


def is_local(host: str) -> bool:
    """Whether a host is this machine or seems to be in its private network."""
    with suppress(ValueError):
        return not ip_address(host).is_global
    return "." not in host or host.endswith((".localhost", ".local", ".internal", ".svc", ".lan"))


def proxy_for(address: SplitResult) -> SplitResult | None:
    """Follow ``HTTPS_PROXY`` and ``NO_PROXY``, in either case of letters. Warn of a proxy that cannot be used."""
    settings, host = getproxies_environment(), address.hostname or ""
    if address.scheme != "https" or is_loopback(host) or not (text := settings.get("https", "").strip()):
        return None
    exempt = settings.get("no", "").lower().replace(",", " ").split()
    if any(_covers(entry, host, address.port or 443) for entry in exempt):
        return None
    with suppress(ValueError):
        proxy = urlsplit(text if "://" in text else f"http://{text}")
        if proxy.scheme == "http" and proxy.hostname and proxy.port != 0:
            return proxy
    warn_once(  # without the value, which may have a password
        f"HTTPS_PROXY: got another form than http://[USER:PASSWORD@]HOST:PORT, so requests go directly to {host}, "
        f"without the proxy. Change it, or add {host} to NO_PROXY.",
        in_trials=True,
    )
    return None


def tunnel(proxy: SplitResult, address: SplitResult, timeout: float) -> http.client.HTTPSConnection:
    """Prepare a connection that is encrypted all the way to the server."""
    host, port = address.hostname or "", address.port or 443
    headers = {"Host": f"{host}:{port}"}
    if proxy.username:
        login = f"{unquote(proxy.username)}:{unquote(proxy.password or '')}"
        headers["Proxy-Authorization"] = f"Basic {base64.b64encode(login.encode()).decode()}"
    connection = http.client.HTTPSConnection(proxy.hostname or "", proxy.port or 80, timeout=timeout)
    connection.set_tunnel(host, port, headers)
    return connection


def _covers(entry: str, host: str, port: int) -> bool:
    with suppress(ValueError):
        return ip_address(host) in ip_network(entry.strip("[]"), strict=False)
    return entry == "*" or f".{host}".endswith("." + entry.lstrip("*.").removesuffix(f":{port}"))
