"""Save and restore a run's checkpoints atomically.

A checkpoint has ``state.json`` with the stage's own state, and a folder for each engine with its weights, optimizer,
schedule and random states. Its name is ``000003`` after iteration or step 3, or ``000003-000050`` at optimizer step 50
inside iteration 4.

A checkpoint is written to a temporary directory, gets a manifest with checksums, and is then renamed. Only then are old
checkpoints deleted. The run's write queue, its *backlog*, may do the writing in a background thread.
"""

import os
import re
import shutil
import sys
from collections.abc import Hashable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from copy import deepcopy
from pathlib import Path
from typing import Any

import torch
import xxhash
from safetensors.torch import load_file, save_file

from raft.core import distributed
from raft.core.errors import AlreadyComplete, UnusableCheckpoint, UserError
from raft.core.internals.deepspeed_checkpoints import (
    has_other_stage,
    load_other_stage,
    loading_only_data,
    loss_scalers,
    read_trained_names,
    resharded_load,
    save_states,
    saving_by,
)
from raft.core.internals.of_deepspeed import ignore_warnings
from raft.core.memory import free_memory
from raft.core.optional_work import failing_together
from raft.core.text_files import entries
from raft.engine.engine import Engine
from raft.models.classes import matching_stored_weights
from raft.runs import manifest, upgrade
from raft.runs.files import disk_full_as_oserror, sync_directory, write_json
from raft.runs.manifest import HashedFile
from raft.runs.run_directory import RunDirectory

STATE = "state.json"
SNAPSHOT = "snapshot.safetensors"  # holds Engine.snapshot, such as the weights of a reference policy


def save_checkpoint(
    engines: Mapping[str, Engine],
    run: RunDirectory,
    number: int,
    state: dict[str, Any],
    *,
    keep: int = 1,
    within: bool = False,
    needs: Sequence[Path] = (),
) -> None:
    """Write ``checkpoints/<number>`` on all ranks together. The run's write queue may finish it in the background.

    Args:
        engines: by name. Either all are saved or none. The checkpoint records the step count of the first engine.
        number: the last completed iteration or step.
        state: the stage's own state, as JSON values.
        keep: number of checkpoints to keep, including this one.
        within: the checkpoint is inside the iteration after ``number``. The next checkpoint of any kind replaces it,
            and it does not count towards ``keep``.
        needs: other files in the run directory that the checkpoint depends on.
    """
    checkpoints = run.path / "checkpoints"
    num_steps = next(iter(engines.values())).num_steps
    final = checkpoints / (f"{number:06d}-{num_steps:06d}" if within else f"{number:06d}")
    temporary = final.with_name(f"{final.name}.part")
    files = StateFiles(defers=run.backlog.defers)
    state = deepcopy(state)  # the caller may change it before it is written
    # A background thread needs its own channel between the ranks.
    gather: Any = distributed.make_background_gather() if files.defers else distributed.all_gather

    def finish_writing() -> None:
        """Write this rank's remaining files, collect the checksums of all ranks, and let rank 0 finish."""
        with _deleted_after_error(temporary):
            with failing_together(gather), disk_full_as_oserror(checkpoints):
                rank_entries = files.finish(temporary)
            all_entries = {name: entry for part in gather(rank_entries) for name, entry in part.items()}
            with failing_together(gather):
                if run.writes and distributed.is_main():
                    move_into_place(all_entries)

    def move_into_place(all_entries: Mapping[str, Any]) -> None:
        """Add state.json and the manifest, rename the temporary directory, and delete old checkpoints."""
        position = {"number": number, "num_steps": num_steps, "log_length": run.log_length()}
        write_json(temporary / STATE, position | state)
        manifest.write_manifest(temporary, needs, all_entries)
        shutil.rmtree(final, ignore_errors=True)
        os.replace(temporary, final)
        sync_directory(checkpoints)
        _remove_old(checkpoints, final, keep)

    # Wait until the previous checkpoint or export is written, so that only one copy of the weights is in host memory.
    run.backlog.wait(until_mark=True)
    with _deleted_after_error(temporary):
        _make_temporary_folders(temporary, engines)
        for name, engine in engines.items():
            save_engine(engine, temporary / name, files)
    run.backlog.add(finish_writing)
    run.backlog.mark()  # the next wait(until_mark=True) waits for finish_writing
    distributed.barrier()


