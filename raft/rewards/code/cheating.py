"""Rewrite a task's tests so that a wrong *program*, the code in the model's response, cannot pass them by a loophole.

- ``with_reraised_failures``: some tests catch a failed check and only print it.
- ``with_skip_tracking``: a test may skip because of the platform, but also because the program lacks a function.
- ``with_required_doctests``: a program without examples passes all of its doctests.
- ``with_equality_guard``: an object whose ``__eq__`` always returns True passes every comparison.

A *check* is an ``assert`` or a call such as ``self.assertEqual``. The strings of code in this module run in the
sandbox. Their global names start with ``_raft``, so that they never collide with those of the program or the tests.

The tests import the program as ``solution``. The file starts with the code that is injected into the tests; the
functions that inject it follow, in the order of the list above. They change the syntax tree in place.
"""

import ast
import re
from collections.abc import Collection, Iterable
from functools import lru_cache

from raft.rewards.code.programs import global_names, parse_python, unparse, variable_names, walk_all, words_in

FUNCTION_NODES = (ast.FunctionDef, ast.AsyncFunctionDef)
Function = ast.FunctionDef | ast.AsyncFunctionDef
_PASSIVE_STATEMENTS = (ast.Expr, ast.Pass, ast.Continue, ast.AugAssign)  # such as print(error) or failed += 1
# A failure that the tests would swallow is recorded by this wrapper, whose "pass" stands for the wrapped statements.
_RECORD = "try:\n pass\nexcept {caught} as _raft_error:\n _raft_failures.append(_raft_error)\n raise"
_RERAISE = "for _raft_error in _raft_failures:\n raise _raft_error"
_RERAISE_UNLESS_SKIP = "for _raft_error in _raft_failures:\n if _raft_error not in _raft_skips:\n  raise _raft_error"
_CHECK_FUNCTION = re.compile("assert|raises$|fail$")  # "assertEqual", the "raises" of pytest.raises
_ADDED_STATEMENT = re.compile("(def |for )?_raft")  # code that the user did not write: "def _raft_run_class"


