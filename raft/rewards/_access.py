"""Open the endpoint that ``llm:URL,model=NAME`` names, with the key that is meant for it."""

from __future__ import annotations

import os
from collections.abc import Iterable
from urllib.parse import urlsplit

from raft.core.errors import UserError
from raft.core.terminal import warn_once
from raft.endpoints._service import ServiceClient
from raft.endpoints._thrifty import ThriftyEndpoint
from raft.endpoints.http_client import RemoteSettings
from raft.rewards.remote.protocol import token_of_environment
from raft.rewards.spec import KEY_VARIABLE, RewardSpec

AZURE_VARIABLE = "AZURE_OPENAI_API_KEY"


def open_endpoint(spec: RewardSpec, settings: RemoteSettings, *, is_judge: bool) -> ThriftyEndpoint:
    client = ServiceClient(spec.target, settings, token=_key_of(spec), flag=spec.flag)
    endpoint = ThriftyEndpoint(client, spec.options["model"], spec.extra_body)
    endpoint.is_judge, endpoint.reuses = is_judge, {"true": True, "false": False}.get(spec.options.get("cache", ""))
    return endpoint


def check_keys(specs: Iterable[RewardSpec]) -> None:
    """Raise UserError for a key that is missing. Warn if one would reach several servers that have not all named it."""
    receivers: dict[str, list[RewardSpec]] = {}
    for spec in specs:
        if key := _key_of(spec):
            receivers.setdefault(key, []).append(spec)
    for shared in receivers.values():
        hosts = sorted({urlsplit(spec.target).netloc for spec in shared})
        if hosts[1:] and (unnamed := [spec for spec in shared if "key_variable" not in spec.options]):
            warn_once(
                f"the key in {_variable_of(unnamed[0])} goes to {' and '.join(hosts)}. If it is not meant for each of "
                "them, stop now, and add ,key_variable=NAME or ,key_variable=none to each endpoint."
            )


def _variable_of(spec: RewardSpec) -> str:
    address = urlsplit(spec.target)
    is_azure = address.query or (str(address.hostname).endswith(".azure.com") and not os.environ.get(KEY_VARIABLE))
    return spec.options.get("key_variable", AZURE_VARIABLE if is_azure else KEY_VARIABLE)


def _key_of(spec: RewardSpec) -> str | None:
    if (variable := _variable_of(spec)) == "none":
        return None
    key = token_of_environment(variable)
    if key is None and "key_variable" in spec.options:
        raise UserError(f"{spec.flag}: the environment variable {variable} is not set, expected a key in it.")
    if key is None and variable == AZURE_VARIABLE:
        warn_once(f"{spec.flag}: no key is sent. Set {variable}, or name another variable with key_variable.")
    return key
