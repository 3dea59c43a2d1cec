"""The flags of ``raft evaluate``, ``raft probe`` and ``raft plan``, which extend the flags of a training run."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, make_dataclass, replace
from pathlib import Path
from typing import Any, ClassVar

from raft.algorithms.loop.config import AlignConfig, SamplingConfig
from raft.algorithms.loop.config_groups import GuidanceConfig
from raft.algorithms.loop.defaults import ANY_LENGTH, EVALUATE
from raft.algorithms.loop.task_file import EVALUATED
from raft.algorithms.ppo_config import PpoRunConfig
from raft.commands.steps_config import SampledModel
from raft.core.config import RunConfig, require
from raft.core.config_files import flags_of, flattened, load_yaml, own_settings
from raft.core.default_rules import Default, derive
from raft.core.errors import UserError, did_you_mean
from raft.core.flags import Group, argument
from raft.core.resources import located
from raft.core.settings import CommandConfig, Given, Inputs, origin_of
from raft.core.terminal import note, warn_once
from raft.rewards.config import DEFAULT_MODEL, RewardConfig
from raft.rewards.references import answer_column, flag_strings
from raft.rollout.length_limits import LENGTH_LIMITS
from raft.rollout.samplers.kinds import HELP
from raft.runs import upgrade
from raft.runs.config_file import ORIGINS_KEY, with_recorded_origins
from raft.runs.stored_run import initial_model_of, relocated_config, run_of, settings_of
from raft.stages.offline_config import DPOConfig, RewardModelingConfig
from raft.stages.sft_config import SFTConfig

# ----------------------------------------------------------------------------------------------------------------------
# The flags of ``raft evaluate``. It has ``raft align``'s flags, and reads the config of any run that trains a policy.

_EVAL_GROUPS = ("evaluate", "model", "reading", "lora", *EVALUATED)
_EVAL_FLAGS = ("dataset_path", "seed", "candidates", "algorithm", "switch_when")
"""With ``_EVAL_GROUPS``, the settings that decide an evaluation.

