"""The flags of ``raft align``. Names follow LMFlow's RaftAligner where it has them."""

import math
from collections.abc import Mapping
from copy import replace
from dataclasses import dataclass, field
from typing import Any, ClassVar, Literal

from raft.algorithms.loop.algorithm_config import (
    ONLINE_DPO,
    UNTIL_CORRECT,
    AlgorithmConfig,
    Needs,
    OnlineDpoConfig,
    ReplayConfig,
    RoundsConfig,
    check_unchanged,
    is_like_raft,
    needs_of,
)
from raft.algorithms.loop.config_groups import (
    GuidanceConfig,
    HeldOutConfig,
    PoolConfig,
    StepSizeConfig,
    StoppingConfig,
    keep_argument,
    num_kept,
    overruled_in_files,
)
from raft.algorithms.loop.defaults import ALIGN, OF_A_TASK, ON_POLICY, of_align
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
from raft.core.settings import DRY_RUN, CommandConfig, Given, Inputs
from raft.data.reading import ReadingConfig
from raft.data.tokens.token_rows import SampledWith, loss_distribution_argument
from raft.rewards.config import RewardConfig
from raft.rewards.discard_rules import DiscardConfig
from raft.rollout.decoding.backend_config import BackendConfig
from raft.rollout.episodes.config import ActingConfig
from raft.rollout.generation import SamplingParams


class RaftConfig(Group):
    """RAFT"""

    dataset_path: str = argument(
        "raft:prompts",
        "Prompts: file, directory or hub name in any format of docs/data.md. Responses in the data are ignored. If "
        "neither prompts nor a reward are given, a small demo runs (raft:default).",
        reads="data",
    )
    num_raft_iteration: int = argument(
        6,
        "Iterations of sampling, ranking and fine-tuning.",
        on_resume="next_iteration",
        ge=1,
    )
    raft_batch_size: int = argument(
        16,
        "b: of b*k responses sampled per iteration, b are kept and trained on. Algorithms that train on all of them "
        "sample k for each of b prompts.",
        ge=1,
    )
    collection_strategy: Literal["top", "local", "random"] = argument(
        "local",
        "local: best of k responses for each of b prompts. top: best b of b*k prompts with one response each. random: "
        "sampled like local, selected at random (control).",
    )
    top_reward_percentage: float | None = argument(
        None, "Fraction of samples kept, 1/k: 0.125 keeps one in eight. Use this or --num_samples_per_prompt."
    )
    num_samples_per_prompt: int | None = argument(None, "k, responses sampled per kept response.", ge=1)
    deduplicate_responses: bool = argument(
        False,
        "Select each response text at most once per iteration; other prompts keep their next best response. Only for "
        "raft and raft++.",
    )
    kl_coefficient: float = argument(
        0.0,
        "KL penalty beta: rank by reward - beta * log(policy / reference). Above 0, every device needs the reference "
        "policy.",
        ge=0,
    )
    missing_eos_penalty: float = argument(
        0.0,
        "Subtract this from the reward of a response that reached the maximum length, in training only. inf: it "
        "counts as the worst response to its prompt, unless the model ends hardly any, as base models do.",
        metavar="X|inf",
        ge=0,
    )
    save_every_n_iterations: int | None = argument(
        None,
        "Write a checkpoint for --resume every N iterations; 0: only by --save_every_minutes. Default: by time.",
        on_resume="free",
        ge=0,
    )
    save_steps: int = argument(
        0,
        "Also checkpoint within an iteration, every N optimizer steps. See also --save_every_minutes.",
        on_resume="free",
        ge=0,
    )
    save_total_limit: int = argument(1, "Checkpoints to keep; older ones are deleted.", on_resume="free", ge=1)
    keep_per_prompt: str = keep_argument()
    export_every_n_iterations: int = argument(
        0, "Evaluate the policy and save it as a model in exports/ every N iterations; 0: never.", ge=0
    )

    @property
    def num_kept(self) -> int:
        """The most responses to keep per prompt."""
        return num_kept(self.keep_per_prompt, self.collection_strategy)

    save_every_minutes: float | None = argument(
        None,
        "Write a checkpoint after an iteration if the last one is this old; 0: never. Without this flag and "
        "--save_every_n_iterations: about one minute per GiB of a checkpoint, at most 30.",
        on_resume="free",
        ge=0,
    )
    write_in_background: bool | None = argument(
        None,
        "Compute metrics, and write files and checkpoints from a copy in host memory, while the run continues. "
        "Default: on GPUs; on CPUs, from 50 million trained weights if memory is ample.",
        on_resume="free",
    )
    skip_solved: str | None = argument(
        None,
        "Skip the training prompts that were always solved, according to this pass_rates.jsonl of raft probe.",
        metavar="FILE",
        reads="file",
    )
    max_minutes: float | None = argument(
        None,
        "Train on as many prompts as fit into this time, with loading and evaluations. Set it for every real run, "
        "which otherwise ends after a few iterations. The learning rate's schedule ends with it. A run takes at least "
        "one iteration.",
        on_resume="next_iteration",
        gt=0,
    )
    loss_distribution: Literal["sampling", "model"] = loss_distribution_argument()

    def check(self) -> None:
        num_kept(self.keep_per_prompt, self.collection_strategy)
        if self.top_reward_percentage is None:
            return
        fraction, k = self.top_reward_percentage, self.num_samples_per_prompt
        require(
            0 < fraction <= 1 and abs(1 / fraction - round(1 / fraction)) < 0.05,
            f"--top_reward_percentage: got {fraction}, expected 1/k for an integer k: 0.5, 0.25, 0.2, 0.125, ...",
        )
        require(
            k in (None, round(1 / fraction)),
            f"--top_reward_percentage {fraction} implies --num_samples_per_prompt {round(1 / fraction)}, got {k}. Set "
            "only one of them.",
        )

    @property
    def k(self) -> int:
        """Responses sampled for each one that is trained on."""
        if self.top_reward_percentage is not None:
            return round(1 / self.top_reward_percentage)
        return self.num_samples_per_prompt or 8

    @property
    def fixed_eos_penalty(self) -> float:
        """The finite part of ``--missing_eos_penalty``: 0 for ``inf``, which ranks a cut-off response last instead."""
        return 0.0 if math.isinf(self.missing_eos_penalty) else self.missing_eos_penalty

    @property
    def num_prompts(self) -> int:
        """Prompts per iteration."""
        return self.raft_batch_size * self.k if self.collection_strategy == "top" else self.raft_batch_size

    @property
    def samples_per_prompt(self) -> int:
        """Responses sampled for each prompt of an iteration."""
        return 1 if self.collection_strategy == "top" else self.k


