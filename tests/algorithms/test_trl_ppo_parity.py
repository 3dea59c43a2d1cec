"""Advantages, returns and losses of PPO equal those of TRL's PPOTrainer, which was in TRL until 1.12."""

import copy
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification, AutoTokenizer

from raft.algorithms.loop.config import SamplingConfig
from raft.algorithms.ppo import Ppo
from raft.algorithms.ppo_config import IterationConfig, PpoConfig, PpoRunConfig
from raft.data.tokens.batching import collate, padded
from raft.data.tokens.token_rows import TokenRow
from raft.models.critic import Critic
from raft.models.forward import SampledFrom, logprobs_per_token
from tests.algorithms.test_ppo import FakeRun, sample
from tests.conftest import build_model

ppo = pytest.importorskip("trl.experimental.ppo", reason="a TRL with PPOTrainer is not installed")

PROMPTS = [[5, 9], [7, 11, 13], [5, 9, 40, 41], [8]]
LENGTH, TEMPERATURE = 6, 0.7


class ModelRun(FakeRun):
    """Reads log-probabilities and values from models, by the name of the pass."""

    def __init__(self, config: PpoRunConfig, models: dict[str, Any]) -> None:
        super().__init__(config, {})
        self.source, self.models = SampledFrom(TEMPERATURE), models

    def logprobs(self, rows: Sequence[TokenRow], name: str, **options: Any) -> list[list[float]]:
        source = options.get("reader") or self.source
        return logprobs_per_token(self.models[name], rows, source, batching=padded(0), batch_size=4, name=name)


def trained_by_trl(directory: Path, models: dict[str, Any], tokenizer: Any, patch: pytest.MonkeyPatch) -> Any:
    """Train on one batch; gives local variables of the trainer before its step, and its losses.

    Both models are changed after the batch is prepared, so that ratios are not 1 and values are not the old ones.
    """
    from datasets import Dataset

    settings = ppo.PPOConfig(
        output_dir=str(directory), per_device_train_batch_size=len(PROMPTS), gradient_accumulation_steps=1,
        total_episodes=len(PROMPTS), num_ppo_epochs=1, response_length=LENGTH, temperature=TEMPERATURE,
        num_sample_generations=0, save_strategy="no", use_cpu=True, bf16=False, gradient_checkpointing=False,
        report_to="none",
    )  # fmt: skip
    prompts = Dataset.from_list([{"input_ids": prompt} for prompt in PROMPTS])
    trainer = ppo.PPOTrainer(
        settings, tokenizer, models["old"], models["reference"], models["reward"], prompts, models["values"],
        eval_dataset=prompts,
    )  # fmt: skip
    found: dict[str, Any] = {}

    def capture(count: int) -> Any:
        variables = sys._getframe(1).f_locals
        names = ("queries", "responses", "scores", "advantages", "returns")
        found.update({name: variables[name].clone() for name in names})
        generator = torch.Generator().manual_seed(0)
        with torch.no_grad():
            for parameter in trainer.model.parameters():
                parameter += 0.03 * torch.randn(parameter.shape, generator=generator)
        found["changed"] = copy.deepcopy((models["old"], models["values"]))
        return np.arange(count)

    patch.setattr(np.random, "permutation", capture)
    patch.setattr(trainer, "log", found.update)
    trainer.train()
    return found


@pytest.mark.filterwarnings("ignore")  # TRL's own
def test_a_batch_has_the_advantages_returns_and_losses_of_trl(
    tiny_model: str, tiny_reward_model: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """For responses of the maximum length: after shorter ones, TRL puts the score on the first padding (issue 3750)."""
    build_model(tmp_path / "reference", seed=3)
    build_model(tmp_path / "critic", classifier=True, seed=4)
    models: dict[str, Any] = {
        "old": AutoModelForCausalLM.from_pretrained(tiny_model),
        "reference": AutoModelForCausalLM.from_pretrained(tmp_path / "reference"),
        "reward": AutoModelForSequenceClassification.from_pretrained(tiny_reward_model),
        "values": AutoModelForSequenceClassification.from_pretrained(tmp_path / "critic"),
    }
    before = copy.deepcopy(models) | {"values": Critic(copy.deepcopy(models["values"]), is_reward_model=True)}
    tokenizer = AutoTokenizer.from_pretrained(tiny_model, padding_side="left")
    found = trained_by_trl(tmp_path / "trl", models, tokenizer, monkeypatch)
    assert (found["responses"] != tokenizer.pad_token_id).all()

    config = PpoRunConfig(
        raft=IterationConfig(kl_coefficient=0.05), ppo=PpoConfig(scale_rewards=False),
        sampling=SamplingConfig(temperature=TEMPERATURE),
    )  # fmt: skip
    run: Any = ModelRun(config, before)
    prompts = [[token for token in query if token] for query in found["queries"].tolist()]
    batch = zip(prompts, found["responses"].tolist(), found["scores"].tolist(), strict=True)
    Ppo(config).update(run, [sample(i, *row) for i, row in enumerate(batch)])
    # TRL whitens with the variance of a sample, not of the population.
    bessel = (found["responses"].numel() / (found["responses"].numel() - 1)) ** 0.5
    assert torch.tensor(run.trained_on("advantages")) / bessel == pytest.approx(found["advantages"], abs=1e-5)
    assert torch.tensor(run.trained_on("returns")) == pytest.approx(found["returns"], abs=1e-5)

    policy, values = found["changed"]
    rows = collate(run.rows, 0)
    policy_loss = Ppo(config).policy_loss(run)(policy, rows)
    value_loss = Ppo(config).value_loss(Critic(values, is_reward_model=True), rows)
    assert policy_loss.sums["clip_high"] > 0, "some tokens are clipped"
    assert policy_loss.loss.item() / rows.weight / bessel == pytest.approx(found["loss/policy_avg"], abs=1e-5)
    assert value_loss.loss.item() / rows.weight == pytest.approx(found["loss/value_avg"], abs=1e-5)
