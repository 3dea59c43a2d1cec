"""The base class of LLM judges: it fills a prompt, sends it to a language model, and finds the verdict in the reply.

A reply may have thoughts, drafts and quotations besides its verdict. ``after_thoughts`` removes the thoughts,
``prominence`` rates how clearly each remaining number or ranking is marked as the verdict, and ``conclusion`` chooses.

The *verdict* is the judge's own rating, ranking or yes or no. The *response* is the text being judged, the *question*
is the filled prompt, and the *reply* is what the judge writes.
"""

import json
import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from raft.core.errors import UserError
from raft.core.http_client import RemoteSettings
from raft.core.text_files import decode
from raft.data.chat.thoughts import (
    END_THINK,
    THINK,
    read,
    split_at_lone_closing_tag,
    split_thoughts,
    starts_with_thoughts,
    with_escaped_marks,
    without_header,
)
from raft.data.chat.tool_calls import calls_in
from raft.functional.words import composed
from raft.models.endpoints.answer_cache import AT_THE_LIMIT
from raft.models.endpoints.chat import Reply
from raft.rewards.api_keys import open_endpoint
from raft.rewards.batches import score_in_batches
from raft.rewards.source import Candidate, EarlyScoring, NoScore, RewardSource, Scores
from raft.rewards.spec import RewardSpec

MAX_TOKENS = 4096  # of a reply, reasoning included
MAX_EXPLANATION_LENGTH = 4000  # characters that the records keep
EXAMPLE = Candidate.from_text("2 + 2 = 4.", question="What is 2 + 2?")
MENTION, IN_SENTENCE, OPENS_SENTENCE, FINAL = range(4)
"""The levels of prominence, weakest first: "a score of 7", "my score: 7", "Score: 7" and "Final score: 7"."""

_PLACEHOLDER = re.compile(r"\{(\w+)\}")
_TEMPLATE_TAGS = ("response", "responses", "conversation", "criteria", "turn")
# The first character of <|im_end|>, <end_of_turn>, </s>, [INST] and the like. Servers tokenise these as control tokens,
# which would let a response end the turn and answer in the judge's place.
_CONTROL_TOKEN = (
    r"<(?=[|\uff5c]|\w+\|>|(?:start|end)_of_turn>|/?(?:s|bos|eos|think)>)|\[(?=/?(?:INST|SYSTEM_PROMPT|THINK)\])"
)
# The tags in which Bedrock and Gemma return thoughts, if an answer follows them.
_SERVER_THOUGHTS = re.compile(r"(?s)\s*(?:<(reasoning|thought)>.*</\1>|<unused94>.*<unused95>)(?=\s*\S)")
# A text that ends with "Final", "my overall" or "the total", but not with "its total".
_ENDS_WITH_FINAL = re.compile(r"(?i)(?:(?<!\w )|\b(?:my|the|an?) )\b(?:final|overall|total)[^\w.!?]+\Z")
# A text that has no word after its last sentence or line.
_ENDS_BETWEEN_SENTENCES = re.compile(r"(?:[.!?\n\u3002]|\A)[^\w.!?\n]*\Z")
_MAX_LOOKBEHIND = 40  # characters


