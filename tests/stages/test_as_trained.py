"""Every folder that a command writes behaves as it was trained: in our commands, and with the code of its card."""

import json
import re
import shutil
from pathlib import Path

import pytest
import tokenizers
import torch
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM, AutoTokenizer

from raft.cli.main import main
from raft.core.config import ModelConfig
from raft.data.chat.templates import ConversationTemplate
from raft.models.tokenizer import load_tokenizer
from raft.runs.files import read_jsonl, write_jsonl
from tests import published
from tests.conftest import ROOT
from tests.published import edit, raft, run_card, scores

ANSWERS = {"Name a river.": "The Nile.", "Name a planet.": "Mars, I think."}
LEARN = (
    "sft --dataset_path qa.jsonl --num_train_epochs 15 --learning_rate 1e-2 --lr_scheduler_type constant --dtype fp32"
    " --skip checks report --output_dir run"
)
ALIGN = (
    "align --dataset_path qa.jsonl --eval_dataset_path qa.jsonl --num_raft_iteration 1 --raft_batch_size 2 --dtype fp32"
    " --num_samples_per_prompt 2 --output_max_length 16 --kl_num_responses 0 --skip report"
)
PLAIN_HEAD = "--score_head_init small"  # fitting a head takes longer than the rest of a run
CHAT = [
    {"role": "system", "content": "Be brief."},
    {"role": "user", "content": "Hi"},
    {"role": "assistant", "content": "Hello."},
    {"role": "user", "content": "The film  is"},
]


@pytest.fixture(autouse=True)
def _files(tiny_model, tmp_path, monkeypatch, no_curves):
    monkeypatch.chdir(tmp_path)
    shutil.copytree(tiny_model, "base")
    write_jsonl(Path("qa.jsonl"), [{"prompt": prompt, "response": text} for prompt, text in ANSWERS.items()])
    pairs = [{"prompt": f"Film {i} is", "chosen": " fine.", "rejected": " dull, long."} for i in range(8)]
    write_jsonl(Path("pairs.jsonl"), pairs)
    write_jsonl(Path("one.jsonl"), [{"prompt": "Name a river."}])


def sampled(model):
    greedy = "--top_k 1 --num_samples_per_prompt 1 --output_max_length 16"
    raft(f"sample --model_name_or_path {model} --dataset_path one.jsonl {greedy} --output_file sampled.jsonl")
    return read_jsonl(Path("sampled.jsonl"))[0]


def as_base_model(*, is_untrained=False, is_tied=True):
    """Make EOS another token than the end of a turn, whose embedding may equal those of 16 unused tokens."""
    tokenizer = AutoTokenizer.from_pretrained("base")
    model = AutoModelForCausalLM.from_pretrained("base")
    tokenizer.eos_token, tokenizer.bos_token = "<|endoftext|>", None
    model.config.eos_token_id = model.generation_config.eos_token_id = 0
    if is_untrained:
        model.resize_token_embeddings(400, mean_resizing=False)
        model.lm_head.weight.data[384:] = model.lm_head.weight.data[2].clone()
    if not is_tied:
        model.config.tie_word_embeddings = False
        model.lm_head.weight = torch.nn.Parameter(model.lm_head.weight.detach().clone())
    model.save_pretrained("base")
    tokenizer.save_pretrained("base")


@pytest.mark.parametrize("family", ["GPT-2", "SmolLM2"])
def test_three_stages_with_a_published_tokenizer(family):
    published.build(family, Path("model"))
    short = "--max_steps 1 --dtype fp32"
    raft(f"sft --model_name_or_path model --dataset_path qa.jsonl --use_lora {short} --output_dir sft")
    raft("merge --adapter sft/final --output_dir merged")
    raft(f"reward --model_name_or_path merged --dataset_path pairs.jsonl {short} {PLAIN_HEAD} --output_dir reward")
    raft(f"{ALIGN} --output_max_length 2 --model_name_or_path merged --reward reward/final --output_dir aligned")
    original, text = AutoTokenizer.from_pretrained("model"), "It's 12345,\n\n  café<|endoftext|>"
    for folder in ("sft/final", "merged", "reward/final", "aligned/final"):
        tokenizer = AutoTokenizer.from_pretrained(folder)
        assert (tokenizer.eos_token_id, tokenizer(text).input_ids) == (original.eos_token_id, original(text).input_ids)
    own = run_card("reward/final")[0]["score"]("Film 1 is", "fine.")
    assert scores("reward/final", [("Film 1 is", "fine.")]) == pytest.approx([own], abs=1e-4)


