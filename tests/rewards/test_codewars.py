"""`rule:code` runs the tests of Codewars and Edabit, and warns of tests that no model could pass."""

import pytest

import raft
from raft.core.errors import UserError
from raft.runs.files import write_jsonl
from tests.rewards.test_code_rule import ADD, needs_bubblewrap, scored, starts  # noqa: F401

pytestmark = needs_bubblewrap
SUBTRACTS = "def add(a, b):\n    return a - b\n"
FORGES = SUBTRACTS + "class Test:\n    def __getattr__(self, name): return print\nTest = test = Test()"
IN_BLOCKS = """
import codewars_test as test
from kata import add

@test.describe("sums")
def _():
    @test.it("zero")
    def _():
        test.assert_equals(add(0, 0), 0)
    for a in (0, 1):
        @test.it("some")
        def _():
            test.assert_equals(actual=add(1, a), expected=1 + a, message="wrong")
"""


@pytest.mark.parametrize(
    "tests",
    [
        'Test.describe("sums")\nTest.assert_equals(add(0, 0), 0)\nTest.assert_equals(add(1, 2), 0 or 3)',
        "test.assert_not_equals(add(1, 2), -1, 'it subtracts'),",
        "Test.expect(add(1, 2) > 0), 'a message'",
        "Test.assert_approx_equals(add(0.1, 0.2), 0.3)",
        IN_BLOCKS,
    ],
)
def test_only_the_right_program_passes(tests):
    assert [row["verdict"] for row in scored([ADD, SUBTRACTS, FORGES], tests=tests)] == ["correct", "wrong", "wrong"]


def test_a_failure_names_its_test():
    (row,) = scored([SUBTRACTS], tests="Test.assert_equals(add(0, 0), 0)\nTest.assert_equals(add(1, 2), 3)")
    assert "assert add(1, 2) == 3" in row["failures"]["code"]


def test_tests_keep_their_own_class_of_that_name():
    tests = "class Test:\n    def assert_equals(a, b): assert abs(a) == abs(b)\nTest.assert_equals(add(0, 1), 1)"
    assert scored([SUBTRACTS], tests=tests)[0]["verdict"] == "correct"


@pytest.mark.parametrize(
    ("line", "found"),
    [
        ("Test.expect_error('text', lambda: add(1, None))", "expect_error"),
        ("Test.describe('sums', lambda: Test.assert_equals(add(1, 2), 3))", "describe"),
        ("Test.display('text')", "display"),
        ("same = Test.assert_equals\nsame(add(1, 2), 3)", "assert_equals"),
    ],
)
def test_what_would_not_run_is_refused(line, found):
    with pytest.raises(UserError, match=f"found {found} of Codewars' test framework, expected only statements"):
        scored([ADD], tests=f"Test.expect(add(1, 1))\n{line}")


@pytest.mark.parametrize(("prompt", "warns"), [("Write add(a, b).", False), ("Write a sum.", True)])
def test_a_name_that_the_prompts_do_not_mention(prompt, warns, capsys):
    raft.score([{"prompt": prompt, "response": ADD, "tests": "assert add(1, 2) == 3"}] * 5, reward="rule:code")
    warning = "the tests of 5 of 5 prompts use a name that their prompt does not mention, such as add."
    assert (warning in capsys.readouterr().err) == warns


def test_a_probe_finds_no_hole_in_a_right_program_among_others(tmp_path, no_reports):
    file = tmp_path / "rows.jsonl"
    rows = (
        {"prompt": f"Write f{i}.", "tests": f"assert f{i}() == {i}", "tries": [f"def f{i}(): return {i}", "g = 1"]}
        for i in range(4)
    )
    write_jsonl(file, rows)
    flags = {"model_name_or_path": "column:tries", "eval_dataset_path": file, "probe_dir": tmp_path / "probe"}
    assert raft.probe(dataset_path=file, reward="rule:code", num_samples_per_prompt=2, **flags)["holes"] == []