class Judge(RewardSource, ABC):
    """A reward source that queries a language model over HTTP. Each subclass has its own prompt and reply format.

    Args:
        prompt: the template, unless the option ``prompt`` names a file. It must have ``spec.placeholders``, and may
            also use ``{prompt}`` and prompt columns.
    """

    def __init__(self, spec: RewardSpec, settings: RemoteSettings, prompt: str) -> None:
        self.settings, self.flag = settings, spec.flag
        self.is_paid = self.is_independent = True
        self.early_scoring = EarlyScoring(batch_size=1, num_threads=settings.requests)
        self._request_fields: dict[str, Any] = {"max_tokens": int(spec.options.get("max_tokens", MAX_TOKENS))}
        temperature = spec.options.get("temperature", "0")
        if temperature != "none":
            self._request_fields["temperature"] = float(temperature)
        self._user_set_max_tokens = "max_tokens" in spec.options or "max_completion_tokens" in spec.extra_body
        self._wants_json = spec.options.get("format", "json") == "json"
        self._is_checking = False  # true during check(), whose requests are neither cached nor repeated

        file, placeholders = spec.options.get("prompt"), spec.placeholders
        self.prompt = read_text(file, self.flag) if file else prompt
        for name in placeholders:
            if f"{{{name}}}" not in self.prompt:
                raise UserError(f"{self.flag}: {file} does not contain {{{name}}}; add it at the place of the {name}.")
        hint = f"named in {file}, where {{prompt}} is the conversation"
        self.needs = {name: hint for name in _PLACEHOLDER.findall(self.prompt) if name not in ("prompt", *placeholders)}
        self._endpoint = open_endpoint(spec, settings, is_judge=True)

    def check(self) -> None:
        """Judge an example; raise UserError if the server, the key, the model or the prompt does not work."""
        self._is_checking = True
        result = self._score_example()
        if isinstance(result, NoScore):  # the server may not support JSON schemas
            self._wants_json = False
            result = self._score_example()
        self._is_checking = False
        if isinstance(result, NoScore):
            raise UserError(f"{self.flag}: {result.reason} for an example: {result.detail}.")

    def score(self, candidates: Sequence[Candidate], *, name: str, progress: str | None = "scoring") -> Scores:
        return score_in_batches(
            candidates, self.score_batch, name=name, batch_size=1, num_threads=self.settings.requests, progress=progress
        )

    @abstractmethod
    def score_batch(self, batch: Sequence[Candidate]) -> Scores:
        """Judge each response in a separate request; raise UserError if the server does not work."""

    def _score_example(self) -> float | NoScore:
        return self.score_batch([EXAMPLE])[0]

    def _ask[T](
        self,
        question: str,
        schema_name: str,
        properties: Mapping[str, Any],
        parse: Callable[[str], T | NoScore],
        reminder: str,
    ) -> T | NoScore:
        """Query the judge and parse its reply. If the server supports schemas, the reply is JSON with ``properties``.

        Args:
            reminder: restates the reply format. It is appended for a retry after an empty, incomplete or unclear reply.
        """
        schema = {"name": schema_name, "strict": True, "schema": object_schema(properties)}
        format_fields = {"response_format": {"type": "json_schema", "json_schema": schema}} if self._wants_json else {}

        def parse_reply(reply: Reply) -> T | NoScore:
            return _request_failure(reply) or parse(reply.text)

        def is_cacheable(reply: Reply) -> bool:
            """Whether to cache the reply to the first request, even an unclear one: not if the server cut it short."""
            return not reply.cut_off or reply.num_completion_tokens >= self._request_fields["max_tokens"]

        def is_usable(reply: Reply) -> bool:
            """Whether a reply has a verdict. The reply to the retry is cached only if it has one."""
            return not isinstance(parse_reply(reply), NoScore)

        usual_tokens = None if self._user_set_max_tokens else _estimate_reply_tokens(properties)
        reply = self._send(question, format_fields, is_cacheable, usual_tokens)
        # Retry once with the reminder. That cannot help if the endpoint refused the request (``lost``) or cut it off.
        if not (is_usable(reply) or reply.lost or reply.cut_off or self._is_checking):
            if not reply.text.strip():  # some servers answer a schema with nothing
                format_fields = {}
            reply = self._send(f"{question}\n\n{reminder}", format_fields, is_usable, usual_tokens)
        return parse_reply(reply)

    def _send(
        self,
        question: str,
        extra_fields: Mapping[str, Any],
        is_cacheable: Callable[[Reply], bool],
        usual_tokens: int | None = None,
    ) -> Reply:
        """Send one request, or take its reply from the cache.

        Args:
            usual_tokens: a lower token limit to try first; a reply that reaches it is requested again with
                ``max_tokens``. None: use ``max_tokens`` at once.
        """
        messages = [{"role": "user", "content": question}]
        fields = {**self._request_fields, **extra_fields}
        if self._is_checking:
            return self._endpoint.reply(messages, fields)
        return self._endpoint.answer(messages, fields, is_usable=is_cacheable, usual_tokens=usual_tokens)


def _estimate_reply_tokens(properties: Mapping[str, Any]) -> int:
    """Estimate the tokens of a JSON reply generously: 10 per field, and one per two characters of its text."""
    return sum(
        _estimate_reply_tokens(schema["properties"]) if "properties" in schema else 10 + schema.get("maxLength", 0) // 2
        for schema in properties.values()
    )


