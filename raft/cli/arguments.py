"""Parse command-line flags and YAML files into configuration dataclasses.

A command's config is a dataclass of *groups*, and a group is a dataclass whose fields are declared with
``argument(default, "One sentence of help.")``. Flags are flat (``--learning_rate``), YAML is flat or grouped.
A group's ``__post_init__`` may reject conflicts with ``UserError``. It also runs on the defaults, so it must not change
anything, and mandatory values are declared ``required=True`` instead of being checked there.

Every value keeps its origin (``raft.core.origins``). A *choice* is a value that someone set. An *inherited* value is a
default that an earlier run derived and saved in its config.yaml. ``Repeat`` decides which of these a new run keeps.
"""

import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from raft.algorithms.loop.defaults import dependent_on
from raft.cli.flags import (
    FALSE_WORDS,
    TRUE_WORDS,
    WHERE,
    Flag,
    Schema,
    convert,
    convert_texts,
    of_caller,
    resolve_alias,
    schema_of,
    shown,
    tool_of,
    underscored,
)
from raft.cli.help import help_text
from raft.core.config_files import KeyPath, flattened, load_yaml_with_lines
from raft.core.deciding import Default, Derived, Flags
from raft.core.errors import UserError, closest, did_you_mean
from raft.core.model_identity import merging_with
from raft.core.origins import (
    OF_A_START,
    ORIGINS_KEY,
    Given,
    Origin,
    as_recorded,
    edited_in,
    is_of_run,
    still_derived,
    with_origins,
)
from raft.core.resources import located
from raft.core.terminal import note
from raft.rewards.references import all_reference_columns
from raft.runs import upgrade
from raft.runs.stored_run import (
    as_written,
    followed,
    has_other_contents,
    names_same_inputs,
    place_to_resume,
    run_of,
    run_of_config,
)

_SEVERAL_PATHS_HINT = "Separate several paths with commas: a.jsonl,b.jsonl."
_SCRIPTS = {  # launch scripts of the commands that distribute their work over processes
    "raft sft": "run_finetune.sh",
    "raft reward": "run_reward_modeling.sh",
    "raft dpo": "run_dpo.sh",
    "raft align": "run_raft_align.sh",
    "raft ppo": "run_ppo.sh",
    "raft score": "run_score.sh",
}

_MAY_NAME_FILES = (  # these files may move, because a resumed run compares their contents
    *("reward", "reward_model_or_path", "reward_model_name_or_path", "judge", "judge_gate", "benchmark"),
    *("tools", "environment", "environment_factory", "reply", "candidates"),
)


class UnknownFlags(UserError):
    """A command line has flags that its command does not know."""


def _build[C](config_class: type[C], schema: Schema, from_files_and_flags: Given, repeat: Repeat | None) -> C:
    """Build the config from these sources. A later source overrides an earlier one, and every value keeps its origin.

    1. The defaults of the groups.
    2. The command's default run: the bundled example config that applies if the user names no data or reward.
    3. ``defaults_for(given)`` of the config class: the defaults that depend on other flags.
    4. The run that is resumed or repeated.
    5. Files, except for the flags that ``ignored_in_files(given)`` of the config class names.
    6. The user's flags.
    """
    user_values = _without_overruled(config_class, from_files_and_flags.without_default_run(config_class))
    resumed = _run_to_resume(schema, user_values)
    given = Given(resumed)
    given.add(user_values.only(lambda name: name not in resumed or not user_values.is_inherited(name)))
    to_derive_again = _outdated(config_class, schema, given, resumed) if resumed else _derived_names(schema, given)
    given = given.only(lambda name: name not in to_derive_again)
    if given.get(ORIGINS_KEY):  # by now it only lists the choices that the user deleted from a config.yaml
        del given[ORIGINS_KEY]

    user_values = given.only(lambda name: not given.is_inherited(name))
    values = Given(_default_run(config_class, schema, user_values), "default_run")
    if hasattr(config_class, "defaults_for"):
        values.add(config_class.defaults_for(user_values), "default")  # type: ignore[attr-defined]
    values.add(given.only(lambda name: bool(resumed) or name in user_values or not values.is_of_default_run(name)))
    if repeat and not resumed:
        values = repeat.applied_to(values)
    if "reference_columns" in schema.flags:
        values.rewrite({"reference_columns": all_reference_columns(values)})

    for name, flag in schema.flags.items():
        if name != flag.name:  # an alias
            continue
        value = values.get(name, flag.default)
        if flag.options["required"] and value in (None, "", []):
            if values.get("resume") == "true":
                raise UserError(f"--resume: there is no run in {values.get('output_dir')} (no config.yaml).")
            raise UserError(f"--{name} is required: {flag.options['help']}")
        if flag.options["reads"] and (path := located(value, f"--{name}")) != value:
            values.rewrite({name: path})
    return config_class(**{name: with_origins(group, values) for name, group in schema.groups.items()})


