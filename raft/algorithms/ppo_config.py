"""The flags of ``raft ppo``: those of ``raft align``, and what PPO and its critic add.

Start at :class:`PpoRunConfig`. Each ``Group`` is a section of ``--help``, and its docstring is the heading. The class
methods and class variables are hooks of the flag parser: see ``raft.core.settings.CommandConfig``. PPO shares RAFT's
loop, so flags such as ``--raft_batch_size`` keep their names.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, ClassVar, Literal

from raft.algorithms.loop.algorithm_config import PPO, Needs, RaftConfig
from raft.algorithms.loop.config import COMMON_FLAGS, AlignConfig, OnPolicyConfig, OnPolicyTrainingConfig
from raft.algorithms.loop.defaults import ON_POLICY, PPO_EOS_PENALTY, PPO_RATES
from raft.core.config import LoraConfig, require
from raft.core.default_rules import Default, derive, unconditional_defaults
from raft.core.flags import Group, argument
from raft.core.settings import with_derived

Scheduler = Literal[
    "linear", "cosine", "cosine_with_restarts", "polynomial", "constant", "constant_with_warmup", "inverse_sqrt"
]


class IterationConfig(RaftConfig):
    """Iterations"""

    num_raft_iteration: int = argument(
        6, "Iterations of sampling, scoring and training.", on_resume="next_iteration", ge=1
    )
    raft_batch_size: int = argument(64, "Prompts per iteration.", ge=1)
    collection_strategy: Literal["local"] = argument("local", "PPO trains on all responses.")
    num_samples_per_prompt: int | None = argument(1, "Responses sampled per prompt; all are trained on.", ge=1)
    kl_coefficient: float = argument(
        0.05, "Coefficient of the KL penalty per token, log(policy / reference). 0: no penalty.", ge=0
    )

    def check(self) -> None:
        fraction = self.top_reward_percentage
        require(fraction is None, f"--top_reward_percentage: got {fraction}, but PPO trains on all responses.")
        super().check()


class PpoConfig(Group):
    """PPO"""

    gamma: float = argument(1.0, "Discount per token.", ge=0, le=1)
    gae_lambda: float = argument(
        0.95, "Lambda of generalized advantage estimation; 1: returns minus values.", ge=0, le=1
    )
    clip_low: float = argument(0.2, "Clip the probability ratio at 1 - clip_low.", gt=0, le=1)
    clip_high: float = argument(0.2, "Clip the probability ratio at 1 + clip_high.", gt=0)
    dual_clip: float | None = argument(
        None, "Limit the loss of a token with negative advantage A to -dual_clip * A, such as 3; none: no limit.", gt=1
    )
    value_clip: float | None = argument(
        0.2, "Clip values to this distance from those before the update; none: no clipping.", gt=0
    )
    scale_rewards: bool = argument(
        True,
        "Subtract the mean of the first iteration's rewards and divide by their std. The reference policy generated "
        "those samples.",
    )
    reward_clip: float | None = argument(None, "Clip rewards to [-reward_clip, reward_clip]; none: no clipping.", gt=0)
    whiten_token_rewards: bool = argument(
        False, "Divide the rewards per token, KL penalty included, by their std in the iteration."
    )
    kl_target: float | None = argument(
        None, "Adapt kl_coefficient to this KL per response, in nats, such as 6; none: it stays fixed.", gt=0
    )
    kl_horizon: int = argument(10_000, "With kl_target: responses over which the coefficient adapts.", gt=0)
    kl_limit: float | None = argument(
        None,
        "Maximum KL per response to the reference policy, in nats, such as 200; none: no limit.",
        on_resume="next_iteration",
        gt=0,
    )
    on_kl_limit: Literal["warn", "stop"] = argument(
        "warn", "What to do beyond kl_limit: warn, or stop before the update.", on_resume="free"
    )


class PpoTrainingConfig(OnPolicyTrainingConfig):
    """Training"""

    learning_rate: float | None = argument(  # type: ignore[assignment]  # resolved before an engine is built
        None, "Peak learning rate of AdamW.", resolved_at_start=True, ge=0
    )


class CriticConfig(Group):
    """Critic"""

    critic_init_path: str | None = argument(
        None,
        "What the critic starts from: a reward model, whose score head becomes the value head, or a language model, "
        "which gets a new head. Default: the reward model if it has the policy's tokenizer, else the policy.",
        reads="model",
    )
    critic_learning_rate: float | None = argument(
        None, "Peak learning rate of the critic.", resolved_at_start=True, ge=0
    )
    critic_weight_decay: float | None = argument(None, "Weight decay of the critic; none: the policy's.", ge=0)
    critic_lr_scheduler_type: Scheduler | None = argument(
        None, "Learning-rate schedule of the critic; none: the policy's."
    )
    critic_warmup_ratio: float | None = argument(
        None, "Fraction of all optimizer steps used for linear warm-up of the critic; none: the policy's.", ge=0, le=1
    )
    critic_deepspeed: str | None = argument(
        None,
        "DeepSpeed JSON with the critic's ZeRO and offload settings; none: the policy's.",
        metavar="FILE",
        reads="file",
    )
    critic_gradient_checkpointing: bool | None = argument(
        None, "Recompute the critic's activations in the backward pass; none: as for the policy."
    )
    critic_lora_r: int | None = argument(None, "Rank of a new critic adapter; none: the policy's.", ge=1)
    critic_lora_alpha: float | None = argument(None, "Scale of a new critic adapter; none: the policy's.", gt=0)
    critic_warmup_iterations: int = argument(
        0, "Train only the critic for as many steps as N full iterations have: the policy's learning rate is 0.", ge=0
    )


@dataclass(frozen=True)
class PpoRunConfig(OnPolicyConfig):
    """Align a language model by PPO with a critic (arXiv 1707.06347, 1909.08593)."""

    raft: IterationConfig = field(default_factory=IterationConfig)
    training: PpoTrainingConfig = field(
        default_factory=lambda: PpoTrainingConfig.with_defaults(
            num_train_epochs=4, per_device_train_batch_size=16, adam_epsilon=1e-5
        )
    )
    lora: LoraConfig = field(default_factory=lambda: LoraConfig.with_defaults(use_lora=True))
    ppo: PpoConfig = field(default_factory=PpoConfig)
    critic: CriticConfig = field(default_factory=CriticConfig)

    @property
    def needs_of_phases(self) -> list[Needs]:
        """The requirements of the run's algorithms, of which PPO is the only one."""
        return [PPO]

    @property
    def other_models(self) -> dict[str, tuple[str, str]]:
        """The critic as ``{name: (flag, path)}``, if ``--critic_init_path`` names another model than the policy."""
        path = self.critic.critic_init_path
        if not path or path == self.model.model_name_or_path:
            return {}
        return {"critic": ("--critic_init_path", path)}

    defaults: ClassVar[tuple[Default, ...]] = (*ON_POLICY, PPO_EOS_PENALTY, *PPO_RATES)

    @classmethod
    def dependent_defaults(cls, given: Mapping[str, Any]) -> dict[str, Any]:
        """Skip the learning rates, which stay None until :meth:`with_learning_rates` fills them in."""
        return derive((*ON_POLICY, PPO_EOS_PENALTY), given)

    @classmethod
    def used_in_file(cls, settings: Mapping[str, Any]) -> dict[str, Any]:
        """Drop ``kl_loss_coefficient: 0`` from a config file. It turns off a KL term that only RAFT's loss has."""
        return {name: value for name, value in settings.items() if (name, value) != ("kl_loss_coefficient", 0)}

    def with_learning_rates(self) -> PpoRunConfig:
        """Fill in the default learning rates of policy and critic."""
        rates = unconditional_defaults(PPO_RATES) | derive(PPO_RATES, vars(self.lora))
        current = vars(self.training) | vars(self.critic)
        return with_derived(self, **{name: rate for name, rate in rates.items() if current[name] is None})

    first_groups: ClassVar[tuple[str, ...]] = ("model", "raft", "ppo", "critic")
    common: ClassVar[tuple[str, ...]] = (
        *COMMON_FLAGS,
        *("raft_batch_size", "num_train_epochs", "kl_coefficient", "kl_limit", "on_kl_limit"),
        *("critic_learning_rate", "critic_init_path", "critic_warmup_iterations"),
    )
    examples: ClassVar[tuple[str, ...]] = (
        "raft ppo --model_name_or_path output_models/sft/final --dataset_path prompts.jsonl "
        "--reward output_models/reward/final --max_minutes 60 --output_dir output_models/ppo",
    )


PPO_RUNS = (AlignConfig, PpoRunConfig)
"""The config classes of ``raft align`` and ``raft ppo``, whose config files other commands accept as a task."""
