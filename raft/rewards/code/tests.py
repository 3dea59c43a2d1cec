"""Read the tests of a programming task from the layouts of public data sets.

The result is a list of ``StdioTest``, or one script of ``Assertions`` about the *program*, the code in the model's
response. Tests for pytest, unittest and Codewars, and lists of arguments and results, all become such a script.

Start at ``read_tests``; ``_read_test_code`` builds the script. The *entry point* of a task is the function that the
model must write. The script imports the program as ``solution``. Names that start with ``_raft`` belong to
code that this toolkit adds; the strings of code at the top of this file run in the sandbox.
"""

import ast
import builtins
import datetime
import json
import math
import re
import sys
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from raft.core.errors import brief
from raft.data.nested_values import parse_nested
from raft.rewards.code.cheating import (
    FUNCTION_NODES,
    Function,
    has_checks,
    is_skipped,
    is_test,
    may_skip,
    with_required_doctests,
    with_reraised_failures,
    with_skip_tracking,
)
from raft.rewards.code.programs import global_names, parse_python, unparse, variable_names, walk_all

SETUP_COLUMNS = ("test_imports", "test_setup_code")  # of MBPP
NAME_COLUMNS = ("entry_point", "fn_name", "metadata")  # may name the function to call
TOLERANCE = 1e-6  # for comparing printed decimal numbers
_EXPECTED_LAYOUTS = (
    'expected Python code with assertions, a list of such texts, or a list of {"input": ..., "output": ...}'
)
_DECIMAL = re.compile(r"-?(\d*\.\d+([eE][+-]?\d+)?|\d+[eE]-\d+)")  # "2.5", "1e-05", but not an integer
# "unittest.main(", "sys.exit(pytest.main(", "from solution import *"
_RUNNER_OR_STAR_IMPORT = re.compile(r"((sys\.)?exit\()?(unit|py)test\.main\(|from solution import \*")
_IMPORTS_PROGRAM = re.compile(r"^\s*(from|import) solution\b", re.MULTILINE)  # "from solution import add"


_LEETCODE_NAMES = {
    "bisect": "bisect_left bisect_right insort",
    "collections": "Counter OrderedDict defaultdict deque",
    "functools": "cache cmp_to_key lru_cache reduce",
    "heapq": "heapify heappop heappush heappushpop heapreplace nlargest nsmallest",
    "itertools": "accumulate chain combinations count groupby pairwise permutations product zip_longest",
    "math": "ceil comb factorial floor gcd inf isqrt lcm log log2 sqrt",
    "operator": "xor",
    "re": "",
    "string": "ascii_lowercase ascii_uppercase",
    "typing": "Any Dict List Optional Set Tuple",
}
PLATFORM_IMPORTS = (
    *(f"import {module}" for module in _LEETCODE_NAMES),
    *(f"from {module} import {name}" for module, names in _LEETCODE_NAMES.items() for name in names.split()),
)
"""Imports that LeetCode provides to every program, so its starter code and solutions omit them."""
# Calls the function, or the method of Solution, with each test's arguments. The expected results were stored as JSON,
# which has no tuples and only string keys.
_CALL_TEST_TEMPLATE = """inf, nan = float('inf'), float('nan')
def _raft_same(result, expected):
    if isinstance(expected, list):
        if not isinstance(result, (list, tuple)):
            return False
        items = [item for item in result]
        return len(items) == len(expected) and all([_raft_same(item, other) for item, other in zip(items, expected)])
    if isinstance(expected, dict) and isinstance(result, dict):
        items = {{str(key): item for key, item in result.items()}}
        return len(items) == len(expected) and all(
            [str(key) in items and _raft_same(items[str(key)], item) for key, item in expected.items()]
        )
    if isinstance(expected, float) and isinstance(result, (int, float)):
        return abs(result - expected) <= {tolerance} * (abs(expected) if abs(expected) > 1 else 1)
    return result == expected
def _raft_call(_raft_arguments):
    try:
        _raft_class = Solution
    except NameError:
        return {name}(*_raft_arguments)
    return _raft_class().{name}(*_raft_arguments)
for _raft_place, _raft_arguments, _raft_accepted in {cases!r}:
    _raft_result = _raft_call(_raft_arguments)
    assert [1 for _raft_one in _raft_accepted if _raft_same(_raft_result, _raft_one)], (
        'returned ' + repr(_raft_result)[:80] + ', expected ' + repr(_raft_accepted[0])[:80] + ', in ' + _raft_place
    )
"""
# Runs the tests of one class, and raises the first failure. Only at run time is it known whether the class is a
# TestCase, since its base may be another class in the tests.
_RUN_CLASS = """def _raft_run_class(case, may_skip):
    import unittest
    if may_skip and getattr(case, '__unittest_skip__', False):
        return _raft_skips.append(case)
    def awaiting(test):  # also runs a test that is async
        def _raft_call(self):
            result = test(self)
            if hasattr(result, '__await__'):
                import asyncio
                asyncio.run(result)
        _raft_call.__dict__.update(test.__dict__)
        return _raft_call
    names = [name for name in dir(case) if name.startswith('test') and callable(getattr(case, name))]
    if not issubclass(case, unittest.TestCase):  # a plain class, as pytest has them
        for name in () if case.__subclasses__() else names:  # the subclasses of a mixin run its tests
            try:
                awaiting(lambda instance: getattr(instance, name)())(case())
            except unittest.SkipTest:
                if not may_skip:
                    raise
        return
    if not any(base.__name__ == 'IsolatedAsyncioTestCase' for base in case.__mro__):
        for name in names:
            setattr(case, name, awaiting(getattr(case, name)))
    result = unittest.TestResult()
    unittest.defaultTestLoader.loadTestsFromTestCase(case).run(result)
    skips = [(test, 'skipped because of the program: ' + why) for test, why in result.skipped]
    skips += result.expectedFailures
    if may_skip:
        _raft_skips.extend(skips)
    for test, text in result.failures + result.errors + ([] if may_skip else skips):
        # Report the exception, which is the first line of its traceback without an indent.
        lines = [line for line in text.split('\\n') if line[:1].strip() and not line.startswith('Traceback')]
        _raft_text = ''.join(lines[:1]).replace('AssertionError: ', '', 1) + ', in ' + str(test).split(' ')[0]
        raise AssertionError(_raft_text)
"""
_MODULE_ALIASES = {"np": "numpy", "pd": "pandas"}

