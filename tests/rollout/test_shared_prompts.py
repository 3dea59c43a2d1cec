"""Responses that read one copy of their prompt's KV cache are those of transformers' own forward pass."""

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from raft.rollout.decoding.generate import generate
from raft.rollout.decoding.shared_prompts import SharedPromptDecoder, can_share_prompts
from raft.rollout.parameters import SamplingParams

PROMPTS = [[5, 6, 7, 8, 9, 10, 11], [5, 6, 20], [30], [40, 41, 42, 43]]


@pytest.mark.parametrize("rows", [[0, 0, 0, 1, 1, 2, 3, 3], [3, 0, 1, 0, 2, 3, 0, 1]])
def test_tokens_are_those_of_plain_passes_while_rows_and_prompts_end(tiny_model, rows, monkeypatch):
    model, tokenizer = AutoModelForCausalLM.from_pretrained(tiny_model), AutoTokenizer.from_pretrained(tiny_model)
    assert can_share_prompts(model)
    sizes, step = [], SharedPromptDecoder.step
    monkeypatch.setattr(SharedPromptDecoder, "step", lambda one, tokens: sizes.append(len(tokens)) or step(one, tokens))
    uniforms, limits = torch.rand(8, 12, generator=torch.Generator().manual_seed(0)), [2, 3, 4, 9, 5, 6, 7, 12]
    found = generate(model, PROMPTS, rows, uniforms, SamplingParams(max_tokens=12), tokenizer, limits=limits)
    assert (sizes[0], sizes[-1]) == (8, 1)
    for row, response, numbers in zip(rows, found, uniforms, strict=True):
        logits = model(torch.tensor([PROMPTS[row] + response.tokens])).logits[0, len(PROMPTS[row]) - 1 : -1]
        expected = (logits.softmax(-1).cumsum(-1) <= numbers[: len(logits), None]).sum(-1)
        assert response.tokens == expected.tolist()


def test_bf16_keeps_the_kernel_of_torch(tiny_model):
    assert not can_share_prompts(AutoModelForCausalLM.from_pretrained(tiny_model, dtype=torch.bfloat16))
