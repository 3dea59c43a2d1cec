"""Build a command's config from its flags, ``--config`` files, and the run that it resumes or repeats.

A later source in this list overrides an earlier one, and every value keeps its origin (``raft.core.flags.Origin``):

1. The defaults of the groups.
2. The command's default run: the bundled config file that applies if the user names no data or reward.
3. The defaults that depend on other flags.
4. The run that is resumed, or *repeated*: a new run repeats the run whose config.yaml is passed to ``--config``.
   A run that continues an adapter takes some settings from the adapter's run: see ``raft.cli.earlier_run``.
5. Config files, in their order.
6. The user's flags or keywords.

A stored run's config.yaml has both the user's *choices* and the defaults that the run derived, which are *inherited*.
``raft.runs.config_file`` tells them apart. A config class adapts these steps with the methods of
``raft.core.settings.CommandConfig``.

A ``Given`` is a dict of values by flag that also knows each value's origin. Its ``add`` sets values with an origin,
``rewrite`` changes values and keeps their origins, and ``only`` filters the flags by name.
"""

import shlex
from collections import ChainMap
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from raft.cli.earlier_run import with_settings_of_earlier_run
from raft.cli.help import help_text
from raft.cli.migration_rules import tool_of
from raft.cli.schema import Schema, read_command_line, read_mapping, relative_to_caller, schema_of
from raft.core.config_files import flattened, load_yaml_with_lines
from raft.core.default_rules import Default, Derived, Flags
from raft.core.errors import UserError
from raft.core.flags import Flag
from raft.core.model_identity import merging_with
from raft.core.resources import located
from raft.core.settings import Given, with_given
from raft.core.terminal import note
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
from raft.runs.stored_run import (
    has_other_contents,
    names_same_inputs,
    place_to_resume,
    relocated_for_command,
    run_of,
    run_of_config,
    stored_config,
)

# These flags may name files, as in rewards.py:score. The user may correct their paths in a resumed run's config.yaml,
# because the run compares the files' contents.
_MAY_NAME_FILES = (
    *("reward", "reward_model_or_path", "reward_model_name_or_path", "judge", "judge_gate", "benchmark"),
    *("tools", "environment", "environment_factory", "reply", "candidates"),
)
_MACHINE_DEPENDENT_FLAGS = {
    *("dtype", "reward_dtype", "rollout_backend", "merge_for_sampling"),
    *("sampling_weights", "inference_batch_size_per_device"),
}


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

    # Sources 4 to 6: the stored run, the files and the flags. The values of the default run and a repeated run's
    # inherited values are dropped here, and those that still apply are added again below.
    given, repeated = _merge_files_and_flags(schema, files, flags)
    given = _without_overruled_file_values(schema, given.without_default_run(config_class.replaces_default_run))
    resumed = _settings_of_resumed_run(schema, given)
    if resumed:
        given = _merge_with_resumed_run(schema, given, resumed)
    else:
        given = with_settings_of_earlier_run(schema, _without_inherited(schema, given))
    if given.get(ORIGINS_KEY):  # no real setting: it lists the choices that the user deleted from a config.yaml
        del given[ORIGINS_KEY]

    # Sources 2 and 3 depend on those values, and go below them.
    choices = given.only(lambda name: not given.is_inherited(name))
    values = Given(_settings_of_default_run(schema, choices), "default_run")
    values.add(config_class.dependent_defaults(choices), "default")
    if not resumed:  # in a new run, the default run overrides inherited values
        given = given.only(lambda name: name in choices or not values.is_of_default_run(name))
    values.add(given)
    if repeated and not resumed:
        values = repeated.applied_to(values)
    if "reference_columns" in schema.flags:
        values.rewrite({"reference_columns": all_reference_columns(values)})

    # If no one has set the learning rate, add it with the origin "default", which lets the run choose another rate. A
    # config object that a script has built lacks this origin, and keeps its rate.
    if "learning_rate" in schema.flags:
        values.rewrite({"learning_rate": values.get("learning_rate", schema.defaults["learning_rate"])})
    _check_required(schema, values)
    _locate_bundled_files(schema, values)
    return with_given(config_class(**schema.groups), values)


def _locate_bundled_files(schema: Schema, values: Given) -> None:
    """Replace each input such as ``raft:prompts`` by the path of that bundled file."""
    for flag in schema.flags.values():
        if not flag.options.reads:
            continue
        value = values.get(flag.name, flag.default)
        path = located(value, f"--{flag.name}")
        if path != value:
            values.rewrite({flag.name: path})


