"""Parse an answer such as ``x = 1/2`` or ``(2, 3]`` into a ``Value``, and compare it with the reference's value.

A *form* is a kind of answer that math-verify would misjudge, such as a time of day. To add one, write a class with a
method ``read``, add it to ``Form``, and give it a case in ``_same_form``. An answer without a form is a number, or a
formula that math-verify compares.

``read_value`` parses, ``same_value`` compares, and ``is_finished`` rejects an answer that is not worked out.
``expected`` is the reference, and ``given`` is the response's answer. math-verify is the library that compares LaTeX.
"""

import re
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import get_args

from raft.rewards.answers import symbolic
from raft.rewards.answers.normalisation import (
    canonical_spelling,
    has_digit,
    has_words,
    num_open_brackets,
    parts_of,
    unwrapped,
    without_sizes,
)
from raft.rewards.answers.numbers import Number, read_number, same_number

# The forms of answers. The quoted texts next to a pattern are examples that it matches.
_ASSIGNMENT = re.compile(r"(?P<variable>\\?[A-Za-z]+(?:_\{?\w+\}?)?) ?=(?P<value>[^=]*)")  # "x = 5", "a_1 = 5"
_EQUALS = re.compile(r"(?<![<>!])=|\\equiv")  # "=", "\equiv", but not <=
_UNKNOWN_BEFORE_EQUALS = re.compile(r"(?<![\\A-Za-z])[A-Za-z].*(?:=|equiv)")  # "x + y = 5"
_TIME = re.compile(r"0?(?P<hour>\d\d?)(?::(?P<minute>[0-5]\d))? ?(?:(?P<half>[ap])\.? ?m\.?)?")  # "6:20", "8 p.m."
_RATIO = re.compile(r"\d{1,99}(?: ?: ?\d{1,99}){2,}")  # "2:5:7"
_NUMERAL = re.compile(r"\d+_\{?(?P<base>\d+)\}?")  # "52_8"
# "(1, 2)", "x \in [1, 2)", "\{1, 2\}"
_BRACKETS = re.compile(r"(?P<member>[a-z] ?\\in ?)?(?P<opening>\(|\[|\\\{)(?P<items>.*,.*?)(?P<closing>\)|\]|\\\})")
_BOUND = r"((?:[-+\d./^{} ]|\\(?:[dt]?frac|sqrt|pi|infty))+)"  # "-2", "\frac{\pi}{2}"
_COMPARISON = r"([<>]=?|\\[lg]e(?:q|qslant)?(?![a-z]))"  # "<", "\geq"
_INEQUALITY = re.compile(rf"(?:{_BOUND}{_COMPARISON} ?)?([a-z]) ?(?:{_COMPARISON}{_BOUND})?")  # "-2 < x \le 6", "x > 4"
# "\text{east}", "\text{北京}"
_NAME = re.compile(r"\\(?:text[a-z]*|mbox) ?\{(?:[A-Za-z .'-]{3,}|(?=[^{}]*[^\0-\x7f])[^\d{}\\^=+]{2,})\}")


MAX_PARTS = 20
"""Maximum parts of an answer that are matched in any order, since matching takes quadratic time."""

# Whether an answer is worked out
#
# An integral, a sum, a limit or a derivative: "\int", "\lim", "\frac{d}{dx}"
_CALCULUS = re.compile(
    r"\\(?:i+nt|oint|sum|prod|lim)(?![a-z])|\\frac ?\{ ?(?:d|\\partial)[^{}]*\} ?\{ ?(?:d ?[a-z]|\\partial)"
)
_ARITHMETIC_SIGN = re.compile(r"[-+*/.,(){} ]|\\(?:frac|times|cdot|div)")  # "+", "(", "\frac"
_SYMBOL = re.compile(r"\\[A-Za-z]+|[^^!]")  # a command or one character: "\pi", "2"
_DIGIT_RUN = re.compile(r"(?<=frac)\d|\d*\.?\d+")  # "2.5", or the first digit of "\frac12"
_REPEATING_DECIMAL = re.compile(r"-?\d*\.\d*\\(?:overline|bar)\{?\d+\}?")  # "0.\overline{3}"
_EQUALS_OR_ALTERNATIVE = re.compile(r"=|,?or")  # in a text without spaces: "1/2,or0.5"
_TEXT_UNIT = re.compile(r"\\(?:text[a-z]*|mbox|mathrm) ?\{[^{}]*\}(?:\^\{?-?\d\}?)?")  # "\text{cm}^2"


