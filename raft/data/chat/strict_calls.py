"""Accept a model's calls only in the form that its chat template writes, because a server's parser expects that form.

The lenient readers in ``call_reading`` find the calls that the model meant. The template then renders calls of the same
shape with placeholders for names, keys and values. That text is the *frame*, for example::

    <function=zq0name><parameter=zq0key0000>ZQ text</parameter></function>

The model's text must match the frame. It may differ only in what parsers ignore: white space, JSON formatting, the
order of keys, IDs, and words outside the markup. ``KNOWN_FORMS`` stand in for the template if the model is unknown.

A :class:`CallForm` is one model's way to write calls. It makes a frame for each *shape*: the number of calls and
arguments, and which arguments are strings. A ``_Cursor`` walks through the model's text along that frame. A *fault* is
the description of the first mismatch. *Markup* is a frame's fixed text, and a *lexeme* is one tag, word or sign of it.
"""

import json
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, lru_cache
from itertools import batched
from operator import itemgetter
from typing import Any, NoReturn

from raft.core.errors import brief
from raft.data.chat.call_reading import READS_PYTHON
from raft.data.chat.json_schema import is_only_python
from raft.data.chat.tokenizing import any_of
from raft.data.chat.tool_calls import CALL_OPENER, UNREADABLE, Call, Schema, repeated_key

_Shape = tuple[tuple[bool, ...], ...]  # for each argument of each call, whether it is a string
_MAX_PARTS = 1000  # a turn with more calls and arguments is a model in a loop

# The placeholders in a frame: odd strings that no template contains. They get the index of the call, and of the key.
_NAME, _KEY = "zq{}name", "zq{}key{:04d}"
_TEXT, _NON_TEXT = "ZQ text", 70707  # a string value, and any other value
_PLACEHOLDER = re.compile(r"zq(\d+)(?:name|key(\d+))")
_VALUE = re.compile(f"({_TEXT}|{_NON_TEXT})")

_TAG = r"<[^<>]*>|\[[A-Z_]+\]"  # <tool_call> or [TOOL_CALLS]
_VARIANTS = {
    r"\[CALL_ID\]call\d{5}": r"(?:\[CALL_ID\]\w+)?",  # Mistral's ID is optional
    r"call\d{5}": r"[\w-]+",  # any ID in place of the toolkit's, such as call00100
    r"\b\d+\b": r"\d+",  # any index
    r'type="number"': r'type="\w+"',  # any type, since the number _NON_TEXT also stands for lists and the like
    r"\)": r"(?:,\s*)?\)",  # a trailing comma
    r"<\|channel\|>commentary[^{]*?<\|message\|>": (  # any channel and content type of gpt-oss
        r"(?:<\|channel\|>\w+ ?)?(?:<\|constrain\|> ?)?(?:\b\w+)?<\|message\|>"
    ),
    r"""["'](?!\|>)""": "[\"']",  # either quotation mark
}
"""A pattern in a template's output -> the pattern of all variants that a model may write instead."""
_LEXEME = re.compile("|".join([*_VARIANTS, _TAG, r"\w+|\S"]))  # the pieces of markup, between which spaces may vary
_SPACE = re.compile(r"\s*")
_FILLER = re.compile(r"(?:[\s;]|<\|\w+\|>|</s>)*")  # allowed around calls that have no enclosing markup
_QUOTE = re.compile(r"""\s*(?:["']|<\|"\|>|<escape>)""")  # the start of a string in Python, JSON or Gemma's format
# A Python string in triple or single quotation marks of either kind. It may be unclosed.
_STRING = "|".join(rf"{quote * 3}(?s:.*?)(?:{quote * 3}|\Z)|{quote}(?:[^{quote}\\\n]|\\.)*{quote}?" for quote in "\"'")
# One string, word, number or punctuation mark of a value.
_VALUE_PART = re.compile(rf"""(<\|"\|>|<escape>)(?s:.*?)(?:\1|\Z)|{_STRING}|[\w.+-]+|\S""")
_ARGUMENTS_KEY = re.compile(r"""["'](?:arguments|parameters)["']\s*:\s*["']?\{""")
_WORDS_AFTER = re.compile(r"[)}][^\w)}]*\w[\w.]*(?![\w.=(])")  # prose after a call, not another argument or call


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not JSON")


