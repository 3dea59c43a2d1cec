"""The critic: a reward model read at every position."""

from contextlib import nullcontext
from copy import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from raft.core.config import LoraConfig, ModelConfig
from raft.data.tokens.batching import collate, collate_packed, padded
from raft.data.tokens.token_rows import TokenRow
from raft.models.auto import load_causal_lm
from raft.models.critic import VALUES, Critic, critic_on_shared_base, load_critic
from raft.models.forward import logprobs_per_token, target_logits
from raft.models.loading import disable_dropout
from raft.models.lora import attach
from raft.models.scoring import ScoringModel
from raft.models.shared_base import SharedBase
from tests.adapters import build_adapter

ROWS = [
    TokenRow([5, 9, 40, 41, 42], [False, False, True, True, True]),
    TokenRow([7, 8, 9, 50, 51], [False, False, False, True, True]),
    TokenRow([7, 52], [False, True]),
]


def values_of(critic: Critic) -> list[list[float]]:
    with torch.no_grad():
        return logprobs_per_token(critic.eval(), ROWS, VALUES, batching=padded(0), batch_size=8, name="values")


def test_the_value_of_a_state_is_the_score_of_the_text_so_far(tiny_reward_model: str) -> None:
    """Before each response token; padded, or packed into one row."""
    critic = load_critic(ModelConfig(model_name_or_path=tiny_reward_model, dtype="fp32"), LoraConfig())
    scorer = ScoringModel(critic.model)
    found = values_of(critic)
    packed = target_logits(critic, collate_packed(ROWS))[0].flatten().tolist()
    for row, values in zip(ROWS, found, strict=True):
        start = row.loss_mask.index(True)
        assert values[:start] == [0.0] * start
        for t in range(start, len(row.tokens)):
            seen = torch.tensor([row.tokens[:t]])
            assert values[t] == pytest.approx(scorer(seen, torch.ones_like(seen)).item(), abs=1e-5)
    assert packed == pytest.approx([v for row in found for v in row if v], abs=1e-5)


def shared_base(model: str) -> SharedBase:
    policy = attach(load_causal_lm(ModelConfig(model_name_or_path=model)), LoraConfig(use_lora=True), task="CAUSAL_LM")
    for name, parameter in policy.named_parameters():
        if "lora_B" in name:
            nn.init.normal_(parameter.data, std=0.2)  # a policy that has moved
    return SharedBase(policy, lambda: nullcontext(policy), model, "fp32")


def test_beside_the_policys_adapter_it_has_the_values_and_gradients_that_it_has_alone(
    tiny_model: str, tmp_path: Path
) -> None:
    lora = LoraConfig(use_lora=True)
    adapter = build_adapter(tiny_model, tmp_path / "reward", reward=True, seed=5)
    shared = shared_base(tiny_model)
    ids = torch.tensor([[5, 9, 40]])
    before = shared.policy(input_ids=ids).logits
    alone = load_critic(ModelConfig(model_name_or_path=adapter, dtype="fp32"), lora)
    beside = critic_on_shared_base(shared, adapter, lora)
    expected = values_of(alone)
    assert max(max(row) for row in expected) > 0.1
    for row, values in zip(expected, values_of(beside), strict=True):
        assert values == pytest.approx(row, abs=1e-5)
    gradients = []
    for critic in (alone, beside):
        with critic.context():
            target_logits(critic, collate(ROWS, 0))[0].square().sum().backward()
            trained = [p for p in critic.parameters() if p.requires_grad]
        gradients.append(sorted(float(p.grad.norm()) for p in trained if p.grad is not None))
    assert gradients[0] == pytest.approx(gradients[1], rel=1e-4)
    assert len(gradients[0]) == 2 * 14 + 1  # two matrices for each of 7 linear layers in 2 blocks, and the head
    # The policy is as it was, and only its own adapter is trained.
    assert torch.equal(shared.policy(input_ids=ids).logits, before)
    assert all(".default." in name for name, p in shared.policy.named_parameters() if p.requires_grad)


def test_a_new_critic_gives_no_values_of_its_own_however_large_the_hidden_states(tiny_model: str) -> None:
    """GPT-2's last hidden state has a norm in the hundreds, which a random head turns into noise above the rewards."""
    source, lora = ModelConfig(model_name_or_path=tiny_model, dtype="fp32"), LoraConfig(use_lora=True)
    alone = [load_critic(source, LoraConfig()), load_critic(source, lora)]
    for critic in (*alone, critic_on_shared_base(shared_base(tiny_model), None, lora)):
        assert not critic.is_reward_model
        with critic.context():
            values = target_logits(critic, collate(ROWS, 0))[0]
            (values - 1).square().sum().backward()
            assert not values.any()
            assert any(weight.grad.any() for weight in critic.parameters() if weight.grad is not None)


def test_dropout_is_off_in_train_mode(tiny_model: str) -> None:
    config = ModelConfig(model_name_or_path=tiny_model)
    model: Any = load_causal_lm(config)
    for module in model.modules():
        if hasattr(module, "attention_dropout"):
            module.attention_dropout = 0.5
    lora = replace(LoraConfig(use_lora=True), lora_dropout=0.5)
    model = attach(model, lora, task="CAUSAL_LM").train()
    ids = torch.tensor([[5, 9, 40, 7, 8, 3]])
    assert not torch.equal(model(input_ids=ids).logits, model(input_ids=ids).logits)
    disable_dropout(model)
    assert torch.equal(model(input_ids=ids).logits, model(input_ids=ids).logits)
