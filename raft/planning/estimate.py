"""Estimate the memory of a run from its parts, and compare it with the machine's."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any

import torch

from raft.core.errors import UserError
from raft.data.tokens.batching import Batch
from raft.engine.settings import most_micro_batches
from raft.internals.of_transformers import attention_name
from raft.planning.live import LiveBytes, counting
from raft.planning.machine import Machine
from raft.planning.memo import remembered, stored
from raft.planning.parts import Model, Pass, RunParts

TIGHT = 0.85
"""Fraction of the memory above which a run may not fit: estimates are off by up to 15%."""


@dataclass(frozen=True)
class ResourcePlan:
    """Bytes that a run needs.

    Attributes:
        held: memory of one process throughout the run, by content.
        peaks: memory of one process at the peak of each phase, with what is held.
        disk: by kind of file.
        host: memory of one process besides its GPU.
    """

    held: Mapping[str, int]
    peaks: Mapping[str, int]
    disk: Mapping[str, int]
    host: Mapping[str, int] = field(default_factory=dict)

    @property
    def peak(self) -> int:
        """Memory of one process at the peak of the run."""
        return max(self.peaks.values())

    def verdict(self, machine: Machine) -> str:
        """Whether a process has enough memory."""
        return _verdict(self.peak, machine.free)

    @property
    def host_peak(self) -> int:
        """Host memory of one process with a GPU, at the peak of the run."""
        return max(self.host.values(), default=0)

    def host_verdict(self, machine: Machine) -> str | None:
        """Whether a process with a GPU has enough host memory; None if that is unknown."""
        return _verdict(self.host_peak, machine.host_memory) if machine.host_memory else None


def _verdict(needed: int, free: int) -> str:
    if needed > free:
        return "does not fit"
    return "tight" if needed > TIGHT * free else "fits"


def estimate(parts: RunParts, machine: Machine) -> ResourcePlan:
    """Add what each phase needs to what all models hold."""
    models = {model.role: model for model in parts.models}
    engines = {role: model.memory(machine) for role, model in models.items()}
    held = {"libraries": machine.libraries}
    for role, engine in engines.items():
        held |= {f"{role}: weights": engine.weights, f"{role}: optimizer state": engine.optimizer}
    held["checkpoint being written"] = parts.unwritten
    held["sampler's copy of the weights"] = parts.kept_copy
    held["the anchor's predictions"] = 0 if machine.on_gpu else parts.sketches
    counted = []
    for part in parts.passes:
        live = count(part, models[part.role], on_gpu=machine.on_gpu)
        free = TIGHT * machine.free - sum(held.values()) - engines[part.role].layer
        while machine.on_gpu and part.halved and 0 < free < live.peak:  # a CPU would be killed instead
            part = part.halved()
            live = count(part, models[part.role], on_gpu=True)
        counted.append((part, live))
    kept, peaks = max(live.kept for _, live in counted), dict[str, int]()
    for part, live in counted:
        engine, needed = engines[part.role], live.peak - live.kept + kept
        if part.trains:
            needed = max(needed + engine.backward, kept + engine.step)
        else:
            needed += engine.gathered if part.gathers else engine.layer
        peaks[part.phase] = max(peaks.get(part.phase, 0), sum(held.values()) + needed)
    return ResourcePlan(
        {name: size for name, size in held.items() if size}, peaks, parts.disk, host_bytes(parts, machine)
    )


def host_bytes(parts: RunParts, machine: Machine) -> dict[str, int]:
    """Bound the host memory of a process with a GPU: all that is offloaded, and a model while it loads."""
    loading = offloaded = 0
    for model in parts.models if machine.on_gpu else ():
        num_shares = machine.num_processes if model.is_sharded or model.zero_stage == 3 else 1
        loading = max(loading, offloaded + model.loading_bytes // num_shares)
        if model.is_offloaded and not model.is_sharded:
            offloaded += model.width * model.num_parameters
        if (model.zero.get("offload_optimizer") or {}).get("device") == "cpu":
            offloaded += 16 * model.num_trained // machine.num_processes  # weights, gradients, two moments
    sizes = {"loading, at most": loading, "offloaded": offloaded}
    if machine.on_gpu and parts.sketches:
        sizes["training with the anchor"] = offloaded + parts.sketches
    return {name: size for name, size in sizes.items() if size}


def count(part: Pass, model: Model, *, on_gpu: bool = False) -> LiveBytes:
    """Run a pass on the meta device and count its tensors, gradients included."""
    if not (part.trains and model.training):
        return _count(part, model, num_passes=1, on_gpu=on_gpu)
    # The second pass has the gradients of the first.
    num_passes = min(2, most_micro_batches(model.training, model.num_micro_batches))
    size = (part.batch.input_ids.shape, part.batch.weight, getattr(part.batch, "tree", None))
    loss = getattr(part.forward, "__code__", part.forward)  # every plan makes its own closure of a loss
    key = (model.module, loss, size, num_passes, model.zero_stage >= 2, on_gpu)
    is_own = isinstance(part.batch, Batch) and getattr(part.forward, "__module__", "").startswith("raft.")
    counter = _stored_count if is_own else _count  # the cache cannot notice changes in other code
    return remembered(key, lambda: counter(part, model, num_passes=num_passes, on_gpu=on_gpu))


def _stored_count(part: Pass, model: Model, *, num_passes: int, on_gpu: bool) -> LiveBytes:
    """Count a training pass, unless an earlier command has counted the same one. The free memory does not matter."""

    def sizes() -> list[int]:
        counted = _count(part, model, num_passes=num_passes, on_gpu=on_gpu)
        return [counted.peak, counted.kept]

    loss: Any = part.forward
    loss_settings = [cell.cell_contents for cell in getattr(loss, "__closure__", None) or ()]
    batch = (part.batch.input_ids.shape, len(part.batch.columns), part.batch.tree)
    device = (on_gpu, torch.cuda.is_available() and torch.cuda.get_device_capability())
    described = (getattr(loss, "__qualname__", loss), loss_settings, batch, num_passes, model.zero_stage >= 2, device)
    live = LiveBytes()
    live.peak, live.kept = stored(repr((described, _structure(model.module))), sizes)
    return live


def _structure(module: Any) -> list[Any]:
    """Describe everything about a model that decides which tensors its passes create."""
    config = getattr(module, "classifier", module).config
    settings = config.to_dict() | {"_name_or_path": "", "attention": attention_name(config)}
    layers = [(type(one), getattr(one, "gradient_checkpointing", None)) for one in module.modules()]
    weights = [(name, one.shape, one.dtype, one.requires_grad) for name, one in module.named_parameters()]
    return [settings, layers, weights]


def _count(part: Pass, model: Model, *, num_passes: int, on_gpu: bool) -> LiveBytes:
    module, batch = model.module.train(part.trains), part.batch.to(torch.device("meta"))
    module.to("meta")  # some models create a few parameters on the CPU in any case
    module.zero_grad()
    with ExitStack() as hooks, counting(on_gpu=on_gpu) as live, torch.set_grad_enabled(part.trains):
        if model.zero_stage >= 2:  # reduces and frees each gradient during the backward pass
            for parameter in module.parameters():
                if parameter.requires_grad:
                    hooks.enter_context(parameter.register_post_accumulate_grad_hook(_free_gradient))
        for _ in range(num_passes):
            try:
                output = part.forward(module, batch)
            except NotImplementedError as error:
                raise UserError(
                    f"the {model.role} cannot be planned: the sizes of its tensors depend on its weights, as when it "
                    "routes tokens to experts in Python. It can still be trained."
                ) from error
            if part.trains:
                output.loss.backward()
    return live


def _free_gradient(parameter: torch.Tensor) -> None:
    parameter.grad = None
