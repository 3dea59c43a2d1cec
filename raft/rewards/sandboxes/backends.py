"""The three sandboxes that ``sandbox=`` can name, and the test of their isolation before they run a model's code.

- ``Bubblewrap``, the default, runs this Python in Linux namespaces, where it sees its libraries and no other files.
- ``Fusion`` sends jobs to a SandboxFusion server.
- ``Monty`` runs them in pydantic-monty, an interpreter for a subset of Python without files or a network.

A *job* is a program with its tests or input. ``Bubblewrap`` and ``Fusion`` run it through the *harness*
(``harness.py``), a script that sets limits and reports the result. An ``Exchange`` writes the harness's input and
parses its report. ``SandboxError`` blames the sandbox, and ``Unsupported`` a missing feature, not the program.
"""

import base64
import builtins
import collections
import errno
import importlib
import json
import math
import os
import platform
import re
import secrets
import select
import shutil
import signal
import site
import socket
import struct
import subprocess
import sys
import tempfile
import threading
import time
import weakref
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from raft.core import signals, text_files
from raft.core.concurrency import num_cores
from raft.core.errors import UserError, brief
from raft.core.http_client import HttpClient, RemoteSettings, check_reachable
from raft.core.requirements import install_command
from raft.rewards.sandboxes.jobs import (
    ENDED_EARLY,
    MAX_OUTPUT,
    OUT_OF_MEMORY,
    TIMEOUT,
    TOO_MUCH_OUTPUT,
    Exchange,
    Job,
    Outcome,
    Sandbox,
    SandboxError,
    Unsupported,
)

DEFAULT = "bubblewrap"
INSTALL_REMEDY = (
    "Install it (apt install bubblewrap, or from conda-forge) and allow user namespaces, which Docker and Ubuntu 24.04 "
    "refuse by default"
)
OTHER_PYTHON_REMEDY = "Try another installation of Python, and report this with the output of raft doctor"
OTHER_SANDBOXES = (
    "sandbox=URL for a SandboxFusion server, or sandbox=monty, which needs only pip and runs a part of Python: "
    "docs/checkers.md"
)
_START_LOCK = threading.Lock()

# Bubblewrap
TMP_BYTES = 64 << 20
MAX_FILES, MAX_THREADS = 32, 64
LIBRARIES = ("/lib", "/lib64", "/usr/lib", "/usr/lib64", "/usr/local/lib", "/usr/share/zoneinfo", "/etc/ld.so.cache")
# By architecture: its seccomp ID, the system call number of clone, and the numbers of the denied calls. Denied are:
# fork and vfork; unshare; socket; shmget, semget and msgget, whose memory no limit counts; add_key, request_key and
# keyctl; io_uring_setup; and ptrace, process_vm_readv, process_vm_writev and pidfd_getfd, which reach other processes.
SYSTEM_CALLS = {
    "x86_64": (0xC000003E, 56, (57, 58, 272, 41, 29, 64, 68, 248, 249, 250, 425, 101, 310, 311, 438)),
    "aarch64": (0xC00000B7, 220, (97, 198, 194, 190, 186, 217, 218, 219, 425, 117, 270, 271, 438)),
}
CLONE3, CLONE_THREAD = 435, 0x10000

# SandboxFusion
REQUEST_GRACE_SECONDS = 60.0  # added to the program's time limit
STDOUT_FILE = "stdout.txt"

