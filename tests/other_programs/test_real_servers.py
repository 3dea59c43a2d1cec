"""The commands of docs/using.md against real servers. `bash tests/serving.sh` installs them and runs these tests."""

import json
import os
import re
import shlex
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from transformers import AutoTokenizer

from raft.data.chat.templates import ConversationTemplate
from raft.rollout.samplers.endpoint import as_openai
from raft.runs.files import read_jsonl, write_json, write_jsonl
from tests.data.test_tool_formats import EPISODE, SYSTEM, TIDE, read
from tests.documented import FENCE
from tests.other_programs.real_programs import SERVERS, SOURCE, for_ollama, posted, running
from tests.processes import ROOT, free_port

RUNS = Path(os.environ.get("RAFT_TEST_RUNS", ROOT / "output_models"))
RESULTS = ROOT / "benchmarks" / "results" / "serving.json"
pytestmark = pytest.mark.skipif(not SOURCE, reason="bash tests/serving.sh installs the servers")


@pytest.fixture(autouse=True)
def work(tmp_path, monkeypatch):
    """A directory like a user's, in which the runs are links, so that converted models do not stay in them."""
    for name, flags in (("first_run", []), ("sql", ["--config", "raft:sql"])):
        if not (RUNS / name / "summary.json").is_file():
            subprocess.run(["raft", "align", *flags, "--output_dir", RUNS / name, "--resume", "auto"], check=True)
        for file in (one for one in (RUNS / name).rglob("*") if one.is_file()):
            (link := tmp_path / "output_models" / file.relative_to(RUNS)).parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(file.resolve())
    monkeypatch.chdir(tmp_path)
    Path("llama.cpp").symlink_to(SOURCE)
    yield
    for file in (*tmp_path.rglob("*.gguf"), *tmp_path.rglob("blobs/*"), *tmp_path.glob("merged/*.safetensors")):
        file.unlink()


def block(part):
    """The commands of the page's first block that contains a text."""
    blocks = (match[2] for match in FENCE.finditer((ROOT / "docs" / "using.md").read_text()))
    return next(text for text in blocks if part in text)


def run(commands):
    """Run commands on a free port, with servers in the background; return the result of the last comparison."""
    address = f"127.0.0.1:{(port := free_port())}"
    with ExitStack() as servers:
        for line in re.sub(r"\b(8000|8080|11434)\b", str(port), commands).strip().splitlines():
            environment = for_ollama(address) if line.startswith("ollama") else os.environ
            if line.startswith(tuple(SERVERS)):
                line += " --max-model-len 512" * line.startswith("vllm")  # for a small KV cache
                servers.enter_context(running(line, address, environment))
                continue
            line += " --output_file served.json" * line.startswith("raft compare")
            done = subprocess.run(shlex.split(line), env=environment, capture_output=True, text=True, errors="replace")
            assert done.returncode == 0, f"{line}\n{done.stderr[-3000:]}"
    return json.loads(Path("served.json").read_text()) if Path("served.json").exists() else None


def measured(title, commands):
    """Run commands, and print and record their row of the page's table."""
    result = run(commands)
    ((name, served),) = result["served"].items()
    rewards = [result["models"][one]["reward"] for one in ("before training", "after training", name)]
    row = {"rewards": rewards, **served["gain_kept"], "findings": served["findings"]}
    write_json(RESULTS, (json.loads(RESULTS.read_text()) if RESULTS.exists() else {}) | {title: row})
    print(f"\n{title}: mean reward {' -> '.join(f'{x:.3f}' for x in rewards)}. {served['verdict']}", *row["findings"])
    return row


def assert_is_the_trained_model(row):
    assert row["findings"] == []
    assert row["ci95"][1] > 0.9


@pytest.mark.parametrize("bits", ["BF16", "Q8_0", "Q4_K_M", "Q4_0"])
def test_llama_cpp(bits):
    row = measured(f"llama.cpp, {bits}", block("llama-server").replace("Q8_0", bits))
    assert not any("template differs" in finding for finding in row["findings"])
    if "4" not in bits:
        assert_is_the_trained_model(row)


def test_ollama():
    assert_is_the_trained_model(measured("Ollama, Q8_0", block("ollama create")))


def test_the_template_that_ollama_guesses_is_noticed():
    Path("Guessing").write_text("FROM output_models/first_run/final/model.gguf")
    row = measured(
        "Ollama, Q8_0, without the Modelfile", re.sub(r"--file \S+", "--file Guessing", block("ollama create"))
    )
    assert "chat template differs" in row["findings"][0]


def test_ollama_adds_the_system_message_of_a_merged_adapter():
    commands = block("ollama create").replace("output_models/first_run/final", "merged").replace("first_run", "sql")
    merging = "raft merge --adapter output_models/sql/final --output_dir merged --dtype bf16"
    result = run(f"{merging}\n{commands.strip()} --system none --num_rows 24")
    assert result["served"]["aligned"]["findings"] == []
    assert result["served"]["aligned"]["gain_kept"]["share"] > 0.7


