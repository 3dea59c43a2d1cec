"""Find the tool calls that a model meant, in any common format, because models often deviate from their template's.

:func:`read_calls` tries one lenient reader for each family of formats, for example::

    {"name": "calc", "arguments": {"x": 1}}                 _read_json
    [TOOL_CALLS]calc[ARGS]{"x": 1}                          _read_named_json
    <function=calc><parameter=x>1</parameter></function>    _read_xml
    <|tool_call>call:calc{x:1}<tool_call|>                  _read_gemma
    [calc(x=1)]                                             _read_pythonic

A chat template may have yet another syntax. :func:`learn_syntax` derives a reader from the way in which the template
writes a made-up *probe* tool. ``raft.data.chat.strict_calls`` then decides whether a server would accept the calls.

A model may loop, so every reader must run in linear time. No pattern has two parts that can match the same long text,
and a search for a closing tag also accepts the end of the text. ``benchmarks/checks/fuzz.py`` tests the running time.

An *opener* is markup that announces a call, such as ``<tool_call>``. A *head* is the match at the start of one call,
with the tool's name, and its *body* is the text up to the next head. A turn's *words* are its text before the calls.
"""

import ast
import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import batched, islice, pairwise
from typing import Any, NamedTuple

from raft.data.chat.json_schema import (
    PARSE_ERRORS,
    ResolvedSchema,
    cast_to_declared_type,
    parse_argument,
    properties_of,
)
from raft.data.chat.thoughts import Split, is_mention, split_thoughts
from raft.data.chat.tokenizing import any_of, common_end, common_start
from raft.data.chat.tool_calls import CALL_OPENER, RECIPIENT, UNREADABLE, Call, Schema, as_arguments

MAX_OPENERS = 500  # a turn with more is a model in a loop
MAX_OBJECTS = 1000  # JSON objects to try per turn
_MAX_PASSES = 10  # limits re-parsing, when looking for a call within other JSON or for the end of a Python list

# The probe tool's name, keys and values are strings that no template contains.
PROBE_NAME, PROBE_KEYS = "zq_name", ("qa_first", "zb_second")
_PROBE_TEXTS, _PROBE_NUMBERS = ("ZQ one", "ZQ two"), (70707, 80808)
PROBE_TOOL: Schema = {
    "name": PROBE_NAME,
    "description": "ZQ does",
    "parameters": {
        "type": "object",
        "properties": {key: {"type": "string", "description": "A value"} for key in PROBE_KEYS},
        "required": [*PROBE_KEYS],
    },
}
READS_PYTHON = re.compile(r"name\(|<param name=")
"""Detects the call formats whose parsers accept Python constants such as ``None``: pythonic and MiniCPM's.

Apply the pattern to a rendered probe call, whose tool name ends with ``name``.
"""

_NAME = r"([\w.-]+)(?![\w.-])"  # a tool's name
# A call's closing tag followed by more text, as in "</tool_call> No", or its last brace followed by a word: "} or".
_AFTER_CALL = re.compile(
    r"(?i)(?:</[^<>]{0,40}(?:call|function)[^<>]{0,40}>|call\|>|call_end\|>|\}\]?(?=\s+[a-z]))\s*[^\s<\]]"
)
# Text that may stand between a turn's words and its first call: the header of a harmony message, and other markup.
_CHANNEL = re.compile(r"(?:<\|end\|>)?(?:<\|(?:start|begin)\|>assistant)?(?:<\|channel\|>\w+)?\s*\Z")
_TRAILING_MARKUP = re.compile(r"(?:<[^<>\s]{1,40}>|\[TOOL_CALLS\]|```\w*|\]<\]minimax\[>\[|[\[\s]+)\Z")


class _Located(NamedTuple):
    """A call, and the index in the text at which it starts."""

    start: int
    call: Call


_Tools = Mapping[str, Schema]  # by name