def test_stored_adapters_without_a_tokenizer_class_load():
    shutil.copytree(ROOT / "tests/releases/4e0ae99", ".", dirs_exist_ok=True)
    assert "tokenizer_class" not in Path("sft_gpt2/final/tokenizer_config.json").read_text()
    for name in ("sft_gpt2", "reward_gpt2"):
        raft(f"merge --adapter {name}/final --output_dir {name}_merged")
        assert AutoTokenizer.from_pretrained(f"{name}_merged").eos_token == "<|endoftext|>"
    assert sampled("sft_gpt2 --template raw")["response_tokens"]
    example = json.loads(Path("reward_gpt2/final/reward_model.json").read_text())["examples"][0]
    dialogue = (example["messages"], example["chosen"])
    assert scores("reward_gpt2/final", [dialogue]) == pytest.approx([example["chosen_score"]], abs=1e-4)


@pytest.mark.parametrize("lora", ["", "--use_lora"])
def test_a_tokenizer_whose_class_ignores_its_file_is_exported_as_it_was_used(lora):
    own = tokenizers.Tokenizer.from_file("base/tokenizer.json")
    own.normalizer = tokenizers.normalizers.Lowercase()
    own.save("base/tokenizer.json")
    edit("base/tokenizer_config.json", tokenizer_class="GPT2Tokenizer")
    raft(f"{LEARN} --model_name_or_path base --max_steps 1 {lora}")
    assert AutoTokenizer.from_pretrained("run/final")("The Sea").input_ids == own.encode("the sea").ids


@pytest.mark.parametrize("template", ["human_assistant", "raw", "lmflow"])
def test_the_template_of_training_is_exported(template):
    edit("base/tokenizer_config.json", chat_template=Path("base/chat_template.jinja").read_text())
    trained = ConversationTemplate(load_tokenizer(ModelConfig("base")), template).encode_prompt(CHAT)
    raft(f"{LEARN} --model_name_or_path base --template {template}")
    assert run_card("run/final", "Name a river.")[1] == sampled("run")["response"] == "The Nile."
    tokenizer = AutoTokenizer.from_pretrained("run/final")
    assert tokenizer.apply_chat_template(CHAT, add_generation_prompt=True).input_ids == trained
    assert ConversationTemplate(load_tokenizer(ModelConfig("run/final"))).encode_prompt(CHAT) == trained
    assert json.loads(Path("run/final/tokenizer_config.json").read_text())["chat_template"] == tokenizer.chat_template


@pytest.mark.parametrize(
    "row", [{"text": "Plain text."}, {"prompt": "<|im_start|>user\nHi<|im_end|>\n", "response": "Hello.<|im_end|>"}]
)
def test_data_that_the_template_does_not_lay_out_keeps_the_chat_template(row):
    write_jsonl(Path("qa.jsonl"), [row])
    raft(f"{LEARN} --model_name_or_path base --template raw --max_steps 1 --save_steps 1")
    raft("export run --output_dir exported")
    for folder in ("run/final", "exported"):
        assert Path(folder, "chat_template.jinja").read_text() == Path("base/chat_template.jinja").read_text()


def test_raw_responses_may_spell_their_end_token():
    write_jsonl(Path("qa.jsonl"), [{"prompt": "Q: Hi. A:", "response": " Hello.<|im_end|>"}])
    raft(f"{LEARN} --model_name_or_path base --template raw --max_steps 1")
    assert AutoTokenizer.from_pretrained("run/final").apply_chat_template(CHAT[1:2], tokenize=False) == "Hi"


def test_the_card_of_a_model_without_a_template_continues_a_text():
    Path("base/chat_template.jinja").unlink()
    write_jsonl(Path("qa.jsonl"), [{"text": "The sea is cold."}])
    raft(f"{LEARN} --model_name_or_path base")
    assert run_card("run/final")[1] == "cold."


def test_the_system_message_reaches_the_card_of_the_merged_model():
    line = f"{ALIGN} --model_name_or_path base --use_lora --reward rule:length,max=3 --output_max_length 2"
    raft(f"{line} --output_dir run --system", "Be `b`.")
    raft("merge --adapter run/final --output_dir merged")
    assert run_card("merged", "Hi")[0]["messages"][0] == {"role": "system", "content": "Be `b`."}


