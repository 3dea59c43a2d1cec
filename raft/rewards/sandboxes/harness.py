"""The script in a sandbox: read a job from stdin, set limits, run the program and its tests, and report on stderr.

Its source is sent as text, also to servers, so it imports nothing from raft and works from Python 3.8.

The *program* is the code that a model wrote. Each report is a line that starts with the job's secret ``key``, so that
the program cannot pass by printing one.
"""

from __future__ import annotations

import builtins
import io
import json
import math
import os
import resource
import signal
import site
import sys
from types import ModuleType

TESTS = "<tests>"
STREAMS = ("/dev/stdin", "/dev/stdout", "/dev/stderr")


def prepare(stdin: str | int, limits: dict[str, int], packages: list[str]) -> None:
    """Give the program its input (a text or an open file), an empty environment, its limits, and the packages."""
    if isinstance(stdin, str):  # programs ask for the size of their input, which a pipe does not have
        with open("stdin.txt", "wb") as file:
            file.write(stdin.encode(errors="replace"))
        stdin = os.open("stdin.txt", os.O_RDONLY)
    os.dup2(stdin, 0)
    os.dup2(os.open(os.devnull, os.O_WRONLY), 2)  # discard the program's stderr; main() keeps the real one for reports
    sys.stdin = open(0, encoding="utf-8", closefd=False)  # noqa: SIM115
    os.environ.clear()
    for name in ("OPENBLAS_NUM_THREADS", "OMP_NUM_THREADS"):  # numpy would reserve memory for every core
        os.putenv(name, "1")
    signal.signal(signal.SIGXFSZ, signal.SIG_DFL)  # too much output must end the process; Python ignores this signal
    for name, limit in limits.items():
        kind = getattr(resource, name)
        if (hard := resource.getrlimit(kind)[1]) == resource.RLIM_INFINITY or hard > limit:
            resource.setrlimit(kind, (limit, limit))
    # Move the working directory to the end, so that a file that the program writes cannot replace a library.
    sys.path[:] = [*sys.path[1:], *packages, sys.path[0]]
    sys.argv[:] = ["solution.py"]
    site.setquit()  # defines exit() and quit(), which python -S omits
    builtins.open = open_streams  # type: ignore[assignment]


def open_streams(file: str, *arguments: object, **options: object) -> object:
    """Open a file, also /dev/stdin, /dev/stdout and /dev/stderr. They link into /proc, which the sandbox hides."""
    target = os.dup(STREAMS.index(file)) if file in STREAMS else file
    return io.open(target, *arguments, **options)  # type: ignore[call-overload]  # noqa: UP020


class _ProgramNames(dict):
    """The ``__builtins__`` of tests that have their own globals: the program's ``names``, and then Python's built-ins.

    Nothing is copied, because the program may assign a global again while the tests run.
    """

    def __init__(self, program: ModuleType, names: list[str]) -> None:
        # Python may look these two up without calling __missing__, so they must be real entries.
        super().__init__(__import__=__import__, __build_class__=__build_class__)
        self.program, self.names = vars(program), {*names}

    def __missing__(self, name: str) -> object:
        comes_from_program = name in self.names and name in self.program
        return (self.program if comes_from_program else vars(builtins))[name]


def _load(program: str, module: ModuleType, tests: str) -> None:
    """Run a program that will be tested, and undo its changes to the functions that tests judge with."""
    owners = [builtins, math]
    if "unittest" in tests:
        owners.append(__import__("unittest").TestCase)
    saved = [(owner, name, value) for owner in owners for name, value in vars(owner).items() if callable(value)]
    restore = setattr  # the program may replace this one too
    exec(compile(program, "<program>", "exec", dont_inherit=True), vars(module))
    for owner, name, function in saved:
        restore(owner, name, function)


def run(program: str, tests: str | None, names: list[str] | None = None) -> tuple[str, str, int]:
    """Run a program, and then its tests, if any. With ``names``, the tests see only these names of the program.

    Returns:
        The failure ("" for none), its message, and the line of the tests that failed (0 for none).
    """
    module = ModuleType("__main__" if tests is None else "solution")
    module.__file__ = "solution.py"
    sys.modules["__main__"] = sys.modules[module.__name__] = module
    try:
        if tests is None:
            exec(compile(program, "<program>", "exec", dont_inherit=True), vars(module))
            return "", "", 0
        _load(program, module, tests)
        namespace = vars(module)
        if names:
            namespace = vars(sys.modules.setdefault("tests", ModuleType("tests")))
            namespace["__builtins__"] = _ProgramNames(module, names)
        namespace["_raft_share"] = vars(module).setdefault  # gives the program a class of the tests, such as ListNode
        exec(compile(tests, TESTS, "exec", dont_inherit=True), namespace)
    except SystemExit as stop:
        if tests is not None or stop.code:
            return "ended early", f"exit({stop.code!r:.100})", 0
    except MemoryError:
        vars(module).clear()  # frees memory for the report
        return "out of memory", "", 0
    except BaseException as error:
        line, frames = 0, error.__traceback__
        while frames:
            if frames.tb_frame.f_code.co_filename == TESTS:
                line = frames.tb_lineno
            frames = frames.tb_next
        return type(error).__name__, str(error)[:500], line
    return "", "", 0


def main() -> None:
    """Run the job, and report twice: at the start, to show that the sandbox works, and at the end with the result."""
    job = json.loads(sys.stdin.buffer.read())
    stderr, write, encode = os.dup(2), os.write, json.dumps  # the program or its tests may replace these
    if "stdout_file" in job:  # a server reads its pipe only after the end, and a full pipe blocks
        os.dup2(os.open(job["stdout_file"], os.O_WRONLY | os.O_CREAT | os.O_APPEND), 1)
    prepare(job["stdin"], job.get("limits", {}), job.get("packages", []))
    write(stderr, f"\n{job['key']}\n".encode())
    result = run(job["program"], job["tests"], job.get("names"))
    write(stderr, f"\n{job['key']}{encode(result)}\n".encode())


if __name__ == "__main__":
    main()
