"""Read the tests of a programming task, in the layouts of public data sets."""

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
    FUNCTIONS,
    Function,
    has_checks,
    is_skipped,
    is_test,
    may_skip,
    with_evidence,
    with_own_skips,
    with_required_doctests,
)
from raft.rewards.code.programs import global_names, parse_python

SETUP_COLUMNS = ("test_imports", "test_setup_code")  # of MBPP
NAME_COLUMNS = ("entry_point", "fn_name", "metadata")  # may name the function to call
TOLERANCE = 1e-6  # for comparing printed decimal numbers
EXPECTED = 'expected Python code with assertions, a list of such texts, or a list of {"input": ..., "output": ...}'


@dataclass(frozen=True)
class StdioTest:
    """The input of a program, and the output that it must print."""

    input: str
    output: str

    def accepts(self, printed: str) -> bool:
        """Compare the printed and the expected output word by word, ignoring empty lines at either end."""
        actual, expected = ([line.split() for line in text.strip().split("\n")] for text in (printed, self.output))
        if [*map(len, actual)] != [*map(len, expected)]:
            return False
        return all(map(_same_word, printed.split(), self.output.split(), strict=True))


def _same_word(actual: str, expected: str) -> bool:
    if actual != expected and re.fullmatch(r"-?(\d*\.\d+([eE][+-]?\d+)?|\d+[eE]-\d+)", expected):
        with suppress(ValueError):
            return math.isclose(float(actual), float(expected), abs_tol=TOLERANCE)
    return actual == expected


def read_tests(value: Any, columns: Mapping[str, Any], helpers: str = "") -> Assertions | list[StdioTest]:
    """Read a prompt's tests, given its other columns. Raises ValueError, also for tests that would not run.

    Args:
        helpers: see :func:`raft.rewards.code.tests.assertions_of`.
    """
    value = parse_nested(value)
    if isinstance(value, Mapping) and "test_cases" in value:
        return read_tests(value["test_cases"], columns, helpers)
    if isinstance(value, Mapping):
        inputs, outputs = (value.get(f"{name}s", value.get(name)) for name in ("input", "output"))
        if isinstance(inputs, list) and isinstance(outputs, list) and len(inputs) == len(outputs):
            value = [
                {**value, "input": test_input, "output": test_output}
                for test_input, test_output in zip(inputs, outputs, strict=True)
            ]
    items = [*value] if isinstance(value, list | tuple) else [value]
    if items and all(isinstance(item, Mapping) for item in items):
        first = items[0]
        if first.get("fn_name") or "functional" in (first.get("testtype"), first.get("type")):
            return assertions_of_calls(first.get("fn_name") or _function_name(columns), items, TOLERANCE)
        cases = [*map(_case, items)]
        if not any(case.output.strip() for case in cases):
            raise ValueError("found only empty outputs, which a program that does nothing prints too")
        return cases
    if not (value and all(isinstance(item, str) for item in items)):
        raise ValueError(f"found {brief(value, 80)}, {EXPECTED}")
    setup = [_text(parse_nested(columns.get(name)) or "") for name in SETUP_COLUMNS]
    try:
        return assertions_of("\n".join([*setup, *items]), str(columns.get("entry_point") or ""), helpers)
    except SyntaxError as error:
        raise ValueError(f"found {brief((error.text or items[0]).strip(), 80)} ({error.msg}), {EXPECTED}") from None


def _function_name(columns: Mapping[str, Any]) -> Any:
    """Find the function to call in the other columns; LiveCodeBench has it in ``metadata``."""
    metadata = parse_nested(columns.get("metadata"))
    in_metadata = metadata.get("func_name") if isinstance(metadata, Mapping) else None
    return columns.get("fn_name") or columns.get("entry_point") or in_metadata


def _text(value: Any) -> str:
    return "\n".join(map(str, value)) if isinstance(value, list | tuple) else str(value)


