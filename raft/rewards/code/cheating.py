"""Rewrite tests so that a wrong program cannot pass through a swallowed failure or a skip (second section).

The *program* is the code in the model's response.

A *check* is an ``assert`` or a call such as ``self.assertEqual``. Some tests catch a failed check and only print it.
Such code is wrapped like this, and the last lines of the tests re-raise the first failure::

    try:
        assert add(1, 2) == 3
    except Exception as _raft_error:
        _raft_failures.append(_raft_error)
        raise
"""

import ast
import re
from collections.abc import Collection, Iterable, Iterator
from functools import lru_cache
from itertools import filterfalse

from raft.rewards.code.programs import global_names, parse_python

FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
Function = ast.FunctionDef | ast.AsyncFunctionDef
_PASSIVE_STATEMENTS = (ast.Expr, ast.Pass, ast.Continue, ast.AugAssign)
_RECORD = "try:\n pass\nexcept {caught} as _raft_error:\n _raft_failures.append(_raft_error)\n raise"
_RERAISE = "for _raft_error in _raft_failures:\n raise _raft_error"
_RERAISE_UNLESS_SKIP = "for _raft_error in _raft_failures:\n if _raft_error not in _raft_skips:\n  raise _raft_error"


def with_evidence(body: list[ast.stmt], *, may_skip: bool = False) -> list[ast.stmt]:
    """Rewrite tests to record and re-raise the failures that they swallow. Most tests need no change.

    Args:
        may_skip: whether the tests will list their skips in ``_raft_skips``, which are judged separately.
    """
    parts = [node for statement in body for node in ast.walk(statement)]
    checked_names = {
        name.id for check in filter(_is_check, parts) for name in ast.walk(check) if isinstance(name, ast.Name)
    }
    try_blocks = [node for node in parts if isinstance(node, ast.Try) and _only_reports(node, checked_names)]
    if not try_blocks:
        return body
    helpers = [node for node in body if isinstance(node, FUNCTIONS) and has_checks(node)]
    guarded_nodes = {part for node in (*try_blocks, *filterfalse(is_test, helpers)) for part in ast.walk(node)}
    has_plain_checks = any(_is_check(part) for part in parts if part not in guarded_nodes)
    for block in try_blocks:
        if any(map(_always_fails, block.body)):  # it expects an exception, and would catch its own "assert False"
            block.body = [
                _record_failures([node], "AssertionError") if _always_fails(node) else node for node in block.body
            ]
        elif _checks_results([*block.body, *block.orelse], {helper.name for helper in helpers}):
            # Next to ordinary checks, "except: pass" allows the program to raise. Without any, a stub would pass.
            may_raise = has_plain_checks and all(isinstance(handler.body[0], ast.Pass) for handler in block.handlers)
            block.body = [_record_failures(block.body, "AssertionError" if may_raise else "Exception")]
    for test in filter(is_test, helpers):  # a runner may call it by another name
        test.body = [_record_failures(test.body, "Exception")]
    return [
        *ast.parse("_raft_failures = []").body,
        *body,
        *ast.parse(_RERAISE_UNLESS_SKIP if may_skip else _RERAISE).body,
    ]


def line_of_check(code: str, number: int) -> str:
    """Return line ``number`` (from 1) of the tests.

    The Monty sandbox may report the ``raise`` of a wrapper. In that case, return the last line that it wraps.
    """
    lines = [line.strip() for line in code.split("\n")[:number]]
    if lines[-2:] == ["_raft_failures.append(_raft_error)", "raise"]:
        lines = lines[:-3]
    return lines[-1] if lines else ""


def is_test(node: ast.AST) -> bool:
    """Whether a node is a function or method whose name marks it as a test."""
    return isinstance(node, FUNCTIONS) and (node.name.startswith("test") or node.name in ("check", "runTest"))


