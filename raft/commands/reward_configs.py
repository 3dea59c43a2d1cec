"""The flags of ``raft evaluate-reward``, ``raft serve-reward`` and ``raft score``."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, ClassVar

from raft.algorithms.loop.task_file import settings_of_task
from raft.algorithms.ppo_config import PPO_RUNS
from raft.core.flags import Group, argument
from raft.core.settings import CommandConfig, Inputs
from raft.data.reading import ReadingConfig, ReadingWithSystem, data_argument
from raft.functional.perturbations import PROBES
from raft.rewards.config import RemoteCodeConfig, RewardConfig
from raft.rewards.spec import TOKEN_VARIABLE

# ----------------------------------------------------------------------------------------------------------------------
# Flags of ``raft evaluate-reward``.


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


# ----------------------------------------------------------------------------------------------------------------------
# Flags of ``raft serve-reward``.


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


# ----------------------------------------------------------------------------------------------------------------------
# Flags of ``raft score``.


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
