"""Values and schemas in calls that are not JSON, whose parsers take the types from the tools."""

import pytest
from transformers import AutoTokenizer

from raft.data.chat.templates import ConversationTemplate
from raft.data.chat.tokenizing import Rendering
from raft.data.chat.tool_calls import UNREADABLE, Call, with_calls, with_tools
from raft.models.saved_task import ModelTask
from raft.models.serving import server_commands
from raft.runs import upgrade

KINDS = {
    "limit": {"type": ["integer", "null"]},
    "note": {"type": ["string", "null"]},
    "tags": {"type": "array"},
    "is_new": {"type": "boolean"},
}
EACH = "{% for k, v in f.arguments | items %}"
XML = "<tool_call><function={{ f.name }}>" + EACH + "<parameter={{ k }}>{{ v }}</parameter>{% endfor %}</function>"
XML += "</tool_call>"
BRACED = "<|tool_call>call:{{ f.name }}{{ '{' }}" + EACH + "{{ k }}:{{ '<|\"|>' ~ v ~ '<|\"|>' if v is string else v }}"
BRACED += "{{ ',' if not loop.last }}{% endfor %}}<tool_call|>"
PYTHON = "<|tool_call_start|>[{{ f.name }}(" + EACH + "{{ k }}={{ v | tojson if v is string else v }}"
PYTHON += "{{ ', ' if not loop.last }}{% endfor %})]<|tool_call_end|>"
NESTED = {"$defs": {"Node": {"type": "object", "properties": {"size": {"type": "integer"}}}}}


def template_of(model, written, shown="tools | tojson"):
    tokenizer = AutoTokenizer.from_pretrained(model)
    tokenizer.chat_template = (
        f"{{{{ {shown} if tools }}}}{{% for m in messages %}}<|im_start|>{{{{ m.role }}}}:{{{{ m.content }}}}"
        f"{{% for c in m.tool_calls %}}{{% set f = c.function %}}{written}{{% endfor %}}<|im_end|>{{% endfor %}}"
        "{{ '<|im_start|>assistant:' if add_generation_prompt }}"
    )
    return ConversationTemplate(tokenizer)


def asked(parameters=None):
    tool = {"name": "find", "parameters": parameters or {"type": "object", "properties": KINDS}}
    return with_tools([{"role": "user", "content": "Find the size."}], [tool])


def read(template, text):
    return template.tool_turns.read(asked(), template.tokenizer.encode(text, add_special_tokens=False))[1]


@pytest.mark.parametrize(
    ("written", "null", "listed"), [(XML, ">null<", '["a", null]'), (PYTHON, "=None", "['a', None]")]
)
def test_every_turn_is_trained_in_the_spelling_that_its_parser_reads(tiny_model, written, null, listed):
    template, call = template_of(tiny_model, written), Call("find", {"limit": None, "tags": ["a", None]})
    answer = {"role": "assistant", "content": with_calls("", [call])}
    segments = template.segments([*asked(), answer, {"role": "tool", "content": "1"}, answer])
    first, second = (segment.text for segment in segments if segment.is_response)
    assert first == second
    assert null in first
    assert listed in first
    assert read(template, first) == [call]


def test_a_reward_model_of_format_11_reads_calls_as_it_was_trained(tiny_model):
    stored = Rendering.of(upgrade.contract({"format": 11})["rendering"])
    template = ConversationTemplate(template_of(tiny_model, XML).tokenizer, rendering=stored)
    answer = {"role": "assistant", "content": with_calls("", [Call("find", {"limit": None})])}
    assert ">None<" in "".join(segment.text for segment in template.segments([*asked(), answer]))


def test_a_constant_of_python_counts_only_if_the_parser_reads_it(tiny_model):
    template = template_of(tiny_model, XML)

    def calls(key, text):
        return read(template, f"<tool_call><function=find><parameter={key}>{text}</parameter></function></tool_call>")

    assert calls("note", "None") == [Call("find", {"note": "None"})]
    assert calls("note", "null") == [Call("find", {"note": None})]
    assert calls("is_new", "True") == [Call("find", {"is_new": True})]
    assert [call.name for call in calls("limit", "None") + calls("tags", "['a']")] == [UNREADABLE] * 2


def test_minicpms_parser_reads_python(tiny_model):
    written = '<function name="{{ f.name }}">' + EACH + '<param name="{{ k }}">{{ v }}</param>{% endfor %}</function>'
    text = """<function name="find"><param name="note">None</param><param name="tags">['a']</param></function>"""
    assert read(template_of(tiny_model, written), text) == [Call("find", {"note": None, "tags": ["a"]})]


@pytest.mark.parametrize("given", ["limit:null", "tags:[{a:null}]"])
def test_gemmas_null_is_not_none(tiny_model, given):
    template, text = template_of(tiny_model, BRACED), f"<|tool_call>call:find{{{given}}}<tool_call|>"
    assert [read(template, one)[0].name for one in (text, text.replace("null", "None"))] == ["find", UNREADABLE]


def test_references_that_the_parser_ignores_are_reported(tiny_model, tmp_path):
    nested = asked(NESTED | {"type": "object", "properties": {"root": {"$ref": "#/$defs/Node"}}})
    for written, is_lost in ((XML, True), (PYTHON, False)):
        template = template_of(tiny_model, written)
        assert ("$ref" in str([*template.remarks(nested)])) == is_lost
        assert not [*template.remarks(asked())]
        template.tokenizer.save_pretrained(tmp_path)
        assert ("$ref" in server_commands(tmp_path, "model", ModelTask(), {}, "", "own")) == is_lost


def test_arguments_that_the_template_drops_are_reported(tiny_model):
    shown = "tools[0].function.description ~ (tools[0].function.parameters.properties or {}) | tojson"
    template = template_of(tiny_model, PYTHON, shown)
    for messages, is_lost in ((asked(NESTED | {"$ref": "#/$defs/Node"}), True), (asked(), False)):
        remarks = template.remarks(messages, rendered=template.render_prompt(messages))
        assert ["arguments the prompt lacks" in remark for remark in remarks] == [True] * is_lost
