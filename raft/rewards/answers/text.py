"""Normalise the text of an answer, and find the expressions in a line of prose."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace

from raft.rewards.answers.numbers import MAGNITUDE, UNIT, read_number

LONGEST_LINE = 2000
"""Characters of a line or a formula that are searched for expressions."""

_FULL_WIDTH = {code: code - 0xFEE0 for code in range(0xFF01, 0xFF5F)}
_SYMBOLS = _FULL_WIDTH | str.maketrans({
    "。": ". ", "．": ".", "、": ", ", "，": ", ", "；": "; ", "،": ", ", "।": ". ", "【": " ", "】": " ", "\r": "",
    "\u00a0": " ", "\u2009": " ", "\u202f": " ", "\u3000": " ", "\u200b": "", "’": "'", "℃": "°C", "×": r"\times ",
    "·": r"\cdot ", "⋅": r"\cdot ", "÷": r"\div ", "π": r"\pi ", "∞": r"\infty ", "±": r"\pm ", "≤": r"\le ",
    "≥": r"\ge ", "≠": r"\ne ", "≈": r"\approx ", "∪": r"\cup ", "∈": r"\in ", "θ": r"\theta ",
} | dict.fromkeys('`"“”„«»「」『』', ""))  # fmt: skip
_RAISED = str.maketrans("⁰¹²³⁴⁵⁶⁷⁸⁹⁻⁺", "0123456789-+")
_REWRITES = [
    (re.compile(pattern), replacement)
    for pattern, replacement in (
        (r"<<[^<>\n]{0,99}>>|</?(?:b|strong|em|p|u)>|</s>|<\|\w+\|>", ""),  # GSM8K's calculator notes, and tags
        (r"(?m)^> |(?<=\n) *[-*•] (?=\\?\$?\d|\([^()]*,|[a-z] ?=)", ""),  # quotes and bullets
        (r"<(-?\d[\d.,]*)>", r"\1"),
        (r"(?<=[0-9a-z)])\*\*(-?\d+|\([^()]{1,99}\))(?!\*\*(?!\d))|(?<=[\d)]) \*\* (-?\d+)", r"^{\1\2}"),
        (r"\*{2,}|__+|(?<![0-9A-Za-z)}\s^])\*|(?<![0-9A-Za-z)}^])\*(?=\S)|(?<=[^\s^])\*(?![0-9A-Za-z(\\{-])", ""),
        (r"(?<![\w})\\])_(?=\w)|(?<=\w)_(?![\w{(\\])", ""),
        (r"\\text(?:bf)?\{([A-Za-z ]*[Aa]nswer(?: is)?:?) ?\}", r"\1 "),
        (r"√ ?(?:(\d+(?:\.\d+)?|[a-z])|\(([^()]{1,99})\))", r"\\sqrt{\1\2}"),
        (r"(?<=\d)(?:,\\! ?|\{,\}|\\,)(?=\d{3}(?!\d))", ","),
        (r"(?<=\d)\{,\}(?=\d)", "."),
        (r"(?<![\d.,])(?<!\d )(\d{3}) (\d{3})(?: (\d{3}))?(?! ?\d)", r"\1\2\3"),
        (r"(?<=\d) ?(?:[xX]|times) ?(?=10\^)", r"\\times "),
        (r"(?<![A-Za-z\\])pi\b", r"\\pi"),
        (r"(?:(?<=\d) |(?<=:\d\d))([AaPp])\.?[Mm]\b", r"\\text{ \1m}"),  # as a word, it would end the expression
        (r"(?<=\d) and a half\b", " 1/2"),
        (r"(?<=\d) squared\b", "^2"),
        (r"(?<=\d) cubed\b", "^3"),
        (r"\b[Nn]egative (?=\d)|(?:(?<=is )|(?<=: )|^)[Mm]inus (?=\d)", "-"),
        (r"[€£¥₹₩₽¢]|\b(?:USD|EUR|Rs\.?) ?(?=\d)", r"\\$"),
        (r"[ \t]{2,}", " "),
    )
]
_DISPLAY = re.compile(
    rf"(?s)\$\$.{{1,{LONGEST_LINE}}}?\$\$|(?<!\\)\\\[(?:(?!(?<!\\)\\\[).){{1,{LONGEST_LINE}}}?\\\]"
    rf"|\\begin\{{([a-z]+\*?)\}}.{{1,{LONGEST_LINE}}}?\\end\{{\1\}}"
)
_FORMULA = re.compile(rf"{_DISPLAY.pattern}|\\\(.+?\\\)")
# In "$5 and $6", the dollars are money: the second one precedes a digit.
_INLINE = re.compile(r"(?<![\\\d])\$((?:\\.|[^$\\])+)\$(?!\d)")
_DELIMITER = re.compile(
    r"(?<!\\)(?:\$(?!\d[\d,.]*(?:[kKMB]|bn)\b(?!.*\$))|\\[][()])|\\displaystyle"
    r"|\\(?:begin|end)\{(?:align|eqn|equation|gather)[a-z]*\*?\}|&(?==)"
)
_TEXT = re.compile(r"\\(?:text[a-z]*|math(?:rm|bf|it|sf)|mbox|boldsymbol|bm)\s*\{((?:[^{}]|\{[^{}]*\})*)\}")
_COMMAND = re.compile(r"\\(?:begin|end|text[a-z]*|math[a-z]+|mbox|operatorname)\s*\{[^{}]*\}|\\[A-Za-z]+|\\[,;:! ]")
FUNCTION = r"(?:sqrt|(?:arc)?(?:sin|cos|tan|cot|sec|csc)h?|log|ln|exp)"
_FUNCTION_CALL = re.compile(rf"(?<![A-Za-z]){FUNCTION}(?=[(_^\d]| (?:[\d\0(]|[a-z]\b))")
_WORD = re.compile(r"(?<![A-Za-z])[A-Za-z]{3,}\b(?!\()")
_SCALE = re.compile(rf"(?<=[\d\0])(?:[ -]?(?:{MAGNITUDE}|per ?cent\b))+")
_TOKEN = re.compile(
    r"(?P<letters>[A-Za-z]+(?:'[a-z]+|\d[A-Za-z\d]*)?)|[^\0-\x7f\d°]+|[.:;?](?!\S)|[?#@~]|[=-]>|(?<!\S)\|(?!\S)"
    r"|(?<=\d) (?=\d)(?!\d+/\d)|(?<=[\d%]) \([^A-Za-z()\0,]*\)(?= ?(?:[.,]|$|[a-z]{2}))"
)
_SHORT_WORDS = frozenset("am an as at be by do he if in is it me my no of on or so to up us we".split())  # noqa: SIM905
_AFTER_ARTICLE = re.compile(r" (?:[A-Za-z]{2}|\\?\$|\d|\\\(|\\d?frac\{\d)")
_INTRODUCTION = re.compile(r"(?i)(?:^|[.!?] )(?:if|when|since|for|after|in|at|with|given|by|on|as|from)\b[^,]*$")
_CONJUNCTION = r"(?:and|or|und|oder|et|ou|и|или)\b|[和或与]者?|または"
_JOINT = re.compile(rf"(?: ?(?P<unit>[a-z]+)\b)??,? ?(?P<word>{_CONJUNCTION}|;)(?: maybe| perhaps| possibly)? ?")
_SEPARATOR = re.compile(
    rf"(?P<open>[(\[{{])|(?P<close>[)\]}}])|\\[,;]|(?P<comma>;|(?<![A-Za-z\\])(?:{_CONJUNCTION})|,)"
)
_GROUPED = re.compile(r"(?<![\d.])(?<!\d,)[1-9]\d{0,2}(?:(?:,\d{2})*,\d{3}|(?:,\d{3})+)(?!,?\d)")


@dataclass(frozen=True)
class Span:
    """An expression in a line, without the delimiters of LaTeX, and its position."""

    start: int
    end: int
    text: str
    is_latex: bool


def normalised(text: str) -> str:
    """Remove Markdown, write symbols as LaTeX and punctuation as ASCII, and put each formula on one line."""
    text = re.sub(r"(?<=\d)，(?=\d{3}(?!\d))", ",", text).translate(_SYMBOLS)
    text = re.sub("[⁰¹²³⁴-⁹⁻⁺]+", lambda match: f"^{{{match[0].translate(_RAISED)}}}", text)
    text = _DISPLAY.sub(lambda match: match[0].replace("\n", " "), text)
    text = _TEXT.sub(lambda match: match[0].replace("\n", " "), text)
    for pattern, replacement in _REWRITES:
        text = pattern.sub(replacement, text)
    return text.strip()


def unwrapped(text: str) -> str:
    """Replace ``\\text{cm}`` and its relatives by their contents, and the spaces of LaTeX by plain ones."""
    text = _TEXT.sub(r" \1", _TEXT.sub(r" \1", text))
    return " ".join(re.sub(r"(?<!\\)\\[,;:! ]|\\q?quad|~", " ", text).split())


def has_words(text: str) -> bool:
    """Tell whether a text has words other than commands of LaTeX, their arguments and functions."""
    return _WORD.search(_FUNCTION_CALL.sub("", _COMMAND.sub(" ", text))) is not None


def trimmed(text: str) -> str:
    """Remove the delimiters of LaTeX, and the punctuation and unpaired brackets at the ends of an expression."""
    text = _DELIMITER.sub("", text)[-LONGEST_LINE:]
    while True:
        before = text
        text = re.sub(r"(?<!\\right)\.$", "", text.lstrip(" \n,:;=&!'").rstrip(" \n,:;'\\").removeprefix(". "))
        surplus = sum(map(text.count, "([{")) - sum(map(text.count, ")]}"))
        if surplus and text.endswith(tuple("([{" if surplus > 0 else ")]}")):
            text = text[:-1]
        elif surplus and text.startswith(tuple("([{" if surplus > 0 else ")]}")):
            text = text[1:]
        if text == before:
            return text


def parts_of(text: str) -> list[str]:
    """Split an answer of several parts, such as ``3, 5 and (1, 2)``, outside of brackets; 1,024 is one part."""
    text = _TEXT.sub(lambda match: "," if re.fullmatch(rf"[ ,]*(?:{_CONJUNCTION})? *", match[1]) and match[1].strip()
                     else match[0], text)  # fmt: skip
    masked = _GROUPED.sub(lambda match: "0" * len(match[0]), text)
    parts, depth, start = [], 0, 0
    for match in _SEPARATOR.finditer(masked):
        depth += bool(match["open"]) - bool(match["close"])
        if match["comma"] and not depth:
            parts.append(text[start : match.start()])
            start = match.end()
    return [trimmed(part) for part in (*parts, text[start:]) if trimmed(unwrapped(part))]


def is_list_of_numbers(text: str) -> bool:
    """Tell whether a text is only one or more numbers with their units, such as ``3 apples and 5 pears``."""
    return all(read_number(unwrapped(part)) for part in parts_of(text) or [""])


def masked(line: str) -> str:
    """Replace the formulas and commands of a line by as many null characters, which leaves its prose."""

    def hide(match: re.Match[str]) -> str:
        return "\0" * len(match[0])

    line, position = _FORMULA.sub(hide, line), 0
    while match := _INLINE.search(line, position):
        is_money = match[1][0].isdigit() and re.search(r"(?<![\\A-Za-z])[a-z]{3,} ", _COMMAND.sub("", match[1]))
        position = match.start() + 1 if is_money else match.end()
        line = line if is_money else line[: match.start()] + hide(match) + line[position:]
    return _SCALE.sub(hide, _FUNCTION_CALL.sub(hide, _COMMAND.sub(hide, line)))


def expressions_in(line: str) -> list[Span]:
    """List the numbers and expressions between the words of a line; ``3 and 5`` at its end is one."""
    prose, start = masked(line), 0
    spans: list[Span] = []
    breaks = [match.span() for match in _TOKEN.finditer(prose) if not match["letters"] or _is_word(match, line)]
    for end, after in [*breaks, (len(line), len(line))]:
        for left, right in _clauses(prose, start, end):
            if (span := _span(line, left, right)) and not line[max(span.start - 4, 0) : span.start].endswith("not "):
                spans.append(span)
        start = after
    return _joined(spans, line)


def _is_word(match: re.Match[str], line: str) -> bool:
    """Tell words from products of variables, such as ``xy`` in ``xy + 1``, by their length and their neighbours."""
    word, before, after = match[0], match.string[: match.start()][-2:], match.string[match.end() :][:9]
    if re.fullmatch(r"[eE]\d+", word) or re.match(r"[a-z]\d", word):
        return False
    if len(word) == 1:
        if re.match(r"-[a-z]{3}|&[A-Z]", after) and before[-1:] == " ":  # "5 T-shirts"
            return True
        return word in "aAI" and before[-1:] in " " and _AFTER_ARTICLE.match(line, match.end()) is not None
    if len(word) > 3 or word.lower() in _SHORT_WORDS or not word.isalpha():
        return True
    if len(word) == 3 and re.search("[aeiou]", word, re.IGNORECASE) and word != "abc":
        return True
    return not (re.search(r"[\d\0^{()]$|[-+*/=] ?$", before) or re.match(r"[\^_(}]| ?[+*/=]| - ", after))


def _clauses(prose: str, start: int, end: int) -> list[tuple[int, int]]:
    """Split ``2, 72`` in "After step 2, 72 clips are left": the comma ends a clause, and does not make a list."""
    run = prose[start:end].rstrip(" ,")
    commas = [comma for comma in re.finditer(", ", run) if run[: comma.start()].strip()]
    if len(commas) != 1 or sum(map(run[: commas[0].start()].count, "([{")) > sum(
        map(run[: commas[0].start()].count, ")]}")
    ):
        return [(start, end)]
    is_continued = re.match(rf"(?!{_CONJUNCTION})[a-z]+ [a-z]", prose[end:])
    middle = start + commas[0].start()
    return [(start, middle), (middle, end)] if is_continued or _INTRODUCTION.search(prose[:start]) else [(start, end)]


def _span(line: str, start: int, end: int) -> Span | None:
    """Return a stretch between words as an expression; None if it is only punctuation, a variable or a unit."""
    raw = line[start:end]
    is_dash = re.match(r"-| - \\?\$?\d", raw) and re.search(r"[A-Za-z](?<!\bis)$", line[:start][-3:])
    text = re.sub(r"^[ ,:]*\\approx", "", raw.lstrip(" -") if is_dash else raw)
    text = trimmed(trimmed(text).rstrip("-+*/=<> ").lstrip("*/ "))
    if not re.search(r"\d|\\[A-Za-z]|[A-Za-z] ?[-+/^=<>] ?[A-Za-z]", text) or re.match(r"[\^_]", text):
        return None
    if start and re.search(r"\d ?[A-Za-z]+ ?$", line[:start]) and re.fullmatch(UNIT, text):
        return None
    start, end = start + len(raw) - len(raw.lstrip(" ,")), start + len(raw.rstrip(" ,"))
    return Span(start, end, text, re.search(r"\$.*\$|\\[\[(]", raw) is not None)


def _joined(spans: list[Span], line: str) -> list[Span]:
    """Join alternatives, and the items of a list that ends its sentence."""
    joined, is_row = spans[:1], re.fullmatch(r"[\d ]+", line)
    for span in spans[1:]:
        joint, after = _JOINT.fullmatch(line[joined[-1].end : span.start]), line[span.end :]
        has_one_unit = joint and (not joint["unit"] or after.lstrip().startswith(joint["unit"]))
        is_item = joint and (joint["word"] == "or" or not re.match(r" (?!and |or )[a-z]+ [a-z]", after))
        if (has_one_unit and is_item) or is_row:
            joined[-1] = replace(joined[-1], end=span.end, text=f"{joined[-1].text}, {span.text}")
        else:
            joined.append(span)
    return joined
