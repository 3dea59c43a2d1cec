"""The flags of a command, and how their values are read from a command line or from a mapping such as a YAML file.

Flags are flat (``--learning_rate``), and a mapping is flat or has the groups of the config. argparse does not split
the command line, because it takes a value such as the one in ``--stop -END-`` for a flag.

A *switch* is a boolean flag. ``prog`` is the command as the user types it, such as "raft align".
"""

import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from raft.cli.migration_rules import MIGRATION_HINT, resolve_alias
from raft.core.config_files import KeyPath, with_callers_paths
from raft.core.errors import UserError, closest, did_you_mean
from raft.core.flags import FALSE_WORDS, TRUE_WORDS, Flag, Group, quoted
from raft.core.settings import default_groups
from raft.runs.config_file import ORIGINS_KEY

_RESERVED_NAMES = ("config", "help", "help_all", "h", "local_rank")
_SEVERAL_PATHS_HINT = "Separate several paths with commas: a.jsonl,b.jsonl."
_LAUNCH_SCRIPTS = {  # of the commands that distribute their work over processes
    "raft sft": "run_finetune.sh",
    "raft reward": "run_reward_modeling.sh",
    "raft dpo": "run_dpo.sh",
    "raft align": "run_raft_align.sh",
    "raft ppo": "run_ppo.sh",
    "raft score": "run_score.sh",
}


class UnknownFlags(UserError):
    """A command line has flags that its command does not know."""


@dataclass(frozen=True)
class Schema:
    """The flags of a config class.

    Attributes:
        groups: the groups with the command's defaults, in the order of the help.
        flags: the flags by name and by alias.
        negations: the boolean flags by the name that turns them off, such as ``no_use_lora``.
    """

    config_class: Any
    groups: dict[str, Group]
    flags: dict[str, Flag]
    negations: dict[str, Flag]

    @property
    def defaults(self) -> dict[str, Any]:
        """The command's default of each flag, before any rule for defaults applies."""
        return {name: flag.default for name, flag in self.flags.items()}

    @property
    def positional(self) -> Flag | None:
        """The flag that takes the values before the first flag."""
        flags = {flag.name: flag for flag in self.flags.values() if flag.options.positional}
        assert len(flags) <= 1, f"more than one positional flag: {', '.join(flags)}"
        return next(iter(flags.values()), None)


def schema_of(config_class: Any) -> Schema:
    """Collect a command's flags from its config class."""
    groups = default_groups(config_class)
    ordered_groups = {name: groups[name] for name in (*config_class.first_groups, *groups)}
    schema = Schema(config_class, ordered_groups, flags={}, negations={})
    for group_name, group in schema.groups.items():
        for declared in group.flags().values():
            flag = replace(declared, group=group_name, default=getattr(group, declared.name))
            names = [flag.name, *map(_underscored, flag.options.aliases)]
            negations = [f"no_{flag.name}"] if flag.is_switch else []
            for name in names + negations:
                is_taken = name in _RESERVED_NAMES or name in schema.flags or name in schema.negations
                assert not is_taken, f"{config_class.__name__}.{group_name}: flag --{name} is taken already"
            schema.flags.update(dict.fromkeys(names, flag))
            schema.negations.update(dict.fromkeys(negations, flag))
    return schema


def listed_flags(config_class: Any) -> list[Flag]:
    """List the flags that affect a command, for its help and its completion."""
    hidden = {*config_class.unused, ORIGINS_KEY}
    return [flag for name, flag in schema_of(config_class).flags.items() if name == flag.name and name not in hidden]


def _underscored(name: str) -> str:
    """Normalise a name: dashes and underscores are equivalent."""
    return name.replace("-", "_")


def read_command_line(schema: Schema, argv: Sequence[str], prog: str) -> tuple[list[str], dict[str, Any]]:
    """Return the ``--config`` files, and the converted value of each flag.

    Repeating a list flag extends the list. Repeating any other flag replaces its value.
    """
    files: list[str] = []
    texts: dict[str, list[str]] = {}
    arguments = list(_split_at_flags(schema, argv))
    _refuse_unknown(schema, [name for name, _ in arguments], prog)
    for name, values in arguments:
        if name == "config":
            if not values:
                raise UserError("--config: got no value, expected the path of a YAML file.")
            files += values
        elif name in schema.negations:
            if values:
                raise UserError(f"--{name}: got {quoted(values[0])}, expected no value.")
            texts[schema.negations[name].name] = ["false"]
        elif name in schema.flags:
            flag = schema.flags[name]
            earlier = texts.get(flag.name, [])
            _check_number_of_values(flag, name, values, earlier)
            # Without a value, a switch means "true", and --blind means its ``bare`` value, blind.csv.
            values = values or [flag.options.bare or "true"]
            texts[flag.name] = earlier + values if flag.is_list else values
    return files, {name: _convert_texts(schema.flags[name], values) for name, values in texts.items()}


