"""The setting ``origins`` of a run's config.yaml, which says what its user chose and what the run derived.

It has a checksum of each such value, so that a value that someone edits in a copy of the file counts as a choice. A
second copy of the value would not do, because a search and replace would change both.
"""

from __future__ import annotations

import json
import re
import zlib
from collections.abc import Mapping
from dataclasses import asdict
from typing import Any

from raft.core.origins import Given, Origin, given_settings
from raft.core.shared_files import flattened

KEY = "origins"
OF_A_START = ("output_dir", "overwrite_output_dir", "resume")
"""Flags that say how a run starts, not what it does."""
_SOURCES: dict[str, Any] = {"chosen": "run", "derived": "inherited", "default_run": "default_run"}
_ALL = 0.8  # of the flags are given only by a config.yaml without a record, whose choices are unknown
_Record = dict[str, tuple[str, str]]  # the kind and the checksum of each flag


def record_of(config: Any, groups: Mapping[str, Any]) -> str:
    """Write the record of a config, whose values are in ``groups``. It omits the flags with their plain default."""
    given, plain = given_settings(config), flattened(asdict(type(config)()))
    if sum(map(given.is_choice, plain)) > _ALL * len(plain):
        return ""
    entries: dict[str, list[str]] = {kind: [] for kind in _SOURCES}
    for name, value in flattened(groups).items():
        kind = _kind_of(given, name)
        is_plain = kind == "derived" and _checksum(value) == _checksum(plain[name])
        is_omitted = is_plain or name in (KEY, "changed_inputs", *OF_A_START)
        if not is_omitted:
            entries[kind].append(f"{name}={_checksum(value)}")
    return "; ".join(" ".join([kind, *its]) for kind, its in entries.items() if its)


def _kind_of(given: Given, name: str) -> str:
    if given.is_choice(name):
        return "chosen"
    return "default_run" if given.is_of_default_run(name) else "derived"


def is_of_run(settings: Mapping[str, Any]) -> bool:
    """Whether a training command wrote these settings. No one types all of the flags that tell."""
    return settings.keys() >= {"adam_epsilon", "nonfinite_steps", "max_nonfinite_steps", "attn_implementation"}


def restamped(record: str, settings: Mapping[str, Any], changes: Mapping[str, Any]) -> str:
    """Rewrite a record, so that these changes of the settings count as no edit. New settings count as derived."""
    for name, value in changes.items():
        if name in settings:
            record = record.replace(f" {name}={_checksum(settings[name])}", f" {name}={_checksum(value)}")
        elif record:
            record += f"; derived {name}={_checksum(value)}"
    return record


def as_recorded(settings: Mapping[str, Any], plain: Mapping[str, Any], origin: Origin) -> Given:
    """Give the settings of a file their origins. The choices that were deleted from it take the place of its record.

    Args:
        plain: the default of each flag, before the table of defaults applies.
        origin: of an edited value, and of all values of a file without a record.
    """
    if not (record := _read(settings)):
        return Given(settings, origin)
    values = Given()
    for name, value in settings.items():
        kind, checksum = record.get(name) or ("derived", _checksum(plain[name]))
        is_edited = name in OF_A_START or _checksum(value) != checksum
        values.add({name: value}, origin if is_edited else _SOURCES[kind])
    values[KEY] = " ".join(name for name in record.keys() - settings.keys() if record[name][0] == "chosen")
    return values


def edited_in(settings: Mapping[str, Any], plain: Mapping[str, Any]) -> list[str]:
    """List the settings that are known to differ from those that a run wrote."""
    values = as_recorded(settings, plain, "file")
    return [name for name in values if values.origin(name) == "file" and values.is_choice(name) and _read(settings)]


def still_derived(settings: Mapping[str, Any]) -> set[str]:
    """Name the settings that a run has worked out, and that no one has edited since."""
    return {name for name, entry in _read(settings).items() if entry == ("derived", _checksum(settings.get(name)))}


def was_derived(settings: Mapping[str, Any], name: str) -> bool:
    """Whether a run is known not to have been given a setting."""
    record = _read(settings)
    return bool(record) and record.get(name, ("derived",))[0] == "derived"


def recorded_names(settings: Mapping[str, Any]) -> set[str]:
    """Name the settings that have an entry in the record; none if there is no record."""
    return {*_read(settings)}


def _read(settings: Mapping[str, Any]) -> _Record:
    parts = re.findall(rf"({'|'.join(_SOURCES)})((?:\s+\w+=\w+)+)", str(settings.get(KEY)))
    return {name: (kind, checksum) for kind, text in parts for name, checksum in re.findall(r"(\w+)=(\w+)", text)}


def _checksum(value: Any) -> str:
    plain = json.loads(json.dumps(value, default=str), parse_int=float)  # 4 and 4.0 are equal
    return f"{zlib.crc32(repr(plain).encode(errors='backslashreplace')):08x}"
