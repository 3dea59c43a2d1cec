"""Estimate the memory and the disk space of a run, before any weights are loaded.

A run goes through *phases*, such as sampling, scoring and training. The peak memory of a phase is the sum of:

- the weights and the optimizer state of all models, which follow from formulas for each ZeRO stage, and
- the activations of the phase's largest batch, which are counted by running that batch on torch's meta device.

``raft.stages.planning.plans`` describes a run as :class:`RunParts`, and :func:`estimate` turns that description into a
:class:`ResourcePlan`. The functions from :func:`training_disk` on estimate the files that a run writes.
"""

import math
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

TIGHT = 0.85
"""A run that needs more than this fraction of the memory may not fit, because estimates are off by up to 15%."""
BYTES_PER_TOKEN = 10  # in samples.jsonl, for the text and the ID of one response token; 9.7 in English
BYTES_PER_SAMPLE = 1500  # in samples.jsonl, for the prompt, the scores and the field names of one sample
REPORT_BYTES = 5 << 20  # metrics, plots and the HTML report
FP32_BYTES = 4


@dataclass(frozen=True)
class Model:
    """A model of a run, and how the run stores it.

    Attributes:
        role: such as policy, critic, reference policy or reward model; unique in the run.
        module: the torch module. It can be on the meta device, loaded, or sharded by ZeRO-3.
        training: the training flags, or None for a frozen model.
        shares_base: whether its base weights are another model's, so that only trained parameters take memory.
        is_sharded: whether ZeRO-3 divides a frozen model over the processes.
        is_offloaded: whether a frozen model waits in host memory between uses. Ignored if it is sharded.
        loads_in_bf16: whether a reward model is loaded into bf16 one weight at a time. Ignored if it is sharded.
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
    loads_in_bf16: bool = False
    is_streamed: bool = False

    @property
    def num_trained(self) -> int:
        """The number of trained parameters."""
        return sum(numel(parameter) for parameter in self.module.parameters() if parameter.requires_grad)

    @property
    def num_parameters(self) -> int:
        """The number of parameters that take memory. A quantised parameter counts as a fraction of one."""
        if self.shares_base:
            return self.num_trained
        return sum(getattr(weight, "stored_numel", None) or numel(weight) for weight in self.module.parameters())

    @property
    def loading_bytes(self) -> int:
        """An upper bound on the host memory for loading. It assumes fp32, unless a better bound is known."""
        if self.shares_base:
            return FP32_BYTES * self.num_trained
        sizes = [*map(numel, self.module.parameters())]
        in_fp32 = FP32_BYTES * sum(sizes)
        if self.loads_in_bf16 and not self.has_shards:
            conversion_bytes = 3 * FP32_BYTES * max(sizes)  # three copies of the largest weight
            return min(torch.bfloat16.itemsize * sum(sizes) + conversion_bytes, in_fp32)
        # ``meta_device.language_model`` sets this attribute.
        return getattr(self.module, "raft_loading_bytes", None) or in_fp32

    @property
    def bytes_per_weight(self) -> int:
        """2 in bf16, and 4 in fp32."""
        return int(next(self.module.parameters()).element_size())

    @property
    def zero(self) -> dict[str, Any]:
        """The section ``zero_optimization`` of the model's DeepSpeed config; empty for a frozen model."""
        return deepspeed_config(self.training, bf16=False)["zero_optimization"] if self.training else {}

    @property
    def zero_stage(self) -> int:
        """The ZeRO stage of its engine, from 0 to 3."""
        return int(self.zero.get("stage", 0))

    @property
    def has_shards(self) -> bool:
        """Whether ZeRO-3 divides the weights over the processes, be they frozen or trained."""
        return self.is_sharded or self.zero_stage == 3

    @property
    def optimizer_offload(self) -> str:
        """The place to which DeepSpeed offloads the optimizer state: cpu, nvme or none."""
        return str((self.zero.get("offload_optimizer") or {}).get("device", "none"))

    def memory(self, machine: Machine) -> EngineBytes:
        """Compute the bytes of weights, gradients and optimizer state on the device of one process."""
        layer_bytes = self.bytes_per_weight * largest_layer(self.module) if self.has_shards else 0
        if not self.training:
            return self._frozen_memory(machine, layer_bytes)
        sizes = engine_bytes(
            self.num_parameters,
            self.num_trained,
            width=self.bytes_per_weight,
            stage=self.zero_stage,
            num_processes=machine.num_processes,
            bucket=int(self.zero.get("reduce_bucket_size", BUCKET)),
            offloads=machine.on_gpu and self.optimizer_offload != "none",
            fp32_sums=sums_in_fp32(self.training, self.num_micro_batches),
        )
        if sizes.gathered:  # a rank keeps its own shard next to the gathered weights
            sizes = replace(sizes, gathered=sizes.gathered + sizes.weights)
        return replace(sizes, layer=layer_bytes)

    def _frozen_memory(self, machine: Machine, layer_bytes: int) -> EngineBytes:
        """Count a frozen model's weights. ``layer_bytes`` is the size of the largest layer that ZeRO-3 gathers."""
        if self.is_offloaded and machine.on_gpu and not self.is_sharded:
            # No weights stay on the GPU, hence the 0. ``layer`` has those that are there while the model is in use.
            num_moved = num_streamed(self.module) if self.is_streamed else self.num_parameters
            return EngineBytes(0, optimizer=0, layer=self.bytes_per_weight * num_moved)
        num_shards = machine.num_processes if self.is_sharded else 1
        weight_bytes = self.bytes_per_weight * math.ceil(self.num_parameters / num_shards)
        return EngineBytes(weight_bytes, optimizer=0, layer=layer_bytes)


