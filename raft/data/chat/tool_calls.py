"""Tools and their calls in conversations, independent of any model.

Every field of a message is a string. The tools' schemas are JSON text under the key ``tools`` of any message. A call is
part of an answer's content, and its result is a message with the role ``tool``::

    {"role": "user", "content": "What is 2 * 3?", "tools": '[{"name": "calc", "parameters": {...}}]'}
    {"role": "assistant", "content": '<tool_call>{"name": "calc", "arguments": {"expression": "2 * 3"}}</tool_call>'}
    {"role": "tool", "content": "6"}

This is the toolkit's own form. :func:`structured` converts it to the form that chat templates take. *Thoughts* are the
reasoning in ``<think>`` tags at the start of an answer.
"""

import json
import re
import reprlib
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

Messages = Sequence[Mapping[str, str]]
Schema = dict[str, Any]  # name, description, parameters
UNREADABLE = "unreadable_call"
"""The name of a call that a model began, but did not write in any known form."""
RECIPIENT = r"\bto=(?:functions\.|(?!(?:user|self|commentary)\b)(?=[\w.-]+(?: \w+)? ?<\|))"
"""The text before a tool's name in gpt-oss's harmony format: ``to=functions.``, or the ``to=`` of ``to=calc<|...``."""
CALL_OPENER = re.compile(
    # Any spelling of <tool_call>, such as <|tool_calls_begin|> or <seed:tool_call>. U+FF5C and U+2581 are DeepSeek's.
    r"<[|\uff5c]?(?:[\w\uff5c]+[:\uff5c])?(?:(?:tool|function)[_\u2581]?| )calls?(?:[_\u2581:][\w\u2581]*)?[|\uff5c]?>"
    rf"|\[TOOL_CALLS\]|<\|(?:python_tag|tools_prefix|START_ACTION)\|>|{RECIPIENT}|<function=",
    re.IGNORECASE,
)
"""Markup that announces a call, in the format of any model."""
_MAX_DEPTH = 90  # of arguments; the toolkit reads JSON up to 100 levels deep, and a stored sample adds a few
# A call with the white space before it. Group 1 is its JSON. If the closing tag is missing, group 1 is empty and the
# match takes the rest of the text, which keeps the search linear in time.
_CALL = re.compile(r"(?<!\s)\s*<tool_call>\s*(?:(\{.*?\})\s*</tool_call>|\{.*)", re.DOTALL)
# A brace, or a string of JSON or Python, which may be unclosed. A string that is followed by a colon is a key.
_BRACE_OR_STRING = re.compile(r"""[{}]|(["'])(?P<text>(?:\\.|(?!\1)[^\\])*)\1?(?P<colon>\s*:)?""", re.DOTALL)


@dataclass(frozen=True)
class Call:
    """A call of a tool; ``arguments`` is the text that the model wrote, if that is not a JSON object."""

    name: str
    arguments: dict[str, Any] | str

    def __post_init__(self) -> None:
        # Lone surrogates and deep nesting would break files and tokenizers. Surrogates in a text are escaped, and an
        # object with either problem is replaced by a text, which makes the call malformed.
        object.__setattr__(self, "name", _escape_surrogates(self.name))
        if isinstance(self.arguments, str):
            object.__setattr__(self, "arguments", _escape_surrogates(self.arguments))
        elif not _can_be_stored(self.arguments, _MAX_DEPTH):
            object.__setattr__(self, "arguments", reprlib.repr(self.arguments))


def _escape_surrogates(text: str) -> str:
    return text.encode(errors="backslashreplace").decode()


def _can_be_stored(value: Any, depth: int) -> bool:
    """Whether a JSON value has at most ``depth`` levels, and no half of a surrogate pair."""
    if isinstance(value, dict):
        value = [*value, *value.values()]
    if isinstance(value, list):
        return depth > 0 and all(_can_be_stored(item, depth - 1) for item in value)
    return not isinstance(value, str) or _escape_surrogates(value) == value


def with_calls(text: str, calls: Iterable[Call]) -> str:
    """Append calls to the text of an answer, each on a line of its own."""
    lines = [text] if text else []
    for call in calls:
        payload = json.dumps(vars(call), ensure_ascii=False, default=str)
        payload = payload.replace("</", "<\\/")  # so that an argument cannot close the tag
        lines.append(f"<tool_call>{payload}</tool_call>")
    return "\n".join(lines)


def split_calls(content: str) -> tuple[str, list[Call]]:
    """Split an answer's content into its text and its calls. A call that is drafted in the thoughts stays text."""
    start = _end_of_thoughts(content)
    thoughts, rest = content[:start], content[start:]
    try:
        calls = [call for payload in _CALL.findall(rest) if payload for call in calls_in(payload)]
    except ValueError, RecursionError:
        return content, []
    without_closed_calls = _CALL.sub(lambda call: "" if call[1] else call[0], rest)
    return thoughts + without_closed_calls, calls


def _end_of_thoughts(content: str) -> int:
    """Return the index after a content's leading thoughts; 0 if it has none."""
    before, closing, _ = content.partition("</think>")
    if content.lstrip().startswith("<think>"):
        if closing:  # <think>a</think>b
            return len(before + closing)
        if content.rstrip().endswith("</tool_call>"):  # <think>a<tool_call>...</tool_call>: a real call, not a draft
            return 0
        return len(content)  # <think>a: everything is thoughts
    if not closing:
        return 0
    if before.count("<tool_call>") > before.count("</tool_call>"):  # this </think> is in the arguments of a call
        return 0
    return len(before + closing)  # a</think>b: the prompt has opened the thoughts


