"""The training loop that all commands share: it divides rows into optimizer steps, and steps into micro-batches.

Several engines can train together on the same batches, as the policy and the critic of PPO do. A step can include a
*second loss* on other rows, such as :class:`Replay`. A step with a NaN or infinite loss or gradient is *non-finite*:
its rows are written to a file, and the run stops or skips the step.
"""

import math
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain, islice
from typing import Any, Protocol

import numpy as np
import torch

from raft.core import distributed, signals
from raft.core.config import TrainingConfig
from raft.core.errors import UserError
from raft.core.internals.of_deepspeed import has_finite_gradient
from raft.core.memory import free_after_oom
from raft.data.tokens.batching import Batching, SoftLimit, plan_epoch, shard_rows
from raft.data.tokens.token_rows import TokenRow
from raft.engine.engine import Engine
from raft.engine.losses import micro_batches, next_token_loss
from raft.engine.sums import BatchOutOfMemory, LossFn, NonfiniteStep, Sums, WeightedBatch
from raft.runs.run_directory import RunDirectory

Trained = dict[str, tuple[Engine, LossFn]]
"""Engines that train together, each with its loss, by name. The first one is the policy."""
OOM_REMEDY = (
    "Continue with --resume and with --gradient_checkpointing, a smaller --micro_batch_tokens or another --deepspeed: "
    "see docs/memory.md."
)


MEASURE_EVERY = 10
"""Steps between measurements of the replay gradient's norm. With ZeRO or several ranks, each takes an extra pass."""


def rows_per_step(training: TrainingConfig) -> int:
    """Count the rows of one optimizer step, in all its micro-batches on all ranks."""
    return training.rows_per_step(distributed.world_size())


def count_steps(num_rows: int, training: TrainingConfig, *, num_rounds: int = 1) -> int:
    """Count the optimizer steps for all epochs over ``num_rows`` rows, ``num_rounds`` times, up to ``--max_steps``."""
    steps_per_epoch = math.ceil(num_rows / rows_per_step(training))
    steps = steps_per_epoch * training.num_train_epochs * num_rounds
    if training.max_steps < 0:
        return steps
    return min(steps, training.max_steps)


def train_steps[RowT](
    engine: Engine,
    rows: Sequence[RowT],
    loss_fn: LossFn,
    batching: Batching,
    *,
    epochs: range,
    seed: int,
    save: Callable[[], None],
    nonfinite: NonfiniteHandler,
    save_steps: int = 0,
    skip_steps: int = 0,
    steps_per_epoch: int | None = None,
    replay: SecondLoss | None = None,
    partners: Trained | None = None,
) -> Iterator[Sums]:
    """Train on ``rows``, and yield the metrics of each step. Stop early if the engine has no steps left.

    Args:
        epochs: the numbers of the epochs to train. ``seed`` and an epoch's number decide the order of its rows.
        save: writes a checkpoint. It is called every ``save_steps`` steps (0: never), and when a signal stops the run.
            The caller has then already received the metrics of the step.
        nonfinite: skips a step whose loss or gradient is not finite, or stops the run. From the first such step on,
            the metrics include ``skipped_steps``.
        skip_steps: the number of steps at the start that an interrupted run has already taken.
        steps_per_epoch: divide each epoch into this number of steps. By default, the batch size decides.
        replay: a second loss, on other rows, to add to the steps of ``engine``.
        partners: other engines that take every step together with ``engine``: see :func:`train_step_jointly`.

    Raises:
        Stopped: on all ranks after saving, if any rank has received a signal to stop.
        UserError: on all ranks, if a step is not finite and the run must stop.
    """
    trained = {"policy": (engine, loss_fn), **(partners or {})}
    num_step_rows = rows_per_step(engine.training)
    # Each epoch is planned when it starts, because --max_steps may end the run long before the last one.
    plan = partial(plan_epoch, len(rows), rows_per_step=num_step_rows, seed=seed, num_steps=steps_per_epoch)
    steps = chain.from_iterable(plan(epoch=epoch) for epoch in epochs)  # the indices of the rows in each step

    for indices in islice(steps, skip_steps, None):
        if engine.is_done:
            return
        take_step = partial(_train_on, rows, indices, trained, batching, replay, nonfinite)
        metrics = _retry_on_oom(take_step, trained)
        yield metrics

        stop_signal = distributed.all_reduce_max(signals.requested())
        is_checkpoint_due = save_steps and engine.num_steps % save_steps == 0
        if stop_signal or is_checkpoint_due:
            save()
        if stop_signal:
            raise signals.Stopped(stop_signal)


