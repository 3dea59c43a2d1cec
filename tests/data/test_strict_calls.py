"""A model's calls count only in the form of its own chat template. Every verdict is derived by hand."""

import json
from functools import partial

import pytest
from transformers import AutoTokenizer

import raft
from raft.data.chat.templates import ConversationTemplate
from raft.data.chat.tool_calls import UNREADABLE, Call, with_tools
from raft.data.messages import PREFILL
from raft.rollout.episodes.episodes import RunningEpisode
from raft.rollout.prompts import Prompt
from raft.rollout.samplers.model_sampler import with_calls_parsed
from raft.rollout.samples import Sample

KINDS = {"port": {"type": "string"}, "days": {"type": "integer"}}
TOOLS = [{"name": "tide", "parameters": {"type": "object", "properties": KINDS}}]
ASKED = with_tools([{"role": "user", "content": "Q"}], TOOLS)
ANSWERS = (
    "tide(days=2) returned 5.",
    "tide(days=2) returned 5 (in metres)",
    "`tide(port='Ayr')` found nothing, so I cannot say.",
    'The page has these fields: [{"name": "tide", "type": "text"}]',
)
TIDE = Call("tide", {"port": "Ayr", "days": 2})
GIVEN = json.dumps(TIDE.arguments)
OBJECT = f'{{"name": "tide", "arguments": {GIVEN}}}'
HERMES = f"<tool_call>\n{OBJECT}\n</tool_call>"
LLAMA = OBJECT.replace("arguments", "parameters")
MISTRAL = f"[TOOL_CALLS]tide[CALL_ID]a1B2c3D4e[ARGS]{GIVEN}"
HARMONY = f" to=functions.tide<|channel|>commentary json<|message|>{GIVEN}"
PORT, DAYS = "<parameter=port>\nAyr\n</parameter>\n", "<parameter=days>\n2\n</parameter>\n"
XML = f"<tool_call>\n<function=tide>\n{PORT}{DAYS}</function>\n</tool_call>"
PYTHON = "<|tool_call_start|>[tide(port='Ayr', days=2)]<|tool_call_end|>"
GEMMA = '<|tool_call>call:tide{port:<|"|>Ayr<|"|>,days:2}<tool_call|>'
EACH = "{% for k, v in f.arguments | items %}"
FORMS = {  # what the template writes for a call, texts that a client gets as that call, and texts that it does not
    "hermes": (
        "<tool_call>\n{{ f | tojson }}\n</tool_call>",
        [
            HERMES,
            f"I look.{HERMES} Done.",
            f"I send {OBJECT} now.{HERMES} That was {OBJECT}.",
            "".join(HERMES.split()),
            HERMES.replace("Ayr", "\\u0041yr"),
            '<tool_call>{"id": 1, "arguments": {"days": 2, "port": "Ayr"}, "name": "tide"}</tool_call>',
        ],
        [
            *(HERMES.replace("}}", braces) for braces in ("}", "}}}", "},}")),
            *(HERMES.replace(OBJECT, one) for one in (LLAMA, f"[{OBJECT}]", f"```json\n{OBJECT}\n```", OBJECT * 2)),
            HERMES.replace(OBJECT, '{"name": "tide"}'),
            HERMES.replace(GIVEN, json.dumps(GIVEN)),
            HERMES.replace(GIVEN, f'{{"arguments": {GIVEN}}}'),
            *(HERMES.replace("Ayr", port) for port in ("A\nyr", "</tool_call>")),
            *(HERMES.replace("2", days) for days in ('"2"', "NaN")),
            HERMES.replace('"', "'"),
            HERMES.replace("</tool_call>", "Done."),
            f"I use the <tool_call> tag. {HERMES}",
            HERMES + "<tool_call>",
            f"Sure: {OBJECT[:-1]}",
            "tide(port='Ayr', days=2)",
        ],
    ),
    "llama": (
        '{"name": "{{ f.name }}", "parameters": {{ f.arguments | tojson }}}',
        [LLAMA, f'<|python_tag|>{{"type": "function", {LLAMA[1:]}'],
        [f"Try {LLAMA}", LLAMA + "}", LLAMA[:-1], OBJECT],
    ),
    "mistral": (
        "[TOOL_CALLS]{{ f.name }}[CALL_ID]{{ c.id }}[ARGS]{{ f.arguments | tojson }}",
        [MISTRAL, f"I look.[TOOL_CALLS]tide[ARGS]{GIVEN}"],
        [MISTRAL + "}", MISTRAL[:-1], f"[TOOL_CALLS]tide: {GIVEN}"],
    ),
    "harmony": (
        " to=functions.{{ f.name }}<|channel|>commentary json<|message|>{{ f.arguments | tojson }}",
        [HARMONY, f"<|channel|>commentary to=functions.tide <|constrain|>json<|message|>{GIVEN}"],
        [HARMONY + "}", HARMONY.replace("<|message|>", " ")],
    ),
    "xml": (
        f"<tool_call>\n<function={{{{ f.name }}}}>\n{EACH}<parameter={{{{ k }}}}>\n{{{{ v }}}}\n</parameter>\n"
        "{% endfor %}</function>\n</tool_call>",
        [XML, XML.replace("\n", ""), XML.replace(PORT + DAYS, DAYS + PORT), f"I send {OBJECT} now.{XML}"],
        [
            *(XML.replace(tag, "", 1) for tag in ("<tool_call>", "</parameter>", "</function>", "</tool_call>")),
            XML.replace(DAYS, f"and {DAYS}"),
            *(XML.replace("<parameter=days>", "<parameter=days>" * count) for count in (0, 2)),
            XML.replace("2", '"2"'),
        ],
    ),
    "python": (
        f"<|tool_call_start|>[{{{{ f.name }}}}({EACH}{{{{ k }}}}={{{{ v | tojson }}}}{{{{ ', ' if not loop.last }}}}"
        "{% endfor %})]<|tool_call_end|>",
        [PYTHON, PYTHON.replace("'", '"'), PYTHON.replace(", ", " ,\n"), PYTHON.replace("2", "2,")],
        [
            *(PYTHON.replace("port=", ""), PYTHON.replace("2", "'2'"), PYTHON.replace("]", ""), PYTHON[19:]),
            *(PYTHON.replace("Ayr", port) for port in ("A'yr", "A\nyr")),
        ],
    ),
    "gemma": (
        f"<|tool_call>call:{{{{ f.name }}}}{{{{ '{{' }}}}{EACH}{{{{ k }}}}:"
        """{{ '<|"|>' ~ v ~ '<|"|>' if v is string else v }}{{ ',' if not loop.last }}{% endfor %}}<tool_call|>""",
        [GEMMA],
        [GEMMA.replace("}", "}}"), GEMMA.replace("2", "2,days:3")],
    ),
}