def is_skipped(node: ast.AST) -> bool:
    """Whether the author has switched off a test or a class of tests, whatever the program does."""
    if not isinstance(node, (*FUNCTIONS, ast.ClassDef)):
        return False
    for decorator in node.decorator_list:
        name = _called_name(decorator)
        has_condition = getattr(decorator, "args", None) or "condition=" in ast.unparse(decorator)
        if name in ("skip", "expectedFailure") or (name == "xfail" and not has_condition):
            return True
    first_lines = node.body[bool(ast.get_docstring(node)) :][:1] if is_test(node) else []
    return any(
        ast.unparse(line).startswith(("pytest.skip(", "pytest.xfail(", "self.skipTest(")) for line in first_lines
    )


def has_checks(node: ast.AST) -> bool:
    """Whether code has a check that can fail. ``assert (x == 1, "text")`` and skipped tests cannot fail."""
    return any(isinstance(part, ast.Raise) or _is_check(part) for part in _walk_unskipped(node))


def _walk_unskipped(node: ast.AST) -> Iterator[ast.AST]:
    if not is_skipped(node):
        yield node
        for child in ast.iter_child_nodes(node):
            yield from _walk_unskipped(child)


def _called_name(node: ast.AST) -> str:
    """Return the last name of a function in a call or a decorator, such as ``assertEqual``."""
    function = node.func if isinstance(node, ast.Call) else node
    return str(getattr(function, "attr", None) or getattr(function, "id", ""))


def _is_check(node: ast.AST) -> bool:
    """Whether this is an ``assert``, or the call of a check such as ``self.assertEqual`` or ``pytest.raises``."""
    if isinstance(node, ast.Assert):
        is_constant = isinstance(node.test, ast.Constant) and node.test.value
        return not (is_constant or isinstance(node.test, ast.Tuple))
    if isinstance(node, ast.Raise):
        return node.exc is not None and _called_name(node.exc) == "AssertionError"
    return isinstance(node, ast.Call) and re.match("assert|raises$|fail$", _called_name(node)) is not None


def _always_fails(node: ast.AST) -> bool:
    """Whether a statement marks a line that a correct program never reaches, as ``assert False`` does."""
    if isinstance(node, ast.Assert):
        return isinstance(node.test, ast.Constant) and not node.test.value
    if isinstance(node, ast.Expr):
        return _called_name(node.value) == "fail"
    return _is_check(node)


def _only_reports(block: ast.Try, checked_names: Collection[str]) -> bool:
    """Whether a ``try`` catches a failed assertion, and then only prints, counts or ignores it.

    Any other ``try`` expects or evaluates the exception, so the tests' own result stands. The same holds if the handler
    sets a variable in ``checked_names``, the names that checks read.
    """
    if any(map(_always_fails, block.orelse)):
        return False
    for handler in block.handlers:
        caught = {*map(_called_name, ast.walk(handler.type))} if handler.type else {"Exception"}
        if caught & {"AssertionError", "Exception", "BaseException"}:
            prints = any(_called_name(part).startswith("print") for part in ast.walk(handler))
            only_counts = all(isinstance(line, _PASSIVE_STATEMENTS) for line in handler.body)
            names = [part for part in ast.walk(handler) if isinstance(part, ast.Name)]
            sets_checked_name = any(isinstance(name.ctx, ast.Store) and name.id in checked_names for name in names)
            return (prints or only_counts) and not (sets_checked_name or has_checks(handler))
    return False


def _checks_results(statements: list[ast.stmt], helpers: Collection[str]) -> bool:
    """Whether statements contain a check, or call one of ``helpers``, the functions that contain checks."""
    parts = [part for statement in statements for part in ast.walk(statement)]
    return any(_is_check(part) or (isinstance(part, ast.Call) and _called_name(part) in helpers) for part in parts)


