"""Faster ways on a CPU give the results of the plain ones, and are not used where torch lacks them."""

import platform
from contextlib import nullcontext
from copy import deepcopy

import pytest
import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM

from raft.core.devices import cpu_has_native_bf16
from raft.core.internals import of_torch
from raft.core.memory import resident_memory
from raft.functional.sampling import draw_tokens
from raft.rollout.decoding import prefill, shared_prompts
from raft.rollout.decoding.native_backend import NativeBackend
from raft.rollout.decoding.slots import Slots
from raft.rollout.generation import SamplingParams


@pytest.fixture
def model():
    torch.manual_seed(0)
    sizes = {"hidden_size": 256, "intermediate_size": 256, "num_hidden_layers": 1, "vocab_size": 256}
    return LlamaForCausalLM(LlamaConfig(**sizes, num_attention_heads=4, num_key_value_heads=2, mlp_bias=True)).eval()


@pytest.fixture
def products(monkeypatch):
    assert of_torch.can_pack() or not torch.backends.mkldnn.is_available()
    seen, multiply = [], of_torch.packed_linear
    monkeypatch.setattr(of_torch, "packed_linear", lambda *parts: seen.append(1) or multiply(*parts))
    return seen


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc" or not of_torch.can_pack(), reason="needs glibc and oneDNN")
def test_the_memory_of_packed_weights_is_free_again_for_training():
    """The outputs lie between the packed copies in the heap, as a sampler's KV cache does."""
    first = torch.nn.Linear(512, 512)
    layers, outputs = torch.nn.ModuleList(deepcopy(first) for _ in range(200)), []
    torch.empty(2**22)  # after freeing this, glibc takes smaller blocks from the heap
    before = resident_memory()
    with torch.no_grad(), of_torch.packed_weights(layers):
        outputs += [layer(torch.ones(16, 512)) for layer in layers]
    assert resident_memory() - before < 100 * 2**20  # the copies had 200 MiB


def test_packed_weights_are_those_of_the_moment_and_leave_gradients_alone(model, products):
    tokens = torch.arange(24).view(2, 12)
    for _ in range(2):
        with torch.no_grad():
            model.lm_head.weight.add_(torch.randn(256, 256))
            expected = model(tokens).logits
            with of_torch.packed_weights(model):
                torch.testing.assert_close(model(tokens).logits, expected, atol=1e-4, rtol=1e-4)
    assert len(products) == 2 * 6 * of_torch.can_pack()  # k_proj and v_proj are too small
    with of_torch.packed_weights(model):
        model(tokens).logits.sum().backward()
    assert model.lm_head.weight.grad.any()


@pytest.mark.parametrize("missing", ["can_pack", "memory", "attention"])
def test_the_samples_are_the_same_without_them(model, products, missing, tiny_model, monkeypatch):
    def sample():
        backend = NativeBackend(AutoTokenizer.from_pretrained(tiny_model))
        with backend.sampling_from(nullcontext(model)):
            rows, keys = [0] * 5 + [1] * 5, [[i] for i in range(10)]
            return backend.generate([[5, 6, 7], [8]], rows, keys, SamplingParams(max_tokens=9))

    expected = sample()
    assert shared_prompts._CAN_SHARE.pop(model)
    products.clear()
    place, name, value = {
        "can_pack": (of_torch, "can_pack", lambda: False),
        "memory": (of_torch, "device_memory", lambda *_: 2**20),
        "attention": (shared_prompts, "attention_with_mass", lambda *_: torch.ops.aten._no_such_kernel),
    }[missing]
    monkeypatch.setattr(place, name, value)
    assert sample() == expected
    assert not (shared_prompts._CAN_SHARE[model] if missing == "attention" else products)


