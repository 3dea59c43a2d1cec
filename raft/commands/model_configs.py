"""The flags of the commands that take trained models: ``raft merge``, ``export``, ``chat`` and ``compare``.

They are separate from the commands, so that ``--help`` and flag errors do not import torch. Each ``Group`` is a section
of the help. The methods of a config class are hooks that ``raft.core.settings.CommandConfig`` describes.

An *endpoint* is a model behind an OpenAI-compatible server, written ``llm:URL``. In ``argument``, ``reads`` marks a
flag that names a file or a model, and ``bare`` is the value of a flag that is passed without one.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar

from raft.core.config import require
from raft.core.config_files import flattened
from raft.core.devices import StoredDtype
from raft.core.flags import Group, argument
from raft.core.resources import held_out_of, located
from raft.core.settings import CommandConfig, Given, Inputs, is_given
from raft.data.reading import ReadingConfig
from raft.rewards.config import RewardConfig
from raft.rollout.answering_config import AnswerConfig, LoadingConfig
from raft.rollout.decoding.backend_config import BackendConfig
from raft.rollout.episodes.config import OWN_PROMPTS, ActingConfig
from raft.rollout.samplers.kinds import HELP, SamplerOptions
from raft.runs.stored_run import relocated_config, run_of

SUFFIXES = (".md", ".html", ".json")  # of the files that raft compare can write
PROMPTS = "raft:held_out_prompts"  # the default prompts of raft compare
RUN_PROMPTS = "those of the run"  # a value of --dataset_path that stands for the held-out prompts of a ServedRun
TRAINING_FLAGS = (
    *("model_name_or_path", "eval_dataset_path", "validation_split_percentage", "num_raft_iteration"),
    *("raft_batch_size", "num_samples_per_prompt", "eval_temperature", "learning_rate", "use_lora", "output_dir"),
)
"""Settings that mark a config file as that of a training command, which ``raft compare`` refuses."""


class AdapterOptions(Group):
    """Adapter"""

    adapter: str = argument(
        "",
        "Directory of the LoRA adapter of a language or reward model.",
        aliases=("lora_model_path", "lora_path"),
        metavar="DIRECTORY",
        required=True,
        reads="adapter",
    )
    model_name_or_path: str | None = argument(
        None,
        "Directory or hub name of the base model. Default: the adapter's own.",
        metavar="MODEL",
        reads="model",
    )
    trust_remote_code: bool = argument(False, "Run Python code that comes with the model. Read that code first.")


class MergedOptions(Group):
    """Merged model"""

    output_dir: str = argument("", "Directory to write.", metavar="DIRECTORY", required=True)
    overwrite_output_dir: bool = argument(False, "Replace the model in --output_dir.")
    dtype: StoredDtype = argument(
        "fp32",
        "Dtype of the saved weights. fp32 is lossless. bf16 is rounded without bias: choose it for programs that "
        "load in bf16, whose own rounding erases small updates.",
    )


@dataclass(frozen=True)
class MergeConfig(CommandConfig):
    """Merge a LoRA adapter into its base model."""

    adapter: AdapterOptions = field(default_factory=AdapterOptions)
    merged: MergedOptions = field(default_factory=MergedOptions)

    examples: ClassVar[tuple[str, ...]] = (
        "raft merge --adapter output_models/sft_lora/final --output_dir output_models/sft_merged",
        "raft merge --adapter raft:harmless --output_dir output_models/reward_merged --dtype bf16",
        "raft merge --adapter my-adapter --model_name_or_path my-base --output_dir merged",
    )


class ExportOptions(Group):
    """Checkpoint"""

    run: str = argument("", "Run directory, finished or not.", metavar="RUN", required=True, positional=True)
    checkpoint: str | None = argument(
        None,
        "Folder in RUN/checkpoints, such as 000002. Default: the best if the verdict recommends it, else the last.",
        metavar="N",
    )
    output_dir: str = argument("", "Directory to write.", metavar="DIRECTORY", required=True)
    overwrite_output_dir: bool = argument(False, "Replace the model in --output_dir.")
    trust_remote_code: bool = argument(False, "Run Python code that comes with the model. Read that code first.")


@dataclass(frozen=True)
class ExportConfig(CommandConfig):
    """Turn a checkpoint of a run into a model or adapter, in one process and without a GPU."""

    export: ExportOptions = field(default_factory=ExportOptions)

    examples: ClassVar[tuple[str, ...]] = ("raft export output_models/first_run --output_dir output_models/exported",)


class ChatModels(Group):
    """Models"""

    model_name_or_path: str = argument(
        "HuggingFaceTB/SmolLM2-135M-Instruct",
        "Model to chat with: directory or hub name of a model, a LoRA adapter, a run directory, "
        "llm:URL,model=NAME for an OpenAI-compatible endpoint, or FILE.py:CLASS.",
        metavar="MODEL",
        positional=True,
        reads="run",
    )
    adapter: str | None = argument(None, "LoRA adapter to load on that model.", metavar="DIRECTORY", reads="adapter")
    compare: list[str] = argument(
        [], "More models, adapters, runs or endpoints that get the same messages.", metavar="MODEL", reads="run"
    )
    json: bool = argument(False, "Print one JSON object per message, with every model's answer.")  # type: ignore[assignment]


@dataclass(frozen=True)
class ChatConfig(CommandConfig):
    """Chat with a model, or with several side by side."""

    models: ChatModels = field(default_factory=ChatModels)
    answers: AnswerConfig = field(default_factory=AnswerConfig)
    loading: LoadingConfig = field(default_factory=LoadingConfig)
    acting: ActingConfig = field(default_factory=ActingConfig)

    examples: ClassVar[tuple[str, ...]] = (
        "raft chat output_models/first_run",
        "raft chat HuggingFaceTB/SmolLM2-135M-Instruct --compare output_models/first_run --temperature 0.5",
        'raft chat my-model --adapter my-adapter --system "Answer in one sentence."',
    )


@dataclass(frozen=True)
class ServedRun:
    """The run in ``raft compare RUN llm:URL``, which checks whether a server answers like the run's trained model.

    Attributes:
        policy: the run's model to compare with: final, best, or the number of an export.
        settings: the run's config.yaml, flattened.
    """

    path: Path
    policy: str
    settings: Mapping[str, Any]

    @classmethod
    def of(cls, models: Sequence[str]) -> ServedRun | None:
        """Return the run if the first model is a run with held-out answers and all other models are endpoints."""
        if len(models) < 2 or not all(text.startswith("llm:") for text in models[1:]):
            return None
        from raft.models.pretrained import model_in  # only now, so that --help stays quick

        run, path = run_of(models[0]), Path(models[0])
        if not run or not (run / "held_out").is_dir():
            return None
        if path != run:  # a folder in the run, such as RUN/best or RUN/exports/0004
            policy = path.name
        else:  # the run directory stands for the model that the run recommends
            policy = "best" if Path(model_in(models[0])).name == "best" else "final"
        if policy not in ("final", "best") and not policy.isdigit():
            return None
        settings = flattened(relocated_config(run))
        is_on_policy_run = "eval_temperature" in settings  # only raft align and raft ppo sample held-out responses
        return cls(run, policy, settings) if is_on_policy_run else None

    def flags(self) -> dict[str, Any]:
        """Return the flags of ``raft compare`` that repeat the run's held-out evaluation."""
        groups = (ReadingConfig, AnswerConfig, RewardConfig, ActingConfig)
        names = {name for group in groups for name in group.flags()} | {"template", "chat_template_kwargs"}
        renamed = {
            "temperature": self.settings["eval_temperature"],
            "max_new_tokens": self.settings["output_max_length"],
        }
        copied_names = (names - {"reward_dtype"}) & self.settings.keys()
        return {name: self.settings[name] for name in copied_names} | renamed

    def changed(self, group: Any) -> list[str]:
        """List the flags of a group whose values differ from the run's, such as ["temperature"]."""
        run_flags = self.flags()
        # These flags may differ: they change no score, or the user varies them on purpose.
        ignored = ("seed", "system", "reward_timeout", "reward_retries", "reward_requests")
        return [
            name for name, value in vars(group).items() if name not in ignored and run_flags.get(name, value) != value
        ]

    def data(self, flag: str) -> str | None:
        """Return the path of one of the run's data sets."""
        path: str | None = located(self.settings.get(flag), f"--{flag}")
        return path


