"""The training loop that all stages share: rows -> micro-batches -> optimizer steps, of one or several engines."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import TypeVar

from raft.core import distributed, signals
from raft.core.config import TrainingConfig
from raft.data.tokens.batching import Batching, plan_epoch
from raft.engine.engine import Engine
from raft.engine.losses import next_token_loss
from raft.engine.micro_batches import micro_batches
from raft.engine.nonfinite import NonfiniteHandler, StepRows
from raft.engine.replay import Replay
from raft.engine.sums import LossFn, NonfiniteStep, Sums, WeightedBatch
from raft.internals.of_deepspeed import has_finite_gradient

RowT = TypeVar("RowT")
Trained = dict[str, tuple[Engine, LossFn]]
"""Engines and their losses by name; the first one's metrics have no prefix."""


def rows_per_step(training: TrainingConfig) -> int:
    """Rows per optimizer step, over micro-batches and ranks."""
    return training.rows_per_step(distributed.world_size())


def count_steps(num_rows: int, training: TrainingConfig, *, num_rounds: int = 1) -> int:
    """Optimizer steps of a run: all epochs over ``num_rows`` rows, ``num_rounds`` times; at most ``max_steps``."""
    steps = -(-num_rows // rows_per_step(training)) * training.num_train_epochs * num_rounds
    return steps if training.max_steps < 0 else min(steps, training.max_steps)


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
    replay: Replay | None = None,
    partners: Trained | None = None,
) -> Iterator[Sums]:
    """Train for some epochs over ``rows``, at most to the end of the run, and yield the metrics of each step.

    Args:
        epochs: their numbers in the run; (seed, epoch) determines the order of the rows.
        save: writes a checkpoint, after the caller has processed the step's metrics: every ``save_steps`` steps
            (0: never) and when the run is asked to stop.
        nonfinite: handles steps whose loss or gradient is not finite. After the first one, metrics include
            ``skipped_steps``, their number.
        skip_steps: number of initial steps to skip, because an interrupted run has taken them.
        steps_per_epoch: None: as many as batch size and accumulation steps need.
        replay: supervised rows to mix into each step of ``engine``.
        partners: further engines that take every step together with ``engine``: see ``raft.engine.loop``.

    Raises:
        Stopped: on all ranks after saving, if one of them was asked to stop.
        UserError: on all ranks, if a step is not finite and the run must stop.
    """
    training, trained = engine.training, {"policy": (engine, loss_fn), **(partners or {})}
    plan = partial(plan_epoch, len(rows), rows_per_step=rows_per_step(training), seed=seed, num_steps=steps_per_epoch)
    steps = [step for epoch in epochs for step in plan(epoch=epoch)]
    for step in steps[skip_steps:]:
        if engine.is_done:
            return
        batches = micro_batches(rows, step, batching, micro_batch_size=training.per_device_train_batch_size)
        replayed = replay.backward(engine, num_rows=len(step)) if replay else None
        factor = replay.policy_factor if replay else 1.0
        try:
            if partners:
                metrics = train_step_jointly(trained, batches, factor=factor)
            else:
                metrics = engine.train_step(batches, loss_fn, factor=factor)
        except NonfiniteStep as error:
            at_fault, its_loss = trained[error.model or "policy"]
            parts = {"rows": StepRows(rows, step, its_loss, batching)}
            if replay and at_fault is engine:
                chosen = replay.choose(engine, num_rows=len(step))
                parts["replayed"] = StepRows(replay.rows, chosen, next_token_loss, replay.batching)
            metrics = nonfinite.record_and_skip(at_fault, error, parts)
        metrics |= replayed.metrics(metrics["grad_norm"]) if replayed else {}
        yield metrics | ({"skipped_steps": engine.num_skipped_steps} if engine.num_skipped_steps else {})
        stop = distributed.all_reduce_max(signals.requested())
        if stop or (save_steps and engine.num_steps % save_steps == 0):
            save()
        if stop:
            raise signals.Stopped(stop)


def train_step_jointly(trained: Trained, micro_batches: Sequence[WeightedBatch], *, factor: float = 1.0) -> Sums:
    """Take one optimizer step with every engine, or with none if a loss or gradient of any is not finite.

    Args:
        factor: multiplies the first engine's gradient, but not its reported loss.

    Returns:
        The metrics of the first engine, and those of the others as ``NAME/loss`` and so on.

    Raises:
        NonfiniteStep: on all ranks, for the first engine at fault; the others count the step as skipped.
    """
    accumulated = {
        name: engine.accumulate(micro_batches, loss_fn, factor=factor if i == 0 else 1.0)
        for i, (name, (engine, loss_fn)) in enumerate(trained.items())
    }
    at_fault = [
        name
        for name, one in accumulated.items()
        if not (one.is_finite and has_finite_gradient(trained[name][0].optimizer))
    ]
    own: dict[str, Sums] = {}
    # The first engine last: it clips and clears all gradients of its module, in which a critic's adapter may lie.
    for name, (engine, _) in reversed(trained.items()):
        own[name], _ = engine.take_step(accumulated[name], drop=bool(at_fault))
        if at_fault and name != at_fault[0]:
            engine.skip_step()
    first, *others = trained
    metrics = own[first] | {f"{name}/{key}": own[name][key] for name in others for key in own[name] if key != "weight"}
    if at_fault:
        raise NonfiniteStep(trained[at_fault[0]][0].num_steps + 1, metrics, at_fault[0])
    return metrics
