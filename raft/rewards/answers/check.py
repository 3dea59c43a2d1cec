"""Check the final answer of a response against a reference, for ``rule:math`` and ``--benchmark``.

``Reference``, ``Response`` and ``Question`` parse the three texts, lazily and only once, with the other modules:

1. ``normalisation`` removes markup, and translates the Chinese words that matter.
2. ``extraction`` finds the text of the answer.
3. ``choices`` finds chosen letters, and ``values`` parses and compares numbers and formulas.

``check_answer`` decides whether to compare letters, words or values. To be correct, a matching answer must also be the
only answer, be fully worked out (391, not 17 * 23), and not be copied from the question.

Terms: ``expected`` is the reference, and ``given`` is the response. The *final part* of a text follows its thoughts,
and is narrowed to its last ``<answer>`` tag or ``####``. A *reading* is one interpretation of an ambiguous answer: "5!"
is a factorial or 5. A value's *spelling* is its text without spacing and styling. A *label* is the letter of a choice.
The *supported* languages are English and Chinese.

A *mark* is a box, an ``<answer>`` tag or a ``####``. The option ``marked`` requires a mark, and ``is_enclosed`` tests
for one. ``FoundAnswer.is_marked`` is a different test: it is true for a box, and after a phrase such as "Answer:".
"""

import re
from collections import Counter
from collections.abc import Collection, Container, Mapping
from enum import Enum
from functools import cached_property, lru_cache

from raft.functional.words import composed, folded, is_unspaced, same_text, words_of
from raft.rewards.answers.choices import (
    Choice,
    chosen_letters,
    final_guesses,
    multi_select_letters,
    only_letter,
    read_choice,
    selects_choice,
    separate_letters,
)
from raft.rewards.answers.extraction import (
    FoundAnswer,
    announced_text,
    boxes_in,
    expressions_in,
    final_part,
    find_answer,
    has_tag_or_hashes,
    is_list_of_numbers,
    marks_in,
)
from raft.rewards.answers.normalisation import (
    MAX_LINE_LENGTH,
    has_words,
    normalised,
    parts_of,
    plain_numbers,
    reverse_verdicts_if_asked,
    trimmed,
    unwrapped,
)
from raft.rewards.answers.numbers import (
    MAGNITUDE,
    has_thousands_or_decimal,
    is_list_or_decimal,
    needs_decimal_commas,
    number_word_to_digits,
    suggests_decimal_commas,
    to_decimal_points,
)
from raft.rewards.answers.values import Brackets, Value, is_finished, read_value, same_value
from raft.rewards.rules.languages import Language, language_of_response, seems_english

MAX_EXPRESSIONS = 8
"""The number of expressions at the end of a question that may be the one which it asks to rewrite."""

# References and responses. The quoted texts next to a pattern are examples that it matches.
_SHORT_WORD_PROSE = re.compile(r"(?i)\b(?:is|it|so|we)\b|=.*\n|: ")  # prose without a long word: "So it is 5"
_DATE_OR_RANGE = re.compile(r"\d+([-/.])\d+(?:\1\d+)+|\d+[-:]\d+")  # "2024-07-04", "1.2.3", "3-5", "6:20"
_IN_DOLLARS = re.compile(r"(?<!\\)\$([^$\s](?:[^$]*[^$\s\\])?)\$(?!\d)")  # "$x$", but not the prices $5 or $6
_PROPER_NOUN = re.compile(r"[A-Z][a-z]{2}")  # "July"
_FORMULA = re.compile(r"\d|[a-z] ?[+<>] ?[a-z]| - ")  # "5", "x + y"
# The word in "x = 1 \text{ und } y = 2"
_WORD_BETWEEN_VALUES = re.compile(r"(?<=\S) ?\\text ?\{ ?[^\s\d{}]+ ?\} ?(?=[a-z](?:_\w)? ?=)")
_FULL_WIDTH_THOUSANDS = re.compile(r"\d，\d{3}(?!\d)")  # "1，024"
_SPLIT_THOUSANDS = re.compile(r"(?<=\d), (?=\d{3}(?!\d))")  # the same after normalisation: "1, 024"