class CompareOptions(Group):
    """Models and prompts"""

    models: list[str] = argument(
        [],
        f"Models, LoRA adapters, runs (their best/ or final/), {HELP}. Differences are relative to the first.",
        metavar="MODEL",
        positional=True,
        required=True,
        reads="run",
    )
    dataset_path: str = argument(
        PROMPTS,
        "Prompts: file, directory or hub name; responses in the data are ignored. Without this flag, a run that is "
        "followed by endpoints gives its own prompts, reward and sampling, to show what the served models keep.",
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
        None,
        "Answers generated per batch on each rank. Default: up to 256 on CPU, 1,024 on GPU, limited by memory.",
        ge=1,
    )

    def check(self) -> None:
        for file in self.output_file:
            require(
                Path(file).suffix in SUFFIXES and not Path(file).is_dir(),
                f"--output_file: got {file}, expected a file name that ends with {', '.join(SUFFIXES)}.",
            )
        require(
            self.blind is None or (Path(self.blind).suffix == ".csv" and len(self.models) <= 2),
            f"--blind: got {self.blind} for {len(self.models)} models, expected a .csv file for one run or two models.",
        )


@dataclass(frozen=True)
class CompareConfig(CommandConfig):
    """Compare the answers of several models to the same prompts."""

    compare: CompareOptions = field(default_factory=CompareOptions)
    reading: ReadingConfig = field(default_factory=ReadingConfig)
    answers: AnswerConfig = field(default_factory=lambda: AnswerConfig.with_defaults(temperature=0.5))
    reward: RewardConfig = field(default_factory=RewardConfig)
    loading: LoadingConfig = field(default_factory=LoadingConfig)
    backend: BackendConfig = field(default_factory=BackendConfig)
    acting: ActingConfig = field(default_factory=ActingConfig)

    unused: ClassVar[tuple[str, ...]] = ("vllm_importance_sampling_cap",)

    @classmethod
    def dependent_defaults(cls, given: Mapping[str, Any]) -> dict[str, Any]:
        """Default to a served run's settings. With ``--environment``, default to prompts that the environment poses."""
        run = None if given.keys() & {"dataset_path", "blind"} else ServedRun.of(given.get("models", []))
        if run:
            flags = run.flags()
            if given.keys() & {"reward", "reward_model_or_path"}:  # the user's reward replaces the run's
                flags = {name: value for name, value in flags.items() if not name.startswith("reward")}
            return Given(flags | {"dataset_path": RUN_PROMPTS, "score": True}, "run")  # "run" is the values' origin
        return {"dataset_path": held_out_of(OWN_PROMPTS)} if given.get("environment") else {}

    @classmethod
    def used_in_file(cls, settings: Mapping[str, Any]) -> Mapping[str, Any]:
        """Raise UserError for the config file of a training command, which ``raft evaluate`` takes."""
        # A file may have its settings at the top level, or inside groups.
        names = {*settings, *(name for group in settings.values() if isinstance(group, Mapping) for name in group)}
        flag = next((name for name in TRAINING_FLAGS if name in names), None)
        require(
            flag is None,
            f"--config: found {flag}, a setting of training. To measure models with this file, use raft evaluate "
            "with the same arguments.",
        )
        return settings

    def served_run(self) -> ServedRun | None:
        """Return the run whose settings are the defaults, if there is one."""
        return ServedRun.of(self.compare.models) if self.compare.dataset_path == RUN_PROMPTS else None

    def sampler_options(self) -> SamplerOptions:
        """Collect the settings that samplers are loaded with."""
        size = self.compare.inference_batch_size_per_device
        return SamplerOptions(self.loading, self.backend, batch_size=size, length_flags="--max_new_tokens")

    def inputs(self) -> Inputs:
        """Name the reward to load, and the flags whose paths the command does not open."""
        unread = ["dataset_path"] if self.served_run() else []
        return Inputs(reward=self.reward if self.scores else None, unread=unread)

    @property
    def scores(self) -> bool:
        """Whether a reward scores the answers."""
        if self.compare.score is not None:
            return self.compare.score
        return any(is_given(self.reward, name) for name in self.reward.flags())

    examples: ClassVar[tuple[str, ...]] = (
        "raft compare HuggingFaceTB/SmolLM2-135M-Instruct output_models/first_run --output_file comparison.html",
        "raft compare output_models/first_run --blind --num_rows 40 --seed 7",
        "raft compare output_models/first_run llm:http://127.0.0.1:8080/v1,model=aligned",
        "raft compare run-a run-b run-c --dataset_path prompts.jsonl --reward rule:math --output_file all.md all.html",
    )