def numel(parameter: torch.nn.Parameter) -> int:
    """Count the elements of a parameter, even if ZeRO-3 has partitioned it."""
    return full_shape(parameter).numel()


@dataclass(frozen=True)
class Pass:
    """A forward pass, or a forward and backward pass, over the largest batch of a phase.

    Attributes:
        phase: such as sampling, scoring or training.
        role: the ``role`` of the model that reads the batch.
        batch: collated as in the run.
        forward: takes the module and the batch. With ``trains``, it must return the ``LossSums`` of a loss function.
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
        checkpoint_copy: bytes of the copy from which a background thread writes a checkpoint. 0 on GPUs, where that
            copy is in host memory.
        sampler_copy: bytes of the copy of the weights that the sampler keeps between iterations.
        anchor_predictions: bytes of host memory for the reference policy's next-token predictions. RAFT's *anchor*, a
            KL loss towards the reference policy, reads them during training.
        kl_logits: bytes of the logits from which the KL of one response is measured.
    """

    models: Sequence[Model]
    passes: Sequence[Pass]
    disk: Mapping[str, int]
    checkpoint_copy: int = 0
    sampler_copy: int = 0
    anchor_predictions: int = 0
    kl_logits: int = 0


@dataclass(frozen=True)
class ResourcePlan:
    """The bytes of memory and disk space that a run needs.

    Attributes:
        held: the memory that one process holds throughout the run, by content.
        peaks: the peak memory of one process in each phase, including ``held``.
        disk: the disk space, by kind of file.
        host: the host memory of one process that has a GPU, by situation, such as "offloaded".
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
        """Compare the peak with the free memory: "fits", "tight" or "does not fit"."""
        return _verdict(self.peak, machine.free)

    @property
    def host_peak(self) -> int:
        """Host memory of one process with a GPU, at the peak of the run."""
        return max(self.host.values(), default=0)

    def host_verdict(self, machine: Machine) -> str | None:
        """Like :meth:`verdict`, for the host memory of a process with a GPU; None if the free amount is unknown."""
        return _verdict(self.host_peak, machine.host_memory) if machine.host_memory else None


def _verdict(needed: int, free: int) -> str:
    if needed > free:
        return "does not fit"
    return "tight" if needed > TIGHT * free else "fits"


def estimate(parts: RunParts, machine: Machine) -> ResourcePlan:
    """Estimate each phase's peak: the memory that all models hold, plus the phase's largest pass."""
    # Sum the memory that the run holds throughout.
    models = {model.role: model for model in parts.models}
    model_bytes = {role: model.memory(machine) for role, model in models.items()}
    held = {"libraries": machine.libraries}
    for role, sizes in model_bytes.items():
        held |= {f"{role}: weights": sizes.weights, f"{role}: optimizer state": sizes.optimizer}
    held["checkpoint being written"] = parts.checkpoint_copy
    held["sampler's copy of the weights"] = parts.sampler_copy
    held["the anchor's predictions"] = 0 if machine.on_gpu else parts.anchor_predictions
    total_held = sum(held.values())

    # Count the tensors of each pass.
    counted_passes = []
    for model_pass in parts.passes:
        free = TIGHT * machine.free - total_held - model_bytes[model_pass.role].layer
        counted_passes.append(_count_halving_on_oom(model_pass, models[model_pass.role], machine, free))

    # Add up each phase. A CPU's allocator keeps freed small blocks, so the most that any pass needs counts in every
    # phase, and ``needed`` has only the pass's other memory. On a GPU, ``small_blocks`` is 0.
    small_blocks = max(live.small_blocks for _, live in counted_passes)
    peaks: dict[str, int] = {}
    for model_pass, live in counted_passes:
        sizes, needed = model_bytes[model_pass.role], live.peak - live.small_blocks
        if model_pass.trains:  # the peak is in the backward pass or in the optimizer step
            needed = max(needed + sizes.backward, sizes.step)
        else:  # add the weights that are on the device only during the pass
            needed += sizes.gathered if model_pass.gathers else sizes.layer
        peaks[model_pass.phase] = max(peaks.get(model_pass.phase, 0), total_held + small_blocks + needed)
    host = _host_bytes(parts, machine) if machine.on_gpu else {}
    return ResourcePlan(_without_zeros(held), peaks, parts.disk, _without_zeros(host))


def _count_halving_on_oom(model_pass: Pass, model: Model, machine: Machine, free: float) -> tuple[Pass, LiveBytes]:
    """Count a pass. While it needs more than ``free`` bytes, halve its batch as the run would after an OOM."""
    live = count_pass(model_pass, model, on_gpu=machine.on_gpu)
    if not machine.on_gpu:  # on a CPU, an OOM kills the run instead
        return model_pass, live
    if free <= 0:  # no batch would fit
        return model_pass, live
    while live.peak > free and model_pass.halved:
        model_pass = model_pass.halved()
        live = count_pass(model_pass, model, on_gpu=True)
    return model_pass, live


def _without_zeros(sizes: Mapping[str, int]) -> dict[str, int]:
    return {name: size for name, size in sizes.items() if size}


def _host_bytes(parts: RunParts, machine: Machine) -> dict[str, int]:
    """Bound the host memory of a process with a GPU. Each model loads while the earlier ones are already offloaded."""
    loading = offloaded = 0  # the peak while a model loads, and the bytes that stay on the host afterwards
    for model in parts.models:
        num_shards = machine.num_processes if model.has_shards else 1
        loading = max(loading, offloaded + model.loading_bytes // num_shards)
        if model.is_offloaded and not model.is_sharded:
            offloaded += model.bytes_per_weight * model.num_parameters
        if model.optimizer_offload == "cpu":  # four values per parameter: weight, gradient and Adam's two moments
            offloaded += 4 * FP32_BYTES * model.num_trained // machine.num_processes
    sizes = {"loading, at most": loading, "offloaded": offloaded}
    if parts.anchor_predictions:
        sizes["training with the anchor"] = offloaded + parts.anchor_predictions
    return sizes


def count_pass(model_pass: Pass, model: Model, *, on_gpu: bool = False) -> LiveBytes:
    """Run a pass on the meta device and count its tensors, gradients included. Training passes are slow, and cached."""
    if not (model_pass.trains and model.training):
        return _count(model_pass, model, num_passes=1, on_gpu=on_gpu)
    # With accumulation, count two passes, because the second one starts with the first one's gradients in memory.
    num_passes = min(2, most_micro_batches(model.training, model.num_micro_batches))
    batch, forward = model_pass.batch, model_pass.forward
    batch_shape = (batch.input_ids.shape, batch.weight, getattr(batch, "tree", None))
    loss_code = getattr(forward, "__code__", forward)  # every plan makes a new closure of the same loss
    key = (model.module, loss_code, batch_shape, num_passes, model.zero_stage >= 2, on_gpu)
    # The cache on disk notices changes only in this package's code.
    is_toolkit_code = isinstance(batch, Batch) and getattr(forward, "__module__", "").startswith("raft.")
    count = _count_with_disk_cache if is_toolkit_code else _count
    return cached_in_plan(key, lambda: count(model_pass, model, num_passes=num_passes, on_gpu=on_gpu))


def _count_with_disk_cache(model_pass: Pass, model: Model, *, num_passes: int, on_gpu: bool) -> LiveBytes:
    """Count a training pass, or read the result that an earlier command has cached for an equal pass."""

    def sizes() -> list[int]:
        counted = _count(model_pass, model, num_passes=num_passes, on_gpu=on_gpu)
        return [counted.peak, counted.small_blocks]

    loss: Any = model_pass.forward
    # The key of the cache has all that decides the result. A loss keeps its settings in the variables of its closure.
    loss_settings = [cell.cell_contents for cell in getattr(loss, "__closure__", None) or ()]
    batch = (model_pass.batch.input_ids.shape, len(model_pass.batch.columns), model_pass.batch.tree)
    device = (on_gpu, torch.cuda.is_available() and torch.cuda.get_device_capability())
    description = (getattr(loss, "__qualname__", loss), loss_settings, batch, num_passes, model.zero_stage >= 2, device)
    live = LiveBytes()
    live.peak, live.small_blocks = cached_on_disk(repr((description, _structure(model.module))), sizes)
    return live


def _structure(module: Any) -> list[Any]:
    """Describe everything about a model that decides which tensors its passes create."""
    config = getattr(module, "classifier", module).config
    settings = config.to_dict() | {"_name_or_path": "", "attention": attention_name(config)}
    layers = [(type(layer), getattr(layer, "gradient_checkpointing", None)) for layer in module.modules()]
    weights = [(name, weight.shape, weight.dtype, weight.requires_grad) for name, weight in module.named_parameters()]
    return [settings, layers, weights]


def _count(model_pass: Pass, model: Model, *, num_passes: int, on_gpu: bool) -> LiveBytes:
    """Run a pass ``num_passes`` times on the meta device, and count the bytes of its tensors."""
    module = model.module.train(model_pass.trains)
    batch = model_pass.batch.to(torch.device("meta"))
    module.to("meta")  # some models create a few parameters on the CPU in any case
    module.zero_grad()
    with ExitStack() as hooks, counting(on_gpu=on_gpu) as live, torch.set_grad_enabled(model_pass.trains):
        if model.zero_stage >= 2:  # ZeRO-2 and ZeRO-3 reduce and free each gradient during the backward pass
            for parameter in module.parameters():
                if parameter.requires_grad:
                    hooks.enter_context(parameter.register_post_accumulate_grad_hook(_free_gradient))
        for _ in range(num_passes):
            try:
                output = model_pass.forward(module, batch)
            except NotImplementedError as error:
                raise UserError(
                    f"the {model.role} cannot be planned: the sizes of its tensors depend on its weights, as when it "
                    "routes tokens to experts in Python. It can still be trained."
                ) from error
            if model_pass.trains:
                output.loss.backward()
    return live


def _free_gradient(parameter: torch.Tensor) -> None:
    parameter.grad = None


def training_disk(config: Any, *modules: Any, with_extras: bool = False) -> dict[str, int]:
    """Estimate the bytes of each kind of file that ``raft sft``, ``raft reward`` or ``raft dpo`` writes.

    Args:
        modules: the trained models, on the meta device or in their engines.
        with_extras: also count default checkpoints and ``best/``, which a run omits on a full disk.
    """
    asks_for_checkpoints = config.data.save_steps or config.stopping.save_every_minutes
    has_checkpoints = asks_for_checkpoints or (with_extras and has_default_checkpoints(config))
    num_checkpoints = config.stopping.save_total_limit if has_checkpoints else 0
    num_exports = 1  # final/
    if with_extras and may_keep_best(config):
        num_exports += 1 + num_checkpoints  # each checkpoint keeps the model that was the best when it was written
    return _file_bytes(config, modules, num_checkpoints=num_checkpoints, num_exports=num_exports)


def on_policy_disk(
    config: OnPolicyConfig, *modules: Any, num_held_out: int, num_rows: int, with_extras: bool = True
) -> dict[str, int]:
    """Estimate the bytes of each kind of file that ``raft align`` or ``raft ppo`` writes.

    Args:
        modules: the trained models, the policy first.
        num_rows: responses trained on per iteration, which ``selected.jsonl`` repeats.
        with_extras: see :func:`training_disk`.
    """
    raft = config.raft

    def times_in_run(every_n_iterations: int) -> int:
        return raft.num_raft_iteration // every_n_iterations if every_n_iterations else 0

    num_evaluations = 2 + times_in_run(config.held_out.eval_every_n_iterations)  # 2: at the start and at the end
    num_samples = raft.num_raft_iteration * (max_samples(config) + num_rows) + num_evaluations * num_held_out
    bytes_per_sample = BYTES_PER_SAMPLE + BYTES_PER_TOKEN * config.sampling.output_max_length

    num_trained = sum(Model(role="", module=module).num_trained for module in modules)
    minutes = minutes_between_checkpoints(raft, num_trained)  # None: no checkpoints by time
    has_checkpoints = raft.save_every_n_iterations or raft.save_every_minutes or (with_extras and minutes is not None)
    num_checkpoints = raft.save_total_limit if has_checkpoints else 0
    num_exports = 1 + times_in_run(raft.export_every_n_iterations)  # final/ and exports/
    if with_extras and "best" not in config.run.skip:
        # Each checkpoint may keep an earlier best model. Checkpoints by time may lag behind, so best/ then counts too.
        num_exports += 1 + num_checkpoints if minutes else max(1, num_checkpoints)
    sizes = _file_bytes(config, modules, num_checkpoints=num_checkpoints, num_exports=num_exports)
    return sizes | {"samples": num_samples * bytes_per_sample}


def _file_bytes(config: Any, modules: Sequence[Any], *, num_checkpoints: int, num_exports: int) -> dict[str, int]:
    """Estimate the bytes by kind of file. A checkpoint has all ``modules``, and an export only the first."""
    models = [Model(role="", module=module, training=config.training) for module in modules]
    exported = models[0]
    checkpoint = sum(map(checkpoint_bytes, models))
    tokenizer_bytes = sum(path.stat().st_size for path in Path(config.model.model_name_or_path).glob("*token*"))
    num_exported = exported.num_trained if config.lora.use_lora else exported.num_parameters
    export_bytes = exported.bytes_per_weight * num_exported + tokenizer_bytes
    is_full_fp32 = exported.bytes_per_weight == FP32_BYTES and not config.lora.use_lora
    if is_full_fp32 and config.training.export_rounding != "none":
        export_bytes *= 2  # an fp32 export also keeps its unrounded weights in exact/
    return {
        "checkpoints": num_checkpoints * checkpoint,
        "models": num_exports * export_bytes,
        "reports": REPORT_BYTES,
        # A new checkpoint or export is complete before the old one is deleted.
        "temporary files": max(checkpoint if num_checkpoints else 0, export_bytes),
    }


def checkpoint_bytes(model: Model) -> int:
    """Count the bytes of a model in a checkpoint, over all ranks."""
    return checkpoint_size(model.module, model.zero_stage)


def has_default_checkpoints(config: Any) -> bool:
    """Whether a run of SFT, reward modelling or DPO chooses when to write checkpoints, because no flag says so."""
    has_interval = config.stopping.save_every_minutes is not None or config.data.save_steps
    return not has_interval and not is_choice(config, "save_steps")


def may_keep_best(config: Any) -> bool:
    """Whether a run of SFT, reward modelling or DPO may write ``best/``, which needs an evaluation during training."""
    if "best" in config.run.skip:
        return False
    if config.training.eval_steps or config.data.export_steps:
        return True
    return not is_choice(config, "eval_steps")  # unless the user chose 0, the run decides when to evaluate
