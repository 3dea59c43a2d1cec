"""Narrow a response or a solution to the span of its final answer.

``final_part`` and ``stated_answer`` are the entry points. They use the two later sections, which find marked answers
(boxes and phrases such as "Answer:") and the expressions within prose. The *final part* is the result of
``final_part``. A *reading* is one interpretation of an answer's text.
"""

import re
from collections.abc import Container
from dataclasses import dataclass, replace

from raft.functional.words import fraction_of_word, is_unspaced, words_of
from raft.rewards.answers.normalisation import (
    CHINESE_CORRECTION,
    CHINESE_RETRACTION,
    COMMAND,
    CONJUNCTION,
    DISPLAY,
    FUNCTION_CALL,
    LABEL,
    LONGEST_LINE,
    has_digit,
    has_words,
    is_chinese,
    normalised,
    open_brackets,
    parts_of,
    plain_numbers,
    result_among,
    starts_reason,
    trimmed,
    unwrapped,
)
from raft.rewards.answers.numbers import MAGNITUDE, UNIT, are_roundings, read_number, with_points
from raft.rewards.code.programs import inside_tags

MAX_WORD_ANSWER_LENGTH = 100
"""Maximum characters of a text without numbers, such as a name, that is read as an answer."""

_HASH_ENDING = re.compile(r"####([^#\n]+)\Z")  # as in GSM8K; other lines with #### are headings
# "#### 1. Add the numbers" is a heading, "#### 42. That is all." is not.
_MARKED_NUMBER = re.compile(r"(?<!#)#### *(-?\$?\d+(?:[.,/]\d+)*)(?:\.? *$|\.? [A-Z][a-z ][^\n]*[.!]\Z)", re.MULTILINE)
_TAGGED = re.compile(r"(?s)<answer>((?:(?!<answer>).)*?)</answer>")

# After a phrase such as "Answer:"
_SENTENCE_END = re.compile(r"(?<!\b[A-J])[.?](?= |$)|!(?= [A-Z])")
_VALUE_LINES = re.compile(r"(?:(?:[a-z] ?= ?)?-?\d+(?:[./]\d+)? *(?:\n|\Z)){2,}")
_OPEN_ENDED = re.compile(r"\n|\bis\b")  # a heading may introduce a solution, and "the answer is found by" a plan
_SECOND_STEP = re.compile(r"\n\s*2\. ")
_ARITHMETIC_STEP = re.compile(r"\d ?[-+*/x] ?\$?\d.*=")
_WORD = re.compile(r"[A-Za-z]{2,}")
_EXPLANATION = re.compile(r"(?i)\W*(?:explanation|reason|check|note|here)")
_ONE_LETTER = re.compile(r"\(?[A-Za-z]\)?")
_QUALIFIER = re.compile(r"(?i)\W*(?:(?:about|approximately|exactly|just|equal to) )?")
_OPERATION = re.compile(r"(?: [a-z/]+){1,3} [-+*/x=] .*=| (?:plus|minus|times|divided)\b.*\b(?:is|equals)\b")
_RESULT = re.compile(
    r"(?i)=|\b(?:so|therefore|thus|hence|total of|gives|giving|equals|leaving)\b"
    r"|^(?:after|in|if|for|with|at|since)\b[^,]*, |\bis\b"
)

# Around boxes
_SAME_SENTENCE = re.compile(r"[^.\n]*(?:\band\b|[,;])[^.\n]*|[\s$]*")
_ANYTHING = re.compile(r"(?s).*")
_SCALE_AFTER_BOX = re.compile(rf" ?(?:\$|\\\))? ?(?P<scale>(?P<percent>\\?%|percent)|{MAGNITUDE})")
_STARTS_WITH_WORDS = re.compile(rf"[A-Za-z]{{3,}}:? |\(?[A-J][.):] |[^\0-\x7f\d]+ ?:|{LABEL}")

# In an expression
_CALCULATION = re.compile(r"[\w)] ?[-+*].*=|\d[a-z] ?=|=.*=")
_CLAUSE_BREAK = re.compile(r"[.:] |\b(?:is|or|so)\b")
_CHOICE_LABEL = re.compile(r"^\(?[A-J]\) (?![-+] )")
_IMPLIES = re.compile(r"\\(?:Rightarrow|implies|therefore)")


