"""Time and memory of one iteration: this toolkit and TRL's GRPOTrainer.

An iteration samples k responses for each of b prompts, scores them, and takes one optimizer step: on the best response
per prompt (this toolkit) or on all of them (GRPO). Every peer runs on the CPU in its own process,
with the same prompts, models, lengths and threads. speed.md explains what is counted.

    python benchmarks/speed/iteration.py
    python benchmarks/speed/iteration.py --small
"""

import os
import platform
import re
import sys
from collections.abc import Callable
from copy import replace
from dataclasses import asdict, dataclass, field
from importlib import metadata, util
from pathlib import Path
from statistics import median
from typing import Any, ClassVar, Literal

from raft.core.flags import Group
from raft.core.settings import CommandConfig

ROOT = Path(__file__).resolve().parents[2]
if str(ROOT) not in sys.path:  # run as a script; the peers' processes inherit this path
    sys.path.insert(0, str(ROOT))

from benchmarks.common import Measurement, Precision, Work, in_own_process  # noqa: E402
from benchmarks.speed.peers import measure_raft, measure_trl  # noqa: E402
from raft.cli.arguments import parse  # noqa: E402
from raft.core.devices import resolve_dtype  # noqa: E402
from raft.core.errors import UserError  # noqa: E402
from raft.core.flags import argument  # noqa: E402
from raft.runs.files import write_json  # noqa: E402

OTHERS: dict[str, Callable[[Work, Precision], Measurement]] = {"trl": measure_trl}
PHASES = ("sampling", "scoring", "training")
PACKAGES = ("torch", "transformers", "deepspeed", "peft", "trl", "accelerate")


class Measuring(Group):
    """Measuring"""

    peers: list[Literal["trl"]] = argument(["trl"], "Peers to compare with.")
    precisions: list[Precision] = argument(
        [],
        "Precision of the peers: bf16 (weights), autocast (bf16 over fp32 weights) or fp32; the fastest counts. "
        "Default: bf16 and autocast if --dtype auto is bf16, else fp32.",
    )
    small: bool = argument(False, "Smoke test with tiny numbers: b=2, k=2, 8 tokens, one iteration.")
    label: str | None = argument(None, "Name of this machine in the result's file name. Default: its CPU and cores.")
    results_dir: str = argument("benchmarks/results", "Directory of the result.")


@dataclass(frozen=True)
class BenchmarkConfig(CommandConfig):
    """Compare one iteration of this toolkit with TRL's GRPOTrainer."""

    measuring: Measuring = field(default_factory=Measuring)
    work: Work = field(default_factory=Work)

    examples: ClassVar[tuple[str, ...]] = (
        "python benchmarks/speed/iteration.py",
        "python benchmarks/speed/iteration.py --iterations 5",
    )


def main(config: BenchmarkConfig) -> dict[str, Any]:
    """Measure one peer after the other, print the table, write the result and return it."""
    measuring = config.measuring
    work, suffix = (small(config.work), "-small") if measuring.small else (config.work, "")
    precisions = measuring.precisions or (["fp32"] if resolve_dtype("auto") == "fp32" else ["bf16", "autocast"])
    skipped: dict[str, str] = {peer: reason for peer in measuring.peers if (reason := missing(peer))}
    measured = {"raft": measure_apart(measure_raft, work)}
    for peer in measuring.peers:
        for precision in precisions if peer not in skipped else ():
            measured[f"{peer} {precision}"] = measure_apart(OTHERS[peer], work, precision)
    print(describe(measured, skipped))
    result = {
        "work": without_paths(work),
        "machine": machine(measured),
        "packages": {name: version(name) for name in PACKAGES},
        "peers": {peer: asdict(measurement) for peer, measurement in measured.items()},
        "ratios": ratios(measured),
        "skipped": skipped,
    }
    path = Path(measuring.results_dir) / f"iteration-{measuring.label or machine_label()}{suffix}.json"
    write_json(path, result)
    print(f"\nwrote {path}")
    return result


def small(work: Work) -> Work:
    """Return the same workload with tiny numbers."""
    return replace(work, num_prompts=2, num_samples_per_prompt=2, output_max_length=8, iterations=1, num_eval_prompts=2)


def missing(peer: str) -> str | None:
    """Why a peer cannot be measured here, or None."""
    if peer == "trl" and util.find_spec("trl") is None:
        return "trl is not installed; run bash benchmarks/speed/peers.sh"
    return None


