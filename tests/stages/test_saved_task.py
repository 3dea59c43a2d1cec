"""A saved model gives the responses that its run measured: by the code of its card, in `raft chat`, and to a server."""

import contextlib
import io
import json
import re
import shutil
import sqlite3
import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from raft.cli.main import main
from raft.runs.files import read_jsonl, write_jsonl
from tests.published import edit, raft, run_card, scores

ALIGN = (
    "align --model_name_or_path base --dataset_path rows.jsonl --eval_dataset_path held_out.jsonl --dtype fp32"
    " --num_raft_iteration 1 --raft_batch_size 2 --num_samples_per_prompt 2 --output_max_length 12 --eval_temperature 0"
    " --kl_num_responses 0 --reward rising.py:of --learning_rate 1e-3 --output_dir run --num_train_epochs 1"
    " --skip report"
)
UNCHECKED = "--skip checks report"
OF_BASE = {"do_sample": True, "temperature": 1.5, "top_k": 20, "top_p": 0.8, "repetition_penalty": 1.8}
OF_BASE |= {"no_repeat_ngram_size": 1, "suppress_tokens": [*range(3, 200)], "_from_model_config": False}
ASKED = "How do I get over jet lag?"  # the card's example
SCHEMA = "CREATE TABLE flights (origin TEXT, hours INTEGER);"
SYSTEM = 'Say "no" \\ in\n```python\n{x}'
TEMPLATE = 'Sort ```it``` "as" {"a": 1}:\\n{ticket.text}\n```python\n{choices} \\boxed{}'


@pytest.fixture(autouse=True)
def _files(tiny_model, tmp_path, monkeypatch, no_curves):
    monkeypatch.chdir(tmp_path)
    shutil.copytree(tiny_model, "base")
    edit("base/generation_config.json", **OF_BASE)
    rising = "import time\ndef of(responses): return [time.process_time() for _ in responses]"  # so there is a best/
    Path("rising.py").write_text(rising)


def align(row, *flags, more=""):
    """Train on rows that ``row`` makes of a text, and return the greedy response to the card's example."""
    write_jsonl(Path("rows.jsonl"), [row(f"Parcel {i} is late") for i in range(4)])
    write_jsonl(Path("held_out.jsonl"), [row(ASKED)])
    raft(f"{ALIGN} {more}", *flags)
    (measured,) = read_jsonl(Path("run/held_out/0001.jsonl"))
    assert len(measured["response"]) > 3
    return measured["response"]


def by_card(folder):
    """Run the code of a card as it is written."""
    (code,) = re.findall(r"(?ms)^```python\n(.*?)^```$", Path(folder, "README.md").read_text())
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        exec(code, {})
    return printed.getvalue().rstrip("\n\ufffd").strip()  # the length limit may cut a character, which a run drops


def by_chat(model, *lines, flags=""):
    """Return the answers of `raft chat`, and its conversation."""
    Path("talk.jsonl").unlink(missing_ok=True)
    with pytest.MonkeyPatch.context() as patch, contextlib.redirect_stdout(io.StringIO()) as printed:
        patch.setattr(sys, "stdin", io.StringIO("\n".join([*lines, "/save talk.jsonl"])))
        raft(f"chat {model} --json --dtype fp32 {flags}")
    answers = [next(iter(json.loads(line)["answers"].values())) for line in printed.getvalue().split("\n")[:-1]]
    return answers, [message["content"] for message in read_jsonl(Path("talk.jsonl"))[0]["messages"]]