def _case(item: Mapping[str, Any]) -> StdioTest:
    if item.get("input") is None or item.get("output") is None:
        raise ValueError(f"found a test with {', '.join(map(str, item))}, {EXPECTED}")
    stdin, stdout = (_stream(item[name], key) for name, key in (("input", "stdin"), ("output", "stdout")))
    return StdioTest(stdin.replace("\r\n", "\n"), stdout)


def _stream(value: Any, key: str) -> str:
    """Return the text of a test's input or output, which may be nested under ``key`` (stdin or stdout)."""
    if isinstance(value, Mapping) and key not in value:
        raise ValueError(f"found {brief(value, 80)} as {key}, expected a text")
    return _text(value[key] if isinstance(value, Mapping) else value)


# ----------------------------------------------------------------------------------------------------------------------
# Turn tests that list the arguments and results of a function, as in APPS and TACO, into assertions.

_PLATFORM_NAMES = {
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
    *(f"import {module}" for module in _PLATFORM_NAMES),
    *(f"from {module} import {name}" for module, names in _PLATFORM_NAMES.items() for name in names.split()),
)
"""Imports that LeetCode provides to every program, so its starter code and solutions omit them."""

# The expected results were stored as JSON, which has no tuples and only string keys.
_CALL_TEST_TEMPLATE = """def _raft_same(result, expected):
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


def assertions_of_calls(name: object, items: Sequence[Mapping[str, Any]], tolerance: float) -> Assertions:
    """Write the tests of a function, or of a method of ``Solution``; raise ValueError if they cannot be read."""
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
    # Many APPS tasks wrap each result in a one-item list. The function might really return such lists, so accept both.
    may_be_wrapped = all(isinstance(result, list) and len(result) == 1 for result in results)
    accepted = [[result[0], result] if may_be_wrapped else [result] for result in results]
    test_labels = [f"test {number} of {len(items)}" for number in range(1, len(items) + 1)]
    cases = [*zip(test_labels, map(_with_number_keys, arguments), accepted, strict=True)]
    code = "inf, nan = float('inf'), float('nan')\n" + _CALL_TEST_TEMPLATE.format(
        name=name, cases=cases, tolerance=tolerance
    )
    return assertions_of(code, name)


def _parse_json(text: Any) -> Any:
    try:
        return json.loads(text) if isinstance(text, str) else text
    except ValueError:
        raise ValueError(f"found {brief(text, 80)} as an argument or a result, expected JSON") from None


def _with_number_keys(arguments: list[Any]) -> list[Any]:
    """Restore integer dictionary keys, which JSON turned into strings, if all keys of a dictionary are integers."""

    def restored(value: Any) -> Any:
        if isinstance(value, dict) and all(str(key).removeprefix("-").isdecimal() for key in value):
            return {int(key): item for key, item in value.items()}
        return value

    return [*map(restored, arguments)]


# Only at run time is it known whether a class is a TestCase, since its base may be another class in the tests.
_RUN_CLASS = """def _raft_run_class(case, may_skip):
    import unittest
    if may_skip and getattr(case, '__unittest_skip__', False):
        return _raft_skips.append(case)
    def awaiting(test):
        def _raft_call(self):
            result = test(self)
            if hasattr(result, '__await__'):
                import asyncio
                asyncio.run(result)
        _raft_call.__dict__.update(test.__dict__)
        return _raft_call
    names = [name for name in dir(case) if name.startswith('test') and callable(getattr(case, name))]
    if not issubclass(case, unittest.TestCase):
        for name in () if case.__subclasses__() else names:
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
        lines = [line for line in text.split('\\n') if line[:1].strip() and not line.startswith('Traceback')]
        _raft_text = ''.join(lines[:1]).replace('AssertionError: ', '', 1) + ', in ' + str(test).split(' ')[0]
        raise AssertionError(_raft_text)
