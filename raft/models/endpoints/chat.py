"""A client for a server's ``/chat/completions``, used for judges, teachers and served models.

It reads replies as OpenAI, vLLM, SGLang, Ollama, llama.cpp and OpenRouter write them. The *fields* of a request are its
settings, such as ``temperature``: everything but the model, the messages and the tools.

Servers differ in what they accept, so the client *negotiates*: after a refusal, it sends the request again without the
field at fault, or with *translated* tools, whose names and schemas suit a strict service. A reply is *lost* if its
request fails although the server works.
"""

import json
import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from raft.core import text_files, token_usage
from raft.core.errors import UserError, brief
from raft.core.http_client import QUICK_RETRIES, UNPARSED, HttpClient, Refused, TimedOut, TransientError, Unanswered
from raft.core.terminal import warn_once
from raft.data.chat.thoughts import REASONING_KEYS
from raft.data.chat.tool_calls import UNREADABLE, Call, calls_in, with_calls
from raft.models.endpoints.hosted_services import ServiceTools

Messages = Sequence[Mapping[str, Any]]
NEUTRAL = {"top_p": 1.0, "top_k": 0, "min_p": 0.0, "repetition_penalty": 1.0}
"""Field values that change nothing. They are sent because local servers would otherwise apply their own defaults."""
# Patterns for a server's error text. The request exceeds the model's context:
_TOO_LONG = re.compile(r"(?i)context[ _](length|size|window)|max_model_len|max_\w*tokens\W* (is too large|exceeded)")
# The fault lies in the messages or in the model's output, so changing a field would not help:
_CONTENT_ERROR = re.compile(rf"{UNPARSED}|status 403|content_filter|content management policy")
# Errors that show a working model: some services return an error for a reply truncated at the token limit.
_ERROR_AFTER_OUTPUT = re.compile(rf"{UNPARSED}|failed_generation|output limit was reached")
_TOOL_ERROR = re.compile(r"(?i)tool|function|schema")
SENT_BACK = ("reasoning_details", *REASONING_KEYS)
"""Reasoning keys of an earlier answer. Some servers require them in the next request, and others refuse them."""
# An entry in the set of refused fields: the server accepts top_k, but wants -1 for "no limit", as SGLang does.
_TOP_K_ZERO = "top_k=0"
_TEST_MESSAGES = [{"role": "user", "content": "Hi"}]
_TEXT_SCHEMA = {"type": "object", "properties": {"text": {"type": "string"}}}
_TEST_TOOLS = [
    {"type": "function", "function": {"name": "note", "description": "Note it.", "parameters": _TEXT_SCHEMA}}
]
"""A simple tool for the short test request, because the server may be refusing only the row's own tools."""


# Values of finish_reason: a complete answer, a server's failure that is worth a retry, and a truncated answer. An
# unknown value counts as truncation too, with a warning.
FINISHED = ("stop", "tool_calls", "function_call", "eos", "eos_token", "end_turn", "stop_sequence", "tool_use")
FAILED = ("error", "abort", "insufficient_system_resource")
CUT_OFF = ("length", "max_tokens", "model_length", "content_filter", "refusal", "repetition")


@dataclass(frozen=True)
class Token:
    """A token of a reply, and the most likely tokens at its place, each with its log-probability."""

    text: str
    alternatives: list[tuple[str, float]]


@dataclass(frozen=True)
class Reply:
    """The answer of an endpoint.

    Attributes:
        text: the answer, followed by its tool calls.
        thoughts: reasoning that the server sent separately from the text.
        cut_off: the finish reason, if the text is not a finished answer.
        lost: the reason why the request gave no answer; None if it gave one.
        message: the raw message of the server; some servers want its IDs, reasoning and signatures back.
        tokens: the top log-probabilities per token, if the request asked for ``logprobs`` and the server sent them.
        model: the model name that the server reports.
        num_timeouts: the number of earlier attempts that timed out.
        is_refused: whether the reply is lost because the server rejected the request, maybe for one of its fields.
    """

    text: str = ""
    thoughts: str = ""
    cut_off: str | None = None
    lost: str | None = None
    num_prompt_tokens: int = 0
    message: Mapping[str, Any] = field(default_factory=dict)
    tokens: Sequence[Token] = ()
    num_completion_tokens: int = 0
    model: str = ""
    num_timeouts: int = 0
    is_refused: bool = False

    @property
    def calls(self) -> list[Call]:
        """The calls that the server's parser has found."""
        return _read_calls(self.message)


