"""The rules that compare a response with the correct answer in a column of its prompt: math, exact and ``--benchmark``.

A cell of that column is a text, a number, a list of accepted answers, an object as in SQuAD, or the index of a choice.
``accepted_answers`` reads a cell, and ``check.check_answer`` judges the response.

The rules are ``Math``, ``FinalAnswer`` and ``Exact``. Each scores 0 for a correct response, -1 for a wrong one, and
``NoScore`` if the cell is unusable. The cell's answer is the *reference*. A response's answer is *marked* if it is in
a box, in ``<answer>`` or after ``####``. The *supported* languages are English and Chinese. ``has_commas`` always
means decimal commas, as in ``2,5`` for 2.5.
"""

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from decimal import Decimal
from functools import cached_property
from typing import ClassVar

from raft.core.errors import UserError, brief
from raft.core.terminal import warn_once
from raft.data.cells import WholeFloat
from raft.data.chat.thoughts import names_markup
from raft.data.nested_values import parse_nested
from raft.data.other_columns import choices_of
from raft.data.rows import CHOICE_COLUMNS
from raft.rewards.answers.check import (
    Verdict,
    check_answer,
    read_question,
    read_reference,
    read_response,
    same_plain_text,
)
from raft.rewards.answers.numbers import (
    has_thousands_or_decimal,
    is_list_or_decimal,
    needs_decimal_commas,
    needs_decimal_points,
    suggests_decimal_commas,
)
from raft.rewards.rules.languages import Language, are_many_unsupported, language_of, question_of
from raft.rewards.rules.penalties import check_pattern
from raft.rewards.source import Candidate, NoScore, Wrong

_DECIMAL = re.compile(r"-?\d+(\.\d+)?([eE][-+]?\d+)?")  # "-2.50", "1e-05"
_CODE_BLOCK = re.compile(r"```\w*(.*)```", re.DOTALL)  # "```json ... ```"
_SPACE_OR_QUOTE = re.compile(r"""[\s"'\\]""")  # also the backslash that escapes a quote


TEXT_FIELDS = ("text", "value", "aliases", "normalized_value", "normalized_aliases")
"""Fields with the accepted texts in the answers of SQuAD and TriviaQA."""
_POSITION_FIELDS = {"start_token", "start_byte", "char_spans"}  # in the data sets Natural Questions and MRQA
_LOCATION_FIELD = re.compile(r"(\w+_)?(start|end|spans|id)(_\w+)?")  # "end_byte", "doc_id"
_TRIVIA_QA_FIELDS = {
    *TEXT_FIELDS, "type", "matched_wiki_entity_name", "normalized_matched_wiki_entity_name", "human_answers",
}  # fmt: skip
# Parts of the reasons of ``NoScore``, by which ``_refuse_unusable_answers`` recognises them
_OBJECT_REASON, _INDEX_REASON = "that is an object", "index of a choice"
MAX_QUESTIONS = 20  # questions sampled for language detection
MIN_WORDS = 3  # in all questions together; with fewer, they count as English
_COMMA_REMEDY = "Write a decimal with a point (2.5), and a list with a space (2, 5)"


