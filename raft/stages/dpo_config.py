"""Flags of ``raft dpo``."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, ClassVar

from raft.algorithms.loop.defaults import DPO
from raft.core.config import LoraConfig, ModelConfig, PreferenceLossConfig, RunConfig, TrainingConfig
from raft.core.default_rules import Default, derive, unconditional_defaults
from raft.core.flags import Group, argument
from raft.core.settings import DRY_RUN, CommandConfig, Inputs
from raft.data.reading import ReadingConfig, ReadingWithSystem
from raft.data.tokens.conversations import Overlong
from raft.stages.offline_config import OfflineStoppingConfig, PairsConfig


class PreferenceDataConfig(PairsConfig):
    """Preference data"""

    max_length: int = argument(1024, "Maximum tokens of prompt and response together.", ge=2)
    overlong: Overlong = argument(
        "truncate", "Pairs over max_length: truncate the responses at their end, or drop the pair."
    )


class KLConfig(Group):
    """KL to the reference policy"""

    kl_num_responses: int = argument(
        8, "Responses to sample for held-out prompts at every evaluation, to measure the KL; 0 disables it.", ge=0
    )
    output_max_length: int = argument(
        128, "Maximum tokens of these responses, and of those that the verdict checks.", ge=1
    )


class DPOTrainingConfig(TrainingConfig):
    """Training"""

    learning_rate: float = argument(unconditional_defaults(DPO)["learning_rate"], "Peak learning rate of AdamW.", ge=0)


@dataclass(frozen=True)
class DPOConfig(CommandConfig):
    """Train a language model on preference pairs (DPO, arXiv 2305.18290, and related losses)."""

    model: ModelConfig = field(default_factory=ModelConfig)
    data: PreferenceDataConfig = field(default_factory=PreferenceDataConfig)
    reading: ReadingConfig = field(default_factory=ReadingWithSystem)
    loss: PreferenceLossConfig = field(default_factory=PreferenceLossConfig)
    lora: LoraConfig = field(default_factory=LoraConfig)
    training: DPOTrainingConfig = field(
        default_factory=lambda: DPOTrainingConfig.with_defaults(lr_scheduler_type="cosine", warmup_ratio=0.1)
    )
    kl: KLConfig = field(default_factory=KLConfig)
    run: RunConfig = field(default_factory=RunConfig)
    stopping: OfflineStoppingConfig = field(default_factory=OfflineStoppingConfig)

    def inputs(self) -> Inputs:
        return Inputs(self.run)

    extra_help: ClassVar[tuple[tuple[str, str], ...]] = (DRY_RUN,)
    common: ClassVar[tuple[str, ...]] = (
        *("model_name_or_path", "dataset_path", "eval_dataset_path", "validation_split_percentage", "columns"),
        *("max_length", "use_lora", "num_train_epochs", "learning_rate", "per_device_train_batch_size"),
        *("eval_steps", "max_minutes", "output_dir", "resume", "loss_type", "beta", "sft_coef"),
    )
    examples: ClassVar[tuple[str, ...]] = (
        "raft dpo --model_name_or_path output_models/sft/final --dataset_path pairs.jsonl --eval_steps 50 "
        "--output_dir output_models/dpo",
        "raft dpo --model_name_or_path my-model --dataset_path pairs.jsonl --use_lora --sft_coef 0.1",
    )

    defaults: ClassVar[tuple[Default, ...]] = DPO

    @classmethod
    def dependent_defaults(cls, given: Mapping[str, Any]) -> dict[str, Any]:
        """Derive the defaults that depend on other flags."""
        return derive(DPO, given)
