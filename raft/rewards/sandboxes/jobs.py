"""The interface of a sandbox: a job goes in, and its outcome comes out.

A sandbox with CPython runs the job through ``harness.py``, the *harness*, which ``Exchange`` talks to.
"""

import json
import secrets
from dataclasses import dataclass
from functools import cache
from importlib.resources import files
from typing import Any, Protocol

MAX_OUTPUT = 16 << 20
"""Bytes that a program may print, and write to one file."""
TIMEOUT, TOO_MUCH_OUTPUT, OUT_OF_MEMORY, ENDED_EARLY = "timeout", "too much output", "out of memory", "ended early"
LIMITS = (TIMEOUT, TOO_MUCH_OUTPUT, OUT_OF_MEMORY, ENDED_EARLY)
"""The failures that are not exceptions."""


@dataclass(frozen=True)
class Job:
    """A Python program that a model wrote.

    Attributes:
        tests: code that runs after the program, in its namespace; the program's ``__name__`` is then ``solution``.
        seconds: the limit on CPU time.
        memory: the memory limit in MiB.
        names: if not empty, the tests get their own namespace, and see only these names from the program.
    """

    program: str
    tests: str | None = None
    stdin: str = ""
    seconds: float = 5.0
    memory: int = 1024
    names: tuple[str, ...] = ()

    @property
    def limits(self) -> dict[str, int]:
        """The resource limits of its process, in any sandbox with CPython."""
        return {"RLIMIT_AS": self.memory << 20, "RLIMIT_FSIZE": MAX_OUTPUT, "RLIMIT_CORE": 0}


@dataclass(frozen=True)
class Outcome:
    """The result of a job.

    Attributes:
        failure: the type of its exception, or a limit such as ``TIMEOUT``; empty if it ran to its end.
        test_line: the line of the tests, from 1, that was running at the failure; 0 if none was.
    """

    stdout: str = ""
    failure: str = ""
    message: str = ""
    test_line: int = 0


class SandboxError(Exception):
    """The sandbox could not run a job. That says nothing about the program."""


class Unsupported(SandboxError):
    """The program needs a part of Python that the sandbox lacks."""


class Sandbox(Protocol):
    """Runs jobs, from any number of threads."""

    def run(self, job: Job) -> Outcome:
        """Run a job, or raise SandboxError."""
        ...


@cache
def harness() -> str:
    """Return the source of the harness, which runs a job inside a CPython sandbox."""
    return (files("raft.rewards.sandboxes") / "harness.py").read_text(encoding="utf-8")


class Exchange:
    """One job's exchange with the harness: the harness source, its stdin, and the parser of its report.

    A report counts only if it starts with the job's random key, so a program cannot pass by exit code or by printing.

    Args:
        settings: further fields for the harness, such as ``limits``. They override the job's own.
    """

    def __init__(self, job: Job, **settings: Any) -> None:
        self.job, self._key = job, secrets.token_hex(16)
        parts = {"program": job.program, "tests": job.tests, "names": job.names, "stdin": job.stdin, "key": self._key}
        self.harness = harness()
        self.stdin = json.dumps(parts | settings)

    def outcome(self, stdout: str, stderr: str, exit_code: int, limit: str = "") -> Outcome:
        """Parse the harness's output. ``limit`` is "", or what made the sandbox stop the job, such as ``TIMEOUT``."""
        # The harness writes one report when it starts, and a second one with the result.
        reports = [line.removeprefix(self._key) for line in stderr.splitlines() if line.startswith(self._key)]
        if not reports:
            raise SandboxError(f"Python did not start: {stderr.strip()[-300:] or limit or f'exit code {exit_code}'}")
        if limit:
            return Outcome(stdout, limit)
        if len(reports) > 1:
            outcome = Outcome(stdout, *json.loads(reports[-1]))  # the report is [failure, message, test_line]
        else:  # no result: the program has crashed or called os._exit. With tests, that is always a failure.
            outcome = Outcome(stdout, "" if self.job.tests is None else ENDED_EARLY)
        if exit_code and outcome.failure in ("", ENDED_EARLY):  # a nonzero exit code overrules a reported success
            return Outcome(stdout, ENDED_EARLY, f"exit code {exit_code}")
        return outcome
