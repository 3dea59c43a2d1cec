"""Save with DeepSpeed so that a full disk cannot stop one rank between two of its barriers."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from raft.internals.patching import patched

TAG = "engine"


def save_states(engine: Any, directory: Path, client_state: dict[str, Any]) -> Callable[[], None]:
    """Save an engine's states on all ranks. Return a function that writes DeepSpeed's other files, without waiting."""
    folders: list[str] = []
    with patched(engine, {"_copy_recovery_script": folders.append}):
        engine.save_checkpoint(
            str(directory), tag=TAG, client_state=client_state, save_latest=False, exclude_frozen_parameters=True
        )

    def write_other_files() -> None:
        for folder in folders:
            engine._copy_recovery_script(folder)
        if engine.global_rank == 0:
            (directory / "latest").write_text(TAG)

    return write_other_files