# Questions
_SENTENCE = re.compile(r"(?:[^\n.?!]|[.?!](?=\S)|(?<=\b[A-J])\.)+[.?!]?")  # "B. 2.5 is too large."
_ONE_CHOICE = re.compile(r" ?\(?[A-J][.):] (?!.*\b[A-J][.):] )")  # "(B) Jupiter", with no second label
_WORD = re.compile(r"[^\W\d]{2,}")  # "of"
_NUMBER = re.compile(r"\d+(?:[./]\d+)?%?")  # "2.5", "1/2", "50%"
_LABEL = re.compile(r"(?<![A-Za-z])([A-J])[.):．）：、]")  # "A.", "B)"
_MAGNITUDES = re.compile(rf"(?:{MAGNITUDE})+")  # "million", "百万"
# "how many million", "in thousands", "多少万"
_ASKED_MAGNITUDE = re.compile(rf"(?:多少|[几幾]|[单單]位:|\( ?\)|(?i:\bhow many|\bin)) ?({_MAGNITUDES.pattern})")
# "\pi", "x", "2.5". An operator such as "\cdot" matches without the group, and so is skipped.
_SYMBOL = re.compile(r"\\(?:cdot|times|frac)|(\\[A-Za-z]+|[A-Za-z!^]|\d*\.?\d+)")


class Verdict(Enum):
    """The result of a check. For a wrong answer, the enum's value is the failure reason that runs count."""

    CORRECT = "correct"
    OTHER = "other answer"
    SEVERAL = "several answers"
    UNFINISHED = "unfinished answer"
    COPIED = "copy of the question"
    UNMARKED = "no marked answer"


def check_answer(
    answer: str,
    response: str,
    choices: Mapping[str, str],
    question: str = "",
    *,
    any_subject: bool = False,
    marked: bool = False,
    has_commas: bool = False,
) -> Verdict:
    """Tell whether a response ends with the correct answer.

    Args:
        answer: the correct answer, or a solution that ends with it.
        choices: the texts of the question's choices by their labels; empty if it has none.
        any_subject: whether the question may be about any subject. "Apollo 11" is then a name, not the number 11.
        marked: whether the answer must be in a box, in ``<answer>`` or after ``####``. Every such mark
            must then hold the answer, or parts of it.
        has_commas: whether the answer and the choices use decimal commas, so that ``2,5`` is not a list. Otherwise a
            comma is a decimal comma only where nothing else fits, as in ``0,05``.
    """
    expected, given = read_reference(answer, has_commas), read_response(response, question, has_commas)
    if any_subject and same_plain_text(answer, response):
        return Verdict.CORRECT
    if marked and not given.is_enclosed:
        return Verdict.UNMARKED
    options = {label: read_reference(text, has_commas) for label, text in choices.items()}
    verdict = _check(given, expected, options, any_subject)
    if marked and verdict is Verdict.CORRECT and _has_conflicting_marks(given, expected, options, any_subject):
        return Verdict.SEVERAL
    return verdict


def _check(given: Response, expected: Reference, options: Mapping[str, Reference], any_subject: bool) -> Verdict:
    """Compare the final answer of a response by its letter, its words or its value."""
    # A multi-select answer, such as "AC".
    selection = expected.selection_among({*options} or given.labels)
    is_choice_text = any(option.plain == expected.plain for option in options.values())  # a choice may read "A and C"
    if selection and not is_choice_text and given.selects(selection):
        return Verdict.CORRECT

    # A response that ends with several guesses is correct only if they form one answer: -2 and 2 for ±2.
    if given.guesses and len(expected.value.parts) == 1:
        verdict = _check_value(given.guesses, given, expected)
        return Verdict.SEVERAL if verdict is Verdict.OTHER else verdict

    # A choice letter, or else an answer in words.
    is_chosen = _picks_correct_letter(given, expected, options)
    if is_chosen is not None:
        return Verdict.CORRECT if is_chosen else Verdict.OTHER
    if not expected.is_mathematics or (any_subject and expected.is_name):
        return Verdict.CORRECT if _has_same_words(given, expected) else Verdict.OTHER

    # A value. One correct reading is enough; otherwise prefer a specific failure to OTHER.
    failure = Verdict.OTHER
    for value in given.values:
        verdict = _check_value(value, given, expected)
        if verdict is Verdict.CORRECT:
            return verdict
        if verdict is not Verdict.OTHER:
            failure = verdict
    return failure


