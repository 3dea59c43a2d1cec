"""The commands on a card name the context and the parsers of the model. ``test_real_cards.py`` runs them."""

import re
import subprocess
from pathlib import Path

import pytest

from raft.data.chat.jinja_template import set_defaults
from raft.data.chat.tool_formats import HERMES, TOOL_FORM
from raft.models.saved_task import TASK, record_task
from raft.models.tokenizer import export_tokenizer
from raft.models.usage import usage_card, with_model_name
from raft.runs.files import write_json
from tests.thinkers import thinker

YARN = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 512}
LONG = {"rope_type": "longrope", "original_max_position_embeddings": 4096}


def vllm_command(directory):
    return re.search(r"(?m)^.*vllm serve .*", usage_card(directory, Path("model")))[0]


@pytest.mark.parametrize("is_adapter", [False, True])
@pytest.mark.parametrize(
    ("rope", "length", "served"),
    [
        (YARN, 512, "2048"),
        (YARN, 2048, None),
        ({"rope_type": "dynamic", "factor": 4.0}, 512, "512"),
        ({"rope_type": "linear", "factor": 4.0}, 512, None),
        (LONG, 131072, "8192"),
    ],
)
def test_vllm_gets_the_context_that_it_computes_as_training_did(tmp_path, is_adapter, rope, length, served):
    positions = {"rope_parameters": rope, "max_position_embeddings": length}
    write_json(tmp_path / "tokenizer_config.json", {TASK: {"context": 8192}})
    if is_adapter:
        write_json(tmp_path / "adapter_config.json", {"r": 8, "base_model_name_or_path": "base"})
        write_json(tmp_path / "raft_adapter.json", {"positions": positions})
    else:
        write_json(tmp_path / "config.json", positions)
    command, card = vllm_command(tmp_path), usage_card(tmp_path, Path("model"))
    assert re.findall(r"--max-model-len (\d+)", command) == [served] * bool(served)
    assert command.startswith("VLLM_ALLOW_LONG_MAX_MODEL_LEN=1 ") == (served == "2048")
    assert ("vLLM, llama.cpp and Ollama ignore dynamic" in card) == (served == "512")
    assert "\nmodel=me/published\n" in with_model_name(card, "me/published")


@pytest.mark.parametrize("architecture", [b"phi2", b"command-r"])
def test_llama_server_gets_the_context_of_an_adapter_under_the_key_in_its_file(tmp_path, architecture):
    positions = {"rope_parameters": {"rope_type": "linear", "factor": 4.0}, "max_position_embeddings": 2048}
    write_json(tmp_path / "tokenizer_config.json", {TASK: {"context": 8192}})
    write_json(tmp_path / "adapter_config.json", {"r": 8, "base_model_name_or_path": "base"})
    write_json(tmp_path / "raft_adapter.json", {"positions": positions})
    keys = [architecture + b".context_length", architecture + b".rope.scaling.original_context_length"]
    (tmp_path / "model.gguf").write_bytes(b"".join(len(key).to_bytes(8, "little") + key + b"\4\xff" for key in keys))
    flags = re.search(r"(?m)^llama-server (.*)", usage_card(tmp_path, Path("model")))[1]
    assert b"--override-kv " + keys[0] + b"=int:8192" in subprocess.check_output(
        f"echo {flags}", shell=True, cwd=tmp_path
    )


@pytest.mark.parametrize(
    ("family", "opens", "settings", "parser"),
    [
        ("tags", True, "{}", "qwen3"),
        ("tags", True, '{"enable_thinking": false}', None),
        ("tags", False, "{}", "deepseek_v4"),
        ("seed", True, "{}", "seed_oss"),
        ("seed", False, "{}", None),  # that parser would lose an answer without thoughts
        ("ministral", False, "{}", "mistral"),
        ("gemma", False, "{}", "gemma4"),
        ("harmony", False, "{}", None),
    ],
)
def test_the_parser_of_thoughts_follows_the_saved_template(tiny_model, tmp_path, family, opens, settings, parser):
    tokenizer = thinker(tiny_model, family, opens)
    set_defaults(tokenizer, settings)
    export_tokenizer(tokenizer, tmp_path)
    assert re.findall(r"--reasoning-parser (\w+)", vllm_command(tmp_path)) == [parser] * bool(parser)


@pytest.mark.parametrize(("start", "parser"), [("<tool_call>", "hermes"), ("", "llama3_json"), ("<odd>", "PARSER")])
def test_the_parser_of_calls_follows_the_saved_template(tiny_model, tmp_path, start, parser):
    tokenizer = thinker(tiny_model)
    tokenizer.chat_template = tokenizer.chat_template.replace("<tool_call>", start)
    record_task(tokenizer, {}, {TOOL_FORM: HERMES})
    export_tokenizer(tokenizer, tmp_path)
    assert vllm_command(tmp_path).endswith(f"--tool-call-parser {parser}")
    assert ("Replace PARSER" in usage_card(tmp_path, tmp_path)) == (parser == "PARSER")
