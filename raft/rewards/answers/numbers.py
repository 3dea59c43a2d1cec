"""Parse and compare answers that are plain numbers, and tell decimal commas from other commas.

A comma is ambiguous: ``2,5`` is a decimal or a list, and ``1,500`` is 1.5 or 1500.

``read_number`` and ``same_number`` are the main functions. The functions after them collect evidence on what the commas
of an expression mean, and their callers decide. Each is true for examples such as these::

    needs_decimal_commas       0,05   1.234,5
    suggests_decimal_commas    0,05   1.234,5   0,125
    is_list_or_decimal         2,5    0,125
    has_thousands_or_decimal   1,500  1.500
    needs_decimal_points       0.5    1,2,3

A *magnitude* is a word for a power of ten, such as "million".
"""

import re
from dataclasses import dataclass
from fractions import Fraction
from itertools import pairwise

DECIMAL_PLACES = 6
"""Decimals that agree to this many places are equal, as in math-verify, if they are also relatively close."""

# The power of ten of each magnitude word
_POWERS = {
    "thousandth": -3, "hundredth": -2, "tenth": -1, "hundred": 2, "thousand": 3, "lakh": 5, "million": 6, "millón": 6,
    "millones": 6, "mio": 6, "mln": 6, "crore": 7, "billion": 9, "milliard": 9, "mrd": 9, "bn": 9, "trillion": 12,
    "百": 2, "千": 3, "万": 4, "萬": 4, "만": 4, "亿": 8, "億": 8, "억": 8,
}  # fmt: skip
_MONEY_POWERS = {"k": 3, "K": 3, "M": 6, "B": 9}  # without a currency, 2k is a product
# "million", "Thousands", "万", but not 千克 (kilogram)
MAGNITUDE = rf"(?i:{'|'.join(_POWERS)})(?:s|en|e|es)?(?![A-Za-z克米瓦卡焦])"