def _check_value(value: Value, given: Response, expected: Reference) -> Verdict:
    """Compare one reading of a response with the reference."""
    if not same_value(expected.value, value):
        return Verdict.OTHER
    if not is_finished(value, expected.value):
        return Verdict.UNFINISHED
    return Verdict.COPIED if given.question.is_copied_by(value, expected.value) else Verdict.CORRECT


def _has_conflicting_marks(
    given: Response, expected: Reference, options: Mapping[str, Reference], any_subject: bool
) -> bool:
    """Tell whether another mark of the response holds something that is neither the reference nor a part of it."""
    wrong_verdicts = (Verdict.OTHER, Verdict.SEVERAL)
    wrong_marks = [mark for mark in given.marks if _check(mark, expected, options, any_subject) in wrong_verdicts]
    # Without the texts of the choices, a marked 5 may be the text of the correct choice B. Only other letters conflict.
    if expected.letter_among(options) and not options:
        wrong_marks = [mark for mark in wrong_marks if mark.letters]
    if not all(mark.values for mark in wrong_marks):  # a mark without a value cannot be a part of the reference
        return True

    marked_parts = {part.spelling: part for mark in wrong_marks for part in mark.values[0].parts}
    # The marks 1 and 2 are components of the point (1, 2).
    components = _components(expected.value)
    if all(any(same_value(component, part) for component in components) for part in marked_parts.values()):
        return False
    # The marks 2 and -2 together equal ±2.
    joined_marks = read_value(", ".join(marked_parts))
    return not same_value(expected.value, joined_marks)


def _components(value: Value) -> tuple[Value, ...]:
    """List the parts of an answer, those of a union, or the items of a point, an interval or a set."""
    if "\\cup" in value.spelling:
        return tuple(map(read_value, value.spelling.split("\\cup")))
    if not isinstance(value.form, Brackets):
        return value.parts
    return tuple(map(read_value, parts_of(value.spelling.removeprefix("\\")[1:-1])))


def _picks_correct_letter(given: Response, expected: Reference, options: Mapping[str, Reference]) -> bool | None:
    """Tell whether the response picks the correct choice letter; None if letters cannot decide the comparison."""
    # The reference is a letter: "B".
    if letter := expected.letter_among(options):
        if given.marked_letters:  # "Answer: B"
            return given.marked_letters == {letter}
        if labels_by_text := {label for label, option in options.items() if _has_same_words(given, option)}:
            return labels_by_text == {letter}  # "Jupiter", which is the text of choice B
        return given.letters == {letter}  # a letter that is only mentioned

    # The reference is a letter with its text: "(B) Jupiter".
    if expected.choice:
        return _matches_labelled_choice(given, expected.choice, has_options=bool(options))

    # The reference is the text of a choice, "Jupiter", and the response names a letter instead.
    correct_labels = {label for label, option in options.items() if option.plain == expected.plain}
    if correct_labels and given.marked_letters and not _has_same_words(given, expected):
        return len(given.marked_letters) == 1 and given.marked_letters <= correct_labels
    return None


def _matches_labelled_choice(given: Response, expected: Choice, *, has_options: bool) -> bool:
    """Compare with a reference that has a letter and a text, such as ``(B) Jupiter``.

    The letter must match. If the question lists no choices, so must any text after it: the reference "E. coli" only
    looks like choice E, and "E. faecalis" is wrong.
    """
    if given.letters != {expected.letter}:
        return False
    if has_options or not expected.has_words or given.choice is None:
        return True
    return expected.spelling in given.choice.spelling


def _has_same_words(given: Response, expected: Reference) -> bool:
    """Tell whether the response's answer has the same words as the reference."""
    return bool(expected.words) and any(same_text(expected.words, words) for words in given.words)


def same_plain_text(left: str, right: str) -> bool:
    """Compare two whole texts, ignoring case, the white space at their ends, and the typography of numbers."""
    return same_text(plain_numbers(left).strip(), plain_numbers(right).strip())