def template_that_writes(tiny_model, written):
    tokenizer = AutoTokenizer.from_pretrained(tiny_model)
    tokenizer.chat_template = (
        "{{ tools | tojson if tools }}{% for m in messages %}<|im_start|>{{ m.role }}:{{ m.content }}"
        f"{{% for c in m.tool_calls %}}{{% set f = c.function %}}{written}{{% endfor %}}<|im_end|>{{% endfor %}}"
        "{{ '<|im_start|>assistant:' if add_generation_prompt }}"
    )
    return ConversationTemplate(tokenizer)


def calls_of(template, text):
    tokens = template.tokenizer.encode(f"{text}<|im_end|>", add_special_tokens=False)
    return template.tool_turns.read(ASKED, tokens)[1]


@pytest.mark.parametrize("form", FORMS)
def test_a_model_must_write_the_form_of_its_template(tiny_model, form):
    written, right, wrong = FORMS[form]
    template = template_that_writes(tiny_model, written)
    assert template.layout.call_syntax
    calls = partial(calls_of, template)
    assert [text for text in ANSWERS if calls(text)] == []
    assert [text for text in right if calls(text) != [TIDE]] == []
    assert calls(right[0] * 2) == [TIDE, TIDE]
    of_others = [texts[0] for name, (_, texts, _) in FORMS.items() if name != form]
    assert [text for text in wrong + of_others if [call.name for call in calls(text)] != [UNREADABLE]] == []