def _retry_on_oom(take_step: Callable[[], Sums], trained: Trained) -> Sums:
    """Take a step. After an OOM, halve the micro-batches for the rest of the run, and start the step again."""
    policy, _ = trained["policy"]
    limits = policy.batch_limits
    while True:
        try:
            return take_step()
        except BatchOutOfMemory as error:
            num_tokens = error.batch.input_ids.numel()
            if not _can_retry(num_tokens, limits["max_tokens"]):
                print(f"out of memory with {num_tokens} tokens per micro-batch. {OOM_REMEDY}", file=sys.stderr)
                raise
        free_after_oom()
        for engine, _ in trained.values():
            engine.discard_gradient()
        limits["max_tokens"] = (num_tokens + 1) // 2
        print(
            f"out of memory with {num_tokens} tokens per micro-batch; repeating the step with --micro_batch_tokens "
            f"{limits['max_tokens']}",
            file=sys.stderr,
        )


def _can_retry(num_tokens: int, token_limit: int | None) -> bool:
    """Whether a step can be repeated with smaller micro-batches, after one of ``num_tokens`` tokens did not fit."""
    if distributed.world_size() > 1:  # the other ranks are already waiting for this rank's gradients
        return False
    if num_tokens == 1:
        return False
    if not token_limit or isinstance(token_limit, SoftLimit):  # no hard limit yet, so setting one may help
        return True
    return num_tokens <= token_limit  # a batch over a hard limit is a single row, which cannot be split


def _train_on[RowT](
    rows: Sequence[RowT],
    indices: Sequence[int],
    trained: Trained,
    batching: Batching,
    second_loss: SecondLoss | None,
    nonfinite: NonfiniteHandler,
) -> Sums:
    """Take one optimizer step on the rows at ``indices``, and return its metrics."""
    policy, policy_loss = trained["policy"]
    batches = micro_batches(rows, indices, batching, **policy.batch_limits)
    second_result = None
    factor = 1.0
    if second_loss:  # add its gradient before the step
        second_result = second_loss.backward(policy, num_rows=len(indices))
        factor = second_loss.policy_factor

    try:
        if len(trained) > 1:
            metrics = train_step_jointly(trained, batches, factor=factor)
        else:
            metrics = policy.train_step(batches, policy_loss, factor=factor)
    except NonfiniteStep as error:
        # The handler writes the step's rows to a file, so that the user can find the cause.
        failed_engine, failed_loss = trained[error.model or "policy"]
        step_rows = {"rows": StepRows(rows, indices, failed_loss, batching)}
        if second_loss and second_result and failed_engine is policy:
            second_indices = second_loss.choose(policy, num_rows=len(indices))
            step_rows["replayed"] = StepRows(second_loss.rows, second_indices, next_token_loss, second_loss.batching)
        metrics = nonfinite.record_and_skip(failed_engine, error, step_rows)

    if second_result:
        metrics |= second_result.metrics(metrics["grad_norm"])
    if policy.num_skipped_steps:
        metrics["skipped_steps"] = policy.num_skipped_steps
    return metrics


def train_step_jointly(trained: Trained, micro_batches: Sequence[WeightedBatch], *, factor: float = 1.0) -> Sums:
    """Take one optimizer step with every engine. If any loss or gradient is not finite, no engine takes the step.

    Args:
        factor: multiplies the first engine's gradient, but not its reported loss.

    Returns:
        The metrics of the first engine, and those of the others with their name as a prefix, such as ``critic/loss``.

    Raises:
        NonfiniteStep: on all ranks. It names the first engine whose step was not finite. The other engines have
            already called ``skip_step``. The caller must call it for the named engine, or stop the run.
    """
    first_name, *other_names = trained
    accumulated = {}
    for name, (engine, loss_fn) in trained.items():
        engine_factor = factor if name == first_name else 1.0
        accumulated[name] = engine.accumulate(micro_batches, loss_fn, factor=engine_factor)

    failed_names = []
    for name, (engine, _) in trained.items():
        if not (accumulated[name].is_finite and has_finite_gradient(engine.optimizer)):
            failed_names.append(name)

    # The first engine steps last. It clips and clears all gradients in its module, which may hold a critic's adapter.
    metrics_by_name: dict[str, Sums] = {}
    for name, (engine, _) in reversed(trained.items()):
        metrics_by_name[name], _ = engine.take_step(accumulated[name], drop=bool(failed_names))
        if failed_names and name != failed_names[0]:
            engine.skip_step()

    metrics = metrics_by_name[first_name]
    for name in other_names:
        metrics |= {f"{name}/{key}": value for key, value in metrics_by_name[name].items() if key != "weight"}
    if failed_names:
        failed_engine, _ = trained[failed_names[0]]
        raise NonfiniteStep(failed_engine.num_steps + 1, metrics, failed_names[0])
    return metrics