class SamplingConfig(Group):
    """Sampling"""

    system: str | None = argument(
        None,
        "System message of all conversations that have none: prompts, held-out prompts and replayed rows. none: that "
        "of the template.",
    )
    temperature: float = argument(1.0, "Sampling temperature (lambda in the paper).", ge=0)
    top_p: float = argument(
        1.0, "Nucleus sampling: keep the smallest token set with this probability mass; 1 disables top-p.", gt=0, le=1
    )
    top_k: int = argument(0, "Sample from the top_k most likely tokens; 0 disables top-k.", ge=0)
    output_min_length: int = argument(1, "Minimum response length in tokens; EOS is masked until then.")
    output_max_length: int = argument(
        64,
        "Maximum response length in tokens, EOS included. Set it for a model that thinks, and with tools.",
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
    may_be_greedy: ClassVar[bool] = False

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
        shortest, low, high = self.output_max_length_from, max(1, self.output_min_length), self.output_max_length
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
        """The needs of the run's algorithm, or of both in a switch."""
        return [Needs(own_steps=False)]

    @property
    def needs(self) -> Needs:
        """The needs of the run's first algorithm."""
        return self.needs_of_phases[0]

    @property
    def discards_wrong(self) -> bool:
        """Whether responses that a checker rejects are discarded. By default, only selecting algorithms do so."""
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
        """Whether RAFT's loss has the anchor. In a switch, ``--kl_loss_coefficient`` is for the policy gradient."""
        return False

    @property
    def other_models(self) -> dict[str, tuple[str, str]]:
        """The flag and the path of each engine that does not start from the policy's weights, by its name."""
        return {}

    defaults: ClassVar[tuple[Default, ...]] = ON_POLICY

    @classmethod
    def dependent_defaults(cls, given: Mapping[str, Any]) -> dict[str, Any]:
        """Derive the defaults that depend on other flags."""
        return derive(ON_POLICY, given)

    @classmethod
    def ignored_in_files(cls, given: Given) -> set[str]:
        """Settings of ``--config`` files that other flags overrule: a reward model replaces that of raft:default."""
        return {"reward"} if given.is_choice("reward_model_or_path") and not given.is_choice("reward") else set()

    default_run: ClassVar[str | None] = "raft:default"
    """Settings of a run without ``replaces_default_run``."""
    replaces_default_run: ClassVar[tuple[str, ...]] = OF_A_TASK

    @classmethod
    def ignored_in_default_run(cls, given: Mapping[str, Any]) -> set[str]:
        """Name the settings of ``default_run`` that conflict with the command or the ``given`` flags."""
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
        if "," in (algorithm := self.algorithm.algorithm):
            self.phases()
            rule = self.algorithm.switch_rule[0]
            require(
                rule != "entropy" or self.measuring.kl_num_responses > 0,
                "--switch_when entropy requires --kl_num_responses > 0.",
            )
            return
        if not self.needs.is_like_raft:
            check_unchanged(self.step, algorithm, expected="raft")
        if not self.needs.pairs:
            check_unchanged(self.dpo, algorithm, expected=f"--algorithm {ONLINE_DPO}")
        if not self.needs.pool:
            why = "raft: importance weights need samples of the current policy" if self.needs.ratios else "raft"
            allowed = () if self.needs.ratios else ("candidates", "candidates_per_prompt", *vars(self.guidance))
            if self.pool.second_try == "false":
                allowed = (*allowed, "second_try")
            for flags in (self.guidance, self.pool):
                check_unchanged(flags, algorithm, expected=why, but=allowed)

    def phases(self) -> tuple[AlignConfig, AlignConfig]:
        """Split the config of ``--algorithm FIRST,SECOND`` by algorithm. Only FIRST uses rejection sampling's flags."""
        flags = self.algorithm
        first, second = map(flags.alone, flags.algorithm.split(","))
        rate = self.training.learning_rate if flags.switch_learning_rate is None else flags.switch_learning_rate
        rounds = (
            RoundsConfig(sampling_strategy="fixed") if self.rounds.sampling_strategy == UNTIL_CORRECT else self.rounds
        )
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
        """See :class:`OnPolicyConfig`."""
        return needs_of(self.algorithm.algorithm)

    @property
    def is_anchored(self) -> bool:
        """See :class:`OnPolicyConfig`."""
        return is_like_raft(self.algorithm.algorithm) and self.algorithm.kl_loss_coefficient > 0

    @classmethod
    def ignored_in_default_run(cls, given: Mapping[str, Any]) -> set[str]:
        """Name the settings of ``default_run`` that conflict with the ``given`` flags."""
        ignored = set() if needs_of(given.get("algorithm", "raft"))[0].selects else ONLY_FOR_RAFT
        return ignored | ({"num_samples_per_prompt"} if "top_reward_percentage" in given else set())

    defaults: ClassVar[tuple[Default, ...]] = ALIGN

    @classmethod
    def dependent_defaults(cls, given: Mapping[str, Any]) -> dict[str, Any]:
        """Derive the defaults that depend on other flags."""
        return of_align(given)

    @classmethod
    def ignored_in_files(cls, given: Given) -> set[str]:
        """Settings of ``--config`` files that other flags overrule."""
        return OnPolicyConfig.ignored_in_files(given) | overruled_in_files(given)

    first_groups: ClassVar[tuple[str, ...]] = ("model", "raft", "algorithm", "dpo")
    common: ClassVar[tuple[str, ...]] = (*COMMON_FLAGS, "algorithm", "target_step")
    examples: ClassVar[tuple[str, ...]] = (
        "raft align --model_name_or_path my-model --dataset_path questions.jsonl --reward rule:math --max_minutes 60 "
        "--output_dir output_models/math",
        "raft align --model_name_or_path output_models/sft/final --dataset_path prompts.jsonl "
        "--reward output_models/reward/final --max_minutes 60 --output_dir output_models/raft",
    )