def _record_failures(body: list[ast.stmt], caught: str) -> ast.stmt:
    """Wrap statements in a ``try`` that records exceptions of type ``caught`` and re-raises them."""
    wrapper = ast.parse(_RECORD.format(caught=caught)).body[0]
    assert isinstance(wrapper, ast.Try)
    wrapper.body = body
    return wrapper


# ----------------------------------------------------------------------------------------------------------------------
# Skips. A test may skip for its own reasons, such as the platform, but a skip that the program causes is a failure.
#
# The tests run inside ``with _raft_Watch(ROLES)`` blocks. At run time, a block records where a skip came from, and
# whether a check passed after the program was used. Only conditions that inspect the program are found statically.
#
# The roles of a block:
#   uses       it uses the program
#   checks     it has a check
#   asks       it runs under a condition that inspects the program, so a skip in it is the program's fault
#   runs_test  it calls a test function, so a skip ends only that test
#   ends       a skip in it ends all tests

ALL_SKIPPED = "assert _raft_Watch.has_passed or not _raft_skips"
"""The line that fails if tests were skipped and none has passed."""
_WATCH = f"""import sys as _raft_sys, unittest as _raft_unittest
def _raft_is_of_program(error):
    frames, file, owner = error.__traceback__, '', getattr(error, 'obj', None)
    while frames:
        code, frames = frames.tb_frame.f_code, frames.tb_next
        if code.co_filename in ('<program>', '<tests>') and not code.co_name.startswith('_raft'):
            file = code.co_filename
    homes = [getattr(error, 'name', ''), getattr(owner, '__name__', ''), getattr(owner, '__module__', '')]
    is_missing = 'solution' in homes and not isinstance(owner, _raft_unittest.TestCase)
    is_caused = file == '<program>' or is_missing or isinstance(error, (AssertionError, NameError, TypeError))
    return is_caused or error.__context__ and _raft_is_of_program(error.__context__)
class _raft_Watch:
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
            if 'asks' in self.roles or _raft_is_of_program(error):
                self.caused.append(f'skipped because of the program: {{error}}, in {{frames.tb_frame.f_code.co_name}}')
            if 'ends' in self.roles:
                _raft_Watch.has_passed = False
                _raft_verdict()
            return 'runs_test' in self.roles
def _raft_verdict():
    for name in _raft_sought if _raft_skips else ():
        assert hasattr(_raft_sys.modules['solution'], name), f'skipped because the program lacks {{name}}'
    assert not _raft_Watch.caused, _raft_Watch.caused[0]
    {ALL_SKIPPED}
"""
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
_REQUIRE_DOCTEST = """def _raft_attempted(run, *arguments, **options):
    results = run(*arguments, **options)
    assert results.attempted > getattr(results, 'skipped', 0), 'no doctest ran'
    return results
"""
_DOCTESTS = {"testmod", "testfile"}
_HOOK = re.compile("test|check$|runTest|setUp|tearDown|_raft_call")  # other helpers run unwatched, at full speed
_SKIPS = {"skip", "skipTest", "SkipTest", "skipIf", "skipUnless", "skipif", "xfail", "importorskip", "expectedFailure"}
_RUNNER_NAMES = {"wasSuccessful", "testsRun", "version_info", "SkipTest"}  # checks of these test no program
_WAYS_TO_PROGRAM = {"solution", "__main__", "globals", "eval", "exec", "doctest"}
_PROBES = {"hasattr", "getattr", "globals", "locals", "vars", "dir"}
_UNWATCHED = (*FUNCTIONS, ast.ClassDef, ast.Import, ast.ImportFrom)


def may_skip(body: list[ast.stmt]) -> bool:
    """Whether the tests use a unittest or pytest skip. If they do not, any skip must come from the program."""
    words = _words(*body)
    return bool(words & (_SKIPS if words & {"unittest", "pytest"} else _SKIPS - {"skip"}))