class ChatEndpoint:
    """Sends requests in the form that a server accepts, and counts their tokens.

    A field that the server refuses by name is not sent again. Tools are translated only once the server has refused
    them, so that a served model gets the prompt that it was trained on.

    After a failure, a short test request checks the server. If the server works, only that request fails. Only
    the test request waits for a server that is down, so a text that always fails does not hold up the run.

    Args:
        extra_body: the user's own fields. They override a request's fields, and are sent even if the server refuses
            them.
    """

    def __init__(self, client: HttpClient, model: str, extra_body: Mapping[str, Any] | None = None) -> None:
        self.extra_body = dict(extra_body or {})
        self.client, self.model, self.name = client, model, model.rstrip("/").rpartition("/")[2]
        self._has_worked = False  # whether the server has answered any request
        self._refused = set[str]()  # the fields and message keys that it has refused
        self._refused_tools = set[int]()  # the hash of each list of tools that needs translating
        token_usage.count(self.name)  # registers the model, with no tokens yet

    def reply(self, messages: Messages, fields: Mapping[str, Any], tools: Messages = ()) -> Reply:
        """Send a request. On failure, set ``Reply.lost``, or raise UserError if a short test request fails too."""
        failures: list[TransientError] = []
        # By default, there are two rounds: QUICK_RETRIES retries, and then one attempt with 0 retries, after the test
        # request has waited for the server. If the user has set the retries, there is one round, and None selects them.
        retry_limits = (QUICK_RETRIES, 0) if self.client.settings.retries is None else (None,)
        for retries in retry_limits:
            try:
                reply = self._negotiate(messages, fields, tools, retries, failures)
                return self._record_outcome(reply, failures)
            except (Refused, Unanswered) as error:
                failure = error
            # Test the server, unless it has only failed to parse the model's output, which shows that it works.
            if UNPARSED not in str(failure):
                self._require_server(failure, fields, tools)
            if isinstance(failure, Refused):  # a second round would be refused too
                break

        # Only this request fails, so return a lost reply.
        reason = str(failure).removeprefix(f"{self.client.flag}: ").rstrip(".")
        if isinstance(failure, Unanswered) and len(failures) > 1:
            reason = f"no response to POST /chat/completions after {len(failures)} attempts: {failures[-1]}"
        blames_fields = isinstance(failure, Refused) and bool(failure.body) and not _CONTENT_ERROR.search(reason)
        return self._record_outcome(Reply(lost=reason, is_refused=blames_fields), failures)

    def with_extra_body(self, fields: Mapping[str, Any]) -> dict[str, Any]:
        """Add the user's own fields. An object such as ``chat_template_kwargs`` keeps its other keys."""
        merged = dict(fields)
        for name, value in self.extra_body.items():
            are_objects = isinstance(value, Mapping) and isinstance(fields.get(name), Mapping)
            merged[name] = {**fields[name], **value} if are_objects else value
        return merged

    def _record_outcome(self, reply: Reply, failures: Sequence[TransientError]) -> Reply:
        token_usage.count(self.name, lost=int(bool(reply.lost)))
        if reply.cut_off not in (None, *CUT_OFF):
            warn_once(f"{self.client.flag}: responses with the unknown finish_reason {reply.cut_off} count as cut off")
        return replace(reply, num_timeouts=sum(isinstance(failure, TimedOut) for failure in failures))

    def _require_server(self, error: UserError, fields: Mapping[str, Any], tools: Messages) -> None:
        """Send a short test request, and raise ``error`` if the server refuses that too."""
        test_fields = {**fields, "max_tokens": 16}
        test_fields.pop("continue_final_message", None)
        try:
            # retries=None uses the client's setting, which may wait for the server. The failures, [], are not kept.
            self._negotiate(_TEST_MESSAGES, test_fields, _TEST_TOOLS if tools else (), None, [])
        except Unanswered:
            raise  # its message says how long the run has waited
        except UserError as test_error:
            if not _ERROR_AFTER_OUTPUT.search(getattr(test_error, "body", "") or str(test_error)):
                raise error from test_error

    def _negotiate(
        self,
        messages: Messages,
        fields: Mapping[str, Any],
        tools: Messages,
        retries: int | None,
        failures: list[TransientError],
    ) -> Reply:
        """Send a request; while the server refuses it, translate its tools, or omit the field that is to blame.

        Args:
            retries: attempts after a transient failure; None: the client's setting.
            failures: receives the error of each attempt that is retried.
        """
        tools_hash = hash(json.dumps([*tools]))
        translated = ServiceTools(messages, tools) if tools_hash in self._refused_tools else None
        user_fields = {name: value for name, value in self.with_extra_body(fields).items() if name in self.extra_body}
        draft = _Draft(
            messages,
            tools,
            fields={name: value for name, value in fields.items() if name not in user_fields},
            translated=translated,
            is_server_untried=not self._has_worked,
            refused=set(self._refused),  # a copy, which is stored only if the request succeeds
        )
        while True:
            request = {"model": self.model, **draft.body(), **user_fields}
            try:
                reply = self._send(request, draft.fields.get("max_tokens"), retries, failures, draft.translated)
                break
            except Refused as error:
                is_revised = draft.revise(error, were_tools_refused=tools_hash in self._refused_tools)
                if not is_revised:
                    raise
        self._remember_refusals(draft.fields, draft.refused, tools_hash if draft.translated else None)
        return reply

    def _remember_refusals(self, fields: Mapping[str, Any], refused: set[str], tools_hash: int | None) -> None:
        """Keep what a successful request had to change for later requests, and warn of the changes that matter.

        Args:
            tools_hash: identifies the request's tools, if they were translated.
        """
        if tools_hash is not None:
            self._refused_tools.add(tools_hash)
            warn_once(
                f"{self.client.flag}: the endpoint refuses the names or types of some tools, so they are translated"
            )
        self._refused = self._refused | refused
        self._has_worked = True
        omitted = refused - {"max_tokens"}  # a refused max_tokens is sent as max_completion_tokens
        if dropped := [name for name in fields if name in omitted and not _is_neutral(name, fields)]:
            warn_once(f"{self.client.flag}: the endpoint refuses {', '.join(sorted(dropped))}, so that is not sent")

    def _send(
        self,
        request: Mapping[str, Any],
        max_tokens: int | None,
        retries: int | None,
        failures: list[TransientError],
        translated: ServiceTools | None,
    ) -> Reply:
        """Send one request, with retries. A malformed reply, or one that reports an error, counts as a failure."""
        replies = []

        def check(data: bytes) -> None:
            """Parse a reply with status 200 into ``replies``, or raise the error that it reports."""
            try:
                body = text_files.parse_json(data, "")
                token_usage.count(self.name, requests=1, **_usage_in(body))
                if not (error := _error_in(body)):
                    replies.append(_read_reply(translated.restored(body) if translated else body, max_tokens))
                    return
            except (UserError, LookupError, TypeError, AttributeError, ValueError) as cause:
                raise TransientError(f"expected a chat completion, got {data[:100]!r}") from cause
            code = str(error.get("code") if isinstance(error, dict) else "")
            if not re.fullmatch(r"[45]\d\d", code):  # not an HTTP status such as 429 or 503
                raise TransientError(f"its reply reports {brief(error, 300)}")
            error_body = json.dumps(error).encode()
            raise self.client.error_for_status("POST /chat/completions", int(code), "in its reply", error_body)

        def record_failure(failure: TransientError) -> None:
            failures.append(failure)
            if isinstance(failure, TimedOut):
                token_usage.count(self.name, requests=1, timed_out=1)
                warn_once(f"{self.client.flag}: a request timed out, and may be billed all the same", in_trials=True)

        payload = json.dumps(request).encode()
        self.client.request(
            "POST", "/chat/completions", payload, check=check, retries=retries, on_failure=record_failure
        )
        return replies[0]


