"""Calls of tools that nothing runs, through the commands, with a model whose text lacks the name of the tool."""

import io
import json
from pathlib import Path

import pytest
from transformers import AutoTokenizer

import raft
from raft.algorithms.loop.run import OnPolicyRun
from raft.cli.main import main
from raft.commands.chat import offered_tools
from raft.rollout.episodes.config import ActingConfig
from raft.runs.files import read_jsonl, write_jsonl
from tests.evaluation.page_runs import data_of
from tests.thinkers import teach, thinker

PORT = {"type": "object", "properties": {"port": {"type": "string"}}}
TOOLS = [
    {"type": "function", "function": {"name": name, "description": "", "parameters": PORT}} for name in ("tide", "wind")
]
IN_CHANNELS = (
    "{% if tools %}<|start|>developer<|message|>{% for t in tools %}{{ t.function.name }} "
    "{{ t.function.description }}{% endfor %}<|end|>{% endif %}{% for m in messages %}"
    "{% if m.tool_calls %}{% set f = m.tool_calls[0].function %}<|start|>assistant to=functions.{{ f.name }}"
    "<|channel|>commentary json<|message|>{{ f.arguments | tojson }}<|im_end|>"
    "{% elif m.role == 'assistant' %}<|start|>assistant<|channel|>final<|message|>{{ m.content }}<|im_end|>"
    "{% else %}<|start|>{{ m.role }}<|message|>{{ m.content }}<|end|>{% endif %}{% endfor %}"
    "{% if add_generation_prompt %}<|start|>assistant{% endif %}"
)
TIDE = {"name": "tide", "arguments": {"port": "Ayr"}}
AS_OPENAI = [{"type": "function", "function": TIDE}]
ROWS = [  # the model calls tide for the first two, and declines the last
    {"query": "Tide?", "tools": TOOLS, "answers": [TIDE]},
    {"query": "Wind?", "tools": TOOLS, "answers": [TIDE | {"name": "wind"}]},
    {"query": "Sing.", "tools": TOOLS, "answers": []},
]
RULE = ("--reward", "rule:calls")
GREEDY = {"eval_temperature": 0, "output_max_length": 80}


def taught(tiny_model, tokenizer, directory, answers):
    def prompt(row):
        question = [{"role": "user", "content": row["query"]}]
        return tokenizer.apply_chat_template(question, tools=TOOLS, tokenize=False, add_generation_prompt=True)

    pairs = [(prompt(row), f"{answer}<|im_end|>") for row, answer in zip(ROWS, answers, strict=True)]
    teach(tiny_model, tokenizer, directory, pairs, max_steps=400)


@pytest.fixture(scope="module")
def caller(made_once, tiny_model):
    def make(directory):
        tokenizer = thinker(tiny_model, "harmony")
        tokenizer.chat_template = IN_CHANNELS
        call = ' to=functions.tide<|channel|>commentary json<|message|>{"port": "Ayr"}'
        taught(tiny_model, tokenizer, directory, [call, call, "<|channel|>final<|message|>No."])

    return made_once("caller_in_channels", make)


@pytest.fixture(scope="module")
def of_tags(made_once, tiny_model):
    """A model of another family, which forgets the tags of its first call."""
    answers = [json.dumps(TIDE), f"<tool_call>{json.dumps(TIDE | {'name': 'wind'})}</tool_call>", "No."]
    return made_once("caller_in_tags", lambda directory: taught(tiny_model, thinker(tiny_model), directory, answers))


@pytest.fixture(autouse=True)
def work(tmp_path, monkeypatch, no_curves):
    monkeypatch.chdir(tmp_path)
    write_jsonl(Path("rows.jsonl"), ROWS)


def run(line, *more):
    assert main([*line.split(), *more]) == 0


def trained_texts(file, model, capsys, stage="sft"):
    capsys.readouterr()
    run(f"preview {file} --stage {stage} --json --model_name_or_path {model}")
    rows = [json.loads(line) for line in capsys.readouterr().out.splitlines() if line.startswith('{"row"')]
    decode = AutoTokenizer.from_pretrained(model).decode
    return [decode([t for t, has_loss in zip(r["token_ids"], r["loss_mask"], strict=True) if has_loss]) for r in rows]


def failures(rows):
    return [" ".join(row.get("failures", {}).values()) for row in rows]


