"""Build a command's config from its flags, ``--config`` files, and the run that it resumes or repeats.

A later source in this list overrides an earlier one, and every value keeps its origin (``raft.core.flags.Origin``):

1. The defaults of the groups.
2. The command's default run: the bundled config file that applies if the user names no data or reward.
3. The defaults that depend on other flags.
4. The run that is resumed, or repeated (``raft.cli.repeated_run``).
5. Config files, in their order.
6. The user's flags or keywords.

A config class adapts these steps with the methods of ``raft.core.settings.CommandConfig``.
"""

import shlex
from collections import ChainMap
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from raft.cli.help import help_text
from raft.cli.migration_defaults import tool_of
from raft.cli.repeated_run import Repeat
from raft.cli.schema import Schema, read_command_line, read_mapping, relative_to_caller, schema_of
from raft.core.config_files import flattened, load_yaml_with_lines
from raft.core.errors import UserError
from raft.core.flags import Flag
from raft.core.model_identity import merging_with
from raft.core.resources import located
from raft.core.settings import Given, with_given
from raft.rewards.references import all_reference_columns
from raft.runs import upgrade
from raft.runs.config_file import (
    ORIGINS_KEY,
    START_FLAGS,
    edited_settings,
    is_written_by_run,
    still_derived,
    with_recorded_origins,
)
from raft.runs.stored_run import as_written, followed, place_to_resume, run_of, run_of_config

_MAY_NAME_FILES = (  # these files may move, because a resumed run compares their contents
    *("reward", "reward_model_or_path", "reward_model_name_or_path", "judge", "judge_gate", "benchmark"),
    *("tools", "environment", "environment_factory", "reply", "candidates"),
)


class _ConfigFile(NamedTuple):
    """A parsed config file.

    Attributes:
        contents: the whole file, upgraded to the current format.
        used: the part of ``contents`` that this command uses.
        settings: ``used`` as converted values by flag, with their origins.
    """

    path: Path
    contents: Mapping[str, Any]
    used: Mapping[str, Any]
    settings: Given


def parse[C](config_class: type[C], argv: Sequence[str], *, prog: str) -> C:
    """Build a config from a command line. ``--help`` prints the help and exits.

    Raises:
        UserError: naming the flag, or the file, line and key.
    """
    if {"--help", "-h", "--help_all", "--help-all"} & set(argv):
        is_short = "--help" in argv or "-h" in argv
        print(help_text(config_class, prog=prog, is_short=is_short))
        raise SystemExit(0)
    schema = schema_of(config_class)
    files, flags = read_command_line(schema, argv, prog)
    config: C = _build(schema, files, Given(flags))
    return config


def from_dict[C](config_class: type[C], mapping: Mapping[str, Any], files: Sequence[str] = ()) -> C:
    """Build a config from files, and then from ``{group: {flag: value}}`` or ``{flag: value}``.

    The mapping's values count as the user's, unless the mapping is a ``Given``, which has its own origins.
    """
    schema = schema_of(config_class)
    is_stored = is_written_by_run(flattened(mapping))  # a run's config.yaml that a program has loaded
    values = read_mapping(schema, upgrade.settings(mapping) if is_stored else mapping)
    flags = mapping.only(values.__contains__) if isinstance(mapping, Given) else Given()
    flags.rewrite(values, "user")
    config: C = _build(schema, files, flags)
    return config


def _build(schema: Schema, files: Sequence[str], flags: Given) -> Any:
    """Merge the sources that the module's docstring lists, and build the config."""
    config_class = schema.config_class
    given, repeat = _merge_files_and_flags(schema, files, flags)
    given = _without_overruled(schema, given.without_default_run(config_class.replaces_default_run))
    resumed = _settings_of_resumed_run(schema, given)
    given = _merge_with_resumed_run(schema, given, resumed) if resumed else _without_inherited(schema, given)
    if given.get(ORIGINS_KEY):  # by now it only lists the choices that the user deleted from a config.yaml
        del given[ORIGINS_KEY]

    choices = given.only(lambda name: not given.is_inherited(name))
    values = Given(_settings_of_default_run(schema, choices), "default_run")
    values.add(config_class.dependent_defaults(choices), "default")
    values.add(given.only(lambda name: bool(resumed) or name in choices or not values.is_of_default_run(name)))
    if repeat and not resumed:
        values = repeat.applied_to(values)
    if "reference_columns" in schema.flags:
        values.rewrite({"reference_columns": all_reference_columns(values)})

    if "learning_rate" in schema.flags:  # unlike the rate of a config built in Python, a run may replace this one
        values.rewrite({"learning_rate": values.get("learning_rate", schema.defaults["learning_rate"])})

    _check_required(schema, values)
    for flag in schema.flags.values():
        value = values.get(flag.name, flag.default)
        if flag.options.reads and (path := located(value, f"--{flag.name}")) != value:
            values.rewrite({flag.name: path})
    return with_given(config_class(**schema.groups), values)


