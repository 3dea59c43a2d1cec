"""Check that torch can use this machine's NVIDIA GPUs, choose a torch build for them, and choose the device's dtype.

The install scripts run ``python -m raft.core.devices`` before any package is installed. The functions that need torch
therefore import it themselves.
"""

import os
import platform
import re
import shlex
import shutil
import subprocess
import warnings
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from typing import Literal

from raft.core.errors import UserError
from raft.core.requirements import installer
from raft.core.terminal import warn_once

Dtype = Literal["auto", "bf16", "fp32"]
StoredDtype = Literal["bf16", "fp32"]

INDEX = "https://download.pytorch.org/whl"
WSL = "/usr/lib/wsl/lib"  # the driver's files under Windows Subsystem for Linux
VERSION_FILE = Path("/proc/driver/nvidia/version")
SIGNS = ("/dev/nvidiactl", f"{WSL}/libcuda.so.1")  # files that reveal a GPU even without nvidia-smi


@dataclass(frozen=True)
class Build:
    """A build of torch for one version of CUDA.

    Attributes:
        torch: the newest tested release of torch that has this build.
        driver: the minimum version of NVIDIA's driver.
        kernels: the compute capabilities of its kernels, such as 86 for 8.6, by CPU architecture.
    """

    name: str
    torch: str
    driver: int
    kernels: dict[str, tuple[int, ...]]

    @property
    def cuda(self) -> str:
        """The version of CUDA, such as "13.2" for cu132."""
        return f"{self.name[2:4]}.{self.name[4:]}"


# From PYTORCH_RELEASES_CODE_CC in torch.cuda, and NVIDIA's table of minor version compatibility.
# The first build is the newest, and the one on PyPI.
# The builds for CUDA 12.6 end with torch 2.14 (https://github.com/pytorch/pytorch/issues/190385).
BUILDS = (
    Build("cu132", "2.16.0", 580, {"x86_64": (75, 80, 86, 90, 100, 120), "aarch64": (80, 90, 100, 110, 120)}),
    Build("cu126", "2.14.1", 525, {"x86_64": (50, 60, 70, 75, 80, 86, 90), "aarch64": (80, 90)}),
)
INTEGRATED_CAPABILITIES = (53, 62, 72, 87)  # Jetson and DRIVE, which need kernels of their own before CUDA 13.2
THOR = {101, 110}  # the capabilities of Jetson Thor, which CUDA 13 has renumbered


@dataclass(frozen=True)
class Gpus:
    """The GPUs of this machine, as NVIDIA's driver reports them.

    Attributes:
        driver: the driver's major version; None if it is unknown.
        capabilities: the compute capability of each card, such as 86 for 8.6.
        fault: the error message of nvidia-smi, if it has failed.
    """

    driver: int | None = None
    capabilities: tuple[int, ...] = ()
    fault: str = ""

    def builds(self) -> list[Build]:
        """List the builds that have kernels for all cards, newest first, even if the driver is too old for them."""
        machine = "aarch64" if platform.machine() == "aarch64" else "x86_64"
        return [
            build
            for build in BUILDS
            if all(has_kernels(build.kernels[machine], card, build.cuda) for card in self.capabilities)
        ]

    def build(self) -> Build | None:
        """Return the build to install: the first of :meth:`builds` that the driver supports."""
        return next((build for build in self.builds() if self.driver is None or self.driver >= build.driver), None)

    def remedy(self) -> str:
        """Tell the user how to make these GPUs usable."""
        if (build := self.build()) and build != BUILDS[0] and _torch_of_vllm():
            return (
                f"The installed vLLM needs driver {BUILDS[0].driver} and a card that CUDA 13 supports, and breaks "
                "other builds of torch. Use an environment without vLLM."
            )
        if build:
            return f"Run: {installer(for_torch=True)} {shlex.join(pip_arguments(build))}"
        if builds := self.builds():
            gpu_note = "" if self.capabilities else " The GPU needs compute capability 5.0 or higher."
            return f"Update the NVIDIA driver from {self.driver} to {builds[-1].driver} or later.{gpu_note}"
        capabilities = " and ".join(f"{card / 10}" for card in sorted({*self.capabilities}))
        return (
            f"No build of torch supports compute capability {capabilities}: choose other GPUs by "
            "CUDA_VISIBLE_DEVICES with CUDA_DEVICE_ORDER=PCI_BUS_ID, or use an environment with a torch built for it."
        )


