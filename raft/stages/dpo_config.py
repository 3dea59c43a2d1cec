"""Flags of ``raft dpo``."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, ClassVar

from raft.algorithms.loop.defaults import DPO
from raft.core.argument import DRY_RUN, argument
from raft.core.config import (
    HasInputs,
    Inputs,
    LoraConfig,
    ModelConfig,
    PreferenceLossConfig,
    RunConfig,
    TrainingConfig,
    require,
)
from raft.core.deciding import Default, derive, usual
from raft.core.origins import as_defaults
from raft.data.reading import ReadingConfig, ReadingWithSystem
from raft.data.tokens.conversations import Overlong
from raft.stages.offline_config import OfflineStoppingConfig, PairsConfig


@dataclass(frozen=True)
class PreferenceDataConfig(PairsConfig):
    """Preference data"""

    max_length: int = argument(1024, "Maximum tokens of prompt and response together.")
    overlong: Overlong = argument(
        "truncate", "Pairs over max_length: truncate the responses at their end, or drop the pair."
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        require(self.max_length >= 2, f"--max_length: got {self.max_length}, expected an integer >= 2.")


@dataclass(frozen=True)
class KLConfig:
    """KL to the reference policy"""

    kl_num_responses: int = argument(
        8, "Responses to sample for held-out prompts at every evaluation, to measure the KL; 0 disables it."
    )
    output_max_length: int = argument(128, "Maximum tokens of these responses, and of those that the verdict checks.")

    def __post_init__(self) -> None:
        require(
            self.kl_num_responses >= 0, f"--kl_num_responses: got {self.kl_num_responses}, expected an integer >= 0."
        )
        require(
            self.output_max_length >= 1, f"--output_max_length: got {self.output_max_length}, expected an integer >= 1."
        )


@dataclass(frozen=True)
class DPOTrainingConfig(TrainingConfig):
    """Training"""

    learning_rate: float = argument(usual(DPO)["learning_rate"], "Peak learning rate of AdamW.")


@dataclass(frozen=True)
class DPOConfig(HasInputs):
    """Train a language model on preference pairs (DPO, arXiv 2305.18290, and related losses)."""

    model: ModelConfig = field(default_factory=ModelConfig)
    data: PreferenceDataConfig = field(default_factory=PreferenceDataConfig)
    reading: ReadingConfig = field(default_factory=ReadingWithSystem)
    loss: PreferenceLossConfig = field(default_factory=PreferenceLossConfig)
    lora: LoraConfig = field(default_factory=LoraConfig)
    training: DPOTrainingConfig = field(
        default_factory=lambda: as_defaults(DPOTrainingConfig(lr_scheduler_type="cosine", warmup_ratio=0.1))
    )
    kl: KLConfig = field(default_factory=KLConfig)
    run: RunConfig = field(default_factory=RunConfig)
    stopping: OfflineStoppingConfig = field(default_factory=OfflineStoppingConfig)

    def inputs(self) -> Inputs:
        """See :class:`HasInputs`."""
        return Inputs(self.run)

    also: ClassVar[tuple[tuple[str, str], ...]] = (DRY_RUN,)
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

    @staticmethod
    def defaults_for(given: Mapping[str, Any]) -> dict[str, Any]:
        """Derive the defaults that depend on other flags."""
        return derive(DPO, given)