ALL_SKIPPED = "assert _raft_Watch.has_passed or not _raft_skips"
"""The line that fails if tests were skipped and none has passed."""
# Tests that may skip are *watched*: they run inside blocks such as ``with _raft_Watch("uses", "checks")``. A block
# records where a skip came from, and whether a check passed after the program was used. _raft_verdict() runs last, and
# fails if the program caused a skip, or if there were skips and no check passed. The arguments describe the block:
#   uses       it uses the program
#   checks     it has a check
#   asks       it runs under a condition such as hasattr(solution, "add"), so a skip in it is the program's fault
#   runs_test  it calls a test function, so a skip ends only that test
#   ends       a skip in it ends all tests
_WATCH = f"""import sys as _raft_sys, unittest as _raft_unittest
def _raft_is_caused_by_program(error):
    # The program is at fault if the skip, or an error that led to the skip, arose in the program or is about it.
    frames, file, owner = error.__traceback__, '', getattr(error, 'obj', None)
    while frames:
        code, frames = frames.tb_frame.f_code, frames.tb_next
        if code.co_filename in ('<program>', '<tests>') and not code.co_name.startswith('_raft'):
            file = code.co_filename
    homes = [getattr(error, 'name', ''), getattr(owner, '__name__', ''), getattr(owner, '__module__', '')]
    is_missing = 'solution' in homes and not isinstance(owner, _raft_unittest.TestCase)
    is_caused = file == '<program>' or is_missing or isinstance(error, (AssertionError, NameError, TypeError))
    return is_caused or error.__context__ and _raft_is_caused_by_program(error.__context__)
class _raft_Watch:
    # Shared by all blocks: whether the program was used, whether a check passed since, and the skips that it caused.
    is_used, has_passed, caused = False, False, []
    def __init__(self, *roles):
        self.roles = roles
    def __enter__(self):
        self.num_skips = len(_raft_skips)
    def __exit__(self, kind, error, frames):
        if not kind:
            _raft_Watch.is_used |= 'uses' in self.roles
            _raft_Watch.has_passed |= self.is_used and 'checks' in self.roles and self.num_skips == len(_raft_skips)
        elif isinstance(error, _raft_unittest.SkipTest):
            _raft_skips.append(error)
            if 'asks' in self.roles or _raft_is_caused_by_program(error):
                self.caused.append(f'skipped because of the program: {{error}}, in {{frames.tb_frame.f_code.co_name}}')
            if 'ends' in self.roles:
                _raft_Watch.has_passed = False
                _raft_verdict()
            return 'runs_test' in self.roles  # True swallows the skip, so that the next test runs
def _raft_verdict():
    # _raft_looked_up has the names that the tests fetch from the program with globals().get(NAME).
    for name in _raft_looked_up if _raft_skips else ():
        assert hasattr(_raft_sys.modules['solution'], name), f'skipped because the program lacks {{name}}'
    assert not _raft_Watch.caused, _raft_Watch.caused[0]
    {ALL_SKIPPED}
"""
# Make pytest's skips raise unittest's SkipTest, since the tests run without pytest's runner.
_PYTEST_AS_UNITTEST = """from contextlib import suppress as _raft_suppress
def _raft_skip(reason='', *others, **options):
    raise _raft_unittest.SkipTest(reason)
def _raft_skip_if(condition=True, *others, **options):
    with _raft_suppress(Exception):  # it may be a value already, or a reason
        condition = eval(condition, {**_raft_sys.modules, **globals()})
    return _raft_unittest.skipIf(condition, '')
def _raft_import(*arguments, **options):
    with _raft_suppress(_raft_skipped):
        return _raft_import_or_skip(*arguments, **options)
    _raft_skip()
with _raft_suppress(ImportError):
    import pytest as _raft_pytest
    _raft_import_or_skip, _raft_skipped = _raft_pytest.importorskip, _raft_pytest.skip.Exception
    _raft_pytest.importorskip, _raft_skip.Exception = _raft_import, _raft_unittest.SkipTest
    _raft_pytest.skip = _raft_pytest.xfail = _raft_skip
    _raft_pytest.mark.skipif = _raft_pytest.mark.xfail = _raft_skip_if
    _raft_pytest.mark.skip = lambda reason='': _raft_unittest.skip(reason)
"""
# Replaces a call of doctest.testmod, which it gets as ``run``.
_REQUIRE_DOCTEST = """def _raft_attempted(run, *arguments, **options):
    results = run(*arguments, **options)
    assert results.attempted > getattr(results, 'skipped', 0), 'no doctest ran'
    return results
"""
_DOCTESTS = {"testmod", "testfile"}  # the functions that run doctests
# "test_add", "setUp". Other functions are watched only if they use the program or skip, so that they run at full speed.
_TEST_OR_FIXTURE = re.compile("test|check$|runTest|setUp|tearDown|_raft_call")
_SKIPS = {"skip", "skipTest", "SkipTest", "skipIf", "skipUnless", "skipif", "xfail", "importorskip", "expectedFailure"}
# A check of these is about the test runner or Python, and not about the program.
_RUNNER_NAMES = {"wasSuccessful", "testsRun", "version_info", "SkipTest"}
# The tests import the program as solution, or reach it in one of these other ways.
_WAYS_TO_PROGRAM = {"solution", "__main__", "globals", "eval", "exec", "doctest"}
_LOOKUP_FUNCTIONS = {"hasattr", "getattr", "globals", "locals", "vars", "dir"}
_UNWATCHED = (*FUNCTION_NODES, ast.ClassDef, ast.Import, ast.ImportFrom)  # statements that only define names
_COMPARISON_METHOD = re.compile(r"\b(__(eq|ne|lt|le|gt|ge|sub|rsub)__|ANY)\b")  # "__eq__", "mock.ANY"
# Before the tests compare a value, _raft_guarded compares it with an object of an unknown class. An honest class then
# returns False or raises. To keep large tests fast, it inspects only 200 items, and only 20 times for each comparison
# in the source. _raft_wildcards names the tests' own classes, which may equal everything. The code must also run in
# Monty, a sandbox with a subset of Python.
_GUARD = """class _raft_Unknown:
    def __init__(self):
        self._raft_mark = 0
_raft_uses = {}
_raft_comparisons = [
    lambda a, b: a == b,
    lambda a, b: (a != b) is False and (a == b) is False,
    lambda a, b: (a < b) is True and (a > b) is True,
    lambda a, b: (a <= b) is True and (a >= b) is True,
    lambda a, b: type(a - b) in (int, float),
    lambda a, b: type(b - a) in (int, float),
]
def _raft_equals_everything(value):
    for comparison in _raft_comparisons:
        try:
            answer = comparison(value, _raft_Unknown())
        except Exception:
            continue
        if answer is value or (type(answer) in (bool, int) and answer):
            return True
    return False
def _raft_guarded(value, place):
    _raft_uses[place] = _raft_uses.get(place, 0) + 1
    parts = [value] if _raft_uses[place] <= 20 else []
    for _ in range(200):
        if not parts:
            break
        part = parts.pop(0)
        if type(part) not in (bool, int, float, str, bytes, list, tuple, set, frozenset, dict):
            is_wildcard = type(part).__name__ in _raft_wildcards
            assert is_wildcard or not _raft_equals_everything(part), 'a result that equals everything'
        if type(part) in (list, tuple, set, frozenset, dict):
            parts += list(part.values() if type(part) is dict else part)[:50]
    return value
"""
GUARD_LINES = _GUARD.count("\n") + 1  # the extra line defines _raft_wildcards
GUARD_BUILTINS = frozenset(global_names(_GUARD)[1])  # the names that the guard reads, but does not define