def _derived_names(schema: Schema, given: Given) -> list[str]:
    """List the values in a config.yaml that its run derived from its flags, data, model and machine."""

    def is_of_task(name: str) -> bool:  # raft sft took these from a raft align config, and cannot derive them
        return bool(given.get("task")) and (name.endswith("dataset_path") or schema.flags[name].group == "reading")

    return [name for name in given if ORIGINS_KEY in given and given.is_inherited(name) and not is_of_task(name)]


def _outdated(config_class: type, schema: Schema, given: Given, resumed: Given) -> list[str]:
    """List the defaults that a resumed run must derive again, because they depend on a flag that the user changed."""
    chosen = [name for name in given if given.origin(name) in ("user", "file") and given.is_choice(name)]
    deleted = given.get(ORIGINS_KEY, "").split()
    may_change = {name for name, flag in schema.flags.items() if flag.options["on_resume"] == "next_iteration"}
    changed = {name for name in may_change & {*chosen, *deleted} if given.get(name) != resumed.get(name)}
    rules = [rule for rule in getattr(config_class, "defaults", ()) if given.is_inherited(rule.flag)]
    rules = [rule for rule in rules if rule.flag in may_change]
    # Defaults depend on each other, too.
    while affected := {rule.flag for rule in rules if changed & rule.reads} - changed:
        changed |= affected
    return [*dict.fromkeys(rule.flag for rule in rules if rule.flag in changed)]


def _without_overruled(config_class: type, given: Given) -> Given:
    """Drop the values from config files that another flag overrules, so that their defaults apply."""
    ignored = config_class.ignored_in_files(given) if hasattr(config_class, "ignored_in_files") else ()
    return given.only(lambda name: name not in ignored or given.origin(name) != "file")


def _run_to_resume(schema: Schema, values: Mapping[str, Any]) -> Given:
    """Read the settings of the run that ``resume`` continues, so that they need not be repeated; {} if there is none.

    Settings that this version does not know are ignored. ``raft.runs.resume_policy`` compares the known ones.
    """
    path = Path(str(values.get("output_dir"))) / "config.yaml"
    if values.get("resume", "false") == "false" or not path.is_file():
        return Given()
    mapping, lines = as_written(path.parent)
    known_groups = {
        group: {name: value for name, value in settings.items() if name in schema.flags and name not in OF_A_START}
        for group, settings in mapping.items()
        if group in schema.groups and isinstance(settings, Mapping)
    }
    settings = _read_mapping(schema, known_groups, str(path), lines)
    for name in edited_in(settings, {name: flag.default for name, flag in schema.flags.items()}):
        options = schema.flags[name].options
        if options["on_resume"] == "fixed" and not (options["reads"] or name in _MAY_NAME_FILES):
            raise UserError(
                f"{path}: {name} was edited, but a resumed run cannot change it. Undo the edit, or start a new run "
                f"with --config {path} and another --output_dir."
            )
    stored = _with_origins(schema, settings, "run")
    with merging_with({**stored, **values}, plans="plan" in schema.groups):
        stored.rewrite(followed(stored, path.parent, values, subject=path.parent))
    return stored


def _with_origins(schema: Schema, settings: Mapping[str, Any], origin: Origin) -> Given:
    return as_recorded(settings, {name: flag.default for name, flag in schema.flags.items()}, origin)