@dataclass(frozen=True)
class StepRows:
    """Rows of a step (``indices`` among all ``rows``), with the loss that they were trained with."""

    rows: Sequence[Any]
    indices: Sequence[int]
    loss_fn: LossFn
    batching: Batching


@dataclass(frozen=True)
class NonfiniteHandler:
    """The handler of non-finite steps, which follows ``--nonfinite_steps``.

    Attributes:
        run: where the rows are written, as ``nonfinite/step-000012.json``.
        tokenizer: decodes their token IDs.
    """

    run: RunDirectory
    tokenizer: Any

    def record_and_skip(self, engine: Engine, error: NonfiniteStep, parts: Mapping[str, StepRows]) -> Sums:
        """Write the step's metrics and rows to a file and count the step as skipped; on all ranks together.

        Args:
            parts: the step's rows, by their key in the file: "rows", and "replayed" for those of a second loss.

        Returns:
            The step's metrics: NaN, with weight 0.

        Raises:
            UserError: on all ranks, if the run must stop: immediately, or after too many consecutive steps.
        """
        training = engine.training
        records = {key: self._records(engine, part) for key, part in parts.items()}
        name = f"nonfinite/step-{error.step:06d}.json"
        metrics = {key: _as_json(value) for key, value in error.metrics.items()}
        self.run.write_json(name, {"step": error.step, **metrics, **records})
        problem = f"{error}: step skipped, rows written to {self.run.path / name}."
        if training.nonfinite_steps == "stop":
            raise UserError(
                f"{problem} Continue from the last checkpoint with --resume; add --nonfinite_steps skip to skip such "
                "steps. If the weights have diverged, start a new run with a lower --learning_rate."
            )
        if engine.skipped_in_a_row + 1 >= training.max_nonfinite_steps:
            raise UserError(
                f"{problem} Stopping after {training.max_nonfinite_steps} consecutive non-finite steps "
                "(--max_nonfinite_steps)."
            )
        engine.skip_step()
        known_values = {"learning_rate": error.metrics["learning_rate"], "weight": 0.0}
        return dict.fromkeys(error.metrics, math.nan) | known_values

    def _records(self, engine: Engine, part: StepRows) -> list[dict[str, Any]]:
        """Describe every row, with its own loss and the rank that processed it."""
        losses = _row_losses(engine, part)
        return [
            {"row": i, "rank": rank, "loss": _as_json(losses[i]), **self._describe(part.rows[i])}
            for i, rank in _rank_by_row(engine, part).items()
        ]

    def _describe(self, row: Any) -> dict[str, Any]:
        """Return a row's token IDs and decoded text. For a pair, return both responses, each with its prompt."""
        # A token row has the field ``tokens``. A pair has ``chosen`` and ``rejected``, each a token row or a list.
        fields = {key: getattr(row, key) for key in ("tokens", "chosen", "rejected") if hasattr(row, key)}
        ids = {key: getattr(value, "tokens", value) for key, value in fields.items()}
        texts = {f"{key}_text": self.tokenizer.decode(value) for key, value in ids.items()}
        return ids | texts | ({"loss_mask": row.loss_mask} if hasattr(row, "loss_mask") else {})


def _row_losses(engine: Engine, part: StepRows) -> dict[int, float]:
    """Compute the loss of each row separately, without dropout, per unit of its weight; distributed over ranks."""
    rank_losses: dict[int, float] = {}
    with engine.generating(by_layer=True) as module:
        for i in part.indices[distributed.rank() :: distributed.world_size()]:
            batch = part.batching.collate([part.rows[i]])
            rank_losses[i] = part.loss_fn(module, batch.to(distributed.device())).loss.item() / max(1, batch.weight)
    return {i: loss for losses in distributed.all_gather(rank_losses) for i, loss in losses.items()}


