"""The config of ``raft align``, and the groups of flags for sampling and evaluation that every on-policy run has.

Start at :class:`OnPolicyConfig`, which lists the groups, and :class:`AlignConfig`, which adds those of ``raft align``.
Their class methods are hooks of the flag parser: see ``raft.core.settings.CommandConfig``. The groups that define the
algorithm are in ``algorithm_config``. Flag names follow LMFlow's RaftAligner where it has them.

The *default run* is the small demo ``raft:default``, which runs if the user names no data and no reward. A *phase* is
the part of a run that uses one algorithm: ``--algorithm raft,grpo`` has two. An algorithm's ``Needs`` declare what it
requires, such as importance ratios. A *checker* is a reward that says whether a response is correct.
"""

from collections.abc import Mapping
from copy import replace
from dataclasses import dataclass, field
from typing import Any, ClassVar, Literal

from raft.algorithms.loop.algorithm_config import (
    ONLINE_DPO,
    UNTIL_CORRECT,
    AlgorithmConfig,
    GuidanceConfig,
    Needs,
    OnlineDpoConfig,
    PoolConfig,
    RaftConfig,
    ReplayConfig,
    RoundsConfig,
    StepSizeConfig,
    check_unchanged,
    is_like_raft,
    needs_of,
    starts_like_raft,
)
from raft.algorithms.loop.defaults import ALIGN, FIRST_RATE, ON_POLICY, TARGET_STEP, TASK_FLAGS, align_defaults
from raft.core.config import (
    LoraConfig,
    ModelConfig,
    RunConfig,
    SharedBaseConfig,
    TrainingConfig,
    require,
)
from raft.core.default_rules import Default, derive, unconditional_defaults
from raft.core.flags import Group, argument
from raft.core.settings import DRY_RUN, CommandConfig, Given, Inputs, is_given
from raft.data.reading import ReadingConfig
from raft.data.tokens.token_rows import SampledWith
from raft.functional.stopping import Limits
from raft.rewards.combination import SUM, Combination, parse_judge_gate
from raft.rewards.config import RewardConfig
from raft.rewards.discard_rules import DiscardConfig
from raft.rewards.spec import RewardSpec, parse_specs
from raft.rollout.decoding.backend_config import BackendConfig
from raft.rollout.episodes.config import ActingConfig
from raft.rollout.generation import SamplingParams

MAX_HELD_OUT = 512  # the default of --num_eval_prompts