# The test framework of Codewars
_CODEWARS_PACKAGE = "codewars_test"
_CODEWARS_NAMES = ("Test", "test")  # Codewars and Edabit predefine these names
_CODEWARS_CHECKS = {
    "assert_equals": ("{actual} == {expected}", ("actual", "expected")),
    "assert_not_equals": ("{actual} != {expected}", ("actual", "expected")),
    "expect": ("{passed}", ("passed",)),
    "assert_approx_equals": (
        "abs({actual} - {expected}) < {margin} * max(abs({expected}), 1)",
        ("actual", "expected", "margin"),
    ),
}
"""The condition of each check, and the names of the arguments that it needs. A further argument is a message."""
_CODEWARS_HEADINGS = ("describe", "it")  # they only group tests
_CODEWARS_UNSUPPORTED = ("fail", "pass_", "timeout")


class AllSkippedError(ValueError):
    """The author has switched off every test."""


@dataclass(frozen=True)
class Assertions:
    """Tests that call the program.

    Attributes:
        code: a script that runs all tests, including test functions that the original code never calls.
        names: the names that the program must define for the tests.
        builtin_names: the built-in names that the tests use.
        defined: the global names that the tests define.
        helper_classes: the code of classes such as ``ListNode``, with the tests' imports.
    """

    code: str
    names: frozenset[str]
    builtin_names: frozenset[str]
    defined: frozenset[str]
    helper_classes: str


@dataclass(frozen=True)
class StdioTest:
    """The input of a program, and the output that it must print."""

    input: str
    output: str

    def accepts(self, printed: str) -> bool:
        """Compare the printed and the expected output word by word, ignoring empty lines at either end."""
        actual, expected = ([line.split() for line in text.strip().split("\n")] for text in (printed, self.output))
        # Both must have the same number of lines, and of words in each line.
        if [*map(len, actual)] != [*map(len, expected)]:
            return False
        return all(map(_same_word, printed.split(), self.output.split(), strict=True))


def _same_word(actual: str, expected: str) -> bool:
    if actual != expected and _DECIMAL.fullmatch(expected):
        with suppress(ValueError):
            return math.isclose(float(actual), float(expected), abs_tol=TOLERANCE)
    return actual == expected


