"""The table of subcommands, ordered and grouped as in ``raft --help``. A command is imported only when needed."""

import importlib
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

MAIN = "From a task to a better model, in this order"
TRAINING = "Other ways to train"
BEFORE = "Before a run"
RESULTS = "Look at a run"
MODELS = "Use a model elsewhere"
STEPS = "Single steps, on files"
OTHER = "Other commands"
HIDDEN = ""
"""The group for commands that only old models need. They work, but help and completion do not list them."""


@dataclass(frozen=True)
class Command:
    """A subcommand.

    Attributes:
        module: the name of the module with the config class and ``main(config) -> None``.
        flags: the name of a module with the config class and few imports, so that ``--help`` and flag errors are fast.
        hides_torch: the command needs only a tokenizer. Transformers would import torch if installed, which takes
            longer than everything else.
        group: its heading in ``raft --help``.
        joins: whether the ranks work together. If so, they form a process group and compare configs before ``main``.
    """

    name: str
    module: str
    config_class_name: str
    summary: str
    flags: str | None = None
    hides_torch: bool = False
    group: str = OTHER
    joins: bool = True

    def load(self, arguments: Sequence[str]) -> tuple[Any, list[str]]:
        """Return the config class for these arguments, and the arguments that it parses.

        A config class that wraps other commands' flags (``raft plan align``) chooses the class by the first argument.
        """
        config_class = getattr(importlib.import_module(self.flags or self.module), self.config_class_name)
        config_and_rest: tuple[Any, list[str]] = config_class.choose(arguments)
        return config_and_rest


_TABLE = (
    Command("probe", "raft.commands.probe", "ProbeConfig",
            "find out whether RAFT, SFT or a prompt suits the task", group=MAIN,
            flags="raft.commands.task_configs"),
    Command("sft", "raft.cli.sft", "SFTConfig",
            "supervised fine-tuning, full or LoRA", group=MAIN, flags="raft.stages.sft_config"),
    Command("align", "raft.stages.align", "AlignConfig",
            "RAFT: sample, score, keep the best, fine-tune, repeat", group=MAIN, flags="raft.algorithms.loop.config"),
    Command("evaluate", "raft.commands.evaluate", "EvaluateConfig",
            "measure models on a task, with 95% intervals", group=MAIN, flags="raft.commands.task_configs"),
    Command("chat", "raft.commands.chat", "ChatConfig",
            "chat with a model, or with several side by side", group=MAIN, flags="raft.commands.model_configs"),
    Command("reward", "raft.stages.reward_modeling", "RewardModelingConfig",
            "train a reward model on preference pairs", group=TRAINING, flags="raft.stages.offline_config"),
    Command("dpo", "raft.stages.dpo", "DPOConfig",
            "direct preference optimisation on preference pairs", group=TRAINING, flags="raft.stages.offline_config"),
    Command("ppo", "raft.stages.ppo", "PpoRunConfig",
            "PPO with a critic", group=TRAINING, flags="raft.algorithms.ppo_config"),
    Command("doctor", "raft.commands.doctor", "DoctorConfig",
            "check this machine: packages, devices, disk, hub", group=BEFORE),
    Command("preview", "raft.commands.preview", "PreviewConfig",
            "show the rows and tokens that a stage would train on", group=BEFORE,
            flags="raft.commands.preview", hides_torch=True),
    Command("plan", "raft.commands.plan", "PlanConfig",
            "estimate the memory and disk space that a run needs", group=BEFORE,
            flags="raft.commands.task_configs"),
    Command("evaluate-reward", "raft.commands.evaluate_reward", "EvaluateRewardConfig",
            "measure on pairs how reliable a reward is", group=BEFORE,
            flags="raft.commands.reward_configs"),
    Command("migrate", "raft.cli.migrate", "MigrateConfig",
            "translate LLaMA-Factory, TRL, LMFlow or DeepSpeed-Chat", group=BEFORE),
    Command("watch", "raft.commands.report", "WatchConfig",
            "show a run's page in a browser, updated while it trains", group=RESULTS),
    Command("report", "raft.commands.report", "ReportConfig",
            "write one HTML page of one or several runs", group=RESULTS),
    Command("plot", "raft.commands.report", "PlotConfig",
            "redraw the curves of a run", group=RESULTS),
    Command("compare", "raft.commands.compare", "CompareConfig",
            "compare several models' answers to the same prompts", group=RESULTS,
            flags="raft.commands.compare_config"),
    Command("drift", "raft.commands.report", "DriftToolConfig",
            "find what became frequent in a run's responses", group=RESULTS),
    Command("diversity", "raft.commands.diversity", "DiversityConfig",
            "measure how varied the responses in files are", group=RESULTS),
    Command("merge", "raft.commands.merge", "MergeConfig",
            "merge a LoRA adapter into its base model", group=MODELS, flags="raft.commands.model_configs"),
    Command("push", "raft.commands.push", "PushConfig",
            "upload a run's model with its card to the hub", group=MODELS),
    Command("export", "raft.commands.export", "ExportConfig",
            "turn a checkpoint into a model", group=MODELS, flags="raft.commands.model_configs"),
    Command("convert", "raft.commands.convert", "ConvertConfig",
            "copy a model with .bin weights to safetensors", group=MODELS),
    Command("sample", "raft.commands.sample", "SampleConfig",
            "sample responses from a model or an endpoint", group=STEPS, flags="raft.commands.steps_config"),
    Command("score", "raft.commands.score", "ScoreConfig",
            "score texts, responses or pairs with any reward", group=STEPS, flags="raft.commands.reward_configs"),
    Command("select", "raft.commands.select", "SelectConfig",
            "keep the best of scored samples", group=STEPS, flags="raft.commands.steps_config"),
    Command("pairs", "raft.commands.select", "PairsConfig",
            "make preference pairs from a run or from raft score", group=STEPS),
    Command("serve-reward", "raft.commands.serve_reward", "ServeRewardConfig",
            "serve reward models or functions over HTTP", group=OTHER, flags="raft.commands.reward_configs"),
    Command("completion", "raft.cli.completion", "CompletionConfig",
            "complete commands and flags in bash and zsh", group=OTHER),
    Command("prepare", "raft.commands.convert", "PrepareConfig",
            "write the default model of 0.1.0, for its adapters", group=HIDDEN),
)  # fmt: skip
_WITHOUT_GROUP = (
    "chat", "doctor", "preview", "plan", "migrate", "watch", "report", "plot", "drift", "diversity", "merge", "push",
    "export", "convert", "select", "pairs", "serve-reward", "completion", "prepare",
)  # fmt: skip
"""Commands without a process group. ``raft doctor --gpu`` forms its group only after it has checked the GPU."""
COMMANDS: dict[str, Command] = {
    command.name: replace(command, joins=command.name not in _WITHOUT_GROUP) for command in _TABLE
}


def listed() -> list[Command]:
    """Return the commands that appear in help, error messages and shell completion."""
    return [command for command in COMMANDS.values() if command.group != HIDDEN]
