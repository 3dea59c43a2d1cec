"""Saved models have the tensors, tokenizer files and settings of their bases. No test here uses our own loader."""

import itertools
import json
import shutil
from pathlib import Path

import pytest
import sentencepiece
import torch
import transformers
from safetensors.torch import load_file, save_file

from raft.cli.main import main
from raft.models.export_check import FAULTS_FILE, checked_names
from raft.runs.files import write_jsonl
from tests import families
from tests.conftest import SENTENCES

ALL = [*families.FAMILIES, *families.MORE_MIXTURES]
WAYS = [*itertools.product(("zero0", "zero3"), ("full", "lora"), ("same", "added"))]
YARN = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 256}


def ways_of(number):
    """Every family has full fine-tuning under ZeRO-3, and one other way. The long tests have all eight."""
    usual = {("zero3", "full", ("same", "added")[number % 2]), WAYS[(number * 3) % 8]}
    return [pytest.param(ALL[number], *way, marks=() if way in usual else pytest.mark.long) for way in WAYS]


@pytest.fixture(autouse=True)
def work(tmp_path, monkeypatch, no_reports):
    monkeypatch.chdir(tmp_path)
    write_jsonl(Path("rows.jsonl"), [{"prompt": text, "response": "<label> yes"} for text in SENTENCES[:2]])


def raft(line):
    assert main(line.split()) == 0


def sft(flags, output="run", data="rows.jsonl"):
    raft(f"sft --dataset_path {data} --max_steps 1 --skip checks report --dtype fp32 --output_dir {output} {flags}")


def shapes(folder):
    return {name: [*tensor.shape] for name, tensor in load_file(f"{folder}/model.safetensors").items()}


def settings(folder):
    return json.loads(Path(folder, "config.json").read_text())


def as_published(folder, **changes):
    """Write config.json with the keys of transformers 4, as most makers do."""
    old = settings(folder)
    theta = old.pop("rope_parameters")["rope_theta"]
    Path(folder, "config.json").write_text(json.dumps(old | {"rope_theta": theta, "rope_scaling": None} | changes))


def logits(folder, length=8):
    model, found = families.auto_class(settings(folder)).from_pretrained(folder, output_loading_info=True)
    assert not any(found.values())
    with torch.no_grad():
        return model(input_ids=torch.arange(length)[None] % 200 + 5).logits


@pytest.mark.parametrize(("family", "zero", "weights", "tokens"), [one for i in range(len(ALL)) for one in ways_of(i)])
def test_every_family_is_saved_as_its_base_is(family, zero, weights, tokens, capsys):
    families.build(family, Path("base"))
    flags = f"--model_name_or_path base --deepspeed raft:{zero} --use_lora {weights == 'lora'}"
    sft(flags + " --add_tokens <label>" * (tokens == "added"))
    saved = "run/final"
    if weights == "lora":
        raft(f"merge --adapter run/final --output_dir {(saved := 'merged')}")
    size = len(transformers.AutoTokenizer.from_pretrained("base"))
    rows = dict.fromkeys((size, 1024), size + 1) if tokens == "added" else {}  # Gemma 4 has a second table
    assert shapes(saved) == {name: [rows.get(n, n) for n in shape] for name, shape in shapes("base").items()}
    assert not [*Path().rglob(FAULTS_FILE)]
    assert "check of the saved files" not in capsys.readouterr().err


@pytest.fixture
def as_before(monkeypatch):
    """Save under ZeRO-3 as 1.4.0 did."""
    monkeypatch.setattr("raft.models.loading.drop_unused_conversions", lambda model: None)


@pytest.mark.parametrize("family", ["Gemma 3", "Qwen3.5 MoE", "Qwen3.5 (text)", "Qwen2.5-VL"])
def test_wrong_names_are_reported_and_can_be_repaired(family, as_before, capsys):
    families.build(family, Path("base"))
    sft("--model_name_or_path base --deepspeed raft:zero3 --learning_rate 1e-2")
    verdict = " ".join(capsys.readouterr().out.rpartition("verdict:")[2].split())
    assert "Other programs may not load final/ as it was trained" in verdict
    assert "have names that the base lacks" in Path("run/summary.json").read_text()
    assert shapes("run/final").keys() != shapes("base").keys()

    raft("convert run --model_name_or_path base --output_dir repaired")
    assert shapes("repaired") == shapes("base")
    assert not Path("repaired", FAULTS_FILE).exists()
    assert torch.equal(logits("repaired"), logits("run/final"))
    assert not torch.allclose(logits("repaired"), logits("base"), atol=1e-3)