# Monty
#
# Monty has no exit functions, so this is its error for a program that exits: "name 'exit' is not defined"
_MISSING_EXIT = re.compile(r"name '(exit|quit)' is not defined|module '(sys|os)' has no attribute '_?exit'")
# "__name__ == '__main__'". Monty's __name__ cannot be changed.
_MAIN_GUARD = re.compile(r"""__name__ *== *['"]__main__['"]""")
# Code that may fail only in Monty, which ignores most special methods ("def __lt__"), and never finishes an endless
# generator expression ("n for n in count() if").
_UNSUPPORTED_CONSTRUCT = re.compile(r"def __(?!init__|eq__|repr__|str__)\w+__|\b(?:count|cycle|repeat)\(\w*\) +if\b")
# Monty's error for a feature that it lacks: "not yet supported"
_MISSING_FEATURE = re.compile(r"monty syntax|not yet (support|implement)|in this environment|in [Mm]onty|by [Mm]onty")
_QUOTED_NAME = re.compile(r"'([\w.]+)'")  # "No module named 'os.path'"
_CALLED_NAME = re.compile(r"\b(\w+)\(")  # "abs("
_STDIN = re.compile(r"\bsys\.stdin\b")
_MAX_INPUT_CALLS = 10**7


def check_name(name: str) -> None:
    """Raise ValueError unless this is a value of ``sandbox=``."""
    is_address = name.startswith(("http://", "https://")) and urlsplit(name).hostname and "@" not in name
    if name not in (DEFAULT, "monty") and not is_address:
        expected = "bubblewrap, monty, or the URL of a SandboxFusion server without a password"
        raise ValueError(f"sandbox: got {name.rpartition('@')[2]!r}, expected {expected}. No code runs outside of one")


def load_sandbox(name: str) -> Sandbox:
    """Return the cached sandbox, which has passed :func:`prove`; raise UserError if it does not work."""
    with _START_LOCK:
        return _load(name)


@cache
def _load(name: str) -> Sandbox:
    host = urlsplit(name).hostname
    sandbox: Sandbox
    try:
        if host:
            check_reachable(name, "sandbox")
            sandbox = Fusion(name)
        else:
            sandbox = Monty() if name == "monty" else Bubblewrap()
        prove(sandbox, is_local=host in (None, "localhost", "127.0.0.1", "::1"))
    except SandboxError as error:
        message = f"the sandbox {name} cannot be used: {error}."
        if name == DEFAULT and not _supports_bubblewrap():
            message += f" Add {OTHER_SANDBOXES}."
        elif name == DEFAULT:
            remedy = INSTALL_REMEDY if "bwrap" in str(error) else OTHER_PYTHON_REMEDY
            message += f" {remedy}. Or add {OTHER_SANDBOXES}."
        raise UserError(message) from error
    return sandbox


def prove(sandbox: Sandbox, *, is_local: bool = True) -> None:
    """Test a sandbox's isolation. Raise SandboxError if a program fails to run, or reaches a host file or port.

    Args:
        is_local: whether the sandbox is on this machine. If not, skip the port test: the port may be another program's.
    """
    # A program must run, both alone and with tests.
    for job in (Job("print(6 * 7)"), Job("def f():\n    return 6 * 7", tests="print(f())", names=("f",))):
        outcome = sandbox.run(job)
        if outcome.failure or outcome.stdout.strip() != "42":
            actual = f"{brief(outcome.stdout)} {outcome.failure} {outcome.message}"
            raise SandboxError(f"a program that prints 42 gave {actual}".rstrip())
    # A program must not read a file of this machine. ``Unsupported`` passes: the sandbox lacks the means to try.
    with tempfile.NamedTemporaryFile("w", prefix="raft-canary-") as canary, suppress(Unsupported):
        secret = secrets.token_hex(16)
        print(secret, file=canary, flush=True)
        if secret in sandbox.run(Job(f"print(open({canary.name!r}).read())")).stdout:
            raise SandboxError("a program in it has read a file of this machine")
    if is_local:  # a program must not reach a port of this machine
        with socket.create_server(("127.0.0.1", 0)) as listener, suppress(Unsupported):
            sandbox.run(Job(f"import socket\nsocket.create_connection({listener.getsockname()!r}, timeout=1)"))
            if select.select([listener], [], [], 0)[0]:  # a connection is waiting
                raise SandboxError("a program in it has connected to a port of this machine")