# "km", "mol", "GB", "lbs", "p.m."
_UNIT_SYMBOL = (
    r"(?:[kcmnµμMG]?(?:m|g|s|[lL]|J|W|V|Pa|Hz|N|eV|mol|Wh|cal)|[kKMGT][Bb](?:ps)?|kgs|pcs|pts|gal|ha|cc|wks?|h|hrs?|min|sec|yrs?|ft|in|yd|mi|lbs?|oz|mph|kph|"
    r"rpm|sq|cu|[ap]\.?m\.?|[AP]M|[ACFK]|Ω|\\Omega)"
)
_UNIT_EXPONENT = r"(?: ?\^ ?(?:\{-?\d\}|-?\d))?"  # "^2", "^{-1}"
# "cm^2", "km/h", "N \cdot m"
UNIT = rf"{_UNIT_SYMBOL}{_UNIT_EXPONENT}(?: ?(?:/|\\cdot| ) ?{_UNIT_SYMBOL}{_UNIT_EXPONENT}){{0,3}}"
_NON_ASCII_WORD = r"[A-Za-z]*[^\0-\x7f\d][^\0-@\[-`{-\x7f\d]*"  # "años", "个"
# A word that a number may count: "apples", "años", but not a function or a product such as xyz
_NOUN = rf"(?!(?:sqrt|sin|cos|tan|log|factorial|abc|xyz)\b)(?:[A-Za-z]{{3,}}|{_NON_ASCII_WORD}){_UNIT_EXPONENT}"
_DEGREES = r" ?(?:°|\^ ?\{? ?\\circ ?\}?|\\degree)"  # "°", "^\circ"
# What may follow a number without changing it: "°C", "th", " cm", " paper clips."
_NUMBER_SUFFIX = re.compile(
    rf"(?:{_DEGREES}(?: ?[CF])?|st|nd|rd|th|:00(?: ?{UNIT})?|(?![A-Z]$) ?{UNIT}| ?\\?\$)?"
    rf"(?:(?: |(?=[^\0-\x7f])){_NOUN}(?:[ /.-]+(?:{_NON_ASCII_WORD}|[A-Za-z_]+){_UNIT_EXPONENT}){{0,9}})?\.?"
)
_DECIMAL = r"(?:\d{1,3}(?:(?:,\d{3})+|(?:,\d{2})+,\d{3})(?!\d)|\d+)(?:\.\d*)?|\.\d+"  # "1,024.5", "1,00,000", ".5"
# A number at the start of a text, in any of these notations:
_NUMBER = re.compile(
    r"(?P<sign>[-+]?) ?(?P<money>\\?\$)? ?(?P<late_sign>-?)(?:"  # -$5, $-5
    rf"(?:(?P<whole>\d+)(?: |(?=\\)))?(?:(?P<top>{_DECIMAL}) ?/ ?(?P<bottom>-?(?:{_DECIMAL}))"  # 1/2, 1 1/2
    rf"|\\[dtc]?frac ?(?:\{{ ?(?P<upper>-?(?:{_DECIMAL})) ?\}}|(?P<upper_digit>\d))"  # \frac{1}{2}, 1\frac12
    rf" ?(?:\{{ ?(?P<lower>-?(?:{_DECIMAL})) ?\}}|(?P<lower_digit>\d)))"
    rf"|(?:(?P<factor>{_DECIMAL}) ?(?:\\times|\\cdot|\*) ?)?10 ?\^ ?(?:[{{(] ?(?P<power>[-+]?\d{{1,3}}) ?[}})]"
    r"|(?P<bare_power>[-+]?\d{1,3}))"  # 3 \times 10^{8}, 10^8
    rf"|(?P<decimal>{_DECIMAL})(?:[eE](?P<exponent>[-+]?\d{{1,3}}))?)"  # 4.5, 4.5e33
    # After any of these: 3 million, $3k, 50%
    rf"(?P<magnitudes>(?:[ -]?{MAGNITUDE})*)(?(money)(?P<suffix>[kKMB]\b)?)(?P<percent> ?(?:\\?%|per ?cent\b))?"
)
_COMPARED_UNITS = {
    "mm": "mm", "cm": "cm", "m": "m", "km": "km", "ft": "ft", "yd": "yd", "mi": "mi", "mg": "mg", "g": "g", "kg": "kg",
    "kgs": "kg", "lb": "lb", "lbs": "lb", "oz": "oz", "mL": "mL", "ml": "mL", "L": "L", "l": "L", "s": "s", "sec": "s",
    "h": "h", "hr": "h", "hrs": "h",
}  # fmt: skip
"""Common unit symbols, mapped to their usual spelling. "min" is excluded, since "m" may also mean minutes."""
_BELOW_20 = """zero one two three four five six seven eight nine ten eleven twelve thirteen fourteen fifteen sixteen
seventeen eighteen nineteen"""
_TENS = "twenty thirty forty fifty sixty seventy eighty ninety"
_NUMBER_WORDS = {word: number for number, word in enumerate(_BELOW_20.split())}  # from zero to ninety nine
_NUMBER_WORDS |= {
    f"{ten} {word}".removesuffix(" zero"): 10 * tens + number
    for tens, ten in enumerate(_TENS.split(), 2)
    for number, word in enumerate(_BELOW_20.split()[:10])
}
_UNIT_WORD = re.compile(r" ?([A-Za-z]+)\.?")  # " cm"
_BRACKETED = re.compile(r"^[({] ?([^(){}]*?) ?[)}]$")  # "(5)", "{5}"
_POWER_WORD = re.compile("|".join(_POWERS))  # "million"
_MAX_NUMBER_LENGTH = 1000  # Python refuses to convert much longer integers

# Commas and points
_PUNCTUATED_NUMBER = re.compile(r"(?<![\d.])\d+(?:[.,]\d+)+")  # "2,5", "1.234,5"
_IN_BRACKETS = re.compile(r"(?:[(\[]|\\\{)[^()\[\]]{1,99}?(?:[)\]]|\\\})")  # "(2,5)", "[1, 2)", "\{1, 2\}"
_CLEAR_SEPARATOR = re.compile(r";|, ")  # as in "(2,5; 3)" and "(2,5, 3)"
_THOUSANDS_OR_DECIMAL = re.compile(r"[1-9]\d{0,2}[.,]\d{3}")  # "1,500", "1.500"
_DECIMAL_WITH_COMMA = re.compile(r"\d+,\d+")  # "2,5"
_VALID_WITH_DECIMAL_COMMA = re.compile(r"\d+,\d+|[1-9]\d{0,2}(?:\.\d{3})+(?:,\d+)?")  # "2,5", "1.500", "1.234,5"
# Neither a list nor English thousands: "0,05", "1.234,5", "1.234.567"
_NEEDS_DECIMAL_COMMA = re.compile(r"\d+,0\d(?:\d{2,})?|0,0\d+|[1-9]\d{0,2}(?:\.\d{3})+(?:,\d\d?|\.\d{3})")
_LIKELY_DECIMAL = re.compile(r"0,\d{3,}")  # "0,125"
_SEPARATING_COMMA = re.compile(r"\d,-\d")  # "1,-2"