def _split_at_flags(schema: Schema, argv: Sequence[str]) -> Iterator[tuple[str, list[str]]]:
    """Yield each flag's name, with dashes as underscores, and the values that follow the name or its ``=``.

    The command's positional flag gets the values before the first flag, or else the surplus values of another flag:
    ``--seed 1 RUN`` equals ``RUN --seed 1``.
    """
    words = list(argv)
    unfilled = schema.positional  # the positional flag, until it has got its values
    if unfilled:
        leading_values = _pop_values(words)
        if leading_values:
            yield unfilled.name, leading_values
            unfilled = None
    while words:
        name, values = _pop_flag(schema, words)
        flag = schema.flags.get(name)
        if unfilled and flag and flag != unfilled:
            num_taken = _num_values_taken(flag, values)
            values, surplus = values[:num_taken], values[num_taken:]
            if surplus:
                yield unfilled.name, surplus
                unfilled = None
        yield name, values


def _pop_flag(schema: Schema, words: list[str]) -> tuple[str, list[str]]:
    """Remove ``--name=value`` or ``--name value ...`` from the start of ``words``. Return the name and the values."""
    word = words.pop(0)
    if not word.startswith("--"):
        raise _stray_value(schema, word)
    name, equals, value = word[2:].partition("=")
    values = [value] if equals else _pop_values(words)
    return _underscored(name), values


def _num_values_taken(flag: Flag, values: list[str]) -> int:
    """Count how many of the values after a flag belong to it."""
    if flag.is_list or not values:
        return len(values)
    if flag.is_switch:  # "--use_lora false RUN" has one value, and "--use_lora RUN" has none
        return 1 if values[0].lower() in TRUE_WORDS + FALSE_WORDS else 0
    return 1


def _pop_values(words: list[str]) -> list[str]:
    """Remove and return the words before the next flag."""
    values = []
    while words and not words[0].startswith("--"):
        values.append(words.pop(0))
    return values


def _stray_value(schema: Schema, word: str) -> UserError:
    """Build the error for a word that belongs to no flag."""
    similar_name = closest(_underscored(word.lstrip("-")), schema.flags)
    hint = f" Did you mean --{similar_name}?" if similar_name else ""
    if word.endswith((".yaml", ".yml")):
        hint = " A settings file follows --config."
    return UserError(f"unexpected {quoted(word)}: values must follow a flag, such as --seed 1.{hint}")


def _refuse_unknown(schema: Schema, names: Sequence[str], prog: str) -> None:
    known = {*schema.flags, *schema.negations, "config", "local_rank"}  # deepspeed's launcher adds local_rank
    unknown = list(dict.fromkeys(name for name in names if name not in known))
    if "nproc" in unknown:
        raise UserError(f"unknown flag --nproc. {_nproc_hint(schema, prog)}")
    if len(unknown) == 1:
        hint = _flag_hint(schema, unknown[0]) or f"All flags: {prog} --help_all"
        raise UnknownFlags(f"unknown flag --{unknown[0]}. {hint}")
    if unknown:
        listed = [_with_similar_flag(schema, name) if len(unknown) <= 3 else f"--{name}" for name in unknown]
        raise UnknownFlags(f"unknown flags {', '.join(listed)}.")


def _nproc_hint(schema: Schema, prog: str) -> str:
    """Explain how to start several processes. Only the shell scripts have the flag ``--nproc``."""
    if "num_processes" in schema.flags:  # raft plan, which starts no processes
        return "Use --num_processes."
    if script := _LAUNCH_SCRIPTS.get(prog):
        return f"Use bash scripts/{script} --nproc N, or torchrun --nproc_per_node N -m {prog}"
    return "Only the scripts in scripts/ take it, and start torchrun: see docs/clusters.md"


def _flag_hint(schema: Schema, name: str) -> str:
    """Suggest a flag for an unknown one: our name for another tool's flag, else the most similar name."""
    if flag := resolve_alias(name, schema.flags):
        return f"Use --{flag}: {MIGRATION_HINT}"
    similar_name = closest(name, [*schema.flags, *schema.negations, "config", "help"])
    return f"Did you mean --{similar_name}?" if similar_name else ""


def _with_similar_flag(schema: Schema, name: str) -> str:
    similar_name = resolve_alias(name, schema.flags) or closest(name, schema.flags)
    return f"--{name} (--{similar_name}?)" if similar_name else f"--{name}"


