"""Measure available memory, and halve a batch on OOM."""

import ctypes
import gc
import os
import re
import resource
import sys
from collections.abc import Callable, Iterator
from functools import partial
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from raft.core.devices import describe_refusal
from raft.core.terminal import warn_once

if TYPE_CHECKING:
    import torch

_ROOT = Path("/")


class _CgroupFiles(NamedTuple):
    """The place where a version of Linux's control groups reports the memory of a container or job."""

    folder: str
    limit_file: str
    usage_file: str
    stat_prefix: str  # of the file cache's entries in memory.stat


_CGROUP_VERSIONS = (
    _CgroupFiles("", "memory.max", "memory.current", ""),  # version 2
    _CgroupFiles("memory", "memory.limit_in_bytes", "memory.usage_in_bytes", "total_"),  # version 1
)


def halve_on_oom[T](
    work: Callable[[range], list[T]], num_rows: int, *, what: str, failed: set[int] | None = None
) -> list[T]:
    """Process rows 0 to ``num_rows - 1`` in one batch; on OOM, retry with each half, recursively.

    Args:
        work: returns one result per row. It is called again after OOM, so a failed call must have no side effects.
        what: plural name of the rows, for the message. The error is raised if a single row does not fit.
        failed: collects the sizes that did not fit, which later calls do not try again.
    """
    return _process_halving(work, range(num_rows), what, failed)


def _process_halving[T](work: Callable[[range], list[T]], rows: range, what: str, failed: set[int] | None) -> list[T]:
    may_fit = not failed or len(rows) < min(failed)
    if may_fit:
        try:
            return work(rows)
        except (MemoryError, RuntimeError) as error:
            if len(rows) == 1 or not is_out_of_memory(error):
                raise
        # Free the memory and print a line. This must follow the except block, whose traceback holds the tensors.
        half_after_oom(len(rows), what)
        if failed is not None:
            failed.add(len(rows))
    half = (len(rows) + 1) // 2
    return _process_halving(work, rows[:half], what, failed) + _process_halving(work, rows[half:], what, failed)


def half_after_oom(num_rows: int, what: str) -> int:
    """Free the memory of a batch that did not fit, print a line, and return half of its rows, rounded up."""
    free_after_oom()
    half = (num_rows + 1) // 2
    print(
        f"out of memory with {num_rows} {what} per batch; retrying with {half}. "
        "Set a smaller batch size to avoid this.",
        file=sys.stderr,
    )
    return half


def free_after_oom() -> None:
    """Free the tensors of a failed pass. Call this after the ``except`` block, whose traceback still holds them."""
    import torch

    gc.collect()
    if torch.cuda.is_available():
        torch.cuda.empty_cache()


def is_out_of_memory(error: BaseException) -> bool:
    """Whether an exception means OOM, on a GPU or on the CPU (for which torch has no exception type)."""
    import torch

    return isinstance(error, MemoryError | torch.OutOfMemoryError) or "can't allocate memory" in str(error)


def device_memory(device: torch.device, num_processes: int) -> int:
    """Return the total bytes for one of ``num_processes`` on this host: its GPU's memory, or its share of the RAM.

    Unlike free memory, this size is the same at every start. Use it for choices that affect rounding and that a run
    does not record, so that a resumed run makes the same choices.
    """
    if device.type == "cuda":
        import torch

        return torch.cuda.get_device_properties(device).total_memory
    return host_memory() // _num_local_processes(num_processes)


def free_memory(device: torch.device, num_processes: int) -> int:
    """Return the bytes of :func:`device_memory` that neither this process nor another program uses now."""
    if device.type == "cuda":
        import torch

        torch.cuda.empty_cache()
        if has_unified_memory(device):
            return free_host_memory()  # CUDA would count the page cache as used
        try:
            return torch.cuda.mem_get_info(device)[0]
        except RuntimeError as error:
            warn_once(describe_refusal(device.index, error))
            return 0
    return free_host_memory() // _num_local_processes(num_processes)


def has_unified_memory(gpu: torch.device) -> bool:
    """Whether a GPU uses the host's memory, as in a DGX Spark."""
    import torch

    return bool(getattr(torch.cuda.get_device_properties(gpu), "is_integrated", False))


def _num_local_processes(num_processes: int) -> int:
    return max(1, int(os.environ.get("LOCAL_WORLD_SIZE", num_processes)))


def memory_in_use(device: torch.device) -> int:
    """Bytes that this process uses on its device."""
    if device.type == "cuda":
        import torch

        return torch.cuda.memory_allocated(device)
    return resident_memory()


def peak_memory() -> int:
    """Bytes that this process has needed at most: reserved on its GPU, or resident without one."""
    torch = sys.modules.get("torch")
    if torch is not None and torch.cuda.is_initialized():
        return int(torch.cuda.max_memory_reserved())
    bytes_per_unit = 1 if sys.platform == "darwin" else 1024
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * bytes_per_unit


def resident_memory() -> int:
    """Resident memory of this process in bytes; 0 if the system does not report it."""
    status = Path("/proc/self/statm")
    return int(status.read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") if status.is_file() else 0


def release_free_memory() -> None:
    """Return freed memory to the system. glibc keeps it while later allocations lie between the freed blocks."""
    if trim := getattr(ctypes.CDLL(None), "malloc_trim", None):
        trim(0)


def host_memory() -> int:
    """Bytes of host memory, or the limit of the container or job if that is lower."""
    total = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    return min([total, *(limit for limit, _ in _cgroup_limits())])


def free_host_memory() -> int:
    """Bytes that the host and the limits of a container or job can still give. The file cache counts as free."""
    sizes = [host_memory() - resident_memory(), *(limit - used() for limit, used in _cgroup_limits())]
    if available := _number_in(_ROOT / "proc/meminfo", "MemAvailable:"):  # only Linux reports it
        sizes.append(1024 * available)
    return max(0, min(sizes))


def _cgroup_limits() -> Iterator[tuple[int, Callable[[], int]]]:
    """Yield each memory limit that applies to this process, with a function for the bytes in use under it."""
    file = _ROOT / "proc/self/cgroup"
    # A line such as "0::/slurm/job_1" names a control group. The limits of its parents apply too, as under SLURM.
    groups = [Path(line.rpartition(":/")[2]) for line in file.read_text().splitlines()] if file.is_file() else []
    paths = {Path(), *groups, *(parent for group in groups for parent in group.parents)}
    for path, files in product(paths, _CGROUP_VERSIONS):
        folder = _ROOT / "sys/fs/cgroup" / files.folder / path
        if limit := _number_in(folder / files.limit_file):
            yield limit, partial(_used_in_cgroup, folder, files)  # lazy, because reading the usage is slow


def _used_in_cgroup(folder: Path, files: _CgroupFiles) -> int:
    entries = (f"{files.stat_prefix}active_file", f"{files.stat_prefix}inactive_file")
    file_cache = sum(_number_in(folder / "memory.stat", entry) for entry in entries)
    return max(0, _number_in(folder / files.usage_file) - file_cache)


def _number_in(path: Path, name: str = "") -> int:
    """Read the number after ``name`` at the start of a line, as in ``active_file 4096``; 0 if there is none.

    Without a name, the line must start with the number. A limit file that says ``max``, for no limit, thus gives 0.
    """
    match = re.search(rf"^{name}\s*(\d+)", path.read_text(), re.MULTILINE) if path.is_file() else None
    return int(match[1]) if match else 0
