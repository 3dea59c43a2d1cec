"""The ``raft`` command: find the subcommand, parse its flags, call its ``main``, and turn errors into exit codes.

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
from types import ModuleType

from raft import __version__
from raft.cli.arguments import UnknownFlags, parse
from raft.cli.commands import COMMANDS, Command, listed
from raft.cli.help_page import help_page
from raft.cli.inputs import check_inputs
from raft.core import environment, signals
from raft.core.errors import AlreadyComplete, UserError, nearest, place
from raft.core.terminal import escape_unprintable, visible, without_passwords
from raft.core.token_usage import showing_usage

ABOUT = """Align a language model by reward-ranked fine-tuning (arXiv 2304.06767).

Sample responses to prompts, score them, fine-tune on the best, and repeat."""

EXAMPLES = (
    "raft probe --config raft:sql_from_rows",
    "raft align --config raft:sql_from_rows --output_dir output_models/sql",
    "raft evaluate output_models/sql",
)
ALGORITHMS = ("raft", "raft++", "reinforce", "reinforce-rej", "rloo", "grpo", "dr-grpo", "online-dpo")
MAX_MESSAGE_LENGTH = 4000
_DISK_ERRORS = (
    *(errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EIO, errno.ESTALE),
    *(errno.EACCES, errno.EPERM, errno.EISDIR, errno.ENOTDIR),
)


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
        names = [command.name for command in listed()]
        raise UserError(f'unknown command "{name}", expected one of {", ".join(names)}.{nearest(name, names)}')
    return COMMANDS[name]


def _print_error(message: str, *, everywhere: bool = False) -> None:
    """Print one line to stderr from the first rank of each node, since its ranks fail alike, or ``everywhere``."""
    is_main = os.environ.get("RANK", "0") == "0"
    if is_main or everywhere or os.environ.get("LOCAL_RANK") == "0":
        # Messages quote untrusted files, servers and models.
        line = visible(without_passwords(" ".join(message.splitlines())))[:MAX_MESSAGE_LENGTH]
        print(line if is_main else f"{place()}: {line}", file=sys.stderr)


def _overview() -> str:
    sections: dict[str, list[tuple[str, str]]] = {}
    for command in listed():
        sections.setdefault(command.group, []).append((command.name, command.summary))
    sections["More"] = [
        ("raft COMMAND --help", "show the flags of a command with their defaults"),
        ("raft --version", "show the version"),
    ]
    return help_page(ABOUT, "raft COMMAND [--flag value ...]", EXAMPLES, [*sections.items()])


class _CallableModule(ModuleType):
    """The ``raft`` script of an editable installation of 0.1.0 calls ``raft.cli.main``, which is this module."""

    __call__ = staticmethod(main)


sys.modules[__name__].__class__ = _CallableModule

if __name__ == "__main__":
    sys.exit(main())
