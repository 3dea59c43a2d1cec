"""The ``raft`` command: one table of subcommands, each a config class and a ``main`` that takes one.

Only the module of the requested command is imported, so ``raft --help`` is instant.
"""

from __future__ import annotations

import errno
import importlib
import os
import signal
import sys
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from types import ModuleType
from typing import Any

from raft import __version__
from raft.cli.arguments import UnknownFlags, parse
from raft.cli.help_page import help_page
from raft.cli.inputs import check_inputs
from raft.core import environment, signals
from raft.core.errors import AlreadyComplete, UserError, nearest, place
from raft.core.terminal import escape_unprintable, visible, without_passwords
from raft.core.token_usage import showing_usage

ABOUT = """Align a language model by reward-ranked fine-tuning (arXiv 2304.06767).

Sample responses to prompts, score them, fine-tune on the best, and repeat."""

EXAMPLES = (
    "raft align --output_dir output_models/first_run",
    "raft align --config run.yaml --num_raft_iteration 20",
    "raft align --help",
)


@dataclass(frozen=True)
class Command:
    """A subcommand.

    Attributes:
        module: has the config class and ``main(config) -> None``.
        flags: a module that has the config class and few imports, so that ``--help`` and errors in flags are fast.
        hides_torch: the command needs only a tokenizer. Transformers would import torch if installed, which takes
            longer than everything else.
    """

    name: str
    module: str
    config_class_name: str
    summary: str
    flags: str | None = None
    hides_torch: bool = False

    def load(self, arguments: Sequence[str]) -> tuple[Any, list[str]]:
        """Return the config class for these arguments, and the arguments that it parses.

        A config class that wraps other commands' flags (``raft plan align``) chooses the class by the first argument.
        """
        config_class = getattr(importlib.import_module(self.flags or self.module), self.config_class_name)
        if hasattr(config_class, "choose"):
            config_and_rest: tuple[Any, list[str]] = config_class.choose(arguments)
            return config_and_rest
        return config_class, list(arguments)


