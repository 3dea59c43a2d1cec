"""The process group: ranks, collective operations, and the distribution of work. Also works with a single process.

The *store* is torch's key-value store, which all ranks can read and write without waiting for each other.
"""

import os
import socket
import sys
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from raft.core import devices
from raft.core.config import DDP_TIMEOUT
from raft.core.errors import UserError, describe_rank

MEET_WITHIN_MINUTES = 10
SAME_ERROR_WITHIN_SECONDS = 5
_timeout = timedelta(seconds=DDP_TIMEOUT)
_pre_collective_callbacks: list[Callable[[], None]] = []  # of the active before_each_collective() blocks
_background_groups: list[Any] = []  # holds the process group of make_background_gather(), once it exists
_num_runs = 0  # part of each counter's key in the store, so that a second run starts afresh; see renew_counters()
_is_alone = False  # whether the code runs inside alone()


def initialize(timeout_minutes: float = DDP_TIMEOUT / 60) -> None:
    """Join the process group: gloo on CPU, nccl on GPU. Without a launcher the group has one process.

    Only the first call in a process has an effect. That call sets how long a rank waits for the others.
    """
    global _timeout
    if dist.is_initialized():
        return
    _timeout = timedelta(minutes=timeout_minutes)
    for name, value in (("RANK", "0"), ("LOCAL_RANK", "0"), ("WORLD_SIZE", "1"), ("MASTER_ADDR", "127.0.0.1")):
        os.environ.setdefault(name, value)
    devices.check_usable()
    if torch.cuda.is_available():
        torch.cuda.set_device(local_rank())
    elif int(os.environ["WORLD_SIZE"]) > 1:
        _schedule_as_batch()
    if int(os.environ["WORLD_SIZE"]) == 1 and "MASTER_PORT" not in os.environ:
        # A group of one needs no port, so two runs on one machine cannot collide on it.
        dist.init_process_group(process_group_backend(), store=dist.HashStore(), rank=0, world_size=1)
    else:
        os.environ.setdefault("MASTER_PORT", "29500")
        store = dist.PrefixStore("default_pg", _meet())  # the prefix that torch itself gives its default group
        store.set_timeout(_timeout)
        _check_same_device(store)
        dist.init_process_group(
            process_group_backend(),
            store=store,
            timeout=_timeout,
            rank=int(os.environ["RANK"]),
            world_size=int(os.environ["WORLD_SIZE"]),
        )


def timeout() -> timedelta:
    """Return how long a rank waits for the others in a collective operation."""
    return _timeout


def _check_same_device(store: dist.Store) -> None:
    """Raise UserError if only some nodes can use their GPUs: gloo and NCCL would wait for each other."""
    if rank() == 0:
        store.set("raft_backend", process_group_backend())
    elif store.get("raft_backend").decode() != process_group_backend():
        if torch.cuda.is_available():
            mismatch = f"{socket.gethostname()} has a usable GPU, but the first node has none."
        else:
            mismatch = f"{socket.gethostname()} has no usable GPU, but the first node has one."
        raise UserError(f"{mismatch} {devices.problem() or 'Run raft doctor on both.'}")


def _schedule_as_batch() -> None:
    """Keep the threads that gloo starts from preempting this thread, on Linux.

    If the ranks occupy all cores, small collective operations then take less time.
    """
    if sys.platform == "linux":
        with suppress(AttributeError, OSError):
            if os.sched_getscheduler(0) == os.SCHED_OTHER:
                os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


def _meet() -> Any:
    """Wait for all ranks at the address of rank 0, and return the store that they share.

    Raises:
        UserError: if the port is in use, or some ranks do not connect in time.
    """
    address = f"{os.environ['MASTER_ADDR']}:{os.environ['MASTER_PORT']}"
    try:
        store, *_ = next(dist.rendezvous("env://", timeout=timedelta(minutes=MEET_WITHIN_MINUTES)))
        return store
    except (dist.DistNetworkError, dist.DistStoreError) as error:
        reason = str(error).splitlines()[0]
        if "EADDRINUSE" in str(error):
            raise UserError(f"MASTER_PORT: {address} is in use. Choose another port on all nodes.") from error
        raise UserError(
            f"MASTER_ADDR, MASTER_PORT: {describe_rank()} did not meet all other ranks at {address}: {reason} Set the "
            "same address and port on all nodes, and check that they can reach it."
        ) from error


