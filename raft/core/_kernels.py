"""Keep transformers from downloading kernels from the hub and running them, as it does by default from 5.25 on."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager

VARIABLE = "USE_HUB_KERNELS"


def wants_hub_kernels() -> bool:
    """Whether the user has asked for them, with one of the values that transformers reads as true."""
    return os.environ.get(VARIABLE, "").lower() in ("1", "on", "true", "y", "yes")


@contextmanager
def hub_kernels_off() -> Iterator[None]:
    """Set the variable in this block, unless the user has set it.

    It must not outlast the block: a model that a notebook has loaded before would then fail in ``train()``.
    """
    if VARIABLE in os.environ:
        yield
        return
    os.environ[VARIABLE] = "0"
    try:
        yield
    finally:
        os.environ.pop(VARIABLE, None)