@dataclass(frozen=True)
class Stated:
    """The final answer of a text.

    Attributes:
        readings: possible interpretations, most literal first: "5!" is a factorial or just 5. Empty if none is found.
        is_marked: whether a box or a phrase such as "Answer:" shows that it is the answer.
        is_boxed: whether that mark is a box.
    """

    readings: tuple[str, ...]
    is_marked: bool = False
    is_boxed: bool = False


def after_hashes(text: str) -> str:
    """Return the answer after ``####``, if it ends the text or is the only marked number. Otherwise return the text."""
    marked_numbers, ending = list(_MARKED_NUMBER.finditer(text)), _HASH_ENDING.search(text)
    if len(marked_numbers) == 1 and not re.search(r"\\boxed|####", text[marked_numbers[0].end() :]):
        return marked_numbers[0][1]
    return ending[1] if ending else text


def final_part(text: str) -> str:
    """Return the normalised part with the answer: after ``</think>``, in the last ``<answer>``, after ``####``."""
    return normalised(_narrowed(text)[0])


def is_set_apart(text: str) -> bool:
    """Tell whether the final part of a text is in ``<answer>`` or after ``####``."""
    return _narrowed(text)[1]


def marks_in(text: str) -> list[str]:
    """List the boxes, ``<answer>`` tags and numbers after ``####``, except in thoughts and placeholders."""
    visible = normalised(plain_numbers(text.rpartition("</think>")[2]))
    marks = {match[0]: match[1] for pattern in (_TAGGED, _MARKED_NUMBER) for match in pattern.finditer(visible)}
    # Words in tags may be a sentence about them: "between <answer> and </answer>".
    marks = {mark: contents for mark, contents in marks.items() if has_digit(contents) or not has_words(contents)}
    for box in boxes_in(visible):
        scale = _SCALE_AFTER_BOX.match(visible, box.end)
        marks[visible[box.start : scale.end() if scale else box.end]] = box.text
    return [mark for mark, contents in marks.items() if not is_placeholder(contents)][-MAX_MARKS:]


def _narrowed(text: str) -> tuple[str, bool]:
    """Return the part with the answer, and whether it was in ``<answer>`` or after ``####``."""
    visible = text.rpartition("</think>")[2]
    tagged = inside_tags(visible, "answer")
    text = plain_numbers(after_retraction(tagged).strip())
    after_marker = after_hashes(text)
    is_heading_after_box = "\\boxed" in text and has_words(after_marker) and not has_digit(after_marker)
    if is_heading_after_box or after_marker == text:
        return text, tagged != visible
    return after_marker, True


def is_sentence(part: str) -> bool:
    """Whether a final part has words or a ``\\boxed`` answer, as opposed to being a bare expression."""
    return "\\boxed" in part or has_words(part)


def stated_answer(part: str, given: Container[str] = ()) -> Stated:
    """Find the answer in a final part: in the last box or after the last "Answer:", else the last expression.

    Args:
        given: the numbers that appear in the question.
    """
    boxes = boxes_in(part)
    word_answer: tuple[str, ...] = ()  # an announced answer without any expression, such as "Answer: east"
    for phrase in phrases_after(part, boxes):
        sentence, rest = _first_sentence(phrase)
        if _starts_reasoning(phrase, sentence, rest):
            continue
        may_continue = _OPEN_ENDED.search(phrase[0]) and has_digit(rest)
        if readings := _announced_readings(phrase[0], sentence, given, is_strict=bool(boxes or may_continue)):
            return Stated(readings, is_marked=True)
        if not (word_answer or boxes or has_digit(sentence)):
            word_answer = _reading_if_short(sentence)
    if boxes:
        return Stated(_boxed_readings(part, boxes), is_marked=True, is_boxed=True)
    if readings := _last_expression(part):
        return Stated((*readings, *word_answer))
    if word_answer:
        return Stated(word_answer, is_marked=True)
    return Stated(_reading_if_short(part))