def with_reraised_failures(body: list[ast.stmt], *, can_skip: bool) -> list[ast.stmt]:
    """Make tests record the failures that they catch and only report, and raise the first one at their end.

    For example, any program would otherwise pass these tests::

        try:
            assert add(1, 2) == 3
        except AssertionError:
            print("failed")

    Args:
        can_skip: whether the tests will list their skips in ``_raft_skips``, which are judged separately.
    """
    nodes = walk_all(body)
    checked_names = variable_names(filter(_is_check, nodes))
    try_blocks = [node for node in nodes if isinstance(node, ast.Try) and _only_reports(node, checked_names)]
    if not try_blocks:
        return body
    checking_functions = [node for node in body if isinstance(node, FUNCTION_NODES) and has_checks(node)]
    # A check is *ordinary* if nothing swallows its failure: it is outside try_blocks and the helpers they may call.
    helpers = [function for function in checking_functions if not is_test(function)]
    maybe_caught = {*walk_all([*try_blocks, *helpers])}
    has_ordinary_checks = any(_is_check(node) for node in nodes if node not in maybe_caught)

    for block in try_blocks:
        _record_in_try(block, {function.name for function in checking_functions}, has_ordinary_checks)
    for test in filter(is_test, checking_functions):  # a block may call it as in "for test in TESTS: try: test()"
        test.body = [_record_failures(test.body, "Exception")]
    reraise = _RERAISE_UNLESS_SKIP if can_skip else _RERAISE
    return [*ast.parse("_raft_failures = []").body, *body, *ast.parse(reraise).body]


def _record_in_try(block: ast.Try, checking_functions: Collection[str], has_ordinary_checks: bool) -> None:
    """Make a ``try`` that would swallow failures record them first."""
    # In "try: f(-1); assert False", f is meant to raise. Record only the failure of "assert False".
    if any(map(_always_fails, block.body)):
        block.body = [
            _record_failures([node], "AssertionError") if _always_fails(node) else node for node in block.body
        ]
        return
    if not _checks_results([*block.body, *block.orelse], checking_functions):  # such as "try: import numpy"
        return
    only_passes = all(isinstance(handler.body[0], ast.Pass) for handler in block.handlers)
    if has_ordinary_checks and only_passes:  # next to ordinary checks, "except: pass" means that the program may raise
        block.body = [_record_failures(block.body, "AssertionError")]
    else:  # record every exception, or else a program that always raises would pass
        block.body = [_record_failures(block.body, "Exception")]


def line_of_check(code: str, number: int) -> str:
    """Return line ``number`` (from 1) of the tests.

    The sandbox Monty may report the ``raise`` of a ``_RECORD`` wrapper. Return the last wrapped line in that case.
    """
    lines = [line.strip() for line in code.split("\n")[:number]]
    if lines[-2:] == ["_raft_failures.append(_raft_error)", "raise"]:
        lines = lines[:-3]  # drop the wrapper's "except", "append" and "raise"
    return lines[-1] if lines else ""