@dataclass(frozen=True)
class Number:
    """A number as it was written: ``value`` is 50 for 50%."""

    value: Fraction
    is_decimal: bool
    is_fraction: bool
    is_percent: bool
    power: int = 0  # the power of ten as written: 6 for 3e6 and for 3 million
    unit: str = ""  # if it is one of _COMPARED_UNITS


def read_number(text: str) -> Number | None:
    """Parse one number, such as ``-$1,024.5``, ``1\\frac12``, ``4.5e33``, ``3 million`` or ``5 cm``; else None."""
    text = _BRACKETED.sub(r"\1", text)
    match = _NUMBER.match(text) if len(text) <= _MAX_NUMBER_LENGTH else None
    if not match or not _NUMBER_SUFFIX.fullmatch(text, match.end()):
        return None
    # Each notation in _NUMBER has its own groups. All reduce to (whole + digits / denominator) * 10**power.
    numerator = match["top"] or match["upper"] or match["upper_digit"]
    denominator = _parse_decimal(match["bottom"] or match["lower"] or match["lower_digit"] or "1")
    if not denominator:
        return None
    digits = numerator or match["factor"] or match["decimal"] or "1"
    power = int(match["power"] or match["bare_power"] or match["exponent"] or 0)
    power += _MONEY_POWERS.get(match["suffix"] or "", 0)
    power += sum(_POWERS.get(word, 0) for word in _POWER_WORD.findall(match["magnitudes"].lower()))
    value = (int(match["whole"] or 0) + _parse_decimal(digits) / denominator) * Fraction(10) ** power
    is_negative = "-" in (match["sign"], match["late_sign"])
    unit_word = _UNIT_WORD.fullmatch(text, match.end())
    return Number(
        -value if is_negative else value,
        is_decimal="." in digits,
        is_fraction=bool(numerator),
        is_percent=bool(match["percent"]),
        power=power,
        unit=_COMPARED_UNITS.get(unit_word[1], "") if unit_word else "",
    )


def number_word_to_digits(text: str) -> str | None:
    """Convert an English number word below 100, such as "twenty-one", to digits; None for any other text."""
    number = _NUMBER_WORDS.get(text.lower().replace("-", " "))
    return None if number is None else str(number)


def _parse_decimal(digits: str) -> Fraction:
    return Fraction(digits.replace(",", ""))


def are_roundings(texts: list[str]) -> bool:
    """Tell whether each number in ``texts`` is the previous number rounded up or down, as in 2.46, 2.5, 3."""
    numbers = [number for number in map(read_number, texts) if number]
    return all(_is_rounded(exact, rounded) for exact, rounded in pairwise(numbers))


def _is_rounded(exact: Number, rounded: Number) -> bool:
    """Tell whether ``rounded`` differs from ``exact`` by less than one unit of its last digit."""
    values = [exact.value]
    if exact.is_percent != rounded.is_percent:  # also compare 0.333 with 33% as 33.3 with 33
        values.append(exact.value / 100 if exact.is_percent else exact.value * 100)
    if rounded.is_fraction:  # a fraction has no last digit, so allow it an error of an eighth: 0.3 is about 1/3
        return any(abs(value - rounded.value) <= abs(rounded.value) / 8 for value in values)
    return any(abs(value - rounded.value) < _last_place(rounded.value) for value in values)


def _last_place(value: Fraction) -> Fraction:
    """Return the place value of the last non-zero digit: 100 for 2400, and 1 for 0."""
    if not value:
        return Fraction(1)
    place = Fraction(1, 10**DECIMAL_PLACES)
    while value % (10 * place) == 0:
        place *= 10
    return place


