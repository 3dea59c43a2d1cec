"""What sampling until correct saves: each iteration of a run is also sampled with ``fixed``, from the same policy.

    python benchmarks/rounds.py --config raft:sql_from_rows

Other flags go to `raft align`. Seconds are the CPU time of sampling and scoring.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

if (root := str(Path(__file__).resolve().parents[1])) not in sys.path:  # run as a script
    sys.path.insert(0, root)

from benchmarks.common import run_raft
from raft.onpolicy.algorithm_config import RoundsConfig
from raft.onpolicy.collecting import Collector
from raft.onpolicy.phases import Phase
from raft.onpolicy.until_correct import saves_time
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
        start = time.process_time()
        samples = collect(collector, phase)
        num_tokens = sum(len(sample.response_tokens) for sample in samples)
        return samples, f"{num_tokens} | {time.process_time() - start:.1f}"

    def both_ways(collector: Collector, phase: Phase) -> list[Sample]:
        with use_journal(None):
            every, of_every = timed(
                collector, replace(phase, config=replace(phase.config, rounds=RoundsConfig("fixed")))
            )
        some, of_some = timed(collector, phase)
        accuracy = sum(bool(sample.correct) for sample in every) / len(every)
        verdict = "until correct" if saves_time(phase.config, every) else "fixed"
        is_same = "yes" if first_correct(every) == first_correct(some) else "no"
        row = f"| {collector.progress.iteration} | {accuracy:.0%} | {of_every} | {of_some} | {is_same} | {verdict} |"
        print(row, file=screen, flush=True)
        return some

    print("| iteration | correct | fixed: tokens | s | until correct: tokens | s | same selection | estimate |")
    print("|---" * 8 + "|")
    with TemporaryDirectory() as folder, patch.object(Collector, "collect", both_ways):
        printed = run_raft("align", f"--output_dir={folder}/run", "--sampling_strategy=until_correct", *flags)
    print(*(line for line in printed.splitlines() if "held-out accuracy" in line), sep="\n")


if __name__ == "__main__":
    main()