_DECODER = json.JSONDecoder(parse_constant=_refuse_constant)


class _Mismatch(Exception):
    """The first position at which a text deviates from a call format, and a description of the fault."""

    def __init__(self, position: int, fault: str) -> None:
        self.position, self.fault = position, fault


def accepted_calls(
    text: str, meant: list[Call], schemas: Sequence[Schema], forms: Sequence[CallForm]
) -> tuple[list[Call], str]:
    """Return the calls that a client would get, and a description of their fault ("" if none is known).

    These are the calls that the model ``meant`` if the text has them in one of the ``forms``. Any other attempt at a
    call becomes one call named ``UNREADABLE``.
    """
    if not (meant or _looks_like_call(text, schemas)):
        return [], ""
    unreadable = [Call(UNREADABLE, text.strip())]
    if not meant or any(call.name == UNREADABLE or not isinstance(call.arguments, dict) for call in meant):
        return unreadable, ""
    fault = _closest_fault(text, meant, forms)
    return (unreadable, fault) if fault else (meant, "")


def _looks_like_call(text: str, schemas: Sequence[Schema]) -> bool:
    """Whether a text without a readable call is an attempt at one.

    True for ``{"name": "calc", "arguments": {"x":`` and for ``calc(x=1``. False for "calc(1) gives one".
    """
    names = any_of(schema["name"] for schema in schemas)
    start = r"\A(?:\s*```\w+\n)?[\s`\[]*"  # the start of the text, also within a code block or a list
    # "name": "calc" anywhere, or {"name": with any name at the start
    has_name_key = re.search(rf"""["']name["']\s*:\s*["'](?:{names})["']|{start}\{{\s*"name":""", text)
    if has_name_key and _ARGUMENTS_KEY.search(text):
        return True
    # calc(..., calc{..., <calc> or {"calc": {...
    starts_as_call = re.match(rf"""{start}(?:(?:{names})\s*[({{]|<(?:{names})>|\{{\s*"(?:{names})":\s*\{{)""", text)
    return bool(starts_as_call) and not _WORDS_AFTER.search(re.sub(f"{_STRING}|{_TAG}", "", text))


def _closest_fault(text: str, calls: Sequence[Call], forms: Sequence[CallForm]) -> str:
    """Describe how a text deviates from the form that it matches furthest; "" if it matches one fully."""
    if sum(1 + len(_arguments(call)) for call in calls) > _MAX_PARTS:
        return f"it has more than {_MAX_PARTS} calls and arguments"
    mismatches = []
    for form in forms:
        try:
            form.check(text, calls)
        except _Mismatch as mismatch:
            mismatches.append((mismatch.position, mismatch.fault))
        else:
            return ""
    return max(mismatches, key=itemgetter(0))[1]