def _check_required(schema: Schema, values: Given) -> None:
    for flag in schema.flags.values():
        if flag.options.required and values.get(flag.name, flag.default) in (None, "", []):
            if values.get("resume") == "true":
                raise UserError(f"--resume: there is no run in {values.get('output_dir')} (no config.yaml).")
            raise UserError(f"--{flag.name} is required: {flag.options.help}")


def _merge_files_and_flags(schema: Schema, files: Sequence[str], flags: Given) -> tuple[Given, _RepeatedRun | None]:
    """Read the ``--config`` files in order, then ``flags``. Return their values, and the run that they repeat, if any.

    The values include the file names under ``config``, because some defaults depend on them.
    """
    if flags.get(ORIGINS_KEY):  # a run's config.yaml that a program has loaded, and perhaps edited
        flags = with_recorded_origins(flags, schema.defaults, "user")
    # Add what the flags imply: `raft evaluate RUN` also evaluates the run's initial model. If that model was a merged
    # adapter and has been deleted, it is merged again, and ``merging_with`` supplies the flags for the merge.
    with merging_with(flags):
        files, all_flags = schema.config_class.with_implied_arguments(files, flags)
    flags.rewrite(all_flags, "run")

    config_files = [_read_file(schema, path) for path in files]
    resumed_run = _resolve_resume_dir(schema, config_files, flags)
    evaluated_runs = [run.resolve() for run in map(run_of, flags.get("models", ())) if run]  # of raft evaluate
    values = Given({"config": files} if files else {})
    # The flags themselves may be a run's config.yaml, which a program has loaded.
    repeated = _RepeatedRun.of(schema, settings=flags, written=flags, run=None)
    for file in config_files:
        settings, written = file.settings, flattened(file.contents)
        if run := run_of_config(file.path):  # a run's own config: find its inputs, which may have moved
            # The run that the command evaluates or resumes must get its original inputs.
            target_run = run if run.resolve() in evaluated_runs else resumed_run
            with merging_with({**values, **settings, **flags}, plans="plan" in schema.groups):
                settings.rewrite(relocated_for_command(settings, run, flags, target_run=target_run))
        repeated = _RepeatedRun.of(schema, settings, written, run) or repeated
        # If a run has resolved "dtype: auto" to bf16 and no one has edited that value, go back to auto.
        for name in still_derived(written) & settings.keys():
            if _is_resolved_at_start(schema.flags[name]):
                del settings[name]
        _add_unless_chosen(values, settings)
    _add_unless_chosen(values, flags)
    values.rewrite(schema.config_class.implied_by_files([file.contents for file in config_files], values), "file")
    return values, repeated


def _read_file(schema: Schema, path: str) -> _ConfigFile:
    text_flags = {name: flag for name, flag in schema.flags.items() if flag.kind is str}
    text_keys = frozenset(key for name, flag in text_flags.items() for key in ((name,), (flag.group, name)))
    contents, lines = load_yaml_with_lines(located(path, "--config"), text_keys, may_be_blank=False)
    contents = upgrade.settings(contents)
    used = schema.config_class.used_in_file(contents)
    if tool := tool_of(used.keys() - schema.flags.keys() - schema.groups.keys()):
        command = f"raft migrate {shlex.quote(path)} > run.yaml"
        raise UserError(f"--config: {path} has settings of {tool}. Translate them: {command}")
    settings = with_recorded_origins(read_mapping(schema, used, path, lines), schema.defaults, "file")
    settings.rewrite({name: relative_to_caller(schema.flags[name], value) for name, value in settings.items()})
    return _ConfigFile(Path(path), contents, used, settings)


def _is_resolved_at_start(flag: Flag) -> bool:
    """Whether the flag's default is resolved at the start, like ``--dtype auto``."""
    return flag.default == "auto" or (flag.default is None and flag.options.resolved_at_start)


def _add_unless_chosen(values: Given, later: Given) -> None:
    """Add the ``later`` settings, except where a stored run's default would replace a value that the user set."""
    values.add(later.only(lambda name: not (later.is_inherited(name) and values.is_choice(name))))


def _without_overruled_file_values(schema: Schema, given: Given) -> Given:
    """Drop the values from config files that another flag overrules, so that their defaults apply."""
    ignored = schema.config_class.ignored_in_files(given)
    return given.only(lambda name: name not in ignored or given.origin(name) not in ("file", "default_run"))


