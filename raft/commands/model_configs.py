"""The flags of ``raft merge``, ``raft export`` and ``raft chat``."""

from dataclasses import dataclass, field
from typing import ClassVar

from raft.core.devices import StoredDtype
from raft.core.flags import Group, argument
from raft.core.settings import CommandConfig
from raft.rollout.answering_config import AnswerConfig, LoadingConfig
from raft.rollout.episodes.config import ActingConfig

# ----------------------------------------------------------------------------------------------------------------------
# Flags of ``raft merge``.


class AdapterOptions(Group):
    """Adapter"""

    adapter: str = argument(
        "",
        "Directory of the LoRA adapter of a language or reward model.",
        aliases=("lora_model_path", "lora_path"),
        metavar="DIRECTORY",
        required=True,
        reads="adapter",
    )
    model_name_or_path: str | None = argument(
        None,
        "Directory or hub name of the base model. Default: the adapter's own.",
        metavar="MODEL",
        reads="model",
    )
    trust_remote_code: bool = argument(False, "Run Python code that comes with the model. Read that code first.")


class MergedOptions(Group):
    """Merged model"""

    output_dir: str = argument("", "Directory to write.", metavar="DIRECTORY", required=True)
    overwrite_output_dir: bool = argument(False, "Replace the model in --output_dir.")
    dtype: StoredDtype = argument(
        "fp32",
        "Dtype of the saved weights. fp32 is lossless. bf16 is rounded without bias: choose it for programs that "
        "load in bf16, whose own rounding erases small updates.",
    )


@dataclass(frozen=True)
class MergeConfig(CommandConfig):
    """Merge a LoRA adapter into its base model."""

    adapter: AdapterOptions = field(default_factory=AdapterOptions)
    merged: MergedOptions = field(default_factory=MergedOptions)

    examples: ClassVar[tuple[str, ...]] = (
        "raft merge --adapter output_models/sft_lora/final --output_dir output_models/sft_merged",
        "raft merge --adapter raft:harmless --output_dir output_models/reward_merged --dtype bf16",
        "raft merge --adapter my-adapter --model_name_or_path my-base --output_dir merged",
    )


# ----------------------------------------------------------------------------------------------------------------------
# Flags of ``raft export``.


class ExportOptions(Group):
    """Checkpoint"""

    run: str = argument("", "Run directory, finished or not.", metavar="RUN", required=True, positional=True)
    checkpoint: str | None = argument(
        None,
        "Folder in RUN/checkpoints, such as 000002. Default: the best if the verdict recommends it, else the last.",
        metavar="N",
    )
    output_dir: str = argument("", "Directory to write.", metavar="DIRECTORY", required=True)
    overwrite_output_dir: bool = argument(False, "Replace the model in --output_dir.")
    trust_remote_code: bool = argument(False, "Run Python code that comes with the model. Read that code first.")


@dataclass(frozen=True)
class ExportConfig(CommandConfig):
    """Turn a checkpoint of a run into a model or adapter, in one process and without a GPU."""

    export: ExportOptions = field(default_factory=ExportOptions)

    examples: ClassVar[tuple[str, ...]] = ("raft export output_models/first_run --output_dir output_models/exported",)


# ----------------------------------------------------------------------------------------------------------------------
# Flags of ``raft chat``.


class ChatModels(Group):
    """Models"""

    model_name_or_path: str = argument(
        "HuggingFaceTB/SmolLM2-135M-Instruct",
        "Model to chat with: directory or hub name of a model, a LoRA adapter, a run directory, "
        "llm:URL,model=NAME for an OpenAI-compatible endpoint, or FILE.py:CLASS.",
        metavar="MODEL",
        positional=True,
        reads="run",
    )
    adapter: str | None = argument(None, "LoRA adapter to load on that model.", metavar="DIRECTORY", reads="adapter")
    compare: list[str] = argument(
        [], "More models, adapters, runs or endpoints that get the same messages.", metavar="MODEL", reads="run"
    )
    json: bool = argument(False, "Print one JSON object per message, with every model's answer.")  # type: ignore[assignment]


@dataclass(frozen=True)
class ChatConfig(CommandConfig):
    """Chat with a model, or with several side by side."""

    models: ChatModels = field(default_factory=ChatModels)
    answers: AnswerConfig = field(default_factory=AnswerConfig)
    loading: LoadingConfig = field(default_factory=LoadingConfig)
    acting: ActingConfig = field(default_factory=ActingConfig)

    examples: ClassVar[tuple[str, ...]] = (
        "raft chat output_models/first_run",
        "raft chat HuggingFaceTB/SmolLM2-135M-Instruct --compare output_models/first_run --temperature 0.5",
        'raft chat my-model --adapter my-adapter --system "Answer in one sentence."',
    )