def read_calls(text: str, schemas: Sequence[Schema], syntax: CallSyntax | None) -> tuple[str, list[Call]]:
    """Split a turn, after its thoughts, into its words and its calls. ``syntax`` is that of the model's template.

    Something that is marked as a call but cannot be read becomes a call named ``UNREADABLE``.
    """
    if opener := _first_opener_of_loop(text, syntax):
        return text[: opener.start()], [Call(UNREADABLE, text[opener.start() :])]

    # The reader with the earliest call wins, because the arguments of a call may look like a call in another format.
    tools = {schema["name"]: schema for schema in schemas}
    readings = [[*reader(text, tools)] for reader in _READERS]
    located = min(filter(None, readings), key=lambda reading: reading[0].start, default=[])

    # The reader for the template's own syntax wins if its first call starts before any that the other readers found.
    words, calls = syntax.read(text, schemas) if syntax else (text, [])
    if calls:
        first_name_index = text.find(calls[0].name, len(words))
        if not located or first_name_index < located[0].start:
            return _without_trailing_markup(words), calls

    if located:
        calls = [repaired(call, schemas) for _, call in located]
        calls += [Call(UNREADABLE, part) for part in _unparsed_parts(text, located)]
        words = _without_text_before_json(text[: located[0].start], syntax)
        return _without_trailing_markup(words), calls

    # No reader has found a call, but the model may have started one.
    if opener := _first_opener(text) or _first_template_opener(text, syntax):
        return _without_trailing_markup(text[: opener.start()]), [Call(UNREADABLE, text[opener.start() :])]
    return text, []


def _first_opener_of_loop(text: str, syntax: CallSyntax | None) -> re.Match[str] | None:
    """Return the first opener of a turn that has more than ``MAX_OPENERS``; None for an ordinary turn."""
    patterns = [CALL_OPENER, re.compile(syntax.head)] if syntax else [CALL_OPENER]
    for pattern in patterns:
        openers = [*islice(pattern.finditer(text), MAX_OPENERS + 1)]
        if len(openers) > MAX_OPENERS:
            return openers[0]
    return None


def _without_text_before_json(words: str, syntax: CallSyntax | None) -> str:
    """Remove from the end of the words what the template writes before a call's JSON, such as ``<TOOLCALL>[``."""
    if syntax is None or "{" not in syntax.opening:
        return words
    if CALL_OPENER.search(words):  # _without_trailing_markup removes a known opener
        return words
    text_before_json = syntax.opening.partition("{")[0]
    return words.removesuffix(common_end(words, text_before_json))


class TurnParts(NamedTuple):
    """A turn's text, split into ``thoughts`` with their tags and the ``rest``, which has ``words`` and ``calls``."""

    thoughts: str
    rest: str
    words: str
    calls: list[Call]


def calls_in_text(text: str, schemas: Sequence[Schema]) -> TurnParts:
    """Split the full text of a turn, from a model whose template is unknown."""
    split = split_thoughts(text)
    rest = text if split is None else end_thoughts_at_calls(split, schemas).rest or ""
    return TurnParts(text[: len(text) - len(rest)], rest, *read_calls(rest, schemas, None))


def end_thoughts_at_calls(split: Split, schemas: Sequence[Schema]) -> Split:
    """End unclosed thoughts before the turn's final calls, because Qwen3.5 omits the closing tag there.

    A call that is followed by more words is only a draft, and stays part of the thoughts.
    """
    if split.rest is not None:
        return split
    after_drafts = max((draft.end() for draft in _AFTER_CALL.finditer(split.thoughts)), default=0)
    opener = _first_opener(split.thoughts[after_drafts:])
    if not opener:
        return split
    end = after_drafts + opener.start()
    _, calls = read_calls(split.thoughts[end:], schemas, None)
    return split if calls[0].name == UNREADABLE else Split(split.thoughts[:end], split.thoughts[end:], split.tags)


def repaired(call: Call, schemas: Sequence[Schema]) -> Call:
    """Unwrap arguments from an undeclared key such as ``input``, and cast strings to their declared types.

    For a tool that takes the integer ``x``, the arguments ``{"input": {"x": "1"}}`` become ``{"x": 1}``.
    """
    declared, arguments = properties_of(schemas, call.name), call.arguments
    if isinstance(arguments, str):
        return call
    wrapper_keys = {"arguments", "input", "properties"} - declared.keys()
    if len(arguments) == 1 and arguments.keys() <= wrapper_keys:
        inner = as_arguments(*arguments.values())
        if isinstance(inner, dict) and inner.keys() <= declared.keys():
            arguments = inner
    return Call(
        call.name, {key: cast_to_declared_type(value, declared.get(key, {})) for key, value in arguments.items()}
    )


