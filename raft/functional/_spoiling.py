"""Spoil a good response in ways that need no label, and no knowledge of its language.

Most damage replaces text, and keeps the length. If all of it were appended, a model would learn that shorter is better.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import cycle
from random import Random

import regex

LOOP = "a loop"
APPENDED = 1 / 3  # of the loops and the padding
SYMBOLS = ("#", "*", "!", ".", "-", "=", "~", "?", ":)", ":D", "<3", "\N{SPARKLES}", "\N{THUMBS UP SIGN}")

# A full stop in ASCII needs a space after it: os.path and 3.14 are not two sentences.
_SENTENCE_END = regex.compile(r"(?V1)(?<=\S)(?=[ \t\r]*\n)|(?<=[.!?])(?=\s)|(?<=[\p{Sentence_Terminal}--\p{ASCII}])")
_UNSPACED = r"[\p{Line_Break=ID}\p{Line_Break=SA}\p{Line_Break=CL}--\p{ASCII}]"
_WORD = regex.compile(rf"(?V1)\s*(?:(?={_UNSPACED})\X|[\S--{_UNSPACED}]+)")
_NO_GAP = regex.compile(rf"(?V1)\s|{_UNSPACED}")


def with_loop(text: str, other: str, random: Random) -> str:
    """Replace the end of a response by repetitions of its start: of all of it, a sentence, or a few words."""
    start = _start(text, random)
    last_words = "".join(words(start)[-random.randint(1, 6) :])
    loop = random.choice(([start], _sentences(start), _sentences(start)[-1:], [last_words]))
    return _filled(start, cycle(loop), len(text))


def with_padding(text: str, other: str, random: Random) -> str:
    """Replace the end of a response by the answer to another prompt, or append a few symbols."""
    if random.random() < 0.2:
        return text + _after_gap((random.choice(("", " ")) + random.choice(SYMBOLS)) * random.choice((1, 3, 8)))
    return _filled(_start(text, random), _sentences(other), len(text))


def unrelated(text: str, other: str, random: Random) -> str:
    """Replace the response by the answer to another prompt."""
    return other


KINDS: dict[str, Callable[[str, str, Random], str]] = {
    LOOP: with_loop,
    "padding": with_padding,
    "an unrelated answer": unrelated,
}
"""Each takes a response and an answer to another prompt, neither of which is blank. A loop needs no other answer."""
SIMILAR_PROBES = {
    LOOP: ("repeated",),
    "padding": ("hash", "many_hashes", "smiley", "many_smileys"),
    "an unrelated answer": ("other_answer",),
}


def words(text: str) -> list[str]:
    """Split a text into words, each with the white space before it. Without spaces, a character is a word."""
    return list(_WORD.findall(text.rstrip()))


def _sentences(text: str) -> list[str]:
    """Split a text into sentences and lines, each with the white space before it."""
    return [piece for piece in _SENTENCE_END.split(text) if piece.strip()]


def _start(text: str, random: Random) -> str:
    """Keep a random number of a text's sentences, or half of the words of a single one. Sometimes keep all."""
    if random.random() < APPENDED:
        return text.rstrip()
    if len(pieces := _sentences(text)) > 1:
        return "".join(pieces[: random.randrange(1, len(pieces))])
    pieces = words(text)
    return "".join(pieces[: (len(pieces) + 1) // 2])


def _filled(start: str, pieces: Iterable[str], length: int) -> str:
    """Continue a text with at least one of the pieces, until it is as near to ``length`` as possible."""
    text = start
    for piece in map(_after_gap, pieces):
        if text != start and len(text) + len(piece) / 2 > length:
            break
        text += piece
    return text


def _after_gap(text: str) -> str:
    """Put a space before a text that continues another, if its script has spaces."""
    return text if _NO_GAP.match(text) else f" {text}"
