"""The built-in sampler drops a KV cache that did not fit, and one that LongRoPE has invalidated."""

import weakref
from contextlib import nullcontext

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, Phi3Config, Phi3ForCausalLM

from raft.rollout.decoding import native_backend
from raft.rollout.decoding.native_backend import NativeBackend
from raft.rollout.decoding.slots import Slots
from raft.rollout.generation import SamplingParams


def sample(model, tokenizer, prompts, sampling, num_slots=None):
    backend, keys = NativeBackend(tokenizer), [[i] for i in range(len(prompts))]
    with backend.sampling_from(nullcontext(model)):
        if num_slots is None:
            return [one.tokens for one in backend.generate(prompts, range(len(prompts)), keys, sampling)]
        found = {i: one for ended in backend.stream(prompts, keys, sampling, {}, num_slots) for i, one in ended.items()}
    return [found[i].tokens for i in range(len(prompts))]


@pytest.mark.parametrize("num_slots", [None, 64], ids=["chunk", "slots"])
def test_a_retry_has_the_memory_of_the_batch_that_failed(num_slots, tiny_model, monkeypatch, capsys):
    held, allocate = weakref.WeakKeyDictionary(), Slots.__init__

    def allocating(self, *sizes):
        allocate(self, *sizes)
        held[self] = len(self.layers[0].keys)

    def forward(*_):
        if sum(held.values()) > 60:
            raise torch.OutOfMemoryError

    monkeypatch.setattr(Slots, "__init__", allocating)
    monkeypatch.setattr(native_backend, "prefers_slots", lambda *_: True)  # the buffers of a GPU
    model = AutoModelForCausalLM.from_pretrained(tiny_model).eval()
    model.register_forward_pre_hook(forward)
    prompts = [[5, 6, 7 + i] for i in range(64)]
    sample(model, AutoTokenizer.from_pretrained(tiny_model), prompts, SamplingParams(max_tokens=3), num_slots)
    assert capsys.readouterr().err.count("out of memory") == 1


@pytest.mark.parametrize("num_slots", [None, 3], ids=["chunk", "slots"])
@torch.no_grad()
def test_responses_across_the_original_context_are_those_of_a_model_without_a_cache(num_slots, tiny_model):
    torch.manual_seed(0)
    tokenizer = AutoTokenizer.from_pretrained(tiny_model)
    rope = {"rope_type": "longrope", "short_factor": [1.0] * 4, "long_factor": [8.0] * 4}
    config = Phi3Config(
        vocab_size=len(tokenizer), hidden_size=32, intermediate_size=32, num_hidden_layers=2, num_attention_heads=4,
        max_position_embeddings=64, original_max_position_embeddings=12, rope_parameters=rope, initializer_range=0.3,
        pad_token_id=0, eos_token_id=tokenizer.eos_token_id,
    )  # fmt: skip
    model = Phi3ForCausalLM(config).eval()
    prompts = [[*range(10, 10 + length)] for length in (2, 8, 8, 11, 12, 13, 20)]  # short, crossing, and long
    responses = sample(model, tokenizer, prompts, SamplingParams(temperature=0, max_tokens=8), num_slots)
    for prompt, response in zip(prompts, responses, strict=True):
        alone = [model(torch.tensor([prompt + response[:i]]), use_cache=False).logits[0, -1] for i in range(8)]
        assert response == [int(logits.argmax()) for logits in alone]
