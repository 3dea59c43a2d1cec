"""Read the letter, from A to J, that answers a multiple-choice question.

The last section detects responses that hedge by ending with several guesses, whether letters or numbers.
A letter is *announced* if it follows a phrase such as "Answer:".
"""

import re
from dataclasses import dataclass
from itertools import pairwise

from raft.rewards.answers.extraction import MAX_MARKS, after_retraction, boxes_in, last_boxes, phrases_after
from raft.rewards.answers.normalisation import (
    LONGEST_LINE,
    has_words,
    normalised,
    parts_of,
    plain_numbers,
    squeezed,
    trimmed,
    unwrapped,
)
from raft.rewards.answers.values import read_value, same_value

# Letters that are not choices
_VERBS = r"is|because|since|as|and|or|for|seems|looks|fits|matches|fails|with|which|but"
# "A quick check" starts a sentence with an article, "A is right" with a choice.
_ARTICLE = re.compile(
    rf"(?m)(?:^|(?<=[.!?:] )|(?<=:)|(?<=^- ))A(?= (?!(?:{_VERBS}|was|would|must)\b)(?:\d+ [a-z]+ )?[a-z])"
)
_PRONOUN = re.compile(rf"(?<![Oo]ption )(?<![Cc]hoice )\bI(?= (?!(?:{_VERBS})\b)[a-z])")

# A letter, and further letters listed with it
_LETTER = r"(?<![A-Za-z0-9'°\\^_])([A-J])(?![A-Za-z0-9^_]|'[a-z]|-[a-z]|\.[A-Z]\.)"
_OPEN = r"(?:[\s(\[{$<:']|\\[\[(]|(?i:option|choice|letter|clearly|probably|likely|most|either|both|the|la)\b|选项)*"
_CLOSE = r"(?:[)\]}$>']|\\[\])])*"
_FIRST_LETTER = re.compile(rf"{_OPEN}(?:{_LETTER}|(?<![A-Za-z])([a-j])(?=\)|[.$}} ]*(?:\n|$)|(?<![a])\. ))")
_NEXT_LETTER = re.compile(
    rf"{_CLOSE}\.?(?:[ ,;/&+]|\b(?:and|or|maybe|perhaps|possibly|also|und|oder|et|ou)\b|[和或]|\n(?=\W?[A-J]\W?$))+"
    rf"(?:[(\[{{$]|\\\(|(?i:option|choice) )*(?:{_LETTER}|\b([a-j])(?=[),.]|$))",
    re.MULTILINE,
)
_EARLIER_LETTERS = re.compile(r"(?:\b[A-J]\)?(?:[ ,/&(]|\b(?:and|or|maybe|option)\b|[和或])+)+$")
_NEXT_ITEM = re.compile(r"([.):] )(?:(?!\b[A-J]\b|\. |\bnot\b).){1,60}?(?:,|;| or| and|(\n)) ?\(?([A-J])\1")
_LIST_SEPARATOR = re.compile(r"[,;/&]|and|or")
_NEXT_LABEL = re.compile(r"[.)]( \(?[A-J][.)]|$)")

# What a text says about a letter
_AFTER_WORD = re.compile(r"[A-Za-z],? $")
_REJECTED = re.compile(
    rf"{_CLOSE}(?:(?:,| and| or)+ \(?[A-J]\)?)* (?:(?:is|are|was|would be) (?:wrong|incorrect|false|not|too|out)\b|"
    r"fails?\b|(?:is|are|does|do)n't|(?:does|do) not|cannot)"
)
_NEGATED = re.compile(r"(?i)(?:\bnot|n't|\bthan|\bunlike|instead of|\bvitamin|\d) (?:option |choice )?\(?$")
_CALLED_CORRECT = re.compile(rf"{_CLOSE} is (?:the )?(?:correct|right|best|answer)\b")
_INTRODUCED = re.compile(
    rf"(?i)\b(?:so|therefore|thus|hence|is|be|it's|choose|pick|select|with|option|choice),?{_OPEN}$"
)
_CONCLUSION = re.compile(
    rf"(?i)(?:\b(?:so|therefore|thus|hence|choose|pick|select|it is|it's|(?:must|should) be|go with)\b|选),?{_OPEN}$"
)
_MENTION = re.compile(_LETTER)
_ITEM = re.compile(r"(?m)^(?:- |Option )?\(?([A-J])(?:[.):]|$)")
_LABEL_END = re.compile(rf"[)\]]|{_CLOSE}(?:[.:,]|\s*$|\n| -| because| since)")

