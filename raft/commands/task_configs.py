"""The flags of ``raft probe``, ``raft plan`` and ``raft evaluate``, which all extend the flags of a training run.

The class methods are hooks of the flag parser, which ``raft.core.settings.CommandConfig`` describes. A ``Given`` is a
dict of settings that also records where each came from, its *origin* (``raft.core.flags.Origin``). The values that an
evaluation takes from a stored run have one of two origins:

* "inherited": a length limit that the stored run chose by itself. The evaluation may raise such a limit.
* "run": any other value, such as the user's ``--output_max_length 200`` for that run.

The *probe* samples responses without training, to predict whether training will help. An *endpoint* is a model on a
server, written ``llm:URL``.

``raft evaluate`` takes its data, rewards and sampling settings from the first of these that exists:

1. The ``--config`` files, or data and rewards on the command line.
2. The *task files* of an SFT run among the models: the configs of ``raft align`` that the run was trained with.
3. The config.yaml of the first run among the models.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, make_dataclass, replace
from pathlib import Path
from typing import Any, ClassVar

from raft.algorithms.loop.algorithm_config import GuidanceConfig
from raft.algorithms.loop.config import AlignConfig, SamplingConfig
from raft.algorithms.loop.defaults import ANY_LENGTH, EVALUATE
from raft.algorithms.loop.task import EVALUATED, column_renames, flag_names
from raft.algorithms.ppo_config import PpoRunConfig
from raft.commands.step_configs import SampledModel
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

_EVAL_GROUPS = ("evaluate", "model", "reading", "lora", *EVALUATED)
_EVAL_FLAGS = ("dataset_path", "seed", "candidates", "algorithm", "switch_when")
"""An evaluation takes from a config file all flags of ``_EVAL_GROUPS``, and these flags of other groups.

Some training flags matter too: a column that ``--candidates`` or a discard rule reads is kept out of the prompts, and
the default temperature depends on the algorithm.
"""
_TRAINING_FLAGS = (
    *("gradient_checkpointing", "vllm_importance_sampling_cap", "overwrite_output_dir", "report_to", "skip"),
    *("lora_r", "lora_alpha", "lora_dropout", "lora_target_modules", "use_rslora", "use_dora", "init_lora_weights"),
)
"""Flags that affect only training, in groups that an evaluation and a probe also use."""
_LOADING_FLAGS = ("deepspeed", "offload_reward_model")  # training flags that also affect loading reward models
_DATA_FLAGS = {"dataset_path", "eval_dataset_path"}
_REWARD_FLAGS = {"reward", "reward_model_or_path"}
# Without a reward, raft evaluate can still check whether a server gives the same responses as the run's model.
_NO_REWARD = "(no reward)"  # the value of --reward_model_or_path in that case
_COMPARED_PROMPTS = 100  # the prompts of that check
_COMPARED_TOKENS = 64  # its limit on responses, if the run has none


MOST_PROMPTS = 256  # caps the default of --probe_prompts, and the prompts of each comparison trial
MIN_PROMPTS = 16  # a probe takes fewer extra responses per prompt in order to reach this many prompts
STAGES = {"sft": SFTConfig, "reward": RewardModelingConfig, "dpo": DPOConfig, "align": AlignConfig, "ppo": PpoRunConfig}


class ProbeOptions(Group):
    """Probe"""

    probe_prompts: str | None = argument(
        None,
        "Training prompts to try, chosen at random. Default: enough to sample as many responses as one iteration "
        "does, at most 256. The comparisons sample about as many again, apart from greedy answers and worked "
        "examples.",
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

    def sizes(self, batch_size: int, k: int, num_available: int) -> tuple[int, int]:
        """Return the number of prompts to try, and the number of responses to each.

        By default, the probe samples no more responses than one iteration of the run, which has ``batch_size * k``.
        For example, a batch size of 64 with k = 8 gives (32, 16), and a batch size of 16 with k = 4 gives (16, 4).
        """
        budget = batch_size * k
        # Estimating a prompt's pass rate takes 8 responses, but a small budget must still cover MIN_PROMPTS prompts.
        fewest_responses = 8 if self.probe_prompts else min(8, budget // MIN_PROMPTS)
        # More responses are better, up to 16 or 2 * k, as long as the budget still covers 32 prompts.
        affordable_responses = min(max(16, 2 * k), budget // 32)
        num_responses = self.probe_samples or max(k, fewest_responses, affordable_responses)

        if self.probe_prompts == "all":
            num_prompts = num_available
        elif self.probe_prompts:
            num_prompts = int(self.probe_prompts)
        else:
            fewest_prompts = MIN_PROMPTS if self.probe_samples else 1
            num_prompts = min(max(fewest_prompts, budget // num_responses), MOST_PROMPTS)
        return min(num_prompts, num_available), num_responses


@dataclass(frozen=True)
class ProbeConfig(AlignConfig):
    """Find out whether RAFT or SFT will help with a task, and with which settings, without training.

    Takes the flags and config files of raft align. Samples some prompts many times, and prints what selection gains.
    Flags that affect only training are not listed here. The probe copies them into the config that it recommends.
    """

    model: SampledModel = field(default_factory=SampledModel)
    probe: ProbeOptions = field(default_factory=ProbeOptions)

    def inputs(self) -> Inputs:
        return replace(super().inputs(), run=None)  # a probe has no run directory

    unused: ClassVar[tuple[str, ...]] = (
        *flag_names(AlignConfig, "training", "replay", "stopping", "drift", "dpo", "step").difference(_LOADING_FLAGS),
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
        """Return the config class of the stage that the first argument names, with the flags of ``raft plan`` added."""
        if "--help" in arguments[:1] or "-h" in arguments[:1]:
            return PlanConfig, list(arguments)
        name = arguments[0] if arguments else ""
        if name not in STAGES:
            raise UserError(f'got "{name}", expected a stage: {", ".join(STAGES)}.{did_you_mean(name, STAGES)}')
        return _add_plan_options(STAGES[name]), list(arguments[1:])


def _add_plan_options(config_class: Any) -> Any:
    """Return a subclass of a stage's config class that also has the flags of ``raft plan``."""

    def inputs(config: Any) -> Inputs:
        """Return the stage's inputs, except that planning opens no run directory and connects to no server."""
        unread = ["model_name_or_path"] if config.plan.model_shape else []
        return replace(config_class.inputs(config), run=None, connects=False, unread=unread)

    options = [("plan", PlanOptions, field(default_factory=PlanOptions))]
    subclass: Any = make_dataclass(f"Plan{config_class.__name__}", options, bases=(config_class,), frozen=True)
    subclass.__doc__ = f"Plan before running. {config_class.__doc__}"
    subclass.extra_help = subclass.examples = subclass.common = ()  # the stage's help would mislead
    subclass.inputs = inputs
    return subclass


