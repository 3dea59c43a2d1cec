"""Turn the Python code of a task's tests into a script that runs all of them, or refuse it."""

from __future__ import annotations

import ast
import re
import threading
import warnings
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from functools import lru_cache

from raft.core.errors import brief

_PLAIN = "_raft_plain"
_GUARD = f"""def {_PLAIN}(value, depth=2):
    if type(value) in (list, tuple):
        for item in value[:100] if depth else ():
            {_PLAIN}(item, depth - 1)
        return value
    try:
        equals_everything = bool(value == [{_PLAIN}])
    except Exception:
        equals_everything = False
    assert not equals_everything, "a result that equals everything"
    return value
"""
# Whether a class is a TestCase shows only when it exists: its base may be another class of the tests.
_CLASS = """import unittest as _unittest
if issubclass({name}, _unittest.TestCase):
    _result = _unittest.TestResult()
    _unittest.defaultTestLoader.loadTestsFromTestCase({name}).run(_result)
    _failed = _result.failures + _result.errors + ([] if {may_skip} else _result.skipped)
    assert not _failed, _failed and _failed[0][1].strip().split('\\n')[-1]
else:
    for _name in dir({name}):
        if _name.startswith('test'):
            getattr({name}(), _name)()
"""
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
Function = ast.FunctionDef | ast.AsyncFunctionDef
_PARSING = threading.Lock()


@dataclass(frozen=True)
class Assertions:
    """Tests that run in the program's process.

    Attributes:
        code: runs all of them; it refuses a result that claims to equal everything.
        lines: of ``code``, as the user wrote them.
        names: that the tests use and do not define.
    """

    code: str
    lines: tuple[str, ...]
    names: frozenset[str]


def parse(code: str) -> ast.Module:
    """Parse a user's code, without Python's warnings about its style. Raises SyntaxError or ValueError."""
    with _PARSING, warnings.catch_warnings():
        warnings.simplefilter("ignore")
        return ast.parse(code)


@lru_cache(maxsize=256)
def assertions_of(code: str, entry_point: str) -> Assertions:
    """Read tests as HumanEval, MBPP, pytest and unittest write them. Raises SyntaxError or ValueError."""
    body = [inner for node in parse(code).body for inner in _unguarded(node)]
    if not any(map(_asserts, body)):
        raise ValueError(f"found no assertion that can fail in {brief(code.strip(), 80)}")
    body += parse(_calls(body, entry_point, may_skip="skip" in code.lower())).body
    _refuse_uncalled(body)
    future = [node for node in body if isinstance(node, ast.ImportFrom) and node.module == "__future__"]
    tree = ast.Module([node for node in body if node not in future], [])
    start = "".join(ast.unparse(node) + "\n" for node in future) + _GUARD
    lines = (start + ast.unparse(tree)).split("\n")
    names = _names(body) - {getattr(node, "name", "") for node in body}
    for node in [*ast.walk(tree)]:
        if isinstance(node, ast.Compare) and any(isinstance(one, ast.Eq | ast.In) for one in node.ops):
            node.left, *node.comparators = map(_guarded, (node.left, *node.comparators))
        elif isinstance(node, ast.Call) and re.fullmatch(r"assert\w*(Equal|In)", getattr(node.func, "attr", "")):
            node.args = [*map(_guarded, node.args)]
    return Assertions(start + ast.unparse(tree), tuple(lines), frozenset(names))


def _guarded(side: ast.expr) -> ast.expr:
    is_own = isinstance(side, ast.Constant | ast.Starred) or re.search(r"\bANY\b", ast.unparse(side))
    return side if is_own else ast.Call(ast.Name(_PLAIN), [side], [])


def _unguarded(node: ast.stmt) -> list[ast.stmt]:
    """Unwrap ``if __name__ == "__main__"``, and drop the runners of unittest and pytest, which end the process."""
    if isinstance(node, ast.If) and ast.unparse(node.test) == "__name__ == '__main__'":
        return [inner for one in node.body for inner in _unguarded(one)]
    is_runner = isinstance(node, ast.Expr) and re.match(r"((sys\.)?exit\()?(unit|py)test\.main\(", ast.unparse(node))
    return [] if is_runner else [node]