@dataclass
class _Draft:
    """A request during negotiation, with the changes that the server's refusals have led to so far.

    Attributes:
        fields: the request's fields, without the user's own.
        translated: replaces ``messages`` and ``tools``, unless it is None.
        is_server_untried: whether no request has succeeded yet.
        refused: the fields and message keys to omit.
    """

    messages: Messages
    tools: Messages
    fields: dict[str, Any]
    translated: ServiceTools | None
    is_server_untried: bool
    refused: set[str]

    def body(self) -> dict[str, Any]:
        """Build the request's tools, messages and fields, without what the server has refused."""
        tools = self.translated.tools if self.translated else self.tools
        tools_field = {"tools": [*tools]} if tools else {}
        return {**tools_field, "messages": self._sent_messages(), **_without_refused(self.fields, self.refused)}

    def revise(self, error: Refused, *, were_tools_refused: bool) -> bool:
        """Change one thing after a refusal. Return False if no change can help.

        Args:
            were_tools_refused: whether another request has shown that these tools need translating.
        """
        if _CONTENT_ERROR.search(str(error)) or _ERROR_AFTER_OUTPUT.search(error.body):  # such as a content filter
            return False
        if _TOO_LONG.search(error.body):  # without max_tokens, the reply may fill the remaining context
            dropped_limit = self.fields.pop("max_tokens", None)
            return dropped_limit is not None

        sent_fields = _without_refused(self.fields, self.refused)
        to_drop = _fields_to_drop(sent_fields, self._sent_messages(), error.body, is_untried=self.is_server_untried)
        blamed_fields = to_drop - self.refused
        # Try the tools first: a complaint about a tool may name an argument such as temperature, which is also a field.
        may_blame_tools = _TOOL_ERROR.search(error.body) or not blamed_fields
        if may_blame_tools and not self.translated:
            translation = ServiceTools(self.messages, self.tools)
            if translation.differs:
                self.translated = translation
                return True
        if not blamed_fields:
            return False
        self.refused |= blamed_fields
        if not were_tools_refused:  # the field may have been the only fault, so try the original tools again
            self.translated = None
        return True

    def _sent_messages(self) -> Messages:
        messages = self.translated.messages if self.translated else self.messages
        return [{key: value for key, value in message.items() if key not in self.refused} for message in messages]


