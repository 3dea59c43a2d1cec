"""The loss in chunks equals the plain one, for any output head."""

from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from transformers import GraniteConfig, GraniteForCausalLM
from transformers.masking_utils import ALL_MASK_ATTENTION_FUNCTIONS
from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS

from raft.algorithms.clipped_loss import clipped_loss
from raft.core.config import LoraConfig, ModelConfig
from raft.data.tokens.batching import Batch, collate, collate_packed
from raft.data.tokens.token_rows import TokenRow
from raft.engine import losses
from raft.engine.build import text_batching
from raft.models.auto import load_causal_lm
from raft.models.forward import SampledFrom
from raft.models.lora import attach

ROWS = [TokenRow([5, 60, 61, 62, 200, 7], [False, False, True, True, True, True]), TokenRow([9, 8, 7], 3 * [True])]


def granite(_: str) -> Any:
    """A model that divides its logits after the head."""
    sizes: dict[str, Any] = {"vocab_size": 300, "hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1}
    return GraniteForCausalLM(GraniteConfig(**sizes, num_attention_heads=2, num_key_value_heads=2, logits_scaling=4.0))


def plain(name: str) -> Any:
    return load_causal_lm(ModelConfig(model_name_or_path=name))


def adapted(name: str) -> Any:
    return attach(plain(name), LoraConfig(use_lora=True, lora_r=4), task="CAUSAL_LM")


def loss_and_gradient(model: Any, batch: Batch) -> tuple[torch.Tensor, torch.Tensor]:
    model.train().zero_grad()
    loss = losses.next_token_loss(model, batch).loss
    loss.backward()
    return loss.detach(), torch.cat([p.grad.flatten() for p in model.parameters() if p.grad is not None])


@pytest.mark.parametrize("make", [plain, adapted, granite])
@pytest.mark.parametrize("batch", [collate(ROWS, 0), collate_packed(ROWS)], ids=["padded", "packed"])
def test_chunks_change_nothing(tiny_model: str, make: Any, batch: Batch, monkeypatch: pytest.MonkeyPatch) -> None:
    torch.manual_seed(0)
    model = make(tiny_model)
    expected = loss_and_gradient(model, batch)
    sizes: list[int] = []
    model.get_output_embeddings().register_forward_hook(lambda _, inputs, logits: sizes.append(logits[..., 0].numel()))
    monkeypatch.setattr(losses, "MAX_LOGITS", 3 * model.config.vocab_size)
    for _ in range(2):
        found = loss_and_gradient(model, batch)
        torch.testing.assert_close(found, expected, atol=1e-5, rtol=1e-5)
    if make is granite:
        assert model.get_output_embeddings().raft_gives_logits is False
    else:
        assert max(sizes) <= 3


@pytest.mark.parametrize("make", [adapted, granite])
@pytest.mark.parametrize("packs", [False, True])
def test_the_clipped_loss_in_chunks_keeps_no_logits_in_fp32(
    tiny_model: str, make: Any, packs: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    torch.manual_seed(0)
    model = make(tiny_model).train()
    values = {"old_logprobs": -6.0, "advantages": 1.0, "weights": 0.5}
    rows = [
        replace(
            row,
            values={name: [value] * len(row.tokens) for name, value in values.items()}
            | {"response_position": [*range(len(row.tokens))]},
        )
        for row in ROWS
    ]
    batch = collate_packed(rows) if packs else collate(rows, 0)
    loss_fn = clipped_loss(SampledFrom(0.7, (2,), 3), clip_low=0.2, clip_high=0.2, entropy_coefficient=0.1)

    def step() -> tuple[int, torch.Tensor, torch.Tensor]:
        model.zero_grad()
        saved: list[torch.Tensor] = []
        with torch.autograd.graph.saved_tensors_hooks(lambda one: saved.append(one) or one, lambda one: one):
            loss = loss_fn(model, batch).loss
        loss.backward()
        logits = [one for one in saved if one.shape[-1:] == (model.config.vocab_size,) and one.shape[-2] != 32]
        gradient = torch.cat([p.grad.flatten() for p in model.parameters() if p.grad is not None])
        return len({one.untyped_storage().data_ptr() for one in logits}), loss.detach(), gradient

    num_whole, *expected = step()
    monkeypatch.setattr(losses, "MAX_LOGITS", 3 * model.config.vocab_size)
    num_in_chunks, *found = step()
    torch.testing.assert_close(found, expected, atol=1e-5, rtol=1e-5)
    assert num_in_chunks == (make is granite) < num_whole  # Granite's own logits, in the dtype of the model


def test_batches_are_packed_with_flash_attention(tiny_model: str) -> None:
    """Stands in for its kernels: sdpa, and the mask that transformers builds from restarting positions."""
    model = plain(tiny_model).eval()
    ALL_ATTENTION_FUNCTIONS.register("stand_in_for_flash", ALL_ATTENTION_FUNCTIONS["sdpa"])
    ALL_MASK_ATTENTION_FUNCTIONS.register("stand_in_for_flash", ALL_MASK_ATTENTION_FUNCTIONS["sdpa"])
    engine: Any = SimpleNamespace(module=model, generating=lambda by_layer: nullcontext(model))
    tokenizer = SimpleNamespace(pad_token_id=0)
    model.config._attn_implementation = "eager"
    padded = text_batching([engine], tokenizer)
    model.config._attn_implementation = "stand_in_for_flash"
    packed = text_batching([engine], tokenizer)
    batches = [batching.collate(ROWS) for batching in (padded, packed)]
    assert [batch.input_ids.shape for batch in batches] == [(2, 6), (1, 9)]
    expected, found = (losses.next_token_loss(model, batch).loss for batch in batches)
    torch.testing.assert_close(found, expected)
