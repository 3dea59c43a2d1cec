"""The flags of the commands for single steps of RAFT: sampling, scoring and selecting.

``raft sample``, ``score``, ``select`` and ``sft``, in this order, perform one iteration on files. ``raft
evaluate-reward`` tests the reward of the scoring step, and ``raft serve-reward`` offers it over HTTP.

As in the paper, b is the number of responses that an iteration keeps, and k the number sampled for each of them. The
methods of a config class are hooks that ``raft.core.settings.CommandConfig`` describes.

Each ``Group`` is a section of ``--help``, and its docstring is the heading. ``PPO_RUNS`` has the config classes of
``raft align`` and ``raft ppo``, whose config files these commands accept. A ``Given`` is a dict of settings that also
records the origin of each, such as "file" or "default".
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, Literal

from raft.algorithms.loop.algorithm_config import GuidanceConfig, keep_argument, num_kept, thoughts_argument
from raft.algorithms.loop.config import HeldOutConfig, SamplingConfig
from raft.algorithms.loop.task import implied_settings, settings_of_task, task_argument, usable_settings
from raft.algorithms.ppo_config import PPO_RUNS
from raft.core.config import ModelConfig, require
from raft.core.flags import Group, argument
from raft.core.resources import held_out_of
from raft.core.settings import CommandConfig, Given, Inputs
from raft.data.reading import ReadingConfig, ReadingWithSystem, data_argument
from raft.functional.perturbations import PROBES
from raft.rewards.config import RemoteCodeConfig, RewardConfig
from raft.rewards.discard_rules import DiscardConfig
from raft.rewards.spec import TOKEN_VARIABLE
from raft.rollout.decoding.backend_config import BackendConfig
from raft.rollout.episodes.config import OWN_PROMPTS, ActingConfig
from raft.rollout.samplers.kinds import HELP

_RUN_SPLIT_PERCENTAGE: float = HeldOutConfig.default("validation_split_percentage")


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
        if self.validation_split_percentage is not None:
            return self.validation_split_percentage
        return _RUN_SPLIT_PERCENTAGE if self.raft_batch_size else 0.0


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
        """Derive the settings that a config file of ``raft align`` implies, so that the prompts match its run's."""
        implied = Given(implied_settings(cls, files, values, trains=False), "file")
        # ``implied`` is empty without such a file. With one, skip its run's held-out rows, even without a batch size.
        if implied and "validation_split_percentage" not in values:
            implied.add({"validation_split_percentage": _RUN_SPLIT_PERCENTAGE}, "default")
        return implied

    @classmethod
    def dependent_defaults(cls, given: Mapping[str, Any]) -> dict[str, Any]:
        """Hold out the same prompts as a run, and sample only one response per prompt if decoding is greedy."""
        defaults: dict[str, Any] = {}
        if given.get("environment"):
            defaults["dataset_path"] = OWN_PROMPTS  # the environment supplies the prompts
        # Bundled prompts have their own held-out set: raft:sums has raft:held_out_sums. Other data gives None.
        defaults["eval_dataset_path"] = held_out_of(given.get("dataset_path") or defaults.get("dataset_path", ""))
        if given.get("temperature") == 0 and given.get("collection_strategy") != "top":
            defaults["num_samples_per_prompt"] = 1
        return defaults

    examples: ClassVar[tuple[str, ...]] = (
        "raft sample --dataset_path raft:sums --raft_batch_size 4 --output_file samples.jsonl",
    )


class FileOptions(Group):
    """Files"""

    dataset_path: str = argument(
        "",
        "Data to score (file, directory or hub name): conversations, prompts with responses, preference pairs, plain "
        "texts, or a run's samples.jsonl.",
        required=True,
        reads="data",
    )
    output_file: str | None = argument(
        None,
        "File to write or replace, one JSON object per line. Default: standard output.",
        aliases=("output_path",),
        metavar="FILE",
    )
    num_rows: int | None = argument(None, "Score only the first N rows.")