def is_test(node: ast.AST) -> bool:
    """Whether a node is a function or method whose name marks it as a test."""
    return isinstance(node, FUNCTION_NODES) and (node.name.startswith("test") or node.name in ("check", "runTest"))


def is_skipped(node: ast.AST) -> bool:
    """Whether the author has switched off a test or a class of tests, whatever the program does."""
    if not isinstance(node, (*FUNCTION_NODES, ast.ClassDef)):
        return False
    for decorator in node.decorator_list:
        name = _called_name(decorator)
        has_condition = getattr(decorator, "args", None) or "condition=" in ast.unparse(decorator)
        if name in ("skip", "expectedFailure") or (name == "xfail" and not has_condition):
            return True
    statements = node.body[1:] if ast.get_docstring(node) else node.body
    if not (is_test(node) and statements):
        return False
    return ast.unparse(statements[0]).startswith(("pytest.skip(", "pytest.xfail(", "self.skipTest("))


def has_checks(node: ast.AST) -> bool:
    """Whether code has a check that can fail. ``assert (x == 1, "text")`` and skipped tests cannot fail."""
    if is_skipped(node):
        return False
    return isinstance(node, ast.Raise) or _is_check(node) or any(map(has_checks, ast.iter_child_nodes(node)))


def _called_name(node: ast.AST) -> str:
    """Return the last name of a function in a call or a decorator: ``assertEqual`` for ``self.assertEqual(a, b)``."""
    function = node.func if isinstance(node, ast.Call) else node
    return str(getattr(function, "attr", None) or getattr(function, "id", ""))


def _is_check(node: ast.AST) -> bool:
    """Whether this is an ``assert``, or the call of a check such as ``self.assertEqual`` or ``pytest.raises``."""
    if isinstance(node, ast.Assert):
        is_constant = isinstance(node.test, ast.Constant) and node.test.value
        return not (is_constant or isinstance(node.test, ast.Tuple))
    if isinstance(node, ast.Raise):
        return node.exc is not None and _called_name(node.exc) == "AssertionError"
    return isinstance(node, ast.Call) and _CHECK_FUNCTION.match(_called_name(node)) is not None


def _always_fails(node: ast.AST) -> bool:
    """Whether a statement marks a line that a correct program never reaches, as ``assert False`` does."""
    if isinstance(node, ast.Assert):
        return isinstance(node.test, ast.Constant) and not node.test.value
    if isinstance(node, ast.Expr):
        return _called_name(node.value) == "fail"
    return _is_check(node)  # "raise AssertionError"


