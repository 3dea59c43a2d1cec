"""`raft completion`: a script that completes commands, flags and choices in bash or zsh."""

import shlex
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import ClassVar, Literal

from raft.cli.commands import COMMANDS, listed
from raft.cli.schema import listed_flags
from raft.core.flags import Flag, Group, argument
from raft.core.settings import CommandConfig

# Templates for str.format, in which {{ and }} are the shell's braces.
BASH = """\
_raft() {{
    local word="${{COMP_WORDS[COMP_CWORD]}}" flag="${{COMP_WORDS[COMP_CWORD - 1]}}" flags="" words=""
    case "${{COMP_WORDS[1]}}" in
{flags}
    esac
    case "${{COMP_WORDS[1]}} $flag" in
{choices}
    esac
    if [ "$COMP_CWORD" = 1 ]; then
        words={commands}
    elif [ "${{word#-}}" != "$word" ]; then
        words="$flags"
    fi
    COMPREPLY=($(compgen -W "$words" -- "$word"))
}}
complete -o default -F _raft raft
"""
ZSH = """\
#compdef raft
_raft() {{
    local -a items
    case "${{words[2]}} ${{words[CURRENT - 1]}}" in
{choices}
    esac
    if (( CURRENT == 2 )); then
        items=({commands})
    elif [[ "$PREFIX" == -* ]]; then
        case "${{words[2]}}" in
{flags}
        esac
    fi
    if (( $#items )); then _describe raft items; else _files; fi
}}
(( $+functions[compdef] )) || {{ autoload -Uz compinit && compinit; }}
compdef _raft raft
"""


class CompletionOptions(Group):
    """Shell"""

    shell: Literal["bash", "zsh"] = argument("bash", "Shell to write the script for.", positional=True)


@dataclass(frozen=True)
class CompletionConfig(CommandConfig):
    """Print a script that completes raft's commands, flags and their choices.

    Add the first or second example to ~/.bashrc or ~/.zshrc.
    """

    completion: CompletionOptions = field(default_factory=CompletionOptions)

    examples: ClassVar[tuple[str, ...]] = ('eval "$(raft completion bash)"', 'eval "$(raft completion zsh)"')


def main(config: CompletionConfig) -> None:
    """Print the script."""
    flags_by_command = {}
    for command in listed():
        config_class, _ = command.load(["--help"])  # the class whose flags --help shows
        flags_by_command[command.name] = listed_flags(config_class)
    write_script = _zsh_script if config.completion.shell == "zsh" else _bash_script
    print(write_script(flags_by_command), end="")


def _bash_script(flags_by_command: dict[str, list[Flag]]) -> str:
    branches = [
        f"        {command}) flags={shlex.quote(' '.join(name for name, _ in _flags_with_help(flags)))} ;;"
        for command, flags in flags_by_command.items()
    ]
    choices = _choice_branches(flags_by_command, lambda flag: f"words={shlex.quote(' '.join(flag.choices))}")
    return BASH.format(flags="\n".join(branches), choices=choices, commands=shlex.quote(" ".join(flags_by_command)))


def _zsh_script(flags_by_command: dict[str, list[Flag]]) -> str:
    branches = [
        f"            {command}) items=({' '.join(_zsh_item(*entry) for entry in _flags_with_help(flags))}) ;;"
        for command, flags in flags_by_command.items()
    ]
    choices = _choice_branches(flags_by_command, lambda flag: f"items=({' '.join(map(shlex.quote, flag.choices))})")
    commands = " ".join(_zsh_item(name, COMMANDS[name].summary) for name in flags_by_command)
    return ZSH.format(flags="\n".join(branches), choices=choices, commands=commands)


def _flags_with_help(flags: Sequence[Flag]) -> Iterator[tuple[str, str]]:
    """Yield flags with their help; a switch that is on by default has its ``--no_`` name."""
    for flag in flags:
        prefix = "--no_" if flag.is_switch and flag.default else "--"
        yield prefix + flag.name, flag.options.help
    yield "--config", "Read settings from YAML."
    yield "--help", "Show the flags."


def _choice_branches(flags_by_command: dict[str, list[Flag]], code_for: Callable[[Flag], str]) -> str:
    """Format the shell ``case`` branches that complete a flag's choices. Flags with equal choices share a branch.

    A branch for bash is ``"completion --shell") words='bash zsh' ;;``, where ``code_for`` writes ``words=...``.
    """
    patterns: dict[str, list[str]] = {}
    for command, flags in flags_by_command.items():
        for flag in flags:
            if flag.choices:
                patterns.setdefault(code_for(flag), []).append(f'"{command} --{flag.name}"')
    return "\n".join(f"        {' | '.join(labels)}) {shell_code} ;;" for shell_code, labels in patterns.items())


def _zsh_item(name: str, text: str) -> str:
    """Format a word with its description for zsh's ``_describe``."""
    return shlex.quote(f"{name}:{text}")