def announced_text(part: str) -> str:
    """Return the rest of the line after the last "Answer:" of a final part; an empty text without one."""
    phrases = phrases_after(part, boxes_in(part))
    return part[phrases[0].end() :].partition("\n")[0] if phrases else ""


def _reading_if_short(text: str) -> tuple[str, ...]:
    return (trimmed(text),) if 0 < len(text) <= MAX_WORD_ANSWER_LENGTH else ()


def _first_sentence(phrase: re.Match[str]) -> tuple[str, str]:
    """Split the text after a phrase into its first sentence and the rest. Lines with one value each form one list."""
    text = phrase.string[phrase.end() :]
    if "\n" in phrase[0] and (values := _VALUE_LINES.match(text[:LONGEST_LINE])):
        return ", ".join(values[0].strip().split("\n")), text[values.end() :]
    line = text[:LONGEST_LINE].partition("\n")[0]
    end = _SENTENCE_END.search(masked(line))
    length = end.start() if end else len(line)
    return line[:length], text[length:]


def _starts_reasoning(phrase: re.Match[str], sentence: str, rest: str) -> bool:
    """Tell whether "Answer:" only heads a worked solution. ``rest`` is the text after its first ``sentence``."""
    if sentence == "1" and _SECOND_STEP.search(rest):
        return True
    if "=" in rest and _ARITHMETIC_STEP.search(sentence):
        return True
    is_opening_label = "is" not in phrase[0] and not has_digit(phrase.string[: phrase.start()])
    is_continued = has_digit(rest) and not (_EXPLANATION.match(rest) or starts_reason(rest))
    max_words = 3 if sentence[:1].isdigit() else 1  # "72 paper clips" is an answer, "She sold 48" is a step
    return is_opening_label and is_continued and _count_words(masked(sentence)) > max_words


def _count_words(prose: str) -> float:
    return len(_WORD.findall(prose)) + sum(map(fraction_of_word, filter(is_unspaced, words_of(prose))))


def _is_mostly_chinese(sentence: str) -> bool:
    prose = masked(sentence)
    return is_chinese(prose) and _count_words(prose) > 2 * len(_WORD.findall(prose))


def _announced_readings(
    phrase: str, sentence: str, question_numbers: Container[str], *, is_strict: bool
) -> tuple[str, ...]:
    """Read the answer in the sentence after "Answer:"; with ``is_strict``, only if the sentence starts with it."""
    spans = expressions_in(sentence)
    if not spans:
        symbol = trimmed(sentence)
        return (symbol,) if _ONE_LETTER.fullmatch(symbol) and not is_strict else ()
    first, *others = spans
    starts_with_value = _QUALIFIER.fullmatch(sentence[: first.start])
    if starts_with_value and others and sentence[first.end : others[0].start] == " to ":  # a range or a ratio
        return (f"{first.text}:{others[0].text}",)
    is_value_announced = starts_with_value and "is" in phrase
    if _is_mostly_chinese(sentence) and not is_value_announced and (starts_with_value or not is_strict):
        ends, in_question = [span.end for span in spans], [span.text in question_numbers for span in spans]
        result_index = result_among(
            sentence, ends, in_question, is_first_clause=bool(starts_with_value or "is" in phrase)
        )
        return (*_whole_line_reading(sentence, spans), *_readings(spans[result_index]))
    if starts_with_value and not _OPERATION.match(sentence, first.end):
        return (*_whole_line_reading(sentence, spans), *_readings(first))
    if is_strict:
        return ()
    # In "48 and 24 more, so 72 in 2 months", the answer follows the last word that introduces a result.
    starts = [match.end() for match in _RESULT.finditer(sentence) if match.end() < spans[-1].end]
    start = max(starts, default=0)
    return _readings(next(span for span in spans if span.end > start))


