"""Flag groups shared by several commands, with helpers that validate flags and list inputs.

The docstring of a group is its title in ``--help``.
"""

from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass
from typing import Any, Literal, Protocol

from raft.core.argument import argument
from raft.core.devices import Dtype
from raft.core.errors import UserError

Template = Literal["auto", "chat", "human_assistant", "raw", "lmflow"]
HeadInit = Literal["transformers", "zero", "small", "fitted"]
DDP_TIMEOUT = 3600  # seconds


def require(condition: bool, message: str) -> None:
    """Raise UserError with ``message`` unless ``condition`` holds."""
    if not condition:
        raise UserError(message)


def check_at_least(minimum: int, settings: Any, *names: str) -> None:
    """Raise UserError if one of these flags is below ``minimum``; None is accepted."""
    for name in names:
        value = getattr(settings, name)
        kind = "a number" if isinstance(value, float) else "an integer"
        require(value is None or value >= minimum, f"--{name}: got {value}, expected {kind} >= {minimum}.")


def template_settings_argument() -> Any:
    """Declare ``--chat_template_kwargs``."""
    return argument(
        None,
        'Settings for the chat template, such as {"enable_thinking": false}; exported models keep them.',
        metavar="JSON",
    )


def check_memory_argument() -> Any:
    return argument(True, "If training does not fit in memory, refuse to start.", on_resume="free")


@dataclass(frozen=True)
class ModelConfig:
    """Model"""

    model_name_or_path: str = argument(
        "HuggingFaceTB/SmolLM2-135M-Instruct",
        "Directory or hub name of the model to train.",
        reads="model",
    )
    dtype: Dtype = argument(
        "auto",
        "Compute dtype. auto: bf16 where the hardware supports it natively, else fp32. Master weights and optimizer "
        "state are always fp32.",
        resolved_at_start=True,
    )
    template: Template = argument(
        "auto",
        "How messages become text. chat: the tokenizer's chat template. human_assistant: ###Human/###Assistant markup. "
        "lmflow: the same without line breaks, as LMFlow trains. "
        "raw: the plain text. auto: chat if the tokenizer has a template, else human_assistant.",
    )
    attn_implementation: str = argument(
        "auto",
        "Attention implementation of transformers: sdpa, eager or flash_attention_2. auto: sdpa if the model supports "
        "it, else eager.",
        resolved_at_start=True,
    )
    gradient_checkpointing: bool | None = argument(
        None,
        "Recompute activations in the backward pass: slower, less memory. none: only if training needs it to fit.",
        on_resume="free",
    )
    trust_remote_code: bool = argument(False, "Run Python code that comes with the model. Read that code first.")
    chat_template_kwargs: str | None = template_settings_argument()

    def __post_init__(self) -> None:
        require(bool(self.model_name_or_path), "--model_name_or_path: got an empty string, expected a model.")