def measure_apart[Result](measure: Callable[..., Result], *arguments: Any) -> Result:
    """Measure in a new process and print the name of the measurement."""
    print(f"{measure.__name__} {' '.join(a for a in arguments if isinstance(a, str))}", flush=True)
    return in_own_process(measure, *arguments)


# ---------------------------------------------------------------- the environment


def without_paths(work: Work) -> dict[str, Any]:
    """The workload for the result, with names of models and data instead of paths."""
    values = dict(work)
    return {
        name: Path(value).name if "path" in name or "base" in name else value
        for name, value in values.items()
        if value is not None
    }


def version(package: str) -> str | None:
    """Installed version, or None."""
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return None


def cpu_model() -> str:
    """Name of the processor."""
    info = Path("/proc/cpuinfo")
    found = re.search(r"^model name\s*: (.+)$", info.read_text(), re.MULTILINE) if info.exists() else None
    return found.group(1) if found else platform.processor() or platform.machine()


def num_cores() -> int:
    """Cores that this process may use."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def machine(measured: dict[str, Measurement]) -> dict[str, Any]:
    """Hardware and software versions, without the host name."""
    threads = {peer: measurement.num_threads for peer, measurement in measured.items()}
    return {"cpu": cpu_model(), "num_cores": num_cores(), "num_threads": threads, "python": platform.python_version()}


def machine_label() -> str:
    """The machine's name in file names, such as amd-epyc-2-cores."""
    return f"{re.sub(r'[^a-z0-9]+', '-', cpu_model().lower()).strip('-')}-{num_cores()}-cores"


# ---------------------------------------------------------------- the table


def seconds(measurement: Measurement, phase: str = "total") -> float:
    """Median over the timed iterations."""
    return median(lap.get(phase, 0.0) for lap in measurement.iterations)


def ratios(measured: dict[str, Measurement]) -> dict[str, float]:
    """Time of each other peer, in its fastest precision, relative to ours."""
    found: dict[str, float] = {}
    for name, measurement in measured.items():
        peer, ratio = name.split()[0], seconds(measurement) / seconds(measured["raft"])
        found[peer] = min(ratio, found.get(peer, ratio))
    return {peer: ratio for peer, ratio in found.items() if peer != "raft"}


def describe(measured: dict[str, Measurement], skipped: dict[str, str]) -> str:
    """Format the table."""
    num_iterations = len(measured["raft"].iterations)
    columns = [*PHASES, "other", "total", "min-max", "ratio", "tokens", "peak MiB"]
    lines = [
        f"\nseconds per iteration, median of {num_iterations}; ratio to raft; tokens per response; peak memory",
        f"{'':<16}" + "".join(f" {column:>12}" for column in columns),
        *(_row(peer, measurement, measured["raft"]) for peer, measurement in measured.items()),
        *(f"{peer}: skipped, {reason}" for peer, reason in skipped.items()),
    ]
    apart = ", ".join(f"{name} {value:.1f}" for name, value in measured["raft"].apart.items())
    lines += [f"{peer} takes {ratio:.2f} times as long as raft" for peer, ratio in ratios(measured).items()]
    return "\n".join([*lines, f"not part of an iteration of raft (seconds per run): {apart}"])


def _row(peer: str, measurement: Measurement, ours: Measurement) -> str:
    phases = [seconds(measurement, phase) for phase in PHASES]
    other = median(lap["total"] - sum(lap.get(phase, 0.0) for phase in PHASES) for lap in measurement.iterations)
    totals = [lap["total"] for lap in measurement.iterations]
    cells = [f"{value:.2f}" for value in (*phases, other, seconds(measurement))]
    cells += [f"{min(totals):.2f}-{max(totals):.2f}", f"{seconds(measurement) / seconds(ours):.2f}"]
    cells += [f"{median(measurement.response_tokens):.1f}", f"{measurement.peak_rss_mib:.0f}"]
    return f"{peer:<16}" + "".join(f" {cell:>12}" for cell in cells)


def prepare_environment() -> None:
    """Use the CPU for every peer, even with a GPU, and silence the tokenizers' warning about forks."""
    os.environ.update(CUDA_VISIBLE_DEVICES="", DS_ACCELERATOR="cpu", TOKENIZERS_PARALLELISM="false")


if __name__ == "__main__":
    prepare_environment()
    try:
        main(parse(BenchmarkConfig, sys.argv[1:], prog="python benchmarks/speed/iteration.py"))
    except UserError as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(2)