def read_tests(cell: Any, columns: Mapping[str, Any], helpers: str = "") -> Assertions | list[StdioTest]:
    """Read a prompt's tests, given its other columns. Raises ValueError, also for tests that would not run.

    Args:
        helpers: the prompt's code before the function to write. If the tests call a function defined there, they get
            the prompt's version, not the program's.
    """
    tests = parse_nested(cell)
    if isinstance(tests, Mapping) and "test_cases" in tests:
        return read_tests(tests["test_cases"], columns, helpers)
    if isinstance(tests, Mapping):  # APPS: {"inputs": [...], "outputs": [...]}
        inputs, outputs = tests.get("inputs", tests.get("input")), tests.get("outputs", tests.get("output"))
        if isinstance(inputs, list) and isinstance(outputs, list) and len(inputs) == len(outputs):
            pairs = zip(inputs, outputs, strict=True)
            tests = [{**tests, "input": test_input, "output": output} for test_input, output in pairs]
    items = [*tests] if isinstance(tests, list | tuple) else [tests]
    # Objects with an input and an output: either a function's arguments and result, or stdin and stdout.
    if items and all(isinstance(item, Mapping) for item in items):
        first = items[0]
        if first.get("fn_name") or "functional" in (first.get("testtype"), first.get("type")):
            return _read_call_tests(first.get("fn_name") or _function_name(columns), items)
        stdio_tests = [*map(_read_stdio_test, items)]
        if not any(test.output.strip() for test in stdio_tests):
            raise ValueError("found only empty outputs, which a program that does nothing prints too")
        return stdio_tests
    # Otherwise the tests must be Python code.
    if not (tests and all(isinstance(item, str) for item in items)):
        raise ValueError(f"found {brief(tests, 80)}, {_EXPECTED_LAYOUTS}")
    setup = [_join_lines(parse_nested(columns.get(name)) or "") for name in SETUP_COLUMNS]
    try:
        return _read_test_code("\n".join([*setup, *items]), str(columns.get("entry_point") or ""), helpers)
    except SyntaxError as error:
        line = (error.text or items[0]).strip()
        raise ValueError(f"found {brief(line, 80)} ({error.msg}), {_EXPECTED_LAYOUTS}") from None


def _function_name(columns: Mapping[str, Any]) -> Any:
    """Find the function to call in the other columns; LiveCodeBench has it in ``metadata``."""
    metadata = parse_nested(columns.get("metadata"))
    in_metadata = metadata.get("func_name") if isinstance(metadata, Mapping) else None
    return columns.get("fn_name") or columns.get("entry_point") or in_metadata


def _join_lines(value: Any) -> str:
    return "\n".join(map(str, value)) if isinstance(value, list | tuple) else str(value)


def _read_stdio_test(item: Mapping[str, Any]) -> StdioTest:
    if item.get("input") is None or item.get("output") is None:
        raise ValueError(f"found a test with {', '.join(map(str, item))}, {_EXPECTED_LAYOUTS}")
    return StdioTest(_stream(item["input"], "stdin").replace("\r\n", "\n"), _stream(item["output"], "stdout"))


def _stream(value: Any, key: str) -> str:
    """Return the text of a test's input or output, which may be nested under ``key`` (stdin or stdout)."""
    if isinstance(value, Mapping) and key not in value:
        raise ValueError(f"found {brief(value, 80)} as {key}, expected a text")
    return _join_lines(value[key] if isinstance(value, Mapping) else value)


def _read_call_tests(name: object, items: Sequence[Mapping[str, Any]]) -> Assertions:
    """Turn tests that list the arguments and results of the function ``name``, as in APPS, into assertions."""
    if not (isinstance(name, str) and name.isidentifier()):
        raise ValueError(f"found {brief(name, 80)} as the function to call, expected its name in fn_name")
    if any("input" not in item or "output" not in item for item in items):
        raise ValueError("found a test without input or output, expected both")
    if all(isinstance(item["input"], str) for item in items):  # LiveCodeBench: a line of JSON for each argument
        arguments = [[*map(_parse_json, item["input"].strip().splitlines())] for item in items]
        results = [_parse_json(item["output"]) for item in items]
    else:
        arguments = [item["input"] if isinstance(item["input"], list) else [item["input"]] for item in items]
        results = [item["output"] for item in items]
    # Many APPS tasks store the result 3 as [3]. The function might really return such lists, so accept 3 and [3].
    may_be_wrapped = all(isinstance(result, list) and len(result) == 1 for result in results)
    accepted = [[result[0], result] if may_be_wrapped else [result] for result in results]
    test_labels = [f"test {number} of {len(items)}" for number in range(1, len(items) + 1)]
    arguments = [[*map(_with_integer_keys, call)] for call in arguments]
    cases = [*zip(test_labels, arguments, accepted, strict=True)]
    return _read_test_code(_CALL_TEST_TEMPLATE.format(name=name, cases=cases, tolerance=TOLERANCE), name)