def same_number(expected: Number, given: Number) -> bool:
    """Compare two numbers. 50% equals both 0.5 and 50, and 0.333333 equals 1/3, but 1e-19 differs from 2e-19.

    A unit counts only if both have one: 5 cm equals 5, but not 5 m.
    """
    if expected.unit and given.unit and expected.unit != given.unit:
        return False
    pairs = [(expected.value, given.value)]
    if expected.is_percent and not given.is_percent:
        pairs.append((expected.value / 100, given.value))
    elif given.is_percent and not expected.is_percent:
        pairs.append((expected.value, given.value / 100))
    if not (expected.is_decimal or given.is_decimal):
        return any(left == right for left, right in pairs)
    # A decimal may be rounded. The relative tolerance keeps tiny numbers apart, which all round to 0.
    tolerance = Fraction(1, 1000 if expected.is_fraction or given.is_fraction else 100_000)
    return any(
        round(left, DECIMAL_PLACES) == round(right, DECIMAL_PLACES) and abs(left - right) <= tolerance * abs(left)
        for left, right in pairs
    )


def _punctuated_numbers(text: str) -> list[re.Match[str]]:
    """Find the numbers with a comma or a point. In ``(2,5)`` the comma separates, but in ``(2,5; 3)`` it does not."""

    def without_separating_commas(brackets: re.Match[str]) -> str:
        return brackets[0] if _CLEAR_SEPARATOR.search(brackets[0]) else brackets[0].replace(",", " ")

    return [*_PUNCTUATED_NUMBER.finditer(_IN_BRACKETS.sub(without_separating_commas, text))]


def to_decimal_points(text: str, *, converts_thousands: bool = True) -> str:
    """Convert an expression from decimal commas to decimal points: ``2,5`` becomes ``2.5``.

    Args:
        converts_thousands: whether ``1,500`` becomes 1.5 and ``1.500`` becomes 1500. If false, both stay unchanged.
    """
    for number in reversed(_punctuated_numbers(text)):
        if not converts_thousands and _THOUSANDS_OR_DECIMAL.fullmatch(number[0]):
            continue
        if _VALID_WITH_DECIMAL_COMMA.fullmatch(number[0]):
            text = text[: number.start()] + number[0].replace(".", "").replace(",", ".") + text[number.end() :]
    return _IN_BRACKETS.sub(lambda pair: pair[0].replace(";", ","), text)  # the point (2.5; 3) becomes (2.5, 3)


def needs_decimal_commas(text: str) -> bool:
    """Tell whether an expression makes sense only with decimal commas."""
    return any(_NEEDS_DECIMAL_COMMA.fullmatch(number[0]) for number in _punctuated_numbers(text))


def suggests_decimal_commas(text: str) -> bool:
    """Tell whether an expression in non-English text probably has decimal commas.

    Besides the cases of ``needs_decimal_commas``, ``0,125`` and ``[1,2;3,4]`` count. In English, these would be a list
    and a matrix.
    """
    if any(";" in pair and _DECIMAL_WITH_COMMA.search(pair) for pair in _IN_BRACKETS.findall(text)):
        return True
    has_likely_decimal = any(_LIKELY_DECIMAL.fullmatch(number[0]) for number in _punctuated_numbers(text))
    return has_likely_decimal or needs_decimal_commas(text)


def has_thousands_or_decimal(text: str) -> bool:
    """Tell whether an expression has a number such as ``1,500`` or ``1.500``."""
    return any(_THOUSANDS_OR_DECIMAL.fullmatch(number[0]) for number in _punctuated_numbers(text))


def is_list_or_decimal(text: str) -> bool:
    """Tell whether an expression has a comma, as in ``2,5``, that may separate two parts or mark the decimals."""
    numbers = [number[0] for number in _punctuated_numbers(text)]
    has_comma = any(
        _DECIMAL_WITH_COMMA.fullmatch(number) and not _THOUSANDS_OR_DECIMAL.fullmatch(number) for number in numbers
    )
    return has_comma and not (needs_decimal_commas(text) or needs_decimal_points(text))


def needs_decimal_points(text: str) -> bool:
    """Tell whether an expression makes no sense with decimal commas: 0.5, or the lists 1,2,3 and 1,-2."""
    allows_commas = all(_VALID_WITH_DECIMAL_COMMA.fullmatch(number[0]) for number in _punctuated_numbers(text))
    return not allows_commas or bool(_SEPARATING_COMMA.search(text))