@pytest.mark.parametrize("lora", ["", "--use_lora"])
def test_a_template_over_several_columns_reaches_every_export(lora, capsys):
    def row(text):
        return {"ticket": {"text": text}, "choices": ["Sleep", "Walk"]}

    measured = align(row, "--system", SYSTEM, "--prompt_template", TEMPLATE, more=lora)
    raft("export run --output_dir exported")
    folders = ["run/final", "run/best", "exported"]
    if lora:
        raft("merge --adapter run/final --output_dir merged")
        folders.append("merged")
    for folder in folders:
        assert by_card(folder) == by_chat(folder, json.dumps(row(ASKED)))[0][0]["text"] == measured, folder
    assert "the system message, the filled prompt template, `max_tokens` 12" in Path(folder, "README.md").read_text()
    assert by_chat("run", "Plain words")[1][:2] == [SYSTEM, "Plain words"]
    assert 'send {"ticket.text": "...", "choices": "..."}' in capsys.readouterr().err

    # A server has only the chat template and generation_config.json, and its client fills the prompt template.
    tokenizer, model = AutoTokenizer.from_pretrained(folder), AutoModelForCausalLM.from_pretrained(folder)
    filled = f'Sort ```it``` "as" {{"a": 1}}:\n{ASKED}\n```python\nA. Sleep\nB. Walk \\boxed{{}}'
    messages = [{"role": "system", "content": SYSTEM}, {"role": "user", "content": filled}]
    prompt = tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_tensors="pt")
    tokens = model.generate(**prompt, max_new_tokens=12)[0, prompt.input_ids.shape[1] :]
    assert tokens.tolist() == read_jsonl(Path("run/held_out/0001.jsonl"))[0]["response_tokens"]
    assert "PARAMETER temperature 0.0\nPARAMETER num_predict 12\n" in Path(folder, "Modelfile").read_text()


def test_what_all_rows_share_is_part_of_the_task():
    """A system message, settings of the chat template, and the start of the answer."""
    template = Path("base/chat_template.jinja")
    template.write_text("{% if terse %}Be terse. {% endif %}" + template.read_text())

    def row(text):
        turns = {"system": "You sort.", "user": text, "assistant": 'The `"answer"` is'}
        prompt = [{"role": role, "content": content} for role, content in turns.items()]
        return {"prompt": prompt, "chat_template_kwargs": {"terse": True}}

    measured = align(row)
    raft("export run --output_dir exported")
    for folder in ("run/final", "exported"):
        answers, conversation = by_chat(folder, ASKED)
        assert by_card(folder) == answers[0]["text"] == measured
        assert conversation[2].removeprefix('The `"answer"` is').strip() == measured != conversation[2]


@pytest.mark.parametrize("name", ["changing.db", "changing.sql"])
def test_a_later_command_in_one_process_reads_the_database_again(name, capsys):
    write_jsonl(Path("rows.jsonl"), [{"prompt": "How many?", "response": "2"}])
    for table in ("flights", "trains"):
        Path(name).unlink(missing_ok=True)
        if name.endswith(".sql"):
            Path(name).write_text(f"CREATE TABLE {table} (a);")
        else:
            with contextlib.closing(sqlite3.connect(name)) as database:
                database.execute(f"CREATE TABLE {table} (a)")
        raft(f"preview --model_name_or_path base --dataset_path rows.jsonl --sql_schema {name}")
        assert table in capsys.readouterr().out


@pytest.mark.parametrize("flags", [(), ("--prompt_template", "{question} Use {schema}")])
def test_the_schema_stands_where_it_stood_in_training(flags, capsys):
    with contextlib.closing(sqlite3.connect("shop.db")) as database:
        database.execute(SCHEMA)
    measured = align(lambda text: {"question": text}, "--sql_schema", "shop.db", *flags)
    assert by_card("run/final") == by_chat("run", ASKED)[0][0]["text"] == measured
    Path("shop.db").unlink()
    edit("run/final/tokenizer_config.json", training_task={"sql_schema": "other.db"})
    assert by_chat("run", json.dumps({"prompt": "Hi", "schema": "S;"}), flags="--max_new_tokens 1")[1][0] == "S;\n\nHi"
    assert by_chat("run", "Hi", flags="--max_new_tokens 1")[1][0] == "Hi"
    assert "The prompt has no schema" in capsys.readouterr().err