def process_group_backend() -> str:
    return "cpu:gloo,cuda:nccl" if torch.cuda.is_available() else "gloo"


def shutdown() -> None:
    """Leave the process group."""
    if dist.is_initialized():
        # torch can deadlock here: Gloo's thread needs the GIL to release the last collective, while
        # destroy_process_group holds the GIL and waits for that thread. Sleeping releases the GIL first.
        time.sleep(0.1 if dist.get_world_size() > 1 else 0)
        _background_groups.clear()
        dist.destroy_process_group()


@contextmanager
def alone() -> Iterator[None]:
    """Act as rank 0 of a world of size 1 in this block, for work that other ranks do not take part in."""
    global _is_alone
    was_alone, _is_alone = _is_alone, True
    try:
        yield
    finally:
        _is_alone = was_alone


def rank() -> int:
    """Global rank of this process."""
    if _is_alone:
        return 0
    return dist.get_rank() if dist.is_initialized() else int(os.environ.get("RANK", "0"))


def world_size() -> int:
    """Number of processes."""
    if _is_alone:
        return 1
    return dist.get_world_size() if dist.is_initialized() else int(os.environ.get("WORLD_SIZE", "1"))


def local_rank() -> int:
    """Rank of this process on its machine, which is the index of its GPU."""
    return int(os.environ.get("LOCAL_RANK", "0"))


def is_main() -> bool:
    """Whether this process writes files and prints."""
    return rank() == 0


def device() -> torch.device:
    """Device of this process."""
    return torch.device("cuda", local_rank()) if torch.cuda.is_available() else torch.device("cpu")


@contextmanager
def before_each_collective(help_others: Callable[[], None]) -> Iterator[None]:
    """Call ``help_others`` before each collective operation in this block, where this rank may wait for others.

    ``help_others`` must return only when all ranks have called it. ``raft.models.sharding`` uses it to supply this
    rank's weight shards to the ranks that are still running a model.
    """
    _pre_collective_callbacks.append(help_others)
    try:
        yield
    finally:
        _pre_collective_callbacks.pop()


def _call_pre_collective_callback() -> None:
    if _pre_collective_callbacks:
        _pre_collective_callbacks[-1]()


def max_without_callback(number: int) -> int:
    """Like :func:`all_reduce_max`, for use inside a callback of :func:`before_each_collective`, without recursion."""
    if world_size() == 1:
        return number
    maximum = torch.tensor(number)
    dist.all_reduce(maximum, op=dist.ReduceOp.MAX)
    return int(maximum)


def barrier() -> None:
    """Wait for all ranks."""
    if world_size() > 1:
        _call_pre_collective_callback()
        dist.barrier()


def broadcast[T](value: T) -> T:
    """Return rank 0's picklable value on every rank."""
    if world_size() == 1:
        return value
    _call_pre_collective_callback()
    objects: list[Any] = [value]
    dist.broadcast_object_list(objects, src=0)
    return objects[0]


def all_gather[T](value: T) -> list[T]:
    """Return the picklable values of all ranks, ordered by rank."""
    if world_size() == 1:
        return [value]
    _call_pre_collective_callback()
    return _gather_by_broadcast(value)


def _gather_by_broadcast[T](value: T, group: Any = None) -> list[T]:
    """Broadcast each rank's value in turn, because ``all_gather_object`` pads all of them to the largest."""
    values: list[T] = []
    for source_rank in range(dist.get_world_size()):
        objects: list[Any] = [value]
        dist.broadcast_object_list(objects, src=source_rank, group=group)
        values += objects
    return values


def make_background_gather[T]() -> Callable[[T], list[T]]:
    """Return an :func:`all_gather` with its own process group, for a background thread. Call this on all ranks."""
    if world_size() == 1:
        return lambda value: [value]
    if not _background_groups:
        _background_groups.append(dist.new_group(backend="gloo", timeout=_timeout))
    return partial(_gather_by_broadcast, group=_background_groups[0])


