"""Compare two LaTeX formulas with math-verify, within a time limit.

The limit needs a signal, which only a main thread can receive. Other threads send their formulas to a child process.
"""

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
from dataclasses import replace
from functools import cache, lru_cache
from types import ModuleType
from typing import Any

from raft.rewards.answers.normalisation import FUNCTION
from raft.rewards.answers.numbers import MAGNITUDE, UNIT

TIME_LIMIT = 2
"""CPU seconds to parse an expression or to compare two: a response may contain 9**9**9**9."""
_CHECK_INTERVAL = 0.1  # CPU seconds between two looks at the clock
_RELATIVE_TOLERANCE = 1e-3
_CHILD_SCRIPT = f"import sys; sys.path[:] = sys.argv[1:]; from {__name__} import serve; serve()"


_REPEATING_DECIMAL = re.compile(r"(?<!\d)(\d{0,99})\.(\d{0,99})\\(?:overline|bar) ?\{(\d{1,99})\}")  # "1.1\overline{6}"
_E_NOTATION = re.compile(r"(?<=\d)[eE]\+?(-?\d+)")  # "4.5e33"
_FUNCTION_WITHOUT_BACKSLASH = re.compile(rf"(?<![\\A-Za-z{{])(?!sqrt\()({FUNCTION})(?![a-z])")  # "ln(2)"
_ROOT_WITH_PARENTHESES = re.compile(r"\\sqrt\(([^()]*)\)")  # "\sqrt(5)"
# The end of "2\pi \text{ cm}^2", "2\pi cm" or "2\pi inches", but not a magnitude such as \text{ million}
_TRAILING_UNIT = re.compile(
    rf"(?<=\S)(?:(?:\\[,; ]|[ ~/])*\\(?:text[a-z]*|mbox|mathrm) ?\{{(?! ?(?:{MAGNITUDE}|[ie]\}}))"
    rf"(?:[^{{}}\d]|(?<=\^)\d)*\}}(?:\^\{{?-?\d\}}?)?|(?<=[\d}})]|i) (?:(?![A-Z]$){UNIT}|[A-Za-z]{{4,}})){{1,3}}$"
)


@cache
def _math_verify() -> ModuleType:
    """Import math-verify, which takes seconds."""
    import math_verify

    logging.getLogger("math_verify").setLevel(logging.CRITICAL)  # it logs every response that it cannot parse
    return math_verify


def same_formula(expected: str, given: str) -> bool:
    """Compare two formulas, in any thread. A comparison that exceeds the time limit counts as unequal."""
    if threading.current_thread() is not threading.main_thread():
        return _child.same_formula(expected, given)
    expected_parse, given_parse = _parsed(expected), _parsed(given)
    has_percent = "%" in expected + given
    return _within_limit(lambda: _are_equal(expected_parse, given_parse, has_percent), otherwise=False)


def _are_equal(expected: Any, given: Any, has_percent: bool) -> bool:
    """Compare two results of ``_parsed``: lists that start with a SymPy expression."""
    if not _math_verify().verify(expected, given, timeout_seconds=None):
        return False
    # math-verify rounds to six places, which makes all tiny numbers equal, so also compare their ratio.
    left, right = expected[0], given[0]
    are_numbers = getattr(left, "is_number", False) and getattr(right, "is_number", False)
    # Percentages are exempt, since math-verify also accepts 50 for 50%.
    return not are_numbers or has_percent or _are_close(left, right)


class _TooSlow(BaseException):
    """The time limit has passed. math-verify and SymPy would catch an ordinary exception."""


def _within_limit[T](work: Callable[[], T], *, otherwise: T) -> T:
    """Return ``work()``, or ``otherwise`` if it exceeds ``TIME_LIMIT``. Call this only in the main thread.

    A timer signal interrupts the work regularly to check the clock. Only this thread's CPU time counts, so that a busy
    machine changes no result.
    """
    deadline, is_running = time.thread_time() + TIME_LIMIT, True

    def check_time(*_: object) -> None:
        if is_running and time.thread_time() > deadline:
            raise _TooSlow

    previous = signal.signal(signal.SIGVTALRM, check_time)
    signal.setitimer(signal.ITIMER_VIRTUAL, _CHECK_INTERVAL, _CHECK_INTERVAL)
    try:
        try:
            return work()
        finally:
            is_running = False  # set before any call, since a call could handle a late signal
    except _TooSlow:
        return otherwise
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        # Without an earlier handler, ignore the signal: by default, a late one would end the process.
        signal.signal(signal.SIGVTALRM, previous if callable(previous) else signal.SIG_IGN)


