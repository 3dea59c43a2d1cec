"""Decide whether two final answers are equal: as texts, as numbers, part by part, or with the package math-verify."""

from __future__ import annotations

import logging
import multiprocessing
import re
import threading
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from functools import cache, lru_cache
from typing import Any

from raft.rewards.answers.numbers import MAGNITUDE, UNIT, Number, read_number, same_number
from raft.rewards.answers.text import FUNCTION, parts_of, trimmed, unwrapped

TIME_LIMIT = 2
"""Seconds to parse an expression or to compare two: a response may contain 9**9**9**9."""
MAX_PARTS = 20
"""Parts of an answer that are matched in any order, which compares each with each."""

_VARIABLE = re.compile(r"(\\?[A-Za-z]+(?:_\{?\w+\}?)?) ?=[^=]*")
_TUPLE = re.compile(r"(\(|\[|\\\{)(.*,.*?)(\)|\]|\\\})")
_MODULUS = re.compile(r"\\pmod ?\{?\w+\}?$")
_BASE = re.compile(r"\d+_\{?(\d+)\}?")
_CLOCK = re.compile(r"(?i)0?(\d\d?)(?::([0-5]\d))? ?(?:([ap])\.? ?m\.?)?")
_RATIO = re.compile(r"\d{1,99}(?: ?: ?\d{1,99}){2,}")
_INTERVAL = re.compile(r"(?:[a-z] ?\\in ?)?((?:\\left)?[(\[].*,.*[)\]])")
_BOUND = r"((?:[-+\d./^{} ]|\\(?:[dt]?frac|sqrt|pi|infty))+)"
_INEQUALITY = re.compile(rf"(?:{_BOUND}([<>]=?) ?)?([a-z]) ?(?:([<>]=?){_BOUND})?")
_REPEATING = re.compile(r"(?<!\d)(\d{0,99})\.(\d{0,99})\\(?:overline|bar) ?\{(\d{1,99})\}")
_E_NOTATION = re.compile(r"(?<=\d)[eE]\+?(-?\d+)")
_UNIT = re.compile(
    rf"(?<=\S)(?:(?:\\[,; ]|[ ~/])*\\(?:text[a-z]*|mbox|mathrm) ?\{{(?! ?(?:{MAGNITUDE}|[ie]\}}))"
    rf"(?:[^{{}}\d]|(?<=\^)\d)*\}}(?:\^\{{?-?\d\}}?)?|(?<=[\d}})]|i) (?:(?![A-Z]$){UNIT}|[A-Za-z]{{4,}})){{1,3}}$"
)


def same_answer(expected: str, given: str, same_expression: Callable[[str, str], bool]) -> bool:
    """Compare two answers, and call ``same_expression`` only for what neither their texts nor their numbers decide."""
    if squeezed(expected) == squeezed(given):
        return True
    wanted, stated = _distinct(parts_of(expected)), _distinct(parts_of(given))
    if not wanted or not stated or is_name(expected):
        return False
    for one, other in ((wanted, stated), (stated, wanted)):
        if len(one) == 1 and (interval := _INTERVAL.fullmatch(one[0])) and (solved := _as_intervals(other)):
            return same_expression(interval[1], solved)
    if len(wanted) == len(stated) == 1:
        return _same_part(wanted[0], stated[0], same_expression)
    if len(wanted) == len(stated) <= MAX_PARTS:
        for part in wanted:
            match = next((other for other in stated if same_answer(part, other, same_expression)), None)
            if match is None:
                return False
            stated.remove(match)
        return True
    if len(stated) == 1 and stated[0].startswith(("(", "\\left(")) and all(map(_VARIABLE.fullmatch, wanted)):
        point = ", ".join(part.partition("=")[2] for part in wanted)  # math-verify would ignore their order
        return same_expression(f"({point})", stated[0])
    # The numbers of parts may differ for equal answers, as for 1 \pm 2 and 3, -1.
    return not all(map(_number, wanted + stated)) and same_expression(", ".join(wanted), ", ".join(stated))


def _same_part(expected: str, given: str, same_expression: Callable[[str, str], bool]) -> bool:
    if (verdict := _same_time_or_ratio(unwrapped(expected), unwrapped(given))) is not None:
        return verdict
    wanted, stated = _number(expected), _number(given)
    if wanted and stated and is_numeric(expected):
        names = {match[1] for text in (expected, given) if (match := _VARIABLE.fullmatch(text))}
        return len(names) < 2 and same_number(wanted, stated)
    if len({match[1] for text in (expected, given) if (match := _BASE.fullmatch(text))}) > 1:
        return False  # math-verify ignores the base
    left, right = (_TUPLE.fullmatch(re.sub(r"\\left|\\right", "", text)) for text in (expected, given))
    if left and right and (left[1] == "\\{") != (right[1] == "\\{") and "\\cup" not in expected + given:
        return False  # a set is neither a point nor an interval
    if left and right and left.group(1, 3) == right.group(1, 3) and left[1] != "\\{":
        items, others = (re.split(", ?", match[2].strip()) for match in (left, right))
        if len(items) == len(others) and all(map(_number, items + others)):
            return all(_same_part(*pair, same_expression) for pair in zip(items, others, strict=True))
    return same_expression(expected, given)


def _same_time_or_ratio(expected: str, given: str) -> bool | None:
    """Compare two times, or two ratios of three terms or more; None for others. math-verify would divide them."""
    if _RATIO.fullmatch(expected) and _RATIO.fullmatch(given):
        terms, others = ([*map(int, text.split(":"))] for text in (expected, given))
        return any(others) and [term * sum(others) for term in terms] == [other * sum(terms) for other in others]
    left, right = _CLOCK.fullmatch(expected.lower()), _CLOCK.fullmatch(given.lower())
    if not (left and right and (left[2] or left[3]) and (right[2] or right[3])):
        return None
    return left.groups("00")[:2] == right.groups("00")[:2] and {left[3], right[3]} != {"a", "p"}