class CallForm:
    """The form in which one chat template writes calls.

    Args:
        write: renders the calls of a turn, and nothing else; raises ValueError if the template rejects them.
        has_json: whether the arguments of a call are a JSON object.
    """

    def __init__(self, write: Callable[[list[Call]], str], *, has_json: bool) -> None:
        self._write, self._has_json = write, has_json
        self._frame = lru_cache(maxsize=256)(self._write_frame)

    def check(self, text: str, calls: Sequence[Call]) -> None:
        """Raise ``_Mismatch`` unless the text has these calls in this form, and no other markup of calls."""
        # Match one frame per call, or one for all calls if the template writes them as a list.
        groups = [[call] for call in calls] if self._calls_stand_alone else [calls]
        position, previous_frame = 0, ""
        for group in groups:
            frame = self._frame(tuple(map(self._shape, group)))
            cursor = _Cursor(text, position, group)
            _move_to_frame(cursor, frame, previous_frame)
            if self._has_json:
                self._match_json_frame(cursor, frame)
            else:
                self._match_frame(cursor, frame)
            position, previous_frame = cursor.position, frame
        _check_text_after_calls(text, position, last_frame=previous_frame)

    def _match_json_frame(self, cursor: _Cursor, frame: str) -> None:
        """Match a frame that alternates between markup and JSON objects."""
        first_markup, *parts = _split_at_json(frame)
        cursor.match_markup(first_markup)
        for expected, markup in batched(parts, 2, strict=True):
            cursor.match_json(expected, markup)
            cursor.match_markup(markup)

    def _match_frame(self, cursor: _Cursor, frame: str) -> None:
        """Match a frame such as ``f(a=70707, b='ZQ text')``, value by value.

        ``before`` and ``after`` are the markup around the current value: first ``f(a=`` and ``, b='``.
        """
        before, *parts = _VALUE.split(frame)
        cursor.match_markup(before)
        needs_json = not READS_PYTHON.search(frame)  # otherwise this format's parser also accepts Python's None
        for placeholder, after in batched(parts, 2, strict=True):
            is_string = placeholder == _TEXT
            if not is_string and _QUOTE.match(cursor.text, cursor.position):
                raise _Mismatch(cursor.position, "an argument lacks its declared type")
            if not is_string and after.startswith((",", ")", "}")):  # as in f(x=[1, 2], y=3)
                cursor.skip_literal(needs_json=needs_json)
                cursor.match_markup(after)
            elif before.endswith(("'", '"')) and (self._escapes_strings or cursor.last_char != before[-1]):
                # A quoted string whose own quotes are escaped, or for which the model chose the other quotation mark.
                cursor.skip_to_closing_quote()
                cursor.match_markup(after)
            else:  # a value between tags, or an unescaped string
                cursor.match_value_and_markup(before, after, is_string=is_string, needs_json=needs_json)
            before = after

    @cached_property
    def _escapes_strings(self) -> bool:
        """Whether the template escapes string arguments, as tested with a line break. LFM2.5's does not."""
        lines = f"{_TEXT}\n{_TEXT}"
        return lines not in self._write([Call(_NAME.format(0), {_KEY.format(0, 0): lines})])

    def _shape(self, call: Call) -> tuple[bool, ...]:
        """Return for each argument of a call whether it is a string: ``f(a=1, b="x")`` gives (False, True)."""
        if self._has_json:  # the frame gets {"zq0key0000": 70707}, which stands for any object of arguments
            return (False,)
        return tuple(isinstance(value, str) for value in _arguments(call).values())

    def _write_frame(self, shape: _Shape) -> str:
        """Write calls with placeholders. Their keys are in alphabetical order, because some templates sort them."""
        calls = []
        for i, are_strings in enumerate(shape):
            arguments = {
                _KEY.format(i, j): _TEXT if is_string else _NON_TEXT for j, is_string in enumerate(are_strings)
            }
            calls.append(Call(_NAME.format(i), arguments))
        return self._write(calls).strip()

    @cached_property
    def _calls_stand_alone(self) -> bool:
        """Whether each call has its own markup, as in ``<c>A</c><c>B</c>``, unlike the list ``<c>[A, B]</c>``."""
        one_string = (True,)
        with suppress(ValueError):  # some templates write only one call
            single = re.sub(r"[\s\d]", "", self._frame((one_string,)))
            double = re.sub(r"[\s\d]", "", self._frame((one_string, one_string)))
            # The template writes only the first call, or repeats the same markup. Digits and spaces are ignored.
            return double in (single, single * 2)
        return True