Candidates and discard rules keep columns out of the prompts, and the algorithm has a default temperature.
"""
_TRAINING_FLAGS = (
    *("gradient_checkpointing", "vllm_importance_sampling_cap", "overwrite_output_dir", "report_to", "skip"),
    *("lora_r", "lora_alpha", "lora_dropout", "lora_target_modules", "use_rslora", "use_dora", "init_lora_weights"),
)
"""Flags that affect only training, in groups that an evaluation and a probe also use."""
_LOADING_FLAGS = ("deepspeed", "offload_reward_model")  # they also decide how reward models are loaded
_DATA_FLAGS, _REWARD_FLAGS = {"dataset_path", "eval_dataset_path"}, {"reward", "reward_model_or_path"}
_NO_REWARD = "(no reward)"  # placeholder for --reward_model_or_path
_COMPARED_PROMPTS, _COMPARED_TOKENS = 100, 64  # sizes for comparing a run that has no reward with its server


def _flags_in(*groups: str) -> set[str]:
    """Name the flags in these groups of ``raft align``. Without a group, name all its flags."""
    return {name for group, name in flags_of(AlignConfig) if group in groups or not groups}


class EvaluateOptions(Group):
    """Evaluation"""

    models: list[str] = argument(
        [],
        f"Models, LoRA adapters, runs (their final/), {HELP}. Differences are relative to the first. Default: "
        "--model_name_or_path. Without --config, the first run among them gives the settings.",
        metavar="MODEL",
        positional=True,
        reads="run",
        commas=False,
    )
    with_initial: bool = argument(False, "Evaluate --model_name_or_path first. Default: if the only model is a run.")
    num_rows: int | None = argument(
        None, "Read only the first N rows of dataset_path, before any split; none: all.", ge=1
    )
    json: bool = argument(False, "Print the results as one JSON object.")  # type: ignore[assignment]


class EvaluateSampling(SamplingConfig):
    """Sampling"""

    temperature: float = argument(
        SamplingConfig.default("temperature"),
        "Temperature of the samples for pass@k.",
        ge=0,
    )
    may_be_greedy: ClassVar[bool] = True


class EvaluateGuidance(GuidanceConfig):
    """A better prompt"""

    sampling_system: str | None = argument(
        None, "Also evaluate the first model with this text added to its system message."
    )
    sampling_examples: str | None = argument(
        None, "Also evaluate the first model with these conversations before each prompt.", reads="data"
    )


class EvaluateRun(RunConfig):
    """Output"""

    output_dir: str | None = argument(
        None,
        "Directory for the results and all responses; that of a config file is ignored. Default: "
        "output_models/evaluate-DATE-TIME-ID.",
        metavar="DIRECTORY",
    )


@dataclass(frozen=True)
class EvaluateConfig(AlignConfig):
    """Measure models on a task: accuracy or reward with 95% intervals, and differences to the first model.

    With --config or a run, evaluates the held-out prompts as the run does. With only data and rewards, all rows.
    """

    evaluate: EvaluateOptions = field(default_factory=EvaluateOptions)
    model: SampledModel = field(default_factory=SampledModel)
    sampling: EvaluateSampling = field(default_factory=EvaluateSampling)
    guidance: EvaluateGuidance = field(default_factory=EvaluateGuidance)
    run: EvaluateRun = field(default_factory=EvaluateRun)

    def __post_init__(self) -> None:  # the conflicts between flags of training do not matter
        require(
            self.sampling.temperature > 0 or self.held_out.eval_temperature == 0,
            "--temperature: got 0, which only applies to pass@k with --config. Use --eval_temperature 0.",
        )

    @property
    def models(self) -> list[str]:
        """The samplers to evaluate."""
        models = self.evaluate.models
        return [self.model.model_name_or_path] * (self.evaluate.with_initial or not models) + models

    @property
    def _lacks_reward(self) -> bool:
        """Whether there is no reward, so that the command only compares a run's responses with its server's."""
        return not self.reward.reward and self.reward.reward_model_or_path == _NO_REWARD

    def inputs(self) -> Inputs:
        """See :class:`HasInputs`."""
        unread = ["model_name_or_path"] * (self.models == self.evaluate.models)
        inputs = replace(super().inputs(), run=None, unread=unread)
        return replace(inputs, reward=None, unread=[*unread, *_REWARD_FLAGS]) if self._lacks_reward else inputs

    @classmethod
    def with_implied_arguments(
        cls, files: Sequence[str], flags: Mapping[str, Any]
    ) -> tuple[Sequence[str], Mapping[str, Any]]:
        """Add what a run among the models implies to the config files and flags.

        A single run is compared with its initial model. An SFT run is evaluated with the config files of its task.
        """
        _warn_of_unused(flags)
        models = flags.get("models", ())
        run = next(filter(None, map(run_of, models)), None)
        if run is None:
            return files, flags
        initial, task = initial_model_of(run, restores=len(models) == 1), flattened(relocated_config(run)).get("task")
        if len(models) == 1 and initial:
            if _is_gone(Path(initial)) and "model_name_or_path" not in flags:
                note(f"{run} started from {initial}, which is gone. To compare with that model, name it first.")
            else:
                flags = {"with_initial": True, "model_name_or_path": initial, **flags}
        if files or not task:
            return files, flags
        missing = [path for path in task if not Path(located(path, "--config")).is_file()]
        if flags.keys() & _REWARD_FLAGS and (missing or flags.keys() & _DATA_FLAGS):
            return files, flags
        if missing:
            problem = f"{run} was trained with --config {missing[0]}, which does not exist here"
            raise UserError(f"{problem}. Pass --config or --reward.")
        return task, {**_sft_run_overrides(run, task, flags), **flags}

    @classmethod
    def used_in_file(cls, settings: Mapping[str, Any]) -> dict[str, Any]:
        """Remove the settings of a config file that only concern training. Unknown keys stay, to be refused."""
        used = {name: group for group, name in flags_of(cls) if group in _EVAL_GROUPS or name in _EVAL_FLAGS}
        all_flags = {pair for other in (cls, PpoRunConfig, SFTConfig, DPOConfig) for pair in flags_of(other)}
        return own_settings(settings, used, all_flags)

    @classmethod
    def flat(cls, settings: Mapping[str, Any]) -> dict[str, Any]:
        """Reduce a run's grouped settings to a flat dict of the settings that affect an evaluation."""
        names = {name for _, name in flags_of(cls)}
        return {name: value for name, value in flattened(cls.used_in_file(settings)).items() if name in names}

    defaults: ClassVar[tuple[Default, ...]] = EVALUATE

    @classmethod
    def dependent_defaults(cls, given: Mapping[str, Any]) -> dict[str, Any]:
        """Default to the settings of a run among the models. Without a run or a config file, evaluate all rows."""
        if run := _run_with_settings(given):
            defaults = Given(_settings_from_run(run, given), "run")
            defaults.add(_derived_limits([run / "config.yaml"]), "inherited")
        else:
            defaults = Given(AlignConfig.dependent_defaults(given), "default")
            defaults.add(_chosen_by_run(given), "run")
            defaults.add(_derived_limits(given.get("config", ())), "inherited")
        defaults.add(derive(EVALUATE, given), "default")
        values = {**defaults, **given}
        require(
            bool(values.get("eval_dataset_path")) or values.get("validation_split_percentage") != 0,
            "the settings hold out no rows (--validation_split_percentage 0). Pass --eval_dataset_path.",
        )
        return defaults

    @classmethod
    def ignored_in_files(cls, given: Given) -> set[str]:
        """Also ignore the length limits that a run derived. ``dependent_defaults`` restores them as inherited."""
        return {*AlignConfig.ignored_in_files(given), *_derived_limits(given.get("config", ()))}

    @classmethod
    def ignored_in_default_run(cls, given: Mapping[str, Any]) -> set[str]:
        """Ignore all of ``default_run`` if a run among the models supplies the settings, and otherwise nothing."""
        return {name for _, name in flags_of(cls)} if _run_with_settings(given) else set()

    unused: ClassVar[tuple[str, ...]] = (
        *_flags_in().difference(_flags_in(*_EVAL_GROUPS, "run"), _EVAL_FLAGS, _LOADING_FLAGS),
        *_TRAINING_FLAGS,
        *("eval_every_n_iterations", "judge_samples"),
    )
    extra_help: ClassVar[tuple[tuple[str, str], ...]] = ()
    first_groups: ClassVar[tuple[str, ...]] = ("evaluate", "raft", "held_out", "reward")
    common: ClassVar[tuple[str, ...]] = (
        *("models", "json", "dataset_path", "eval_dataset_path", "num_eval_prompts", "reward", "judge", "group_by"),
        *("benchmark", "eval_samples_per_prompt", "eval_temperature", "system", "output_max_length", "dtype"),
        *("sampling_system", "sampling_examples", "output_dir", "seed"),
    )
    examples: ClassVar[tuple[str, ...]] = (
        "raft evaluate output_models/first_run",
        "raft evaluate output_models/first_run --sampling_system 'Answer with the number only.'",
        "raft evaluate my-model output_models/sft output_models/sql --config raft:sql",
        "raft evaluate my-model --dataset_path questions.jsonl --reward rule:math --eval_temperature 0",
    )


