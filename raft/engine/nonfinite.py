"""Steps with a NaN or infinite loss or gradient: write their rows to a file, then stop the run or skip the step."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from raft.core import distributed
from raft.core.errors import UserError
from raft.data.tokens.batching import Batching, shard_rows
from raft.engine.engine import Engine
from raft.engine.sums import LossFn, NonfiniteStep, Sums
from raft.runs.run_directory import RunDirectory


@dataclass(frozen=True)
class StepRows:
    """Rows of a step (``indices`` among all ``rows``), with the loss that they were trained with."""

    rows: Sequence[Any]
    indices: Sequence[int]
    loss_fn: LossFn
    batching: Batching


@dataclass(frozen=True)
class NonfiniteHandler:
    """Handles non-finite steps as ``--nonfinite_steps`` says.

    Attributes:
        run: where the rows are written, as ``nonfinite/step-000012.json``.
        tokenizer: decodes their token IDs.
    """

    run: RunDirectory
    tokenizer: Any

    def record_and_skip(self, engine: Engine, error: NonfiniteStep, parts: Mapping[str, StepRows]) -> Sums:
        """Write the step's metrics and rows to a file and count the step as skipped; on all ranks together.

        Args:
            parts: the step's rows, by their name in the file.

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
        kept = {"learning_rate": error.metrics["learning_rate"], "weight": 0.0}
        return dict.fromkeys(error.metrics, math.nan) | kept

    def _records(self, engine: Engine, part: StepRows) -> list[dict[str, Any]]:
        """A record for every row, with its own loss and the rank that processed it."""
        losses = _row_losses(engine, part)
        return [
            {"row": i, "rank": rank, "loss": _as_json(losses[i]), **self._describe(part.rows[i])}
            for i, rank in _ranks(engine, part).items()
        ]

    def _describe(self, row: Any) -> dict[str, Any]:
        """Token IDs and their text; of a pair, those of both responses with their prompt."""
        parts = {key: getattr(row, key) for key in ("tokens", "chosen", "rejected") if hasattr(row, key)}
        ids = {key: getattr(part, "tokens", part) for key, part in parts.items()}
        texts = {f"{key}_text": self.tokenizer.decode(value) for key, value in ids.items()}
        return ids | texts | ({"loss_mask": row.loss_mask} if hasattr(row, "loss_mask") else {})


def _row_losses(engine: Engine, part: StepRows) -> dict[int, float]:
    """Compute the loss of each row separately, without dropout, per unit of its weight; distributed over ranks."""
    own: dict[int, float] = {}
    with engine.generating(by_layer=True) as module:
        for i in part.indices[distributed.rank() :: distributed.world_size()]:
            batch = part.batching.collate([part.rows[i]])
            own[i] = part.loss_fn(module, batch.to(distributed.device())).loss.item() / max(1, batch.weight)
    return {i: loss for part in distributed.all_gather(own) for i, loss in part.items()}


def _ranks(engine: Engine, part: StepRows) -> dict[int, int]:
    """Map each row of the step to the rank that processed it."""
    size = distributed.world_size()
    split = partial(shard_rows, part.rows, part.indices, part.batching, **engine.batch_limits)
    return {i: rank for rank in range(size) for shard in split(rank=rank, world_size=size) for i in shard}


def _as_json(value: float) -> float | str:
    """A finite number as it is; nan, inf and -inf as strings, which JSON lacks."""
    return value if math.isfinite(value) else str(value)
