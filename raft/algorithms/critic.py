"""The critic's engine: its initial weights, its training settings, and whether it shares the policy's base model."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import torch

from raft.algorithms.ppo_config import CriticConfig, PpoRunConfig
from raft.core import distributed, hub
from raft.core.config import LoraConfig, ModelConfig, TrainingConfig
from raft.core.errors import UserError
from raft.core.precision import resolve_dtype
from raft.core.terminal import warn_once
from raft.engine.build import loading_for
from raft.engine.engine import Engine
from raft.engine.settings import deepspeed_config
from raft.engine.state import follow_schedule
from raft.models._lora_rank import check_rank
from raft.models.auto import has_saved_score_head
from raft.models.critic import FLAG, critic_on_shared_base, load_critic
from raft.models.pretrained import is_adapter, load_tokenizer
from raft.models.shared_base import SharedBase
from raft.rewards.kinds import kind_of
from raft.rewards.models.contract import FILE, RewardContract
from raft.rewards.models.kind import ModelKind


def build_critic(config: PpoRunConfig, policy: Engine) -> Engine:
    """Load the critic into an engine that steps with the policy's.

    Raises:
        UserError: if it cannot read the policy's tokens, or cannot share a base model that it must share.
    """
    source, training = critic_source(config), critic_training(config.training, config.critic)
    if config.lora.bits and deepspeed_config(training, bf16=False)["zero_optimization"].get("stage", 0) == 3:
        raise UserError(
            f"--critic_deepspeed: got ZeRO-3, expected ZeRO-2 or lower with --load_in_{config.lora.bits}bit."
        )
    shared, lora = policy_base(config, policy), critic_lora(config.lora, config.critic)
    own_base = own_base_reason(config, source, shared)
    if own_base and config.sharing.share_base_model:
        raise UserError(f"--share_base_model: the critic ({source}) cannot share the policy's base model: {own_base}.")
    if distributed.is_main():
        print(f"the critic starts from {source}" + (f", loaded separately: {own_base}" if own_base else ""))
    model = replace(config.model, model_name_or_path=source)
    if not (is_adapter(source) and has_saved_score_head(model)):  # a reward model's adapter keeps its rank
        check_rank(lora, "--critic_lora_r")
    with torch.random.fork_rng(devices=[]):  # the policy's random numbers do not depend on its critic
        torch.manual_seed(config.run.seed)
        if own_base:
            with loading_for(training):
                critic = load_critic(model, lora, base=reward_base(config))
        else:
            critic = critic_on_shared_base(shared, source if has_saved_score_head(model) else None, lora)
    if critic.is_reward_model and (file := hub.file_in(source, FILE)):
        critic.output_bias = RewardContract.read(file).bias
    recomputes = config.critic.critic_gradient_checkpointing
    if not own_base and recomputes not in (None, policy.recomputes):
        warn_once(
            "--critic_gradient_checkpointing has no effect: the critic shares the policy's base model, and follows "
            "--gradient_checkpointing"
        )
    recomputes = bool(own_base) and (policy.recomputes if recomputes is None else recomputes)
    with critic.context():
        return Engine(
            critic,
            training,
            total_steps=policy.total_steps,
            bf16=config.model.dtype == "bf16",
            gradient_checkpointing=recomputes,
            context=critic.context,
        )


def policy_base(config: PpoRunConfig, policy: Engine) -> SharedBase:
    """The policy's model, for an adapter beside its own."""
    dtype = resolve_dtype(config.model.dtype)
    return SharedBase(policy.module, policy.generating, config.model.model_name_or_path, dtype)


def own_base_reason(config: PpoRunConfig, source: str, shared: SharedBase) -> str | None:
    """Why the critic needs a base model of its own; None if it can share the policy's."""
    settings = (config.training, critic_training(config.training, config.critic))
    stages = [deepspeed_config(training, bf16=False)["zero_optimization"].get("stage", 0) for training in settings]
    if not config.lora.use_lora:
        return "full fine-tuning changes the base model"
    if config.sharing.share_base_model is False:
        return "--no_share_base_model"
    if 3 in stages:
        return "under ZeRO-3 no rank holds the full base model"
    if source == config.model.model_name_or_path:
        return None
    contract = RewardContract.load(source) or RewardContract()
    fingerprint = contract.base_model_fingerprint
    return shared.incompatibility(source, base=reward_base(config), dtype="auto", fingerprint=fingerprint)


def critic_source(config: PpoRunConfig) -> str:
    """The model that the critic starts from: the one of the flag, else the reward model, else the policy."""
    policy, path = config.model.model_name_or_path, config.critic.critic_init_path
    if path is not None:
        if not _reads_tokens_of(path, config.model):
            raise UserError(f"{FLAG}: {path} has another tokenizer than {policy}, whose tokens the critic reads.")
        return path
    (spec, *others) = config.reward.specs()
    kind = kind_of(spec)
    if others or not isinstance(kind, ModelKind) or not _is_plain_score(spec.target, config):
        return policy
    if not _reads_tokens_of(spec.target, config.model) or kind.may_pool(config.model):
        return policy
    return spec.target


def _is_plain_score(path: str, config: PpoRunConfig) -> bool:
    """Whether the reward is the unchanged output of its only model, so that the model's values fit the rewards."""
    contract = RewardContract.load(path) or RewardContract()
    if contract.sign < 0 or contract.function_to_apply != "none":
        return False
    return config.reward.weights() == [1.0] and config.reward.normalizations() == ["none"]


def reward_base(config: PpoRunConfig) -> str | None:
    """The base model that a flag names for the reward adapter, if the critic starts from that."""
    return config.reward.reward_base_model if config.critic.critic_init_path is None else None


def _reads_tokens_of(path: str, policy: ModelConfig) -> bool:
    """Whether a model has the policy's vocabulary."""
    its = load_tokenizer(replace(policy, model_name_or_path=path), needs_eos=False)  # an encoder has none
    return load_tokenizer(policy).get_vocab() == its.get_vocab()


def critic_training(training: TrainingConfig, critic: CriticConfig) -> TrainingConfig:
    """The policy's training settings with the critic's own in their place."""
    names = ("learning_rate", "weight_decay", "lr_scheduler_type", "warmup_ratio", "deepspeed")
    own = {name: getattr(critic, f"critic_{name}") for name in names}
    return replace(training, **{name: value for name, value in own.items() if value is not None})


def critic_lora(lora: LoraConfig, critic: CriticConfig) -> LoraConfig:
    """The policy's LoRA settings with the critic's own in their place."""
    own: dict[str, Any] = {"lora_r": critic.critic_lora_r, "lora_alpha": critic.critic_lora_alpha}
    return replace(lora, **{name: value for name, value in own.items() if value is not None})


def delay_learning(policy: Engine, num_steps: int) -> None:
    """Let only the critic learn in the first steps of a run: the policy's learning rate is 0."""
    scheduler = policy.scheduler

    def delayed(factor: Callable[[int], float]) -> Callable[[int], float]:
        return lambda step: factor(step) if step >= num_steps else 0.0

    scheduler.lr_lambdas = [delayed(factor) for factor in scheduler.lr_lambdas]
    follow_schedule(scheduler)
