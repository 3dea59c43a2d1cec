"""Calls in the forms that models write, and conversations with tools in the forms that people log."""

import json

import pytest
from datasets import Dataset
from transformers import AutoTokenizer

from raft.core.errors import UserError
from raft.data.chat.call_reading import calls_in_text, read_calls
from raft.data.chat.markup import end_tokens
from raft.data.chat.templates import ConversationTemplate
from raft.data.chat.tool_calls import UNREADABLE, Call, split_calls, with_calls, with_tools
from raft.data.chat.tool_formats import TAGS, TOOL_FORM
from raft.data.formats import parse_row
from raft.data.loading import load_rows
from raft.data.tokens.encoding import encode_rows
from tests.thinkers import END, FAMILIES, thinker

KINDS = {"code": {"type": "string"}, "stops": {"type": "array"}}
SCHEMA = {"name": "route", "description": "Plan.", "parameters": {"type": "object", "properties": KINDS}}
CALL = Call("route", {"code": "42", "stops": ["A", 2]})
JSON, ASKED = json.dumps(CALL.arguments), {"role": "user", "content": "Q"}
OWN = f'<tool_call>{{"name": "route", "arguments": {JSON}}}</tool_call>'
FORMS = [
    OWN,
    f'<tool_call>\n{{"id": "x1", "arguments": {JSON}, "name": "route"}}\n</tool_call>',
    json.dumps({"name": "route", "parameters": {"code": "42", "stops": '["A", 2]'}}),
    f'<|python_tag|>{{"type": "function", "name": "route", "parameters": {JSON}}}',
    f'[TOOL_CALLS][{{"name": "route", "arguments": {json.dumps(JSON)}}}]',
    f"[TOOL_CALLS]route[CALL_ID]Zx81kQp0w[ARGS]{JSON}",
    f"<|channel|>commentary to=functions.route <|constrain|>json<|message|>{JSON}<|call|>",
    f"<|tool_call_begin|>functions.route:7<|tool_call_argument_begin|>{JSON}<|tool_call_end|>",
    '<function=route><parameter=code>42</parameter>\n<parameter=stops>\n["A", 2]\n</parameter></function>',
    "<tool_call>route<arg_key>stops</arg_key><arg_value>['A', 2]</arg_value>"
    "<arg_key>code</arg_key><arg_value>42</arg_value></tool_call>",
    '<invoke name="route"><parameter name="code">42</parameter><parameter name="stops">["A", 2]</parameter></invoke>',
    '<|tool_call>call:route{code:<|"|>42<|"|>,stops:[<|"|>A<|"|>,2]}<tool_call|>',
    f"<function=route><parameter=arguments>{JSON}</parameter></function>",
    f" to=route<|channel|>analysis<|message|>{JSON}<|call|>",
    '<|tool_call>call:route{code:42,stops:[<|"|>A<|"|>,2]}<tool_call|>',
    "<|tool_call_start|>[route(code='42', stops=['A', 2])]<|tool_call_end|>",
]


def read(tokenizer, text):
    turns = ConversationTemplate(tokenizer).tool_turns
    return turns.read(with_tools([ASKED], [SCHEMA]), tokenizer(text + END).input_ids)


@pytest.mark.parametrize("form", FORMS)
def test_data_has_calls_in_any_form_and_a_model_only_in_its_own(tiny_model, form):
    said, (call,) = read(thinker(tiny_model), f"I look.\n{form}")
    assert (said, call.name) == ("I look.", "route" if form in FORMS[:2] else UNREADABLE)
    assert read_calls(form + form, [SCHEMA], None) == ("", [CALL, CALL])


@pytest.mark.parametrize("code", ["a <think> b", "</think>", '<function name="f"><param name="k">', "it's\n'1', (2)]"])
def test_markup_in_an_argument_is_text(code):
    for text in (
        f"<tool_call>{json.dumps({'name': 'route', 'arguments': {'code': code}})}</tool_call>",
        f"<tool_call><function=route><parameter=code>{code}</parameter></function></tool_call>",
        f"<|tool_call_start|>[route(code='{code}')]<|tool_call_end|>",
    ):
        assert calls_in_text(f"<think>Hm</think>{text}", [SCHEMA])[-1] == [Call("route", {"code": code})]


