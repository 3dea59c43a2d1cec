"""Turn a verdict's ``next_step`` into a command that the user can copy, and choose a remedy for each cost."""

import math
import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Any

from raft.algorithms.loop.algorithm_config import is_like_raft, needs_of
from raft.algorithms.loop.anchoring import KL_BUDGET, KL_COEFFICIENT
from raft.core.terminal import without_passwords
from raft.evaluation.metrics_log import number, read_metrics
from raft.evaluation.verdict.measures import MAX_REPEATED, REPEATED_N
from raft.evaluation.verdict.onpolicy import Verdict
from raft.runs.config_file import was_derived

Command = tuple[str, list[object]]
"""A command's purpose, and its arguments after ``raft``."""

_RATE_FACTOR = 5  # a repeated run multiplies or divides a fixed learning rate by this
_TARGET_FACTOR = 2  # the same factor for --target_step, if the learning rate adapts to it
_MORE_TIME = 3  # an extended run gets this multiple of the minutes that it has taken
_IN_MEMORY = re.compile(r"\b(python|__main__):\w")  # marks data or functions in config.yaml that were Python objects


@dataclass(frozen=True)
class FinishedRun:
    """A finished run of any stage. ``path`` is its current directory, since a run may have been moved."""

    path: Path
    summary: Mapping[str, Any]
    verdict: Verdict
    settings: Mapping[str, Any]

    def next_command(self) -> Command:
        """Choose the command that takes the verdict's next step."""
        match self.verdict["next_step"]:
            case "chat" | "evaluate-reward" | "repeat":
                return self._repeat() if self.verdict.get("flags") else self._try_model()
            case "compare":
                return self._compare_blindly()
            case "counter_costs":
                return self._counter_costs()
            case "longer":
                return self._train_longer()
            case "smaller_steps":
                return self._change_steps("smaller")
            case "larger_steps":
                return self._change_steps("larger")
            case "probe":
                return self._probe()
            case _:
                return self._show_drift()

    # ------------------------------------------------------------ commands that inspect

    def _try_model(self) -> Command:
        if self.verdict.get("command") == "reward":
            return "test it on other pairs", ["evaluate-reward", "--reward", self._model, "--dataset_path", "PAIRS"]
        return "try the trained model", ["chat", self._model]

    def _compare_blindly(self) -> Command:
        models = [without_passwords(str(self.settings.get("model_name_or_path"))), self._model]
        flags = ["--dataset_path", "NEW_PROMPTS", "--num_rows", 40, "--blind", self.path / "blind.csv"]
        return "read both models' answers to new prompts, without their names", ["compare", *models, *flags]

    def _probe(self) -> Command:
        if self._is_in_memory:
            purpose, arguments = self._try_model()
            return f"call raft.probe with the same task to find out what would help, or {purpose}", arguments
        if self._is_repeatable and self._stage == "align":
            return "find out what would help", ["probe", "--config", self.path / "config.yaml"]
        return "read the responses and their scores", ["evaluate", self.path]

    def _show_drift(self) -> Command:
        return "see what changed in the responses", ["drift", self.path]

    # ------------------------------------------------------------ commands that train

    def _repeat(self) -> Command:
        """Train with the ``flags`` of the verdict."""
        flags = self.verdict["flags"]
        if self._is_in_memory:
            return self._call_again(", ".join(f"{name}={value}" for name, value in flags.items()))
        if flags.get("max_minutes") and (self.path / "checkpoints").is_dir():
            return "train on", self._resumed("--max_minutes", f"{flags['max_minutes']:g}")
        changed = [f"--{name} {value:g}" for name, value in flags.items() if value != self.settings.get(name)]
        return f"train again with {' and '.join(changed)}", self._repeated(*_arguments(flags))

    def _call_again(self, keywords: str) -> Command:
        """Advise calling the Python API again, because no command line can repeat a run with in-memory inputs."""
        purpose, arguments = self._try_model()
        return f"call again with {keywords}, or {purpose}", arguments

    def _counter_costs(self) -> Command:
        worst_cost = self.verdict["costs"][0]  # other costs often follow from the first
        remedy = remedy_for(worst_cost, self.settings)
        if remedy.flags and self._is_repeatable:
            return f"train again, and {remedy.action}", self._repeated(*remedy.flags)
        return f"{remedy.text}. To see what changed in the responses", ["drift", self.path]

    def _train_longer(self) -> Command:
        if self._is_repeatable:
            return self._extend()
        if self.verdict["use"] != "final":
            return self._show_drift()
        if was_derived(self.settings, "num_raft_iteration"):
            return self._call_again("resume=True and max_minutes")
        return self._call_again("resume=True and a higher num_raft_iteration")

    def _extend(self) -> Command:
        """Continue from the last checkpoint, or repeat a run that has none or was stopped."""
        checkpoint = self.path / f"checkpoints/{self.summary['num_iterations']:06d}"
        if not checkpoint.is_dir() or self.summary.get("stopped"):
            return "train again for twice as long", self._repeated(*self._doubled_limits())
        seconds = number(self.summary.get("seconds", {}).get("total"))
        if seconds > 0 and self._can_fill_more_time:
            minutes = math.ceil(_MORE_TIME * seconds / 60)
            unit = "minutes" if minutes > 1 else "minute"
            return f"train on, for {minutes} {unit} in all", self._resumed("--max_minutes", minutes)
        return "continue for twice as long", self._resumed(*self._doubled_limits())

    @property
    def _can_fill_more_time(self) -> bool:
        has_given_length = self._is_set("max_steps") or not was_derived(self.settings, "num_raft_iteration")
        prompts = self.summary.get("prompts", {})
        has_unused_prompts: bool = prompts.get("num_drawn", 0) < prompts.get("num_available", 0)
        return has_unused_prompts and not has_given_length

    def _doubled_limits(self) -> list[object]:
        settings = self.settings
        has_iterations_left = self.summary["num_iterations"] < settings["num_raft_iteration"]
        ran_out_of_time = self._is_set("max_minutes") and has_iterations_left
        limits = {}
        if not ran_out_of_time:
            limits["num_raft_iteration"] = 2 * settings["num_raft_iteration"]
        if self._is_set("max_steps"):
            limits["max_steps"] = 2 * settings["max_steps"]
        if self._is_set("max_minutes"):
            limits["max_minutes"] = f"{2 * settings['max_minutes']:g}"
        return _arguments(limits)

    def _change_steps(self, direction: str) -> Command:
        if not self._is_repeatable:
            return self._show_drift()
        names, factor = self._step_settings()
        flags = {}
        for name in filter(self._is_set, names):
            value = self.settings[name] * factor if direction == "larger" else self.settings[name] / factor
            flags[name] = f"{value:.3g}"
        if not flags:
            return self._show_drift()
        return f"train again with {direction} steps", self._repeated(*_arguments(flags))

    def _step_settings(self) -> tuple[list[str], int]:
        """Return the settings that determine the step size, and the factor by which to change them."""
        rows = read_metrics(self.path / "metrics.jsonl").iterations.values()
        has_adapted = any(row.get("step_size/target") is not None for row in rows)
        if not has_adapted:
            return ["learning_rate", "switch_learning_rate"], _RATE_FACTOR
        if was_derived(self.settings, "learning_rate"):  # a derived rate follows the target
            return ["target_step"], _TARGET_FACTOR
        return ["target_step", "learning_rate"], _TARGET_FACTOR

    def _resumed(self, *flags: object) -> list[object]:
        return [self._stage, "--output_dir", self.path, "--resume", *flags]

    def _repeated(self, *flags: object) -> list[object]:
        """Return the arguments that repeat the run with other flags, in a directory that does not exist yet."""
        run_path = self.path.resolve() if self.path.name in ("", "..") else self.path
        candidates = (run_path.with_name(f"{run_path.name}_{attempt}") for attempt in count(2))
        output = next(path for path in candidates if not path.exists())
        return [self._stage, "--config", self.path / "config.yaml", *flags, "--output_dir", output]

    # ------------------------------------------------------------ facts about the run

    @property
    def _stage(self) -> str:
        if "command" in self.verdict:
            return str(self.verdict["command"])
        return "ppo" if "gae_lambda" in self.settings else "align"

    @property
    def _model(self) -> Path:
        """The trained model to try, even if the verdict recommends the initial one."""
        return self.path / ("best" if self.verdict["use"] == "best" else "final")

    @property
    def _is_repeatable(self) -> bool:
        """Whether a command line can repeat an on-policy run from its config.yaml."""
        return isinstance(self.settings.get("num_raft_iteration"), int) and not self._is_in_memory

    @property
    def _is_in_memory(self) -> bool:
        return any(_IN_MEMORY.search(str(value)) for value in self.settings.values())

    def _is_set(self, name: str) -> bool:
        return number(self.settings.get(name)) > 0


