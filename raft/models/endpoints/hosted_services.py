"""Handle the quirks of hosted model APIs: headers, hangs, quotas, and refused tool names and schemas.

:class:`ServiceClient` sends the requests. A *silence* is a time in which the server answers no request at all, and a
long one ends the run. After a failure, the caller sends a short *test request*, to see whether the server works.

:class:`ServiceTools` *translates* tools for a service that has refused them: it renames them, and simplifies their
schemas. That covers common refusals of OpenAI, Anthropic and Gemini, but not all: a nested ``$ref`` stays, for example.
"""

import json
import math
import os
import re
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any
from urllib.parse import unquote

from raft.core.errors import UserError
from raft.core.http_client import HttpClient, Refused, RemoteSettings
from raft.data.chat.json_schema import map_subschemas, resolved
from raft.data.expected_calls import with_json_types

TIMEOUT = 600.0  # seconds, as in OpenAI's client: a model may think for minutes
SHORT_REQUEST_SECONDS = 60.0  # a working server needs no longer for a short request
# Seconds of silence after which the run gives up on a judge: before its first answer, and after its first answer.
FIRST_SILENCE, LATER_SILENCE = 480.0, 840.0
_SHORT_WAIT = 120.0  # seconds; a Retry-After up to this is awaited even for a daily limit, as some refill gradually
_SECONDS_PER_DAY = 86400
# Patterns for the text of a reply with status 429, "too many requests".
_QUOTA_USED_UP = re.compile(rb"(?i)per.?day|daily|(insufficient|no) (balance|credit|funds)|credits? are depleted")
_RETRY_SOON = re.compile(rb"(?i)per min|try again in [\d.]+ ?m?s")


REPORTED_AFTER = 100.0  # seconds of silence after which the user gets a note
_MAX_NAME_LENGTH = 64
# Each match becomes "_": the tool "math.add" becomes "math_add", "3d" becomes "_3d", and an empty name becomes "_".
_INVALID_IN_TOOL_NAME = re.compile(r"[^\w-]|\A(?=[\d-]|\Z)", re.ASCII)
_INVALID_IN_ARGUMENT_NAME = re.compile(r"[^\w.-]|\A\Z", re.ASCII)
_INVALID_AT_TOP_LEVEL = ("$ref", "anyOf", "oneOf", "allOf", "not", "enum", "const")
_ARGUMENT_IN_REF = re.compile(r"(?<=\A#/properties/)[^/]*")  # "city" in the reference "#/properties/city/items"
_Objects = Sequence[Mapping[str, Any]]


class DefaultTimeout(RemoteSettings):
    """A marker for settings whose timeout the user has not set, so that the client may shorten it during a silence."""


