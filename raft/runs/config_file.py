"""Write a run's config.yaml, and tell from it which settings the user chose and which the run derived.

The file can be passed to ``--config`` to start another run. That run must obey the user's choices, but may derive the
other values again, for example for a new data set. The file lists every setting, so its key ``origins`` has a *record*
that tells them apart::

    origins: chosen seed=0f1e2d3c reward=4b5a6978; derived output_max_length=8796a5b4

``chosen`` values are the user's, and ``derived`` ones follow from other flags, the data or the model. A third kind,
``default_run``, is for values from the bundled config raft:default. A flag with its declared default has no entry.

Each name has a checksum of its value, so a value that the user edits in a copy of the file counts as chosen. A second
copy of the value would not do, because a search and replace would change both.

A later run reads the file into a ``Given``: a dict of values by flag, in which each value also has an *origin*. There,
a chosen value has the origin ``run``, and a derived one has the origin ``inherited``: see ``raft.core.flags.Origin``.
"""

import json
import re
import zlib
from collections.abc import Mapping
from typing import Any, NamedTuple

from raft.core.config_files import flattened
from raft.core.flags import Origin
from raft.core.settings import Given, flat_settings, given_settings, to_dict

ORIGINS_KEY = "origins"
START_FLAGS = ("output_dir", "overwrite_output_dir", "resume")
"""Flags that say how a run starts, not what it does."""
_UNRECORDED = (ORIGINS_KEY, "changed_inputs", *START_FLAGS)
_ORIGIN_BY_KIND: dict[str, Origin] = {"chosen": "run", "derived": "inherited", "default_run": "default_run"}
"""The kinds of entries in a record, and the origin that their values get in a later run."""
_RECORD_SECTION = re.compile(rf"({'|'.join(_ORIGIN_BY_KIND)})((?:\s+\w+=\w+)+)")  # a kind, then NAME=CHECKSUM ...
_MAX_CHOSEN_FRACTION = 0.8
"""If a larger fraction of all flags counts as chosen, the run writes no record.

No user sets that many flags. They come from an old config.yaml without a record, so their origins are unknown.
"""


class _Entry(NamedTuple):
    kind: str
    checksum: str


def to_yaml(config: Any) -> str:
    """Format a config as YAML that ``--config`` reads back, with its record."""
    import yaml

    groups = to_dict(config)
    if ORIGINS_KEY in groups.get("run", ()):
        groups["run"][ORIGINS_KEY] = _format_record(config, flattened(groups))
    text = yaml.safe_dump(groups, sort_keys=False, allow_unicode=True, width=110)
    if not text.isascii() and yaml.safe_load(text) != groups:  # PyYAML folds unescaped U+0085 and U+2028 into spaces
        text = yaml.safe_dump(groups, sort_keys=False, allow_unicode=False, width=110)
    return text


def _format_record(config: Any, settings: Mapping[str, Any]) -> str:
    """Format the record of a config. ``settings`` has the values by flag, as the file will show them."""
    given, defaults = given_settings(config), flat_settings(type(config)())
    if sum(map(given.is_choice, defaults)) > _MAX_CHOSEN_FRACTION * len(defaults):
        return ""
    entries: dict[str, list[str]] = {kind: [] for kind in _ORIGIN_BY_KIND}
    for name, value in settings.items():
        kind = _kind_of(given, name)
        is_plain_default = kind == "derived" and _checksum(value) == _checksum(defaults[name])
        if not is_plain_default and name not in _UNRECORDED:
            entries[kind].append(f"{name}={_checksum(value)}")
    return "; ".join(" ".join([kind, *items]) for kind, items in entries.items() if items)


def _kind_of(given: Given, name: str) -> str:
    if given.is_choice(name):
        return "chosen"
    return "default_run" if given.is_of_default_run(name) else "derived"


def _read_record(settings: Mapping[str, Any]) -> dict[str, _Entry]:
    """Parse the record among flat settings; {} if they have none."""
    record = {}
    for kind, entries in _RECORD_SECTION.findall(str(settings.get(ORIGINS_KEY))):
        for entry in entries.split():
            name, checksum = entry.split("=")
            record[name] = _Entry(kind, checksum)
    return record


def _checksum(value: Any) -> str:
    normalised = json.loads(json.dumps(value, default=str), parse_int=float)  # 4 and 4.0 are equal
    return f"{zlib.crc32(repr(normalised).encode(errors='backslashreplace')):08x}"


def is_written_by_run(settings: Mapping[str, Any]) -> bool:
    """Whether a training command wrote these settings, judging by four flags that no user would set together."""
    return settings.keys() >= {"adam_epsilon", "nonfinite_steps", "max_nonfinite_steps", "attn_implementation"}


def with_recorded_origins(settings: Mapping[str, Any], defaults: Mapping[str, Any], origin: Origin) -> Given:
    """Give the flat settings of a file their origins.

    In the result, the key ``origins`` no longer holds the record. It lists the chosen flags that the user has deleted
    from the file, such as ``"seed reward"``, because deleting a choice counts as a change.

    Args:
        defaults: the declared default of each flag.
        origin: the origin for edited values, and for all values of a file without a record.
    """
    record = _read_record(settings)
    if not record:
        return Given(settings, origin)
    values = Given()
    for name, value in settings.items():
        entry = record.get(name) or _Entry("derived", _checksum(defaults[name]))  # no entry means the declared default
        is_edited = name in START_FLAGS or _checksum(value) != entry.checksum
        values.add({name: value}, origin if is_edited else _ORIGIN_BY_KIND[entry.kind])
    deleted = [name for name, entry in record.items() if entry.kind == "chosen" and name not in settings]
    values[ORIGINS_KEY] = " ".join(deleted)
    return values


def edited_settings(settings: Mapping[str, Any], defaults: Mapping[str, Any]) -> list[str]:
    """List the settings that the record shows to have been edited since the run wrote them."""
    if not _read_record(settings):
        return []
    values = with_recorded_origins(settings, defaults, "file")  # only edited values get the origin "file"
    return [name for name in values if values.origin(name) == "file"]


def still_derived(settings: Mapping[str, Any]) -> set[str]:
    """Name the settings that a run has derived, and that no one has edited since."""
    record = _read_record(settings)
    return {name for name, entry in record.items() if entry == _Entry("derived", _checksum(settings.get(name)))}


def was_derived(settings: Mapping[str, Any], name: str) -> bool:
    """Whether the run derived a setting or left it at its default. False without a record.

    Unlike :func:`still_derived`, this ignores whether the value has been edited since.
    """
    record = _read_record(settings)
    return bool(record) and (name not in record or record[name].kind == "derived")


def recorded_names(settings: Mapping[str, Any]) -> set[str]:
    """Name the settings that have an entry in the record; none if there is no record."""
    return set(_read_record(settings))


def with_updated_checksums(record: str, settings: Mapping[str, Any], changes: Mapping[str, Any]) -> str:
    """Return a record that matches ``settings`` after ``changes``, so that an upgrade does not look like a user's edit.

    A changed name that is missing from ``settings`` is added as derived.
    """
    for name, value in changes.items():
        if name in settings:
            record = record.replace(f" {name}={_checksum(settings[name])}", f" {name}={_checksum(value)}")
        elif record:  # a file without a record does not get one
            record += f"; derived {name}={_checksum(value)}"
    return record