def test_vllm():
    assert_is_the_trained_model(measured("vLLM", block("--served-model-name")))


def test_vllm_with_an_adapter():
    assert_is_the_trained_model(measured("vLLM, adapter of the SQL example", block("--enable-lora")))


def test_llama_server_as_a_teacher_with_tools_and_as_a_judge():
    """The model is too small to be good at either: this shows that requests are accepted and replies are read."""
    rubric = [{"criterion": "It has a number.", "weight": 2}, {"criterion": "It is rude.", "weight": -1}]
    write_jsonl(Path("rows.jsonl"), ({"prompt": f"What is {n} * 17?", "rubric": rubric} for n in (12, 31)))
    llm, *serving = "llm:http://127.0.0.1:8080/v1,model=aligned", *block("llama-server").strip().splitlines()[:-1]
    commands = [
        f"raft sample --model_name_or_path {llm} --dataset_path rows.jsonl --tools raft.examples.calculator "
        "--num_samples_per_prompt 3 --output_max_length 48 --output_file sampled.jsonl",
        f"raft score --dataset_path sampled.jsonl --reward {llm},rubric=rubric --output_file rubric.jsonl",
        f"raft score --dataset_path sampled.jsonl --reward {llm},compare=group --output_file ranked.jsonl",
    ]
    run("\n".join([*serving, *(line + " --reward_timeout 300" * ("score" in line) for line in commands)]))
    assert all(row["episode"] for row in read_jsonl(Path("sampled.jsonl")))
    assert {len(row["judged"]["llm"]) for row in read_jsonl(Path("rubric.jsonl"))} == {2}
    assert sum(row["score"] for row in read_jsonl(Path("ranked.jsonl"))) == pytest.approx(3, abs=0.5)


MODELS = (("smol", "HuggingFaceTB/SmolLM2-135M-Instruct"), ("granite", "ibm-granite/granite-4.0-350m"))


@pytest.fixture(scope="class", params=MODELS, ids=lambda pair: pair[0])
def served(request, tmp_path_factory):
    """The run, and the address of a llama-server with its model."""
    name, model = request.param
    trained, folder = (RUNS / f"calls_{name}").resolve(), tmp_path_factory.mktemp(name)
    if not (trained / "summary.json").is_file():
        flags = ["--model_name_or_path", model, "--output_dir", trained, "--resume", "auto"]
        subprocess.run(["raft", "sft", "--config", "raft:calls", *flags], check=True)
    address = f"127.0.0.1:{(port := free_port())}"
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        run(f"raft merge --adapter {trained}/final --output_dir merged --dtype bf16")
        run(f"python {SOURCE}/convert_hf_to_gguf.py merged --outtype q8_0 --outfile m.gguf")
        with running(f"llama-server --model m.gguf --temp 0 --host 127.0.0.1 --port {port}", address, os.environ):
            yield trained, address
    for file in (folder / "m.gguf", *folder.glob("merged/*.safetensors")):
        file.unlink()


class TestCalls:
    """A model whose template lacks tools, and one whose template has them, after SFT on calls."""

    @pytest.fixture
    def work(self):
        """These tests need none of the other runs."""

    def test_prompts_have_the_tokens_of_training(self, served):
        trained, address = served
        template = ConversationTemplate(AutoTokenizer.from_pretrained(trained / "final"))
        numbers = {"type": "object", "properties": {"x": {"type": "number", "default": 0.5, "examples": [1, None]}}}
        schemas = [TIDE | {"strict": True}, {"parameters": numbers, "name": "odd"}, {"name": "bare"}]
        tools = [{"type": "function", "function": schema} for schema in schemas]
        for whole in (read(EPISODE, tools), read([SYSTEM, *EPISODE], tools)):
            for messages in (whole[:i] for i, message in enumerate(whole) if message["role"] == "assistant"):
                text = posted(address, "/apply-template", {"messages": as_openai(messages), "tools": tools})["prompt"]
                assert text == template.render_prompt(messages)
                tokens = posted(address, "/tokenize", {"content": text, "add_special": True})["tokens"]
                assert tokens == template.encode_prompt(messages)

    def test_the_openai_client_gets_a_call(self, served):
        code = block("from openai import").replace("127.0.0.1:8080", served[1])
        assert "set_timer" in subprocess.run([sys.executable, "-c", code], capture_output=True, text=True).stdout

    def test_the_accuracy_is_that_of_the_run(self, served):
        trained, address = served
        run(f"raft evaluate {trained} llm:http://{address}/v1,model=aligned --reward_timeout 600 --output_dir results")
        rows = read_jsonl(Path("results/responses.jsonl"))
        own, other = (
            [row["verdict"] == "correct" for row in rows if row["model"] == name] for name in (trained.name, "aligned")
        )
        print(f"\n{trained.name}: {sum(own)} of {len(own)} correct, and {sum(other)} on llama-server")
        assert sum(other) >= sum(own) - 0.1 * len(own) > 0
