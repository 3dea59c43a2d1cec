"""The short cuts for speed and memory change no result."""

import json
from copy import deepcopy
from pathlib import Path

import pytest
import torch
from peft import LoraConfig, get_peft_model
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM, AutoTokenizer

from raft.cli.main import main
from raft.core.internals.fast_tokenizing import rendering_many
from raft.core.internals.of_peft import fuse_adapters
from raft.data.chat.jinja_template import apply_template
from raft.runs.files import read_jsonl, write_jsonl
from raft.stages import fitting
from raft.stages import sft as sft_rows
from tests.data.test_templates import ALTERNATING, FORGETFUL

pytestmark = pytest.mark.usefixtures("no_reports")
ROWS = [{"prompt": f"Count to {i}", "completion": "one " * i} for i in range(1, 13)] + [{"text": "A cat."}] * 3


@pytest.fixture
def sft(tmp_path, monkeypatch, tiny_model):
    monkeypatch.chdir(tmp_path)
    write_jsonl(Path("rows.jsonl"), ROWS)
    line = f"sft --model_name_or_path {tiny_model} --dataset_path rows.jsonl --dtype fp32 --learning_rate 1e-3"
    return lambda flags: main(f"{line} --per_device_train_batch_size 5 --skip checks report {flags}".split())


def test_a_resumed_run_encodes_again_only_if_its_rows_or_their_file_changed(sft, monkeypatch, capsys):
    monkeypatch.setattr(sft_rows, "MIN_CACHED_ROWS", 10)
    flags = "--output_dir run --save_steps 2 --max_length 40 --train_on last_response"
    assert sft(flags) == 0
    whole, file = load_file("run/final/model.safetensors"), Path("run/token_rows.jsonl")
    (counted,) = [line for line in capsys.readouterr().out.splitlines() if line.startswith("training:")]
    with monkeypatch.context() as patch:
        patch.setattr(sft_rows, "check_fits_context", lambda *_, **__: None)
        patch.setattr(sft_rows, "encode_rows", None)
        assert sft(f"{flags} --resume") == 0
    assert counted in capsys.readouterr().out
    torch.testing.assert_close(load_file("run/final/model.safetensors"), whole, rtol=0, atol=0)

    write_jsonl(Path("rows.jsonl"), [ROWS[0] | {"completion": "two"}, *ROWS[1:]])
    assert sft(f"{flags} --resume") != 0
    write_jsonl(Path("rows.jsonl"), ROWS)
    write_jsonl(file, read_jsonl(file)[:-1])
    assert sft(f"{flags} --resume") == 0


def test_a_cpu_gets_small_micro_batches_unless_the_user_chooses(sft, monkeypatch):
    monkeypatch.setattr(fitting, "_CPU_BUSY_TOKENS", 64)
    monkeypatch.setattr(fitting, "_ACTIVATION_BYTES", 1)
    assert sft("--output_dir open") == sft("--output_dir given --micro_batch_tokens 0") == 0
    chosen = [json.loads(Path(run, "environment.json").read_text())["chosen"] for run in ("open", "given")]
    assert chosen == [{"micro_batch_tokens": 64}, {}]
    small, large = ([row["train/loss"] for row in read_jsonl(Path(run, "metrics.jsonl"))] for run in ("open", "given"))
    assert small == pytest.approx(large, rel=1e-4)


def test_a_loss_on_the_prompt_does_not_hide_a_lost_answer(sft, capsys):
    assert sft("--output_dir run --train_on all --max_length 6") == 0
    assert "12 of 15 training rows lose their whole answer" in capsys.readouterr().err


def test_fused_adapters_have_the_gradients_of_peft(tiny_model):
    lora = LoraConfig(lora_alpha=24, target_modules="all-linear", init_lora_weights=False, lora_dropout=0.1)
    plain = get_peft_model(AutoModelForCausalLM.from_pretrained(tiny_model), lora).train()
    fuse_adapters(fused := deepcopy(plain))
    for model in (plain, fused):
        torch.manual_seed(0)
        model(tokens := torch.arange(12).view(2, 6), labels=tokens).loss.backward()
    torch.testing.assert_close(*([one.grad for one in model.parameters()] for model in (plain, fused)))


@pytest.mark.parametrize("template", [FORGETFUL, "{% set n = namespace(a=tools) %}{{ n.a | tojson }}" + ALTERNATING])
def test_many_chats_are_rendered_as_by_transformers_but_without_it(template, tiny_model):
    tokenizer = AutoTokenizer.from_pretrained(tiny_model, chat_template=template)
    turns = [{"role": ("user", "assistant")[i % 2], "content": f"{i}</think>{{{{ x }}}}"} for i in range(30)]
    chats = [turns[:end] for end in range(1, 30)]
    expected = tokenizer.apply_chat_template(chats, tokenize=False, add_generation_prompt=True)
    with rendering_many():
        for _ in range(2):
            assert [apply_template(tokenizer, chat, add_generation_prompt=True) for chat in chats] == expected
            tokenizer.apply_chat_template = None


def test_packed_conversations_have_the_loss_of_one_step_on_all_of_them(sft):
    assert sft("--output_dir packed --pack_conversations --max_length 200") == 0
    assert sft("--output_dir single --gradient_accumulation_steps 3") == 0
    (packed,), (single,) = (read_jsonl(Path(run, "metrics.jsonl")) for run in ("packed", "single"))
    for name in ("train/loss", "train/grad_norm"):
        assert packed[name] == pytest.approx(single[name], rel=1e-4)