def _make_temporary_folders(temporary: Path, engines: Mapping[str, Engine]) -> None:
    """Delete what interrupted saves have left, and create a folder for each engine; on all ranks together."""
    with failing_together():
        if distributed.is_main():
            for leftover in entries(temporary.parent, "*.part"):
                shutil.rmtree(leftover)
    with failing_together():
        for name in engines:
            (temporary / name).mkdir(parents=True, exist_ok=True)


@contextmanager
def _deleted_after_error(temporary: Path) -> Iterator[None]:
    try:
        yield
    except Exception:
        if distributed.is_main():
            shutil.rmtree(temporary, ignore_errors=True)
            with suppress(OSError):
                temporary.parent.rmdir()  # only if it is empty
        raise


def _remove_old(checkpoints: Path, newest: Path, keep: int) -> None:
    """Keep the latest ``keep`` checkpoints between iterations, and ``newest``. Delete the rest, even partial ones."""
    paths = _all_checkpoints(checkpoints)
    inside = [path for path in paths if _is_inside_iteration(path)]
    between = [path for path in paths if path not in inside]
    for old in [*between[:-keep], *inside]:
        if old != newest:
            shutil.rmtree(old)


def _is_inside_iteration(checkpoint: Path) -> bool:
    return "-" in checkpoint.name


def _all_checkpoints(checkpoints: Path) -> list[Path]:
    """List the directories named like a checkpoint, oldest first, including corrupt ones without a manifest."""
    paths = checkpoints.iterdir() if checkpoints.is_dir() else ()  # glob would take an unreadable folder for empty
    return sorted(path for path in paths if re.fullmatch(r"\d{6,}(-\d{6,})?", path.name))


def latest_states(run: Path) -> list[dict[str, Any]]:
    """Read the states of all checkpoints: a run resumes from an earlier checkpoint if the later ones are corrupt."""
    states = []
    for path in _all_checkpoints(run / "checkpoints"):
        with suppress(UserError):  # a damaged checkpoint is never resumed
            states.append(upgrade.state(path))
    return states


def as_in_checkpoint(run: RunDirectory, name: str) -> AbstractContextManager[None]:
    """On resume, make the model built in this block train the same layers as the checkpoint's engine ``name``."""
    for path in reversed(_all_checkpoints(run.path / "checkpoints") if run.resumes else []):
        with suppress(Exception):  # a corrupt file can raise anything, and load_latest reports it
            return matching_stored_weights(read_trained_names(upgrade.engine_folder(path, name) / "engine"))
    return matching_stored_weights(())  # no checkpoint to match


def check_resumable(run: RunDirectory, changed: Sequence[str]) -> None:
    """Check that a run can be resumed from a checkpoint or, if it is not complete, from its start.

    Args:
        changed: the flags with new values. They can take effect only at a checkpoint between iterations.

    Raises:
        AlreadyComplete: if there is nothing left to do.
        UserError: if flags have changed, and the run has no such checkpoint.
    """
    paths = _all_checkpoints(run.path / "checkpoints")
    if run.is_complete and not paths:
        if not changed:
            raise AlreadyComplete(run.path)
        raise UserError(
            f"--{changed[0]}: cannot change now: {run.path} is complete, without a checkpoint to continue from. To "
            f"train its model further, pass --model_name_or_path {run.path} with a new --output_dir, without --resume."
        )
    are_all_inside = bool(paths) and all(map(_is_inside_iteration, paths))
    if not (changed and are_all_inside):
        return
    number = int(paths[-1].name.partition("-")[0])
    if number > 0:  # past the first iteration, which alone could start again without a checkpoint
        raise UserError(
            f"--{changed[0]}: cannot change now: the only checkpoint ({paths[-1]}) is inside iteration {number + 1}. "
            "Resume with the old value and --save_every_n_iterations 1 until that iteration is done."
        )


def remove_unfinished(run: RunDirectory) -> None:
    """Delete checkpoints inside an iteration, on rank 0. They need the run's journal, which is deleted at its end."""
    for path in _all_checkpoints(run.path / "checkpoints"):
        if _is_inside_iteration(path):
            shutil.rmtree(path)


