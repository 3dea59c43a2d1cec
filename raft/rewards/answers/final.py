"""Find the final answer in a response or a solution."""

from __future__ import annotations

import re
import unicodedata
from dataclasses import dataclass
from fractions import Fraction
from functools import lru_cache

from raft.rewards.answers.choices import chosen_letters, only_letter
from raft.rewards.answers.marks import Box, after_retraction, boxes_in, last_boxes, phrases_after
from raft.rewards.answers.numbers import MAGNITUDE
from raft.rewards.answers.text import (
    LONGEST_LINE,
    Span,
    expressions_in,
    has_words,
    is_list_of_numbers,
    masked,
    normalised,
    parts_of,
    trimmed,
    unwrapped,
)
from raft.rewards.code.blocks import inside_tags

LONGEST_EXPRESSION = 100
"""Characters of a text without numbers that is read as an answer, such as a name."""

_ENDING = re.compile(r"####([^#\n]+)\Z")  # of GSM8K; other lines with #### are headings
# "#### 1. Add the numbers" is a heading, "#### 42. That is all." is not.
_MARKED_NUMBER = re.compile(r"(?<!#)#### *(-?\$?\d+(?:[.,/]\d+)*)(?:\.? *$|\.? [A-Z][a-z ][^\n]*[.!]\Z)", re.MULTILINE)
_ASCII = str.maketrans("−－⁄０１２３４５６７８９", "--/0123456789")
_DASH = re.compile(r"(?<![\w)])[–‑](?=\d)")
_FRACTION = re.compile(r"(?:(\d{1,99}) ?)?([¼-¾⅐-⅞])")
# With an ordinary space, "100 200" is rather two numbers.
_GROUPED = re.compile(r"(?<![\d.,])(?<!\d )(?:\d{1,3}(?:[\u00a0\u2009\u202f]\d{3})+|\d{1,2}(?: \d{3})+)(?! ?\d)")
_SAME_SENTENCE = re.compile(r"[^.\n]*(?:\band\b|[,;])[^.\n]*|[\s$]*")
_CALCULATION = re.compile(r"[\w)] ?[-+*].*=|\d[a-z] ?=|=.*=")
_SCALE_AFTER_BOX = re.compile(rf" ?(?:\$|\\\))? ?(\\?%|percent|{MAGNITUDE})")
_OPERATION = re.compile(r"(?: [a-z/]+){1,3} [-+*/x=] .*=| (?:plus|minus|times|divided)\b.*\b(?:is|equals)\b")
_VALUE_LINES = re.compile(r"(?:(?:[a-z] ?= ?)?-?\d+(?:[./]\d+)? *(?:\n|\Z)){2,}")
_ANYTHING = re.compile(r"(?s).*")
_RESULT = re.compile(
    r"(?i)=|\b(?:so|therefore|thus|hence|total of|gives|giving|equals|leaving)\b"
    r"|^(?:after|in|if|for|with|at|since)\b[^,]*, |\bis\b"
)


@dataclass(frozen=True)
class Stated:
    """The final answer of a text.

    Attributes:
        readings: the ways to read it, the most literal first: "5!" may be a factorial or a happy 5. Empty without one.
        is_marked: whether a box or a phrase such as "Answer:" shows that it is the answer.
    """

    readings: tuple[str, ...]
    is_marked: bool = False


def plain_numbers(text: str) -> str:
    """Write typographic numbers in ASCII: −5, ½, 1½, full-width digits, and thousands separated by spaces."""

    def fraction(match: re.Match[str]) -> str:
        return str(int(match[1] or 0) + Fraction(unicodedata.numeric(match[2])).limit_denominator(10))

    text = _DASH.sub("-", text.translate(_ASCII))
    return _FRACTION.sub(fraction, _GROUPED.sub(lambda match: "".join(match[0].split()), text))


def after_hashes(text: str) -> str:
    """Return the answer that ``####`` marks: at the end, or as the only such number; else the text."""
    marked, ending = list(_MARKED_NUMBER.finditer(text)), _ENDING.search(text)
    if len(marked) == 1 and not re.search(r"\\boxed|####", text[marked[0].end() :]):
        return marked[0][1]
    return ending[1] if ending else text