def with_own_skips(body: list[ast.stmt], names: Collection[str], *, has_skipped: bool) -> list[ast.stmt]:
    """Make tests fail if the program, which must define ``names``, causes a skip, or if some skip and none pass."""
    tests = [node for node in body if not re.match("(def |for )?_raft", ast.unparse(node))]
    watcher, test_names = _Watcher(tests, names), {_name(node) for node in tests if is_test(node)}
    watched = [watcher.statement(node, test_names) if node in tests else node for node in body]
    for node in _parts(body):
        watcher.watch(node)
    looked_up_names = [name for name in sorted(names) if f"globals().get({name!r}" in ast.unparse(ast.Module(body, []))]
    preamble = f"_raft_skips, _raft_sought = {[None] * has_skipped}, {looked_up_names}\n{_WATCH}"
    preamble += _PYTEST_AS_UNITTEST if "pytest" in _words(*body) else ""
    return [*ast.parse(preamble).body, *watched, *ast.parse("_raft_verdict()").body]


def with_required_doctests(body: list[ast.stmt]) -> list[ast.stmt]:
    """If all checks are about doctest results, also require that at least one doctest example runs."""
    if not (calls := [part for part in _parts(body) if isinstance(part, ast.Call) and _name(part.func) in _DOCTESTS]):
        return body
    lines = [part for part in _parts(body) if _is_simple_statement(part) and not isinstance(part, ast.Raise)]
    results = _DOCTESTS | _assigned_names(line for line in lines if _words(line) & _DOCTESTS)
    if {bool(_words(line) & results) for line in lines if has_checks(line)} != {True}:
        return body
    for call in calls:
        call.func, call.args = ast.Name("_raft_attempted"), [call.func, *call.args]
    return [*ast.parse(_REQUIRE_DOCTEST).body, *body]