def _unparsed_parts(text: str, located: Sequence[_Located]) -> list[str]:
    """List the parts that start with the same opener as the first call, but in which no call was found.

    An example is ``<tool_call>oops`` after a valid call in ``<tool_call>`` tags.
    """
    openers = [match[0] for match in CALL_OPENER.finditer(text) if match.start() <= located[0].start]
    if not openers:
        return []
    opener = openers[-1]  # the one that announces the first call
    if any(opener in str(call.arguments) for _, call in located):  # splitting at it would cut through an argument
        return []
    starts = [match.start() for match in re.finditer(re.escape(opener), text) if not is_mention(match)]
    parts = []
    for start, end in pairwise([*starts, len(text)]):
        has_call = any(start <= position < end for position, _ in located)
        if not has_call and text[start + len(opener) : end].strip():
            parts.append(text[start:end])
    return parts


def _first_opener(text: str, pattern: re.Pattern[str] = CALL_OPENER) -> re.Match[str] | None:
    """Find the first markup that announces a call, and is not just mentioned in a sentence."""
    return next((match for match in pattern.finditer(text) if not is_mention(match)), None)


def _first_template_opener(text: str, syntax: CallSyntax | None) -> re.Match[str] | None:
    """Search a text for the tag with which the model's own template announces a call, such as ``<tool_use>``."""
    if syntax is None:
        return None
    for tag in re.findall(r"<[^<>/]+>|\[\w+\]", syntax.opening.rpartition("<|message_sep|>")[2]):
        if re.search("tool|call|use|action|invoke", tag, re.IGNORECASE):
            return _first_opener(text, re.compile(re.escape(tag)))
    return None


def _without_trailing_markup(words: str) -> str:
    """Cut the words before the calls at any opener, and strip other markup from their end, such as a code fence."""
    if opener := _first_opener(words):
        words = words[: opener.start()]
    words = words.rstrip()
    words = words[:-120] + _CHANNEL.sub("", words[-120:])  # a window at the end keeps the search fast
    end = len(words)
    # Strip one piece of markup at a time. A closing tag such as </b> belongs to the words, and ends the loop.
    while (markup := _TRAILING_MARKUP.search(words, max(0, end - 60), end)) and not markup[0].startswith("</"):
        end = markup.start()
    return words[:end]


def _with_bodies(heads: Iterable[re.Match[str]], text: str) -> Iterator[tuple[re.Match[str], str]]:
    """Yield each head with its body: the text up to the next head, or to the end."""
    for head, following in pairwise([*heads, None]):
        if head:
            yield head, text[head.end() : following.start() if following else None]


_CALL_TAG = re.compile(rf"(?P<closing></[^<>]{{0,20}}call[^<>]{{0,20}}>)|{CALL_OPENER.pattern}", re.IGNORECASE)
_DECODER = json.JSONDecoder(strict=False)  # models write line breaks into strings


def _read_json(text: str, tools: _Tools) -> Iterator[_Located]:
    """Read calls such as ``{"name": ..., "arguments": ...}``. Keys may be in any order, and others are ignored.

    If the turn has call markup, an object outside that markup is plain text, not a call.
    """
    all_calls, calls_in_markup = list[_Located](), list[_Located]()
    is_in_markup = has_markup = False
    previous_end = 0
    for located, end in _find_json_calls(text, tools):
        # The last tag before this call tells whether it stands within call markup.
        for tag in _CALL_TAG.finditer(text, previous_end, located.start):
            is_in_markup = not tag["closing"]
            has_markup = has_markup or is_in_markup
        all_calls.append(located)
        if is_in_markup:
            calls_in_markup.append(located)
        previous_end = end
    if has_markup or CALL_OPENER.search(text, previous_end):
        yield from calls_in_markup
    else:
        yield from all_calls


