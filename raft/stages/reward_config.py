"""The flags of ``raft reward``."""

from copy import replace
from dataclasses import dataclass, field
from typing import ClassVar, Literal

from raft.algorithms.loop.defaults import REWARD
from raft.core.config import HeadInit, LoraConfig, ModelConfig, RunConfig, TrainingConfig, require
from raft.core.default_rules import Default, unconditional_defaults
from raft.core.flags import argument
from raft.core.settings import DRY_RUN, CommandConfig, Inputs
from raft.data.reading import ReadingConfig, ReadingWithSystem
from raft.data.tokens.conversations import Overlong
from raft.stages.offline_config import OfflineStoppingConfig, PairsConfig


class PreferenceConfig(PairsConfig):
    """Preference data"""

    max_length: int = argument(512, "Maximum tokens of prompt and response together.", ge=8)
    overlong: Overlong = argument(
        "truncate",
        "Pairs longer than max_length: truncate the start of the prompt (a reward model keeps its side), or drop.",
    )
    margin_weight: float = argument(0.0, "Weight of the margin column in the loss, if the data has one.", ge=0)
    label_smoothing: float = argument(0.0, "Assumed fraction of wrong labels, in [0, 0.5).", ge=0, lt=0.5)
    centering: float = argument(0.0, "Weight of the penalty (chosen + rejected)^2, which keeps scores near 0.", ge=0)
    score_head_init: HeadInit = argument(
        "transformers",
        "Initialisation of a new score head. zero: all weights 0. small: normal with std 1 / (hidden size + 1). "
        "fitted: small, and after training without dropout, the head is fitted to the pairs by regression. "
        "transformers: normal with std initializer_range. An existing head is kept.",
    )
    num_stored_examples: int = argument(
        4, "Held-out pairs stored with the model, with their scores, for its self-test; 0: none.", ge=0
    )
    spoiled_pairs: Literal["auto", "true", "false"] = argument(
        "auto",
        "Also teach that a loop, padding or an unrelated answer is worse than the chosen response. auto: for decoders, "
        "and not for encoders.",
        resolved_at_start=True,
    )

    def within(self, context: int | None) -> PreferenceConfig:
        """Lower the default ``max_length`` to the model's ``context`` (None: unlimited).

        Raises:
            UserError: if a flag sets a larger one.
        """
        if context is None or self.max_length <= context:
            return self
        require(
            self.max_length == PreferenceConfig.default("max_length"),
            f"--max_length: got {self.max_length}, expected an integer in [8, {context}] (the model's context).",
        )
        return replace(self, max_length=context)


@dataclass(frozen=True)
class RewardModelingConfig(CommandConfig):
    """Train a reward model on preference pairs."""

    model: ModelConfig = field(default_factory=ModelConfig)
    data: PreferenceConfig = field(default_factory=PreferenceConfig)
    reading: ReadingConfig = field(default_factory=ReadingWithSystem)
    lora: LoraConfig = field(default_factory=lambda: LoraConfig.with_defaults(use_lora=True))
    training: TrainingConfig = field(
        default_factory=lambda: TrainingConfig.with_defaults(
            **unconditional_defaults(REWARD), lr_scheduler_type="cosine", warmup_ratio=0.03
        )
    )
    run: RunConfig = field(default_factory=RunConfig)
    stopping: OfflineStoppingConfig = field(default_factory=OfflineStoppingConfig)

    def inputs(self) -> Inputs:
        return Inputs(self.run)

    defaults: ClassVar[tuple[Default, ...]] = REWARD
    extra_help: ClassVar[tuple[tuple[str, str], ...]] = (DRY_RUN,)
    common: ClassVar[tuple[str, ...]] = (
        *("model_name_or_path", "dataset_path", "eval_dataset_path", "validation_split_percentage", "columns"),
        *("max_length", "use_lora", "num_train_epochs", "learning_rate", "per_device_train_batch_size"),
        *("eval_steps", "max_minutes", "output_dir", "resume", "lora_r"),
    )
    examples: ClassVar[tuple[str, ...]] = (
        "raft reward --model_name_or_path output_models/sft/final --dataset_path pairs.jsonl "
        "--output_dir output_models/reward",
        "raft reward --model_name_or_path my-model --dataset_path Anthropic/hh-rlhf --no_use_lora",
    )