def _without_inherited(schema: Schema, given: Given) -> Given:
    """Drop the values in a config.yaml that its run derived from its flags, data, model and machine."""

    def is_from_task(name: str) -> bool:  # raft sft took these from a raft align config, and cannot derive them
        return bool(given.get("task")) and (name.endswith("dataset_path") or schema.flags[name].group == "reading")

    if ORIGINS_KEY not in given:  # no value comes from a run's config.yaml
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
        # Collect the user's changes, by an edit or by a flag, to settings that a resumed run must keep. With such
        # changes, the file may be a template for a new run.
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
    contents, lines = stored_config(path.parent)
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
        stored.rewrite(relocated_for_command(stored, path.parent, given, target_run=path.parent))
    return stored


def _merge_with_resumed_run(schema: Schema, given: Given, resumed: Given) -> Given:
    """Put the user's values over those of the resumed run, and drop the stored defaults that they outdate."""
    merged = Given(resumed)
    merged.add(given.only(lambda name: name not in resumed or not given.is_inherited(name)))

    outdated = _outdated_defaults(schema, merged, resumed)
    return merged.only(lambda name: name not in outdated)


def _outdated_defaults(schema: Schema, merged: Given, resumed: Given) -> set[str]:
    """Name the defaults that a resumed run must derive again, because the user changes a flag that they depend on.

    Both the flag and the default must be allowed to change on resume.
    """
    may_change = {name for name, flag in schema.flags.items() if flag.options.on_resume == "next_iteration"}
    set_now = {name for name in merged if merged.origin(name) in ("user", "file")}
    deleted = set(merged.get(ORIGINS_KEY, "").split())  # the choices that the user has removed from config.yaml
    candidates = set_now | deleted
    changed = {name for name in candidates if name in may_change and merged.get(name) != resumed.get(name)}

    # Follow the rules of the inherited defaults, because a default may depend on another default.
    inherited = set(filter(merged.is_inherited, may_change))
    rules = [rule for rule in schema.config_class.defaults if rule.flag in inherited]
    while affected := {rule.flag for rule in rules if changed & rule.reads} - changed:
        changed |= affected
    return changed & {rule.flag for rule in rules}


