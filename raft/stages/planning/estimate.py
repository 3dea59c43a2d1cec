"""Estimate the memory and disk space of a run from a description of its models and its largest batches."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import torch

from raft.algorithms.loop.checkpoints import minutes_between_checkpoints
from raft.algorithms.loop.config import OnPolicyConfig
from raft.algorithms.loop.rounds import max_samples
from raft.core.config import TrainingConfig
from raft.core.errors import UserError
from raft.core.internals.of_deepspeed import full_shape
from raft.core.internals.of_transformers import attention_name
from raft.core.settings import is_choice
from raft.data.tokens.batching import Batch
from raft.engine.retention import checkpoint_size
from raft.engine.settings import deepspeed_config, most_micro_batches, sums_in_fp32
from raft.functional.engine_memory import BUCKET, EngineBytes, engine_bytes
from raft.models.sharding import largest_layer, num_streamed
from raft.stages.planning.machine import Machine
from raft.stages.planning.meta_device import LiveBytes, cached_in_plan, cached_on_disk, counting


@dataclass(frozen=True)
class Model:
    """A model of a run.

    Attributes:
        role: such as policy, critic, reference policy or reward model; unique in the run.
        module: on the meta device or loaded, also partitioned by ZeRO-3.
        training: settings of its engine; None: frozen.
        shares_base: whether its base weights are another model's, so that only trained parameters take memory.
        is_sharded: whether ZeRO-3 divides a frozen model over the processes.
        is_offloaded: whether a frozen model waits in host memory between uses. Ignored if it is sharded.
        loads_narrow: whether a reward model is loaded into bf16 one weight at a time. Ignored if it is sharded.
        num_micro_batches: micro-batches per step in one process. None follows the flags.
        is_streamed: whether an offloaded model moves to the GPU one layer at a time, because only metrics use it.
    """

    role: str
    module: Any
    training: TrainingConfig | None = None
    shares_base: bool = False
    is_sharded: bool = False
    is_offloaded: bool = False
    num_micro_batches: int | None = None
    loads_narrow: bool = False
    is_streamed: bool = False

    @property
    def num_trained(self) -> int:
        """Trained parameters."""
        return sum(numel(parameter) for parameter in self.module.parameters() if parameter.requires_grad)

    @property
    def num_parameters(self) -> int:
        """Parameters that take memory, frozen ones included; quantised ones count by their bytes."""
        parameters = self.module.parameters()
        cached_on_disk = (getattr(parameter, "stored_numel", None) or numel(parameter) for parameter in parameters)
        return self.num_trained if self.shares_base else sum(cached_on_disk)

    @property
    def loading_bytes(self) -> int:
        """An upper bound on the host memory for loading. It assumes fp32, unless ``meta_models`` recorded a size."""
        if self.shares_base:
            return 4 * self.num_trained
        sizes = [*map(numel, self.module.parameters())]
        if self.loads_narrow and not (self.is_sharded or self.zero_stage == 3):
            return min(2 * sum(sizes) + 12 * max(sizes), 4 * sum(sizes))  # three copies of one weight in fp32
        return getattr(self.module, "raft_loading_bytes", None) or 4 * sum(sizes)

    @property
    def width(self) -> int:
        """Bytes per parameter."""
        return int(next(self.module.parameters()).element_size())

    @property
    def zero(self) -> dict[str, Any]:
        """ZeRO settings of its engine.

        Raises:
            UserError: if ``--deepspeed`` cannot be read.
        """
        return deepspeed_config(self.training, bf16=False)["zero_optimization"] if self.training else {}

    @property
    def zero_stage(self) -> int:
        """The ZeRO stage of its engine, from 0 to 3."""
        return int(self.zero.get("stage", 0))

    def memory(self, machine: Machine) -> EngineBytes:
        """Bytes in one process; a frozen model has only its weights."""
        layer = self.width * largest_layer(self.module) if self.is_sharded or self.zero_stage == 3 else 0
        if not self.training:
            num_shards = machine.num_processes if self.is_sharded else 1
            weights = self.width * -(-self.num_parameters // num_shards)
            is_on_host = self.is_offloaded and machine.on_gpu and not self.is_sharded
            if is_on_host and self.is_streamed:
                weights = self.width * num_streamed(self.module)
            return EngineBytes(0, 0, layer=weights) if is_on_host else EngineBytes(weights, optimizer=0, layer=layer)
        engine = engine_bytes(
            self.num_parameters,
            self.num_trained,
            width=self.width,
            stage=self.zero_stage,
            num_processes=machine.num_processes,
            bucket=int(self.zero.get("reduce_bucket_size", BUCKET)),
            offloads=machine.on_gpu and (self.zero.get("offload_optimizer") or {}).get("device", "none") != "none",
            fp32_sums=sums_in_fp32(self.training, self.num_micro_batches),
        )
        # A rank keeps its own shard next to the gathered weights.
        return replace(engine, layer=layer, gathered=engine.gathered and engine.gathered + engine.weights)


def numel(parameter: torch.nn.Parameter) -> int:
    """Count the elements of a parameter, even if ZeRO-3 has partitioned it."""
    return full_shape(parameter).numel()


@dataclass(frozen=True)
class Pass:
    """The largest batch that a phase runs through a model.

    Attributes:
        phase: such as sampling, scoring or training.
        role: the role of the model.
        batch: collated as in the run.
        forward: (module, batch) -> anything; with ``trains``, the :class:`LossSums` of a loss function.
        trains: whether a backward pass and an optimizer step follow.
        gathers: whether ZeRO-3 gathers all weights for the phase, instead of one layer at a time.
        halved: returns the pass with half of its rows, if the run falls back to that after an OOM.
        advice: a hint for the user on how the phase can make better use of the devices.
    """

    phase: str
    role: str
    batch: Batch
    forward: Callable[[Any, Any], Any]
    trains: bool = False
    gathers: bool = False
    halved: Callable[[], Pass] | None = None
    advice: str | None = None


@dataclass(frozen=True)
class RunParts:
    """The models, passes and files of a run, from which its memory and disk space are estimated.

    Attributes:
        models: all models that are in memory together.
        passes: in the order of the run.
        disk: bytes that the run writes, by kind.
        unwritten: bytes of the state copy from which a background thread writes a checkpoint. 0 on GPUs, where the copy
            is in host memory.
        kept_copy: bytes of the weights that the sampler keeps between iterations.
        sketches: bytes of host memory for the reference's predictions, which the KL loss reads during training.
        measured: bytes of the logits from which the KL of one response is measured.
    """

    models: Sequence[Model]
    passes: Sequence[Pass]
    disk: Mapping[str, int]
    unwritten: int = 0
    kept_copy: int = 0
    sketches: int = 0
    measured: int = 0


TIGHT = 0.85
"""A run that needs more than this fraction of the memory may not fit, because estimates are off by up to 15%."""


@dataclass(frozen=True)
class ResourcePlan:
    """Bytes that a run needs.

    Attributes:
        held: the memory that one process holds throughout the run, by content.
        peaks: the peak memory of one process in each phase, including ``held``.
        disk: the disk space, by kind of file.
        host: the host memory of one process that has a GPU.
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
    """Estimate each phase's peak: the memory that all models hold, plus the phase's largest pass."""
    models = {model.role: model for model in parts.models}
    engines = {role: model.memory(machine) for role, model in models.items()}
    held = {"libraries": machine.libraries}
    for role, engine in engines.items():
        held |= {f"{role}: weights": engine.weights, f"{role}: optimizer state": engine.optimizer}
    held["checkpoint being written"] = parts.unwritten
    held["sampler's copy of the weights"] = parts.kept_copy
    held["the anchor's predictions"] = 0 if machine.on_gpu else parts.sketches
    counted_passes = []
    for model_pass in parts.passes:
        live = count_pass(model_pass, models[model_pass.role], on_gpu=machine.on_gpu)
        free = TIGHT * machine.free - sum(held.values()) - engines[model_pass.role].layer
        while machine.on_gpu and model_pass.halved and 0 < free < live.peak:  # on a CPU, an OOM kills the run instead
            model_pass = model_pass.halved()
            live = count_pass(model_pass, models[model_pass.role], on_gpu=True)
        counted_passes.append((model_pass, live))
    # Small blocks that the allocator keeps after one pass count in every phase.
    allocator_kept, peaks = max(live.kept for _, live in counted_passes), dict[str, int]()
    for model_pass, live in counted_passes:
        engine, needed = engines[model_pass.role], live.peak - live.kept + allocator_kept
        if model_pass.trains:
            needed = max(needed + engine.backward, allocator_kept + engine.step)
        else:
            needed += engine.gathered if model_pass.gathers else engine.layer
        peaks[model_pass.phase] = max(peaks.get(model_pass.phase, 0), sum(held.values()) + needed)
    return ResourcePlan(
        {name: size for name, size in held.items() if size}, peaks, parts.disk, host_bytes(parts, machine)
    )


