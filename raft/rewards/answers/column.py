"""Read the correct answers from a prompt's column: a text, a number, a list, an object, or the index of a choice."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from decimal import Decimal

from raft.core.errors import UserError
from raft.data.columns import CHOICES
from raft.data.dialects import structured
from raft.data.other_columns import choices_of
from raft.rewards.source import Candidate, NoScore

TEXT_FIELDS = ("text", "value", "aliases", "normalized_value", "normalized_aliases")
"""Fields with the accepted texts in the answers of SQuAD and TriviaQA."""


def check_index_from(index_from: str) -> None:
    """Raise ValueError unless the option ``index_from`` of a rule is valid."""
    if index_from not in ("", "0", "1"):
        raise ValueError(f"index_from: got {index_from}, expected 0 or 1")


def refuse_indices(prompts: Sequence[Candidate], column: str, index_from: str) -> None:
    """Raise UserError before any sampling if most answers are indices of choices that cannot be resolved."""
    answers = (accepted_answers(prompt, column, index_from) for prompt in prompts)
    refused = [answer for answer in answers if isinstance(answer, NoScore) and "index of a choice" in answer.reason]
    if 2 * len(refused) > len(prompts):
        raise UserError(f"the column {column} has the indices of choices: {refused[0].detail}.")


def accepted_answers(candidate: Candidate, column: str, index_from: str) -> list[str] | NoScore:
    """List the accepted answers as texts, with a letter for the index of a choice; or say why there are none."""
    answer = candidate.column(column)
    if answer is None:
        return NoScore(f"was given no {column}", "set column=NAME to the prompts' column with the answer")
    # A table has objects as text. Any other JSON may be the very text that a response must have.
    if isinstance(cell := structured(answer), dict) and cell.keys() & {"answer_start", "aliases"}:
        answer = cell
    texts = [*dict.fromkeys(_texts(answer))]
    if not texts:
        remedy = "set column=NAME.FIELD to the field with the answer"
        return NoScore(f"was given an {column} without a text", f"{answer!s:.80}; {remedy}")
    choices = choices_of(candidate.extra)
    indices = [*map(str, range(len(choices) + 1))] if choices else []
    if len(texts) > 1 or (text := texts[0].strip()) not in indices:
        return texts
    if index_from:
        if 0 <= (index := int(text) - int(index_from)) < len(choices):
            return [[*choices][index]]
        expected = f"expected {index_from} to {len(choices) - 1 + int(index_from)} with index_from={index_from}"
        return NoScore(f"was given an {column} that is not the index of a choice", f"got {text}, {expected}")
    # The number 1 next to the texts "1" and "3" is an index, and a table has lost these types.
    listed = next((candidate.extra[name] for name in CHOICES if candidate.extra.get(name) is not None), None)
    is_own_text = answer in listed if isinstance(listed, list) else not isinstance(listed, str) and answer == text
    if text in choices or (is_own_text and text in choices.values()):
        return texts
    # Resolving only the rows with a 0 would reward nothing but the first choice.
    remedy = "write the letter of the choice; rule:math and rule:exact also take index_from=0 or index_from=1"
    return NoScore(f"was given an {column} that is the index of a choice", f"{text} may count from 0 or 1; {remedy}")


def _texts(answer: object) -> list[str]:
    """Flatten an answer; 4.0 is 4, since pandas writes columns of integers that have gaps in this way."""
    if isinstance(answer, Mapping):
        return [text for name in TEXT_FIELDS for text in _texts(answer.get(name))]
    if isinstance(answer, list | tuple):
        return [text for item in answer for text in ([str(item)] if isinstance(item, list) else _texts(item))]
    if isinstance(answer, float | Decimal) and math.isfinite(answer) and answer == int(answer):
        return [str(int(Decimal(str(answer))))]  # the binary value of 4.5e33 has other digits
    return [] if answer is None else [str(answer)]