def _default_run(config_class: type, schema: Schema, values: Mapping[str, Any]) -> dict[str, Any]:
    """Read the settings of a command's default run, unless ``values`` has its own data or rewards."""
    path = getattr(config_class, "default_run", None)
    if path is None or any(name in values for name in config_class.replaces_default_run):  # type: ignore[attr-defined]
        return {}
    mapping, lines = load_yaml_with_lines(located(path))
    settings = _read_mapping(schema, mapping, path, lines)
    ignored = config_class.ignored_in_default_run(values)  # type: ignore[attr-defined]
    return {name: value for name, value in settings.items() if name not in ignored}


# ------------------------------------------------------------------ flags


def parse[C](config_class: type[C], argv: Sequence[str], *, prog: str) -> C:
    """Build a config from the command's defaults, then ``--config`` files in order, then flags.

    Raises ``UserError`` naming the flag, or the file, line and key. ``--help`` prints the page and exits.
    """
    if {"--help", "-h", "--help_all", "--help-all"} & set(argv):
        is_short = "--help" in argv or "-h" in argv
        print(help_text(config_class, prog=prog, is_short=is_short))
        raise SystemExit(0)
    schema = schema_of(config_class)
    files, texts = _read_flags(schema, argv, prog)
    flags = {name: convert_texts(schema.flags[name], given, f"--{name}") for name, given in texts.items()}
    return _build(config_class, schema, *_with_files(config_class, schema, files, Given(flags)))


def _with_files(config_class: type, schema: Schema, files: Sequence[str], flags: Given) -> tuple[Given, Repeat | None]:
    """Read ``--config`` files in order, then ``flags``. Return their values, and the run that they repeat, if any.

    The values include the file names under ``config``, because some defaults depend on them. A config class may
    define these hooks, which are called in this order:

    - ``completed(files, flags)`` adds the config files and flags of a stored run before anything is read.
    - ``of_file(mapping, flags)`` reduces another command's config file to the settings that this command uses.
    - ``implied_by(mappings, values)`` derives further settings once everything is read.
    """
    if flags.get(ORIGINS_KEY):  # a run's config.yaml that a program has loaded, and perhaps edited
        flags = _with_origins(schema, flags, "user")
    if hasattr(config_class, "completed"):
        with merging_with(flags):
            files, completed = config_class.completed(files, flags)
        flags.rewrite(completed, "run")
    values = Given({"config": files} if files else {})
    config_files = [_read_file(config_class, schema, path, flags) for path in files]
    resumed = _resolve_resume_dir(schema, config_files, flags)
    evaluated = [run.resolve() for run in map(run_of, flags.get("models", ())) if run]
    repeat = _repeat_of(config_class, schema, flags, flags, None)
    for file in config_files:
        settings, written = file.settings, flattened(file.written)
        if run := run_of_config(file.path):
            subject = run if run.resolve() in evaluated else resumed
            with merging_with({**values, **settings, **flags}, plans="plan" in schema.groups):
                settings.rewrite(followed(settings, run, flags, subject=subject))
        repeat = _repeat_of(config_class, schema, settings, written, run) or repeat
        for name in still_derived(written) & settings.keys():
            # A command that does not train keeps the rest, such as the run's limits.
            if _is_resolved_at_start(schema.flags[name]):
                del settings[name]
        _add_choices_first(values, settings)
    _add_choices_first(values, flags)
    if hasattr(config_class, "implied_by"):
        values.rewrite(config_class.implied_by([file.written for file in config_files], values), "file")
    return values, repeat


def _repeat_of(
    config_class: Any, schema: Schema, settings: Given, written: Mapping[str, Any], run: Path | None
) -> Repeat | None:
    """Return a ``Repeat`` if the settings were saved by a run of this command, else None.

    From a run of another command, only the choices count.
    """
    is_same_command = ORIGINS_KEY in schema.flags and written.keys() <= schema.flags.keys()
    is_stored = is_of_run(settings) or any(map(settings.is_inherited, settings))
    if not (is_same_command and is_stored):
        return None
    return Repeat(schema, getattr(config_class, "defaults", ()), Given(settings), written, run)


