"""Groups of ``raft align``'s flags: held-out evaluation, early stopping, rejection sampling, and the step size."""

import math
import re
from typing import Literal

from raft.algorithms.loop.algorithm_config import starts_like_raft
from raft.algorithms.loop.defaults import FIRST_RATE, HIGHEST_RATE, TARGET_STEP
from raft.core.config import require
from raft.core.flags import Group, Origin, argument
from raft.core.settings import Given, is_given
from raft.functional.stopping import Limits
from raft.rewards.combination import SUM, Combination, parse_judge_gate
from raft.rewards.spec import RewardSpec, parse_specs
from raft.rollout.samplers.kinds import HELP

MAX_HELD_OUT = 512


class HeldOutConfig(Group):
    """Held-out evaluation"""

    eval_dataset_path: str | None = argument(
        "raft:held_out_prompts",
        "Held-out prompts. none: validation_split_percentage of dataset_path.",
        reads="data",
    )
    validation_split_percentage: float = argument(
        5.0, "Percentage of dataset_path to hold out if eval_dataset_path is none."
    )
    num_eval_prompts: int | None = argument(
        MAX_HELD_OUT, "Use only N held-out prompts, from all over them; none: all.", ge=1
    )
    eval_every_n_iterations: int = argument(
        2,
        "Evaluate every N iterations, plus at start and end; 0: start and end only.",
        on_resume="next_iteration",
        ge=0,
    )
    eval_temperature: float = argument(0.5, "Temperature of held-out responses; 0: greedy.", ge=0)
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
        ge=1,
    )
    benchmark: list[str] = argument(
        [], "Measure at every evaluation: tasks of lm-eval, or files of questions with a column answer.", metavar="TASK"
    )
    benchmark_rows: int = argument(200, "Use the first N questions of each benchmark.", ge=1)

    def check(self) -> None:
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


# ----------------------------------------------------------------------------------------------------------------------
# Flags that only rejection sampling can use: guidance while sampling, other samplers' responses, earlier samples.

ALL = 10**9


def keep_argument() -> str:
    """Declare ``--keep_per_prompt``."""
    return argument(
        "1",
        "Keep the best N different responses to each prompt, or all that the discard rules leave. Only for raft and "
        "raft++.",
        metavar="N|all",
    )


def thoughts_argument() -> bool | None:
    """Declare ``--teacher_thoughts``."""
    return argument(
        None,
        "Whether another model's reasoning becomes part of its responses, so that a student is trained on it. Default: "
        "only reasoning that stands in the text of a response.",
    )


def num_kept(text: str, strategy: str) -> int:
    """Parse ``--keep_per_prompt``."""
    require(bool(re.fullmatch(r"[1-9]\d{0,8}|all", text)), f"--keep_per_prompt: got {text}, expected N >= 1 or all.")
    require(
        text == "1" or strategy != "top",
        f"--keep_per_prompt: got {text} with --collection_strategy top, expected local.",
    )
    return ALL if text == "all" else int(text)


class GuidanceConfig(Group):
    """Help while sampling (in neither training rows nor held-out prompts)"""

    sampling_system: str | None = argument(None, "Text added to the system message while sampling.")
    sampling_examples: str | None = argument(
        None, "Conversations that stand before each prompt while sampling, as worked examples.", reads="data"
    )


class PoolConfig(Group):
    """Further samples to select from and train on"""

    candidates: list[str] = argument(
        [],
        "Responses that compete with the policy's own: [NAME=] and a model or run, a file with the columns prompt and "
        f"response such as a run's unsolved.jsonl, {HELP}.",
        metavar="SOURCE",
        commas=False,
    )
    candidates_per_prompt: int = argument(1, "Responses to each prompt from each such model or endpoint.", ge=1)
    teacher_thoughts: bool | None = thoughts_argument()
    pool_iterations: int = argument(1, "Fine-tune on the selected samples of the last N iterations, each once.", ge=1)
    restart_from_initial: bool = argument(
        False,
        "Reset weights and optimizer before each iteration's training, as ReST-EM does. The default schedule is "
        "then constant.",
    )
    second_try: Literal["auto", "true", "false"] = argument(
        "auto",
        "With a checker, try a prompt without a correct response again: first with variants of its wrong responses, "
        "then after the run's own solutions to similar prompts. auto: not with a paid reward, and examples only while "
        "they help. true: always.",
        resolved_at_start=True,
    )