def _boxed_readings(part: str, boxes: list[Box]) -> tuple[str, ...]:
    """Read the last box. Earlier boxes that were not corrected may be other parts of the answer."""
    listed_boxes = last_boxes(part, boxes)
    readings: list[str] = []
    for group in (last_boxes(part, boxes, _SAME_SENTENCE), listed_boxes, last_boxes(part, boxes, _ANYTHING)):
        if len(group) >= len(listed_boxes):
            readings += _readings(Span(0, 0, ", ".join(map(trimmed, group)), is_latex=True))
    if scale_match := _SCALE_AFTER_BOX.match(part, boxes[-1].end):
        scaled = [f"{reading} {scale_match['scale']}" for reading in readings]
        readings = readings + scaled if scale_match["percent"] else scaled  # 3% may answer 3, but 3 million may not
    text = unwrapped(boxes[-1].text)
    if len(listed_boxes) == 1 and _STARTS_WITH_WORDS.match(text):  # "The total is 5", "(B) 5"
        spans = expressions_in(text)
        if len(spans) == 1:
            readings += _readings(spans[0])
    return tuple(dict.fromkeys(readings))


def _last_expression(part: str) -> tuple[str, ...]:
    """Guess the answer of a text that marks none."""
    for whole_line in reversed(part.split("\n")[-LONGEST_LINE:]):
        line = whole_line[-LONGEST_LINE:]
        spans = expressions_in(line)
        if not spans:
            continue
        readings = _readings(spans[-1])
        if "\n" not in part:
            readings = (*_whole_line_reading(line, spans), *readings)
        # In "2x = 6, or x = 3" and "a = 1 + 2 and b = 4", only the last part is the result.
        steps = parts_of(spans[-1].text)
        if any(map(_CALCULATION.search, steps[:-1])):
            readings = (*readings, steps[-1])
        return readings
    return ()


def _whole_line_reading(line: str, spans: list[Span]) -> tuple[str, ...]:
    """Return a whole line as one answer if it is a list of quantities, or LaTeX without words."""
    whole = trimmed(line)
    if len(spans) > 1 and is_list_of_numbers(line):
        return (whole,)
    is_latex = "\\" in line.replace("\\$", "") and line.isascii()
    if is_latex and whole != spans[0].text and not has_words(line) and not _CLAUSE_BREAK.search(line):
        return (whole,)
    return ()


def _readings(span: Span) -> tuple[str, ...]:
    """List what an expression may mean: either side of an approximation; in prose, 3,5 for 3.5 and 5! for 5."""
    readings = [trimmed(side) for side in span.text.split("\\approx")]
    if not are_roundings(readings):  # "389 ≈ 391" is two answers
        return (", ".join(readings),)
    readings.append(_CHOICE_LABEL.sub("", readings[-1]))
    readings.append(trimmed(_IMPLIES.split(readings[-1])[-1]))
    if not span.is_latex:
        readings.append(readings[-1].rstrip("!"))
        readings.append(with_points(readings[-1], reads_groups=False))
    return tuple(dict.fromkeys(filter(None, readings)))


# ----------------------------------------------------------------------------------------------------------------------
# Find the places where a text marks its answer: boxes, and phrases such as "Answer:".

MAX_MARKS = 50
"""Only this many boxes or phrases at the end of a text are read, since a response may repeat one thousands of times."""

_ANSWER = (
    r"(?<![a-z])(?:answer|answers(?= are)|ans|antwort|antwoord|réponse|respuesta|resposta|risposta|odpowiedź|"
    r"cevap|jawaban|ответ|(?:final|correct|right|best) (?:result|option|choice))(?![a-z])|"
    r"答案|答え|正解|答(?=:)|정답|답(?=[:은])"
)
_VERB = r"(?:is|are|(?:would|should|must|will) be|ist|lautet|est|es|é|è)\b|[是为為]|[は은는]"
PHRASE = re.compile(
    rf"(?i)(?:{_ANSWER})(?: (?:finale?|correcta|correcte|here|therefore|then)| \(\w+\)|, [^\n,.]{{1,30}},"
    rf"| (?:to|for) [^\n.:]{{1,60}}?)? ?(?:(?:{_VERB})(?:,? (?:therefore|thus|then),?)? ?:?|(?:[:=]|[-–—] |\n))\s*"
)
CORRECTION = re.compile(
    rf"(?i)\b(?:wait|wrong|actually|mistake|oops|sorry|rather|instead|incorrect|correction|no,)|{CHINESE_CORRECTION}"
)
_RETRACTION = re.compile(
    r"(?i)\b(?:wait|oops|sorry)[,.!] (?:no[,.!]|(?:that(?:'s| is| was) )?(?:wrong|incorrect)\b)|" + CHINESE_RETRACTION
)
_BOX = re.compile(r"\\(?:boxed|fbox|framebox)(?: ?\{| ([^\s${]+))")
_PLACEHOLDER = re.compile(r"(?:[\W_]|boxed|[lc]?dots)*")
_BRACE = re.compile(r"\\.|[{}]")
_CHECKING = re.compile(r"(?i)(?:check|verify)\w* \w+ $")
_BETWEEN_PARTS = re.compile(
    rf"(?:[\s$,;/&]|\\[][()]|{CONJUNCTION}|\b[a-z](?:_\w)? ?=)*|[^.\n]{{0,20}}\bor\b[^.\n]{{0,20}}"
)