"""
_MODULE_ALIASES = {"np": "numpy", "pd": "pandas"}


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
    builtin_names: frozenset[str] = frozenset()
    defined: frozenset[str] = frozenset()
    helper_classes: str = ""


@lru_cache(maxsize=256)
def assertions_of(code: str, entry_point: str, helpers: str = "") -> Assertions:
    """Read tests as HumanEval, MBPP, Codewars, pytest and unittest write them. Raises SyntaxError or ValueError.

    Args:
        helpers: the prompt's code before the function to write. If the tests call a function defined there, they get
            the prompt's version, not the program's.
    """
    module = with_plain_assertions(parse_python(code), undefined=global_names(code)[1])
    body = [inner for node in module.body for inner in _without_main_guard(node)]
    has_skipped = any(is_skipped(part) for node in body for part in ast.walk(node))
    can_skip = has_skipped or may_skip(body)
    if not any(map(has_checks, body)):
        if has_skipped:
            raise AllSkippedError("found only skipped tests, expected one that runs. Remove a skip")
        raise ValueError(f"found no assertion that can fail in {brief(code.strip(), 80)}")
    for node in body:
        _WithoutSkipped().visit(node)
    body += parse_python(_calls(body, entry_point, can_skip=can_skip)).body
    _refuse_uncalled(body)
    future = [node for node in body if isinstance(node, ast.ImportFrom) and node.module == "__future__"]
    body = [node for node in body if node not in future]
    body = [*_used_helpers(helpers, body, entry_point), *body]
    imports, names = _resolve_names(body, entry_point)
    helper_classes = _helper_classes(body, names)  # the next steps change the statements in place
    checks = with_evidence(with_required_doctests([*_share_helper_classes(body)]), may_skip=can_skip)
    if can_skip:
        checks = with_own_skips(checks, names, has_skipped=has_skipped)
    statements = [*future, *parse_python(imports).body, *checks]
    code = ast.unparse(ast.Module(statements, []))
    defined, undefined = global_names(code)
    builtin_names = undefined & {*vars(builtins)} - names
    return Assertions(code, frozenset(names), frozenset(builtin_names), frozenset(defined), helper_classes)


def _without_main_guard(node: ast.stmt) -> list[ast.stmt]:
    """Unwrap ``if __name__ == "__main__"``, and drop the runners of unittest and pytest, which end the process.

    ``from solution import *`` is dropped too, since the tests get the program's names in any case.
    """
    if isinstance(node, ast.If) and ast.unparse(node.test) == "__name__ == '__main__'":
        return [inner for statement in node.body for inner in _without_main_guard(statement)]
    if isinstance(node, ast.Expr | ast.ImportFrom):
        is_dropped = re.match(r"((sys\.)?exit\()?(unit|py)test\.main\(|from solution import \*", ast.unparse(node))
        return [] if is_dropped else [node]
    return [node]


class _WithoutSkipped(ast.NodeTransformer):
    """Empties the tests that their author has switched off."""

    def visit(self, node: ast.AST) -> ast.AST:
        if is_skipped(node) and isinstance(node, (*FUNCTIONS, ast.ClassDef)):
            node.body, node.decorator_list = [ast.Pass()], []
        return self.generic_visit(node)


def _names(nodes: Iterable[ast.AST]) -> set[str]:
    return {part.id for node in nodes for part in ast.walk(node) if isinstance(part, ast.Name)}


def _used_helpers(helpers: str, body: list[ast.stmt], entry_point: str) -> list[ast.stmt]:
    """Return the prompt's imports and functions, if the tests call one of these functions."""
    statements = parse_python(helpers).body
    functions = [node for node in statements if isinstance(node, FUNCTIONS) and node.name != entry_point]
    if not {function.name for function in functions} & _names(body):
        return []
    imports = [node for node in statements if isinstance(node, ast.Import | ast.ImportFrom)]
    return [*(node for node in imports if getattr(node, "module", None) != "__future__"), *functions]


