"""Verifiable rewards: rules that compare a response with the prompt's correct answer, or with a JSON schema."""

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from decimal import Decimal
from functools import cached_property
from typing import ClassVar

from raft.core.errors import UserError, brief
from raft.core.requirements import install_libraries
from raft.core.terminal import warn_once
from raft.data.cells import WholeFloat
from raft.data.chat.thoughts import names_markup
from raft.data.nested_values import parse_nested
from raft.data.other_columns import choices_of
from raft.data.rows import CHOICE_COLUMNS
from raft.rewards.answers import symbolic
from raft.rewards.answers.check import (
    Verdict,
    check_answer,
    read_question,
    read_reference,
    read_response,
    same_plain_text,
)
from raft.rewards.answers.numbers import has_groups, is_list_or_decimal, needs_commas, shows_commas, suggests_commas
from raft.rewards.rules.languages import Language, are_many_unsupported, language_of, question_of
from raft.rewards.source import Candidate, NoScore, Wrong

_DECIMAL = re.compile(r"-?\d+(\.\d+)?([eE][-+]?\d+)?")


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
        check_index_from(self.index_from)
        _require_math_verify("rule:math")  # report a missing package now, not after the first sampling

    def check_prompts(self, prompts: Sequence[Candidate]) -> None:
        """Raise UserError if the answers are words, indices without ``index_from``, or have unclear commas."""
        refuse_indices(prompts, self.column, self.index_from)
        self._notation.decide(prompts)
        texts = [accepted_answers(prompt, self.column, self.index_from) for prompt in prompts]
        if prompts and all(isinstance(answers, list) and has_fields(answers[0]) for answers in texts):
            raise UserError(object_refusal(prompts[0].column(self.column), self.column).detail)
        if prompts and all(map(self._has_words, prompts)):
            example = f"{brief(prompts[0].column(self.column), 80)}"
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

    def _has_words(self, prompt: Candidate) -> bool:
        """Whether the prompt's reference is only prose, which this rule cannot check."""
        answer = prompt.column(self.column)
        return isinstance(answer, str) and not (choices_of(prompt.extra) or _is_comparable(answer, {}, prompt))

    def __call__(self, candidate: Candidate) -> float | NoScore:
        answer = candidate.column(self.column)
        answers = accepted_answers(candidate, self.column, self.index_from)
        # Several numbers may be alternatives or the parts of one answer.
        if isinstance(answer, Mapping) or not (isinstance(answers, NoScore) or len(answers) == 1):
            remedy = "name one field with column=NAME.FIELD, or write the parts of an answer as one text"
            return NoScore(f"was given an {self.column} that is not a text or a number", f"{answer!s:.80}; {remedy}")
        if isinstance(answers, NoScore):
            return answers
        if has_fields(answers[0]):
            return object_refusal(answer, self.column)
        response, choices = candidate.reading.answer or "", choices_of(candidate.extra)
        if not _is_comparable(answers[0], choices, candidate):
            return NoScore("found no mathematics in the answer", f"{answers[0][:80]!r}; rule:exact compares texts")
        has_commas, question = self._notation.of(candidate), question_of(candidate)
        if isinstance(has_commas, NoScore):
            return has_commas
        verdict = check_answer(answers[0], response, choices, question, marked=self.marked, has_commas=has_commas)
        return 0.0 if verdict is Verdict.CORRECT else Wrong(verdict.value)


def _is_comparable(answer: str, choices: Mapping[str, str], prompt: Candidate | None = None) -> bool:
    """Whether ``rule:math`` can check this reference: it is mathematics, a choice's text, or choice letters."""
    reference = read_reference(answer)
    if reference.is_mathematics or any(same_plain_text(answer, text) for text in choices.values()):
        return True
    return bool(prompt and reference.selection_among({*choices} or read_question(question_of(prompt)).labels))


def _compact(text: str) -> str:
    return re.sub(r"""[\s"'\\]""", "", text).casefold()


def _warn_of_other_language(candidates: Sequence[Candidate], name: str, remedy: str = "") -> None:
    def is_unmarked_foreign(candidate: Candidate, language: Language) -> bool:
        return language.is_other and not read_response(candidate.reading.answer or "").is_enclosed

    if are_many_unsupported(candidates, is_unmarked_foreign):
        warn_once(
            f"{name}: some responses seem to be in neither English nor Chinese. Their unmarked answers are read by "
            f"English rules, which miss a negation or a correction. Ask for \\boxed{{}} in the prompt{remedy}."
        )