def test_rewards_and_records_get_the_calls_and_the_same_texts_as_before(caller):
    got = []

    def look(responses, completions):
        got.extend(zip(responses, completions, strict=True))
        return [0.0] * len(responses)

    raft.evaluate(caller, dataset_path="rows.jsonl", reward=["rule:calls", look], output_dir="out", **GREEDY)
    called = {"role": "assistant", "content": '{"port": "Ayr"}', "tool_calls": AS_OPENAI}
    assert got[0] == ('{"port": "Ayr"}', [called])
    assert got[2] == ("No.", [{"role": "assistant", "content": "No."}])
    rows = read_jsonl(Path("out/responses.jsonl"))
    assert failures(rows) == ["", "wrong tool: 'tide', expected wind", ""]
    assert rows[0]["episode"] == [called | {"content": ""}]
    page = data_of(Path("out/report.html").read_text())["evaluation"]
    assert "assistant calls tide(port='Ayr')" in str(page["responses"])
    assert any(note.endswith(": 1 x wrong tool.") for note in page["notes"])
    assert page["expected"][2] == "no call"


def test_a_call_that_a_server_would_return_as_text_is_malformed(of_tags):
    raft.evaluate(of_tags, dataset_path="rows.jsonl", reward="rule:calls", output_dir="out", **GREEDY)
    rows = read_jsonl(Path("out/responses.jsonl"))
    assert failures(rows) == ["malformed call: it lacks <tool_call>, so a server returns it as text", "", ""]


def test_a_file_of_samples_is_scored_and_trains_another_family(caller, of_tags, capsys):
    run(f"sample --model_name_or_path {caller} --dataset_path rows.jsonl --output_file samples.jsonl --temperature 0")
    run("score --dataset_path samples.jsonl --reward rule:calls --output_file scored.jsonl")
    assert [row["verdict"] for row in read_jsonl(Path("scored.jsonl"))] == ["correct", "wrong", "correct"]
    for file in ("samples.jsonl", "scored.jsonl"):
        assert trained_texts(file, of_tags, capsys)[0] == f"<tool_call>{json.dumps(TIDE)}</tool_call><|im_end|>"
        assert trained_texts(file, caller, capsys)[0].startswith(" to=functions.tide<|channel|>")


def test_an_edited_sample_is_read_from_its_text(caller, of_tags, capsys):
    run(f"sample --model_name_or_path {caller} --dataset_path rows.jsonl --output_file samples.jsonl --temperature 0")
    wind = f"<tool_call>{json.dumps(TIDE | {'name': 'wind'})}</tool_call>"
    edited = read_jsonl(Path("samples.jsonl"))[1] | {"response": wind}
    del edited["response_tokens"]
    write_jsonl(Path("edited.jsonl"), [edited])
    assert raft.score(dataset_path="edited.jsonl", reward="rule:calls")[0]["verdict"] == "correct"
    assert trained_texts("edited.jsonl", of_tags, capsys) == [f"{wind}<|im_end|>"]


def test_a_student_gets_the_calls_of_its_teacher_in_its_own_form(caller, of_tags):
    files = {"dataset_path": "rows.jsonl", "eval_dataset_path": "rows.jsonl", "output_dir": "run"}
    size = {"raft_batch_size": 3, "num_samples_per_prompt": 2, "num_raft_iteration": 1, "temperature": 0.01}
    raft.align(model_name_or_path=of_tags, reward="rule:calls", candidates=[caller], **files, **size, **GREEDY)
    selected = {row["prompt"][0]["content"]: row for row in read_jsonl(Path("run/iterations/0001/selected.jsonl"))}
    tokens = AutoTokenizer.from_pretrained(of_tags).decode(selected["Tide?"]["response_tokens"])
    assert tokens == f"<tool_call>{json.dumps(TIDE)}</tool_call><|im_end|>"
    assert "source" not in selected["Wind?"], "the teacher called the wrong tool"
    assert "Mistakes before: 1 x malformed call." in str(data_of(Path("run/report.html").read_text()))

    run("pairs run --output_file pairs.jsonl")
    pairs = {row["prompt"][0]["content"]: row for row in read_jsonl(Path("pairs.jsonl"))}
    assert [pairs["Wind?"][side][0]["tool_calls"][0]["function"]["name"] for side in ("chosen", "rejected")] == [
        "wind",
        "tide",
    ]
    raft.dpo(model_name_or_path=caller, dataset_path="pairs.jsonl", eval_dataset_path="pairs.jsonl", output_dir="dpo")


