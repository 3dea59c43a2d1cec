"""rule:calls, through raft score. Every verdict is derived by hand."""

import itertools
import json

import pytest

import raft
from raft.core.errors import UserError
from raft.data.chat.tool_calls import calls_in

ARGUMENTS = {
    "port": {"type": "string"},
    "days": {"type": "integer", "default": 1},
    "unit": {"type": "string", "enum": ["m", "ft"]},
    "code": {"type": "string"},
    "exact": {"type": "boolean"},
    "stops": {"type": "array", "items": {"type": "string"}},
    "boat": {"type": "object", "properties": {"draft": {"type": "number"}, "flag": {"default": "UK"}}},
}
TOOLS = [
    {"name": "tide", "parameters": {"type": "object", "properties": ARGUMENTS, "required": ["port"]}},
    {"name": "wind", "parameters": {"type": "object", "properties": {"port": {"type": "string"}}}},
]


def call(name="tide", **arguments):
    return {"name": name, "arguments": arguments}


def tagged(*calls):
    return "\n".join(f"<tool_call>\n{json.dumps(one)}\n</tool_call>" for one in calls)


def reasons(reference, *responses, rule="rule:calls", **columns):
    """Return the reason why each response is wrong, or "" if it is right."""
    given = {} if reference is None else {"answers": reference}
    rows = [{"query": "Tide?", "tools": TOOLS, "response": text} | given | columns for text in responses]
    return [" ".join(row.get("failures", {}).values()).partition(":")[0] for row in raft.score(rows, reward=rule)]


AYR, RYE = call(port="Ayr"), call(port="Rye")


@pytest.mark.parametrize(
    ("wanted", "given"),
    [
        ({"port": "Ayr", "days": 2}, {"days": 2.0, "port": " AYR"}),
        ({"port": "Ayr"}, {"port": "Ayr", "days": 1, "unit": None}),
        ({"port": "Ayr", "days": 1}, {"port": "Ayr"}),
        ({"port": "Ayr", "days": "2", "code": 7}, {"port": "Ayr", "days": 2, "code": "7"}),
        ({"port": "Ayr", "boat": {"draft": 2}}, {"port": "Ayr", "boat": {"flag": "UK", "draft": 2.0}}),
        ({"port": "Zo\xeb"}, {"port": "Zoe\u0308"}),
    ],
)
def test_arguments_are_compared_by_value_and_declared_type(wanted, given):
    assert reasons([call(**wanted)], tagged(call(**given))) == [""]


@pytest.mark.parametrize(
    ("wanted", "given"),
    [
        ({"days": 2}, {}),
        ({}, {"days": 2}),
        ({}, {"depth": 1}),
        ({"exact": True}, {"exact": 1}),
        ({"days": 1}, {"days": True}),
        ({"unit": "ft"}, {"unit": "FT"}),
        ({"code": "1.5"}, {"code": "15"}),
        ({"code": "7"}, {"code": 7}),
        ({"stops": ["a", "b"]}, {"stops": ["b", "a"]}),
        ({"stops": ["a"]}, {"stops": ["a", "a"]}),
        ({"boat": {"draft": 2}}, {"boat": {"draft": 2, "flag": "FR"}}),
    ],
)
def test_another_value_is_a_wrong_argument(wanted, given):
    assert reasons([call(port="Ayr", **wanted)], tagged(call(port="Ayr", **given))) == ["wrong argument"]


def test_capitals_count_on_request():
    assert reasons([AYR], tagged(call(port="ayr")), tagged(AYR), rule="rule:calls,match_case=true") == [
        "wrong argument",
        "",
    ]


def test_each_kind_of_mistake_has_its_reason():
    responses = {
        tagged(RYE, AYR): "",
        "Both at once.\n" + tagged(AYR, RYE): "",
        tagged(AYR): "missing call",
        "I do not know.": "missing call",
        tagged(AYR, RYE, RYE): "needless call",
        tagged(AYR, AYR): "wrong argument",
        tagged(AYR, call("wind", port="Rye")): "wrong tool",
        tagged(AYR, call("rain", port="Rye")): "wrong tool",
        tagged(AYR, RYE) + '<tool_call>{"name": "ti': "malformed call",
        tagged(AYR, {"name": "tide", "arguments": '{"port": "Rye"}'}): "malformed call",
        tagged(AYR, call(port="Rye", days="1")): "malformed call",
        f"Try these:\n```json\n{json.dumps([AYR, RYE])}\n```": "malformed call",
        f"<think>{tagged(AYR, RYE)} Perhaps not.</think>No.": "missing call",
    }
    assert reasons([AYR, RYE], *responses) == [*responses.values()]


