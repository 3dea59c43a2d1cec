"""Define what the engine and a loss function exchange, and sum the terms of a loss over micro-batches and ranks.

A loss function returns sums. The engine divides them by the step's *weight*: its number of target tokens, or pairs.
Values stay on the device until the step ends, because reading one on the host (a *host sync*) waits for the GPU.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Protocol, Self

import torch
from torch import nn

from raft.core import distributed
from raft.core.internals.of_transformers import load_balancing_loss
from raft.core.terminal import warn_once

Sums = dict[str, float]  # metrics by name


class WeightedBatch(Protocol):
    """A micro-batch with its weight in the loss: response tokens, or pairs."""

    @property
    def weight(self) -> int: ...

    def to(self, device: torch.device) -> Self: ...


@dataclass(frozen=True)
class LossSums:
    """The result of a loss function for one micro-batch: scalars on its device, which avoids a host sync.

    Attributes:
        loss: summed over the micro-batch, with gradient.
        sums: further metrics, reported per unit of weight.
        maxima: metrics whose maximum over the step is reported.
    """

    loss: torch.Tensor
    sums: Mapping[str, torch.Tensor] = field(default_factory=dict)
    maxima: Mapping[str, torch.Tensor] = field(default_factory=dict)


LossFn = Callable[[nn.Module, Any], LossSums]  # (model, micro-batch) -> loss and metrics


@dataclass(frozen=True)
class Accumulated:
    """The metrics of an optimizer step whose gradient is accumulated and not applied yet.

    Attributes:
        metrics: as :meth:`Engine.train_step` returns them. ``grad_norm`` is missing if DeepSpeed computes it only
            during the step.
        is_finite: whether the loss, the other sums and any ``grad_norm`` are finite.
    """

    metrics: Sums
    is_finite: bool


class Totals:
    """Sums and maxima over the micro-batches of a step and all ranks, with a single host sync."""

    def __init__(self) -> None:
        self.sums: dict[str, torch.Tensor] = {}
        self.maxima: dict[str, torch.Tensor] = {}

    def add(self, result: LossSums, *, counts: bool) -> None:
        """Add a micro-batch's results. With ``counts=False`` (weight 0), only register the names of its metrics."""
        for name, value in {"loss": result.loss, **result.sums}.items():
            added = value.detach().double() if counts else torch.zeros_like(value, dtype=torch.float64)
            self.sums[name] = self.sums.get(name, 0.0) + added
        for name, value in result.maxima.items():
            value = value.detach().double() if counts else torch.full_like(value, -math.inf, dtype=torch.float64)
            self.maxima[name] = torch.maximum(self.maxima.get(name, value), value)

    def read(self, others: torch.Tensor) -> tuple[Sums, Sums, list[float]]:
        """Return the sums and maxima over all ranks, and the tensor ``others`` (N,) as a list, in one host sync."""
        sums = distributed.reduce_sum(torch.stack([*self.sums.values()]))
        maxima = sums[:0]  # empty
        if self.maxima:
            maxima = distributed.reduce_max(torch.stack([*self.maxima.values()]))
        values = iter(torch.cat([sums, maxima, others.to(sums)]).tolist())
        # Take the values back out in the same order.
        sums_by_name = {name: next(values) for name in self.sums}
        maxima_by_name = {name: next(values) for name in self.maxima}
        return sums_by_name, maxima_by_name, [*values]


def total_weight(micro_batches: Sequence[WeightedBatch]) -> torch.Tensor:
    """Sum the weight (1,) of a step's micro-batches over all ranks."""
    weight = float(sum(batch.weight for batch in micro_batches))
    return distributed.reduce_sum(torch.tensor([weight], dtype=torch.float64, device=distributed.device()))


def with_router_loss(loss_fn: LossFn, module: nn.Module) -> LossFn:
    """Wrap a loss so that its gradient includes ``router_aux_loss_coef`` times the model's load-balancing loss.

    This applies only to a mixture of experts whose config.json sets ``output_router_logits``. The term makes the router
    spread tokens evenly over the experts.

    The reported loss excludes this term, to stay comparable with the held-out loss. It is logged as ``router_loss``.
    """
    # Loading marks such a model with raft_has_router_loss. It may be inside wrappers, such as peft's.
    model: Any = next((part for part in module.modules() if vars(part).get("raft_has_router_loss")), None)
    if model is None:
        return loss_fn
    config, balancing_loss = model.config.get_text_config(), load_balancing_loss(model)
    if balancing_loss is None:
        warn_once(f"output_router_logits has no effect: transformers has no router loss for {config.model_type}")
        return loss_fn

    def combined_loss(engine: Any, batch: Any) -> LossSums:
        terms = []

        def request_router_logits(_: Any, arguments: Any, options: dict[str, Any]) -> Any:
            return arguments, options | {"output_router_logits": torch.is_grad_enabled()}

        def collect_router_loss(_: Any, arguments: Any, options: dict[str, Any], output: Any) -> None:
            if torch.is_grad_enabled() and (logits := output.router_logits):
                mask = options.get("attention_mask")
                mask = mask if mask is not None and mask.dim() == 2 else None  # only a padding mask (batch, length)
                terms.append(balancing_loss(logits, logits[0].shape[-1], config.num_experts_per_tok, mask))

        decoder = model.get_decoder()
        with (
            decoder.register_forward_pre_hook(request_router_logits, with_kwargs=True),
            decoder.register_forward_hook(collect_router_loss, with_kwargs=True),
        ):
            result = loss_fn(engine, batch)
        if not terms:
            return result
        term = torch.stack(terms).float().mean() * batch.weight
        loss = result.loss + config.router_aux_loss_coef * (term - term.detach())  # adds a gradient, but no value
        return replace(result, loss=loss, sums={**result.sums, "router_loss": term.detach()})

    return combined_loss


class NonfiniteStep(FloatingPointError):
    """The loss or gradient of a step is not finite. No rank took the step, and its gradient was discarded.

    Attributes:
        step: its number, from 1.
        metrics: as returned by ``Engine.train_step``.
        model: name of the engine at fault, if several step together.
    """

    def __init__(self, step: int, metrics: Sums, model: str = "") -> None:
        # Select the metrics of the failed engine, such as "critic/loss", to tell whether its loss or gradient failed.
        prefix = f"{model}/" if f"{model}/loss" in metrics else ""  # the first engine's metrics have no prefix
        model_metrics = {key.removeprefix(prefix): value for key, value in metrics.items() if key.startswith(prefix)}
        is_loss = not all(math.isfinite(value) for key, value in model_metrics.items() if "grad_norm" not in key)
        whose = f"the {model}'s" if model else "the"
        what = "loss" if is_loss else "gradient"
        super().__init__(f"step {step}: {whose} {what} is not finite (loss {model_metrics['loss']:g})")
        self.step, self.metrics, self.model = step, metrics, model


class BatchOutOfMemory(torch.OutOfMemoryError):
    """An OOM in the forward or backward pass of a micro-batch. No weight has changed, so the step can be repeated.

    Attributes:
        batch: the micro-batch that did not fit.
    """

    def __init__(self, message: str, batch: Any) -> None:
        super().__init__(message)
        self.batch = batch