class _File(NamedTuple):
    """A parsed config file.

    Attributes:
        written: the whole file, upgraded to the current format.
        kept: the part of ``written`` that this command uses.
        settings: ``kept`` as converted values by flag name, with their origins.
    """

    path: Path
    written: Mapping[str, Any]
    kept: Mapping[str, Any]
    settings: Given


def _read_file(config_class: type, schema: Schema, path: str, flags: Given) -> _File:
    written, lines = load_yaml_with_lines(located(path, "--config"))
    written = upgrade.settings(written)
    kept = config_class.of_file(written, flags) if hasattr(config_class, "of_file") else written
    if tool := tool_of(kept.keys() - schema.flags.keys() - schema.groups.keys()):
        command = f"raft migrate {shlex.quote(path)} > run.yaml"
        raise UserError(f"--config: {path} has settings of {tool}. Translate them: {command}")
    settings = _with_origins(schema, _read_mapping(schema, kept, path, lines), "file")
    settings.rewrite({name: of_caller(schema.flags[name], value) for name, value in settings.items()})
    return _File(Path(path), written, kept, settings)


def _resolve_resume_dir(schema: Schema, files: Sequence[_File], flags: Given) -> Path | None:
    """Return the directory to resume, if any. If a config file's run has moved, correct its ``output_dir``."""
    values = {
        name: value for settings in (*(file.settings for file in files), flags) for name, value in settings.items()
    }
    if values.get("resume", "false") == "false" or not (directory := values.get("output_dir")):
        return None
    if "output_dir" not in flags:
        file = next(file for file in reversed(files) if "output_dir" in file.settings)
        fixed = {name for name in file.settings if schema.flags[name].options["on_resume"] == "fixed"}
        fixed -= {ORIGINS_KEY, *OF_A_START}
        written = _read_mapping(schema, file.kept, str(file.path), {})
        edited = edited_in(written, {name: flag.default for name, flag in schema.flags.items()})
        changes = {name: values[name] for name in fixed if name in edited or values[name] != file.settings[name]}
        directory = place_to_resume(file.path, directory, changes, may_start=values["resume"] == "auto")
        file.settings.rewrite({"output_dir": directory})
    return Path(directory).resolve()


def _is_resolved_at_start(flag: Flag) -> bool:
    """Whether the flag's default is resolved at the start, from the model and the machine, like ``--dtype auto``."""
    return flag.default == "auto" or (flag.default is None and flag.options["resolved_at_start"])


def _add_choices_first(values: Given, later: Given) -> None:
    """Add the ``later`` settings, except where a stored run's default would replace a value that the user set."""
    values.add(later.only(lambda name: not (later.is_inherited(name) and values.is_choice(name))))


def _read_flags(schema: Schema, argv: Sequence[str], prog: str) -> tuple[list[str], dict[str, list[str]]]:
    """Return the ``--config`` files and the texts given for each flag.

    Repeating a list flag extends the list. Repeating any other flag replaces its value.
    """
    files: list[str] = []
    texts: dict[str, list[str]] = {}
    tokens = list(_tokens(schema, argv))
    known_names = {*schema.flags, *schema.negations, "config", "local_rank"}  # deepspeed's launcher adds local_rank
    if unknown := list(dict.fromkeys(name for name, _ in tokens if name not in known_names)):
        if "nproc" in unknown:
            raise UserError(f"unknown flag --nproc. {_nproc_hint(schema, prog)}")
        raise UnknownFlags(_describe_unknown(schema, unknown, prog))
    for name, values in tokens:
        if name == "config":
            if not values:
                raise UserError("--config: got no value, expected the path of a YAML file.")
            files += values
        elif name in schema.negations:
            if values:
                raise UserError(f"--{name}: got {shown(values[0])}, expected no value.")
            texts[schema.negations[name].name] = ["false"]
        elif name in schema.flags:
            flag = schema.flags[name]
            _check_number_of_values(flag, name, values)
            earlier = texts.get(flag.name, [])
            if flag.options["reads"] == "data" and not flag.is_list and earlier not in ([], values):
                raise UserError(f"--{name}: got {earlier[0]} and {values[0]}. {_SEVERAL_PATHS_HINT}")
            texts[flag.name] = (earlier if flag.is_list else []) + (values or [flag.options["bare"] or "true"])
    return files, texts