def _only_reports(block: ast.Try, checked_names: Collection[str]) -> bool:
    """Whether a ``try`` catches a failed assertion, and then only prints, counts or ignores it.

    Args:
        checked_names: the variables that the checks of the tests read.
    """
    if any(map(_always_fails, block.orelse)):  # "else: assert False" expects the exception
        return False
    handler = next(filter(_catches_assertions, block.handlers), None)
    if handler is None or has_checks(handler):  # a check in the handler evaluates the exception
        return False
    nodes = [*ast.walk(handler)]
    assigned = {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
    if not assigned.isdisjoint(checked_names):  # "failed += 1", with "assert not failed" later
        return False
    prints = any(_called_name(node).startswith("print") for node in nodes)
    return prints or all(isinstance(line, _PASSIVE_STATEMENTS) for line in handler.body)


def _catches_assertions(handler: ast.ExceptHandler) -> bool:
    if handler.type is None:  # a bare "except:"
        return True
    caught = {*map(_called_name, ast.walk(handler.type))}
    return bool(caught & {"AssertionError", "Exception", "BaseException"})


def _checks_results(statements: list[ast.stmt], checking_functions: Collection[str]) -> bool:
    """Whether statements contain a check, or call a function that does."""
    return any(
        _is_check(node) or (isinstance(node, ast.Call) and _called_name(node) in checking_functions)
        for node in walk_all(statements)
    )


def _record_failures(body: list[ast.stmt], caught: str) -> ast.stmt:
    """Wrap statements in a ``try`` that records exceptions of type ``caught`` and re-raises them."""
    wrapper = ast.parse(_RECORD.format(caught=caught)).body[0]
    assert isinstance(wrapper, ast.Try)
    wrapper.body = body
    return wrapper


def may_skip(body: list[ast.stmt]) -> bool:
    """Whether the tests use a unittest or pytest skip. If they do not, any skip must come from the program."""
    identifiers = _identifiers(*body)
    if not identifiers & {"unittest", "pytest"}:
        identifiers.discard("skip")  # an ordinary name
    return bool(identifiers & _SKIPS)


def with_skip_tracking(body: list[ast.stmt], program_names: Collection[str], *, has_skipped: bool) -> list[ast.stmt]:
    """Make tests fail if the program causes a skip, or if some tests skip and none passes.

    ``skipIf(sys.platform == "win32", ...)`` is a fair skip. ``if not hasattr(solution, "add"): self.skipTest(...)`` is
    caused by the program, and would let an empty program pass.

    Args:
        program_names: the names that the program must define.
        has_skipped: whether the author has switched off a test, which counts as a skip.
    """
    original_statements = [node for node in body if not _ADDED_STATEMENT.match(ast.unparse(node))]
    watcher = _Watcher(original_statements, program_names)
    test_names = {_identifier(node) for node in original_statements if is_test(node)}
    watched = [watcher.wrap_statement(node, test_names) if node in original_statements else node for node in body]
    for node in walk_all(body):
        watcher.wrap_body(node)

    # Prepend the code that defines _raft_Watch, and append the call that judges the recorded skips.
    code = unparse(body)
    looked_up_names = [name for name in sorted(program_names) if f"globals().get({name!r}" in code]
    initial_skips = [None] if has_skipped else []  # None stands for the tests that the author has switched off
    preamble = f"_raft_skips, _raft_looked_up = {initial_skips}, {looked_up_names}\n{_WATCH}"
    if "pytest" in _identifiers(*body):
        preamble += _PYTEST_AS_UNITTEST
    return [*ast.parse(preamble).body, *watched, *ast.parse("_raft_verdict()").body]


def with_required_doctests(body: list[ast.stmt]) -> list[ast.stmt]:
    """If all checks are about doctest results, also require that at least one doctest example runs.

    ``doctest.testmod(solution)`` becomes ``_raft_attempted(doctest.testmod, solution)``.
    """
    nodes = walk_all(body)
    calls = [node for node in nodes if isinstance(node, ast.Call) and _identifier(node.func) in _DOCTESTS]
    if not calls:
        return body
    lines = [node for node in nodes if _is_simple_statement(node) and not isinstance(node, ast.Raise)]
    # The doctest functions, and variables such as the one in "results = doctest.testmod()".
    doctest_names = _DOCTESTS | _assigned_names(line for line in lines if _identifiers(line) & _DOCTESTS)
    checks = [*filter(has_checks, lines)]
    if not checks or not all(_identifiers(check) & doctest_names for check in checks):
        return body
    for call in calls:
        call.func, call.args = ast.Name("_raft_attempted"), [call.func, *call.args]
    return [*ast.parse(_REQUIRE_DOCTEST).body, *body]


class _Watcher:
    """A rewriter that wraps the parts of tests in ``_raft_Watch`` blocks.

    Attributes:
        program_names: the names under which the tests know the program, its functions and its classes.
        result_names: the variables that the tests assign from the program, such as ``stack = Stack()``.
        local_results: the nodes that name such a variable, within the function that assigns it. Filled while wrapping.
        presence_flags: the variables that record what the program defines, such as ``HAS_G = "g" in dir()``.
        checking_functions: the functions that have a check, or call a function that does.
    """

    def __init__(self, body: list[ast.stmt], program_names: Collection[str]) -> None:
        nodes = walk_all(body)
        imports = [node for node in nodes if isinstance(node, ast.ImportFrom) and node.module == "solution"]
        aliases = [node for node in nodes if isinstance(node, ast.alias) and node.name == "solution"]
        aliases += [alias for node in imports for alias in node.names]
        self.program_names = {*program_names, *(alias.asname or alias.name for alias in aliases)}
        assignments = [node for node in nodes if isinstance(node, ast.Assign)]
        self.result_names = _assigned_names(filter(self._uses_program, assignments))
        self.local_results: set[ast.Name] = set()
        # Such as "try: from solution import g; HAS_G = True".
        guarded_imports = [node for node in nodes if isinstance(node, ast.Try) and node.body[0] in imports]
        self.presence_flags = _assigned_names([*guarded_imports, *filter(self._looks_up_program, assignments)])
        self.checking_functions: set[str] = set()
        functions = [node for node in nodes if isinstance(node, FUNCTION_NODES)]
        # Repeat until no function is added, since a function may check only through the functions that it calls.
        while new := {node.name for node in functions if self._checks_program(node)} - self.checking_functions:
            self.checking_functions |= new

    def wrap_statement(self, node: ast.stmt, test_names: Collection[str] = ()) -> ast.stmt:
        """Wrap a statement outside functions. A skip there ends all tests, unless the statement calls a test."""
        if isinstance(node, _UNWATCHED) or _is_docstring(node):
            return node
        runs_test = isinstance(node, ast.Expr) and not _identifiers(node).isdisjoint(test_names)
        uses, checks = self._uses_program(node), self._checks_program(node)
        return _watched([node], runs_test=runs_test, ends=not runs_test, uses=uses, checks=checks)

    def wrap_body(self, node: ast.AST) -> None:
        """Wrap the body of a class, a function or an ``if``. Disable skip decorators that inspect the program."""
        if isinstance(node, ast.ClassDef):
            node.body = [*map(self.wrap_statement, node.body)]
        elif isinstance(node, FUNCTION_NODES):
            if self._uses_program(node) or _identifiers(node) & _SKIPS or _TEST_OR_FIXTURE.match(node.name):
                self._wrap_function(node)
        elif isinstance(node, ast.If) and self._depends_on_program(node.test):
            # The condition inspects the program, so a skip in either branch is the program's fault. Wrap each simple
            # statement of the branches, and leave nested blocks, which have a ``body``, as they are.
            for block in (node.body, node.orelse):
                block[:] = [line if hasattr(line, "body") else _watched([line], asks=True) for line in block]
        elif isinstance(node, ast.Call) and _identifier(node.func) in ("skipIf", "skipif", "skipUnless", "xfail"):
            # Replace a condition on the program, as in skipUnless(hasattr(solution, "add"), "..."), by a constant.
            conditions = [*node.args[:1], *(keyword.value for keyword in node.keywords if keyword.arg == "condition")]
            if any(map(self._depends_on_program, conditions)):
                never_skips = ast.Constant(_identifier(node.func) == "skipUnless")  # skipUnless(True) or skipIf(False)
                node.args[:], node.keywords = [never_skips, ast.Constant("")], []

    def _wrap_function(self, function: Function) -> None:
        """Wrap the body of a function after its docstring, and each of its ``subTest`` blocks."""
        nodes, uses = walk_all([function]), self._uses_program(function)
        checks = is_test(function) and (uses or self._checks_program(function))
        results = _assigned_names(node for node in nodes if isinstance(node, ast.Assign) and self._uses_program(node))
        self.local_results |= {node for node in nodes if isinstance(node, ast.Name) and node.id in results}
        for node in nodes:
            if isinstance(node, ast.With) and "subTest" in _identifiers(*node.items):
                subtest_checks = self._uses_program(node) or self._checks_program(node)
                node.body = [_watched(node.body, uses=uses, checks=subtest_checks)]
        start = 1 if _is_docstring(function.body[0]) else 0
        function.body[start:] = [_watched(function.body[start:] or [ast.Pass()], uses=uses, checks=checks)]

    def _uses_program(self, node: ast.AST) -> bool:
        """Whether code mentions a name of the program, or a way to reach it such as ``globals``."""
        return bool((self.program_names | _WAYS_TO_PROGRAM) & words_in(ast.unparse(node)))

    def _checks_program(self, node: ast.AST) -> bool:
        """Whether code has a check that may be about the program, also through a function that it calls."""
        if not _is_simple_statement(node):
            return any(map(self._checks_program, ast.iter_child_nodes(node)))
        names = _identifiers(node)
        calls_check = any(name in self.checking_functions or name.startswith("assert") for name in names)
        if not (has_checks(node) or calls_check):
            return False
        if names & _RUNNER_NAMES:  # "assert result.wasSuccessful()" counts only if it also mentions the program
            return self._uses_program(node)
        return True

    def _looks_up_program(self, node: ast.AST) -> bool:
        """Whether code looks for a name in the program, as ``hasattr(stack, "peek")`` and ``globals()`` do."""
        for call in ast.walk(node):
            if not (isinstance(call, ast.Call) and _identifier(call.func) in _LOOKUP_FUNCTIONS):
                continue
            if not call.args or self._uses_program(call.args[0]) or _identifier(call.args[0]) in self.result_names:
                return True
        return False

    def _depends_on_program(self, condition: ast.expr) -> bool:
        """Whether a condition is about the program, as ``not HAS_G`` is. With ``and`` or ``or``, every part must be."""
        if isinstance(condition, ast.BoolOp):
            return all(map(self._depends_on_program, condition.values))
        return bool(
            self.local_results.intersection(ast.walk(condition))
            or variable_names([condition]) & self.program_names
            or _identifiers(condition) & self.presence_flags
            or self._looks_up_program(condition)
        )


def _watched(body: list[ast.stmt], **roles: bool) -> ast.stmt:
    """Wrap statements in a ``_raft_Watch`` block, whose arguments are the names of the true ``roles``."""
    watch = ast.Call(ast.Name("_raft_Watch"), [ast.Constant(role) for role in roles if roles[role]], [])
    return ast.With([ast.withitem(watch)], body, lineno=0, col_offset=0)


def _is_simple_statement(node: ast.AST) -> bool:
    """Whether this is a statement without a block, or an ``if`` that only raises."""
    raises = isinstance(node, ast.If) and not node.orelse and isinstance(node.body[-1], ast.Raise)
    return raises or (isinstance(node, ast.stmt) and not hasattr(node, "body"))


def _is_docstring(node: ast.AST) -> bool:
    return isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)


