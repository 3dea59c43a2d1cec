"""Every command takes every kind of sampler, with and without an agent around it."""

import io
import json
import shlex
from pathlib import Path

import pytest
from transformers import AutoTokenizer

from raft.cli.main import main
from raft.rollout.decoding.native_backend import NativeBackend
from raft.rollout.samples import Sample, read_samples
from raft.runs.files import read_jsonl, write_jsonl
from tests.algorithms.loop.test_episodes import WRITTEN_CALL
from tests.other_programs.test_services import said, server  # noqa: F401
from tests.processes import ROOT
from tests.rollout import fake_vllm

TOOLS, END = "--tools raft.examples.calculator", "<|im_end|>"
CALL = {"id": "1", "type": "function", "function": {"name": "calc", "arguments": '{"expression": "2*3"}'}}
TALK = [
    {"role": "user", "content": "Q"},
    {"role": "assistant", "tool_calls": [CALL]},
    {"role": "tool", "content": "stale"},
    {"role": "assistant", "content": "It is 6"},
]
CODE = """
from raft.data.chat.tool_calls import Call, with_calls
from raft.rollout.samples import Sample

class Teacher:
    def sample(self, prompts, k, params, draw):
        return [Sample(0, i, one, self.answer(one.messages)) for i, one in enumerate(prompts) for _ in range(k)]

    def answer(self, messages):
        if messages[-1]["role"] == "tool":
            return "It is " + messages[-1]["content"]
        return with_calls("", [Call("calc", {"expression": "2*3"})]) if "tools" in messages[0] else "It is 6"

class Texts:
    def sample(self, prompts, k, params, draw):
        return ["a"]

class Won:
    def reset(self): return " Go."
    def get_reward(self): return 1

def six(responses): return [float(text == "It is 6") for text in responses]
"""
ALIGN = (
    "align --model_name_or_path model --dtype fp32 --dataset_path rows.jsonl --eval_dataset_path rows.jsonl "
    "--num_eval_prompts 1 --num_train_epochs 1 --kl_num_responses 0 --skip best "
    "--reward own.py:six --num_raft_iteration 1 --raft_batch_size 2 --num_samples_per_prompt 2 --output_dir run"
)


@pytest.fixture(autouse=True)
def work(tiny_model, tmp_path, monkeypatch, no_reports):
    monkeypatch.chdir(tmp_path)
    Path("model").symlink_to(tiny_model)
    Path("own.py").write_text(CODE)
    write_jsonl(Path("rows.jsonl"), ({"prompt": f"Q{i}", "talk": TALK} for i in range(3)))


@pytest.fixture
def kinds(server):  # noqa: F811
    def answer(body):
        last = body["messages"][-1]
        if last["role"] == "tool":
            call = body["messages"][-2]["tool_calls"][0]
            assert (last["tool_call_id"], call["function"]) == (call["id"], CALL["function"])
            return said("It is " + last["content"])
        if "tools" not in body:
            return said("It is 6")
        status, reply, *rest = said("")
        reply["choices"][0] |= {"message": {"content": None, "tool_calls": [CALL]}, "finish_reason": "tool_calls"}
        return status, reply, *rest

    server.answer = answer
    return {"far": f"llm:{server.url},model=far", "talk": "column:talk", "Teacher": "own.py:Teacher"}


def raft(line, code=0):
    assert main(shlex.split(line)) == code


def sample(model, flags=""):
    raft(f"sample --model_name_or_path {model} --dataset_path rows.jsonl --output_file out.jsonl {flags}")
    return [*read_samples(Path("out.jsonl"))]


@pytest.mark.parametrize("tools", ["", TOOLS])
def test_every_kind_answers_in_sample_and_compare(kinds, tools):
    played = "assistant calls calc(expression='2*3')\ntool: 6\nassistant: It is 6" if tools else "It is 6"
    for text in kinds.values():
        assert [one.text for one in sample(text, f"{tools} --temperature 0")] == [played] * 3
    flags = f"--dataset_path rows.jsonl --max_new_tokens 8 --reward own.py:six --output_file all.json all.md {tools}"
    raft(f"compare model {' '.join(kinds.values())} {flags}")
    result = json.loads(Path("all.json").read_text())
    assert [one["reward"] for one in result["models"].values()] == [0, 1, 1, 1]
    assert [result["prompts"][0]["responses"][name]["text"] for name in kinds] == [played] * 3


@pytest.mark.parametrize("tools", ["", TOOLS])
def test_every_kind_gives_candidates_in_the_policys_tokens(kinds, tools, talkative_model):
    Path("model").unlink()
    Path("model").symlink_to(talkative_model)  # it does not use all the room that the teachers need
    raft(f"{ALIGN} --candidates {' '.join(kinds.values())} {tools} --output_max_length 170")
    tokenizer = AutoTokenizer.from_pretrained("model")
    others = [one for one in read_samples(Path("run/iterations/0001/samples.jsonl")) if one.source != "policy"]
    assert [one.source for one in others] == [name for name in kinds for _ in range(2)]
    for one in others:
        own = [token for token, is_own in zip(one.response_tokens, one.loss_mask, strict=True) if is_own]
        assert tokenizer.decode(own) == f"{WRITTEN_CALL}{END}" * bool(tools) + f"It is 6{END}"
        assert ("<tool_response>\n6\n</tool_response>" in tokenizer.decode(one.response_tokens)) == bool(tools)
    assert [row["source"] for row in read_jsonl(Path("run/iterations/0001/selected.jsonl"))] == ["far"] * 2