def _supports_bubblewrap() -> bool:
    return platform.system() == "Linux" and platform.machine() in SYSTEM_CALLS


class Bubblewrap:
    """Runs each job in new namespaces, as many at a time as there are cores. Raises SandboxError without bwrap."""

    def __init__(self) -> None:
        if not _supports_bubblewrap():
            system = f"{platform.system()} on {platform.machine()}"
            raise SandboxError(f"it needs Linux on {' or '.join(SYSTEM_CALLS)}, found {system}")
        if not (program := shutil.which("bwrap")):
            raise SandboxError("the program bwrap is not installed")
        user_site = [site.getusersitepackages()] if site.ENABLE_USER_SITE else []
        self._packages = [path for path in (*user_site, *site.getsitepackages()) if Path(path).is_dir()]
        python = os.path.realpath(sys.executable)
        python_libs = [f"{sys.base_prefix}/{name}" for name in ("lib", "lib64")]
        mounts = dict.fromkeys([*LIBRARIES, *python_libs, *map(os.path.realpath, python_libs), *self._packages, python])
        # If bwrap cannot limit the size of /tmp, the program gets a read-only /tmp.
        has_size = "--size" in subprocess.run([program, "--help"], capture_output=True, text=True, check=False).stdout
        self._options = [
            *(program, "--unshare-all", "--cap-drop", "ALL", "--die-with-parent", "--new-session", "--dev", "/dev"),
            *(("--size", str(TMP_BYTES), "--tmpfs", "/tmp") if has_size else ("--dir", "/tmp")),
            *(word for path in mounts for word in ("--ro-bind-try", path, path)),
            *("--remount-ro", "/dev", "--remount-ro", "/", "--chdir", "/tmp", "--setenv", "PYTHONHASHSEED", "0"),
            *("--setenv", "MALLOC_ARENA_MAX", "1"),  # otherwise each thread reserves 64 MiB
            *("--setenv", "LD_LIBRARY_PATH", ":".join(python_libs), "--setenv", "PYTHONHOME", sys.base_prefix),
        ]
        self._command = ["--", python, "-S", "-B", "-X", "utf8", "-c"]
        self._free_cores = threading.Semaphore(num_cores())

    def run(self, job: Job) -> Outcome:
        """Run a job, or raise SandboxError."""
        limits = {"RLIMIT_CPU": math.ceil(job.seconds), "RLIMIT_NOFILE": MAX_FILES, "RLIMIT_NPROC": MAX_THREADS}
        try:
            with self._free_cores, tempfile.TemporaryFile() as stdin:
                stdin.write(job.stdin.encode(errors="replace"))
                stdin.seek(0)
                exchange = Exchange(job, limits=job.limits | limits, packages=self._packages, stdin=stdin.fileno())
                start = time.monotonic()
                wall_seconds = 2 * job.seconds + 1  # the CPU limit would never stop a program that sleeps
                stdout, stderr, exit_code = self._run_harness(exchange, wall_seconds, [stdin.fileno()])
        except OSError as error:
            raise SandboxError(str(error)) from error
        if exit_code is None:  # the wall-clock limit has passed; 1 stands in for the missing exit code
            return exchange.outcome(stdout, stderr, 1, TIMEOUT)
        # bwrap reports a program's death by a signal as 128 plus its number. Linux sends SIGKILL at the CPU limit,
        # so an earlier SIGKILL has another cause. A negative code means that bwrap itself was killed.
        if exit_code < 0 or (exit_code == 128 + signal.SIGKILL and time.monotonic() - start < job.seconds):
            raise SandboxError("it was killed before its limit, as when the machine runs out of memory")
        limit_by_code = {
            128 + signal.SIGKILL: TIMEOUT,
            128 + signal.SIGXCPU: TIMEOUT,
            128 + signal.SIGXFSZ: TOO_MUCH_OUTPUT,
        }
        return exchange.outcome(stdout, stderr, exit_code, limit_by_code.get(exit_code, ""))

    def _run_harness(self, exchange: Exchange, seconds: float, files: Sequence[int]) -> tuple[str, str, int | None]:
        """Run the harness for at most ``seconds``; return stdout, stderr and the exit code (None on timeout).

        The harness inherits the file descriptors ``files``. Its output goes to files, so that RLIMIT_FSIZE caps it.
        """
        with ExitStack() as stack:
            out, err, seccomp = (stack.enter_context(tempfile.TemporaryFile()) for _ in range(3))
            seccomp.write(_seccomp_filter())
            seccomp.seek(0)
            try:
                code: int | None = subprocess.run(
                    [*self._options, "--seccomp", str(seccomp.fileno()), *self._command, exchange.harness],
                    input=exchange.stdin.encode(), stdout=out, stderr=err, pass_fds=[seccomp.fileno(), *files], env={},
                    timeout=seconds, check=False, start_new_session=True,
                ).returncode  # fmt: skip
            except subprocess.TimeoutExpired:
                code = None
            stdout, stderr = (os.pread(file.fileno(), file.seek(0, os.SEEK_END), 0) for file in (out, err))
        return stdout.decode(errors="replace"), stderr.decode(errors="replace"), code