def _find_json_calls(text: str, tools: _Tools) -> Iterator[tuple[_Located, int]]:
    """Yield each JSON object that looks like a call, and the index at which it ends."""
    first_opener = CALL_OPENER.search(text)
    previous_end = num_attempts = 0
    chars_to_parse = _MAX_PASSES * len(text)  # a budget for failed attempts, which keeps the time linear
    for brace in re.finditer(r'\{\s*"', text):
        start = brace.start()
        if start < previous_end:  # within the previous call
            continue
        num_attempts += 1
        if num_attempts > MAX_OBJECTS or chars_to_parse < 0:
            return
        try:
            value, end = _DECODER.raw_decode(text, start)
            call = _as_call(value, tools, is_announced=bool(first_opener and first_opener.start() < start))
        except PARSE_ERRORS as error:
            call, end = None, getattr(error, "pos", len(text))
        if call is None:
            chars_to_parse -= end - start
        else:
            yield _Located(start, call), end
            previous_end = end


def _as_call(value: dict[str, Any], tools: _Tools, *, is_announced: bool) -> Call | None:
    """Convert a JSON object to a call; None for other JSON. ``is_announced``: call markup stands before the object."""
    fields = value["function"] if isinstance(value.get("function"), dict) else value
    name = next((fields[key] for key in ("name", "tool_name", "function") if isinstance(fields.get(key), str)), None)
    arguments_key = next((key for key in ("arguments", "parameters", "args", "input") if key in fields), None)
    signs_of_a_call = [is_announced, name in tools, arguments_key is not None]
    if name and signs_of_a_call.count(True) >= 2:
        return Call(name, as_arguments(fields[arguments_key] or {}) if arguments_key else {})
    if is_announced and len(value) == 1 and value.keys() <= tools.keys():  # Apertus writes {"calc": {"x": 1}}
        [(name, arguments)] = value.items()
        return Call(name, as_arguments(arguments))
    return None


_BEFORE_NAME = (
    RECIPIENT,  # gpt-oss
    r"\[TOOL_CALLS\]\s*(?![^{]{0,120}\[\s*\{\s*\"(?:name|arguments)\")",  # Mistral, unless a JSON list follows
    r"<\|tool_call_begin\|>\s*(?:functions\.)?",  # Kimi
    r"<function=",  # Functionary
    r"<\uff5ctool\u2581call\u2581begin\uff5c>\s*(?:function<\uff5ctool\u2581sep\uff5c>)?",  # DeepSeek
)
_NAME_BEFORE_JSON = re.compile(rf"(?:{'|'.join(_BEFORE_NAME)}){_NAME}([^{{]{{0,120}})(?=\{{)")


def _read_named_json(text: str, tools: _Tools) -> Iterator[_Located]:
    """Read calls such as ``[TOOL_CALLS]calc[ARGS]{"x": 1}``. An ID or a channel may stand between name and JSON."""
    previous_json_end = 0
    for head, body in _with_bodies(_NAME_BEFORE_JSON.finditer(text), text):
        name, before_json = head.groups()
        # After an XML parameter or another opener, the JSON is not this call's arguments. Kimi's
        # <|tool_call_argument_begin|> only looks like an opener, so the replacement keeps it from matching.
        is_other_json = "<param" in before_json or CALL_OPENER.search(before_json.replace("_argument_", " "))
        if head.start() < previous_json_end or is_other_json:
            continue
        try:
            arguments, previous_json_end = _DECODER.raw_decode(text, head.end())
        except PARSE_ERRORS:  # keep the invalid JSON as text, up to the next markup
            arguments = re.split(r"<[|\uff5c/]|\[TOOL_CALLS\]", body)[0]
        yield _Located(head.start(), Call(name, arguments))


_PREFIX = r"(?:[\w\uff5c]+[:\uff5c] ?)?"  # a tag's namespace, such as "minimax:"
_FUNCTION = re.compile(
    rf"<function={_NAME}>"  # Qwen3-Coder, Seed
    rf"|<{_PREFIX}(?:invoke|function)\s+name=[\"']?{_NAME}[\"']?\s*>"  # MiniMax, DeepSeek V3.2, MiniCPM
    rf"|<tool_call(?::\w+)?>\s*{_NAME}\s*(?=<(?:arg_key|tool_sep|/tool_call))"  # GLM, Hunyuan
)
_PARAMETER = re.compile(  # the same three families
    r"<parameter=\s*(?P<qwen_key>[^<>\s]+)\s*>"
    rf"|<{_PREFIX}param(?:eter)?\s+name=[\"']?(?P<named_key>[^\"'<>]+)(?:[\"'](?P<attributes>[^<>]*))?>"
    r"|<arg_key(?::\w+)?>(?P<glm_key>[^<>]+)</arg_key(?::\w+)?>\s*<arg_value(?::\w+)?>"
)
_VALUE_END = re.compile(rf"</{_PREFIX}(?:param|parameter|arg_value(?::\w+)?)>")
_FUNCTION_END = re.compile(rf"</{_PREFIX}(?:function|invoke|tool_call(?::\w+)?)>")