@pytest.mark.skipif(not of_torch.has_kernel(), reason="needs FBGEMM")
def test_a_base_in_16_bits_is_copied_once_and_gives_the_logits_of_fp32(model, tiny_model, monkeypatch):
    copies, copy = [], of_torch._product
    monkeypatch.setattr(of_torch, "_product", lambda *parts: copies.append(1) or copy(*parts))
    policy = get_peft_model(model.bfloat16().float(), LoraConfig(target_modules="all-linear")).eval()
    backend, tokens = (
        NativeBackend(AutoTokenizer.from_pretrained(tiny_model), merges=True),
        torch.arange(24).view(2, 12),
    )
    layer = model.model.layers[0].mlp.up_proj

    @torch.no_grad()
    def num_copies_after(weight, change):
        weight.data.copy_(change(weight))
        expected = policy(tokens).logits
        with backend.sampling_from(nullcontext(policy)):
            torch.testing.assert_close(policy(tokens).logits, expected, atol=2e-6, rtol=0)
        return len(copies)

    assert num_copies_after(layer.lora_B["default"].weight, torch.randn_like) == 6  # k_proj and v_proj are too small
    assert num_copies_after(layer.lora_B["default"].weight, torch.randn_like) == 6
    assert num_copies_after(layer.base_layer.weight, torch.neg) == 7
    for beyond_fp16 in (lambda weight: weight * 2**-12, lambda weight: weight * 2**12 * 1.0003):
        assert num_copies_after(layer.base_layer.weight, beyond_fp16) == 7


def test_prompts_that_are_encoded_in_parts_get_the_same_responses(model, tiny_model, monkeypatch):
    prompts = [[5, 6, 7, 8, 9], [30], [5, 6, 7, 8, 9, 10, 11], [20, 21, 22], [30], [12, 13]]
    backend = NativeBackend(AutoTokenizer.from_pretrained(tiny_model))

    def sample():
        with backend.sampling_from(nullcontext(model)):
            return backend.generate(prompts, range(6), [[i] for i in range(6)], SamplingParams(0, max_tokens=9))

    expected = sample()
    monkeypatch.setattr(prefill, "_TOKENS_PER_PART", 3)
    assert prefill._parts(prompts) == [[0, 2], [5, 3], [1, 4]]
    assert sample() == expected


@pytest.mark.parametrize("size", [4096, 5001])
def test_a_search_in_sections_finds_the_token_of_the_exact_distribution(size):
    generator = torch.Generator().manual_seed(size)
    logits = 4 * torch.randn(300, size, generator=generator)
    logits[:, :300] = logits[:, 1000:2000] = logits[:, -400:] = -torch.inf
    uniforms = torch.cat([torch.rand(298, generator=generator), torch.tensor([0, 1 - 2**-24])])
    tokens, cumulative = draw_tokens(logits, uniforms)[:, None], logits.double().softmax(-1).cumsum(-1)
    assert (cumulative.gather(1, tokens - 1)[:, 0] - 1e-6 <= uniforms).all()
    assert (cumulative.gather(1, tokens)[:, 0] + 1e-6 >= uniforms).all()
    assert logits.gather(1, tokens).isfinite().all()
    logits[0, 7], logits[1, 7] = torch.nan, torch.inf
    assert draw_tokens(logits, uniforms)[:3].tolist() == [size, size, tokens[2, 0]]


@pytest.mark.skipif(not (cpu_has_native_bf16() and of_torch.can_pack()), reason="needs oneDNN and bf16 instructions")
def test_a_small_update_survives_sampling_in_bf16(model, tiny_model, products):
    policy = get_peft_model(model.bfloat16(), LoraConfig(target_modules=["up_proj"])).eval()
    layer, inputs = model.model.layers[0].mlp.up_proj, torch.randn(4, 500, 256).bfloat16()
    down, up = layer.lora_A["default"].weight, layer.lora_B["default"].weight
    backend = NativeBackend(AutoTokenizer.from_pretrained(tiny_model), merges=True)

    def outputs():
        with backend.sampling_from(nullcontext(policy)):
            policy(inputs_embeds=inputs[:1, :8])
            return layer(inputs).float()

    with torch.no_grad():
        before = outputs()
        torch.testing.assert_close(before, layer.base_layer(inputs).float(), atol=1e-2, rtol=1e-2)
        up.normal_(std=1e-4)  # the update is far below a rounding step of most outputs
        update, change = inputs.float() @ down.T @ up.T, outputs() - before
    assert (change * update).sum() / update.square().sum() == pytest.approx(1, abs=0.05)
    assert products, "the other layers are packed too"


def test_a_step_in_slots_does_not_copy_the_kv_cache_in_bf16(model):
    slots = Slots(model.bfloat16(), 16, 2048)
    assert slots.layers
    with torch.no_grad(), torch.profiler.profile(profile_memory=True) as profile:
        slots.step(torch.full((16,), 5), torch.full((16,), 2047), torch.ones(16, dtype=torch.bool))
    assert 0 < max(event.self_cpu_memory_usage for event in profile.events()) < slots.layers[0].keys.nbytes / 2
