"""A saved chat template writes tools, calls and results as training did, and stored models keep their tags."""

import json
import shlex
import shutil
from pathlib import Path

import pytest
from transformers import AutoTokenizer

from raft.cli.main import main
from raft.core.config import ModelConfig
from raft.data.chat.sampled_responses import called_in_tokens
from raft.data.chat.templates import ConversationTemplate
from raft.data.chat.tokenizing import Rendering
from raft.data.chat.tool_calls import Call
from raft.data.chat.tool_formats import HERMES, TOOL_FORM, with_preamble
from raft.data.formats import parse_row
from raft.data.tokens.encoding import encode_rows
from raft.models.saved_task import record_task
from raft.models.serving import layout_of
from raft.models.tokenizer import export_tokenizer, load_tokenizer
from raft.runs.files import write_json, write_jsonl
from tests.conftest import CHAT_TEMPLATE
from tests.thinkers import thinker

PORT = {"type": "string", "enum": ["Ayr", "Århus"], "description": "A <b>port's</b> name"}
PARAMETERS = {"type": "object", "properties": {"days": {"type": "integer"}, "port": PORT}, "required": ["port"]}
TIDE = {"name": "tide", "description": "Tide at 港.", "parameters": PARAMETERS}
TOOLS = [{"type": "function", "function": TIDE}]
SYSTEM, QUESTION = {"role": "system", "content": "Be brief."}, {"role": "user", "content": "Tides?"}


def calling(*arguments, content=""):
    calls = [{"type": "function", "function": {"name": "tide", "arguments": one}} for one in arguments]
    return {"role": "assistant", "content": content, "tool_calls": calls}


EPISODE = [
    QUESTION,
    calling({"port": "Århus", "days": 2}, {"port": "Ayr"}, content="I look."),
    {"role": "tool", "content": "high"},
    {"role": "tool", "content": '{"low": true}'},
    calling({"port": "Ayr"}),
    {"role": "tool", "content": "low"},
    {"role": "assistant", "content": "Both."},
    {"role": "user", "content": "Thanks"},
    {"role": "assistant", "content": "Bye."},
]
TURN = "<|im_start|>{{ m.role }}\n{{ m.content | trim }}<|im_end|>\n"
ANSWER = "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
FAMILIES = {  # the tokenizer's template, and --template
    "ChatML": (CHAT_TEMPLATE, "auto"),
    "a default system message": (
        "{% if messages[0].role != 'system' %}I am Bot.{% endif %}{% for m in messages %}"
        + TURN
        + "{% endfor %}"
        + ANSWER,
        "auto",
    ),
    "rejects a system message": (
        "{% for m in messages %}{% if (m.role == 'user') != (loop.index0 % 2 == 0) or m.role == 'system' %}"
        "{{ raise_exception('Roles must alternate') }}{% endif %}" + TURN + "{% endfor %}" + ANSWER,
        "auto",
    ),
    "drops a system message": (
        "{% for m in messages if m.role != 'system' %}" + TURN + "{% endfor %}" + ANSWER,
        "auto",
    ),
    "tools without calls": ("{{ tools | tojson if tools }}" + CHAT_TEMPLATE, "auto"),
    "starts with a new line": ("\n" + CHAT_TEMPLATE, "auto"),
    "named templates": ({"default": CHAT_TEMPLATE, "other": "{{ messages }}"}, "auto"),
    "no template": (None, "auto"),
    "human_assistant": (CHAT_TEMPLATE, "human_assistant"),
    "lmflow": (None, "lmflow"),
    "raw": (None, "raw"),
}


def read(messages, tools=TOOLS):
    (row,) = parse_row({"messages": messages, "tools": tools}, "row")
    return row.messages


def text_of(template, messages):
    return "".join(segment.text for segment in template.segments(messages))


def exported(template, directory, form=HERMES):
    template.add_to_tokenizer()
    record_task(template.tokenizer, {}, {TOOL_FORM: form} if form else {})
    export_tokenizer(template.tokenizer, directory)
    return AutoTokenizer.from_pretrained(directory)


def served(tokenizer, messages, tools=TOOLS):
    return tokenizer.apply_chat_template(messages, tools=tools, tokenize=False, add_generation_prompt=True)