def _read_xml(text: str, tools: _Tools) -> Iterator[_Located]:
    """Read calls such as ``<function=calc><parameter=x>1</parameter></function>``, with a tag for each argument."""
    for head, raw_body in _with_bodies(_find_tags(_FUNCTION, text), text):
        name = head[head.lastindex or 0]  # the group of the family that has matched
        body = raw_body.replace("]<]minimax[>[", "")  # MiniMax M3 writes this token before every tag
        if body.lstrip().startswith("{"):
            continue  # its arguments are JSON
        declared = properties_of(tools.values(), name)
        parameters = _with_bodies(_find_tags(_PARAMETER, body), body)
        arguments: dict[str, Any] | str = dict(_xml_argument(tag, value, declared) for tag, value in parameters)
        inner = _FUNCTION_END.split(body)[0].strip()
        if not arguments and inner and not inner.startswith("<tool_sep"):  # tags named after the arguments: <x>1</x>
            arguments = as_arguments(parse_argument(inner, {"type": "object", "properties": declared}))
        yield _Located(head.start(), Call(name, arguments))


def _xml_argument(tag: re.Match[str], text: str, declared: Mapping[str, ResolvedSchema]) -> tuple[str, Any]:
    """Parse one key and value, from a match of ``_PARAMETER`` and the text between that tag and the next."""
    key = tag["qwen_key"] or tag["named_key"] or tag["glm_key"].strip()
    # The value ends at its last closing tag, such as </parameter>. If that is missing, it ends with the function.
    closings = [*_VALUE_END.finditer(text)][-1:] or _find_tags(_FUNCTION_END, text)[:1]
    if closings:
        text = text[: closings[0].start()]
    if tag["qwen_key"]:  # only this family puts the value on a line of its own
        text = text.removeprefix("\n").removesuffix("\n")
    if text == "None" and READS_PYTHON.search(tag[0]) and key in declared and "null" in declared[key].types:
        text = "null"  # MiniCPM's format may spell null as Python does
    is_string = 'string="true"' in (tag["attributes"] or "")
    return key, parse_argument(text, {"type": "string"} if is_string else declared.get(key, {}))


def _find_tags(pattern: re.Pattern[str], text: str) -> list[re.Match[str]]:
    """Find the tags of the same family as the first one. Other tags, and those within CDATA, are part of a value."""
    # Blank out each closed <![CDATA[...]]>, keeping all positions. A match's lastindex then identifies its family.
    masked = re.sub(r"(?s)<!\[CDATA\[.*?(\]\]>|\Z)", lambda part: " " * len(part[0]) if part[1] else part[0], text)
    tags = [*pattern.finditer(masked)]
    return [tag for tag in tags if tag.lastindex == tags[0].lastindex]


_GEMMA_CALL = re.compile(rf"(?:<\|tool_call>|<start_function_call>)\s*(?:call)?:{_NAME}\s*(?=\{{)")
_GEMMA_PART = re.compile(
    r'(?s)(?P<quote><\|"\|>|<escape>)(?P<string>.*?)(?P=quote)'
    r'|"(?:[^"\\]|\\.)*"?'  # a JSON string
    r'|(?<=[{,])\s*(?P<key>[^\s:,{}\[\]<"]+)\s*:'
    r'|(?<=:)(?P<bare_value>[^,{}\[\]<"]+)'
)