@dataclass(frozen=True)
class Box:
    """The contents of a ``\\boxed`` and its position."""

    start: int
    end: int
    text: str


def boxes_in(text: str) -> list[Box]:
    """List the boxes that are closed and not empty. For nested boxes, list only the innermost."""
    boxes = []
    for match in [*_BOX.finditer(text)][-MAX_MARKS:]:
        if match[1]:
            boxes.append(Box(*match.span(), match[1]))
            continue
        end = _closing_brace(text, match.end())
        if end is None:
            continue
        contents = text[match.end() : end].strip()
        if contents and not _BOX.search(contents):
            boxes.append(Box(match.start(), end + 1, contents))
    return boxes


def is_placeholder(text: str) -> bool:
    """Tell whether the contents of a mark are only a placeholder, such as "..." or "your answer"."""
    text = unwrapped(text)
    names_answer = re.search(_ANSWER, text, re.IGNORECASE) and not PHRASE.search(text)
    return bool(_PLACEHOLDER.fullmatch(text) or (names_answer and not has_digit(text)))


def _closing_brace(text: str, start: int) -> int | None:
    """Return the position of the brace that closes the one before ``start``."""
    depth = 1
    for brace in _BRACE.finditer(text, start, start + LONGEST_LINE):
        if brace[0] == "{":
            depth += 1
        elif brace[0] == "}":
            depth -= 1
        if not depth:
            return brace.start()
    return None


def last_boxes(text: str, boxes: list[Box], between: re.Pattern[str] = _BETWEEN_PARTS) -> list[str]:
    """Return the contents of the last box and of any preceding boxes that form a list with it, in order."""
    first = len(boxes) - 1
    while first:
        gap = unwrapped(text[boxes[first - 1].end : boxes[first].start].replace("\n", "\0")).replace("\0", "\n")
        if len(gap) > 200 or CORRECTION.search(gap) or not between.fullmatch(gap):
            break
        first -= 1
    return [*dict.fromkeys(box.text for box in boxes[first:])]


def phrases_after(text: str, boxes: list[Box]) -> list[re.Match[str]]:
    """List the phrases that announce an answer, last first. After a box, only a label or a correction counts."""
    start = boxes[-1].end if boxes else 0
    phrases = [*PHRASE.finditer(text, start)][-MAX_MARKS:]
    return [phrase for phrase in reversed(phrases) if not boxes or _replaces_box(phrase, start)]


def _replaces_box(phrase: re.Match[str], box_end: int) -> bool:
    """Tell "Answer: 4" and "Oops, the answer is 4" from "We check our answer: 4 + 4 = 8"."""
    text, start = phrase.string, phrase.start()
    is_label = ":" in phrase[0] and not _CHECKING.search(text[:start][-20:])
    is_final = "final" in text[max(start - 6, 0) : phrase.end()].lower()
    return is_label or is_final or bool(CORRECTION.search(text, box_end, start))


def after_retraction(text: str) -> str:
    """Return what follows the last phrase such as "Wait, that is wrong"; the whole text if it has none."""
    return _RETRACTION.split(text)[-1]


# ----------------------------------------------------------------------------------------------------------------------
# Find the numbers and expressions between the words of a line.

