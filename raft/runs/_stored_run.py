"""The one reader of a run's config.yaml."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from raft.core.shared_files import flattened
from raft.core.yaml_file import KeyPath, load_yaml_with_lines
from raft.runs import formats
from raft.runs._moved import relocated


def as_written(run: Path) -> tuple[dict[str, Any], dict[KeyPath, int]]:
    """Read a run's settings by group, and their line numbers for errors."""
    return load_yaml_with_lines(run / "config.yaml")


def groups_of(run: Path) -> dict[str, Any]:
    """Read a run's settings by group, in today's terms and with today's paths, to act as the run did."""
    return relocated(formats.upgraded(as_written(run)[0]), run)


def initial_model_of(run: Path, *, restores: bool = False) -> str:
    """Locate the model that a run started from; ``restores`` merges a deleted copy again."""
    flag = "model_name_or_path"
    return str(relocated({flag: settings_of(run).get(flag) or ""}, run, restores=restores)[flag])


def settings_of(run: Path) -> dict[str, Any]:
    """Read a run's settings by flag, to show or look up; none if it has no config.yaml."""
    return flattened(as_written(run)[0]) if (run / "config.yaml").is_file() else {}
