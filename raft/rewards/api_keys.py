"""Choose the API key for an endpoint (``llm:URL,model=NAME``), so that each key goes only to its own service.

The option ``key_variable`` names the environment variable with the key. Without it, the key comes from OpenAI's or
Azure's default variable, and is sent only if it evidently belongs to the endpoint.

A ``spec`` is one parsed ``llm:...`` value: ``spec.target`` is its URL, and ``spec.flag`` names it in errors.
"""

import os
from collections.abc import Iterable
from urllib.parse import urlsplit

from raft.core.errors import UserError
from raft.core.http_client import SHORTEST_SECRET, RemoteSettings, is_loopback, port_of
from raft.models.endpoints.answer_cache import CachedEndpoint
from raft.models.endpoints.hosted_services import ServiceClient
from raft.rewards.remote_scorer import read_token
from raft.rewards.spec import KEY_VARIABLE, RewardSpec

AZURE_VARIABLE = "AZURE_OPENAI_API_KEY"
# For each key variable, the variable from which OpenAI's own client reads the address of the service.
_ADDRESS_VARIABLES = {KEY_VARIABLE: "OPENAI_BASE_URL", AZURE_VARIABLE: "AZURE_OPENAI_ENDPOINT"}
_OPENAI_URL = "https://api.openai.com"
_AZURE_DOMAINS = (  # Azure's AI services only. Other Azure hosts, such as VMs and gateways, may be anyone's
    *(f".{service}.azure.{end}" for service in ("openai", "cognitiveservices") for end in ("com", "us", "cn")),
    ".services.ai.azure.com",
    ".api.cognitive.microsoft.com",
)


def open_endpoint(spec: RewardSpec, settings: RemoteSettings, *, is_judge: bool) -> CachedEndpoint:
    """Return a client for a language model, with its API key and its option ``cache``."""
    client = ServiceClient(spec.target, settings, token=_api_key(spec), flag=spec.flag)
    endpoint = CachedEndpoint(client, spec.options["model"], spec.extra_body)
    endpoint.is_judge = is_judge
    # Without the option, ``reuses`` is None: cached answers then serve only to resume an interrupted command.
    endpoint.reuses = {"true": True, "false": False}.get(spec.options.get("cache", ""))
    return endpoint


def check_keys(specs: Iterable[RewardSpec]) -> None:
    """Raise UserError if an API key is missing, or might be sent to a service that it does not belong to."""
    specs_by_key: dict[str, list[RewardSpec]] = {}
    for spec in specs:
        if key := _api_key(spec):
            specs_by_key.setdefault(key, []).append(spec)
    # A key that would go to several servers needs the stricter check.
    for key, key_specs in specs_by_key.items():
        if len({_origin(spec.target) for spec in key_specs}) > 1:
            for spec in key_specs:
                if not _may_receive_key(spec, key, is_only_recipient=False):
                    raise _key_mismatch_error(spec)


def _api_key(spec: RewardSpec) -> str | None:
    """Return the API key to send, or None. Raise UserError if a required key is missing or may be another service's."""
    variable = _key_variable(spec)
    if variable == "none":
        return None
    key = read_token(variable)
    if key is None and "key_variable" in spec.options:
        raise UserError(f"{spec.flag}: the environment variable {variable} is not set, expected a key in it.")
    if key is None and variable == AZURE_VARIABLE and _is_on_azure(spec):
        raise UserError(f"{spec.flag}: {variable} is not set. Set it, or add ,key_variable=NAME or ,key_variable=none.")
    if key and not _may_receive_key(spec, key, is_only_recipient=True):
        raise _key_mismatch_error(spec)
    return key


def _key_variable(spec: RewardSpec) -> str:
    """Return the environment variable that holds the key: the option ``key_variable``, or else Azure's or OpenAI's.

    Azure's is for a URL with a query (``?api-version=``), and for an Azure host that ``OPENAI_BASE_URL`` does not name.
    """
    is_azure = urlsplit(spec.target).query or (_is_on_azure(spec) and not _owns_key(spec, KEY_VARIABLE))
    return spec.options.get("key_variable", AZURE_VARIABLE if is_azure else KEY_VARIABLE)


def _may_receive_key(spec: RewardSpec, key: str, *, is_only_recipient: bool) -> bool:
    """Whether it is safe to send a key to an endpoint.

    1. Safe: the user has named the key's variable, the key is a placeholder, or the endpoint is the key's own service.
    2. Unsafe: another server of the command would also get the key (``is_only_recipient`` is false), or a variable
       such as ``OPENAI_BASE_URL`` assigns the key to another address.
    3. Otherwise, safe only for a server on this machine, and for Azure's key on an Azure host.
    """
    variable = _key_variable(spec)
    is_placeholder = len(key) < SHORTEST_SECRET  # such as "EMPTY"
    if "key_variable" in spec.options or is_placeholder or _owns_key(spec, variable):
        return True
    if not is_only_recipient or os.environ.get(_ADDRESS_VARIABLES[variable]):
        return False
    return is_loopback(urlsplit(spec.target).hostname or "") or (variable == AZURE_VARIABLE and _is_on_azure(spec))


def _owns_key(spec: RewardSpec, variable: str) -> bool:
    """Whether the endpoint is the key's own service: for OpenAI's key, ``OPENAI_BASE_URL`` or else api.openai.com."""
    default_address = _OPENAI_URL if variable == KEY_VARIABLE else ""
    address = os.environ.get(_ADDRESS_VARIABLES[variable]) or default_address
    try:
        return _origin(address) == _origin(spec.target)
    except ValueError:  # the variable holds an invalid URL
        return False


def _is_on_azure(spec: RewardSpec) -> bool:
    parts = urlsplit(spec.target)
    return parts.scheme == "https" and str(parts.hostname).endswith(_AZURE_DOMAINS)


def _origin(address: str) -> tuple[str, str | None, int]:
    parts = urlsplit(address.strip())
    return parts.scheme, parts.hostname, port_of(parts)


def _key_mismatch_error(spec: RewardSpec) -> UserError:
    variable, host = _key_variable(spec), urlsplit(spec.target).netloc
    return UserError(
        f"{spec.flag}: the key in {variable} may belong to another service than {host}. Add ,key_variable=NAME with "
        f"the variable of its key, or ,key_variable=none. If the key is its own, you can also set "
        f"{_ADDRESS_VARIABLES[variable]} to its address."
    )
