"""Graceful stop: a signal ends a run after the current unit of work (chunk, batch or step), losing nothing.

The first signal only sets a flag. The code that does the work checks the flag after each unit, agrees with the other
ranks and raises :class:`Stopped`. A second signal ends the process immediately. In the Python API, a second SIGINT
raises KeyboardInterrupt instead.

The signals are SIGTERM, SIGINT, and the SIGHUP of a closed terminal, unless ``nohup`` or the caller handles SIGHUP.
"""

import os
import signal
import stat
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Any

REPEATED_WITHIN = 5.0  # under torchrun, a second signal within N seconds is only the forwarded copy of the first

_first_signal = 0  # the first signal that this process has received; 0 if none
_run_directory = ""  # directory of the run that can be stopped
_since = 0.0  # when the first signal arrived, by time.monotonic
_in_python_call = False  # whether a command runs through the Python API: see in_python_call()
_old_handlers: dict[int, Any] = {}


class Stopped(Exception):
    """The run stopped on request, with its progress saved.

    Attributes:
        run: its directory.
        code: 143 for SIGTERM, 130 for SIGINT, 129 for SIGHUP.
    """

    def __init__(self, number: int) -> None:
        super().__init__(f"stopped by {signal.Signals(number).name}")
        self.run = _run_directory
        self.code = 128 + number


def listen(run: str = "") -> None:
    """Start to handle signals: record the first signal instead of exiting.

    Args:
        run: directory of the run that a signal would stop.
    """
    global _run_directory
    forget()
    _run_directory = run
    # Handle SIGHUP only if it still has its default action, which nohup or the caller may have replaced.
    hangup = [signal.SIGHUP] if signal.getsignal(signal.SIGHUP) == signal.SIG_DFL else []
    for signal_number in (signal.SIGTERM, signal.SIGINT, *hangup):
        try:
            _old_handlers[signal_number] = signal.signal(signal_number, _handle_signal)
        except ValueError:  # only the main thread may set handlers
            return


def forget() -> None:
    """Forget a received signal, and restore the signal handlers from before :func:`listen`."""
    global _first_signal
    _first_signal = 0
    while _old_handlers:
        signal_number, handler = _old_handlers.popitem()
        signal.signal(signal_number, handler)


@contextmanager
def in_python_call() -> Iterator[None]:
    """Raise KeyboardInterrupt on a second SIGINT, so that the caller's process, such as a notebook, survives."""
    global _in_python_call
    was_in_call, _in_python_call = _in_python_call, True  # a reward function may call raft.score
    try:
        yield
    finally:
        _in_python_call = was_in_call


def requested() -> int:
    """Number of the signal that this process received, or 0."""
    return _first_signal


def _drop_output() -> None:
    """Discard all output that does not go to a file. Writing to a closed terminal, or to its ``tee``, would fail."""
    for descriptor in (1, 2):
        with suppress(OSError), open(os.devnull, "wb") as devnull:
            if not stat.S_ISREG(os.fstat(descriptor).st_mode):
                os.dup2(devnull.fileno(), descriptor)


def _handle_signal(signum: int, frame: FrameType | None) -> None:
    """Record the first signal, ignore the repeats that launchers and terminals send, and abort on any other."""
    global _first_signal, _since
    if signum == signal.SIGHUP:
        _drop_output()
    if not _first_signal:
        _first_signal, _since = signum, time.monotonic()
        if os.environ.get("RANK", "0") == "0":
            text = (
                f"\n{signal.Signals(signum).name}: stopping after the current chunk, batch or step; repeat to abort\n"
            )
            os.write(2, text.encode())  # print is not safe in a signal handler
    elif signum == signal.SIGHUP:
        return  # both the shell and the kernel send one
    elif signum == signal.SIGTERM and "CROSS_RANK" in os.environ:
        return  # DeepSpeed's launcher, which sets that variable, follows every signal with SIGTERM
    elif "TORCHELASTIC_RUN_ID" in os.environ and time.monotonic() - _since <= REPEATED_WITHIN:
        return  # torchrun has forwarded the first signal
    else:
        if _in_python_call and signum == signal.SIGINT:
            raise KeyboardInterrupt("aborted by SIGINT. Repeat the call with resume=True to continue.")
        signal.signal(signum, signal.SIG_DFL)  # end the process by the signal's default action
        os.kill(os.getpid(), signum)
