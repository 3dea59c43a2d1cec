"""The commands on the cards of tiny models, as printed, serve the context, the prompts and the thoughts of training.

`bash tests/serving.sh -k test_real_cards` installs the programs and runs these tests.
"""

import os
import re
from contextlib import contextmanager
from pathlib import Path
from urllib.error import HTTPError

import pytest
from transformers import AutoModelForCausalLM

from raft.core.config import ModelConfig
from raft.data.chat.templates import ConversationTemplate
from raft.models.serving import REASONING_PARSERS, TOOL_CALL_PARSERS
from raft.models.tokenizer import load_tokenizer
from raft.rollout.samplers.endpoint import as_openai
from raft.runs.files import write_jsonl
from tests.data.test_tool_formats import EPISODE, PARAMETERS, QUESTION, SYSTEM, calling, read
from tests.other_programs.real_programs import SOURCE, posted, running
from tests.other_programs.test_real_exports import (
    PROMPTS,
    assert_answer_as_the_run,
    card,
    convert,
    llama_server,
    ollama,
    train,
    work,  # noqa: F401
    write_rows,
)
from tests.other_programs.vocabularies import build
from tests.processes import free_port
from tests.thinkers import _fit

pytestmark = pytest.mark.skipif(not SOURCE, reason="bash tests/serving.sh installs the servers")
SIZES = {"hidden_size": 128, "head_dim": 32}  # vLLM's CPU build has no smaller heads
LONG_PROMPTS = [f"{'the sea is cold ' * 100}{text}" for text in PROMPTS]
CHAT = "/v1/chat/completions"
TOOLS = [  # vLLM and llama.cpp pass these to a template in different forms
    {"type": "function", "function": {"strict": True, "parameters": PARAMETERS, "name": "tide"}},
    {"type": "function", "function": {"name": "bare", "description": "Takes nothing."}},
]
TEXT = (
    "{% if m.content is string %}{{ m.content }}{% elif m.content %}"
    "{% for part in m.content %}{{ part.text }}{% endfor %}{% endif %}"
)
THOUGHTS = "{% if m.reasoning_content %}<think>{{ m.reasoning_content }}</think>{% endif %}"
CALLS = (
    '{% for c in m.tool_calls or [] %}<tool_call>\n{"name": "{{ c.function.name }}", '
    '"arguments": {{ c.function.arguments | tojson }}}\n</tool_call>{% endfor %}'
)


def template_of(turn, start="", end=""):
    turns = "{% for m in messages %}[{{ m.role }}]" + turn + "{{ eos_token }}{% endfor %}"
    return "{{ bos_token }}" + start + turns + "{% if add_generation_prompt %}[assistant]" + end + "{% endif %}"


@contextmanager
def vllm(model="run/final"):
    """Start the command of a model's card in a shell, and yield its address."""
    ((name, line),) = re.findall(r"^(model=.*)\n(.*vllm serve .*?)(?:  #.*)?$", card(model), re.MULTILINE)
    address = f"127.0.0.1:{(port := free_port())}"
    with running(f"{name}\n{line} --host 127.0.0.1 --port {port}", address, os.environ):
        yield address


def test_vllm_has_the_parsers_that_cards_name():
    from vllm.reasoning import ReasoningParserManager
    from vllm.tool_parsers import ToolParserManager

    assert {*REASONING_PARSERS.values()} <= {*ReasoningParserManager.list_registered()}
    assert {*TOOL_CALL_PARSERS.values()} <= {*ToolParserManager.list_registered()}


def test_yarn_with_an_adapter():
    build("Llama", max_position_embeddings=256, **SIZES)
    write_rows(LONG_PROMPTS)
    train("--use_lora --learning_rate 1e-2 --rope_scaling yarn:4 --max_length 1024")
    assert_answer_as_the_run(vllm())


def test_linear_scaling():
    build("Llama", max_position_embeddings=256, **SIZES)
    write_rows(LONG_PROMPTS)
    train("--rope_scaling linear:4 --max_length 1024")
    convert()
    assert_answer_as_the_run(vllm(), llama_server())