def _require_math_verify(name: str) -> None:
    if symbolic.math_verify() is None:
        raise UserError(f"{name} needs the package math-verify: {install_libraries('math-verify')}.")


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
        check_index_from(self.index_from)

    def check_prompts(self, prompts: Sequence[Candidate]) -> None:
        """Raise UserError if the answers are indices of choices without ``index_from``, or math-verify is missing."""
        _require_math_verify("the checker of final answers")
        refuse_indices(prompts, self.column, self.index_from)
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
        response, choices = candidate.reading.answer or "", choices_of(candidate.extra)
        has_commas, question = self._notation.of(candidate), question_of(candidate)
        if isinstance(has_commas, NoScore):
            return has_commas
        verdicts = [
            check_answer(answer, response, choices, question, any_subject=True, has_commas=has_commas)
            for answer in answers
            if choices or not has_fields(answer) or _compact(without_fence(answer)) in _compact(response)
        ]
        if Verdict.CORRECT in verdicts:
            return 0.0
        if Verdict.UNDECIDED not in verdicts:
            return -1.0
        return NoScore(
            "cannot compare expressions", f"it needs the package math-verify: {install_libraries('math-verify')}"
        )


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
        check_index_from(self.index_from)
        try:
            re.compile(self.pattern)
        except re.error as error:
            raise ValueError(f"invalid regular expression {self.pattern!r}: {error}") from error

    def check_prompts(self, prompts: Sequence[Candidate]) -> None:
        """Raise UserError if the answers are indices of choices without ``index_from``."""
        refuse_indices(prompts, self.column, self.index_from)
        texts = (text for prompt in prompts if isinstance(text := prompt.column(self.column), str))
        if list_as_text := next((text for text in texts if isinstance(parse_nested(text), list)), None):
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
            if names_markup(self.pattern):
                response = (candidate.opening if "<think" in self.pattern else "") + candidate.completion.strip()
            matches = list(re.finditer(self.pattern, response))
            response = (matches[-1][min(1, matches[-1].re.groups)] or "") if matches else ""
        if not self.index_from:
            answers = [*answers, *_float_spellings(candidate.column(self.column), response.strip())]
        return 0.0 if any(same_plain_text(response, answer) for answer in answers) else -1.0


def _float_spellings(answer: object, response: str) -> list[str]:
    """List the spellings that a float may have lost: a gap in a table turns 4 into 4.0, and 2.50 is read as 2.5."""
    if isinstance(answer, list | tuple):
        return [text for item in answer if isinstance(item, float) for text in _float_spellings(item, response)]
    if isinstance(answer, float) and not str(answer).endswith(".0"):
        return [response] if _DECIMAL.fullmatch(response) and float(response) == answer else []
    is_whole = isinstance(answer, WholeFloat | float) and str(answer).endswith(".0")
    return [str(answer), str(answer).removesuffix(".0")] if is_whole else []


TEXT_FIELDS = ("text", "value", "aliases", "normalized_value", "normalized_aliases")
"""Fields with the accepted texts in the answers of SQuAD and TriviaQA."""
_POSITION_FIELDS = {"start_token", "start_byte", "char_spans"}  # fields that locate an answer in NQ and MRQA
_LOCATION_FIELD = re.compile(r"(\w+_)?(start|end|spans|id)(_\w+)?")  # a field that only locates a text
# All fields of an answer in TriviaQA.
_TRIVIA_QA = {*TEXT_FIELDS, "type", "matched_wiki_entity_name", "normalized_matched_wiki_entity_name", "human_answers"}
_OBJECT_REASON, _INDEX_REASON = "that is an object", "index of a choice"


def check_index_from(index_from: str) -> None:
    """Raise ValueError unless the option ``index_from`` of a rule is valid."""
    if index_from not in ("", "0", "1"):
        raise ValueError(f"index_from: got {index_from}, expected 0 or 1")


def refuse_indices(prompts: Sequence[Candidate], column: str, index_from: str) -> None:
    """Raise UserError before any sampling if most answers are unresolved indices of choices, or objects."""
    answers = [accepted_answers(prompt, column, index_from) for prompt in prompts]
    for cause, description in ((_INDEX_REASON, "the indices of choices"), (_OBJECT_REASON, "objects")):
        unusable = [answer for answer in answers if isinstance(answer, NoScore) and cause in answer.reason]
        if 2 * len(unusable) > len(prompts):
            raise UserError(f"the column {column} has {description}: {unusable[0].detail}.")


