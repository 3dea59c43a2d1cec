"""Shared by the benchmarks on public data: its rows, and commands in a process of their own."""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.checks.compare_commits import find_tree
from raft.core.resources import located
from raft.data.files.raw_rows import iter_values

CONFIGS = Path(__file__).resolve().parent
ROOT = str(CONFIGS.parents[1])
GRANITE, SMOL_135M = "ibm-granite/granite-4.0-350m", "HuggingFaceTB/SmolLM2-135M-Instruct"
LABELS = (
    *("card_arrival", "lost_or_stolen_card", "exchange_rate", "top_up_failed", "change_pin", "request_refund"),
    *("terminate_account", "atm_support"),
)
EIGHT_RESPONSES = ("--raft_batch_size=16", "--num_samples_per_prompt=8", "--temperature=1")
"""How the recorded runs against a reward model sampled. Later flags override these."""
Rows = list[dict[str, Any]]
Result = dict[str, Any]


def rows_of(data: Path, name: str) -> Rows:
    """Read a file, which may be compressed, in a fixed random order; of Banking77, only the eight labels."""
    file = data / name
    path = located(name) if name.startswith("raft:") else str(next(file.parent.glob(f"{file.name}*"), file))
    rows: list[Any] = [row for _, row in iter_values(path)]
    Random(0).shuffle(rows)
    return [row for row in rows if row.get("category", LABELS[0]) in LABELS]


def raft(folder: Path, *words: str, version: str = ROOT) -> float:
    """Run a command on one thread, in a process of its own; return its minutes of processor time.

    Args:
        version: a source tree, or a commit of this repository.
    """
    with TemporaryDirectory() as checkout:
        source = find_tree(version, Path(checkout, "tree"))
        shutil.rmtree(Path(checkout, "tree/benchmarks"), ignore_errors=True)  # every commit gets today's checkers
        paths = os.pathsep.join([str(source), ROOT])
        environment, before = os.environ | {"PYTHONPATH": paths, "OMP_NUM_THREADS": "1"}, os.times()
        subprocess.run([sys.executable, "-m", "raft", *words], cwd=folder, check=True, env=environment)
    after = os.times()
    return (after.children_user + after.children_system - before.children_user - before.children_system) / 60
