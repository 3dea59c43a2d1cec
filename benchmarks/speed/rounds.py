"""What shared rows and sampling until correct save: each iteration of a run is sampled in three ways.

    python benchmarks/speed/rounds.py --config raft:sql_from_rows

The ways are: every response in a row of its own, equal beginnings in one row, and that in rounds. Other flags go
to `raft align`. Seconds are the CPU time of sampling and scoring.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

if (root := str(Path(__file__).resolve().parents[2])) not in sys.path:  # run as a script
    sys.path.insert(0, root)

from benchmarks.common import run_raft
from raft.onpolicy.algorithm_config import RoundsConfig
from raft.onpolicy.collecting import Collector
from raft.onpolicy.phases import Phase
from raft.rollout.decoding import generate
from raft.rollout.samples import Sample
from raft.runs.journal import use_journal


def first_correct(samples: Sequence[Sample]) -> dict[int, list[int]]:
    """Return the tokens of the response that RAFT selects, by prompt."""
    return {one.prompt_index: one.response_tokens for one in reversed(samples) if one.correct and not one.discarded}


def main(arguments: Sequence[str] | None = None) -> None:
    """Train, and print a row for each iteration."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--config", required=True, help="of a task whose rewards are checkers")
    options, flags = parser.parse_known_args(arguments)
    flags += [f"--config={options.config}"]
    collect, screen = Collector.collect, sys.stdout

    def timed(collector: Collector, phase: Phase) -> tuple[list[Sample], str]:
        shapes: list[Any] = []
        policy: Any = collector.engine.module
        with policy.get_input_embeddings().register_forward_pre_hook(
            lambda module, inputs: shapes.append(inputs[0].shape)
        ):
            start = time.process_time()
            samples = collect(collector, phase)
        num_decoded = sum(num_rows for num_rows, width in shapes if width == 1)
        return samples, f"{num_decoded} | {time.process_time() - start:.1f}"

    def three_ways(collector: Collector, phase: Phase) -> list[Sample]:
        fixed = replace(phase, config=replace(phase.config, rounds=RoundsConfig("fixed")))
        with use_journal(None):
            with patch.object(generate, "BranchingDecoder", lambda decoder, rows: decoder):
                apart, of_apart = timed(collector, fixed)
            every, of_every = timed(collector, fixed)
        some, of_some = timed(collector, phase)
        accuracy = f"{sum(bool(sample.correct) for sample in every) / len(every):.0%}"
        is_same = "yes" if first_correct(apart) == first_correct(every) == first_correct(some) else "no"
        cells = (collector.progress.iteration, accuracy, of_apart, of_every, of_some, is_same)
        print("|", " | ".join(map(str, cells)), "|", file=screen, flush=True)
        return some

    ways = " | ".join(f"{name}: decoded tokens | s" for name in ("separate rows", "shared rows", "in rounds"))
    print(f"| iteration | correct | {ways} | same selection |")
    print("|---" * 9 + "|")
    with TemporaryDirectory() as folder, patch.object(Collector, "collect", three_ways):
        printed = run_raft("align", f"--output_dir={folder}/run", "--sampling_strategy=until_correct", *flags)
    print(*(line for line in printed.splitlines() if "held-out accuracy" in line), sep="\n")


if __name__ == "__main__":
    main()
