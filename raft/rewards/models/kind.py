"""A path or a name on the hub: a reward model as a kind of reward source."""

from __future__ import annotations

import math
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

from raft.core.config import ModelConfig
from raft.core.errors import UserError
from raft.models.pretrained import check_model_available, is_adapter, is_encoder, load_config
from raft.rewards.kinds import Kind, Loading
from raft.rewards.spec import suggest_target

if TYPE_CHECKING:
    from raft.rewards.models.reward_model import RewardModel

RANGES = {"softmax": (0.0, 1.0), "sigmoid": (0.0, 1.0), "log_softmax": (-math.inf, 0.0)}
"""The range of scores for each value of the option ``function_to_apply``."""
CONTRACT_OPTIONS = ("template", "function_to_apply")


class ModelKind(Kind):
    """A sequence classifier, or a LoRA adapter with a score head."""

    is_learned = True

    @cached_property
    def score_range(self) -> tuple[float, float]:
        return RANGES.get(self.spec.options.get("function_to_apply", ""), (-math.inf, math.inf))

    def check_exists(self, *, base: str | None, connects: bool) -> None:
        spec = self.spec
        if not Path(spec.target).is_dir() and (hint := suggest_target(spec.target)):
            raise UserError(f"{spec.flag}: directory not found: {spec.target}; {hint}.")
        check_model_available(spec.target, spec.flag, base=spec.options.get("base", base))

    def may_pool(self, policy: ModelConfig) -> bool:
        """Whether the model may be able to score only whole texts, so that a critic cannot start from it."""
        from raft.models.classes import needs_own_code

        path = self.spec.target
        if is_adapter(path):
            return False
        if needs_own_code(load_config(path, trust_remote_code=policy.trust_remote_code)):
            return True
        return is_encoder(replace(policy, model_name_or_path=path))

    def load(self, loading: Loading) -> RewardModel:
        """Load the model. The options in its ``--reward`` override the flags for all models."""
        from raft.core import distributed
        from raft.rewards.models.reward_model import load_reward_model

        spec, config = self.spec, loading.config
        try:
            model = load_reward_model(
                spec.target,
                base=spec.options.get("base", config.reward_base_model),
                dtype=config.reward_dtype,
                batch_size=config.scoring_batch_size(on_gpu=distributed.device().type == "cuda"),
                trust_remote_code=loading.trust_remote_code,
                label=spec.options.get("label"),
                overrides={name: value for name, value in spec.options.items() if name in CONTRACT_OPTIONS},
                contract_file=spec.options.get("contract", config.reward_contract),
                test=config.reward_self_test,
                shared=loading.shared,
                flag=spec.flag,
            )
        except UserError as error:
            message = str(error)
            if spec.flag in message:
                raise
            if " " in spec.flag:  # "--reward PATH" already names the model
                message = message.removeprefix(f"{spec.target}: ")
            raise UserError(f"{spec.flag}: {message}") from error
        model.divides_batches = config.reward_batch_size is None
        return model
