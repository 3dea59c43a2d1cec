"""Find the tool calls in what a model wrote, in any common form: models often leave the one of their template."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import pairwise

from raft.data.call_forms import READERS
from raft.data.thoughts import Split
from raft.data.tool_calls import OPENER, UNREADABLE, Call, Schema, as_arguments
from raft.data.tool_syntax import CallSyntax, common_end, properties_of

_TRAILING_MARKUP = re.compile(r"(?:<[^<>\s]{1,40}>|\[TOOL_CALLS\]|```\w*|\]<\]minimax\[>\[|[\[\s])\Z")
_AFTER_CALL = re.compile(r"(?i)(?:</[^<>]*(?:call|function)[^<>]*>|call\|>|call_end\|>|\}\]?(?=\s+[a-z]))\s*[^\s<\]]")
_CHANNEL = re.compile(r"(?:<\|end\|>)?(?:<\|(?:start|begin)\|>assistant)?(?:<\|channel\|>\w+)?\s*\Z")


def read_calls(text: str, schemas: Sequence[Schema], own: CallSyntax | None) -> tuple[str, list[Call]]:
    """Split a turn, after its thoughts, into its text and its calls. ``own`` is the syntax of the model's template.

    Something that is marked as a call but cannot be read becomes a call named ``UNREADABLE``.
    """
    by_name = {schema["name"]: schema for schema in schemas}
    forms = [found for reader in READERS if (found := [*reader(text, by_name)])]
    found = min(forms, key=lambda calls: calls[0][0], default=[])  # the arguments of a call may look like another
    said, calls = own.read(text, schemas) if own else (text, [])
    if found and not (calls and text.find(calls[0].name, len(said)) < found[0][0]):
        said, calls = text[: found[0][0]], [_unwrapped(call, schemas) for _, call in found]
        if own and "{" in own.opening and not OPENER.search(said):
            said = said.removesuffix(common_end(said, own.opening.partition("{")[0]))
        calls += [Call(UNREADABLE, part) for part in _unread(text, found)]
    elif not calls and (opener := _first_opener(text) or _own_opener(text, own)):
        said, calls = text[: opener.start()], [Call(UNREADABLE, text[opener.start() :])]
    return (_without_trailing_markup(said), calls) if calls else (text, [])


def before_calls(split: Split, schemas: Sequence[Schema]) -> Split:
    """End open thoughts at the calls that end the turn, as Qwen3.5 writes them; a draft is followed by more words."""
    drafts = [*_AFTER_CALL.finditer(split.thoughts)]
    start = drafts[-1].end() if drafts else 0
    if split.rest is None and (opener := _first_opener(split.thoughts[start:])):
        thoughts, rest = split.thoughts[: start + opener.start()], split.thoughts[start + opener.start() :]
        if read_calls(rest, schemas, None)[1][0].name != UNREADABLE:
            return Split(thoughts, rest, split.tags)
    return split


def _unwrapped(call: Call, schemas: Sequence[Schema]) -> Call:
    """Take the arguments out of a single one that the tool does not have, and that only wraps them."""
    known, given = properties_of(schemas, call.name), call.arguments if isinstance(call.arguments, dict) else {}
    if len(given) != 1 or (key := next(iter(given))) in known or key not in ("arguments", "input", "properties"):
        return call
    inner = as_arguments(given[key]) if isinstance(given[key], str | dict) else None
    return Call(call.name, inner) if isinstance(inner, dict) and inner.keys() <= known.keys() else call


def _unread(text: str, found: Sequence[tuple[int, Call]]) -> list[str]:
    """List the parts that start with the same markup as the first call, but in which no call was found."""
    mark = next((one[0] for one in reversed([*OPENER.finditer(text)]) if one.start() <= found[0][0]), None)
    if not mark or any(mark in str(call.arguments) for _, call in found):
        return []
    starts = [one.start() for one in re.finditer(re.escape(mark), text) if not _is_mention(one)]
    return [
        text[start:end]
        for start, end in pairwise([*starts, len(text)])
        if text[start + len(mark) : end].strip() and not any(start <= at < end for at, _ in found)
    ]


def _first_opener(text: str) -> re.Match[str] | None:
    return next((one for one in OPENER.finditer(text) if not _is_mention(one)), None)


def _is_mention(opener: re.Match[str]) -> bool:
    """Whether a sentence only names the markup."""
    before, after = opener.string[: opener.start()][-2:], opener.string[opener.end() :][:12]
    return before.endswith("`") or bool(re.fullmatch(r"\w ", before) and re.match(r" \w+[ .,]", after))


def _own_opener(text: str, own: CallSyntax | None) -> re.Match[str] | None:
    """Find the last tag that the template writes before a call's name."""
    tags = re.findall(r"<[^<>/]+>|\[\w+\]", own.opening.rpartition("<|message_sep|>")[2]) if own else []
    marks = [tag for tag in tags if re.search("tool|call|use|action|invoke", tag, re.IGNORECASE)]
    return (
        next((one for one in re.finditer(re.escape(marks[0]), text) if not _is_mention(one)), None) if marks else None
    )


def _without_trailing_markup(said: str) -> str:
    said = _CHANNEL.sub("", said[: opener.start()] if (opener := _first_opener(said)) else said)
    while (end := _TRAILING_MARKUP.search(said[-60:])) and not end[0].startswith("</"):
        said = said[: -len(end[0])]
    return said