def _arguments(flags: Mapping[str, object]) -> list[object]:
    return [part for name, value in flags.items() for part in (f"--{name}", value)]


# ----------------------------------------------------------------------------------------------------------------------
# Choose the setting that counters each cost (regression) of a run. benchmarks/checks.md gives the reasons.

_REPETITION = f"repetition,n={REPEATED_N},max={MAX_REPEATED}"


@dataclass(frozen=True)
class Remedy:
    """A change of a run's settings.

    Attributes:
        action: an imperative clause. If ``flags`` is empty, the clause says what to change.
        flags: the arguments that make the change; empty if only the user can choose the value.
    """

    action: str
    flags: tuple[str, ...] = ()

    @property
    def text(self) -> str:
        """The clause with its flags."""
        return f"{self.action} ({shlex.join(self.flags)})" if self.flags else self.action


def remedy_for(cost: Mapping[str, Any], settings: Mapping[str, Any]) -> Remedy:
    """Choose the remedy for an entry of a verdict's ``costs``. It never repeats or undoes one of the run's settings."""
    kind, _, name = str(cost["key"]).partition("/")
    if kind == "reward":
        weight = "more negative" if cost["difference"] > 0 else "higher"
        return Remedy(f"give {name} a {weight} weight in --reward_weights")
    if kind == "judge":
        return Remedy(f"add a source like {name} to --reward")
    if kind == "finished":
        return Remedy("raise --output_max_length, or penalise long responses with rule:length")
    if cost.get("is_stuck"):  # a loop adds little KL, so the KL loss cannot help
        return Remedy("change the reward so that repeating a symbol or a word lowers it")
    if kind == "repeating" and cost.get("rule_fits"):
        return _against_repetition(settings)
    if cost.get("is_label"):
        return Remedy("balance the answers of the training prompts, or teach them with raft sft first")
    if cost.get("is_empty"):
        return _against_empty_responses(settings)
    if kind == "length":
        return _against_other_length(cost["difference"], settings)
    # The KL loss cannot help: a collapse onto a reply of probability p costs only -ln p nats.
    if "is_empty" in cost:  # only stock replies have this key
        return Remedy("add a source to --reward that checks whether a response fits its prompt")
    return _stay_closer(settings)