# An answer that is only a choice
_LABELLED = re.compile(r"\(?([A-J])(?:\)[.:]?|[.:](?= ))\s*(\S.*)")
_CONTINUES_FORMULA = re.compile(r"[-+*/^=(\\]\D")  # (A)(B + C) is not a choice
_ONLY_LETTER = re.compile(r"(?i:option |choice )?[(\[{]* ?([A-J]) ?[)\]}]*")

# Several choices that are all correct
_LETTER_RUN = re.compile(r"(?<![A-Za-z\\])[A-J]{2,10}(?![A-Za-z\d^_])")
_SELECTION = re.compile(r"[A-J](?:(?:[ ,;和]|and){0,4}[A-J])+")
_ANY_LIST = re.compile(r"(?<![A-Za-z])[A-J](?:(?:[\W和]|and|or|maybe){1,9}[A-J](?![A-Za-z]))+")


@dataclass(frozen=True)
class Choice:
    """A letter with the text of its choice, such as ``(B) Jupiter``."""

    letter: str
    spelling: str  # the choice's text, without spacing and styling
    has_words: bool


def only_letter(answer: str) -> str | None:
    """Return the letter of an answer such as ``B``, ``(B)`` or ``\\text{(B)}``; None if it is more than that."""
    letter = _ONLY_LETTER.fullmatch(trimmed(unwrapped(answer)).removesuffix(")"))
    return letter[1] if letter else None


def read_choice(answer: str) -> Choice | None:
    """Read a choice that has its text, such as ``B. 3`` or ``(B) Jupiter``; None for other answers."""
    match = _LABELLED.fullmatch(unwrapped(answer))
    if not match or _CONTINUES_FORMULA.match(match[2]):
        return None
    return Choice(match[1], squeezed(match[2]), has_words(match[2]))


def selection_in(answer: str) -> list[str]:
    """List the letters of a multi-select answer such as ``AC`` or ``A, C``. Return [] if unsorted, as in ``CA``."""
    text = trimmed(unwrapped(answer))
    letters = re.findall("[A-J]", text) if _SELECTION.fullmatch(text) else []
    return letters if letters == sorted({*letters}) else []


def separate_letters(text: str) -> str:
    """Write ``AC`` as ``A, C``."""
    return _LETTER_RUN.sub(lambda run: ", ".join(run[0]), text)


def selects_choice(text: str, letters: list[str]) -> bool:
    """Tell whether a normalised response chooses exactly these letters, in order, and not as "A or C" or "A + C"."""
    listings = [
        listing for listing in _ANY_LIST.findall(_unwrap_lines(text)) if {*re.findall("[A-J]", listing)} == {*letters}
    ]
    is_hedged = any(
        re.search("or|maybe|[+/]", last_listing) or re.findall("[A-J]", last_listing) != letters
        for last_listing in listings[-1:]
    )
    return not is_hedged and chosen_letters(text) == {*letters}


def chosen_letters(text: str, *, guesses: bool = True) -> set[str]:
    """Return the letters that a normalised response gives as its answer: boxed, announced, first, or last.

    Args:
        guesses: whether a letter that is only mentioned counts.
    """
    boxes = boxes_in(text)
    if letters := _announced_letters(text, phrases_after(text, boxes)):
        return letters
    for count in range(len(boxes), 0, -1):
        boxed = [_leading_letters(_mask_a_and_i(unwrapped(box))) for box in last_boxes(text, boxes[:count])]
        if any(boxed) or not guesses:
            return set[str]().union(*boxed)
    # Letters long before a boxed value are probably the names of points.
    ending = text[max(boxes[-1].start - 100, 0) :] if boxes else text
    return _announced_letters(text, phrases_after(text, [])) or _unmarked_letters(
        _mask_a_and_i(_unwrap_lines(ending)), guesses
    )


def _announced_letters(text: str, phrases: list[re.Match[str]]) -> set[str]:
    """Return the letters after the first phrase that is followed by a letter."""
    for phrase in phrases:
        phrase_tail = phrase[0][-2:]  # kept, to see whether a following "A" starts a sentence
        if letters := _leading_letters(
            _mask_a_and_i(phrase_tail + _unwrap_lines(text[phrase.end() :][:LONGEST_LINE]))[len(phrase_tail) :]
        ):
            return letters
    return set()


