"""Measure what the defaults gain, and write benchmarks/scoreboard.md.

    python -m benchmarks.scoreboard --data DIRECTORY
    python -m benchmarks.scoreboard --data DIRECTORY --trials "sql raft --seed=0" "sql raft --seed=0 --second_try=false"

The first command measures the cells of the table that benchmarks/results/scoreboard.jsonl lacks, on the test rows. The
second measures any runs on the validation rows, to choose between them. Both continue after an interruption.
"""

import argparse
from collections.abc import Sequence
from pathlib import Path

from benchmarks.scoreboard import page
from benchmarks.scoreboard.board import Board
from benchmarks.scoreboard.record import GRPO, METHODS, RAFT, SEEDS, SFT, TEST, VALIDATION, Cell, Record, cells_of
from benchmarks.scoreboard.tasks import TASKS
from benchmarks.tasks.trial import ROOT
from raft.core.environment import limit_hub_timeout
from raft.core.errors import UserError


def _parser() -> argparse.ArgumentParser:
    layout = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser("python -m benchmarks.scoreboard", None, __doc__, None, [], layout)
    parser.add_argument("--data", type=Path, default=Path("my_tasks"), help="the folder of the public data")
    parser.add_argument("--tasks", nargs="*", choices=TASKS, default=[*TASKS], help="none: only write the page")
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=METHODS)
    parser.add_argument("--seeds", nargs="+", type=int, choices=SEEDS, default=SEEDS, help="of RAFT")
    parser.add_argument("--trials", nargs="+", default=[], metavar="'TASK METHOD [@COMMIT] [FLAG ...]'")
    parser.add_argument("--renew", action="store_true", help="measure cells again that are older than the code")
    parser.add_argument("--runs_dir", type=Path, default=Path("output_models/scoreboard"))
    parser.add_argument("--page", type=Path, default=Path(ROOT, "benchmarks/scoreboard.md"), help="beside results/")
    return parser


def _trial(name: str) -> Cell:
    cell = Cell.named(name)
    if cell.task not in TASKS:
        raise ValueError(f"got the task {cell.task}, expected one of {', '.join(TASKS)}")
    if cell.method in (SFT, RAFT) and (values := [word for word in cell.words if not word.startswith("--")]):
        raise ValueError(f"got {values[0]} in {name!r}, expected flags of the form --name=value")
    if cell.method == GRPO and cell.words and cell.settings.keys() != {"learning_rate", "num_generations"}:
        raise ValueError(f"got {name!r}, expected no flags, or --learning_rate=X and --num_generations=N")
    return cell


def _table_cells(tasks: Sequence[str], methods: Sequence[str], seeds: Sequence[int] = SEEDS) -> list[Cell]:
    entries = ((task, method) for task in tasks for method in methods if method in TASKS[task].methods)
    return [cell for entry in entries for cell in cells_of(*entry, seeds)]


def main(arguments: Sequence[str] | None = None) -> None:
    """Measure, write the page, and name the cells that are older than the code."""
    parser = _parser()
    options = parser.parse_args(arguments)
    try:
        trials = [*map(_trial, options.trials)]
    except ValueError as error:
        parser.error(f"--trials: {error}.")
    limit_hub_timeout()
    record = Record(options.page.parent.resolve() / "results/scoreboard.jsonl")
    board = Board(record, options.data.resolve(), options.runs_dir.resolve(), options.renew)
    try:
        for cell in trials:
            board.measure(cell, VALIDATION)
        for cell in [] if trials else _table_cells(options.tasks, options.methods, options.seeds):
            board.measure(cell, TEST)
            page.write(record, options.page)
    except UserError as error:
        parser.error(f"{error} benchmarks/scoreboard.md lists the files that --data must have.")
    print(page.trials_table(record, trials) if trials else page.write(record, options.page))
    if outdated := [cell.name for cell in trials or _table_cells([*TASKS], METHODS) if board.is_outdated(cell)]:
        print(f"\nOlder than the code, until you pass --renew: {', '.join(outdated)}")


if __name__ == "__main__":
    main()