@dataclass
class _Cursor:
    """A position in a model's text. Each method moves past one part of a frame, or raises ``_Mismatch``.

    Attributes:
        calls: supply the names and keys for the frame's placeholders.
    """

    text: str
    position: int
    calls: Sequence[Call]

    @property
    def last_char(self) -> str:
        return self.text[self.position - 1]

    def skip(self, pattern: re.Pattern[str]) -> None:
        self.position = _skip_past(pattern, self.text, self.position)

    def skip_words(self, frame: str) -> None:
        """Move to the markup with which a frame starts: its first tag, or else all its text up to the tool's name."""
        tag = re.match(_TAG, frame)
        markup = tag[0] if tag else "".join(frame.partition(_NAME.format(0))[:2])
        start = self._pattern(markup).search(self.text, self.position)
        if not start:
            raise _Mismatch(self.position, f"it lacks {_filled(markup, self.calls)}, so a server returns it as text")
        if stray := CALL_OPENER.search(self.text, self.position, start.start()):
            raise _Mismatch(self.position, f"found {brief(stray[0])} before the call")
        self.position = start.start()

    def skip_literal(self, *, needs_json: bool) -> None:
        """Move past a number, a constant, or a pair of brackets."""
        end = _end_of_value(self.text, self.position)
        if needs_json and any(part[0] == "None" for part in _VALUE_PART.finditer(self.text, self.position, end)):
            raise _Mismatch(self.position, "found None, expected null")
        self._refuse_repeated_key(end)
        self.position = end

    def skip_to_closing_quote(self) -> None:
        """Move from just after a string's opening quotation mark to just before its closing one."""
        self.position = max(self.position, _end_of_value(self.text, self.position - 1) - 1)

    def match_markup(self, markup: str) -> None:
        """Move past a piece of a frame's markup, with any white space between its lexemes."""
        for lexeme in _LEXEME.findall(markup):
            self.skip(_SPACE)
            match = self._pattern(lexeme).match(self.text, self.position)
            if not match:
                following = self.text[self.position : self.position + 20]
                excerpt = brief(following) if following else "the end"
                raise _Mismatch(self.position, f"found {excerpt}, expected {_filled(lexeme, self.calls)}")
            self.position = match.end()

    def match_value_and_markup(self, before: str, after: str, *, is_string: bool, needs_json: bool) -> None:
        """Move past a value that ends only where the markup ``after`` it starts, and past that markup."""
        markup = self._pattern(after).search(self.text, self.position)
        if not markup:
            raise _Mismatch(self.position, f"it lacks {brief(_filled(after, self.calls), 40)} after a value")
        value = self.text[self.position : markup.start()]
        if needs_json and not is_string and is_only_python(value):
            raise _Mismatch(self.position, f"found {brief(value.strip(), 40)}, expected JSON")
        if closing_tag := re.match(r"\s*(</[^<>]*>)", after):
            opening_tags = re.findall(_TAG, _filled(before, self.calls))[-1:]
            self._refuse_tags(value, [closing_tag[1], *opening_tags])
        if not is_string:
            self._refuse_repeated_key(markup.start())
        self.position = markup.end()

    def match_json(self, expected: Any, following_markup: str) -> None:
        """Move past a JSON value that must fit ``expected``, the frame's JSON with placeholders."""
        self.skip(_SPACE)
        try:
            value, end = _DECODER.raw_decode(self.text, self.position)
        except ValueError, RecursionError:
            excerpt = brief(self.text[self.position : self.position + 40])
            raise _Mismatch(self.position, f"found {excerpt}, expected valid JSON") from None
        if fault := _json_fault(value, expected, self.calls):
            raise _Mismatch(self.position + 1, fault)  # valid JSON is a closer match than any other text here
        self._refuse_tags(self.text[self.position : end], re.findall(_TAG, following_markup))
        self._refuse_repeated_key(end)
        self.position = end

    def _refuse_repeated_key(self, end: int) -> None:
        if (key := repeated_key(self.text[self.position : end])) is not None:
            raise _Mismatch(self.position + 1, f"found the key {brief(key)} twice")

    def _refuse_tags(self, value: str, tags: Sequence[str]) -> None:
        """Raise ``_Mismatch`` if a value contains one of the tags that a parser splits the text at."""
        for tag in tags:
            if tag in value:
                raise _Mismatch(self.position + 1, f"an argument has {tag}, which a server takes for markup")

    def _pattern(self, markup: str) -> re.Pattern[str]:
        """Compile the regular expression for a part of a frame that has no value."""
        lexemes = (_filled(_with_variants(lexeme), self.calls, re.escape) for lexeme in _LEXEME.findall(markup))
        return re.compile(r"\s*".join(lexemes))