def object_refusal(answer: object, column: str) -> NoScore:
    """Return the ``NoScore`` for an answer that is an object. It lists the fields and two ways to check them."""
    fields = ", ".join(dict.fromkeys(str(name) for mapping in _objects(parse_nested(answer)) for name in mapping))
    remedy = f"Set column={column}.FIELD to the field with the answer ({fields:.200}), or compare the whole object"
    remedy = f"{remedy if fields else 'Compare the whole object'} with rule:json,column={column}"
    return NoScore(f"was given an {column} {_OBJECT_REASON}", f"found {brief(answer, 80)}, expected a text. {remedy}")


def has_fields(text: str) -> bool:
    """Whether a text holds an object with named fields. An object with a single scalar field does not count."""
    value = parse_nested(without_fence(text))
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
    # Tables store objects as text. Parse only QA layouts: other JSON may be the exact text that a response must match.
    if isinstance(cell := parse_nested(answer), dict) and _has_qa_layout(cell):
        answer = cell
    if _has_unsupported_object(answer):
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
        return NoScore(f"was given an {column} that is not the {_INDEX_REASON}", f"got {text}, {expected}")
    # The integer 1 with the choices ["1", "3"] is an index, not a choice's text. In a CSV cell, types are lost.
    raw_choices = next(
        (candidate.extra[name] for name in CHOICE_COLUMNS if candidate.extra.get(name) is not None), None
    )
    is_choice_text = (
        answer in raw_choices if isinstance(raw_choices, list) else not isinstance(raw_choices, str) and answer == text
    )
    if text in choices or (is_choice_text and text in choices.values()):
        return texts
    # Do not guess the base. Resolving only the rows whose index is 0 would reward only the first choice.
    remedy = "write the letter of the choice; rule:math and rule:exact also take index_from=0 or index_from=1"
    return NoScore(f"was given an {column} that is the {_INDEX_REASON}", f"{text} may count from 0 or 1; {remedy}")


def _has_qa_layout(fields: Mapping[str, object]) -> bool:
    """Whether an object is an answer in the layout of SQuAD, NQ, MRQA or TriviaQA: texts with metadata."""
    filled = {str(name) for name, value in fields.items() if value is not None}
    if "text" in fields and filled & {"answer_start", "answer_starts"}:
        return True
    if "text" in fields and fields.keys() & _POSITION_FIELDS:  # entities have positions too, but also a label
        return all(map(_LOCATION_FIELD.fullmatch, filled - {*TEXT_FIELDS}))
    has_aliases = bool(filled & {"aliases", "normalized_aliases"})
    return has_aliases and (bool(filled & {"text", "value"}) or filled <= _TRIVIA_QA)


def _objects(value: object) -> list[Mapping[object, object]]:
    """List the outermost objects in a value."""
    if isinstance(value, list | tuple):
        return [mapping for item in value for mapping in _objects(item)]
    return [value] if isinstance(value, Mapping) else []


def _has_unsupported_object(answer: object) -> bool:
    """Whether an answer contains an object from which ``_texts`` would drop fields."""
    if not isinstance(answer, Mapping):
        return isinstance(answer, list | tuple) and any(map(_has_unsupported_object, answer))
    filled = {name for name, value in answer.items() if value is not None}  # Parquet adds the fields of other rows
    is_only_text = filled <= {*TEXT_FIELDS} and not filled >= {"text", "value"}
    return not (is_only_text or _has_qa_layout(answer)) or _has_unsupported_object([*map(answer.get, TEXT_FIELDS)])


def _texts(answer: object) -> list[str]:
    """Flatten an answer into strings. 4.0 becomes 4, since pandas writes integer columns with gaps as floats."""
    if isinstance(answer, Mapping):
        return [text for name in TEXT_FIELDS for text in _texts(answer.get(name))]
    if isinstance(answer, list | tuple):
        return [text for item in answer for text in ([str(item)] if isinstance(item, list) else _texts(item))]
    if isinstance(answer, float | Decimal) and math.isfinite(answer) and answer == int(answer):
        return [str(int(Decimal(str(answer))))]  # the binary value of 4.5e33 has other digits
    return [] if answer is None else [str(answer)]


MAX_QUESTIONS = 20  # questions sampled for language detection
MIN_WORDS = 3  # in all questions together; with fewer, they count as English
_COMMA_REMEDY = "Write a decimal with a point (2.5), and a list with a space (2, 5)"