@dataclass(frozen=True)
class LoraConfig:
    """LoRA"""

    use_lora: bool = argument(False, "Train low-rank adapters and freeze the base model.")
    lora_r: int = argument(16, "Rank of the adapters.")
    lora_alpha: float = argument(32.0, "Scale of the adapters: their output is multiplied by lora_alpha / lora_r.")
    lora_dropout: float = argument(0.0, "Dropout on the input of the adapters during training.")
    lora_target_modules: list[str] = argument(
        ["all-linear"],
        "Names of the modules to adapt; all-linear: every linear layer except the output head; experts: those of a "
        "mixture.",
        metavar="NAME",
    )
    load_in_4bit: bool = argument(
        False, "QLoRA: store the frozen base model in 4 bits; needs bitsandbytes. See docs/memory.md."
    )
    load_in_8bit: bool = argument(False, "Store the frozen base model in 8 bits.")
    use_rslora: bool = argument(False, "Scale the adapters by lora_alpha / sqrt(lora_r), for high ranks.")
    use_dora: bool = argument(False, "DoRA: also train the magnitudes of the adapted weights. Slower.")
    init_lora_weights: Literal["default", "gaussian", "orthogonal", "pissa", "olora"] = argument(
        "default", "Initial adapters. pissa and olora take the main components out of the base model: raft sft, reward."
    )

    def __post_init__(self) -> None:
        check_at_least(1, self, "lora_r")
        require(not (self.load_in_4bit and self.load_in_8bit), "--load_in_4bit cannot be combined with --load_in_8bit.")
        require(
            self.use_lora or not self.bits,
            f"--load_in_{self.bits}bit requires --use_lora: quantised weights cannot be trained.",
        )
        require(
            0 < self.lora_alpha < float("inf"),
            f"--lora_alpha: got {self.lora_alpha:g}, expected a finite number > 0.",
        )
        require(0 <= self.lora_dropout < 1, f"--lora_dropout: got {self.lora_dropout}, expected a number in [0, 1).")

    @property
    def bits(self) -> int:
        """Bits per weight of the base model: 4, 8, or 0 if it is not quantised."""
        return 4 if self.load_in_4bit else 8 if self.load_in_8bit else 0

    @property
    def changes_base(self) -> bool:
        """Whether the initial adapters are subtracted from the base model, which is then not the reference policy."""
        return self.init_lora_weights in ("pissa", "olora")


@dataclass(frozen=True)
class TrainingConfig:
    """Training"""

    per_device_train_batch_size: int = argument(
        8, "Maximum sequences (pairs in raft reward) per micro-batch on each rank.", on_resume="step_size"
    )
    gradient_accumulation_steps: int = argument(
        1, "Micro-batches per optimizer step on each rank.", on_resume="step_size"
    )
    num_train_epochs: int = argument(1, "Passes over the training data.", on_resume="next_iteration")
    max_steps: int = argument(-1, "Stop after N optimizer steps; -1: no limit.", on_resume="next_iteration")
    learning_rate: float = argument(2e-5, "Peak learning rate of AdamW.")
    lr_scheduler_type: Literal[
        "linear", "cosine", "cosine_with_restarts", "polynomial", "constant", "constant_with_warmup", "inverse_sqrt"
    ] = argument("linear", "Learning-rate schedule, by its name in transformers.")
    warmup_ratio: float = argument(0.0, "Fraction of all optimizer steps used for linear warm-up.")
    weight_decay: float = argument(0.0, "Decoupled weight decay of AdamW.")
    adam_beta1: float = argument(0.9, "Decay of Adam's first moment.")
    adam_beta2: float = argument(0.999, "Decay of Adam's second moment.")
    adam_epsilon: float = argument(1e-8, "Added to the denominator of Adam.")
    max_grad_norm: float = argument(1.0, "Clip the gradient norm to this value; 0 disables clipping.")
    nonfinite_steps: Literal["stop", "skip"] = argument(
        "stop",
        "On a NaN or infinite loss or gradient: stop the run or skip the step. The rows are written to nonfinite/ "
        "either way.",
        on_resume="free",
    )
    max_nonfinite_steps: int = argument(5, "With skip: stop after N consecutive non-finite steps.", on_resume="free")
    deepspeed: str | None = argument(
        None,
        "DeepSpeed JSON with ZeRO and offload settings, such as raft:zero2. none: the fastest that fits on the GPUs, "
        "and stage 0 on CPUs.",
        on_resume="free",
        reads="file",
    )
    logging_steps: int = argument(1, "Log training metrics every N optimizer steps.", on_resume="free")
    eval_steps: int = argument(
        0,
        "Evaluate every N optimizer steps, plus at start and end; 0: start and end only. Default: also between epochs.",
    )
    export_rounding: Literal["auto", "none"] = argument(
        "auto",
        "For full fine-tuning in fp32. auto: if loading in bf16 would erase the update, evaluate and export weights "
        "that bf16 can store, and keep the exact ones in final/exact. none: only the exact ones.",
        resolved_at_start=True,
    )
    _: KW_ONLY
    micro_batch_tokens: int | None = argument(
        None,
        "Maximum tokens per micro-batch, in which a shared beginning counts once; a longer sequence gets one of its "
        "own. An optimizer step keeps its sequences. 0: no limit. none: as many as fit on the GPU; on CPUs, 512 or "
        "more for sft, reward and dpo, plus a long shared beginning.",
        on_resume="free",
    )

    def __post_init__(self) -> None:
        counts = ("per_device_train_batch_size", "gradient_accumulation_steps", "num_train_epochs")
        check_at_least(1, self, *counts, "max_nonfinite_steps", "logging_steps")
        check_at_least(0, self, "learning_rate", "weight_decay", "max_grad_norm", "adam_epsilon", "eval_steps")
        check_at_least(0, self, "micro_batch_tokens")
        require(0 <= self.warmup_ratio <= 1, f"--warmup_ratio: got {self.warmup_ratio}, expected a number in [0, 1].")
        for name in ("adam_beta1", "adam_beta2"):
            value = getattr(self, name)
            require(0 <= value < 1, f"--{name}: got {value}, expected a number in [0, 1).")
        require(
            self.max_steps == -1 or self.max_steps >= 1,
            f"--max_steps: got {self.max_steps}, expected an integer >= 1, or -1 for all epochs.",
        )

    def rows_per_step(self, num_processes: int) -> int:
        """Rows of one optimizer step, over micro-batches and ranks."""
        return self.per_device_train_batch_size * self.gradient_accumulation_steps * num_processes