@dataclass(frozen=True)
class Math:
    """-1 unless the response's final answer equals the prompt's ``column``. 0.5, 1/2 and \\boxed{\\frac{1}{2}} match.

    If the column has the index of a choice, ``index_from`` is the index of the first choice: 0 or 1. With
    ``marked``, the answer must be in \\boxed{}, in <answer> or after ####, and two different boxes are wrong.
    """

    column: str = "answer"
    index_from: str = ""
    marked: bool = False
    is_slow: ClassVar[bool] = True
    correct_score: ClassVar[float] = 0.0

    @property
    def needs(self) -> dict[str, str]:
        """The required column, with a hint for when it is missing."""
        return {self.column: "set column=NAME for another one"}

    def __post_init__(self) -> None:
        _check_index_from(self.index_from)

    def check_prompts(self, prompts: Sequence[Candidate]) -> None:
        """Raise UserError if the answers are words, indices without ``index_from``, or have unclear commas."""
        _refuse_unusable_answers(prompts, self.column, self.index_from)
        self._notation.decide(prompts)
        answers_by_prompt = [accepted_answers(prompt, self.column, self.index_from) for prompt in prompts]
        are_objects = (isinstance(answers, list) and _is_object_text(answers[0]) for answers in answers_by_prompt)
        if prompts and all(are_objects):
            raise UserError(_object_refusal(prompts[0].column(self.column), self.column).detail)
        if prompts and all(map(self._is_prose, prompts)):
            example = brief(prompts[0].column(self.column), 80)
            raise UserError(f"found no mathematics in any {self.column}, such as {example}. rule:exact compares texts")
        answers = (prompt.column(self.column) for prompt in prompts)
        if unclear := [answer for answer in answers if isinstance(answer, str) and read_reference(answer).is_unclear]:
            warn_once(
                f"rule:math: {len(unclear)} of {len(prompts)} references have several formulas and no marked answer, "
                f"such as {brief(unclear[0], 80)}. Only their end is compared. Put the whole answer in \\boxed{{}}."
            )

    def check_responses(self, candidates: Sequence[Candidate]) -> None:
        """Warn if unmarked answers are in a language that the checker does not know."""
        if not self.marked:
            _warn_of_other_language(candidates, "rule:math", ", and add marked=true to the rule")

    @cached_property
    def _notation(self) -> Notation:
        return Notation(self.column, self.index_from)

    def _is_prose(self, prompt: Candidate) -> bool:
        """Whether the prompt's reference is only prose, which this rule cannot check."""
        answer = prompt.column(self.column)
        return isinstance(answer, str) and not choices_of(prompt.extra) and not _is_comparable(answer, prompt)

    def __call__(self, candidate: Candidate) -> float | NoScore:
        cell = candidate.column(self.column)
        answers = accepted_answers(candidate, self.column, self.index_from)
        # This rule refuses a list such as [2, 3], whose items may be alternatives or the parts of one answer.
        has_several = isinstance(answers, list) and len(answers) > 1
        if isinstance(cell, Mapping) or has_several:
            remedy = "name one field with column=NAME.FIELD, or write the parts of an answer as one text"
            return NoScore(f"was given an {self.column} that is not a text or a number", f"{cell!s:.80}; {remedy}")
        if isinstance(answers, NoScore):
            return answers
        (answer,) = answers
        if _is_object_text(answer):
            return _object_refusal(cell, self.column)
        if not _is_comparable(answer, candidate):
            return NoScore("found no mathematics in the answer", f"{answer[:80]!r}; rule:exact compares texts")
        has_commas = self._notation.has_commas_in(candidate)
        if isinstance(has_commas, NoScore):
            return has_commas
        response, question = candidate.reading.answer or "", question_of(candidate)
        choices = choices_of(candidate.extra)
        verdict = check_answer(answer, response, choices, question, marked=self.marked, has_commas=has_commas)
        return 0.0 if verdict is Verdict.CORRECT else Wrong(verdict.value)


def _is_comparable(answer: str, prompt: Candidate) -> bool:
    """Whether ``rule:math`` can check this reference: it is mathematics, a choice's text, or choice letters."""
    reference, choices = read_reference(answer), choices_of(prompt.extra)
    if reference.is_mathematics or any(same_plain_text(answer, text) for text in choices.values()):
        return True
    return bool(reference.selection_among({*choices} or read_question(question_of(prompt)).labels))


def _contains_object(response: str, answer: str) -> bool:
    """Whether a response contains the whole text of an object, ignoring case, spacing and quotes."""
    whole_object, text = (_SPACE_OR_QUOTE.sub("", text).casefold() for text in (_without_fence(answer), response))
    return whole_object in text


def _warn_of_other_language(candidates: Sequence[Candidate], name: str, remedy: str = "") -> None:
    """Warn if many responses have an unmarked answer in a language that the checker does not know."""

    def is_unmarked_foreign(candidate: Candidate, language: Language) -> bool:
        return language.is_unsupported and not read_response(candidate.reading.answer or "").is_enclosed

    if are_many_unsupported(candidates, is_unmarked_foreign):
        warn_once(
            f"{name}: some responses seem to be in neither English nor Chinese. Their unmarked answers are read by "
            f"English rules, which miss a negation or a correction. Ask for \\boxed{{}} in the prompt{remedy}."
        )