class Reference:
    """A correct answer, a solution that ends with one, or the text of a choice.

    Args:
        has_commas: whether the reference column uses decimal commas, so that ``2,5`` is not a list.
    """

    def __init__(self, text: str, has_commas: bool = False) -> None:
        self._text, self._has_commas = text, has_commas
        self._final_part = final_part(text)
        self.plain = folded(plain_numbers(text).strip())  # the whole text, to recognise it among the choices
        self.words = _as_words(self._final_part)

    @cached_property
    def _answer_text(self) -> str:
        """``as_written``, with any decimal commas converted to points."""
        text = self.as_written
        return to_decimal_points(text) if self._has_commas or needs_decimal_commas(text) else text

    @cached_property
    def as_written(self) -> str:
        """The text of the answer, with its commas unchanged: "1/2" for "1/2", and "5" for "So it is 5."."""
        part = self._final_part
        is_prose = "\\boxed" in part or has_words(part) or not part.isascii() or _SHORT_WORD_PROSE.search(part)
        if not is_prose or is_list_of_numbers(part):  # the whole part is the answer; of "\pi \approx 3.14", keep "\pi"
            return trimmed(" ".join(part.split())).partition("\\approx")[0]
        return next(iter(find_answer(part).readings), "")

    @cached_property
    def value(self) -> Value:
        """The answer as a number, an expression or another form."""
        return read_value(self._answer_text)

    def letter_among(self, labels: Container[str]) -> str | None:
        """Return the letter if the answer is just a letter. Lower-case ``b`` is a variable unless B is a label."""
        capital = self._answer_text.upper()
        return only_letter(capital if capital in labels else self._answer_text)

    def selection_among(self, labels: Collection[str]) -> list[str]:
        """List the letters of a multi-select answer such as ``AC``. Unless they are all labels, ``AC`` is a formula."""
        if not labels:
            return []
        letters = multi_select_letters(self._answer_text) or multi_select_letters(self._final_part)
        return letters if {"A", "B", *letters} <= {*labels} else []  # a real list of choices has at least A and B

    @cached_property
    def choice(self) -> Choice | None:
        """The answer as a letter with its text, such as ``(B) Jupiter``."""
        return read_choice(self._final_part) or read_choice(self._answer_text)

    @cached_property
    def is_mathematics(self) -> bool:
        """Whether the answer has a number, an expression, a choice or a boxed word, and not only prose."""
        answer = self._answer_text
        if not answer:
            return False
        is_symbolic = answer.isascii() and not has_words(answer)
        return bool(is_symbolic or "\\boxed" in self._text or expressions_in(answer) or read_choice(answer))

    @cached_property
    def is_unclear(self) -> bool:
        """Whether the text has several ``$...$`` formulas and marks none, so that picking the answer is a guess.

        "$x=1$ is the minimum, while the maximum is $x=2$" is unclear. "$1$ and $2$" is not: its answer includes both.
        """
        formulas = _IN_DOLLARS.findall(self._text)
        if len(formulas) < 2 or has_tag_or_hashes(self._text) or find_answer(self._final_part).is_marked:
            return False
        first_formula = trimmed(final_part(formulas[0]))
        return "".join(first_formula.split()) not in "".join(self._answer_text.split())

    @cached_property
    def is_name(self) -> bool:
        """Whether the answer is a name or a date, though it may contain a number: "Apollo 11", "4 July"."""
        part = trimmed(self._final_part)
        has_latex = any(symbol in part.replace("\\$", "") for symbol in "\\^=")
        if has_latex or find_answer(part).is_marked:
            return False
        if read_value(part).is_numeric:  # "4 July" is a name, "5 apples" is not
            return bool(_PROPER_NOUN.search(part))
        # "3-5", "Apollo 11" and "H2O" are names, "x + 1" is not.
        is_formula = part.isascii() and part == part.lower() and _FORMULA.search(part)
        return bool(_DATE_OR_RANGE.fullmatch(part) or has_words(part) or not is_formula)


