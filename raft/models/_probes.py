"""Test a fast path on the model of a run, against a plain forward pass."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch

from raft.core.errors import reason_of
from raft.core.memory import is_out_of_memory
from raft.core.terminal import warn_once


class NoKernel(RuntimeError):
    """The device has no kernel for a fast path. The kernel's own test has warned if it should have one."""


def ordinary(model: Any, rows: Sequence[Sequence[int]]) -> list[list[int]]:
    """Shift small numbers to the IDs of frequent pieces of words.

    A vocabulary starts with control tokens and bytes, which a model has hardly been trained on. On those of
    SmolLM2-135M, two correct kernels differ by 18% in bf16, and on ordinary tokens by 1%.
    """
    start = (getattr(model.config.get_text_config(), "vocab_size", None) or 0) // 32
    return [[start + token for token in row] for row in rows]


def difference(actual: torch.Tensor, expected: torch.Tensor) -> str:
    """Say how two model outputs differ, or nothing if they are equal up to the rounding of their dtype."""
    tolerance = 1e-3 if actual.dtype == torch.float32 else 5e-2
    error, size = (actual - expected).float().norm(), expected.float().norm()
    if error <= tolerance * size:
        return ""
    return f"its output differs from a plain pass by {float(error / size):.1%}, limit {tolerance:.1%}"


def passes(model: Any, path: str, test: Callable[[], str]) -> bool:
    """Run a test that returns its fault, and warn that the run loses this path if there is one."""
    try:
        fault = test()
    except NoKernel:
        return False
    except (RuntimeError, TypeError, ValueError, IndexError, StopIteration, AttributeError) as error:
        if is_out_of_memory(error):
            raise
        fault = reason_of(error)  # the model takes no position_ids, or has another mask or cache
    if fault:
        name = model.config.name_or_path or type(model).__name__
        warn_once(f"{name} failed the test of {path}, so it runs more slowly ({fault})")
    return not fault
