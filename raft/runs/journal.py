"""Share work between ranks, and journal its results, so that a restarted run reads them instead of computing again.

A *unit* is a piece of work, such as a chunk of responses or a batch of scores. Its *key* holds all of its inputs, and
the same key gives the same result on any rank at any time. A killed run therefore restarts from its last checkpoint
and finds its completed units here. A *task* is a named list of units, which are numbered from 0.

A journal is a directory with one file per rank and task, and one line per unit: a checksum, and then the JSON list
``[number, digest of the key, result]``. Truncated lines are ignored. A lost line only costs the time to repeat its
unit, so lines are flushed to disk at most once a second.

A run activates its journal with :func:`use_journal`, and then does its work through :func:`map_units`.
"""

import errno
import json
import math
import os
import re
import shutil
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from functools import cache
from pathlib import Path
from typing import Any

import xxhash

from raft.core import distributed, signals
from raft.core.concurrency import SharedIterator, on_this_gpu, run_in_threads
from raft.core.errors import UserError
from raft.core.progress import tqdm
from raft.core.terminal import warn_once
from raft.core.text_files import entries

_active_journal: ContextVar[Journal | None] = ContextVar("journal", default=None)
_SYNC_SECONDS = 1.0
_MIN_PREFETCH_BATCH = 8  # while more items are coming, wait for this many per batch, as servers may limit requests


def map_units(
    name: str,
    num_units: int,
    work: Callable[[int], Any],
    *,
    key: Callable[[int], Any],
    on_done: Callable[[int], object] = lambda number: None,
    num_threads: int = 1,
) -> list[Any]:
    """Process units of work on all ranks; each rank takes the next unit when it is ready.

    Args:
        name: the task's name, unique in the run.
        work: maps a unit's number to its result, a JSON value.
        key: maps a unit's number to everything that determines its result, a JSON value.
        on_done: called with the number of each unit that this rank has completed or read from the journal.
        num_threads: units that a rank processes concurrently; with 1, ``work`` runs in the calling thread.

    Returns:
        All results by number, on every rank.

    Raises:
        Stopped: on all ranks, after each has completed its current unit, if any rank was asked to stop.
        UserError: on all ranks, if ``work`` raised it on any of them.
    """
    with share_units(name, num_units, key=key, on_done=on_done) as units:
        run_in_threads(lambda number: units.finish(number, work(number)), units, num_threads)
    return units.results


class Units(SharedIterator):
    """An iterator over the numbers of the units that this rank computes. The caller must call :meth:`finish` for each.

    Attributes:
        known: the results that were read from the journal, by unit number.
        computed: the results that this rank has computed, by unit number.
        results: the results of all units from all ranks, set when the ``with`` block of :func:`share_units` ends.
    """

    results: list[Any]
    known: dict[int, Any]

    def __init__(self, name: str, missing: Sequence[int], key: Callable[[int], Any], on_done: Callable[[int], object]):
        super().__init__(self._take(missing))
        self.name, self.key, self.on_done = name, key, on_done
        self.journal = _active_journal.get()
        self.computed: dict[int, Any] = {}
        self._digests: dict[int, str] = {}

    def _take(self, missing: Sequence[int]) -> Iterator[int]:
        """Yield the missing units that this rank claims. ``take_chunks`` gives each position to only one rank."""
        for position in distributed.take_chunks(self.name, len(missing)):
            number = missing[position]
            self._digests[number] = _digest(self.name, self.key(number))  # now, because user code may mutate the key
            yield number

    def finish(self, number: int, value: Any) -> None:
        """Store the result of a unit, a JSON value. After a signal to stop, no rank gets another unit."""
        with self.lock:
            self.computed[number] = value
            if self.journal:
                digest = self._digests.get(number) or _digest(self.name, self.key(number))
                self.journal.write(self.name, number, digest, value)
            self.on_done(number)
            if signals.requested():
                self.close()
                distributed.end_chunks(self.name)