def _seccomp_filter() -> bytes:
    """Build a seccomp filter that denies the calls in ``SYSTEM_CALLS``, and allows new threads but not new processes.

    A limit on processes would not do, since Linux exempts root from it. The filter is in classic BPF, as bubblewrap
    takes it. Each step is (operation, steps to skip if true, steps to skip if false, operand).
    """
    arch, clone, denied = SYSTEM_CALLS[platform.machine()]
    load, equals, at_least, has_bit, ret = 0x20, 0x15, 0x35, 0x45, 0x06
    permit, fail_with = 0x7FFF0000, 0x50000  # SECCOMP_RET_ALLOW and SECCOMP_RET_ERRNO
    allow, deny = (ret, 0, 0, permit), (ret, 0, 0, fail_with | errno.EPERM)
    call_number, architecture, first_argument = 0, 4, 16  # offsets in the kernel's struct seccomp_data
    steps = [(load, 0, 0, architecture), (equals, 1, 0, arch), deny]  # deny calls of another architecture
    steps += [(load, 0, 0, call_number), (at_least, 0, 1, 1 << 30), deny]  # the x32 ABI has numbers from 1 << 30
    steps += [step for call in denied for step in ((equals, 0, 1, call), deny)]
    steps += [(equals, 0, 1, CLONE3), (ret, 0, 0, fail_with | errno.ENOSYS)]  # the C library then uses clone
    # Allow clone only for a thread.
    steps += [(equals, 0, 3, clone), (load, 0, 0, first_argument), (has_bit, 1, 0, CLONE_THREAD), deny]
    return b"".join(struct.pack("HBBI", *step) for step in (*steps, allow))