def test_chat_takes_an_endpoint_with_tools(kinds, monkeypatch, capsys):
    monkeypatch.setattr("sys.stdin", io.StringIO("Q\n"))
    raft(f"chat {kinds['far']} --compare own.py:Teacher --json {TOOLS}")
    answers = json.loads(capsys.readouterr().out)["answers"]
    assert [(name, one["text"][-26:]) for name, one in answers.items()] == [
        (name, "tool: 6\nassistant: It is 6") for name in ("far", "Teacher")
    ]


def test_sample_with_an_environment_gives_the_episodes_and_rewards_of_a_run():
    flags = "--environment own.py:Won --output_max_length 8 --temperature 1"
    raft(f"{ALIGN} {flags}")
    alone = sample(
        "model", f"{flags} --dtype fp32 --raft_batch_size 2 --num_samples_per_prompt 2 --eval_dataset_path x"
    )
    of_run = [*read_samples(Path("run/iterations/0001/samples.jsonl"))]
    assert [(x.prompt.messages, x.episode) for x in alone] == [(x.prompt.messages, x.episode) for x in of_run]
    raft("score --dataset_path out.jsonl --reward raft.rewards.source:of_environment --output_file scored.jsonl")
    assert [row["score"] for row in read_jsonl(Path("scored.jsonl"))] == [1] * 4
    raft(f"compare model --dataset_path rows.jsonl {flags} --output_file one.json")
    assert json.loads(Path("one.json").read_text())["models"].popitem()[1]["reward"] == 1


def test_sample_skips_the_rows_that_a_run_holds_out():
    def asked(flags):
        return sorted({one.prompt.messages[0]["content"] for one in sample("own.py:Teacher", flags)})

    assert asked("--raft_batch_size 9") == ["Q0", "Q2"]
    assert asked("") == asked("--raft_batch_size 9 --validation_split_percentage 0") == ["Q0", "Q1", "Q2"]


def test_compare_has_slots_and_vllm(monkeypatch):
    stream, calls = NativeBackend.stream, []
    monkeypatch.setattr(NativeBackend, "stream", lambda *arguments: calls.append(1) or stream(*arguments))
    line = "compare model --dataset_path rows.jsonl --dtype fp32 --temperature 0 --max_new_tokens 6 --output_file"
    raft(f"{line} slots.json --inference_batch_size_per_device 2")
    with fake_vllm.installed():
        raft(f"{line} vllm.json --rollout_backend vllm")
    assert len(calls) == 1
    assert Path("slots.json").read_text() == Path("vllm.json").read_text()


def test_a_class_that_returns_something_else_is_named(capsys):
    raft("sample --model_name_or_path own.py:Texts --dataset_path rows.jsonl --output_file out.jsonl", 2)
    assert "own.py:Texts: sample returned 'a', expected a list of Sample" in capsys.readouterr().err


def test_every_stored_sample_is_written_as_it_was_read():
    files = [*ROOT.glob("tests/releases/*/*/iterations/*/*.jsonl"), *ROOT.glob("tests/releases/*/*/held_out/*.jsonl")]
    rows = [row for file in files for row in read_jsonl(file)]
    assert any("episode" in row for row in rows)
    for row in rows:
        again = Sample.from_json(row).as_json()
        assert {key: again[key] for key in row} == row


def test_episodes_with_random_tasks_are_grouped_by_row_and_shown_with_their_task(capsys):
    Path("env.py").write_text(
        "import random\nclass Dice:\n def reset(self): return f' {random.random()}'\n def get_reward(self): return 1"
    )
    sample("own.py:Teacher", "--environment env.py:Dice --num_samples_per_prompt 2")
    raft("score --dataset_path out.jsonl --reward raft.rewards.source:of_environment --output_file scored.jsonl")
    raft("select --dataset_path scored.jsonl --output_file kept.jsonl")
    assert len(read_jsonl(Path("kept.jsonl"))) == 3
    raft("compare column:talk own.py:Teacher --dataset_path rows.jsonl --environment env.py:Dice --output_file a.json")
    assert json.loads(Path("a.json").read_text())["prompts"][0]["responses"]["Teacher"]["text"].startswith(
        "user: Q0 0."
    )
    assert "posed other tasks" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("value", "texts"),
    [
        (json.dumps(TALK), ["It is 6"]),
        ([TALK, TALK], ["It is 6"] * 2),
        ([{"role": "assistant", "content": [{"type": "text", "text": "A"}]}, "B"], ["A", "B"]),
        ("[1, 2]", ["[1, 2]"]),
    ],
)
def test_the_forms_of_a_column(value, texts):
    write_jsonl(Path("rows.jsonl"), [{"prompt": "Q", "ref": value}])
    assert [one.response for one in sample("column:ref")] == texts
