"""``rule:code``: a response is correct if its Python program passes the prompt's tests in a sandbox.

The tests are either ``Assertions``, a script that calls the program's functions, or ``StdioTest`` pairs of input and
expected output. The rule returns 0 if the program passes, ``Wrong`` (-1, with a reason) if it fails, and ``NoScore``
if the tests or the sandbox are at fault. ``tests`` reads the tests, ``programs`` finds the program in a response, and
``cheating`` closes loopholes. Names that start with ``_raft`` belong to code that those modules add to the tests.
"""

import ast
import builtins
import math
import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import ClassVar

from raft.core.concurrency import num_cores
from raft.core.errors import UserError, brief
from raft.core.terminal import warn_once
from raft.data.messages import PREFILL
from raft.rewards.code.cheating import (
    ALL_SKIPPED,
    GUARD_BUILTINS,
    GUARD_LINES,
    defines_comparisons,
    line_of_check,
    with_equality_guard,
)
from raft.rewards.code.programs import (
    PARSE_ERRORS,
    global_names,
    parse_python,
    preceded_by,
    program_of,
    prompt_helpers,
    words_in,
)
from raft.rewards.code.tests import (
    NAME_COLUMNS,
    PLATFORM_IMPORTS,
    SETUP_COLUMNS,
    AllSkippedError,
    Assertions,
    StdioTest,
    read_tests,
)
from raft.rewards.sandboxes.backends import DEFAULT, check_name, load_sandbox
from raft.rewards.sandboxes.jobs import LIMITS, Job, Outcome, SandboxError, Unsupported
from raft.rewards.source import Candidate, NoScore, Wrong

COLUMNS = ("tests", "test", "test_list")  # the test columns of this toolkit, HumanEval and MBPP
MIN_MEMORY = 64  # MiB
MIN_PROMPTS_TO_WARN = 5  # warn if at least this many prompts omit a name that their tests need
MAX_CHECKED = 1000
"""Maximum prompts whose tests are validated before sampling starts."""
_ALL_SKIPPED_REASON = "was given tests that are all skipped"


# An empty ``Job.names`` means that the tests share the program's globals.
_SHARED_NAMESPACE: frozenset[str] = frozenset()
_LIBRARY_IMPORT = re.compile(r"(import|from) (?!solution\b)")  # "import numpy", but not an import of the program
_DEFINED_NAME = re.compile(r"^(?:def|class) +(\w+)", re.MULTILINE)  # "def map"


@dataclass(frozen=True)
class Runner:
    """Runs Python programs in a ``sandbox``, each for ``timeout`` seconds of CPU time and with ``memory`` MiB."""

    sandbox: str = DEFAULT
    timeout: float = Job.seconds
    memory: int = Job.memory

    def __post_init__(self) -> None:
        check_name(self.sandbox)
        if not self.timeout:
            raise ValueError("timeout: got 0, expected seconds > 0")
        if self.memory < MIN_MEMORY:
            raise ValueError(f"memory: got {self.memory}, expected at least {MIN_MEMORY} (MiB)")

    def start(self) -> None:
        """Raise UserError unless the sandbox works and isolates."""
        load_sandbox(self.sandbox)

    def run(self, program: str, tests: str | None = None, stdin: str = "", names: Collection[str] = ()) -> Outcome:
        """Run a program, or raise SandboxError."""
        return load_sandbox(self.sandbox).run(Job(program, tests, stdin, self.timeout, self.memory, (*sorted(names),)))