def load_latest(engines: Mapping[str, Engine], run: RunDirectory, *, keep: int = 1) -> dict[str, Any]:
    """Restore the newest valid checkpoint on all ranks and return its state, or {} if there is none.

    Truncate metrics.jsonl to the checkpoint's step, and delete all but the latest ``keep`` checkpoints. A corrupt
    checkpoint is reported and renamed, and the previous checkpoint is used instead.

    Raises:
        UnusableCheckpoint: if all checkpoints are corrupt, or a file cannot be read.
    """
    paths = distributed.broadcast(_all_checkpoints(run.path / "checkpoints"))
    while paths and (fault := manifest.find_corruption(paths[-1])):
        corrupt = paths.pop()
        problem = f"{corrupt} is corrupt: {fault}"
        is_in_first_iteration = corrupt.name.startswith("000000-")  # then the run can simply start again
        if not paths and not is_in_first_iteration:
            raise UnusableCheckpoint(
                f"--resume: {problem}, and there is no other checkpoint. Start again with the run's first command and "
                "--overwrite_output_dir true, without --resume."
            )
        distributed.barrier()
        if distributed.is_main():
            print(f"{problem}; {'using the previous checkpoint' if paths else 'starting again'}", file=sys.stderr)
            shutil.rmtree(corrupt.with_name(f"{corrupt.name}.damaged"), ignore_errors=True)
            os.replace(corrupt, corrupt.with_name(f"{corrupt.name}.damaged"))
        distributed.barrier()
    if not paths:
        run.truncate_log(0)
        return {}
    state = upgrade.state(paths[-1])
    for name, engine in engines.items():
        load_engine(engine, upgrade.engine_folder(paths[-1], name))
    run.truncate_log(state["log_length"])
    if distributed.is_main():
        _remove_old(run.path / "checkpoints", paths[-1], keep)
    distributed.barrier()
    return state


class StateFiles:
    """The files that one rank writes for a checkpoint, with the sizes and checksums for its manifest.

    Args:
        defers: only copy each state to host memory, so that training can continue while a thread calls :meth:`finish`.
            A state that is too large for such a copy is still written immediately.
    """

    def __init__(self, *, defers: bool = False) -> None:
        self.defers = defers
        self._waiting: list[tuple[Any, Path]] = []
        self._entries: dict[Path, dict[str, Any]] = {}

    def add(self, state: Any, path: Path) -> None:
        """Write a state to ``path``, now or in :meth:`finish`. The caller may change the state afterwards."""
        if self.defers:
            copy = host_copy(state)
            if copy is not None:
                self._waiting.append((copy, path))
                return
        self._write(state, path)

    def finish(self, directory: Path) -> dict[str, dict[str, Any]]:
        """Write the remaining files. Return the manifest entries of all files, by their path below ``directory``."""
        while self._waiting:
            self._write(*self._waiting.pop())
        return {os.path.relpath(path, directory): entry for path, entry in self._entries.items()}

    def _write(self, state: Any, path: Path) -> None:
        with open(path, "wb") as file:
            hashed: Any = HashedFile(file)
            torch.save(state, hashed)
            self._entries[path] = hashed.entry()


def host_copy(state: Any) -> Any:
    """Copy a nested state, with all its tensors in host memory.

    Returns:
        The copy, or None if it would take more than half of this rank's free host memory.
    """
    tensors = list(_tensors(state))
    # Tied weights are different tensor objects for the same memory. They are copied once, and so stay tied.
    distinct = {_location(tensor): tensor for tensor in tensors}
    free_bytes = free_memory(torch.device("cpu"), distributed.world_size())
    if sum(tensor.nbytes for tensor in distinct.values()) > free_bytes / 2:
        return None
    copies = {location: tensor.detach().to("cpu", copy=True) for location, tensor in distinct.items()}
    # deepcopy takes the objects that are in its memo from there, and copies everything else itself.
    memo = {id(tensor): copies[_location(tensor)] for tensor in tensors}
    return deepcopy(state, memo)


def _location(tensor: torch.Tensor) -> Hashable:
    """Return a key that is equal for tensors that view the same memory in the same way."""
    return tensor.device, tensor.data_ptr(), tensor.shape, tensor.stride(), tensor.dtype


def _tensors(value: Any) -> Iterator[torch.Tensor]:
    """Yield all tensors in nested mappings, lists and tuples."""
    if torch.is_tensor(value):
        yield value
    elif isinstance(value, Mapping):
        for part in value.values():
            yield from _tensors(part)
    elif isinstance(value, list | tuple):
        for part in value:
            yield from _tensors(part)