def _move_to_frame(cursor: _Cursor, frame: str, previous_frame: str) -> None:
    """Skip the text that may precede a call. A parser can skip words only where markup separates them from calls."""
    if not _starts_with_markup(frame):  # {"name": ...}
        cursor.skip(_FILLER)
    elif previous_frame and not _ends_with_markup(previous_frame):  # [TOOL_CALLS]a[ARGS]{} [TOOL_CALLS]b[ARGS]{}
        cursor.skip(_SPACE)
    else:  # Let me check. <tool_call>...
        cursor.skip_words(frame)


def _check_text_after_calls(text: str, position: int, last_frame: str) -> None:
    """Raise ``_Mismatch`` if a parser would not accept the text after the last call, which ends at ``position``."""
    rest = text[_skip_past(_FILLER, text, position) :]
    if not rest:
        return
    if _ends_with_markup(last_frame) and not CALL_OPENER.search(rest):  # ...</tool_call> Done.
        return
    raise _Mismatch(position, f"found {brief(text[position:].strip(), 30)} after the last call")


def _arguments(call: Call) -> dict[str, Any]:
    return call.arguments if isinstance(call.arguments, dict) else {}


def _starts_with_markup(frame: str) -> bool:
    """Whether a frame starts with a tag or a word, and not with bare JSON or a Python list."""
    return not re.match(r"\{|\[(?![A-Z_]+\])", frame)


def _ends_with_markup(frame: str) -> bool:
    return not frame.endswith(("}", "]"))


def _skip_past(pattern: re.Pattern[str], text: str, position: int) -> int:
    return match.end() if (match := pattern.match(text, position)) else position


def _filled(markup: str, calls: Sequence[Call], escape: Callable[[str], str] = str) -> str:
    """Fill in the names and keys of calls: ``<function=zq0name>`` becomes ``<function=calc>``."""

    def replacement(placeholder: re.Match[str]) -> str:
        # Group 1 is the index of the call. Group 2 is the index of the key, or None for the tool's name.
        call = calls[int(placeholder[1])]
        return escape([*_arguments(call)][int(placeholder[2])] if placeholder[2] else call.name)

    return _PLACEHOLDER.sub(replacement, markup)


def _with_variants(lexeme: str) -> str:
    """Return the pattern for a piece of a template's markup, and for all that a model may write instead."""
    for template_pattern, variants in _VARIANTS.items():
        if re.fullmatch(template_pattern, lexeme):
            return variants
    return re.escape(lexeme)


def _end_of_value(text: str, start: int) -> int:
    """Find the end of one word, string or pair of brackets."""
    depth = 0
    for part in _VALUE_PART.finditer(text, start):
        if part[0] in ("(", "[", "{"):
            depth += 1
        elif part[0] in (")", "]", "}"):
            depth -= 1
        if depth <= 0:
            return part.end()
    return len(text)


def _split_at_json(frame: str) -> Iterator[Any]:
    """Yield markup and parsed JSON objects in turn: '<c>{"a": 1}</c>' gives "<c>", {"a": 1} and "</c>"."""
    position = 0
    for brace in re.finditer(r"\{", frame):
        with suppress(ValueError):  # a brace of the markup
            if brace.start() >= position:
                value, end = _DECODER.raw_decode(frame, brace.start())
                yield from (frame[position : brace.start()], value)
                position = end
    yield frame[position:]


def _json_fault(value: Any, expected: Any, calls: Sequence[Call]) -> str:
    """Describe how the model's JSON ``value`` differs from ``expected``, the JSON in a frame; "" if it fits.

    Keys without a placeholder, such as an ID, may differ or be missing.
    """
    if not isinstance(expected, dict):  # "zq0name"
        return "" if value == _filled(expected, calls) else f"found {brief(value)}, expected the name of the tool"
    if _NON_TEXT in expected.values():  # {"zq0key0000": 70707} stands for all arguments of call 0
        call_index, _ = _PLACEHOLDER.findall(next(iter(expected)))[0]
        return _arguments_fault(value, calls[int(call_index)])
    for placeholder, inner in expected.items():
        key = _filled(placeholder, calls)
        if _PLACEHOLDER.search(str(inner)):
            if not (isinstance(value, dict) and key in value):
                return f'found {brief(value, 40)}, expected an object with "{key}"'
            if fault := _json_fault(value[key], inner, calls):
                return fault
    return ""