def _read_gemma(text: str, tools: _Tools) -> Iterator[_Located]:
    """Read Gemma's ``call:plan{city:<|"|>Ulm<|"|>,days:3}``, with bare keys and a token as the quotation mark."""
    for head, body in _with_bodies(_GEMMA_CALL.finditer(text), text):
        name, raw_arguments = head[1], re.split(r"<tool_call\|>|<end_function_call>", body)[0]
        arguments = as_arguments(_GEMMA_PART.sub(_gemma_part_as_json, raw_arguments))
        if isinstance(arguments, str):  # the rewritten text is no JSON object, so keep what the model wrote
            yield _Located(head.start(), Call(name, raw_arguments))
            continue
        # A bare 3 for an argument that must be a string means "3".
        for key, schema in properties_of(tools.values(), name).items():
            if schema.types - {"null"} == {"string"} and isinstance(arguments.get(key), int | float):
                arguments[key] = json.dumps(arguments[key])
        yield _Located(head.start(), Call(name, arguments))


def _gemma_part_as_json(part: re.Match[str]) -> str:
    """Rewrite one match of ``_GEMMA_PART`` as JSON: a string, a bare key or a bare value."""
    if part["quote"]:
        return json.dumps(part["string"])
    if part["key"]:
        return f"{json.dumps(part['key'])}:"
    if part["bare_value"] and part.string.startswith((",", "}"), part.end()):
        return json.dumps(parse_argument(part["bare_value"].strip(), {}))
    return part[0]


_PYTHON_LIST = re.compile(rf"(?:\A|<\|(?:tool_call_start|python_start|python_tag)\|>)\s*(?=\[\s*{_NAME}\()")
_PYTHON_LIST_END = re.compile(r"\)\s*(?:,\s*)?\]")


def _read_pythonic(text: str, tools: _Tools) -> Iterator[_Located]:
    """Read ``[name(key=value), ...]`` at the start of a turn or after a token (LFM2, Llama); only constant values."""
    for head, body in _with_bodies(_PYTHON_LIST.finditer(text), text):
        is_announced = bool(head[0].strip())
        if is_announced or head[1] in tools:
            for call in _python_calls(body, tools) or [Call(UNREADABLE, head[0] + body)]:
                yield _Located(head.start(), call)


def _python_calls(text: str, tools: _Tools) -> list[Call]:
    """Parse the list of calls with which a text starts. A string may contain ``)]``, so several ends are tried."""
    ends = [match.end() for match in _PYTHON_LIST_END.finditer(text.partition("<|tool_call_end|>")[0])]
    for end in ends[:-1][:_MAX_PASSES] + ends[-1:]:  # the first few, and the last
        with suppress(*PARSE_ERRORS, AttributeError):
            call_list: Any = _JsonConstants().visit(ast.parse(text[:end], mode="eval")).body
            return [_python_call(node, tools) for node in call_list.elts]
    return _unescaped_calls(text[: ends[-1]], tools) if ends else []


class _JsonConstants(ast.NodeTransformer):
    """A pass over Python's syntax tree that accepts JSON's ``true``, ``false`` and ``null`` as constants."""

    def visit_Name(self, node: ast.Name) -> ast.AST:
        words = {"true": True, "false": False, "null": None}
        return ast.Constant(words[node.id]) if node.id in words else node


def _python_call(node: ast.Call, tools: _Tools) -> Call:
    """Convert a call in Python's syntax tree. Positional arguments get their names from the tool's schema."""
    name = ast.unparse(node.func)
    arguments = [*zip(properties_of(tools.values(), name), node.args, strict=False)]  # the positional ones
    if len(arguments) < len(node.args):
        raise ValueError("too many arguments")
    arguments += [(str(keyword.arg), keyword.value) for keyword in node.keywords]
    return Call(name, json.loads(json.dumps({key: ast.literal_eval(value) for key, value in arguments})))


def _unescaped_calls(call_list: str, tools: _Tools) -> list[Call]:
    """Split invalid Python, such as ``[say(text='it's')]``, at the names of tools and arguments; [] if that fails.

    LFM2.5 writes such calls, because it does not escape quotes and line breaks.
    """
    # Both splits give any text before the first name, and then each name followed by its text.
    before, *parts = re.split(rf"(?:\A\[|\),)\s*({any_of(tools)})\(", call_list.rpartition(")")[0])
    calls = []
    for name, raw_arguments in batched(parts, 2, strict=True):
        unnamed, *pairs = re.split(rf"(?:\A|,)\s*({any_of(properties_of(tools.values(), name))})=", raw_arguments)
        values = {key: text.strip() for key, text in batched(pairs, 2, strict=True)}
        if before or unnamed.strip() or not all(values.values()):
            return []
        quoted = {key: text[1:-1] for key, text in values.items() if re.fullmatch(r"(?s)(['\"]).*\1", text)}
        calls.append(Call(name, {key: parse_argument(text, {}) for key, text in values.items()} | quoted))
    return calls