def _against_other_length(growth: float, settings: Mapping[str, Any]) -> Remedy:
    if growth < 0:
        return Remedy("skip short responses with --discard_shorter_than")
    if settings.get("best_max_length_ratio") is not None:
        return _stay_closer(settings)
    evaluations = () if settings.get("eval_every_n_iterations") else ("--eval_every_n_iterations", "2")
    return Remedy("keep the best model with short responses", ("--best_max_length_ratio", "1.1", *evaluations))


def _against_repetition(settings: Mapping[str, Any]) -> Remedy:
    if _selects(settings):
        rules: Sequence[str] = settings.get("discard_rule") or []
        if _REPETITION not in rules:
            return Remedy("skip responses that repeat themselves", ("--discard_rule", *rules, _REPETITION))
    elif "rule:repetition" not in str(settings.get("reward")):
        return Remedy(f"penalise repetition by adding rule:{_REPETITION} to --reward")
    return _stay_closer(settings)


def _against_empty_responses(settings: Mapping[str, Any]) -> Remedy:
    if _selects(settings) and not settings.get("discard_shorter_than"):
        return Remedy("skip empty responses", ("--discard_shorter_than", "1"))
    return Remedy("penalise empty responses by adding rule:length,min=1,unit=words to --reward")


def _stay_closer(settings: Mapping[str, Any]) -> Remedy:
    action = "stay closer to the start"
    if _is_ppo(settings) or not is_like_raft(_algorithm(settings)):
        return Remedy(f"{action} with a higher --kl_coefficient")
    weight, budget = (number(settings.get(name)) for name in ("kl_loss_coefficient", "kl_budget"))
    if weight > 0 and budget > 0:
        return Remedy(action, ("--kl_budget", f"{budget / 2:g}"))
    if weight > 0:
        return Remedy(action, ("--kl_loss_coefficient", f"{2 * weight:g}"))
    # The run has done harm, so use the stricter KL budget even if its reward is a checker.
    return Remedy(action, ("--kl_loss_coefficient", f"{KL_COEFFICIENT:g}", "--kl_budget", f"{KL_BUDGET:g}"))


def _selects(settings: Mapping[str, Any]) -> bool:
    """Whether the run trains only on selected responses. Other algorithms also use bad ones, and so need a penalty."""
    return not _is_ppo(settings) and needs_of(_algorithm(settings))[-1].selects


def _is_ppo(settings: Mapping[str, Any]) -> bool:
    return "gae_lambda" in settings


def _algorithm(settings: Mapping[str, Any]) -> str:
    return str(settings.get("algorithm") or "raft")