def test_sampled_evaluation_and_the_flags_of_chat(capsys):
    flags = ("--system", "You sort.", "--prompt_template", "Department for: {message}")
    align(lambda text: {"message": text}, *flags, more="--eval_temperature 0.3 --top_p 0.9 --output_min_length 12")
    saved = json.loads(Path("run/final/generation_config.json").read_text())
    expected = {"do_sample": True, "temperature": 0.3, "top_p": 0.9, "top_k": 0, "min_new_tokens": 12}
    assert {name: saved.get(name) for name in (*OF_BASE, *expected) if name[0] != "_" and name in saved} == expected
    assert "max_new_tokens" not in saved, "vLLM would cut off the answers of clients that ask for more"
    assert "removed settings that evaluation ignores: repetition_penalty 1.8, " in capsys.readouterr().out

    answers, conversation = by_chat("run", "Late", "/again", "Department for: Lost")
    assert (conversation[0], conversation[1::2]) == ("You sort.", ["Department for: Late", "Department for: Lost"])
    assert "run, as measured: --temperature 0.3 --top_p 0.9 --top_k 0 --max_new_tokens 12" in capsys.readouterr().err
    assert answers[0] == by_chat("run", "Late", flags="--temperature 0.3 --top_p 0.9")[0][0]
    assert answers[0] != by_chat("run", "Late", flags="--temperature 0.85")[0][0]  # the flag's own default
    answers, conversation = by_chat("run", "Late", flags="--system none --max_new_tokens 3")
    assert (answers[0]["num_tokens"], conversation[0]) == (3, "Department for: Late")
    assert by_chat("run", "/system none", "Late")[1][0] == "Department for: Late"

    edit("run/final/tokenizer_config.json", training_task=None)  # as earlier releases stored it
    assert by_chat("run", "Late", flags="--max_new_tokens 3")[1][0] == "Late"
    edit("run/final/tokenizer_config.json", training_task={"top_k": "many"})
    assert main(["chat", "run"]) == 2
    assert "tokenizer_config.json: training_task.top_k: found " in capsys.readouterr().err


@pytest.mark.parametrize("stage", ["sft", "dpo --kl_num_responses 0"])
def test_a_supervised_model_has_its_template_until_the_next_run_has_none(stage):
    replies = {"response": "Shipping"} if stage == "sft" else {"chosen": "Shipping", "rejected": "Sales"}
    write_jsonl(Path("rows.jsonl"), [{"question": "Late", **replies}] * 2)
    line = f"{stage} --dataset_path rows.jsonl --max_steps 1 --dtype fp32 {UNCHECKED}"
    raft(f"{line} --model_name_or_path base --output_dir first --prompt_template", "Sort: {question}")
    raft(f"{line} --model_name_or_path first/final --output_dir second")
    assert 'prompt = ("Sort: " + row["question"]).strip()' in Path("first/final/README.md").read_text()
    saved = json.loads(Path("first/final/generation_config.json").read_text())
    assert [saved.get(name) for name in OF_BASE if name[0] != "_"] == [True, 1.5, 0, None, None, None, None]
    asked = [by_chat(run, "Late", flags="--max_new_tokens 2")[1][0] for run in ("first", "second")]
    assert asked == ["Sort: Late", "Late"]


def num_different(folder, **options):
    """Count the different ones among eight responses of a plain ``generate``."""
    torch.manual_seed(0)
    prompts = torch.tensor([[1, 50, 60]] * 8)
    rows = AutoModelForCausalLM.from_pretrained(folder).generate(prompts, max_new_tokens=12, **options)
    return len({tuple(row.tolist()) for row in rows})


def test_a_model_is_greedy_after_a_greedy_evaluation_and_can_still_sample():
    align(lambda text: {"prompt": text})
    assert (num_different("run/final"), num_different("run/final", do_sample=True)) == (1, 8)

    edit("run/final/generation_config.json", do_sample=True, temperature=1e-6)  # as 1.0.0 stored it
    write_jsonl(Path("pairs.jsonl"), [{"prompt": "Late", "chosen": "Shipping", "rejected": "Sales"}] * 2)
    line = "dpo --model_name_or_path run/final --dataset_path pairs.jsonl --max_steps 1 --kl_num_responses 0"
    raft(f"{line} {UNCHECKED} --dtype fp32 --output_dir full")
    raft(f"{line} {UNCHECKED} --dtype fp32 --output_dir adapter --use_lora")
    raft("merge --adapter adapter/final --output_dir merged")
    for folder in ("full/final", "merged"):
        assert (num_different(folder), num_different(folder, do_sample=True)) == (1, 8), folder