@dataclass(frozen=True)
class FinalAnswer:
    """The checker of ``--benchmark``. Like :class:`Math`, but an answer may also be words or a list of variants."""

    column: str = "answer"
    index_from: str = ""
    correct_score: ClassVar[float] = 0.0

    @property
    def needs(self) -> dict[str, str]:
        """The required column, with a hint for when it is missing."""
        return {self.column: "it has the correct answer"}

    def __post_init__(self) -> None:
        _check_index_from(self.index_from)

    def check_prompts(self, prompts: Sequence[Candidate]) -> None:
        """Raise UserError if the answers are indices of choices without ``index_from``, or have unclear commas."""
        _refuse_unusable_answers(prompts, self.column, self.index_from)
        self._notation.decide(prompts)

    def check_responses(self, candidates: Sequence[Candidate]) -> None:
        """Warn if unmarked answers are in a language that the checker does not know."""
        _warn_of_other_language(candidates, "--benchmark")

    @cached_property
    def _notation(self) -> Notation:
        return Notation(self.column, self.index_from)

    def __call__(self, candidate: Candidate) -> float | NoScore:
        answers = accepted_answers(candidate, self.column, self.index_from)
        if isinstance(answers, NoScore):
            return answers
        has_commas = self._notation.has_commas_in(candidate)
        if isinstance(has_commas, NoScore):
            return has_commas
        response, question = candidate.reading.answer or "", question_of(candidate)
        choices = choices_of(candidate.extra)
        for answer in answers:
            if not choices and _is_object_text(answer) and not _contains_object(response, answer):
                continue  # the checker would accept a response with only the object's last value
            verdict = check_answer(answer, response, choices, question, any_subject=True, has_commas=has_commas)
            if verdict is Verdict.CORRECT:
                return 0.0
        return -1.0


@dataclass(frozen=True)
class Exact:
    """-1 unless the response equals the prompt's ``column`` or an item of it, ignoring case and outer white space.

    With ``pattern``, only its last match in the response is compared, or the first group of that match. ``index_from``
    is as in :class:`Math`.
    """

    column: str = "answer"
    pattern: str = ""
    index_from: str = ""
    correct_score: ClassVar[float] = 0.0

    @property
    def needs(self) -> dict[str, str]:
        """The required column, with a hint for when it is missing."""
        return {self.column: "set column=NAME for another one"}

    def __post_init__(self) -> None:
        _check_index_from(self.index_from)
        check_pattern(self.pattern)

    def check_prompts(self, prompts: Sequence[Candidate]) -> None:
        """Raise UserError if the answers are indices of choices without ``index_from``."""
        _refuse_unusable_answers(prompts, self.column, self.index_from)
        cells = (prompt.column(self.column) for prompt in prompts)
        lists_as_text = (cell for cell in cells if isinstance(cell, str) and isinstance(parse_nested(cell), list))
        if list_as_text := next(lists_as_text, None):
            warn_once(
                f"rule:exact: the {self.column} {brief(list_as_text, 80)} is a text, so a response must be all of it. "
                "To accept each of its items, write it as a list in JSONL."
            )

    def __call__(self, candidate: Candidate) -> float | NoScore:
        answers, response = accepted_answers(candidate, self.column, self.index_from), candidate.reading.answer
        if isinstance(answers, NoScore):
            return answers
        if response is None:
            return -1.0
        if self.pattern:
            response = self._last_match(candidate, response)
        if not self.index_from:
            answers = [*answers, *_float_spellings(candidate.column(self.column), response.strip())]
        return 0.0 if any(same_plain_text(response, answer) for answer in answers) else -1.0

    def _last_match(self, candidate: Candidate, answer: str) -> str:
        """Return the last match of ``pattern``, or its first group. A pattern with a think tag sees the thoughts."""
        text = candidate.completion.strip() if names_markup(self.pattern) else answer
        if names_markup(self.pattern) and "<think" in self.pattern:  # the prompt may have written the opening tag
            text = candidate.opening + text
        matches = [*re.finditer(self.pattern, text)]
        if not matches:
            return ""
        group = 1 if matches[-1].groups() else 0
        return matches[-1][group] or ""


def _float_spellings(cell: object, response: str) -> list[str]:
    """List further accepted spellings of a reference that was loaded as a float, and so lost its own spelling."""
    if isinstance(cell, list | tuple):
        return [text for item in cell if isinstance(item, float) for text in _float_spellings(item, response)]
    # A table with empty cells turns integers into floats, so the reference 4.0 accepts "4.0" and "4".
    if isinstance(cell, WholeFloat | float) and str(cell).endswith(".0"):
        return [str(cell), str(cell).removesuffix(".0")]
    # The reference 2.5 accepts a response with the same value, such as "2.50".
    if isinstance(cell, float) and _DECIMAL.fullmatch(response) and float(response) == cell:
        return [response]
    return []