@contextmanager
def share_units(
    name: str, num_units: int, *, key: Callable[[int], Any], on_done: Callable[[int], object] = lambda number: None
) -> Iterator[Units]:
    """Like :func:`map_units`, but the caller runs the loop: ``for number in units: units.finish(number, result)``."""
    journal = _active_journal.get()
    journaled: dict[int, Any] = {}
    if journal:
        # Rank 0 decides which units are missing, because the others may see other files.
        journaled = distributed.broadcast(journal.read(name, num_units, key))
    for number in journaled:
        on_done(number)
    missing = [number for number in range(num_units) if number not in journaled]
    if missing and journal and journal.complete:
        raise _incomplete_error(journal, name)
    units = Units(name, missing, key, on_done)
    units.known = journaled
    error = None  # this rank's error, which ``_gather_results`` raises on all ranks
    try:
        yield units
    except UserError as raised:
        error = raised
    finally:
        if journal:
            journal.close()
    results = journaled | _gather_results(units.computed, error)
    assert len(results) == num_units, f"{name}: every unit is done exactly once"
    units.results = [results[number] for number in range(num_units)]


def _gather_results(local_results: dict[int, Any], error: UserError | None) -> dict[int, Any]:
    """Gather the results of all ranks by unit number. Raise any rank's error or stop request on every rank."""
    parts = distributed.all_gather((local_results, error, signals.requested()))
    # Check for a stop before the errors, because a signal also makes a waiting request fail.
    if signal_number := max(signal for _, _, signal in parts):
        raise signals.Stopped(signal_number)
    for _, failure, _ in parts:
        if failure is not None:
            raise failure
    return {number: value for part, _, _ in parts for number, value in part.items()}


def unit_size(name: str, num_items: int, limit: int) -> int:
    """Choose up to ``limit`` items per unit, on all ranks together. A unit's result must be a list of its items.

    100 items on 4 ranks give units of 25 items, if the limit allows. A task that is already in the journal keeps the
    size of its first unit, so that a run can resume on another number of ranks.
    """
    size = math.ceil(num_items / distributed.world_size())
    if journal := _active_journal.get():
        units = journal.units_of(name) if distributed.is_main() else ()
        first_unit_sizes = (len(result) for number, _, result in units if number == 0)
        size = distributed.broadcast(next(first_unit_sizes, size))
    return max(1, min(size, limit))


def flatten_units(units: Sequence[Sequence[int]], results: Sequence[Sequence[Any]]) -> list[Any]:
    """Put batched results back in order: units ``[[2, 0], [1]]`` and results ``[[c, a], [b]]`` give ``[a, b, c]``."""
    by_index: dict[int, Any] = {}
    for indices, values in zip(units, results, strict=True):
        by_index.update(zip(indices, values, strict=True))
    return [by_index[index] for index in range(len(by_index))]


def compute_once[T](name: str, work: Callable[[], T]) -> T:
    """Run ``work`` on all ranks together, and journal its JSON result. After a restart, read the result instead."""
    journal = _active_journal.get()
    if journal is None:
        return work()
    # The task has a single unit, whose number is 0 and whose key is None.
    journaled: dict[int, T] = distributed.broadcast(journal.read(name, 1, lambda _: None))
    if journaled:
        return journaled[0]
    if journal.complete:
        raise _incomplete_error(journal, name)
    value = work()
    if distributed.is_main():
        journal.write(name, 0, _digest(name, None), value)
        journal.close()
    return value


def discard_units(name: str) -> None:
    """Delete the completed units of a task, on all ranks together; a restart repeats them."""
    if journal := _active_journal.get():
        distributed.barrier()  # all ranks have read them
        if distributed.is_main():
            for path in journal.files_of(name):
                path.unlink()


def is_recording() -> bool:
    """Whether a journal is active, as it is when a run calls a user's function."""
    return _active_journal.get() is not None


@contextmanager
def use_journal(journal: Journal | None) -> Iterator[Journal | None]:
    """Record the units of :func:`map_units` and :func:`compute_once` in ``journal``. None disables recording."""
    token = _active_journal.set(journal)
    try:
        yield journal
    finally:
        _active_journal.reset(token)