class Response:
    """A parsed response. The reference determines whether its letters, its words or its value are compared.

    Args:
        has_commas: whether the column of references has decimal commas.
    """

    def __init__(self, text: str, question: str = "", has_commas: bool = False) -> None:
        self._text, self._question_text, self._has_commas = text, question, has_commas
        # If a Chinese question asks which statement is false, "A is false" chooses A.
        self._final_part = reverse_verdicts_if_asked(final_part(text), text, question)
        self.question = read_question(question)
        self.labels = self.question.labels  # the letters of the question's choices

    @cached_property
    def _part_without_question(self) -> str:
        """The final part. If no answer is marked, the sentences that repeat the question are removed."""
        if self._answer_with_question.is_marked:
            return self._final_part
        return self.question.removed_from(self._final_part)

    @cached_property
    def _answer_with_question(self) -> FoundAnswer:
        """The answer as found in the whole final part, before any repeated question is removed."""
        return find_answer(self._final_part, self.question.numbers)

    @cached_property
    def _answer(self) -> FoundAnswer:
        """The answer as found in the final part without the repeated question."""
        if self._part_without_question == self._final_part:
            return self._answer_with_question
        return find_answer(self._part_without_question)

    @cached_property
    def is_enclosed(self) -> bool:
        """Whether its answer is in a box, in ``<answer>`` or after ``####``."""
        if self._answer.is_boxed or has_tag_or_hashes(self._text):
            return True
        boxes = boxes_in(self._final_part)  # "Final answer: 5" may repeat the last box
        boxed = self._interpretations(trimmed(boxes[-1].text)) if boxes else []
        return any(same_value(read_value(text), value) for text in boxed for value in self.values)

    @cached_property
    def marks(self) -> list[Response]:
        """Each mark, even if retracted, as its own ``Response``. Empty if the only mark is a single box.

        A mark that also appears in the question is a format example, and is skipped.
        """
        marks = [mark for mark in marks_in(self._text) if not self.question.contains(mark)]
        if len(marks) < 2 and not has_tag_or_hashes(self._text):
            return []
        return [_Mark(mark, self) for mark in marks]

    @cached_property
    def guesses(self) -> Value | None:
        """The different answers at the end of the response, as one list; None if there is only one."""
        guesses = final_guesses(self._text)
        if len(guesses) < 2:
            return None
        value = read_value(", ".join(guesses))
        return value if len(value.parts) > 1 else None

    @cached_property
    def values(self) -> tuple[Value, ...]:
        """The final answer: usually one value, but one for each reading if it is ambiguous, as ``5!`` is."""
        readings = (text for reading in self._answer.readings for text in self._interpretations(reading))
        return tuple(map(read_value, dict.fromkeys(readings)))

    @cached_property
    def _language(self) -> Language:
        return language_of_response(self._text, self._question_text)

    @cached_property
    def _writes_commas(self) -> bool:
        """Whether the response uses decimal commas, judged by the reference column or else by text and question."""
        if self._has_commas:  # assume the column's notation, unless the response is in English or Chinese
            return not self._language.is_supported
        text = f"{self._question_text}\n{self._text}".replace("{,}", ",")
        may_have_commas = needs_decimal_commas(text) or is_list_or_decimal(text)
        return may_have_commas and self._language is Language.EUROPEAN_SCRIPT

    @cached_property
    def _writes_points(self) -> bool:
        """Whether the response uses decimal points: it is English or Chinese, and the column has no decimal commas.

        If both this and ``_writes_commas`` are false, the notation is uncertain.
        """
        if self._has_commas:
            return False
        if self._language is Language.UNKNOWN:
            return seems_english(f"{self._question_text}\n{self._text}")
        return self._language.is_supported

    def _interpretations(self, text: str) -> list[str]:
        """List what an expression may mean in this response, and as an answer to its question."""
        if _WORD_BETWEEN_VALUES.search(text) and self._language.is_unsupported:  # the word may mean "and"
            text = _WORD_BETWEEN_VALUES.sub(", ", text)
        texts = self._comma_readings(text)
        if digits := number_word_to_digits(unwrapped(text)):  # "five" is also 5
            texts.append(digits)
        if _FULL_WIDTH_THOUSANDS.search(self._text):  # "1，024", normalised to "1, 024", is also 1,024
            texts.append(_SPLIT_THOUSANDS.sub(",", text))
        return [*texts, *map(self.question.without_asked_magnitude, texts)]

    def _comma_readings(self, text: str) -> list[str]:
        """List what the commas and points of an expression may mean: ``2,5`` is a list, 2.5, or either."""
        converted = to_decimal_points(text)
        if converted == text:  # "5", "0.25"
            return [converted]
        if needs_decimal_commas(text):  # "0,05"
            return [converted]
        if suggests_decimal_commas(text) and self._language.is_unsupported:  # "0,125" in German
            return [converted]
        if self._writes_points:
            return [text]
        if has_thousands_or_decimal(text):
            return self._thousands_or_decimal_readings(text, converted)
        return self._list_or_decimal_readings(text, converted)

    def _list_or_decimal_readings(self, text: str, converted: str) -> list[str]:
        """Read a number such as ``2,5``. ``converted`` is its reading with a decimal comma, 2.5."""
        repeats_item = len(parts_of(text)) > len(read_value(text).parts)
        if repeats_item:  # 5,5 is not the list "5, 5"
            return [converted]
        if self._has_commas and self._writes_commas:  # both the references and the response have decimal commas
            return [converted]
        return [text, converted]

    def _thousands_or_decimal_readings(self, text: str, converted: str) -> list[str]:
        """Read a number such as ``1,500`` or ``1.500``. ``converted`` is its German reading: 1.5 or 1500."""
        if self._writes_commas:  # a model may still write an English 1.500
            return [converted] if "," in text else [text, converted]
        if self._language is Language.EUROPEAN_SCRIPT:  # the language may use either notation
            return [text, converted]
        return [text, to_decimal_points(text, converts_thousands=False)]

    @cached_property
    def words(self) -> set[str]:
        """The texts to compare with an answer in words: the whole final part, the text after "Answer:", and the box."""
        announced = announced_text(self._final_part)
        texts = [self._final_part, announced]
        replaces_box = announced and "\\boxed" in self._final_part
        if self._answer.is_marked and not replaces_box:
            texts += self._answer.readings
        return set(map(_as_words, texts))

    @cached_property
    def marked_letters(self) -> set[str]:
        """The letters that the response clearly chooses: in a box, as in "Answer: B" or "So B", or at its start."""
        return chosen_letters(self._part_without_question, accepts_mention=False)

    @cached_property
    def letters(self) -> set[str]:
        """``marked_letters``, or else the letters that are mentioned last, as in "I like B a lot"."""
        return chosen_letters(self._part_without_question)

    def selects(self, letters: list[str]) -> bool:
        """Tell whether the response chooses exactly these letters."""
        separated = Response(separate_letters(self._text), self._question_text)
        return selects_choice(separated._part_without_question, letters)

    @cached_property
    def choice(self) -> Choice | None:
        """Its answer as a letter with its text, such as ``(B) Jupiter``."""
        choices = map(read_choice, (self._final_part, *self._answer.readings))
        return next(filter(None, choices), None)