@dataclass(frozen=True)
class Quantity:
    """A number with any unit, or a statement that ends with one: ``5 cm``, ``x = 5``, ``2 + 3 = 5``, ``x + y = 5``."""

    number: Number
    variable: str | None  # the x of x = 5
    has_left_side: bool
    is_equation: bool  # true for x + y = 5, which cannot be reduced to its number

    @classmethod
    def read(cls, text: str) -> Quantity | None:
        *left_sides, right_side = _EQUALS.split(text)
        number = read_number(unwrapped(right_side))
        if number is None:
            return None
        if assignment := _ASSIGNMENT.fullmatch(text):
            return cls(number, assignment["variable"], has_left_side=True, is_equation=False)
        return cls(number, None, bool(left_sides), is_equation=bool(_UNKNOWN_BEFORE_EQUALS.search(text)))


@dataclass(frozen=True)
class Time:
    """A time of day, such as ``6:20`` or ``8 pm``, which math-verify would divide or multiply."""

    hour: str
    minute: str
    half: str | None  # "a" for a.m., "p" for p.m.

    @classmethod
    def read(cls, text: str) -> Time | None:
        match = _TIME.fullmatch(unwrapped(text).lower())
        if not match or not (match["minute"] or match["half"]):
            return None
        return cls(match["hour"], match["minute"] or "00", match["half"])


@dataclass(frozen=True)
class Ratio:
    """A ratio of three terms or more, such as ``2:5:7``."""

    terms: tuple[int, ...]

    @classmethod
    def read(cls, text: str) -> Ratio | None:
        match = _RATIO.fullmatch(unwrapped(text))
        return cls(tuple(map(int, match[0].split(":")))) if match else None


@dataclass(frozen=True)
class Numeral:
    """A number with its base, such as ``52_8``. math-verify would ignore the base."""

    base: str

    @classmethod
    def read(cls, text: str) -> Numeral | None:
        match = _NUMERAL.fullmatch(text)
        return cls(match["base"]) if match else None


@dataclass(frozen=True)
class Brackets:
    """A point, an interval, a set, or a union of these: ``(1, 2)``, ``x \\in [1, 2)``, ``\\{1, 2\\}``."""

    opening: str
    closing: str
    is_union: bool
    numbers: tuple[Value, ...]  # 1 and 2 for (1, 2); empty after "x \in", or if an item is not a number
    interval: str | None  # "[1, 2)" for "x \in [1, 2)"; None if the text starts or ends with a set

    @property
    def is_set(self) -> bool:
        return self.opening == "\\{"

    @classmethod
    def read(cls, text: str) -> Brackets | None:
        match = _BRACKETS.fullmatch(without_sizes(text))
        if not match:
            return None
        opening, closing = match["opening"], match["closing"]
        items = tuple(_read_part(item.removeprefix(" ")) for item in match["items"].strip().split(","))
        # The group "member" is a leading "x \in".
        if match["member"] or not all(item.quantity for item in items):
            items = ()
        has_set = opening == "\\{" or closing == "\\}"
        interval = None if has_set else text.removeprefix(match["member"] or "")
        return cls(opening, closing, "\\cup" in text, items, interval)


