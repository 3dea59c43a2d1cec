"""Compare two formulas with the optional package math-verify, within a time limit."""

import atexit
import json
import logging
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import astuple, dataclass, replace
from functools import cache, lru_cache
from typing import Any

from raft.rewards.answers.normalisation import FUNCTION, has_digit, has_words
from raft.rewards.answers.numbers import MAGNITUDE, UNIT

# ----------------------------------------------------------------------------------------------------------------------
# A child process for calls from other threads. The time limit needs a signal, which only a main thread can receive.
#
# multiprocessing is not used, because its child runs the user's script again.

_CHILD_SCRIPT = "import sys; sys.path[:] = sys.argv[1:]; import {module} as m, {own} as own; own.serve(m.{name})"


class ChildProcessProxy:
    """A proxy that runs a module-level function in a lazily started child process. Arguments and result are JSON."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self._code = _CHILD_SCRIPT.format(module=function.__module__, name=function.__name__, own=__name__)
        self._child: subprocess.Popen[str] | None = None
        self._lock = threading.Lock()
        atexit.register(self._stop)

    def __call__(self, *arguments: Any) -> Any:
        """Call the function. Raise RuntimeError if the child exits without a result; the next call restarts it."""
        with self._lock:
            if self._child is None or self._child.poll() is not None:
                self._stop()
                self._child = subprocess.Popen(
                    [sys.executable, "-c", self._code, *map(str, sys.path)],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    text=True,
                    start_new_session=True,  # only the parent gets Ctrl-C; its exit closes the pipe
                )
            child = self._child
            assert child.stdin is not None
            assert child.stdout is not None
            print(json.dumps(arguments), file=child.stdin, flush=True)
            if not (reply := child.stdout.readline()):
                raise RuntimeError(f"the process that compares formulas ended with code {child.wait()}")
            return json.loads(reply)

    def _stop(self) -> None:
        if child := self._child:
            with child:  # closes the pipes, and waits
                child.kill()
        self._child = None


def serve(function: Callable[..., Any]) -> None:
    """Answer the parent's calls until it closes the pipe."""
    replies, sys.stdout = sys.stdout, sys.stderr
    for line in sys.stdin:
        print(json.dumps(function(*json.loads(line))), file=replies, flush=True)


# ----------------------------------------------------------------------------------------------------------------------
# The comparison.

TIME_LIMIT = 2
"""CPU seconds to parse an expression or to compare two: a response may contain 9**9**9**9."""


_REPEATING = re.compile(r"(?<!\d)(\d{0,99})\.(\d{0,99})\\(?:overline|bar) ?\{(\d{1,99})\}")
_E_NOTATION = re.compile(r"(?<=\d)[eE]\+?(-?\d+)")
_FUNCTION_WITHOUT_BACKSLASH = re.compile(rf"(?<![\\A-Za-z{{])(?!sqrt\()({FUNCTION})(?![a-z])")
_ROOT_WITH_PARENTHESES = re.compile(r"\\sqrt\(([^()]*)\)")
_UNIT = re.compile(
    rf"(?<=\S)(?:(?:\\[,; ]|[ ~/])*\\(?:text[a-z]*|mbox|mathrm) ?\{{(?! ?(?:{MAGNITUDE}|[ie]\}}))"
    rf"(?:[^{{}}\d]|(?<=\^)\d)*\}}(?:\^\{{?-?\d\}}?)?|(?<=[\d}})]|i) (?:(?![A-Z]$){UNIT}|[A-Za-z]{{4,}})){{1,3}}$"
)


@dataclass(frozen=True)
class Formula:
    """An answer as LaTeX. Parsing is slow, so it is deferred until a comparison needs it."""

    latex: str
    is_prose: bool = False  # only words, which math-verify would read as products of letters
    is_parenthesised: bool = False  # it starts with "(", as a point does
    has_percent: bool = False


def read_formula(latex: str) -> Formula:
    """Note the properties of a formula that decide whether and how math-verify compares it."""
    is_prose = "\\" not in latex and not has_digit(latex) and has_words(latex)
    is_parenthesised = latex.startswith(("(", "\\left("))
    return Formula(latex, is_prose, is_parenthesised, has_percent="%" in latex)