def _check_index_from(index_from: str) -> None:
    """Raise ValueError unless the option ``index_from`` of a rule is valid."""
    if index_from not in ("", "0", "1"):
        raise ValueError(f"index_from: got {index_from}, expected 0 or 1")


def _refuse_unusable_answers(prompts: Sequence[Candidate], column: str, index_from: str) -> None:
    """Raise UserError before any sampling if most answers are unresolved indices of choices, or objects."""
    answers = [accepted_answers(prompt, column, index_from) for prompt in prompts]
    for cause, description in ((_INDEX_REASON, "the indices of choices"), (_OBJECT_REASON, "objects")):
        unusable = [answer for answer in answers if isinstance(answer, NoScore) and cause in answer.reason]
        if 2 * len(unusable) > len(prompts):
            raise UserError(f"the column {column} has {description}: {unusable[0].detail}.")


def _object_refusal(answer: object, column: str) -> NoScore:
    """Return the ``NoScore`` for an answer that is an object. It lists the fields and two ways to check them."""
    fields = ", ".join(dict.fromkeys(str(name) for mapping in _objects(parse_nested(answer)) for name in mapping))
    remedy = f"Set column={column}.FIELD to the field with the answer ({fields:.200}), or compare the whole object"
    remedy = f"{remedy if fields else 'Compare the whole object'} with rule:json,column={column}"
    return NoScore(f"was given an {column} {_OBJECT_REASON}", f"found {brief(answer, 80)}, expected a text. {remedy}")


def _is_object_text(text: str) -> bool:
    """Whether a text holds an object such as {"x": 1, "y": 2} or {"x": [1, 2]}. {"x": 1} counts as a plain answer."""
    value = parse_nested(_without_fence(text))
    if isinstance(value, dict) and len(value) == 1:
        return any(isinstance(item, dict | list) for item in value.values())
    return any(_objects(value))


def _without_fence(text: str) -> str:
    """Return the content of a text that is one Markdown code block, or else the text."""
    block = _CODE_BLOCK.fullmatch(text.strip())
    return block[1].strip() if block else text


def accepted_answers(candidate: Candidate, column: str, index_from: str) -> list[str] | NoScore:
    """List the accepted answers as texts, with a letter for the index of a choice; or say why there are none."""
    answer = candidate.column(column)
    if answer is None:
        return NoScore(f"was given no {column}", "set column=NAME to the prompts' column with the answer")
    # Tables store objects as text. Parse only QA layouts: other JSON may be the exact text that a response must match.
    if isinstance(cell := parse_nested(answer), dict) and _has_qa_layout(cell):
        answer = cell
    if _has_unsupported_object(answer):
        return _object_refusal(answer, column)
    texts = [*dict.fromkeys(filter(str.strip, _flatten(answer)))]  # an empty response would match a blank text
    if not texts:
        remedy = "fill in the answer, or set column=NAME.FIELD to the field that has it"
        return NoScore(f"was given an {column} without a text", f"found {brief(answer, 80)}; {remedy}")

    # In a multiple-choice question, a small integer may be the index of a choice.
    choices = choices_of(candidate.extra)  # their texts by label
    # A WholeFloat is a text such as "1.0", from an integer column with empty cells.
    if choices and isinstance(answer, WholeFloat) and answer not in choices.values():
        answer = answer.removesuffix(".0")
        texts = [answer]
    if not choices or len(texts) > 1:
        return texts
    number = texts[0].strip()
    if number not in map(str, range(len(choices) + 1)):  # too large for an index, or not an integer
        return texts
    if index_from:
        return _label_at_index(number, [*choices], column, index_from)
    if number in choices:  # the choices are labelled 1, 2, 3
        return texts
    if number in choices.values() and _has_type_of_choices(answer, number, candidate):  # the text of a choice
        return texts
    # Do not guess whether indices start at 0 or 1. Refuse even a 0, or else only the first choice would be rewarded.
    remedy = "write the letter of the choice; rule:math and rule:exact also take index_from=0 or index_from=1"
    return NoScore(f"was given an {column} that is the {_INDEX_REASON}", f"{number} may count from 0 or 1; {remedy}")