@dataclass(frozen=True)
class Inequality:
    """An inequality that is solved for one variable, such as ``-2 < x \\le 6``, but not ``x^2 < 4``."""

    variable: str
    interval: str  # (-2, 6]

    @classmethod
    def read(cls, text: str) -> Inequality | None:
        match = _INEQUALITY.fullmatch(unwrapped(text))
        if not match:
            return None
        low, low_sign, variable, high_sign, high = match.groups("")  # a side that is missing gives ""
        is_greater_sign = [sign.startswith((">", "\\g")) for sign in (low_sign, high_sign) if sign]
        if len(set(is_greater_sign)) != 1:  # no sign, or opposite signs
            return None
        if all(is_greater_sign):  # turn 6 > x > 2 into 2 < x < 6
            low, low_sign, high_sign, high = high, high_sign, low_sign, low
        opening = "(" if low_sign in ("", "<", ">") else "["
        closing = ")" if high_sign in ("", "<", ">") else "]"
        low, high = low or "-\\infty", high or "\\infty"
        return cls(variable, f"{opening}{low.strip()}, {high.strip()}{closing}")


@dataclass(frozen=True)
class Name:
    """Words in ``\\text``, such as ``\\text{east}``. As a product of letters, it would equal ``\\text{seat}``."""

    @classmethod
    def read(cls, text: str) -> Name | None:
        return cls() if _NAME.fullmatch(text) else None


Form = Time | Ratio | Numeral | Brackets | Inequality | Name
"""The forms of a single-part answer. A text has the form of the first class whose ``read`` accepts it."""


@dataclass(frozen=True)
class MultiPart:
    """An answer of several parts, such as ``3 and 5``."""

    parts: tuple[Value, ...]
    interval: str | None  # the union that "x < 0 or x > 4" describes
    point: str | None  # the (4, 9) that "a = 4, b = 9" describes


@dataclass(frozen=True)
class Value:
    """A parsed answer.

    Attributes:
        form: what kind of answer it is; None for a plain number or expression.
        quantity: the number that the answer states or ends with, even if it has a form: ``8 pm`` is a time and is 8.
        spelling: the text without spacing and styling. Answers with the same spelling are equal.
        latex: what math-verify gets if the forms of two answers do not decide.
    """

    form: Form | MultiPart | None
    quantity: Quantity | None
    spelling: str
    latex: str

    @property
    def parts(self) -> tuple[Value, ...]:
        """The parts of the answer; for most answers, only the answer itself."""
        return self.form.parts if isinstance(self.form, MultiPart) else (self,)

    @property
    def is_numeric(self) -> bool:
        """Whether each part is a number, such as ``x = 3`` or ``1 + 2 = 3``, but not ``x + y = 3``."""
        return all(part.quantity and not part.quantity.is_equation for part in self.parts)


@lru_cache(maxsize=1024)  # the responses to a prompt often have the same answer
def read_value(text: str) -> Value:
    """Read an answer from its normalised text, without the sentence around it."""
    parts, spelling = [_read_part(part) for part in parts_of(text)], canonical_spelling(text)
    if not parts:
        return Value(Name(), None, spelling, "")
    first, *others = parts
    if all(_is_same_plain_number(first, other) for other in others):  # "1/2 or 0.5" is one answer
        return replace(first, spelling=spelling)
    form = MultiPart(tuple(parts), _as_union(parts), _as_point(parts))
    return Value(form, None, spelling, ", ".join(part.latex for part in parts))


@lru_cache(maxsize=1024)
def _read_part(text: str) -> Value:
    form = next(filter(None, (kind.read(text) for kind in get_args(Form))), None)
    return Value(form, Quantity.read(text), canonical_spelling(text), text)


def _is_same_plain_number(first: Value, other: Value) -> bool:
    """Tell whether two parts are equal numbers without a left side such as ``x =``."""
    if not (first.quantity and other.quantity) or first.quantity.has_left_side or other.quantity.has_left_side:
        return False
    return same_number(first.quantity.number, other.quantity.number)


def _as_union(parts: list[Value]) -> str | None:
    """Write inequalities of one variable as a union of intervals; None for other parts."""
    inequalities = [part.form for part in parts if isinstance(part.form, Inequality)]
    if len(inequalities) < len(parts) or len({inequality.variable for inequality in inequalities}) > 1:
        return None
    return " \\cup ".join(inequality.interval for inequality in inequalities)