def test_the_weights_for_vllm_are_checked_too(capsys):
    families.build("Llama", Path("base"))
    model = transformers.AutoModelForCausalLM.from_pretrained("base")
    assert dict(checked_names(model, model.state_dict().items())).keys() == model.state_dict().keys()
    assert "another name" not in capsys.readouterr().err
    assert [*checked_names(model, [("model.model.norm.weight", 1)])] == [("model.model.norm.weight", 1)]
    assert "model.model.norm.weight has another name" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("change", "said"),
    [
        (lambda tensors: tensors.pop("model.norm.weight"), "it lacks 1 tensors of the base, such as norm.weight"),
        (lambda tensors: tensors.pop("lm_head.weight"), "such as lm_head.weight"),
        (lambda tensors: tensors.update({"model.norm.weight": torch.ones(3)}), "[3] in place of [32]"),
    ],
)
def test_a_lost_or_resized_tensor_is_found(change, said, monkeypatch):
    def damage(model, directory):
        change(tensors := load_file(directory / "model.safetensors"))
        save_file(tensors, directory / "model.safetensors")

    families.build("Llama", Path("base"))
    monkeypatch.setattr("raft.engine.export.copy_unloaded_tensors", damage)
    sft("--model_name_or_path base")
    assert said in Path("run/summary.json").read_text()


# ---------------------------------------------------------------- SentencePiece


@pytest.fixture
def with_pieces():
    Path("base").mkdir()
    with open("base/tokenizer.model", "wb") as file:
        options = {"model_type": "bpe", "vocab_size": 330, "byte_fallback": True, "normalization_rule_name": "identity"}
        texts = iter([*SENTENCES, "the sea is cold"] * 9)
        sentencepiece.SentencePieceTrainer.train(sentence_iterator=texts, model_writer=file, minloglevel=2, **options)
    tokenizer = transformers.LlamaTokenizer.from_pretrained("base", add_bos_token=True, legacy=True)
    tokenizer.save_pretrained("base")
    config = Path("base/tokenizer_config.json")
    config.write_text(json.dumps(json.loads(config.read_text()) | {"add_bos_token": True}))
    Path("base/preprocessor_config.json").write_text("{}")
    sizes = transformers.LlamaConfig(vocab_size=len(tokenizer), **families.GROUPED)
    transformers.LlamaForCausalLM(sizes).save_pretrained("base")


def assert_has_pieces(folder):
    """Check what llama.cpp's converter reads."""
    assert Path(folder, "tokenizer.model").read_bytes() == Path("base/tokenizer.model").read_bytes()
    assert json.loads(Path(folder, "added_tokens.json").read_text()) == {"<label>": 330}
    config = json.loads(Path(folder, "tokenizer_config.json").read_text())
    listed = {i: (token["content"], token["special"]) for i, token in config["added_tokens_decoder"].items()}
    assert (listed["330"], listed["2"], config["add_bos_token"]) == (("<label>", False), ("</s>", True), True)
    assert Path(folder, "preprocessor_config.json").is_file()
    assert 330 in transformers.AutoTokenizer.from_pretrained(folder)("a<label>").input_ids


def test_added_tokens_keep_the_files_of_the_base(with_pieces):
    sft("--model_name_or_path base --add_tokens <label> --use_lora")
    raft("merge --adapter run/final --output_dir merged")
    for folder in ("run/final", "merged"):
        assert_has_pieces(folder)
    assert not [*Path().rglob(FAULTS_FILE)]


