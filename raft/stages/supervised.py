"""Training on a fixed data set, shared by `raft sft` and `raft reward`: steps, evaluations, checkpoints, resume."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

from raft.core import distributed
from raft.core.progress import tqdm
from raft.data.loading import Dataset, listed, load_split, num_shared
from raft.data.rows import Row
from raft.data.tokens.batching import Batching
from raft.data.tokens.encoding import Tally, TokenRow
from raft.data.tokens.preferences import PreferencePair
from raft.engine.build import initial_weights
from raft.engine.checkpoint import load_latest, save_checkpoint
from raft.engine.engine import Engine
from raft.engine.export import export
from raft.engine.loop import train_steps
from raft.engine.micro_batches import evaluation_batches
from raft.engine.nonfinite import NonfiniteHandler
from raft.engine.sums import LossFn, Sums
from raft.planning.disk import training_disk
from raft.runs import provenance
from raft.runs.run_directory import RunDirectory
from raft.stages.common import claim_run_directory
from raft.stages.ending import try_ending

R = TypeVar("R")


@dataclass(frozen=True)
class SupervisedTrainer:
    """A supervised training job: rows, loss and batching.

    Attributes:
        name: label of the progress bar.
        rows, held_out: training and held-out rows; the latter may be empty.
        describe: completes the metrics of an evaluation, and returns a short text.
        complete_export: adds further files to a model in ``exports/``.
        card_for: writes the card of such a model, given its folder; empty: that of a language model.
    """

    name: str
    rows: Sequence[Any]
    held_out: Sequence[Any]
    loss_fn: LossFn
    batching: Batching
    describe: Callable[[Sums], str]
    complete_export: Callable[[Path], object] = lambda directory: None
    card_for: Callable[[Path], str] = lambda directory: ""

    def run(self, run: RunDirectory, config: Any, engine: Engine, tokenizer: Any, *, save_steps: int) -> Sums:
        """Claim the run directory and train."""
        self.claim(run, config, engine, tokenizer)
        return self.train(run, config, engine, tokenizer, save_steps=save_steps)

    def claim(self, run: RunDirectory, config: Any, engine: Engine, tokenizer: Any) -> None:
        """Test what the run will do at its end, and claim the run directory."""
        try_ending(run, engine, tokenizer, config, training_disk(config, engine.module))
        claim_run_directory(run, config, self.made_from(config, engine))

    def train(self, run: RunDirectory, config: Any, engine: Engine, tokenizer: Any, *, save_steps: int) -> Sums:
        """Train from the last checkpoint, if any, and evaluate at the start, every ``eval_steps`` and at the end.

        Returns:
            Metrics of the last evaluation; empty without held-out rows.
        """
        state = load_latest({"model": engine}, run) if run.resumes else {}
        done = state.get("num_steps", 0)
        if run.resumes and not done and distributed.is_main():
            print("there is no checkpoint yet (--save_steps): training starts again")
        if config.training.max_steps > engine.total_steps and distributed.is_main():
            limit, epochs = config.training.max_steps, config.training.num_train_epochs
            print(f"--max_steps {limit} has no effect: --num_train_epochs {epochs} takes {engine.total_steps} steps")
        metrics: Sums = state.get("held_out", {})
        evaluated = state.get("evaluated_step")
        if self.held_out and (
            not done or (done >= engine.total_steps and evaluated != done)
        ):  # now it is the last step
            metrics, evaluated = self.evaluate(run, engine), done
        sizes = {"num_held_out": len(self.held_out)}
        steps = train_steps(
            engine,
            self.rows,
            self.loss_fn,
            self.batching,
            epochs=range(config.training.num_train_epochs),
            seed=config.run.seed,
            save=lambda: save_checkpoint(
                {"model": engine}, run, engine.num_steps, {"held_out": metrics, "evaluated_step": evaluated} | sizes
            ),
            nonfinite=NonfiniteHandler(run, tokenizer),
            save_steps=save_steps,
            skip_steps=done,
        )
        hidden = not distributed.is_main()
        with tqdm(desc=self.name, initial=done, total=engine.total_steps, unit="step", disable=hidden) as bar:
            for step_metrics in steps:
                if engine.num_steps % config.training.logging_steps == 0:
                    run.log({"step": engine.num_steps} | {f"train/{name}": v for name, v in step_metrics.items()})
                bar.set_postfix(loss=f"{step_metrics['loss']:.4f}", refresh=False)
                bar.update()
                exports = config.data.export_steps and engine.num_steps % config.data.export_steps == 0
                if self.held_out and (exports or engine.evaluates_now()):
                    metrics, evaluated = self.evaluate(run, engine), engine.num_steps
                if exports:
                    folder = run.path / f"exports/{engine.num_steps:06d}"
                    export(
                        engine,
                        tokenizer,
                        folder,
                        base_model=config.model.model_name_or_path,
                        card=self.card_for(folder),
                        complete=self.complete_export,
                    )
        return metrics

    def made_from(self, config: Any, engine: Engine) -> dict[str, str]:
        """Digests of rows and initial weights, by flag: see ``raft.runs.provenance``."""
        rows = provenance.digest(part for row in [*self.rows, *self.held_out] for part in _contents(row))
        return {"--dataset_path": rows} | initial_weights(config, engine)

    def evaluate(self, run: RunDirectory, engine: Engine) -> Sums:
        """Measure, log and print the held-out metrics."""
        size = engine.training.per_device_train_batch_size
        batches = evaluation_batches(self.held_out, self.batching, micro_batch_size=size)
        with engine.as_exported():
            metrics = engine.evaluate(batches, self.loss_fn)
            text = self.describe(metrics)
        run.log({"step": engine.num_steps} | {f"eval/{name}": value for name, value in metrics.items()})
        if distributed.is_main():
            tqdm.write(f"step {engine.num_steps}: held-out {text}")
        return metrics


def load_data_set(config: Any, kinds: Collection[str]) -> Dataset:
    """Load the training and held-out rows of `raft sft`, `raft reward` or `raft dpo`: see ``load_split``."""
    data, reading = config.data, config.reading
    return load_split(data.dataset_path, data, kinds=kinds, reading=reading, max_rows=data.num_rows)


def encode_split(data: Dataset, encode: Callable[[Sequence[Row]], tuple[list[R], Tally]]) -> tuple[list[R], list[R]]:
    """Tokenise training and held-out rows, and print how many there are, and how many were skipped."""
    parts = []
    for name, rows in (("training", data.rows), ("held-out", data.held_out)):
        encoded, counts = encode(rows) if rows else ([], Tally())
        parts.append(encoded)
        if rows and distributed.is_main():
            changed = f" -> {len(encoded)} token rows" if len(encoded) != len(rows) else ""
            print(f"{name}: {len(rows)} rows{changed}" + (f"; {listed(counts)}" if counts else ""))
    if distributed.is_main() and (shared := num_shared(data.rows, data.held_out)):
        print(f"warning: {shared} of {len(data.held_out)} held-out rows are also training rows")
    for name, number in (("notes", data.skipped.remarks), ("skipped", data.skipped.left_out)):
        if distributed.is_main() and number:
            print(f"{name}: {listed(number)}")
    return parts[0], parts[1]


def _contents(row: TokenRow | PreferencePair) -> tuple[Any, ...]:
    """The parts of a row that training depends on."""
    if isinstance(row, TokenRow):
        return row.tokens, row.loss_mask, row.positions
    chosen, rejected = row.rows
    if row.margin is None:
        return *_contents(chosen), *_contents(rejected)
    return chosen.tokens, rejected.tokens, row.margin