PRECISIONS = [("fp32", torch.float32), ("bf16", torch.bfloat16), ("bf16 --load_in_4bit", torch.uint8)]
PRECISIONS += [("bf16 --load_in_8bit", torch.int8)]


def stored_as(model):
    """Return the dtype of the base model's linear layers."""
    (dtype,) = {weight.dtype for name, weight in model.named_parameters() if "down_proj.base_layer" in name}
    return dtype


@pytest.mark.parametrize(("flags", "dtype"), PRECISIONS)
@pytest.mark.usefixtures("plain_4bit_kernels")
def test_the_card_loads_an_adapters_base_as_training_did(flags, dtype):
    write_jsonl(Path("rows.jsonl"), [{"prompt": "Late", "response": "Shipping"}] * 2)
    line = "sft --model_name_or_path base --dataset_path rows.jsonl --max_steps 1 --use_lora --output_dir run"
    raft(f"{line} {UNCHECKED} --dtype {flags}")
    card = Path("run/final/README.md")
    card.write_text(re.sub(r"max_new_tokens=\d+", "max_new_tokens=2", card.read_text()))  # the answer is not read
    assert stored_as(run_card("run/final", "Late")[0]["chat"].model) == dtype


@pytest.mark.parametrize(("flags", "dtype"), [*PRECISIONS, ("bf16 --no_use_lora", None)])
@pytest.mark.usefixtures("plain_4bit_kernels")
def test_the_card_loads_a_reward_model_as_training_did_and_scores_in_fp32(flags, dtype):
    write_jsonl(Path("pairs.jsonl"), [{"prompt": f"Late {i}", "chosen": "Yes", "rejected": "No"} for i in range(8)])
    line = "reward --model_name_or_path base --dataset_path pairs.jsonl --learning_rate 0.01 --output_dir run"
    lean = f"{UNCHECKED} --score_head_init transformers"
    raft(f"{line} {'--skip report' if '8bit' in flags else lean} --dtype {flags}")  # one case fits and checks its head
    names = run_card("run/final")[0]
    assert stored_as(names["model"]) == dtype if dtype else names["model"].dtype == torch.bfloat16
    score = names["score"]("Late", "Yes")
    assert score == pytest.approx(scores("run/final", [("Late", "Yes")])[0], rel=0.2)
    assert score != torch.tensor(score).bfloat16().item()


@pytest.mark.parametrize(
    ("condition", "flags", "is_off"),
    [
        ("enable_thinking is false", ["--chat_template_kwargs", '{"enable_thinking": false}'], True),
        ("enable_thinking is false", [], False),
        ("not enable_thinking", [], True),  # a template that thinks only on request
    ],
)
def test_the_cards_servers_get_the_prompt_and_decoding_of_the_run(condition, flags, is_off):
    template = Path("base/chat_template.jinja")
    template.write_text(f"{{% if {condition} %}}Do not think. {{% endif %}}" + template.read_text())
    align(lambda text: {"prompt": text}, *flags, more="--use_lora --lora_r 24")
    card = Path("run/final/README.md").read_text()
    assert f"--temp 0 --top-p 1 --top-k 0 --min-p 0{' --reasoning off' * is_off}  #" in card
    assert '--max-lora-rank 32 --lora-modules aligned="$model" --tokenizer "$model"' in card
    assert """--override-generation-config '{"temperature": 0.0, """ in card


@pytest.fixture
def plain_4bit_kernels(monkeypatch):
    """On CPUs with AVX512-BF16, bitsandbytes repacks weights in a way that fails on the tiny model's narrow layers."""
    if bitsandbytes := find_spec("bitsandbytes") and import_module("bitsandbytes"):
        monkeypatch.setattr(bitsandbytes.nn.modules, "has_avx512bf16", lambda: False)