def _as_point(parts: list[Value]) -> str | None:
    """Write assignments such as ``a = 4, b = 9`` as a point; None for other parts."""
    assignments = [_ASSIGNMENT.fullmatch(part.latex) for part in parts]
    coordinates = [assignment["value"] for assignment in assignments if assignment]
    return f"({', '.join(coordinates)})" if len(coordinates) == len(parts) else None


def same_value(expected: Value, given: Value) -> bool:
    """Compare by the cheapest means that decides: the spellings, the forms, the numbers, and then the formulas."""
    if expected.spelling == given.spelling:
        return True
    are_same = _same_form(expected, given)
    if are_same is None:
        are_same = _same_numbers(expected, given)
    if are_same is None:
        are_same = _same_formula(expected.latex, given.latex)
    return are_same


def _same_formula(expected: str, given: str) -> bool:
    """Ask math-verify, unless the given answer is only words, which it would read as products of letters."""
    is_prose = has_words(given) and not has_digit(given) and "\\" not in given
    if is_prose or not given:
        return False
    return symbolic.same_formula(expected, given)


def _same_form(expected: Value, given: Value) -> bool | None:
    """Apply the rule for this pair of forms; None if there is no such rule, or if the rule cannot decide."""
    match expected.form, given.form:
        case Name(), _:  # a name matches only by its spelling, which the caller has compared
            return False
        case Time() as left, Time() as right:
            # 8:00 equals both 8 am and 8 pm, but those two differ.
            return (left.hour, left.minute) == (right.hour, right.minute) and {left.half, right.half} != {"a", "p"}
        case Ratio(terms), Ratio(others):  # cross-multiply, so that 2:4:6 equals 1:2:3
            return any(others) and [term * sum(others) for term in terms] == [other * sum(terms) for other in others]
        case Numeral(base), Numeral(other_base) if base != other_base:
            return False
        case Brackets() as brackets, Brackets() as other_brackets:
            return _same_brackets(brackets, other_brackets)
        # An interval against inequalities, in either order: (0, 4) equals 0 < x < 4. The pattern str(...) skips None.
        case Brackets(interval=str(interval)), Inequality(interval=str(solution)) | MultiPart(interval=str(solution)):
            return _same_formula(interval, solution)
        case Inequality(interval=str(solution)) | MultiPart(interval=str(solution)), Brackets(interval=str(interval)):
            return _same_formula(interval, solution)
        case MultiPart(parts), MultiPart(other_parts) if len(parts) == len(other_parts) <= MAX_PARTS:
            return _same_in_any_order(parts, other_parts)
        # The reference "a = 4, b = 9" against the point (4, 9).
        case MultiPart(point=str(point)), _ if len(given.parts) == 1 and given.latex.startswith(("(", "\\left(")):
            return _same_formula(point, given.latex)  # math-verify would ignore the order of the variables
    return None


def _same_numbers(expected: Value, given: Value) -> bool | None:
    """Compare answers that are only numbers; None for others, such as ``1 \\pm 2``, which equals ``3, -1``."""
    if not all(part.quantity for part in (*expected.parts, *given.parts)):
        return None
    left, right = expected.quantity, given.quantity
    if left is None or right is None:
        return False  # the lists differ in length
    if left.is_equation:  # the reference x + y = 5 must be compared as a formula
        return None
    if left.variable and right.variable and left.variable != right.variable:  # x = 5 is not y = 5
        return False
    return same_number(left.number, right.number)


def _same_brackets(expected: Brackets, given: Brackets) -> bool | None:
    """Compare two points or intervals number by number; None if math-verify must decide."""
    if expected.is_set != given.is_set and not (expected.is_union or given.is_union):
        return False  # a set is neither a point nor an interval
    if expected.is_set or (expected.opening, expected.closing) != (given.opening, given.closing):
        return None
    if not expected.numbers or len(expected.numbers) != len(given.numbers):
        return None
    return all(map(same_value, expected.numbers, given.numbers, strict=True))


