"""The one reader of a stored run: its place, its settings, its data, and its model and samples.

Commands ask here which stored facts apply, so that they agree after a run or its inputs have moved.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from raft.core import _choices
from raft.core._identity import places_of
from raft.core.resources import located
from raft.core.shared_files import flattened
from raft.core.terminal import warn_once
from raft.core.yaml_file import KeyPath, load_yaml, load_yaml_with_lines
from raft.runs import upgrade
from raft.runs._moved import environment_of, is_other_project, names_same_inputs, relocated

# ------------------------------------------------------------------ place


def run_around(model: Path) -> Path:
    """Return the folder that would be the run of a ``final``, ``best`` or export; any other path as it is."""
    if model.parent.name == "exports":
        return model.parent.parent
    return model.parent if model.name in ("final", "best") else model


def run_of(model: str) -> Path | None:
    """Find the run directory of a model: the path itself, or the run of a ``final``, ``best`` or export."""
    return next(filter(_is_run, (Path(model), run_around(Path(model)))), None)


def _is_run(path: Path) -> bool:
    return all(os.path.isfile(path / name) for name in ("config.yaml", upgrade.ENVIRONMENT))


def run_of_config(file: Path) -> Path | None:
    """Find the run whose config.yaml a file is, or whose folder has it as an edited copy."""
    if not (file.is_file() and "raft" in environment_of(file.parent)):
        return None
    return file.parent if file.name == "config.yaml" or _choices.KEY in flattened(load_yaml(file)) else None


def place_to_resume(file: Path, output_dir: str, changes: Mapping[str, Any], *, may_start: bool) -> str:
    """Say which folder ``--resume`` means, if its ``output_dir`` comes from a file.

    A run's own config means that run, wherever it is now. The path stays if the user has edited it, if it has a run
    too, or if the config serves as a template for a new run.

    Args:
        may_start: whether the command starts a new run if it finds none.
        changes: the user's new values of settings that a resumed run must keep.
    """
    if not (run := run_of_config(file)) or run.resolve() == Path(output_dir).resolve():
        return output_dir
    settings = flattened(upgrade.settings(load_yaml(file)))
    if settings.get("output_dir") != settings_of(run).get("output_dir"):
        return output_dir
    is_edited = not _was_started_in(Path(str(settings.get("output_dir"))), run)
    is_varied = not all(names_same_inputs(name, settings.get(name), value, run) for name, value in changes.items())
    is_template = is_edited or is_varied or is_other_project(settings, run)
    if (is_template if may_start else is_edited) or _is_run(Path(output_dir)):
        action = "continuing" if _is_run(Path(output_dir)) else "starting a new run in" if may_start else "looking in"
        warn_once(f"--resume: {action} {output_dir}, as {file} says. To continue {run}, pass it as --output_dir")
        return output_dir
    warn_once(f"--resume: {output_dir} has no run, so this continues {run}. For a new run, pass --output_dir")
    return str(run)


def _was_started_in(output_dir: Path, run: Path) -> bool:
    """Whether a run had this ``--output_dir``. If a config file gave it that, an upgraded run can tell only by name."""
    recorded = environment_of(run).get("output_dir")
    return Path(recorded) == output_dir if recorded else run.resolve().name == output_dir.name


# ------------------------------------------------------------------ settings


def as_written(run: Path) -> tuple[dict[str, Any], dict[KeyPath, int]]:
    """Read a run's settings by group, in today's terms, and their line numbers for errors."""
    groups, lines = load_yaml_with_lines(run / "config.yaml")
    return upgrade.settings_of_run(groups), lines


def groups_of(run: Path) -> dict[str, Any]:
    """Read a run's settings by group, with today's paths, to act as the run did."""
    return relocated(as_written(run)[0], run)


def settings_of(run: Path) -> dict[str, Any]:
    """Read a run's settings by flag, to show or look up; none if it has no config.yaml."""
    return flattened(as_written(run)[0]) if (run / "config.yaml").is_file() else {}


def settings_and_sources(run: Path) -> dict[str, Any]:
    """Add ``learned`` to :func:`settings_of`: what the run's sources of scores have said about themselves."""
    return settings_of(run) | {"learned": environment_of(run).get("learned")}


# ------------------------------------------------------------------ data, model and samples


def percentage_held_out(run: Path, dataset_path: str) -> float:
    """Return the percentage of some data that a run has held out; 0 if it had other data."""
    settings, flag = settings_of(run), "dataset_path"
    if settings.get("eval_dataset_path") or not (stored := settings.get(flag)):
        return 0.0
    own = located(relocated({flag: stored}, run)[flag])
    files, others = ([os.path.realpath(path.strip()) for path in str(text).split(",")] for text in (own, dataset_path))
    return settings.get("validation_split_percentage", 0.0) if files == others else 0.0


def initial_model_of(run: Path, *, restores: bool = False) -> str:
    """Locate the model that a run started from; ``restores`` merges a deleted copy again."""
    flag = "model_name_or_path"
    return str(relocated({flag: settings_of(run).get(flag) or ""}, run, restores=restores)[flag])


def sampler_of(name: str, file: Path) -> str:
    """Locate the model that a file of samples names. Those of a run's iterations name its initial model."""
    run = file.absolute().parent.parent.parent
    if file.absolute().parent.parent.name == "iterations" and _is_run(run):
        return initial_model_of(run)
    return str(next(filter(os.path.isdir, places_of(name, file, shortened=False)), name))