@pytest.mark.parametrize("flags", ["", "--use_lora"])
def test_lost_files_are_reported_and_can_be_repaired(with_pieces, flags, monkeypatch, capsys):
    with monkeypatch.context() as as_before:
        as_before.setattr("raft.models.tokenizer._complete_changed", lambda *arguments: None)
        sft(f"--model_name_or_path base --add_tokens <label> {flags}")
    assert "it lacks the base's tokenizer.model" in capsys.readouterr().err
    assert not Path("run/final/tokenizer.model").exists()
    raft("convert run/final --model_name_or_path base --output_dir repaired")
    assert_has_pieces("repaired")
    (weights,) = Path("repaired").glob("*.safetensors")
    before, after = load_file(Path("run/final", weights.name)), load_file(weights)
    assert all(torch.equal(before[name], after[name]) for name in before | after)


@pytest.mark.parametrize(("strips", "name"), [(True, "phi3"), (False, None)])
def test_a_tokenizer_like_that_of_phi_3_gives_its_name_to_the_model(with_pieces, strips, name):
    tokenizer = transformers.AutoTokenizer.from_pretrained("base")
    ends = [transformers.AddedToken(text, rstrip=strips, special=True) for text in ("<|endoftext|>", "<|end|>")]
    tokenizer.add_tokens(ends, special_tokens=True)
    tokenizer.save_pretrained("base")
    sizes = transformers.LlamaConfig(vocab_size=len(tokenizer), **families.GROUPED)
    transformers.LlamaForCausalLM(sizes).save_pretrained("base")
    sft("--model_name_or_path base --use_lora")
    raft("merge --adapter run/final --output_dir merged")
    sft("--model_name_or_path merged", output="full")
    assert [settings(folder).get("_name_or_path") for folder in ("merged", "full/final")] == [name] * 2
    assert not [*Path().rglob(FAULTS_FILE)]


def test_another_model_is_not_taken_for_the_base(with_pieces, tiny_model, capsys):
    assert main(f"convert base --model_name_or_path {tiny_model} --output_dir repaired".split())
    assert "Expected the model that it was trained from" in capsys.readouterr().err
    assert not Path("repaired").exists()


# ---------------------------------------------------------------- long contexts


@pytest.fixture
def long_rows():
    families.build("Qwen3", Path("base"), initializer_range=0.3)
    as_published("base")
    write_jsonl(Path("long.jsonl"), [{"prompt": "7 " * 300, "response": "yes"}])


def assert_is_extended(folder):
    saved = settings(folder)
    assert (saved["rope_scaling"], saved["max_position_embeddings"]) == (YARN, 1024)
    assert saved["rope_parameters"] == YARN | {"rope_theta": saved["rope_theta"]}


def test_a_context_that_its_makers_extend_stays_so_in_the_original(long_rows, capsys):
    shutil.copytree("base", "long")
    Path("long/config.json").write_text(json.dumps(settings("base") | {"rope_scaling": YARN}))
    sft("--model_name_or_path long --use_lora --max_length 1024", data="long.jsonl")
    assert "truncated" not in str(capsys.readouterr())
    raft("merge --adapter run/final --output_dir control")
    raft("merge --adapter run/final --model_name_or_path base --output_dir merged")
    assert "RoPE scaling yarn by 4.0" in capsys.readouterr().err
    for folder in ("control", "merged"):
        assert_is_extended(folder)
    assert torch.equal(logits("merged", 600), logits("control", 600))
    assert not torch.allclose(logits("merged", 600), logits("base", 600), atol=0.1)
    assert not [*Path().rglob(FAULTS_FILE)]


def test_a_context_that_is_extended_after_training_stays_extended(long_rows, capsys):
    sft("--model_name_or_path base --use_lora")
    shutil.copytree("base", "long")
    Path("long/config.json").write_text(json.dumps(settings("base") | {"rope_scaling": YARN}))
    raft("merge --adapter run/final --model_name_or_path long --output_dir merged")
    assert "was trained with no RoPE scaling" in capsys.readouterr().err
    assert_is_extended("merged")


