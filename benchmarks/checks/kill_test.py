"""Kill runs at random times, resume them, and compare their files with those of uninterrupted runs.

Every run of a tiny model (CPU, one or two processes, ZeRO 0/2/3, full and LoRA, all training commands, also writing in
the background) is killed several times: SIGKILL to all its processes, at a random time in a random phase. In addition,
it gets one SIGTERM, after which it must exit with code 143 within a minute; and one of two processes is killed, after
which the other must exit within a minute. Then the run is resumed until it ends. Every file must equal that of the
uninterrupted run, weights and optimizer state to the last bit.

    python benchmarks/checks/kill_test.py            # 60 kills; writes results/kill_test.json
    python benchmarks/checks/kill_test.py --quick    # 6 kills
"""

import importlib
import json
import os
import platform
import random
import select
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from itertools import cycle
from pathlib import Path
from typing import Any

from raft.core.flags import Group
from raft.core.settings import CommandConfig

ROOT = Path(__file__).parents[2]
sys.path.insert(0, str(ROOT))
os.environ.update(CUDA_VISIBLE_DEVICES="", DS_ACCELERATOR="cpu", OMP_NUM_THREADS="1", TOKENIZERS_PARALLELISM="false")

from benchmarks.checks.tiny_runs import TRAINING, ZERO, command_flags, fork_ranks, write_inputs  # noqa: E402
from benchmarks.phases import announce_phases  # noqa: E402
from benchmarks.same_run import differences  # noqa: E402
from raft.cli.arguments import parse  # noqa: E402
from raft.core.flags import argument  # noqa: E402

TIMEOUT = 600.0  # seconds until a run counts as hanging
DYING = 60.0  # maximum seconds until a run exits after SIGTERM or the loss of a process
STARTING = "starting"
KILL, STOP, LOSE_ONE = HOW = ("killed", "stopped", "lost_a_process")


class Settings(Group):
    """Kill test"""

    quick: bool = argument(False, "Two runs and 6 kills, for the tests.")
    kills: int = argument(60, "Number of kills, at least one per run.")
    seed: int = argument(0, "Seed of the times.")
    output: str = argument("benchmarks/results/kill_test.json", "File of the result.")


@dataclass(frozen=True)
class KillTestConfig(CommandConfig):
    """Kill runs at random times, resume and compare them."""

    settings: Settings = field(default_factory=Settings)


@dataclass(frozen=True)
class Case:
    """A command with its flags and number of processes."""

    name: str
    command: str
    flags: tuple[str, ...]
    num_processes: int


