"""A checker accepts a right answer however its reference is written, and refuses a reference that proves nothing."""

import pytest

import raft
from raft.core.errors import UserError
from raft.rewards.code.tests import StdioTest, read_tests


@pytest.mark.parametrize(
    ("rule", "question", "answer", "response", "verdict"),
    [
        ("math", "What is 1 / 100000?", 1e-05, r"\boxed{0.00001}", "correct"),
        ("math", "What is 1 / 100000?", "0.00001", "1e-05", "correct"),
        ("math", "What is 400000 * 300000?", "1.2E+11", "120,000,000,000", "correct"),
        ("math", "What is 400000 * 300000?", r"1.2 \times 10^{11}", "120000000000", "correct"),
        ("math", "What is 1 / 100000?", "1e-05", "1/100000", "wrong"),
        ("math", "Write 0.00001 in scientific notation.", "1e-05", "0.00001", "wrong"),
        ("exact", "How much?", 1e-05, "0.00001", "correct"),
        ("exact", "How much?", 2.50, "2.50", "correct"),
        ("exact", "How much?", 1e-05, "0.00002", "wrong"),
        ("exact", "Which version?", "2.5", "2.50", "wrong"),
    ],
)
def test_a_number_is_a_number_in_any_notation(rule, question, answer, response, verdict):
    (row,) = raft.score([{"prompt": question, "answer": answer, "response": response}], reward=f"rule:{rule}")
    assert row["verdict"] == verdict


def test_a_printed_number_may_have_an_exponent():
    assert StdioTest("", "1e-05 1.2E+11").accepts("0.00001 120000000000.0")
    assert not StdioTest("", "1e-05").accepts("0.001")


def test_outputs_that_are_all_empty_are_not_tests():
    empty = {"input": "1", "output": "\n"}
    assert len(read_tests([empty, {"input": "2", "output": "2"}], {})) == 2
    with pytest.raises(ValueError, match="only empty outputs"):
        read_tests([empty], {})


def test_a_schema_that_accepts_anything_is_refused(tmp_path):
    (tmp_path / "schema.json").write_text('{"name": "person", "schema": {"type": "object"}}')
    with pytest.raises(UserError, match="accepts any JSON: found name, schema"):
        raft.score([{"prompt": "Who?", "response": "1"}], reward=f"rule:json,schema={tmp_path}/schema.json")
