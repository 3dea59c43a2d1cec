"""The engine that trains one model with DeepSpeed. It is built once, and used for the entire run.

The contract:

* The caller passes ``total_steps``, so that one learning-rate schedule spans all iterations.
* ``train_step`` is one optimizer step. A loss function returns a *sum*, which the engine divides by the *weight* of the
  step: the number of response tokens, or of pairs, in all micro-batches on all ranks. Gradient accumulation, the ZeRO
  stage and the number of ranks therefore do not change the result.
* ``generating`` yields a plain module for sampling and scoring at any ZeRO stage, and restores all state afterwards.

Most methods communicate between the ranks, so all ranks must call them together.
"""

import math
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any, TypedDict

import torch
from torch import nn

from raft.core import distributed
from raft.core.config import TrainingConfig
from raft.core.internals.deepspeed_checkpoints import allow_any_folder_name
from raft.core.internals.of_deepspeed import (
    abandon_backward,
    clear_offloaded_sums,
    enable_overflow_check,
    force_overflow,
    full_shape,
    ignore_warnings,
    import_deepspeed,
    reduce_in_small_buckets,
    reduced_norm,
    reset_adam_step,
    set_master_weights,
    step_all_weights_together,
    without_timer_hooks,
    without_zero3_hooks,
)
from raft.core.internals.of_peft import add_adapters_before_rounding, fuse_adapters
from raft.core.internals.of_torch import avoid_cudnn_attention
from raft.core.memory import is_out_of_memory
from raft.engine import precision
from raft.engine.settings import deepspeed_config, make_optimizer, make_scheduler, sums_in_fp32
from raft.engine.sums import (
    Accumulated,
    BatchOutOfMemory,
    LossFn,
    NonfiniteStep,
    Sums,
    Totals,
    WeightedBatch,
    total_weight,
    with_router_loss,
)
from raft.functional.engine_memory import BUCKET
from raft.models.loading import cast, fingerprint
from raft.models.packed_attention import enable_checkpointing
from raft.models.sharding import full_weights, layer_by_layer, local_weights


def initial_weights_of(model: nn.Module) -> str:
    """Return a fingerprint of the weights that training starts from. With a new adapter, that is the base model's."""
    return getattr(model, "raft_base_fingerprint", None) or fingerprint(model)


class BatchLimits(TypedDict):
    """The most rows and tokens of a micro-batch, as arguments of ``raft.engine.losses.micro_batches``."""

    micro_batch_size: int
    max_tokens: int | None