class ServiceClient(HttpClient):
    """A client whose requests may cost money, even those that time out."""

    _repeats_timeouts = False  # skip the quick retries after a timeout, since each attempt may be billed

    def __init__(self, address: str, settings: RemoteSettings, *, token: str | None, flag: str) -> None:
        super().__init__(address, settings, token=token, flag=flag)
        self._silence = Silence()

    def error_for_status(
        self, request: str, code: int, reason: str, reply: bytes, retry_after: float | None = None
    ) -> Exception:
        """Refine status 429, which may mean a rate limit (retry), an oversized request or an exhausted quota."""
        error = super().error_for_status(request, code, reason, reply, retry_after)
        if code != 429 or isinstance(error, UserError):
            return error
        # A wait of a day may mean an oversized request or an exhausted quota. After Refused, ChatEndpoint sends its
        # test request, which fails only in the second case.
        if re.search(rb"(?i)request too large|retry after 86400", reply) or (retry_after or 0) >= _SECONDS_PER_DAY:
            return Refused(f"{self.flag}: the request exceeds a limit; a lower max_tokens may help ({error}).")
        refills_soon = retry_after <= _SHORT_WAIT if retry_after else _RETRY_SOON.search(reply)
        if _QUOTA_USED_UP.search(reply) and not refills_soon:
            return UserError(
                f"{self.flag}: the credit or today's quota is used up ({error}). Continue when it is back."
            )
        return error

    def _send_once(self, method: str, path: str, body: bytes | None, limit: int) -> bytes:
        with self._silence.watching(self._note_silence, SHORT_REQUEST_SECONDS):
            return super()._send_once(method, path, body, limit)

    def _timeout(self) -> float:
        """Shorten the default timeout, so that the run gives up on a hung server after the longest silence."""
        if not isinstance(self.settings, DefaultTimeout):
            return self.settings.timeout
        remaining = self._longest_silence() - self._silence.seconds
        if not self._silence.seconds:  # leave time for the test request, which tells a slow judge from a hung one
            remaining -= SHORT_REQUEST_SECONDS
        return min(self.settings.timeout, max(remaining, SHORT_REQUEST_SECONDS))

    def _hang_message(self) -> str | None:
        """Return the end of the error message if the server counts as hung; None to keep trying."""
        if not isinstance(self.settings, DefaultTimeout) or self._silence.seconds < self._longest_silence():
            return None
        minutes = self._silence.seconds / 60
        return f"for {minutes:.0f} minutes: the server hangs. If it is only slow, set --reward_timeout"

    def _longest_silence(self) -> float:
        """Return the seconds without any answer after which the server counts as hung."""
        if self.settings.retries is None:
            return LATER_SILENCE if self._has_answered else FIRST_SILENCE
        # Allow for every attempt of a request and of the short test request, but at least for one full timeout.
        all_attempts = (2 * self.settings.retries + 1) * SHORT_REQUEST_SECONDS
        return max(all_attempts, TIMEOUT + SHORT_REQUEST_SECONDS)

    def _headers(self, body: bytes | None) -> dict[str, str]:
        headers = super()._headers(body)
        # Only Azure's addresses have a query (?api-version=...). Azure wants an API key in the header api-key, but a
        # token of Entra ID as a bearer token. Such a token is a JWT, which has two dots.
        is_azure_key = self.token and self.address.query and self.token.count(".") != 2
        if is_azure_key:
            headers["api-key"] = headers.pop("Authorization").removeprefix("Bearer ")
        for header, variable in {"OpenAI-Organization": "OPENAI_ORG_ID", "OpenAI-Project": "OPENAI_PROJECT_ID"}.items():
            if self.address.hostname == "api.openai.com" and (value := os.environ.get(variable, "").strip()):
                headers[header] = value  # they decide which account pays
        return headers


