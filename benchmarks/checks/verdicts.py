"""The costs that verdicts name in finished runs, and how often they name one by chance.

    python benchmarks/checks/verdicts.py RUN [RUN ...]

benchmarks/verdicts.md describes the method.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from random import Random

if (root := str(Path(__file__).resolve().parents[2])) not in sys.path:  # run as a script
    sys.path.insert(0, root)

from benchmarks.learning import print_table
from raft.reports._verdict.balance import Balance
from raft.reports._verdict.measure_table import course
from raft.reports._verdict.sources import Sources
from raft.reports.changes import paired
from raft.reports.metrics_log import read_metrics
from raft.rollout.samples import read_samples
from raft.runs._stored_run import settings_and_sources


def balances(run: Path) -> Iterator[tuple[int, Balance]]:
    """Compare each evaluation of a run with the first, as if the run had ended there."""
    first, *later = sorted(run.glob("held_out/*.jsonl"))
    sources, metrics = Sources.of(settings_and_sources(run)), read_metrics(run / "metrics.jsonl").iterations
    for file in later:
        iteration, pairs = int(file.stem), paired(read_samples(first), read_samples(file))
        yield iteration, Balance(pairs, sources, metrics=(metrics[0], metrics[iteration]))


def shuffled(balance: Balance, seed: int) -> Balance:
    """Swap the two responses to a random half of the prompts. Any difference between the sides is then chance."""
    chance = Random(seed)
    return Balance([(new, old) if chance.random() < 0.5 else (old, new) for old, new in balance.pairs], balance.sources)


def main(arguments: Sequence[str] | None = None) -> None:
    """Print the verdict of every evaluation, and the false warnings of each run's last one."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("runs", type=Path, nargs="+")
    parser.add_argument("--num_shuffles", type=int, default=200)
    options = parser.parse_args(arguments)
    verdicts, by_chance = [], []
    for run in options.runs:
        for iteration, balance in balances(run):
            costs = "; ".join(cost.text for cost in balance.costs)
            verdicts.append((run.name, iteration, course(balance.main), balance.outcome, costs))
        nulls = [shuffled(balance, seed) for seed in range(options.num_shuffles)]
        outcomes = [null.outcome for null in nulls]
        counts = (outcomes.count("better"), outcomes.count("worse"), sum(bool(null.costs) for null in nulls))
        by_chance.append((run.name, len(nulls), *counts))
    print_table(("run", "iteration", "score", "verdict", "costs"), *verdicts)
    print()
    print_table(("run", "shuffles", "better", "worse", "with a cost"), *by_chance)


if __name__ == "__main__":
    main()
