"""Learn how the ranks of torchrun have ended. After a signal, it does not tell."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from subprocess import Popen
from typing import Any
from unittest.mock import patch

from torch.distributed.elastic.multiprocessing.subprocess_handler import SubprocessHandler


@contextmanager
def watching_ranks() -> Iterator[dict[int, Popen[Any]]]:
    """Collect the latest process of each local rank that torchrun starts within this context."""
    ranks: dict[int, Popen[Any]] = {}
    start = SubprocessHandler.__init__

    def start_and_record(handler: Any, *arguments: Any, **keywords: Any) -> None:
        start(handler, *arguments, **keywords)
        ranks[handler.local_rank_id] = handler.proc

    with patch.object(SubprocessHandler, "__init__", start_and_record):
        yield ranks