class Silence:
    """A timer of how long a server has left all requests waiting. A slow server answers some, but a hung one none."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._last_sign_of_life = -math.inf
        self._since = math.inf  # when the silence began; infinite while there is none
        self._is_reported = False

    @property
    def seconds(self) -> float:
        """The duration of the silence so far; 0 until an attempt has hung."""
        return max(0.0, time.monotonic() - self._since)

    @contextmanager
    def watching(self, report: Callable[[float], None], quick: float) -> Iterator[None]:
        """Watch one attempt at a request.

        Args:
            report: gets the seconds so far, once for each long silence.
            quick: an attempt that fails in fewer seconds did not hang.
        """
        started, ended = time.monotonic(), threading.Event()
        threading.Thread(target=self._report_long_silence, args=(report, started, ended), daemon=True).start()
        has_hung = False
        try:
            yield
        except Exception:
            has_hung = time.monotonic() - started >= quick
            raise
        finally:
            ended.set()
            with self._lock:
                if has_hung:  # the silence began with this attempt or the last sign of life, unless it began earlier
                    self._since = min(self._since, max(started, self._last_sign_of_life))
                else:  # an answer or a quick failure ends the silence
                    self._last_sign_of_life = time.monotonic()
                    self._since, self._is_reported = math.inf, False

    def _report_long_silence(self, report: Callable[[float], None], started: float, ended: threading.Event) -> None:
        while not ended.wait(REPORTED_AFTER / 10):
            with self._lock:
                seconds = time.monotonic() - max(started, self._last_sign_of_life)
                if seconds >= REPORTED_AFTER and not self._is_reported:
                    self._is_reported = True
                    report(seconds)


class ServiceTools:
    """The tools and messages of one request, translated for a strict service.

    Attributes:
        differs: whether anything was translated.
    """

    def __init__(self, messages: _Objects, tools: _Objects) -> None:
        offered = {tool["function"]["name"]: tool["function"] for tool in tools}
        called = [call["function"]["name"] for message in messages for call in message.get("tool_calls") or ()]
        names = _allowed_names([*offered, *called], _INVALID_IN_TOOL_NAME)
        argument_names = {
            name: _allowed_names(resolved(tool.get("parameters")).properties, _INVALID_IN_ARGUMENT_NAME)
            for name, tool in offered.items()
        }
        # The reverse mappings, for the calls in a reply.
        self._names = _reversed(names)
        self._argument_names = {names[name]: _reversed(key_map) for name, key_map in argument_names.items()}
        self.tools = [
            {"type": "function", "function": _translate_tool(offered[name], names[name], argument_names[name])}
            for name in argument_names
        ]
        self.messages = [_with_calls_renamed(message, names, argument_names) for message in messages]
        self.differs = (self.tools, self.messages) != ([*tools], [*messages])

    def restored(self, body: Any) -> Any:
        """Give the calls in the body of a reply the names that the user's tools have."""
        choice = body["choices"][0]
        if not isinstance(choice.get("message"), dict):
            return body
        message = _with_calls_renamed(choice["message"], self._names, self._argument_names)
        return body | {"choices": [choice | {"message": message}]}


def _allowed_names(names: Iterable[str], forbidden: re.Pattern[str]) -> dict[str, str]:
    """Map each name to a unique name that the service accepts. Valid names stay unchanged."""
    sanitised = {name: forbidden.sub("_", name)[:_MAX_NAME_LENGTH] for name in names}
    assigned = {name: name for name, new in sanitised.items() if name == new}
    taken = {*assigned}
    for name, stem in sanitised.items():
        if name in assigned:
            continue
        new, number = stem, 1
        while new in taken:  # append _2, _3, ...
            number += 1
            new = f"{stem[: _MAX_NAME_LENGTH - len(str(number)) - 1]}_{number}"
        assigned[name] = new
        taken.add(new)
    return assigned


def _reversed(names: Mapping[str, str]) -> dict[str, str]:
    return {new: old for old, new in names.items()}


def _translate_tool(tool: Mapping[str, Any], name: str, argument_names: Mapping[str, str]) -> dict[str, Any]:
    """Rename a tool and its arguments, and make the top of its schema a plain object."""
    if "parameters" not in tool:
        return {**tool, "name": name}
    schema = resolved(tool["parameters"])
    top = {keyword: value for keyword, value in schema.items() if keyword not in _INVALID_AT_TOP_LEVEL}
    top |= {
        "type": "object",
        "properties": {argument_names[key]: dict(subschema) for key, subschema in schema.properties.items()},
    }
    # With anyOf or oneOf, keep only the top level's "required", since no single alternative is mandatory.
    required = top.get("required") if schema.keyword("anyOf") or schema.keyword("oneOf") else schema.required
    if required and isinstance(required, list):
        top["required"] = [argument_names.get(key, key) for key in dict.fromkeys(map(str, required))]
    others = {field: value for field, value in tool.items() if field != "strict"}  # strict needs additionalProperties
    return others | {"name": name, "parameters": _simplify_schema(with_json_types(top), argument_names)}