def _fields_to_drop(
    sent_fields: Mapping[str, Any], messages: Messages, error_text: str, *, is_untried: bool
) -> set[str]:
    """Choose the fields to drop: the least important of the fields that the server's error names.

    Neutral fields go first, and ``temperature`` goes last. If the error names temperature=0.7 and top_p=1.0, the result
    is {"top_p"}.

    Args:
        is_untried: whether no request has succeeded yet. An error that names no field then drops all neutral fields.
    """
    candidates = {*sent_fields, *(key for message in messages for key in message if key in SENT_BACK)}
    named = {name for name in candidates if re.search(rf"\b{name}\b", error_text)}
    if "response_format" in sent_fields and re.search(r"(?i)json.schema|structured.output|json mode", error_text):
        named.add("response_format")
    if "top_k" in named and sent_fields["top_k"] == 0 and "-1" in error_text:
        return {_TOP_K_ZERO}
    neutral = {name for name in sent_fields if _is_neutral(name, sent_fields)}
    if not named:
        return neutral if is_untried else set()
    if named_neutral := named & neutral:  # dropping these changes least
        return named_neutral
    all_but_temperature = named - {"temperature"}
    return all_but_temperature or named


def _is_neutral(name: str, fields: Mapping[str, Any]) -> bool:
    return name in NEUTRAL and (fields[name] == NEUTRAL[name] or (name, fields[name]) == ("top_k", -1))


def _without_refused(fields: Mapping[str, Any], refused: set[str]) -> dict[str, Any]:
    """Omit refused fields, or use the alternative form that some servers expect."""
    alternatives = {"top_k": -1} if _TOP_K_ZERO in refused and fields.get("top_k") == 0 else {}
    if "max_tokens" in refused and "max_tokens" in fields:  # OpenAI's reasoning models
        alternatives["max_completion_tokens"] = fields["max_tokens"]
    return {name: value for name, value in {**fields, **alternatives}.items() if name not in refused}


def _error_in(body: Any) -> Any:
    """Return the error that a reply with status 200 reports, or None."""
    choice = body["choices"][0] if body.get("choices") else {}
    reason = str(choice.get("finish_reason")).lower()
    if error := body.get("error") or choice.get("error"):
        return error
    if body.get("object") == "error":
        return body
    return f"finish_reason {reason}" if reason in FAILED else None