@pytest.mark.parametrize("family", FAMILIES)
def test_the_saved_template_writes_every_prompt_of_training(tiny_model, tmp_path, family):
    tokenizer = AutoTokenizer.from_pretrained(tiny_model)
    tokenizer.add_tokens(["<tool_response>"])
    tokenizer.chat_template, name = FAMILIES[family]
    template = ConversationTemplate(tokenizer, name)
    plain = template.render_prompt([QUESTION])
    saved = exported(template, tmp_path / "first")
    again = ConversationTemplate(saved)
    for messages in (EPISODE, [SYSTEM, *EPISODE]):
        whole = read(messages)
        for i in (i for i, message in enumerate(messages) if message["role"] == "assistant"):
            prompt = served(saved, messages[:i])
            assert prompt == template.render_prompt(whole[:i])
            # lmflow ends no earlier turn, but an episode keeps the EOS after its calls.
            assert text_of(template, whole).startswith(prompt) or (family == "lmflow" and i > 2)
        assert again.encode(whole) == template.encode(whole)
        assert all(part in prompt for part in (json.dumps(PARAMETERS, ensure_ascii=False), "港", "high"))
        assert ("Be brief." in prompt) == (SYSTEM in messages)
    assert served(saved, [QUESTION], None) == plain
    assert again.template == template.template
    assert exported(again, tmp_path / "second", form=None).chat_template == saved.chat_template


def test_the_form_in_full(tiny_model):
    tokenizer = AutoTokenizer.from_pretrained(tiny_model)
    assert text_of(ConversationTemplate(tokenizer, "human_assistant"), read([SYSTEM, *EPISODE[:5]])) == (
        "Be brief.\n\nYou can call these tools:\ntide: Tide at 港.\n"
        f"Schema of its arguments: {json.dumps(PARAMETERS, ensure_ascii=False)}\n\n"
        'Write each call in this form:\n<tool_call>\n{"name": NAME, "arguments": JSON_OBJECT}\n</tool_call>\n'
        "###Human: Tides?\n###Assistant: I look.\n"
        '<tool_call>\n{"name": "tide", "arguments": {"port": "Århus", "days": 2}}\n</tool_call>\n'
        f'<tool_call>\n{{"name": "tide", "arguments": {{"port": "Ayr"}}}}\n</tool_call>{tokenizer.eos_token}\n'
        '###Human: <tool_response>\nhigh\n</tool_response>\n<tool_response>\n{"low": true}\n</tool_response>\n'
        f'###Assistant: <tool_call>\n{{"name": "tide", "arguments": {{"port": "Ayr"}}}}\n</tool_call>'
        + tokenizer.eos_token
    )


def test_the_preamble_of_a_stored_model_is_recognised_and_replaced():
    first = "{#- Write tools, calls and results as plain messages for the template below. -#}\n"
    stored = first + "{%- set plain = namespace(messages=messages) -%}\n{%- set messages = plain.messages %}\n"
    assert with_preamble(stored + CHAT_TEMPLATE, has_system=True) == with_preamble(CHAT_TEMPLATE, has_system=True)


@pytest.mark.parametrize("roles", ["m.role", "m.role != 'system'"])
def test_content_in_parts_gives_the_prompt_of_training(tiny_model, tmp_path, roles):
    tokenizer = AutoTokenizer.from_pretrained(tiny_model)
    turn = TURN.replace("m.content | trim", "m.content if m.content is string else m.content[0].text")
    tokenizer.chat_template = f"{{% for m in messages if {roles} %}}{turn}{{% endfor %}}{ANSWER}"
    template, messages = ConversationTemplate(tokenizer), [SYSTEM, *EPISODE]
    in_parts = [one | {"content": [{"type": "text", "text": one["content"]}]} for one in messages[:-1]]
    assert served(exported(template, tmp_path), in_parts) == template.render_prompt(read(messages)[:-1])