_TABLE = (
    ("sft", "raft.stages.sft", "SFTConfig", "supervised fine-tuning, full or LoRA", "raft.stages.sft_config"),
    ("reward", "raft.stages.reward_modeling", "RewardModelingConfig", "reward model from preference pairs",
     "raft.stages.reward_config"),
    ("dpo", "raft.stages.dpo", "DPOConfig", "direct preference optimisation on preference pairs",
     "raft.stages.dpo_config"),
    ("align", "raft.stages.align", "AlignConfig", "RAFT: sample, score, keep the best, fine-tune, repeat",
     "raft.onpolicy.config"),
    ("probe", "raft.tools.probe", "ProbeConfig", "find out before a run whether RAFT will help",
     "raft.tools.probe_config"),
    ("evaluate", "raft.tools.evaluate", "EvaluateConfig", "measure models on a task, with 95% intervals",
     "raft.tools.evaluate_config"),
    ("ppo", "raft.stages.ppo", "PpoRunConfig", "PPO with a critic, in the same run as align",
     "raft.algorithms.ppo_config"),
    ("pairs", "raft.tools.pairs", "PairsConfig", "preference pairs from a run or from raft score"),
    ("preview", "raft.tools.preview", "PreviewConfig", "show the rows and tokens that a stage would train on",
     "raft.tools.preview_config", True),
    ("plan", "raft.tools.plan", "PlanConfig", "memory and disk space that a run needs",
     "raft.tools.plan_config"),
    ("merge", "raft.tools.merge_lora", "MergeConfig", "merge a LoRA adapter into its base model",
     "raft.tools.merge_lora_config"),
    ("score", "raft.tools.score", "ScoreConfig", "score texts, responses or pairs with a reward model",
     "raft.tools.score_config"),
    ("evaluate-reward", "raft.tools.evaluate_reward", "EvaluateRewardConfig",
     "measure on pairs how reliable a reward is", "raft.tools.evaluate_reward_config"),
    ("serve-reward", "raft.tools.serve_reward", "ServeRewardConfig", "serve reward models or functions over HTTP",
     "raft.tools.serve_reward_config"),
    ("diversity", "raft.tools.diversity", "DiversityConfig", "measure how varied the responses in files are"),
    ("drift", "raft.tools.drift", "DriftToolConfig", "find what became frequent in a run's responses"),
    ("chat", "raft.tools.chat", "ChatConfig", "chat with a model, or with several side by side",
     "raft.tools.chat_config"),
    ("compare", "raft.tools.compare", "CompareConfig", "compare several models' answers to the same prompts",
     "raft.tools.compare_config"),
    ("plot", "raft.tools.plot", "PlotConfig", "redraw the curves of a run"),
    ("report", "raft.tools.report", "ReportConfig", "one HTML page of one or several runs"),
    ("watch", "raft.tools.watch", "WatchConfig", "show that page in a browser, updated during a run"),
    ("push", "raft.tools.push", "PushConfig", "upload a run's model with its card to the hub"),
    ("migrate", "raft.cli.migrate", "MigrateConfig",
     "translate LLaMA-Factory, TRL, LMFlow or DeepSpeed-Chat"),
    ("sample", "raft.tools.sample", "SampleConfig", "sample responses from a model or an endpoint",
     "raft.tools.steps_config"),
    ("select", "raft.tools.select", "SelectConfig", "keep the best of scored samples", "raft.tools.steps_config"),
    ("export", "raft.tools.export", "ExportConfig", "turn a checkpoint into a model", "raft.tools.export_config"),
    ("convert", "raft.tools.convert", "ConvertConfig", "copy a model with .bin weights to safetensors"),
    ("prepare", "raft.tools.prepare_model", "PrepareConfig", "write the default model of 0.1.0, for its adapters"),
    ("completion", "raft.cli.completion", "CompletionConfig", "complete commands and flags in bash and zsh"),
    ("doctor", "raft.tools.doctor", "DoctorConfig", "check this machine: packages, devices, disk, hub"),
)  # fmt: skip
ALGORITHMS = ("raft", "raft++", "reinforce", "reinforce-rej", "rloo", "grpo", "dr-grpo", "online-dpo")
MAX_MESSAGE_LENGTH = 4000
_DISK_ERRORS = (
    *(errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EIO, errno.ESTALE),
    *(errno.EACCES, errno.EPERM, errno.EISDIR, errno.ENOTDIR),
)
COMMANDS: dict[str, Command] = {row[0]: Command(*row) for row in _TABLE}


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command line (default: this process's) and return its exit code.

    0: success. 2: a user error, or a disk that is full or unavailable (one line on stderr). 128 + n: stopped by signal
    n, so 130 for Ctrl-C, 143 for SIGTERM and 141 for a closed pipe. Any other exception is a bug and keeps its
    traceback.
    """
    try:
        code = _run(argv)
        sys.stdout.flush()
    except BrokenPipeError:  # raft align --help | head
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # so that the flush at exit cannot fail
        return 128 + signal.SIGPIPE
    return code


def _run(argv: Sequence[str] | None) -> int:
    environment.set_defaults()
    escape_unprintable()
    arguments = list(sys.argv[1:] if argv is None else argv)
    if arguments and arguments[0].startswith("--local_rank="):
        arguments.pop(0)  # the deepspeed launcher puts it first; the environment has it too
    if not arguments or arguments[0] in ("-h", "--help", "help"):
        print(_overview())
        return 0
    if arguments[0] == "--version":
        print(f"raft {__version__}")
        return 0
    prog = "raft"
    try:
        command = _find(arguments[0])
        prog = f"raft {command.name}"
        arguments = rewrite_dry_run(arguments)
        command = COMMANDS[arguments[0]]
        config_class, rest = command.load(arguments[1:])
        config = parse(config_class, rest, prog=prog)
        check_inputs(config)
        if argv is None and command.hides_torch and "--trust_remote_code" not in rest:
            _hide_torch()
        with environment.lasting_objects() if argv is None else nullcontext():
            module = importlib.import_module(command.module)
        with showing_usage():
            module.main(config)
    except UnknownFlags as error:
        translated = importlib.import_module(COMMANDS["migrate"].module).translated_command(arguments[0], arguments[1:])
        _print_error(f"{prog}: error: {error}{translated}")
        return 2
    except UserError as error:
        _print_error(f"{prog}: error: {error}")
        return 2
    except AlreadyComplete as complete:
        if os.environ.get("RANK", "0") == "0":
            print(complete)
    except signals.Stopped as stop:
        _print_error(f"{prog}: {stop}. To continue: {prog} --resume --output_dir {stop.run}")
        return stop.code
    except OSError as error:
        if error.errno not in _DISK_ERRORS:
            raise
        where = f" ({error.filename})" if error.filename else ""
        message = f"{prog}: error: {error.strerror}{where}. Fix this, then continue the run with --resume."
        _print_error(message, everywhere=True)
        return 2
    except Exception as error:
        if os.environ.get("WORLD_SIZE", "1") != "1" and hasattr(error, "add_note"):  # from Python 3.11
            error.add_note(place())
        raise
    except KeyboardInterrupt:
        _print_error(f"{prog}: interrupted")
        return 130
    finally:
        signals.forget()
    return 0


def _hide_torch() -> None:
    """Stop transformers from importing torch. Nothing else in this process can import it afterwards."""
    os.environ.setdefault("TRANSFORMERS_NO_ADVISORY_WARNINGS", "1")  # about unavailable models
    sys.modules.setdefault("torch", None)  # type: ignore[arg-type]


def rewrite_dry_run(arguments: list[str]) -> list[str]:
    """Turn ``raft align --dry_run ...`` into ``raft plan align ...``."""
    rest = [argument for argument in arguments if argument not in ("--dry_run", "--dry-run")]
    is_stage = COMMANDS[arguments[0]].module.startswith("raft.stages.")
    return ["plan", *rest] if is_stage and len(rest) < len(arguments) else arguments


def _find(name: str) -> Command:
    if name not in COMMANDS:
        if name.lower() in ALGORITHMS:
            raise UserError(f'unknown command "{name}": use raft align --algorithm {name.lower()}.')
        names = ", ".join(COMMANDS)
        raise UserError(f'unknown command "{name}", expected one of {names}.{nearest(name, COMMANDS)}')
    return COMMANDS[name]


def _print_error(message: str, *, everywhere: bool = False) -> None:
    """Print one line to stderr from the first rank of each node, since its ranks fail alike, or ``everywhere``."""
    is_main = os.environ.get("RANK", "0") == "0"
    if is_main or everywhere or os.environ.get("LOCAL_RANK") == "0":
        # Messages quote untrusted files, servers and models.
        line = visible(without_passwords(" ".join(message.splitlines())))[:MAX_MESSAGE_LENGTH]
        print(line if is_main else f"{place()}: {line}", file=sys.stderr)


def _overview() -> str:
    commands = [(command.name, command.summary) for command in COMMANDS.values()]
    others = [
        ("raft COMMAND --help", "show all flags of a command with their defaults"),
        ("raft --version", "show the version"),
    ]
    sections = [("Commands", commands), ("More", others)]
    return help_page(ABOUT, "raft COMMAND [--flag value ...]", EXAMPLES, sections)


class _CallableModule(ModuleType):
    """The ``raft`` script of an editable installation of 0.1.0 calls ``raft.cli.main``, which is this module."""

    __call__ = staticmethod(main)


sys.modules[__name__].__class__ = _CallableModule

if __name__ == "__main__":
    sys.exit(main())
