"""Responses that are equal so far are decoded in one row, and are those of transformers' own forward pass."""

from types import SimpleNamespace

import pytest
import torch
from torch.nn.utils.rnn import pad_sequence
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

from raft.rollout.decoding import native_backend as sampler
from raft.rollout.decoding.shared_prompts import BranchingDecoder
from raft.rollout.generation import SamplingParams

PROMPTS = [[5, 6, 7, 8, 9, 10, 11], [5, 6, 20], [30], [40, 41, 42, 43]]
LENGTH = 12
SIZES = {"hidden_size": 32, "intermediate_size": 48, "num_attention_heads": 4, "num_key_value_heads": 2}


def uniforms_that_part(num_rows, seed):
    """Give all responses the same numbers, but from a random step on each takes one of three other sequences."""
    torch.manual_seed(seed)
    is_own = torch.arange(LENGTH) >= torch.randint(LENGTH, (num_rows, 1))
    return torch.where(is_own, torch.rand(3, LENGTH)[torch.randint(3, (num_rows,))], torch.rand(LENGTH))


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("cache", ["shared prompts", "copied prompts", "sliding window"])
def test_each_different_beginning_is_decoded_once(tiny_model, cache, seed, monkeypatch):
    tokenizer = AutoTokenizer.from_pretrained(tiny_model)
    window = 4 if cache == "sliding window" else None
    config = AutoConfig.for_model(
        "mistral", vocab_size=len(tokenizer), num_hidden_layers=2, sliding_window=window, initializer_range=0.3, **SIZES
    )
    uniforms = uniforms_that_part(24, seed)
    model = AutoModelForCausalLM.from_config(config).eval()
    if cache == "copied prompts":
        monkeypatch.setattr(sampler, "can_share_prompts", lambda *_: False)
    rows, limits = (torch.randperm(24) % 4).tolist(), torch.randint(1, LENGTH + 1, (24,)).tolist()

    def sample():
        return sampler.generate(
            model, PROMPTS, rows, uniforms, SamplingParams(max_tokens=LENGTH), tokenizer, limits=limits
        )

    found, shapes = sample(), []  # the first call also probes the model
    assert sampler.can_share_prompts(model) == (cache == "shared prompts")
    texts = [torch.tensor(PROMPTS[row] + response.tokens) for row, response in zip(rows, found, strict=True)]
    with torch.no_grad():
        plain = model(pad_sequence(texts, batch_first=True)).logits  # padded on the right: no mask needed
    for row, response, numbers, from_text in zip(rows, found, uniforms, plain, strict=True):
        logits = from_text[len(PROMPTS[row]) - 1 :][: len(response.tokens)]
        expected = (logits.softmax(-1).cumsum(-1) <= numbers[: len(logits), None]).sum(-1)
        assert response.tokens == expected.tolist()

    model.get_input_embeddings().register_forward_pre_hook(lambda module, inputs: shapes.append(inputs[0].shape))
    assert sample() == found
    fed = [(row, *one.tokens[:end]) for row, one in zip(rows, found, strict=True) for end in range(1, len(one.tokens))]
    sizes = [num_rows for num_rows, width in shapes if width == 1]
    assert sum(sizes) == len({*fed}) < 0.8 * len(fed)
    assert sizes[0] < max(sizes) > sizes[-1]


def test_a_branch_takes_the_row_of_an_ended_response_and_the_others_stay():
    moves = []
    inner = SimpleNamespace(keep=lambda rows: moves.append(rows.tolist()), step=lambda tokens: tokens[:, None])
    decoder = BranchingDecoder(inner, torch.tensor([0, 1, 2, 2]))
    assert decoder.step(torch.tensor([5, 6, 7, 7])).tolist() == [[5], [6], [7], [7]]
    decoder.keep(torch.tensor([1, 2, 3]))
    assert decoder.step(torch.tensor([1, 2, 3])).tolist() == [[1], [2], [3]]
    decoder.step(torch.tensor([4, 4, 4]))
    assert moves == [[0, 1, 2], [2, 1, 2]]