class Journal:
    """Completed units of a run.

    Attributes:
        directory: where every rank writes. Units that rank 0 cannot read there are repeated.
        complete: whether the journal must already have every unit. That holds after a resume in the middle of an
            iteration: the model has been trained since, so it would compute other results.
        was_cleared: whether this process has called :meth:`clear`. If so, no file of a killed process is left.
    """

    def __init__(self, directory: Path, *, suffix: str = "") -> None:
        self.directory = directory
        self.complete = False
        self.was_cleared = False
        self._suffix = suffix  # of the file names, so that a Prefetcher and the main thread use separate files
        self._file: Any = None
        self._last_sync_time = 0.0
        self._tasks_read: set[str] = set()  # the tasks that this process has looked up, as file names

    def read(self, name: str, num_units: int, key: Callable[[int], Any]) -> dict[int, Any]:
        """Read the values of completed units by number; units with another key or a corrupt line are skipped."""
        expected_digest = cache(lambda number: _digest(name, key(number)))
        units = self.units_of(name)
        return {
            number: value for number, digest, value in units if number < num_units and digest == expected_digest(number)
        }

    def units_of(self, name: str) -> list[tuple[int, str, Any]]:
        """Read number, digest and value of every intact line of a task."""
        self._tasks_read.add(_file_name(name))
        lines = (line for path in self.files_of(name) for line in path.read_bytes().splitlines())
        return [unit for unit in map(_parse_line, lines) if unit]

    def write(self, name: str, number: int, digest: str, value: Any) -> None:
        """Append a completed unit; it survives a killed process at once, and a power loss after the next fsync."""
        if self._file is None:
            self.directory.mkdir(parents=True, exist_ok=True)
            path = self.directory / f"{_file_name(name)}.rank{distributed.rank()}{self._suffix}.jsonl"
            # Without a buffer, each line is written in one system call.
            self._file = open(path, "ab", buffering=0)  # noqa: SIM115
            if self._file.tell():  # a killed process may have left an unfinished line
                self._file.write(b"\n")
        text = json.dumps([number, digest, value]).encode()
        line = xxhash.xxh3_64_hexdigest(text).encode() + b" " + text + b"\n"
        if self._file.write(line) != len(line):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), self._file.name)
        if time.monotonic() - self._last_sync_time > _SYNC_SECONDS:
            os.fsync(self._file.fileno())
            self._last_sync_time = time.monotonic()

    def close(self) -> None:
        """Flush everything to disk."""
        if self._file is not None:
            os.fsync(self._file.fileno())
            self._file.close()
            self._file = None

    def files(self) -> list[Path]:
        """List all files of the journal."""
        return entries(self.directory, "*.jsonl")

    def files_in_use(self) -> list[Path]:
        """List the files that a checkpoint inside an iteration depends on: those of the tasks that this process ran.

        A killed process may have left files of later tasks. They are excluded, because they will still grow.
        """
        return [path for path in self.files() if path.name.rpartition(".rank")[0] in self._tasks_read]

    def files_of(self, name: str) -> list[Path]:
        """List the files with the units of a task."""
        return sorted(self.directory.glob(f"{_file_name(name)}.rank*.jsonl"))

    def clear(self) -> None:
        """Delete all units, once a checkpoint includes their effect."""
        self.was_cleared = True
        if distributed.is_main():
            shutil.rmtree(self.directory, ignore_errors=True)
        distributed.barrier()


