"""Models with recurrent state, sampled and trained in batches, against one text at a time without a cache."""

import pytest
import torch

from raft.core.config import ModelConfig
from raft.data.tokens.batching import collate
from raft.data.tokens.token_rows import TokenRow
from raft.models.auto import load_causal_lm
from raft.models.forward import target_logits
from raft.models.kv_cache import measured_cache_bytes
from raft.models.tokenizer import load_tokenizer
from raft.rollout.decoding import decoders
from raft.rollout.decoding import native_backend as sampler
from raft.rollout.generation import SamplingParams
from tests import families

PROMPTS, ROWS, LIMITS = [[5, 6, 7], [*range(10, 40)], [9, 8, 7, 6], [30, 31, 32]], [0, 1, 1, 2, 3], [6, 1, 2, 4, 6]


def load(family, folder):
    families.build(family, folder)
    model = load_causal_lm(ModelConfig(str(folder))).eval().requires_grad_(False)
    for name, parameter in model.named_parameters():  # so that context matters, and padding leaves a trace
        parameter.mul_(3 if parameter.dim() > 1 else 1).add_(0.5 * name.endswith("conv1d.bias"))
    return model, load_tokenizer(ModelConfig(str(folder)))


def last_logits(model, ids):
    return model(input_ids=torch.tensor([ids]), use_cache=False).logits[0, -1]


@pytest.mark.parametrize("family", ["LFM2", "Qwen3.5", "Qwen3-Next", "Granite 4", "Nemotron-H", "Mamba"])
def test_batches_equal_single_texts(family, tmp_path, monkeypatch):
    model, tokenizer = load(family, tmp_path)
    assert decoders.decoder_kind(model) is decoders.JoinedDecoder
    greedy = SamplingParams(temperature=0.0, max_tokens=6)
    results = []
    for kind in (decoders.JoinedDecoder, decoders.GroupedDecoder, decoders.UncachedDecoder):
        monkeypatch.setattr(sampler, "decoder_kind", lambda model, kind=kind: kind)
        results.append(sampler.generate(model, PROMPTS, ROWS, torch.zeros(5, 6), greedy, tokenizer, limits=LIMITS))
    assert results[0] == results[1] == results[2]
    texts = [(PROMPTS[row], response.tokens) for row, response in zip(ROWS, results[0], strict=True)]
    expected = torch.stack([last_logits(model, p + r[:i]) for p, r in texts for i in range(len(r))])
    logits, labels = target_logits(
        model, collate([TokenRow(p + r, [False] * len(p) + [True] * len(r)) for p, r in texts], 0)
    )
    assert torch.equal(expected.argmax(1), labels[labels >= 0])
    torch.testing.assert_close(logits[labels >= 0], expected, atol=1e-4, rtol=1e-4)


def test_a_cache_that_gives_other_logits_is_not_used(tmp_path, monkeypatch, capsys):
    model, _ = load("LFM2", tmp_path)
    monkeypatch.setattr(decoders, "cache_argument", lambda model, cache: {})
    assert decoders.decoder_kind(model) is decoders.UncachedDecoder
    assert "without a cache" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("family", "numbers"), [("Gemma 4", 100 * 2 * 2 * (8 + 16)), ("LFM2", 100 * 2 * 2 * 8 + 32 * 3)]
)
def test_the_size_of_a_cache(family, numbers, tmp_path):
    assert measured_cache_bytes(load(family, tmp_path)[0], 100) == 4 * numbers


def test_no_token_beyond_the_tokenizer_is_sampled(tmp_path):
    model, tokenizer = load("Llama", tmp_path)
    model.resize_token_embeddings(4 * len(tokenizer), mean_resizing=False)
    found = sampler.generate(
        model, PROMPTS, ROWS, torch.rand(5, 6), SamplingParams(temperature=1.0, max_tokens=6), tokenizer
    )
    assert max(token for response in found for token in response.tokens) < len(tokenizer)