_FORMULA = re.compile(rf"{DISPLAY.pattern}|\\\(.+?\\\)")
# In "$5 and $6", the dollars are money: the second one precedes a digit.
_INLINE = re.compile(r"(?<![\\\d])\$((?:\\.|[^$\\])+)\$(?!\d)")
_PLAIN_WORD = re.compile(r"(?<![\\A-Za-z])[a-z]{3,} ")
_SCALE = re.compile(rf"(?<=[\d\0])(?:[ -]?(?:{MAGNITUDE}|per ?cent\b))+")

# Words, and what else ends an expression
_TOKEN = re.compile(
    r"(?P<letters>[A-Za-z]+(?:'[a-z]+|\d[A-Za-z\d]*)?)|[^\0-\x7f\d°]+|[.:;?](?!\S)|[?#@~]|[=-]>|(?<!\S)\|(?!\S)"
    r"|(?<=\d) (?=\d)(?!\d+/\d)|(?<=[\d%]) \([^A-Za-z()\0,]*\)(?= ?(?:[.,]|$|[a-z]{2}))"
)
_SHORT_WORDS = frozenset("am an as at be by do he if in is it me my no of on or so to up us we".split())  # noqa: SIM905
_INDEXED_VARIABLE = re.compile(r"[a-zE]\d")  # or the exponent of 1E5
_COMPOUND = re.compile(r"-[a-z]{3}|&[A-Z]")  # after the T of "5 T-shirts"
_MATH_BEFORE = re.compile(r"[\d\0^{()]$|[-+*/=] ?$")
_MATH_AFTER = re.compile(r"[\^_(}]| ?[+*/=]| - ")
_AFTER_ARTICLE = re.compile(r" (?:[A-Za-z]{2}|\\?\$|\d|\\\(|\\d?frac\{\d)")

# The stretches between words
_MATHEMATICS = re.compile(r"\d|\\[A-Za-z]|[A-Za-z] ?[-+/^=<>] ?[A-Za-z]")
_LATEX = re.compile(r"\$.*\$|\\[\[(]")
_DASH_BEFORE_NUMBER = re.compile(r"-| - \\?\$?\d")
_ENDS_WITH_WORD = re.compile(r"[A-Za-z](?<!\bis)$")
_ENDS_WITH_QUANTITY = re.compile(r"\d ?[A-Za-z]+ ?$")
_UNIT = re.compile(UNIT)
_CLAUSE = re.compile(rf"(?!{CONJUNCTION})[a-z]+ [a-z]")
_INTRODUCTION = re.compile(r"(?i)(?:^|[.!?] )(?:if|when|since|for|after|in|at|with|given|by|on|as|from)\b[^,]*$")
_LIST_SEPARATOR = re.compile(
    rf"(?: ?(?P<unit>[a-z]+\b|[^\0-\x7f\d]{{1,3}}))??,? ?(?P<word>{CONJUNCTION}|;)(?: maybe| perhaps| possibly)? ?"
)


@dataclass(frozen=True)
class Span:
    """An expression in a line, without the delimiters of LaTeX, and its position."""

    start: int
    end: int
    text: str
    is_latex: bool


def is_list_of_numbers(text: str) -> bool:
    """Tell whether a text is only one or more numbers with their units, such as ``3 apples and 5 pears``."""
    return all(read_number(unwrapped(part)) for part in parts_of(text) or [""])


def masked(line: str) -> str:
    """Mask the formulas and LaTeX commands of a line with null characters. The prose keeps its positions."""

    def hide(match: re.Match[str]) -> str:
        return "\0" * len(match[0])

    line, position = _FORMULA.sub(hide, line), 0
    while match := _INLINE.search(line, position):
        is_money = match[1][0].isdigit() and _PLAIN_WORD.search(COMMAND.sub("", match[1]))
        if is_money:
            position = match.start() + 1
        else:
            position = match.end()
            line = line[: match.start()] + hide(match) + line[position:]
    return _SCALE.sub(hide, FUNCTION_CALL.sub(hide, COMMAND.sub(hide, line)))


