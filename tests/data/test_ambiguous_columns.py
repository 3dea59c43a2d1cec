"""Test the reading of rows whose columns are ambiguous."""

import json

import pytest

from raft.core.errors import UserError
from raft.data.loading import load_rows
from raft.data.reading import ReadingConfig


def said(*texts):
    return [{"role": ("user", "assistant")[i % 2], "content": text} for i, text in enumerate(texts)]


def contents(row):
    return [message["content"] for message in row.messages]


def parameters(row):
    return json.loads(row.messages[0]["tools"])[0]["parameters"]


REFUSED = "refused"
TOOL = {"name": "f", "parameters": '{"type": "object"}'}
THINKING = [*said("Q"), {"role": "assistant", "content": "A", "reasoning_content": "Hm."}]
THREAD = {"text": "Hello", "role": "user", "parent_id": "1"}
SQL = {"question": "Q", "query": "SELECT 1", "db_id": "a"}
LONG_PAIR = {"chosen": said("Q", "a", "Q2", "b"), "rejected": said("Q", "c", "Q2", "d")}

# The row, its kind, the flags, what to look at, and the result.
READINGS = {
    "response column": ({"prompt": "Q", "response": "A"}, "prompt", {}, lambda row: [*row.extra], ["response"]),
    "context": ({"question": "Q", "context": "C"}, "prompt", {}, contents, ["C\n\nQ"]),
    "tools": ({"messages": said("Q"), "tools": [TOOL]}, "prompt", {}, contents, ["Q"]),
    "long pair": (LONG_PAIR, "preference", {}, lambda row: row.chosen, "b"),
    "reasoning": ({"messages": THINKING}, "conversation", {}, lambda row: "Hm." in contents(row)[1], True),
    "thread": (THREAD, "text", {}, lambda row: row.text, REFUSED),
    "prefill": ({"prompt": said("Q", "So")}, "prompt", {}, lambda row: row.messages[0].get("prefill"), "So"),
    "settings": (
        {"prompt": "Q", "chat_template_kwargs": {"a": 1}}, "prompt", {},
        lambda row: ("chat_template_kwargs" in row.messages[0], row.extra["chat_template_kwargs"]), (True, {"a": 1}),
    ),
    "settings and context": (
        {"question": "Q", "context": "C", "chat_template_kwargs": {"a": 1}}, "prompt", {},
        lambda row: (contents(row), row.messages[0].get("chat_template_kwargs")), (["C\n\nQ"], '{"a": 1}'),
    ),
    "tools and context": (
        {"question": "Q", "context": "C", "tools": [TOOL]}, "prompt", {}, parameters, {"type": "object"},
    ),
    "truth value": ({"question": "Q", "answer": True}, "conversation", {}, contents, ["Q", "True"]),
    "response first": ({"question": "Q", "answer": "A", "response": "R"}, "conversation", {}, contents, ["Q", "R"]),
    "reference": ({"question": "Q", "context": "C"}, "prompt", {"reference_columns": ["context"]}, contents, ["Q"]),
    "query": (SQL, "prompt", {}, contents, ["Q"]),
    "schema as text": ({"messages": said("Q"), "tools": [TOOL]}, "prompt", {}, parameters, {"type": "object"}),
}  # fmt: skip


@pytest.mark.parametrize("name", READINGS)
def test_a_row_is_read_as_it_is_meant(name, tmp_path):
    row, kind, flags, look, expected = READINGS[name]
    file = tmp_path / "rows.jsonl"
    file.write_text(json.dumps(row) + "\n")
    try:
        found = look(load_rows(str(file), kinds={kind}, reading=ReadingConfig(**flags)).rows[0])
    except UserError:
        found = REFUSED
    assert found == expected