class SamplingConfig(Group):
    """Sampling"""

    system: str | None = argument(
        None,
        "System message of all conversations that have none: prompts, held-out prompts and replayed rows. none: that "
        "of the template.",
    )
    temperature: float = argument(1.0, "Sampling temperature (lambda in the paper).")
    top_p: float = argument(
        1.0, "Nucleus sampling: keep the smallest token set with this probability mass; 1 disables top-p.", gt=0, le=1
    )
    top_k: int = argument(0, "Sample from the top_k most likely tokens; 0 disables top-k.", ge=0)
    output_min_length: int = argument(
        1, "Minimum response length in tokens, unless a stop string ends it; EOS is masked until then."
    )
    output_max_length: int = argument(
        64,
        "Maximum response length in tokens, EOS included. Set it with tools.",
        aliases=("max_new_tokens",),
        ge=1,
    )
    output_max_length_from: int | None = argument(
        None,
        "Draw the maximum length of each training response from [output_max_length_from, output_max_length], as "
        "TRL's LengthSampler does; none: output_max_length for all.",
    )
    prompt_max_length: int = argument(256, "Drop prompts with more tokens; the count is printed.", ge=1)
    stop: list[str] = argument(
        [], "Stop strings that end a response, such as ###Human. Default: those of the model's training.", commas=False
    )
    inference_batch_size_per_device: int | None = argument(
        None,
        "Responses generated per batch on each rank. Default: up to 256 on a CPU; on a GPU, up to 1,024, as many as "
        "its free memory holds.",
        resolved_at_start=True,
        ge=1,
    )
    may_be_greedy: ClassVar[bool] = False  # whether the command accepts --temperature 0

    def check(self) -> None:
        require(
            self.temperature > 0 or self.may_be_greedy,
            f"--temperature: got {self.temperature}, expected a number > 0 (greedy samples are identical and cannot be "
            "ranked).",
        )
        require(
            0 <= self.output_min_length <= self.output_max_length,
            f"--output_min_length: got {self.output_min_length}, expected an integer in [0, {self.output_max_length}] "
            "(--output_max_length). It forbids EOS; LMFlow's flag of that name is --output_max_length_from.",
        )
        shortest = self.output_max_length_from
        low, high = max(1, self.output_min_length), self.output_max_length
        require(
            shortest is None or low <= shortest <= high,
            f"--output_max_length_from: got {shortest}, expected an integer in [{low}, {high}] (--output_min_length to "
            "--output_max_length).",
        )
        require(all(self.stop), "--stop: got an empty string, expected a text.")

    @property
    def rollout_batch_size(self) -> int:
        """``inference_batch_size_per_device``, once it is resolved."""
        assert self.inference_batch_size_per_device is not None, "resolved before the first sample"
        return self.inference_batch_size_per_device

    def sampled_with(self, model: str) -> SampledWith | None:
        """Return the sampling settings that are stored with training samples, so that the loss can use them."""
        return SampledWith.of(model, self.temperature, self.top_p, self.top_k)

    def for_training(self) -> SamplingParams:
        """Return the sampling parameters for training, where the maximum length may vary between responses."""
        return replace(self.at(self.temperature), max_tokens_from=self.output_max_length_from)

    def at(self, temperature: float) -> SamplingParams:
        """Return the sampling parameters at ``temperature``, with a fixed maximum length."""
        return SamplingParams(
            temperature=temperature,
            top_p=self.top_p,
            top_k=self.top_k,
            max_tokens=self.output_max_length,
            min_tokens=self.output_min_length,
            stop=tuple(self.stop),
        )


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
        "If 2 or more, also sample this many responses to each held-out prompt at --temperature, for pass@k. The "
        "checkers say what is correct. Without a checker, a response needs a reward of at least --discard_below, "
        "whose default here is 1, or 0 if all rewards are rules.",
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
        self.gate()  # raises for an invalid value

    @property
    def is_split_open(self) -> bool:
        """Whether the user has not set ``--validation_split_percentage``, so that the size of the file decides it."""
        return not is_given(self, "validation_split_percentage")

    def judges(self) -> list[RewardSpec]:
        """Parse the judges, in order."""
        return parse_specs(self.judge, "--judge")

    def gate(self) -> Combination:
        """Parse ``--judge_gate``."""
        names = [spec.name for spec in self.judges()]
        return parse_judge_gate(self.judge_gate, names) if self.judge_gate else SUM


class MeasuringConfig(Group):
    """Policy metrics"""

    kl_num_responses: int = argument(
        8,
        "Responses per iteration and evaluation used to measure entropy and KL to the reference policy; 0 disables "
        "both (and, without LoRA, saves one model copy on rank 0).",
        ge=0,
    )
    perplexity_dataset_path: str | None = argument(
        None,
        "Texts for perplexity at every evaluation: conversations, pairs (chosen response) or plain texts. none: the "
        "responses in the held-out rows, if any.",
        reads="data",
    )
    perplexity_num_texts: int = argument(32, "Use the first N of them; 0 disables perplexity.", ge=0)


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


class DriftConfig(Group):
    """Drift watch (warns of features that spread in the responses because selection favours them)"""

    drift_ratio: float = argument(
        1.5, "Alarm if a feature is at least this many times as frequent as at the start.", on_resume="free", ge=1
    )
    drift_share: float = argument(
        0.03,
        "Alarm only if the feature occurs in at least this fraction of the responses.",
        on_resume="free",
        gt=0,
        lt=1,
    )
    drift_prompts: int = argument(4, "Alarm only if the feature occurs for at least N prompts.", on_resume="free", ge=1)
    drift_false_alarms: float = argument(
        0.05,
        "Probability of any false alarm in a run without drift; 0 disables the drift watch.",
        on_resume="free",
        ge=0,
        lt=1,
    )


