"""Steps far below the spacing of the bf16 grid move log-probabilities as far in bf16 as in fp32."""

import json
import shutil
from functools import cache
from pathlib import Path

import peft
import pytest
import torch
from safetensors.torch import load_file
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

from raft.core.config import LoraConfig, ModelConfig, TrainingConfig
from raft.core.internals.of_peft import add_adapters_before_rounding, merged_copies
from raft.engine.engine import Engine
from raft.models.adapter_loading import load_adapter, merged_weights
from raft.models.auto import load_causal_lm
from raft.models.lora import attach
from raft.rewards.models.reward_model import load_reward_model
from tests.conftest import SENTENCES, run_ranks
from tests.families import raft
from tests.stages.runs import read_metrics, run_many

ZERO = ["zero0", "zero1", "zero2", "zero3", "zero2_offload", "zero3_offload"]
ON_TWO = ["zero0", "zero2", "zero3"]
LORA = ["--use_lora", "--learning_rate", 1e-5]
ADAPTERS = {"plain": [], "zero3": ["--deepspeed", "raft:zero3"], "dora": ["--use_dora"]}
TEXT = " ".join(SENTENCES)


@pytest.fixture(scope="module")
def runs(tiny_model, tmp_path_factory):
    """Two steps of 1e-5 on weights around 0.1, whose grid step is 5e-4."""
    root = tmp_path_factory.mktemp("small")
    shutil.copytree(tiny_model, root / "base")
    torch.manual_seed(0)
    sizes = {"hidden_size": 128, "intermediate_size": 256, "initializer_range": 0.1}
    config = AutoConfig.from_pretrained(tiny_model, num_hidden_layers=2, **sizes)
    AutoModelForCausalLM.from_config(config).bfloat16().save_pretrained(root / "base")
    for name, num_rows in (("one", 1), ("two", 2)):  # a row for each rank
        (root / f"{name}.jsonl").write_text(num_rows * (json.dumps({"text": TEXT}) + "\n"))

    def sft(name, dtype, *flags, data="one"):
        return [
            *("sft", "--model_name_or_path", root / "base", "--dataset_path", root / f"{data}.jsonl", "--no_packing"),
            *("--learning_rate", 1e-5, "--lr_scheduler_type", "constant", "--num_train_epochs", 2, "--dtype", dtype),
            *("--validation_split_percentage", 0, "--skip", "best", "checks", "report", "--output_dir", root / name),
            *flags,
        ]

    frozen = ["--learning_rate", 0, "--model_name_or_path", root / "fp32/final/exact"]
    measured = ["--eval_dataset_path", root / "one.jsonl", "--eval_steps", 0]
    measured_between = ["--eval_steps", 1, "--eval_dataset_path"]  # which rounds the weights
    on_one = [
        sft("fp32", "fp32", *measured_between, root / "one.jsonl"),
        sft("unrounded", "fp32", "--export_rounding", "none"),
    ]
    on_one += [sft(zero, "bf16", "--deepspeed", f"raft:{zero}") for zero in ZERO]
    on_one += [sft("checkpointing", "bf16", "--gradient_checkpointing")]
    on_one += [sft("lr0", "bf16", "--learning_rate", 0), sft("next", "bf16", *frozen)]
    on_one += [sft(f"{kind}-bf16", "bf16", *LORA, *flags) for kind, flags in ADAPTERS.items()]
    on_one += [sft(f"{kind}-fp32", "fp32", *LORA, *flags, *measured) for kind, flags in ADAPTERS.items()]
    on_one += [["merge", "--adapter", root / "plain-fp32/final", "--dtype", "bf16", "--output_dir", root / "merged"]]
    run_many(root, on_one)
    on_two = [sft(f"two-{zero}", "bf16", "--deepspeed", f"raft:{zero}", data="two") for zero in ON_TWO]
    on_two += [sft("two-fp32", "fp32", "--deepspeed", "raft:zero3", *measured_between, root / "two.jsonl", data="two")]
    on_two += [sft("two-next", "bf16", *frozen, "--deepspeed", "raft:zero3", "--max_steps", 1, data="two")]
    run_many(root, on_two, 2)
    return root


def plain(path, dtype=torch.float32):
    return AutoModelForCausalLM.from_pretrained(path, dtype=dtype)


@cache
@torch.no_grad()
def before_training(runs):
    """The tokens of the text, and their loss."""
    tokenizer = AutoTokenizer.from_pretrained(runs / "base")
    ids = torch.tensor([[*tokenizer(TEXT).input_ids, tokenizer.eos_token_id]])
    return ids, plain(runs / "base")(ids, labels=ids).loss


@torch.no_grad()
def gain(runs, model):
    """Rise of the text's mean log-probability, in fp32 arithmetic."""
    ids, loss = before_training(runs)
    return float(loss - model.float()(ids, labels=ids).loss)


