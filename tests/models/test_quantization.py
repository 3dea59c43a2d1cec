"""Quantised base models: the error of the weights, and gradients that do not depend on evaluations."""

from pathlib import Path
from typing import Any

import pytest
import torch
from peft.utils.integrations import dequantize_module_weight
from torch import nn
from transformers import AutoModelForCausalLM, BitsAndBytesConfig

from raft.core.config import LoraConfig, ModelConfig
from raft.core.errors import UserError
from raft.core.internals.of_peft import matrix_of
from raft.models.auto import load_causal_lm
from raft.models.lora import attach
from raft.models.quantization import BYTES_PER_WEIGHT, Linear8bit, quantizable_layers, quantize
from raft.models.weight_size import weight_size
from tests.adapters import save_pretrained

NEEDS_BITSANDBYTES = "bitsandbytes is not installed"
IDS = torch.tensor([[5, 60, 61, 62, 200, 7]])


@pytest.fixture(params=[4, 8])
def bits(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> int:
    if request.param == 4:
        modules = pytest.importorskip("bitsandbytes.nn.modules", reason=NEEDS_BITSANDBYTES)
        monkeypatch.setattr(modules, "has_avx512bf16", lambda: True)  # whose faster path must not be used
    number: int = request.param
    return number


def policy(model: str, **settings: Any) -> Any:
    torch.manual_seed(0)
    lora = LoraConfig(use_lora=True, lora_r=4, **settings)
    adapted = attach(load_causal_lm(ModelConfig(model_name_or_path=model)), lora, task="CAUSAL_LM")
    for name, parameter in adapted.named_parameters():
        if "lora_B" in name:
            nn.init.normal_(parameter, std=0.1)
    return adapted


def gradients(model: Any) -> list[torch.Tensor]:
    model.train().zero_grad()
    model(input_ids=IDS, labels=IDS).loss.backward()
    return [parameter.grad.clone() for parameter in model.parameters() if parameter.requires_grad]


def test_gradients_are_those_of_the_restored_weights_before_and_after_an_evaluation(tiny_model: str, bits: int) -> None:
    plain, quantized = policy(tiny_model), policy(tiny_model, **{f"load_in_{bits}bit": True})
    for name, layer in quantizable_layers(plain):
        restored = dequantize_module_weight(quantized.get_submodule(name))
        assert (restored - layer.weight).norm() < {4: 0.12, 8: 0.01}[bits] * layer.weight.norm()
        layer.weight.data = restored.data
    before = gradients(quantized)
    torch.testing.assert_close(before, gradients(plain), atol=1e-4, rtol=1e-3)
    assert len(before) == 2 * 7 * 2, "layers x modules x (A and B)"
    with torch.no_grad():
        quantized.eval()(input_ids=IDS)
    assert all(map(torch.equal, before, gradients(quantized), strict=True))


def test_all_linear_layers_but_the_head_are_quantised(tiny_model: str, bits: int) -> None:
    plain, quantized = policy(tiny_model), policy(tiny_model, **{f"load_in_{bits}bit": True})
    assert len(list(quantizable_layers(plain))) == 2 * 7
    assert list(quantizable_layers(quantized)) == []
    assert quantized.raft_base_fingerprint == plain.raft_base_fingerprint  # so that merging finds the base
    weights = sum(layer.weight.numel() for _, layer in quantizable_layers(plain))
    names = {name for name, _ in quantizable_layers(plain)}
    stored = sum(
        parameter.numel() * parameter.element_size()
        for name, parameter in quantized.named_parameters()
        if name.rpartition(".")[0] in names and not name.endswith("scale")
    )
    assert stored == weights * {4: 0.5, 8: 1}[bits] <= weights * BYTES_PER_WEIGHT[bits]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_8_bits_by_hand(dtype: torch.dtype) -> None:
    layer = nn.Linear(2, 2).to(dtype).requires_grad_(False)
    layer.weight.data = torch.tensor([[126.0, -63.0], [0.0, 0.0]], dtype=dtype)
    quantized = Linear8bit(layer)
    assert quantized.values.tolist() == [[126, -63], [0, 0]]
    assert torch.equal(quantized.weight, layer.weight)
    inputs = torch.tensor([[1.0, 2.0]], dtype=dtype, requires_grad=True)
    assert torch.equal(quantized(inputs), layer(inputs))
    (gradient,) = torch.autograd.grad(quantized(inputs)[0, 0], inputs)
    assert gradient.tolist() == [[126.0, -63.0]]
    random = nn.Linear(50, 30).to(dtype).requires_grad_(False)
    restored = Linear8bit(random)
    exact = restored.values * restored.scale.float()
    assert ((exact - random.weight).abs() <= 0.5001 * restored.scale).all()


def test_a_model_without_linear_layers_is_refused() -> None:
    model: Any = nn.Sequential(nn.Embedding(2, 2))
    model.get_output_embeddings = lambda: None
    with pytest.raises(UserError, match=r"--load_in_8bit: .* without linear layers"):
        quantize(model, 8)


@pytest.mark.parametrize(
    "settings",
    [
        {"use_rslora": True},
        {"use_dora": True},
        {"init_lora_weights": "gaussian"},
        {"init_lora_weights": "orthogonal"},
        {"init_lora_weights": "pissa"},
        {"init_lora_weights": "olora"},
    ],
    ids=str,
)
def test_merging_restores_each_kind_of_adapter(tiny_model: str, tmp_path: Path, settings: dict[str, Any]) -> None:
    from raft.models.tokenizer import load_tokenizer

    trained = policy(tiny_model, **settings).eval()
    expected = trained(input_ids=IDS).logits
    tokenizer = load_tokenizer(ModelConfig(model_name_or_path=tiny_model))
    save_pretrained(trained, tokenizer, tmp_path / "adapter", base_model=tiny_model)
    merged = load_causal_lm(ModelConfig(model_name_or_path=str(tmp_path / "adapter"))).eval()
    torch.testing.assert_close(merged(input_ids=IDS).logits, expected, atol=1e-4, rtol=1e-4)


def test_dora_reads_quantised_weights(tiny_model: str, bits: int) -> None:
    quantized = policy(tiny_model, use_dora=True, **{f"load_in_{bits}bit": True}).eval()
    expected = policy(tiny_model, use_dora=True).eval()(input_ids=IDS).logits
    difference = (quantized(input_ids=IDS).logits - expected).norm() / expected.norm()
    assert difference < {4: 0.5, 8: 0.05}[bits]


@pytest.mark.parametrize("width", [32, 33, 64, 96])
def test_the_4_bit_kernel_gets_only_rows_of_full_blocks(width, monkeypatch):
    """Its AVX-512 version restores other rows wrongly."""
    functional = pytest.importorskip("bitsandbytes.functional", reason=NEEDS_BITSANDBYTES)
    shapes, original = [], functional.dequantize_4bit
    monkeypatch.setattr(
        functional, "dequantize_4bit", lambda x, state: shapes.append(state.shape) or original(x, state)
    )
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(width, 50)).requires_grad_(False)
    model.get_output_embeddings = lambda: None
    inputs = torch.randn(20, width)
    expected = model(inputs)
    quantize(model, 4)
    matrix_of(model[0])
    assert [shape[1] % 64 for shape in shapes] == [0]
    assert (model(inputs) - expected).norm() < 0.12 * expected.norm()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_4_bits_have_exactly_the_values_of_bitsandbytes_without_its_slow_search(dtype, monkeypatch):
    functional = pytest.importorskip("bitsandbytes.functional", reason=NEEDS_BITSANDBYTES)
    model = nn.Sequential(nn.Linear(128, 1100, dtype=dtype)).requires_grad_(False)
    model.get_output_embeddings = lambda: None
    weight, levels = model[0].weight, functional.get_4bit_type("nf4", device="cpu")
    weight[:100, :15], weight[:100, 15] = (levels[1:] + levels[:-1]) / 2, 1  # ties
    weight[:100] *= torch.arange(100)[:, None]
    expected = functional.dequantize_4bit(*functional.quantize_4bit(weight, compress_statistics=True, quant_type="nf4"))
    monkeypatch.delattr(functional, "quantize_4bit")
    quantize(model, 4)
    assert torch.equal(matrix_of(model.to("cpu")[0]), expected)


@pytest.mark.parametrize("storage", ["bfloat16", "float32"])
def test_4_bit_files_are_measured_whichever_dtype_holds_their_codes(storage, tiny_model, tmp_path):
    pytest.importorskip("bitsandbytes", reason=NEEDS_BITSANDBYTES)
    settings = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_quant_storage=storage)
    AutoModelForCausalLM.from_pretrained(tiny_model, quantization_config=settings).save_pretrained(tmp_path)
    assert weight_size(str(tmp_path)) == pytest.approx(weight_size(tiny_model), rel=0.1)