@dataclass
class Notation:
    """The notation of numbers in a column of references.

    Attributes:
        has_commas: whether ``2,5`` is a decimal; None if that is unclear.
        is_decided: whether ``decide`` has seen all prompts. False in a server, which sees one row at a time.
    """

    column: str
    index_from: str
    has_commas: bool | None = None
    is_decided: bool = False

    def decide(self, prompts: Sequence[Candidate]) -> None:
        """Infer the notation from all references. Warn if some are ambiguous; raise UserError if most are."""
        spans = [self._spans(prompt) for prompt in prompts]
        self.has_commas, self.is_decided = None, True
        if not any(spans):
            return
        language, all_spans = _language_of(prompts), [span for row in spans for span in row]
        self.has_commas = _uses_decimal_commas(all_spans, language)
        if self.has_commas and language.is_read:
            example = brief(next(filter(needs_commas, all_spans)), 80)
            warn_once(
                f"the column {self.column} is read with decimal commas, because it has {example}. {_COMMA_REMEDY}."
            )
        if self.has_commas is None:
            self._decide_by_language(spans, language)

    def _decide_by_language(self, spans: Sequence[Sequence[str]], language: Language) -> None:
        """Read ``2,5`` as a list, unless the questions are in another language than English or Chinese."""
        if unclear := [row_spans[0] for row in spans if (row_spans := [*filter(is_list_or_decimal, row)])]:
            problem = (
                f"{len(unclear)} of {len(spans)} references in the column {self.column} have a comma that may be a "
                f"decimal comma or separate a list, such as {brief(unclear[0], 80)}"
            )
            if not language.is_other:
                self.has_commas = False
                warn_once(f"{problem}. They count as lists, as in English. {_COMMA_REMEDY}.")
            elif 2 * len(unclear) > len(spans):
                raise UserError(f"{problem}. {_COMMA_REMEDY}.")
            else:
                warn_once(f"{problem}. Their responses get no score. {_COMMA_REMEDY}.")
        grouped = [span for row in spans for span in row if has_groups(span)]
        if grouped and language is Language.EUROPEAN_SCRIPT:
            warn_once(
                f"the column {self.column} does not show whether {brief(grouped[0], 80)} has thousands or decimals. "
                "It is read as in English. Write thousands without a separator, and decimals with a point."
            )

    def of(self, candidate: Candidate) -> bool | NoScore | None:
        """Tell whether a candidate's reference has decimal commas; None if unknown, ``NoScore`` if it is ambiguous."""
        if self.has_commas is not None:
            return self.has_commas
        unclear = next(filter(is_list_or_decimal, self._spans(candidate)), None)
        if unclear is None or not (self.is_decided or _language_of([candidate]).is_other):
            return None
        if suggests_commas(unclear):
            return True
        detail = f"{brief(unclear, 80)} may have a decimal comma or be a list. {_COMMA_REMEDY}"
        return NoScore(f"was given an {self.column} with two readings", detail)

    def _spans(self, prompt: Candidate) -> list[str]:
        """List the final answers of a row, and those of its choices, that have a comma or a point."""
        answers = accepted_answers(prompt, self.column, self.index_from)
        texts = [*(() if isinstance(answers, NoScore) else answers), *choices_of(prompt.extra).values()]
        spans = ((text, read_reference(text).as_written) for text in texts if "," in text or "." in text)
        return [span for text, span in spans if "{,}" not in text or "." not in span]  # 2{,}5 has become 2.5


def _uses_decimal_commas(spans: Sequence[str], language: Language) -> bool | None:
    """Tell whether references use decimal commas. A single 0.25 in German data does not make 2,5 a list."""
    has_commas = shows_commas(spans, suggests_commas if language.is_other else needs_commas)
    is_mixed = has_commas is False and language is Language.EUROPEAN_SCRIPT and any(map(is_list_or_decimal, spans))
    return None if is_mixed else has_commas


def _language_of(prompts: Sequence[Candidate]) -> Language:
    """Return the most common language of the questions. If all are too short, detect it on their joined text."""
    questions = [*map(question_of, prompts[:: len(prompts) // MAX_QUESTIONS + 1])]
    detected: list[Language] = [
        language for language in map(language_of, questions) if language is not Language.UNKNOWN
    ]
    return max(Language, key=detected.count) if detected else language_of("\n".join(questions), MIN_WORDS)