def test_the_verdict_of_sft_has_the_accuracy_of_calls(caller, capsys):
    Path("task.yaml").write_text("reward: [rule:calls]\neval_temperature: 0\n")
    write_jsonl(Path("other.jsonl"), [ROWS[0] | {"query": "Other?"}])
    files = "--dataset_path other.jsonl --eval_dataset_path rows.jsonl --output_dir run"
    run(f"sft --config task.yaml --model_name_or_path {caller} {files} --max_steps 1 --learning_rate 1e-9")
    verdict = capsys.readouterr().out.rpartition("verdict:")[2]
    assert "66.7%" in verdict


def test_the_probe_takes_no_other_column_for_the_answers(caller, capsys):
    write_jsonl(Path("rows.jsonl"), [row | {"category": "simple"} for row in ROWS])
    run(f"probe --model_name_or_path {caller} --dataset_path rows.jsonl --eval_dataset_path rows.jsonl", *RULE)
    said = " ".join(capsys.readouterr().out.split())
    assert "The responses in the data pass the reward for 100% of 3 prompts" in said


@pytest.mark.parametrize("file", ["tools.json", "rows.jsonl"])
def test_a_chat_shows_calls_without_running_them(caller, file, monkeypatch, capsys):
    Path("tools.json").write_text(json.dumps(TOOLS))
    monkeypatch.setattr("sys.stdin", io.StringIO("Tide?\n/save saved.jsonl\n/reset\nSing.\n"))
    run(f"chat {caller} --tools {file} --temperature 0")
    assert capsys.readouterr().out.splitlines() == ["assistant calls tide(port='Ayr')", "No."]
    assert trained_texts("saved.jsonl", caller, capsys)[0].startswith(" to=functions.tide")


def test_a_chat_takes_the_tools_of_included_rows():
    assert "set_timer" in [tool["name"] for tool in offered_tools(ActingConfig(tools=["raft:requests"]))]


def test_schemas_in_place_of_code_are_explained(caller, capsys):
    assert main(f"evaluate {caller} --dataset_path rows.jsonl --reward rule:calls --tools tools.json".split())
    assert "go into a column tools" in capsys.readouterr().err


def test_raft_teaches_the_order_of_arguments_that_llama_server_allows(tiny_model, monkeypatch):
    schema = {"type": "object", "properties": {"days": {"type": "integer"}, **PORT["properties"]}, "required": ["port"]}
    tools = [{"type": "function", "function": {"name": "tide", "description": "", "parameters": schema}}]
    call, tokenizer = {"name": "tide", "arguments": {"days": 2, "port": "Ayr"}}, thinker(tiny_model)
    question = [{"role": "user", "content": "Tide?"}]
    prompt = tokenizer.apply_chat_template(question, tools=tools, tokenize=False, add_generation_prompt=True)
    teach(tiny_model, tokenizer, Path("model"), [(prompt, f"<tool_call>{json.dumps(call)}</tool_call><|im_end|>")])
    for name, query in (("rows", "Tide?"), ("held", "Wind?")):
        write_jsonl(Path(f"{name}.jsonl"), [{"query": query, "tools": tools, "answers": [call]}])
    trained, train = [], OnPolicyRun.train
    monkeypatch.setattr(
        OnPolicyRun, "train", lambda self, rows, *loss, **how: trained.extend(rows) or train(self, rows, *loss, **how)
    )
    flags = (
        "--num_raft_iteration 1 --raft_batch_size 1 --num_samples_per_prompt 2 --temperature 0.1 --learning_rate 1e-5"
    )
    flags += " --output_max_length 99 --eval_dataset_path held.jsonl --skip best checks report --output_dir run"
    run(f"align --model_name_or_path model --dataset_path rows.jsonl {flags}", *RULE)
    (sampled,) = read_jsonl(Path("run/iterations/0001/selected.jsonl"))
    assert '{"days": 2, "port": "Ayr"}' in sampled["response"]
    text = tokenizer.decode(
        [token for token, has_loss in zip(trained[0].tokens, trained[0].loss_mask, strict=True) if has_loss]
    )
    assert '{"port": "Ayr", "days": 2}' in text
    assert text.endswith("<|im_end|>")