def _with_integer_keys(argument: Any) -> Any:
    """Restore integer keys that JSON turned into strings: ``{"1": "a"}`` becomes ``{1: "a"}``, if all are integers."""
    if isinstance(argument, dict) and all(str(key).removeprefix("-").isdecimal() for key in argument):
        return {int(key): item for key, item in argument.items()}
    return argument


def _parse_json(text: Any) -> Any:
    try:
        return json.loads(text) if isinstance(text, str) else text
    except ValueError:
        raise ValueError(f"found {brief(text, 80)} as an argument or a result, expected JSON") from None


@lru_cache(maxsize=256)
def _read_test_code(code: str, entry_point: str, helpers: str = "") -> Assertions:
    """Read tests as HumanEval, MBPP, Codewars, pytest and unittest write them. Raises SyntaxError or ValueError."""
    # Parse the tests, and empty those that their author has switched off.
    module = _translate_codewars(parse_python(code), undefined=global_names(code)[1])
    body = [statement for node in module.body for statement in _without_main_guard(node)]
    definitions = [node for node in walk_all(body) if isinstance(node, (*FUNCTION_NODES, ast.ClassDef))]
    skipped = [node for node in definitions if is_skipped(node)]
    can_skip = bool(skipped) or may_skip(body)
    if not any(map(has_checks, body)):
        if skipped:
            raise AllSkippedError("found only skipped tests, expected one that runs. Remove a skip")
        raise ValueError(f"found no assertion that can fail in {brief(code.strip(), 80)}")
    for node in skipped:
        node.body, node.decorator_list = [ast.Pass()], []

    # Make them a self-contained script: add the missing calls, the prompt's helper functions and the missing imports.
    body += parse_python(_missing_calls(body, entry_point, can_skip=can_skip)).body
    _refuse_uncalled(body)
    future_imports = [node for node in body if isinstance(node, ast.ImportFrom) and node.module == "__future__"]
    body = [node for node in body if node not in future_imports]
    body = [*_used_helpers(helpers, body, entry_point), *body]
    imports, program_names = _resolve_names(body, entry_point)
    helper_classes = _helper_classes(body, program_names)  # the next steps change the statements in place

    # Close the loopholes by which a wrong program could pass.
    body = with_required_doctests([*_share_helper_classes(body)])
    body = with_reraised_failures(body, can_skip=can_skip)
    if can_skip:
        body = with_skip_tracking(body, program_names, has_skipped=bool(skipped))
    script = unparse([*future_imports, *parse_python(imports).body, *body])
    defined, undefined = global_names(script)
    builtin_names = (undefined & {*vars(builtins)}) - program_names
    return Assertions(script, frozenset(program_names), frozenset(builtin_names), frozenset(defined), helper_classes)


def _without_main_guard(node: ast.stmt) -> list[ast.stmt]:
    """Unwrap ``if __name__ == "__main__"``, and drop the runners of unittest and pytest, which end the process.

    ``from solution import *`` is dropped too, since the tests get the program's names in any case.
    """
    if isinstance(node, ast.If) and ast.unparse(node.test) == "__name__ == '__main__'":
        return [inner for statement in node.body for inner in _without_main_guard(statement)]
    if isinstance(node, ast.Expr | ast.ImportFrom) and _RUNNER_OR_STAR_IMPORT.match(ast.unparse(node)):
        return []
    return [node]


def _used_helpers(helpers: str, body: list[ast.stmt], entry_point: str) -> list[ast.stmt]:
    """Return the prompt's imports and functions, if the tests call one of these functions."""
    statements = parse_python(helpers).body
    functions = [node for node in statements if isinstance(node, FUNCTION_NODES) and node.name != entry_point]
    if not {function.name for function in functions} & variable_names(body):
        return []
    imports = [node for node in statements if isinstance(node, ast.Import | ast.ImportFrom)]
    return [*(node for node in imports if getattr(node, "module", None) != "__future__"), *functions]