def _check_required(schema: Schema, values: Given) -> None:
    for flag in schema.flags.values():
        if flag.options.required and values.get(flag.name, flag.default) in (None, "", []):
            if values.get("resume") == "true":
                raise UserError(f"--resume: there is no run in {values.get('output_dir')} (no config.yaml).")
            raise UserError(f"--{flag.name} is required: {flag.options.help}")


def _merge_files_and_flags(schema: Schema, files: Sequence[str], flags: Given) -> tuple[Given, Repeat | None]:
    """Read the ``--config`` files in order, then ``flags``. Return their values, and the run that they repeat, if any.

    The values include the file names under ``config``, because some defaults depend on them.
    """
    if flags.get(ORIGINS_KEY):  # a run's config.yaml that a program has loaded, and perhaps edited
        flags = with_recorded_origins(flags, schema.defaults, "user")
    with merging_with(flags):
        files, all_flags = schema.config_class.with_implied_arguments(files, flags)
    flags.rewrite(all_flags, "run")

    config_files = [_read_file(schema, path) for path in files]
    resumed_run = _resolve_resume_dir(schema, config_files, flags)
    evaluated_runs = [run.resolve() for run in map(run_of, flags.get("models", ())) if run]
    values = Given({"config": files} if files else {})
    repeat = Repeat.of(schema, flags, flags, run=None)
    for file in config_files:
        settings, written = file.settings, flattened(file.contents)
        if run := run_of_config(file.path):
            subject = run if run.resolve() in evaluated_runs else resumed_run
            with merging_with({**values, **settings, **flags}, plans="plan" in schema.groups):
                settings.rewrite(followed(settings, run, flags, subject=subject))
        repeat = Repeat.of(schema, settings, written, run) or repeat
        for name in still_derived(written) & settings.keys():
            if _follows_model_and_machine(schema.flags[name]):
                del settings[name]
        _add_unless_chosen(values, settings)
    _add_unless_chosen(values, flags)
    values.rewrite(schema.config_class.implied_by_files([file.contents for file in config_files], values), "file")
    return values, repeat


def _read_file(schema: Schema, path: str) -> _ConfigFile:
    contents, lines = load_yaml_with_lines(located(path, "--config"))
    contents = upgrade.settings(contents)
    used = schema.config_class.used_in_file(contents)
    if tool := tool_of(used.keys() - schema.flags.keys() - schema.groups.keys()):
        command = f"raft migrate {shlex.quote(path)} > run.yaml"
        raise UserError(f"--config: {path} has settings of {tool}. Translate them: {command}")
    settings = with_recorded_origins(read_mapping(schema, used, path, lines), schema.defaults, "file")
    settings.rewrite({name: relative_to_caller(schema.flags[name], value) for name, value in settings.items()})
    return _ConfigFile(Path(path), contents, used, settings)


def _follows_model_and_machine(flag: Flag) -> bool:
    """Whether the flag's default is resolved at the start, like ``--dtype auto``."""
    return flag.default == "auto" or (flag.default is None and flag.options.resolved_at_start)


def _add_unless_chosen(values: Given, later: Given) -> None:
    """Add the ``later`` settings, except where a stored run's default would replace a value that the user set."""
    values.add(later.only(lambda name: not (later.is_inherited(name) and values.is_choice(name))))


def _without_overruled(schema: Schema, given: Given) -> Given:
    """Drop the values from config files that another flag overrules, so that their defaults apply."""
    ignored = schema.config_class.ignored_in_files(given)
    return given.only(lambda name: name not in ignored or given.origin(name) not in ("file", "default_run"))