def expressions_in(line: str) -> list[Span]:
    """List the numbers and expressions between the words of a line. A final ``3 and 5`` is a single expression."""
    prose, start = masked(line), 0
    spans: list[Span] = []
    breaks = [match.span() for match in _TOKEN.finditer(prose) if not match["letters"] or _is_word(match, line)]
    for end, after in [*breaks, (len(line), len(line))]:
        for left, right in _clauses(prose, start, end):
            span = _span(line, left, right)
            if span and not line.endswith("not ", 0, span.start):
                spans.append(span)
        start = after
    return _join_lists(spans, line)


def _is_word(match: re.Match[str], line: str) -> bool:
    """Tell words from products of variables, such as ``xy`` in ``xy + 1``, by their length and their neighbours."""
    word, before, after = match[0], match.string[: match.start()][-2:], match.string[match.end() :][:9]
    if _INDEXED_VARIABLE.match(word):
        return False
    if len(word) == 1:
        if before.endswith(" ") and _COMPOUND.match(after):
            return True
        return word in "aAI" and before[-1:] in " " and _AFTER_ARTICLE.match(line, match.end()) is not None
    if len(word) > 3 or word.lower() in _SHORT_WORDS or not word.isalpha():
        return True
    has_vowel = any(vowel in word.lower() for vowel in "aeiou")
    if len(word) == 3 and has_vowel and word != "abc":
        return True
    return not (_MATH_BEFORE.search(before) or _MATH_AFTER.match(after))


def _clauses(prose: str, start: int, end: int) -> list[tuple[int, int]]:
    """Split ``2, 72`` in "After step 2, 72 clips are left": the comma ends a clause, and does not make a list."""
    segment = prose[start:end].rstrip(" ,")
    left, _, _ = segment.rpartition(", ")
    has_one_comma = left.strip() and ", " not in left.lstrip().removeprefix(", ")
    if not has_one_comma or open_brackets(left) > 0:
        return [(start, end)]
    if _CLAUSE.match(prose, end) or _INTRODUCTION.search(prose[:start]):
        middle = start + len(left)
        return [(start, middle), (middle, end)]
    return [(start, end)]


def _span(line: str, start: int, end: int) -> Span | None:
    """Return a stretch between words as an expression; None if it is only punctuation, a variable or a unit."""
    raw = text = line[start:end]
    if _DASH_BEFORE_NUMBER.match(raw) and _ENDS_WITH_WORD.search(line[:start][-3:]):  # "total - 5" has no minus sign
        text = text.lstrip(" -")
    text = trimmed(text.lstrip(" ,:").removeprefix("\\approx"))
    text = trimmed(text.rstrip("-+*/=<> ").lstrip("*/ "))
    if text.startswith(("^", "_")) or not _MATHEMATICS.search(text):
        return None
    if _UNIT.fullmatch(text) and _ENDS_WITH_QUANTITY.search(line[:start]):
        return None
    start, end = start + len(raw) - len(raw.lstrip(" ,")), start + len(raw.rstrip(" ,"))
    return Span(start, end, text, is_latex=bool(_LATEX.search(raw)))


def _join_lists(spans: list[Span], line: str) -> list[Span]:
    """Join alternatives, the items of a list that ends its sentence, and a line of only numbers such as ``5 6 7``."""
    is_only_digits = line.replace(" ", "").isdecimal()
    joined = spans[:1]
    for span in spans[1:]:
        previous = joined[-1]
        if is_only_digits or _are_listed(line[previous.end : span.start], line[span.end :]):
            joined[-1] = replace(previous, end=span.end, text=f"{previous.text}, {span.text}")
        else:
            joined.append(span)
    return joined


def _are_listed(between: str, after: str) -> bool:
    """Tell whether two expressions form a list: "3 cm and 5 cm", but not "3 cats and 5 dogs", "3 and 5 more come"."""
    separator = _LIST_SEPARATOR.fullmatch(between)
    if not separator or not after.lstrip().startswith(separator["unit"] or ""):
        return False
    starts_clause = after.startswith(" ") and _CLAUSE.match(after, 1)
    return separator["word"] == "or" or not starts_clause