def _request_failure(reply: Reply) -> NoScore | None:
    """Explain a reply that was refused, truncated or empty. Return None for any other reply."""
    if reply.lost:
        return NoScore("was refused by the endpoint", reply.lost)
    if reply.cut_off:
        detail = f"finish_reason {reply.cut_off}"
        if reply.cut_off in AT_THE_LIMIT:
            detail += "; the option max_tokens sets the length"
        if reply.text:
            detail += f". The reply ends with {reply.text[-100:]!r}"
        return NoScore("was cut off", detail)
    if not reply.text.strip():
        return NoScore("gave no score", "the reply is empty; try the option format=text")
    return None


def read_text(file: str, flag: str) -> str:
    """Read a prompt or a rubric; raise UserError if it is not text."""
    try:
        return decode(Path(file).read_bytes())
    except UnicodeDecodeError as error:
        raise UserError(f"{flag}: {file} is not UTF-8 text (byte {error.start}).") from None


def object_schema(properties: Mapping[str, Any]) -> dict[str, Any]:
    """Return the JSON schema of an object that has all of these properties and no others."""
    return {"type": "object", "properties": {**properties}, "required": [*properties], "additionalProperties": False}


def escape_markup(text: str, prompt: str) -> str:
    """Escape control tokens, and the tags that the judge's ``prompt`` uses, in a text to be inserted into it."""
    tags_in_prompt = re.findall(r"</([\w-]+)>", prompt)
    any_tag = "|".join({*_TEMPLATE_TAGS, *map(re.escape, tags_in_prompt)})
    tag_start = rf"(?i:<(?=[\s/]*(?:{any_tag})(?![\w-])))"  # the "<" of <response> or </ Response>
    escaped = re.sub(f"{_CONTROL_TOKEN}|{tag_start}", lambda match: "&lt;" if match[0] == "<" else "&#91;", text)
    return with_escaped_marks(escaped)  # also the markers with which models delimit their thoughts


def fill_prompt(prompt: str, candidate: Candidate, **texts: str) -> str:
    """Fill a template with ``texts``, the conversation and columns such as {answer}. Other braces stay unchanged."""
    conversation = "\n\n".join(f"{message['role']}: {message['content']}" for message in candidate.messages)
    values = dict(candidate.extra) | {"prompt": escape_markup(conversation, prompt)} | texts
    return _PLACEHOLDER.sub(lambda match: str(values.get(match[1], match[0])), prompt)


def format_response(candidate: Candidate, prompt: str) -> str:
    """Format a response for a judge, without thoughts. If it uses tools, include all calls, results and answers."""
    # A single response with tool calls (``called``) is formatted like an episode of one turn.
    turns = [candidate.called.as_json()] if candidate.called else candidate.turns
    if not any(turn.get("tool_calls") or turn["role"] != "assistant" for turn in turns):
        return escape_markup(candidate.reading.answer or "", prompt)
    parts = []
    for turn in turns:
        text = read(turn["content"]).answer if turn["role"] == "assistant" else turn["content"]
        if text:
            parts.append((turn["role"], text))
        parts += [("call", json.dumps(vars(call), ensure_ascii=False)) for call in calls_in(turn.get("tool_calls", []))]
    return "\n".join(f'<turn kind="{kind}">{escape_markup(text, prompt)}</turn>' for kind, text in parts)


def unused_word(word: str, texts: Iterable[str], ending: str = "") -> str:
    """Append X to ``word`` until no text contains it: "Grade" may become "GradeX".

    If a judge's reply then has that word, it is the judge's own, and not a quotation from the texts.

    Args:
        ending: a regular expression that must follow the word. With one for a digit, "R1" counts, but "Rome" does not.
    """
    text = composed(" ".join(texts))
    while re.search(rf"(?i)(?<![a-z0-9]){word}{ending}", text):
        word += "X"
    return word


def unused_labels(letter: str, num_labels: int, texts: Iterable[str]) -> list[str]:
    """Return labels such as C1, C2 that no text contains."""
    prefix = unused_word(letter, texts, r"\d")
    return [f"{prefix}{number}" for number in range(1, num_labels + 1)]


def json_fields(reply: str) -> dict[str, Any]:
    """Parse a reply that is a JSON object, also in a Markdown code block; empty for any other reply."""
    with suppress(ValueError, RecursionError):
        value = json.loads(re.sub(r"\A```(?:json)?|```\Z", "", reply.strip()))
        return value if isinstance(value, dict) else {}
    return {}


