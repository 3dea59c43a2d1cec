"""PPO's update on samples whose log-probabilities and values are given: every number that it trains on, by hand."""

import math
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from transformers import AutoModelForCausalLM

from raft.algorithms.loop.config import SamplingConfig
from raft.algorithms.loop.progress import Progress
from raft.algorithms.ppo import Ppo
from raft.algorithms.ppo_config import IterationConfig, PpoConfig, PpoRunConfig
from raft.core.config import LoraConfig, ModelConfig, TrainingConfig
from raft.core.errors import UserError
from raft.data.tokens.batching import collate
from raft.data.tokens.token_rows import TokenRow
from raft.models.critic import Critic
from raft.models.forward import SampledFrom
from raft.rollout.prompts import Prompt
from raft.rollout.samples import Sample

EOS = 2


def sample(number: int, prompt: Sequence[int], response: Sequence[int], reward: float | None) -> Sample:
    finish_reason = "eos" if response[-1] == EOS else "length"
    tokens, asked = list(response), Prompt(f"p{number}", ({"role": "user", "content": "?"},), list(prompt), {})
    return Sample(number, number, asked, "", tokens, finish_reason, reward=reward)


class FakeRun:
    """Gives ``update`` what it reads, and keeps what it trains on.

    Args:
        read: for ``old``, ``reference`` and ``values``, the numbers of each response's tokens.
    """

    def __init__(self, config: PpoRunConfig, read: dict[str, list[list[float]]]) -> None:
        self.config, self.read, self.progress = config, read, Progress(iteration=1)
        self.source, self.said = SampledFrom(1.0), list[str]()
        self.critic = Critic(None, is_reward_model=True)
        self.engines = {"critic": SimpleNamespace(module=self.critic)}
        self.directory = SimpleNamespace(path=Path("nowhere"))
        self.rows, self.selected = list[TokenRow](), list[int]()

    def logprobs(self, rows: Sequence[TokenRow], name: str, **options: Any) -> list[list[float]]:
        return [[0.0] * row.loss_mask.index(True) + numbers for row, numbers in zip(rows, self.read[name], strict=True)]

    def keep(self, samples: Sequence[Sample], indices: Sequence[int]) -> None:
        self.selected = list(indices)

    def say(self, text: str) -> None:
        self.said.append(text)

    def train(self, rows: Sequence[TokenRow], loss_fn: Any, **options: Any) -> dict[str, Any]:
        self.rows = list(rows)
        return {}

    def trained_on(self, name: str) -> list[list[float]]:
        """A value of each response's tokens, as the losses get it: without prompts and padding."""
        found = []
        for row in self.rows:
            batch = collate([row], pad_token_id=0)
            found.append(batch.at_targets(name)[0].tolist())
        return found


def update(
    samples: Sequence[Sample],
    read: dict[str, list[list[float]]],
    *,
    kl_coefficient: float = 0.1,
    missing_eos_penalty: float = 0.0,
    **settings: Any,
) -> tuple[FakeRun, dict[str, Any]]:
    config = PpoRunConfig(
        raft=IterationConfig(kl_coefficient=kl_coefficient, missing_eos_penalty=missing_eos_penalty),
        ppo=PpoConfig(**{"scale_rewards": False, "gae_lambda": 1.0, **settings}),
    )
    run: Any = FakeRun(config, read)
    return run, Ppo(config).update(run, samples)


# Two responses of 3 and 1 tokens after prompts of 1 and 3. Log-ratios 1, -2, 0 and 3; beta 0.1; scores 2 and -1.
#   rewards      -0.1, 0.2, 0 + 2         -0.3 - 1
#   returns      2.1, 2.2, 2              -1.3            (gamma = lambda = 1: sums of the rewards to come)
#   values       1, 1, 1                  0.7
#   advantages   1.1, 1.2, 1              -2              mean 0.325, population variance 5.0525 / 3 ... see below
SAMPLES = [sample(0, [5], [7, 8, EOS], 2.0), sample(1, [5, 6, 7], [9], -1.0)]
READ = {"old": [[-1.0, -3.0, -1.0], [-1.0]], "reference": [[-2.0, -1.0, -1.0], [-4.0]], "values": [[1.0] * 3, [0.7]]}


def test_the_score_is_at_the_last_real_token_and_the_kl_penalty_at_each() -> None:
    """Not at the first padding (TRL issue 3750), whatever the lengths of prompts and responses."""
    run, metrics = update(SAMPLES, READ)
    assert run.trained_on("returns")[0] == pytest.approx([2.1, 2.2, 2.0])
    assert run.trained_on("returns")[1] == pytest.approx([-1.3])
    assert run.trained_on("old_values") == [[1.0, 1.0, 1.0], [pytest.approx(0.7)]]
    assert run.trained_on("weights") == [[1.0, 1.0, 1.0], [1.0]]
    assert [s.scores["log_ratio"] for s in SAMPLES] == [-1.0, 3.0]
    assert metrics["ppo/reward_mean"] == pytest.approx(0.5)
    assert metrics["ppo/reward_with_kl_mean"] == pytest.approx(0.5 - 0.1 * 1.0)


def test_advantages_are_whitened_over_all_responses_with_the_population_variance() -> None:
    """Not per micro-batch or rank: the single token of the second response is among the four."""
    run, _ = update(SAMPLES, READ)
    plain = [1.1, 1.2, 1.0, -2.0]
    mean = sum(plain) / 4
    std = math.sqrt(sum((a - mean) ** 2 for a in plain) / 4)
    found = [a for row in run.trained_on("advantages") for a in row]
    assert found == pytest.approx([(a - mean) / std for a in plain], abs=1e-6)
    assert run.selected == [0]


