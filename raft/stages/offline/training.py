"""Train on a fixed data set, with evaluations, checkpoints and resuming.

`raft sft`, `raft reward` and `raft dpo` share this code. They differ only in their rows, their loss and their model.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import KW_ONLY, dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from statistics import fmean
from typing import Any

from raft.core import distributed, text_files
from raft.core.config import TrainingConfig
from raft.core.optional_work import extra
from raft.core.progress import tqdm
from raft.data import seen_prompts
from raft.data.tokens.batching import Batching
from raft.data.tokens.token_rows import PreferencePair, TokenRow
from raft.engine.build import initial_weights
from raft.engine.engine import Engine
from raft.engine.export import export, export_again
from raft.engine.keeper import Keeper
from raft.engine.loop import NonfiniteHandler, SecondLoss, train_steps
from raft.engine.losses import evaluate_by_row, evaluation_batches
from raft.engine.retention import delete_default_checkpoints, write_evicting_best
from raft.engine.sums import LossFn, Sums
from raft.evaluation.examples import screen_examples
from raft.evaluation.verdict.decision import decide
from raft.evaluation.verdict.offline import HeldOutRows, OfflineRun, steps_to_average
from raft.runs import resume_policy
from raft.runs.run_directory import RunDirectory
from raft.stages.ending import last_lines, try_ending
from raft.stages.offline.checkpoints import Checkpoints, save_policy
from raft.stages.offline.checks import Checks
from raft.stages.offline.progress import Clock, Interval, Progress, stopping_flags
from raft.stages.planning.estimate import training_disk
from raft.stages.start import claim_run_directory, finish_run, usual_rate


@dataclass(frozen=True)
class SupervisedTrainer:
    """The training of one model on fixed rows.

    Attributes:
        name: the label of the progress bar.
        rows: the tokenised training rows.
        held_out: the tokenised held-out rows. Without any, the run does not evaluate.
        batching: turns rows into batches.
        describe: returns the text to print for the metrics of an evaluation. It may also add metrics to that dict.
        complete_export: adds further files to a model in ``exports/``, given its folder.
        card_for: returns the model card for such a folder. An empty string selects the default language model card.
        seen: digests of the prompts that the trained model has seen, which the run records for ``raft export``.
        after_step: called on all ranks after each optimizer step.
        as_finished: returns a context manager in which the model is in its final form, such as with a fitted head.
        save_measured: saves the model in a folder, given its held-out metrics. If None, the usual export is used.
        held_out_history: the evaluations so far.
        after_checkpoint: called on all ranks after each checkpoint.
        second_loss: an additional loss in the optimizer steps, such as SFT's KL loss against forgetting.
        held_out_loss: replaces ``loss_fn`` in evaluations, and returns ``ItemisedSums``, which a verdict needs.
        before_checkpoint: called on all ranks before each checkpoint.
        finishing_seconds: an estimate of the time that ``as_finished`` takes after training.
        checks: run after training. Their time counts towards ``--max_minutes``.
    """

    name: str
    rows: Sequence[Any]
    held_out: Sequence[Any]
    loss_fn: LossFn
    batching: Batching
    describe: Callable[[Sums], str]
    complete_export: Callable[[Path], object] = lambda directory: None
    card_for: Callable[[Path], str] = lambda directory: ""
    seen: seen_prompts.Digests = field(default_factory=seen_prompts.union)
    _: KW_ONLY  # the fields of a subclass keep their positions
    after_step: Callable[[], None] = lambda: None
    as_finished: Callable[[], AbstractContextManager[None]] = nullcontext
    save_measured: Callable[[Path, Sums], object] | None = None
    held_out_history: Progress = field(default_factory=Progress)
    after_checkpoint: Callable[[], None] = lambda: None
    second_loss: SecondLoss | None = None
    held_out_loss: LossFn | None = None
    before_checkpoint: Callable[[], None] = lambda: None
    finishing_seconds: float = 0.0
    checks: Checks | None = None

    def run(self, run: RunDirectory, config: Any, engine: Engine, tokenizer: Any, *, save_steps: int) -> Sums:
        """Claim the run directory and train."""
        self.claim(run, config, engine, tokenizer)
        return self.train(run, config, engine, tokenizer, save_steps=save_steps)

    def claim(self, run: RunDirectory, config: Any, engine: Engine, tokenizer: Any) -> None:
        """Test that the run will be able to save its results, and then claim the run directory."""
        Interval.of(config, len(self.rows), len(self.held_out))  # raises for invalid flags before any write
        try_ending(run, engine, tokenizer, config, training_disk(config, engine.module))
        claim_run_directory(run, config, self.made_from(config, engine))
        seen_prompts.save(self.seen, run.path)

    def train(self, run: RunDirectory, config: Any, engine: Engine, tokenizer: Any, *, save_steps: int) -> Sums:
        """Train, from the last checkpoint if the run resumes. Evaluate at the start, at intervals, and at the end.

        Args:
            save_steps: write a checkpoint every N steps, unless it is 0.

        Returns:
            The metrics of the last evaluation, or {} without held-out rows.
        """
        flags, progress = stopping_flags(config), self.held_out_history
        interval = Interval.of(config, len(self.rows), len(self.held_out))
        clock = Clock(engine, flags.max_minutes, engine.total_steps, run.opened_at, finishing=self.finishing_seconds)
        checkpoints = self._checkpoints(run, config, clock, interval)
        if self.checks:
            clock.of_first_checks = self.checks.seconds if self.checks.are_on else None
            self.checks.has_time = cache(clock.has_time_for_checks)  # decide once for all checks
        progress.restore({})
        if run.resumes:
            self._resume(checkpoints, engine)
        _print_notes(run, config, clock.planned, engine.num_steps)

        def evaluate_and_check_stop(*, evaluates: bool) -> None:
            if self.held_out and (evaluates or engine.is_done) and engine.num_steps not in progress.evaluations:
                start = clock.seconds
                progress.evaluations[engine.num_steps] = self.evaluate(run, engine)
                clock.per_evaluation = clock.seconds - start
            if engine.num_steps in progress.evaluations:
                checkpoints.keep_best(lambda folder: self._export(folder, config, engine, tokenizer, progress.latest))
            progress.stopped = clock.stopped
            if not engine.is_done and engine.num_steps in progress.evaluations:
                progress.consider_stopping(flags)

        evaluate_and_check_stop(evaluates=engine.num_steps == 0)  # a resumed run may have no steps left
        for step in self._steps(run, config, engine, tokenizer, checkpoints.save, save_steps):
            clock.replan(checkpoints.keeper.ending_seconds(with_best=True))
            exports_now = config.data.export_steps > 0 and step % config.data.export_steps == 0
            evaluate_and_check_stop(evaluates=exports_now or interval.is_due(engine, progress))
            if exports_now:
                folder = run.path / f"exports/{step:06d}"
                write_evicting_best(run.path, partial(self._export, folder, config, engine, tokenizer), "an export")
            checkpoints.save_if_due()
        self._ensure_row_results(engine)
        if progress.stopped and distributed.is_main():
            remedy = "a higher --max_minutes" if clock.stopped else "--early_stopping none"
            advice = f" To continue: --resume with {remedy}" if (run.path / "checkpoints").is_dir() else ""
            print(f"stopping: {progress.stopped['reason']}.{advice}")
        return progress.latest

    def _checkpoints(self, run: RunDirectory, config: Any, clock: Clock, interval: Interval) -> Checkpoints:
        evaluates_midway = any(0 < period < clock.planned for period in (interval.steps, config.data.export_steps))
        policy = save_policy(config, clock.engine, evaluates_midway=evaluates_midway and bool(self.held_out))
        return Checkpoints(
            Keeper(run, {"model": clock.engine}, policy, clock.limit),
            self.held_out_history,
            clock,
            len(self.held_out),
            _digest(self.held_out),
            before_save=self.before_checkpoint,
            after_save=self.after_checkpoint,
        )

    def _resume(self, checkpoints: Checkpoints, engine: Engine) -> None:
        """Load the last checkpoint. If it lacks the results of the initial model, measure them first."""
        progress = self.held_out_history
        initial_metrics = self._ensure_row_results(engine) if checkpoints.lacks_initial_results() else {}
        initial_by_row = progress.by_row
        checkpoints.resume()
        progress.by_row |= initial_by_row
        if initial_metrics and engine.num_steps:  # best/ must beat the initial model
            progress.evaluations = {0: initial_metrics} | progress.evaluations

    def _ensure_row_results(self, engine: Engine) -> Sums:
        """Compute the per-row held-out results at this step, unless an evaluation has already recorded them."""
        if not (self.held_out and self.held_out_loss) or engine.num_steps in self.held_out_history.by_row:
            return {}
        with self.as_finished(), engine.as_exported():
            return self._measure(engine)

    def _measure(self, engine: Engine) -> Sums:
        if self.held_out_loss is None:
            batches = evaluation_batches(self.held_out, self.batching, **engine.batch_limits)
            return engine.evaluate(batches, self.loss_fn)
        metrics, columns = evaluate_by_row(engine, self.held_out, self.batching, self.held_out_loss)
        self.held_out_history.add_rows(engine.num_steps, columns)
        return metrics

    def _steps(
        self, run: RunDirectory, config: Any, engine: Engine, tokenizer: Any, save: Callable[[], None], save_steps: int
    ) -> Iterator[int]:
        """Take, log and yield the remaining optimizer steps, until the run is stopped."""
        num_done = engine.num_steps
        steps = train_steps(
            engine,
            self.rows,
            self.loss_fn,
            self.batching,
            epochs=range(config.training.num_train_epochs),
            seed=config.run.seed,
            save=save,
            nonfinite=NonfiniteHandler(run, tokenizer),
            save_steps=save_steps,
            skip_steps=num_done,
            replay=self.second_loss,
        )
        is_silent, losses = not distributed.is_main(), []
        with tqdm(desc=self.name, initial=num_done, total=engine.total_steps, unit="step", disable=is_silent) as bar:
            while not self.held_out_history.stopped and (metrics := next(steps, None)):
                self.after_step()
                if engine.num_steps % config.training.logging_steps == 0:
                    _log(run, engine.num_steps, "train", metrics)
                losses.append(metrics["loss"])
                bar.total = engine.total_steps
                bar.set_postfix(loss=f"{metrics['loss']:.4f}", refresh=False)
                bar.update()
                yield engine.num_steps
        if losses and not (self.held_out or is_silent):
            print(f"step {engine.num_steps}: training loss {_recent_loss(losses)}")

    def made_from(self, config: Any, engine: Engine) -> dict[str, str]:
        """Compute digests of the rows and the initial weights, by flag. A resumed run compares them with its own."""
        return {"--dataset_path": _digest([*self.rows, *self.held_out])} | initial_weights(config, engine)

    def evaluate(self, run: RunDirectory, engine: Engine) -> Sums:
        """Measure, log and print the held-out metrics."""
        with self.as_finished(), engine.as_exported():  # the metrics must be those of an export, which may be rounded
            metrics = self._measure(engine)
            text = self.describe(metrics)
        _log(run, engine.num_steps, "eval", metrics)
        if distributed.is_main():
            tqdm.write(f"step {engine.num_steps}: held-out {text}")
        return metrics

    def _export(self, folder: Path, config: Any, engine: Engine, tokenizer: Any, metrics: Sums | None = None) -> None:
        with self.as_finished():
            if metrics and self.save_measured:
                self.save_measured(folder, metrics)
            else:
                name, card = config.model.model_name_or_path, self.card_for(folder)
                export(engine, tokenizer, folder, base_model=name, card=card, complete=self.complete_export)


def _log(run: RunDirectory, step: int, group: str, metrics: Sums) -> None:
    """Log metrics with their group as a prefix, such as ``train/loss``."""
    run.log({"step": step} | {f"{group}/{name}": value for name, value in metrics.items()})


def _recent_loss(losses: Sequence[float]) -> str:
    """Average the last steps, because the loss of one step says more about its rows than about the model."""
    count = steps_to_average(len(losses))
    return f"{fmean(losses[-count:]):.4f}" + f" (mean of the last {count} steps)" * (count > 1)


def _print_notes(run: RunDirectory, config: Any, num_steps: int, num_done: int) -> None:
    """Say what is trained and for how long, and if ``--resume`` or ``--max_steps`` has no effect."""
    if not distributed.is_main():
        return
    training: TrainingConfig = config.training
    print(
        f"model: {config.model.model_name_or_path}; steps: {num_steps} (--num_train_epochs {training.num_train_epochs})"
    )
    if run.resumes and num_done == 0:
        print("there is no checkpoint yet (--save_steps): training starts again")
    if training.max_steps > num_steps:
        print(
            f"--max_steps {training.max_steps} has no effect: --num_train_epochs {training.num_train_epochs} takes "
            f"{num_steps} steps"
        )


def _digest(rows: Sequence[Any]) -> str:
    return resume_policy.digest(part for row in rows for part in _digested_fields(row))


def _digested_fields(row: TokenRow | PreferencePair) -> tuple[Any, ...]:
    """List the parts of a row that training depends on. Do not change this: stored runs have digests of it."""
    if isinstance(row, TokenRow):
        return row.tokens, row.loss_mask, row.positions, *row.values.values()
    chosen, rejected = row.rows
    if row.margin is None:
        return *_digested_fields(chosen), *_digested_fields(rejected)
    return chosen.tokens, rejected.tokens, row.margin


# ----------------------------------------------------------------------------------------------------------------------
# End a run on fixed rows with its verdict.


def conclude(
    run: RunDirectory, config: Any, checks: Checks, progress: Progress, rows: HeldOutRows, results: dict[str, Any]
) -> None:
    """Finish the run with its verdict and the stage's own ``results``. Call this after ``final/`` is written."""
    engine = checks.engine
    summary, has_card = {"num_steps": engine.num_steps} | results, run.command == "reward"
    if distributed.is_main() and 0 < progress.exported_best == engine.num_steps and not has_card:
        with extra("sharing the weights of final/ with best/"):
            export_again(run.path / "final", run.path / "best")
    if checks.omitted:
        summary["omitted_checks"] = checks.omitted
    if progress.exported_best and (run.path / "best").is_dir():  # best/ may have been deleted to make room
        summary |= {"best_step": progress.exported_best, "best": progress.evaluations.get(progress.exported_best, {})}
    if progress.stopped:
        summary["stopped"] = progress.stopped
    if distributed.is_main():
        with extra("the verdict"):
            settings = vars(config.data) | vars(config.training) | vars(config.stopping)
            settings["usual_rate"] = usual_rate(config)
            rows = replace(rows, by_step=progress.by_row)
            verdict = decide(OfflineRun(run.command, summary, progress.evaluations, settings, rows))
            for name, reason in checks.omitted.items():
                verdict["notes"].append(f"This verdict lacks {name}: {reason.rstrip('.')}.")
            summary["verdict"] = verdict
    finish_run(run, engine, summary, has_card=has_card, skip=config.run.skip)
    if distributed.is_main() and not progress.stopped:
        delete_default_checkpoints(run.path)


def print_verdict(run: Path) -> None:
    """Print a finished run's examples and its verdict. Users act on the last lines, so print nothing after this."""
    if distributed.is_main():
        summary = text_files.read_json_object(run / "summary.json")
        print("", *screen_examples(summary), last_lines(run, summary), sep="\n")