@pytest.mark.parametrize(
    ("form", "port"),
    [
        ('<tool_call>{"name": "tide", "arguments": {PORT"port": "Ayr", "boat": BOAT}}</tool_call>', '"port": "Rye", '),
        ('<|tool_call_start|>[tide(PORTport="Ayr", boat=BOAT)]<|tool_call_end|>', 'port="Rye", '),
        ('<|tool_call>call:tide{PORTport:<|"|>Ayr<|"|>,boat:BOAT}<tool_call|>', 'port:<|"|>Rye<|"|>,'),
        (
            "<tool_call><function=tide>PORT<parameter=port>Ayr</parameter><parameter=boat>BOAT</parameter></function>"
            "</tool_call>",
            "<parameter=port>Rye</parameter>",
        ),
    ],
)
def test_a_call_with_a_key_twice_is_malformed(form, port):
    once, twice = '{"draft": 2}', '{"draft": 1, "draft": 2}'
    responses = [form.replace("PORT", a).replace("BOAT", b) for a, b in [("", once), (port, once), ("", twice)]]
    assert reasons([call(port="Ayr", boat={"draft": 2})], *responses) == ["", "malformed call", "malformed call"]


def test_a_key_may_recur_in_another_object_or_in_a_text():
    wanted = call(boat={"port": 1}, port='{"a": 1, "a": 2}', code="port")
    assert reasons([wanted], tagged(wanted)) == [""]


def test_a_servers_arguments_with_a_key_twice_stay_unread():
    cells = [[AYR | {"arguments": text}] for text in ('{"port": "Ayr"}', '{"port": "Rye", "port": "Ayr"}')]
    assert [isinstance(calls_in(cell)[0].arguments, dict) for cell in cells] == [True, False]


def test_where_no_call_is_right_a_response_must_still_be_whole():
    responses = {
        "I can only tell you the tide or the wind.": "",
        tagged(AYR): "needless call",
        "": "empty response",
        "[]": "empty response",
        "<tool_call>": "malformed call",
        "tide(port='Ayr')": "malformed call",
        '{"name": "rain", "arguments": {"port": "Ayr"}}': "malformed call",
    }
    assert reasons([], *responses) == [*responses.values()]
    assert reasons("[]", "I could try to", sample_id=0, finish_reason="length") == ["cut off"]


def test_calls_of_other_families_get_the_same_verdict():
    forms = [
        '[TOOL_CALLS]tide[ARGS]{"port": "Ayr", "days": 2}',
        "<tool_call><function=tide><parameter=port>Ayr</parameter><parameter=days>2</parameter></function></tool_call>",
        '<|tool_call>call:tide{days:2,port:<|"|>Ayr<|"|>}<tool_call|>',
        "[tide(port='Ayr', days=2)]",
        '{"name": "tide", "parameters": {"port": "Ayr", "days": 2}}',
    ]
    assert reasons([call(port="Ayr", days=2)], *forms) == [""] * 5
    assert reasons([call(port="Ayr", days=3)], *forms) == ["wrong argument"] * 5


def test_a_reference_of_bfcl_accepts_several_values():
    boat = {"draft": [2, 2.5], "flag": ["", "FR"]}
    wanted = [{"tide": {"port": ["St. Ives", "Ives"], "days": ["", 3], "boat": ["", boat]}}]
    right = [call(port="st ives"), call(port="Ives", days=3, boat={"draft": 2.5})]
    wrong = [call(days=3), call(port="Ives", days=2), call(port="Ives", boat={"flag": "FR"})]
    assert reasons(wanted, *map(tagged, right + wrong)) == [""] * 2 + ["wrong argument"] * 3


def test_a_call_that_fits_two_references_leaves_the_other_one_its_only_match():
    wanted = [{"tide": {"port": ports}} for ports in (["Ayr", "Rye", "Ely"], ["Ayr", "Rye"], ["Ayr"])]
    orders = itertools.permutations([AYR, RYE, call(port="Ely")])
    assert reasons(wanted, *(tagged(*order) for order in orders)) == [""] * 6


def test_the_form_is_enough_only_on_request():
    responses = {
        tagged(call(port="Anywhere", unit="m")): "",
        tagged(call(port="Ayr", unit="km")): "wrong argument",
        tagged(call(days=2)): "wrong argument",
        tagged(call(port="Ayr", depth=2)): "wrong argument",
        tagged(call("rain")): "wrong tool",
        "No.": "missing call",
    }
    assert reasons(None, *responses, rule="rule:calls,form_only=true") == [*responses.values()]
    with pytest.raises(UserError, match=r"given no reference: .* column answers.*form_only=true"):
        reasons(None, *responses)


