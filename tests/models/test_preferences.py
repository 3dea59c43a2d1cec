"""Log-probabilities of preference pairs: those of each response alone, however pairs are batched."""

from collections.abc import Sequence
from typing import Any

import pytest
import torch
from transformers import (
    AutoModelForCausalLM,
    BloomConfig,
    GPT2Config,
    GPTNeoConfig,
    LlamaConfig,
    MistralConfig,
    OPTConfig,
    Qwen2Config,
)

from raft.core.config import LoraConfig, PreferenceLossConfig
from raft.data.tokens.batching import PACKED, Batch, batching_for_pairs, padded
from raft.data.tokens.token_rows import PreferencePair
from raft.engine.losses import pair_logprobs, preference_loss
from raft.functional.preference_loss import LOSSES, REFERENCE_FREE
from raft.models.loading import disable_dropout
from raft.models.lora import attach
from raft.models.packed_attention import supports_packed_attention
from tests.data.test_preferences import pair_of

SMALL = {"vocab_size": 100, "hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 4}
LLAMA_LIKE = {**SMALL, "intermediate_size": 48, "num_key_value_heads": 2, "initializer_range": 0.2}
QWEN2 = Qwen2Config(**LLAMA_LIKE)
GPT2 = GPT2Config(vocab_size=100, n_embd=32, n_layer=2, n_head=4, initializer_range=0.2, resid_pdrop=0.0)
GPT_NEO = GPTNeoConfig(
    vocab_size=100, hidden_size=32, num_layers=2, num_heads=4, initializer_range=0.2, window_size=8,
    attention_types=[[["global", "local"], 1]],
)  # fmt: skip
PAIRS = [
    pair_of([5, 60, 61, 9, 11, 12, 13], [4, 5, 2], [4, 7, 8, 9, 2], reference_logprobs=(-14.0, -20.0)),
    pair_of([5, 9, 11], [21, 2], [22, 23, 2], reference_logprobs=(-9.0, -13.5)),
    pair_of([5, 9, 11, 14, 15], [30, 31, 32, 33, 2], [2], reference_logprobs=(-21.0, -5.0)),
]


def batch_of(pairs: Sequence[PreferencePair], *, sharing: bool = False) -> Batch:
    return batching_for_pairs(PACKED if sharing else padded(0)).collate(pairs)


def build(config: Any, attention: str | None = "sdpa") -> Any:
    torch.manual_seed(0)
    return AutoModelForCausalLM.from_config(config, attn_implementation=attention).eval()


@torch.no_grad()
def alone(model: Any, pair: PreferencePair) -> list[float]:
    """Log-probabilities of both responses by transformers' own forward pass, without padding."""
    found = []
    for row in (pair.chosen, pair.rejected):
        logprobs = model(input_ids=torch.tensor([row.tokens])).logits[0, :-1].float().log_softmax(-1)
        found.append(sum(logprobs[i - 1, row.tokens[i]].item() for i in range(pair.prompt_length, len(row.tokens))))
    return found


@pytest.mark.parametrize("sharing", [False, True])
@torch.no_grad()
def test_logprobs_are_those_of_each_response_alone(sharing: bool) -> None:
    model = build(LlamaConfig(**LLAMA_LIKE))
    batch = batch_of(PAIRS, sharing=sharing)
    assert batch.input_ids.shape == ((1, 39) if sharing else (6, 12))
    found = pair_logprobs(model, batch)
    expected = torch.tensor([alone(model, pair) for pair in PAIRS])
    torch.testing.assert_close(torch.stack([found.chosen, found.rejected], 1), expected, rtol=1e-5, atol=1e-4)
    assert (found.num_chosen_tokens.tolist(), found.num_rejected_tokens.tolist()) == ([3, 2, 5], [5, 3, 1])


def loss_and_gradients(model: Any, pairs: Sequence[PreferencePair], loss_type: Any, *, sharing: bool) -> Any:
    batch = batch_of(pairs, sharing=sharing)
    assert (batch.tree is not None) == sharing
    found = preference_loss(PreferenceLossConfig(loss_type, beta=0.3, sft_coef=0.5))(model, batch)
    trained = {name: p for name, p in model.named_parameters() if p.requires_grad}
    return found, dict(zip(trained, torch.autograd.grad(found.loss, list(trained.values())), strict=True))


@pytest.mark.parametrize(
    ("config", "lora"),
    [(LlamaConfig(**LLAMA_LIKE), False), (LlamaConfig(**LLAMA_LIKE), True), (GPT2, False), (QWEN2, False)],
    ids=["llama", "llama-lora", "gpt2", "qwen2"],
)
def test_a_shared_prompt_changes_neither_loss_nor_gradient(config: Any, lora: bool) -> None:
    model = build(config)
    assert supports_packed_attention(model)
    if lora:
        model = attach(model, LoraConfig(use_lora=True), task="CAUSAL_LM").eval()
    separate, expected = loss_and_gradients(model, PAIRS, "sigmoid", sharing=False)
    shared, gradients = loss_and_gradients(model, PAIRS, "sigmoid", sharing=True)
    torch.testing.assert_close(shared.loss, separate.loss, rtol=1e-5, atol=1e-5)
    for name, value in separate.sums.items():
        torch.testing.assert_close(shared.sums[name], value, rtol=1e-4, atol=1e-4, msg=name)
    assert max(value.abs().max() for value in expected.values()) > 1e-2
    for name, value in expected.items():
        torch.testing.assert_close(gradients[name], value, rtol=1e-4, atol=1e-4, msg=name)


@pytest.mark.parametrize("loss_type", LOSSES)
def test_losses_of_a_batch_are_the_sum_over_its_pairs(loss_type: Any) -> None:
    model = build(LlamaConfig(**LLAMA_LIKE))
    whole, gradients = loss_and_gradients(model, PAIRS, loss_type, sharing=False)
    parts = [loss_and_gradients(model, [pair], loss_type, sharing=False) for pair in PAIRS]
    torch.testing.assert_close(whole.loss, sum(part.loss for part, _ in parts), rtol=1e-5, atol=1e-5)
    for name, value in gradients.items():
        torch.testing.assert_close(value, sum(other[name] for _, other in parts), rtol=1e-4, atol=1e-4, msg=name)
    assert (loss_type in REFERENCE_FREE) == (loss_type in ("simpo", "orpo"))


@pytest.mark.parametrize(
    "config",
    [
        MistralConfig(**LLAMA_LIKE, sliding_window=4),
        GPT_NEO,
        BloomConfig(**SMALL, n_head=4, n_layer=2),  # counts positions itself
    ],
    ids=lambda config: config.model_type,
)
def test_models_that_do_not_support_shared_prompts(config: Any) -> None:
    assert not supports_packed_attention(build(config, None))


@pytest.mark.parametrize(
    "config",
    [
        GPT2Config(vocab_size=100, n_embd=32, n_layer=2, n_head=4, initializer_range=0.2),
        OPTConfig(**SMALL, ffn_dim=48, word_embed_proj_dim=32, init_std=0.2, dropout=0.3, attention_dropout=0.3),
        LlamaConfig(**LLAMA_LIKE, attention_dropout=0.3),
    ],
    ids=lambda config: config.model_type,
)
@torch.no_grad()
def test_without_dropout_training_computes_the_logprobs_of_evaluation(config: Any) -> None:
    model, batch = build(config), batch_of(PAIRS)
    expected = pair_logprobs(model, batch).chosen
    assert not torch.allclose(pair_logprobs(model.train(), batch).chosen, expected, atol=1e-2)
    disable_dropout(model)
    torch.testing.assert_close(pair_logprobs(model, batch).chosen, expected, rtol=1e-5, atol=1e-4)


def test_the_dropout_of_lora_stays_on() -> None:
    settings = LoraConfig(use_lora=True, lora_dropout=0.3)
    model = attach(build(LlamaConfig(**LLAMA_LIKE)), settings, task="CAUSAL_LM")
    disable_dropout(model, keep_lora=True)
    assert {module.p for module in model.modules() if isinstance(module, torch.nn.Dropout)} == {0.3}


def test_out_of_memory_is_not_taken_for_a_missing_feature(monkeypatch: pytest.MonkeyPatch) -> None:
    model = build(LlamaConfig(**LLAMA_LIKE))

    def full(*arguments: Any, **options: Any) -> None:
        raise torch.OutOfMemoryError("CUDA out of memory")

    monkeypatch.setattr(type(model), "forward", full)
    with pytest.raises(torch.OutOfMemoryError):
        supports_packed_attention(model)
