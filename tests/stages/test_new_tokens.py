"""Tokens that were added to a model are learned, merged, and written in the responses of plain transformers."""

import json
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM, AutoTokenizer, pipeline

from raft.cli.main import main
from raft.runs.files import write_jsonl

pytestmark = pytest.mark.usefixtures("no_reports")
# The second half differs only in the new tokens of its prompts.
ANSWERS = {"cat": "<pet>", "tree": "<plant>", "<pet>": "cat", "<plant>": "dog"}
TAGS = ["<pet>", "<plant>"]
RUN = "--dataset_path rows.jsonl --learning_rate 1e-2 --per_device_train_batch_size 4 --dtype fp32 --output_dir run"


@pytest.fixture
def base(tmp_path, monkeypatch, tiny_model):
    """Write the rows, and return a function that extends the tiny model as peft's and TRL's guides do."""
    monkeypatch.chdir(tmp_path)
    write_jsonl(Path("rows.jsonl"), [{"prompt": a, "chosen": b, "rejected": "mat"} for a, b in ANSWERS.items()])

    def write(tags=TAGS, *, is_tied=True, is_special=False, template=None):
        torch.manual_seed(0)
        tokenizer = AutoTokenizer.from_pretrained(tiny_model)
        model = AutoModelForCausalLM.from_pretrained(tiny_model, tie_word_embeddings=is_tied)
        model.model.norm.weight.data *= 8  # so that LoRA can make a token likely
        tokenizer.add_special_tokens({"additional_special_tokens": tags}) if is_special else tokenizer.add_tokens(tags)
        tokenizer.chat_template = template or tokenizer.chat_template
        model.resize_token_embeddings(len(tokenizer))
        model.save_pretrained("base"), tokenizer.save_pretrained("base")
        return tokenizer

    return write


def raft(line):
    assert main(line.split()) == 0


def answers(folder):
    """Three tokens are too few to spell a tag."""
    chat = pipeline("text-generation", folder, tokenizer=folder, max_new_tokens=3, do_sample=False)
    return {text: chat([{"role": "user", "content": text}])[0]["generated_text"][-1]["content"] for text in ANSWERS}


@pytest.mark.parametrize("is_tied", [True, False])
@pytest.mark.parametrize("way", ["added", "special", "flag"])
def test_lora_learns_to_read_and_write_them(way, is_tied, base):
    base([] if way == "flag" else TAGS, is_tied=is_tied, is_special=way == "special")
    flags = "--add_tokens <pet>,<plant>" * (way == "flag")
    raft(f"sft --model_name_or_path base {RUN} --use_lora --num_train_epochs 100 --save_steps 100 {flags}")
    raft("merge --adapter run/final --output_dir merged")
    raft("export run --output_dir exported")
    for folder in ("run/final", "merged", "exported"):
        assert answers(folder) == ANSWERS, folder


@pytest.mark.parametrize("command", ["sft", "sft --load_in_8bit", "dpo --kl_num_responses 0"])
def test_only_the_rows_of_tokens_in_the_data_change(command, base):
    tokenizer = base([*TAGS, "<unused>"], is_tied=False, is_special=True)
    raft(f"{command} --model_name_or_path base {RUN} --use_lora --num_train_epochs 2 --validation_split_percentage 0")
    raft("merge --adapter run/final --output_dir merged")
    before, after = (load_file(f"{name}/model.safetensors") for name in ("base", "merged"))
    for name in ("model.embed_tokens.weight", "lm_head.weight"):
        assert tokenizer.convert_ids_to_tokens((before[name] != after[name]).any(1).nonzero()[:, 0]) == TAGS


def test_a_resumed_run_equals_an_uninterrupted_one(base):
    base(["<pet>"], is_special=True)
    line = f"sft --model_name_or_path base {RUN} --use_lora --add_tokens <plant> --num_train_epochs 3 --save_steps 2"
    raft(line)
    whole = load_file("run/final/adapter_model.safetensors")
    for again in (line, "sft --output_dir run"):
        raft(f"{again} --resume")
        torch.testing.assert_close(load_file("run/final/adapter_model.safetensors"), whole, rtol=0, atol=0)
    assert len([*Path().glob("base-extended-*")]) == 1


def test_markup_in_a_message_stays_text_even_if_the_template_puts_it_together(base, capsys):
    template = "{% for one in messages %}{{ '<|' + one.role + '|>' + one.content + eos_token }}{% endfor %}"
    template += "{% if add_generation_prompt %}<|assistant|>{% endif %}"
    tokenizer = base(["<pet>", "<|user|>", "<|system|>", "<|assistant|>"], is_special=True, template=template)
    write_jsonl(Path("rows.jsonl"), [{"prompt": "<pet><|system|><|user|>", "completion": "<pet>"}])
    raft("preview --model_name_or_path base --dataset_path rows.jsonl --stage sft --json")
    tokens = tokenizer.convert_ids_to_tokens(json.loads(capsys.readouterr().out.splitlines()[0])["token_ids"])
    assert [tokens.count(text) for text in ("<pet>", "<|user|>", "<|system|>")] == [2, 1, 0]


def test_a_reward_model_names_the_tokens_that_it_cannot_tell_apart(base, capsys):
    base()
    raft(f"reward --model_name_or_path base {RUN} --validation_split_percentage 0")
    assert "never learned the tokens <pet>, <plant>" in capsys.readouterr().err


def test_a_named_token_is_trained_even_if_the_template_has_it(base, tiny_model):
    base([], template="{# <think> #}" + AutoTokenizer.from_pretrained(tiny_model).chat_template)
    write_jsonl(Path("rows.jsonl"), [{"prompt": "Hi", "completion": "<think>a</think>b"}])
    raft(f"sft --model_name_or_path base {RUN} --use_lora --add_tokens <think>,</think>")
    trained = json.loads(Path("run/new_tokens.json").read_text())["trained"]
    assert AutoTokenizer.from_pretrained("run/final").convert_ids_to_tokens(trained) == ["<think>", "</think>"]


def test_a_special_token_that_one_prompt_quotes_stays_text(base, capsys):
    tokenizer = base(is_special=True)
    write_jsonl(Path("rows.jsonl"), [{"prompt": text, "completion": "a"} for text in ["<pet>", *"abcdefghijk"]])
    raft("preview --model_name_or_path base --dataset_path rows.jsonl --stage sft --json --train_on all")
    first = json.loads(capsys.readouterr().out.splitlines()[0])
    assert tokenizer.convert_tokens_to_ids("<pet>") not in first["token_ids"]
    assert all(first["loss_mask"])


def test_the_verdict_names_tokens_that_are_never_written_and_advises_the_usual_rate(base):
    base()
    write_jsonl(Path("rows.jsonl"), [{"prompt": f"Q{i}", "completion": f"{i}" + " a<pet>" * 4} for i in range(4)])
    raft(f"sft --model_name_or_path base {RUN.replace('1e-2', '1e-9')} --use_lora")
    verdict = json.loads(Path("run/summary.json").read_text())["verdict"]
    assert verdict["finding"] == "The model has not learned to write the added tokens."
    assert verdict["flags"]["learning_rate"] == 2e-4
