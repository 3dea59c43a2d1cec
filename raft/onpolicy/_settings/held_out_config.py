"""Flags of the held-out evaluation and its judges."""

from __future__ import annotations

from dataclasses import dataclass

from raft.core.argument import argument
from raft.core.config import check_at_least, require
from raft.core.origins import is_given
from raft.rewards.combination import SUM, Combination, parse_judge_gate
from raft.rewards.spec import RewardSpec, parse_specs

MAX_HELD_OUT = 512


@dataclass(frozen=True)
class HeldOutConfig:
    """Held-out evaluation"""

    eval_dataset_path: str | None = argument(
        "raft:held_out_prompts",
        "Held-out prompts. none: validation_split_percentage of dataset_path.",
        reads="data",
    )
    validation_split_percentage: float = argument(
        5.0, "Percentage of dataset_path to hold out if eval_dataset_path is none."
    )
    num_eval_prompts: int | None = argument(MAX_HELD_OUT, "Use only N held-out prompts, from all over them; none: all.")
    eval_every_n_iterations: int = argument(
        2, "Evaluate every N iterations, plus at start and end; 0: start and end only.", on_resume="next_iteration"
    )
    eval_temperature: float = argument(0.5, "Temperature of held-out responses; 0: greedy.")
    judge: list[str] = argument(
        [],
        "Held-out judges: reward sources, in the syntax of --reward, that only watch. If the reward rises while their "
        "scores fall, the policy exploits the reward. To train with an LLM judge, pass it as --reward.",
        metavar="SPEC",
        commas=False,
    )
    judge_gate: str | None = argument(
        None,
        'Which held-out judge scores which responses: a gate such as "A if harmful else B", with their names and a '
        "column of the prompts. A held-out judge that the gate does not name scores all responses.",
    )
    judge_samples: bool = argument(False, "Held-out judges also score the training samples of every iteration.")
    group_by: str | None = argument(
        None,
        "Column of the held-out prompts by which the summary groups its scores. Default: harmful, if the prompts "
        "have it.",
        metavar="COLUMN",
        on_resume="free",
    )
    eval_samples_per_prompt: int = argument(
        1,
        "From 2: also sample this many responses to each held-out prompt at --temperature, for pass@k. The checkers "
        "say what is correct; without any, a reward of at least --discard_below, else 1, or 0 if all are rules.",
    )
    benchmark: list[str] = argument(
        [], "Measure at every evaluation: tasks of lm-eval, or files of questions with a column answer.", metavar="TASK"
    )
    benchmark_rows: int = argument(200, "Use the first N questions of each benchmark.")

    def __post_init__(self) -> None:
        check_at_least(0, self, "eval_temperature", "eval_every_n_iterations")
        check_at_least(1, self, "num_eval_prompts", "eval_samples_per_prompt", "benchmark_rows")
        require(
            self.eval_dataset_path is not None or self.validation_split_percentage > 0,
            "--validation_split_percentage: got 0, expected a number > 0 without --eval_dataset_path.",
        )
        self.gate()

    @property
    def is_split_open(self) -> bool:
        """Whether the size of the file decides how many of its rows are held out."""
        return not is_given(self, "validation_split_percentage")

    def judges(self) -> list[RewardSpec]:
        """Parse the judges, in order."""
        return parse_specs(self.judge, "--judge")

    def gate(self) -> Combination:
        """The parsed ``judge_gate``."""
        names = [spec.name for spec in self.judges()]
        return parse_judge_gate(self.judge_gate, names) if self.judge_gate else SUM