@dataclass(frozen=True)
class ScoreConfig(CommandConfig):
    """Score texts, responses or preference pairs with a reward model."""

    files: FileOptions = field(default_factory=FileOptions)
    reading: ReadingConfig = field(default_factory=ReadingWithSystem)
    reward: RewardConfig = field(default_factory=RewardConfig)
    code: RemoteCodeConfig = field(default_factory=RemoteCodeConfig)

    @classmethod
    def used_in_file(cls, settings: Mapping[str, Any]) -> Mapping[str, Any]:
        """Also accept a config file of ``raft align``."""
        return settings_of_task(cls, settings, PPO_RUNS)

    def inputs(self) -> Inputs:
        return Inputs(reward=self.reward)

    examples: ClassVar[tuple[str, ...]] = (
        "raft score --dataset_path pairs.jsonl --reward output_models/reward/final --output_file scores.jsonl",
        "raft score --dataset_path responses.jsonl --reward rule:math > scores.jsonl",
        "raft score --dataset_path Anthropic/hh-rlhf --num_rows 500 --reward raft:helpful --output_file scores.jsonl",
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
        num_kept(self.keep_per_prompt, self.collection_strategy)  # raises for an invalid value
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


class PairOptions(Group):
    """Preference pairs"""

    dataset_path: str = data_argument("Preference pairs")
    validation_split_percentage: float = argument(
        0.0, "Evaluate the N percent of the rows that raft reward holds out; 0: all rows."
    )
    num_rows: int | None = argument(None, "Use only the first N pairs, before the split.")


class MeasureOptions(Group):
    """Measurements"""

    num_probed_pairs: int | None = argument(
        None,
        f"Pairs, spread evenly over the data, whose chosen response is also scored in {len(PROBES)} perturbed versions "
        "(such as padded, truncated or empty). Default: all; 0 disables this.",
        ge=0,
    )
    num_buckets: int = argument(4, "Number of margin buckets for accuracy, of about equal size.", ge=1)
    length_tolerance: float = argument(
        25.0, "Maximum length difference of length-matched pairs, in percent of the longer response.", ge=0, lt=100
    )


class ReportOptions(Group):
    """Report"""

    output_dir: str | None = argument(
        None,
        "Directory for evaluation.json, .md, .png and scores.jsonl; existing files are replaced. Default: "
        "output_models/evaluate-reward-DATE-TIME-ID.",
        metavar="DIRECTORY",
    )
    update_card: list[str] = argument(
        [], "Markdown files to insert the result into, between two comments, or else at the end.", metavar="FILE"
    )
    card_figure: str | None = argument(
        None, "Figure of the cards. Default: evaluation.png next to the first card.", metavar="FILE"
    )


@dataclass(frozen=True)
class EvaluateRewardConfig(CommandConfig):
    """Evaluate a reward on preference pairs: accuracy, calibration, length bias, robustness."""

    pairs: PairOptions = field(default_factory=PairOptions)
    reading: ReadingConfig = field(default_factory=ReadingWithSystem)
    reward: RewardConfig = field(default_factory=RewardConfig)
    code: RemoteCodeConfig = field(default_factory=RemoteCodeConfig)
    measures: MeasureOptions = field(default_factory=MeasureOptions)
    report: ReportOptions = field(default_factory=ReportOptions)

    def inputs(self) -> Inputs:
        return Inputs(reward=self.reward)

    examples: ClassVar[tuple[str, ...]] = (
        "raft evaluate-reward --dataset_path pairs.jsonl --reward_model_or_path output_models/reward/final "
        "--validation_split_percentage 10",
        "raft evaluate-reward --reward_model_or_path raft:harmless --dataset_path unseen.jsonl "
        "--update_card data/reward_models/harmless/README.md",
    )


class ServeOptions(Group):
    """Server"""

    host: str = argument(
        "127.0.0.1", f"Address to listen on; {TOKEN_VARIABLE} must be set if other machines can reach it."
    )
    port: int = argument(8000, "Port to listen on; 0: any free port.", ge=0, le=65535)
    max_request_mb: float = argument(16.0, "Maximum request size in MB.", gt=0)


@dataclass(frozen=True)
class ServeRewardConfig(CommandConfig):
    """Serve reward models, functions or rules over HTTP."""

    server: ServeOptions = field(default_factory=ServeOptions)
    reward: RewardConfig = field(default_factory=RewardConfig)
    code: RemoteCodeConfig = field(default_factory=RemoteCodeConfig)

    def inputs(self) -> Inputs:
        return Inputs(reward=self.reward)

    _is_server: ClassVar[bool] = True  # a restarted server resumes nothing, so it reuses no cached judge answers
    examples: ClassVar[tuple[str, ...]] = (
        "raft serve-reward --reward raft:harmless",
        "raft serve-reward --reward my_rewards:correct --port 8001",
    )
