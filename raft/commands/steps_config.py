"""Flags of ``raft sample`` and ``raft select``.

In the order sample, score, select and sft, these commands perform one iteration of RAFT on files.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, Literal

from raft.algorithms.loop.config import SamplingConfig
from raft.algorithms.loop.config_groups import GuidanceConfig, HeldOutConfig, keep_argument, num_kept, thoughts_argument
from raft.algorithms.loop.task_file import implied_settings, task_argument, usable_settings
from raft.algorithms.ppo_config import PPO_RUNS
from raft.core.config import ModelConfig, require
from raft.core.flags import Group, argument
from raft.core.resources import held_out_of
from raft.core.settings import CommandConfig, Given, Inputs
from raft.data.reading import ReadingConfig
from raft.rewards.discard_rules import DiscardConfig
from raft.rollout.decoding.backend_config import BackendConfig
from raft.rollout.episodes.config import OWN_PROMPTS, ActingConfig
from raft.rollout.samplers.kinds import HELP


class StepOptions(Group):
    """Files and sizes"""

    dataset_path: str = argument("", "Prompts: file, directory or hub name.", required=True, reads="data")
    output_file: str = argument(
        "", "File to write or replace, one JSON object per line.", metavar="FILE", required=True
    )
    collection_strategy: Literal["top", "local", "random"] = argument("local", "As in raft align.")
    raft_batch_size: int | None = argument(None, "b, as in raft align; none: every prompt.", ge=1)
    seed: int = argument(0, "Seed of the random numbers, as in raft align.", ge=0)
    iteration: int = argument(1, "Take the prompts and random numbers of this iteration of a run.", ge=1)


class SampleOptions(StepOptions):
    """Files and sizes"""

    num_samples_per_prompt: int = argument(
        8, "k, responses to each prompt; with top, one to each of b*k prompts.", ge=1
    )
    endpoint_requests: int = argument(4, "Concurrent requests to an endpoint.", ge=1)
    teacher_thoughts: bool | None = thoughts_argument()
    eval_dataset_path: str | None = argument(None, "As in raft align: with it, no row of dataset_path is held out.")
    validation_split_percentage: float | None = argument(
        None,
        "Skip the rows that a run holds out. Default: as in raft align if raft_batch_size is set, else none.",
    )
    task: list[str] = task_argument()

    @property
    def held_out_percentage(self) -> float:
        """The percentage of rows that are held out, and so not sampled."""
        if self.eval_dataset_path:
            return 0.0
        usual = HeldOutConfig.default("validation_split_percentage") if self.raft_batch_size else 0.0
        return usual if self.validation_split_percentage is None else self.validation_split_percentage


class SampledModel(ModelConfig):
    """Model"""

    model_name_or_path: str = argument(
        ModelConfig.default("model_name_or_path"),
        f"Model, adapter or run, {HELP}.",
    )


class StepSampling(SamplingConfig):
    """Sampling"""

    temperature: float = argument(
        SamplingConfig.default("temperature"), "Sampling temperature; 0: greedy, with one response.", ge=0
    )
    may_be_greedy: ClassVar[bool] = True


@dataclass(frozen=True)
class SampleConfig(CommandConfig):
    """Sample responses to prompts, as the samples.jsonl of a run. The same command continues after an interruption."""

    step: SampleOptions = field(default_factory=SampleOptions)
    model: SampledModel = field(default_factory=SampledModel)
    reading: ReadingConfig = field(default_factory=ReadingConfig)
    sampling: StepSampling = field(default_factory=StepSampling)
    guidance: GuidanceConfig = field(default_factory=GuidanceConfig)
    backend: BackendConfig = field(default_factory=BackendConfig)
    acting: ActingConfig = field(default_factory=ActingConfig)

    unused: ClassVar[tuple[str, ...]] = ("gradient_checkpointing", "vllm_importance_sampling_cap")

    @classmethod
    def used_in_file(cls, settings: Mapping[str, Any]) -> Mapping[str, Any]:
        """Also accept a config file of ``raft align``."""
        return usable_settings(cls, settings, PPO_RUNS)

    @classmethod
    def implied_by_files(cls, files: Sequence[Mapping[str, Any]], values: Mapping[str, Any]) -> dict[str, Any]:
        """Derive the settings that such a file implies, so that the prompts are the same as in its run."""
        implied = Given(implied_settings(cls, files, values, trains=False), "file")
        if implied and "validation_split_percentage" not in values:
            implied.add(
                {"validation_split_percentage": HeldOutConfig.default("validation_split_percentage")}, "default"
            )
        return implied

    @classmethod
    def dependent_defaults(cls, given: Mapping[str, Any]) -> dict[str, Any]:
        """Defaults that depend on other flags: held-out prompts as in a run, and one greedy response."""
        is_greedy = given.get("temperature") == 0 and given.get("collection_strategy") != "top"
        data: dict[str, Any] = {"dataset_path": OWN_PROMPTS} if given.get("environment") else {}
        data["eval_dataset_path"] = held_out_of(given.get("dataset_path") or data.get("dataset_path", ""))
        return data | ({"num_samples_per_prompt": 1} if is_greedy else {})

    examples: ClassVar[tuple[str, ...]] = (
        "raft sample --dataset_path raft:sums --raft_batch_size 4 --output_file samples.jsonl",
    )


class SelectOptions(StepOptions):
    """Files and sizes"""

    dataset_path: str = argument(
        "", "Output of raft score, or a run's samples.jsonl; several files between commas.", required=True, reads="data"
    )
    keep_per_prompt: str = keep_argument()
    deduplicate_responses: bool = argument(False, "Select each response text at most once.")
    missing_eos_penalty: float = argument(0.0, "Subtract this from the score of a response that was cut off.")

    def check(self) -> None:
        super().check()
        num_kept(self.keep_per_prompt, self.collection_strategy)
        require(
            self.collection_strategy != "top" or bool(self.raft_batch_size),
            "--collection_strategy top requires --raft_batch_size.",
        )


@dataclass(frozen=True)
class SelectConfig(CommandConfig):
    """Keep the best of scored samples, as the selected.jsonl of a run, which raft sft trains on."""

    step: SelectOptions = field(default_factory=SelectOptions)
    discard: DiscardConfig = field(default_factory=DiscardConfig)

    def inputs(self) -> Inputs:
        return Inputs(discard=self.discard)

    examples: ClassVar[tuple[str, ...]] = (
        "raft select --dataset_path output_models/first_run/iterations/0001/samples.jsonl --output_file selected.jsonl",
    )
