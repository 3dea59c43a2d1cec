"""Flags of ``raft evaluate-reward``."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar

from raft.core.argument import argument
from raft.core.config import require
from raft.core.inputs import HasInputs, Inputs
from raft.data.reading import ReadingConfig, ReadingWithSystem, data_argument
from raft.functional.probes import PROBES
from raft.rewards.config import RemoteCodeConfig, RewardConfig


@dataclass(frozen=True)
class PairOptions:
    """Preference pairs"""

    dataset_path: str = data_argument("Preference pairs")
    validation_split_percentage: float = argument(
        0.0, "Evaluate the N percent of the rows that raft reward holds out; 0: all rows."
    )
    num_rows: int | None = argument(None, "Use only the first N pairs, before the split.")


@dataclass(frozen=True)
class MeasureOptions:
    """Measurements"""

    num_probed_pairs: int | None = argument(
        None,
        f"Pairs, spread evenly over the data, whose chosen response is also scored in {len(PROBES)} perturbed versions "
        "(such as padded, truncated or empty). Default: all; 0 disables this.",
    )
    num_buckets: int = argument(4, "Number of margin buckets for accuracy, of about equal size.")
    length_tolerance: float = argument(
        25.0, "Maximum length difference of length-matched pairs, in percent of the longer response."
    )

    def __post_init__(self) -> None:
        probed, tolerance = self.num_probed_pairs, self.length_tolerance
        require(probed is None or probed >= 0, f"--num_probed_pairs: got {probed}, expected an integer >= 0.")
        require(self.num_buckets >= 1, f"--num_buckets: got {self.num_buckets}, expected an integer >= 1.")
        require(0 <= tolerance < 100, f"--length_tolerance: got {tolerance}, expected a number in [0, 100).")


@dataclass(frozen=True)
class ReportOptions:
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
class EvaluateRewardConfig(HasInputs):
    """Evaluate a reward on preference pairs: accuracy, calibration, length bias, robustness."""

    pairs: PairOptions = field(default_factory=PairOptions)
    reading: ReadingConfig = field(default_factory=ReadingWithSystem)
    reward: RewardConfig = field(default_factory=RewardConfig)
    code: RemoteCodeConfig = field(default_factory=RemoteCodeConfig)
    measures: MeasureOptions = field(default_factory=MeasureOptions)
    report: ReportOptions = field(default_factory=ReportOptions)

    def inputs(self) -> Inputs:
        """See :class:`HasInputs`."""
        return Inputs(reward=self.reward)

    examples: ClassVar[tuple[str, ...]] = (
        "raft evaluate-reward --dataset_path pairs.jsonl --reward_model_or_path output_models/reward/final "
        "--validation_split_percentage 10",
        "raft evaluate-reward --reward_model_or_path raft:harmless --dataset_path unseen.jsonl "
        "--update_card data/reward_models/harmless/README.md",
    )