def test_with_dynamic_scaling_vllm_refuses_the_prompts_that_it_has_no_positions_for():
    build("Llama", max_position_embeddings=256, **SIZES)
    train("--rope_scaling dynamic:4 --max_length 1024")
    with vllm() as address:
        short, long = (
            {"model": "aligned", "messages": [{"role": "user", "content": text}], "max_tokens": 1}
            for text in (PROMPTS[0], LONG_PROMPTS[0])
        )
        assert posted(address, CHAT, short)["choices"]
        with pytest.raises(HTTPError, match="400"):
            posted(address, CHAT, long)


@pytest.mark.parametrize(
    "source",
    [template_of(TEXT), template_of(TEXT + CALLS, start="{{ tools | tojson if tools }}")],
    ids=["preamble", "own_syntax"],
)
def test_tools_and_content_in_parts(source):
    build("Llama", template=source, **SIZES)
    write_jsonl(Path("rows.jsonl"), [{"messages": [QUESTION, calling({"port": "Ayr"})], "tools": TOOLS}])
    train()
    convert()
    template = ConversationTemplate(tokenizer := load_tokenizer(ModelConfig(model_name_or_path="base")))
    messages = read([SYSTEM, *EPISODE], TOOLS)[:-1]
    texts = as_openai(messages)
    parts = [one | {"content": [{"type": "text", "text": one["content"]}]} for one in texts]
    requests = [{"model": "aligned", "messages": sent, "tools": TOOLS} for sent in (texts, parts)]
    with vllm() as address:
        for request in requests:
            reply = posted(address, CHAT, request | {"max_tokens": 1, "return_token_ids": True})
            assert tokenizer.decode(reply["prompt_token_ids"]) == tokenizer.decode(template.encode_prompt(messages))
    with llama_server() as address:
        for request in requests:
            shown = posted(address, "/apply-template", request)["prompt"]
            assert shown == template.render_prompt(messages).removeprefix(tokenizer.bos_token)


def test_a_system_message_that_the_template_rejects():
    build("Llama", template=template_of("{{ raise_exception('No') if m.role == 'system' else m.content }}"), **SIZES)
    write_jsonl(Path("rows.jsonl"), ({"system": "Be brief.", "prompt": text, "completion": "Yes"} for text in PROMPTS))
    train()
    convert()
    assert_answer_as_the_run(vllm(), llama_server(), ollama())


def teach(answers):
    """Make the base model give these answers to these questions."""
    template = ConversationTemplate(tokenizer := load_tokenizer(ModelConfig(model_name_or_path="base")))
    model, rows = AutoModelForCausalLM.from_pretrained("base"), []
    for question, answer in answers.items():
        messages = [{"role": "user", "content": question}]
        prompt = template.encode_prompt(messages)
        whole = tokenizer(template.render_prompt(messages) + answer + "</s>", add_special_tokens=False).input_ids
        assert whole[: len(prompt)] == prompt
        rows.append((prompt, whole[len(prompt) :]))
    _fit(model, rows, 120)
    model.save_pretrained("base")


def thoughts_and_answer(address, question):
    request = {"model": "aligned", "messages": [{"role": "user", "content": question}], "temperature": 0}
    message = posted(address, CHAT, request | {"max_tokens": 20})["choices"][0]["message"]
    return (message.get("reasoning") or message.get("reasoning_content") or "").strip(), message["content"].strip()


def test_thoughts_that_the_prompt_opens():
    build("Llama", template=template_of(THOUGHTS + "{{ m.content }}", end="<think>\n"), **SIZES)
    teach({"Sum?": "Hmm</think>Four"})
    train("--learning_rate 1e-9")
    convert()
    for server in (vllm(), llama_server(), ollama()):
        with server as address:
            assert thoughts_and_answer(address, "Sum?") == ("Hmm", "Four")


def test_a_model_that_thinks_only_sometimes_loses_no_answer():
    build("Llama", template=template_of(THOUGHTS + "{{ m.content }}").replace("]", "]\n"), **SIZES)
    teach({"Sum?": "<think>Hmm</think>Four", "Name?": "Bot"})
    train("--learning_rate 1e-9")
    convert()
    for server in (vllm(), llama_server()):
        with server as address:
            assert [thoughts_and_answer(address, text) for text in ("Sum?", "Name?")] == [("Hmm", "Four"), ("", "Bot")]