@cache
def math_verify() -> Any:
    """Import the optional package; None if it is missing."""
    try:
        import math_verify
    except ImportError:
        return None
    logging.getLogger("math_verify").setLevel(logging.CRITICAL)  # it logs every response that it cannot parse
    return math_verify


def same_formula(expected: Formula, given: Formula) -> bool:
    """Compare two formulas with math-verify, in any thread."""
    if threading.current_thread() is not threading.main_thread():  # signals reach only the main thread
        return bool(_in_child(astuple(expected), astuple(given)))
    expected_tree, given_tree = _parsed(expected.latex), _parsed(given.latex)
    has_percent = expected.has_percent or given.has_percent
    return _within_limit(lambda: _are_equal(expected_tree, given_tree, has_percent), otherwise=False)


def _are_equal(expected: Any, given: Any, has_percent: bool) -> bool:
    if not math_verify().verify(expected, given, timeout_seconds=None):
        return False
    # math-verify rounds to six places, which makes all tiny numbers equal, so also compare their ratio.
    left, right = expected[0], given[0]
    are_numbers = getattr(left, "is_number", False) and getattr(right, "is_number", False)
    return not are_numbers or has_percent or _are_close(left, right)


class _TooSlow(BaseException):
    """The time limit has passed. math-verify and SymPy would catch an ordinary exception."""


def _within_limit[T](work: Callable[[], T], *, otherwise: T) -> T:
    """Run work in the main thread. Only its own CPU time counts, so that a busy machine changes no verdict."""
    deadline, is_running = time.thread_time() + TIME_LIMIT, True

    def check_time(*_: object) -> None:
        if is_running and time.thread_time() > deadline:
            raise _TooSlow

    previous = signal.signal(signal.SIGVTALRM, check_time)
    signal.setitimer(signal.ITIMER_VIRTUAL, 0.1, 0.1)
    try:
        try:
            return work()
        finally:
            is_running = False  # set before any call, since a call could handle a late signal
    except _TooSlow:
        return otherwise
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, previous if callable(previous) else signal.SIG_IGN)  # SIG_DFL would kill us


def _are_close(left: Any, right: Any) -> bool:
    try:
        # Evaluate with SymPy, since 1/200! is 0 as a float.
        first, second = left.doit().evalf(chop=False), right.doit().evalf(chop=False)
        if first.is_zero:
            return not abs(complex(second)) > 1e-99  # SymPy's residue of x - x
        return not abs(complex(second / first) - 1) > 1e-3
    except TypeError, ValueError, OverflowError:
        return True


@lru_cache(maxsize=4096)
def _parsed(latex: str) -> Any:
    latex = _UNIT.sub("", latex)
    latex = _E_NOTATION.sub(r"\\times 10^{\1}", latex)
    latex = _FUNCTION_WITHOUT_BACKSLASH.sub(r"\\\1", latex)
    latex = _REPEATING.sub(_as_fraction, latex)
    latex = _ROOT_WITH_PARENTHESES.sub(r"\\sqrt{\1}", latex)
    package = math_verify()
    config = package.LatexExtractionConfig()
    # math-verify's list of units includes ab, c and t, which would make 5t equal to 5.
    config = replace(config, normalization_config=replace(config.normalization_config, units=False))
    return _within_limit(lambda: package.parse(f"\\boxed{{{latex}}}", [config], parsing_timeout=None), otherwise=[])


def _as_fraction(decimal: re.Match[str]) -> str:
    whole, places, period = decimal.groups()
    numerator = int(whole + places + period) - int(whole + places or 0)
    return rf"\frac{{{numerator}}}{{{'9' * len(period)}{'0' * len(places)}}}"


def _same_fields(expected: list[Any], given: list[Any]) -> bool:
    """Compare two formulas that were sent to the child process as lists of their fields."""
    return same_formula(Formula(*expected), Formula(*given))


_in_child = ChildProcessProxy(_same_fields)
