"""The one reading of a response: its thoughts and its answer, in the markup of any known family of models.

Within the toolkit, thoughts that a model marks with special tokens, or that data has in a field of their own, stand
between ``<think>`` and ``</think>``.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from raft.data.tool_calls import OPENER

THINK, THOUGHT = "<think>", "</think>"
REASONING_KEYS = ("reasoning_content", "reasoning", "thinking")  # of a message
MARKUPS = {
    "[THINK]": "[/THINK]",  # Ministral, Magistral
    "<|channel>thought": "<channel|>",  # Gemma 4
    "<|channel|>analysis<|message|>": "<|end|>",  # harmony: gpt-oss
    "<|START_THINKING|>": "<|END_THINKING|>",  # Command
    "<|inner_prefix|>": "<|inner_suffix|>",  # Apertus
    "\u25c1think\u25b7": "\u25c1/think\u25b7",  # Kimi-VL
    "to=self<|message|>": "<|eom|>",  # Muse
    "<|think|>": "<|end|>",  # Solar
    "<|content_thinking|>": "<|end_message|>",  # Inkling
    "<|open|>think<|sep|>": "<|close|>think<|sep|>",  # Kimi K3
    "Here are my reasoning steps:": "[BEGIN FINAL RESPONSE]",  # Apriel
}
"""Opening -> closing, next to tags such as ``<think>``, ``<seed:think>`` and ``<thinking>``."""
_TAG, _UNQUOTED = r"(?:\w+:)?think(?:ing)?(?::\w+)?", r"(?<![`\"'])"
_OPENINGS = "|".join([f"<{_TAG}>", *map(re.escape, MARKUPS)])
_OPENING = re.compile(rf"{_UNQUOTED}(?:{_OPENINGS})")
_CLOSINGS = [one for one in MARKUPS.values() if not one.startswith(("<|end", "<|eom"))]  # those end any message
_CLOSING = re.compile("|".join([rf"(?<!`)(?<!: \")</{_TAG}>", *map(re.escape, _CLOSINGS)]))
_HEADERS = (
    r"(?:<\|start\|>assistant)?<\|channel\|>(?:final|commentary)(?: <\|constrain\|>\w+)?<\|message\|>",
    r"(?:<\|start\|>assistant)? ?to=(?:user|commentary)<\|message\|>",
    r"<\|START_(?:TEXT|RESPONSE)\|>",
    r"(?:<\|begin\|>assistant)?<\|content\|>",
    r"(?:<\|message_model\|>)?<\|content_text\|>",
    r"<\|open\|>response<\|sep\|>",
)
_HEADER = re.compile("|".join(_HEADERS))
_FOOTER = re.compile(
    r"(?:<\|(?:return|eo[tm]|\w*(?:end|END)\w*)\|>|<\|close\|>(?:\w+<\|sep\|>)?|\[END FINAL RESPONSE\])\s*\Z"
)
_END_OF_CALL = re.compile(r"</[^<>]*calls?[^<>]*>|call\|>|end[|\uff5c]>|\}\]?\s*\Z")
_WRAPPED = re.compile(r"(?s)\s*<response>(.*)</response>\s*")  # Granite


@dataclass(frozen=True)
class Reading:
    """The parts of a response. ``answer`` is None if the response has only thoughts, as when they are cut off."""

    thoughts: str
    answer: str | None


@dataclass(frozen=True)
class Split:
    """A text, split after its thoughts. ``rest`` is None if they do not end; ``tags`` open and close them."""

    thoughts: str
    rest: str | None
    tags: tuple[str, str]


def closing_of(opening: str) -> str:
    """Return the text that ends the thoughts that ``opening`` starts."""
    return MARKUPS.get(opening) or f"</{opening[1:]}"


def split_thoughts(text: str) -> Split | None:
    """Split a text after its last thoughts; None if it has none. A closing alone ends those that a prompt opened."""
    found, thoughts, rest = None, list[str](), text
    while True:
        opened, closed = _OPENING.search(rest), _CLOSING.search(rest)
        opened = None if opened and _is_mention(opened) else opened
        first = min(filter(None, (opened, closed)), key=re.Match.start, default=None)
        if first is None or _is_within_call(first):
            return found and Split("\n".join(thoughts), rest, found)
        if first is opened:
            before, tags = rest[: first.start()], (first[0], closing_of(first[0]))
            inner, end, rest = rest[first.end() :].partition(tags[1])
            thoughts.append(inner if first[0] in MARKUPS else before.lstrip() + inner)
            if not end:
                return Split("\n".join(thoughts), None, tags)
        else:
            tags, inner, rest = ("", first[0]), rest[: first.start()], rest[first.end() :]
            thoughts.append(inner)
        found = tags


def _is_mention(opening: re.Match[str]) -> bool:
    """Whether an opening that nothing closes is only part of a sentence."""
    before, after = opening.string[: opening.start()], opening.string[opening.end() :]
    is_within = before if opening[0].endswith(":") else re.fullmatch(r"\w ", before[-2:]) and after.startswith(" ")
    return bool(is_within) and closing_of(opening[0]) not in after


def _is_within_call(tag: re.Match[str]) -> bool:
    """Whether a tag is part of a call, such as of an argument."""
    starts = [one.start() for one in OPENER.finditer(tag.string) if one.start() < tag.start()]
    return bool(starts) and not _END_OF_CALL.search(tag.string, starts[-1], tag.start())


def without_header(text: str) -> str:
    """Remove the markup around an answer, such as its channel. Of several messages, the last is the answer."""
    *before, text = _HEADER.split(text)
    while (before or "[END FINAL RESPONSE]" in text[-40:]) and (footer := _FOOTER.search(text)):
        text = text[: footer.start()]
    return text


def names_markup(pattern: str) -> bool:
    """Whether a regular expression checks the format of a response, and so must see all of it."""
    return bool(re.search(r"</?think|think(ing)?\\?[>\]]|response>", pattern, re.IGNORECASE))


def read(text: str) -> Reading:
    """Read a response that includes whatever opening its prompt has given it."""
    split = split_thoughts(text)
    if split is None:
        return Reading("", without_header(text).strip())
    answer = without_header(split.rest or "")
    return Reading(
        split.thoughts.strip(), (inner[1] if (inner := _WRAPPED.fullmatch(answer)) else answer).strip() or None
    )


def open_thoughts(tail: str | None) -> str:
    """Return the end of a prompt from the opening of thoughts that it has not closed; "" if there are none."""
    openings = [*_OPENING.finditer(tail or "")]
    if not (tail and openings) or closing_of(openings[-1][0]) in tail[openings[-1].end() :]:
        return ""
    return tail[openings[-1].start() :]


def opens_thoughts(text: str) -> bool:
    """Whether a text starts with an opening."""
    return bool(_OPENING.match(text.lstrip()))


def with_thoughts(thoughts: str, answer: str) -> str:
    """Put thoughts before an answer, in the toolkit's own tags."""
    return f"{THINK}\n{thoughts.strip()}\n{THOUGHT}\n\n{answer}" if thoughts.strip() else answer


def leading_thoughts(content: str) -> tuple[str, str]:
    """Undo :func:`with_thoughts`; the thoughts are "" if the content does not start with complete ones."""
    thoughts, end, answer = content.lstrip().removeprefix(THINK).partition(THOUGHT)
    has_some = content.lstrip().startswith(THINK) and end and thoughts.strip()
    return (thoughts.strip("\n"), answer.lstrip()) if has_some else ("", content)