class Engine:
    """One model in training, with its optimizer and its learning-rate schedule.

    Args:
        model: a module on any device. The engine trains the parameters that require gradients.
        training: the settings of the optimizer, the schedule, the batch size and ZeRO.
        total_steps: the number of optimizer steps in the whole run.
        bf16: compute in bfloat16, with fp32 master weights. Otherwise everything is in fp32.
        num_micro_batches: the number of micro-batches in a step on one rank, by default
            ``gradient_accumulation_steps``. If there are many, their bf16 gradients are added up in fp32.
        gradient_checkpointing: recompute activations in the backward pass.
        context: returns a context manager that encloses the forward and backward passes of every step. For example, a
            critic that shares the policy's base model activates its own adapter with it.

    Attributes:
        deepspeed: the engine that ``deepspeed.initialize`` returned.
        trained: the parameters that are trained.
        initial_weights: a fingerprint of the weights before training.
        batch_limits: the size of its micro-batches. The training loop lowers it after an OOM.
        recomputes: whether gradient checkpointing is on.
        skipped_in_a_row: the number of non-finite steps since the last step that was taken.
        snapshot: tensors that an algorithm keeps in the checkpoints, such as those of :func:`take_snapshot`.
    """

    def __init__(
        self,
        model: nn.Module,
        training: TrainingConfig,
        *,
        total_steps: int,
        bf16: bool,
        num_micro_batches: int | None = None,
        gradient_checkpointing: bool = False,
        context: Callable[[], AbstractContextManager[Any]] = nullcontext,
    ) -> None:
        deepspeed = import_deepspeed()
        avoid_cudnn_attention()
        self.training = training
        self.total_steps = total_steps
        self.context = context
        self.batch_limits = BatchLimits(
            micro_batch_size=training.per_device_train_batch_size, max_tokens=training.micro_batch_tokens
        )
        self.recomputes = gradient_checkpointing
        self.initial_weights = initial_weights_of(model)
        self.skipped_in_a_row = 0
        self.snapshot: dict[str, torch.Tensor] = {}

        # Build DeepSpeed's config.
        needs_fp32_sums = bf16 and sums_in_fp32(training, num_micro_batches)
        config = deepspeed_config(training, bf16=bf16, fp32_sums=needs_fp32_sums)
        self.zero_stage = int(config["zero_optimization"].get("stage", 0))
        self._sums_gradients = needs_fp32_sums and self.zero_stage < 2  # from ZeRO-2 on, DeepSpeed keeps the fp32 sums

        # Prepare the model.
        if gradient_checkpointing:
            enable_checkpointing(model)
        self._checkpointed: list[Any] = [m for m in model.modules() if getattr(m, "gradient_checkpointing", False)]
        if bf16:
            # DeepSpeed's own cast would round to nearest, which erases the small updates of an earlier fine-tuning.
            cast(model, torch.bfloat16)
            add_adapters_before_rounding(model)  # otherwise bf16 would round away LoRA's small outputs
        elif self.zero_stage < 3:
            fuse_adapters(model)  # a faster forward pass for LoRA in fp32
        model.to(distributed.device())
        self._modules = [*model.modules()]
        self.trained = [parameter for parameter in model.parameters() if parameter.requires_grad]

        if self.zero_stage > 0:  # ZeRO allocates its whole bucket, 1 GB in bf16, even for a small adapter
            num_trained = sum(full_shape(parameter).numel() for parameter in self.trained)
            config["zero_optimization"].setdefault("reduce_bucket_size", min(BUCKET, num_trained))

        self.deepspeed, self.optimizer, _, self.scheduler = deepspeed.initialize(
            model=model,
            model_parameters=[{"params": list(self.trained)}],
            optimizer=lambda parameters: make_optimizer(parameters, training),
            lr_scheduler=lambda optimizer: make_scheduler(optimizer, training, total_steps),
            config=config,
        )

        # Correct what DeepSpeed has set up.
        allow_any_folder_name(self.deepspeed)  # it would read a checkpoint's path as a glob pattern
        reset_adam_step(self.optimizer)  # it may have taken a dummy step to allocate Adam's moments
        if bf16:
            self._dither()
        self._initial_weight_sample = precision.sample_weights(self.trained)  # for changed_fraction
        if self.zero_stage == 0:
            reduce_in_small_buckets(self.deepspeed)
        enable_overflow_check(self.optimizer)
        step_all_weights_together(self.optimizer)

    @property
    def module(self) -> nn.Module:
        """The model that was passed in. Under ZeRO-3, it has its full weights only inside :meth:`gathered`."""
        return self.deepspeed.module

    @property
    def num_steps(self) -> int:
        """The number of optimizer steps so far in all iterations, including skipped ones."""
        return self.deepspeed.global_steps

    @property
    def num_skipped_steps(self) -> int:
        """The number of steps that were skipped because their loss or gradient was not finite."""
        return self.deepspeed.skipped_steps

    @property
    def is_done(self) -> bool:
        """Whether the run has no steps left."""
        return self.num_steps >= self.total_steps

    @property
    def learning_rate(self) -> float:
        """The learning rate of the next step."""
        return float(self.deepspeed.get_lr()[0])

    def evaluates_now(self) -> bool:
        """Whether an evaluation is due: every ``eval_steps`` steps, and after the last step."""
        if self.num_steps == self.total_steps:
            return True
        interval = self.training.eval_steps
        return bool(interval and self.num_steps % interval == 0)

    # ---------------------------------------------------------------- optimizer steps

    def train_step(self, micro_batches: Sequence[WeightedBatch], loss_fn: LossFn, *, factor: float = 1.0) -> Sums:
        """Take one optimizer step.

        Args:
            micro_batches: this rank's part of the step. Every rank must pass the same number of them, so a rank with
                too few rows passes micro-batches of weight 0, which add nothing to the gradient.
            loss_fn: returns the summed loss and metrics of a micro-batch.
            factor: multiplies the gradient, but not the reported loss.

        Returns:
            The step's metrics over all ranks. ``loss`` and the other sums of ``loss_fn`` are divided by ``weight``, the
            step's total weight. There are also the maxima of ``loss_fn``, the step's ``learning_rate``, and the
            ``grad_norm`` before clipping.

        Raises:
            NonfiniteStep: on all ranks, if the loss, another sum or the gradient is not finite.
        """
        accumulated = self.accumulate(micro_batches, loss_fn, factor=factor)
        metrics, is_taken = self.take_step(accumulated)
        if not is_taken:
            raise NonfiniteStep(self.num_steps + 1, metrics)
        return metrics

    def accumulate(
        self, micro_batches: Sequence[WeightedBatch], loss_fn: LossFn, *, factor: float = 1.0
    ) -> Accumulated:
        """Do the first half of :meth:`train_step`: compute the gradient and the metrics, but change no weight."""
        learning_rate = self.learning_rate
        totals, weight_on_device = self.backward(micro_batches, loss_fn, factor=factor, ends_step=True)

        # Reading a value from a GPU waits for the GPU, so all values of the step are read together.
        other_values = weight_on_device
        if self._has_plain_optimizer:  # DeepSpeed computes no gradient norm then, so compute it here
            other_values = torch.stack([weight_on_device[0], self.accumulated_norm().double()])
        sums, maxima, (weight, *optional_norm) = totals.read(other_values)
        assert weight > 0, "an optimizer step needs at least one row with a target"

        metrics = {name: value / weight for name, value in sums.items()}
        metrics |= maxima
        metrics |= {"learning_rate": learning_rate, "weight": weight}
        if optional_norm:
            metrics["grad_norm"] = optional_norm[0]
        is_finite = all(math.isfinite(value) for value in [*sums.values(), *optional_norm])
        return Accumulated(metrics, is_finite)

    def take_step(self, accumulated: Accumulated, *, drop: bool = False) -> tuple[Sums, bool]:
        """Do the second half of :meth:`train_step`: apply the gradient, or discard it.

        The gradient is discarded if it or the loss is not finite, or if ``drop`` is set. Such a step does not count in
        :attr:`num_steps`, unless the caller then calls :meth:`skip_step`.

        Returns:
            The step's metrics, and whether the gradient was applied.
        """
        is_taken = self._step(drop=drop or not accumulated.is_finite)
        grad_norm = accumulated.metrics.get("grad_norm")
        if grad_norm is None:  # DeepSpeed has computed it during the step
            grad_norm = float(self.deepspeed.get_global_grad_norm() or 0.0)
        if is_taken:
            self.skipped_in_a_row = 0
            if not 0 <= grad_norm < math.inf:
                raise FloatingPointError(
                    f"step {self.num_steps}: DeepSpeed's {type(self.optimizer).__name__} took a step with a non-finite "
                    "gradient; the weights are lost."
                )
        return accumulated.metrics | {"grad_norm": grad_norm}, is_taken

    def backward(
        self, micro_batches: Sequence[WeightedBatch], loss_fn: LossFn, *, factor: float = 1.0, ends_step: bool = False
    ) -> tuple[Totals, torch.Tensor]:
        """Add ``factor`` times the gradient of a loss to the next step. The loss is divided by its own total weight.

        Call this before :meth:`train_step` to train on a second loss in the same step.

        Args:
            ends_step: no further backward pass follows in this step, so DeepSpeed completes the gradient.

        Returns:
            This rank's sums of the loss and its metrics, and the weight of the micro-batches on all ranks, (1,).

        Raises:
            BatchOutOfMemory: if a micro-batch does not fit. Call :meth:`discard_gradient` before another attempt.
        """
        weight = total_weight(micro_batches)
        totals = Totals()
        fp32_sums = precision.GradientSums(self.trained if self._sums_gradients else ())  # () turns the sums off
        loss_fn = with_router_loss(loss_fn, self.module)
        if not all(module.training for module in self._modules):  # train() takes as long as a small batch
            self.deepspeed.train()
        with self.context():
            for i, batch in enumerate(micro_batches):
                is_last = i == len(micro_batches) - 1
                # An empty micro-batch still needs its backward pass, because the other ranks wait for this one in it.
                has_targets = batch.weight > 0
                batch_factor = factor if has_targets else 0.0
                # DeepSpeed averages the gradients over the ranks. Multiplying by their number turns that into a sum.
                scale = batch_factor * distributed.world_size() / weight[0]
                try:
                    fp32_sums.collect()  # move the previous micro-batch's gradient into the fp32 sums, if in use
                    if is_last:
                        fp32_sums.restore_gradients()
                    self.deepspeed.set_gradient_accumulation_boundary(ends_step and is_last)
                    result = loss_fn(self.deepspeed, batch.to(distributed.device()))
                    self.deepspeed.backward(result.loss * scale.to(result.loss.dtype))
                except (MemoryError, RuntimeError) as error:
                    if is_out_of_memory(error):
                        raise BatchOutOfMemory(str(error), batch) from error
                    raise
                totals.add(result, counts=has_targets)
        return totals, weight

    def discard_gradient(self) -> None:
        """Discard the gradient of an unfinished step, also if an error has interrupted a forward or backward pass."""
        abandon_backward(self.optimizer)
        self.deepspeed.set_gradient_accumulation_boundary(True)
        self._step(drop=True)

    def gradient_norm(self, micro_batches: Sequence[WeightedBatch], loss_fn: LossFn) -> torch.Tensor:
        """Compute the norm of the gradient of these micro-batches, without training on them.

        Call it between steps, because it discards all accumulated gradients.
        """
        self.backward(micro_batches, loss_fn, ends_step=True)
        norm = reduced_norm(self.optimizer)
        if norm is None:  # without ZeRO
            norm = self.accumulated_norm()
        self._step(drop=True)
        return norm

    def _step(self, *, drop: bool) -> bool:
        """Apply the gradient, unless ``drop`` is set or DeepSpeed finds that it is not finite. Clear it in any case.

        Returns:
            Whether the gradient was applied. If it was not, DeepSpeed's counters stay as they were.
        """
        engine = self.deepspeed
        if drop and self._has_plain_optimizer:
            engine.zero_grad()
            return False
        counters = (engine.global_steps, engine.skipped_steps, engine.global_samples)
        if drop:
            with force_overflow(self.optimizer):  # DeepSpeed then discards the gradient, as if it were not finite
                engine.step()
        else:
            engine.step()
        if not engine.was_step_applied():
            clear_offloaded_sums(self.optimizer)
            engine.global_steps, engine.skipped_steps, engine.global_samples = counters
        return engine.was_step_applied()

    def skip_step(self) -> None:
        """Count a step whose gradient was discarded, so that the data and the schedule advance as usual."""
        self.deepspeed.global_steps += 1
        self.deepspeed.skipped_steps += 1
        self.skipped_in_a_row += 1
        with ignore_warnings():  # torch warns if the schedule advances before the optimizer has ever taken a step
            self.scheduler.step()

    @property
    def _has_plain_optimizer(self) -> bool:
        """Whether DeepSpeed uses torch's optimizer without a wrapper that checks gradients: in fp32 without ZeRO."""
        return isinstance(self.optimizer, torch.optim.AdamW)

    def accumulated_norm(self) -> torch.Tensor:
        """Compute the norm of the gradient so far. This works only without ZeRO.

        During a step, that is the gradient of this rank. After the step's last backward pass, it is that of all ranks.
        """
        gradients = [parameter.grad for parameter in self.trained if parameter.grad is not None]
        return torch.nn.utils.get_total_norm(gradients)

    @torch.no_grad()
    def evaluate(self, micro_batches: Sequence[WeightedBatch], loss_fn: LossFn) -> Sums:
        """Compute the loss and metrics as :meth:`train_step` does, without training."""
        totals = Totals()
        self.deepspeed.eval()
        for batch in micro_batches:
            result = loss_fn(self.deepspeed, batch.to(distributed.device()))
            totals.add(result, counts=batch.weight > 0)
        sums, maxima, (weight,) = totals.read(total_weight(micro_batches))
        return {name: value / weight for name, value in sums.items()} | maxima

    # ---------------------------------------------------------------- the trained weights

    def _dither(self) -> None:
        """Set the fp32 master weights to the bf16 weights plus noise, so that rounding after each step has no bias."""
        seed = zlib.crc32(self.initial_weights.encode())
        precision.dither_master_weights(self.optimizer, self.trained, seed)

    def local_copy(self) -> list[torch.Tensor]:
        """Copy the trained weights to host memory. Under ZeRO-3, copy only this rank's shards."""
        return [local_weights(parameter)[0].to("cpu", copy=True) for parameter in self.trained]

    @torch.no_grad()
    def restart(self, weights: Sequence[torch.Tensor]) -> None:
        """Restore the weights of a :meth:`local_copy`, and reset Adam. :attr:`num_steps` and the schedule continue."""
        if self.zero_stage == 3:
            self.deepspeed.empty_partition_cache()  # DeepSpeed keeps gathered copies of small weights
        for parameter, saved in zip(self.trained, weights, strict=True):
            local_weights(parameter)[0].copy_(saved)

        # The next step overwrites the weights with the master weights, so those must be restored too.
        if weights[0].dtype == torch.bfloat16:
            self._dither()  # sets the master weights from the restored bf16 weights
        elif self.zero_stage > 0:
            set_master_weights(self.optimizer, self.trained, weights)

        # Zero Adam's moments and step counts. DeepSpeed may have wrapped torch's optimizer.
        adam = getattr(self.optimizer, "optimizer", self.optimizer)
        for parameter_state in adam.state.values():
            for value in parameter_state.values():
                value.zero_()

    def changed_fraction(self) -> float:
        """Estimate the fraction of the trained weights whose bf16 value has changed since the start."""
        return precision.changed_fraction(self._initial_weight_sample, precision.sample_weights(self.trained))

    @contextmanager
    def as_exported(self) -> Iterator[bool]:
        """Give the module the weights that an export would store, and yield whether they differ from the exact ones.

        Full fine-tuning in fp32 can change the weights so little that loading them in bf16 would erase the update. An
        export then rounds them stochastically to values that bf16 can store: see ``raft.functional.rounding``.
        """
        has_adapter = any(hasattr(module, "peft_config") for module in self.module.modules())
        to_round = []
        if self.training.export_rounding != "none" and not has_adapter:
            to_round = precision.at_risk_in_bf16(self.trained)
        try:
            with precision.on_bf16_grid(to_round):
                yield bool(to_round)
        finally:
            if to_round and self.zero_stage == 3:
                self.deepspeed.empty_partition_cache()  # DeepSpeed keeps gathered copies of small weights

    # ---------------------------------------------------------------- using the model outside of training

    @contextmanager
    def gathered(self) -> Iterator[nn.Module]:
        """Yield the module with all its weights on every rank. Under ZeRO-3, the model must fit on one device."""
        if self.zero_stage < 3:
            yield self.module
            return
        import deepspeed

        # ZeRO-3's hooks would partition each layer again after its first use. They would also hang if the ranks ran
        # different numbers of forward passes.
        with deepspeed.zero.GatheredParameters([*self.module.parameters()]), without_zero3_hooks(self.deepspeed):
            yield self.module

    @contextmanager
    def by_layer(self) -> Iterator[nn.Module]:
        """Yield the module for forward passes. Under ZeRO-3, each layer has its full weights only while it runs."""
        with ExitStack() as stack:
            if self.zero_stage == 3:
                stack.enter_context(without_zero3_hooks(self.deepspeed))
            stack.enter_context(layer_by_layer(self.module))
            yield self.module

    @contextmanager
    def generating(self, *, by_layer: bool = False) -> Iterator[nn.Module]:
        """Yield the plain module for sampling and scoring: in eval mode, without gradients or gradient checkpointing.

        All state is restored afterwards, also after an exception.

        Args:
            by_layer: under ZeRO-3, gather each layer while it runs, instead of all weights at the start. That is
                slower, but the model does not need to fit on one device.
        """
        was_training = self.module.training
        with_weights = self.by_layer if by_layer else self.gathered
        with torch.no_grad(), with_weights() as module, without_timer_hooks(self.module):
            self._set_checkpointing(False)
            module.eval()
            try:
                yield module
            finally:
                module.train(was_training)
                self._set_checkpointing(True)

    def _set_checkpointing(self, enabled: bool) -> None:
        # transformers has gradient_checkpointing_enable for this, but each call adds another hook to the embeddings.
        for module in self._checkpointed:
            module.gradient_checkpointing = enabled


