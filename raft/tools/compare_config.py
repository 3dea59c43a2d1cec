"""Flags of ``raft compare``."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar

from raft.core.argument import argument
from raft.core.config import require
from raft.core.inputs import HasInputs, Inputs
from raft.core.resources import held_out_of
from raft.data.reading import ReadingConfig
from raft.environments.config import OWN_PROMPTS, ActingConfig
from raft.rewards.config import RewardConfig
from raft.rollout.answering_config import AnswerConfig, LoadingConfig
from raft.rollout.backend_config import BackendConfig
from raft.rollout.kinds import HELP, SamplerOptions

SUFFIXES = (".md", ".html", ".json")


@dataclass(frozen=True)
class CompareOptions:
    """Models and prompts"""

    models: list[str] = argument(
        [],
        f"Models, LoRA adapters, runs (their final/), {HELP}. Differences are relative to the first.",
        metavar="MODEL",
        positional=True,
        required=True,
        reads="run",
    )
    dataset_path: str = argument(
        "raft:held_out_prompts",
        "Prompts: file, directory or hub name; responses in the data are ignored.",
        reads="data",
    )
    num_rows: int | None = argument(None, "Use only the first N prompts.")
    output_file: list[str] = argument(
        [], "Files to write or replace: .md, .html or .json. Default: print Markdown.", metavar="FILE"
    )
    blind: str | None = argument(
        None,
        "Write the responses of two models, or of one run before and after training, to a sheet for a blind reader: "
        "num_rows random prompts in the order of --seed, without names. Fill in the verdicts and repeat the command to "
        "count them.",
        metavar="SHEET.csv",
        bare="blind.csv",
    )
    group_by: str = argument("harmful", "Column of the prompts by which --blind counts verdicts.", metavar="COLUMN")
    score: bool | None = argument(None, "Score the answers (default: only if a Reward flag is set).")
    inference_batch_size_per_device: int | None = argument(
        None, "Answers generated per batch on each rank. Default: up to 256 on CPU, 1,024 on GPU, limited by memory."
    )

    def __post_init__(self) -> None:
        for file in self.output_file:
            require(
                Path(file).suffix in SUFFIXES and not Path(file).is_dir(),
                f"--output_file: got {file}, expected a file name that ends with {', '.join(SUFFIXES)}.",
            )
        require(
            self.blind is None or (Path(self.blind).suffix == ".csv" and len(self.models) <= 2),
            f"--blind: got {self.blind} for {len(self.models)} models, expected a .csv file for one run or two models.",
        )
        rows = self.inference_batch_size_per_device
        require(rows is None or rows >= 1, f"--inference_batch_size_per_device: got {rows}, expected an integer >= 1.")


@dataclass(frozen=True)
class CompareConfig(HasInputs):
    """Compare the answers of several models to the same prompts."""

    compare: CompareOptions = field(default_factory=CompareOptions)
    reading: ReadingConfig = field(default_factory=ReadingConfig)
    answers: AnswerConfig = field(default_factory=lambda: AnswerConfig(temperature=0.5))
    reward: RewardConfig = field(default_factory=RewardConfig)
    loading: LoadingConfig = field(default_factory=LoadingConfig)
    backend: BackendConfig = field(default_factory=BackendConfig)
    acting: ActingConfig = field(default_factory=ActingConfig)

    @staticmethod
    def defaults_for(given: Mapping[str, Any]) -> dict[str, Any]:
        """Defaults that depend on other flags: an environment poses its own tasks."""
        return {"dataset_path": held_out_of(OWN_PROMPTS)} if given.get("environment") else {}

    def sampler_options(self) -> SamplerOptions:
        """Collect the settings that samplers are loaded with."""
        size = self.compare.inference_batch_size_per_device
        return SamplerOptions(self.loading, self.backend, batch_size=size, length_flags="--max_new_tokens")

    def inputs(self) -> Inputs:
        """See :class:`HasInputs`."""
        return Inputs(reward=self.reward if self.scores else None)

    @property
    def scores(self) -> bool:
        """Whether a reward scores the answers."""
        return self.reward != RewardConfig() if self.compare.score is None else self.compare.score

    examples: ClassVar[tuple[str, ...]] = (
        "raft compare HuggingFaceTB/SmolLM2-135M-Instruct output_models/first_run --output_file comparison.html",
        "raft compare output_models/first_run --blind --num_rows 40 --seed 7",
        "raft compare run-a run-b run-c --dataset_path prompts.jsonl --score --output_file all.md all.html all.json",
    )
