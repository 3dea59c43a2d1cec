"""A new kind of sampler is one class and one row in ``KINDS``. Every command then takes it, with and without tools."""

import io
import json
import shlex
from pathlib import Path

import pytest
from transformers import AutoTokenizer

import raft
from raft.cli.main import main
from raft.data.chat.tool_calls import Call, schemas_of, with_calls
from raft.data.rows import Row
from raft.rollout.generation import SamplingParams
from raft.rollout.prompts import prompt_of
from raft.rollout.samplers.interface import TurnDraw, text_samples
from raft.rollout.samplers.kinds import KINDS, SamplerOptions, load_sampler
from raft.rollout.samplers.text_sampler import TextSampler
from raft.rollout.samples import read_samples
from raft.runs.files import write_jsonl

SAMPLER, CALCULATOR = "product:6", "raft.examples.calculator"


def answers(number, prompts, k):
    """Answer with a number. If there is a calculator, ask it for the number first."""
    for index, prompt in enumerate(prompts):
        last = prompt.messages[-1]
        if last["role"] == "tool":
            text = f"It is {last['content']}"
        elif schemas_of(prompt.messages):
            text = with_calls("", [Call("calc", {"expression": f"1*{number}"})])
        else:
            text = f"It is {number}"
        yield from [(index, text, "eos")] * k


class WritesTexts(TextSampler):
    def write(self, prompts, k, params, draw):
        return list(answers(self.name, prompts, k))


class Plain:
    """A kind without a base class."""

    template = None

    def __init__(self, text, flag, options):
        self.identity = text.removeprefix("product:")

    def sample(self, prompts, k, params, draw):
        return text_samples(list(answers(self.identity, prompts, k)), prompts, draw, self.identity)


def six(responses):
    return [float(text == "It is 6") for text in responses]


@pytest.fixture(autouse=True, params=["WritesTexts", "Plain"])
def kind(request, tiny_model, tmp_path, monkeypatch, no_reports):
    monkeypatch.setitem(KINDS, "product:", f"{__name__}:{request.param}")
    monkeypatch.chdir(tmp_path)
    Path("model").symlink_to(tiny_model)
    write_jsonl(Path("rows.jsonl"), ({"prompt": f"Q{i}"} for i in range(3)))


@pytest.fixture(params=[[], [CALCULATOR]], ids=["alone", "with_tools"])
def tools(request):
    return request.param


@pytest.fixture
def played(tools):
    if tools:
        return "assistant calls calc(expression='1*6')\ntool: 6\nassistant: It is 6"
    return "It is 6"


@pytest.fixture
def task(tools):
    data = {"dataset_path": "rows.jsonl", "eval_dataset_path": "rows.jsonl"}
    return data | {"reward": [six], "tools": tools, "dtype": "fp32", "output_max_length": 170}


def command(line, tools):
    flags = ["--tools", *tools] if tools else []
    assert main([*shlex.split(line), *flags]) == 0


def texts_in(file):
    return [sample.text for sample in read_samples(Path(file))]


def test_sample(tools, played):
    flags = "--dataset_path rows.jsonl --collection_strategy local --num_samples_per_prompt 2"
    command(f"sample --model_name_or_path {SAMPLER} {flags} --output_file out.jsonl", tools)
    assert texts_in("out.jsonl") == [played] * 6


def test_compare(tools, played):
    command(f"compare model {SAMPLER} --dataset_path rows.jsonl --max_new_tokens 4 --output_file out.json", tools)
    prompts = json.loads(Path("out.json").read_text())["prompts"]
    assert [prompt["responses"]["6"]["text"] for prompt in prompts] == [played] * 3


def test_chat(tools, played, monkeypatch, capsys):
    monkeypatch.setattr("sys.stdin", io.StringIO("Q\n"))
    command(f"chat {SAMPLER} --json", tools)
    assert json.loads(capsys.readouterr().out)["answers"]["6"]["text"] == played


def test_evaluate(task, played):
    raft.evaluate("model", SAMPLER, output_dir="out", **task | {"output_max_length": 4})
    samples = list(read_samples(Path("out/responses.jsonl")))
    assert [sample.reward for sample in samples] == [0, 0, 0, 1, 1, 1]
    assert [sample.text for sample in samples[3:]] == [played] * 3


def test_probe(task, played, rough_probes):
    raft.probe(model_name_or_path=SAMPLER, probe_dir="out", **task)
    assert set(texts_in("out/samples.jsonl")) == {played}


def test_align_trains_on_its_candidates(task, played, talkative_model):
    sizes = {"num_raft_iteration": 1, "raft_batch_size": 2, "num_samples_per_prompt": 2, "num_train_epochs": 1}
    sizes |= {"num_eval_prompts": 1, "kl_num_responses": 0, "skip": ["best"]}
    raft.align(model_name_or_path=talkative_model, candidates=[f"teacher={SAMPLER}"], output_dir="run", **sizes, **task)
    selected = list(read_samples(Path("run/iterations/0001/selected.jsonl")))
    assert [(sample.source, sample.text) for sample in selected] == [("teacher", played)] * 2
    tokenizer = AutoTokenizer.from_pretrained("model")
    assert all(tokenizer.decode(sample.response_tokens).endswith("It is 6<|im_end|>") for sample in selected)


def test_a_class_may_pass_its_turns_on_to_a_built_in_sampler():
    column = load_sampler("column:tries", "--candidates", SamplerOptions())
    prompt = prompt_of(Row("here", ({"role": "user", "content": "Q"},), extra={"tries": ["first", "second"]}))
    (sample,) = column.sample([prompt], 1, SamplingParams(), TurnDraw(keys=[[0]], choices=[1]))
    assert sample.response == "second"
