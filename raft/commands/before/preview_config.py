"""Flags of ``raft preview``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, Literal

from raft.algorithms.ppo_config import _RUNS
from raft.core.argument import argument
from raft.core.config import Template, require, template_settings_argument
from raft.data.reading import ReadingConfig, ReadingWithSystem
from raft.data.tokens._loss_mask import TrainOn
from raft.data.tokens.encoding import Overlong
from raft.onpolicy._loading.task_file import _task_argument, implied_settings, usable_settings
from raft.onpolicy.config import SamplingConfig
from raft.stages.dpo_config import PreferenceDataConfig
from raft.stages.reward_config import PreferenceConfig
from raft.stages.sft_config import SupervisedDataConfig

Stage = Literal["sft", "reward", "dpo", "align", "ppo"]
MAX_LENGTH: dict[str, int] = {
    "sft": SupervisedDataConfig.max_length,
    "reward": PreferenceConfig.max_length,
    "dpo": PreferenceDataConfig.max_length,
    "align": SamplingConfig.prompt_max_length,
    "ppo": SamplingConfig.prompt_max_length,
}
"""Default maximum tokens of each stage: per row, or per prompt for ``align``."""


@dataclass(frozen=True)
class PreviewOptions:
    """Preview"""

    stage: Stage = argument("sft", "Stage that would read the data.")
    dataset_path: str = argument(
        "",
        "Data in any format of docs/data.md: file, directory or hub name.",
        required=True,
        positional=True,
        metavar="DATA",
        reads="data",
    )
    model_name_or_path: str = argument(
        "HuggingFaceTB/SmolLM2-135M-Instruct",
        "Directory or hub name of the model; its tokenizer is enough, no weights are loaded.",
        reads="model",
    )
    template: Template = argument("auto", "How messages become text, as in the stage.")
    max_length: int | None = argument(
        None,
        "Maximum tokens per row, or per prompt for align. Default: the stage's own, "
        + ", ".join(f"{length} ({stage})" for stage, length in MAX_LENGTH.items())
        + ".",
        aliases=("prompt_max_length",),
    )
    overlong: Overlong = argument("truncate", "Rows over max_length: truncate or drop, as in sft and reward.")
    num_rows: int | None = argument(None, "Read only the first N rows.")
    num_shown: int = argument(3, "Rows whose text is printed; --json prints every row.")
    json: bool = argument(False, "Print one JSON object per row, and the counts in the last line.")
    trust_remote_code: bool = argument(False, "Run Python code that comes with the tokenizer. Read that code first.")
    chat_template_kwargs: str | None = template_settings_argument()
    task: list[str] = _task_argument()
    train_on: TrainOn = argument("responses", "With --stage sft, the tokens that have a loss, as in raft sft.")

    def __post_init__(self) -> None:
        require(
            self.max_length is None or self.max_length >= 2,
            f"--max_length: got {self.max_length}, expected an integer >= 2.",
        )
        require(self.num_shown >= 0, f"--num_shown: got {self.num_shown}, expected an integer >= 0.")


@dataclass(frozen=True)
class PreviewConfig:
    """Show the rows that a stage would train on, before it does."""

    preview: PreviewOptions = field(default_factory=PreviewOptions)
    reading: ReadingConfig = field(default_factory=ReadingWithSystem)

    @property
    def _needs_torch(self) -> bool:
        """Whether the command looks at a reward model's classes, or may load a task's tools and environments."""
        return self.preview.stage == "reward" or bool(self.preview.task)

    @classmethod
    def of_file(cls, settings: Mapping[str, Any], flags: Mapping[str, Any]) -> Mapping[str, Any]:
        """Take the config file of ``raft align``, too, whose prompts are then shown."""
        return usable_settings(cls, settings, _RUNS)

    @classmethod
    def implied_by(cls, files: Sequence[Mapping[str, Any]], values: Mapping[str, Any]) -> dict[str, Any]:
        """Read the rows as the commands do with such a file."""
        implied = implied_settings(cls, files, values, trains=values.get("stage") == "sft")
        return {"stage": values.get("stage", "align"), **implied} if implied else {}

    examples: ClassVar[tuple[str, ...]] = (
        "raft preview chats.jsonl",
        "raft preview --stage reward --dataset_path pairs.jsonl --max_length 256",
        "raft preview --stage align --dataset_path prompts.jsonl --json > prompts_as_read.jsonl",
    )