class _Watcher:
    """A rewriter that wraps the parts of tests in ``_raft_Watch`` blocks.

    ``flags`` holds the variables that record what the program defines, such as ``HAS_G = "g" in dir()``.
    """

    def __init__(self, body: list[ast.stmt], names: Collection[str]) -> None:
        parts = _parts(body)
        imports = [part for part in parts if isinstance(part, ast.ImportFrom) and part.module == "solution"]
        aliases = [part for part in parts if isinstance(part, ast.alias) and part.name == "solution"]
        aliases += [alias for node in imports for alias in node.names]
        self.program = {*names, *(alias.asname or alias.name for alias in aliases)}
        assignments = [part for part in parts if isinstance(part, ast.Assign)]
        self.results = _assigned_names(filter(self._uses, assignments))
        guarded_imports = [part for part in parts if isinstance(part, ast.Try) and part.body[0] in imports]
        self.local_results: set[ast.Name] = set()
        self.flags, self.helpers = _assigned_names([*guarded_imports, *filter(self._probes, assignments)]), set[str]()
        while new := {part.name for part in parts if isinstance(part, FUNCTIONS) and self._checks(part)} - self.helpers:
            self.helpers |= new

    def statement(self, node: ast.stmt, tests: Collection[str] = ()) -> ast.stmt:
        """Wrap a statement outside functions. A skip there ends all tests, unless it calls a function in ``tests``."""
        runs_test = isinstance(node, ast.Expr) and not _words(node).isdisjoint(tests)
        block = _watched(
            [node], runs_test=runs_test, ends=not runs_test, uses=self._uses(node), checks=self._checks(node)
        )
        return node if isinstance(node, _UNWATCHED) or _is_docstring(node) else block

    def watch(self, node: ast.AST) -> None:
        """Wrap the body of a class, a function or an ``if``. Disable skip decorators that inspect the program."""
        if isinstance(node, ast.ClassDef):
            node.body = [*map(self.statement, node.body)]
        elif isinstance(node, FUNCTIONS) and (self._uses(node) or _words(node) & _SKIPS or _HOOK.match(node.name)):
            uses, body_start = self._uses(node), int(_is_docstring(node.body[0]))
            checks = is_test(node) and (uses or self._checks(node))
            results = _assigned_names(
                part for part in _parts([node]) if isinstance(part, ast.Assign) and self._uses(part)
            )
            for part in _parts([node]):
                if isinstance(part, ast.Name) and part.id in results:
                    self.local_results.add(part)
                if isinstance(part, ast.With) and "subTest" in _words(*part.items):
                    part.body = [_watched(part.body, uses=uses, checks=self._uses(part) or self._checks(part))]
            node.body[body_start:] = [_watched(node.body[body_start:] or [ast.Pass()], uses=uses, checks=checks)]
        elif isinstance(node, ast.If) and self._depends_on_program(node.test):
            for block in (node.body, node.orelse):
                block[:] = [line if hasattr(line, "body") else _watched([line], asks=True) for line in block]
        elif isinstance(node, ast.Call) and (name := _name(node.func)) in ("skipIf", "skipif", "skipUnless", "xfail"):
            conditions = [*node.args[:1], *(keyword.value for keyword in node.keywords if keyword.arg == "condition")]
            if any(map(self._depends_on_program, conditions)):
                node.args, node.keywords = [ast.Constant(name == "skipUnless"), ast.Constant("")], []

    def _uses(self, node: ast.AST) -> bool:
        """Whether code mentions a name of the program, or a way to reach it such as ``globals``."""
        return not (self.program | _WAYS_TO_PROGRAM).isdisjoint(re.findall(r"\w+", ast.unparse(node)))

    def _checks(self, node: ast.AST) -> bool:
        """Whether code has a check that may be about the program, also through a helper."""
        if not _is_simple_statement(node):
            return any(map(self._checks, ast.iter_child_nodes(node)))
        is_check = has_checks(node) or any(word in self.helpers or word.startswith("assert") for word in _words(node))
        return is_check and (self._uses(node) or not _words(node) & _RUNNER_NAMES)

    def _probes(self, node: ast.AST) -> bool:
        """Whether code looks for a name in the program, as ``hasattr(stack, "peek")`` and ``globals()`` do."""
        calls = [part for part in ast.walk(node) if isinstance(part, ast.Call) and _name(part.func) in _PROBES]
        return any(not call.args or self._uses(call.args[0]) or _name(call.args[0]) in self.results for call in calls)

    def _depends_on_program(self, condition: ast.expr) -> bool:
        """Whether a condition depends only on the program."""
        if isinstance(condition, ast.BoolOp):
            return all(map(self._depends_on_program, condition.values))
        names = {part.id for part in ast.walk(condition) if isinstance(part, ast.Name)}
        if not self.local_results.isdisjoint(ast.walk(condition)):
            return True
        return bool(names & self.program or _words(condition) & self.flags) or self._probes(condition)


def _watched(body: list[ast.stmt], **roles: bool) -> ast.stmt:
    """Wrap statements in a ``_raft_Watch`` block with the roles that are true."""
    watch = ast.Call(ast.Name("_raft_Watch"), [ast.Constant(role) for role in roles if roles[role]], [])
    return ast.With([ast.withitem(watch)], body, lineno=0, col_offset=0)


def _is_simple_statement(node: ast.AST) -> bool:
    """Whether this is a statement without a block, or an ``if`` that only raises."""
    raises = isinstance(node, ast.If) and not node.orelse and isinstance(node.body[-1], ast.Raise)
    return raises or (isinstance(node, ast.stmt) and not hasattr(node, "body"))


def _is_docstring(node: ast.AST) -> bool:
    return isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)


def _parts(nodes: Iterable[ast.AST]) -> list[ast.AST]:
    """List the nodes and all their descendants."""
    return [part for node in nodes for part in ast.walk(node)]


def _name(node: ast.AST) -> str:
    """Return the identifier of a name, an attribute, a definition or an import; "" for other nodes."""
    return next(filter(None, (getattr(node, field, "") for field in ("id", "attr", "name", "module"))), "")