def reported_gain(run):
    first, *_, last = read_metrics(run, "eval")
    return first["eval/loss"] - last["eval/loss"]


def weights(path: Path):
    return torch.cat([value.float().flatten() for _, value in sorted(load_file(path / "model.safetensors").items())])


@pytest.fixture(scope="module")
def expected(runs):
    exact = gain(runs, plain(runs / "unrounded/final"))
    assert gain(runs, plain(runs / "unrounded/final", torch.bfloat16)) < 0.2 * exact, "the steps must be small"
    return pytest.approx(exact, rel=0.1)


@pytest.mark.parametrize("name", [*ZERO, "checkpointing", *(f"two-{zero}" for zero in ON_TWO)])
def test_bf16_learns_as_fp32_does(runs, expected, name):
    assert gain(runs, plain(runs / name / "final")) == expected
    base, first, own = (weights(runs / path) for path in ("base", "zero0/final", f"{name}/final"))
    assert (own != first).sum() < 0.05 * (first != base).sum(), "the noise does not depend on the sharding"


def test_a_learning_rate_of_0_changes_no_weight(runs):
    assert torch.equal(weights(runs / "lr0/final"), weights(runs / "base"))


@pytest.mark.parametrize("name", ["fp32", "two-fp32"])
def test_an_fp32_result_keeps_its_gain_in_any_dtype(runs, expected, name):
    final = runs / name / "final"
    assert plain(final, "auto").dtype == torch.float32
    for dtype in (torch.float32, torch.bfloat16, torch.float16):
        assert gain(runs, plain(final, dtype)) == expected
    assert reported_gain(runs / name) == pytest.approx(gain(runs, plain(final)), abs=5e-6)
    torch.testing.assert_close(weights(final / "exact"), weights(runs / "unrounded/final"), atol=2e-6, rtol=0)
    assert "rounded without bias" in (final / "README.md").read_text()
    assert not (runs / "unrounded/final/exact").exists()


@pytest.mark.parametrize("name", ["next", "two-next"])
def test_a_bf16_stage_starts_with_the_gain_of_fp32_weights(runs, expected, name):
    assert gain(runs, plain(runs / name / "final")) == expected
    assert torch.equal(weights(runs / name / "final"), weights(runs / "fp32/final"))


def test_chat_and_reference_policies_load_the_same_bf16_weights_as_training(runs):
    loaded = load_causal_lm(ModelConfig(str(runs / "fp32/final/exact")), dtype=torch.bfloat16)
    torch.testing.assert_close(loaded.state_dict(), plain(runs / "next/final", "auto").state_dict(), atol=0, rtol=0)


@pytest.mark.parametrize("kind", ADAPTERS)
def test_an_adapter_learns_in_bf16_as_in_fp32(runs, kind):
    merged = load_causal_lm(ModelConfig(str(runs / f"{kind}-bf16/final")))
    assert gain(runs, merged) == pytest.approx(reported_gain(runs / f"{kind}-fp32"), rel=0.15)


@pytest.mark.parametrize("kind", ["plain", "bias", "gpt2", "load_in_4bit", "load_in_8bit", "use_dora"])
def test_a_bf16_layer_keeps_an_adapter_output_far_below_its_grid_step(runs, kind):
    torch.manual_seed(0)
    config = AutoConfig.from_pretrained(runs / "base", attention_bias=kind == "bias")
    if kind == "gpt2":
        config = AutoConfig.for_model("gpt2", n_embd=128, n_layer=1, n_head=4, vocab_size=9, initializer_range=0.1)
    lora = LoraConfig(use_lora=True, **({kind: True} if "_" in kind else {}))
    model = attach(AutoModelForCausalLM.from_config(config), lora, task="CAUSAL_LM")
    Engine(model, TrainingConfig(), total_steps=1, bf16=True)
    layer = next(module for module in model.modules() if hasattr(module, "lora_A"))
    if layer.base_layer.bias is not None:
        torch.nn.init.normal_(layer.base_layer.bias)
    inputs = torch.randn(512, 128).bfloat16().requires_grad_()
    before = layer(inputs)
    torch.nn.init.normal_(layer.lora_B.default.weight, std=2e-4)
    added = 2 * layer.lora_B.default(layer.lora_A.default(inputs)).detach().float()
    after, of_peft = layer(inputs), type(layer).forward(layer, inputs)
    assert ((after - before) * added).sum().item() == pytest.approx(added.square().sum().item(), rel=0.1)
    torch.testing.assert_close(after, of_peft, atol=0.04, rtol=0.02)
    trained = [inputs, layer.lora_A.default.weight, layer.lora_B.default.weight]
    for own, other in zip(*(torch.autograd.grad(out, trained, before) for out in (after, of_peft)), strict=True):
        assert (own - other).norm() < 0.02 * other.norm()