def _same_in_any_order(expected: tuple[Value, ...], given: tuple[Value, ...]) -> bool:
    """Tell whether each expected part has its own equal part among the given parts."""
    unmatched = list(given)
    for part in expected:
        partner = next((other for other in unmatched if same_value(part, other)), None)
        if partner is None:
            return False
        unmatched.remove(partner)
    return True


def is_finished(given: Value, expected: Value) -> bool:
    """Tell whether an answer that equals the reference is fully worked out: ``17 * 23`` is not, for the reference 391.

    A formula has many valid spellings, such as ``1/e`` and ``e^{-1}``, so only the form of a number is judged.
    """
    if len(given.parts) > 1 and len(given.parts) == len(expected.parts):
        return all(any(is_finished(part, expected_part) for expected_part in expected.parts) for part in given.parts)
    if given.spelling == expected.spelling or isinstance(given.form, Time | Ratio | Numeral):
        return True
    if _CALCULUS.search(_right_side(given.parts[-1])) and not _CALCULUS.search(expected.latex):  # an unsolved integral
        return False
    if not (expected.is_numeric and expected.quantity):
        return True
    number = expected.quantity.number
    return any(_states_number(part, number) or _abbreviates(part, number) for part in given.parts)  # "18 * 17, or 306"


def _states_number(given: Value, expected: Number) -> bool:
    """Tell whether an answer, or one side of it, states the number. A fraction such as 10/2 does not state 5."""
    allows_fraction = expected.is_fraction or expected.is_percent or expected.value.denominator > 1
    if given.quantity and (allows_fraction or not given.quantity.number.is_fraction):
        return True
    for side in _EQUALS_OR_ALTERNATIVE.split(given.spelling.replace(" ", "")):
        number = read_number(side.strip("()"))
        if number and (allows_fraction or not number.is_fraction):
            return True
        if allows_fraction and _REPEATING_DECIMAL.fullmatch(side):
            return True
    return _has_digits_of(given, expected, allows_fraction=allows_fraction)


def _has_digits_of(given: Value, expected: Number, *, allows_fraction: bool) -> bool:
    """Tell whether an answer is the number in an unusual notation, such as ``{5}``, ``5 + 0i``, ``3:4`` or ``2 + 1/2``.

    Its first runs of digits must form the number. Any further runs must be 0 or 1, which hide no calculation.
    """
    digit_runs = _DIGIT_RUN.findall(given.spelling.rpartition("=")[2].replace("{,}", ""))
    unsigned = replace(expected, value=abs(expected.value))  # the runs have no sign
    # Read one run as a number, two as a fraction, and three as a mixed fraction.
    templates = ("{}", "{}/{}", "{} {}/{}") if allows_fraction else ("{}",)
    for num_used, template in enumerate(templates[: len(digit_runs)], 1):
        number = read_number(template.format(*digit_runs))
        others_are_neutral = set(digit_runs[num_used:]) <= {"0", "1"}
        if number and others_are_neutral and same_number(unsigned, number):
            return True
    return False


def _abbreviates(given: Value, expected: Number) -> bool:
    """Tell whether an answer is a short form of the number: ``2^{10}`` is one for 1024, but ``32 * 32`` is not.

    A short form needs more than plain arithmetic, and has no more symbols than the number has digits.
    """
    symbols = _ARITHMETIC_SIGN.sub("", _right_side(given))
    num_digits = sum(map(str.isdigit, str(expected.value)))
    return not symbols.isdigit() and len(_SYMBOL.findall(symbols)) <= num_digits


def _right_side(value: Value) -> str:
    """Return what follows the last equals sign outside of braces, which may hold the ``k=1`` of a sum."""
    latex = without_sizes(unwrapped(_TEXT_UNIT.sub("", value.latex)))
    for position in reversed(range(len(latex))):
        if latex[position] == "=" and not num_open_brackets(latex[:position]):
            return latex[position + 1 :]
    return latex
