"""Arguments whose schemas Pydantic writes with $ref and anyOf get their types, and the order of llama-server."""

import json
from enum import Enum
from itertools import compress

import pytest
from pydantic import BaseModel
from transformers import AutoTokenizer

import raft
from raft.data.chat.templates import ConversationTemplate
from raft.data.formats import parse_row
from raft.data.tokens.encoding import encode_rows


class Floor(Enum):
    first = "1"


class Stay(BaseModel):
    days: int = 1
    port: str


class Trip(BaseModel):
    floor: Floor | None = None
    code: str | None = None
    seats: int | None = None
    stays: list[Stay] | None = None
    then: Trip | None = None


TOOLS = [{"name": "book", "parameters": Trip.model_json_schema()}]


def scored(wanted, response):
    row = {"query": "Go.", "tools": TOOLS, "answers": [{"name": "book", "arguments": wanted}], "response": response}
    return raft.score([row], reward="rule:calls")[0]


@pytest.mark.parametrize("wanted", [{"floor": "1"}, {"code": "7"}, {"seats": 2}, {"then": {"seats": 2}}], ids=str)
def test_a_value_in_a_tag_gets_the_type_behind_its_reference(wanted):
    [(key, value)] = wanted.items()
    tag = f"<parameter={key}>\n{value if isinstance(value, str) else json.dumps(value)}\n</parameter>"
    assert scored(wanted, f"<tool_call>\n<function=book>\n{tag}\n</function>\n</tool_call>")["verdict"] == "correct"


def test_an_optional_number_in_quotes_is_malformed():
    row = scored({"seats": 2}, '<tool_call>{"name": "book", "arguments": {"seats": "2"}}</tool_call>')
    assert "lacks the declared type" in str(row["failures"])


def test_objects_behind_references_are_trained_in_the_order_of_llama_server(tiny_model):
    call = {"name": "book", "arguments": {"then": {"stays": [{"days": 2, "port": "Ayr"}], "seats": 1}, "code": "x"}}
    messages = [{"role": "user", "content": "Go."}, {"role": "assistant", "content": "", "tool_calls": [call]}]
    template = ConversationTemplate(tokenizer := AutoTokenizer.from_pretrained(tiny_model))
    (row,) = encode_rows(parse_row({"messages": messages, "tools": TOOLS}, "row"), template, max_length=2000).rows
    expected = '{"code": "x", "then": {"seats": 1, "stays": [{"port": "Ayr", "days": 2}]}}'
    assert expected in tokenizer.decode([*compress(row.tokens, row.loss_mask)])