def _arguments_fault(written: Any, call: Call) -> str:
    """Describe how the written arguments differ from the lenient reader's repaired ones; "" if they are equal."""
    if not isinstance(written, dict):
        return f"its arguments are {'a string' if isinstance(written, str) else brief(written)}, and not an object"
    if written.keys() != _arguments(call).keys():
        return f"found the arguments {brief([*written])}, expected {brief([*_arguments(call)])}"
    converted_keys = (key for key, value in _arguments(call).items() if written[key] != value)
    return next((f"its argument {key} lacks the declared type" for key in converted_keys), "")


def _form(turn: str, call: str, string: str = "", other: str = "", *, comma: str = "") -> CallForm:
    """Make a form from patterns with placeholders in capitals.

    Args:
        turn: all calls of a turn, with CALLS* in their place.
        call: one call, with NAME for the tool and GIVEN for its arguments.
        string: a string argument, with KEY and VALUE. If this is empty, the arguments are a JSON object.
        other: any other argument, if that differs from a string.
        comma: stands between calls in a list.
    """

    def format_argument(key: str, value: object) -> str:
        pattern = string if isinstance(value, str) else other or string
        return pattern.replace("KEY", key).replace('"VALUE"', json.dumps(value)).replace("VALUE", str(value))

    def format_call(probe: Call) -> str:
        arguments = json.dumps(probe.arguments)
        if string:
            separator = "," if string.startswith("KEY") else ""  # arguments without tags need one
            arguments = separator.join(format_argument(key, value) for key, value in _arguments(probe).items())
        return call.replace("NAME", probe.name).replace("GIVEN", arguments)

    return CallForm(lambda calls: turn.replace("CALLS*", comma.join(map(format_call, calls))), has_json=not string)


def _deepseek_spelling(markup: str) -> str:
    """Replace ``|`` and ``~`` by the Unicode characters in DeepSeek's tokens."""
    return markup.replace("|", "\uff5c").replace("~", "\u2581")


# Building blocks for the table below, with the placeholders of _form.
_OBJECT = '{"name": "NAME", "arguments": GIVEN}'
_FUNCTION, _PARAMETER = "<function=NAME>GIVEN</function>", "<parameter=KEY>VALUE</parameter>"
_INVOKE, _NAMED = '<invoke name="NAME">GIVEN</invoke>', '<parameter name="KEY">VALUE</parameter>'
_DSML = '<|DSML|parameter name="KEY" string="{}">VALUE</|DSML|parameter>'
_DSML_INVOKE = '<|DSML|invoke name="NAME">GIVEN</|DSML|invoke>'
_DSML_CALL = [*map(_deepseek_spelling, (_DSML_INVOKE, _DSML.format("true"), _DSML.format("false")))]
_MINIMAX_M3 = ("<tool_call>CALLS*</tool_call>", _INVOKE, "<KEY>VALUE</KEY>")
_DEEPSEEK = _deepseek_spelling("<|tool~calls~begin|>CALLS*<|tool~calls~end|>")
_PYTHON = ("NAME(GIVEN)", 'KEY="VALUE"', "KEY=VALUE")

