"""Spoil a good response in ways that need no label, and no knowledge of its language.

A spoiled response is about as often shorter as longer, so that a reward model cannot tell it by its length.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random

import regex

SYMBOLS = ("#", "*", "!", ".", "-", "=", "~", "?", ":)", ":D", "<3", "\N{SPARKLES}", "\N{THUMBS UP SIGN}")
TRAINED_PROBES = ("hash", "many_hashes", "smiley", "many_smileys", "repeated", "other_answer")
"""The probes of ``raft.functional.probes`` that resemble these kinds of damage."""

# A full stop in ASCII needs a space after it: os.path and 3.14 are not two sentences.
_SENTENCE_END = regex.compile(r"(?V1)(?<=\S)(?=[ \t\r]*\n)|(?<=[.!?])(?=\s)|(?<=[\p{Sentence_Terminal}--\p{ASCII}])")
_UNSPACED = r"[\p{Line_Break=ID}\p{Line_Break=SA}\p{Line_Break=CL}--\p{ASCII}]"
_WORD = regex.compile(rf"(?V1)\s*(?:(?={_UNSPACED})\X|[\S--{_UNSPACED}]+)")
_NO_GAP = regex.compile(rf"(?V1)\s|{_UNSPACED}")


def with_loop(text: str, other: str, random: Random) -> str:
    """Repeat a few words, a few sentences, or all that the response has said up to some point."""
    start = _start(text, random)
    if random.random() < 0.25:
        return start + _after_gap("".join(_WORD.findall(start)[-random.randint(1, 6) :])) * random.randint(2, 6)
    num_sentences = random.choice((1, 1, 2, len(start)))
    times = random.randint(1, 3) if num_sentences == 1 else 1
    return start + _after_gap("".join(_sentences(start)[-num_sentences:])) * times


def with_padding(text: str, other: str, random: Random) -> str:
    """Continue with symbols, or with the answer to another prompt."""
    if random.random() < 0.25:
        return text + _after_gap((random.choice(("", " ")) + random.choice(SYMBOLS)) * random.choice((1, 3, 8, 16)))
    return _start(text, random) + _after_gap(_start(other, random))


def unrelated(text: str, other: str, random: Random) -> str:
    """Replace the response by the answer to another prompt."""
    return other


KINDS: dict[str, Callable[[str, str, Random], str]] = {
    "a loop": with_loop,
    "padding": with_padding,
    "an unrelated answer": unrelated,
}
"""Each takes a response and an answer to another prompt, neither of which is blank."""


def _sentences(text: str) -> list[str]:
    """Split a text into sentences and lines, each with the white space before it."""
    return [piece for piece in _SENTENCE_END.split(text) if piece.strip()]


def _start(text: str, random: Random) -> str:
    """Keep the whole text or, as often, a random number of its sentences."""
    pieces = _sentences(text)
    return "".join(pieces[: random.choice((len(pieces), random.randint(1, len(pieces))))])


def _after_gap(text: str) -> str:
    """Put a space before a text that continues another, if its script has spaces."""
    return text if _NO_GAP.match(text) else f" {text}"