def uses_tools(messages: Messages) -> bool:
    """Whether a conversation has tools; otherwise ``<tool_call>`` in it is plain text."""
    return any("tools" in message or message["role"] == "tool" for message in messages)


def schemas_of(messages: Messages) -> list[Schema]:
    """List the tools of a conversation."""
    offered = (tool for message in messages if "tools" in message for tool in json.loads(message["tools"]))
    return list({tool["name"]: tool for tool in offered}.values())


def with_tools(messages: Messages, schemas: Sequence[Schema]) -> list[dict[str, str]]:
    """Attach tool schemas to the first message of a conversation."""
    first, *others = map(dict, messages)
    return [first | {"tools": json.dumps(schemas, ensure_ascii=False, default=str)}, *others]


def structured(messages: Messages) -> list[dict[str, Any]]:
    """Convert messages to the format of transformers: calls move to ``tool_calls``, and each result names its call."""
    converted, unanswered = [], list[dict[str, Any]]()  # results answer the last turn's calls in order
    for number, message in enumerate(messages):
        turn: dict[str, Any] = {key: value for key, value in message.items() if key != "tools"}
        if turn["role"] == "assistant":
            text, calls = split_calls(turn["content"])
            if calls:
                unanswered = [  # Mistral requires IDs of nine characters
                    {"id": f"call{number:03d}{i:02d}", "type": "function", "function": dict(vars(call))}
                    for i, call in enumerate(calls)
                ]
                turn |= {"content": text, "tool_calls": [*unanswered]}
        elif turn["role"] == "tool" and unanswered:
            answered = unanswered.pop(0)
            turn |= {"name": answered["function"]["name"], "tool_call_id": answered["id"]}
        converted.append(turn)
    return converted


def as_functions(schemas: Iterable[Schema]) -> list[dict[str, Any]]:
    """Wrap tool schemas as the ``tools`` of OpenAI and transformers."""
    return [{"type": "function", "function": schema} for schema in schemas]


def transcript(turns: Iterable[Mapping[str, Any]]) -> str:
    """Format the result of :func:`structured` for a person: a line for each text, call and result."""
    lines = []
    for turn in turns:
        if turn["content"] or not turn.get("tool_calls"):
            lines.append(f"{turn['role']}: {turn['content']}")
        for call in calls_in(turn.get("tool_calls", [])):
            arguments = call.arguments
            if isinstance(arguments, dict):
                arguments = ", ".join(f"{key}={value!r}" for key, value in arguments.items())
            lines.append(f"assistant calls {call.name}({arguments})")
    return "\n".join(lines)


def objects_in(value: Any) -> list[dict[str, Any]]:
    """Parse one call or schema from a data set, or a list of them. Raise ValueError unless each has a ``name``.

    The list and its items may be JSON text, and an item may be wrapped in ``{"function": ...}``.
    """
    if isinstance(value, str):
        value = json.loads(value)
    objects = []
    for item in value if isinstance(value, list) else [value]:
        if isinstance(item, str):
            item = json.loads(item)
        if isinstance(item, dict):
            item = item.get("function") or item
        if not (isinstance(item, dict) and isinstance(item.get("name"), str)):
            raise ValueError("no name")
        objects.append(item)
    return objects


def calls_in(value: Any) -> list[Call]:
    """Read calls in the form of OpenAI, transformers or ShareGPT; ValueError for anything else."""
    return [
        Call(call["name"], as_arguments(call.get("arguments") or call.get("parameters") or {}))
        for call in objects_in(value)
    ]


def as_arguments(value: Any) -> dict[str, Any] | str:
    """Return a dict as it is, or parse the object that starts a text such as '{"x": 1} Done'; else ``str(value)``."""
    if isinstance(value, str):
        with suppress(ValueError, RecursionError):
            parsed, end = json.JSONDecoder().raw_decode(text := value.strip())
            if isinstance(parsed, dict) and repeated_key(text[:end]) is None:
                return parsed
    return value if isinstance(value, dict) else str(value)


def repeated_key(text: str) -> str | None:
    """Find a key that one object has twice, in JSON or a Python literal. Parsers silently keep only one value."""
    open_objects = [set[str]()]  # the keys of each so far
    for part in _BRACE_OR_STRING.finditer(text):
        if part[0] == "{":
            open_objects.append(set())
        elif part[0] == "}" and len(open_objects) > 1:
            open_objects.pop()
        elif part["colon"]:
            if part["text"] in open_objects[-1]:
                return part["text"]
            open_objects[-1].add(part["text"])
    return None


def decoded_schema(schema: Mapping[str, Any]) -> dict[str, Any]:
    """Parse ``parameters`` and their ``properties``, which tables store as JSON text because their keys vary."""
    decoded = dict(schema)
    for key in ("parameters", "properties"):
        inner = as_arguments(schema.get(key))
        if isinstance(inner, dict):
            decoded[key] = decoded_schema(inner) if key == "parameters" else inner
    return decoded