def take_snapshot(engine: Engine) -> None:
    """Copy the trained weights to ``engine.snapshot`` in host memory, on all ranks together.

    The snapshot serves as a reference policy that is updated to the policy at intervals.
    """
    engine.snapshot = {}
    for name, weight in engine.module.named_parameters():
        if weight.requires_grad:
            with full_weights([weight]):  # one at a time, because all may not fit on one device
                engine.snapshot[name] = weight.detach().to("cpu", copy=True)


@contextmanager
def at_snapshot(engine: Engine) -> Iterator[nn.Module]:
    """Yield the module of :meth:`Engine.generating`, by layer, with the weights of the snapshot."""
    # For each weight: this rank's values, and their offset in the flattened weight.
    shards = {
        name: local_weights(weight) for name, weight in engine.module.named_parameters() if name in engine.snapshot
    }
    backup = {name: values.to("cpu", copy=True) for name, (values, _) in shards.items()}
    try:
        for name, (values, start) in shards.items():
            _fill(values, engine.snapshot[name].flatten()[start : start + values.numel()])
        with engine.generating(by_layer=True) as module:
            yield module
    finally:  # after the block, because other ranks read this rank's shard until it ends
        for name, (values, _) in shards.items():
            values.copy_(backup[name])


def _fill(values: torch.Tensor, flat: torch.Tensor) -> None:
    """Overwrite a weight or its shard, except for the padding at the end of the last shards."""
    target = values if len(flat) == values.numel() else values[: len(flat)]
    target.copy_(flat.view(target.shape))