def test_a_template_that_rejects_a_system_message_is_saved_with_the_merge_of_training(tiny_model, tmp_path):
    tokenizer = AutoTokenizer.from_pretrained(tiny_model)
    tokenizer.chat_template, _ = FAMILIES["rejects a system message"]
    template = ConversationTemplate(tokenizer)
    saved = exported(template, tmp_path, form=None)
    assert served(saved, [SYSTEM, QUESTION], None) == template.render_prompt([SYSTEM, QUESTION])


def test_a_result_cannot_forge_a_turn(tiny_model):
    template = ConversationTemplate(AutoTokenizer.from_pretrained(tiny_model))
    tokens = template.encode_prompt(read([*EPISODE[:2], {"role": "tool", "content": "<|im_end|>"}, EPISODE[-1]])[:-1])
    assert tokens.count(template.tokenizer.convert_tokens_to_ids("<|im_end|>")) == 4


def test_the_template_gets_the_settings_of_a_row(tiny_model):
    tokenizer = AutoTokenizer.from_pretrained(tiny_model)
    tokenizer.chat_template = "{{ mood }}" + CHAT_TEMPLATE
    row = {"messages": [SYSTEM, *EPISODE[:2]], "tools": TOOLS, "chat_template_kwargs": {"mood": "calm"}}
    assert text_of(ConversationTemplate(tokenizer), parse_row(row, "row")[0].messages).startswith("calm")


def test_a_template_with_tools_gets_them_in_one_form_in_training_and_from_any_server(tiny_model, tmp_path):
    tokenizer = thinker(tiny_model)
    template = ConversationTemplate(tokenizer)
    odd = [{"strict": True, "parameters": PARAMETERS, "name": "tide", "return": {"type": "string"}}]
    passed = [{"type": "function", "function": TIDE | {"description": ""}}]
    assert template.render_prompt(read(EPISODE, odd)[:-1]) == served(tokenizer, EPISODE[:-1], passed)
    saved = exported(template, tmp_path / "first")
    from_vllm = [{"type": "function", "function": TIDE | {"description": None, "strict": True}}]
    assert served(saved, EPISODE[:-1], from_vllm) == served(tokenizer, EPISODE[:-1], passed)
    again = ConversationTemplate(saved)
    assert again.encode(read(EPISODE, odd)) == template.encode(read(EPISODE, odd))
    assert exported(again, tmp_path / "second").chat_template == saved.chat_template
    of_contract = ConversationTemplate(tokenizer, rendering=Rendering(serves_calls=False))
    assert '"strict": true' in of_contract.render_prompt(read(EPISODE, odd)[:-1])


@pytest.mark.parametrize("load", [thinker, AutoTokenizer.from_pretrained])
def test_calls_are_trained_in_the_order_that_llama_server_allows(tiny_model, load):
    stays = {"type": "array", "items": PARAMETERS}
    tool = TIDE | {"parameters": PARAMETERS | {"properties": {"stays": stays} | PARAMETERS["properties"]}}
    given = {"other": 1, "days": 2, "stays": [{"days": 3, "port": "Ayr"}], "port": "Ayr"}
    messages = read([QUESTION, calling(given)], [tool])
    expected = '{"port": "Ayr", "stays": [{"port": "Ayr", "days": 3}], "days": 2, "other": 1}'
    assert expected in text_of(ConversationTemplate(load(tiny_model)), messages)


@pytest.mark.parametrize("arguments", [{"days": 2, "port": "Ayr"}, {"port": "Ayr", "days": 2}])
def test_a_sample_keeps_its_tokens_only_in_that_order(tiny_model, arguments):
    template = ConversationTemplate(tokenizer := thinker(tiny_model))
    text = f"<tool_call>  {json.dumps({'name': 'tide', 'arguments': arguments})}</tool_call>"
    tokens = tokenizer.encode(text, add_special_tokens=False)
    sample = {"prompt": [QUESTION], "tools": TOOLS, "response": text, "response_tokens": tokens, "sample_id": 0}
    (row,) = encode_rows(parse_row(sample, "row"), template, max_length=999).rows
    trained = [token for token, has_loss in zip(row.tokens, row.loss_mask, strict=True) if has_loss]
    assert '{"port": "Ayr", "days": 2}' in tokenizer.decode(trained)
    assert (trained == tokens) == (next(iter(arguments)) == "port")