def _as_intervals(parts: list[str]) -> str | None:
    """Write solved inequalities of one variable as a union of intervals; None for others, such as ``x^2 < 4``."""
    intervals, names = [], set()
    for part in parts:
        match = _INEQUALITY.fullmatch(re.sub(r"\\([lg])e(?:q|qslant)?(?![a-z])", _sign, unwrapped(part)))
        if not match or len({sign[0] for sign in match.group(2, 4) if sign}) != 1:
            return None
        low, opening, name, closing, high = match.groups("")
        if ">" in opening + closing:
            low, opening, closing, high = high, closing, opening, low
        start, end = (low or r"-\infty").strip(), (high or r"\infty").strip()
        intervals.append(f"{'[' if '=' in opening else '('}{start}, {end}{']' if '=' in closing else ')'}")
        names.add(name)
    return r" \cup ".join(intervals) if len(names) == 1 else None


def _sign(command: re.Match[str]) -> str:
    return "<=" if command[1] == "l" else ">="


def _number(text: str) -> Number | None:
    """Read a number, or the end of a calculation such as ``24 + 48 = 72``."""
    return read_number(
        unwrapped(re.split(r"(?<![<>!])=|\\equiv", _MODULUS.sub("", text) if "\\equiv" in text else text)[-1])
    )


def _distinct(parts: list[str]) -> list[str]:
    """Drop the parts that repeat the first number, as in ``1/2 or 0.5``."""
    first = read_number(unwrapped(parts[0])) if parts else None
    numbers = (read_number(unwrapped(part)) for part in parts[1:])
    repeats = [first and number and same_number(first, number) for number in numbers]
    return parts[:1] if all(repeats) else parts


def is_numeric(answer: str) -> bool:
    """Tell whether each part of an answer is a number, such as ``x = 3`` or ``1 + 2 = 3``, but not ``x + y = 3``."""
    return all(
        _number(part) and (_VARIABLE.fullmatch(part) or not re.search(r"(?<![\\A-Za-z])[A-Za-z].*(?:=|equiv)", part))
        for part in parts_of(answer) or [""]
    )


def is_name(answer: str) -> bool:
    """Tell whether an answer is only words in ``\\text``, such as ``\\text{east}``."""
    return re.fullmatch(r"\\(?:text[a-z]*|mbox) ?\{[A-Za-z .'-]{3,}\}", answer) is not None


def squeezed(text: str) -> str:
    """Remove what does not change an answer: spacing, the size of brackets and fractions, and the case of words."""
    text = re.sub(r"\\(?:left|right)(?![a-z])|(?<=\\)[dt](?=frac)", "", trimmed(unwrapped(text)))
    text = re.sub(r"(?<!\d) | (?!\d)", "", text)
    text = text.casefold() if len(text) > 1 and text.isalpha() else text
    return text.replace("infinity", "\\infty")


@cache
def math_verify() -> Any:
    """Import the optional package; None if it is missing."""
    try:
        import math_verify
    except ImportError:
        return None
    logging.getLogger("math_verify").setLevel(logging.CRITICAL)  # it logs every response that it cannot parse
    return math_verify


def verify(expected: str, given: str) -> bool:
    """Compare two expressions with math-verify, in any thread."""
    if threading.current_thread() is not threading.main_thread():  # only that receives the signal of the time limit
        return _worker().submit(verify, expected, given).result()
    wanted, stated = _parsed(expected), _parsed(given)
    if not math_verify().verify(wanted, stated, timeout_seconds=TIME_LIMIT):
        return False
    # It rounds to six places, which makes all tiny numbers equal; their ratio shows a difference.
    left, right = wanted[0], stated[0]
    if not (getattr(left, "is_number", False) and getattr(right, "is_number", False)) or "%" in expected + given:
        return True
    from math_verify.errors import TimeoutException
    from math_verify.utils import timeout

    try:
        return bool(timeout(TIME_LIMIT)(_are_close)(left, right))
    except TimeoutException:
        return False


def _are_close(left: Any, right: Any) -> bool:
    try:
        exact, other = left.doit().evalf(chop=False), right.doit().evalf(chop=False)  # 1/200! is 0 as a float
        if exact.is_zero:
            return not abs(complex(other)) > 1e-99  # SymPy's residue of x - x
        return not abs(complex(other / exact) - 1) > 1e-3
    except (TypeError, ValueError, OverflowError):
        return True


@lru_cache(maxsize=4096)
def _parsed(expression: str) -> Any:
    text = _E_NOTATION.sub(r"\\times 10^{\1}", _UNIT.sub("", expression))
    text = re.sub(rf"(?<![\\A-Za-z{{])(?!sqrt\()({FUNCTION})(?![a-z])", r"\\\1", text)
    text = re.sub(r"\\sqrt\(([^()]*)\)", r"\\sqrt{\1}", _REPEATING.sub(_as_fraction, text))
    package = math_verify()
    config = package.LatexExtractionConfig()
    # Its own list of units includes ab, c and t, which would make 5t equal to 5.
    config = replace(config, normalization_config=replace(config.normalization_config, units=False))
    return package.parse(f"\\boxed{{{text}}}", [config], parsing_timeout=TIME_LIMIT)


def _as_fraction(decimal: re.Match[str]) -> str:
    whole, places, period = decimal.groups()
    top = int(whole + places + period) - int(whole + places or 0)
    return rf"\frac{{{top}}}{{{'9' * len(period)}{'0' * len(places)}}}"


@cache
def _worker() -> ProcessPoolExecutor:
    return ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))