def _without_inherited(schema: Schema, given: Given) -> Given:
    """Drop the values in a config.yaml that its run derived from its flags, data, model and machine."""

    def is_from_task(name: str) -> bool:  # raft sft took these from a raft align config, and cannot derive them
        return bool(given.get("task")) and (name.endswith("dataset_path") or schema.flags[name].group == "reading")

    if ORIGINS_KEY not in given:
        return given
    return given.only(lambda name: not given.is_inherited(name) or is_from_task(name))


def _settings_of_default_run(schema: Schema, choices: Mapping[str, Any]) -> dict[str, Any]:
    """Read the settings of a command's default run, unless the user has named data or rewards."""
    config_class = schema.config_class
    path = config_class.default_run
    if path is None or any(name in choices for name in config_class.replaces_default_run):
        return {}
    contents, lines = load_yaml_with_lines(located(path))
    ignored = config_class.ignored_in_default_run(choices)
    return {name: value for name, value in read_mapping(schema, contents, path, lines).items() if name not in ignored}


def _resolve_resume_dir(schema: Schema, files: Sequence[_ConfigFile], flags: Given) -> Path | None:
    """Return the directory to resume, if any. If a config file's run has moved, correct its ``output_dir``."""
    values = ChainMap(flags, *(file.settings for file in reversed(files)))
    directory = values.get("output_dir")
    if values.get("resume", "false") == "false" or not directory:
        return None
    if "output_dir" not in flags:
        file = next(file for file in reversed(files) if "output_dir" in file.settings)
        fixed = {name for name in file.settings if schema.flags[name].options.on_resume == "fixed"}
        fixed -= {ORIGINS_KEY, *START_FLAGS}
        edited = edited_settings(read_mapping(schema, file.used, str(file.path)), schema.defaults)
        changes = {name: values[name] for name in fixed if name in edited or values[name] != file.settings[name]}
        directory = place_to_resume(file.path, directory, changes, may_start=values["resume"] == "auto")
        file.settings.rewrite({"output_dir": directory})
    return Path(directory).resolve()


def _settings_of_resumed_run(schema: Schema, given: Mapping[str, Any]) -> Given:
    """Read the settings of the run that ``--resume`` continues, so that they need not be repeated; {} without one.

    Settings that this version does not know are ignored. ``raft.runs.resume_policy`` compares the known ones.
    """
    path = Path(str(given.get("output_dir"))) / "config.yaml"
    if given.get("resume", "false") == "false" or not path.is_file():
        return Given()
    contents, lines = as_written(path.parent)
    known_groups = {
        group: {name: value for name, value in settings.items() if name in schema.flags and name not in START_FLAGS}
        for group, settings in contents.items()
        if group in schema.groups and isinstance(settings, Mapping)
    }
    settings = read_mapping(schema, known_groups, str(path), lines)
    for name in edited_settings(settings, schema.defaults):
        options = schema.flags[name].options
        if options.on_resume == "fixed" and not (options.reads or name in _MAY_NAME_FILES):
            raise UserError(
                f"{path}: {name} was edited, but a resumed run cannot change it. Undo the edit, or start a new run "
                f"with --config {path} and another --output_dir."
            )
    stored = with_recorded_origins(settings, schema.defaults, "run")
    with merging_with({**stored, **given}, plans="plan" in schema.groups):
        stored.rewrite(followed(stored, path.parent, given, subject=path.parent))
    return stored


def _merge_with_resumed_run(schema: Schema, given: Given, resumed: Given) -> Given:
    """Put the user's values over those of the resumed run, and drop the stored defaults that they outdate."""
    merged = Given(resumed)
    merged.add(given.only(lambda name: name not in resumed or not given.is_inherited(name)))

    may_change = {name for name, flag in schema.flags.items() if flag.options.on_resume == "next_iteration"}
    set_now = {name for name in merged if merged.origin(name) in ("user", "file")}
    deleted = set(merged.get(ORIGINS_KEY, "").split())
    changed = {name for name in may_change & (set_now | deleted) if merged.get(name) != resumed.get(name)}
    rules = [
        rule for rule in schema.config_class.defaults if merged.is_inherited(rule.flag) and rule.flag in may_change
    ]
    while affected := {rule.flag for rule in rules if changed & rule.reads} - changed:  # defaults depend on each other
        changed |= affected
    outdated = changed & {rule.flag for rule in rules}
    return merged.only(lambda name: name not in outdated)
