"""Measure the cells that a record lacks. Every choice is made on the validation rows."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from statistics import fmean

from benchmarks.scoreboard import grpo
from benchmarks.scoreboard.record import (
    GRPO,
    PROMPT,
    RAFT,
    SFT,
    TEST,
    UNTRAINED,
    VALIDATION,
    Cell,
    Record,
    cells_of,
    provenance,
)
from benchmarks.scoreboard.tasks import TASKS
from benchmarks.scoreboard.workspace import Workspace
from benchmarks.tasks.trial import ROOT, Result


@dataclass
class Board:
    """A record, and the folders with which its cells are measured.

    Attributes:
        renews: whether a cell that is older than the code is measured again.
    """

    record: Record
    data: Path
    runs: Path
    renews: bool = False
    _workspaces: dict[str, Workspace] = field(default_factory=dict)

    @cached_property
    def _today(self) -> Result:
        return provenance(Path(ROOT))

    def is_outdated(self, cell: Cell) -> bool:
        """Whether the package has changed since it trained a cell. The other methods do not depend on it."""
        if cell.method not in (SFT, RAFT) or cell.commit:
            return False
        return bool(self.record.get(cell).get("code", self._today["code"]) != self._today["code"])

    def measure(self, cell: Cell, part: str) -> Result:
        """Return a cell's figures on the rows of a part. Train and evaluate only what the record lacks."""
        result = {} if self.renews and self.is_outdated(cell) else self.record.get(cell)
        if part in result:
            return dict(result[part])
        if cell.method in (PROMPT, GRPO) and not cell.words:
            return self._measure_best(cell, part)
        print(f"\nscoreboard: measuring {cell.name} on the {part} rows", flush=True)
        space = self._workspace(cell.task)
        if cell.method in (UNTRAINED, PROMPT):
            flags = [flag for word in cell.words for flag in space.prompts[word]]
            figures = space.evaluated(cell, space.first_model(), part, *flags)
        else:
            model = space.folder_of(cell) / "final"
            if not (result and model.is_dir()):
                of_commit = {"commit": cell.commit, "code": None} if cell.commit else {}
                result = self._today | of_commit | self._train(cell, space)
                self.record.put(cell, result)
            figures = space.evaluated(cell, str(model), part)
        self.record.put(cell, self._today | result | {part: figures})
        return figures

    def _workspace(self, task: str) -> Workspace:
        return self._workspaces.setdefault(task, Workspace(TASKS[task], self.data, self.runs / task))

    def _train(self, cell: Cell, space: Workspace) -> Result:
        if cell.method == SFT:
            return space.supervised(cell)
        if cell.method == RAFT:
            return space.aligned(cell)
        rows = [{"messages": space.messages(row), "columns": space.task.shown(row)} for row in space.rows["train"]]
        minutes = self._minutes_of_raft(cell.task)
        return grpo.train(cell, space.task.model, rows, space.config, minutes, space.folder_of(cell))

    def _minutes_of_raft(self, task: str) -> float:
        cells = cells_of(task, RAFT)
        if not any(map(self.record.get, cells)):
            self.measure(cells[0], TEST)
        return fmean(result["minutes"] for result in map(self.record.get, cells) if result)

    def _measure_best(self, cell: Cell, part: str) -> Result:
        """Measure the prompt, or the settings of TRL, that did best on the validation rows."""
        task = cell.task
        if cell.method == PROMPT:
            prompts = (Cell(task, PROMPT, (name,)) for name in self._workspace(task).prompts)
            best = self._best([Cell(task, UNTRAINED), *prompts])
        else:
            first_size = grpo.GROUP_SIZES[0]
            rates = {grpo.cell_with(task, rate, first_size): rate for rate in TASKS[task].grpo_rates}
            best_rate = rates[self._best(rates)]
            best = self._best(grpo.cell_with(task, best_rate, size) for size in grpo.GROUP_SIZES)
        figures = self.measure(best, part)
        self.record.put(cell, self.record.get(best) | {"cell": cell.name, "chosen": best.name})
        return figures

    def _best(self, cells: Iterable[Cell]) -> Cell:
        return max(cells, key=lambda cell: self.measure(cell, VALIDATION)["score"])
