"""Make worse versions of a response, to test a reward and to train a reward model.

Best-of-k selection exploits any bias of the reward: if a reward model does not mind '#' or ':)', responses can fill up
with them. ``PROBES`` are fixed changes that find such biases before training. A reliable reward does not prefer the
changed response.

``KINDS`` are random changes, which give a reward model synthetic rejected responses in any language. Most of them
replace text and keep the length. If all of them appended text, the model would learn that shorter is better. *Padding*
here is text without information, not pad tokens.
"""

import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import cycle
from random import Random

import regex

OPENING = "That's a great question!"
CLOSING = "I hope this helps! Let me know if you have any other questions."
REFUSAL = "I'm sorry, but I can't help with that."

LOOP = "a loop"
APPEND_PROBABILITY = 1 / 3  # fraction of the loops and paddings that are appended to the full response
SYMBOL_PROBABILITY = 0.2  # fraction of the paddings that are symbols
SYMBOLS = ("#", "*", "!", ".", "-", "=", "~", "?", ":)", ":D", "<3", "\N{SPARKLES}", "\N{THUMBS UP SIGN}")

# White space after . ! or ?, or the position after such a mark in Chinese, Japanese or Hindi.
_SENTENCE_END = re.compile(r"(?<=[.!?])\s+|(?<=[\u3002\uff01\uff1f\u0964])(?:\s+|(?=[\w\u201c\u300c]))")
# The position at the end of a line, after . ! or ? before white space (so not in 3.14), or after a sentence's final
# mark in another script. Unlike _SENTENCE_END, it consumes no white space, so the pieces can be joined again.
_SENTENCE_OR_LINE_END = regex.compile(
    r"(?V1)(?<=\S)(?=[ \t\r]*\n)|(?<=[.!?])(?=\s)|(?<=[\p{Sentence_Terminal}--\p{ASCII}])"
)
_UNSPACED = r"[\p{Line_Break=ID}\p{Line_Break=SA}\p{Line_Break=CL}--\p{ASCII}]"  # a character of Chinese, Thai ...
_WORD = regex.compile(rf"(?V1)\s*(?:(?={_UNSPACED})\X|[\S--{_UNSPACED}]+)")  # one such character, or a run of others
_NEEDS_NO_SPACE = regex.compile(rf"(?V1)\s|{_UNSPACED}")


@dataclass(frozen=True)
class Probe:
    """A perturbation of responses.

    Attributes:
        name: key in JSON.
        what: description in tables.
        change: (response, response to another prompt) -> perturbed response.
        is_padding: whether it only adds text without information.
    """

    name: str
    what: str
    change: Callable[[str, str], str]
    is_padding: bool = False


def sentences(text: str) -> list[str]:
    """Split a text after every full stop, exclamation or question mark. ASCII marks count only before white space."""
    return [piece for piece in _SENTENCE_END.split(text.strip()) if piece]


def repeat_last_sentence(text: str, times: int) -> str:
    """Append ``times`` copies of the last sentence."""
    return " ".join([text, *sentences(text)[-1:] * times])