@dataclass(frozen=True)
class Code(Runner):
    """-1 unless the response's program passes all tests in the prompt's ``column``; ``workers`` run at a time."""

    column: str = ""
    workers: int = 0
    correct_score: ClassVar[float] = 0.0
    is_checked_as_discard_rule: ClassVar[bool] = True

    @property
    def optional_columns(self) -> list[str]:
        """The columns that may hold the tests, their setup code, or the name of the function to call."""
        return [*self._test_columns(), *SETUP_COLUMNS, *NAME_COLUMNS]

    @property
    def num_threads(self) -> int:
        """Responses that are scored at a time."""
        return self.workers or num_cores()

    def can_check(self, candidate: Candidate) -> bool:
        """Whether the prompt has tests."""
        return self._column(candidate) is not None

    def check_prompts(self, prompts: Sequence[Candidate]) -> None:
        """Raise UserError if no prompt has tests that can be read; warn if some have none."""
        if not any(map(self.can_check, prompts)):
            columns = ", ".join(sorted({name for prompt in prompts for name in prompt.extra}))
            columns = columns or "none. If the prompts are in the column text, add --columns prompt=text"
            name = self.column or COLUMNS[0]
            raise UserError(f"no prompt has the column {name} (set column=NAME for another one); found {columns}")
        sampled = prompts[:: math.ceil(len(prompts) / MAX_CHECKED)]  # evenly spaced
        all_tests = [*map(self._tests, sampled)]
        _warn_of_unknown_names(sampled, all_tests)
        if unusable := [tests for tests in all_tests if isinstance(tests, NoScore)]:
            message = (
                f"the tests of {len(unusable)} of {len(sampled)} prompts cannot be used, such as: {unusable[0].detail}"
            )
            if len(unusable) == len(sampled):
                raise UserError(message)
            warn_once(f"rule:code: {message}. The responses to these prompts get no reward.")

    def __call__(self, candidate: Candidate) -> float | NoScore:
        tests = self._tests(candidate)
        if isinstance(tests, NoScore):
            return tests
        program = program_of(candidate, tests.names if isinstance(tests, Assertions) else None)
        if not program:
            return Wrong("no code")
        try:
            if isinstance(tests, Assertions):
                return self._run_assertions(program, tests, _prompt_text(candidate))
            return self._run_stdio_tests(program, tests)
        except Unsupported as error:
            return NoScore(f"needs more of Python than {self.sandbox} has", str(error))
        except SandboxError as error:
            return NoScore("had a failure of the sandbox", str(error))

    def _test_columns(self) -> Sequence[str]:
        return [self.column] if self.column else COLUMNS

    def _column(self, candidate: Candidate) -> str | None:
        """Return the name of the first test column that the prompt has; None if it has none."""
        return next((name for name in self._test_columns() if candidate.column(name) is not None), None)

    def _tests(self, candidate: Candidate) -> Assertions | list[StdioTest] | NoScore:
        if (name := self._column(candidate)) is None:
            return NoScore("was given no tests", f"a prompt has no column {self.column or COLUMNS[0]}")
        try:
            return read_tests(candidate.column(name), candidate.extra, prompt_helpers(candidate))
        except AllSkippedError as error:
            return NoScore(_ALL_SKIPPED_REASON, f"{name}: {error}")
        except (ValueError, RecursionError) as error:
            return NoScore("could not read the tests", f"{name}: {error}")

    def _run_assertions(self, program: str, tests: Assertions, prompt: str) -> float | NoScore:
        """Run the program against assertion tests, in each namespace to try. Return 0, or the first run's failure."""
        # A LeetCode task, which has a class Solution, may use common modules without importing them.
        words = words_in(program)
        platform_imports = PLATFORM_IMPORTS if "Solution" in tests.names else ()
        program = preceded_by([line for line in platform_imports if line.split()[-1] in words], program)

        # A program with its own __eq__ could return an object that equals everything. Make the tests reject that.
        code, num_added_lines = tests.code, 0
        if defines_comparisons(program):
            code, num_added_lines = with_equality_guard(tests.code), GUARD_LINES
            tests = replace(tests, builtin_names=tests.builtin_names | GUARD_BUILTINS)

        # Run the tests in the program's globals, in their own, or both: see _namespaces_to_try.
        failures = []
        for names in _namespaces_to_try(program, tests, prompt):
            outcome = self.run(program, code, names=names)
            # A NameError before any line of the tests has run: the program may lack a helper class of the tests.
            if outcome.failure == "NameError" and not outcome.test_line and tests.helper_classes:
                # On LeetCode, helper classes are defined before the program, which "def f(root: TreeNode)" needs.
                outcome = self.run(preceded_by([tests.helper_classes], program), code, names=names)
            if not outcome.failure:
                return 0.0
            failures.append(outcome)
            if outcome.failure in LIMITS:  # such as a timeout, which other globals would not cure
                break
        # Find the failed line in the tests as they were before the equality guard was prepended.
        line_number = max(0, failures[0].test_line - num_added_lines)
        return _explain_failure(failures[0], line_of_check(tests.code, line_number))

    def _run_stdio_tests(self, program: str, tests: Sequence[StdioTest]) -> float:
        """Run the program once for each test, up to the first failure."""
        for number, test in enumerate(tests, 1):
            outcome, location = self.run(program, stdin=test.input), f"test {number} of {len(tests)}"
            if outcome.failure:
                return _wrong(outcome.failure, outcome.message, location)
            if not test.accepts(outcome.stdout):
                mismatch = f"printed {brief(outcome.stdout.strip(), 80)}, expected {brief(test.output.strip(), 80)}"
                return _wrong("other output", mismatch, location)
        return 0.0