def _resolve_names(body: list[ast.stmt], entry_point: str) -> tuple[str, set[str]]:
    """Resolve the tests' undefined names. Return the imports to add, and the names that the program must define.

    ``assert math.isclose(area(1), 3.14)`` gives ``("import math as math\\n", {"area"})``.
    """
    code, nodes = unparse(body), walk_all(body)
    undefined = {name for name in global_names(code)[1] if not name.startswith(("_raft", "__"))}
    calls = [node for node in nodes if isinstance(node, ast.Call)]
    called = {call.func.id for call in calls if isinstance(call.func, ast.Name)}
    attributes = defaultdict[str, set[str]](set)  # {"math": {"pi"}} for math.pi
    for node in nodes:
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
            attributes[node.value.id].add(node.attr)
    # An undefined name is a module if it has a known module's name, is used with a dot, and is not a function.
    known_modules = {*sys.stdlib_module_names, *_MODULE_ALIASES}
    function_names = called | {entry_point}
    modules = {name for name in undefined & known_modules if name in attributes and name not in function_names}
    imports = "".join(_missing_import(name, attributes[name]) for name in sorted(modules))
    names = {name for name in undefined - modules if name == entry_point or not hasattr(builtins, name)}
    if not names and not _IMPORTS_PROGRAM.search(code):
        names = _builtin_under_test(calls, undefined)
    return imports, names


def _builtin_under_test(calls: list[ast.Call], undefined: set[str]) -> set[str]:
    """Guess the function to write if the tests call only built-ins. Return a set of at most one name.

    It is the name that is most often called with plain values: ``sum`` in ``assert abs(sum(1, 2) - 3) < 1e-6``.
    """
    innermost = [call for call in calls if not variable_names([*call.args, *call.keywords])]
    counts = Counter(name for call in innermost for name in variable_names([call.func]) & undefined)
    return {name for name, _ in counts.most_common(1)}


def _missing_import(name: str, used_attributes: set[str]) -> str:
    """Return the code that imports a module which the tests use without importing it."""
    line = f"import {_MODULE_ALIASES.get(name, name)} as {name}"
    # The tests mean the class if they use an attribute that the module lacks, as in datetime.now().
    if name == "datetime" and not all(hasattr(datetime, attribute) for attribute in used_attributes):
        line = "from datetime import datetime"
    if name == "math":  # tests judge with math.isclose, so the program must not replace it
        return f"{line}\n"
    return f"try:\n    {name}\nexcept NameError:\n    {line}\n"  # the program may define the name itself


def _share_helper_classes(body: list[ast.stmt]) -> Iterator[ast.stmt]:
    """Add statements that give the program the tests' helper classes, such as ``ListNode``, unless it has its own."""
    for node in body:
        yield node
        if isinstance(node, ast.ClassDef) and not _has_tests(node):
            # The sandbox defines _raft_share, which sets a global of the program.
            yield from parse_python(f"_raft_share({node.name!r}, {node.name})").body


def _helper_classes(body: list[ast.stmt], program_names: set[str]) -> str:
    """Return code to run before the program: the tests' imports, and helper classes such as ``ListNode``.

    Classes and imports that need the program are omitted. Without a helper class, the result is empty.
    """
    classes = [node for node in body if isinstance(node, ast.ClassDef) and not _has_tests(node)]
    classes = [node for node in classes if not variable_names([node]) & program_names]
    imports = [node for node in body if isinstance(node, ast.Import | ast.ImportFrom)]
    imports = [node for node in imports if "solution" not in ast.unparse(node).split()]
    return unparse([*imports, *classes]) if classes else ""


def _has_tests(node: ast.ClassDef) -> bool:
    return any(map(is_test, ast.walk(node)))


def _reachable(body: list[ast.stmt], start: Iterable[ast.stmt] | None = None) -> list[ast.stmt]:
    """List the statements that run: ``start``, and the top-level functions that it names, directly or indirectly.

    By default, ``start`` is all statements of ``body`` other than function definitions.
    """
    functions = [node for node in body if isinstance(node, FUNCTION_NODES)]
    reached = [node for node in body if node not in functions] if start is None else [*start]
    names = variable_names(reached)
    while callees := [function for function in functions if function.name in names and function not in reached]:
        reached += callees
        names = variable_names(callees)
    return reached


