"""A saved language model has every tensor of its base, and config.json declares no layer that it lacks."""

import json

import peft
import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file

from raft.core.config import ModelConfig
from raft.models import export_check, on_disk
from raft.models.auto import load_causal_lm
from raft.models.tokenizer import load_tokenizer
from tests import families
from tests.adapters import save_pretrained
from tests.families import raft

DRAFT = {"mtp.fc.weight": torch.randn(32, 64), "mtp.norm.weight": torch.randn(3).bfloat16()}


def tensors(folder):
    return {name: value.clone() for file in folder.glob("*.safetensors") for name, value in load_file(file).items()}


def declared(folder):
    config = json.loads((folder / "config.json").read_text())
    return config.get("text_config", config)["mtp_num_hidden_layers"]


def build(family, folder, draft=DRAFT):
    families.build(family, folder, mtp_num_hidden_layers=1)
    save_file(tensors(folder) | draft, folder / "model.safetensors", {"format": "pt"})
    return folder


def export(base, folder):
    config = ModelConfig(str(base))
    save_pretrained(load_causal_lm(config), load_tokenizer(config), folder, base_model=str(base))


def foreign_adapter(model, folder):
    settings = peft.LoraConfig(task_type="CAUSAL_LM", target_modules=["q_proj", "v_proj"], init_lora_weights=False)
    adapted = peft.get_peft_model(model, settings).eval()
    adapted.save_pretrained(folder)
    return adapted


def sft(base, run, **flags):
    """Train on one short text, which is written to ``run`` with the suffix .txt."""
    texts = run.with_suffix(".txt")
    texts.write_text("the cat sat")
    raft("sft", model_name_or_path=base, dataset_path=texts, dtype="fp32", output_dir=run, **{"skip": "checks"} | flags)
    return run / "final"


@pytest.mark.parametrize("family", [*families.FAMILIES, *families.MORE_MIXTURES])
def test_final_and_merged_have_every_tensor(family, tmp_path):
    base, merged = build(family, tmp_path / "base"), tmp_path / "merged"
    checked = {"skip": "report", "eval_dataset_path": tmp_path / "full.txt"}  # test_families.py does so for the others
    final = sft(base, tmp_path / "full", learning_rate=0, **checked if family in families.MORE_MIXTURES else {})
    torch.testing.assert_close(tensors(final), tensors(base), atol=0, rtol=0)
    adapter = sft(base, tmp_path / "lora", use_lora=True, learning_rate=1e-3)
    raft("merge", adapter=adapter, dtype="fp32", output_dir=merged)
    assert tensors(merged).keys() == tensors(base).keys()
    assert declared(final) == declared(merged) == 1


def test_a_draft_layer_after_the_last_one_keeps_its_separate_experts(tmp_path):
    families.build("DeepSeek-V2", base := tmp_path / "base")
    layer = {name.replace("layers.1.", "layers.2."): one for name, one in tensors(base).items() if "layers.1." in name}
    export(build("DeepSeek-V2", base, layer | {"v_head.summary.weight": torch.ones(1, 32)}), tmp_path / "saved")
    assert tensors(base).keys() - tensors(tmp_path / "saved").keys() == {"v_head.summary.weight"}


def test_a_draft_layer_in_a_file_outside_the_index_is_kept(tmp_path):
    base = build("DeepSeek-V2", tmp_path / "base", {})
    layer = {name.replace("layers.1.", "layers.2."): one for name, one in tensors(base).items() if "layers.1." in name}
    save_file(layer, base / "mtp.safetensors")
    export(base, tmp_path / "saved")
    torch.testing.assert_close(tensors(tmp_path / "saved"), tensors(base), atol=0, rtol=0)


def test_a_merge_after_quantised_training_leaves_the_vision_weights(tmp_path):
    base = build("Gemma 3", tmp_path / "base")
    adapter = sft(base, tmp_path / "run", use_lora=True, load_in_8bit=True, learning_rate=1e-3)
    raft("merge", adapter=adapter, dtype="fp32", output_dir=tmp_path / "merged")
    before, after = tensors(base), tensors(tmp_path / "merged")
    assert {"vision" in name for name in before if not before[name].equal(after[name])} == {False}


