"""A verifiable reward: is the number in the response correct? ``--reward raft.rewards.arithmetic:correct``

The prompts of ``data/arithmetic`` have the correct answer in their column ``answer``.
"""

import re
from collections.abc import Sequence
from decimal import Decimal, InvalidOperation
from fractions import Fraction
from typing import Any

from raft.rewards.answers.extraction import after_hashes
from raft.rewards.answers.normalisation import plain_numbers

# "-1,024.5", ".5". A minus sign belongs to a number unless a digit precedes it, so 5-3 is two numbers.
_NUMBER = re.compile(r"(?:(?<!\d)-)?(?:\d+(?:,\d{3})*(?:\.\d+)?|(?<!\d)\.\d+)")
_FRACTION_CHARACTER = re.compile(r"\d{0,15}[¼-¾⅐-⅞]")  # "½", "1½"


def correct(responses: Sequence[str], answer: Sequence[Any], **columns: Any) -> list[float | None]:
    """Return 1 if the last number of a response equals the prompt's ``answer``, else 0.

    If ``answer`` is a text, such as "$1,024", its last number is used. If it has no number, the score is None.
    A run also passes ``final_answers``, the responses without their thoughts, and those are checked instead.
    """
    responses = columns.get("final_answers") or responses
    return [_score(response, expected) for response, expected in zip(responses, answer, strict=True)]


def _score(response: str, answer: Any) -> float | None:
    try:
        expected: Decimal | None = Decimal(str(answer))
    except InvalidOperation:
        expected = last_number(str(answer))
    return None if expected is None else float(last_number(response) == expected)


def last_number(text: str) -> Decimal | None:
    """Parse the last number in a text, such as -1,024 or 0.5; None if there is none."""
    # Write "1½" as "1.5".
    text = _FRACTION_CHARACTER.sub(lambda match: str(float(Fraction(plain_numbers(match[0])))), text)
    text = plain_numbers(text)  # ASCII digits and signs
    text = after_hashes(text)  # only the answer after GSM8K's ####, if there is one
    numbers = _NUMBER.findall(text)
    return Decimal(numbers[-1].replace(",", "")) if numbers else None


# This attribute tells a run that a score of 1 means a correct answer, so that it can report accuracy.
correct.correct_score = 1.0  # type: ignore[attr-defined]
