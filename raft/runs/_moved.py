"""Find the inputs that a run's settings name, after the run has moved or from another working directory.

A model is found by its weights. Any other file is found by its path from the run directory.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any

from raft.core import json_file
from raft.core._identity import Reference, warn_of_change
from raft.core.errors import UserError
from raft.core.shared_files import flattened
from raft.core.yaml_file import load_yaml
from raft.runs.formats import ENVIRONMENT, upgraded

KEY = "paths"  # in environment.json
INPUTS = re.compile(
    r"\w+_(path|file|base_model|contract)|(\w+_)?deepspeed|reward|judge|discard_rule|tools|environment|reply|candidates"
    r"|benchmark|task|sampling_examples|sql_schema|skip_solved"
)
"""The flags that can name files."""
_PATH = re.compile(r"(?:^|(?<=[,=])|(?<=, ))(?! |(?:raft|rule|llm):)([^,=:]+)(?=[,:]|$)")


def record_of(settings: Mapping[str, Any], run: Path) -> dict[str, Any]:
    """Describe each path in a run's settings."""
    record = {}
    for name, value in flattened(settings).items():
        for path in filter(os.path.exists, _pieces(value)[1::2] if INPUTS.fullmatch(name) else ()):
            model = Reference.to(path)
            record[path] = {"from_run": os.path.relpath(path, run)} | ({"model": asdict(model)} if model else {})
    return record


def relocated(
    settings: Mapping[str, Any], run: Path, *, restores: bool = False, keeps_existing: bool = False
) -> dict[str, Any]:
    """Return some or all settings of a run, flat or in groups, with the paths that its inputs have now.

    Args:
        restores: merge a deleted copy again.
        keeps_existing: keep a path that has another model now, instead of looking for the original.
    """
    record = _environment(run).get(KEY)

    def locate(match: re.Match[str]) -> str:
        path = match[0]
        if keeps_existing and os.path.exists(path):
            return path
        entry = record.get(path) if isinstance(record, dict) else _without_record(path, run)
        if not isinstance(entry, dict):
            return path
        model = Reference.read(entry.get("model"), run / ENVIRONMENT)
        place = model and model.find(run, restores=restores)
        if not place:
            nearby = os.path.abspath(run / str(entry.get("from_run")))
            place = next(filter(os.path.exists, (path, nearby)), None)
            if place and model and not model.is_at(Path(place)):
                warn_of_change(place, run)
        if not place or Path(place) == Path(path):
            return path
        return os.path.relpath(place) if Path(place).is_relative_to(Path.cwd()) else place

    def follow(name: str, value: Any) -> Any:
        if isinstance(value, Mapping):
            return {key: follow(str(key), item) for key, item in value.items()}
        if isinstance(value, list):
            return [follow(name, item) for item in value]
        if not (isinstance(value, str) and INPUTS.fullmatch(name)):
            return value
        text = _PATH.sub(locate, value)
        is_renamed = name in ("reward", "judge", "candidates") and _name_of(text) != _name_of(value)
        return f"{_name_of(value)}={text}" if is_renamed else text  # the records have the earlier name

    return dict(follow("", settings))


def followed(settings: Mapping[str, Any], file: Path, given: Mapping[str, Any], *, resumes: bool) -> dict[str, Any]:
    """Relocate the settings that a command takes from a file, if that is a run's config.yaml.

    Args:
        given: the values that override those of the file.
    """
    if file.name != "config.yaml" or "raft" not in _environment(file.parent):
        return {}
    used = {name: value for name, value in settings.items() if name not in given}
    keeps_existing = not resumes or given.get("changed_inputs") == "accept"
    return relocated(used, file.parent, restores=True, keeps_existing=keeps_existing)


def has_only_moved(name: str, stored: Any, value: Any, run: Path) -> bool:
    """Whether a flag of a resumed run differs only in the places of its files.

    A file that cannot be found may have any new path, if the run has a digest with which to compare it.
    """
    if not INPUTS.fullmatch(name):
        return False
    environment = _environment(run)
    has_digest = any(flag.partition(" ")[0] == f"--{name}" for flag in environment.get("inputs") or ())
    comparable: Collection[str] = (environment.get(KEY) or ()) if has_digest else ()

    def is_same(old: str, new: str) -> bool:
        return os.path.realpath(old) == os.path.realpath(new) if os.path.exists(old) else old in (new, *comparable)

    before, now = _pieces(relocated({name: stored}, run)[name]), _pieces(value)
    return before[::2] == now[::2] and all(map(is_same, before[1::2], now[1::2]))


def first_value(name: str, run: Path) -> str:
    """Return a data flag as it was at a run's first start. Earlier releases did not let it change."""
    first = _environment(run).get("first_paths")
    if not isinstance(first, dict):
        first = flattened(upgraded(load_yaml(run / "config.yaml")))
    return str(first.get(name) or "")


def _pieces(value: Any) -> list[str]:
    """Split a flag's value, so that the texts which may be paths have the odd indices."""
    return _PATH.split(",".join(map(str, value)) if isinstance(value, list) else str(value or ""))


def _name_of(source: str) -> str:
    """Return the name of a source: the given one, or that of its model's folder."""
    parts = [part for part in Path(re.split("[,=]", source)[0]).parts if part not in ("final", "best")]
    return re.sub(r"[^\w.-]", "_", parts[-1]) if parts else ""


def _without_record(path: str, run: Path) -> dict[str, str] | None:
    """Work out the entry of a run of an earlier release from its ``output_dir``."""
    if os.path.exists(path) or not re.search("[./]", path):  # a plain word may be the value of an option
        return None
    output = flattened(load_yaml(run / "config.yaml")).get("output_dir")
    is_comparable = output and isinstance(output, str) and os.path.isabs(output) == os.path.isabs(path)
    return {"from_run": os.path.relpath(path, output)} if is_comparable else None


def _environment(run: Path) -> dict[str, Any]:
    try:
        return json_file.read_object(run / ENVIRONMENT)
    except (UserError, OSError):  # the commands that need this file report it
        return {}