def test_an_invalid_schema_accepts_nothing():
    broken = [{"name": "tide", "parameters": {"type": "object", "properties": {"port": {"pattern": "("}}}}]
    rows = [{"query": "Tide?", "tools": tools, "response": tagged(AYR)} for tools in (broken, TOOLS)]
    assert [row.get("verdict") for row in raft.score(rows, reward="rule:calls,form_only=true")] == [
        "unscored",
        "correct",
    ]


def test_a_reference_may_be_any_column_in_any_form():
    as_sent = {"type": "function", "id": "c1", "function": {"name": "tide", "arguments": '{"port": "Ayr"}'}}
    for gold in (AYR, json.dumps([AYR]), str([AYR]), [as_sent], {"tool_calls": [as_sent]}, tagged(AYR)):
        found = reasons(None, tagged(AYR), tagged(RYE), rule="rule:calls,column=gold", gold=gold)
        assert found == ["", "wrong argument"], gold


def test_data_that_cannot_be_checked_is_refused():
    with pytest.raises(UserError, match="no prompt has tools"):
        raft.score([{"prompt": "Tide?", "response": tagged(AYR)}], reward="rule:calls")
    with pytest.raises(UserError, match="a tool that it does not offer"):
        reasons([call("rain")], "No.")
    with pytest.raises(UserError, match="not a list of calls"):
        reasons(None, "No.", rule="rule:calls,column=gold", gold="Ayr")


def test_without_any_tool_no_call_is_right():
    rows = [{"query": "Tide?", "tools": [], "response": text} for text in ("I cannot.", tagged(AYR))]
    scored = raft.score([*rows, rows[1] | {"tools": TOOLS}], reward="rule:calls")
    assert [row.get("verdict") for row in scored] == ["correct", "wrong", None]


@pytest.mark.parametrize(
    ("argument", "right", "wrong"),
    [
        ({"type": "integer", "default": "1"}, 1, 2),
        ({"type": "string", "default": 9}, "9", "8"),
        ({"type": "int, optional, default=100, max=200"}, 100, 10),
        ({"type": "str, default = None"}, None, "None"),
        ({"type": "Tuple[int, int], default=(1, 2)"}, [1, 2], [1]),
    ],
)
def test_a_default_has_the_declared_type(argument, right, wrong):
    tools = [{"name": "tide", "parameters": {"page": argument}}]
    responses = tagged(call()), tagged(call(page=right)), tagged(call(page=wrong))
    assert reasons([call()], *responses, tools=tools) == ["", "", "wrong argument"]
    assert reasons([call(page=right)], *responses, tools=tools) == ["", "", "wrong argument"]


def test_the_links_of_a_pydantic_schema_are_followed():
    models = {"Unit": ARGUMENTS["unit"], "Boat": ARGUMENTS["boat"], "Loop": {"$ref": "#/$defs/Loop"}}
    linked = {name.lower(): {"anyOf": [{"$ref": f"#/$defs/{name}"}, {"type": "null"}]} for name in models}
    linked["days"] = {"type": "array", "items": {"type": "integer"}}
    tools = [{"name": "tide", "parameters": {"type": "object", "properties": linked, "$defs": models}}]
    right = {"unit": "m", "boat": {"draft": 2, "flag": "UK"}, "days": [5], "loop": 1}
    responses = tagged(call(**right)), tagged(call(**right | {"unit": "M"}))
    reference = [call(unit="m", boat={"draft": "2"}, days=["5"], loop=1)]
    assert reasons(reference, *responses, tools=tools) == ["", "wrong argument"]


def test_the_default_of_another_choice_of_a_union_does_not_count():
    cat, dog = ({"type": "object", "properties": {key: {"type": "integer", "default": 1}}} for key in ("lives", "bark"))
    tools = [{"name": "feed", "parameters": {"type": "object", "properties": {"pet": {"anyOf": [cat, dog]}}}}]
    row = {"query": "Q", "tools": tools, "answers": [call("feed", pet={})]}
    rows = [row | {"output": tagged(call("feed", pet={key: 1}))} for key in ("lives", "bark")]
    assert [row["verdict"] for row in raft.score(rows, reward="rule:calls")] == ["correct", "wrong"]