def _nproc_hint(schema: Schema, prog: str) -> str:
    if "num_processes" in schema.flags:  # raft plan, which starts no processes
        return "Use --num_processes."
    if script := _SCRIPTS.get(prog):
        return f"Use bash scripts/{script} --nproc N, or torchrun --nproc_per_node N -m {prog}"
    return "Only the scripts in scripts/ take it, and start torchrun: see docs/clusters.md"


def _describe_unknown(schema: Schema, names: Sequence[str], prog: str) -> str:
    if len(names) == 1:
        return f"unknown flag --{names[0]}. {_suggestion(schema, names[0]) or f'All flags: {prog} --help_all'}"
    hints = {name: resolve_alias(name, schema.flags) or closest(name, schema.flags) for name in names[:3]}
    listed = (f"--{name} (--{hint}?)" if len(names) <= 3 and (hint := hints[name]) else f"--{name}" for name in names)
    return f"unknown flags {', '.join(listed)}."


def _suggestion(schema: Schema, name: str) -> str:
    """Suggest a flag for an unknown one: another tool's name for it, else the most similar name."""
    if flag := resolve_alias(name, schema.flags):
        return f"Use --{flag}: {WHERE}"
    similar_name = closest(name, [*schema.flags, *schema.negations, "config", "help"])
    return f"Did you mean --{similar_name}?" if similar_name else ""


def _tokens(schema: Schema, argv: Sequence[str]) -> Iterator[tuple[str, list[str]]]:
    """Yield each flag's name, with dashes as underscores, and the values that follow the name or its ``=``.

    The positional flag gets the values before the first flag, or else the surplus values of another flag:
    ``--seed 1 RUN`` equals ``RUN --seed 1``.
    """
    rest, positional = list(argv), schema.positional
    leading: list[str] = []
    while positional and rest and not rest[0].startswith("--"):
        leading.append(rest.pop(0))
    if positional and leading:
        yield positional.name, leading
    while rest:
        token = rest.pop(0)
        if not token.startswith("--"):
            similar_name = closest(underscored(token.lstrip("-")), schema.flags)
            hint = f" Did you mean --{similar_name}?" if similar_name else ""
            if token.endswith((".yaml", ".yml")):
                hint = " A settings file follows --config."
            raise UserError(f"unexpected {shown(token)}: values must follow a flag, such as --seed 1.{hint}")
        name, equals, value = token[2:].partition("=")
        values = [value] if equals else []
        while rest and not equals and not rest[0].startswith("--"):
            values.append(rest.pop(0))
        flag = schema.flags.get(underscored(name))
        if positional and not leading and values and flag and flag != positional and not flag.is_list:
            count = int(not flag.is_switch or values[0].lower() in TRUE_WORDS + FALSE_WORDS)
            values, leading = values[:count], values[count:]
            if leading:
                yield positional.name, leading
        yield underscored(name), values


def _check_number_of_values(flag: Flag, name: str, values: list[str]) -> None:
    if not values and not flag.is_switch and not flag.options["bare"]:
        raise UserError(f"--{name}: got no value, expected {flag.expected}.")
    if len(values) > 1 and not flag.is_list:
        given = " ".join(map(shown, values))
        hint = _SEVERAL_PATHS_HINT if flag.options["reads"] == "data" else "Put a value with spaces in quotes."
        raise UserError(f"--{name}: got {given}, expected one value. {hint}")


# ------------------------------------------------------------------ mappings and YAML


def from_dict[C](config_class: type[C], mapping: Mapping[str, Any], files: Sequence[str] = ()) -> C:
    """Build a config from files, then ``{group: {field: value}}`` or ``{field: value}``, as ``parse`` does.

    The mapping's values get the origin "user", unless the mapping is a ``Given``, which carries its own origins.
    """
    schema = schema_of(config_class)
    is_stored = is_of_run(flattened(mapping))  # a run's config.yaml that a program has loaded
    flags = Given(_read_mapping(schema, upgrade.settings(mapping) if is_stored else mapping, "", {}))
    if isinstance(mapping, Given):
        flags.take_origins(mapping)
    return _build(config_class, schema, *_with_files(config_class, schema, files, flags))