def _rank_by_row(engine: Engine, part: StepRows) -> dict[int, int]:
    """Map each row of the step to the rank that processed it."""
    num_ranks = distributed.world_size()
    split = partial(shard_rows, part.rows, part.indices, part.batching, **engine.batch_limits)
    return {i: rank for rank in range(num_ranks) for shard in split(rank=rank, world_size=num_ranks) for i in shard}


def _as_json(value: float) -> float | str:
    """Return a finite number unchanged, and nan, inf or -inf as a string, because JSON cannot represent them."""
    return value if math.isfinite(value) else str(value)


class SecondLossResult(Protocol):
    """The result of a second loss, which is read only after the step."""

    def metrics(self, grad_norm: float) -> Sums: ...


class SecondLoss(Protocol):
    """A loss on other rows, added to a step: :class:`Replay`, or the anchor of ``raft.stages.sft_anchor``.

    ``choose`` returns the indices in ``rows`` for the next step. ``backward`` adds their gradient to that step, and
    returns None if it adds nothing. ``policy_factor`` multiplies the gradient of the step's main loss.
    """

    @property
    def rows(self) -> Sequence[TokenRow]: ...

    @property
    def batching(self) -> Batching: ...

    @property
    def policy_factor(self) -> float: ...

    def choose(self, engine: Engine, *, num_rows: int) -> list[int]: ...

    def backward(self, engine: Engine, *, num_rows: int) -> SecondLossResult | None: ...


@dataclass(frozen=True)
class Replay:
    """A second loss that mixes supervised rows into every step, so that a policy does not forget its fine-tuning.

    RAFT's replay and PPO's PTX (InstructGPT, arXiv 2203.02155, eq. 2) are the same term of the loss:

        loss of a step = mean policy loss + coefficient * mean negative log-likelihood per token of supervised rows

    Each mean is over its own tokens or responses, so the coefficient means the same for every algorithm and batch size.

    Attributes:
        is_convex: also multiply the policy loss by 1 - coefficient, as ColossalAI does.
    """

    rows: Sequence[TokenRow]
    coefficient: float
    seed: int
    batching: Batching
    is_convex: bool = False

    @property
    def policy_factor(self) -> float:
        """Weight of the policy loss."""
        return 1 - self.coefficient if self.is_convex else 1.0

    def choose(self, engine: Engine, *, num_rows: int) -> list[int]:
        """Draw row indices for the next step from the seed and the step number, so a resumed run draws the same."""
        generator = np.random.default_rng([self.seed, engine.num_steps])
        chosen: list[int] = generator.choice(len(self.rows), min(num_rows, len(self.rows)), replace=False).tolist()
        return chosen

    def backward(self, engine: Engine, *, num_rows: int) -> Replayed:
        """Add the gradient of ``num_rows`` rows to the engine's next step."""
        indices = self.choose(engine, num_rows=num_rows)
        batches = micro_batches(self.rows, indices, self.batching, **engine.batch_limits)
        # A single unsharded process can read the gradient's norm after the backward pass. Others need an extra pass.
        has_whole_gradient = engine.zero_stage == 0 and distributed.world_size() == 1
        norm = None
        if not has_whole_gradient and engine.num_steps % MEASURE_EVERY == 0:
            norm = self.coefficient * engine.gradient_norm(batches, next_token_loss)
        totals, weight = engine.backward(batches, next_token_loss, factor=self.coefficient)
        loss = distributed.reduce_sum(totals.sums["loss"]) / weight[0]
        return Replayed(loss, engine.accumulated_norm() if has_whole_gradient else norm)


@dataclass(frozen=True)
class Replayed:
    """The replay's loss and gradient norm in a step. They stay on the device, as reading them early stalls a GPU.

    Attributes:
        grad_norm: None in steps that do not measure it.
    """

    loss: torch.Tensor
    grad_norm: torch.Tensor | None

    def metrics(self, grad_norm: float) -> Sums:
        """Return ``replay_loss``, and ``replay_grad_fraction``: the replay's gradient norm divided by the step's."""
        fraction = {} if self.grad_norm is None else {"replay_grad_fraction": float(self.grad_norm / grad_norm)}
        return {"replay_loss": float(self.loss), **fraction}
