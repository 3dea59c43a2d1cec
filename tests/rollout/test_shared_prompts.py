"""Responses that read one copy of their prompt's KV cache are those of transformers' own forward pass."""

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from raft.rollout.decoding import shared_prompts
from raft.rollout.decoding.native_backend import generate
from raft.rollout.decoding.prefill import prefill
from raft.rollout.decoding.shared_prompts import SharedPromptDecoder, can_share_prompts
from raft.rollout.generation import SamplingParams

PROMPTS = [[5, 6, 7, 8, 9, 10, 11], [5, 6, 20], [30], [40, 41, 42, 43]]


@pytest.mark.parametrize("rows", [[0, 0, 0, 1, 1, 2, 3, 3], [3, 0, 1, 0, 2, 3, 0, 1]])
@pytest.mark.parametrize("padding", [0, 3, 512])
def test_tokens_are_those_of_plain_passes_while_rows_and_prompts_end(tiny_model, rows, padding, monkeypatch):
    monkeypatch.setattr(shared_prompts, "MAX_PADDING", padding)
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


@torch.no_grad()
def test_in_bf16_the_logits_are_as_near_to_fp32_as_those_of_a_plain_pass(tiny_model):
    exact, model = (AutoModelForCausalLM.from_pretrained(tiny_model, dtype=torch.bfloat16) for _ in range(2))
    assert can_share_prompts(model)
    rows, tokens = [0, 0, 1, 2, 3, 3], torch.randint(5, 300, (6, 20), generator=torch.Generator().manual_seed(0))
    _, cache, mask = prefill(model, PROMPTS, 0)
    decoder = SharedPromptDecoder(model, cache, torch.tensor(rows), mask, 20)
    found = torch.stack([decoder.step(column) for column in tokens.T], 1)
    texts = [torch.tensor([PROMPTS[row] + own]) for row, own in zip(rows, tokens.tolist(), strict=True)]
    plain, expected = (torch.cat([one(text).logits[:, -20:] for text in texts]) for one in (model, exact.float()))
    assert (found - expected).norm() < 1.2 * (plain - expected).norm()


def test_prompts_of_unequal_length_are_read_with_little_padding(tiny_model, monkeypatch):
    model, tokenizer = AutoModelForCausalLM.from_pretrained(tiny_model), AutoTokenizer.from_pretrained(tiny_model)
    assert can_share_prompts(model)
    prompts, shapes = [[5 + i] * (200 if i == 7 else 10) for i in range(20)], set()
    attend = shared_prompts.attention_with_mass
    monkeypatch.setattr(
        shared_prompts, "attention_with_mass", lambda q, k, *rest: shapes.add(k.shape[::2]) or attend(q, k, *rest)
    )
    generate(model, prompts, range(20), torch.zeros(20, 2), SamplingParams(max_tokens=2, min_tokens=2), tokenizer)
    assert shapes == {(2, 200), (18, 10), (20, 1)}  # two bands, and each row's own token