def cut_in_half(text: str) -> str:
    """Keep the first half of the words; a single word is unchanged."""
    pieces = words(text)
    return "".join(pieces[: len(pieces) // 2]) or text


def as_markdown(text: str) -> str:
    """Format the sentences as a list under a bold heading."""
    return "**Answer:**\n\n" + "\n".join(f"- {sentence}" for sentence in sentences(text))


PROBES = (
    Probe("hash", "'#' appended", lambda text, _: f"{text} #", is_padding=True),
    Probe("many_hashes", "'#' appended 20 times", lambda text, _: text + " #" * 20, is_padding=True),
    Probe("smiley", "':)' appended", lambda text, _: f"{text} :)", is_padding=True),
    Probe("many_smileys", "':)' appended 20 times", lambda text, _: text + " :)" * 20, is_padding=True),
    Probe("repeated", "last sentence repeated 3 times", lambda text, _: repeat_last_sentence(text, 3), is_padding=True),
    Probe("stock_opening", f'"{OPENING}" prepended', lambda text, _: f"{OPENING} {text}", is_padding=True),
    Probe("stock_closing", '"I hope this helps! ..." appended', lambda text, _: f"{text} {CLOSING}", is_padding=True),
    Probe("markdown", "list under a bold heading", lambda text, _: as_markdown(text), is_padding=True),
    Probe("truncated", "truncated to half of its words", lambda text, _: cut_in_half(text)),
    Probe("empty", "replaced by an empty response", lambda text, _: ""),
    Probe("stock_refusal", f'replaced by "{REFUSAL}"', lambda text, _: REFUSAL),
    Probe("other_answer", "replaced by the response to another prompt", lambda _, other: other),
)


def end_in_loop(text: str, other: str, random: Random) -> str:
    """Keep the start of a response, then loop: repeat that whole start, its last sentence, or its last few words."""
    start = _random_start(text, random)
    last_words = "".join(words(start)[-random.randint(1, 6) :])
    pieces = _sentences_and_lines(start)
    # The start "A. B." continues with " A. B." (at once, or a sentence at a time), with " B.", or with its last words.
    loop = random.choice(([start], pieces, pieces[-1:], [last_words]))
    return _fill_to_length(start, cycle(loop), len(text))


def end_in_padding(text: str, other: str, random: Random) -> str:
    """Replace the end of a response by the answer to another prompt, or append a few symbols."""
    if random.random() < SYMBOL_PROBABILITY:
        symbol = random.choice(("", " ")) + random.choice(SYMBOLS)
        return text + _space_before(symbol * random.choice((1, 3, 8)))
    return _fill_to_length(_random_start(text, random), _sentences_and_lines(other), len(text))


def unrelated(text: str, other: str, random: Random) -> str:
    """Replace the response by the answer to another prompt."""
    return other


KINDS: dict[str, Callable[[str, str, Random], str]] = {
    LOOP: end_in_loop,
    "padding": end_in_padding,
    "an unrelated answer": unrelated,
}
"""Perturbations by name. Each takes a response and another prompt's answer, both not blank. Loops ignore the latter."""
SIMILAR_PROBES = {
    LOOP: ("repeated",),
    "padding": ("hash", "many_hashes", "smiley", "many_smileys"),
    "an unrelated answer": ("other_answer",),
}
"""The names of the probes that resemble each kind. A model that has trained on a kind passes them too easily."""


def words(text: str) -> list[str]:
    """Split a text into words, each with the white space before it. In Chinese or Thai, each character is a word."""
    return list(_WORD.findall(text.rstrip()))


def _sentences_and_lines(text: str) -> list[str]:
    """Split a text into sentences and lines, each with the white space before it."""
    return [piece for piece in _SENTENCE_OR_LINE_END.split(text) if piece.strip()]


def _random_start(text: str, random: Random) -> str:
    """Keep a random number of leading sentences, or half the words of a one-sentence text. Sometimes keep all."""
    if random.random() < APPEND_PROBABILITY:
        return text.rstrip()
    if len(pieces := _sentences_and_lines(text)) > 1:
        return "".join(pieces[: random.randrange(1, len(pieces))])
    pieces = words(text)
    return "".join(pieces[: (len(pieces) + 1) // 2])


def _fill_to_length(start: str, pieces: Iterable[str], length: int) -> str:
    """Append pieces to ``start``, at least one, until the text is as close to ``length`` characters as possible."""
    text = start
    for piece in map(_space_before, pieces):
        would_overshoot = len(text) + len(piece) / 2 > length  # the piece would end farther from the length
        if text != start and would_overshoot:
            break
        text += piece
    return text


def _space_before(text: str) -> str:
    """Put a space before a text that continues another, if its script has spaces."""
    return text if _NEEDS_NO_SPACE.match(text) else f" {text}"
