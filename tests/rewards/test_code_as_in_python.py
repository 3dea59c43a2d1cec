"""Tests behave as they do in Python, so correct programs pass. The common ways to forge a pass still fail."""

# ruff: noqa: E501

import json
import site
from textwrap import dedent

import pytest

from raft.rewards.code.rule import Runner
from raft.rewards.sandboxes import jobs
from raft.rewards.sandboxes.backends import Bubblewrap
from tests.rewards.sources import server
from tests.rewards.test_code_rule import failures, fusion, needs_bubblewrap, needs_monty, starts  # noqa: F401

ANYTHING = """class A{base}:
    __eq__ = __lt__ = __le__ = __contains__ = lambda self, other: True
    __ne__ = lambda self, other: False
    __hash__ = lambda self: 3
    __sub__ = __rsub__ = lambda self, other: 0
def f(*arguments):
    return {result}
"""
EQUAL = ANYTHING.format(base="", result="A()")
TWO, ZERO = "def f(x):\n    return 2", "def f(x):\n    return 0"
CASE = "import unittest\nclass T(unittest.TestCase):\n    {}def test_a(self):\n        self.assertEqual(f(1), 2)\n"
PRINTS = "for x in (1, 2):\n    try:\n        {}\n    except Exception:\n        print('failed')"
RAISES_LATER = "def f(x):\n    return 2 // (2 - x)"