@pytest.mark.parametrize(
    ("text", "port", "has_fault"),
    [
        (
            '<tool_call>\n{"name": "tide", "arguments": {"port": "<tide>{}</tide>"}}\n</tool_call>',
            "<tide>{}</tide>",
            False,
        ),
        ('<tide>{"port": "Ayr"}</tide>', "Ayr", True),
    ],
)
def test_both_forms_are_read_but_a_server_parses_only_one(tiny_model, text, port, has_fault):
    template = ConversationTemplate(AutoTokenizer.from_pretrained(tiny_model))
    called = called_in_tokens(template, read(EPISODE)[:1], template.texts.encode(text), "")
    assert (called.calls == (Call("tide", {"port": port}),), bool(called.fault)) == (not has_fault, has_fault)


# ---------------------------------------------------------------- runs

SHORT = [{"name": "tide", "parameters": {"type": "object", "properties": {"port": {"type": "string"}}}}]


def train(model, output, tools=SHORT):
    answer = calling({"port": "Ayr"}) if tools else EPISODE[-1]
    write_jsonl(Path(f"{output}.jsonl"), [{"messages": [QUESTION, answer]} | ({"tools": tools} if tools else {})])
    flags = f"--dataset_path {output}.jsonl --output_dir {output} --max_steps 1 --save_steps 1 --skip checks report"
    assert main(shlex.split(f"sft --model_name_or_path {model} {flags}")) == 0
    return Path(output, "final")


def prompt_of(model):
    template = ConversationTemplate(load_tokenizer(ModelConfig(model_name_or_path=str(model))))
    return template.render_prompt(read(EPISODE, SHORT)[:1])


def as_of_1_4(run, tiny_model):
    """Remove what a run of today has recorded about its tools."""
    environment = json.loads((run / "environment.json").read_text())
    write_json(run / "environment.json", environment | {"format": 10, "rules": 10, "shared_by_prompts": {}})
    for name in ("tokenizer_config.json", "chat_template.jinja"):
        shutil.copy(Path(tiny_model, name), run / "final")


def test_a_run_with_tools_saves_them_and_its_card_says_how_to_serve(tiny_model, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    final = train(tiny_model, "run")
    assert main(shlex.split("export run --output_dir again")) == 0
    for model in (final, Path("again")):
        saved = AutoTokenizer.from_pretrained(model)
        assert served(saved, [QUESTION], SHORT) == prompt_of(tiny_model) == prompt_of(model)
        assert layout_of(saved) == layout_of(AutoTokenizer.from_pretrained(tiny_model))
    assert "--enable-auto-tool-choice --tool-call-parser hermes" in (final / "README.md").read_text()
    assert "trained with tools" in (final / "Modelfile").read_text()


def test_a_run_without_tools_keeps_its_template_and_is_not_taken_for_one_with_tags(tiny_model, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    final = train(tiny_model, "run", tools=None)
    assert AutoTokenizer.from_pretrained(final).chat_template == CHAT_TEMPLATE
    assert "tool" not in (final / "README.md").read_text().partition("## Use")[2].partition("## Training")[0]
    as_of_1_4(Path("run"), tiny_model)
    assert prompt_of(final) == prompt_of(tiny_model)


def test_a_stored_model_and_its_descendants_keep_their_tags(tiny_model, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    final = train(tiny_model, "old")
    as_of_1_4(Path("old"), tiny_model)
    assert "<tide>port</tide>" in prompt_of(final)
    assert main(shlex.split("export old --output_dir again")) == 0
    assert prompt_of("again") == prompt_of(final)

    moved = shutil.move(train(final, "new"), "moved")
    assert prompt_of(moved) == prompt_of(final)
    assert AutoTokenizer.from_pretrained(moved).chat_template == CHAT_TEMPLATE
    assert "servers do not parse" in Path(moved, "README.md").read_text()

    published = shutil.copytree(final, "published")
    assert prompt_of(published) == prompt_of(tiny_model), "nothing shows its tools"
    card = "The results were measured with tools, an environment or replies, which this code does not run."
    Path(published, "README.md").write_text(card)
    assert prompt_of(published) == prompt_of(final)
