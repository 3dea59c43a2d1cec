"""`raft doctor`: check Python, packages, devices, communication between processes, disk, and access to the hub.

In the repository, the requirements are read from setup.py and constraints.txt, which may be newer than the installed
metadata; elsewhere from the metadata of the installed package. Checking them imports nothing heavy.

With ``--gpu``, the checks of ``gpu_checks`` follow, and all findings go into gpu_report.json for bug reports.
"""

import json
import os
import platform
import shutil
import time
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from datetime import timedelta
from importlib import metadata
from pathlib import Path
from typing import Any, ClassVar, Literal

from raft.core import devices as gpu
from raft.core.config import ModelConfig
from raft.core.errors import UserError, did_you_mean
from raft.core.flags import Group, argument
from raft.core.hub import cache_problem
from raft.core.memory import host_memory
from raft.core.requirements import TESTED, declared, install_command, installer, read_requirements, unmet_requirements
from raft.core.settings import CommandConfig
from raft.core.terminal import without_passwords
from raft.rewards.spec import TOKEN_VARIABLE
from raft.runs.files import refuse_unwritable, write_json

GIB = 2**30
MIN_DISK = 10 * GIB  # the default model, a run of it with checkpoints, and a package cache
MIN_SHARED_MEMORY = GIB  # containers have 64 MiB by default, and NCCL needs more with two or more GPUs
HUB_SECONDS = 3.0  # timeout of the request to the hub
WORST_FIRST = ("fail", "warn", "ok")
TOKENS = ("HF_TOKEN", "WANDB_API_KEY", TOKEN_VARIABLE)


class DoctorOptions(Group):
    """Checks"""

    extras: list[str] = argument([], "Also require the packages of these extras, such as serve or vllm.")
    requirements: bool = argument(False, "Only print missing packages, one per line; imports nothing heavy.")
    output_dir: str = argument(
        "output_models", "Directory of your runs: checks its disk, and gets the report of --gpu.", metavar="DIRECTORY"
    )
    json: bool = argument(False, "Print one JSON object per check.")  # type: ignore[assignment]
    gpu: bool = argument(
        False,
        "Also compare each fast path on the GPU with its plain reference, measure speed and memory, and write "
        "gpu_report.json. Downloads nothing.",
    )

    def check(self) -> None:
        if self.gpu and self.requirements:
            raise UserError("--gpu cannot be combined with --requirements.")
        known = [name for name in read_requirements() if name] if self.extras else []
        for name in self.extras:
            if name not in known:
                raise UserError(f"--extras: got {name}, expected one of {', '.join(known)}.{did_you_mean(name, known)}")


@dataclass(frozen=True)
class DoctorConfig(CommandConfig):
    """Check this machine: each line says ok, or what to do.

    Exits with 1 if something fails that every run needs, or a check of --gpu. The output contains no secrets: paste it
    into an issue.
    """

    doctor: DoctorOptions = field(default_factory=DoctorOptions)

    examples: ClassVar[tuple[str, ...]] = (
        "raft doctor",
        "raft doctor --gpu",
        "raft doctor --extras vllm serve",
        "raft doctor --json",
    )


@dataclass(frozen=True)
class Finding:
    """The result of a check, which is printed as one line.

    ``warn``: a problem for some runs. ``fail``: a problem for every run, or a wrong numerical result.
    """

    check: str
    status: Literal["ok", "warn", "fail"]
    text: str

    def __str__(self) -> str:
        return f"{self.status:<5} {self.check:<14} {self.text}"


def main(config: DoctorConfig) -> None:
    """Print the findings; exit with 1 if a check failed."""
    options = config.doctor
    if options.requirements:
        lacking = missing(options.extras)
        print("\n".join(lacking))
        raise SystemExit(1 if lacking else 0)
    failed = False
    for finding in _with_gpu_checks(options) if options.gpu else findings(options):
        if _is_first_rank() or not options.gpu:  # with --gpu, the first rank reports for all ranks
            print(json.dumps(asdict(finding)) if options.json else finding, flush=True)
            failed |= finding.status == "fail"
    if failed:
        raise SystemExit(1)