def _label_at_index(number: str, labels: Sequence[str], column: str, index_from: str) -> list[str] | NoScore:
    """Convert the index of a choice to its label: "2" gives ["B"] if ``index_from`` is "1"."""
    index = int(number) - int(index_from)
    if 0 <= index < len(labels):
        return [labels[index]]
    expected = f"expected {index_from} to {len(labels) - 1 + int(index_from)} with index_from={index_from}"
    return NoScore(f"was given an {column} that is not the {_INDEX_REASON}", f"got {number}, {expected}")


def _has_type_of_choices(answer: object, text: str, prompt: Candidate) -> bool:
    """Whether an answer is the text of a choice, judged by type: with the choices ["1", "3"], "1" is, but 1 is not."""
    cell = next((prompt.extra[name] for name in CHOICE_COLUMNS if prompt.extra.get(name) is not None), None)
    if isinstance(cell, list):
        return answer in cell
    return answer == text and not isinstance(cell, str)  # a list in a CSV cell has lost its types


def _has_qa_layout(fields: Mapping[str, object]) -> bool:
    """Whether an object is an answer in the layout of a question-answering data set: texts with metadata."""
    filled = {str(name) for name, value in fields.items() if value is not None}
    # SQuAD: {"text": ["Paris"], "answer_start": [3]}
    if "text" in fields and filled & {"answer_start", "answer_starts"}:
        return True
    # Natural Questions and MRQA: {"text": "Paris", "start_token": 3}, but not a named entity, which also has a "label"
    if "text" in fields and fields.keys() & _POSITION_FIELDS:
        return all(map(_LOCATION_FIELD.fullmatch, filled - {*TEXT_FIELDS}))
    # TriviaQA: {"value": "Paris", "aliases": ["City of Light"]}
    has_aliases = bool(filled & {"aliases", "normalized_aliases"})
    return has_aliases and (bool(filled & {"text", "value"}) or filled <= _TRIVIA_QA_FIELDS)


def _objects(value: object) -> list[Mapping[object, object]]:
    """List the outermost objects in a value."""
    if isinstance(value, list | tuple):
        return [mapping for item in value for mapping in _objects(item)]
    return [value] if isinstance(value, Mapping) else []


def _has_unsupported_object(answer: object) -> bool:
    """Whether an answer contains an object from which ``_flatten`` would drop fields."""
    if isinstance(answer, list | tuple):
        return any(map(_has_unsupported_object, answer))
    if not isinstance(answer, Mapping):
        return False
    if not _has_qa_layout(answer):  # the other fields of such a layout are only metadata
        filled = {name for name, value in answer.items() if value is not None}  # Parquet adds the fields of other rows
        if not filled.issubset(TEXT_FIELDS):  # {"text": "Paris", "country": "France"}
            return True
        if "text" in filled and "value" in filled:  # two different things, as in {"text": "price", "value": 5}
            return True
    return any(_has_unsupported_object(answer.get(name)) for name in TEXT_FIELDS)


def _flatten(answer: object) -> list[str]:
    """Flatten an answer into strings. 4.0 becomes 4, since pandas writes integer columns with gaps as floats."""
    if isinstance(answer, Mapping):
        return [text for name in TEXT_FIELDS for text in _flatten(answer.get(name))]
    if isinstance(answer, list | tuple):
        items = [str(item) if isinstance(item, list) else item for item in answer]  # an inner list is one answer
        return [text for item in items for text in _flatten(item)]
    if isinstance(answer, float | Decimal) and math.isfinite(answer) and answer == int(answer):
        return [str(int(Decimal(str(answer))))]  # the binary value of 4.5e33 has other digits
    return [] if answer is None else [str(answer)]