def test_a_base_without_the_prefix_does_not_bring_its_old_weights_back(tmp_path):
    families.build("GPT-2", base := tmp_path / "base")
    named = tensors(base)
    published = {name.removeprefix("transformer."): one for name, one in named.items()}
    save_file(published | {"h.0.attn.extra": torch.ones(1)}, base / "model.safetensors", {"format": "pt"})
    export(base, tmp_path / "saved")
    assert tensors(tmp_path / "saved").keys() == {*named, "h.0.attn.extra"}


def test_training_and_merging_keep_the_draft_layer(tmp_path, monkeypatch):
    base = build("Qwen3.5", tmp_path / "base")
    flags = {"num_train_epochs": 2, "learning_rate": 1e-3}
    sft(base, tmp_path / "full", **flags, eval_dataset_path=tmp_path / "full.txt", eval_steps=1)
    sft(base, tmp_path / "lora", **flags, use_lora=True, add_tokens="<answer>")
    monkeypatch.setattr(on_disk, "SHARD_BYTES", 20_000)
    monkeypatch.setattr(on_disk, "_SINGLE_BYTES", 20_000)
    raft("merge", adapter=tmp_path / "lora/final", dtype="bf16", output_dir=tmp_path / "merged")
    for folder in (tmp_path / "full/final", tmp_path / "full/best", tmp_path / "merged"):
        found = tensors(folder)
        assert found.keys() == tensors(base).keys()
        assert all(found[name].equal(DRAFT[name]) for name in DRAFT)
        assert declared(folder) == 1
    index = json.loads((tmp_path / "merged/model.safetensors.index.json").read_text())
    assert all(name in load_file(tmp_path / "merged" / index["weight_map"][name]) for name in found)
    assert index["metadata"]["total_size"] == sum(one.nbytes for one in found.values())


def test_a_layer_with_the_old_vocabulary_is_neither_copied_nor_declared(tmp_path, capsys):
    families.build("Llama", base := tmp_path / "base")
    build("Llama", base, {"mtp.embed_tokens.weight": tensors(base)["model.embed_tokens.weight"]})
    model = load_causal_lm(ModelConfig(str(base)))
    model.resize_token_embeddings(model.config.vocab_size + 1, mean_resizing=False)
    save_pretrained(model, load_tokenizer(ModelConfig(str(base))), tmp_path / "saved", base_model=str(base))
    assert declared(tmp_path / "saved") == 0
    assert "such as mtp.embed_tokens.weight, because they have the vocabulary" in capsys.readouterr().err


def test_a_full_disk_costs_only_the_draft_layer(tmp_path, monkeypatch, capsys):
    def fail(tensors, path):
        path.write_bytes(b"half")
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(export_check, "_write_safetensors", fail)
    export(base := build("Llama", tmp_path / "base"), saved := tmp_path / "saved")
    assert tensors(saved).keys() == tensors(base).keys() - DRAFT.keys()
    assert declared(saved) == 0
    assert not [*saved.glob("*.part")]
    assert "No space left on device" in capsys.readouterr().err


@pytest.mark.parametrize("family", ["Qwen3.5", "Qwen3.5 MoE"])
@torch.no_grad()
def test_an_adapter_of_the_text_part_is_merged_into_the_whole_model(family, tmp_path):
    base, ids = build(family, tmp_path / "base"), torch.tensor([[5, 6, 7, 8]])
    adapted = foreign_adapter(transformers.AutoModelForCausalLM.from_pretrained(base), tmp_path / "adapter")
    raft("merge", adapter=tmp_path / "adapter", output_dir=tmp_path / "merged")
    export(tmp_path / "adapter", tmp_path / "saved")  # as full training from the adapter does
    for folder in (tmp_path / "merged", tmp_path / "saved"):
        before, after = tensors(base), tensors(folder)
        assert {name.split(".")[-2] for name in before if not before[name].equal(after[name])} == {"q_proj", "v_proj"}
        model = transformers.AutoModelForImageTextToText.from_pretrained(folder)
        torch.testing.assert_close(model(ids).logits, adapted(ids).logits, atol=1e-4, rtol=0)
