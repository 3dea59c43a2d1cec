"""Control how DeepSpeed writes and finds the files of a checkpoint."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from glob import escape
from pathlib import Path
from typing import Any

from raft.internals.patching import patched


def saving_by(engine: Any, write: Callable[[Any, Path], object]) -> AbstractContextManager[None]:
    """Make DeepSpeed call ``write(state, path)`` instead of ``torch.save`` for each file of a checkpoint.

    The caller can then hash a file while it is written, or write it later.
    """
    return patched(engine.checkpoint_engine, {"save": lambda state_dict, path: write(state_dict, Path(path))})


def allow_any_folder_name(engine: Any) -> None:
    """Let DeepSpeed find checkpoints in a folder such as ``run[v1]``, whose name 0.19 reads as a glob pattern.

    Later versions escape the name themselves, and find nothing under one that is escaped already.
    """
    find = engine._get_all_ckpt_names
    engine._get_all_ckpt_names = lambda directory, tag: find(escape(str(directory)), tag) or find(directory, tag)