ONLY_FOR_RAFT = {
    "discard_below",
    "discard_unfinished",
    "learning_rate",
    "num_train_epochs",
    "per_device_train_batch_size",
}
"""Settings of the default run that apply only to raft and raft++: other algorithms learn from wrong answers, too."""

COMMON_FLAGS = (
    *("model_name_or_path", "dataset_path", "columns", "prompt_template", "system", "reward_model_or_path", "reward"),
    *("max_minutes", "output_max_length", "eval_dataset_path", "validation_split_percentage"),
    *("learning_rate", "use_lora", "output_dir", "resume"),
)
"""The flags that a first run needs, for the short ``--help``."""


@dataclass(frozen=True)
class OnPolicyConfig(CommandConfig):
    """The groups of every on-policy run; an algorithm with flags of its own adds groups in a subclass."""

    model: ModelConfig = field(default_factory=ModelConfig)
    raft: RaftConfig = field(default_factory=RaftConfig)
    reading: ReadingConfig = field(default_factory=ReadingConfig)
    sampling: SamplingConfig = field(default_factory=SamplingConfig)
    rounds: RoundsConfig = field(default_factory=RoundsConfig)
    backend: BackendConfig = field(default_factory=BackendConfig)
    reward: RewardConfig = field(default_factory=RewardConfig)
    discard: DiscardConfig = field(default_factory=DiscardConfig)
    held_out: HeldOutConfig = field(default_factory=HeldOutConfig)
    measuring: MeasuringConfig = field(default_factory=MeasuringConfig)
    stopping: StoppingConfig = field(default_factory=StoppingConfig)
    lora: LoraConfig = field(default_factory=LoraConfig)
    training: TrainingConfig = field(default_factory=TrainingConfig)
    replay: ReplayConfig = field(default_factory=ReplayConfig)
    sharing: SharedBaseConfig = field(default_factory=SharedBaseConfig)
    drift: DriftConfig = field(default_factory=DriftConfig)
    run: RunConfig = field(default_factory=RunConfig)
    acting: ActingConfig = field(default_factory=ActingConfig, kw_only=True)

    def inputs(self) -> Inputs:
        return Inputs(self.run, self.reward, self.held_out.judges(), self.discard)

    def __post_init__(self) -> None:
        require(self.lora.use_lora or not self.backend.vllm_adapter_only, "--vllm_adapter_only requires --use_lora.")
        require(
            self.stopping.best_max_kl is None or self.measuring.kl_num_responses > 0,
            "--best_max_kl requires --kl_num_responses > 0.",
        )
        require(
            self.stopping.early_stopping == "none" or self.held_out.eval_every_n_iterations > 0,
            "--early_stopping requires --eval_every_n_iterations > 0.",
        )

    @property
    def needs_of_phases(self) -> list[Needs]:
        """The needs of each algorithm of the run, in order."""
        return [Needs(own_steps=False)]  # subclasses override this

    @property
    def needs(self) -> Needs:
        """The needs of the run's first algorithm."""
        return self.needs_of_phases[0]

    @property
    def discards_wrong(self) -> bool:
        """Whether responses that a checker rejects are discarded. By default, raft does so, but grpo does not."""
        applies = self.needs.selects or bool(self.discard.discard_wrong)
        return applies and self.discard.discards_wrong(self.raft.collection_strategy)

    @property
    def uses_ratios(self) -> bool:
        """Whether an update weights tokens by their probability when they were sampled."""
        return any(needs.ratios for needs in self.needs_of_phases)

    @property
    def has_own_steps(self) -> bool:
        """Whether ``--updates_per_iteration``, and not the batch size, decides the rows of a step in every phase."""
        return all(needs.own_steps for needs in self.needs_of_phases)

    @property
    def is_anchored(self) -> bool:
        """Whether the loss has RAFT's KL term, the anchor. Only ``raft align`` with a single phase can have it."""
        return False

    @property
    def other_models(self) -> dict[str, tuple[str, str]]:
        """The other trained models that have their own initial weights, such as a critic: ``{name: (flag, path)}``."""
        return {}

    defaults: ClassVar[tuple[Default, ...]] = ON_POLICY

    @classmethod
    def dependent_defaults(cls, given: Mapping[str, Any]) -> dict[str, Any]:
        return derive(ON_POLICY, given)

    @classmethod
    def ignored_in_files(cls, given: Given) -> set[str]:
        """Let the user's ``--reward_model_or_path`` replace the ``reward`` of raft:default."""
        if given.is_choice("reward_model_or_path") and not given.is_choice("reward"):
            return {"reward"}
        return set()

    default_run: ClassVar[str | None] = "raft:default"
    replaces_default_run: ClassVar[tuple[str, ...]] = TASK_FLAGS

    @classmethod
    def ignored_in_default_run(cls, given: Mapping[str, Any]) -> set[str]:
        """Name the settings of the demo that do not apply to this command."""
        return ONLY_FOR_RAFT | {"raft_batch_size", "num_samples_per_prompt"}

    extra_help: ClassVar[tuple[tuple[str, str], ...]] = (DRY_RUN,)