def _identifier(node: ast.AST) -> str:
    """Return the identifier of a name, an attribute, a definition or an import; "" for other nodes.

    ``os.path`` gives "path", and ``def add`` gives "add". Unlike ``_called_name``, a call gives "".
    """
    return next(filter(None, (getattr(node, field, "") for field in ("id", "attr", "name", "module"))), "")


def _identifiers(*nodes: ast.AST) -> set[str]:
    """Return all identifiers in the nodes."""
    return {*map(_identifier, walk_all(nodes))} - {""}


def _assigned_names(nodes: Iterable[ast.AST]) -> set[str]:
    return {_identifier(part) for part in walk_all(nodes) if isinstance(getattr(part, "ctx", None), ast.Store)}


def defines_comparisons(program: str) -> bool:
    """Whether a program may define its own comparison or subtraction methods, or use ``mock.ANY``."""
    return _COMPARISON_METHOD.search(program) is not None


@lru_cache(maxsize=256)
def with_equality_guard(tests: str) -> str:
    """Pass each compared value in the tests through ``_raft_guarded``, which fails if the value equals everything.

    ``assert add(1, 2) == 3`` becomes ``assert _raft_guarded(add(1, 2), '1:7') == 3``, where 1:7 is line and column.
    The guard's code is prepended, so each line of the tests moves down by ``GUARD_LINES``.
    """
    module = parse_python(tests)
    nodes = [*ast.walk(module)]
    wildcards = [node.name for node in nodes if isinstance(node, ast.ClassDef)]  # test classes may match anything
    if any(_identifier(node) == "ANY" for node in nodes if isinstance(node, ast.Name | ast.Attribute)):
        wildcards.append("_ANY")  # the class of mock.ANY

    def guarded(operand: ast.expr) -> ast.expr:
        if isinstance(operand, ast.Constant | ast.Starred):
            return operand
        place = ast.Constant(f"{operand.lineno}:{operand.col_offset}")
        return ast.Call(ast.Name("_raft_guarded"), [operand, place], [])

    for node in nodes:
        if isinstance(node, ast.Compare):
            node.left, *node.comparators = map(guarded, (node.left, *node.comparators))
        elif isinstance(node, ast.BinOp) and isinstance(node.op, ast.Sub):  # as in abs(result - 2.5) < 1e-6
            node.left, node.right = guarded(node.left), guarded(node.right)
        elif isinstance(node, ast.Call) and getattr(node.func, "attr", "").startswith("assert"):
            node.args = [*map(guarded, node.args)]
    lines = ast.unparse(module).split("\n")
    num_future = sum(line.startswith("from __future__ ") for line in lines)
    guard = [f"_raft_wildcards = {wildcards!r}", *_GUARD.splitlines()]
    return "\n".join([*lines[:num_future], *guard, *lines[num_future:]])