def _with_gpu_checks(options: DoctorOptions) -> Iterator[Finding]:
    """Check the machine on the first rank, then the GPUs on all ranks.

    The report is rewritten before and after every check, so that it names a check that hangs or crashes.
    """
    if missing(options.extras):  # without the packages, neither the GPU checks nor the report can run
        yield from findings(options)
        return
    path = Path(options.output_dir) / "gpu_report.json"
    report: dict[str, Any] = {"unfinished_check": None, "environment": None, "checks": []}

    def update_report(**changes: Any) -> None:
        report.update(changes)
        if _is_first_rank():
            write_json(path, _shareable(report))

    if _is_first_rank():
        refuse_unwritable(path.parent, "--output_dir")
        for finding in findings(options):
            update_report(checks=[*report["checks"], asdict(finding)])
            yield finding
    if all(check["status"] != "fail" for check in report["checks"]):
        from raft.commands import gpu_checks

        update_report(environment=gpu_checks.gpu_environment())
        for name, check in gpu_checks.checks():
            update_report(unfinished_check=name)
            start = time.perf_counter()
            outcomes = gpu_checks.run_on_all_ranks(check)
            worst = min(outcomes, key=lambda outcome: WORST_FIRST.index(outcome.status))
            finding = Finding(name, worst.status, worst.text)
            details = {"seconds": time.perf_counter() - start, "ranks": [*map(asdict, outcomes)]}
            update_report(unfinished_check=None, checks=[*report["checks"], asdict(finding) | details])
            yield finding
    yield Finding("report", "ok", f"written to {path}: attach it to a bug report")


