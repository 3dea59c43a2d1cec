"""Write a turn with tool calls as a chat template does, and learn the template's syntax from such turns."""

import json
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from raft.core.errors import UserError
from raft.data.chat.chat_renderer import ChatRenderer
from raft.data.chat.json_schema import READS_PYTHON
from raft.data.chat.probes import END_OF_THOUGHTS, PROBE, QUESTION_WITH_TOOLS, AnswerTurn, lead_of
from raft.data.chat.thoughts import split_thoughts, with_thoughts
from raft.data.chat.tool_calls import OPENER, Call, split_calls, with_calls
from raft.data.chat.tool_syntax import KEYS, NAME, PROBED, CallSyntax, common_end, common_start, learn_syntax
from raft.data.messages import Message, assistant, user

SPOT = "ZQ9spot"  # marks the end of an answer in rendered text
_PLACEHOLDER_BASE = 70707_80808_00000_00000  # base of the placeholder numbers that a template prints instead of values


@dataclass(frozen=True)
class CallWriter:
    """Writes the calls of one chat template.

    Attributes:
        answer: the template's format of an answer.
        end: the text that ends an answer.
        end_may_close_thoughts: whether ``end`` can also close the thoughts before a turn's calls.
        end_of_calls: the text that takes the place of ``end`` after calls; None: ``end`` itself.
        has_json_values: see :class:`raft.data.chat.tokenizing.Rendering`.
    """

    renderer: ChatRenderer
    answer: AnswerTurn
    end: str
    end_may_close_thoughts: bool
    end_of_calls: str | None = None
    has_json_values: bool = False

    def write(self, messages: Sequence[Message], content: str) -> str:
        """Render an answer with calls, from the generation prompt after ``messages`` to its end token."""
        text = self._with_json_values(messages, content).rstrip()
        end = self.end.strip()
        ending = end if self.end_of_calls is None else self.end_of_calls
        if end in text and not self._has_calls_after_end(text, content):
            return text[: text.rindex(end)] + ending
        if self.answer.end is not None and text.endswith(tuple(self.renderer.texts.control_tokens)):
            return text  # a turn with calls has an end token of its own
        return text + ending

    def _with_json_values(self, messages: Sequence[Message], content: str) -> str:
        """Render an answer with JSON in place of values that the template prints as Python, such as ``None``."""
        json_texts: dict[int, str] = {}

        def to_placeholder(value: Any) -> Any:
            if not isinstance(value, str | int | float) and type(value) in self._python_printed_types:
                number = _PLACEHOLDER_BASE + len(json_texts)
                json_texts[number] = self.renderer.texts.protect(json.dumps(value, ensure_ascii=False))
                return number
            return [*map(to_placeholder, value)] if isinstance(value, list) else mask_dict_values(value)

        def mask_dict_values(value: Any) -> Any:
            return {key: to_placeholder(item) for key, item in value.items()} if isinstance(value, dict) else value

        words, calls = split_calls(content)
        calls = [Call(call.name, mask_dict_values(call.arguments)) for call in calls]
        text = self._after_prompt(messages, with_calls(words, calls) if json_texts else content)
        for number, json_text in json_texts.items():
            text = text.replace(str(number), json_text)
        return text

    @cached_property
    def _python_printed_types(self) -> set[type]:
        """The types whose values the template prints as Python, although the parsers of its calls expect JSON."""
        values = dict(zip("abc", (None, [SPOT], {SPOT: 1}), strict=True))
        with suppress(UserError):
            text = self._after_prompt(QUESTION_WITH_TOOLS, with_calls("", [Call(NAME, values)]))
            if self.has_json_values and not READS_PYTHON.search(text):
                return {type(value) for value in values.values() if repr(value) in text.partition(NAME)[2]}
        return set()

    def _after_prompt(self, messages: Sequence[Message], content: str) -> str:
        """Render all that follows the generation prompt."""

        def render(answer: Message) -> str:
            return self.renderer.render([*messages, answer])

        prompt = self.renderer.render(messages, add_generation_prompt=True) + self.answer.header
        full_text = render(assistant(content))
        if full_text.endswith(prompt[-60:]):
            raise UserError("the chat template opens another turn after every call")
        reminder = common_end(full_text, self.renderer.render(messages))
        if len(reminder) > 100:  # instructions that follow every conversation
            full_text = full_text.removesuffix(reminder)
        if full_text.startswith(prompt):
            return full_text[len(prompt) :]

        # The template drops the thoughts that its prompt opens, so find the calls by comparing with a plain answer.
        plain = render(assistant(PROBE))
        start = len(re.sub(r"<[^<>]*\Z", "", common_start([plain, full_text])))
        only_before_answers = plain[start:].rpartition(PROBE)[0]
        return lead_of(render, prompt).removesuffix(only_before_answers) + full_text[start:]

    def _has_calls_after_end(self, text: str, content: str) -> bool:
        """Whether the last end token in a rendered turn only ends its thoughts."""
        end = self.end.strip()
        after_end = text.rpartition(end)[2] if end and self.end_may_close_thoughts else ""
        return any(call.name in after_end for call in split_calls(content)[1])

    def find_syntax(self) -> CallSyntax | None:
        """Learn the syntax of calls; None unless the template renders tools, calls and results."""
        call = assistant(with_calls("", [Call(NAME, {KEYS[0]: SPOT})]))
        result = {"role": "tool", "content": PROBE}
        try:
            text = self.renderer.render([*QUESTION_WITH_TOOLS, call, result], add_generation_prompt=True)
            if not all(part in text for part in (PROBED["description"], SPOT, PROBE)):
                return None
            return learn_syntax(self._write_only_calls)
        except UserError, ValueError:
            return None

    def _write_only_calls(self, calls: list[Call], words: str = "") -> str:
        try:
            turn = self.write(QUESTION_WITH_TOOLS, with_calls(words, calls))
        except UserError as error:
            raise ValueError(error) from error
        return END_OF_THOUGHTS.split(turn)[-1].lstrip()

    def write_bare_calls(self, calls: list[Call], stops: Sequence[str]) -> str:
        """Render calls without the markup of a turn's thoughts and words, and without the token that ends it."""
        text = self._write_only_calls(calls)
        with suppress(ValueError):  # some templates allow either words or calls
            before, _, after = self._write_only_calls(calls, PROBE).partition(PROBE)
            text = common_end(text, after) if calls[0].name in after else common_start([text, before])
        if split := split_thoughts(text):
            text = split.rest or text
        last = max(text.rfind(call.name) for call in calls)
        ends = [text.index(end, last) for end in (*stops, self.end.strip()) if end and end in text[last:]]
        return text[: min(ends, default=len(text))]

    def writes_second_call(self) -> bool:
        """Whether the template writes every call of a turn; gpt-oss's writes only the first."""
        calls = [Call(NAME, {KEYS[0]: PROBE}), Call(NAME, {KEYS[0]: SPOT})]
        try:
            return SPOT in self.renderer.render([*QUESTION_WITH_TOOLS, assistant(with_calls("", calls))])
        except UserError:  # rows with several calls are rejected, with a message of their own
            return True