def _read_reply(body: Any, max_tokens: int | None) -> Reply:
    """Read a reply without an error; raises LookupError, TypeError, AttributeError or ValueError if it is malformed."""
    choice, usage = body["choices"][0], _usage_in(body)
    message: Any = choice.get("message")
    reason: str = str(choice.get("finish_reason") or "").lower()
    counts: dict[str, Any] = {f"num_{name}": int(usage.get(name, 0)) for name in ("prompt_tokens", "completion_tokens")}
    if not message and reason in CUT_OFF:  # Azure's filter, and Gemini's reasoning that has used up the tokens
        return Reply(cut_off=reason, **counts)
    calls = _read_calls(message)
    thoughts = next((text for text in map(message.get, REASONING_KEYS) if isinstance(text, str) and text), "")
    may_be_empty = any([calls, thoughts, reason in CUT_OFF, message.get("refusal")])
    content = message.get("content") if may_be_empty else message["content"]  # a KeyError means malformed
    text = with_calls(_text(content, "text"), calls)
    if not text and message.get("refusal"):
        return Reply(lost=f"the model refused: {str(message['refusal'])[:200]!r}")
    reason = reason or _guess_finish_reason(usage.get("completion_tokens"), max_tokens)
    thoughts += _text(content, "thinking") if isinstance(content, list) else ""
    cut_off = None if reason in FINISHED else reason
    model, tokens = str(body.get("model") or ""), _tokens_in(choice)
    return Reply(text, thoughts, cut_off, message=message, tokens=tokens, model=model, **counts)


def _guess_finish_reason(num_generated: float | None, max_tokens: int | None) -> str:
    """Infer a missing finish reason from the number of tokens that the server reports."""
    if num_generated is None:
        return "stop"
    if num_generated == 0:  # Ollama reports no reason when it stops a repetitive text
        return "length"
    return "length" if max_tokens and num_generated >= max_tokens else "stop"


def _read_calls(message: Mapping[str, Any]) -> list[Call]:
    """Read the calls of a reply. A call without a name is the model's fault, so another request would not help."""
    calls, raw_calls = [], message.get("tool_calls") or message.get("function_call") or []
    for call in raw_calls if isinstance(raw_calls, list) else [raw_calls]:
        try:
            calls += calls_in(call)
        except ValueError:
            calls.append(Call(UNREADABLE, {}))
    return calls


def _tokens_in(choice: Any) -> list[Token]:
    logprobs = choice.get("logprobs")
    entries = logprobs.get("content") if isinstance(logprobs, dict) else None
    tokens = []
    for entry in entries or ():
        top = [item for item in entry.get("top_logprobs") or () if item.get("logprob") is not None]
        alternatives = [(str(item["token"]), min(float(item["logprob"]), 0)) for item in top]
        tokens.append(Token(str(entry["token"]), alternatives))
    return tokens


def _usage_in(body: Any) -> dict[str, float]:
    """Return the tokens and the cost that a reply reports. Reasoning tokens are among the completion tokens."""
    usage = body.get("usage") if isinstance(body, dict) else None
    if not isinstance(usage, dict):
        return {}
    details = usage.get("completion_tokens_details")
    names = ("prompt_tokens", "completion_tokens", "reasoning_tokens", "total_tokens", "cost")
    reported = {name: usage.get(name) for name in names}
    if isinstance(details, dict) and details.get("reasoning_tokens"):
        reported["reasoning_tokens"] = details["reasoning_tokens"]
    valid = {name: n for name, n in reported.items() if isinstance(n, int | float) and 0 <= n < 1e12}  # not nonsense
    # Gemini counts its thoughts only in the total: total 100, prompt 10 and completion 20 mean 70 hidden tokens.
    # Without prompt_tokens, num_hidden is -inf, and nothing is added.
    num_total = valid.pop("total_tokens", 0)
    num_generated = num_total - valid.get("prompt_tokens", math.inf)
    if (num_hidden := num_generated - valid.get("completion_tokens", 0)) > 0:
        return valid | {"completion_tokens": num_generated, "reasoning_tokens": num_hidden}
    return valid


def _text(content: Any, kind: str) -> str:
    """Read a message's content, which is a string or a list of parts. Of a list, join the parts of one ``kind``.

    For [{"thinking": "Hm."}, {"text": "Yes."}], the kind "text" gives "Yes.", and "thinking" gives "Hm.".
    """
    if not isinstance(content, list):
        return "" if content is None else str(content)
    texts = []
    for part in content:
        if isinstance(part, dict):
            texts.append(_text(part.get(kind), "text"))
        elif part is None:
            raise TypeError("a part of the content is null")
        elif kind == "text":
            texts.append(_text(part, "text"))
    return "".join(texts)