def _shareable(value: Any) -> Any:
    """Remove the user's home directory, which tracebacks show, and passwords in URLs."""
    if isinstance(value, dict):
        return {key: _shareable(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_shareable(item) for item in value]
    if isinstance(value, str):
        return without_passwords(value).replace(f"{Path.home()}/", "~/")
    return value


def _is_first_rank() -> bool:
    return os.environ.get("RANK", "0") == "0"


def findings(options: DoctorOptions) -> Iterator[Finding]:
    """Run all checks, the quick ones first. Without the required packages, only the first two can run."""
    yield Finding("python", "ok", f"{platform.python_version()} on {platform.platform()}")
    lacking = missing(options.extras)
    if lacking:
        # An absent package reads "torch>=2.9", and one of another version "torch>=2.9 (found 2.7)".
        wanted = [text.partition(" (")[0] for text in lacking]
        wrong_versions = [text for text in lacking if text not in wanted]
        reason = f"outside the tested versions: {', '.join(wrong_versions)}; " if wrong_versions else ""
        yield Finding("packages", "fail", f"{reason}{installer()} {' '.join(map(repr, wanted))}")
        return
    yield from _packages()
    device_findings = [*_device()]
    yield from device_findings
    if device_findings[0].status == "fail":  # the next checks would fail in their first kernel
        return
    yield _shared_memory()
    yield _disk(Path(options.output_dir))
    yield _processes()
    yield _deepspeed()
    yield _hub()
    yield _tokens()


def _packages() -> Iterator[Finding]:
    """Report the versions of the main libraries, untested versions, conflicts, and extras that are not installed."""
    # The requirements are grouped by extra, such as "vllm". Two keys are special: "" has the base requirements, of
    # which the first five are the main libraries, and TESTED has the exact versions that the tests use.
    requirements = read_requirements()
    required = [_name(text) for text in requirements[""]]
    main_versions = ", ".join(f"{name} {metadata.version(name)}" for name in required[:5])
    yield Finding("packages", "ok", main_versions)
    bounded = ", ".join(text for text in requirements[""] if "<" in text)
    yield Finding("bounds", "ok", f"later releases are untested, and not allowed: {bounded}")
    untested = unmet_requirements([pin for pin in requirements.get(TESTED, []) if _name(pin) in required])
    if untested:
        yield Finding("versions", "ok", f"allowed, but not those of the tests: {', '.join(untested)}")
    packages = {_name(text) for extra, texts in requirements.items() if extra != TESTED for text in texts}
    for conflict in conflicts(sorted(packages)):
        yield Finding("packages", "warn", f"{conflict}: install versions that match")
    absent = [extra for extra in requirements if extra not in ("", "dev", TESTED) and missing([extra])]
    if absent:
        yield Finding(
            "extras", "ok", f"not installed: {', '.join(absent)} (for {absent[0]}: {install_command(absent[0])})"
        )


def _name(requirement: str) -> str:
    from packaging.requirements import Requirement

    return Requirement(requirement).name


def _device() -> Iterator[Finding]:
    import torch

    from raft.core.devices import has_native_bf16

    dtype = "native bf16" if has_native_bf16() else "no native bf16, so --dtype auto is fp32"
    if fault := gpu.problem():
        yield Finding("device", "fail" if gpu.problem_is_fatal() else "warn", fault)
    elif torch.cuda.is_available():
        gpus = [torch.cuda.get_device_properties(i) for i in range(torch.cuda.device_count())]
        names = ", ".join(f"{card.name} with {card.total_memory / GIB:.0f} GiB" for card in gpus)
        yield Finding("device", "ok", f"{len(gpus)} GPU(s): {names}; {dtype}")
    else:
        yield Finding("device", "ok", f"CPU with {torch.get_num_threads()} threads; {dtype}")
    yield Finding("memory", "ok", f"{host_memory() / GIB:.0f} GiB; `raft plan align` prints what a run needs")


def _shared_memory() -> Finding:
    import torch

    shm_path = Path("/dev/shm")
    size = shutil.disk_usage(shm_path).total if shm_path.is_dir() else 0
    if torch.cuda.device_count() > 1 and size < MIN_SHARED_MEMORY:
        return Finding("shared memory", "warn", f"{size / 2**20:.0f} MiB: start the container with --shm-size 8g")
    return Finding("shared memory", "ok", f"{size / GIB:.1f} GiB")


def _disk(directory: Path) -> Finding:
    from raft.stages.planning.machine import free_disk

    try:
        refuse_unwritable(directory, "--output_dir")
    except UserError as error:
        return Finding("disk", "warn", f"{error} Choose another directory for your runs.")
    free = free_disk(directory)
    text = f"{free / GIB:.0f} GiB free for {directory}"
    return Finding("disk", "ok", text) if free >= MIN_DISK else Finding("disk", "warn", f"{text}: delete old runs")


def _deepspeed() -> Finding:
    from raft.core.internals.of_deepspeed import import_deepspeed

    try:
        accelerator = import_deepspeed().accelerator.get_accelerator().device_name()
    except UserError as error:
        return Finding("deepspeed", "fail", str(error))
    except Exception as error:  # a broken installation raises anything
        return Finding("deepspeed", "fail", f"cannot be imported ({_first_line(error)}): reinstall it")
    compiler = "a compiler is there for its optional ones" if shutil.which("c++") else "optional ones need a compiler"
    return Finding("deepspeed", "ok", f"runs on {accelerator}; raft needs no compiled ops ({compiler})")


def _processes() -> Finding:
    """Sum a tensor with gloo and, on a GPU, NCCL, as distributed runs do."""
    import torch
    import torch.distributed as dist

    timeout = timedelta(seconds=30)
    try:
        # Each group has only this process: rank 0 of 1.
        gloo: Any = dist.ProcessGroupGloo(dist.HashStore(), 0, 1, timeout)  # torch's types lack allreduce
        gloo.allreduce([torch.ones(1)]).wait()
        if not torch.cuda.is_available():
            return Finding("processes", "ok", "gloo works")
        nccl: Any = dist.ProcessGroupNCCL(dist.HashStore(), 0, 1, dist.ProcessGroupNCCL.Options())
        nccl.allreduce([torch.ones(1, device="cuda")]).wait()
    except RuntimeError as error:
        remedy = "set GLOO_SOCKET_IFNAME and NCCL_SOCKET_IFNAME to your network interface"
        return Finding("processes", "warn", f"several processes cannot communicate ({_first_line(error)}): {remedy}")
    return Finding("processes", "ok", f"gloo and NCCL {'.'.join(map(str, torch.cuda.nccl.version()))} work")


def _hub() -> Finding:
    from huggingface_hub import constants, get_session

    if constants.HF_HUB_OFFLINE:
        return Finding("hub", "ok", "HF_HUB_OFFLINE is set: only local files and cached models")
    if problem := cache_problem():
        return Finding("hub", "warn", f"only local and cached models: {problem}")
    file = f"{ModelConfig().model_name_or_path}/resolve/main/config.json"
    try:
        status = get_session().get(f"{constants.ENDPOINT}/{file}", timeout=HUB_SECONDS).status_code
    except Exception:  # the errors of a network and of a proxy's settings share no base class
        return Finding("hub", "warn", f"{constants.ENDPOINT} does not answer: only local and cached models")
    if status >= 400:
        return Finding("hub", "warn", f"{constants.ENDPOINT} answers with {status}: check HF_ENDPOINT and HF_TOKEN")
    return Finding("hub", "ok", f"{constants.ENDPOINT} answers")


def _tokens() -> Finding:
    """Report which access tokens are set, never their values."""
    from huggingface_hub import get_token

    is_set = {name: bool(os.environ.get(name)) for name in TOKENS} | {"HF_TOKEN": get_token() is not None}
    return Finding("tokens", "ok", ", ".join(f"{name} {'set' if is_set[name] else 'not set'}" for name in TOKENS))


def _first_line(error: Exception) -> str:
    return str(error).strip().partition("\n")[0][:200]


def missing(extras: list[str]) -> list[str]:
    """Return the unmet requirements of the toolkit and of some extras."""
    requirements = read_requirements()
    return unmet_requirements([text for extra in ["", *extras] for text in requirements[extra]])


def conflicts(packages: list[str]) -> list[str]:
    """Return the unmet requirements of installed packages on each other: ``vllm needs torch==2.11 (found 2.13)``."""
    from packaging.requirements import Requirement

    problems = []
    for package in packages:
        try:
            needed = declared(package)
        except metadata.PackageNotFoundError:
            continue
        relevant = [text for text in needed if Requirement(text).name in packages]
        problems += [f"{package} needs {text}" for text in unmet_requirements(relevant)]
    return problems