def _asserts(node: ast.AST) -> bool:
    """Whether code has a check that can fail, which ``assert (x == 1, "text")`` is not."""

    def can_fail(one: ast.AST) -> bool:
        if isinstance(one, ast.Assert):
            return not (isinstance(one.test, ast.Tuple) or (isinstance(one.test, ast.Constant) and one.test.value))
        return isinstance(one, ast.Raise) or bool(re.match("assert|raises|fail$", getattr(one, "attr", "")))

    if isinstance(node, ast.Try) and _hides(node):
        return any(map(_asserts, (*node.handlers, *node.orelse, *node.finalbody)))
    return can_fail(node) or any(map(_asserts, ast.iter_child_nodes(node)))


def _hides(node: ast.AST) -> bool:
    return isinstance(node, ast.Try) and any(map(_hides_failures, node.handlers))


def _hides_failures(handler: ast.ExceptHandler) -> bool:
    caught = _names([handler.type]) if handler.type else {"Exception"}
    return bool(caught & {"Exception", "BaseException", "AssertionError"})


def _names(nodes: Iterable[ast.AST]) -> set[str]:
    return {one.id for node in nodes for one in ast.walk(node) if isinstance(one, ast.Name)}


def _reached(body: list[ast.stmt], start: Iterable[ast.stmt] | None = None) -> list[ast.stmt]:
    """List some statements, by default all but the functions, and the functions that they use, also indirectly."""
    reached = (
        [node for node in body if not (isinstance(node, _FUNCTIONS) or _hides(node))] if start is None else [*start]
    )
    names = _names(reached)
    while new := [one for one in body if isinstance(one, _FUNCTIONS) and one.name in names and one not in reached]:
        reached, names = [*reached, *new], _names(new)
    return reached


def _num_required(function: Function) -> int:
    return len(function.args.args) - len(function.args.defaults)


def _calls(body: list[ast.stmt], entry_point: str, *, may_skip: bool) -> str:
    """Write the lines that run the tests which the code only defines."""
    calls, reached = [], _reached(body)
    uncalled = [node for node in body if isinstance(node, _FUNCTIONS) and node not in reached]
    classes = [node for node in body if isinstance(node, ast.ClassDef) and (node.bases or "test" in node.name.lower())]
    for name, count in Counter(node.name for node in (*uncalled, *classes)).items():
        if count > 1 and name.lower().startswith(("test", "check")):
            raise ValueError(f"found {count} tests named {name}, of which only the last would run")
    for function in uncalled:
        _refuse_pytest(function, 0)
        if function.name == "check" and not entry_point:
            raise ValueError("nothing calls check; add the column entry_point, or a line check(FUNCTION)")
        if function.name == "check" or function.name.startswith("test"):
            calls.append(f"{function.name}({entry_point * (function.name == 'check')})\n")
    has_tests = False  # a class may inherit them
    for own in classes:
        methods = [one for one in own.body if isinstance(one, _FUNCTIONS)]
        for method in methods if not own.bases else ():
            _refuse_pytest(method, 1)
        has_tests |= any(method.name.startswith(("test", "runTest")) for method in methods)
        calls += [_CLASS.format(name=own.name, may_skip=may_skip)] * has_tests
    if not has_tests and (case := next((one for one in classes if "TestCase" in ast.unparse(one).split(":")[0]), None)):
        raise ValueError(f"{case.name} has no method whose name starts with test")
    return "".join(calls)


def _refuse_pytest(function: Function, num_arguments: int) -> None:
    is_plain = isinstance(function, ast.FunctionDef) and _num_required(function) <= num_arguments
    is_plain &= not any(isinstance(node, ast.Yield | ast.YieldFrom) for node in ast.walk(function))
    if function.name.startswith("setup_") or (function.name.startswith("test") and not is_plain):
        raise ValueError(f"{function.name} needs pytest to run, expected test functions without arguments or fixtures")


def _refuse_uncalled(body: list[ast.stmt]) -> None:
    """Refuse a function with assertions that nothing calls, unless it may be a helper that these tests do not need."""
    reached = _reached(body)
    has_others = any(map(_asserts, reached))
    for node in reversed(body):
        if isinstance(node, _FUNCTIONS) and node not in reached and any(map(_asserts, _reached(body, [node]))):
            is_helper = has_others and _num_required(node) and not re.search("^check|test", node.name)
            if not is_helper:
                raise ValueError(f"nothing calls {node.name}, so its tests would not run; add a line that calls it")