@dataclass
class Notation:
    """The decision, for a whole column of references, whether ``2,5`` is a decimal or a list.

    Attributes:
        has_commas: whether the column has decimal commas; None if that is unclear.
        is_decided: whether ``decide`` has seen all prompts. False in a server, which sees one row at a time.
    """

    column: str
    index_from: str
    has_commas: bool | None = None
    is_decided: bool = False

    def decide(self, prompts: Sequence[Candidate]) -> None:
        """Infer the notation from all references. Warn if some are ambiguous; raise UserError if most are."""
        rows = [self._punctuated_answers(prompt) for prompt in prompts]
        answers = [answer for row in rows for answer in row]
        self.has_commas, self.is_decided = None, True
        if not answers:
            return
        language = _language_of_questions(prompts)
        self.has_commas = _uses_decimal_commas(answers, language)
        if self.has_commas and language.is_supported:
            example = brief(next(filter(needs_decimal_commas, answers)), 80)
            warn_once(
                f"the column {self.column} is read with decimal commas, because it has {example}. {_COMMA_REMEDY}."
            )
        if self.has_commas is not None:  # some references, such as 0,05 or 0.5, have shown the notation
            return
        self._decide_by_language(rows, language)
        if language is Language.EUROPEAN_SCRIPT and (unclear := [*filter(has_thousands_or_decimal, answers)]):
            warn_once(
                f"the column {self.column} does not show whether {brief(unclear[0], 80)} has thousands or decimals. "
                "It is read as in English. Write thousands without a separator, and decimals with a point."
            )

    def _decide_by_language(self, rows: Sequence[Sequence[str]], language: Language) -> None:
        """Read ``2,5`` as a list. If the questions are in an unsupported language, leave ``has_commas`` at None."""
        unclear_rows = [row for row in rows if any(map(is_list_or_decimal, row))]
        if not unclear_rows:
            return
        example = next(filter(is_list_or_decimal, unclear_rows[0]))
        problem = (
            f"{len(unclear_rows)} of {len(rows)} references in the column {self.column} have a comma that may be a "
            f"decimal comma or separate a list, such as {brief(example, 80)}"
        )
        if not language.is_unsupported:
            self.has_commas = False
            warn_once(f"{problem}. They count as lists, as in English. {_COMMA_REMEDY}.")
        elif 2 * len(unclear_rows) > len(rows):
            raise UserError(f"{problem}. {_COMMA_REMEDY}.")
        else:
            warn_once(f"{problem}. Their responses get no score. {_COMMA_REMEDY}.")

    def has_commas_in(self, candidate: Candidate) -> bool | NoScore:
        """Tell whether a candidate's reference has decimal commas; ``NoScore`` if the reference is ambiguous."""
        if self.has_commas is not None:
            return self.has_commas
        unclear = next(filter(is_list_or_decimal, self._punctuated_answers(candidate)), None)
        if unclear is None:  # the reference has no number such as 2,5
            return False
        # A server sees only this row. It reads 2,5 as an English list, unless the question's language is unsupported.
        if not self.is_decided and not _language_of_questions([candidate]).is_unsupported:
            return False
        if suggests_decimal_commas(unclear):  # such as 0,1250
            return True
        detail = f"{brief(unclear, 80)} may have a decimal comma or be a list. {_COMMA_REMEDY}"
        return NoScore(f"was given an {self.column} with two readings", detail)

    def _punctuated_answers(self, prompt: Candidate) -> list[str]:
        """List the final answers of a row's references and choices, for the texts with a comma or a point."""
        references = accepted_answers(prompt, self.column, self.index_from)
        if isinstance(references, NoScore):
            references = []
        texts = [text for text in (*references, *choices_of(prompt.extra).values()) if "," in text or "." in text]
        pairs = [(text, read_reference(text).as_written) for text in texts]
        # Normalising has turned 2{,}5 into 2.5, which says nothing about decimal points.
        return [answer for text, answer in pairs if not ("{,}" in text and "." in answer)]


def _uses_decimal_commas(answers: Sequence[str], language: Language) -> bool | None:
    """Tell whether answers use decimal commas; None if no answer shows it, or if they disagree."""
    shows_commas = suggests_decimal_commas if language.is_unsupported else needs_decimal_commas
    if any(map(shows_commas, answers)):
        has_points = any(needs_decimal_points(answer) and not shows_commas(answer) for answer in answers)
        return None if has_points else True
    if language is Language.EUROPEAN_SCRIPT and any(map(is_list_or_decimal, answers)):
        return None  # a single 0.25 in German data does not make 2,5 a list
    return False if any(map(needs_decimal_points, answers)) else None


def _language_of_questions(prompts: Sequence[Candidate]) -> Language:
    """Return the most common language of the questions. If all are too short, detect it on their joined text."""
    questions = [*map(question_of, prompts[:: len(prompts) // MAX_QUESTIONS + 1])]
    detected = map(language_of, questions)
    languages: list[Language] = [language for language in detected if language is not Language.UNKNOWN]
    if not languages:
        return language_of("\n".join(questions), MIN_WORDS)
    return max(Language, key=languages.count)