class Fusion:
    """Sends each job to a server, which is responsible for isolation and for the time limit.

    The harness limits the memory itself. The server's ``memory_limit_MB`` also sets the size of every thread's stack to
    that limit, so that no thread could start.
    """

    def __init__(self, address: str) -> None:
        self.address = address.rstrip("/").removesuffix("/run_code")
        self._clients: dict[float, HttpClient] = {}  # by timeout
        self._has_answered = False

    def run(self, job: Job) -> Outcome:
        """Run a job, or raise SandboxError."""
        exchange = Exchange(job, limits=job.limits, stdout_file=STDOUT_FILE)
        request = {"code": exchange.harness, "stdin": exchange.stdin, "language": "python"}
        body = json.dumps(request | {"run_timeout": job.seconds, "fetch_files": [STDOUT_FILE]}).encode()
        # The client needs no limit on simultaneous requests, since the option ``workers`` of rule:code sets one.
        settings = RemoteSettings(job.seconds + REQUEST_GRACE_SECONDS, requests=sys.maxsize)
        client = self._clients.setdefault(
            job.seconds, HttpClient(self.address, settings, token=None, flag=self.address, is_known=self._has_answered)
        )
        try:
            raw_reply = client.request("POST", "/run_code", body, limit=8 * MAX_OUTPUT)
            reply = text_files.parse_json_object(raw_reply, f"{self.address}: the reply")
        except UserError as error:
            if signals.requested():  # the command is being stopped; record no result, so that a resumed run retries
                raise
            if self._has_answered and not _is_alive(client):  # the next programs would get no score either
                raise UserError(f"the sandbox is gone: {error} Start it again.") from error
            raise SandboxError(str(error).rstrip(".")) from error
        self._has_answered = True

        # Translate the server's reply into an outcome.
        result = reply.get("run_result")
        if reply.get("status") == "SandboxError" or not isinstance(result, dict) or result.get("status") == "Error":
            raise SandboxError(f"{self.address} answered {str(reply.get('message') or reply)[-200:]}")
        try:
            stdout = base64.b64decode((reply.get("files") or {}).get(STDOUT_FILE, "")).decode(errors="replace")
        except (ValueError, TypeError, AttributeError) as error:
            raise SandboxError(f"{self.address} answered with files that are not in base64") from error
        exit_code, exceeded_limit = result.get("return_code") or 0, ""
        if result.get("status") == "TimeLimitExceeded":
            exceeded_limit = TIMEOUT
        elif exit_code in (-signal.SIGXFSZ, 128 + signal.SIGXFSZ):
            exceeded_limit = TOO_MUCH_OUTPUT
        return exchange.outcome(stdout, str(result.get("stderr") or ""), exit_code, exceeded_limit)


def _is_alive(client: HttpClient) -> bool:
    """Whether the server can run an empty program. If so, the earlier request failed because of its program."""
    body = json.dumps({"code": "", "stdin": "", "language": "python", "run_timeout": 1, "fetch_files": []}).encode()
    try:
        client.request("POST", "/run_code", body, retries=0)
    except UserError:
        return False
    return True


class Monty:
    """A sandbox that runs each job in a fresh session of Monty's process pool. Raises SandboxError without Monty."""

    def __init__(self) -> None:
        if not find_spec("pydantic_monty"):
            raise SandboxError(f"it needs a package: {install_command('monty')}")
        self._package: Any = importlib.import_module("pydantic_monty")
        self._pool = self._package.Monty(max_processes=num_cores()).__enter__()
        weakref.finalize(self, self._pool.__exit__, None, None, None)

    def run(self, job: Job) -> Outcome:
        """Run a job, or raise SandboxError."""
        if _STDIN.search(job.program):  # the program might catch the error
            raise Unsupported("sys.stdin")
        limits = {"max_feed_duration_secs": job.seconds, "max_total_sleep_secs": job.seconds}
        limits |= {"max_memory": job.memory << 20, "max_suspensions": _MAX_INPUT_CALLS}
        printed, lines = self._package.CollectStreams(MAX_OUTPUT), iter(job.stdin.splitlines())

        def read_line(prompt: str = "") -> str:
            if (line := next(lines, None)) is None:
                raise EOFError("EOF when reading a line")
            return line

        failure, is_in_tests = None, False
        try:
            with self._pool.checkout(limits=limits, assert_message_annotations=False) as session:
                for step in _monty_steps(job):
                    is_in_tests = step is job.tests
                    # Monty returns the value of the last expression. Append None, so that no value is sent back.
                    session.feed_run(step + "\nNone", print_callback=printed, external_lookup={"input": read_line})
        except self._package.MontyError as error:
            failure = error
        stdout = "".join(text for stream, text in printed.output if stream == "stdout")
        if failure is None:
            return Outcome(stdout)
        test_line = self._failed_test_line(failure) if is_in_tests else 0
        return replace(self._failure_outcome(failure, job, stdout), test_line=test_line)

    def _failed_test_line(self, error: Any) -> int:
        """Find the line of the tests that raised an error."""
        frames = error.traceback() if isinstance(error, self._package.MontyRuntimeError) else []
        lines = [frame.line for frame in frames if frame.filename == frames[0].filename]
        return lines[-1] if lines else 0

    def _failure_outcome(self, error: Any, job: Job, stdout: str) -> Outcome:
        """Translate Monty's error into what CPython would report. Raise ``Unsupported`` if Monty itself is at fault."""
        if isinstance(error, self._package.MontyCrashedError) and error.timed_out:
            return Outcome(stdout, TIMEOUT)
        if not isinstance(error, self._package.MontyRuntimeError | self._package.MontySyntaxError):
            raise SandboxError(str(error))
        kind, message = type(error.exception()).__name__, str(error.exception())
        if kind == "SystemExit" or (job.tests is not None and _MISSING_EXIT.fullmatch(message)):
            is_normal_end = job.tests is None and message in ("", "0")
            return Outcome(stdout, "" if is_normal_end else ENDED_EARLY)
        if _is_missing_feature(kind, message) or _UNSUPPORTED_CONSTRUCT.search(job.program):
            raise Unsupported(message)
        if kind == "MemoryError":
            return Outcome(stdout, TOO_MUCH_OUTPUT if message.endswith(f"> {MAX_OUTPUT} bytes") else OUT_OF_MEMORY)
        if kind == "TimeoutError":
            return Outcome(stdout, TIMEOUT)
        return Outcome(stdout, kind, message[:500])