_READERS = (_read_xml, _read_named_json, _read_gemma, _read_pythonic, _read_json)


@dataclass(frozen=True)
class CallSyntax:
    """A reader for the calls of one chat template, from :func:`learn_syntax`.

    Attributes:
        opening: the text before the first call's name, such as ``<tool_call>{"name": "``.
        head: a regular expression for the start of a call. Its group is the tool's name.
        argument: a regular expression whose groups are a key and its value; None if the arguments are a JSON object.
    """

    opening: str
    head: str
    argument: str | None

    @property
    def needs_types(self) -> bool:
        """Whether a parser needs the schema to find the type of a value. JSON and Python-style calls show the type."""
        return self.argument is not None and not self.opening.endswith("[")

    def read(self, text: str, schemas: Sequence[Schema]) -> tuple[str, list[Call]]:
        """Split an answer, with its control tokens, into its words and its calls."""
        heads = list(re.finditer(self.head, text))
        if not heads:
            return text, []
        if self.argument:
            calls = [*_calls_with_argument_markup(text, heads, self.argument, schemas)]
        else:
            calls = [*_calls_with_json_arguments(text, heads)]

        # The words are the text before the first name, without the markup that opens the call.
        before, opening = text[: heads[0].start(1)], self.opening.replace(PROBE_NAME, heads[0][1])
        return before.removesuffix(common_end(before, opening)).strip(), calls


def _calls_with_argument_markup(
    text: str, heads: Sequence[re.Match[str]], argument_pattern: str, schemas: Sequence[Schema]
) -> Iterator[Call]:
    """Read the call after each head, in a syntax that has markup around each key and value."""
    for head, body in _with_bodies(heads, text):
        name, end = head[1], head.end() + len(body)
        declared = properties_of(schemas, name)
        # The pattern looks ahead for the end of the last value, which may overlap the next call's head.
        matches = re.findall(argument_pattern, text[head.end() : end + 4], re.DOTALL)
        # A match has one group for a string value and one for any other value. The unused one is empty.
        yield Call(name, {key: parse_argument("".join(groups), declared.get(key, {})) for key, *groups in matches})


def _calls_with_json_arguments(text: str, heads: Sequence[re.Match[str]]) -> Iterator[Call]:
    """Read the call after each head, in a syntax whose arguments are one JSON object."""
    previous_json_end = 0
    for head, body in _with_bodies(heads, text):
        if head.start(1) < previous_json_end:  # an argument of the previous call only looks like a head
            continue
        start = max(text.find("{", head.end()), head.end())
        try:
            _, end = json.JSONDecoder().raw_decode(text, start)
            previous_json_end = end
        except ValueError, RecursionError:  # take the text up to the next head
            end = head.end() + len(body)
        yield Call(head[1], as_arguments(text[start:end]))