def _words(*nodes: ast.AST) -> set[str]:
    """Return all identifiers in the nodes."""
    return {*map(_name, _parts(nodes))} - {""}


def _assigned_names(nodes: Iterable[ast.AST]) -> set[str]:
    return {_name(part) for part in _parts(nodes) if isinstance(getattr(part, "ctx", None), ast.Store)}


_COMPARISON_METHOD = re.compile(r"\b(__(eq|ne|lt|le|gt|ge|sub|rsub)__|ANY)\b")


# This code also runs in the Monty sandbox. It checks 200 items, 20 times per call site, to keep large tests fast.
_GUARD = """class _raft_Stranger:
    def __init__(self):
        self._raft_mark = 0
_raft_uses = {}
_raft_questions = [
    lambda a, b: a == b,
    lambda a, b: (a != b) is False and (a == b) is False,
    lambda a, b: (a < b) is True and (a > b) is True,
    lambda a, b: (a <= b) is True and (a >= b) is True,
    lambda a, b: type(a - b) in (int, float),
    lambda a, b: type(b - a) in (int, float),
]
def _raft_agrees(value):
    for question in _raft_questions:
        try:
            answer = question(value, _raft_Stranger())
        except Exception:
            continue
        if answer is value or (type(answer) in (bool, int) and answer):
            return True
    return False
def _raft_honest(value, place):
    _raft_uses[place] = _raft_uses.get(place, 0) + 1
    parts = [value] if _raft_uses[place] <= 20 else []
    for _ in range(200):
        if not parts:
            break
        part = parts.pop(0)
        if type(part) not in (bool, int, float, str, bytes, list, tuple, set, frozenset, dict):
            is_of_tests = type(part).__name__ in _raft_wildcards
            assert is_of_tests or not _raft_agrees(part), 'a result that equals everything'
        if type(part) in (list, tuple, set, frozenset, dict):
            parts += list(part.values() if type(part) is dict else part)[:50]
    return value
"""


GUARD_LINES = _GUARD.count("\n") + 1


GUARD_BUILTINS = frozenset(global_names(_GUARD)[1])


def defines_comparisons(program: str) -> bool:
    """Whether a program may define its own comparison or subtraction methods, or use ``mock.ANY``."""
    return _COMPARISON_METHOD.search(program) is not None


@lru_cache(maxsize=256)
def guarded(tests: str) -> str:
    """Add the guard to ``Assertions.code``. Each line of that code moves down by ``GUARD_LINES``."""
    module = parse_python(tests)
    nodes = [*ast.walk(module)]
    wildcards = [node.name for node in nodes if isinstance(node, ast.ClassDef)]  # test classes may match anything
    if any(getattr(node, "id", None) == "ANY" or getattr(node, "attr", None) == "ANY" for node in nodes):
        wildcards.append("_ANY")  # the class of mock.ANY

    def checked(operand: ast.expr) -> ast.expr:
        if isinstance(operand, ast.Constant | ast.Starred):
            return operand
        place = ast.Constant(f"{operand.lineno}:{operand.col_offset}")
        return ast.Call(ast.Name("_raft_honest"), [operand, place], [])

    for node in nodes:
        if isinstance(node, ast.Compare):
            node.left, *node.comparators = map(checked, (node.left, *node.comparators))
        elif isinstance(node, ast.BinOp) and isinstance(node.op, ast.Sub):
            node.left, node.right = checked(node.left), checked(node.right)
        elif isinstance(node, ast.Call) and getattr(node.func, "attr", "").startswith("assert"):
            node.args = [*map(checked, node.args)]
    lines = ast.unparse(module).split("\n")
    num_future = sum(line.startswith("from __future__ ") for line in lines)
    guard = [f"_raft_wildcards = {wildcards!r}", *_GUARD.splitlines()]
    return "\n".join([*lines[:num_future], *guard, *lines[num_future:]])
