"""The training loop that all commands share: it divides rows into optimizer steps, and steps into micro-batches.

Several engines can train together on the same batches, as the policy and the critic of PPO do.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import chain, islice
from typing import TypeVar

from raft.core import distributed, signals
from raft.core.config import TrainingConfig
from raft.core.memory import free_after_oom
from raft.data.tokens._token_limit import SoftLimit
from raft.data.tokens.batching import Batching, plan_epoch
from raft.engine._second_loss import SecondLoss
from raft.engine.engine import Engine
from raft.engine.losses import next_token_loss
from raft.engine.micro_batches import micro_batches
from raft.engine.nonfinite import NonfiniteHandler, StepRows
from raft.engine.sums import BatchOutOfMemory, LossFn, NonfiniteStep, Sums, WeightedBatch
from raft.internals.of_deepspeed import has_finite_gradient

RowT = TypeVar("RowT")
Trained = dict[str, tuple[Engine, LossFn]]
"""Engines that train together, each with its loss, by name. The first one is the policy."""
OOM_REMEDY = (
    "Continue with --resume and with --gradient_checkpointing, a smaller --micro_batch_tokens or another --deepspeed: "
    "see docs/memory.md."
)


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


def train_steps(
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
        replay: other rows to mix into the steps of ``engine``.
        partners: other engines that take every step together with ``engine``: see :func:`train_step_jointly`.

    Raises:
        Stopped: on all ranks after saving, if any rank has received a signal to stop.
        UserError: on all ranks, if a step is not finite and the run must stop.
    """
    trained = {"policy": (engine, loss_fn), **(partners or {})}
    step_size = rows_per_step(engine.training)
    # Each epoch is planned when it starts, because --max_steps may end the run long before the last one.
    plan = partial(plan_epoch, len(rows), rows_per_step=step_size, seed=seed, num_steps=steps_per_epoch)
    steps = chain.from_iterable(plan(epoch=epoch) for epoch in epochs)  # the indices of the rows in each step

    for indices in islice(steps, skip_steps, None):
        if engine.is_done:
            return
        yield _retry_on_oom(partial(_train_on, rows, indices, trained, batching, replay, nonfinite), trained)

        stop_signal = distributed.all_reduce_max(signals.requested())
        is_checkpoint_due = save_steps and engine.num_steps % save_steps == 0
        if stop_signal or is_checkpoint_due:
            save()
        if stop_signal:
            raise signals.Stopped(stop_signal)


def _retry_on_oom(take_step: Callable[[], Sums], trained: Trained) -> Sums:
    """Take a step. After an OOM, halve the micro-batches for the rest of the run, and start the step again.

    Several ranks cannot retry, because the others are already waiting for this rank's gradients.
    """
    limits = trained["policy"][0].batch_limits
    while True:
        try:
            return take_step()
        except BatchOutOfMemory as error:
            num_tokens = error.batch.input_ids.numel()
            limit = limits["max_tokens"] or math.inf
            is_single_row = num_tokens > limit and not isinstance(limit, SoftLimit)  # several rows keep a hard limit
            if is_single_row or num_tokens == 1 or distributed.world_size() > 1:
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


def _train_on(
    rows: Sequence[RowT],
    indices: Sequence[int],
    trained: Trained,
    batching: Batching,
    replay: SecondLoss | None,
    nonfinite: NonfiniteHandler,
) -> Sums:
    """Take one optimizer step on the rows at ``indices``, and return its metrics."""
    policy, policy_loss = trained["policy"]
    batches = micro_batches(rows, indices, batching, **policy.batch_limits)
    replayed = None
    factor = 1.0
    if replay:
        replayed = replay.backward(policy, num_rows=len(indices))
        factor = replay.policy_factor

    try:
        if len(trained) > 1:
            metrics = train_step_jointly(trained, batches, factor=factor)
        else:
            metrics = policy.train_step(batches, policy_loss, factor=factor)
    except NonfiniteStep as error:
        # The handler writes the step's rows to a file, so that the user can find the cause.
        failed_engine, failed_loss = trained[error.model or "policy"]
        step_rows = {"rows": StepRows(rows, indices, failed_loss, batching)}
        if replay and replayed and failed_engine is policy:
            replayed_indices = replay.choose(policy, num_rows=len(indices))
            step_rows["replayed"] = StepRows(replay.rows, replayed_indices, next_token_loss, replay.batching)
        metrics = nonfinite.record_and_skip(failed_engine, error, step_rows)

    if replayed:
        metrics |= replayed.metrics(metrics["grad_norm"])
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
            already counted the step as skipped, and the caller decides whether that engine does so too.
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