def test_discarded_samples_are_not_trained_on() -> None:
    discarded = sample(1, [5], [7], None)
    later = sample(2, [5, 6, 7], [9], -1.0)
    run, _ = update([SAMPLES[0], discarded, later], READ)
    assert [len(row.tokens) for row in run.rows] == [4, 4]
    assert run.selected == [0]
    run, _ = update([discarded], READ)
    assert run.rows == []


def test_rewards_are_scaled_by_those_of_the_first_iteration() -> None:
    """Mean 0.5 and std 1.5 stay for the run; a reward model that became the critic gives values in the same units."""
    run, _ = update(SAMPLES, READ, kl_coefficient=0.0, scale_rewards=True)
    assert run.trained_on("returns") == [pytest.approx([1.0] * 3), pytest.approx([-1.0])]
    assert (run.critic.mean, run.critic.std) == (0.5, 1.5)
    later: Any = [sample(0, [5], [7, 8, EOS], 5.0), sample(1, [5, 6, 7], [9], 3.5)]
    Ppo(run.config).update(run, later)  # type: ignore[arg-type]
    assert run.trained_on("returns") == [pytest.approx([3.0] * 3), pytest.approx([2.0])]
    head = Critic(None, is_reward_model=False)
    head.use_scale(0.5, 1.5)
    assert (head.mean, head.std) == (0.0, 1.0)


def test_options_of_the_reward() -> None:
    """A response that is cut off costs the penalty, after clipping; whitening only divides."""
    run, _ = update(SAMPLES, READ, kl_coefficient=0.0, reward_clip=0.5, missing_eos_penalty=1.0)
    assert [row[-1] for row in run.trained_on("returns")] == pytest.approx([0.5, -1.5])
    run, _ = update(SAMPLES, READ, kl_coefficient=0.0, whiten_token_rewards=True)
    # Rewards per token 0, 0, 2, -1: mean 1/4, variance 19/16.
    std = math.sqrt(19 / 16)
    assert run.trained_on("returns")[1] == pytest.approx([-1 / std], abs=1e-6)


def test_the_kl_coefficient_follows_its_target() -> None:
    """Mean KL 1 nat per response: half the target, so 2 of 10 responses of the horizon lower beta by 4%."""
    run, metrics = update(SAMPLES, READ, kl_target=2.0, kl_horizon=10)
    assert metrics["kl/coefficient"] == 0.1
    assert run.progress.memory["kl_coefficient"] == pytest.approx(0.1 * (1 - 0.2 * 2 / 10))
    assert Ppo(run.config).update(run, SAMPLES)["kl/coefficient"] == pytest.approx(0.096)  # type: ignore[arg-type]


def test_a_kl_limit_warns_or_stops_before_the_update() -> None:
    run, _ = update(SAMPLES, READ, kl_limit=0.5)
    assert run.said == ["warning: iteration 1: KL to the reference policy is 1.0 nats per response (--kl_limit 0.5)"]
    with pytest.raises(UserError, match=r"--kl_limit: iteration 1: KL .* is 1.0 nats per response, expected at most 0"):
        update(SAMPLES, READ, kl_limit=0.5, on_kl_limit="stop")


# ---------------------------------------------------------------- losses


def test_training_takes_the_sampling_temperature(tiny_model: str) -> None:
    """Log-probabilities by hand at temperature 0.7: the policy that trains finds the same, so all ratios are 1."""
    config = PpoRunConfig(sampling=SamplingConfig(temperature=0.7))
    run: Any = SimpleNamespace(source=SampledFrom(0.7))
    model: Any = AutoModelForCausalLM.from_pretrained(tiny_model)
    tokens = [5, 9, 40, 41, 42]
    logits = model(input_ids=torch.tensor([tokens])).logits[0]
    old = (logits / 0.7).log_softmax(-1)[range(4), tokens[1:]].tolist()
    values = {"old_logprobs": [0.0, *old], "advantages": [1.0] * 5, "weights": [0.0, 0.0, 1.0, 1.0, 1.0]}
    row = TokenRow(tokens, [False, False, True, True, True], values=values)
    found = Ppo(config).policy_loss(run)(model, collate([row], 0))
    assert found.sums["ratio"].item() == pytest.approx(3, abs=1e-5)
    assert found.maxima["ratio_max"].item() == pytest.approx(1, abs=1e-5)
    assert found.loss.item() == pytest.approx(-3, abs=1e-5)


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({"sampling": SamplingConfig(top_p=0.7)}, "--top_p: got 0.7, expected 1 with raft ppo"),
        ({"sampling": SamplingConfig(top_k=50)}, "--top_k: got 50, expected 0 with raft ppo"),
        ({"lora": LoraConfig(use_lora=True, lora_dropout=0.1)}, "--lora_dropout: got 0.1, expected 0"),
    ],
)
def test_settings_that_change_the_ratios_are_refused(config: dict[str, Any], message: str) -> None:
    with pytest.raises(UserError, match=message):
        Ppo(PpoRunConfig(**config))


def test_steps_of_the_whole_run() -> None:
    """7 prompts with 2 responses each in minibatches of 4, 3 epochs, 5 iterations."""
    training = TrainingConfig(num_train_epochs=3, per_device_train_batch_size=4)
    config = PpoRunConfig(
        raft=IterationConfig(raft_batch_size=7, num_samples_per_prompt=2), model=ModelConfig(dtype="fp32")
    )
    assert Ppo(config).num_steps(training, num_iterations=5) == 4 * 3 * 5
