"""Run the checks of a model around SFT, reward modelling and DPO, and remember those that did not take place."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import Any

from raft.core import distributed
from raft.core._extras import extra, failing_together
from raft.core.memory import device_memory, memory_in_use
from raft.engine.engine import Engine
from raft.functional.engine_memory import gathers_whole
from raft.internals.of_deepspeed import full_shape
from raft.rollout.decoding.capacity import Room

TOO_LARGE = "the whole model does not fit on one device"


def fits_whole(engine: Engine) -> bool:
    """Whether every rank has all weights, or room for them by the sampler's rule. All ranks ask together."""
    if engine.zero_stage < 3:
        return True
    device = distributed.device()
    size = sum(full_shape(weight).numel() * weight.element_size() for weight in engine.module.parameters())
    held = Room.measured().held if device.type == "cuda" else memory_in_use(device)
    return all(distributed.all_gather(gathers_whole(held, size, device_memory(device, distributed.world_size()))))


@dataclass
class Checks:
    """The checks of one run. Rank 0 computes them, and the other ranks only contribute their weights.

    Attributes:
        skip: the values of ``--skip``.
        has_time: tells whether ``--max_minutes`` leaves time for them.
        seconds: that they have taken so far.
        is_whole: whether the current check has all weights. Otherwise each of its passes gathers them again.
        omitted: the reason, by the name of a check.
    """

    engine: Engine
    skip: Collection[str]
    has_time: Callable[[], bool] = lambda: True
    seconds: float = 0.0
    is_whole: bool = True
    omitted: dict[str, str] = field(default_factory=dict)

    @property
    def are_on(self) -> bool:
        """Whether the user allows them."""
        return "checks" not in self.skip

    def run(self, name: str, check: Callable[[Any], object], *, needs_whole: bool = False) -> None:
        """Pass the model, as it would be exported, to a check that has not failed before; on all ranks together."""
        if name in self.omitted:
            return
        if obstacle := self._obstacle(needs_whole):
            self.omitted[name] = obstacle
            return
        engine, start = self.engine, time.monotonic()
        with (
            extra(name, is_joint=True) as attempt,
            engine.as_exported() if engine.num_steps else nullcontext(),
            engine.generating(by_layer=not self.is_whole) as model,
            failing_together(),
        ):
            if distributed.is_main():
                check(model)
        self.seconds += time.monotonic() - start
        if attempt.cause:
            self.omitted[name] = f"it failed with {attempt.cause}"

    def _obstacle(self, needs_whole: bool) -> str:
        if not self.are_on:
            return "--skip checks"
        if not self.has_time():
            return "--max_minutes left no time"
        self.is_whole = self.is_whole and fits_whole(self.engine)
        return TOO_LARGE if needs_whole and not self.is_whole else ""
