"""Measure the memory and the disk space of the machine that a run is planned for."""

import shutil
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import torch

from raft.core import distributed
from raft.core.memory import device_memory, free_memory, has_unified_memory, resident_memory
from raft.runs.files import nearest_existing_path

SETUP_BYTES = 130 << 20
"""Bytes that a run adds for further libraries, tokenizer and data; measured on a CPU."""


@dataclass(frozen=True)
class Machine:
    """The resources of a machine. All sizes are in bytes.

    Attributes:
        memory: the total memory of one process, free or not.
        libraries: the part of ``memory`` that Python and its libraries need in addition to the models.
        free_disk: the free space in the output directory.
        num_processes: the number of processes in the run.
        on_gpu: whether every process has a GPU; otherwise they share the host's memory.
        host_memory: the free host memory of one process with a GPU; 0 if unknown.
        taken: the part of ``memory`` that other programs use.
        is_unified: whether the GPU uses the host's memory, so that offloading frees nothing.
    """

    memory: int
    libraries: int = 0
    free_disk: int = 0
    num_processes: int = 1
    on_gpu: bool = False
    host_memory: int = 0
    taken: int = 0
    is_unified: bool = False

    @property
    def free(self) -> int:
        """The memory that one process of the run can have."""
        return self.memory - self.taken

    def describe_free(self) -> str:
        """Format the free memory, with the total if some of it is in use."""
        usage_note = f" free ({format_bytes(self.taken)} of {format_bytes(self.memory)} are in use)"
        return format_bytes(self.free) + (usage_note if self.taken else "")


def this_machine(output_dir: Path, num_processes: int, memory: int | None = None) -> Machine:
    """Measure this machine. ``memory`` overrides the bytes per process, to plan for another machine."""
    on_gpu = torch.cuda.is_available()
    libraries = 0 if on_gpu else resident_memory() + SETUP_BYTES
    make_machine = partial(
        Machine, libraries=libraries, free_disk=free_disk(output_dir), num_processes=num_processes, on_gpu=on_gpu
    )
    if memory:  # another machine, on which all memory counts as free
        return make_machine(memory)
    host = torch.device("cpu")
    if not on_gpu:  # this process's own memory counts in ``libraries``, and so not in ``taken``
        memory = device_memory(host, num_processes)
        used_by_others = memory - free_memory(host, num_processes) - resident_memory()
        return make_machine(memory, taken=max(0, used_by_others))
    # Every process must fit, so the GPU with the least free memory stands for all.
    free_by_gpu = {gpu: free_memory(gpu, num_processes) for gpu in _gpus_to_measure(num_processes)}
    fullest_gpu = min(free_by_gpu, key=free_by_gpu.__getitem__)
    memory = device_memory(fullest_gpu, num_processes)
    return make_machine(
        memory,
        host_memory=max(1, free_memory(host, num_processes)),  # 0 would mean unknown
        taken=memory - free_by_gpu[fullest_gpu],
        is_unified=has_unified_memory(fullest_gpu),
    )


def _gpus_to_measure(num_processes: int) -> list[torch.device]:
    """List the GPUs that this process measures: its own if it is one of several ranks, else all that the run uses."""
    if distributed.world_size() > 1:
        return [distributed.device()]
    return [torch.device("cuda", index) for index in range(min(num_processes, torch.cuda.device_count()))]


def free_disk(directory: Path) -> int:
    """Return the free bytes on the file system of a directory, which may not exist yet."""
    return shutil.disk_usage(nearest_existing_path(directory)).free


def format_bytes(size: int) -> str:
    """Format a size in GiB, or in MiB if it is below 1 GiB."""
    return f"{size / 2**30:.2f} GiB" if size >= 2**30 else f"{size / 2**20:.1f} MiB"