def learn_syntax(write: Callable[[list[Call]], str]) -> CallSyntax | None:
    """Derive a reader from the text around the name, keys and values of probe calls; None if it fails on a new call.

    Args:
        write: renders calls as the template does; raises ValueError if the template rejects them.
    """
    # The examples here and below are for a made-up template that writes a probe call as
    #     <call=zq_name><arg=qa_first>ZQ one</arg><arg=zb_second>ZQ two</arg></call>
    # Its opening is "<call=", and its name_to_key is "><arg=".

    # Render one call with strings and one with numbers, and find the text before and after the tool's name.
    text_call = Call(PROBE_NAME, dict(zip(PROBE_KEYS, _PROBE_TEXTS, strict=True)))
    number_call = Call(PROBE_NAME, dict(zip(PROBE_KEYS, _PROBE_NUMBERS, strict=True)))
    with_texts, with_numbers = write([text_call]), write([number_call])
    opening, _, name_to_key = with_texts.partition(PROBE_KEYS[0])[0].rpartition(PROBE_NAME)

    openings = {opening}  # a second call may have another one, such as a comma
    with suppress(ValueError):  # some templates allow only one call
        after_first_call = write([text_call, number_call]).partition(_PROBE_TEXTS[1])[2]
        before_second_name = after_first_call.rpartition(PROBE_KEYS[0])[0].rpartition(PROBE_NAME)[0]
        openings.add(before_second_name.rpartition("}")[2] or opening)
    before_name = "|".join(sorted(map(_opening_pattern, openings)))

    # Build the patterns for the text after the name, and for an argument.
    without_arguments = write([Call(PROBE_NAME, {})]).rpartition(PROBE_NAME)[2]
    if re.search(rf'"{PROBE_KEYS[0]}":\s*"{_PROBE_TEXTS[0]}"', with_texts):  # the arguments are JSON
        after_name, argument = _loose_pattern(name_to_key.partition("{")[0]) + "[{]", None
    else:
        after_name = _loose_pattern(common_start([name_to_key, without_arguments]))
        argument = _argument_pattern(with_texts, with_numbers)
    syntax = CallSyntax(opening, rf"(?:{before_name})([\w.-]{{1,128}})(?={after_name})", argument)

    # Accept the reader only if it can read back a new call.
    test = Call(PROBE_NAME, {PROBE_KEYS[0]: "2 * (3 + 4), please", "zz": 5})
    return syntax if syntax.read(write([test]), [PROBE_TOOL])[1] == [test] else None


def _opening_pattern(opening: str) -> str:
    """Build a regex for the last characters before a call's name. An empty opening is the start of the turn."""
    ending = opening[-2:] if len(opening) < 5 else opening.rpartition(PROBE_NAME)[2][-14:]
    return _loose_pattern(ending) or r"\A"


def _argument_pattern(with_texts: str, with_numbers: str) -> str:
    """Build a regex for a key and its value, from two rendered probe calls: one with strings, one with numbers."""
    value_patterns = []
    for call, values in ((with_texts, _PROBE_TEXTS), (with_numbers, _PROBE_NUMBERS)):
        first_value, last_value = map(str, values)
        key_to_value = call.partition(PROBE_KEYS[0])[2].partition(first_value)[0]  # ">"
        value_to_key = call.partition(first_value)[2].partition(PROBE_KEYS[1])[0]  # "</arg><arg="
        value_start = re.escape(key_to_value)
        if values is _PROBE_NUMBERS:  # some templates name the value's type
            value_start = re.sub("number|integer", r"\\w+", value_start)
        next_key = rf"{re.escape(value_to_key)}[\w-]+{re.escape(key_to_value[:1])}"
        last_value_end = _value_end_pattern(value_to_key, call.partition(last_value)[2])
        value_patterns.append(rf"{value_start}(.*?)(?={next_key}|{last_value_end}|\Z)")
    # A key starts after the text that precedes both probe keys: "><arg=".
    before_keys = [with_texts.partition(key)[0].rpartition(PROBE_NAME)[2] for key in PROBE_KEYS]
    key_start = _loose_pattern(common_end(*before_keys).lstrip()[-10:])
    return rf"{key_start}([\w-]{{1,128}})(?:{'|'.join(value_patterns)})"


def _value_end_pattern(separator: str, ending: str) -> str:
    """Build a regex for the end of a value, from the text between two arguments and the text after the last.

    ``</arg><arg=`` and ``</arg></call>`` give the closing tag ``</arg>``. The texts ``", `` and ``")]`` share only a
    quotation mark, so the regex takes one more character of the ending, and matches ``")``.
    """
    shared = common_start([separator, ending])
    is_closing_tag = len(shared) > 4  # a shorter text, such as a quotation mark, could be part of a value
    return re.escape(shared.rstrip("<\n ") if is_closing_tag else ending[: len(shared) + 1]) or r"\Z"


def _loose_pattern(text: str) -> str:
    """Build a regex for a text in which white space and numbers may vary. The bounds keep a search linear."""
    return r"\s{0,16}".join(re.sub(r"\d+", r"\\d{1,9}", re.escape(word)) for word in re.split(r"\s+", text))