@pytest.mark.parametrize("has_bias", [False, True])
@torch.no_grad()
def test_faster_adapters_compute_what_peft_does(has_bias):
    torch.manual_seed(0)
    config = peft.LoraConfig(r=2, lora_alpha=3, target_modules=["0"], lora_bias=has_bias)
    model, inputs = peft.get_peft_model(torch.nn.Sequential(torch.nn.Linear(8, 8)), config), torch.randn(4, 8)
    for weight in model.parameters():
        weight.normal_()
    expected = model(inputs)
    with merged_copies(model):
        torch.testing.assert_close(model(inputs), expected)
    add_adapters_before_rounding(model)
    torch.testing.assert_close(model(inputs), expected)


def test_merging_into_bf16_keeps_the_gain(runs, tmp_path, capsys):
    adapter, learned = str(runs / "plain-fp32/final"), pytest.approx(reported_gain(runs / "plain-fp32"), rel=0.1)
    assert gain(runs, plain(runs / "merged")) == learned
    assert gain(runs, load_causal_lm(ModelConfig(adapter), dtype=torch.bfloat16)) == learned
    in_vllm = plain(runs / "base", torch.bfloat16)
    in_vllm.load_state_dict(dict(merged_weights(load_adapter(plain(runs / "base", torch.bfloat16), adapter))))
    assert gain(runs, in_vllm) == learned
    with merged_copies(sampling := load_adapter(plain(runs / "base", torch.bfloat16), adapter)):
        for name, weight in sampling.named_parameters():
            if "lora_" in name:
                weight.zero_()  # only the copies have the update now
        for name, layer in in_vllm.named_modules():
            if name.endswith("_proj"):
                unit = torch.eye(layer.in_features, dtype=torch.bfloat16)
                layer.weight.copy_(sampling.get_base_model().get_submodule(name)(unit).T)
    assert gain(runs, in_vllm) == learned
    raft("merge", adapter=adapter, output_dir=tmp_path / "wide")
    assert "merge with --dtype bf16" in capsys.readouterr().out


@pytest.mark.parametrize("lora", ["true", "false"])
def test_a_reward_model_keeps_its_update_in_bf16(runs, preferences, tmp_path, lora):
    flags = ["--dataset_path", preferences, "--use_lora", lora, "--learning_rate", 1e-5, "--dtype", "fp32"]
    raft("reward", *flags, "--skip", "best", model_name_or_path=runs / "base", output_dir=tmp_path / "run")
    final = tmp_path / "run/final"
    exact = final if lora == "true" else final / "exact"
    flat = torch.nn.utils.parameters_to_vector
    initial = flat(plain(runs / "base").model.parameters())

    def update(path, dtype):  # loading also compares the scores with the recorded ones
        body = load_reward_model(str(path), base=None, batch_size=4, dtype=dtype).model.classifier.model
        return (flat(body.parameters()) - initial).detach()

    learned = update(exact, "fp32")
    for path, dtype in {(final, "fp32"), (final, "bf16"), (exact, "bf16")}:
        assert float(update(path, dtype) @ learned / (learned @ learned)) == pytest.approx(1, abs=0.1)


def test_many_micro_batches_give_the_right_gradient(tmp_path):
    """A bf16 sum stops at 256 if the other terms are 1. The norm of 16 equal gradients is four times their value."""
    (tmp_path / "bf16.json").write_text('{"data_types": {"grad_accum_dtype": "bf16"}}')
    for num_processes, names in ((1, ZERO), (2, ["zero1", "zero2"])):
        files = [f"scripts/deepspeed/{name}.json" for name in names]
        *errors, in_bf16 = json.loads(run_ranks(SUMS, num_processes, tmp_path / "bf16.json", *files).splitlines()[-1])
        assert max(errors) < 0.005
        assert in_bf16 > 0.2


SUMS = """
import json, sys, torch
from types import SimpleNamespace
from raft.core.config import TrainingConfig
from raft.engine.engine import Engine
from raft.engine.sums import LossSums

def batch(weight, gradient):
    return SimpleNamespace(weight=weight, to=lambda device: torch.full([16], gradient, dtype=torch.bfloat16))

small, large = batch(1, 1), batch(32, 256)  # the weights of a step add up to a power of two, which divides exactly
steps = [([large] + [small] * 96, 4 * (256 + 96) / (32 + 96)), ([small] * 2, 4)]
loss_fn, errors = lambda model, x: LossSums(model(x).sum().float()), []
for file in [*sys.argv[2:], sys.argv[1]]:
    training = TrainingConfig(gradient_accumulation_steps=97, deepspeed=file)
    engine = Engine(torch.nn.Linear(16, 1, bias=False), training, total_steps=2, bf16=True)
    engine.take_step(engine.accumulate([small] * 3, lambda model, x: LossSums(model(x).sum() * torch.nan)))
    errors.append(max(abs(engine.train_step(batches, loss_fn)["grad_norm"] / norm - 1) for batches, norm in steps))
print(json.dumps(errors))
"""
