"""Read the correct answers from a prompt's column: a text, a number, a list, an object, or the index of a choice."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from decimal import Decimal

from raft.core.errors import UserError, brief
from raft.data._cells import WholeFloat
from raft.data.columns import CHOICES
from raft.data.dialects import structured
from raft.data.other_columns import choices_of
from raft.rewards.source import Candidate, NoScore

TEXT_FIELDS = ("text", "value", "aliases", "normalized_value", "normalized_aliases")
"""Fields with the accepted texts in the answers of SQuAD and TriviaQA."""
_POSITIONS = {"start_token", "start_byte", "char_spans"}  # of a text in NQ and MRQA
_PLACE = re.compile(r"(\w+_)?(start|end|spans|id)(_\w+)?")  # a field that only locates a text
_OF_TRIVIA = {*TEXT_FIELDS, "type", "matched_wiki_entity_name", "normalized_matched_wiki_entity_name", "human_answers"}
_OBJECT, _INDEX = "that is an object", "index of a choice"


def check_index_from(index_from: str) -> None:
    """Raise ValueError unless the option ``index_from`` of a rule is valid."""
    if index_from not in ("", "0", "1"):
        raise ValueError(f"index_from: got {index_from}, expected 0 or 1")


def refuse_indices(prompts: Sequence[Candidate], column: str, index_from: str) -> None:
    """Raise UserError before any sampling if most answers are unresolved indices of choices, or objects."""
    answers = [accepted_answers(prompt, column, index_from) for prompt in prompts]
    for cause, found in ((_INDEX, "the indices of choices"), (_OBJECT, "objects")):
        refused = [answer for answer in answers if isinstance(answer, NoScore) and cause in answer.reason]
        if 2 * len(refused) > len(prompts):
            raise UserError(f"the column {column} has {found}: {refused[0].detail}.")


def object_refusal(answer: object, column: str) -> NoScore:
    """Explain that an object is not a final answer, and name its fields and both ways to check it."""
    fields = ", ".join(dict.fromkeys(str(name) for one in _objects(structured(answer)) for name in one))
    remedy = f"Set column={column}.FIELD to the field with the answer ({fields:.200}), or compare the whole object"
    remedy = f"{remedy if fields else 'Compare the whole object'} with rule:json,column={column}"
    return NoScore(f"was given an {column} {_OBJECT}", f"found {brief(answer, 80)}, expected a text. {remedy}")


def has_fields(text: str) -> bool:
    """Whether a text holds an object with named fields. Only the value of a single field can stand for its object."""
    value = structured(without_fence(text))
    is_one_field = (
        isinstance(value, dict) and len(value) == 1 and not isinstance(next(iter(value.values())), dict | list)
    )
    return not is_one_field and any(_objects(value))


def without_fence(text: str) -> str:
    """Return the content of a text that is one Markdown code block, or else the text."""
    block = re.fullmatch(r"```\w*(.*)```", text.strip(), re.DOTALL)
    return block[1].strip() if block else text


def accepted_answers(candidate: Candidate, column: str, index_from: str) -> list[str] | NoScore:
    """List the accepted answers as texts, with a letter for the index of a choice; or say why there are none."""
    answer = candidate.column(column)
    if answer is None:
        return NoScore(f"was given no {column}", "set column=NAME to the prompts' column with the answer")
    # A table has objects as text. Any other JSON may be the very text that a response must have.
    if isinstance(cell := structured(answer), dict) and _lists_answers(cell):
        answer = cell
    if _has_other_object(answer):
        return object_refusal(answer, column)
    texts = [*dict.fromkeys(filter(str.strip, _texts(answer)))]  # an empty response would match a blank text
    if not texts:
        remedy = "fill in the answer, or set column=NAME.FIELD to the field that has it"
        return NoScore(f"was given an {column} without a text", f"found {brief(answer, 80)}; {remedy}")
    choices = choices_of(candidate.extra)
    if choices and isinstance(answer, WholeFloat) and answer not in choices.values():
        texts = [answer := answer.removesuffix(".0")]
    indices = [*map(str, range(len(choices) + 1))] if choices else []
    if len(texts) > 1 or (text := texts[0].strip()) not in indices:
        return texts
    if index_from:
        if 0 <= (index := int(text) - int(index_from)) < len(choices):
            return [[*choices][index]]
        expected = f"expected {index_from} to {len(choices) - 1 + int(index_from)} with index_from={index_from}"
        return NoScore(f"was given an {column} that is not the {_INDEX}", f"got {text}, {expected}")
    # The number 1 next to the texts "1" and "3" is an index, and a table has lost these types.
    listed = next((candidate.extra[name] for name in CHOICES if candidate.extra.get(name) is not None), None)
    is_own_text = answer in listed if isinstance(listed, list) else not isinstance(listed, str) and answer == text
    if text in choices or (is_own_text and text in choices.values()):
        return texts
    # Resolving only the rows with a 0 would reward nothing but the first choice.
    remedy = "write the letter of the choice; rule:math and rule:exact also take index_from=0 or index_from=1"
    return NoScore(f"was given an {column} that is the {_INDEX}", f"{text} may count from 0 or 1; {remedy}")


def _lists_answers(fields: Mapping[str, object]) -> bool:
    """Whether an object has the layout of a data set for question answering. Its other fields only describe a text."""
    filled = {str(name) for name, value in fields.items() if value is not None}
    if "text" in fields and filled & {"answer_start", "answer_starts"}:
        return True
    if "text" in fields and fields.keys() & _POSITIONS:  # entities have positions too, but also a label
        return all(map(_PLACE.fullmatch, filled - {*TEXT_FIELDS}))
    has_aliases = bool(filled & {"aliases", "normalized_aliases"})
    return has_aliases and (bool(filled & {"text", "value"}) or filled <= _OF_TRIVIA)


def _objects(value: object) -> list[Mapping[object, object]]:
    """List the outermost objects in a value."""
    if isinstance(value, list | tuple):
        return [one for item in value for one in _objects(item)]
    return [value] if isinstance(value, Mapping) else []


def _has_other_object(answer: object) -> bool:
    """Whether an answer has an object of which ``_texts`` would take only a part."""
    if not isinstance(answer, Mapping):
        return isinstance(answer, list | tuple) and any(map(_has_other_object, answer))
    filled = {name for name, value in answer.items() if value is not None}  # Parquet adds the fields of other rows
    is_only_text = filled <= {*TEXT_FIELDS} and not filled >= {"text", "value"}
    return not (is_only_text or _lists_answers(answer)) or _has_other_object([*map(answer.get, TEXT_FIELDS)])


def _texts(answer: object) -> list[str]:
    """Flatten an answer; 4.0 is 4, since pandas writes columns of integers that have gaps in this way."""
    if isinstance(answer, Mapping):
        return [text for name in TEXT_FIELDS for text in _texts(answer.get(name))]
    if isinstance(answer, list | tuple):
        return [text for item in answer for text in ([str(item)] if isinstance(item, list) else _texts(item))]
    if isinstance(answer, float | Decimal) and math.isfinite(answer) and answer == int(answer):
        return [str(int(Decimal(str(answer))))]  # the binary value of 4.5e33 has other digits
    return [] if answer is None else [str(answer)]