@lru_cache(maxsize=64)
def final_part(text: str) -> str:
    """Return the normalised part with the answer: after ``</think>``, in the last ``<answer>``, after ``####``."""
    text = text.rpartition("</think>")[2]
    text = plain_numbers(after_retraction(inside_tags(text, "answer")).strip())
    marked = after_hashes(text)
    return normalised(text if "\\boxed" in text and has_words(marked) and not re.search(r"\d", marked) else marked)


def is_sentence(part: str) -> bool:
    """Whether a final part has words, or a ``\\boxed`` answer, rather than being an expression itself."""
    return "\\boxed" in part or has_words(part)


def lone_choice(part: str) -> str | None:
    """Return the letter if a correct answer is only one from A to J, as in ``(B)``; else None."""
    readings = stated_answer(part).readings
    return only_letter(readings[0]) if readings else None


def final_choice(part: str) -> str | None:
    """Return the letter from A to J that a response chose; None if it names none, or several."""
    letters = chosen_letters(part)
    return letters.pop() if len(letters) == 1 else None


@lru_cache(maxsize=64)  # a response is compared with each choice and each alias
def stated_answer(part: str) -> Stated:
    """Find the answer in a final part: in the last box or after the last "Answer:", else the last expression."""
    boxes = boxes_in(part)
    words: tuple[str, ...] = ()
    for phrase in phrases_after(part, boxes):
        sentence, later = _first_sentence(phrase)
        if _starts_reasoning(phrase, sentence, later):
            continue
        # A heading may introduce a whole solution, and "the answer is found by" a plan.
        may_continue = re.search(r"\n|\bis\b", phrase[0]) and re.search(r"\d", later)
        if readings := _announced(sentence, is_strict=bool(boxes or may_continue)):
            return Stated(readings, True)
        if not (words or boxes or re.search(r"\d", sentence)) and 0 < len(sentence) <= LONGEST_EXPRESSION:
            words = (trimmed(sentence),)
    if boxes:
        return Stated(_boxed(part, boxes), True)
    for line in reversed(part.split("\n")[-LONGEST_LINE:]):
        line = line[-LONGEST_LINE:]
        if spans := expressions_in(line):
            whole = _whole(line, spans) if "\n" not in part else ()
            # In "2x = 6, or x = 3" and "a = 1 + 2 and b = 4", only the last part is the result.
            *steps, last = parts_of(spans[-1].text) or [""]
            result = (last,) if any(map(_CALCULATION.search, steps)) else ()
            return Stated((*whole, *_readings(spans[-1]), *result, *words))
    return Stated(words or ((trimmed(part),) if 0 < len(part) <= LONGEST_EXPRESSION else ()), bool(words))


def announced_text(part: str) -> str:
    """Return the rest of the line after the last "Answer:" of a final part; an empty text without one."""
    phrases = phrases_after(part, boxes_in(part))
    return part[phrases[0].end() :].partition("\n")[0] if phrases else ""


def _first_sentence(phrase: re.Match[str]) -> tuple[str, str]:
    """Split the text after a phrase at the end of its first sentence. Lines of one value each are one list."""
    text = phrase.string[phrase.end() :]
    if "\n" in phrase[0] and (values := _VALUE_LINES.match(text[:LONGEST_LINE])):
        return ", ".join(values[0].strip().split("\n")), text[values.end() :]
    line = text[:LONGEST_LINE].partition("\n")[0]
    end = re.search(r"(?<!\b[A-J])[.?](?= |$)|!(?= [A-Z])", masked(line))
    length = end.start() if end else len(line)
    return line[:length], text[length:]


def _starts_reasoning(phrase: re.Match[str], sentence: str, later: str) -> bool:
    """Tell whether "Answer:" is the heading of a solution, whose answer comes later."""
    is_list = sentence == "1" and re.search(r"\n\s*2\. ", later)
    is_calculation = re.search(r"\d ?[-+*/x] ?\$?\d.*=", sentence) and "=" in later
    is_prose = len(re.findall(r"[A-Za-z]{2,}", masked(sentence))) > (3 if sentence[:1].isdigit() else 1)
    is_first = not re.search(r"\d", phrase.string[: phrase.start()]) and "is" not in phrase[0]
    is_continued = re.search(r"\d", later) and not re.match(r"(?i)\W*(?:explanation|reason|check|note|here)", later)
    return bool(is_list or is_calculation or (is_prose and is_first and is_continued))