class OnPolicyTrainingConfig(TrainingConfig):
    """Training"""

    num_train_epochs: int = argument(1, "Passes over the responses that an iteration trains on.", ge=1)


class AlignTrainingConfig(OnPolicyTrainingConfig):
    """Training"""

    learning_rate: float = argument(
        unconditional_defaults(ALIGN)["learning_rate"],
        "Peak learning rate of AdamW. Leave it unset for RAFT, which then finds a rate for the model: see "
        "--target_step.",
        ge=0,
    )


@dataclass(frozen=True)
class AlignConfig(OnPolicyConfig):
    """Align a language model by reward-ranked fine-tuning (RAFT, arXiv 2304.06767).

    Give it a model, prompts, a reward and a time limit. It chooses the other settings for your task, such as the batch
    size, the responses per prompt and the temperature.
    """

    training: AlignTrainingConfig = field(
        default_factory=lambda: AlignTrainingConfig.with_defaults(**unconditional_defaults(ALIGN))
    )
    algorithm: AlgorithmConfig = field(default_factory=AlgorithmConfig)
    dpo: OnlineDpoConfig = field(default_factory=OnlineDpoConfig)
    guidance: GuidanceConfig = field(default_factory=GuidanceConfig)
    pool: PoolConfig = field(default_factory=PoolConfig)
    step: StepSizeConfig = field(default_factory=StepSizeConfig, kw_only=True)

    def __post_init__(self) -> None:
        super().__post_init__()
        if len(self.needs_of_phases) == 1:
            self._refuse_unused_flags()
            return
        self.phases()  # building the two configs checks each of them
        rule, _ = self.algorithm.switch_rule
        require(
            rule != "entropy" or self.measuring.kl_num_responses > 0,
            "--switch_when entropy requires --kl_num_responses > 0.",
        )

    def _refuse_unused_flags(self) -> None:
        """Raise UserError if the user has set a flag that the run's algorithm would ignore."""
        algorithm, needs = self.algorithm.algorithm, self.needs
        if not needs.is_like_raft:
            check_unchanged(self.step, algorithm, expected="raft")
        if not needs.pairs:
            check_unchanged(self.dpo, algorithm, expected=f"--algorithm {ONLINE_DPO}")
        if needs.pool:  # such as raft, which accepts all flags of the groups ``guidance`` and ``pool``
            return
        exempt: tuple[str, ...]  # the flags of those groups that the algorithm accepts
        if needs.ratios:  # such as grpo
            expected = "raft: importance weights need samples of the current policy"
            exempt = ()
        else:  # such as online-dpo, which can train on guided responses and on those of other models
            expected = "raft"
            exempt = ("candidates", "candidates_per_prompt", *vars(self.guidance))
        if self.pool.second_try == "false":  # every algorithm accepts --second_try false
            exempt = (*exempt, "second_try")
        for group in (self.guidance, self.pool):
            check_unchanged(group, algorithm, expected=expected, exempt=exempt)

    def phases(self) -> tuple[AlignConfig, AlignConfig]:
        """Split the config of ``--algorithm FIRST,SECOND`` into one config for each algorithm.

        FIRST keeps the flags for selecting responses, such as the discard rules. SECOND gets their defaults.
        """
        flags = self.algorithm
        first, second = map(flags.for_phase, flags.algorithm.split(","))
        rate = self.training.learning_rate if flags.switch_learning_rate is None else flags.switch_learning_rate
        rounds = self.rounds
        if rounds.sampling_strategy == UNTIL_CORRECT:
            rounds = RoundsConfig(sampling_strategy="fixed")
        second_config = replace(
            self,
            algorithm=second,
            rounds=rounds,
            raft=replace(self.raft, keep_per_prompt="1", deduplicate_responses=False),
            sampling=replace(self.sampling, temperature=flags.switch_temperature or self.sampling.temperature),
            training=replace(self.training, learning_rate=rate),
            discard=DiscardConfig(),
            guidance=GuidanceConfig(),
            pool=PoolConfig(),
            step=StepSizeConfig(),
        )
        return replace(self, algorithm=first, dpo=OnlineDpoConfig()), second_config

    @property
    def needs_of_phases(self) -> list[Needs]:
        return needs_of(self.algorithm.algorithm)

    @property
    def is_anchored(self) -> bool:
        return is_like_raft(self.algorithm.algorithm) and self.algorithm.kl_loss_coefficient > 0

    @classmethod
    def ignored_in_default_run(cls, given: Mapping[str, Any]) -> set[str]:
        """Name the settings of the demo that conflict with the user's algorithm or ``--top_reward_percentage``."""
        ignored: set[str] = set()
        if not needs_of(given.get("algorithm", "raft"))[0].selects:
            ignored |= ONLY_FOR_RAFT
        if "top_reward_percentage" in given:
            ignored.add("num_samples_per_prompt")
        return ignored

    defaults: ClassVar[tuple[Default, ...]] = ALIGN

    @classmethod
    def dependent_defaults(cls, given: Mapping[str, Any]) -> dict[str, Any]:
        return align_defaults(given)

    @classmethod
    def ignored_in_files(cls, given: Given) -> set[str]:
        return OnPolicyConfig.ignored_in_files(given) | _overruled_step_settings(given)

    first_groups: ClassVar[tuple[str, ...]] = ("model", "raft", "algorithm", "dpo")
    common: ClassVar[tuple[str, ...]] = (*COMMON_FLAGS, "algorithm", "target_step")
    examples: ClassVar[tuple[str, ...]] = (
        "raft align --model_name_or_path my-model --dataset_path questions.jsonl --reward rule:math --max_minutes 60 "
        "--output_dir output_models/math",
        "raft align --model_name_or_path output_models/sft/final --dataset_path prompts.jsonl "
        "--reward output_models/reward/final --max_minutes 60 --output_dir output_models/raft",
    )