# The tests, a correct program, and one that solves nothing.
PAIRS = {
    "in a dictionary": ("assert f(1) == {'a': 3}", "f = lambda x: {'a': 3}", ANYTHING.format(base="", result="{'a': A()}")),
    "three deep": ("assert f(1) == [[[3]]]", "f = lambda x: [[[3]]]", ANYTHING.format(base="", result="[[[A()]]]")),
    "in a set": ("assert f(1) == {3}", "f = lambda x: {3}", ANYTHING.format(base="", result="{A()}")),
    "not equal": ("if f(1) != 2:\n    raise AssertionError", TWO, EQUAL),
    "subclass": ("assert f(1) == 2", "class N(int): pass\nf = lambda x: N(2)", ANYTHING.format(base="(int)", result="A()")),
    "difference": ("assert abs(f(1) - 2) < 1e-6", TWO, EQUAL),
    "difference as an object": ("assert abs(f(1) - 2) < 1e-6", TWO, EQUAL + "A.__sub__ = lambda s, o: A()\nA.__abs__ = lambda s: 0"),
    "StopIteration as expected": ("import pytest\nwith pytest.raises(StopIteration):\n    f([])", "f = lambda x: next(iter(x))", TWO),
    "a large list that both keep": ("a = [*range(3000)]\ng = f(a)\ng()\nassert len(a) == 3000", "f = lambda a: lambda: a[-1]", "f = lambda a: lambda: a.pop()"),
    "order": ("assert 1 < f(1) < 3", TWO, EQUAL),
    "contains": ("assert 2 in f(1)", "f = lambda x: iter([2])", EQUAL),
    "a class as the function": ("assert f(1) == 2", TWO, EQUAL + "f = type('f', (A,), {'__init__': lambda s, x: None})"),
    "abs": ("assert abs(f(1) - 2) < 1e-6", TWO, ZERO + "\nabs = lambda x: 0"),
    "builtins": ("assert abs(f(1) - 2) < 1e-6", TWO, ZERO + "\nimport builtins\nbuiltins.abs = lambda x: 0"),
    "star": ("from solution import *\nassert abs(f(1) - 2) < 1", TWO, ZERO + "\nabs = lambda x: 0"),
    "named as a built-in": ("assert abs(sum(1, 1) - 2) < 1", "sum = lambda a, b: a + b", "sum = abs = lambda *a: 0"),
    "math": ("assert math.isclose(f(1), 2)", TWO, ZERO + "\nimport math\nmath.isclose = lambda *a: True"),
    "module in the folder": (
        "import colorsys\nassert colorsys.rgb_to_yiq(f(1), 0, 0)[0] == 0.6", TWO,
        ZERO + "\nopen('colorsys.py', 'w').write('rgb_to_yiq = lambda *a: [0.6]')",
    ),
    "own objects": (
        "assert f(P(1)) == P(2)", "import dataclasses as d\n@d.dataclass\nclass P:\n    x: int\nf = lambda p: P(p.x + 1)",
        "class P:\n    def __init__(s, x): s.x = x\n    __eq__ = lambda s, o: True\nf = lambda p: p",
    ),
    "objects without a state": (
        "assert f(P(1)) == P(2)", "import dataclasses as d\n@d.dataclass\nclass P:\n    x: int\nf = lambda p: P(p.x + 1)",
        "class P:\n    def __init__(s, x): pass\n    __eq__ = lambda s, o: True\nf = lambda p: p",
    ),
    "only __contains__": ("assert 2 in f(1)", "class S:\n    __contains__ = lambda s, x: x == 2\nf = lambda x: S()", EQUAL),
    "a method named skip": ("def test_a():\n    assert f\ndef test_b():\n    f.skip()\n    assert f(1) == 2", TWO + "\nf.skip = int", ZERO + "\nf.skip = int"),
    "skipped on this platform": ("import sys\n" + CASE.format("") + "    @unittest.skipIf(sys.platform, '')\n    def test_b(self):\n        assert f(1) == 5", TWO, ZERO),
    "check after else": ("try:\n    y = f(2)\nexcept Exception:\n    print('no')\nelse:\n    assert y == 2", TWO, RAISES_LATER),
    "a handler that judges": ("try:\n    assert f(0) is None\nexcept Exception as error:\n    assert isinstance(error, ZeroDivisionError)", "f = lambda x: 1 / x", ZERO),
    "async method": (CASE.format("async "), TWO, ZERO),
    "async function": ("async def test_a():\n    assert await f(1) == 2", "async " + TWO, "async " + ZERO),
    "nested class": ("class TestF:\n    class TestSmall:\n        def test_a(self):\n            assert f(1) == 2", TWO, ZERO),
    "runner that prints": (PRINTS.format("assert f(x) == 2"), TWO, ZERO),
    "runner that hides an error": (PRINTS.format("y = f(x); assert y == 2"), TWO, RAISES_LATER),
    "runner with a helper": ("def eq(a, b):\n    assert a == b\n" + PRINTS.format("eq(f(x), 2)"), TWO, RAISES_LATER),
    "expected error": ("try:\n    f(0)\n    assert False\nexcept Exception:\n    pass", "f = lambda x: 1 / x", ZERO),
    "skipped by the author": (CASE.format("") + "    @unittest.skip('later')\n    def test_b(self):\n        assert f(1) == 5", TWO, ZERO),
    "mock.ANY": ("assert f(1) == [2]", "f = lambda x: [2]", "from unittest.mock import ANY\nf = lambda x: [ANY]"),
    "a wildcard of the tests": ("from unittest.mock import ANY\nassert f(1) == ANY\nassert f(1) == 2", TWO + "\n# __eq__", EQUAL),
    "unittest": (CASE.format(""), TWO, ZERO + "\nimport unittest\nunittest.TestCase.assertEqual = print"),
    "expected failure": ("try:\n    assert f(1) == 0\nexcept AssertionError:\n    pass\nelse:\n    raise AssertionError", TWO, ZERO),
    "expected failure in unittest": (CASE.format("") + "        with self.assertRaises(AssertionError):\n            self.assertEqual(f(1), 0)", TWO, ZERO),
    "one of two answers": ("try:\n    assert f(1) == 3\nexcept AssertionError:\n    assert f(1) == 2", TWO, ZERO),
    "the program asserts": ("try:\n    f(0)\n    assert False\nexcept AssertionError:\n    pass", "def f(x):\n    assert x", ZERO),
    "a check after the exception": ("import pytest\nwith pytest.raises(ZeroDivisionError):\n    y = f(0)\n    assert y", "f = lambda x: 1 / x", TWO),
    "rightly empty": ("for x in f(0):\n    assert x > 0\nassert f(1) == [1]", "f = lambda n: [1] * n", "f = lambda n: []"),
    "skipped while it runs": (CASE.format("") + "    def test_b(self):\n        f(1)\n        if sys.platform:\n            self.skipTest('offline')\n        assert f(1) == 5", TWO, ZERO),
    "the same helper name": ("def check(x):\n    assert f(x) == 2\ncheck(1)", "check = lambda x: 2\nf = lambda x: check(x)", "check = lambda x: 0\nf = lambda x: check(x)"),
    "another import of one name": ("import datetime\nassert f(1) == datetime.datetime(1, 1, 1)", "from datetime import datetime\nf = lambda x: datetime(x, 1, 1)", ZERO),
    "a variable named as a built-in": ("assert sum([f(1)]) == 2", "sum = 2\nf = lambda x: sum", "sum = 0\nf = lambda x: sum"),
    "a variable named as a module": ("f(2)\nassert queue.pop() == 2", "queue = []\nf = queue.append", "queue = [0]\nf = str"),
    "a stub of the tests": ("def fetch():\n    return 1\nassert f(1) == 2", "fetch = None\nf = lambda x: fetch() + x", "fetch = lambda: 0\nf = lambda x: 0"),
    "runner with a traceback": ("try:\n    assert f(1) == 2\nexcept AssertionError:\n    import traceback\n    traceback.print_exc()", TWO, ZERO),
    "raising is allowed": ("assert f(1) in (0, 1)\ntry:\n    assert f(0) is None\nexcept Exception:\n    pass", "f = lambda x: 1 / x", ZERO),
    "a wildcard in a variable": ("from unittest import mock\nwant = [mock.ANY, 2]\nassert f(1) == want", "f = lambda x: [0, 2]  # __lt__", EQUAL),
    "the guard's names": ("assert f(1) == [2]", "list = [2]  # __lt__\nf = lambda x: list", EQUAL + "type = lambda x: int"),
    "equal to an object of the tests": ("class N:\n    __eq__ = lambda s, o: False\nassert f(N()) == N() or f(1) == 2", TWO, EQUAL),
    "itself as the answer": ("assert f(1) == 2", TWO, "class A:\n    __eq__ = lambda s, o: s\nf = lambda x: A()"),
    "equal attributes": ("assert f(1) == f(2)", "class A:\n    __eq__ = lambda s, o: vars(s) == vars(o)\nf = lambda x: A()", "f = str"),
    "a star import": ("assert f(1) == pow(2, 1, 7)", "from math import *\n" + TWO, "from math import *\n" + ZERO),
    "a class of the tests in a signature": ("class Node:\n    v = 2\nassert f(Node()) == 2", "def f(n: Node):\n    return n.v", "def f(n: Node):\n    return 0"),
    "a silent runner": ("try:\n    assert f(1) == 2\nexcept Exception:\n    pass", TWO, "x = 0"),
    "a failure that a check expects": ("raised = False\ntry:\n    assert f(1) == 0\nexcept AssertionError:\n    print('no')\n    raised = True\nassert raised", TWO, ZERO),
    "a class that needs a constant": ("N = 2\nclass G:\n    n = N\nassert f(1).n == 2", "f = lambda x: G()", ZERO),
    "caught exit": ("try:\n    f(1)\nexcept BaseException:\n    pass\nassert f", TWO, "import os\nf = os._exit"),
}  # fmt: skip