class EvaluateOptions(Group):
    """Evaluation"""

    models: list[str] = argument(
        [],
        f"Models, LoRA adapters, runs (their best/ or final/), {HELP}. Differences are relative to the first. Default: "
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

    temperature: float = argument(SamplingConfig.default("temperature"), "Temperature of the samples for pass@k.", ge=0)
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

    def __post_init__(self) -> None:
        """Replace the checks of ``AlignConfig``, because conflicts between training flags do not matter here."""
        require(
            self.sampling.temperature > 0 or self.held_out.eval_temperature == 0,
            "--temperature: got 0, which only applies to pass@k with --config. Use --eval_temperature 0.",
        )

    @property
    def models(self) -> list[str]:
        """The models, runs and endpoints to evaluate, in order."""
        if self.evaluate.with_initial or not self.evaluate.models:
            return [self.model.model_name_or_path, *self.evaluate.models]
        return [*self.evaluate.models]

    @property
    def _lacks_reward(self) -> bool:
        """Whether there is no reward, so that the command only compares a run's responses with its server's."""
        return not self.reward.reward and self.reward.reward_model_or_path == _NO_REWARD

    def inputs(self) -> Inputs:
        evaluates_only_listed_models = self.models == self.evaluate.models
        unread = ["model_name_or_path"] if evaluates_only_listed_models else []
        inputs = replace(super().inputs(), run=None, unread=unread)
        if self._lacks_reward:
            return replace(inputs, reward=None, unread=[*unread, *_REWARD_FLAGS])
        return inputs

    @classmethod
    def with_implied_arguments(
        cls, files: Sequence[str], flags: Mapping[str, Any]
    ) -> tuple[Sequence[str], Mapping[str, Any]]:
        """Add what a run among the models implies to the config files and flags.

        A single run is compared with its initial model. An SFT run is evaluated with the config files of its task.
        """
        if unused := ", ".join(f"--{name}" for name in flags if name in cls.unused):
            warn_once(f"raft evaluate ignores {unused}, which only a training run uses")
        run = _first_run(flags)
        if run is None:
            return files, flags
        is_only_model = len(flags["models"]) == 1
        initial = initial_model_of(run, restores=is_only_model)  # restores: recreate a merged model that was deleted
        task_files = flattened(relocated_config(run)).get("task")  # only an SFT run has them
        if is_only_model and initial:
            flags = _with_initial_model(flags, run, initial)
        if files or not task_files:  # the user's --config takes precedence
            return files, flags
        if _flags_replace_task(flags, task_files):
            return files, flags
        if missing := _missing_files(task_files):
            problem = f"{run} was trained with --config {missing[0]}, which does not exist here"
            raise UserError(f"{problem}. Pass --config or --reward.")
        return task_files, {**_sft_run_overrides(run, task_files, flags), **flags}

    @classmethod
    def used_in_file(cls, settings: Mapping[str, Any]) -> dict[str, Any]:
        """Remove the settings of a config file that only concern training. Unknown keys stay, to be refused."""
        used_flags = {name: group for group, name in flags_of(cls) if group in _EVAL_GROUPS or name in _EVAL_FLAGS}
        all_flags = {pair for other in (cls, PpoRunConfig, SFTConfig, DPOConfig) for pair in flags_of(other)}
        return own_settings(settings, used_flags, all_flags)

    @classmethod
    def flat(cls, settings: Mapping[str, Any]) -> dict[str, Any]:
        """Reduce a run's grouped settings to a flat dict of the settings that affect an evaluation."""
        names = flag_names(cls)
        return {name: value for name, value in flattened(cls.used_in_file(settings)).items() if name in names}

    defaults: ClassVar[tuple[Default, ...]] = EVALUATE

    @classmethod
    def dependent_defaults(cls, given: Mapping[str, Any]) -> dict[str, Any]:
        """Default to the settings of a run among the models. Without a run or a config file, evaluate all rows."""
        if run := _run_with_settings(given):  # the run supplies all settings
            defaults = Given(_settings_from_run(run, given), "run")
            defaults.add(_derived_limits([run / "config.yaml"]), "inherited")
        else:  # the user's files or flags name the task, and a run with the same data supplies only a few defaults
            defaults = Given(AlignConfig.dependent_defaults(given), "default")
            defaults.add(_settings_for_same_data(given), "run")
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
        """Ignore the bundled demo raft:default if a run among the models supplies the settings."""
        return flag_names(cls) if _run_with_settings(given) else set()

    unused: ClassVar[tuple[str, ...]] = (
        *flag_names(AlignConfig).difference(flag_names(AlignConfig, *_EVAL_GROUPS, "run"), _EVAL_FLAGS, _LOADING_FLAGS),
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


def has_own_response_limit(config: EvaluateConfig, model: str) -> bool:
    """Whether a run has chosen ``--output_max_length`` for this model, so that its response length needs no measuring.

    If a run trained model A with a limit of 200, that limit suits the run and A, but not a third model B.
    """
    if origin_of(config, "output_max_length") not in ("run", "inherited"):
        return False
    runs = filter(None, (run_of(model), run_started_from(model, config.models)))
    if any(settings_of(run).get("output_max_length") == config.sampling.output_max_length for run in runs):
        return True
    # Without the run among the models, its config file may still name this model as the initial one.
    is_named_in_file = origin_of(config, "model_name_or_path") in ("file", "default_run")
    return is_named_in_file and model == config.model.model_name_or_path


def _with_initial_model(flags: Mapping[str, Any], run: Path, initial: str) -> Mapping[str, Any]:
    """Add the flags that evaluate a run's initial model first, unless that model is gone. The user's flags win."""
    if _is_missing_directory(Path(initial)) and "model_name_or_path" not in flags:
        note(f"{run} started from {initial}, which is gone. To compare with that model, name it first.")
        return flags
    return {"with_initial": True, "model_name_or_path": initial, **flags}


def _flags_replace_task(flags: Mapping[str, Any], task_files: Sequence[str]) -> bool:
    """Whether the user's flags replace the task files: a reward with data, or just a reward if a file is gone."""
    if not _sets_reward(flags):
        return False
    return bool(_missing_files(task_files)) or _sets_data(flags)


def _missing_files(config_files: Sequence[str]) -> list[str]:
    return [path for path in config_files if not Path(located(path, "--config")).is_file()]


def _sets_data(flags: Mapping[str, Any]) -> bool:
    return not _DATA_FLAGS.isdisjoint(flags)


def _sets_reward(flags: Mapping[str, Any]) -> bool:
    return not _REWARD_FLAGS.isdisjoint(flags)


def _first_run(flags: Mapping[str, Any]) -> Path | None:
    """Return the directory of the first run among the models to evaluate."""
    return next(filter(None, map(run_of, flags.get("models", ()))), None)


def _run_with_settings(given: Mapping[str, Any]) -> Path | None:
    """Find the run that supplies the settings. There is none if the user passes a config file, or data and rewards."""
    if "config" in given or (_sets_data(given) and _sets_reward(given)):
        return None
    return _first_run(given)


def _settings_for_same_data(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return a run's length limits, split and temperature, as defaults for a ``--config`` with the run's data."""
    run = _first_run(given)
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
    """Return the length limits in these config files that a run derived, and the user did not set. Later files win.

    A run's config.yaml tells them apart under the key ``origins``.
    """
    # Read only the length limits and their origins. A limit that the run derived gets the origin "inherited".
    defaults = {ORIGINS_KEY: ""} | {name: SamplingConfig.default(name) for name in LENGTH_LIMITS}
    limits = Given()
    for file in files:
        settings = flattened(load_yaml(located(str(file), "--config")))
        if "max_new_tokens" in settings:  # no run writes this alias, so the user has edited the file
            # An empty record of origins makes all limits in this file the user's.
            settings = {**settings, "output_max_length": settings["max_new_tokens"], ORIGINS_KEY: ""}
        relevant = {name: settings[name] for name in defaults if name in settings}
        limits.add(with_recorded_origins(relevant, defaults, "file"))
    return {name: limits[name] for name in LENGTH_LIMITS if limits.is_inherited(name)}


def _settings_from_run(run: Path, given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings with which a stored run is evaluated. A reward that the user passes replaces the run's."""
    settings = EvaluateConfig.flat(relocated_config(run))
    if _sets_reward(given):
        return {name: value for name, value in settings.items() if not name.startswith("reward")}
    is_on_policy_run = "eval_temperature" in settings  # such a run always has a reward, if only the default one
    names_reward_model = settings.get("reward_model_or_path") not in (None, DEFAULT_MODEL)
    if is_on_policy_run or names_reward_model or settings.get("reward"):
        return settings
    require(_only_checks_servers(given), f"{run}/config.yaml has no reward to measure with. Pass --reward or --config.")
    return _server_check_settings(settings, given)


def _only_checks_servers(given: Mapping[str, Any]) -> bool:
    """Whether the models are a run followed by endpoints, and no flag asks for scores."""
    first, *others = given["models"]
    are_endpoints = bool(others) and all(text.startswith("llm:") for text in others)
    asks_for_scores = given.keys() & {"judge", "benchmark", "eval_samples_per_prompt"}
    return bool(run_of(first)) and are_endpoints and not asks_for_scores


def _server_check_settings(settings: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings for a greedy comparison of a run with its server.

    The prompts are the run's held-out rows. A given ``--dataset_path`` replaces them, and the training rows are used
    if the run held out none.
    """
    overrides = {
        "reward_model_or_path": _NO_REWARD,
        "eval_temperature": 0.0,
        "prompt_max_length": ANY_LENGTH,
        "output_max_length": settings.get("output_max_length") or _COMPARED_TOKENS,
        "num_eval_prompts": _COMPARED_PROMPTS,
    }
    has_held_out_rows = settings.get("eval_dataset_path") or settings.get("validation_split_percentage")
    if "dataset_path" in given or not has_held_out_rows:
        overrides["eval_dataset_path"] = given.get("dataset_path") or settings.get("dataset_path")
    return {**settings, **overrides}


def _is_missing_directory(model: Path) -> bool:
    """Whether a model is a local path that does not exist, and not a name on the hub such as ``owner/name``."""
    if model.exists():
        return False
    if len(model.parts) == 2:  # "a/b" is a path only if the folder "a" exists
        return model.parent.is_dir()
    return len(model.parts) > 2


def _sft_run_overrides(run: Path, task_files: Sequence[str], flags: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings that override the task's config files, so that the prompts match the SFT run's."""
    task_settings: dict[str, Any] = {}
    for path in task_files:
        task_settings |= flattened(load_yaml(located(path, "--config")))
    settings = EvaluateConfig.flat(relocated_config(run))

    # Combine the --columns of the task and of the run, as {new name: column in the file}. Only SFT needs "response".
    renamed = column_renames([*flag_strings(task_settings.get("columns")), *flag_strings(settings.get("columns"))])
    reference = answer_column(task_settings)
    if reference and renamed.get("answer") == reference:
        # For example, SFT had answer=solution, but the checker reads "solution". Add solution=solution to keep both.
        renamed.setdefault(reference, reference)
    settings["columns"] = [f"{name}={column}" for name, column in renamed.items() if name != "response"]

    if _sets_reward(flags):  # reset the task's reward options, such as weights, which would not fit the user's reward
        settings |= {name: value for name, value in vars(RewardConfig()).items() if name in task_settings}
    if "prompt_max_length" not in task_settings:
        settings["prompt_max_length"] = ANY_LENGTH
    # The run has recorded a limit that fits the responses in its training data.
    recorded_limit = upgrade.environment(run).get("shared_by_prompts", {}).get("max_new_tokens")
    if recorded_limit and not task_settings.keys() & {"output_max_length", "max_new_tokens"}:
        settings["output_max_length"] = recorded_limit

    if _sets_data(flags):  # the limits that were meant for the run's data do not apply to other data
        settings |= {"num_rows": None, "num_eval_prompts": None, "prompt_max_length": ANY_LENGTH}
    if "dataset_path" in flags:  # evaluated as a whole, unless the user splits it
        settings["eval_dataset_path"] = None if "validation_split_percentage" in flags else flags["dataset_path"]
    return settings