def _resolve_names(body: list[ast.stmt], entry_point: str) -> tuple[str, set[str]]:
    """Resolve the tests' undefined names. Return the imports to add, and the names that the program must define.

    The tests may use a module such as ``math`` without importing it, unless the program defines that name itself.
    """
    code = ast.unparse(ast.Module(body, []))
    undefined = {name for name in global_names(code)[1] if not name.startswith(("_raft", "__"))}
    parts = [part for node in body for part in ast.walk(node)]
    calls = [part for part in parts if isinstance(part, ast.Call)]
    attributes = defaultdict[str, set[str]](set)
    for part in parts:
        if isinstance(part, ast.Attribute) and isinstance(part.value, ast.Name):
            attributes[part.value.id].add(part.attr)
    called = {call.func.id for call in calls if isinstance(call.func, ast.Name)}
    modules = (undefined & attributes.keys() & {*sys.stdlib_module_names, *_MODULE_ALIASES}) - called - {entry_point}
    imports = ""
    for name in sorted(modules):
        line = f"import {_MODULE_ALIASES.get(name, name)} as {name}"
        if name == "datetime" and not all(hasattr(datetime, attribute) for attribute in attributes[name]):
            line = "from datetime import datetime"
        imports += f"{line}\n" if name == "math" else f"try:\n    {name}\nexcept NameError:\n    {line}\n"
    names = {name for name in undefined - modules if name == entry_point or not hasattr(builtins, name)}
    if not names and not re.search(r"^\s*(from|import) solution\b", code, re.MULTILINE):
        # The function to write shadows a built-in, such as sum in: assert abs(sum(1, 2) - 3) < 1e-6.
        innermost = [call for call in calls if not _names([*call.args, *call.keywords])]
        counts = Counter(name for call in innermost for name in _names([call.func]) & undefined)
        names = {name for name, _ in counts.most_common(1)}
    return imports, names


def _share_helper_classes(body: list[ast.stmt]) -> Iterator[ast.stmt]:
    """Add statements that give the program the tests' helper classes, such as ``ListNode``, unless it has its own."""
    for node in body:
        yield node
        if isinstance(node, ast.ClassDef) and not _has_tests(node):
            yield from parse_python(f"_raft_share({node.name!r}, {node.name})").body


def _helper_classes(body: list[ast.stmt], names_of_program: set[str]) -> str:
    """Return the imports and helper classes of the tests that can be defined before the program is."""
    classes = [node for node in body if isinstance(node, ast.ClassDef) and not _has_tests(node)]
    classes = [node for node in classes if not _names([node]) & names_of_program]
    imports = [node for node in body if isinstance(node, ast.Import | ast.ImportFrom)]
    imports = [node for node in imports if "solution" not in ast.unparse(node).split()]
    return ast.unparse(ast.Module([*imports, *classes], [])) if classes else ""


def _has_tests(node: ast.ClassDef) -> bool:
    return any(map(is_test, ast.walk(node)))


def _reachable(body: list[ast.stmt], start: Iterable[ast.stmt] | None = None) -> list[ast.stmt]:
    """List ``start`` (default: all statements but function definitions) and the functions reachable from there."""
    reached = [node for node in body if not isinstance(node, FUNCTIONS)] if start is None else [*start]
    names = _names(reached)
    while callees := [
        node for node in body if isinstance(node, FUNCTIONS) and node.name in names and node not in reached
    ]:
        reached, names = [*reached, *callees], _names(callees)
    return reached


def _num_required_args(function: Function) -> int:
    return len(function.args.args) - len(function.args.defaults)


