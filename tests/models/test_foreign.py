"""Checkpoints, tokenizers and reward models in the layouts of other tools."""

import io
import json
import os
import re
import shutil
from pathlib import Path

import peft
import pytest
import tokenizers
import torch
import transformers
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM, AutoTokenizer

from raft.cli.main import main
from raft.core.config import LoraConfig, ModelConfig
from raft.core.errors import UserError
from raft.data.chat.sampled_responses import answer_text
from raft.data.chat.templates import ConversationTemplate
from raft.models.auto import load_causal_lm
from raft.models.critic import load_critic
from raft.models.tokenizer import load_tokenizer, save_tokenizer
from raft.rewards.models.reward_model import load_reward_model
from raft.rewards.source import Candidate
from tests import families
from tests.conftest import SENTENCES, run_raft

CHAT = [{"role": "user", "content": "Is the sea cold?"}, {"role": "assistant", "content": "It is."}]


@pytest.fixture(autouse=True)
def work(tiny_model, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shutil.copytree(tiny_model, "tiny")
    families.write_data(tmp_path)
    Path("one.jsonl").write_text(json.dumps({"messages": CHAT}))
    torch.manual_seed(0)


def raft(line):
    return families.run(line.split(), Path("nowhere"))


def sft(model, flags="", out="run"):
    line = f"sft --model_name_or_path {model} --dataset_path one.jsonl --dtype fp32 --skip checks --output_dir {out}"
    assert raft(f"{line} {flags}") == families.YES
    return next(json.loads(row) for row in Path(out, "metrics.jsonl").read_text().splitlines() if "grad_norm" in row)


def edit(file, **changes):
    Path(file).write_text(json.dumps(json.loads(Path(file).read_text()) | changes))


def chat_ids():
    tokenizer = AutoTokenizer.from_pretrained("tiny")
    return tokenizer(tokenizer.apply_chat_template(CHAT, tokenize=False).strip(), return_tensors="pt").input_ids


def score(path):
    model = load_reward_model(path, base=None, dtype="fp32", batch_size=2)
    return model.score([Candidate(tuple(CHAT[:1]), CHAT[1]["content"])], name=str(Path(path).resolve()))[0]


def with_lora(model, **options):
    return peft.get_peft_model(model, peft.LoraConfig(init_lora_weights=False, **options))


def write_reward_model(layout):
    """Save one in ``rm``; return its values at the tokens of CHAT."""
    model = AutoModelForCausalLM.from_pretrained("tiny")
    weight, bias = torch.randn(1, model.config.hidden_size), torch.randn(1)
    head, body = {"v_head.summary.weight": weight, "v_head.summary.bias": bias}, model.model.state_dict()
    if "lora" in layout:
        model = with_lora(model, task_type="CAUSAL_LM")
        model.save_pretrained("rm")
    else:
        shutil.copytree("tiny", "rm")
    if layout.startswith("factory"):
        save_file(head, "rm/value_head.safetensors")
    elif layout == "trl-lora":
        torch.save(head, "rm/pytorch_model.bin")
        with pytest.raises(UserError, match=r"pytorch_model\.bin.*raft convert"):
            score("rm")
        os.rename("rm", "pickled")
        assert raft("convert pickled --output_dir rm") == families.YES
    elif layout == "trl":
        save_file(load_file("tiny/model.safetensors") | head, "rm/model.safetensors")
    else:
        prefix, name = ("model", "score") if layout == "openrlhf" else ("rwtransformer", "v_head")
        save_file({f"{prefix}.{k}": v for k, v in body.items()} | {f"{name}.weight": weight}, "rm/model.safetensors")
        bias = 0
        if layout == "openrlhf":
            own = {"value_head_prefix": "score", "normalize_reward": True, "mean": 1, "std": 2}
            edit("rm/config.json", architectures=["RewardModel"], **own)
            weight, bias = weight / 2, -0.5
    return (model(chat_ids(), output_hidden_states=True).hidden_states[-1][0] @ weight[0] + bias).detach()


@pytest.mark.parametrize("layout", ["factory", "factory-lora", "trl", "trl-lora", "openrlhf", "deepspeed-chat"])
def test_a_value_head_scores_and_starts_a_critic(layout):
    values = write_reward_model(layout)
    assert score("rm") == pytest.approx(values[-1].item(), abs=1e-4)
    for use_lora in (False, True):
        critic = load_critic(ModelConfig("rm", dtype="fp32"), LoraConfig(use_lora=use_lora))
        assert critic.is_reward_model
        torch.testing.assert_close(critic(input_ids=chat_ids()).logits[0, :, 0], values, atol=1e-4, rtol=0)
    if "lora" in layout:
        assert raft("merge --adapter rm --output_dir merged") == families.YES
        assert score("merged") == pytest.approx(values[-1].item(), abs=1e-4)


def test_deepspeed_chat_reads_an_opt_before_its_padding():
    families.build("OPT", Path("rm"))
    Path("rm/chat_template.jinja").unlink()
    body, weight = transformers.AutoModel.from_pretrained("rm"), torch.randn(1, 32)
    tensors = {f"rwtranrsformer.{name}": value.clone() for name, value in body.state_dict().items()}
    ids = AutoTokenizer.from_pretrained("rm")("\n\nHuman: Is the sea cold?\n\nAssistant: It is.").input_ids
    expected = (body(torch.tensor([ids])).last_hidden_state[0, -1] @ weight[0]).item()
    save_file(tensors | {"v_head.weight": weight}, "rm/model.safetensors")
    assert score("rm") == pytest.approx(expected, abs=1e-4)


def test_ppo_runs_and_resumes_with_a_value_head_under_zero3(tmp_path, no_curves):
    write_reward_model("deepspeed-chat")
    flags = ["--model_name_or_path", tmp_path / "tiny", "--reward_model_or_path", tmp_path / "rm", "--resume", "auto"]
    flags += ["--output_dir", tmp_path / "run[v1]", "--deepspeed", "raft:zero3", "--raft_batch_size", 2]
    flags += ["--dataset_path", tmp_path / "pairs.jsonl", "--validation_split_percentage", 20]
    flags += ["--output_max_length", 3, "--num_eval_prompts", 2, "--perplexity_num_texts", 0, "--num_train_epochs", 1]
    run_raft("ppo", *flags, "--num_raft_iteration", 1)
    run_raft("ppo", *flags, "--num_raft_iteration", 2)
    assert json.loads(Path("run[v1]/summary.json").read_text())["num_iterations"] == 2


def test_no_weight_is_random_or_silently_unused(capsys):
    classifier = transformers.AutoModelForSequenceClassification.from_pretrained("tiny", num_labels=1)
    with_lora(classifier, target_modules=["q_proj", "score"]).save_pretrained("rm")
    with pytest.raises(UserError, match=r"has score\.weight, so scores would be random"):
        score("rm")
    assert "would be random" in raft("merge --adapter rm --output_dir merged")
    edit("tiny/config.json", num_hidden_layers=1)
    load_causal_lm(ModelConfig("tiny"))
    assert "9 tensors in its files are not used: model.layers.1." in capsys.readouterr().err


def test_pickled_shards_are_converted_and_code_is_not_run():
    expected = AutoModelForCausalLM.from_pretrained("tiny").state_dict()
    old = Path(shutil.copytree("tiny", "out/checkpoint-100", ignore=shutil.ignore_patterns("*.safetensors")))
    Path("out/checkpoint-20").mkdir()
    places = {name: f"pytorch_model-0000{1 + ('mlp' in name)}-of-00002.bin" for name in expected}
    for file in {*places.values(), "optimizer.pt"}:
        torch.save({name: value for name, value in expected.items() if places[name] == file}, old / file)
    (old / "pytorch_model.bin.index.json").write_text(json.dumps({"weight_map": places}))
    assert str(old) in raft("chat out")
    assert re.search(r"pytorch_model-00001.*raft convert", raft(f"chat {old}"))
    assert raft(f"convert {old} --output_dir new") == families.YES
    torch.testing.assert_close(load_causal_lm(ModelConfig("new")).state_dict(), expected, atol=0, rtol=0)

    class Code:
        def __reduce__(self):
            return os.mkdir, ("ran",)

    torch.save({"a": Code()}, old / "pytorch_model-00002-of-00002.bin")
    assert "more than tensors" in raft(f"convert {old} --output_dir bad")
    assert not [*Path().glob("ran"), *Path().glob("bad*")]


# ---------------------------------------------------------------- tokenizers


@pytest.fixture
def pieces():
    """A SentencePiece model with byte fallback, alone in the folder ``old``."""
    import sentencepiece

    file, texts = io.BytesIO(), iter([*SENTENCES, "天气 " * 30])
    options = {"normalization_rule_name": "identity", "remove_extra_whitespaces": False, "minloglevel": 2}
    sentencepiece.SentencePieceTrainer.train(
        sentence_iterator=texts, model_writer=file, vocab_size=360, model_type="bpe", byte_fallback=True, **options
    )
    Path("old").mkdir()
    Path("old/tokenizer.model").write_bytes(file.getvalue())
    shutil.copy("tiny/config.json", "old")
    return sentencepiece.SentencePieceProcessor(model_proto=file.getvalue())


def test_sentencepiece_and_chinese(pieces):
    tokenizer = load_tokenizer(ModelConfig("old"))
    for text in (*SENTENCES, "猫跑"):
        assert tokenizer(text, add_special_tokens=False).input_ids == pieces.encode(text)
    assert answer_text(tokenizer, pieces.encode("猫跑猫跑猫")[:-2], is_cut=True).strip() == "猫跑猫跑"
    for prompt, answer in (("今天", "气温很低"), ("Say: ", "the sea")):
        messages = [CHAT[0] | {"content": prompt}, CHAT[1] | {"content": answer}]
        assert pieces.decode(ConversationTemplate(tokenizer, "raw").encode(messages)[0]) == prompt + answer


def test_an_answer_ends_with_a_normalized_eos(pieces):
    AutoTokenizer.from_pretrained("old").save_pretrained("old")
    added = [
        token | {"normalized": True} for token in json.loads(Path("old/tokenizer.json").read_text())["added_tokens"]
    ]
    edit("old/tokenizer.json", added_tokens=added, normalizer={"type": "Prepend", "prepend": "▁"})
    assert 2 not in tokenizers.Tokenizer.from_file("old/tokenizer.json").encode("a</s>").ids
    assert ConversationTemplate(load_tokenizer(ModelConfig("old"))).encode(CHAT)[0][-1] == 2


def test_a_tokenizer_follows_its_file_and_is_exported_unchanged():
    own, steps = tokenizers.Tokenizer.from_file("tiny/tokenizer.json"), tokenizers.normalizers
    own.normalizer = steps.Lowercase()
    own.save("tiny/tokenizer.json", pretty=False)
    edit("tiny/tokenizer_config.json", tokenizer_class="GPT2Tokenizer", extra_special_tokens={})
    tokenizer, expected = load_tokenizer(ModelConfig("tiny")), own.encode("The Sea").ids
    assert tokenizer("The Sea").input_ids == expected
    save_tokenizer(tokenizer, Path("copy"))
    for name in ("tokenizer.json", "tokenizer_config.json", "chat_template.jinja"):
        assert Path("copy", name).read_bytes() == Path("tiny", name).read_bytes()


@pytest.mark.parametrize("family", ["Qwen2, Qwen2.5", "GPT-2", "Llama"])
def test_a_checkpoint_without_a_tokenizer_is_refused(family):
    families.build(family, Path("model"))
    for name in ("tokenizer.json", "tokenizer_config.json"):
        Path("model", name).unlink()
        with pytest.raises(UserError, match="has no tokenizer"):
            load_tokenizer(ModelConfig("model"))


def test_a_lost_template_and_another_end_token_are_named(capsys):
    Path("tiny/chat_template.jinja").unlink()
    for name in ("config.json", "generation_config.json"):
        edit(f"tiny/{name}", eos_token_id=7)
    assert main(["preview", "one.jsonl", "--model_name_or_path", "tiny"]) == 0
    assert re.search(r"(?s)eos_token_id is 7.*<\|im_start\|> but no chat template", capsys.readouterr().err)


# ---------------------------------------------------------------- training and exports


@pytest.mark.parametrize("flags", ["", "--gradient_checkpointing"])
def test_the_router_loss_is_that_of_transformers(flags):
    families.build("Mixtral", Path("moe"))
    edit("moe/config.json", router_aux_loss_coef=5.0)
    model = AutoModelForCausalLM.from_pretrained("moe")
    ids, mask = map(torch.tensor, ConversationTemplate(AutoTokenizer.from_pretrained("moe")).encode(CHAT))
    output = model(ids[None], labels=ids.where(mask, -100)[None])
    output.loss.backward()
    norm, step = torch.nn.utils.get_total_norm([p.grad for p in model.parameters()]), sft("moe", flags)
    assert [step["train/grad_norm"], step["train/router_loss"]] == pytest.approx(
        [norm.item(), output.aux_loss.item()], rel=1e-4
    )
    assert transformers.AutoConfig.from_pretrained("run/final").output_router_logits


@pytest.mark.parametrize("family", ["Mixtral", "Qwen3 MoE", "DeepSeek-V2"])
def test_the_usual_lora_settings_train_experts(family):
    families.build(family, Path("moe"))
    targets = "o_proj,gate_proj,up_proj,down_proj"
    sft("moe", f"--use_lora --lora_dropout 0.1 --lora_target_modules {targets} --kl_loss_coefficient 0")
    before, after = (load_causal_lm(ModelConfig(name)).model.layers[1].mlp.experts for name in ("moe", "run/final"))
    assert not any(map(torch.equal, before.parameters(), after.parameters(), strict=True))


@pytest.mark.parametrize(
    ("family", "targets"),
    [
        ("Mixtral", ["q_proj", "w1", "w2", "w3", "gate"]),
        ("Qwen3 MoE", ["q_proj", "gate_proj", "up_proj", "down_proj"]),
        ("DeepSeek-V2", ["gate_proj", "up_proj", "down_proj"]),
    ],
)
def test_an_adapter_with_matrices_per_expert_is_merged(family, targets):
    families.build(family, Path("moe"))
    shutil.copytree("moe", "expected")
    weights, matrices = load_file("moe/model.safetensors"), {}
    for name, weight in weights.items():
        if name.split(".")[-2] in targets:
            a, b = torch.randn(2, weight.shape[1]) / 9, torch.randn(len(weight), 2) / 9
            stem, weights[name] = f"base_model.model.{name.removesuffix('weight')}", weight + 3 * b @ a
            matrices |= {f"{stem}lora_A.weight": a, f"{stem}lora_B.weight": b}
    save_file(weights, "expected/model.safetensors")
    settings = {"r": 2, "lora_alpha": 6, "lora_dropout": 0.05, "target_modules": targets, "task_type": "CAUSAL_LM"}
    Path("old").mkdir()
    Path("old/adapter_config.json").write_text(
        json.dumps(settings | {"peft_type": "LORA", "base_model_name_or_path": "moe"})
    )
    save_file(matrices, "old/adapter_model.safetensors")
    assert raft("merge --adapter old --output_dir merged") == families.YES
    expected = AutoModelForCausalLM.from_pretrained("expected").state_dict()
    for name in ("old", "merged"):
        torch.testing.assert_close(load_causal_lm(ModelConfig(name)).state_dict(), expected)


def test_a_trainers_deepspeed_file_and_the_umask():
    settings = {"fp16": {"enabled": "auto", "loss_scale": 0}, "optimizer": {"type": "AdamW", "params": {"lr": "auto"}}}
    settings["scheduler"] = {"type": "WarmupDecayLR", "params": {"total_num_steps": "auto", "last_batch_iteration": -1}}
    Path("ds.json").write_text(json.dumps(settings))
    sft("tiny", "--deepspeed ds.json --kl_loss_coefficient 0")
    sft("tiny", "--kl_loss_coefficient 0", "plain")
    weights = Path("run/final/model.safetensors")
    assert weights.read_bytes() == Path("plain/final/model.safetensors").read_bytes()
    assert weights.stat().st_mode == Path("ds.json").stat().st_mode


def test_an_export_has_the_keys_of_transformers_4():
    edit("tiny/config.json", rope_parameters={"rope_theta": 77.0, "rope_type": "linear", "factor": 2.0})
    edit("tiny/tokenizer_config.json", extra_special_tokens=["<|im_start|>"], tokenizer_class="TokenizersBackend")
    sft("tiny", "--learning_rate 0")
    model, tokenizer = (json.loads(Path(f"run/final/{name}config.json").read_text()) for name in ("", "tokenizer_"))
    assert (model["rope_theta"], model["rope_scaling"]) == (77, {"rope_type": "linear", "factor": 2})
    assert (tokenizer["tokenizer_class"], tokenizer.get("extra_special_tokens")) == ("PreTrainedTokenizerFast", None)
    assert torch.equal(
        *(AutoModelForCausalLM.from_pretrained(name)(chat_ids()).logits for name in ("tiny", "run/final"))
    )


@pytest.mark.parametrize("family", ["Gemma 3", "Gemma 4", "Qwen3.5", "Qwen2.5-VL", "Mistral Small 3"])
def test_a_vision_language_model_keeps_its_vision_weights(family):
    families.build(family, Path("vlm"))
    Path("vlm/preprocessor_config.json").write_text("{}")
    sft("vlm", "--weight_decay 0.5 --learning_rate 0.01")
    sft("vlm", "--use_lora --learning_rate 0.01", "lora")
    assert all(".language_model." in name for name in load_file("lora/final/adapter_model.safetensors"))
    assert raft("merge --adapter lora/final --output_dir merged") == families.YES
    before = load_file("vlm/model.safetensors")
    for result in ("run/final", "merged"):
        after = load_file(f"{result}/model.safetensors")
        changed = [name for name in before | after if not torch.equal(before[name], after[name])]
        assert changed
        assert not [name for name in changed if re.search("vis|projector", name)]
        assert Path(result, "preprocessor_config.json").is_file()


def test_an_adapter_of_the_text_part_alone_still_loads():
    families.build("Qwen3.5", Path("vlm"))
    adapted = with_lora(AutoModelForCausalLM.from_pretrained("vlm"), target_modules=["q_proj"], task_type="CAUSAL_LM")
    adapted.save_pretrained("old")
    torch.testing.assert_close(load_causal_lm(ModelConfig("old"))(chat_ids()).logits, adapted(chat_ids()).logits)


def test_published_4bit_weights_train_and_merge():
    sizes = {"hidden_size": 64, "intermediate_size": 64, "head_dim": 16}
    AutoModelForCausalLM.from_config(transformers.AutoConfig.from_pretrained("tiny", **sizes)).save_pretrained("tiny")
    shutil.copytree("tiny", "nf4")
    settings = transformers.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
    AutoModelForCausalLM.from_pretrained("tiny", quantization_config=settings).save_pretrained("nf4")
    step = sft("nf4", "--use_lora --learning_rate 0.01")
    assert sft("nf4", "--kl_loss_coefficient 0", "full")["train/loss"] == pytest.approx(step["train/loss"], rel=1e-3)
    assert raft("merge --adapter run/final --output_dir restored") == families.YES
    assert raft("merge --adapter run/final --model_name_or_path tiny --output_dir merged") == families.YES
    expected = peft.PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained("tiny"), "run/final")
    torch.testing.assert_close(
        load_causal_lm(ModelConfig("merged"))(chat_ids()).logits, expected(chat_ids()).logits, atol=1e-4, rtol=0
    )
    assert "quantization_config" not in Path("full/final/config.json").read_text()
    AutoModelForCausalLM.from_config(expected.config).save_pretrained("other")
    assert "another base" in raft("merge --adapter run/final --model_name_or_path other --output_dir wrong")


@pytest.mark.parametrize("flags", ["", "--no_use_lora --template human_assistant --score_head_init small"])
def test_the_card_of_a_reward_model_computes_its_scores(flags):
    line = "reward --model_name_or_path tiny --dataset_path pairs.jsonl --dtype fp32 --learning_rate 0.01"
    assert raft(f"{line} --skip best checks --output_dir run {flags}") == families.YES
    names = {}
    exec(re.search(r"(?s)```python\n(.*?)```", Path("run/final/README.md").read_text())[1], names)
    assert names["score"](*(turn["content"] for turn in CHAT)) == pytest.approx(score("run/final"), abs=1e-5)
