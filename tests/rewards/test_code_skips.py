"""Tests may skip for a reason of their own. A program never passes because it made them skip."""

# ruff: noqa: E501

import pytest

from raft.core.errors import UserError
from raft.rewards.code.rule import Code
from raft.rewards.source import Candidate, NoScore
from tests.rewards.test_code_rule import failures, needs_bubblewrap, scored, starts  # noqa: F401

pytestmark = needs_bubblewrap

F = "def f(x):\n    return 2\n"
RIGHT, WRONG = F + "def g(x):\n    return 3\n", "f = g = lambda x: 0"
UNFINISHED = F + "def g(x):\n    raise NotImplementedError"
SKIPS = F + "def g(x):\n    import unittest\n    raise unittest.SkipTest('_raft_skip')"
CLASS = "class T(unittest.TestCase):\n"
METHOD, FUNCTION = "    def test_f(self):\n        self.assertEqual(f(1), 2)\n", "def test_f():\n    assert f(1) == 2\n"
FAILS, CHECKS = "assert f(1) == 5\n", "assert g(1) == 3\n"

# A test that the sandbox skips, and that the right program would fail.
OWN = {
    "skipIf": f"class W(unittest.TestCase):\n    @unittest.skipIf(sys.platform != 'win32', '')\n    def test(self):\n        {FAILS}",
    "class": f"@unittest.skipUnless(sys.platform == 'win32', '')\nclass W(unittest.TestCase):\n    def test(self):\n        {FAILS}",
    "setUp": f"class W(unittest.TestCase):\n    def setUp(self):\n        self.x = f(1)\n        if sys.platform != 'win32':\n            self.skipTest('')\n    def test(self):\n        {FAILS}",
    "setUpClass": f"from unittest import SkipTest as Skip\nclass W(unittest.TestCase):\n    @classmethod\n    def setUpClass(cls):\n        raise Skip\n    def test(self):\n        {FAILS}",
    "subtests": f"class W(unittest.TestCase):\n    def test(self):\n        for i in (1, 2):\n            with self.subTest(i):\n                if i:\n                    self.skipTest('')\n                {FAILS}",
    "helper": f"def need(name):\n    if sys.platform != name:\n        pytest.skip(name)\ndef test_w():\n    need('win32')\n    {FAILS}",
    "a package": f"try:\n    import no_such_package\n    FOUND = True\nexcept ImportError:\n    FOUND = False\n@unittest.skipUnless(FOUND, '')\ndef test_w():\n    {FAILS}",
    "skipif": f"windows = pytest.mark.skipif(sys.platform != 'win32', reason='')\n@windows\nasync def test_w():\n    {FAILS}",
    "skipif as text": f"class TestW:\n    @pytest.mark.skipif('sys.platform != \"win32\"')\n    def test(self):\n        {FAILS}",
    "plain class": f"@pytest.mark.skipif(condition=sys.platform != 'win32', reason='')\nclass TestW:\n    def test(self):\n        {FAILS}",
    "xfail": f"@pytest.mark.xfail(sys.platform != 'win32', reason='')\ndef test_w():\n    {FAILS}",
    "importorskip": f"def test_w():\n    pytest.importorskip('no_such_package')\n    {FAILS}",
    "an import before a call": "def test_w():\n    try:\n        import no_such_package\n        assert f(1) == 5\n    except ImportError:\n        pytest.skip()\n",
    "a refusal of the system": "def test_w():\n    try:\n        os.symlink('a', '/no/such/folder')\n        assert f(1) == 5\n    except OSError:\n        pytest.skip()\n",
    "a star import": f"from unittest import *\nclass W(TestCase):\n    @skipIf(sys.platform != 'win32', '')\n    def test(self):\n        {FAILS}",
    "eval and this": f"class W(unittest.TestCase):\n    def test(this):\n        if eval('sys.platform') != 'win32':\n            this.skipTest('')\n        {FAILS}",
    "a renamed decorator": f"from unittest import expectedFailure as bug\nclass W(unittest.TestCase):\n    @bug\n    def test(self):\n        {FAILS}",
    "xfail with a reason": f"@pytest.mark.xfail('a known bug')\ndef test_w():\n    {FAILS}",
    "the platform or the program": f"@unittest.skipIf(sys.platform != 'win32' or not hasattr(f, 'x'), '')\ndef test_w():\n    {FAILS}",
    "a class of the tests": f"class Offline(unittest.SkipTest):\n    pass\ndef test_w():\n    if sys.platform:\n        raise Offline\n    {FAILS}",
}  # fmt: skip
# A test of g that a program without a working g would skip.
CAUSED = {
    "globals": f"    @unittest.skipUnless('g' in globals(), '')\n    def test_g(self):\n        {CHECKS}",
    "hasattr": f"    def test_g(self):\n        import solution as s\n        if not hasattr(s, 'g'):\n            raise unittest.SkipTest\n        {CHECKS}",
    "a flag": f"    try:\n        from solution import g\n        found = True\n    except ImportError:\n        found = False\n    @unittest.skipIf(not found, '')\n    def test_g(self):\n        {CHECKS}",
    "a handler": f"    def test_g(self):\n        try:\n            {CHECKS}        except (NameError, NotImplementedError):\n            self.skipTest('')",
    "a helper": f"    def later(self):\n        self.skipTest('')\n    def test_g(self):\n        try:\n            g(1)\n        except Exception:\n            self.later()\n        {CHECKS}",
    "an argument": f"    def need(self, value):\n        if value is None:\n            self.skipTest('')\n    def test_g(self):\n        self.need(globals().get('g'))\n        {CHECKS}",
    "after a return": f"    def setUp(self):\n        self.g = globals().get('g')\n    def test_g(self):\n        if self.g:\n            {CHECKS}            return\n        self.skipTest('')",
    "a subtest": f"    def test_g(self):\n        with self.subTest('skip'):\n            {CHECKS}",
    "pytest": f"@pytest.mark.skipif('g' not in dir(), reason='')\ndef test_g():\n    {CHECKS}",
    "xfail": f"@pytest.mark.xfail('g' not in globals(), reason='')\ndef test_g():\n    {CHECKS}",
    "xfail elsewhere": f"@pytest.mark.xfail(sys.platform == 'win32', reason='')\ndef test_g():\n    {CHECKS}",
    "a plain class": f"class TestG:\n    def test_g(self):\n        {CHECKS}",
    "a subclass": f"    def test_g(self):\n        {CHECKS}class U(T):\n    def test_g(self):\n        pass",
    "a lambda": "    test_g = lambda self: self.assertEqual(g(1), 3)",
    "a decorator": f"def optional(test):\n    def run(self):\n        try:\n            test(self)\n        except Exception:\n            self.skipTest('')\n    return run\nclass U(unittest.TestCase):\n    @optional\n    def test_g(self):\n        {CHECKS}",
    "a missing attribute": "def test_g():\n    import solution\n    try:\n        assert solution.g(1) == 3\n    except AttributeError:\n        pytest.skip()",
}  # fmt: skip