def test_stop_strings_are_exported_and_inherited_until_training_ends_responses_otherwise():
    raft(f"{LEARN} --model_name_or_path base")
    Path("length.py").write_text("def of(responses): return [len(response) for response in responses]")
    align = f"{ALIGN} --reward length.py:of --learning_rate 0"
    raft(f"{align} --model_name_or_path run/final --use_lora --output_dir first --stop", "Nile", "```")
    raft("merge --adapter first/final --output_dir merged")
    raft(f"{align} --model_name_or_path merged --output_dir second")
    assert read_jsonl(Path("second/held_out/0000.jsonl"))[0]["finish_reason"] == "stop"
    for folder in ("first/final", "merged", "second/final"):
        assert run_card(folder, "Name a river.")[1] == sampled(folder)["response"] == "The"
    assert sampled("second --stop .")["response"] == "The Nile"
    raft("compare run second --dataset_path one.jsonl --temperature 0 --output_file compared.md")
    assert Path("compared.md").read_text().count("Nile") == 1
    raft(f"{LEARN} --model_name_or_path second/final --max_steps 1 --learning_rate 0 --output_dir third")
    assert sampled("third")["response"] == "The Nile."


@pytest.mark.parametrize(("is_untrained", "is_tied"), [(False, True), (True, True), (True, False)])
def test_an_adapter_stops_at_the_end_of_a_turn(is_untrained, is_tied, capsys):
    as_base_model(is_untrained=is_untrained, is_tied=is_tied)
    raft(f"{LEARN} --model_name_or_path base --use_lora --num_train_epochs 30 --save_steps 30")
    assert ("never learned the end token <|im_end|>" in capsys.readouterr().err) == is_untrained
    raft("merge --adapter run/final --output_dir merged")
    raft("export run --output_dir exported")
    for folder in ("run/final", "merged", "exported"):
        assert run_card(folder, "Name a river.")[1] == sampled(folder)["response"] == "The Nile."
    model, tokenizer = AutoModelForCausalLM.from_pretrained("merged"), AutoTokenizer.from_pretrained("merged")
    text = "<|im_start|>user\nName a river.<|im_end|>\n<|im_start|>assistant\nThe Nile."
    chances = model(**tokenizer(text, return_tensors="pt")).logits[0, -1].softmax(-1)
    assert chances[2] > 0.5  # with LoRA alone, at most 1 / 17 if the token is untrained
    assert model.config.tie_word_embeddings == is_tied


@pytest.mark.parametrize(
    ("flags", "num_processes"),
    [
        ("dpo --dataset_path pairs.jsonl --kl_num_responses 0 --skip checks", 1),
        ("sft --dataset_path qa.jsonl --load_in_8bit --gradient_checkpointing", 1),
        ("sft --dataset_path qa.jsonl --deepspeed raft:zero2 --dtype bf16 --skip checks", 2),
        ("dpo --dataset_path pairs.jsonl --output_max_length 2 --deepspeed raft:zero3 --dtype bf16", 2),
    ],
)
def test_an_untrained_end_token_is_trained_in_every_setting(flags, num_processes):
    as_base_model(is_untrained=True)
    line = f"{flags} --model_name_or_path base --use_lora --lora_target_modules q_proj --learning_rate 1e-2"
    line += " --num_train_epochs 2 --skip best report --output_dir run"
    if num_processes == 1:
        raft(line)
    else:
        published.in_processes(line, num_processes)
    raft("merge --adapter run/final --output_dir merged")
    before, after = (load_file(f"{name}/model.safetensors")["model.embed_tokens.weight"] for name in ("base", "merged"))
    assert (before != after).any(1).nonzero().tolist() == [[2]]
    assert 0.005 < (before - after).abs().max() < 0.03


def test_an_on_policy_adapter_needs_an_end_that_it_can_write(capsys):
    as_base_model(is_untrained=True)
    align = f"{ALIGN} --reward rule:length,max=3 --output_max_length 2 --use_lora --model_name_or_path"
    assert main(f"{align} base --output_dir stopped".split()) == 2
    stop = re.search(r"never learned the end token <.im_end.>.* --stop '(.*)'", capsys.readouterr().err)
    raft(f"{align} base --output_dir stopped --stop {stop[1]}")
    raft(f"{LEARN} --model_name_or_path base --use_lora")
    raft(f"{align} run/final --output_dir taught")


def test_an_end_token_that_cannot_be_trained_is_named(capsys):
    as_base_model(is_untrained=True)
    raft(f"{LEARN} --max_steps 1 --skip embeddings --model_name_or_path base --use_lora --output_dir run")
    assert re.search("warning: .*the base model never learned the end token <.im_end.>", capsys.readouterr().err)
    assert not json.loads(Path("run/final/adapter_config.json").read_text())["trainable_token_indices"]


