"""Sorting the arguments of a sampled turn changes nothing else in it."""

import pytest
from transformers import AutoTokenizer

from raft.data.chat.sampled_responses import with_sorted_turns
from raft.data.chat.templates import ConversationTemplate
from raft.data.formats import parse_row
from tests.thinkers import thinker

KINDS = {"port": {"type": "string"}, "days": {"type": "number"}}
TOOLS = [{"name": "tide", "parameters": {"type": "object", "properties": KINDS}}]
CALL = '<tool_call>\n{"name": "tide", "arguments": {ARGUMENTS}}\n</tool_call>'


@pytest.mark.parametrize("load", [thinker, AutoTokenizer.from_pretrained])
@pytest.mark.parametrize("sampled", ['"days": 2.5, "port": "Ayr"', '"days":2.50,"port":"Ayr"'])
@pytest.mark.parametrize(
    "turn", [CALL, f"{CALL}\nNow I wa", f"<think>\nHm.\n</think>\n\nFirst.{CALL}\n{CALL}\nI wait.<|im_end|>"]
)
def test_only_the_arguments_move(tiny_model, load, sampled, turn):
    template = ConversationTemplate(tokenizer := load(tiny_model))
    (row,) = parse_row({"prompt": "Tide?", "tools": TOOLS}, "row")
    tokens = tokenizer.encode(turn.replace("ARGUMENTS", sampled), add_special_tokens=False)
    new, mask = with_sorted_turns(template, row.messages, "", tokens, [1] * len(tokens))
    assert tokenizer.decode(new) == turn.replace("ARGUMENTS", '"port": "Ayr", "days": 2.5')
    assert mask == [True] * len(new)


def test_a_value_is_not_taken_for_the_start_of_another(tiny_model):
    template = ConversationTemplate(tokenizer := AutoTokenizer.from_pretrained(tiny_model))
    (row,) = parse_row({"prompt": "Tide?", "tools": TOOLS}, "row")

    def calls(*arguments):
        return "\n".join(CALL.replace("ARGUMENTS", one) for one in arguments)

    sampled = calls('"days": 2, "port": "Ayr"', '"days": 2, "port": "Ayr Bay"', '"days": 1, "port": "\\u00c5s"')
    tokens = tokenizer.encode(sampled, add_special_tokens=False)
    new, _ = with_sorted_turns(template, row.messages, "", tokens, [1] * len(tokens))
    wanted = calls('"port": "Ayr", "days": 2', '"port": "Ayr Bay", "days": 2', '"port": "Ås", "days": 1')
    assert tokenizer.decode(new) == wanted