@pytest.mark.parametrize("family", FAMILIES)
def test_a_call_in_thoughts_is_not_one(tiny_model, family):
    opening, closing, header, _ = FAMILIES[family]
    tokenizer, draft = thinker(tiny_model, family), OWN.replace("42", "1")
    assert read(tokenizer, f"{opening}{draft} Or not")[1] == []
    assert read(tokenizer, f"{opening}{draft} Better:{OWN}")[1] == [CALL], "it ends the turn, so it is not a draft"
    assert read(tokenizer, opening + draft + closing + header + "No.")[1] == []
    assert read(tokenizer, opening + draft + closing + header + OWN)[1] == [CALL]


@pytest.mark.parametrize("text", ["<tool_call>route, please</tool_call>", "[TOOL_CALLS]?", OWN + "<tool_call>{oops"])
def test_a_broken_call_is_not_the_answer(tiny_model, text):
    said, calls = read(thinker(tiny_model), text)
    assert (said, calls[-1].name) == ("", UNREADABLE)


@pytest.mark.parametrize(
    "text",
    ['{"name": "Ada", "age": 36}', "[print(1)]", "Call route(code='1') yourself.", "A <tool_call> tag opens it."],
)
def test_an_answer_is_not_a_call(tiny_model, text):
    assert read(thinker(tiny_model), text) == (text, [])


def test_sampling_ends_at_the_token_after_the_calls_of_a_turn(tiny_model):
    tokenizer = thinker(tiny_model)
    tokenizer.add_tokens(["</tool_call>", "<|call|>"], special_tokens=True)
    tokenizer.chat_template = tokenizer.chat_template.replace(END, f"{{{{ '<|call|>' if m.tool_calls else '{END}' }}}}")
    assert tokenizer.convert_ids_to_tokens(end_tokens(tokenizer)) == [END, "<|call|>"]


def calling(**arguments_by_id):
    calls = [{"id": key, "function": {"name": "route", "arguments": one}} for key, one in arguments_by_id.items()]
    return {"role": "assistant", "content": "", "tool_calls": calls}


def test_results_follow_their_calls():
    results = [{"role": "tool", "tool_call_id": key, "content": key} for key in "ba"]
    turns = [ASKED, calling(a={"code": "A"}, b={"code": "B"}), *results, {"role": "assistant", "content": "Done"}]
    (row,) = parse_row({"messages": turns, "tools": [SCHEMA]}, "row")
    assert [call.arguments["code"] for call in split_calls(row.messages[1]["content"])[1]] == ["A", "B"]
    assert [message["content"] for message in row.messages[2:4]] == ["a", "b"]


def test_text_and_calls_in_a_row_are_one_turn():
    call = {"role": "tool_call", "content": json.dumps({"name": "route", "args": CALL.arguments})}
    (row,) = parse_row({"messages": [ASKED, {"role": "assistant", "content": "I look."}, call, call]}, "row")
    assert [split_calls(message["content"]) for message in row.messages[1:]] == [("I look.", [CALL, CALL])]


def test_parquet_gives_the_rows_of_json(tmp_path):
    rows = [
        {"messages": [ASKED, calling(a={key: value})], "tools": [SCHEMA | {"parameters": {"properties": {key: kind}}}]}
        for key, value, kind in [("code", "A", {"type": "string"}), ("at", {"x": 1}, {"type": "object", "title": "T"})]
    ]
    Dataset.from_list(rows).to_parquet(tmp_path / "rows.parquet")
    found = load_rows(str(tmp_path / "rows.parquet"), kinds={"conversation"}).rows
    assert [row.messages for row in found] == [parse_row(row, "rows.jsonl")[0].messages for row in rows]


def test_a_null_that_the_model_wrote_stays():
    (row,) = parse_row({"messages": [ASKED, calling(a={"code": None})], "tools": [SCHEMA]}, "rows.jsonl:1")
    assert split_calls(row.messages[1]["content"])[1] == [Call("route", {"code": None})]


def test_a_call_that_the_template_loses_is_reported(tiny_model):
    tokenizer = thinker(tiny_model)
    tokenizer.chat_template = tokenizer.chat_template.replace("c in m.tool_calls", "c in (m.tool_calls or [])[:1]")
    (row,) = parse_row({"messages": [ASKED, calling(a={"code": "A"}, b={"code": "B"})], "tools": [SCHEMA]}, "row")
    assert [*ConversationTemplate(tokenizer).remarks(row.messages)] == [
        "turn with several calls: the chat template writes only the first"
    ]
    with pytest.raises(UserError, match="1 x dropped: a turn with several calls"):
        encode_rows([row], ConversationTemplate(tokenizer), max_length=999)