def _check_number_of_values(flag: Flag, name: str, values: list[str], earlier: list[str]) -> None:
    """Raise UserError for too few or too many values. ``earlier`` has those of the flag's previous occurrence."""
    if not values and not flag.is_switch and not flag.options.bare:
        raise UserError(f"--{name}: got no value, expected {flag.expected}.")
    if flag.is_list:
        return
    names_data = flag.options.reads == "data"
    if len(values) > 1:
        hint = _SEVERAL_PATHS_HINT if names_data else "Put a value with spaces in quotes."
        raise UserError(f"--{name}: got {' '.join(map(quoted, values))}, expected one value. {hint}")
    is_repeated_with_other_value = earlier not in ([], values)
    if names_data and is_repeated_with_other_value:
        raise UserError(f"--{name}: got {earlier[0]} and {values[0]}. {_SEVERAL_PATHS_HINT}")


def _convert_texts(flag: Flag, texts: list[str]) -> Any:
    """Convert the words of a flag on the command line.

    An empty text, as from an unset shell variable, is an error. The exceptions are ``--system`` and comma-separated
    lists, where it means an empty value.
    """
    may_be_empty = flag.kind is not str or flag.name == "system" or (flag.is_list and flag.options.commas)
    if not may_be_empty and not all(texts):
        raise UserError(f"--{flag.name}: got an empty text.")
    value = texts[0] if len(texts) == 1 else [piece for text in texts for piece in flag.split(text)]
    return flag.convert(value, f"--{flag.name}")


def read_mapping(
    schema: Schema, mapping: Mapping[Any, Any], file: str = "", lines: Mapping[KeyPath, int] | None = None
) -> dict[str, Any]:
    """Convert a flat or grouped mapping to values by flag. Errors name the ``file``, and the key's line in it."""
    values: dict[str, Any] = {}
    for path, value in _entries(schema, mapping):
        place = f"{file}, line {lines[path]}" if lines and path in lines else file
        prefix = f"{place}: " if place else ""
        key = ".".join(path)
        flag = _flag_at(schema, path, prefix)
        if flag.name in values:
            raise UserError(f'{prefix}"{key}" sets {flag.name} a second time')
        values[flag.name] = flag.convert(value, prefix + key)
    return values


def _entries(schema: Schema, mapping: Mapping[Any, Any]) -> Iterator[tuple[KeyPath, Any]]:
    """Yield each setting's path, which is ``(group, key)`` or ``(key,)``, and its value."""
    for key, value in mapping.items():
        is_empty_group = key in schema.groups and key not in schema.flags and value is None
        if key in schema.groups and isinstance(value, Mapping):
            yield from (((key, str(name)), item) for name, item in value.items())
        elif not is_empty_group:
            yield (str(key),), value


def _flag_at(schema: Schema, path: KeyPath, prefix: str) -> Flag:
    """Look up the flag of a setting's path, or raise a UserError that starts with ``prefix``."""
    group = path[0] if len(path) > 1 else None
    key = path[-1]
    flag = schema.flags.get(_underscored(key))
    if flag and group in (None, flag.group):
        return flag
    unknown = f'{prefix}unknown key "{".".join(path)}".'
    if flag:
        raise UserError(f'{unknown} It belongs under "{flag.group}"')
    if not group and key in schema.groups:
        raise UserError(f'{prefix}"{key}" is a group of settings, expected lines of `name: value` under it')
    if alias := resolve_alias(_underscored(key), schema.flags):
        raise UserError(f'{unknown} Use "{alias}": {MIGRATION_HINT}')

    # Suggest a similar flag of the same group, or else any similar flag or group.
    same_group = [name for name, candidate in schema.flags.items() if group in (None, candidate.group)]
    joined = _underscored("_".join(path))  # "lora: {r: 8}" means lora_r
    hint = did_you_mean(joined if joined in schema.flags else key, same_group)
    raise UserError(unknown + (hint or did_you_mean(key, [*schema.flags, *schema.groups])))


def relative_to_caller(flag: Flag, value: Any) -> Any:
    """Resolve a setting's relative paths against the directory from which the user called a script in scripts/.

    The scripts change to the repository's root, which is the fallback for a path that the user's directory lacks.
    """
    caller_dir = os.environ.get("RAFT_CALLER_DIR", os.getcwd())
    if isinstance(value, list):
        return [relative_to_caller(flag, item) for item in value]
    is_path = flag.names_path or flag.name.endswith("_model")
    if caller_dir == os.getcwd() or not (value and isinstance(value, str) and is_path):
        return value
    if flag.name.startswith("output"):  # use the user's directory, unless the output exists only in the repository
        in_caller_dir = os.path.join(caller_dir, value)
        return in_caller_dir if os.path.exists(in_caller_dir) or not os.path.exists(value) else value
    return with_callers_paths(value)