@dataclass(frozen=True)
class RunConfig:
    """Run"""

    output_dir: str | None = argument(
        None,
        "Run directory, new or empty. Default: output_models/COMMAND-DATE-TIME-ID.",
        metavar="DIRECTORY",
        on_resume="free",
    )
    overwrite_output_dir: bool = argument(False, "Delete the run in --output_dir and start again.", on_resume="free")
    resume: Literal["false", "true", "auto"] = argument(
        "false",
        "Continue the run in --output_dir: see docs/reliability.md. auto: continue if there is a run, else start one.",
        bare="true",
        on_resume="free",
    )
    changed_inputs: Literal["refuse", "accept", "unchanged"] = argument(
        "refuse",
        "If data, models or reward functions have changed since the run that is resumed. accept: continue with them. "
        "unchanged: confirm those that a run of an earlier version cannot check.",
        on_resume="free",
    )
    report_to: list[Literal["tensorboard", "wandb", "trackio"]] = argument(
        ["tensorboard"],
        "Trackers that receive every metric. TensorBoard files are always written to the run directory.",
        on_resume="free",
    )
    seed: int = argument(0, "Seed of all randomness: data order, sampling, new weights.")
    ddp_timeout: int = argument(
        DDP_TIMEOUT, "Seconds that a rank waits for the others before the run fails.", on_resume="free"
    )
    origins: str = argument(
        "", "Written into a run's config.yaml, to tell your settings from defaults. Never set it.", on_resume="free"
    )
    _: KW_ONLY
    skip: list[Literal["best", "checks", "report", "embeddings"]] = argument(
        [],
        "Default work to omit. best: best/. checks: the tests of the model after sft, reward and dpo. report: pictures "
        "and report.html. embeddings: LoRA trains only the embeddings of --add_tokens.",
        on_resume="free",
    )

    def __post_init__(self) -> None:
        check_at_least(1, self, "ddp_timeout")
        require(
            not (self.resume != "false" and self.overwrite_output_dir),
            "--resume cannot be combined with --overwrite_output_dir.",
        )
        require(
            self.resume == "false" or self.output_dir is not None,
            "--resume requires --output_dir, the run to continue.",
        )
        require(0 <= self.seed < 2**31, f"--seed: got {self.seed}, expected an integer in [0, 2147483647].")


class StageConfig(Protocol):
    """The groups that every training command has."""

    @property
    def model(self) -> ModelConfig: ...
    @property
    def lora(self) -> LoraConfig: ...
    @property
    def training(self) -> TrainingConfig: ...
    @property
    def run(self) -> RunConfig: ...