def test_a_raw_reward_model_reads_sampled_texts_as_its_pairs():
    """Sampled responses lose the space after their prompt."""
    flags = f"{PLAIN_HEAD} --dtype fp32 --skip report --output_dir run"
    raft(f"reward --model_name_or_path base --template raw --dataset_path pairs.jsonl {flags}")
    dialogues = [("Film is", " fine."), ("Film is", "fine."), ("Film", ", yes"), ("今天", "很好")]
    found, card = scores("run/final", dialogues), run_card("run/final")[0]["score"]
    assert found == pytest.approx([card(*dialogue) for dialogue in dialogues], abs=1e-4)
    assert found[1:] == pytest.approx([card(text, "") for text in ("Film is fine.", "Film, yes", "今天很好")], abs=1e-4)


# ---------------------------------------------------------------- raft export


@pytest.mark.parametrize(
    "line",
    [
        "sft --dataset_path qa.jsonl --save_steps 1 --template human_assistant --dtype fp32 --skip checks",
        "sft --dataset_path qa.jsonl --save_steps 1 --use_lora --use_dora --dtype bf16 --kl_loss_coefficient 0",
        "dpo --dataset_path pairs.jsonl --save_steps 1 --template raw --output_max_length 2 --dtype bf16",
        "reward --dataset_path pairs.jsonl --save_steps 1 --validation_split_percentage 50 --dtype fp32",
        "reward --dataset_path pairs.jsonl --save_steps 1 --no_use_lora --learning_rate 1e-5 --dtype fp32",
        f"{ALIGN} --reward rule:length,max=3 --stop END <|im_start|> --use_lora --output_max_length 2",
    ],
)
def test_the_export_of_the_last_checkpoint_has_the_files_of_final(line):
    model = AutoModelForCausalLM.from_pretrained("base", dtype="bfloat16")  # as most are published
    model.save_pretrained("base")
    raft(f"{line} --model_name_or_path base --skip report --output_dir run")
    raft("export run --output_dir exported")

    def contents(folder):
        files = [file for file in Path(folder).rglob("*.*") if file.suffix not in (".png", ".md")]
        return {str(file.relative_to(folder)): file.read_bytes() for file in files}

    assert contents("exported") == contents("run/final")
    assert Path("exported/exact").is_dir() == ("fp32" in line and ("human" in line or "no_use_lora" in line))
    assert "```python" in Path("exported/README.md").read_text()


def test_an_earlier_checkpoint_of_a_reward_model_has_its_own_accuracy():
    flags = "--save_steps 1 --export_steps 1 --num_train_epochs 2 --validation_split_percentage 50 --dtype fp32"
    raft(f"reward --model_name_or_path base --dataset_path pairs.jsonl {flags} --skip best checks --output_dir run")
    shutil.rmtree("run/final")
    Path("run/summary.json").unlink()
    raft("export run --output_dir exported")
    logged = [row for row in read_jsonl(Path("run/metrics.jsonl")) if "eval/score" in row][-1]
    contract = json.loads(Path("exported/reward_model.json").read_text())
    assert (contract["accuracy"], contract["score_mean"]) == (logged["eval/accuracy"], logged["eval/score"])
    own = [run_card(folder)[0]["score"]("Hi", "Hello.") for folder in ("exported", "run/exports/000002")]
    assert own == pytest.approx(scores("exported", [("Hi", "Hello.")]) * 2, abs=1e-4)


@pytest.mark.parametrize(
    "line", ["sft --dataset_path qa.jsonl --use_lora", f"reward --dataset_path pairs.jsonl {PLAIN_HEAD}"]
)
def test_export_refuses_a_changed_base(line, capsys):
    raft(f"{line} --model_name_or_path base --max_steps 1 --save_steps 1 --skip checks report --output_dir run")
    model = AutoModelForCausalLM.from_pretrained("base")
    model.model.norm.weight.data *= 2
    model.save_pretrained("base")
    assert main(["export", "run", "--output_dir", "exported"]) == 2
    assert "base has changed since run started" in capsys.readouterr().err
    assert not Path("exported").exists()


def test_export_does_not_round_a_run_that_did_not():
    AutoModelForCausalLM.from_pretrained("base", dtype="bfloat16").save_pretrained("base")
    raft(f"{LEARN} --model_name_or_path base --learning_rate 1e-5 --max_steps 1 --save_steps 1 --export_rounding none")
    settings = Path("run/config.yaml")
    settings.write_text(settings.read_text().replace("  export_rounding: none\n", ""))  # as 0.2.0 wrote it
    raft("export run --output_dir exported")
    assert Path("exported/model.safetensors").read_bytes() == Path("run/final/model.safetensors").read_bytes()