def _unwrap_lines(text: str) -> str:
    """Remove ``\\text{...}`` and LaTeX spacing from each line."""
    return "\n".join(map(unwrapped, text.split("\n")))


def _mask_a_and_i(text: str) -> str:
    """Mask the article "A" and the pronoun "I"."""
    return _PRONOUN.sub("_", _ARTICLE.sub("_", text))


def _leading_letters(text: str) -> set[str]:
    """Return the letter that starts a text, and any letters listed with it, as in "A or B"."""
    first = _FIRST_LETTER.match(text)
    if not first:
        return set()
    letters, end = {(first[1] or first[2]).upper()}, first.end()
    has_text = text.startswith((". ", ") ", ": "), end)
    while next_letter := _NEXT_LETTER.match(text, end):
        if not _continues_list(next_letter, has_text=has_text):
            break
        letters.add((next_letter[1] or next_letter[2]).upper())
        end = next_letter.end()
    if item := _NEXT_ITEM.match(text, end):  # "A. Mars or B. Jupiter", or the next line of a list
        _, line_break, letter = item.groups()
        if not line_break or ord(letter) == ord(max(letters)) + 1:
            letters.add(letter)
    return letters


def _continues_list(letter: re.Match[str], *, has_text: bool) -> bool:
    """Tell whether a matched letter is a further choice, as B is in "A, B".

    The B of "A, and B is wrong" or "A (B was close)" is not, nor is the I of "(C) I and II".

    Args:
        has_text: whether the first letter is followed by the text of its choice.
    """
    separator, after = letter[0], letter.string[letter.end() : letter.end() + 20]
    is_choice_text = has_text and not _LIST_SEPARATOR.search(separator) and not _NEXT_LABEL.match(after)
    is_remark = " (" in separator and after.startswith(" ")
    return not (is_choice_text or is_remark or _REJECTED.match(letter.string, letter.end()))


def _unmarked_letters(text: str, guesses: bool) -> set[str]:
    """Pick the letters of a text with no marked answer: those it calls correct, concludes with, or starts with."""
    mentions = [match for match in [*_MENTION.finditer(text)][-MAX_MARKS:] if _is_proposed(match)]
    if called_correct := [match for match in mentions if _CALLED_CORRECT.match(text, match.end())]:
        return set[str]().union(*map(_list_around, called_correct))
    if concluded := [match for match in mentions if _CONCLUSION.search(_text_before(match))]:
        return _list_around(concluded[-1])
    first, labels = _FIRST_LETTER.match(text), set(_ITEM.findall(text))
    if first and _LABEL_END.match(text, first.end()) and len(labels) < 2:
        return _leading_letters(text)
    if not (mentions and guesses):
        return set()
    last = mentions[-1]
    is_list_item = len(labels) > 1 and _ITEM.match(text, text.rfind("\n", 0, last.start()) + 1)
    is_repeated = sum(match[1] == last[1] for match in mentions) > 1
    return labels if is_list_item and not is_repeated else _list_around(last)


def _text_before(letter: re.Match[str]) -> str:
    return letter.string[max(letter.start() - 60, 0) : letter.start()]


def _is_proposed(letter: re.Match[str]) -> bool:
    """Tell whether a letter is offered as a choice: not rejected, a unit ("5 J") or a numeral ("World War I")."""
    before = _text_before(letter)
    is_numeral = letter[1] == "I" and _AFTER_WORD.search(before) and not _INTRODUCED.search(before)
    return not (is_numeral or _NEGATED.search(before) or _REJECTED.match(letter.string, letter.end()))


def _list_around(letter: re.Match[str]) -> set[str]:
    """Return a letter and the letters listed with it: {A, B} for either letter of "A or B"."""
    letters = _leading_letters(letter.string[letter.start() :][:LONGEST_LINE])
    if earlier := _EARLIER_LETTERS.search(_text_before(letter)):
        letters.update(_MENTION.findall(earlier[0]))
    return letters


# ----------------------------------------------------------------------------------------------------------------------
# Find a list of guesses at the end of a response, such as "Maybe 389. Or 390. The answer is 391.".

MAX_SENTENCES = 50

