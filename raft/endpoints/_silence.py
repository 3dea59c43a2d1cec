"""Measure how long a server has left all requests waiting. A slow server answers some, and one that hangs none."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

REPORTED_AFTER = 100.0  # seconds


class Silence:
    """The silence of one server, for all threads together."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._last_sign_of_life = -math.inf
        self._since = math.inf
        self._is_reported = False

    @property
    def seconds(self) -> float:
        """Its length so far; 0 until a request has waited in vain."""
        return max(0.0, time.monotonic() - self._since)

    @contextmanager
    def watching(self, report: Callable[[float], None], quick: float) -> Iterator[None]:
        """Watch one attempt at a request.

        Args:
            report: gets the seconds so far, once for each long silence.
            quick: an attempt that fails in fewer seconds did not hang.
        """
        began, ended = time.monotonic(), threading.Event()
        threading.Thread(target=self._report_in_time, args=(report, began, ended), daemon=True).start()
        has_hung = False
        try:
            yield
        except Exception:
            has_hung = time.monotonic() - began >= quick
            raise
        finally:
            ended.set()
            with self._lock:
                if has_hung:
                    self._since = min(self._since, max(began, self._last_sign_of_life))
                else:
                    self._last_sign_of_life, self._since, self._is_reported = time.monotonic(), math.inf, False

    def _report_in_time(self, report: Callable[[float], None], began: float, ended: threading.Event) -> None:
        while not ended.wait(REPORTED_AFTER / 10):
            with self._lock:
                seconds = time.monotonic() - max(began, self._last_sign_of_life)
                if seconds >= REPORTED_AFTER and not self._is_reported:
                    self._is_reported = True
                    report(seconds)