def host_bytes(parts: RunParts, machine: Machine) -> dict[str, int]:
    """Bound the host memory of a process with a GPU: all that is offloaded, and a model while it loads."""
    loading = offloaded = 0
    for model in parts.models if machine.on_gpu else ():
        num_shards = machine.num_processes if model.is_sharded or model.zero_stage == 3 else 1
        loading = max(loading, offloaded + model.loading_bytes // num_shards)
        if model.is_offloaded and not model.is_sharded:
            offloaded += model.width * model.num_parameters
        if (model.zero.get("offload_optimizer") or {}).get("device") == "cpu":
            offloaded += 16 * model.num_trained // machine.num_processes  # weights, gradients, two moments
    sizes = {"loading, at most": loading, "offloaded": offloaded}
    if machine.on_gpu and parts.sketches:
        sizes["training with the anchor"] = offloaded + parts.sketches
    return {name: size for name, size in sizes.items() if size}


def count_pass(part: Pass, model: Model, *, on_gpu: bool = False) -> LiveBytes:
    """Run a pass on the meta device and count its tensors, gradients included."""
    if not (part.trains and model.training):
        return _count(part, model, num_passes=1, on_gpu=on_gpu)
    # With accumulation, count two passes, because the second one starts with the first one's gradients in memory.
    num_passes = min(2, most_micro_batches(model.training, model.num_micro_batches))
    size = (part.batch.input_ids.shape, part.batch.weight, getattr(part.batch, "tree", None))
    loss = getattr(part.forward, "__code__", part.forward)  # every plan makes its own closure of a loss
    key = (model.module, loss, size, num_passes, model.zero_stage >= 2, on_gpu)
    is_toolkit_code = isinstance(part.batch, Batch) and getattr(part.forward, "__module__", "").startswith("raft.")
    counter = _stored_count if is_toolkit_code else _count  # the cache cannot notice changes in other code
    return cached_in_plan(key, lambda: counter(part, model, num_passes=num_passes, on_gpu=on_gpu))


def _stored_count(part: Pass, model: Model, *, num_passes: int, on_gpu: bool) -> LiveBytes:
    """Count a training pass, or read the result from the disk cache. It does not depend on the free memory."""

    def sizes() -> list[int]:
        counted = _count(part, model, num_passes=num_passes, on_gpu=on_gpu)
        return [counted.peak, counted.kept]

    loss: Any = part.forward
    loss_settings = [cell.cell_contents for cell in getattr(loss, "__closure__", None) or ()]
    batch = (part.batch.input_ids.shape, len(part.batch.columns), part.batch.tree)
    device = (on_gpu, torch.cuda.is_available() and torch.cuda.get_device_capability())
    description = (getattr(loss, "__qualname__", loss), loss_settings, batch, num_passes, model.zero_stage >= 2, device)
    live = LiveBytes()
    live.peak, live.kept = cached_on_disk(repr((description, _structure(model.module))), sizes)
    return live


def _structure(module: Any) -> list[Any]:
    """Describe everything about a model that decides which tensors its passes create."""
    config = getattr(module, "classifier", module).config
    settings = config.to_dict() | {"_name_or_path": "", "attention": attention_name(config)}
    layers = [(type(layer), getattr(layer, "gradient_checkpointing", None)) for layer in module.modules()]
    weights = [(name, weight.shape, weight.dtype, weight.requires_grad) for name, weight in module.named_parameters()]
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


# ----------------------------------------------------------------------------------------------------------------------
# Suggest changes that save memory. Each change is planned first, so that the advice is true for this run.


# ----------------------------------------------------------------------------------------------------------------------
# Warn before loading a mixture of experts that quantisation skips the experts, which are most of its weights.


BYTES_PER_TOKEN = 10
"""Bytes in samples.jsonl for the text and ID of one response token; 9.7 in English."""
BYTES_PER_SAMPLE = 1500
"""Bytes in samples.jsonl for the prompt, scores and names of one sample."""
REPORT_BYTES = 5 << 20
"""Metrics, plots and the HTML report."""


def training_disk(config: Any, *modules: Any, with_extras: bool = False) -> dict[str, int]:
    """Files of ``raft sft``, ``raft reward`` or ``raft dpo``.

    Args:
        modules: the trained models, on the meta device or in their engines.
        with_extras: also count default checkpoints and ``best/``, which a run omits on a full disk.
    """
    stopping = getattr(config, "stopping", None)
    minutes = getattr(stopping, "save_every_minutes", None)
    has_checkpoints = config.data.save_steps or minutes or (with_extras and has_default_checkpoints(config))
    num_kept, num_exports = getattr(stopping, "save_total_limit", 1) if has_checkpoints else 0, 1
    if with_extras and may_keep_best(config):
        num_exports += 1 + num_kept  # a checkpoint keeps the best model of its time
    return _file_bytes(config, modules, num_checkpoints=num_kept, num_exports=num_exports)


def on_policy_disk(
    config: OnPolicyConfig, *modules: Any, num_held_out: int, num_rows: int, with_extras: bool = True
) -> dict[str, int]:
    """Files of an on-policy run, whose ``best/`` and ``final/`` hold the first of its trained models.

    Args:
        num_rows: responses trained on per iteration, which ``selected.jsonl`` repeats.
        with_extras: see :func:`training_disk`.
    """
    raft, eval_interval = config.raft, config.held_out.eval_every_n_iterations
    num_evaluations = 2 + (raft.num_raft_iteration // eval_interval if eval_interval else 0)
    num_samples = max_samples(config) + num_rows
    num_samples = raft.num_raft_iteration * num_samples + num_evaluations * num_held_out
    sample_bytes = BYTES_PER_SAMPLE + BYTES_PER_TOKEN * config.sampling.output_max_length
    exports = raft.num_raft_iteration // raft.export_every_n_iterations if raft.export_every_n_iterations else 0
    minutes = minutes_between_checkpoints(raft, sum(Model("", module).num_trained for module in modules))
    has_checkpoints = raft.save_every_n_iterations or raft.save_every_minutes or (with_extras and minutes is not None)
    num_kept = raft.save_total_limit if has_checkpoints else 0
    if with_extras and "best" not in config.run.skip:
        # Each checkpoint may keep an earlier best model.
        exports += 1 + num_kept if minutes else max(1, num_kept)
    return _file_bytes(config, modules, num_checkpoints=num_kept, num_exports=1 + exports) | {
        "samples": num_samples * sample_bytes
    }


def _file_bytes(config: Any, modules: Sequence[Any], *, num_checkpoints: int, num_exports: int) -> dict[str, int]:
    models = [Model("", module, config.training) for module in modules]
    checkpoint = sum(map(checkpoint_bytes, models))
    tokenizer_bytes = sum(path.stat().st_size for path in Path(config.model.model_name_or_path).glob("*token*"))
    num_exported = models[0].num_trained if config.lora.use_lora else models[0].num_parameters
    export_bytes = models[0].width * num_exported + tokenizer_bytes
    if models[0].width == 4 and not config.lora.use_lora and config.training.export_rounding != "none":
        export_bytes *= 2  # an fp32 export also keeps its unrounded weights in exact/
    return {
        "checkpoints": num_checkpoints * checkpoint,
        "models": num_exports * export_bytes,
        "reports": REPORT_BYTES,
        "temporary files": max(checkpoint if num_checkpoints else 0, export_bytes),  # a new file replaces an old one
    }


def checkpoint_bytes(model: Model) -> int:
    """Bytes of a model in a checkpoint, over all ranks."""
    return checkpoint_size(model.module, model.zero_stage)


# ----------------------------------------------------------------------------------------------------------------------
# The files that SFT, reward modelling and DPO write without being asked.


def has_default_checkpoints(config: Any) -> bool:
    """Whether the run writes default checkpoints: no flag sets an interval. Custom configs may lack ``stopping``."""
    minutes = getattr(getattr(config, "stopping", None), "save_every_minutes", None)
    return minutes is None and not config.data.save_steps and not is_choice(config, "save_steps")


def may_keep_best(config: Any) -> bool:
    """Whether the run may write ``best/``, which requires an evaluation during training."""
    if "best" in config.run.skip:
        return False
    if config.training.eval_steps or config.data.export_steps:
        return True
    return not is_choice(config, "eval_steps")