def _are_close(left: Any, right: Any) -> bool:
    """Tell whether the ratio of two SymPy numbers is about 1. If that cannot be computed, trust math-verify."""
    try:
        # Evaluate with SymPy, since 1/200! is 0 as a float.
        first, second = left.doit().evalf(chop=False), right.doit().evalf(chop=False)
        # Both tests say "not greater", so that a NaN counts as close.
        if first.is_zero:
            return not abs(complex(second)) > 1e-99  # SymPy may evaluate a difference of equal terms to a tiny number
        return not abs(complex(second / first) - 1) > _RELATIVE_TOLERANCE
    except TypeError, ValueError, OverflowError:
        return True


@lru_cache(maxsize=4096)
def _parsed(latex: str) -> Any:
    """Rewrite the notations that math-verify misreads, and parse the formula. Return [] if that takes too long."""
    latex = _TRAILING_UNIT.sub("", latex)
    latex = _E_NOTATION.sub(r"\\times 10^{\1}", latex)
    latex = _FUNCTION_WITHOUT_BACKSLASH.sub(r"\\\1", latex)
    latex = _REPEATING_DECIMAL.sub(_as_fraction, latex)
    latex = _ROOT_WITH_PARENTHESES.sub(r"\\sqrt{\1}", latex)
    math_verify = _math_verify()
    config = math_verify.LatexExtractionConfig()
    # math-verify's list of units includes ab, c and t, which would make 5t equal to 5.
    config = replace(config, normalization_config=replace(config.normalization_config, units=False))
    boxed = f"\\boxed{{{latex}}}"
    return _within_limit(lambda: math_verify.parse(boxed, [config], parsing_timeout=None), otherwise=[])


def _as_fraction(decimal: re.Match[str]) -> str:
    """Write a repeating decimal as a fraction: 1.1666... is (116 - 11) / 90."""
    whole, places, period = decimal.groups()
    numerator = int(whole + places + period) - int(whole + places or 0)
    denominator = "9" * len(period) + "0" * len(places)
    return rf"\frac{{{numerator}}}{{{denominator}}}"


class _ChildProcess:
    """A lazily started process that runs :func:`serve`, and compares formulas for threads other than the main one.

    It uses subprocess, because a child of multiprocessing would rerun the user's script.
    """

    def __init__(self) -> None:
        self._process: subprocess.Popen[str] | None = None
        self._lock = threading.Lock()
        atexit.register(self._stop)

    def same_formula(self, expected: str, given: str) -> bool:
        """Compare two formulas. Raise RuntimeError if the child exits without a result; the next call restarts it."""
        with self._lock:
            if self._process is None or self._process.poll() is not None:
                self._stop()
                self._process = subprocess.Popen(
                    [sys.executable, "-c", _CHILD_SCRIPT, *map(str, sys.path)],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    text=True,
                    start_new_session=True,  # only the parent gets Ctrl-C; its exit closes the pipe
                )
            assert self._process.stdout is not None
            print(json.dumps([expected, given]), file=self._process.stdin, flush=True)
            if not (reply := self._process.stdout.readline()):
                raise RuntimeError(f"the process that compares formulas ended with code {self._process.wait()}")
            return bool(json.loads(reply))

    def _stop(self) -> None:
        if self._process:
            with self._process:  # closes the pipes, and waits
                self._process.kill()
        self._process = None


_child = _ChildProcess()


def serve() -> None:
    """Compare the formulas on each line of stdin, until the parent closes the pipe."""
    replies = sys.stdout
    sys.stdout = sys.stderr  # what a library prints must not mix with the replies
    for line in sys.stdin:
        print(json.dumps(same_formula(*json.loads(line))), file=replies, flush=True)