def _num_required_args(function: Function) -> int:
    return len(function.args.args) - len(function.args.defaults)


def _missing_calls(body: list[ast.stmt], entry_point: str, *, can_skip: bool) -> str:
    """Return the code that calls the tests which are defined but never called. Raises ValueError if it cannot.

    That is ``test_add()`` for a test function, ``check(ENTRY_POINT)`` for HumanEval's ``check``, and a call of
    ``_raft_run_class`` for a class of tests.
    """
    reached = _reachable(body)
    uncalled = [node for node in body if isinstance(node, FUNCTION_NODES) and node not in reached]
    classes = [node for node in body if isinstance(node, ast.ClassDef)]
    for name, count in Counter(node.name for node in (*uncalled, *classes)).items():
        if count > 1 and name.lower().startswith(("test", "check")):
            raise ValueError(f"found {count} tests named {name}, of which only the last would run")
    lines = []
    for function in uncalled:
        _refuse_pytest(function, num_arguments=0)
        if function.name == "check" and not entry_point:
            raise ValueError("nothing calls check; add the column entry_point, or a line check(FUNCTION)")
        if is_test(function):
            call = f"check({entry_point})" if function.name == "check" else f"{function.name}()"
            is_async = isinstance(function, ast.AsyncFunctionDef)
            lines.append(f"__import__('asyncio').run({call})" if is_async else call)
    # The classes whose first line has TestCase, as in "class Tests(unittest.TestCase):".
    test_cases = [node for node in classes if "TestCase" in ast.unparse(node).partition(":")[0]]
    if class_names := [*_test_classes(classes)]:
        lines += [_RUN_CLASS, *(f"_raft_run_class({name}, {can_skip})" for name in class_names)]
    elif test_cases:
        raise ValueError(f"{test_cases[0].name} has no method whose name starts with test")
    return "\n".join(lines)


def _test_classes(classes: Iterable[ast.ClassDef], prefix: str = "") -> Iterator[str]:
    """Yield the names of the classes that have or may inherit tests, including nested classes."""
    names: set[str] = set()
    for node in classes:
        methods = [part for part in node.body if isinstance(part, FUNCTION_NODES)]
        defines_tests = any(method.name.startswith(("test", "runTest")) for method in methods)
        if defines_tests and not node.bases:
            for method in methods:
                _refuse_pytest(method, num_arguments=1)
        if defines_tests or names & variable_names(node.bases):
            names.add(node.name)
            yield prefix + node.name
        nested_classes = [part for part in node.body if isinstance(part, ast.ClassDef)]
        yield from _test_classes(nested_classes, f"{prefix}{node.name}.")


def _refuse_pytest(function: Function, num_arguments: int) -> None:
    """Raise ValueError for a test that needs pytest's runner. ``num_arguments`` is 1 for a method, else 0."""
    is_generator = any(isinstance(node, ast.Yield | ast.YieldFrom) for node in _walk_without_nested_functions(function))
    needs_pytest = is_generator or _num_required_args(function) > num_arguments
    if function.name.startswith("setup_") or (function.name.startswith("test") and needs_pytest):
        raise ValueError(f"{function.name} needs pytest to run, expected test functions without arguments or fixtures")


def _walk_without_nested_functions(node: ast.AST) -> Iterator[ast.AST]:
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, FUNCTION_NODES):
            yield child
            yield from _walk_without_nested_functions(child)


def _refuse_uncalled(body: list[ast.stmt]) -> None:
    """Refuse a function with assertions that nothing calls, unless it may be a helper that these tests do not need."""
    reached = _reachable(body)
    other_checks_run = any(map(has_checks, reached))
    uncalled = [node for node in body if isinstance(node, FUNCTION_NODES) and node not in reached]
    for function in reversed(uncalled):
        if not any(map(has_checks, _reachable(body, [function]))):
            continue
        # A spare helper, such as "def assert_close(a, b)", takes arguments, and is not named like a test.
        is_named_like_test = function.name.startswith("check") or "test" in function.name
        is_spare_helper = other_checks_run and _num_required_args(function) and not is_named_like_test
        if not is_spare_helper:
            raise ValueError(f"nothing calls {function.name}, so its tests would not run; add a line that calls it")