def test_a_migrated_job_extends_the_context(long_rows, capsys):
    job = {"stage": "sft", "model_name_or_path": "base", "finetuning_type": "full", "cutoff_len": 1000}
    Path("job.yaml").write_text(json.dumps(job | {"rope_scaling": "yarn"}))
    raft("migrate job.yaml")
    Path("run.yaml").write_text(capsys.readouterr().out)
    sft("--config run.yaml", data="long.jsonl")
    assert_is_extended("run/final")
    assert settings("base")["rope_scaling"] is None
    sft("--config run/config.yaml", output="again", data="long.jsonl")
    assert len([*Path().glob("base-yarn-*")]) == 1
    assert_is_extended("again/final")


@pytest.mark.parametrize(("scaling", "context"), [("linear:2", 512), ("dynamic:2.5", 640)])
def test_other_scalings_reach_their_factor(long_rows, scaling, context, capsys):
    line = f"sft --model_name_or_path base --dataset_path long.jsonl --rope_scaling {scaling} --max_length 9999"
    write_jsonl(Path("long.jsonl"), [{"prompt": "7 " * 900, "response": "yes"}])
    assert main([*line.split(), "--output_dir", "run"])
    assert f"the model's context is {context}" in capsys.readouterr().err


def test_a_scaling_keeps_the_keys_that_it_was_published_with():
    families.build("Phi-3", Path("base"))
    published = {"type": "su", "short_factor": [1.0] * 4, "long_factor": [2.0] * 4}
    as_published("base", rope_scaling=published, original_max_position_embeddings=128)
    sft("--model_name_or_path base")
    assert settings("run/final")["rope_scaling"] == published
    assert not [*Path().rglob(FAULTS_FILE)]


def test_tied_weights_may_have_either_name_in_the_base():
    families.build("Llama", Path("base"), tie_word_embeddings=True)
    tensors = load_file("base/model.safetensors")
    tensors["lm_head.weight"] = tensors.pop("model.embed_tokens.weight")
    save_file(tensors, "base/model.safetensors", {"format": "pt"})
    sft("--model_name_or_path base")
    assert not [*Path().rglob(FAULTS_FILE)]


def test_a_flat_vision_model_with_yarn_can_be_loaded():
    families.build("Qwen2.5-VL", Path("base"))
    nested = settings("base")
    text = nested.pop("text_config")
    rope = text.pop("rope_parameters")
    scaling = {"type": "mrope", "mrope_section": rope["mrope_section"]}
    flat = text | nested | {"rope_theta": rope["rope_theta"], "rope_scaling": scaling}
    Path("base/config.json").write_text(json.dumps(flat))
    sft("--model_name_or_path base --rope_scaling yarn:4")
    assert transformers.AutoConfig.from_pretrained("run/final").text_config.rope_parameters["factor"] == 4
    assert not [*Path().rglob(FAULTS_FILE)]


@pytest.mark.parametrize("zero", ["zero0", "zero3"])
def test_a_head_that_differs_from_its_tied_embeddings_is_kept(zero):
    families.build("Llama", Path("base"), tie_word_embeddings=False)
    before = logits("base")
    as_published("base", tie_word_embeddings=True)
    sft(f"--model_name_or_path base --deepspeed raft:{zero} --learning_rate 1e-12 --export_rounding none")
    assert settings("run/final")["tie_word_embeddings"] is False
    assert torch.allclose(logits("run/final"), before, atol=1e-5)


@pytest.mark.parametrize("old", [None, {"rope_type": "default"}])
def test_an_edit_of_rope_parameters_is_saved_or_named(old, capsys):
    families.build("Llama", Path("base"))
    as_published("base", rope_scaling=old, rope_parameters=YARN | {"rope_theta": 1e4})
    sft("--model_name_or_path base")
    assert settings("run/final")["rope_scaling"].get("factor") == (None if old else 4)
    assert ("Only rope_scaling counts" in capsys.readouterr().err) == bool(old)
    assert not [*Path().rglob(FAULTS_FILE)]


def test_the_scaling_of_a_script_is_migrated(capsys):
    model = f'AutoModelForCausalLM.from_pretrained("m", rope_scaling={YARN})'
    Path("job.py").write_text(f'SFTTrainer({model}, args=SFTConfig(max_length=512), train_dataset="rows.jsonl")')
    raft("migrate job.py")
    assert "rope_scaling: yarn:4 " in capsys.readouterr().out