def run_started_from(model: str, models: Sequence[str]) -> Path | None:
    """Find a run among the models that started from this model."""
    for run in filter(None, map(run_of, models)):
        initial = initial_model_of(run)
        if initial and Path(located(initial)).resolve() == Path(model).resolve():
            return run
    return None


def _run_with_settings(given: Mapping[str, Any]) -> Path | None:
    """Find the first run among the models, unless a config file, or data and rewards, define the task."""
    if "config" in given or (given.keys() & _DATA_FLAGS and given.keys() & _REWARD_FLAGS):
        return None
    return next(filter(None, map(run_of, given.get("models", ()))), None)


def _chosen_by_run(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return a run's length limits, split and temperature, as defaults for a ``--config`` with the run's data."""
    run = next(filter(None, map(run_of, given.get("models", ()))), None)
    if run is None or "config" not in given:
        return {}
    stored = EvaluateConfig.flat(relocated_config(run))
    if located(stored.get("dataset_path")) != located(given.get("dataset_path")):
        return {}
    names = ("output_max_length", "prompt_max_length", "validation_split_percentage", "temperature")
    values = Given({name: stored[name] for name in names if stored.get(name)}, "run")
    values.add(_derived_limits([run / "config.yaml"]), "inherited")
    return values


def _derived_limits(files: Sequence[str | Path]) -> dict[str, Any]:
    """Return the length limits in these config files that a run derived, not the user. Later files win."""
    defaults, values = {ORIGINS_KEY: "", **{name: SamplingConfig.default(name) for name in LENGTH_LIMITS}}, Given()
    for file in files:
        settings = flattened(load_yaml(located(str(file), "--config")))
        if "max_new_tokens" in settings:  # an alias, which no run writes
            settings = {**settings, "output_max_length": settings["max_new_tokens"], ORIGINS_KEY: ""}
        values.add(
            with_recorded_origins({name: settings[name] for name in defaults if name in settings}, defaults, "file")
        )
    return {name: values[name] for name in LENGTH_LIMITS if values.is_inherited(name)}


def _warn_of_unused(flags: Mapping[str, Any]) -> None:
    """Warn about training-only flags on the command line. In a config file, such flags are expected."""
    if names := ", ".join(f"--{name}" for name in flags if name in EvaluateConfig.unused):
        warn_once(f"raft evaluate ignores {names}, which only a training run uses")


def has_own_response_limit(config: EvaluateConfig, model: str) -> bool:
    """Whether ``output_max_length`` comes from a run, and ``model`` is that run or its initial model."""
    if origin_of(config, "output_max_length") not in ("run", "inherited"):
        return False
    runs = filter(None, (run_of(model), run_started_from(model, config.models)))
    if any(settings_of(run).get("output_max_length") == config.sampling.output_max_length for run in runs):
        return True
    return model == config.model.model_name_or_path and origin_of(config, "model_name_or_path") in (
        "file",
        "default_run",
    )


def _settings_from_run(run: Path, given: Mapping[str, Any]) -> dict[str, Any]:
    settings = EvaluateConfig.flat(relocated_config(run))
    has_reward = settings.get("reward") or "eval_temperature" in settings
    if not (
        has_reward or given.keys() & _REWARD_FLAGS or settings.get("reward_model_or_path") not in (None, DEFAULT_MODEL)
    ):
        models = given.get("models", ())
        is_served = run_of(models[0]) and models[1:] and all(text.startswith("llm:") for text in models[1:])
        is_served = is_served and not given.keys() & {"judge", "benchmark", "eval_samples_per_prompt"}
        require(bool(is_served), f"{run}/config.yaml has no reward to measure with. Pass --reward or --config.")
        return _without_reward(settings, given)
    if given.keys() & _REWARD_FLAGS:
        settings = {name: value for name, value in settings.items() if not name.startswith("reward")}
    return settings


def _without_reward(settings: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings for a greedy comparison of a run with its server.

    The prompts are the run's held-out rows. A given ``--dataset_path`` replaces them, and the training rows are used
    if the run held out none.
    """
    overrides = {"reward_model_or_path": _NO_REWARD, "eval_temperature": 0.0, "prompt_max_length": ANY_LENGTH}
    overrides |= {"output_max_length": settings.get("output_max_length") or _COMPARED_TOKENS}
    if "dataset_path" in given or not (
        settings.get("eval_dataset_path") or settings.get("validation_split_percentage")
    ):
        overrides |= {"eval_dataset_path": given.get("dataset_path") or settings.get("dataset_path")}
    return {**settings, **overrides, "num_eval_prompts": _COMPARED_PROMPTS}


def _is_gone(model: Path) -> bool:
    """Whether a model is a missing directory; a name on the hub has at most two parts."""
    return not model.exists() and (len(model.parts) > 2 or (len(model.parts) == 2 and model.parent.is_dir()))


def _sft_run_overrides(run: Path, task: Sequence[str], flags: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings that override the task's config files, so that the prompts match the SFT run's."""
    task_settings: dict[str, Any] = {}
    for path in task:
        task_settings |= flattened(load_yaml(located(path, "--config")))
    settings = EvaluateConfig.flat(relocated_config(run))
    texts = (*flag_strings(task_settings.get("columns")), *flag_strings(settings.get("columns")))
    renamed = dict(text.partition("=")[::2] for text in texts)
    if (reference := answer_column(task_settings)) and renamed.get("answer") == reference:
        renamed.setdefault(reference, reference)  # SFT has renamed this column, and the checker needs its own name too
    settings["columns"] = [f"{name}={column}" for name, column in renamed.items() if name != "response"]
    if flags.keys() & _REWARD_FLAGS:  # the task's weights and options belong to its own reward
        settings |= {name: value for name, value in vars(RewardConfig()).items() if name in task_settings}
    if "prompt_max_length" not in task_settings:
        settings["prompt_max_length"] = ANY_LENGTH
    limit = upgrade.environment(run).get("shared_by_prompts", {}).get("max_new_tokens")
    if limit and not task_settings.keys() & {"output_max_length", "max_new_tokens"}:
        settings["output_max_length"] = limit  # enough for the responses that the model was trained on
    if flags.keys() & _DATA_FLAGS:
        settings |= {"num_rows": None, "num_eval_prompts": None, "prompt_max_length": ANY_LENGTH}
    if "dataset_path" in flags:  # evaluated as a whole, unless the user splits it
        settings["eval_dataset_path"] = None if "validation_split_percentage" in flags else flags["dataset_path"]
    return settings


# ----------------------------------------------------------------------------------------------------------------------
# The flags of ``raft probe``: ``raft align``'s flags, and how much to sample.

MOST_PROMPTS = 256  # limit for the main trial by default, and for the other trials always
MIN_PROMPTS = 16


class ProbeOptions(Group):
    """Probe"""

    probe_prompts: str | None = argument(
        None,
        "Training prompts to try, chosen at random. Default: as many as give the responses of one iteration; the "
        "comparisons cost at most one more.",
        metavar="N|all",
    )
    probe_samples: int | None = argument(
        None, "Responses to each of them. Default: k, or up to 16 if that is more and enough prompts remain.", ge=1
    )
    probe_temperature: float | None = argument(
        None,
        "Temperature to compare with --temperature; 0: greedy. Default: a higher one if the responses repeat each "
        "other, else a lower one.",
        ge=0,
    )
    probe_dir: str | None = argument(
        None,
        "Directory for the results. Default: --output_dir followed by _probe, or output_models/probe-DATE-TIME-ID.",
        metavar="DIRECTORY",
    )
    json: bool = argument(False, "Print the results as one JSON object.")  # type: ignore[assignment]

    def check(self) -> None:
        require(
            self.probe_prompts is None or bool(re.fullmatch(r"[1-9]\d{0,8}|all", self.probe_prompts)),
            f"--probe_prompts: got {self.probe_prompts}, expected N >= 1 or all.",
        )

    def sizes(self, b: int, k: int, num_available: int) -> tuple[int, int]:
        """Return (prompts, responses per prompt). By default their product is at most an iteration's b * k."""
        budget = b * k
        min_samples = 8 if self.probe_prompts else min(8, budget // MIN_PROMPTS)
        n = self.probe_samples or max(k, min_samples, min(max(16, 2 * k), budget // 32))
        if self.probe_prompts is None:
            return min(max(1, budget // n, MIN_PROMPTS * bool(self.probe_samples)), MOST_PROMPTS, num_available), n
        return num_available if self.probe_prompts == "all" else min(int(self.probe_prompts), num_available), n


@dataclass(frozen=True)
class ProbeConfig(AlignConfig):
    """Find out whether RAFT or SFT will help with a task, and with which settings, without training.

    Takes the flags and config files of raft align. Samples some prompts many times, and prints what selection gains.
    Flags that affect only training are not listed here. The probe copies them into the config that it recommends.
    """

    model: SampledModel = field(default_factory=SampledModel)
    probe: ProbeOptions = field(default_factory=ProbeOptions)

    def inputs(self) -> Inputs:
        """See :class:`HasInputs`. The run directory is not used."""
        return replace(super().inputs(), run=None)

    unused: ClassVar[tuple[str, ...]] = (
        *_flags_in("training", "replay", "stopping", "drift", "dpo", "step").difference(_LOADING_FLAGS),
        *_TRAINING_FLAGS,
        *("save_every_n_iterations", "save_every_minutes", "save_steps", "save_total_limit", "write_in_background"),
    )
    extra_help: ClassVar[tuple[tuple[str, str], ...]] = ()
    first_groups: ClassVar[tuple[str, ...]] = ("probe", "model", "raft")
    common: ClassVar[tuple[str, ...]] = (
        *vars(ProbeOptions()),
        *("model_name_or_path", "dataset_path", "reward", "judge", "raft_batch_size", "num_samples_per_prompt"),
        *("system", "temperature", "output_max_length", "sampling_system", "sampling_examples", "seed"),
    )
    examples: ClassVar[tuple[str, ...]] = (
        "raft probe --config raft:sql",
        "raft probe --model_name_or_path my-model --dataset_path questions.jsonl --reward rule:math",
    )


# ----------------------------------------------------------------------------------------------------------------------
# The flags of ``raft plan``.

STAGES = {"sft": SFTConfig, "reward": RewardModelingConfig, "dpo": DPOConfig, "align": AlignConfig, "ppo": PpoRunConfig}


class PlanOptions(Group):
    """Plan"""

    num_processes: int | None = argument(None, "Processes of the run. Default: those of the launcher, or one.", ge=1)
    device_memory: float | None = argument(
        None, "GiB of the GPU of one process. Default: this machine's GPU, or its host memory.", metavar="GIB", gt=0
    )
    json: bool = argument(False, "Print one JSON object with sizes in bytes.")  # type: ignore[assignment]
    model_shape: list[str] = argument(
        [], "Plan for a Llama with these sizes, such as hidden_size=2048 num_hidden_layers=22.", metavar="NAME=VALUE"
    )
    use_cpu: bool = argument(False, "On a machine without GPUs, --device_memory is host memory.")


@dataclass(frozen=True)
class PlanConfig(CommandConfig):
    """Estimate the memory and disk space of a run before it starts.

    Takes the flags of the stage: raft plan align, ppo, sft, reward or dpo. raft align --dry_run is the same.
    """

    plan: PlanOptions = field(default_factory=PlanOptions)

    before_flags: ClassVar[str] = "STAGE "
    examples: ClassVar[tuple[str, ...]] = (
        "raft plan align --num_raft_iteration 20",
        "raft plan sft --dataset_path conversations.jsonl --use_lora",
        "raft plan align --num_processes 8 --device_memory 80 --deepspeed raft:zero2",
    )

    @classmethod
    def choose(cls, arguments: Sequence[str]) -> tuple[Any, list[str]]:
        """The config class of the named stage, with these options, and the arguments after its name.

        Raises:
            UserError: for an unknown or missing name.
        """
        if "--help" in arguments[:1] or "-h" in arguments[:1]:
            return PlanConfig, list(arguments)
        name = arguments[0] if arguments else ""
        if name not in STAGES:
            raise UserError(f'got "{name}", expected a stage: {", ".join(STAGES)}.{did_you_mean(name, STAGES)}')
        return with_options(STAGES[name]), list(arguments[1:])


def with_options(config_class: Any) -> Any:
    """Return a subclass of a stage's config class that also has the flags of ``raft plan``."""

    def inputs(config: Any) -> Inputs:
        unread = ["model_name_or_path"] if config.plan.model_shape else []
        return replace(config_class.inputs(config), run=None, connects=False, unread=unread)

    options = [("plan", PlanOptions, field(default_factory=PlanOptions))]
    subclass: Any = make_dataclass(f"Plan{config_class.__name__}", options, bases=(config_class,), frozen=True)
    subclass.__doc__ = f"Plan before running. {config_class.__doc__}"
    subclass.extra_help, subclass.examples, subclass.common, subclass.inputs = (), (), (), inputs
    return subclass