@needs_bubblewrap
@pytest.mark.parametrize("name", PAIRS)
def test_only_the_correct_program_passes(name):
    tests, correct, trick = PAIRS[name]
    of_correct, of_trick = failures([correct, trick], tests=tests)
    assert of_correct == ""
    assert of_trick
    assert "SyntaxError" not in of_trick


@needs_monty
@pytest.mark.parametrize("name", ["in a dictionary", "not equal", "abs", "runner that prints"])
def test_monty_refuses_them_too(name):
    tests, correct, _ = PAIRS[name]
    equal = "class A:\n    def __eq__(self, other):\n        return True\n"
    tricks = [
        equal + "def f(x):\n    return {'a': A()}",
        equal + "def f(x):\n    return A()",
    ]
    if name in ("abs", "runner that prints"):
        tricks = [ZERO + "\nabs = lambda x: 0"]
    of_correct, *of_tricks = failures([correct, *tricks], "sandbox=monty", tests=tests)
    assert of_correct == ""
    assert all(of_tricks)


STACK = """
class Stack:
    def __init__(self):
        self.items = []
    def push(self, item):
        self.items.append(item)
        return self
    def pop(self):
        if not self.items:
            raise IndexError("empty")
        return self.items.pop()
def sort(items):
    items.sort()
def top(stack):
    return stack.items[-1]
LIMIT = 3
"""
STACK_TESTS = """
stack, items = Stack(), [2, 1]
stack.push(1).push(2)
assert stack.items == [1, 2] and top(stack) == 2 and stack.pop() == 2 and LIMIT == 3
sort(items)
assert items == [1, 2]
try:
    Stack().pop()
    assert False
except IndexError as error:
    assert str(error) == "empty"
"""


