"""A new run from an earlier run's config.yaml: what the file says is what runs.

The file lists the user's choices and the defaults that its run derived. Such a default stays, even if this version has
another. It is derived again only if the user has changed something that it depends on, or if it describes the machine.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from raft.cli.schema import Schema
from raft.core._choices import KEY, OF_A_START
from raft.core._deciding import Default, Derived, Flags
from raft.core.origins import Given
from raft.core.terminal import note
from raft.onpolicy._settings.defaults import dependent_on
from raft.runs._moved import has_other_contents, names_same_inputs

OF_THE_MACHINE = {
    *("dtype", "reward_dtype", "rollout_backend", "merge_for_sampling"),
    *("sampling_weights", "inference_batch_size_per_device"),
}


@dataclass(frozen=True)
class Repeat:
    """The settings of the earlier run.

    Attributes:
        stored: with their origins, and with the paths that the inputs have now.
        written: with the paths that the run recorded.
        run: its folder, if the file still lies there.
    """

    schema: Schema
    table: Sequence[Default]
    stored: Given
    written: Mapping[str, Any]
    run: Path | None = None

    def applied_to(self, fresh: Given) -> Given:
        """Put the stored defaults back into the values that a fresh run with the same choices would have."""
        changed = self._changes(fresh)
        outdated = self._outdated(fresh, changed) - OF_THE_MACHINE
        defaults = {name: value for name, value in self._defaults().items() if not fresh.is_choice(name)}
        stated = {name: value for name, value in defaults.items() if self._could_differ(name, value, fresh)}
        kept = {name: value for name, value in stated.items() if name not in outdated | OF_THE_MACHINE}

        values = Given(fresh)
        values.add(kept, "inherited")
        values.rewrite({name: self.stored[name] for name in fresh if self._is_of_both_default_runs(name, fresh)})

        causes = sorted(name for name in changed if self._outdated(fresh, {name}) & outdated & stated.keys())
        reason = f"because you changed {', '.join(causes or sorted(changed))}, the run chooses again"
        self._say(reason, stated, outdated, fresh)
        self._say("for this machine, the run chooses again", stated, OF_THE_MACHINE, fresh)
        if older := [f"{name} {value}" for name, value in kept.items() if name not in self._measured]:
            note(f"--config: keeping the earlier run's {', '.join(older)}")
        return values

    def _defaults(self) -> dict[str, Any]:
        """Return what the run had without anyone choosing it."""
        return {name: value for name, value in self.stored.items() if self.stored.is_inherited(name)}

    @property
    def _measured(self) -> set[str]:
        """The flags that a run may work out when it starts, unless they are given."""
        return {row.flag for row in self.table if row.facts or (not row.when and isinstance(row.value, Derived))}

    def _could_differ(self, name: str, value: Any, fresh: Given) -> bool:
        return name in self._measured or value != fresh.get(name, self.schema.flags[name].default)

    def _is_of_both_default_runs(self, name: str, fresh: Given) -> bool:
        return self.stored.is_of_default_run(name) and fresh.is_of_default_run(name)

    def _changes(self, fresh: Given) -> set[str]:
        """Name the flags that the user has changed: by a flag, by an edit, or by replacing an input."""
        chosen = {name for name in fresh if name in self.schema.flags and fresh.is_choice(name)}
        changed = {name for name in chosen - {KEY, *OF_A_START} if self._is_changed(name, fresh[name])}
        deleted = set(self.stored.get(KEY, "").split())
        of_default_run = {name for name in self.stored if self.stored.is_of_default_run(name)}
        return changed | deleted | (of_default_run - fresh.keys())

    def _is_changed(self, name: str, value: Any) -> bool:
        if name not in self.stored:
            return True
        was_chosen = self.stored.is_choice(name)
        if not was_chosen and any(row.flag == name for row in self.table):
            return True  # to give RAFT's first rate, for example, is to fix it
        has_record = any(map(self.stored.is_inherited, self.stored))  # without one, an edit leaves no trace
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
        if "algorithm" in changed:  # which can bring defaults for any flag
            return {*self._defaults()}
        rows = [row for row in self.table if not fresh.is_choice(row.flag)]
        given = fresh.only(lambda name: fresh.origin(name) != "default")
        declared = {name: flag.default for name, flag in self.schema.flags.items()}
        return dependent_on(changed, rows, Flags(given, fresh, declared))

    def _say(self, reason: str, stated: Mapping[str, Any], names: Collection[str], fresh: Given) -> None:
        replaced = [self._replacement(name, value, fresh) for name, value in stated.items() if name in names]
        if replaced:
            note(f"--config: {reason}: {', '.join(replaced)}")

    def _replacement(self, name: str, before: Any, fresh: Given) -> str:
        if name in self._measured | OF_THE_MACHINE:  # the run prints what it finds
            return f"{name} (was {before})"
        return f"{name} {fresh.get(name, self.schema.flags[name].default)} (was {before})"