def _calls(body: list[ast.stmt], entry_point: str, *, can_skip: bool) -> str:
    """Return the code that calls the tests which are defined but never called."""
    reached = _reachable(body)
    uncalled = [node for node in body if isinstance(node, FUNCTIONS) and node not in reached]
    classes = [node for node in body if isinstance(node, ast.ClassDef)]
    for name, count in Counter(node.name for node in (*uncalled, *classes)).items():
        if count > 1 and name.lower().startswith(("test", "check")):
            raise ValueError(f"found {count} tests named {name}, of which only the last would run")
    lines = []
    for function in uncalled:
        _refuse_pytest(function, 0)
        if function.name == "check" and not entry_point:
            raise ValueError("nothing calls check; add the column entry_point, or a line check(FUNCTION)")
        if is_test(function):
            call = f"{function.name}({entry_point if function.name == 'check' else ''})"
            is_async = isinstance(function, ast.AsyncFunctionDef)
            lines.append(f"__import__('asyncio').run({call})" if is_async else call)
    class_names = [*_test_classes(classes)]
    if class_names:
        lines += [_RUN_CLASS, *(f"_raft_run_class({name}, {can_skip})" for name in class_names)]
    elif class_without_tests := next((node for node in classes if "TestCase" in ast.unparse(node).split(":")[0]), None):
        raise ValueError(f"{class_without_tests.name} has no method whose name starts with test")
    return "\n".join(lines)


def _test_classes(classes: Iterable[ast.ClassDef], prefix: str = "") -> Iterator[str]:
    """Yield the names of the classes that have or may inherit tests, including nested classes."""
    names: set[str] = set()
    for node in classes:
        methods = [part for part in node.body if isinstance(part, FUNCTIONS)]
        defines_tests = any(method.name.startswith(("test", "runTest")) for method in methods)
        if defines_tests and not node.bases:
            for method in methods:
                _refuse_pytest(method, 1)
        if defines_tests or names & _names(node.bases):
            names.add(node.name)
            yield prefix + node.name
        nested_classes = [part for part in node.body if isinstance(part, ast.ClassDef)]
        yield from _test_classes(nested_classes, f"{prefix}{node.name}.")


def _refuse_pytest(function: Function, num_arguments: int) -> None:
    """Raise ValueError for a test that needs pytest's runner. ``num_arguments`` is 1 for a method, else 0."""
    is_generator = any(isinstance(node, ast.Yield | ast.YieldFrom) for node in _own_nodes(function))
    needs_pytest = is_generator or _num_required_args(function) > num_arguments
    if function.name.startswith("setup_") or (function.name.startswith("test") and needs_pytest):
        raise ValueError(f"{function.name} needs pytest to run, expected test functions without arguments or fixtures")


def _own_nodes(node: ast.AST) -> Iterator[ast.AST]:
    """Walk the nodes of a function, skipping nested functions."""
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, FUNCTIONS):
            yield child
            yield from _own_nodes(child)


def _refuse_uncalled(body: list[ast.stmt]) -> None:
    """Refuse a function with assertions that nothing calls, unless it may be a helper that these tests do not need."""
    reached = _reachable(body)
    other_checks_run = any(map(has_checks, reached))
    for node in reversed(body):
        if isinstance(node, FUNCTIONS) and node not in reached and any(map(has_checks, _reachable(body, [node]))):
            is_helper = other_checks_run and _num_required_args(node) and not re.search("^check|test", node.name)
            if not is_helper:
                raise ValueError(f"nothing calls {node.name}, so its tests would not run; add a line that calls it")


# ----------------------------------------------------------------------------------------------------------------------
# Translate tests written for the Codewars framework, which Edabit also uses, into plain assertions.

PACKAGE = "codewars_test"
_FRAMEWORK_NAMES = ("Test", "test")  # both sites predefine these names
_CHECKS = {
    "assert_equals": ("{actual} == {expected}", ("actual", "expected")),
    "assert_not_equals": ("{actual} != {expected}", ("actual", "expected")),
    "expect": ("{passed}", ("passed",)),
    "assert_approx_equals": (
        "abs({actual} - {expected}) < {margin} * max(abs({expected}), 1)",
        ("actual", "expected", "margin"),
    ),
}
"""The condition of each check, and the names of the arguments that it needs. A further argument is a message."""
_DEFAULTS = {"margin": "1e-9"}
_HEADINGS = ("describe", "it")
_UNSUPPORTED_CALLS = ("fail", "pass_", "timeout")


