"""The way of every process from a command's flags to its ``main``: see ``raft.onpolicy._loading.processes``."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import TypeVar

from raft.cli.commands import Command
from raft.core._identity import merging_with
from raft.core.errors import UserError

C = TypeVar("C")


def agreed_config(command: Command, read_config: Callable[[], C]) -> C:
    """Read and check a config. On several processes, all return one that does the same work, or all raise."""
    if not (command.joins and _has_other_processes()):
        return read_config()
    try:
        with merging_with({}, joins=True):
            config = read_config()
    except (UserError, OSError) as error:
        from raft.onpolicy._loading.processes import report_failure

        report_failure(error)
        raise
    from raft.onpolicy._loading.processes import check_processes

    check_processes(command.name, config)
    return config


def _has_other_processes() -> bool:
    """Ask without importing torch. A script may have started its process group without a launcher."""
    distributed = sys.modules.get("torch.distributed")
    if distributed and distributed.is_available() and distributed.is_initialized():
        return bool(distributed.get_world_size() > 1)
    return os.environ.get("WORLD_SIZE", "1") != "1"