def _read_mapping(
    schema: Schema, mapping: Mapping[Any, Any], file: str, lines: Mapping[KeyPath, int]
) -> dict[str, Any]:
    """Convert a mapping to values by field name. ``file`` and ``lines`` are for errors."""
    values: dict[str, Any] = {}
    for path, value in _entries(schema, mapping):
        line = lines.get(path)
        prefix = file + (f", line {line}" if line else "") + (": " if file else "")
        flag = _known_flag(schema, path, prefix)
        if flag.name in values:
            raise UserError(f'{prefix}"{".".join(path)}" sets {flag.name} a second time')
        values[flag.name] = convert(flag, value, prefix + ".".join(path))
    return values


def _entries(schema: Schema, mapping: Mapping[Any, Any]) -> Iterator[tuple[KeyPath, Any]]:
    for key, value in mapping.items():
        if key in schema.groups and isinstance(value, Mapping):
            yield from (((key, str(inner)), item) for inner, item in value.items())
        elif key not in schema.groups or key in schema.flags or value is not None:
            yield (str(key),), value


def _known_flag(schema: Schema, path: KeyPath, prefix: str) -> Flag:
    *group, key = path
    flag = schema.flags.get(underscored(key))
    if flag is None and not group and key in schema.groups:
        raise UserError(f'{prefix}"{key}" is a group of settings, expected lines of `name: value` under it')
    if flag is None:
        same_group = [name for name, candidate in schema.flags.items() if not group or candidate.group in group]
        alias = resolve_alias(underscored(key), schema.flags)
        joined = underscored("_".join(path))
        hint = (
            f' Use "{alias}": {WHERE}' if alias else did_you_mean(joined if joined in schema.flags else key, same_group)
        )
        hint = hint or did_you_mean(key, [*schema.flags, *schema.groups])
        raise UserError(f'{prefix}unknown key "{".".join(path)}".{hint}')
    if group and flag.group not in group:
        raise UserError(f'{prefix}unknown key "{".".join(path)}". It belongs under "{flag.group}"')
    return flag


# ----------------------------------------------------------------------------------------------------------------------
# Start a new run from an earlier run's config.yaml, with the values that the file shows.
#
# The file lists the user's choices and the defaults that its run derived. A derived default is kept, even if this
# version would derive another value. It is derived again only if the user has changed a flag that it depends on, or
# if it depends on the machine.

MACHINE_DEPENDENT = {
    *("dtype", "reward_dtype", "rollout_backend", "merge_for_sampling"),
    *("sampling_weights", "inference_batch_size_per_device"),
}