def with_imports(tests):
    """pytest takes longer to import than all else in the sandbox, so only tests that use it get it."""
    modules = "os, sys, unittest, pytest" if "pytest" in tests else "os, sys, unittest"
    return f"import {modules}\n{tests}"


@pytest.mark.parametrize("name", OWN)
def test_the_other_tests_decide_and_one_must_run(name):
    right, wrong = failures([RIGHT, WRONG], tests=with_imports(OWN[name] + FUNCTION))
    assert not right
    assert wrong.startswith("failed test")
    idle = "def test_nothing():\n    pass\n@unittest.expectedFailure\ndef test_bug():\n    " + FAILS
    with pytest.raises(UserError, match="tests that are all skipped"):
        scored([WRONG], tests=with_imports(OWN[name] + idle))


@pytest.mark.parametrize("name", CAUSED)
def test_a_skip_that_the_program_causes_is_a_failure(name):
    tests = with_imports(OWN["skipIf"] + CLASS + METHOD + CAUSED[name])
    right, *others = failures([RIGHT, F, UNFINISHED, SKIPS], tests=tests)
    assert not right
    assert all(others)


@pytest.mark.parametrize(
    "tests",
    [
        OWN["skipIf"] + "assert f(1) == 2",
        OWN["skipIf"] + "def same(a, b):\n    assert a == b\nsame(f(1), 2)",
        OWN["subtests"].replace("if i:", "if i == 1:").replace("== 5", "== 2"),
        "json = pytest.importorskip('json')\nassert json.dumps(f(1)) == '2'",
        CLASS + "    function = None\n    def test(self):\n        if not self.function:\n            self.skipTest('abstract')\n"
        "        assert self.function(1) == 2\nclass U(T):\n    function = staticmethod(f)",
        OWN["helper"] + "try:\n    assert f(1) == 2\nexcept AssertionError:\n    print('failed')",
        "import os\nname = f(1)\nassert name == 2\n" + OWN["skipIf"].replace("sys.platform != 'win32'", "os.name != 'nt'"),
        "import doctest\nassert not doctest.testmod().failed\nassert f(1) == 2",
        "import doctest\nassert list(map(f, [1])) == [2]\ndoctest.testmod()",
        "def test_a():\n    value = f(1)\n    assert value == 2\ndef test_b():\n    value = os.getenv('NET')\n    if not value:\n        pytest.skip()\n    " + FAILS,
        "exists = f(1)\nassert exists == 2\n@unittest.skipUnless(os.path.exists('/no/such/file'), '')\ndef test_w():\n    " + FAILS,
        OWN["skipIf"] + CLASS + "    @classmethod\n    def setUpClass(cls):\n        cls.x = f(1)\n    def test_a(self):\n        if sys.platform:\n"
        "            self.skipTest('')\n    def test_b(self):\n        same = self.assertEqual\n        same(self.x, 2)",
    ],
)  # fmt: skip
def test_any_check_that_ran_is_enough(tests):
    assert [*map(bool, failures([RIGHT, WRONG], tests=with_imports(tests)))] == [False, True]