class Prefetcher:
    """Background threads that compute I/O-bound results, such as a server's scores, while the device is sampling.

    The caller adds (key, item) pairs as they arise, and later collects the results by key. Results are journaled. A
    failure only stops the prefetching: the caller then computes the missing results itself, and gets the error there.

    Args:
        name: the task's name in the journal.
        work: maps a batch of items to one JSON value per item. None leaves that item to the caller.
    """

    def __init__(
        self, name: str, work: Callable[[list[Any]], Sequence[Any]], batch_size: int, num_threads: int
    ) -> None:
        self._name, self._work = name, work
        self._batch_size, self._num_threads = batch_size, num_threads
        self._min_batch_size = min(batch_size, _MIN_PREFETCH_BATCH)
        # Batches form as items arrive, so they have no stable number or key. Each is therefore journaled as unit 0 with
        # a fixed digest ("ahead" marks prefetched work), and its value is a dict of results by key.
        self._line_digest = _digest(name, "ahead")
        self._results: dict[str, Any] = {}
        self._journal: Journal | None = None
        self._is_closed = False
        if journal := _active_journal.get():
            self._journal = Journal(journal.directory, suffix="-ahead")  # the main thread writes to the usual file
            self._is_closed = journal.complete  # then the journal has all results, so nothing is computed
            for _, digest, results in journal.units_of(name):
                if digest == self._line_digest:
                    self._results |= results
        self._added_keys = set(self._results)
        self._queue = deque[list[tuple[str, Any]]]()  # groups of pairs; a group is never split between batches
        self._num_running = 0  # threads
        self._condition = threading.Condition()  # guards the queue, the results and the number of threads

    def add(self, items: Sequence[tuple[str, Any]], *, together: bool = False) -> None:
        """Queue the items with new keys. With ``together``, queue all items as one group if any key is new."""
        new_items = {key: item for key, item in items if key not in self._added_keys}
        self._added_keys.update(new_items)
        with self._condition:
            if together and new_items:
                self._queue.append([*items])
            else:
                self._queue.extend([pair] for pair in new_items.items())
            self._start_threads()

    def results(self, progress: str | None) -> dict[str, Any]:
        """Wait for all ranks, and return their results. After a stop request, wait only for the running batches.

        Args:
            progress: the label of the progress bar; None for no bar.
        """
        with self._condition:
            self._min_batch_size = 1  # no more items are coming, so the last few must not wait for a batch
            self._start_threads()
        is_hidden = progress is None or not distributed.is_main() or not self._num_running
        with (
            self._condition,
            tqdm(total=len(self._added_keys), desc=progress, unit="text", leave=False, disable=is_hidden) as bar,
        ):
            while self._num_running:
                if signals.requested():
                    self._is_closed = True
                bar.update(len(self._results) - bar.n)
                self._condition.wait(0.2)
        self.close()
        return {key: value for part in distributed.all_gather(self._results) for key, value in part.items()}

    def close(self) -> None:
        """Start no more batches, and stop writing to the journal."""
        with self._condition:
            self._is_closed = True
            if self._journal:
                self._journal.close()
                self._journal = None

    def _start_threads(self) -> None:
        """Start a thread for each batch that is ready, up to the limit. The caller holds ``_condition``."""
        num_batches = 0 if self._is_closed else len(self._queue) // self._min_batch_size
        for _ in range(min(num_batches, self._num_threads - self._num_running)):
            self._num_running += 1
            threading.Thread(target=copy_context().run, args=(on_this_gpu(self._process_batches),), daemon=True).start()

    def _process_batches(self) -> None:
        while batch := self._next_batch():
            try:
                values = zip(batch, self._work([item for _, item in batch]), strict=True)
                computed = {key: value for (key, _), value in values if value is not None}
                with self._condition:
                    self._results |= computed
                    if self._journal:
                        self._journal.write(self._name, 0, self._line_digest, computed)
            # Catch a Rust panic too, or results() would wait for this thread forever.
            except BaseException as error:
                self._is_closed = True
                warn_once(f"work beside sampling failed ({type(error).__name__}), and is repeated after sampling.")

    def _next_batch(self) -> list[tuple[str, Any]]:
        """Take a batch from the queue. An empty batch means that the calling thread ends."""
        with self._condition:
            batch: list[tuple[str, Any]] = []
            if len(self._queue) >= self._min_batch_size and not self._is_closed:
                while self._queue and len(batch) < self._batch_size:
                    batch += self._queue.popleft()
            if not batch:
                self._num_running -= 1
            self._condition.notify_all()
            return batch


def _incomplete_error(journal: Journal, name: str) -> UserError:
    return UserError(
        f"--resume: {journal.directory} is missing part of {name}, which the last checkpoint needs (prompts or code "
        "changed?). Delete that checkpoint (name with a dash) to resume from the previous one."
    )


def _file_name(name: str) -> str:
    """Return a task's file name. Invalid characters are replaced, and a hash keeps the name unique."""
    return f"{re.sub(r'[^a-zA-Z0-9_-]', '_', name)}.{xxhash.xxh32_hexdigest(name.encode())}"


def _digest(name: str, key: Any) -> str:
    """Digest a task's name and a unit's key."""
    return str(xxhash.xxh3_64_hexdigest(json.dumps([name, key], sort_keys=True, default=str).encode()))


def _parse_line(line: bytes) -> tuple[int, str, Any] | None:
    checksum, _, text = line.partition(b" ")
    if not text or xxhash.xxh3_64_hexdigest(text).encode() != checksum:
        return None
    number, digest, value = json.loads(text)
    return number, digest, value
