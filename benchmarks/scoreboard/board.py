"""Measure the cells that a record lacks. Every choice is made on the validation rows."""

from collections.abc import Collection
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean

from benchmarks.scoreboard import grpo
from benchmarks.scoreboard.record import (
    GRPO,
    PROMPT,
    RAFT,
    SFT,
    UNTRAINED,
    VALIDATION,
    Cell,
    Record,
    cells_of,
    code_digest,
    provenance,
)
from benchmarks.scoreboard.tasks import TASKS
from benchmarks.scoreboard.workspace import Workspace
from benchmarks.tasks.trial import ROOT, Result

_SAME_TIME = 0.2  # two times that differ by less than this fraction count as equal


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

    def is_outdated(self, cell: Cell) -> bool:
        """Whether a cell's task or the code that trained it has changed, or GRPO no longer has the time of RAFT."""
        result = self.record.get(cell)
        if not result or cell.commit:
            return False
        if result.get("task") != TASKS[cell.task].digest:
            return True
        if cell.method == GRPO:
            of_raft = TASKS[cell.task].minutes or self._recorded_minutes(cell.task)
            return bool(of_raft) and abs(result.get("minutes", of_raft) / of_raft - 1) > _SAME_TIME
        is_trained = cell.method in (SFT, RAFT) or TASKS[cell.task].pipeline is not None
        return is_trained and result.get("code") != code_digest(Path(ROOT))

    def measure(self, cell: Cell, part: str) -> Result:
        """Return a cell's figures on the rows of a part. Train and evaluate only what the record lacks."""
        result = {} if self.renews and self.is_outdated(cell) else self.record.get(cell)
        if part in result:
            return dict(result[part])
        if cell.method in (PROMPT, GRPO) and not cell.words:
            return self._measure_best(cell, part)
        print(f"\nscoreboard: measuring {cell.name} on the {part} rows", flush=True)
        space, today = self._workspace(cell.task), provenance(Path(ROOT)) | {"task": TASKS[cell.task].digest}
        if cell.method in (UNTRAINED, PROMPT):
            flags = [flag for word in cell.words for flag in space.prompts[word]]
            figures = space.evaluated(cell, space.first_model(), part, *flags)
        else:
            model = space.folder_of(cell) / "final"
            if not (result and model.is_dir()):
                of_commit = {"commit": cell.commit, "code": None} if cell.commit else {}
                result = today | of_commit | self._train(cell, space)
                self.record.put(cell, result)
            figures = space.evaluated(cell, str(model), part)
        self.record.put(cell, today | result | {part: figures})
        return figures

    def _workspace(self, task: str) -> Workspace:
        return self._workspaces.setdefault(task, Workspace(TASKS[task], self.data, self.runs / task))

    def _train(self, cell: Cell, space: Workspace) -> Result:
        if cell.method == SFT:
            return space.supervised(cell)
        if cell.method == RAFT:
            return space.aligned(cell)
        rows = [{"messages": space.messages(row), "columns": space.task.shown(row)} for row in space.rows["train"]]
        minutes = space.task.minutes or self._minutes_of_raft(cell.task)
        return grpo.train(cell, space.task, rows, space.config, minutes, space.folder_of(cell))

    def _minutes_of_raft(self, task: str) -> float:
        if not self._recorded_minutes(task):
            self.measure(cells_of(task, RAFT)[0], VALIDATION)
        return self._recorded_minutes(task)

    def _recorded_minutes(self, task: str) -> float:
        """Return the mean time of RAFT's seeds; 0 without any."""
        return fmean([result["minutes"] for result in map(self.record.get, cells_of(task, RAFT)) if result] or [0])

    def _measure_best(self, cell: Cell, part: str) -> Result:
        """Measure the prompt, or the settings of TRL, that did best on the validation rows."""
        task = cell.task
        if cell.method == PROMPT:
            prompts = (Cell(task, PROMPT, (name,)) for name in self._workspace(task).prompts)
            best = self._best([Cell(task, UNTRAINED), *prompts])
        else:
            first_size = grpo.GROUP_SIZES[0]
            rates = {grpo.cell_with(task, rate, first_size): rate for rate in TASKS[task].grpo_rates}
            best = self._best(rates)
            if not TASKS[task].minutes:  # each further trial would take that long
                best = self._best([grpo.cell_with(task, rates[best], size) for size in grpo.GROUP_SIZES])
        figures = self.measure(best, part)
        self.record.put(cell, self.record.get(best) | {"cell": cell.name, "chosen": best.name})
        return figures

    def _best(self, cells: Collection[Cell]) -> Cell:
        if len(cells) == 1:
            return next(iter(cells))
        return max(cells, key=lambda cell: self.measure(cell, VALIDATION)["score"])