def after_thoughts(reply: str) -> str:
    """Return a judge's reply without its thoughts, since draft verdicts in them must not count.

    "<think>Score: 3?</think> Score: 7" gives " Score: 7". A judge often merely mentions a tag, when it discusses the
    response. So ``<think>`` between backticks is plain text, and other markup counts only around the reply's start.
    """
    if json_fields(reply):
        return reply

    text = _without_other_markup(reply)
    after_last_closing_tag = _split_at_tag(END_THINK, text)[-1]
    answer = _split_at_tag(THINK, after_last_closing_tag)[0]  # thoughts that never end are not an answer
    return re.sub(r"(?s)\A\s*<response>(.*)</response>\s*\Z", r"\1", answer)  # Granite wraps its answer


def _without_other_markup(reply: str) -> str:
    """Remove the thoughts at the start of a reply, if they are in markup other than ``<think>``."""
    if thoughts := _SERVER_THOUGHTS.match(reply):  # "<reasoning>...</reasoning> Score: 7"
        return reply[thoughts.end() :]
    if reply.lstrip().startswith("<|"):  # a header, such as "<|channel|>final<|message|>"
        if (answer := without_header(reply)) != reply:
            return answer
        return read(reply).answer or ""
    if reply.lstrip().startswith(THINK):  # the caller removes these thoughts
        return reply

    # The reply starts with another model's opening tag, or has only a closing tag because the prompt had the opening.
    split = split_thoughts(reply) if starts_with_thoughts(reply) else split_at_lone_closing_tag(reply)
    if not split:
        return reply
    opening_tag, after_closing_tag = split.tags[0], split.rest or ""
    if not opening_tag and not after_closing_tag.strip():  # a lone closing tag at the very end is only a mention
        return reply
    return without_header(after_closing_tag)


def _split_at_tag(tag: str, text: str) -> list[str]:
    """Split a text wherever a tag is not enclosed in backticks."""
    return re.split(f"(?<!`){tag}|{tag}(?!`)", text)


def explanation_in(reply: str, criteria_by_label: Mapping[str, str] | None = None) -> str:
    """Extract the judge's explanation, for the records and the report page.

    It is the ``reason`` of each criterion, or else the top-level ``reason``, or else the reply without its thoughts.
    """
    answer = after_thoughts(reply)
    fields = json_fields(answer)
    lines = []
    for label, criterion in (criteria_by_label or {}).items():
        verdict = fields.get(label)
        if isinstance(verdict, dict) and "reason" in verdict:
            lines.append(f"{criterion[:80]} \N{EM DASH} {verdict['reason']}")
    text = str("\n".join(lines) or fields.get("reason", answer)).strip()
    text = text.encode(errors="replace").decode()  # JSON can hold half of a surrogate pair, which files cannot
    if len(text) > MAX_EXPLANATION_LENGTH:
        return text[:MAX_EXPLANATION_LENGTH] + "\N{HORIZONTAL ELLIPSIS}"
    return text


def prominence(label: re.Match[str]) -> int:
    """Rate a label by its place: IN_SENTENCE ("my score"), OPENS_SENTENCE ("Score"), FINAL ("Final score")."""
    start, end = max(0, label.start() - _MAX_LOOKBEHIND), label.start()
    if _ENDS_WITH_FINAL.search(label.string, start, end):
        return FINAL
    return OPENS_SENTENCE if _ENDS_BETWEEN_SENTENCES.search(label.string, start, end) else IN_SENTENCE


def conclusion[T](verdicts: Sequence[tuple[int, T]]) -> T | None:
    """Return the last verdict of a reply, or None if the reply has none or its verdicts conflict.

    Args:
        verdicts: (prominence, verdict) pairs, in the order of the reply.
    """
    if not verdicts:
        return None
    last_prominence, last = verdicts[-1]
    top_prominence = max(level for level, _ in verdicts)
    top_verdicts = [verdict for level, verdict in verdicts if level == top_prominence]
    last_if_confirmed = last if last == top_verdicts[-1] else None

    # The most prominent verdicts agree, so the last one must too. "Final score: 7. My score: 5" is unclear.
    if all(verdict == top_verdicts[-1] for verdict in top_verdicts):
        return last_if_confirmed
    # They differ, so they are drafts or partial scores, which the last one sums up: "Score: 5. Score: 7" gives 7.
    if last_prominence > MENTION:
        return last
    # There are only differing mentions: "a score of 5 or a score of 7".
    if top_prominence == MENTION:
        return None
    # A mention follows them, and must repeat the last of them: "Score: 5. Score: 7. So a score of 7."
    return last_if_confirmed