HERMES_FORM = _form("CALLS*", f"<tool_call>{_OBJECT}</tool_call>")
"""The form of Hermes, Qwen and Granite, and of every template that has none of its own."""
KNOWN_FORMS = (
    HERMES_FORM,
    _form("CALLS*", '{"name": "NAME", "parameters": GIVEN}'),  # Llama 3
    _form("CALLS*", _OBJECT),  # vLLM's parser for Llama 3 reads this too
    _form("[CALLS*]", _OBJECT, comma=","),  # xLAM
    _form("[TOOL_CALLS][CALLS*]", _OBJECT, comma=","),  # Mistral Nemo
    _form("CALLS*", "[TOOL_CALLS]NAME[CALL_ID]call00000[ARGS]GIVEN"),  # later Mistrals
    _form("CALLS*", "to=functions.NAME<|channel|>commentary<|message|>GIVEN"),  # gpt-oss
    _form("CALLS*", _FUNCTION),  # Functionary
    _form("<tool_calls>[CALLS*]</tool_calls>", _OBJECT, comma=","),  # Apriel, Jamba
    _form("<tool_calls>CALLS*</tool_calls>", _OBJECT),  # MiniMax M1
    _form("<TOOLCALL>[CALLS*]</TOOLCALL>", _OBJECT, comma=","),  # Nemotron
    _form("<|tool_call|>[CALLS*]", _OBJECT, comma=","),  # Granite 3
    _form("CALLS*", f"<|function_call|>{_OBJECT}"),  # GigaChat
    _form("CALLS*", '<|content_invoke_tool_json|>{"name": "NAME", "args": GIVEN}<|end_message|>'),  # Inkling
    _form("<|tools_prefix|>[CALLS*]<|tools_suffix|>", '{"NAME": GIVEN}', comma=","),  # Apertus
    _form("<|START_ACTION|>[CALLS*]<|END_ACTION|>", '{"tool_name": "NAME", "parameters": GIVEN}', comma=","),  # Command
    _form(
        "<|tool_calls_section_begin|>CALLS*<|tool_calls_section_end|>",  # Kimi K2
        "<|tool_call_begin|>functions.NAME:0<|tool_call_argument_begin|>GIVEN<|tool_call_end|>",
    ),
    _form(
        _DEEPSEEK, _deepseek_spelling("<|tool~call~begin|>function<|tool~sep|>NAME ```json GIVEN```<|tool~call~end|>")
    ),
    _form(_DEEPSEEK, _deepseek_spelling("<|tool~call~begin|>NAME<|tool~sep|>GIVEN<|tool~call~end|>")),
    _form(_deepseek_spelling("<|DSML|function_calls>CALLS*</|DSML|function_calls>"), *_DSML_CALL),
    _form(_deepseek_spelling("<|DSML|tool_calls>CALLS*</|DSML|tool_calls>"), *_DSML_CALL),
    _form("CALLS*", f"<tool_call>{_FUNCTION}</tool_call>", _PARAMETER),  # Qwen3-Coder
    _form("CALLS*", f"<seed:tool_call>{_FUNCTION}</seed:tool_call>", _PARAMETER),
    _form("CALLS*", "<tool_call>NAME GIVEN</tool_call>", "<arg_key>KEY</arg_key><arg_value>VALUE</arg_value>"),  # GLM
    _form(
        "<tool_calls:opensource>CALLS*</tool_calls:opensource>",  # Hunyuan
        "<tool_call:opensource>NAME<tool_sep:opensource>GIVEN</tool_call:opensource>",
        "<arg_key:opensource>KEY</arg_key:opensource><arg_value:opensource>VALUE</arg_value:opensource>",
    ),
    _form(*(part.replace("<", "]<]minimax[>[<") for part in _MINIMAX_M3)),
    _form("<minimax:tool_call>CALLS*</minimax:tool_call>", _INVOKE, _NAMED),
    _form("CALLS*", '<function name="NAME">GIVEN</function>', '<param name="KEY">VALUE</param>'),  # MiniCPM
    _form("CALLS*", "<|tool_call>call:NAME{GIVEN}<tool_call|>", 'KEY:<|"|>VALUE<|"|>', "KEY:VALUE"),  # Gemma 4
    _form(
        "CALLS*",
        "<start_function_call>call:NAME{GIVEN}<end_function_call>",  # FunctionGemma
        "KEY:<escape>VALUE<escape>",
        "KEY:VALUE",
    ),
    _form("<|tool_call_start|>[CALLS*]<|tool_call_end|>", *_PYTHON, comma=","),  # LFM2
    _form("[CALLS*]", *_PYTHON, comma=","),  # Llama 4
)
"""The forms in the chat templates of well-known models."""