def _announced(sentence: str, *, is_strict: bool) -> tuple[str, ...]:
    """Read the answer in the sentence after "Answer:"; with ``is_strict``, only if the sentence starts with it."""
    spans = expressions_in(sentence)
    if not spans:
        is_symbol = re.fullmatch(r"\(?[A-Za-z]\)?", trimmed(sentence))
        return (trimmed(sentence),) if is_symbol and not is_strict else ()
    is_direct = re.fullmatch(r"(?i)\W*(?:(?:about|approximately|exactly|just|equal to) )?", sentence[: spans[0].start])
    if is_direct and spans[1:] and sentence[spans[0].end : spans[1].start] == " to ":  # a range or a ratio
        return (f"{spans[0].text}:{spans[1].text}",)
    if is_direct and not _OPERATION.match(sentence, spans[0].end):
        return (*_whole(sentence, spans), *_readings(spans[0]))
    start = max((match.end() for match in _RESULT.finditer(sentence) if match.end() < spans[-1].end), default=0)
    return () if is_strict else _readings(next(span for span in spans if span.end > start))


def _whole(line: str, spans: list[Span]) -> tuple[str, ...]:
    """Return a line that was split as it is, if it is a list of quantities, or LaTeX without words."""
    if spans[1:] and is_list_of_numbers(line):
        return (trimmed(line),)
    is_one = "\\" in line.replace("\\$", "") and not has_words(line) and trimmed(line) != spans[0].text
    return (trimmed(line),) if is_one and line.isascii() and not re.search(r"[.:] |\b(?:is|or|so)\b", line) else ()


def _readings(span: Span) -> tuple[str, ...]:
    """List what an expression may mean: either side of an approximation; in prose, 3,5 for 3.5 and 5! for 5."""
    readings = [trimmed(side) for side in span.text.split("\\approx")]
    readings.append(re.sub(r"^\(?[A-J]\) (?![-+] )", "", readings[-1]))
    readings.append(trimmed(re.split(r"\\(?:Rightarrow|implies|therefore)", readings[-1])[-1]))
    if not span.is_latex:
        if re.fullmatch(r"-?\d{1,3}(?:\.\d{3})+,\d+", readings[-1]):
            readings.append(readings[-1].replace(".", ""))
        readings.append(re.sub(r"^([\d.]+)[kK]$", r"\1 thousand", readings[-1]))
        readings.append(re.sub(r"(?<![\d,.])(\d+),(\d{1,2}|\d{4,}|(?<=\b0,)\d+)(?![\d,])", r"\1.\2", readings[-1]))
        readings.append(readings[-1].rstrip("!"))
    return tuple(dict.fromkeys(filter(None, readings)))


def _boxed(part: str, boxes: list[Box]) -> tuple[str, ...]:
    """Read the last box. Earlier ones that were not corrected may be other parts of the answer."""
    groups = (last_boxes(part, boxes, _SAME_SENTENCE), last_boxes(part, boxes), last_boxes(part, boxes, _ANYTHING))
    lists = [", ".join(map(trimmed, group)) for group in groups if len(group) >= len(groups[1])]
    readings = [reading for text in lists for reading in _readings(Span(0, 0, text, True))]
    if scale := _SCALE_AFTER_BOX.match(part, boxes[-1].end):
        scaled = [f"{reading} {scale[1]}" for reading in readings]
        readings = [*readings, *scaled] if re.fullmatch(r"\\?%|percent", scale[1]) else scaled
    text = unwrapped(boxes[-1].text)
    spans = expressions_in(text) if re.match(r"[A-Za-z]{3,}:? |\(?[A-J][.):] ", text) else []
    if len(groups[1]) == len(spans) == 1:  # "The total is 5", "(B) 5"
        readings += _readings(spans[0])
    return tuple(dict.fromkeys(readings))