@dataclass(frozen=True)
class Repeat:
    """The settings of an earlier run that a new run repeats.

    Attributes:
        table: the command's rules for defaults that depend on other flags.
        stored: the settings with their origins, and with the current paths of the inputs.
        written: the same settings with the paths that the run recorded.
        run: the run directory, if the config file is still in it.
    """

    schema: Schema
    table: Sequence[Default]
    stored: Given
    written: Mapping[str, Any]
    run: Path | None = None

    def applied_to(self, fresh: Given) -> Given:
        """Restore the stored defaults in ``fresh``, the values that a new run would get from the same choices."""
        changed = self._changes(fresh)
        outdated = self._outdated(fresh, changed) - MACHINE_DEPENDENT
        defaults = {name: value for name, value in self._defaults().items() if not fresh.is_choice(name)}
        differing = {name: value for name, value in defaults.items() if self._could_differ(name, value, fresh)}
        kept = {name: value for name, value in differing.items() if name not in outdated | MACHINE_DEPENDENT}

        values = Given(fresh)
        values.add(kept, "inherited")
        values.rewrite({name: self.stored[name] for name in fresh if self._is_of_both_default_runs(name, fresh)})

        causes = sorted(name for name in changed if self._outdated(fresh, {name}) & outdated & differing.keys())
        reason = f"because you changed {', '.join(causes or sorted(changed))}, the run chooses again"
        self._say(reason, differing, outdated, fresh)
        self._say("for this machine, the run chooses again", differing, MACHINE_DEPENDENT, fresh)
        if kept_texts := [f"{name} {value}" for name, value in kept.items() if name not in self._measured]:
            note(f"--config: keeping the earlier run's {', '.join(kept_texts)}")
        return values

    def _defaults(self) -> dict[str, Any]:
        """Return the earlier run's defaults: the values that the user did not set."""
        return {name: value for name, value in self.stored.items() if self.stored.is_inherited(name)}

    @property
    def _measured(self) -> set[str]:
        """The flags that a run may compute when it starts, unless the user sets them."""
        return {rule.flag for rule in self.table if rule.facts or (not rule.when and isinstance(rule.value, Derived))}

    def _could_differ(self, name: str, value: Any, fresh: Given) -> bool:
        return name in self._measured or value != fresh.get(name, self.schema.flags[name].default)

    def _is_of_both_default_runs(self, name: str, fresh: Given) -> bool:
        return self.stored.is_of_default_run(name) and fresh.is_of_default_run(name)

    def _changes(self, fresh: Given) -> set[str]:
        """Name the flags that the user has changed: by a flag, by an edit, or by replacing an input."""
        chosen = {name for name in fresh if name in self.schema.flags and fresh.is_choice(name)}
        changed = {name for name in chosen - {ORIGINS_KEY, *OF_A_START} if self._is_changed(name, fresh[name])}
        deleted = set(self.stored.get(ORIGINS_KEY, "").split())
        of_default_run = {name for name in self.stored if self.stored.is_of_default_run(name)}
        return changed | deleted | (of_default_run - fresh.keys())

    def _is_changed(self, name: str, value: Any) -> bool:
        if name not in self.stored:
            return True
        was_chosen = self.stored.is_choice(name)
        if not was_chosen and any(rule.flag == name for rule in self.table):
            return True  # even an equal value counts: passing RAFT's initial learning rate turns off its search
        has_record = any(map(self.stored.is_inherited, self.stored))  # without origins, edits are undetectable
        is_edited = has_record and was_chosen and self.stored.origin(name) != "run"
        if is_edited:
            return True
        if self.run and self.schema.flags[name].options["reads"]:
            if names_same_inputs(name, self.written[name], value, self.run):
                return False
            if has_other_contents(name, self.written[name], value, self.run):
                return True
        if self.schema.flags[name].options["reads"] and isinstance(value, str):
            return Path(value) != Path(str(self.stored[name]))  # ./model is model
        return bool(value != self.stored[name])

    def _outdated(self, fresh: Given, changed: set[str]) -> set[str]:
        """Name the stored defaults that depend on the changes."""
        if "algorithm" in changed:  # an algorithm can bring defaults for any flag
            return {*self._defaults()}
        rules = [rule for rule in self.table if not fresh.is_choice(rule.flag)]
        given = fresh.only(lambda name: fresh.origin(name) != "default")
        declared = {name: flag.default for name, flag in self.schema.flags.items()}
        return dependent_on(changed, rules, Flags(given, fresh, declared))

    def _say(self, reason: str, differing: Mapping[str, Any], names: Collection[str], fresh: Given) -> None:
        """Print the ``reason`` with the stored defaults among ``names`` that the new run replaces."""
        unset = {name for name in self._measured if differing.get(name) is None}  # the earlier run chose no value
        replaced = [self._replacement(name, differing[name], fresh) for name in differing if name in {*names} - unset]
        if replaced:
            note(f"--config: {reason}: {', '.join(replaced)}")

    def _replacement(self, name: str, before: Any, fresh: Given) -> str:
        if name in self._measured | MACHINE_DEPENDENT:  # the new value is not known yet; the run prints it
            return f"{name} (was {before})"
        return f"{name} {fresh.get(name, self.schema.flags[name].default)} (was {before})"
