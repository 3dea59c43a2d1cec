"""Keep the state of a run on disk.

* A *checkpoint* has everything that training needs to continue: weights, optimizer and the run's progress.
* The *journal* has the sampling and scoring that was done since the last checkpoint.
* An *export*, such as ``best/`` or ``final/``, is the policy in the format of transformers or peft.

``raft.engine.keeper`` writes the checkpoints and ``best/``. This module adds what only the on-policy loop has: the
journal, checkpoints inside an iteration, and writing in the background.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from raft.algorithms.loop.config import OnPolicyConfig, RaftConfig
from raft.algorithms.loop.progress import Progress
from raft.algorithms.loop.reporter import say
from raft.algorithms.loop.unseen_prompts import SeenInRun
from raft.core import distributed, signals
from raft.core.internals.of_deepspeed import full_shape
from raft.core.memory import device_memory
from raft.core.optional_work import Extra, extra, failing_together
from raft.data import seen_prompts
from raft.engine.checkpoint import remove_unfinished
from raft.engine.engine import Engine
from raft.engine.export import export_again, export_later
from raft.engine.keeper import Keeper, SavePolicy
from raft.engine.retention import (
    checkpoint_size,
    usual_minutes,
    write_freeing_space,
)
from raft.engine.time_limit import TimeLimit
from raft.runs.journal import Journal
from raft.runs.run_directory import RunDirectory

# On a CPU, a run writes in the background by default only if it meets both of these limits.
MIN_WEIGHTS_ON_CPU = 50_000_000  # trained weights; a checkpoint of at least this size keeps a disk busy for seconds
BYTES_PER_WEIGHT = 100  # required memory per trained weight; training and the queued copies take nearly half of it


def writes_in_background(flags: RaftConfig, num_trained: int, memory: int, *, on_gpu: bool) -> bool:
    """Resolve ``--write_in_background``. The default is true on GPUs, and on CPUs for a large model that fits."""
    if flags.write_in_background is not None:
        return flags.write_in_background
    return on_gpu or MIN_WEIGHTS_ON_CPU <= num_trained <= memory // BYTES_PER_WEIGHT


def minutes_between_checkpoints(flags: RaftConfig, num_trained: int) -> float | None:
    """Return the age of the last checkpoint at which the next one is due; None if only iterations count.

    The default is about one minute per GiB of checkpoint, so a small model gets a checkpoint after every iteration.
    """
    if flags.save_every_minutes is not None:
        return flags.save_every_minutes or None
    if flags.save_every_n_iterations is not None:
        return None
    return usual_minutes(num_trained)


@dataclass
class Checkpoints:
    """The part of a run that saves and restores its engines and its progress, and exports the policy.

    Attributes:
        recorded: the last iteration whose update is complete, and whose metrics are reported.
        exported: maps the name of each export that this process wrote to (iteration, optimizer steps) at that time.
        seen: the prompts that the policy has trained on, which are saved with checkpoints and exports.
        sample_bytes: the disk space that the samples of all iterations need.
    """

    config: OnPolicyConfig
    directory: RunDirectory
    progress: Progress
    journal: Journal
    engines: Mapping[str, Engine]
    tokenizer: Any
    recorded: int = 0
    exported: dict[str, tuple[int, int]] = field(default_factory=dict)
    seen: SeenInRun | None = None
    sample_bytes: int = 0
    keeper: Keeper = field(init=False)

    def __post_init__(self) -> None:
        flags, engines = self.config.raft, self.engines.values()
        num_trained = sum(full_shape(weight).numel() for engine in engines for weight in engine.trained)
        exported = self.engines["policy"].trained
        policy = SavePolicy(
            num_checkpoints=flags.save_total_limit,
            is_asked=bool(flags.save_every_minutes or flags.save_every_n_iterations),
            minutes=minutes_between_checkpoints(flags, num_trained),
            keeps_best="best" not in self.config.run.skip,
            deletes_outdated_best=True,  # best/ must hold the iteration that the run's records name as the best
            checkpoint_bytes=sum(checkpoint_size(item.module, item.zero_stage, item.trained) for item in engines),
            export_bytes=sum(full_shape(weight).numel() * weight.element_size() for weight in exported),
        )
        time_limit = TimeLimit(flags.max_minutes, lambda: sum(self.progress.seconds.values()))
        self.keeper = Keeper(self.directory, self.engines, policy, time_limit, self._remaining_sample_bytes)

    def _remaining_sample_bytes(self) -> int:
        fraction_left = 1 - self.progress.iteration / max(1, self.config.raft.num_raft_iteration)
        return int(fraction_left * self.sample_bytes)

    @contextmanager
    def guarding(self) -> Iterator[None]:
        """Wrap the loop: save a checkpoint on a stop signal, and start and join the writer thread if there is one."""
        policy = self.keeper.policy
        if policy.minutes and not self.config.raft.save_every_minutes:
            size = f"about {policy.checkpoint_bytes / 2**30:.1f} GiB"
            say(self.directory, f"--save_every_minutes {policy.minutes}: a checkpoint has {size}")
        if not self._writes_in_background():
            with self._saving_when_stopped():
                yield
            return
        with self.directory.backlog.in_background():
            with self._saving_when_stopped():
                yield
            with self.progress.timed("checkpoints"):
                self.directory.backlog.wait()

    def _writes_in_background(self) -> bool:
        device = distributed.device()
        num_weights = sum(full_shape(parameter).numel() for parameter in self.engines["policy"].trained)
        memory = device_memory(device, distributed.world_size())
        in_background = writes_in_background(self.config.raft, num_weights, memory, on_gpu=device.type != "cpu")
        return distributed.broadcast(in_background)  # ranks may have different memory, but must agree

    @contextmanager
    def _saving_when_stopped(self) -> Iterator[None]:
        """Write a checkpoint if a signal stops the run, and the policy has been trained since the last checkpoint."""
        try:
            yield
        except signals.Stopped:
            # A signal during training has already caused a checkpoint, so this is for sampling, scoring and evaluation.
            if self.keeper.has_unsaved_steps or self.keeper.has_failed("checkpoint"):
                self.save(self.recorded)
            raise

    def resume(self) -> None:
        """Restore the last checkpoint. The run then repeats all later work that is not in the journal."""
        progress = self.progress
        state = self.keeper.resume()
        progress.restore(state, self.config.stopping)
        # Inside an iteration, the weights that sampled its responses are gone, so the journal must have every result.
        is_within_iteration = progress.steps_taken > 0
        self.journal.complete = is_within_iteration and state.get("needs_journal", True)
        if distributed.is_main():
            self.directory.forget_after(progress.iteration)
        self.recorded = progress.iteration
        steps = f"+{progress.steps_taken} optimizer steps of the next"
        say(self.directory, f"resumed after iteration {progress.iteration} ({steps})")
        if not is_within_iteration:
            self.keep_best()  # the process may have died between the checkpoint and the export to best/

    def after_iteration(self, is_last: bool) -> None:
        """Write a checkpoint if one is due, and export the policy if it is the best so far."""
        if self._is_due(is_last):
            self.keeper.try_checkpoint(self._save_after_iteration, is_required=self.keeper.policy.is_asked)
        self.keep_best()

    def _save_after_iteration(self) -> None:
        self.save(self.progress.iteration, is_default=not self.keeper.policy.is_asked)
        self._clear_journal()

    def _is_due(self, is_last: bool) -> bool:
        """Whether to write a checkpoint after the current iteration. All ranks must call this together."""
        interval = self.config.raft.save_every_n_iterations
        if self.keeper.is_overdue():
            return True
        if interval and self.progress.iteration % interval == 0:
            return True
        return is_last and (bool(interval) or self.keeper.policy.minutes is not None)

    def within_iteration(self) -> None:
        """Write a checkpoint during training. A run that resumes from it reads the samples from the journal."""
        self.save(self.progress.iteration - 1, within=True)
        self.keeper.attempts.pop("checkpoint", None)

    def save(self, number: int, *, within: bool = False, is_default: bool = False) -> None:
        """Write the checkpoint after iteration ``number``. With ``within``, it includes steps of the next iteration."""
        state = vars(self.progress) | {"iteration": number}
        with self.progress.timed("checkpoints"):
            self.directory.backlog.wait(until_mark=True)  # the backlog may still be deleting old files of the journal
            journal_files = self.journal.files_in_use() if within else ()
            with failing_together():
                if distributed.is_main():  # first, so that the seen-prompts file covers every checkpoint
                    self._seen_writer()(self.directory.path)
            self.keeper.save(number, state, is_default=is_default, within=within, needs=journal_files)

    def keep_best(self) -> None:
        """Export the policy to ``best/`` if it has been trained, and is the best so far."""
        if 0 < self.progress.iteration == self.progress.best_iteration:
            self.keeper.replace_best(self.progress.iteration, partial(self.export, "best"))

    def _share_final_with_best(self) -> None:
        """Link ``best/`` to ``final/`` if the last policy is the best, but had no time or space for an export."""
        is_best = 0 < self.progress.iteration == self.progress.best_iteration
        if not is_best or not self.keeper.policy.keeps_best or not distributed.is_main():
            return
        path = self.directory.path
        if not (path / "best").is_dir():
            with extra("sharing the weights of final/ with best/"):
                export_again(path / "final", path / "best")

    def export(self, name: str) -> None:
        """Save the policy for transformers, or its adapter for peft, to the folder ``name`` of the run directory.

        If another export already has the same weights, as ``best/`` and ``final/`` often do, its files are reused.
        """
        if name != "final":
            self._export(name)
        elif self.directory.backlog.defers:  # the end of the run tries again
            with Extra("writing final/ in the background", is_joint=True).attempt() as saving:
                self._export(name)
            self.keeper.attempts[name] = saving
        else:
            write_freeing_space(self.directory.path, partial(self._export, name))
            self._share_final_with_best()

    def _is_written(self, name: str) -> bool:
        """Whether the export ``name`` exists, once any pending optional write of it has finished."""
        if name not in self.keeper.attempts:
            return True
        return not self.keeper.has_failed(name) and distributed.broadcast((self.directory.path / name).is_dir())

    def _export(self, name: str) -> None:
        policy = self.engines["policy"]
        backlog = self.directory.backlog
        path = self.directory.path / name
        version = (self.progress.iteration, policy.num_steps)
        equal_exports = [other for other, other_version in self.exported.items() if other_version == version]
        with self.progress.timed("saving"):
            equal_exports = [*filter(self._is_written, equal_exports)]
            if not equal_exports:
                base_model = self.config.model.model_name_or_path
                complete = self._seen_writer()
                export_later(backlog, policy, self.tokenizer, path, base_model=base_model, complete=complete)
            elif name not in equal_exports:
                with failing_together():
                    if distributed.is_main():
                        backlog.add(export_again, self.directory.path / equal_exports[0], path)
        self.exported[name] = version

    def _seen_writer(self) -> Callable[[Path], None]:
        """Return a function that writes the digests of the prompts that the policy has seen by now."""
        seen = self.seen.after(self.progress.cursor) if self.seen and distributed.is_main() else seen_prompts.NO_DIGESTS
        return partial(seen_prompts.save, seen)

    def close(self) -> None:
        """End a finished run: delete the journal, and the checkpoints inside an iteration, which depend on it."""
        if distributed.is_main():
            remove_unfinished(self.directory)
        self.journal.clear()
        self.directory.close()
        distributed.barrier()

    def _clear_journal(self) -> None:
        """Delete the journal's files once the new checkpoint is complete, because no resume needs them after that."""
        backlog = self.directory.backlog
        # An interrupted process may have left files of the next iteration, which this process is about to append to.
        # So delete them now: the writer thread might delete them after the first append.
        may_have_later_files = self.directory.resumes and not self.journal.was_cleared
        if may_have_later_files or not backlog.defers:
            if not self.keeper.has_failed("checkpoint"):
                self.journal.clear()
            return
        if distributed.is_main():
            for path in self.journal.files():
                backlog.add(path.unlink)
        backlog.mark()  # the next checkpoint waits for these deletions
        distributed.barrier()
