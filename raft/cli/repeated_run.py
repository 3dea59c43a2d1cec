"""Start a new run from an earlier run's config.yaml, with the values that the file shows.

The file lists the user's choices and the defaults that its run derived. A derived default is kept, even if this version
would derive another value. It is derived again only if the user has changed a flag that it depends on, or if it depends
on the machine. For example, a new ``--dataset_path`` renews ``prompt_max_length``, and keeps the temperature.

Below, ``fresh`` has the values that a new run would get from the same choices, without the earlier run's defaults.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from raft.algorithms.loop.defaults import dependent_on
from raft.cli.schema import Schema
from raft.core.default_rules import Default, Derived, Flags
from raft.core.settings import Given
from raft.core.terminal import note
from raft.runs.config_file import ORIGINS_KEY, START_FLAGS, is_written_by_run
from raft.runs.stored_run import has_other_contents, names_same_inputs

MACHINE_DEPENDENT = {
    *("dtype", "reward_dtype", "rollout_backend", "merge_for_sampling"),
    *("sampling_weights", "inference_batch_size_per_device"),
}


@dataclass(frozen=True)
class Repeat:
    """The settings of an earlier run that a new run repeats.

    Attributes:
        stored: the settings with their origins, and with the current paths of the inputs.
        written: the same settings with the paths that the run recorded.
        run: the run directory, if the config file is still in it.
    """

    schema: Schema
    stored: Given
    written: Mapping[str, Any]
    run: Path | None

    @classmethod
    def of(cls, schema: Schema, settings: Given, written: Mapping[str, Any], run: Path | None) -> Repeat | None:
        """Return None unless a run of the same command saved the settings. From other runs, only the choices count."""
        is_same_command = ORIGINS_KEY in schema.flags and written.keys() <= schema.flags.keys()
        is_stored = is_written_by_run(settings) or any(map(settings.is_inherited, settings))
        return cls(schema, Given(settings), written, run) if is_same_command and is_stored else None

    def applied_to(self, fresh: Given) -> Given:
        """Add the earlier run's defaults that still hold to ``fresh``, and print which are kept and which are not."""
        changed = self._changed_flags(fresh)
        outdated = self._dependent_defaults(fresh, changed) - MACHINE_DEPENDENT
        differing = {name: value for name, value in self._stored_defaults.items() if self._could_differ(name, fresh)}
        kept = {name: value for name, value in differing.items() if name not in outdated | MACHINE_DEPENDENT}

        values = Given(fresh)
        values.add(kept, "inherited")
        of_default_run = filter(fresh.is_of_default_run, filter(self.stored.is_of_default_run, self.stored))
        values.rewrite({name: self.stored[name] for name in of_default_run})

        renewed = outdated & differing.keys()
        causes = [name for name in changed if self._dependent_defaults(fresh, {name}) & renewed] or changed
        self._note_renewed(f"because you changed {', '.join(sorted(causes))}", differing, outdated, fresh)
        self._note_renewed("for this machine", differing, MACHINE_DEPENDENT, fresh)
        if kept_texts := [f"{name} {value}" for name, value in kept.items() if name not in self._measured_flags]:
            note(f"--config: keeping the earlier run's {', '.join(kept_texts)}")
        return values

    @property
    def _rules(self) -> Sequence[Default]:
        rules: Sequence[Default] = self.schema.config_class.defaults
        return rules

    @property
    def _stored_defaults(self) -> dict[str, Any]:
        """The values of the earlier run that the user did not set."""
        return self.stored.only(self.stored.is_inherited)

    @property
    def _measured_flags(self) -> set[str]:
        """The flags that a run may compute when it starts, unless the user sets them."""
        return {rule.flag for rule in self._rules if rule.facts or (not rule.when and isinstance(rule.value, Derived))}

    def _fresh_value(self, name: str, fresh: Given) -> Any:
        return fresh.get(name, self.schema.flags[name].default)

    def _could_differ(self, name: str, fresh: Given) -> bool:
        """Whether a new run could derive another default for a flag than the earlier run did."""
        if fresh.is_choice(name):
            return False
        return name in self._measured_flags or self.stored[name] != self._fresh_value(name, fresh)

    def _changed_flags(self, fresh: Given) -> set[str]:
        """Name the flags that the user has changed: by a flag, by an edit, or by replacing an input."""
        chosen = {name for name in fresh if name in self.schema.flags and fresh.is_choice(name)}
        changed = {name for name in chosen - {ORIGINS_KEY, *START_FLAGS} if self._is_changed(name, fresh[name])}
        deleted = set(self.stored.get(ORIGINS_KEY, "").split())
        of_default_run = set(filter(self.stored.is_of_default_run, self.stored))
        return changed | deleted | (of_default_run - fresh.keys())

    def _is_changed(self, name: str, value: Any) -> bool:
        if name not in self.stored:
            return True
        was_chosen = self.stored.is_choice(name)
        if not was_chosen and any(rule.flag == name for rule in self._rules):
            return True  # even an equal value counts: passing RAFT's initial learning rate turns off its search
        has_record = bool(self._stored_defaults)  # without a record of origins, edits are undetectable
        if has_record and was_chosen and self.stored.origin(name) != "run":  # the user has edited the file
            return True
        names_input = self.schema.flags[name].options.reads
        if names_input and self.run:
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
        return dependent_on(changed, rules, Flags(given, fresh, self.schema.defaults))

    def _note_renewed(self, reason: str, stored: Mapping[str, Any], names: Collection[str], fresh: Given) -> None:
        """Print the ``stored`` defaults among ``names``, which the new run chooses again."""
        texts = []
        for name, before in stored.items():
            is_measured = name in self._measured_flags
            if name not in names or (is_measured and before is None):  # with None, the earlier run chose no value
                continue
            is_known = not is_measured and name not in MACHINE_DEPENDENT  # otherwise the run prints the value later
            setting = f"{name} {self._fresh_value(name, fresh)}" if is_known else name
            texts.append(f"{setting} (was {before})")
        if texts:
            note(f"--config: {reason}, the run chooses again: {', '.join(texts)}")
