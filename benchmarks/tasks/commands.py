"""Runs of `raft` as separate processes, several at a time, for benchmarks that train many models."""

from __future__ import annotations

import math
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeVar

ROOT = Path(__file__).resolve().parents[2]
GRACE = 60.0  # seconds in which a stopped run can save its state

Item = TypeVar("Item")


@dataclass(frozen=True)
class Usage:
    """Resources of a finished process: CPU time of all threads, and peak resident memory."""

    cpu_seconds: float
    peak_rss_mib: float


@dataclass
class Commands:
    """Runs commands until a time limit.

    Attributes:
        num_jobs: simultaneous runs.
        time_limit: in seconds, for all runs together; 0: no limit.
        num_threads: threads of a run; None: 1 if there are several jobs, else all cores.
    """

    num_jobs: int
    time_limit: float = 0.0
    num_threads: int | None = None
    stopped: bool = False
    begin: float = field(default_factory=time.monotonic)

    def for_each(self, function: Callable[[Item], None], items: Iterable[Item]) -> list[BaseException]:
        """Call a function for every item, ``num_jobs`` at a time; return its exceptions.

        Ctrl-C stops the current runs and starts no more.
        """
        with ThreadPoolExecutor(self.num_jobs) as pool:
            futures = [pool.submit(function, item) for item in items]
            try:
                return [error for future in as_completed(futures) if (error := future.exception())]
            except BaseException:
                self.stopped = True
                raise

    def run(self, name: str, flags: list[str], directory: Path) -> Usage | None:
        """Run a `raft` command; return None if time is up. Its output goes to a log file next to its directory.

        Raises:
            RuntimeError: if it fails, with the end of its output.
        """
        if self.out_of_time():
            return None
        directory.parent.mkdir(parents=True, exist_ok=True)
        log = directory.with_name(f"{directory.name}.log")
        with log.open("wb") as output:
            command = [sys.executable, "-m", "raft", name, *flags]
            process = subprocess.Popen(command, env=self._environment(), stdout=output, stderr=subprocess.STDOUT)
        usage, kill_at = None, math.inf
        while usage is None:
            if self.out_of_time() and kill_at == math.inf:
                kill_at = time.monotonic() + GRACE
                if not self.stopped:  # Ctrl-C has reached the run too, and a second signal would end it immediately
                    os.kill(process.pid, signal.SIGTERM)
            if time.monotonic() > kill_at:
                os.kill(process.pid, signal.SIGKILL)
            time.sleep(0.2)
            usage = _wait(process)
        if kill_at < math.inf:
            return None
        if process.returncode:
            raise RuntimeError(f"raft {name} {' '.join(flags)} failed:\n{log.read_text(errors='replace')[-3000:]}")
        return usage

    def out_of_time(self) -> bool:
        """Whether runs must stop."""
        return self.stopped or bool(self.time_limit and time.monotonic() > self.begin + self.time_limit)

    def _environment(self) -> dict[str, str]:
        paths = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))
        num_threads = self.num_threads or (1 if self.num_jobs > 1 else os.cpu_count() or 1)
        defaults = {"OMP_NUM_THREADS": str(num_threads)}
        return {**defaults, **os.environ, "PYTHONPATH": paths, "TOKENIZERS_PARALLELISM": "false"}


def _wait(process: subprocess.Popen[bytes]) -> Usage | None:
    """Resources of a process, once it has ended."""
    pid, status, usage = os.wait4(process.pid, os.WNOHANG)
    if not pid:
        return None
    process.returncode = os.waitstatus_to_exitcode(status)
    peak = usage.ru_maxrss / (2**20 if sys.platform == "darwin" else 2**10)
    return Usage(round(usage.ru_utime + usage.ru_stime, 1), round(peak, 1))