def save_engine(engine: Engine, directory: Path, files: StateFiles | None = None) -> None:
    """Write an engine's weights, optimizer, schedule, snapshot and random states to ``directory``.

    Args:
        files: collects the files for a checkpoint's manifest, and may write them later. By default, write them now.
    """
    files = files or StateFiles()
    counters = {"skipped_in_a_row": engine.skipped_in_a_row}
    errors: list[Exception] = []

    def write(state: Any, path: Path) -> None:
        try:
            if not errors:
                files.add(state, path)
        except Exception as error:  # raise it later, because the other ranks wait for this one inside DeepSpeed
            errors.append(error)

    with engine.context():
        with ignore_warnings(), saving_by(engine.deepspeed, write):
            write_other_files = save_states(engine.deepspeed, directory, counters)
        with failing_together(), disk_full_as_oserror(directory):
            if errors:
                raise errors.pop()
            write_other_files()
            cuda_state = torch.cuda.get_rng_state() if torch.cuda.is_available() else None
            files.add({"cpu": torch.get_rng_state(), "cuda": cuda_state}, directory / f"random-{distributed.rank()}.pt")
            if engine.snapshot and distributed.is_main():
                save_file(engine.snapshot, directory / SNAPSHOT)


def load_engine(engine: Engine, directory: Path) -> None:
    """Restore the state from :func:`save_engine`, on any number of ranks and at any ZeRO stage.

    On a different number of ranks, the weights and the optimizer stay the same, but dropout gets new seeds.

    Raises:
        UserError: if DeepSpeed cannot read the checkpoint, or if its optimizer state cannot be re-sharded.
    """
    saved_world_size = len(entries(directory, "random-*.pt"))  # every rank wrote one such file
    has_other_world_size = saved_world_size != distributed.world_size()
    counters = _load_deepspeed_state(engine, directory, has_other_world_size)
    follow_schedule(engine.scheduler)
    engine.skipped_in_a_row = counters.get("skipped_in_a_row", 0)
    engine.snapshot = {}
    if (directory / SNAPSHOT).exists():
        engine.snapshot = load_file(directory / SNAPSHOT)

    # Restore the random states. On another number of ranks, every rank derives a seed from rank 0's state.
    file = directory / f"random-{0 if has_other_world_size else distributed.rank()}.pt"
    with loading_only_data([file]):
        random_states = torch.load(file, weights_only=True)
    if has_other_world_size:
        torch.manual_seed(seed_for_new_world_size(random_states["cpu"], engine.num_steps))
    else:
        torch.set_rng_state(random_states["cpu"])
        if random_states["cuda"] is not None and torch.cuda.is_available():
            torch.cuda.set_rng_state(random_states["cuda"])


def _load_deepspeed_state(engine: Engine, directory: Path, has_other_world_size: bool) -> Mapping[str, Any]:
    """Restore the weights, the optimizer and the schedule. Return the counters that were stored with them."""
    if has_other_stage(directory / "engine", engine.zero_stage):  # saved at another ZeRO stage
        return load_other_stage(engine.deepspeed, engine.trained, directory / "engine")
    files = entries(directory / "engine", "*.pt")
    with ignore_warnings(), loading_only_data(files, loss_scalers()), ExitStack() as stack:
        if has_other_world_size and engine.zero_stage > 0:
            stack.enter_context(resharded_load(engine.deepspeed))
        path, counters = engine.deepspeed.load_checkpoint(str(directory), tag="engine", load_module_strict=False)
    if path is None:
        raise UserError(f"--resume: {directory} is not a checkpoint that DeepSpeed can read.")
    return counters


def follow_schedule(scheduler: Any) -> None:
    """Recompute the next step's learning rate after loading a checkpoint.

    The checkpoint has the rate of the interrupted run's schedule, but the resumed run may have a longer schedule.
    """
    factors = getattr(scheduler, "lr_lambdas", None)  # only a schedule that is a function of the step has them
    if factors is None:
        return
    rates = [base * factor(scheduler.last_epoch) for base, factor in zip(scheduler.base_lrs, factors, strict=True)]
    for group, rate in zip(scheduler.optimizer.param_groups, rates, strict=True):
        group["lr"] = rate
    scheduler._last_lr = rates


def seed_for_new_world_size(random_state: torch.Tensor, num_steps: int) -> int:
    """Derive a seed for this rank, in a run that resumes on another number of ranks.

    The saved random states then do not match the ranks. The seed is reproducible, and differs from rank to rank.

    Args:
        random_state: the state that rank 0 saved.
    """
    salt = f"{num_steps} {distributed.rank()} of {distributed.world_size()}".encode()
    return xxhash.xxh3_64_intdigest(random_state.numpy().tobytes() + salt) >> 1  # torch accepts 63 bits