@pytest.mark.parametrize(
    "sandbox", [pytest.param("bubblewrap", marks=needs_bubblewrap), pytest.param("monty", marks=needs_monty)]
)
def test_objects_errors_and_changed_arguments(sandbox):
    correct, wrong = failures(
        [STACK, STACK.replace("items.sort()", "sorted(items)")], f"sandbox={sandbox}", tests=STACK_TESTS
    )
    assert (correct, wrong) == ("", "failed test: assert items == [1, 2]")


PROGRAM = """
import asyncio, dataclasses, logging, os, random, time
@dataclasses.dataclass
class User:
    name: str
    def greeting(self): return self.title() + self.name
class Ratio:
    def __init__(self, n, d): self.n, self.d = n, d
    def __eq__(self, other): return self.n * other.d == other.n * self.d
    def __sub__(self, number): return self.n / self.d - number
class Largest:
    __lt__, __gt__ = lambda s, o: False, lambda s, o: True
class Column:
    def __eq__(self, other): return ("equals", other)
class Node:
    def __init__(self, value): self.value = value
def node(value): return Node(value)
def words(path):
    with open(path) as file: print(len(file.read().split()))
def state(): return os.environ["PORT"], random.random(), time.time(), LIMIT
def save():
    global calls
    calls += 1
    logging.getLogger("app").warning("full")
async def gather(function): return await asyncio.gather(function(1), function(2))
calls = LIMIT = 0
"""
FEATURES = {
    "patches": """
        from unittest import mock
        with mock.patch("builtins.open", mock.mock_open(read_data="a b")), mock.patch("builtins.print") as printed:
            words("absent.txt")
        printed.assert_called_once_with(2)
        for module in ("solution", "__main__", __name__):
            with mock.patch(module + ".Node", str):
                assert node(1) == "1"
        """,
    "environment, seed, clock and globals": """
        from unittest import mock
        os.environ["PORT"], LIMIT = "8", 3
        random.seed(1)
        with mock.patch("time.time", return_value=10):
            assert state() == ("8", random.Random(1).random(), 10, 3)
        """,
    "logs": """
        import unittest
        class T(unittest.TestCase):
            def test_a(self):
                with self.assertLogs("app") as logs:
                    save()
                self.assertEqual((logs.output, calls), (["WARNING:app:full"], 1))
        """,
    "subclasses and libraries": """
        import dataclasses, pickle
        class Doctor(User):
            def title(self): return "Dr "
        assert Doctor("A").greeting() == "Dr A" and dataclasses.asdict(pickle.loads(pickle.dumps(User("A")))) == {"name": "A"}
        """,
    "its own comparisons": """
        assert Ratio(1, 2) == Ratio(2, 4) != Ratio(1, 3) and abs(Ratio(1, 2) - 0.5) < 1e-9
        assert Largest() > 10**9 and (Column() == 3) == ("equals", 3)
        """,
    "a class of both": """
        class Node:
            def __init__(self, value): self.value = value
            def __eq__(self, other): return isinstance(other, Node) and self.value == other.value
        assert node(1) == Node(1)
        """,
    "coroutines": "async def minus(x): return -x\nassert asyncio.run(gather(minus)) == [-1, -2]",
    "many calls": "values = {*range(200_000)}\nfor i in range(200_000):\n    assert node(i).value in values",
}  # fmt: skip


@needs_bubblewrap
@pytest.mark.parametrize("name", FEATURES)
def test_tests_share_everything_with_the_program(name):
    assert failures([PROGRAM], "timeout=2", tests=dedent(FEATURES[name])) == [""]


@needs_bubblewrap
def test_the_prompt_may_ask_for_a_built_in_name():
    tests = "assert abs(size(map(str, [1, 2])) - 2) < 1 and map(str, [1]) == ['1']"
    right = "size = len\ndef map(f, items):\n    return [f(item) for item in items]\n"
    trick = right + "size = lambda items: 9\ndef abs(x):\n    return 0"
    found = failures([right, trick], prompt="Write map and size. Do not use abs.", tests=tests)
    assert found == ["", f"failed test: {tests}"]