def has_kernels(kernels: Sequence[int], capability: int, cuda: str) -> bool:
    """Whether a GPU can run any of these kernels: those of its major version, up to its own minor version.

    For example, a GPU of capability 86 runs the kernels for 80 and 86, but not those for 75, 89 or 90.
    """
    if capability in THOR:
        return not THOR.isdisjoint(kernels)
    if capability in INTEGRATED_CAPABILITIES and [*map(int, cuda.split("."))] < [13, 2]:
        return capability in kernels
    return any(kernel // 10 == capability // 10 and kernel <= capability for kernel in kernels)


def pip_arguments(build: Build) -> list[str]:
    """Return the arguments of ``pip install`` for a build."""
    return [f"torch=={_torch_of_vllm() or build.torch}+{build.name}", "--extra-index-url", f"{INDEX}/{build.name}"]


def _torch_of_vllm() -> str | None:
    """Return the version of torch that an installed vLLM needs."""
    with suppress(metadata.PackageNotFoundError):
        if pin := re.search(r"^torch ?== ?([\d.]+)", "\n".join(metadata.requires("vllm") or []), re.MULTILINE):
            return pin[1]
    return None


def is_present() -> bool:
    """Whether this machine seems to have an NVIDIA GPU, without starting a process."""
    return bool(_nvidia_smi_path()) or any(map(os.path.exists, SIGNS))


def _nvidia_smi_path() -> str | None:
    return shutil.which("nvidia-smi") or shutil.which("nvidia-smi", path=WSL)


def find_gpus() -> Gpus:
    """Query nvidia-smi. If that fails, read only the driver version from the kernel module."""
    gpus = _query_nvidia_smi()
    if gpus.driver is None:
        with suppress(OSError):
            if version := re.search(r" (\d{3,})\.\d+", VERSION_FILE.read_text(errors="replace")):  # as in " 580.65"
                return Gpus(int(version[1]), fault=gpus.fault)
    return gpus


def _query_nvidia_smi() -> Gpus:
    tool, fault = _nvidia_smi_path(), ""
    if tool is None:
        return Gpus()
    options = ["--format=csv,noheader"]
    visible = os.environ.get("CUDA_VISIBLE_DEVICES", "")
    # Query only the visible GPUs if nvidia-smi names them as CUDA does: by UUID ("GPU-..."), or by index in PCI order.
    # By default CUDA lists the fastest GPU first, so its indices may differ from nvidia-smi's.
    if visible.startswith("GPU-") or (visible and os.environ.get("CUDA_DEVICE_ORDER") == "PCI_BUS_ID"):
        options.append(f"--id={visible}")
    for fields in ("driver_version,compute_cap", "driver_version"):  # old versions of nvidia-smi lack compute_cap
        with suppress(OSError, subprocess.SubprocessError):
            command = [tool, f"--query-gpu={fields}", *options]
            process = subprocess.run(command, capture_output=True, text=True, check=False, timeout=30)
            # Each card has a line such as "580.65.06, 8.6".
            if rows := re.findall(r"^(\d+)\.[\d.]+(?:, (\d+)\.(\d))?", process.stdout, re.MULTILINE):
                return Gpus(int(rows[0][0]), tuple(int(major + minor) for _, major, minor in rows if major))
            fault = (process.stdout + process.stderr).strip().partition("\n")[0] if process.returncode else ""
    return Gpus(fault=fault)


def problem() -> str | None:
    """Say why the installed torch cannot use this machine's GPUs, and what to do. None if they work or are absent."""
    import torch

    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", module=r"torch\.cuda")  # torch's own notes on driver and card
        is_available, cuda = torch.cuda.is_available(), torch.version.cuda
        if is_available:  # ``cuda`` is a version such as "13.2", or None for a build without CUDA
            return (_missing_kernels(cuda) if cuda else None) or _access_problem()

    # torch sees no GPU. That is a problem only if the machine has one that the user has not hidden.
    if not is_present() or os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1"):
        return None
    gpus = find_gpus()
    if gpus.fault:
        return f'nvidia-smi fails with "{gpus.fault}". If there is a GPU, restart the machine or repair its driver.'
    if cuda is None:
        return f"torch {torch.__version__} is built without CUDA. {gpus.remedy()}"
    min_driver = next((build.driver for build in BUILDS if build.cuda[:2] == cuda[:2]), 0)
    if gpus.driver is not None and gpus.driver < min_driver:
        return f"torch is built for CUDA {cuda}, which needs driver {min_driver}, found {gpus.driver}. {gpus.remedy()}"
    return (
        f"torch finds no usable GPU: compare the driver (nvidia-smi) with CUDA {cuda}, and check CUDA_VISIBLE_DEVICES "
        "and the container's --gpus."
    )


def _missing_kernels(cuda: str) -> str | None:
    """Return a message if the installed torch has no kernels for one of the GPUs in use, or None."""
    import torch

    # "sm_86" is a compiled kernel. "compute_86" is PTX code, which the driver compiles for this or any later card.
    archs = re.findall(r"(sm|compute)_(\d+)", " ".join(torch.cuda.get_arch_list()))
    kernels = [int(number) for kind, number in archs if kind == "sm"]
    ptx = [int(number) for kind, number in archs if kind == "compute"]
    capabilities = [10 * major + minor for major, minor in map(torch.cuda.get_device_capability, _local_gpu_indices())]
    for i, capability in zip(_local_gpu_indices(), capabilities, strict=True):
        if archs and not has_kernels(kernels, capability, cuda) and not any(number <= capability for number in ptx):
            remedy = Gpus(find_gpus().driver, tuple(capabilities)).remedy()
            return f"torch {torch.__version__} has no kernels for the {torch.cuda.get_device_name(i)}. {remedy}"
    return None


def _access_problem() -> str | None:
    """Return why this rank's GPU refuses the process, or None.

    Only this rank's GPU is opened: opening another GPU in exclusive mode would lock out the rank that owns it.
    """
    import torch

    index = int(os.environ.get("LOCAL_RANK", "0"))
    if index >= (num_gpus := torch.cuda.device_count()):
        return f"local rank {index} needs its own GPU, but torch sees only {num_gpus}. Start one process for each GPU."
    try:
        torch.cuda.mem_get_info(torch.device("cuda", index))
    except RuntimeError as error:
        return describe_refusal(index, error)
    return None


def describe_refusal(index: int, error: RuntimeError) -> str:
    """Format the message for a GPU that is full, or that admits only one process."""
    reason = str(error).strip().partition("\n")[0]
    return (
        f"GPU {index} refuses this process ({reason}). See with nvidia-smi whether another program holds it, and "
        "choose a free GPU with CUDA_VISIBLE_DEVICES."
    )


def _local_gpu_indices() -> range:
    """Return the indices of the GPUs that this machine's ranks use."""
    import torch

    return range(min(torch.cuda.device_count(), int(os.environ.get("LOCAL_WORLD_SIZE", "1"))))


def check_usable() -> None:
    """Raise UserError if this machine has a GPU that torch cannot use, unless the user has chosen the CPU."""
    import torch

    fault = problem()
    if fault and problem_is_fatal():
        cpu_note = "" if torch.cuda.is_available() else "the GPU cannot be used (RAFT_TORCH=cpu chooses the CPU): "
        raise UserError(cpu_note + fault)
    if fault and not _wants_cpu():
        warn_once(f"no GPU is used: {fault}")


def problem_is_fatal() -> bool:
    """Whether a :func:`problem` stops a command, which would otherwise fail on the GPU or leave it idle."""
    import torch

    if torch.cuda.is_available():
        return True
    # A cluster's image may have nvidia-smi on nodes without a GPU, and a job may have been given none of a node's GPUs.
    return not _wants_cpu() and (gpus := find_gpus()).driver is not None and "No devices" not in gpus.fault


def _wants_cpu() -> bool:
    return "cpu" in (os.environ.get("DS_ACCELERATOR"), os.environ.get("RAFT_TORCH"))


def describe(num_processes: int) -> str:
    """Name the devices of a run, as in "2 x NVIDIA H100 (cuda)" or "CPU, 8 threads"."""
    import torch

    if torch.cuda.is_available():
        return f"{num_processes} x {torch.cuda.get_device_name()} (cuda)"
    threads = "1 thread" if torch.get_num_threads() == 1 else f"{torch.get_num_threads()} threads"
    return f"CPU, {threads}" if num_processes == 1 else f"CPU, {num_processes} processes with {threads}"


def main() -> None:
    """Print pip's arguments for the build that fits, or nothing for PyPI's build. If none fits, exit with an error.

    ``RAFT_TORCH`` may name the build instead, such as cu126 on a login node whose compute nodes have an old driver.
    """
    gpus, named = find_gpus(), (build for build in BUILDS if build.name == os.environ.get("RAFT_TORCH"))
    if (build := next(named, gpus.build())) is None:
        raise SystemExit(gpus.remedy())
    is_on_pypi = build == BUILDS[0]
    print("" if is_on_pypi else " ".join(pip_arguments(build)))


def resolve_dtype(dtype: Dtype) -> StoredDtype:
    """Return ``dtype``, with ``auto`` replaced by the fast dtype of this process's device."""
    if dtype != "auto":
        return dtype
    return "bf16" if has_native_bf16() else "fp32"


def has_native_bf16() -> bool:
    """Whether the GPU has native bf16 matmul. Without a GPU, check the CPU.

    Emulated bf16 is several times slower than fp32: 7 against 40 GFLOP/s on a core of an EPYC 7003.
    """
    import torch

    if torch.cuda.is_available():
        return torch.cuda.get_device_capability() >= (8, 0)
    return cpu_has_native_bf16()


def cpu_has_native_bf16() -> bool:
    """Whether the CPU has instructions for bf16 matmul."""
    import torch

    if platform.machine().lower() in ("x86_64", "amd64"):
        tests = (getattr(torch.cpu, name, None) for name in ("_is_avx512_bf16_supported", "_is_amx_tile_supported"))
        return any(test() for test in tests if test is not None)
    return bool(torch.ops.mkldnn._is_mkldnn_bf16_supported()) if torch.backends.mkldnn.is_available() else False


if __name__ == "__main__":
    main()