# ----------------------------------------------------------------------------------------------------------------------
# ``--target_step``, and how it interacts with ``--learning_rate``: see ``raft.algorithms.loop.step_size``.


class StepSizeConfig(Group):
    """Step size"""

    target_step: float = argument(
        0.0,
        "How far an iteration may move the model. RAFT adapts its learning rate to this (docs/rejection_sampling.md). "
        "Start again with 2 if the model gets worse, and with 8 if it learns too slowly. 0: a fixed rate. "
        "--learning_rate alone also fixes the rate, and with this flag it sets the first rate.",
        on_resume="next_iteration",
        ge=0,
    )


def overruled_in_files(given: Given) -> set[str]:
    """Name the step-size settings of a config file to ignore if the user changes the rate, algorithm or LoRA.

    A run's config.yaml without ``origins`` does not say whether its ``target_step`` and ``learning_rate`` were
    defaults.
    """
    if given.origin("target_step") != "file":
        return set()
    if given.origin("learning_rate") == "user":
        return {"target_step"}
    is_raft = starts_like_raft(given.get("algorithm", "raft"))
    # A run's config.yaml lists every flag, including these two, which users rarely set.
    is_saved_config = all(given.origin(name) == "file" for name in ("adam_epsilon", "changed_inputs"))
    is_default_rate = (
        is_saved_config and given["target_step"] == TARGET_STEP and given.get("learning_rate") in FIRST_RATE.values()
    )
    if given.origin("algorithm") == "user" and not is_raft:
        return {"target_step", "learning_rate"} if given["target_step"] else set()
    training_differs = not is_raft or given.origin("use_lora") == "user"
    return {"target_step", "learning_rate"} if is_default_rate and training_differs else set()


def describe_step_size(
    target_step: float, first_rate: float, origin: Origin, origin_of_target: Origin, of_lora: float = 1.0
) -> str:
    """Say that a run adapts its learning rate, with a warning if the user may believe that it is fixed.

    Args:
        origin, origin_of_target: where ``--learning_rate`` and ``--target_step`` were set.
        of_lora: the factor by which the LoRA settings scale the default rate.
    """
    target = f"--target_step {target_step:g}"
    is_default_rate = any(
        math.isclose(first_rate, rate * scale * of_lora)
        for rate in FIRST_RATE.values()
        for scale in (1, target_step / TARGET_STEP)
    )
    is_edited = origin in ("file", "default_run") and not is_default_rate  # a run's config.yaml has both settings
    if origin_of_target != "user" and (origin == "user" or is_edited):
        rate = f"--learning_rate {first_rate:g}"
        return f"warning: with {target}, {rate} is only the first rate. For a fixed rate, pass --target_step 0"
    return f"learning rate: starts at {first_rate:g}, and then follows the measured steps ({target})"


def highest_rate(first_rate: float, *, use_lora: bool, scale: float = 1.0) -> float:
    """Return the highest learning rate that the rate search may set, even if the policy hardly moves."""
    return max(first_rate, scale * HIGHEST_RATE["lora" if use_lora else "full"])


class StoppingConfig(Group):
    """Model selection and early stopping"""

    # The limits of best/ cannot change on resume: new limits might choose a policy whose weights no longer exist.
    best_min_distinct_2: float | None = argument(
        None,
        "best/ must keep at least this fraction of the initial held-out distinct-2, such as 0.8; none: no limit.",
        ge=0,
        le=1,
    )
    best_max_kl: float | None = argument(
        None, "Maximum held-out KL of best/ to the reference policy, in nats per token; none: no limit.", ge=0
    )
    best_max_length_ratio: float | None = argument(
        None,
        "Maximum mean held-out response length of best/, relative to that before training; none: no limit.",
        ge=1,
    )
    early_stopping: Literal["none", "level", "falling", "both"] = argument(
        "none",
        "level: stop after early_stopping_patience evaluations without improvement. falling: stop when held-out reward "
        "drops significantly while training reward rises. none: report only.",
        on_resume="free",
    )
    early_stopping_patience: int = argument(
        3, "Evaluations without improvement after which the held-out reward has plateaued.", on_resume="free", ge=1
    )
    early_stopping_min_gain: float = argument(
        0.0, "An improvement is a held-out reward that is higher by more than this.", on_resume="free", ge=0
    )

    @property
    def limits(self) -> Limits:
        """Limits of the best policy."""
        return Limits(self.best_min_distinct_2, self.best_max_kl, self.best_max_length_ratio)