class _Mark(Response):
    """One marked answer within a response. Its numbers are read in the notation of the whole response."""

    def __init__(self, text: str, response: Response) -> None:
        super().__init__(text)
        self._response, self.labels = response, response.labels

    def _interpretations(self, text: str) -> list[str]:
        return self._response._interpretations(text)


def _as_words(text: str) -> str:
    """Remove the LaTeX and the punctuation around an answer in words."""
    return composed(trimmed(unwrapped(text).rstrip("!")))


class Question:
    """The text that a response answers, parsed to detect responses that only copy from it. Empty if unknown."""

    def __init__(self, text: str) -> None:
        self._text = normalised(plain_numbers(text[-MAX_LINE_LENGTH:]))
        self.numbers = frozenset(_NUMBER.findall(self._text))
        self.labels = frozenset(_LABEL.findall(text))  # the letters of its choices
        self._magnitudes = {*map(_singular, _ASKED_MAGNITUDE.findall(self._text))}

    @cached_property
    def _sentences(self) -> list[str]:
        return [_letters_only(sentence) for sentence in _SENTENCE.findall(self._text)]

    @cached_property
    def _expressions(self) -> list[Value]:
        spans = [span for line in self._text.split("\n") for span in expressions_in(line)]
        return [read_value(span.text) for span in spans[-MAX_EXPRESSIONS:]]

    def contains(self, part: str) -> bool:
        """Tell whether the question contains a part of a normalised response."""
        return part in self._text

    def without_asked_magnitude(self, answer: str) -> str:
        """Drop a magnitude that the question asks for: "12 million" answers "How many million?" with 12."""
        if not self._magnitudes:
            return answer
        return _MAGNITUDES.sub(lambda word: "" if _singular(word[0]) in self._magnitudes else word[0], answer).strip()

    def removed_from(self, part: str) -> str:
        """Return a normalised response without the sentences that repeat the question."""
        if not self._text:
            return part
        return _SENTENCE.sub(self._drop_if_repeated, part).strip()

    def _drop_if_repeated(self, sentence: re.Match[str]) -> str:
        """Return "" if the question contains the sentence, even truncated. Always keep a value or a choice."""
        text = sentence[0]
        prose = unwrapped(text)
        num_unspaced = sum(map(is_unspaced, words_of(prose)))  # in Chinese, three characters count as a word
        num_words = max(len(_WORD.findall(prose)), num_unspaced // 3)
        if num_words < 2 or _ONE_CHOICE.match(text):
            return text
        letters = _letters_only(text)
        is_cut_off = sentence.end() == len(sentence.string) and text[-1] not in ".?!"
        is_cut_off_copy = is_cut_off and any(original.startswith(letters) for original in self._sentences)
        return "" if letters in self._sentences or is_cut_off_copy else text

    def is_copied_by(self, given: Value, expected: Value) -> bool:
        """Tell whether a value that equals the reference only repeats an equation or an expression of the question."""
        if given.spelling == expected.spelling:
            return False
        # "x + 2 = 5" ends with the reference 5. It is a copy if the question has the same equation.
        if expected.is_numeric and given.quantity and given.quantity.is_equation:
            return any(given.spelling == part.spelling for equation in self._expressions for part in equation.parts)
        result = given.parts[-1] if len(expected.parts) == 1 else given  # the 391 of "17 * 23, or 391"
        return any(self._is_restated(expression, result, expected) for expression in self._expressions)

    def _is_restated(self, expression: Value, given: Value, expected: Value) -> bool:
        """Tell whether the answer is closer to an equal expression in the question than to the reference.

        ``x^2 - 1`` equals ``(x - 1)(x + 1)``, but does not answer "Factor x^2 - 1".
        """
        if _are_written_alike(given, expected):
            return False
        # A number other than a fraction is a copy only in the question's notation: 0.00001 does not copy "1 / 100000".
        is_non_fraction = given.quantity and not given.quantity.number.is_fraction
        if is_non_fraction and not _are_written_alike(given, expression):
            return False
        if _symbol_distance(given, expression) >= _symbol_distance(given, expected):
            return False
        if expression.quantity and len(self._expressions) > 1:  # one of several numbers may be equal by chance
            return False
        return same_value(expected, expression)


def _singular(magnitude: str) -> str:
    return magnitude.lower().removesuffix("s")


def _letters_only(sentence: str) -> str:
    return folded("".join(words_of(sentence)).replace("'", ""))


def _are_written_alike(first: Value, second: Value) -> bool:
    """Tell whether two numbers have the same notation: "5 cm" and "5.0" do, 50% and 0.5 do not, and fractions never."""
    if not (first.quantity and second.quantity):
        return False
    left, right = first.quantity.number, second.quantity.number
    if left.is_fraction or right.is_fraction:
        return False
    return (left.is_percent, left.power) == (right.is_percent, right.power)


def _symbol_distance(left: Value, right: Value) -> int:
    """Count the numbers, variables and commands that occur in only one of two results, ignoring order."""
    results = [value.spelling.rpartition("=")[2] for value in (left, right)]
    left_symbols, right_symbols = (Counter(filter(None, _SYMBOL.findall(result))) for result in results)
    return (left_symbols - right_symbols).total() + (right_symbols - left_symbols).total()


def read_reference(text: str, has_commas: bool = False) -> Reference:
    """Return a cached ``Reference``, since all responses to a prompt share one."""
    return _cached_reference(text, has_commas)  # lru_cache would give an omitted argument its own entry


_cached_reference = lru_cache(maxsize=4096)(Reference)
read_response = lru_cache(maxsize=64)(Response)  # a response is compared with each accepted answer
read_question = lru_cache(maxsize=256)(Question)