_LIST_MARKER = re.compile(r"(?m)^ *\d{1,2}[.)] (?=\S)")
_MARK = re.compile(r"(?:#{4,}|<answer>)\s*")
_BETWEEN_SENTENCES = re.compile(r"\n|</answer>|[.!?;] ")
_BETWEEN_CLAUSES = re.compile(r",? (?=(?:or|maybe|perhaps|possibly)\b)|, (?=[a-z]{2})")
_BOX = re.compile(r"\\boxed ?\{(.*)\}")
_NUMBERED_HEADING = re.compile(r"(?m)^#+ *\d{1,2}[.)] +(?=\S)")
_CONCLUDING_WORD = re.compile(r"(?i)^(?:so|thus|therefore|hence)\b[ ,]*")
_HEDGE = re.compile(r"(?i)\b(?:maybe|perhaps|possibly|guess)\b")
_DIGITS = re.compile(r"[-\d.,/ ]")
# Words that introduce a value without giving a reason for it
_LEAD_IN = re.compile(
    r"(?i)(?:#### ?)?(?:\b(?:the|my|final|answer|result|guess|option|candidate|it's|it|is|could|might|may|must|be|"
    r"also|or|maybe|perhaps|possibly|probably|either|else|i think|i|try|hmm+|ok|okay|done)\b[\s:,]*)*"
)


def final_guesses(response: str) -> list[str]:
    """List the last different values that a response offers, with no work or correction between them."""
    ending = after_retraction(response.rpartition("</think>")[2])[-LONGEST_LINE:]
    ending = _NUMBERED_HEADING.sub("", ending)
    text = _MARK.sub("\n#### ", _LIST_MARKER.sub("", normalised(plain_numbers(ending))))  # #### introduces a guess
    parts = _BETWEEN_SENTENCES.split(text)
    *earlier, last = [part for part in map(trimmed, parts) if _offered_in(part)] or [""]
    last_statement = _CONCLUDING_WORD.sub("", last)
    guesses = _offered_in(last_statement)
    if not all(map(_is_bare_value, guesses)) or len(set(map(_shape, guesses))) != 1:
        return []
    is_conclusion, has_lead_in = last_statement != last, guesses != [last_statement]
    are_alternatives = len(guesses) > 1
    for previous, sentence in reversed([*pairwise(["", *earlier[-MAX_SENTENCES:]])]):
        is_hedged = _HEDGE.search(sentence) or (sentence.lower().startswith("or ") and _HEDGE.search(previous))
        offered = _offered_in(sentence)
        is_program_output = has_lead_in and offered == [sentence] and len(guesses) == 1  # maybe rounded later
        is_work_step = (
            is_conclusion or is_program_output or any(_shape(value) != _shape(guesses[-1]) for value in offered)
        )
        if not all(map(_is_bare_value, offered)) or (is_work_step and not is_hedged):
            break
        has_lead_in = has_lead_in or offered != [sentence]
        guesses = _last_distinct([*offered, *guesses])
        are_alternatives = are_alternatives or bool(is_hedged) or _shape(sentence) in (_shape(last), "####")
    guesses = _last_distinct(guesses)
    # Two values may be only a step and its result: "The result is 23.5", then "The answer is 24".
    return guesses if are_alternatives or len(guesses) > 2 else []


def _offered_in(sentence: str) -> list[str]:
    """List the clauses of a sentence without their introductory words: 3 and 4 for "It is 3, or maybe 4"."""
    clauses = [_LEAD_IN.sub("", trimmed(clause), count=1) for clause in _BETWEEN_CLAUSES.split(sentence)]
    return [text for clause in clauses if (text := trimmed(_BOX.sub(r"\1", clause).rstrip("?!")))]


def _last_distinct(guesses: list[str]) -> list[str]:
    """Keep the last three distinct values. Two would not prove hedging, since they may form one answer such as ±2."""
    kept: list[str] = []
    for guess in reversed(guesses):
        if len(kept) < 3 and not any(same_value(read_value(other), read_value(guess)) for other in kept):
            kept.insert(0, guess)
    return kept


def _shape(guess: str) -> str:
    """Return a guess without its number, such as "x=" or "hours". "y = 2" is only a step towards "x = 5"."""
    return "letter" if only_letter(guess) else _DIGITS.sub("", guess)


def _is_bare_value(text: str) -> bool:
    """Tell whether a text is only a letter, a number, or a number for a variable."""
    if only_letter(text):
        return True
    if len(parts_of(text)) != 1:
        return False
    quantity = read_value(text).quantity
    return quantity is not None and (quantity.variable is not None or not quantity.has_left_side)