@dataclass(frozen=True)
class SharedBaseConfig:
    """Shared base model"""

    share_base_model: bool | None = argument(
        None,
        "Share the LoRA policy's base weights with LoRA reward models and the reference policy. none: share if "
        "possible, else print why. true: fail if not possible. false: load them separately.",
        on_resume="free",
    )
    offload_reference_model: bool = argument(
        False, "Keep the reference policy in host memory while it is not in use.", on_resume="free"
    )
    offload_reward_model: bool = argument(
        False, "Keep reward models and judges in host memory while they are not in use.", on_resume="free"
    )
    check_memory: bool = check_memory_argument()


# ----------------------------------------------------------------------------------------------------------------------
# Flags of the losses on preference pairs.

LossType = Literal["sigmoid", "robust", "hinge", "ipo", "simpo", "orpo"]
DEFAULTS: dict[LossType, dict[str, float]] = {
    "sigmoid": {"beta": 0.1, "label_smoothing": 0.0},
    "robust": {"beta": 0.1, "label_smoothing": 0.1},
    "hinge": {"beta": 0.1},
    "ipo": {"beta": 0.1},
    "simpo": {"beta": 2.0, "simpo_gamma": 1.0},
    "orpo": {"beta": 0.1},
}
"""Flags that each loss takes, and their defaults."""


@dataclass(frozen=True)
class PreferenceLossConfig:
    """Preference loss"""

    loss_type: LossType = argument("sigmoid", "Loss on a pair; sigmoid is DPO. See docs/dpo.md.")
    beta: float | None = argument(
        None, "Strength of the KL constraint: higher values keep the policy closer to the reference. Default: 0.1, "
        "with simpo 2."
    )  # fmt: skip
    label_smoothing: float | None = argument(
        None, "Assumed fraction of wrong labels, below 0.5. Default: 0 with sigmoid, 0.1 with robust."
    )
    simpo_gamma: float | None = argument(None, "Target margin of simpo. Default: 1.")
    sft_coef: float = argument(
        0.0, "Weight of the SFT loss on the chosen responses, which keeps their log-probabilities from falling."
    )
    reference_free: bool = argument(
        False, "Use no reference policy: the losses see log-probabilities instead of log-ratios."
    )

    def __post_init__(self) -> None:
        for name in self._given.keys() - DEFAULTS[self.loss_type].keys():
            allowed = " or ".join(loss for loss, options in DEFAULTS.items() if name in options)
            require(False, f"--{name}: got a value with --loss_type {self.loss_type}, expected --loss_type {allowed}.")
        require(self.options["beta"] > 0, f"--beta: got {self.beta}, expected a number > 0.")
        smoothing = self.options.get("label_smoothing", 0.0)
        require(0 <= smoothing < 0.5, f"--label_smoothing: got {smoothing}, expected a number >= 0 and < 0.5.")
        require(self.sft_coef >= 0, f"--sft_coef: got {self.sft_coef}, expected a number >= 0.")

    @property
    def _given(self) -> dict[str, float]:
        flags = {"beta": self.beta, "label_smoothing": self.label_smoothing, "simpo_gamma": self.simpo_gamma}
        return {name: value for name, value in flags.items() if value is not None}

    @property
    def options(self) -> dict[str, float]:
        """Values of the flags that the loss takes."""
        return DEFAULTS[self.loss_type] | self._given


# ----------------------------------------------------------------------------------------------------------------------
# Inputs to check before a command starts, in addition to the paths of flags declared with ``argument(reads=...)``.


@dataclass(frozen=True)
class Inputs:
    """The groups of flags that ``raft.cli.inputs`` checks before a command starts.

    Attributes:
        connects: whether remote scorers must be reachable before the command starts.
        unread: flags whose paths the command will not open.
    """

    run: RunConfig | None = None
    reward: Any = None
    judges: Sequence[Any] = ()
    discard: Any = None
    connects: bool = True
    unread: Sequence[str] = ()


class HasInputs:
    """The config of a command with a run directory, rewards or discard rules."""

    def inputs(self) -> Inputs:
        """Return the groups of flags to check."""
        raise NotImplementedError