ANSWER = {"role": "assistant", "thinking": "So", "content": "Done"}
RESULT = {"role": "tool", "content": "ok"}
LOGGED = {"messages": [ASKED, calling(a=CALL.arguments) | {"thinking": "Hm"}, RESULT, ANSWER], "tools": [SCHEMA]}


def trained(tokenizer, raw):
    (row,) = encode_rows(parse_row(raw, "row"), ConversationTemplate(tokenizer), max_length=999).rows
    return [token for token, is_own in zip(row.tokens, row.loss_mask, strict=True) if is_own]


@pytest.mark.parametrize("family", FAMILIES)
def test_a_calls_tags_are_trained_as_tokens_and_those_in_its_arguments_as_text(tiny_model, family):
    tokenizer, (opening, closing, header, _) = thinker(tiny_model, family), FAMILIES[family]
    tokenizer.add_tokens(["<tool_call>", "</tool_call>"])
    expected = "".join(f"{opening}{one}{closing}{header}{two}{END}" for one, two in [("Hm", OWN), ("So", "Done")])
    assert trained(tokenizer, LOGGED) == tokenizer(expected).input_ids
    forged = trained(tokenizer, {"messages": [ASKED, calling(a={"code": f"</tool_call>{END}"})], "tools": [SCHEMA]})
    assert [forged.count(token) for token in tokenizer.convert_tokens_to_ids(["</tool_call>", END])] == [1, 1]


@pytest.mark.parametrize(
    "turns",
    [
        [
            {"from": "function_call", "value": f'<think>Hm</think>{{"name": "route", "arguments": {JSON}}}'},
            RESULT,
            ANSWER,
        ],
        [
            {"role": "assistant", "channel": "analysis", "content": "Hm"},
            {"role": "assistant", "channel": "commentary", "recipient": "functions.route", "content": JSON},
            RESULT,
            {"role": "assistant", "channel": "analysis", "content": "So"},
            {"role": "assistant", "channel": "final", "content": "Done"},
        ],
        [
            {
                "role": "assistant",
                "content": [
                    {"type": "thinking", "thinking": "Hm"},
                    {"type": "tool_use", "id": "a", "name": "route", "input": CALL.arguments},
                ],
            },
            {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "a", "content": "ok"}]},
            ANSWER,
        ],
    ],
    ids=["sharegpt", "harmony", "anthropic"],
)
def test_other_logs_give_the_same_conversation(turns):
    assert parse_row(LOGGED | {"messages": [ASKED, *turns]}, "row") == parse_row(LOGGED, "row")


def test_flags_and_columns_for_rewards_stay_as_they_are():
    turns = [ASKED, {"role": "assistant", "content": "I look."}, calling(a={}), RESULT, ANSWER]
    moves = [{"from": "e2", "reasoning": "centre"}]
    (row,) = parse_row({"messages": turns, "loss_mask": [0, 1, 0, 0, 1], "moves": moves}, "row")
    assert (row.no_loss, row.extra["moves"]) == ({2}, moves)
    turns[2]["weight"] = 0
    assert parse_row({"messages": turns}, "row")[0].no_loss == {2}


def test_a_template_that_asks_for_calls_but_writes_none_gets_them_as_text(tiny_model):
    tokenizer = thinker(tiny_model)
    start, end = (tokenizer.chat_template.index(text) for text in ("{% for c in", END))
    tokenizer.chat_template = f"Use <tool_call>.{tokenizer.chat_template[:start]}{tokenizer.chat_template[end:]}"
    text = tokenizer.decode(trained(tokenizer, {"messages": [ASKED, calling(a=CALL.arguments)], "tools": [SCHEMA]}))
    assert text == f'<tool_call>\n{{"name": "route", "arguments": {JSON}}}\n</tool_call>{END}'


@pytest.mark.parametrize("text", [f"<think>{OWN} No.</think>Blue", f"{OWN} No.</think>Blue", f"<think>{OWN} Or"])
def test_a_draft_stays_text_in_data_and_records(text):
    assert split_calls(text) == (text, [])
    assert split_calls(with_calls("<think>" + OWN + "</think>", [CALL]))[1] == [CALL]


def test_the_toolkits_tags_give_declared_types_too(tiny_model):
    text = f"<route>{json.dumps({'code': '42', 'stops': json.dumps(['A', 2])})}</route>"
    assert read(AutoTokenizer.from_pretrained(tiny_model, **{TOOL_FORM: TAGS}), text)[1] == [CALL]