def _overruled_step_settings(given: Given) -> set[str]:
    """Name the step-size settings of a config file that no longer apply after the user's flags.

    For example, ``--learning_rate 1e-5`` asks for a fixed rate, so the file's ``target_step`` must not adapt it.
    """
    if given.origin("target_step") != "file":
        return set()
    if given.origin("learning_rate") == "user":  # a rate on the command line is a fixed rate
        return {"target_step"}

    search_settings = {"target_step", "learning_rate"}  # in a search, the file's rate is only the first one
    is_raft = starts_like_raft(given.get("algorithm", "raft"))
    if given.origin("algorithm") == "user" and not is_raft:  # such as --algorithm grpo: only RAFT searches for a rate
        return search_settings if given["target_step"] else set()  # with target_step 0, the file's rate is fixed

    # A run's config.yaml also lists RAFT's default rate, which suits neither another algorithm nor a new --use_lora.
    if not _has_default_search_of_run(given):
        return set()
    if not is_raft or given.origin("use_lora") == "user":
        return search_settings
    return set()


def _has_default_search_of_run(given: Given) -> bool:
    """Whether the config file is a run's config.yaml, with RAFT's default ``target_step`` and first rate."""
    # A run saves all flags. A hand-written file hardly ever has both of these two.
    is_saved_by_run = all(given.origin(name) == "file" for name in ("adam_epsilon", "changed_inputs"))
    has_default_values = given["target_step"] == TARGET_STEP and given.get("learning_rate") in FIRST_RATE.values()
    return is_saved_by_run and has_default_values
