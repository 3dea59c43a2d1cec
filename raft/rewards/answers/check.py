"""The one checker of final answers, for ``rule:math`` and ``--benchmark``."""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import lru_cache

from raft.rewards.answers import equality
from raft.rewards.answers.choices import chosen_letters, letter_and_text, only_letter
from raft.rewards.answers.equality import is_numeric, same_answer, squeezed
from raft.rewards.answers.final import announced_text, final_part, is_sentence, plain_numbers, stated_answer
from raft.rewards.answers.text import expressions_in, has_words, is_list_of_numbers, trimmed, unwrapped

_ARITHMETIC = re.compile(r"[\d.,() ]+(?:(?:[-+*/x=]|\\times|\\div|\\cdot)[\d.,() ]+)+")
_CODE = re.compile(r"\d+([-/.])\d+(?:\1\d+)+|\d+[-:]\d+")  # a date, a version, a range or a time


def check_answer(answer: str, response: str, choices: Mapping[str, str], *, any_subject: bool = False) -> bool | None:
    """Tell whether a response ends with the correct answer; None if only the missing package math-verify could tell.

    Args:
        answer: the correct answer, or a solution that ends with it.
        choices: the texts of the question's choices by their labels; empty if it has none.
        any_subject: whether the question may be other than mathematics. "Apollo 11" is then a name and not 11, and a
            response must finish its arithmetic: "12 + 7" may only repeat the question.
    """
    if any_subject and plain_text(answer) == plain_text(response):
        return True
    part, expected = final_part(response), _expected(answer)
    if letter := only_letter(expected.upper() if expected.upper() in choices else expected):
        if letters := chosen_letters(part, guesses=False):
            return letters == {letter}
        named = {label for label, text in choices.items() if _states(text, part)}
        return (named or chosen_letters(part)) == {letter}
    if labelled := letter_and_text(final_part(answer)) or letter_and_text(expected):
        letter, text = labelled
        # "E. coli" may be a name, so other words after the letter are wrong.
        other = next(filter(None, map(letter_and_text, (part, *stated_answer(part).readings))), None)
        is_other_name = other and has_words(text) and squeezed(text) not in squeezed(other[1]) and not choices
        return chosen_letters(part) == {letter} and not is_other_name
    labels = {label for label, text in choices.items() if plain_text(text) == plain_text(answer)}
    if labels and (letters := chosen_letters(part, guesses=False)) and not _states(answer, part):
        return len(letters) == 1 and letters <= labels
    if not is_mathematics(answer) or (any_subject and _is_text(answer)):
        return _states(answer, part)
    return _has_value(expected, part, evaluates=not any_subject)


def plain_text(text: str) -> str:
    """Normalise a text to compare it as a whole: case, the white space at its ends, and typographic numbers."""
    return plain_numbers(text).strip().casefold()


@lru_cache(maxsize=4096)
def _expected(answer: str) -> str:
    """Return the correct answer itself, or the one with which a solution ends."""
    part = final_part(answer)
    is_prose = is_sentence(part) or not part.isascii() or re.search(r"(?i)\b(?:is|it|so|we)\b|=.*\n|: ", part)
    if not is_prose or is_list_of_numbers(part):
        return trimmed(" ".join(part.split())).partition("\\approx")[0]
    return next(iter(stated_answer(part).readings), "")


@lru_cache(maxsize=4096)
def is_mathematics(answer: str) -> bool:
    """Tell whether a correct answer has a number, an expression, a choice or a boxed word, and not only prose."""
    expected = _expected(answer)
    is_symbolic = expected.isascii() and not has_words(expected)
    return bool(expected) and bool(
        is_symbolic or "\\boxed" in answer or expressions_in(expected) or letter_and_text(expected)
    )


@lru_cache(maxsize=4096)
def _is_text(answer: str) -> bool:
    """Tell whether an answer is a name or a date, though it may contain a number."""
    part = trimmed(final_part(answer))
    if re.search(r"[\\^=]", part.replace("\\$", "")) or stated_answer(part).is_marked:
        return False
    if is_numeric(part):
        return re.search("[A-Z][a-z]{2}", part) is not None  # "4 July" is not 4 of something
    is_formula = part.isascii() and re.search(r"\d|[a-z] ?[+<>] ?[a-z]| - ", part) and not re.search("[A-Z]", part)
    return bool(_CODE.fullmatch(part) or has_words(part) or not is_formula)


def _states(text: str, part: str) -> bool:
    """Tell whether a response is a text, or marks it as its answer."""
    stated, announced = stated_answer(part), announced_text(part)
    is_current = stated.is_marked and not (announced and "\\boxed" in part)  # a later phrase replaces a box
    readings = [part, announced, *(stated.readings if is_current else ())]
    wanted = _words(final_part(text))
    return bool(wanted) and wanted in map(_words, readings)


def _words(text: str) -> str:
    return trimmed(unwrapped(text).rstrip("!")).casefold()


def _has_value(expected: str, part: str, *, evaluates: bool) -> bool | None:
    is_plain, is_undecided = is_numeric(expected), False

    def same_expression(wanted: str, given: str) -> bool:
        nonlocal is_undecided
        if has_words(given) and not re.search(r"\d|\\", given):
            return False
        if is_plain and not evaluates and _ARITHMETIC.fullmatch(given):
            return False
        if equality.math_verify() is None:
            is_undecided = not is_plain
            return False
        return equality.verify(wanted, given)

    if any(same_answer(expected, reading, same_expression) for reading in stated_answer(part).readings):
        return True
    return None if is_undecided else False