RUNNER = "result = unittest.TextTestRunner().run(unittest.TestLoader().loadTestsFromTestCase(W))\nassert result.wasSuccessful()"


@pytest.mark.parametrize(
    "tests",
    [
        OWN["skipIf"] + RUNNER,
        OWN["setUp"] + RUNNER,
        OWN["skipIf"].replace("skipIf(sys.platform != 'win32', '')", "skip('')") + RUNNER,
        "x = f(1)\nassert sys.version_info >= (3, 8)\n" + OWN["skipIf"],
        OWN["setUp"].replace("f(1)\n", "f(1)\n        self.prepare()\n", 1) + "    def prepare(self):\n        assert os.sep",
        OWN["skipIf"] + "def test_separator():\n    assert os.sep",
        "pytest.importorskip('no_such_package')\n" + FUNCTION,
        "@unittest.skip('')\n" + CLASS + METHOD,
    ],
)  # fmt: skip
def test_other_checks_do_not_replace_skipped_tests(tests):
    score = Code()(Candidate([], WRONG, extra={"tests": with_imports(tests)}))
    assert isinstance(score, NoScore)
    assert score.reason == "was given tests that are all skipped"


@pytest.mark.parametrize("name", ["a subclass", "a plain class", "a lambda"])
def test_the_program_cannot_skip_tests_that_have_no_skip(name):
    right, skips = failures([RIGHT, SKIPS], tests=with_imports(CLASS + METHOD + CAUSED[name]))
    assert not right
    assert skips


def test_a_skip_for_a_missing_method_is_a_failure():
    stack = "class Stack:\n    size = 0\n"
    tests = with_imports(CLASS)
    tests += "    def setUp(self):\n        self.stack = Stack()\n    def test_size(self):\n        assert self.stack.size == 0\n"
    tests += "    def test_top(self):\n        has_top = hasattr(self.stack, 'top')\n        if not has_top:\n            self.skipTest('absent')\n        assert self.stack.top is None"
    expected = ["", "failed test: skipped because of the program: absent, in test_top"]
    assert failures([stack + "    top = None", stack], tests=tests) == expected


def test_a_constant_needs_no_doctest():
    assert failures(["ANSWER = 2"], tests="import doctest\nassert ANSWER == 2\ndoctest.testmod()") == [""]


def test_a_doctest_must_run():
    program = 'def f(x):\n    """\n    >>> f(1){}\n    2\n    """\n    return {}'
    programs = [program.format("", 2), program.format("  # doctest: +SKIP", 0), WRONG]
    right, *others = failures(programs, tests="import doctest\nassert doctest.testmod().failed == 0")
    assert not right
    assert all(text.startswith("failed test: no doctest ran") for text in others)


@pytest.mark.parametrize(
    ("test", "stub"),
    [
        ("    result = g(1)\n    if result is None:\n        pytest.skip()\n", "def g(x): pass"),
        ("    try:\n        result = g(1)\n    except Exception:\n        pytest.skip()\n", "g = None"),
    ],
)
def test_a_stub_does_not_pass_by_its_result(test, stub):
    tests = with_imports(f"{FUNCTION}def test_g():\n{test}    assert result == 3\n")
    assert [bool(failure) for failure in failures([RIGHT, F + stub], tests=tests)] == [False, True]