@dataclass(frozen=True)
class _RepeatedRun:
    """An earlier run whose config.yaml starts a new run.

    The new run gets the values that the file shows, so it keeps a derived default even if this version would derive
    another value. It *renews* a default only if that depends on the machine, or on a flag that the user has changed.
    For example, a new ``--dataset_path`` renews ``prompt_max_length``, and keeps the temperature.

    In the methods, ``fresh`` has the values that a new run would get from the user's choices alone.

    Attributes:
        stored: the earlier run's settings with their origins, and with the current paths of the inputs.
        written: the same settings with the paths that the run recorded.
        run: the run directory, if the config file is still in it.
    """

    schema: Schema
    stored: Given
    written: Mapping[str, Any]
    run: Path | None

    @classmethod
    def of(cls, schema: Schema, settings: Given, written: Mapping[str, Any], run: Path | None) -> _RepeatedRun | None:
        """Return None unless a run of the same command saved the settings. From other runs, only the choices count."""
        is_same_command = ORIGINS_KEY in schema.flags and written.keys() <= schema.flags.keys()
        is_stored = is_written_by_run(settings) or any(map(settings.is_inherited, settings))
        return cls(schema, Given(settings), written, run) if is_same_command and is_stored else None

    def applied_to(self, fresh: Given) -> Given:
        """Add the earlier run's defaults that still hold to ``fresh``, and print which are kept and which are not."""
        # Only the stored defaults that a new run could derive differently need a decision.
        undecided = {
            name: value for name, value in self._stored_defaults.items() if self._may_get_other_default(name, fresh)
        }
        changed = self._changed_flags(fresh)
        dependent = self._dependent_defaults(fresh, changed)
        kept, renewed_for_change, renewed_for_machine = {}, {}, {}
        for name, value in undecided.items():
            if name in _MACHINE_DEPENDENT_FLAGS:
                renewed_for_machine[name] = value
            elif name in dependent:
                renewed_for_change[name] = value
            else:
                kept[name] = value

        values = Given(fresh)
        values.add(kept, "inherited")
        for name, value in self.stored.items():  # raft:default may have other values in this version
            if self.stored.is_of_default_run(name) and fresh.is_of_default_run(name):
                values[name] = value

        causes = self._causes(renewed_for_change, changed, fresh)
        self._note_renewed(f"because you changed {', '.join(causes)}", renewed_for_change, fresh)
        self._note_renewed("for this machine", renewed_for_machine, fresh)
        if kept_texts := [f"{name} {value}" for name, value in kept.items() if name not in self._computed_flags]:
            note(f"--config: keeping the earlier run's {', '.join(kept_texts)}")
        return values

    def _causes(self, renewed: Collection[str], changed: set[str], fresh: Given) -> list[str]:
        """Name the ``changed`` flags on which a ``renewed`` default depends. If there are none, name all of them."""
        causes = [name for name in changed if self._dependent_defaults(fresh, {name}).intersection(renewed)]
        return sorted(causes or changed)

    @property
    def _rules(self) -> Sequence[Default]:
        rules: Sequence[Default] = self.schema.config_class.defaults
        return rules

    @property
    def _stored_defaults(self) -> dict[str, Any]:
        """The values of the earlier run that the user did not set."""
        return self.stored.only(self.stored.is_inherited)

    @property
    def _computed_flags(self) -> set[str]:
        """The flags that a run may compute when it starts, unless the user sets them."""
        # Such a rule reads ``facts``, which are measurements of the data or the model, or it always applies a formula.
        return {rule.flag for rule in self._rules if rule.facts or (not rule.when and isinstance(rule.value, Derived))}

    def _fresh_value(self, name: str, fresh: Given) -> Any:
        return fresh.get(name, self.schema.flags[name].default)

    def _may_get_other_default(self, name: str, fresh: Given) -> bool:
        """Whether a new run could derive another default for a flag than the earlier run did."""
        if fresh.is_choice(name):
            return False
        return name in self._computed_flags or self.stored[name] != self._fresh_value(name, fresh)

    def _changed_flags(self, fresh: Given) -> set[str]:
        """Name the flags that the user has changed: by a flag, by an edit, or by replacing an input."""
        chosen = {name for name in fresh if name in self.schema.flags and fresh.is_choice(name)}
        changed = {name for name in chosen - {ORIGINS_KEY, *START_FLAGS} if self._is_changed(name, fresh[name])}
        deleted = set(self.stored.get(ORIGINS_KEY, "").split())
        no_longer_in_default_run = set(filter(self.stored.is_of_default_run, self.stored)) - fresh.keys()
        return changed | deleted | no_longer_in_default_run

    def _is_changed(self, name: str, value: Any) -> bool:
        """Whether the user's ``value`` of a flag counts as a change from the earlier run."""
        if name not in self.stored:
            return True
        was_chosen = self.stored.is_choice(name)
        if not was_chosen and any(rule.flag == name for rule in self._rules):
            return True  # even an equal value counts: passing RAFT's initial learning rate turns off its search
        has_record = bool(self._stored_defaults)  # without a record of origins, edits are undetectable
        if has_record and was_chosen and self.stored.origin(name) != "run":  # the user has edited the file
            return True
        names_input = self.schema.flags[name].options.reads
        if names_input and self.run:  # compare the contents, if the run has recorded them
            if names_same_inputs(name, self.written[name], value, self.run):
                return False
            if has_other_contents(name, self.written[name], value, self.run):
                return True
        if names_input and isinstance(value, str):
            return Path(value) != Path(str(self.stored[name]))  # ./model is model
        return bool(value != self.stored[name])

    def _dependent_defaults(self, fresh: Given, changed: set[str]) -> set[str]:
        """Name the flags whose defaults depend on the ``changed`` flags."""
        if "algorithm" in changed:  # an algorithm can bring defaults for any flag
            return set(self._stored_defaults)
        rules = [rule for rule in self._rules if not fresh.is_choice(rule.flag)]
        given = fresh.only(lambda name: fresh.origin(name) != "default")
        return dependent_flags(changed, rules, Flags(given, fresh, self.schema.defaults))

    def _note_renewed(self, reason: str, renewed: Mapping[str, Any], fresh: Given) -> None:
        """Print the defaults that the new run chooses again. ``renewed`` has their values in the earlier run."""
        texts = []
        for name, before in renewed.items():
            is_computed = name in self._computed_flags
            if is_computed and before is None:  # the earlier run chose no value
                continue
            # The run prints a computed or machine-dependent value later, once it knows the value.
            is_known = not is_computed and name not in _MACHINE_DEPENDENT_FLAGS
            setting = f"{name} {self._fresh_value(name, fresh)}" if is_known else name
            texts.append(f"{setting} (was {before})")
        if texts:
            note(f"--config: {reason}, the run chooses again: {', '.join(texts)}")


def dependent_flags(changed: set[str], rows: Sequence[Default], flags: Flags) -> set[str]:
    """Name the flags whose defaults may depend on the ``changed`` flags, directly or through other defaults.

    Args:
        rows: the command's rules for defaults.
    """
    if not flags.get("use_rslora"):  # the rank changes the default rate only with rsLoRA
        changed = changed - {"lora_r"}
    dependent: set[str] = set()
    while True:
        affected = {rule.flag for rule in rows if rule.follows(changed | dependent, flags)}
        if affected <= dependent:
            return dependent
        dependent |= affected