def _translate_codewars(module: ast.Module, undefined: Collection[str]) -> ast.Module:
    """Translate Codewars tests to ``assert``, and return other tests unchanged. Raises ValueError if that fails.

    Args:
        undefined: the names that the tests read, but do not define.
    """
    imports = [alias for node in module.body if isinstance(node, ast.Import) for alias in node.names]
    framework_names = {alias.asname or alias.name for alias in imports if alias.name == _CODEWARS_PACKAGE}
    framework_names |= {*_CODEWARS_NAMES} & {*undefined}
    translator = _CodewarsTranslator(framework_names)
    if not any(map(translator.framework_function, ast.walk(module))):
        return module
    nodes = walk_all([translator.visit(module)])
    # In "for test in cases: test.input", the name test is an ordinary variable, and not the framework.
    variables = {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
    variables |= {node.arg for node in nodes if isinstance(node, ast.arg)}
    for node in nodes:  # any remaining use of the framework could not be translated
        if not isinstance(node, ast.Attribute):
            continue
        if translator.framework_function(node) or getattr(node.value, "id", "") in framework_names - variables:
            supported = ", ".join([*_CODEWARS_CHECKS, *_CODEWARS_HEADINGS])
            raise ValueError(
                f"found {node.attr} of Codewars' test framework, expected only statements that call {supported}"
            )
    return ast.fix_missing_locations(module)


class _CodewarsTranslator(ast.NodeTransformer):
    """A rewriter of Codewars checks into ``assert`` statements."""

    def __init__(self, names: Collection[str]) -> None:
        self.names = names  # the names under which the tests refer to the framework

    def framework_function(self, node: ast.AST) -> str:
        """Return the name of the framework function that a node refers to, or "" for any other node."""
        if not (isinstance(node, ast.Attribute) and getattr(node.value, "id", "") in self.names):
            return ""
        is_check = node.attr.startswith(("assert", "expect"))
        return node.attr if is_check or node.attr in (*_CODEWARS_HEADINGS, *_CODEWARS_UNSUPPORTED) else ""

    def visit_Import(self, node: ast.Import) -> ast.stmt:
        node.names = [alias for alias in node.names if alias.name != _CODEWARS_PACKAGE]
        return node if node.names else ast.Pass()

    def visit_ImportFrom(self, node: ast.ImportFrom) -> ast.stmt:
        node.module = "solution" if node.module == "kata" else node.module  # another usual name of the program's file
        return node

    def visit_Expr(self, node: ast.Expr) -> ast.stmt:
        """Translate a statement: ``test.assert_equals(add(1, 2), 3)`` becomes ``assert add(1, 2) == 3``."""
        call = node.value
        if isinstance(call, ast.Tuple) and len([*filter(self.framework_function, ast.walk(call))]) == 1:
            call = call.elts[0]  # the statement is a tuple by mistake: test.expect(ok), "message"
        if not isinstance(call, ast.Call):
            return node
        function = self.framework_function(call.func)
        # Drop a mere title, such as test.describe("Basic"). A second argument could be a function with tests.
        if function in _CODEWARS_HEADINGS and len(call.args) + len(call.keywords) == 1:
            return ast.Pass()
        if function not in _CODEWARS_CHECKS:
            return node
        condition, parameters = _CODEWARS_CHECKS[function]
        arguments = dict(zip(parameters, call.args, strict=False))
        arguments |= {keyword.arg: keyword.value for keyword in call.keywords if keyword.arg}
        texts = {"margin": "1e-9"} | {name: f"({ast.unparse(value)})" for name, value in arguments.items()}
        if not texts.keys() >= {*parameters} or any(isinstance(arg, ast.Starred) for arg in call.args):
            raise ValueError(f"found {ast.unparse(call):.80}, expected the arguments {', '.join(parameters)}")
        return ast.parse(f"assert {condition.format_map(texts)}").body[0]

    def visit_FunctionDef(self, node: ast.FunctionDef) -> list[ast.stmt]:
        """Call a function decorated with ``describe`` or ``it`` immediately, as the framework does."""
        self.generic_visit(node)
        calls = [decorator for decorator in node.decorator_list if isinstance(decorator, ast.Call)]
        headings = [call for call in calls if self.framework_function(call.func) in _CODEWARS_HEADINGS]
        if not headings:
            return [node]
        node.decorator_list = [decorator for decorator in node.decorator_list if decorator not in headings]
        node.name = f"block_in_line_{node.lineno}"  # the names of such functions often repeat
        return [node, *ast.parse(f"{node.name}()").body]
