"""Flags of ``raft merge``."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar

from raft.core.argument import argument
from raft.core.precision import StoredDtype


@dataclass(frozen=True)
class AdapterOptions:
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


@dataclass(frozen=True)
class MergedOptions:
    """Merged model"""

    output_dir: str = argument("", "Directory to write.", metavar="DIRECTORY", required=True)
    overwrite_output_dir: bool = argument(False, "Replace the model in --output_dir.")
    dtype: StoredDtype = argument(
        "fp32",
        "Dtype of the saved weights. fp32 is lossless. bf16 is rounded without bias: choose it for programs that "
        "load in bf16, whose own rounding erases small updates.",
    )


@dataclass(frozen=True)
class MergeConfig:
    """Merge a LoRA adapter into its base model."""

    adapter: AdapterOptions = field(default_factory=AdapterOptions)
    merged: MergedOptions = field(default_factory=MergedOptions)

    examples: ClassVar[tuple[str, ...]] = (
        "raft merge --adapter output_models/sft_lora/final --output_dir output_models/sft_merged",
        "raft merge --adapter raft:harmless --output_dir output_models/reward_merged --dtype bf16",
        "raft merge --adapter my-adapter --model_name_or_path my-base --output_dir merged",
    )