def map_shares[T](
    work: Callable[[Sequence[Any]], Sequence[T]], items: Sequence[Any], *, min_items: int = 512
) -> list[T]:
    """Split the items over the ranks, and return all results on every rank. All ranks must pass the same items.

    With fewer than ``min_items`` items, every rank processes all items. A UserError on any rank is raised on all ranks.
    """
    if world_size() == 1 or len(items) < min_items:
        return [*work(items)]
    start, end = len(items) * rank() // world_size(), len(items) * (rank() + 1) // world_size()
    local_outcome: Sequence[T] | UserError
    try:
        local_outcome = work(items[start:end])
    except UserError as error:
        local_outcome = error
    results: list[T] = []
    for rank_outcome in all_gather(local_outcome):
        if isinstance(rank_outcome, UserError):
            raise rank_outcome
        results += rank_outcome
    return results


def reduce_sum(values: torch.Tensor) -> torch.Tensor:
    """Element-wise sum over ranks, as a new tensor on the same device."""
    return _all_reduce(values, dist.ReduceOp.SUM)


def reduce_max(values: torch.Tensor) -> torch.Tensor:
    """Element-wise maximum over ranks, as a new tensor on the same device."""
    return _all_reduce(values, dist.ReduceOp.MAX)


def _all_reduce(values: torch.Tensor, operation: Any) -> torch.Tensor:
    if world_size() == 1:
        return values
    _call_pre_collective_callback()
    result = values.clone()
    dist.all_reduce(result, op=operation)
    return result


def all_reduce_max(value: int) -> int:
    """Maximum of a Python integer over ranks. For a tensor, use :func:`reduce_max`."""
    if world_size() > 1:
        _call_pre_collective_callback()
    return max_without_callback(value)


def take_chunks(name: str, num_chunks: int) -> Iterator[int]:
    """Yield chunks for this rank to process; together the ranks get each of ``range(num_chunks)`` once.

    Ranks take chunks dynamically from a counter in the process group's store, so a slow rank does not block others.

    Args:
        name: unique in the run, such as ``"3/sampling"``, because each counter can be used only once; see
            :func:`renew_counters`.
        num_chunks: number of chunks.
    """
    if world_size() == 1:
        yield from range(num_chunks)
        return
    store = dist.distributed_c10d._get_default_store()
    while True:
        chunk = store.add(_counter_key(name), 1) - 1  # claims a chunk: add() is atomic, and returns the new count
        if chunk >= num_chunks:
            return
        yield chunk


def end_chunks(name: str) -> None:
    """Stop handing out chunks, by moving the counter past the last one. Each rank finishes its current chunk."""
    if world_size() > 1:
        dist.distributed_c10d._get_default_store().add(_counter_key(name), 2**40)


def is_error_of_all(message: str) -> bool:
    """Wait briefly to learn whether all ranks fail with this message, so that only one rank needs to print it.

    The ranks count themselves in the store, because some of them may be stuck in a collective operation.
    """
    if not dist.is_initialized():
        return True
    key = f"raft/{_num_runs}/errors/{zlib.crc32(message.encode(errors='replace'))}"
    deadline = time.monotonic() + SAME_ERROR_WITHIN_SECONDS
    store = dist.distributed_c10d._get_default_store()
    try:
        num_ranks = store.add(key, 1)
        while num_ranks < world_size() and time.monotonic() < deadline:
            time.sleep(0.01)
            num_ranks = store.add(key, 0)  # only reads the count
    except dist.DistError:  # the process that held the store has ended
        return False
    return num_ranks >= world_size()


def renew_counters() -> None:
    """Let another run in the same processes use the names of :func:`take_chunks` again. Call it on all ranks."""
    global _num_runs
    _num_runs += 1


def _counter_key(name: str) -> str:
    return f"raft/{_num_runs}/chunks/{name}"


def from_rank_0[T](work: Callable[[], T]) -> T:
    """Do work on rank 0 only, such as reading its files. All ranks return its result, or raise its UserError."""
    if world_size() == 1:
        return work()
    outcome: Any = None
    if is_main():
        try:
            with alone():
                outcome = work()
        except UserError as error:
            outcome = error
    outcome = broadcast(outcome)
    if isinstance(outcome, UserError):
        raise outcome
    return outcome