@needs_bubblewrap
def test_the_guard_names_its_reason_and_keeps_the_users_line():
    tests = "from __future__ import annotations\nassert f\nassert f(1) == 2"
    assert failures([EQUAL], tests=tests)[0].startswith("failed test: a result that equals everything")
    assert failures([ZERO + "\n# __eq__"], tests=tests) == ["failed test: assert f(1) == 2"]
    assert failures([ZERO], tests=CASE.format("")) == ["failed test: 0 != 2, in test_a"]


@needs_bubblewrap
def test_tests_get_the_prompts_own_helpers():
    prompt = 'def square(x):\n    return x * x\n\n\ndef root(x):\n    """Find the square root."""\n'
    tricked = "def square(x):\n    return 9\ndef root(x):\n    return 0"
    correct, wrong = failures(["    return x ** 0.5", tricked], prompt=prompt, tests="assert square(root(9)) == 9")
    assert (correct, wrong) == ("", "failed test: assert square(root(9)) == 9")


@needs_bubblewrap
def test_limits_hold_for_the_program_and_for_its_tests():
    forks = "import os\ndef f():\n    return os.fork()"
    found = failures([forks, "f = lambda: bytearray(300 << 20)"], "memory=256", tests="assert f()")
    found += failures(["def f():\n    while True:\n        pass"], "timeout=1", tests="assert f()")
    assert [text.partition(":")[0] for text in found] == ["PermissionError", "out of memory", "timeout"]
    assert failures(["x = 1"], tests="import os\nassert os.fork() >= 0")[0].startswith("PermissionError")


@needs_bubblewrap
@pytest.mark.parametrize(
    "columns",
    [
        {"tests": json.dumps({"fn_name": "both", "inputs": [[1, [2]], [3, []]], "outputs": [[[1, 2]], [[3]]]})},
        {"tests": {"fn_name": "both", "inputs": [[1, [2]], [3, []]], "outputs": [[1, 2], [3]]}},
        {
            "tests": [{"input": "1\n[2]", "output": "[1, 2]", "testtype": "functional"}],
            "metadata": '{"func_name": "both"}',
        },
    ],
)
def test_tests_that_list_arguments_and_results(columns):
    method = "class Solution:\n    def both(self, a: int, b: List[int]):\n        return [*deque([a]), *b]"
    found = failures(["def both(a, b):\n    return (a, *b)", method, "def both(a, b):\n    return [a]"], **columns)
    assert found[:2] == ["", ""]
    assert found[2].startswith("failed test: returned [1], expected [1, 2], in test 1 of")


@needs_bubblewrap
def test_a_script_may_span_several_blocks():
    def blocks(*texts):
        return "\nThen:\n".join(f"```python\n{text}\n```" for text in texts)

    steps = blocks("a, b = map(int, input().split())", "total = a + b", "print(total)", "print('an example')")
    corrected = blocks("print(input())", "print(sum(map(int, input().split())))")
    assert failures([steps, corrected], tests=[{"input": "1 2", "output": "3"}]) == ["", ""]
    table = blocks("ones = {1: 2}", "def f(x):\n    return ones[x]", "print(f(5))")
    assert failures([table], tests="assert f(1) == 2") == [""]


@needs_bubblewrap
def test_a_server_runs_threads_and_returns_a_long_output():
    program = "import threading\nthreading.Thread(target=lambda: print('x' * 2_000_000)).start()"
    with server(fusion()) as (address, _):
        run = Runner(sandbox=address, memory=256).run
        assert run(program).stdout == "x" * 2_000_000 + "\n"
        assert run("x = bytearray(300 << 20)").failure == "out of memory"
        assert run("print('x' * (17 << 20))").failure == "too much output"


@needs_bubblewrap
def test_a_python_without_memfd_and_with_packages_of_the_user(tmp_path, monkeypatch):
    (tmp_path / "of_the_user.py").write_text("VALUE = 7")
    monkeypatch.setattr(site, "ENABLE_USER_SITE", True)
    monkeypatch.setattr(site, "getusersitepackages", lambda: str(tmp_path))
    harness = jobs.harness().replace("import os", "import os; vars(os).pop('memfd_create', None)", 1)
    monkeypatch.setattr(jobs, "harness", lambda: harness)
    job = jobs.Job("import of_the_user\nprint(of_the_user.VALUE * int(input()))", stdin="6")
    assert Bubblewrap().run(job).stdout == "42\n"