def _simplify_schema(schema: Any, argument_names: Mapping[str, str]) -> Any:
    """Rewrite the keywords that a service refuses, at any depth. A refused constraint moves to the description.

    Args:
        argument_names: the new names of the tool's arguments, to which a ``$ref`` may point.
    """

    def renamed(step: re.Match[str]) -> str:  # a JSON pointer writes "/" as "~1", and "~" as "~0"
        return argument_names.get(unquote(step[0]).replace("~1", "/").replace("~0", "~"), step[0])

    if not isinstance(schema, dict):
        return schema
    schema = map_subschemas(schema, lambda inner: _simplify_schema(inner, argument_names))
    if isinstance(schema.get("$ref"), str):
        schema["$ref"] = _ARGUMENT_IN_REF.sub(renamed, schema["$ref"])
    if "const" in schema:
        schema["enum"] = [schema.pop("const")]
    _move_constraints_to_description(schema)
    if not isinstance(schema.get("required", []), list):  # such as "required": true
        del schema["required"]
    if "array" in str(schema.get("type")) and not isinstance(schema.get("items"), dict):
        _use_one_schema_for_items(schema)
    if isinstance(schema.get("type"), list) and "anyOf" not in schema:
        _split_types(schema)
    return schema


def _move_constraints_to_description(schema: dict[str, Any]) -> None:
    """Remove ``additionalProperties``, and an enum such as [1, 2] that has other values than strings, in place.

    The description gets them as JSON, such as '{"enum": [1, 2]}', so that the model still reads them. A Boolean
    ``additionalProperties`` is only dropped.
    """
    constraints = {"additionalProperties": schema.pop("additionalProperties", None)}
    if isinstance(schema.get("enum"), list) and not all(isinstance(value, str) for value in schema["enum"]):
        constraints["enum"] = schema.pop("enum")
    if constraints := {keyword: value for keyword, value in constraints.items() if isinstance(value, dict | list)}:
        description = schema.get("description") or ""
        schema["description"] = f"{description} {json.dumps(constraints, ensure_ascii=False)}".lstrip()


def _use_one_schema_for_items(schema: dict[str, Any]) -> None:
    """Give an array one schema for all its items, in place: "prefixItems": [A, B] adds "items": {"anyOf": [A, B]}."""
    item_schemas = schema.get("prefixItems") or schema.get("items")
    schema["items"] = {"anyOf": item_schemas} if item_schemas and isinstance(item_schemas, list) else {}


def _split_types(schema: dict[str, Any]) -> None:
    """Turn a list of types into alternatives in place, each with the keywords that belong to its type.

    {"type": ["array", "null"], "items": A} becomes {"anyOf": [{"type": "array", "items": A}, {"type": "null"}]}.
    """
    keywords_by_type = {"array": ("items",), "object": ("properties", "required")}
    schema["anyOf"] = []
    for kind in schema.pop("type"):
        moved = {keyword: schema.pop(keyword) for keyword in keywords_by_type.get(kind, ()) if keyword in schema}
        schema["anyOf"].append({"type": kind, **moved})


def _with_calls_renamed(
    message: Mapping[str, Any], names: Mapping[str, str], argument_names: Mapping[str, Mapping[str, str]]
) -> Mapping[str, Any]:
    """Rename the calls of a message, and their arguments. Malformed calls stay unchanged."""

    def renamed(call: Any) -> Any:
        function = call.get("function") if isinstance(call, dict) else None
        if not (isinstance(function, dict) and isinstance(name := function.get("name"), str)):
            return call
        changes = {"name": names.get(name, name)}
        if "arguments" in function:
            changes["arguments"] = _with_arguments_renamed(function["arguments"], argument_names.get(name, {}))
        return call | {"function": function | changes}

    calls = message.get("tool_calls")
    return {**message, "tool_calls": [*map(renamed, calls)]} if isinstance(calls, list) else message


def _with_arguments_renamed(arguments: Any, argument_names: Mapping[str, str]) -> Any:
    """Rename the arguments of a call, which are an object or JSON text."""
    if isinstance(arguments, dict):
        return {argument_names.get(key, key): value for key, value in arguments.items()}
    with suppress(ValueError, TypeError, RecursionError):
        parsed = json.loads(arguments)
        if isinstance(parsed, dict) and any(argument_names.get(key, key) != key for key in parsed):
            return json.dumps(_with_arguments_renamed(parsed, argument_names), ensure_ascii=False)
    return arguments