def _explain_failure(outcome: Outcome, line: str) -> Wrong | NoScore:
    """Decide whether the program or the tests are at fault. ``line`` is the line of the tests that failed."""
    if outcome.failure == "ModuleNotFoundError" and _LIBRARY_IMPORT.match(line):
        return NoScore("lacks a package that the tests import", f"{outcome.message}; the program is named solution")
    if ALL_SKIPPED in line:
        return NoScore(_ALL_SKIPPED_REASON, "no test ran in the sandbox; remove a skip, or install what it asks for")
    reason = "failed test" if outcome.test_line and outcome.failure == "AssertionError" else outcome.failure
    is_users_line = "_raft" not in line
    return _wrong(reason, outcome.message, line[:200] if is_users_line else "")


def _prompt_text(prompt: Candidate) -> str:
    return "\n".join(message.get(key) or "" for message in prompt.messages for key in ("content", PREFILL))


def _warn_of_unknown_names(prompts: Sequence[Candidate], all_tests: Sequence[object]) -> None:
    """Warn if most tests need a name that the model cannot know, since nearly every response would be wrong."""
    unknown = []
    for prompt, tests in zip(prompts, all_tests, strict=True):
        words = words_in(_prompt_text(prompt))
        if isinstance(tests, Assertions) and words:
            unknown += sorted(tests.names - words)[:1]  # at most one name per prompt, so that the list counts prompts
    if len(unknown) >= max(MIN_PROMPTS_TO_WARN, len(prompts) / 2):
        warn_once(
            f"rule:code: the tests of {len(unknown)} of {len(prompts)} prompts use a name that their prompt does not "
            f"mention, such as {unknown[0]}. If the model must define it, add it to the prompt with --prompt_template. "
            f"If it belongs to the tests, define it in the column {SETUP_COLUMNS[-1]}."
        )


def _wrong(reason: str, message: str, location: str) -> Wrong:
    """Build a ``Wrong``. Failures are counted by reason, so all non-built-in exceptions share one reason."""
    if reason not in ("failed test", "other output", *LIMITS) and not hasattr(builtins, reason):
        reason, message = "other exception", f"{reason:.60} {message}"
    return Wrong(reason, ", in ".join(part for part in (message.strip(), location) if part))


def _namespaces_to_try(program: str, tests: Assertions, prompt: str) -> list[frozenset[str]]:
    """List the values of ``Job.names`` to try in turn. The program is correct if it passes with one of them.

    By default the tests share the program's globals, as if both were one file. That has two flaws: the program can
    replace a function that the tests rely on, such as ``abs``, and a name in the tests can accidentally replace a name
    in the program. The tests then get their own globals, with only the program's names that they need.

    - The program defines ``abs``, which the tests use and the task does not ask for: only their own globals.
    - Both define ``helper``, or the program has ``import *``: first the shared globals, then their own.
    - Otherwise: only the shared globals.
    """
    # An import that both have, such as "import math", does not collide, so omit it from the program's names.
    imports_of_tests = {line for line in tests.code.split("\n") if line.startswith(("import ", "from "))}
    try:
        defined, _ = global_names("\n".join(line for line in program.split("\n") if line not in imports_of_tests))
    except PARSE_ERRORS:  # the sandbox reports it
        return [_SHARED_NAMESPACE]
    shadowed_builtins = defined & tests.builtin_names
    asked_builtins = _builtins_to_implement(shadowed_builtins, program, tests, prompt)
    # The program's names that the tests may see. __file__ is a filler, since an empty set means _SHARED_NAMESPACE.
    visible = frozenset({"__file__", *tests.names, *asked_builtins})
    replaces_other_builtins = not shadowed_builtins <= visible
    if replaces_other_builtins:
        return [visible]
    may_collide = defined & tests.defined or "import *" in program
    return [_SHARED_NAMESPACE, visible] if may_collide else [_SHARED_NAMESPACE]


def _builtins_to_implement(shadowed: set[str], program: str, tests: Assertions, prompt: str) -> set[str]:
    """Return those of the ``shadowed`` built-ins that the task asks the model to implement, such as ``map``.

    A name qualifies if the program defines it with ``def`` or ``class``, the prompt mentions it outside assertions, and
    no test applies it to a result of the program: in ``assert abs(area(2) - 4) < 0.1``, ``abs`` is a tool of the test.
    """
    mentioned = {word for line in prompt.split("\n") if "assert" not in line for word in words_in(line)}
    names = shadowed & mentioned & {*_DEFINED_NAME.findall(program)}
    if not names:
        return names
    for node in ast.walk(parse_python(tests.code)):
        if isinstance(node, ast.Call) and any(_called_names(argument) & tests.names for argument in node.args):
            names.discard(getattr(node.func, "id", ""))
    return names


def _called_names(code: ast.expr) -> set[str]:
    return {getattr(node.func, "id", "") for node in ast.walk(code) if isinstance(node, ast.Call)}