# ----------------------------------------------------------------------------------------------------------------------
# Find the control tokens of a turn with calls: those that mark a call, and those that end the turn.

_CALL = with_calls("", [Call(NAME, {KEYS[0]: SPOT})])
_OTHER_TAGS = ("<|END_ACTION|>", "<\uff5ctool\u2581sep\uff5c>")  # of Command R7B and DeepSeek


def _after_argument(writer: CallWriter) -> tuple[str, str]:
    """Split the text between a call's last argument and its result into the rest of the call, and what follows."""
    closing = writer.write(QUESTION_WITH_TOOLS, _CALL).rpartition(SPOT)[2].removesuffix(writer.end.strip())
    messages = [*QUESTION_WITH_TOOLS, assistant(_CALL), {"role": "tool", "content": PROBE}]
    text = writer.renderer.render(messages, add_generation_prompt=True).rpartition(SPOT)[2].partition(PROBE)[0]
    return closing, text[len(closing) :] if text.startswith(closing) else ""


def find_result_header(writer: CallWriter) -> int | None:
    """Find the special token that directly follows a call. It ends the turn if the template has no token for that."""
    following = _after_argument(writer)[1].lstrip()
    turn = writer.write(QUESTION_WITH_TOOLS, _CALL)
    for token_id, token in writer.renderer.tokenizer.added_tokens_decoder.items():
        if token.special and following.startswith(token.content) and token.content not in turn:
            return int(token_id)
    return None


def find_end_of_calls(writer: CallWriter, stops: Sequence[str]) -> str:
    """Find the text that the model writes after its calls, up to the first token at which sampling stops."""
    end = writer.end.strip()
    if writer.answer.end is not None and end in stops:
        return end
    closing, following = _after_argument(writer)
    if closing.endswith(tuple(stops)):
        return ""
    if stop_ends := [following.index(stop) + len(stop) for stop in stops if stop in following]:
        return following[: min(stop_ends)]
    if writer.answer.end is None:
        return end
    # The template's end token also occurs within turns, so only EOS can stop the model.
    eos: str = writer.renderer.tokenizer.eos_token or ""
    rest = writer.renderer.render([*QUESTION_WITH_TOOLS, assistant(_CALL)]).rpartition(end)[2]
    return end + rest.rstrip().removesuffix(eos) + eos


def is_known_call_tag(token: str) -> bool:
    """Whether a token's name says that it opens, divides or closes a call."""
    return token in _OTHER_TAGS or bool(OPENER.fullmatch(token.replace("/", "")))


def find_call_tags(writer: CallWriter) -> frozenset[str]:
    """Find the control tokens that the template writes only in a turn with calls, such as ``<tool_call>``."""
    turn = writer.write(QUESTION_WITH_TOOLS, _CALL)
    chat = [*QUESTION_WITH_TOOLS, assistant(PROBE), user("Why?"), assistant(with_thoughts("Hm", SPOT))]
    renderer = writer.renderer
    between_turns = renderer.render(chat).partition(PROBE)[2].rpartition(SPOT)[0]
    non_call_text = between_turns + _after_argument(writer)[1] + writer.end
    return frozenset(token for token in renderer.texts.control_tokens if token in turn and token not in non_call_text)