def with_plain_assertions(module: ast.Module, undefined: Collection[str]) -> ast.Module:
    """Translate Codewars tests, and return other tests unchanged. Raises ValueError for unsupported features.

    Args:
        undefined: the names that the tests read, but do not define.
    """
    imports = [alias for node in module.body if isinstance(node, ast.Import) for alias in node.names]
    names = {alias.asname or alias.name for alias in imports if alias.name == PACKAGE}
    translator = _Translator(names | ({*_FRAMEWORK_NAMES} & {*undefined}))
    if not any(translator.mentioned(node) for node in ast.walk(module)):
        return module
    translator.visit(module)
    local_names = {
        node.id for node in ast.walk(module) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)
    }
    local_names |= {node.arg for node in ast.walk(module) if isinstance(node, ast.arg)}
    for node in ast.walk(module):
        if not isinstance(node, ast.Attribute):
            continue
        if not (translator.mentioned(node) or getattr(node.value, "id", "") in {*translator.names} - local_names):
            continue
        supported = ", ".join([*_CHECKS, *_HEADINGS])
        raise ValueError(
            f"found {node.attr} of Codewars' test framework, expected only statements that call {supported}"
        )
    return ast.fix_missing_locations(module)


class _Translator(ast.NodeTransformer):
    """A rewriter of Codewars checks into ``assert`` statements."""

    def __init__(self, names: Collection[str]) -> None:
        self.names = names  # the names under which the tests refer to the framework

    def mentioned(self, node: ast.AST) -> str:
        """Return the name of the framework function that a node refers to, or "" for any other node."""
        if not (isinstance(node, ast.Attribute) and getattr(node.value, "id", "") in self.names):
            return ""
        return (
            node.attr
            if node.attr.startswith(("assert", "expect")) or node.attr in (*_HEADINGS, *_UNSUPPORTED_CALLS)
            else ""
        )

    def member(self, node: ast.AST) -> str:
        """Return the name of the framework's function that a node calls; empty if it calls none."""
        return self.mentioned(node.func) if isinstance(node, ast.Call) else ""

    def visit_Import(self, node: ast.Import) -> ast.stmt:
        node.names = [alias for alias in node.names if alias.name != PACKAGE]
        return node if node.names else ast.Pass()

    def visit_ImportFrom(self, node: ast.ImportFrom) -> ast.stmt:
        node.module = "solution" if node.module == "kata" else node.module  # another usual name of the program's file
        return node

    def visit_Expr(self, node: ast.Expr) -> ast.stmt:
        call = node.value
        if isinstance(call, ast.Tuple) and call.elts:  # a comma or a message after the bracket
            has_one_check = sum(bool(self.mentioned(part)) for part in ast.walk(call)) == 1
            call = call.elts[0] if has_one_check else call
        member = self.member(call)
        if not isinstance(call, ast.Call):
            return node
        if member in _HEADINGS and len(call.args) + len(call.keywords) == 1:  # a second argument would hold tests
            return ast.Pass()
        if member not in _CHECKS:
            return node
        condition, parameters = _CHECKS[member]
        arguments = dict(zip(parameters, call.args, strict=False)) | {
            arg.arg: arg.value for arg in call.keywords if arg.arg
        }
        texts = _DEFAULTS | {name: f"({ast.unparse(value)})" for name, value in arguments.items()}
        if not texts.keys() >= {*parameters} or any(isinstance(arg, ast.Starred) for arg in call.args):
            raise ValueError(f"found {ast.unparse(call):.80}, expected the arguments {', '.join(parameters)}")
        return ast.parse(f"assert {condition.format_map(texts)}").body[0]

    def visit_FunctionDef(self, node: ast.FunctionDef) -> list[ast.stmt]:
        """Call a function decorated with ``describe`` or ``it`` immediately, as the framework does."""
        self.generic_visit(node)
        kept_decorators = [decorator for decorator in node.decorator_list if self.member(decorator) not in _HEADINGS]
        if kept_decorators == node.decorator_list:
            return [node]
        node.decorator_list, node.name = kept_decorators, f"block_in_line_{node.lineno}"  # their names often repeat
        return [node, *ast.parse(f"{node.name}()").body]