def test_a_template_that_escapes_nothing_allows_its_own_quotes(tiny_model):
    written = FORMS["python"][0].replace("v | tojson", """"'" ~ v ~ "'" if v is string else v""")
    template, text = template_that_writes(tiny_model, written), PYTHON.replace("Ayr", "A'y\nr")
    assert calls_of(template, text) == [Call("tide", {"port": "A'y\nr", "days": 2})]
    assert calls_of(template, text.replace("'", '"'))[0].name == UNREADABLE


def test_a_nested_key_may_have_the_name_of_the_next_argument(tiny_model):
    text = '<|tool_call>call:tide{at:{a:1,days:<|"|>}<|"|>},days:2}<tool_call|>'
    calls = calls_of(template_that_writes(tiny_model, FORMS["gemma"][0]), text)
    assert calls == [Call("tide", {"at": {"a": 1, "days": "}"}, "days": 2})]


def test_a_template_that_writes_no_calls_allows_only_the_form_of_hermes(tiny_model):
    template = template_that_writes(tiny_model, "")
    assert [calls_of(template, text)[0].name for text in (HERMES, PYTHON)] == ["tide", UNREADABLE]


@pytest.mark.parametrize(
    ("prefill", "text", "name"), [("<tool_call>\n", HERMES[12:], "tide"), ("I look.", MISTRAL, UNREADABLE)]
)
def test_a_prefill_is_the_start_of_a_turn_in_the_models_own_form(tiny_model, prefill, text, name):
    template = template_that_writes(tiny_model, FORMS["hermes"][0])
    messages = (ASKED[0] | {PREFILL: prefill},)
    prompt = Prompt("0", messages, template.encode_prompt(messages), {}, prefill)
    sample = Sample(0, 0, prompt, text, template.tokenizer.encode(f"{text}<|im_end|>", add_special_tokens=False))
    episode = RunningEpisode(prompt, None, [0], 0, 999)
    episode.add_answer(sample, template)
    turns = [*episode.turns, *with_calls_parsed(sample, template).turns]
    assert [turn.calls[0].name for turn in turns] == [name, name]
    tokens, _ = template.encode([*messages, episode.turns[0].as_message()])  # as for the episode of a teacher
    assert template.tokenizer.decode(tokens).count("<tool_call>") == 1


def scored(texts, answers, reward="rule:calls"):
    rows = [{"query": "Tide?", "tools": TOOLS, "answers": answers, "output": text} for text in texts]
    return raft.score(rows, reward=reward)


def test_the_text_of_an_unknown_model_must_have_the_form_of_some_template():
    right = [text for _, texts, _ in FORMS.values() for text in texts]
    right += [OBJECT, [vars(TIDE)], [{"type": "function", "function": {"name": "tide", "arguments": GIVEN}}]]
    assert {row["verdict"] for row in scored(right, [vars(TIDE)])} == {"correct"}
    wrong = [text for _, _, texts in FORMS.values() for text in texts if text not in (OBJECT, PYTHON[19:])]  # of Llamas
    for answers in ([vars(TIDE)], []):
        reasons = ["".join(row.get("failures", {}).values()) for row in scored(wrong, answers)]
        assert [text for text, why in zip(wrong, reasons, strict=True) if not why.startswith("malformed call")] == []


def test_words_that_mention_a_call_decline():
    assert {row["verdict"] for row in scored(ANSWERS, [])} == {"correct"}
    attempts = ["```python\ntide('Ayr (west) bay')\n```", "tide(days=2", "<tide>Ayr</tide>", f'{{"tide": {GIVEN}}}']
    assert {row["verdict"] for row in scored(attempts, [])} == {"wrong"}


def test_a_reward_function_does_not_get_a_mended_call():
    names = []

    def look(completions):
        names.extend(messages[0]["tool_calls"][0]["function"]["name"] for messages in completions)
        return [0.0] * len(completions)

    scored([HERMES, HERMES.replace("}}", "}}}")], [], look)
    assert names[-2:] == ["tide", UNREADABLE]