def main() -> int:
    """Run all cases, print a row for each, write the result; return 0 if nothing differs."""
    settings = parse(KillTestConfig, sys.argv[1:], prog="kill_test.py").settings
    began, draw = time.monotonic(), random.Random(settings.seed)
    directory = Path(tempfile.mkdtemp(prefix="kill-test-"))
    cases = make_cases(directory, settings.quick)
    preload(quick=settings.quick)
    kills = 6 if settings.quick else settings.kills
    shares = [kills // len(cases) + (i < kills % len(cases)) for i in range(len(cases))]
    results = []
    for case, share in zip(cases, shares, strict=True):
        results.append(disturb(case, directory / case.name, share, draw))
        print(summary_line(results[-1]), flush=True)
    if not any(one["differences"] for one in results):
        shutil.rmtree(directory)
    result = {
        **{how: sum(len(one[how]) for one in results) for how in HOW},
        "killed_by_phase": dict(Counter(phase for one in results for phase in one[KILL])),
        "runs_that_differ": [one["name"] for one in results if one["differences"]],
        "runs": results,
        "minutes": round((time.monotonic() - began) / 60, 1),
        "machine": f"{platform.machine()}, {os.cpu_count()} cores, Python {platform.python_version()}",
        "seed": settings.seed,
    }
    Path(settings.output).parent.mkdir(parents=True, exist_ok=True)
    Path(settings.output).write_text(json.dumps(result, indent=2) + "\n", encoding="utf-8")
    print(f"{result[KILL]} kills: {result['killed_by_phase']}; differing: {result['runs_that_differ'] or 'none'}")
    return 1 if result["runs_that_differ"] else 0


def summary_line(result: dict[str, Any]) -> str:
    """Format a row for one case."""
    verdict = "DIFFERS: " + ", ".join(result["differences"][:5]) if result["differences"] else "the same"
    died_in = "; ".join(f"{how} in {', '.join(result[how])}" for how in HOW if result[how])
    return f"{result['name']}: {died_in}; {verdict}"


# ---------------------------------------------------------------- cases


def make_cases(directory: Path, quick: bool) -> list[Case]:
    """The models and data of the tests, and the runs that use them."""
    write_inputs(directory, num_layers=1 if quick else 2)
    data = command_flags(directory)
    for command in ("align", "ppo", "online-dpo"):
        data[command] += ("--num_raft_iteration", "2" if quick else "3", "--kl_coefficient", "0.05")
        data[command] += ("--output_max_length", "6", "--no_reward_self_test") * quick

    def case(command: str, kind: str, stage: int, num_processes: int) -> Case:
        name = f"{command}-{kind}-zero{stage}-{num_processes}p"
        flags = (*data[command], *TRAINING[kind], *ZERO[f"zero{stage}"])
        flags += ("--lora_dropout", "0") * (command == "ppo")  # which PPO refuses
        return Case(name, "align" if command == "online-dpo" else command, flags, num_processes)

    if quick:
        return [in_background(case("align", "lora", 0, 1)), case("ppo", "full", 2, 2)]
    loops = ("align", "ppo")
    cases = [case(loop, kind, stage, n) for loop in loops for stage in (0, 2, 3) for kind in TRAINING for n in (1, 2)]
    cases += [in_background(case(loop, "lora", 2, n), every=n) for loop in loops for n in (1, 2)]
    return cases + [case(command, kind, 2, n) for command in ("sft", "reward", "dpo", "online-dpo") for kind, n in
                    (("full", 1), ("lora", 2))]  # fmt: skip


def in_background(case: Case, every: int = 2) -> Case:
    """Write as runs on GPUs do, with a checkpoint after every step, so that one is often pending at a kill."""
    flags = ("--write_in_background", "true", "--save_steps", "1", "--save_every_n_iterations", str(every))
    return replace(case, name=f"{case.name}-background", flags=(*case.flags, *flags))


# ---------------------------------------------------------------- one case


def disturb(case: Case, directory: Path, num_kills: int, draw: random.Random) -> dict[str, Any]:
    """Run a case without interruption, then with kills, and compare. If a run ends too early, start another."""
    undisturbed = Run(case, directory / "undisturbed" / "run")
    durations = undisturbed.to_the_end()
    planned = [KILL] * num_kills + [STOP] + [LOSE_ONE] * (case.num_processes > 1)
    draw.shuffle(planned)
    runs: list[Run] = [Run(case, directory / "killed-0" / "run")]
    kills: list[tuple[str, str]] = []
    phases_to_hit = cycle(draw.sample(sorted(durations), len(durations)))
    while len(kills) < len(planned):
        if len(runs) > 5 * len(planned):
            raise RuntimeError(f"{case.name}: the runs end before they are killed")
        phase = next(phases_to_hit)
        # A random time within 1.5 times the phase's longest duration.
        how = planned[len(kills)]
        died_in = runs[-1].disturb(how, phase, draw.randint(1, 2), draw.uniform(0, 1.5 * durations[phase]))
        if died_in:
            kills.append((how, died_in))
        else:
            runs.append(Run(case, directory / f"killed-{len(runs)}" / "run"))
    runs[-1].to_the_end()
    found = {str(run.directory): differences(undisturbed.directory, run.directory) for run in runs}
    differing = [f"{run}/{difference}" for run, rows in found.items() for difference in rows]
    phases: dict[str, list[str]] = {how: [phase for one, phase in kills if one == how] for how in HOW}
    return {"name": case.name, **phases, "differences": differing}


class Run:
    """A run directory and its processes, which are forked from this one after all imports."""

    def __init__(self, case: Case, directory: Path) -> None:
        self.case, self.directory = case, directory
        directory.parent.mkdir(parents=True)

    def to_the_end(self) -> dict[str, float]:
        """Start or resume the run until it ends; return the longest duration of every phase in seconds."""
        begins, _ = self._watch(lambda phase: None)
        durations: dict[str, float] = {}
        for (phase, begin), (_, end) in zip(begins, [*begins[1:], ("", time.monotonic())], strict=True):
            durations[phase] = max(durations.get(phase, 0.0), end - begin)
        return {phase: duration for phase, duration in durations.items() if phase != STARTING}

    def disturb(self, how: str, phase: str, turn: int, delay: float) -> str | None:
        """Start or resume the run, and interrupt it ``delay`` seconds after the ``turn``-th start of ``phase``.

        Returns:
            The phase in which the run died; None if it ended before.
        """
        seen = Counter[str]()

        def instant(name: str) -> float | None:
            seen[name] += 1
            return delay if name == phase and seen[name] == turn else None

        begins, killed = self._watch(instant, how)
        return begins[-1][0] if killed else None

    def _watch(self, instant: Callable[[str], float | None], how: str = KILL) -> tuple[list[tuple[str, float]], bool]:
        """The phases with their start times, and whether the run was interrupted ``instant(phase)`` seconds later."""
        reading, writing = os.pipe()
        group = self._fork(writing)
        os.close(writing)
        begins, pending = [(STARTING, time.monotonic())], b""
        deadline, kill_at = time.monotonic() + TIMEOUT, float("inf")
        while select.select([reading], [], [], max(0.0, min(deadline, kill_at) - time.monotonic()))[0]:
            received = os.read(reading, 4096)
            if not received:  # all ranks have ended
                break
            *names, pending = (pending + received).split(b"\n")
            for name in map(bytes.decode, names):
                begins.append((name, time.monotonic()))
                after = instant(name)
                kill_at = kill_at if after is None else min(kill_at, begins[-1][1] + after)
        else:
            if kill_at == float("inf"):
                self._fail(group, f"hangs in {begins[-1][0]}")
            phase = begins[-1][0]
            codes = self._end(group, reading, how)
            os.close(reading)
            # The signal had no effect if the run ended at that very moment.
            return [*begins, (phase, time.monotonic())], any(codes)
        os.close(reading)
        codes = [os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in group]
        if any(codes):
            raise RuntimeError(f"{self.case.name} ended with {codes}: {self.log()}")
        return begins, False

    def _end(self, group: list[int], reading: int, how: str) -> list[int]:
        """Interrupt the processes, check that they exit as required, and return their exit codes."""
        if how == LOSE_ONE:
            os.kill(group[-1], signal.SIGKILL)
        else:
            os.killpg(group[0], signal.SIGKILL if how == KILL else signal.SIGTERM)
        deadline = time.monotonic() + DYING
        while select.select([reading], [], [], max(0.0, deadline - time.monotonic()))[0]:
            if not os.read(reading, 4096):
                break
        else:
            self._fail(group, f"does not exit: {how}")
        codes = [os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in group]
        allowed = {KILL: {-9, 0}, STOP: {143, -15, 0}, LOSE_ONE: set(range(-64, 256))}[how]
        if not set(codes) <= allowed or (how == STOP and len(set(codes)) > 1):
            raise RuntimeError(f"{self.case.name}, {how}, ended with {codes}: {self.log()}")
        return codes

    def _fail(self, group: list[int], what: str) -> None:
        os.killpg(group[0], signal.SIGKILL)
        raise TimeoutError(f"{self.case.name} {what}: {self.log()}")

    def log(self) -> str:
        """The end of the processes' output."""
        return (self.directory.parent / "log").read_text(errors="replace")[-3000:]

    def _fork(self, writing: int) -> list[int]:
        return fork_ranks(self.case.num_processes, self.directory.parent / "log", lambda rank: self._run(rank, writing))

    def _run(self, rank: int, writing: int) -> int:
        if rank == 0:
            announce_phases(lambda phase: os.write(writing, f"{phase}\n".encode()))
        from raft.cli import main as cli
        from raft.core import distributed

        flags = [*self.case.flags, "--output_dir", str(self.directory), "--resume", "auto"]
        code = cli.main([self.case.command, *flags])
        distributed.shutdown()
        return code


def preload(*, quick: bool) -> None:
    """Import everything that the runs need once, before forking. Nothing here starts a thread."""
    import torch

    torch.set_num_threads(1)
    for module in ("deepspeed", "peft", "raft.algorithms.loop.setup", "raft.stages.sft", "raft.stages.reward_modeling"):
        importlib.import_module(module)
    curves, page = (importlib.import_module(f"raft.evaluation.{name}") for name in ("curves", "page.page"))
    if quick:  # plots take longer than everything else together
        for owner, name in ((curves, "draw_align_curves"), (curves, "draw_training_curves"), (page, "write_page")):
            setattr(owner, name, lambda directory, **_: None)


if __name__ == "__main__":
    sys.exit(main())