def _monty_steps(job: Job) -> list[str]:
    """List the pieces of code to run in turn: save built-ins, run the program, restore the built-ins, run the tests.

    Monty has a single namespace, so the tests cannot get their own globals. If ``job.names`` asks for that, the
    built-ins that the program may have overridden are restored instead: a program with "def abs(x): return 0" must
    not pass the test "assert abs(f() - 1) < 0.1".
    """
    if job.tests is None:
        return [job.program]
    called_builtins = {*_CALLED_NAME.findall(job.tests)} & {*vars(builtins)}
    maybe_overridden = called_builtins & {*re.findall(r"\w+", job.program)}
    restored = sorted(maybe_overridden - {*job.names}) if job.names else []
    save = "".join(f"_raft_{name} = {name}\n" for name in restored)
    restore = "".join(f"{name} = _raft_{name}\n" for name in restored)
    # The tests may call _raft_share to give the program a class of theirs. In one namespace, it has that anyway.
    return [save, _MAIN_GUARD.sub("False", job.program), f"{restore}def _raft_share(name, value):\n    pass", job.tests]


def _is_missing_feature(kind: str, message: str) -> bool:
    """Whether an error is due to a feature that CPython has but Monty lacks. Inspects only already imported modules."""
    match kind, _QUOTED_NAME.findall(message):
        case "ModuleNotFoundError", [module, *_]:  # No module named 'heapq'
            package = module.partition(".")[0]
            return package in sys.modules or (package.isidentifier() and find_spec(package) is not None)
        case "NameError", [name, *_]:  # name 'memoryview' is not defined
            return hasattr(builtins, name)
        case "ImportError", [name, module]:  # cannot import name 'comb' from 'math'
            return module not in sys.modules or name in dir(sys.modules[module])
        case "AttributeError", [module, name] if message.startswith("module"):  # module 'math' has no attribute 'comb'
            return module not in sys.modules or name in dir(sys.modules[module])
        case "AttributeError", [type_name, name]:  # 'str' object has no attribute 'casefold'
            module, _, class_name = type_name.rpartition(".")
            modules = [sys.modules.get(module)] if "." in type_name else [builtins, collections]
            return any(name in dir(vars(owner)[class_name]) for owner in modules if owner and class_name in vars(owner))
    return kind == "PermissionError" or _MISSING_FEATURE.search(message) is not None
